//! `hactl cluster init`: creates a new cluster with this machine as its first master.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::prepare::{self, ClusterInitOptions};
use daemon::settings::SettingFlags;
use daemon::systemd::{self, environment, live_restore};
use daemon::{advertise, config, roles};

use super::preflight::PreflightFlags;
use super::{init_secrets, readiness};
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::flags::{self, DataDirFlag};
use crate::cli::output::{ProgressLine, note};
use crate::cli::version::{COMMIT, warn_if_unoptimized};

/// Timeout for the first master to become leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Create a new cluster with this machine as its first master
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Create a cluster whose first master also runs pods
  sudo hactl cluster init --node

  # Choose the address at which the other machines reach this one
  sudo hactl cluster init --advertise 192.0.2.10")]
pub struct ClusterInitArgs {
    #[command(flatten)]
    data_dir: DataDirFlag,
    /// Address or name at which users, nodes and other masters reach this machine [default: the address of its default
    /// route]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Also run pods on this machine
    #[arg(long)]
    node: bool,
    /// Name of this master and its node [default: the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Run in the foreground instead of installing a systemd unit (the default without systemd)
    #[arg(long)]
    foreground: bool,
    #[command(flatten)]
    preflight: PreflightFlags,
    #[command(flatten)]
    flags: SettingFlags,
}

impl ClusterInitArgs {
    /// Runs the preflight checks, creates the cluster, starts the master and prints the join commands.
    pub async fn run(mut self) -> Result<()> {
        if self.node {
            flags::select_docker_host(&mut self.flags)?;
        }
        let settings = self.flags.resolve(&Default::default())?;
        settings.cluster()?;
        let (advertise_api, advertise_peer) =
            advertise::advertised_addresses(self.advertise.as_deref(), None, &settings)?;
        let name = prepare::machine_name(self.node_name.as_deref())?;
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let options = ClusterInitOptions {
            data_dir: data_dir.clone(),
            name: name.clone(),
            advertise_api,
            advertise_peer,
            node: self.node.then_some(name),
            flags: self.flags.clone(),
        };
        warn_if_unoptimized();
        self.preflight
            .run(&data_dir, |ignored| daemon::preflight::check_init(&options, self.foreground, ignored))
            .await?;
        let progress = ProgressLine::start("creating the cluster");
        let installation = prepare::init_after_preflight(options)?;
        progress.done("created");
        let has_unit = systemd::is_used(self.foreground);
        let mut is_announced = false;
        let announce = async {
            let announce = announce_first(&data_dir, config::virtual_api(&settings));
            let announced = init_secrets::explain_failure(announce, &data_dir, has_unit).await;
            is_announced = true;
            announced?;
            // The first node has no peers whose checks would be worth waiting for.
            readiness::wait(&data_dir, &installation, !has_unit, Duration::ZERO).await
        };
        let outcome = serve(&data_dir, &installation, self.foreground, &self.flags, announce).await;
        if !is_announced {
            eprintln!("{}", init_secrets::next_steps(&data_dir));
        }
        outcome
    }
}

/// Turns on Docker's `live-restore`, and prints the outcome. A node also works without it.
async fn enable_live_restore(docker_host: &str) {
    match live_restore::enable(docker_host).await {
        Ok(true) => note(format!(
            "turned on live-restore in {}, so that pods keep running while Docker restarts",
            live_restore::CONFIG_FILE
        )),
        Ok(false) => {}
        Err(error) => crate::cli::output::print_warning(format!(
            "live-restore is off, so a restart of Docker stops every pod of this node: {}",
            base::error::chain(&error)
        )),
    }
}

/// Starts the installation as a systemd unit or in this process, and runs `announce` while it starts up.
pub async fn serve(
    data_dir: &Path,
    installation: &Installation,
    foreground: bool,
    flags: &SettingFlags,
    announce: impl Future<Output = Result<()>>,
) -> Result<()> {
    if systemd::is_used(foreground) || data_dir == Path::new(daemon::installation::DEFAULT_DATA_DIR) {
        match daemon::settings::create_default_files(&installation.settings, installation.master.is_some()) {
            Ok(true) => note(format!("settings: {}", daemon::settings::DEFAULT_CONFIG_FILE)),
            Ok(false) => {}
            // hactl runs without these files, for example where /etc is read-only.
            Err(error) => crate::cli::output::print_warning(base::error::chain(&error)),
        }
    }
    if systemd::is_used(foreground) {
        if installation.node.is_some() {
            enable_live_restore(&flags.resolve_in(data_dir, &installation.settings)?.docker_host).await;
        }
        let installed = environment::write(data_dir, installation, flags).and_then(|variables| {
            if !variables.is_empty() {
                note(format!("saved {} for the unit in {}", variables.join(", "), environment::FILE));
            }
            systemd::install(data_dir)
        });
        installed.with_context(|| {
            format!(
                "{} is prepared but not started: fix the error below and run `systemctl restart hactl` (without the \
                 unit, `hactl run --data-dir` on it), or undo it with `hactl cluster leave`",
                data_dir.display()
            )
        })?;
        return announce.await;
    }
    let flags = flags.without_cluster_flags();
    let roles = roles::run(data_dir, installation, &flags, COMMIT);
    let announce = async {
        announce.await?;
        // From here on this process is the server, and it exits only when its roles do.
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        ended = roles => Ok(ended?),
        failed = announce => failed,
    }
}

/// Prints the path of a master's kubeconfig, and the command that makes kubectl use it.
pub(super) fn print_kubeconfig(path: &Path) {
    let path = path.display();
    println!("kubeconfig: {path}");
    println!("To use it with kubectl: export KUBECONFIG={path}");
}

/// Waits until the first master is leader, then prints the kubeconfig's path and the join commands.
async fn announce_first(data_dir: &Path, virtual_api: Option<std::net::SocketAddr>) -> Result<()> {
    let kubeconfig = data_dir.join(ADMIN_KUBECONFIG);
    let access = KubeconfigFlags::from_path(&kubeconfig).with_local_master();
    let mut progress = ProgressLine::start("waiting until this master is leader");
    let since = Instant::now();
    let status = loop {
        match admin::fetch_status(&access).await {
            Ok(status) if admin::leader_name(&status).is_some() => break status,
            Ok(_) => progress.update("no leader yet"),
            Err(_) => progress.update("no response yet"),
        }
        if since.elapsed() > LEADER_TIMEOUT {
            bail!("this master is not leader after {} s; check `journalctl -u hactl`", LEADER_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    progress.done("done");
    let master = init_secrets::create_token(&access, true, "printed by init, for masters").await?;
    let node = init_secrets::create_token(&access, false, "printed by init, for nodes").await?;
    let info =
        status.members.first().and_then(|member| member.member.as_ref()).context("the status names no master")?;
    print_kubeconfig(&kubeconfig);
    if let Some(address) = virtual_api {
        println!(
            "It points to this master. For one that uses the virtual IP {address}: hactl cluster kubeconfig -o FILE"
        );
    }
    println!("\nThe tokens in these commands are secret. `hactl cluster token create` prints further ones.");
    println!(
        "On {} more machines within {} hours, to add them as masters (add --node to run pods there too):",
        admin::TOKEN_MASTERS,
        admin::MASTER_TOKEN_HOURS
    );
    println!("  hactl cluster join {} --master --token {master}", master::shell_word(&info.api_address));
    println!(
        "On up to {} machines within {} hours, to add them as nodes that only run pods:",
        admin::TOKEN_NODES,
        admin::NODE_TOKEN_HOURS
    );
    println!("  hactl cluster join {} --node --token {node}", master::shell_word(&info.api_address));
    init_secrets::create_recovery_key(&access).await
}
