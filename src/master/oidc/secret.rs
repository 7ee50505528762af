//! The Secret with the console's client secret, and its creation from `console-oidc-client-secret-file`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use base::task;
use control::object::reserved::CONSOLE_OIDC;
use problem::{Code, Problem};
use replica::Replica;
use serde_json::json;
use state::State;

use crate::Error;
use crate::check::Check;
use crate::pki::keyring::EncryptionKeyring;
use crate::settings::secrets::{self, SecretError};

/// The name of the Secret in `kube-system`.
pub(super) const NAME: &str = CONSOLE_OIDC.name();
const KEY: &str = "client-secret";
const MAX_FILE_BYTES: u64 = 64 << 10;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns the client's secret, or `None` for a public client.
pub(super) fn read(state: &State, keys: &EncryptionKeyring) -> Result<Option<String>, SecretError> {
    let Some(mut values) = secrets::read(state, keys, CONSOLE_OIDC)? else { return Ok(None) };
    values.remove(KEY).map(Some).ok_or_else(|| SecretError { name: NAME.to_owned(), reason: format!("has no {KEY}") })
}

/// Creates a missing Secret from this machine's file.
#[derive(Clone)]
pub struct Seeder {
    pub file: PathBuf,
    pub replica: Replica,
    pub keys: Arc<EncryptionKeyring>,
    pub api: axum::Router,
    pub health: Registry<Check>,
}

impl Seeder {
    /// Returns once the Secret has the file's value, and reports a problem while it cannot.
    pub async fn run(self) {
        loop {
            // A master that cannot read reports that itself.
            if let Ok(state) = self.replica.read().await {
                let Err(error) = self.seed(&state).await else { return self.health.clear(Check::ClientSecret) };
                let message = format!("ignores console-oidc-client-secret-file {}: {error}", self.file.display());
                let remedy = "Correct the file, or remove the setting from this machine and restart hactl";
                self.health.raise(Check::ClientSecret, Problem::new(Code::MasterMisconfigured, message, remedy));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn seed(&self, state: &State) -> Result<(), Error> {
        let file = self.file.clone();
        let text = task::blocking(move || rpc::trusted_path::read_to_string(&file, MAX_FILE_BYTES)).await;
        let text = text.map_err(rejected)?;
        match read(state, &self.keys).map_err(rejected)? {
            Some(stored) if stored == text.trim() => return Ok(()),
            Some(_) => return Err(rejected(format!("the Secret kube-system/{NAME} has another value"))),
            None => {}
        }

        let secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": NAME}, "stringData": {KEY: text}});
        secrets::create(&self.api, &secret).await
    }
}

fn rejected(error: impl std::fmt::Display) -> Error {
    Error::Rejected(error.to_string())
}
