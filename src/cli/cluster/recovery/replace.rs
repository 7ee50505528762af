//! `hactl cluster replace`: replaces a failed master with this machine, as a new member with a new ID. On the machine
//! whose database is corrupt it needs no arguments; on an empty machine it needs a master's address and a token.
//!
//! The machine's node is not touched, and the old database is moved aside.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::prepare::{self, MachineJoinOptions};
use daemon::recovery::apply::Rejoin;
use daemon::recovery::decide::{self, Facts, ReplaceRequest, Replacement};
use daemon::recovery::{masters, observe};
use daemon::settings::SettingFlags;
use daemon::{advertise, config, systemd, uninstall};

use super::next_steps;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::{init, join, node_role, readiness};
use crate::cli::flags::{self, DataDirFlag};
use crate::cli::output::{ProgressLine, note, print_warning};

/// Time for which a master to join is looked for. With a member down, an election may be in progress.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// Replace a failed master with this machine
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # On a master whose data is corrupt: fetch it again from the others
  sudo hactl cluster replace

  # On a new machine: take the place of master-3
  sudo hactl cluster replace master-3 --from 192.0.2.10:6443 --token TOKEN")]
pub struct ReplaceMasterArgs {
    /// Name or ID of the failed master [default: the master of this data dir]
    dead: Option<String>,
    /// `host:port` of a running master [default: one from this machine's kubeconfig]
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Join token for masters [default: one created with this machine's kubeconfig]
    #[arg(long, value_name = "TOKEN", env = "HACTL_TOKEN", hide_env = true, hide_env_values = true)]
    token: Option<String>,
    /// Also run pods [default: if the failed master did]
    #[arg(long)]
    node: bool,
    /// Do not become a node, even if the failed master was one
    #[arg(long, conflicts_with = "node")]
    no_node: bool,
    /// The new master's name [default: that of this data dir, else the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Address or name at which others reach this machine [default: unchanged, or the address of its default route]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Run in the foreground instead of installing a systemd unit (the default without systemd)
    #[arg(long)]
    foreground: bool,
    /// Only prepare the data dir, and leave starting `hactl run` to you
    #[arg(long, conflicts_with = "foreground")]
    no_start: bool,
    #[command(flatten)]
    data_dir: DataDirFlag,
    #[command(flatten)]
    flags: SettingFlags,
}

impl ReplaceMasterArgs {
    /// Joins this machine as a new member in place of the failed one, and starts it unless `--no-start` is given.
    pub async fn run(self) -> Result<()> {
        if let Some(token) = &self.token {
            rpc::token::JoinToken::parse(token)?;
        }
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let current = Installation::find(&data_dir)?;
        let was_installed = current.is_some();
        let mut installation = match current {
            Some(current) => match Box::pin(self.repair(&data_dir, &current)).await? {
                Some(repaired) => repaired,
                None if self.node => Installation::load(&data_dir)?,
                None => {
                    note("this master runs as a member of the cluster, so there is nothing to replace");
                    return join::announce(&data_dir, &Installation::load(&data_dir)?).await;
                }
            },
            None => self.join_from_empty_data_dir(&data_dir).await?,
        };

        let may_become_node = installation.node.is_none() && (self.node || !was_installed);
        if may_become_node && let Err(error) = self.replace_node(&data_dir, &mut installation).await {
            // The master has joined, so it must start in any case.
            print_warning(format!("cannot make this machine a node: {error:#}"));
        }
        if may_become_node && !self.no_node {
            next_steps::print_node_command(&data_dir, &installation);
        }

        if self.no_start {
            next_steps::print_start_command(&data_dir);
            return Ok(());
        }
        if !self.foreground
            && next_steps::find_local_cluster(&data_dir).is_some()
            && next_steps::start_now(&data_dir).await?
        {
            return Ok(());
        }
        let announce = async {
            join::announce(&data_dir, &installation).await?;
            if may_become_node {
                readiness::wait(&data_dir, &installation, !systemd::is_used(self.foreground), Duration::ZERO).await?;
            }
            anyhow::Ok(())
        };
        init::serve(&data_dir, &installation, self.foreground, &self.flags, announce).await
    }

    /// Makes the new master a node if the failed one was one, or `--node` is given.
    async fn replace_node(&self, data_dir: &Path, installation: &mut Installation) -> Result<()> {
        let address = match &self.from {
            Some(from) => from.clone(),
            None => admin::reachable_master(&KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG))).await?,
        };
        let status = admin::fetch_status(&node_role::access(data_dir, &address)).await?;
        let name = installation.name.clone();
        let dead = self.dead.as_deref().unwrap_or(&name);
        let was_node = status.nodes.iter().any(|node| node.name == dead);

        let becomes_node = self.node || (was_node && !self.no_node);
        let take_over = becomes_node && dead == name;
        if was_node && !take_over {
            next_steps::print_give_up_command(data_dir, dead);
        }
        if becomes_node {
            let mut flags = self.flags.clone();
            flags::select_docker_host(&mut flags)?;
            *installation = node_role::add(data_dir, installation, &address, &name, take_over, &flags).await?;
        }
        Ok(())
    }

    /// Joins from an empty data directory. The failed member is removed before the new one is added.
    async fn join_from_empty_data_dir(&self, data_dir: &Path) -> Result<Installation> {
        let settings = self.flags.resolve(&Default::default())?;
        let (Some(dead), Some(from), Some(token)) = (&self.dead, &self.from, &self.token) else {
            bail!(
                "{} is empty, so name the master to replace, a running master, and a token from `hactl cluster token \
                 create --master`: hactl cluster replace <dead> --from <host:port> --token hactl-…",
                data_dir.display()
            );
        };
        let mut options = MachineJoinOptions {
            data_dir: data_dir.to_owned(),
            name: prepare::machine_name(self.node_name.as_deref())?,
            address: from.clone(),
            token: token.clone(),
            master: Some(advertise::advertised_addresses(self.advertise.as_deref(), Some(from), &settings)?),
            node: None,
            replaces: Some(dead.clone()),
            flags: self.flags.clone(),
        };
        let outer = crate::cli::cluster::join::apply_nat(&mut options, self.advertise.as_deref(), &settings).await?;
        let progress = ProgressLine::start(format!("replacing {dead}"));
        let installation = prepare::join(options).await?;
        if let Some(outer) = outer {
            advertise::set_outer_address(data_dir, outer)?;
        }
        progress.done("joined as a new member");
        crate::cli::flags::warn_of_conflicts(&self.flags, data_dir, &installation)?;
        Ok(installation)
    }

    /// Rejoins a machine whose database is lost or corrupt. Its node, name, addresses and settings are kept. Returns
    /// `None` if its master works.
    async fn repair(&self, data_dir: &Path, current: &Installation) -> Result<Option<Installation>> {
        let settings = self.flags.resolve_in(data_dir, &current.settings)?;
        let advertised =
            self.advertise.as_deref().map(|host| advertise::advertised_addresses(Some(host), None, &settings));
        let addresses = advertised.transpose()?;
        config::check_snapshot_dir(data_dir, &settings)?;

        // Before anything is stopped, so that the node is not down while the masters are searched for.
        let Some((facts, address, rejoin)) = self.find_master(data_dir).await? else { return Ok(None) };
        let rejoin = rejoin.with_identity(self.node_name.clone(), addresses);
        rejoin.check().await?;
        super::stop(data_dir, "stopping hactl").await?;
        let stopped = Installation::load(data_dir)?;
        if facts.installation.as_ref().is_some_and(|observed| observed.epoch != stopped.epoch) {
            note("this master has just rejoined by itself");
            return Ok(Some(stopped));
        }

        let progress = ProgressLine::start(format!("replacing {}", self.dead.as_deref().unwrap_or(&current.name)));
        let joined = match rejoin.register(&settings).await {
            Err(error) if facts.is_running => return Err(next_steps::restart_after_error(data_dir, error.into()).await),
            joined => joined?,
        };
        if self.foreground || self.no_start {
            // The systemd unit must not also start this master.
            uninstall::remove_unit(data_dir)?;
        }
        let member_id = joined.member_id.unwrap_or_default();
        let (installation, aside) = rejoin.finish(joined, self.flags.given()).await?;
        progress.done(&format!("joined as member {member_id}"));

        flags::warn_of_conflicts(&self.flags, data_dir, &installation)?;
        if let Some(aside) = aside {
            super::note_links(&aside);
            note(format!("the old database is in {}; remove it when the new member votes", aside.dir.display()));
        }
        warn_of_unknown_node(data_dir, &installation, &address).await;
        Ok(Some(installation))
    }

    /// Returns the facts, the address of a running master, and a join with a token for it. Returns `None` if this
    /// master needs none.
    async fn find_master(&self, data_dir: &Path) -> Result<Option<(Facts, String, Rejoin)>> {
        let request = ReplaceRequest {
            dead: self.dead.clone(),
            from: self.from.clone(),
            has_token: self.token.is_some(),
            is_automatic: false,
        };
        let client = super::client(data_dir, self.from.as_ref()).await?;
        let progress = ProgressLine::start("looking for a master to join");
        let since = Instant::now();
        loop {
            let facts = observe::machine(data_dir, client.as_ref()).await?;
            let error = match decide::replace(&facts, &request) {
                Ok(Replacement::AlreadyMember) => {
                    progress.done("not needed");
                    return Ok(None);
                }
                Ok(Replacement::Join { address, replaces }) => {
                    let token = match &self.token {
                        Some(token) => Ok(token.clone()),
                        None => masters::create_token(client.as_ref().context("give --token")?, &address).await,
                    };
                    match token {
                        Ok(token) => {
                            progress.done(&address);
                            let rejoin = Rejoin::new(&facts, address.clone(), token, replaces)?;
                            return Ok(Some((facts, address, rejoin)));
                        }
                        Err(error) => anyhow::Error::new(error).context("nothing was changed"),
                    }
                }
                Err(refusal) if refusal.is_transient() => refusal.into(),
                Err(refusal) => return Err(refusal.into()),
            };
            if since.elapsed() > SEARCH_TIMEOUT {
                return Err(error);
            }
            tokio::time::sleep(SEARCH_INTERVAL).await;
        }
    }
}

async fn warn_of_unknown_node(data_dir: &Path, installation: &Installation, address: &str) {
    let Some(node) = &installation.node else { return };
    let name = &node.name;
    match node_role::is_registered(data_dir, address, node).await {
        Ok(true) => {}
        Ok(false) => print_warning(format!(
            "the cluster does not know this machine's node {name}, so it is rejected and gets no pods. When this master \
             votes, run `{}` here, which removes the pods and keeps volume data",
            node_role::command(data_dir, address)
        )),
        Err(error) => note(format!("cannot check that the cluster knows node {name}: {error:#}")),
    }
}
