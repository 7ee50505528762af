//! The `hactl cluster` subcommands for backup and disaster recovery. They parse, ask and print; `daemon::recovery` and
//! the masters decide and act.

pub(crate) mod give_up;
mod keys;
pub(crate) mod next_steps;
pub(crate) mod recover;
pub(crate) mod replace;
mod restore;
mod salvage;
pub(crate) mod snapshot;
mod snapshot_list;

use std::path::Path;

use anyhow::Result;
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::recovery::{Aside, apply, masters};
use rpc::client::FailoverClient;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{ProgressLine, note};

/// Returns this machine's credentials with the address of every master that it has recorded. The kubeconfig lists only
/// those that existed when it was written.
pub(crate) fn known_masters(data_dir: &Path, current: &Installation) -> KubeconfigFlags {
    let extra_masters = masters::known_addresses(data_dir, current);
    KubeconfigFlags { extra_masters, ..KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG)) }
}

/// Returns a client for the masters that this machine's master knows, and the one at `also`. Without usable credentials
/// it prints a note and returns none, so that disaster recovery stays possible.
async fn client(data_dir: &Path, also: Option<&String>) -> Result<Option<FailoverClient>> {
    let Some(current) = Installation::find(data_dir)?.filter(|current| current.master.is_some()) else {
        return Ok(None);
    };
    let mut access = known_masters(data_dir, &current);
    access.extra_masters.extend(also.cloned());
    let client = admin::masters_client(&access).await;
    Ok(client.inspect_err(|error| note(format!("cannot ask the other masters: {error:#}"))).ok())
}

/// Stops hactl on this machine, and shows `step` meanwhile.
async fn stop(data_dir: &Path, step: &'static str) -> Result<()> {
    let progress = ProgressLine::start(step);
    apply::stop(data_dir).await?;
    progress.done("stopped");
    Ok(())
}

fn note_links(aside: &Aside) {
    for (link, target) in &aside.links {
        note(format!(
            "{} was a link to {}, which keeps the previous files; the new ones are in the data dir",
            link.display(),
            target.display()
        ));
    }
}
