//! The steps after a restore or a recovery, on a real machine or in a local cluster: starts the master, and prints the
//! commands for the other masters.

use std::path::{Path, PathBuf};

use anyhow::Result;
use daemon::installation::Installation;
use daemon::systemd;

use crate::cli::cluster::node_role;
use crate::cli::local::{self, LocalClusterLayout, LocalMaster};
use crate::cli::output::note;

/// Returns the directory of the local cluster that a data directory belongs to, and the machine's name in that cluster.
pub fn find_local_cluster(data_dir: &Path) -> Option<(PathBuf, String)> {
    let dir = data_dir.parent()?;
    let name = data_dir.file_name()?.to_str()?;
    let layout = LocalClusterLayout::load(dir).ok()?;
    layout.check_name(name).ok()?;
    Some((dir.to_owned(), name.to_owned()))
}

/// Returns the local cluster's master that uses this data directory, with its ports.
pub fn local_master(data_dir: &Path) -> Option<LocalMaster> {
    let (dir, name) = find_local_cluster(data_dir)?;
    LocalClusterLayout::load(&dir).ok()?.spec.masters.into_iter().find(|master| master.name == name)
}

/// Starts this master through its local cluster or its systemd unit. Returns `false` if it has neither.
///
/// # Errors
/// Fails if the master cannot be started.
pub async fn start_now(data_dir: &Path) -> Result<bool> {
    if let Some((dir, name)) = find_local_cluster(data_dir) {
        local::start_and_wait(&LocalClusterLayout::load(&dir)?, &name).await?;
        note(format!("{name} started"));
        return Ok(true);
    }
    let started = systemd::start(data_dir)?;
    if started {
        note("hactl.service started");
    }
    Ok(started)
}

/// Restarts a master that a command stopped before it failed without changing anything. Returns `error`, with a hint if
/// the restart fails.
pub async fn restart_after_error(data_dir: &Path, error: anyhow::Error) -> anyhow::Error {
    match start_now(data_dir).await {
        Ok(true) => error,
        Ok(false) => error.context(format!(
            "the master that ran here is stopped; start it again with `hactl run --data-dir {}`",
            data_dir.display()
        )),
        Err(start) => error.context(format!("the master that ran here is stopped: {start:#}")),
    }
}

/// Prints the command that starts this master.
pub fn print_start_command(data_dir: &Path) {
    println!("\nNext, start this master:");
    match find_local_cluster(data_dir) {
        Some((dir, name)) => println!("  hactl local start {name} --dir {}", dir.display()),
        None if matches!(systemd::installed_program(data_dir), Ok(Some(_))) => {
            println!("  systemctl enable --now hactl")
        }
        None => println!("  hactl run --data-dir {}", data_dir.display()),
    }
}

/// Prints the commands with which the other masters rejoin.
pub fn print_rejoin_commands(data_dir: &Path, api: &str) {
    match find_local_cluster(data_dir) {
        Some((dir, _)) => {
            println!("Then, for each other master that still has its data dir:");
            println!("  hactl cluster replace --data-dir {}", dir.join("NAME").display());
            println!("and for those that have none:");
            println!("  hactl local up --dir {}", dir.display());
        }
        None => {
            println!("Then, on each other master that still has its data dir (its volumes are kept):");
            println!("  hactl cluster replace      # says what to do if the cluster does not know that node");
            println!("and on each new machine, with a token from `hactl cluster token create --master` here:");
            println!("  hactl cluster join {api} --master --token …");
        }
    }
}

/// Prints the command that makes this master a node, unless it is one or belongs to a local cluster.
pub fn print_node_command(data_dir: &Path, installation: &Installation) {
    if let (Some(role), None) = (&installation.master, &installation.node)
        && find_local_cluster(data_dir).is_none()
    {
        println!("\nThis machine is only a master. To run pods here too, once it serves:");
        println!("  {}", node_role::command(data_dir, &role.advertise_api));
    }
}

/// Prints the command that deletes the Nodes of lost machines. `names` is separated by spaces.
///
/// Only the user knows whether a silent machine is off, and a deleted Node cannot return, so no recovery runs it.
pub fn print_delete_command(data_dir: &Path, names: &str) {
    println!("\nThe pods of a lost machine may not be replaced until its Node is deleted.");
    println!("Run this here, only with the names of machines that are gone for good:");
    println!("  hactl delete node {names} --data-dir {}", data_dir.display());
}
