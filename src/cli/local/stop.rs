//! `down`, `kill` and `start` of a local cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::cleanup::{self, KeptPaths};
use daemon::installation::Installation;
use daemon::roles;
use rpc::pki;

use super::layout::{self, DirFlag, LocalClusterLayout, LocalMaster};
use super::up;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::local_dir;
use crate::cli::output::{ProgressLine, note};

/// Timeout for a started process to begin serving; a master first loads its whole state.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Uptime after which a node counts as started if there is no leader to confirm its session.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
/// Interval between checks of a starting process.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Stop all processes and pods of the cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Stop the cluster and keep its data
  sudo hactl local down

  # Stop it and delete it
  sudo hactl local down --delete")]
pub struct DownArgs {
    #[command(flatten)]
    dir: DirFlag,
    /// Also delete the cluster's state, keys and automatic snapshots; volume data is kept
    #[arg(long)]
    delete: bool,
    /// With --delete: also delete the volume data
    #[arg(long, requires = "delete")]
    delete_volumes: bool,
}

/// Kill one process with SIGKILL
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Kill a master, to watch a failover
  sudo hactl local kill master-1

  # Kill a node together with its pods
  sudo hactl local kill node-1 --with-pods")]
pub struct KillArgs {
    /// Name of the machine, such as `master-1` or `node-2`
    name: String,
    /// For a node: also kill its containers and its dataplane process, as if the machine had failed
    #[arg(long)]
    with_pods: bool,
    #[command(flatten)]
    dir: DirFlag,
}

/// Start a killed process again, and wait until it serves
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Start a master again
  sudo hactl local start master-1")]
pub struct StartArgs {
    /// Name of the machine, such as `master-1` or `node-2`
    name: String,
    /// Return immediately instead of waiting until the process serves
    #[arg(long, env = "HACTL_LOCAL_NO_WAIT", hide_env = true)]
    no_wait: bool,
    #[command(flatten)]
    dir: DirFlag,
}

impl DownArgs {
    /// Stops all processes, removes the pods, and with `--delete` also deletes the cluster's files.
    pub async fn run(self) -> Result<()> {
        let path = self.dir.path();
        if !local_dir::has_cluster(&path) {
            note(format!("there is no local cluster in {}; nothing to do", path.display()));
            return Ok(());
        }
        let layout = LocalClusterLayout::load(&path)?;
        let _lock = up::lock(&layout.dir)?;
        let mut progress = ProgressLine::start("stopping the cluster");
        // Stop the nodes first, so that no kubelet restarts the pods being removed; then stop all masters together.
        let nodes: Vec<String> = layout.spec.nodes.iter().map(|node| node.name.clone()).collect();
        let masters: Vec<String> = layout.spec.masters.iter().map(|master| master.name.clone()).collect();
        for names in [&nodes, &masters] {
            for name in names {
                layout.process(name).terminate()?;
            }
            for name in names {
                progress.update(name);
                layout.process(name).stop()?;
            }
        }
        layout.forwarder().stop()?;
        for name in &nodes {
            progress.update(&format!("the pods of {name}"));
            teardown(&layout, name).await?;
        }
        progress.done("stopped");
        if self.delete {
            delete(&layout, self.delete_volumes).context("not everything is removed; are you root?")?;
        } else {
            note(format!(
                "its data stays in {}; `hactl local up` continues, `down --delete` removes it",
                path.display()
            ));
        }
        Ok(())
    }
}

/// Removes the files of a stopped cluster. `--dir` may name a directory that holds other files too; those stay.
fn delete(layout: &LocalClusterLayout, delete_volumes: bool) -> Result<()> {
    let mut names = layout.names();
    names.push("forwarder".to_owned());
    let mut has_unknown_files = false;
    for name in &names {
        // These snapshots are copies of the cluster that the user is deleting.
        cleanup::remove(&layout.data_dir(name).join(cleanup::AUTO_SNAPSHOTS))?;
        let kept = cleanup::empty_data_dir(&layout.data_dir(name), delete_volumes)?;
        has_unknown_files |= !kept.others.is_empty();
        print!("{kept}");
    }
    let mut others = KeptPaths::default();
    let mut keys = Vec::new();
    for path in cleanup::children(&layout.dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if layout::is_recovery_key(&name) {
            keys.push(path);
        } else if layout::is_cluster_file(&name) {
            cleanup::remove(&path)?;
        } else if !names.contains(&name) {
            others.others.push(path);
        }
    }
    print!("{others}");
    for key in keys {
        if has_unknown_files || !others.others.is_empty() {
            keep_recovery_key(key)?;
        } else {
            cleanup::remove(&key)?;
        }
    }
    cleanup::remove_if_empty(&layout.dir)?;
    note(format!("removed the cluster in {}", layout.dir.display()));
    Ok(())
}

/// Keeps a recovery key for snapshots that may be among the kept files, under a name that the next cluster does not
/// write to.
fn keep_recovery_key(mut key: std::path::PathBuf) -> Result<()> {
    if key.ends_with("recovery.key") {
        let now = master::snapshot::compact_time(pki::unix_now());
        let renamed = key.with_file_name(format!("recovery-until-{now}-deleted.key"));
        base::fs::rename(&key, &renamed).with_context(|| format!("cannot move {}", key.display()))?;
        key = renamed;
    }
    println!("kept the recovery key {}: if a kept file is a snapshot, it needs this key", key.display());
    Ok(())
}

/// Removes a node's containers, network and nftables rules. Does nothing if the node never joined.
async fn teardown(layout: &LocalClusterLayout, name: &str) -> Result<()> {
    let data_dir = layout.data_dir(name);
    if !Installation::exists(&data_dir) {
        return Ok(());
    }
    let installation = Installation::load_for_removal(&data_dir)?;
    let Some(node) = &installation.node else { return Ok(()) };
    let docker = installation.resolve_settings(&data_dir)?.docker_host.clone();
    roles::remove_network(&data_dir, &installation, node).await?;
    let advice = kubelet::teardown(&docker, &installation.cluster_id, &node.uid, &data_dir)
        .await
        .with_context(|| format!("cannot remove the pods of {name}; is Docker running?"))?;
    if let Some(advice) = advice {
        note(advice);
    }
    Ok(())
}

impl KillArgs {
    /// Kills the machine's process, and with `--with-pods` also its containers.
    pub async fn run(self) -> Result<()> {
        let layout = self.dir.load()?;
        layout.check_name(&self.name)?;
        anyhow::ensure!(
            !self.with_pods || layout.is_node(&self.name),
            "{} is a master and has no pods; leave out --with-pods",
            self.name
        );
        let killed = kill(&layout, &self.name)?;
        note(format!("{} {}", self.name, if killed { "killed" } else { "was dead already" }));
        if self.with_pods {
            proxy::dataplane::kill(&layout.data_dir(&self.name)).await?;
            let installation = Installation::load_for_removal(&layout.data_dir(&self.name))?;
            let Some(node) = &installation.node else { return Ok(()) };
            let docker = installation.resolve_settings(&layout.data_dir(&self.name))?.docker_host.clone();
            let count = kubelet::kill_containers(&docker, &installation.cluster_id, &node.uid).await?;
            note(format!("{count} of its containers killed"));
        }
        Ok(())
    }
}

impl StartArgs {
    /// Starts the machine's process unless it is already running.
    pub async fn run(self) -> Result<()> {
        let layout = self.dir.load()?;
        layout.check_name(&self.name)?;
        let process = layout.process(&self.name);
        if let Some(pid) = process.pid() {
            note(format!("{} runs already (pid {pid})", self.name));
            return Ok(());
        }
        if self.no_wait {
            start(&layout, &self.name)?;
        } else {
            start_and_wait(&layout, &self.name).await?;
        }
        note(format!("{} started; its log: {}", self.name, process.log().display()));
        Ok(())
    }
}

/// Kills the process of the machine with this name with SIGKILL. Returns `false` if it was not running.
pub fn kill(layout: &LocalClusterLayout, name: &str) -> Result<bool> {
    layout.process(name).kill()
}

/// Starts the process of one machine and waits until it serves: a master accepts connections, or a node has a session
/// with a master.
///
/// # Errors
/// Fails with the process's last error if it exits or times out.
pub async fn start_and_wait(layout: &LocalClusterLayout, name: &str) -> Result<()> {
    let process = layout.process(name);
    let log_offset = process.log_length();
    let since = Instant::now();
    let mut progress = ProgressLine::start(format!("starting {name}"));
    start(layout, name)?;
    let master = layout.spec.masters.iter().find(|master| master.name == name);
    loop {
        let found = match master {
            Some(master) => accepts_connections(layout, master).await,
            None => has_session(layout, name, since.elapsed()).await,
        };
        // Check the process first, because another process may be responding on its port.
        if process.pid().is_none() {
            drop(progress);
            bail!("{name} ended: {} (its log: {})", process.last_error(log_offset), process.log().display());
        }
        let missing = match found {
            StartupState::Serving(result) => {
                progress.done(result);
                return Ok(());
            }
            StartupState::Waiting(missing) => missing,
        };
        if since.elapsed() > START_TIMEOUT {
            drop(progress);
            bail!(
                "{name} is running but not serving after {} s ({missing}); last log line: {} (its log: {})",
                START_TIMEOUT.as_secs(),
                process.last_error(log_offset),
                process.log().display()
            );
        }
        progress.update(missing);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a started process serves, with the text for the progress line.
enum StartupState {
    Serving(&'static str),
    Waiting(&'static str),
}

/// Checks that a master accepts TLS connections.
async fn accepts_connections(layout: &LocalClusterLayout, master: &LocalMaster) -> StartupState {
    let address = format!("127.0.0.1:{}", master.api);
    let connected = async {
        // Connect without a client certificate, because ours may have expired.
        let bundles = pki::PkiDir::new(&layout.data_dir(&master.name)).bundles()?;
        let tls = rpc::tls::api_client(&bundles.client, None)?;
        anyhow::Ok(rpc::client::FailoverClient::new(vec![address.clone()], tls).connect_to(&address).await.map(drop)?)
    };
    if connected.await.is_ok() { StartupState::Serving("serves") } else { StartupState::Waiting("no response yet") }
}

/// Checks that a master has a session with this node. Without a leader no session is expected, and a short uptime is
/// enough.
async fn has_session(layout: &LocalClusterLayout, name: &str, since: Duration) -> StartupState {
    let status = admin::fetch_status(&KubeconfigFlags::from_path(layout.kubeconfig())).await.ok();
    let status = status.filter(|status| admin::leader_name(status).is_some());
    let Some(status) = status else {
        return match since >= SETTLED_AFTER {
            true => StartupState::Serving("runs, and no master leads"),
            false => StartupState::Waiting("no master leads"),
        };
    };
    let sessions = status.members.iter().filter_map(|member| member.status.as_ref()).flat_map(|own| &own.nodes);
    let found = sessions.into_iter().any(|node| node == name);
    if found { StartupState::Serving("serves") } else { StartupState::Waiting("not connected to a master yet") }
}

/// Starts the process of one machine.
///
/// # Errors
/// Fails if the machine never joined, or its data is gone.
fn start(layout: &LocalClusterLayout, name: &str) -> Result<i32> {
    let data_dir = layout.data_dir(name);
    if Installation::find(&data_dir)?.is_none() {
        bail!("{name} has no data any more; `hactl local up --dir {}` creates it again", layout.dir.display());
    }
    up::start_machine(layout, name)
}
