//! Finds the registry logins that all pods of a node share: the cluster's, those in `config.json`, and the plugins'.
//!
//! As in Kubernetes, every pod may use an image that they pulled. So only a pull needs them, and no container whose
//! image is present waits for a plugin. **Invariant:** a source that fails does not hide the others.

use std::path::Path;

use objects::registries::SECRET;

use crate::config::LoginSources;
use crate::image::credentials::MAX_CREDENTIALS;
use crate::image::providers::{self, Provider};
use crate::image::puller::PullError;
use crate::runtime::RegistryCredentials;
use crate::runtime::images::failure::PullFailure;
use crate::runtime::images::registry;
use crate::util::blocking;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The result of a search.
#[derive(Default)]
pub struct Found {
    /// The credentials in the order in which they are tried.
    pub credentials: Vec<RegistryCredentials>,
    /// Why sources are unusable.
    pub errors: Vec<PullError>,
}

impl Found {
    fn add(&mut self, result: Result<Vec<RegistryCredentials>, PullError>) {
        match result {
            Ok(credentials) => self.credentials.extend(credentials),
            Err(error) => {
                tracing::warn!(%error, "failed to read registry logins");
                self.errors.push(error);
            }
        }
        self.credentials.truncate(MAX_CREDENTIALS);
    }
}

/// The logins of one node. Its files are read at each pull.
pub struct NodeLogins {
    sources: LoginSources,
    cache: providers::Cache,
}

impl NodeLogins {
    /// Creates the logins of a machine with these files.
    pub fn new(sources: LoginSources) -> Self {
        Self { sources, cache: providers::Cache::default() }
    }

    /// Returns the logins for `image`. `cluster` is the cluster's Docker configuration, or empty.
    pub async fn find(&self, cluster: String, image: &str) -> Found {
        let repository = registry::repository(image);
        let sources = self.sources.clone();
        let name = repository.clone();
        let (mut found, plugins) = match blocking::call(move || read(&sources, &cluster, &name)).await {
            Ok(both) => both,
            Err(panic) => return Found { credentials: Vec::new(), errors: vec![PullError::rejected(panic)] },
        };

        for plugin in plugins {
            // Without the plugin's login, the registry cannot give a verdict on it.
            let result = self.cache.get(&plugin, &repository).await;
            found.add(result.map_err(|error| PullError { kind: PullFailure::Unreachable, message: error.to_string() }));
        }
        found
    }
}

/// Returns the stored logins for `repository`, and the plugins to ask for more. Blocks.
fn read(sources: &LoginSources, cluster: &str, repository: &str) -> (Found, Vec<Provider>) {
    let mut found = Found::default();
    if !cluster.is_empty() {
        found.add(parse(cluster, &format!("the Secret kube-system/{SECRET}"), repository));
    }
    if let Some(file) = sources.login_files.iter().find(|file| file.exists()) {
        found.add(read_file(file, repository));
    }

    let mut plugins = Vec::new();
    if let (Some(config), Some(bin_dir)) = (&sources.provider_config, &sources.provider_bin_dir) {
        match providers::load(config, bin_dir, repository) {
            Ok(matching) => plugins = matching,
            Err(error) => found.add(Err(PullError::rejected(error))),
        }
    }
    (found, plugins)
}

fn read_file(file: &Path, repository: &str) -> Result<Vec<RegistryCredentials>, PullError> {
    let origin = file.display().to_string();
    let text = rpc::trusted_path::read_to_string(file, MAX_FILE_BYTES);
    parse(&text.map_err(|error| PullError::rejected(format!("{origin}: {error}")))?, &origin, repository)
}

fn parse(text: &str, origin: &str, repository: &str) -> Result<Vec<RegistryCredentials>, PullError> {
    let credentials = registry::config_credentials(text, repository);
    credentials.ok_or_else(|| PullError::rejected(format!("{origin} holds no valid registry logins")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn the_first_file_is_used_although_other_sources_fail() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o700)).expect("private");
        let file = dir.path().join("config.json");
        let missing = dir.path().join("missing");
        base::fs::replace(&file, r#"{"auths": {"r.io": {"auth": "dTpw"}, "r.io/app": {}}}"#, 0o600).expect("written");
        let logins = NodeLogins::new(LoginSources {
            login_files: vec![missing.clone(), file],
            provider_config: Some(missing.clone()),
            provider_bin_dir: Some(missing),
        });

        let found = logins.find("damaged".to_owned(), "r.io/app:1").await;
        assert_eq!(Vec::from_iter(found.credentials.iter().map(|one| one.password.as_str())), ["p"]);
        assert_eq!(found.errors.len(), 2);
    }
}
