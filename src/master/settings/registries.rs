//! Reads a machine's `registries.yaml`, seeds the Secret with its logins, and builds what nodes are told.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ::settings::ClusterSettings;
use base::health::Registry;
use control::context::SecretEncryptor;
use control::object::reserved::REGISTRY_LOGINS;
use objects::registries::{self, Imported, MAX_BYTES, SECRET_KEY};
use problem::{Code, Problem};
use replica::Replica;
use rpc::pb;
use state::State;

use super::secrets;
use crate::check::Check;
use crate::error::Error;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reads a `registries.yaml` and the CA files that it names. Blocks.
///
/// # Errors
/// Fails if a file is invalid, unreadable, or writable by another user.
pub fn import(file: &Path) -> Result<Imported, Error> {
    let read = |path: &Path| rpc::trusted_path::read_to_string(path, MAX_BYTES as u64);
    let text = read(file).map_err(|error| Error::Invalid(error.to_string()))?;
    registries::import(&text, |ca| read(&file.with_file_name(ca))).map_err(|error| Error::Invalid(error.to_string()))
}

/// Returns the setting and the logins, or `None` if the Secret is unreadable.
pub(crate) fn for_nodes(
    cluster: &ClusterSettings,
    state: &State,
    keys: &dyn SecretEncryptor,
) -> Option<pb::Registries> {
    match secrets::read(state, keys, REGISTRY_LOGINS) {
        Ok(values) => Some(pb::Registries {
            config: cluster.registries.clone().unwrap_or_default(),
            logins: values.and_then(|mut values| values.remove(SECRET_KEY)).unwrap_or_default(),
        }),
        Err(error) => {
            tracing::warn!(%error, "failed to read the registry logins; the node keeps those that it has");
            None
        }
    }
}

/// Creates a missing Secret from this machine's file, if the cluster's setting equals that file.
pub(crate) struct Seeder {
    pub file: PathBuf,
    pub replica: Replica,
    pub api: axum::Router,
    pub health: Registry<Check>,
}

impl Seeder {
    /// Returns once nothing is left to create, and reports a problem while it fails.
    pub async fn run(self) {
        loop {
            // A master that cannot read reports that itself.
            if let Ok(state) = self.replica.read().await
                && let Some(cluster) = super::read(&state)
            {
                let Err(error) = self.seed(&state, &cluster).await else { return self.health.clear(Check::Registries) };
                let message = format!("cannot store the registry logins of {}: {error}", self.file.display());
                let remedy = "Run `hactl settings set registries=FILE`";
                self.health.raise(Check::Registries, Problem::new(Code::MasterMisconfigured, message, remedy));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn seed(&self, state: &State, cluster: &ClusterSettings) -> Result<(), Error> {
        let Some(stored) = &cluster.registries else { return Ok(()) };
        if state.get(&REGISTRY_LOGINS.key()).is_some() {
            return Ok(());
        }

        let file = self.file.clone();
        let imported = base::task::blocking(move || import(&file)).await?;
        match imported.logins {
            Some(logins) if imported.setting == *stored => {
                secrets::create(&self.api, &registries::secret(&logins)).await
            }
            _ => Ok(()),
        }
    }
}
