//! Makes a master that a later epoch has superseded a member of that epoch, with no command of the operator.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base::backoff::Backoff;
use master::key_files::MasterKeys;

use super::apply::Rejoin;
use super::decide::{self, ReplaceRequest, Replacement};
use super::{masters, observe};
use crate::error::{Error, ErrorContextExt, Result};
use crate::installation::Installation;
use crate::settings::ResolvedSettings;

const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Tries until this machine's stopped master is a new member, which the process must then start as.
///
/// # Errors
/// Fails if the cluster no longer wants this master.
pub async fn run(data_dir: &Path, current: &Installation, settings: &ResolvedSettings) -> Result<()> {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut reported = String::new();
    loop {
        match attempt(data_dir, current, settings).await {
            Ok(()) => return Ok(()),
            Err(Error::Refused(refusal)) if !refusal.is_transient() => return Err(refusal.into()),
            Err(error) => {
                let error = base::error::chain(&error);
                if error != reported {
                    tracing::warn!(error, "cannot rejoin the cluster yet; retrying");
                    reported = error;
                }
            }
        }
        backoff.wait().await;
    }
}

async fn attempt(data_dir: &Path, current: &Installation, settings: &ResolvedSettings) -> Result<()> {
    let dir = data_dir.to_owned();
    let installation = current.clone();
    let client = base::task::blocking(move || {
        let issuers =
            MasterKeys::read(&dir).and_then(|keys| keys.issuers()).context("cannot read this master's keys")?;
        masters::admin_client(&issuers, masters::known_addresses(&dir, &installation))
    });
    let client = client.await?;

    let facts = observe::machine(data_dir, Some(&client)).await?;
    let request = ReplaceRequest { is_automatic: true, ..ReplaceRequest::default() };
    let Replacement::Join { address, replaces } = decide::replace(&facts, &request)? else { return Ok(()) };

    let token = masters::create_token(&client, &address).await?;
    let rejoin = Rejoin::new(&facts, address, token, replaces)?;
    rejoin.check().await?;
    let joined = rejoin.register(settings).await?;
    let (installation, aside) = rejoin.finish(joined, BTreeMap::new()).await?;
    let previous_database = aside.map(|aside| aside.dir);
    tracing::warn!(epoch = installation.epoch, ?previous_database, "rejoined the cluster as a new member");
    Ok(())
}
