//! The steps after a restore or a recovery, on a real machine or in a local cluster: starts the master, and prints the
//! commands for the machines that do not return.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use daemon::installation::{ADMIN_KUBECONFIG, DEFAULT_DATA_DIR, Installation};
use daemon::settings::SettingFlags;
use daemon::systemd;
use problem::{Code, Problem};
use rpc::pb;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::node_role;
use crate::cli::local::{self, LocalClusterLayout, LocalMaster};
use crate::cli::output::{ProgressLine, note};

/// Timeout for the master of a new epoch to load its whole state and become leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long surviving machines are given to connect to the master of a new epoch.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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

/// Installs the unit without starting it, if this machine has systemd and `data_dir` is the default one.
///
/// # Errors
/// Fails if a file cannot be written, or `systemctl` fails.
pub fn install_unit(data_dir: &Path, installation: &Installation, flags: &SettingFlags) -> Result<()> {
    // If the check fails, the unit runs another data dir, and the user is told to use `hactl run`.
    if systemd::is_systemd_running()
        && data_dir == Path::new(DEFAULT_DATA_DIR)
        && systemd::check(data_dir, false).is_ok()
    {
        daemon::settings::create_default_files(&installation.settings, installation.master.is_some())?;
        systemd::environment::write(data_dir, installation, flags)?;
        systemd::install_disabled(data_dir)?;
    }
    Ok(())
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

/// Prints the commands with which new machines join the master at `api`.
pub fn print_join_commands(data_dir: &Path, api: &str) {
    match find_local_cluster(data_dir) {
        Some((dir, _)) => {
            println!("To add the machines that have no data dir:");
            println!("  hactl local up --dir {}", dir.display());
        }
        None => {
            println!("To add a new machine, run `hactl cluster token create --master --node` here, and there:");
            let api = master::shell_word(api);
            println!("  hactl cluster join {api} --master --node --token …      # without --node, it runs no pods");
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

/// Prints the command that gives up lost machines. `names` is separated by spaces.
///
/// Only the user knows whether a silent machine is off, so no recovery runs it.
pub fn print_give_up_command(data_dir: &Path, names: &str) {
    println!("\nThe pods of a lost machine may not be replaced until it is given up.");
    println!("Run this here, only with the names of machines that are gone for good or have an empty disk:");
    let flag = if data_dir == Path::new(DEFAULT_DATA_DIR) {
        String::new()
    } else {
        format!(" --data-dir {}", data_dir.display())
    };
    println!("  hactl cluster give-up {names}{flag}");
}

/// Prints what to do about the machines that will not connect to the master at `api`, which has not started yet.
pub fn print_expected_machines(data_dir: &Path, api: &str, nodes: &[String], has_other_masters: bool) {
    if !nodes.is_empty() || has_other_masters {
        println!(
            "\nOnce this master has run for 30 s, `hactl cluster status` names the machines that have not connected."
        );
        // Without the names, because pasting the command would give up healthy machines too.
        print_absent_machine_commands(data_dir, api, "NAME");
    }
}

fn print_absent_machine_commands(data_dir: &Path, api: &str, names: &str) {
    if find_local_cluster(data_dir).is_some() {
        print_join_commands(data_dir, api);
    } else {
        println!("A master that returns rejoins by itself. On a node that does not know this master's address, run:");
        println!("  hactl cluster set-address --master {}", master::shell_word(api));
    }
    print_give_up_command(data_dir, names);
}

/// Waits until the master of a new epoch, at `api`, is leader and the other machines have connected. Prints the
/// commands for those that do not.
///
/// # Errors
/// Fails if the master does not become leader.
pub async fn wait_for_machines(data_dir: &Path, installation: &Installation, api: &str) -> Result<()> {
    let access = KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG)).with_local_master();
    let own_node = installation.node.as_ref().map(|node| node.name.as_str());
    let progress = ProgressLine::start("waiting for this master and the other machines");
    let mut status = wait_for_leader(data_dir, &access, installation.epoch).await?;

    let since = Instant::now();
    while !absent_machines(&status, own_node).is_empty() && since.elapsed() < RECONNECT_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        status = wait_for_leader(data_dir, &access, installation.epoch).await?;
    }
    progress.done("done");

    let mut names = absent_machines(&status, own_node);
    if !names.is_empty() {
        println!("\nThese machines have not connected: {}", Vec::from_iter(names.iter().copied()).join(" "));
    }
    let problems = rpc::problem::decode(&status.problems);
    let missing = problems.iter().flat_map(Problem::flatten).filter(|one| one.code == Code::VolumeDataMissing);
    for name in missing.filter_map(|problem| problem.subject.machine()) {
        println!("The data of some volumes on {name} is missing.");
        names.insert(name);
    }
    if !names.is_empty() {
        print_absent_machine_commands(data_dir, api, &Vec::from_iter(names).join(" "));
    }
    Ok(())
}

/// Returns the cluster's status once it has a leader in `epoch`.
async fn wait_for_leader(data_dir: &Path, access: &KubeconfigFlags, epoch: u64) -> Result<pb::ClusterStatusResponse> {
    let since = Instant::now();
    loop {
        let known = master::known_epoch(data_dir)?;
        ensure!(known <= epoch, "another machine follows epoch {known}, which is later than {epoch}");

        if let Ok(status) = admin::fetch_status(access).await
            && status.leader != 0
            && status.epoch >= epoch
        {
            return Ok(status);
        }
        ensure!(
            since.elapsed() < LEADER_TIMEOUT,
            "this master is not leader after {} s; check `journalctl -u hactl`",
            LEADER_TIMEOUT.as_secs()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the masters that have not rejoined, and the nodes other than `own_node` that have no session. Their
/// readiness may still be that of the snapshot.
fn absent_machines<'a>(status: &'a pb::ClusterStatusResponse, own_node: Option<&str>) -> BTreeSet<&'a str> {
    let sessions = status.members.iter().filter_map(|member| member.status.as_ref()).flat_map(|member| &member.nodes);
    let present: BTreeSet<&str> = sessions.map(String::as_str).chain(own_node).collect();
    let nodes = status.nodes.iter().map(|node| node.name.as_str()).filter(|name| !present.contains(name));
    nodes.chain(status.awaited_masters.iter().map(String::as_str)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_a_session_is_absent_even_if_it_was_saved_as_ready() {
        let node = |name: &str| pb::NodeSummary { name: name.into(), ready: "true".into(), ..Default::default() };
        let master = pb::MemberStatusResponse { nodes: vec!["survivor".into()], ..Default::default() };
        let status = pb::ClusterStatusResponse {
            members: vec![pb::MemberStatus { status: Some(master), ..Default::default() }],
            nodes: vec![node("lost"), node("own"), node("survivor")],
            awaited_masters: vec!["lost".into(), "master".into()],
            ..Default::default()
        };
        assert_eq!(absent_machines(&status, Some("own")), ["lost", "master"].into());
    }
}
