//! `hactl cluster join`: adds this machine to a cluster as a master, a node or both.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::prepare::{self, MachineJoinOptions};
use daemon::settings::{SettingFlags, Settings};
use daemon::{advertise, nat, setting, systemd};

use super::preflight::PreflightFlags;
use super::recovery::next_steps;
use super::{init, node_role, readiness};
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::flags::{self, DataDirFlag};
use crate::cli::output::{ProgressLine, note};
use crate::cli::version::warn_if_unoptimized;

/// Timeout for a new master to catch up and become a Raft voter.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Add this machine to a cluster, as master, node or both
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Join as a node, with a token from `hactl cluster token create`
  sudo hactl cluster join 192.0.2.10:6443 --node --token TOKEN

  # Join as a master that also runs pods
  sudo hactl cluster join 192.0.2.10:6443 --master --node --token TOKEN

  # On a master: let it run pods too
  sudo hactl cluster join 192.0.2.10:6443 --node")]
pub struct ClusterJoinArgs {
    /// `host:port` of any master
    address: String,
    /// Join token, as printed by `hactl cluster token create` or `init`; not used by a master that adds --node
    #[arg(long, value_name = "TOKEN", env = "HACTL_TOKEN", hide_env = true, hide_env_values = true)]
    #[arg(required_unless_present = "node")]
    token: Option<String>,
    /// Join as a master
    #[arg(long)]
    master: bool,
    /// Join as a node that runs pods (the default without --master)
    #[arg(long)]
    node: bool,
    /// Name of this machine in the cluster [default: the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// For a master: the address or name at which others reach this machine [default: the source address towards
    /// ADDRESS]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Run in the foreground instead of installing a systemd unit (the default without systemd)
    #[arg(long)]
    foreground: bool,
    #[command(flatten)]
    data_dir: DataDirFlag,
    #[command(flatten)]
    preflight: PreflightFlags,
    #[command(flatten)]
    flags: SettingFlags,
}

impl ClusterJoinArgs {
    /// Runs the preflight checks, joins the cluster, starts hactl and waits until this machine is ready.
    pub async fn run(mut self) -> Result<()> {
        if self.node || !self.master {
            flags::select_docker_host(&mut self.flags)?;
        }
        let settings = self.flags.resolve(&Default::default())?;
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let address = advertise::master_address(&self.address)?;
        if self.node
            && !self.master
            && let Some(current) = Installation::find(&data_dir)?
            && current.master.is_some()
        {
            return self.add_node_to_master(&data_dir, &current, &address).await;
        }

        let name = prepare::machine_name(self.node_name.as_deref())?;
        let master = match self.master {
            true => {
                Some(advertise::advertised_addresses(self.advertise.as_deref(), Some(address.as_str()), &settings)?)
            }
            false => None,
        };
        // Validate the token first: the most common mistake is an incomplete copy.
        let token =
            self.token.clone().context("--token is required; `hactl cluster token create` on a master prints one")?;
        rpc::token::JoinToken::parse(&token)?;
        let mut options = MachineJoinOptions {
            data_dir: data_dir.clone(),
            name: name.clone(),
            address,
            token,
            master,
            node: (self.node || !self.master).then(|| name.clone()),
            replaces: None,
            flags: self.flags.clone(),
        };
        warn_if_unoptimized();
        let outer = apply_nat(&mut options, self.advertise.as_deref(), &settings).await?;
        let mut checked = options.clone();
        if let Some(outer) = outer {
            checked.flags.set(setting!(node_ip), outer.to_string());
        }
        self.preflight
            .run(&data_dir, |ignored| daemon::preflight::check_join(&checked, self.foreground, ignored))
            .await?;
        let progress = ProgressLine::start(format!("joining through {}", options.address));
        let installation = prepare::join_after_preflight(options).await?;
        if let Some(outer) = outer {
            advertise::set_outer_address(&data_dir, outer)?;
        }
        progress.done("registered");
        let announce = async {
            announce(&data_dir, &installation).await?;
            readiness::wait(&data_dir, &installation, !systemd::is_used(self.foreground), readiness::PROBLEM_WATCH)
                .await
        };
        init::serve(&data_dir, &installation, self.foreground, &self.flags, announce).await
    }

    /// Makes the master of `data_dir` a node too, and restarts hactl.
    async fn add_node_to_master(&self, data_dir: &Path, current: &Installation, address: &str) -> Result<()> {
        let is_local = !self.foreground && next_steps::find_local_cluster(data_dir).is_some();
        if !is_local {
            systemd::check(data_dir, self.foreground)?;
        }
        let own_name = current.node.as_ref().map_or(current.name.as_str(), |node| node.name.as_str());
        let name = prepare::machine_name(Some(self.node_name.as_deref().unwrap_or(own_name)))?;
        warn_if_unoptimized();
        let installation = node_role::add(data_dir, current, address, &name, name == own_name, &self.flags).await?;

        if is_local {
            return next_steps::start_now(data_dir).await.map(drop);
        }
        let announce = readiness::wait(data_dir, &installation, !systemd::is_used(self.foreground), Duration::ZERO);
        init::serve(data_dir, &installation, self.foreground, &self.flags, announce).await
    }
}

/// Returns this machine's outer address behind one-to-one NAT, unless the user has chosen another, and makes a joining
/// master advertise it. `given` is the value of `--advertise`.
pub(super) async fn apply_nat(
    options: &mut MachineJoinOptions,
    given: Option<&str>,
    settings: &Settings,
) -> Result<Option<IpAddr>> {
    let found = nat::detect(options.request(String::new()), settings).await?;
    if let Some(address) = found.master {
        note(format!("the master is behind NAT, and announces {address} from now on"));
    }

    let Some(own) = found.own else { return Ok(None) };
    let host = own.to_string();
    if given.is_some_and(|given| given != host) || settings.node_ip.first().is_some_and(|given| *given != own) {
        return Ok(None);
    }
    note(format!("this machine is behind NAT, and announces {own}"));
    if options.master.is_some() {
        options.master = Some(advertise::advertised_addresses(Some(host.as_str()), None, settings)?);
    }
    Ok(Some(own))
}

/// Waits until the installation's master, if it has one, is a Raft voter, and prints the result.
pub async fn announce(data_dir: &Path, installation: &Installation) -> Result<()> {
    let Some(role) = &installation.master else { return Ok(()) };
    let access = KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG));
    let mut progress = ProgressLine::start("waiting until this master is a voter");
    let since = Instant::now();
    loop {
        match admin::fetch_status(&access).await {
            Ok(status) => {
                let own = |member: &&rpc::pb::MemberStatus| {
                    member.member.as_ref().is_some_and(|info| info.id == role.member_id) && member.voter
                };
                if status.members.iter().any(|member| own(&member)) {
                    break;
                }
                progress.update("catching up");
            }
            Err(_) => progress.update("the masters do not respond yet"),
        }
        if since.elapsed() > PROMOTION_TIMEOUT {
            bail!("this master is not a voter yet; check `hactl cluster status` and `journalctl -u hactl`");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    progress.done("done");
    println!("{} is a master of cluster {}", installation.name, installation.cluster_id);
    init::print_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG));
    Ok(())
}
