//! The join tokens and the recovery key that `hactl cluster init` shows.
//!
//! The cluster already exists when these are created, and `init` cannot be repeated. Every step is therefore retried,
//! and a failure names the commands that create the same secrets later.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use master::snapshot::SnapshotRecoveryKey;
use tokio::time::Instant;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::print_error;
use crate::cli::recovery_key::{self, SetKeyError};

/// How long one step is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Creates a join token for nodes, and for masters too if `master` is set.
///
/// # Errors
/// Returns the last error if no attempt succeeded within a minute.
pub async fn create_token(access: &KubeconfigFlags, master: bool, description: &str) -> Result<String> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match admin::request_token(access, admin::token_request(master, true, description)).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

/// Sets the cluster's first recovery key, and prints it as soon as the cluster may have stored it.
///
/// # Errors
/// Returns the last error if no attempt succeeded within a minute.
pub async fn create_recovery_key(access: &KubeconfigFlags) -> Result<()> {
    let key = SnapshotRecoveryKey::generate();
    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut is_shown = false;
    loop {
        let outcome = recovery_key::set(access, &key, true).await;
        if !is_shown && matches!(outcome, Ok(true) | Err(SetKeyError::Unknown(_))) {
            recovery_key::show(&key);
            is_shown = true;
        }
        match outcome {
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
            Err(error) => return Err(recovery_key::handle_set_failure(None, error)),
        }
    }
}

/// Returns a message that says that the cluster exists and lists the commands that create the tokens and the recovery
/// key.
pub fn next_steps(data_dir: &Path) -> String {
    let data_dir = data_dir.display();
    format!(
        "The cluster exists; do not run `init` again. Once its master responds, these commands create whatever was \
         not shown above:\n  hactl cluster token create --master --node --data-dir {data_dir}\n  hactl cluster token \
         create --node --data-dir {data_dir}\n  hactl cluster recovery-key rotate --data-dir {data_dir}"
    )
}

/// Runs the step that shows the secrets. Its failure also says that the cluster exists, and how to get what was not
/// shown.
///
/// # Errors
/// Returns the step's error if the master runs as a systemd unit (`is_unit`). Otherwise this process is the master and
/// must keep running, so the error is only printed.
pub async fn explain_failure(step: impl Future<Output = Result<()>>, data_dir: &Path, is_unit: bool) -> Result<()> {
    let Err(error) = step.await else { return Ok(()) };
    let error = anyhow!("{error:#}\n{}", next_steps(data_dir));
    if is_unit {
        return Err(error);
    }
    print_error(&error);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failure_names_the_commands_and_does_not_stop_a_foreground_master() {
        let step = || async { Err(anyhow!("timed out")) };
        let error = explain_failure(step(), Path::new("/data"), true).await.expect_err("it failed").to_string();
        assert!(error.starts_with("timed out\n"), "{error}");
        assert!(error.contains("token create --node --data-dir /data"), "{error}");
        assert!(error.contains("recovery-key rotate --data-dir /data"), "{error}");
        assert!(explain_failure(step(), Path::new("/data"), false).await.is_ok());
    }
}
