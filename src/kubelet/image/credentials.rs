//! Finds the registry credentials in a workload's pull Secrets. Those of all pods are in `node_logins`.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::image::puller::PullError;
use crate::runtime::RegistryCredentials;
use crate::runtime::images::registry;
use crate::spec::env::ObjectSource;
use crate::store::Store;
use crate::util::blocking;

/// Maximum total size of the data of a pod's `imagePullSecrets`, in bytes.
const MAX_SECRET_BYTES: usize = 4 << 20;
/// Maximum number of credentials that are tried for one pull, the most specific first.
pub const MAX_CREDENTIALS: usize = 32;

/// The result of a search for credentials.
pub struct Lookup {
    /// The credentials in the order in which they are tried, or why the Secrets are unusable.
    pub credentials: Result<Vec<RegistryCredentials>, PullError>,
    /// The names of the Secrets that do not exist.
    pub missing: Vec<String>,
}

/// Returns the credentials for `image` in the pull Secrets of `namespace` with the names `secrets`.
pub async fn find(store: &Arc<Store>, namespace: &str, secrets: Vec<String>, image: &str) -> Lookup {
    let store = store.clone();
    let namespace = namespace.to_owned();
    let image = image.to_owned();
    let lookup = blocking::call(move || read(&store.source(&namespace), &secrets, &image)).await;
    lookup.unwrap_or_else(|panic| Lookup { credentials: Err(PullError::rejected(panic)), missing: Vec::new() })
}

fn read(source: &dyn ObjectSource, secrets: &[String], image: &str) -> Lookup {
    let mut names = BTreeSet::new();
    let mut found = Vec::new();
    let mut missing = Vec::new();
    let mut bytes = 0;
    for name in secrets.iter().filter(|name| !name.is_empty() && names.insert(*name)) {
        let Some(secret) = source.secret(name) else {
            missing.push(name.clone());
            continue;
        };
        bytes += secret.data.iter().flatten().map(|(key, value)| key.len() + value.0.len()).sum::<usize>();
        if bytes > MAX_SECRET_BYTES {
            let message = format!("imagePullSecrets: their data exceeds the limit of {MAX_SECRET_BYTES} bytes");
            return Lookup { credentials: Err(PullError::rejected(message)), missing };
        }
        found.push(secret);
    }

    let all = registry::credentials(&found, image).map_err(PullError::rejected);
    Lookup { credentials: all.map(|all| all.into_iter().take(MAX_CREDENTIALS).collect()), missing }
}
