//! `hactl cluster replace`: replaces a failed master with this machine, as a new member with a new ID. On the machine
//! whose database is corrupt it needs no arguments; on an empty machine it needs a master's address and a token.
//!
//! It is also how a master of an earlier epoch rejoins after a recovery or a restore. The machine's node is not
//! touched.
//!
//! The old database is moved aside, not deleted, because it may hold the last copy of some data.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::installation::{self, ADMIN_KUBECONFIG, Installation, InstalledMasterConfig};
use daemon::prepare::{self, MachineJoinOptions};
use daemon::settings::SettingFlags;
use daemon::{advertise, cleanup, config, lock, systemd, uninstall};
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pki;

use super::next_steps;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::{init, join, node_role, readiness};
use crate::cli::flags::{self, DataDirFlag};
use crate::cli::output::{ProgressLine, note, print_warning};

const TOKEN_TTL: Duration = Duration::from_secs(600);
const TOKEN_TIMEOUT: Duration = Duration::from_secs(20);
const TOKEN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The data directory entries that make up a member's database, including its quarantine marker and damaged files.
pub(crate) const DATABASE_ENTRIES: [&str; 8] =
    ["log", "log.acknowledged", "log.synced", "state", "members", "snapshots", "quarantine", "damaged"];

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
            Some(current) => self.repair(&data_dir, current).await?,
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
            next_steps::print_delete_command(data_dir, dead);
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

    /// Rejoins a machine whose database is lost or corrupt. Its node, name, addresses and settings are kept.
    async fn repair(&self, data_dir: &Path, current: Installation) -> Result<Installation> {
        let Some(role) = current.master.clone() else {
            bail!(
                "{} belongs to a machine that is only a node. To make it a master too, run `hactl cluster leave`, \
                 which removes its pods and keeps volume data, then `hactl cluster join … --master --node`",
                data_dir.display()
            );
        };
        let name = self.node_name.clone().unwrap_or_else(|| current.name.clone());
        let settings = self.flags.resolve_in(data_dir, &current.settings)?;
        let (advertise_api, advertise_peer) = match &self.advertise {
            Some(_) => advertise::advertised_addresses(self.advertise.as_deref(), None, &settings)?,
            None => (role.advertise_api.clone(), role.advertise_peer.clone()),
        };
        config::check_snapshot_dir(data_dir, &settings)?;
        let mut access = known_masters(data_dir, &current).await?;
        access.extra_masters.extend(self.from.clone());
        let was_running = lock::is_daemon_running(data_dir)?;
        if was_running {
            reject_if_healthy(data_dir, &access, &current).await?;
            lock::reject_container_init(data_dir)?;
        }
        // Before anything is stopped, so that the node is not down while the masters are searched for.
        let known_epoch = current.epoch.max(master::known_epoch(data_dir)?);
        let (address, token) = self.find_master_with_retries(&access, &role, known_epoch).await?;
        // A member of an earlier epoch has been removed already, and its id may be another member's now.
        let own_id = (known_epoch == current.epoch).then(|| role.member_id.to_string());
        let join = master::ClusterJoinOptions {
            data_dir: data_dir.to_owned(),
            address,
            token,
            master: Some(master::MasterJoinOptions {
                name: name.clone(),
                advertise_api: advertise_api.clone(),
                advertise_peer: advertise_peer.clone(),
                kubeconfig: data_dir.join(ADMIN_KUBECONFIG),
            }),
            node: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            nonce: installation::load_or_create_nonce(data_dir)?,
            replaces: self.dead.clone().or(own_id),
            epoch: known_epoch,
        };
        // A join overwrites the keys, without which the previous database cannot be read.
        let cluster_id = master::probe(&join, pb::JoinRequest::default()).await?.cluster_id;
        if !cluster_id.is_empty() && cluster_id != current.cluster_id {
            bail!("{} is a master of another cluster, {cluster_id}. Nothing was changed", join.address);
        }

        let progress = ProgressLine::start("stopping hactl");
        systemd::stop(data_dir)?;
        lock::stop_daemon(data_dir).await?;
        progress.done("stopped");

        let progress = ProgressLine::start(format!("replacing {}", self.dead.as_deref().unwrap_or(&current.name)));
        let checked_join = async {
            let listen = advertise::listen_addresses(&settings, &advertise_api);
            master::check_peer_ports(&join, &listen.peer.to_string()).await?;
            anyhow::Ok(master::join(&join).await?)
        };
        let joined = match checked_join.await {
            // The database is unchanged.
            Err(error) if was_running => return Err(next_steps::restart_after_error(data_dir, error).await),
            joined => joined?,
        };
        if self.foreground || self.no_start {
            // The systemd unit must not also start this master.
            uninstall::remove_unit(data_dir)?;
        }
        let member_id = joined.member_id.context("the masters gave no member id")?;
        let previous_keys = pki::PkiDir::new(&data_dir.join(aside_name(&current)));
        if current.node.is_some() && previous_keys.path().exists() {
            // An interrupted restore has moved the node's certificate aside.
            pki::PkiDir::new(data_dir)
                .write_credential(pki::files::NODE, &previous_keys.credential(pki::files::NODE)?)?;
        }
        let aside = move_aside(data_dir, &aside_name(&current), &DATABASE_ENTRIES)?;
        master::settings::cache::save(data_dir, &joined.settings)?;
        let mut given = current.settings.clone();
        given.extend(self.flags.given());
        let installation = Installation {
            cluster_id: joined.cluster_id,
            epoch: joined.epoch,
            name,
            master: Some(InstalledMasterConfig { member_id, advertise_api, advertise_peer }),
            settings: prepare::settings_to_record(given, joined.settings),
            ..current
        };
        // Saved last, so that rerunning the command resumes after any earlier failure.
        installation.save(data_dir)?;
        cleanup::remove(&data_dir.join(cleanup::RESTORE_MARKER))?;
        if master::membership::epoch::is_recovery_interrupted(data_dir) {
            master::membership::epoch::complete_recovery(data_dir)?;
        }
        let _ = std::fs::remove_file(data_dir.join(installation::JOIN_NONCE_FILE));
        progress.done(&format!("joined as member {member_id}"));
        crate::cli::flags::warn_of_conflicts(&self.flags, data_dir, &installation)?;
        if let Some(aside) = aside {
            note(format!("the old database is in {}; remove it when the new member votes", aside.display()));
        }
        if let Some(node) = &installation.node {
            let name = &node.name;
            let address = &join.address;
            match node_role::is_registered(data_dir, address, node).await {
                Ok(true) => {}
                Ok(false) => print_warning(format!(
                    "the cluster does not know this machine's node {name}, so it is rejected and gets no \
                     pods. When this master votes, run `{}` here, which removes the pods and keeps volume data",
                    node_role::command(data_dir, address)
                )),
                Err(error) => note(format!("cannot check that the cluster knows node {name}: {error:#}")),
            }
        }
        Ok(installation)
    }

    /// Returns the address of a running master in `known_epoch` or later, and a join token for it. Retries for a short
    /// time.
    async fn find_master_with_retries(
        &self,
        access: &KubeconfigFlags,
        role: &InstalledMasterConfig,
        known_epoch: u64,
    ) -> Result<(String, String)> {
        if let (Some(from), Some(token)) = (&self.from, &self.token) {
            return Ok((from.clone(), token.clone()));
        }
        // With a member down, a leader election may be in progress.
        let since = Instant::now();
        let progress = ProgressLine::start("looking for a master to join");
        loop {
            match self.find_master(access, role, known_epoch).await {
                Ok((address, token)) => {
                    progress.done(&address);
                    return Ok((address, token));
                }
                Err(error) if since.elapsed() > TOKEN_TIMEOUT => {
                    if lacks_leader(access, role, known_epoch).await {
                        return Err(error.context(
                            "nothing was changed, because the cluster has no leader; `hactl cluster status` says how \
                             to get one",
                        ));
                    }
                    return Err(error.context(
                        "nothing was changed; give --from <host:port> and --token (`hactl cluster token create \
                         --master` on another master)",
                    ));
                }
                Err(_) => tokio::time::sleep(TOKEN_RETRY_INTERVAL).await,
            }
        }
    }

    /// Makes one attempt to find a running master in `known_epoch` or later and to get a join token for it.
    async fn find_master(
        &self,
        access: &KubeconfigFlags,
        role: &InstalledMasterConfig,
        known_epoch: u64,
    ) -> Result<(String, String)> {
        let mut statuses = admin::all_statuses(access).await?.into_iter();
        let found = statuses.find(|(address, status)| {
            status.epoch >= known_epoch
                && self.from.as_ref().map_or(*address != role.advertise_api, |from| from == address)
        });
        let (address, _) = found.context("no other master responds")?;
        if let Some(token) = &self.token {
            return Ok((address, token.clone()));
        }
        let mut client = ClusterClient::new(admin::masters_client(access).await?.connect_to(&address).await?);
        let request = pb::CreateTokenRequest {
            ttl_seconds: TOKEN_TTL.as_secs(),
            masters_max: 1,
            ..admin::token_request(true, false, "for `hactl cluster replace`")
        };
        let created = client.create_token(admin::with_timeout(request)).await.map_err(admin::rpc_error);
        Ok((address, created.context("cannot create a token")?.into_inner().token))
    }
}

/// Returns whether other masters in `known_epoch` or later respond, and none of them has a leader.
async fn lacks_leader(access: &KubeconfigFlags, role: &InstalledMasterConfig, known_epoch: u64) -> bool {
    // The caller reports why the masters cannot be asked.
    let Ok(mut statuses) = admin::all_statuses(access).await else { return false };
    statuses.retain(|(address, status)| status.epoch >= known_epoch && *address != role.advertise_api);
    !statuses.is_empty() && statuses.iter().all(|(_, status)| status.leader == 0)
}

/// Returns this machine's credentials with the address of every master that it has recorded, including those from
/// before an interrupted restore or recovery.
pub(crate) async fn known_masters(data_dir: &Path, current: &Installation) -> Result<KubeconfigFlags> {
    // The kubeconfig lists only the masters that existed when it was written; on the first master, only itself.
    let dir = data_dir.to_owned();
    let aside = data_dir.join(aside_name(current));
    let noted = move || {
        let mut all = if dir.join("kubelet").exists() { kubelet::checkpointed_masters(&dir) } else { Vec::new() };
        for dir in [&dir, &aside].into_iter().filter(|dir| dir.exists()) {
            all.extend(master::last_known_masters(dir));
            all.extend(master::membership::epoch::masters_before_recovery(dir));
        }
        all
    };
    let also = base::task::blocking(noted).await;
    Ok(KubeconfigFlags { extra_masters: also, ..KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG)) })
}

/// Returns the cluster status from each other master that responds, with its `host:port`. If this machine has no usable
/// credentials, prints a note and returns nothing, so that disaster recovery stays possible.
pub(crate) async fn other_masters(
    data_dir: &Path,
    current: &Installation,
) -> Result<Vec<(String, pb::ClusterStatusResponse)>> {
    let access = known_masters(data_dir, current).await?;
    let mut statuses = admin::all_statuses(&access).await.unwrap_or_else(|error| {
        note(format!("cannot ask the other masters: {error:#}"));
        Vec::new()
    });
    statuses.retain(|(address, _)| current.master.as_ref().is_none_or(|role| role.advertise_api != *address));
    Ok(statuses)
}

/// Returns the name of the leader that other masters of this or a later epoch follow, if they have one.
pub(crate) async fn other_leader(data_dir: &Path, present: &Installation) -> Result<Option<String>> {
    let statuses = other_masters(data_dir, present).await?;
    let mut current = statuses.iter().filter(|(_, status)| status.epoch >= present.epoch);
    Ok(current.find_map(|(_, status)| admin::leader_name(status)))
}

/// Fails if other masters have a leader that this machine can rejoin, because completing an interrupted restore or
/// recovery would undo their changes.
pub(crate) async fn reject_if_another_leads(data_dir: &Path, present: &Installation) -> Result<()> {
    if let Some(leader) = other_leader(data_dir, present).await? {
        bail!(
            "{leader} is the leader, so the cluster has kept serving since the interruption, and completing this \
             would undo its changes. Rejoin it with `hactl cluster replace --data-dir {}`; a snapshot can be restored \
             after that. Nothing was changed",
            data_dir.display()
        );
    }
    Ok(())
}

/// Fails if this machine's master is running and healthy. If its health cannot be determined, the replacement is
/// allowed.
async fn reject_if_healthy(data_dir: &Path, access: &KubeconfigFlags, current: &Installation) -> Result<()> {
    let statuses = admin::all_statuses(access).await.unwrap_or_default();
    let (Some((_, status)), Some(role)) = (statuses.first(), &current.master) else { return Ok(()) };
    let own = status.members.iter().find(|one| one.member.as_ref().is_some_and(|info| info.id == role.member_id));
    let is_healthy =
        own.filter(|one| one.reachable).and_then(|one| one.status.as_ref()).is_some_and(|one| one.problems.is_empty());
    if is_healthy && status.epoch == current.epoch && admin::leader_name(status).is_some() {
        bail!(
            "the master of {} is running and healthy; `hactl cluster leave` removes it from the cluster. If the \
             cluster was restored on another machine, pass --from and --token for that master. Nothing was \
             changed",
            data_dir.display()
        );
    }
    Ok(())
}

/// Returns the name of the directory that this machine's current database is moved to. Member IDs can repeat after a
/// restore, but not within one epoch.
pub(crate) fn aside_name(current: &Installation) -> String {
    let member = current.master.as_ref().map_or(0, |role| role.member_id);
    match current.epoch {
        1 => format!("replaced-{member}"),
        epoch => format!("replaced-{member}-epoch-{epoch}"),
    }
}

/// Moves `entries` of the data dir into the directory `aside_name` in it. Can be repeated after an interruption.
pub(crate) fn move_aside(data_dir: &Path, aside_name: &str, entries: &[&str]) -> Result<Option<PathBuf>> {
    let aside = data_dir.join(aside_name);
    // A link may lead to a lost disk.
    let is_present = |path: &Path| path.exists() || path.is_symlink();
    let mut moved = false;
    for name in entries {
        let from = data_dir.join(name);
        let to = aside.join(name);
        if !is_present(&from) {
            continue;
        }
        std::fs::create_dir_all(&aside).with_context(|| format!("cannot create {}", aside.display()))?;
        if is_present(&to) {
            // An earlier attempt ended before the new member was recorded, so the current files were copied or never
            // used.
            cleanup::remove(&from)?;
            continue;
        }
        move_entry(&from, &to).with_context(|| format!("cannot move {} aside", from.display()))?;
        moved = true;
    }
    Ok((moved || aside.exists()).then_some(aside))
}

/// Moves a file, a directory or a link. `to` appears only when it is complete, and `from` is unchanged until then. A
/// mount point is left empty, and the target of a link is not touched.
fn move_entry(from: &Path, to: &Path) -> Result<()> {
    if from.is_symlink() && from.exists() {
        // A relative link would lead elsewhere from its new place.
        let target = from.canonicalize()?;
        std::os::unix::fs::symlink(&target, to)?;
        base::fs::sync(to.parent().context("it has no parent")?)?;
        note(format!(
            "{} was a link to {}, which keeps the previous files; the new ones are in the data dir",
            from.display(),
            target.display()
        ));
        return Ok(cleanup::remove(from)?);
    }

    match base::fs::rename(from, to) {
        // A mount point cannot be renamed, nor can a directory of a lower layer of overlayfs.
        Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {}
        renamed => return Ok(renamed?),
    }
    let staged = to.with_extension("partial");
    cleanup::remove(&staged)?;
    if let Err(error) = copy_tree(from, &staged) {
        // The part that was copied may have filled the disk.
        cleanup::remove(&staged)?;
        return Err(error.context("move its contents elsewhere or delete them, and run the same command again"));
    }
    base::fs::commit_tree(&staged, to)?;
    Ok(cleanup::remove(from)?)
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    if from.is_symlink() {
        std::os::unix::fs::symlink(from.read_link()?, to)?;
    } else if from.is_dir() {
        base::fs::create_dirs(to, 0o700)?;
        for child in cleanup::children(from)? {
            copy_tree(&child, &to.join(child.strip_prefix(from)?))?;
        }
    } else {
        std::fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_database_is_moved_aside_once() {
        let dir = tempfile::tempdir().expect("dir");
        assert_eq!(move_aside(dir.path(), "replaced-2", &DATABASE_ENTRIES).expect("nothing to do"), None);
        std::fs::create_dir_all(dir.path().join("log")).expect("log");
        std::fs::write(dir.path().join("log/000001.log"), "old").expect("write");
        std::fs::write(dir.path().join("log.synced"), "7").expect("write");
        std::fs::create_dir(dir.path().join("pki")).expect("pki");
        std::os::unix::fs::symlink("/lost-disk/state", dir.path().join("state")).expect("link");
        let aside = move_aside(dir.path(), "replaced-2", &DATABASE_ENTRIES).expect("moved").expect("somewhere");
        assert_eq!(std::fs::read_to_string(aside.join("log/000001.log")).expect("there"), "old");
        assert!(!dir.path().join("log").exists() && !dir.path().join("log.synced").exists());
        assert!(dir.path().join("pki").exists() && !dir.path().join("state").is_symlink());
        assert_eq!(move_aside(dir.path(), "replaced-2", &DATABASE_ENTRIES).expect("again"), Some(aside));
    }
}
