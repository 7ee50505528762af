//! `hactl cluster rotate-credentials`: runs all rotations in the order that locks out the thief of a master's disk.
//!
//! The command stores no progress. It finishes any unfinished rotation of the CAs, and then runs every step again.
//!
//! **Invariant:** after a successful run, the cluster accepts no key that existed before that run, including the keys
//! of an interrupted one.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use daemon::settings::units;
use rpc::pb::{self, rotate_request::What};

use super::certs::{check_kubeconfig, run_ca_rotation};
use super::secrets::run_rotation;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{ProgressLine, confirm, pluralize, printable};
use crate::cli::recovery_key;

/// Time for masters and nodes to reconnect after their connections with previous certificates are closed.
const RECONNECT_TIME: Duration = Duration::from_secs(3);

const REMAINING_STEPS: &str = "\
Only you can do the rest:
  1. Store the new recovery key away from the masters, and run `hactl cluster snapshot save FILE`. Restoring an older
     snapshot brings the stolen keys back.
  2. Change what the Secrets contain (`kubectl get secrets -A`): passwords, the TLS keys of Ingresses, and the logins
     for registries, the snapshot bucket and the identity provider. Do the same for credentials in files on that disk.
  3. Give users new kubeconfigs (`hactl cluster kubeconfig`), and programs outside the cluster new tokens. Replace a
     removed master, with a new join token.
  4. Restart the pods that call the Kubernetes API and read its CA certificate (as client-go does) or their token only
     at start.
  5. If the stolen machine was a node and `pod-network` is `wireguard`, let it leave and join again for a new key.
  6. Look for what the thief has added: masters, Nodes, role bindings, webhooks, workloads and settings. If the audit
     log shows the thief during this rotation, block that address and run this command again.
See docs/runbooks/stolen-disk.md.";

/// Replace all of the cluster's keys, after a master's disk or a snapshot with its key was stolen
///
/// Replaces the recovery key, the keys for Secrets and ServiceAccount tokens, the certificate authorities and all
/// certificates, and revokes all join and bootstrap tokens. No pod is stopped. All other kubeconfigs stop working.
/// First remove a master that is gone; see docs/runbooks/stolen-disk.md.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Replace all keys; run it again after an interruption
  sudo hactl cluster rotate-credentials -o recovery.key")]
pub struct RotateCredentialsArgs {
    /// Write the new recovery key to this file (mode 0600) instead of printing it. A key in that file is kept beside
    /// it. Without this flag, a local cluster's `recovery.key` is replaced
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Time for the programs in pods to read their new tokens, while the previous credentials still work
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = units::duration)]
    grace_period: Duration,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl RotateCredentialsArgs {
    /// Rotates all credentials, and prints what is left to the operator.
    pub async fn run(self) -> Result<()> {
        let kubeconfig = check_kubeconfig(&self.access)?;
        if let Some(file) = &self.output {
            recovery_key::check_replaceable(file)?;
        }
        let status = admin::fetch_status(&self.access).await?;
        check_masters_respond(&status)?;
        if !self.yes {
            confirm_machines(&status)?;
        }

        let rotated = self.rotate().await;
        rotated.context("the previous credentials may still work; run this command again")?;
        println!("\nAll keys and certificates are new, and {} was updated.", kubeconfig.display());
        println!("{REMAINING_STEPS}");
        Ok(())
    }

    async fn rotate(&self) -> Result<()> {
        let access = &self.access;
        // The thief may have the new CAs of an unfinished rotation too.
        self.finish_ca_rotation().await?;
        // This comes before any new key exists, because an automatic snapshot would contain that key.
        recovery_key::rotate(access, self.output.as_deref()).await?;
        // This key encrypts the new token signing key.
        run_rotation(access, What::DataKey).await?;
        run_rotation(access, What::TokenKey).await?;
        run_ca_rotation(access, What::Issuers).await?;

        wait("waiting for pods to read their new tokens", self.grace_period).await;
        self.finish_ca_rotation().await?;
        // This comes last, because an administrator's open connection can create tokens.
        run_rotation(access, What::RevokeTokens).await?;
        wait("ending the streams of previous tokens", master::TOKEN_REVOCATION_DELAY).await;
        Ok(())
    }

    /// Finishes the rotation of the CAs, if there is one, and waits until the previous CAs give no access.
    async fn finish_ca_rotation(&self) -> Result<()> {
        let has_previous_cas = run_ca_rotation(&self.access, What::IssuersResume).await?;
        if !has_previous_cas {
            return Ok(());
        }
        run_ca_rotation(&self.access, What::IssuersFinish).await?;
        wait("closing the connections of previous certificates", master::DISTRUST_DELAY + RECONNECT_TIME).await;
        Ok(())
    }
}

/// Fails at once where the rotation would wait for a master, which may be the stolen one.
fn check_masters_respond(status: &pb::ClusterStatusResponse) -> Result<()> {
    for member in &status.members {
        let Some(master) = &member.member else { continue };
        ensure!(
            member.reachable,
            "master {0} does not respond. If it is the stolen one, run `hactl cluster give-up {0}`; otherwise start \
             it. Nothing was changed",
            master.name
        );
    }
    Ok(())
}

/// Names the masters, because one that the thief has joined would receive the new keys.
fn confirm_machines(status: &pb::ClusterStatusResponse) -> Result<()> {
    let members = status.members.iter().filter_map(|member| member.member.as_ref());
    let masters = Vec::from_iter(members.map(|master| format!("{} ({})", master.name, master.api_address)));
    let effect = format!(
        "New keys go to {} (`kubectl get nodes`) and to these masters: {}. Remove any machine that is not yours \
         first. All other kubeconfigs and all tokens stop working",
        pluralize(status.nodes.len(), "node"),
        printable(&masters.join(", "))
    );
    confirm(&format!("{effect}.\nContinue?"), &format!("{effect}. Add --yes to do that; nothing was changed"))
}

async fn wait(reason: &str, duration: Duration) {
    let progress = ProgressLine::start(reason);
    tokio::time::sleep(duration).await;
    progress.done("done");
}
