//! `hactl cluster secrets rotate-key` and `rotate-token-key`, and the progress output shared by all rotations.

use std::time::{Duration, Instant};

use anyhow::Result;
use base::backoff::Backoff;
use rpc::pb;
use rpc::pb::rotate_request::What;
use rpc::rotation::{INTERRUPTED, explain_interruption};

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::Progress;

/// Maximum wait for another rotation to end. One of the CAs can wait twice for two minutes.
const BUSY_TIMEOUT: Duration = Duration::from_secs(300);

/// The subcommands of `hactl cluster secrets`.
#[derive(Debug, clap::Subcommand)]
pub enum SecretsCommand {
    /// Re-encrypt every Secret with a new key; the old key is deleted once it is unused
    RotateKey(RotateEncryptionKeyArgs),
    /// Sign ServiceAccount tokens with a new key; existing tokens stay valid until they expire
    RotateTokenKey(RotateTokenKeyArgs),
}

/// Re-encrypt every Secret with a new key
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Replace the key; run it again to resume after an interruption
  sudo hactl cluster secrets rotate-key")]
pub struct RotateEncryptionKeyArgs {
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// Sign ServiceAccount tokens with a new key; existing tokens stay valid until they expire
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Sign new tokens with a new key
  sudo hactl cluster secrets rotate-token-key

  # A few minutes later, invalidate the tokens of the previous key
  sudo hactl cluster secrets rotate-token-key --finish")]
pub struct RotateTokenKeyArgs {
    /// Delete the previous keys, which invalidates every token that they signed. Pods get new tokens within seconds
    /// of the rotation, and programs usually read them once a minute. Restart a program that reads its token only once
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl SecretsCommand {
    /// Runs the selected key rotation and prints its progress.
    pub async fn run(self) -> Result<()> {
        match self {
            SecretsCommand::RotateKey(command) => {
                run_rotation(&command.access, What::DataKey).await?;
                println!("Secrets are encrypted with a new key");
            }
            SecretsCommand::RotateTokenKey(command) if command.finish => {
                run_rotation(&command.access, What::TokenKeyFinish).await?;
                println!("Only tokens signed with the newest key are valid");
            }
            SecretsCommand::RotateTokenKey(command) => {
                run_rotation(&command.access, What::TokenKey).await?;
                println!("Tokens are signed with a new key");
            }
        }
        Ok(())
    }
}

/// Requests a key or CA rotation and prints its steps until it completes. It first waits for any other rotation, such
/// as that of an interrupted command.
pub async fn run_rotation(access: &KubeconfigFlags, what: What) -> Result<()> {
    let mut client = admin::connect(access).await?;
    let line = Progress::new();
    let started = Instant::now();
    let mut backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
    let mut steps = loop {
        match client.rotate(pb::RotateRequest { what: what.into() }).await {
            Err(status) if status.code() == tonic::Code::Aborted && started.elapsed() < BUSY_TIMEOUT => {
                line.update("waiting for another rotation to end");
                backoff.wait().await;
            }
            response => break response.map_err(admin::rpc_error)?.into_inner(),
        }
    };

    line.update_on_terminal("rotating");
    while let Some(progress) = steps.message().await.map_err(explain_interruption).map_err(admin::rpc_error)? {
        if progress.done {
            return Ok(());
        }
        line.println(&progress.step);
    }
    anyhow::bail!(INTERRUPTED)
}
