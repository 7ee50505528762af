//! `hactl cluster deleted-volumes`: lists the folders that nodes keep of deleted local volumes, and erases one.

use std::time::Duration;

use anyhow::{Context, Result};
use master::snapshot::display_time;
use rpc::pb;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{ProgressLine, confirm, note, print_all, printable, table};

/// Time for which the command waits for a node to erase a folder.
const ERASE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// List the deleted local volumes whose data nodes still keep, or erase one now
#[derive(Debug, clap::Args)]
#[command(after_help = "`hactl cluster undo` brings a claim back with that data.

Examples:
  # List them
  sudo hactl cluster deleted-volumes

  # Erase one
  sudo hactl cluster deleted-volumes --erase pvc-1b4e28ba-2fa1-41d2-883f-0016d3cca427")]
pub struct DeletedVolumesArgs {
    /// Erase the data of this volume for good
    #[arg(long, value_name = "VOLUME")]
    erase: Option<String>,
    /// Do not ask for confirmation
    #[arg(long, requires = "erase")]
    yes: bool,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"], conflicts_with = "erase")]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl DeletedVolumesArgs {
    /// Prints the list, or erases a volume.
    pub async fn run(self) -> Result<()> {
        let mut volumes = self.call("").await?;
        volumes.sort_by_key(|volume| volume.deleted_at);
        if let Some(name) = &self.erase {
            let volume = volumes.iter().find(|volume| volume.name == *name);
            let unknown =
                || format!("no node keeps a deleted volume {name}; `hactl cluster deleted-volumes` lists them");
            return self.erase(volume.with_context(unknown)?).await;
        }

        if self.output.is_some() {
            let all =
                volumes.iter().map(|pb::DeletedVolume { name, claim, node, deleted_at, kept_until, is_erased }| {
                    json!({"name": name, "claim": claim, "node": node, "deleted": deleted_at, "keptUntil": kept_until,
                    "erasing": is_erased})
                });
            return print_all(format!("{:#}\n", all.collect::<serde_json::Value>()).as_bytes());
        }
        if volumes.is_empty() {
            note("No node keeps a deleted volume.");
            return Ok(());
        }
        let titles = ["VOLUME", "CLAIM", "NODE", "DELETED", "KEPT UNTIL"].map(str::to_owned).into();
        let rows = volumes.into_iter().map(|volume| {
            let until = if volume.is_erased { "is being erased".to_owned() } else { display_time(volume.kept_until) };
            vec![printable(&volume.name), printable(&volume.claim), volume.node, display_time(volume.deleted_at), until]
        });
        print_all(table(&std::iter::once(titles).chain(rows).collect::<Vec<_>>()).as_bytes())
    }

    async fn erase(&self, volume: &pb::DeletedVolume) -> Result<()> {
        let pb::DeletedVolume { name, claim, node, .. } = volume;
        if !self.yes {
            let effect = format!("This erases the data of the deleted claim {} on {node} for good", printable(claim));
            confirm(&format!("{effect}. Continue?"), &format!("{effect}. Add --yes to do that; nothing was changed"))?;
        }

        let progress = ProgressLine::start(format!("erasing {name}"));
        let deadline = Instant::now() + ERASE_TIMEOUT;
        self.call(name).await?;
        while self.call("").await?.iter().any(|volume| volume.name == *name) {
            anyhow::ensure!(Instant::now() < deadline, "{node} has not erased it yet, and does so as soon as it can");
            sleep(POLL_INTERVAL).await;
        }
        progress.done("done");
        Ok(())
    }

    async fn call(&self, erase: &str) -> Result<Vec<pb::DeletedVolume>> {
        let request = admin::with_timeout(pb::DeletedVolumesRequest { erase: erase.to_owned() });
        let response = admin::connect(&self.access).await?.deleted_volumes(request).await;
        Ok(response.map_err(admin::rpc_error)?.into_inner().volumes)
    }
}
