//! `hactl cluster recover`: turns one surviving master into a single-member cluster after a majority of the masters is
//! permanently lost or damaged. Of a damaged master, it salvages what is readable.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use daemon::installation::{ADMIN_KUBECONFIG, Installation, InstalledMasterConfig};
use daemon::{config, lock, master_error, roles, systemd};
use master::membership::copies;
use master::membership::epoch::{self, PeerProbe, StoppedMember};
use master::sessions::rollback;
use problem::{Code, Problem};
use rpc::pki::{CertificateLifetimes, PeerSubject};

use super::{next_steps, replace, salvage};
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::flags::DataDirFlag;
use crate::cli::output::{ProgressLine, confirm, pluralize};

const NEEDS_YES: &str = "nothing was changed, and there is no terminal for confirmation: add --yes if the other \
                         masters are permanently lost or damaged";

/// What a recovery costs if another member is lost.
const UNRECEIVED_WRITES: &str =
    "What may be lost: writes that the lost members acknowledged and this member had not received.\n";

const CONSEQUENCES: &str = "\
     What happens: a new epoch begins with this member alone. The other masters are locked out until `hactl cluster \
     replace`\nis run on them. The revision increases by at least 1000000000 and history is compacted (watches \
     relist). Objects, kubeconfigs,\ncertificates, nodes and volumes stay, and containers keep running.\n";

/// Continue with only this master after a majority of masters is permanently lost or damaged
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # On the surviving master, when the others will never return,
  # or on the damaged master that `hactl cluster status` names
  sudo hactl cluster recover --from-this-member")]
pub struct ClusterRecoverArgs {
    /// Make this machine's master the only member, with the data that it has
    #[arg(long, required = true)]
    from_this_member: bool,
    /// Give up this later epoch, which began without this member and whose masters are all lost
    #[arg(long, value_name = "EPOCH")]
    discard_epoch: Option<u64>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    data_dir: DataDirFlag,
}

impl ClusterRecoverArgs {
    /// Checks that the quorum is really lost, asks for confirmation, and starts a new epoch with this master as the
    /// only member.
    pub async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let installation = Installation::load(&data_dir)?;
        let role =
            installation.master.clone().context("this machine is not a master; run this on one that survived")?;
        let settings = installation.resolve_settings(&data_dir)?;
        let lifetimes = config::lifetimes(&settings);
        roles::reject_interrupted_restore(&data_dir)?;
        let known_epoch = master::known_epoch(&data_dir)?;
        if known_epoch > installation.epoch {
            self.check_discarded(&data_dir, &installation, known_epoch).await?;
        }
        let was_running = lock::is_daemon_running(&data_dir)?;
        if was_running {
            self.stop(&data_dir, &installation, &role).await?;
        }
        let lock = lock::lock_data_dir(&data_dir).context("cannot recover a running master")?;
        let snapshots =
            settings.snapshot_dir.as_ref().map_or_else(|| data_dir.join(master::snapshot::DEFAULT_DIR), PathBuf::from);
        let survey = match self.inspect_and_confirm(&data_dir, &snapshots, &installation, &role, &lifetimes).await {
            Ok(survey) => survey,
            Err(error) if was_running => {
                // Nothing has been changed yet, so undo the stop too.
                drop(lock);
                return Err(next_steps::restart_after_error(&data_dir, error).await);
            }
            Err(error) => return Err(error),
        };
        let own_node = installation.node.as_ref().map(|node| node.name.as_str());
        let other_nodes = next_steps::other_nodes(&survey.state, own_node);
        recover(&data_dir, installation, &role, survey, lifetimes).await?;
        drop(lock);
        let started = if was_running { next_steps::start_now(&data_dir).await } else { Ok(false) };
        if matches!(started, Ok(false)) {
            next_steps::print_start_command(&data_dir);
        }
        next_steps::print_rejoin_commands(&data_dir, &role.advertise_api);
        let failed = "the recovery succeeded (do not repeat it), but the master does not start";
        if started.context(failed)? {
            let installation = Installation::load(&data_dir)?;
            return next_steps::wait_for_nodes(&data_dir, &installation, &role.advertise_api).await.context(failed);
        }
        next_steps::print_expected_nodes(&data_dir, &role.advertise_api, &other_nodes);
        Ok(())
    }

    /// Fails unless the operator has given up the later `epoch` by name, and none of its masters is known to lead.
    async fn check_discarded(&self, data_dir: &Path, installation: &Installation, epoch: u64) -> Result<()> {
        if self.discard_epoch != Some(epoch) {
            bail!(
                "the cluster moved to epoch {epoch} without this member, and a recovery would undo all changes since. \
                 Rejoin it with `hactl cluster replace --data-dir {}`. If its masters are all lost, restore its \
                 newest snapshot; if it has none, run this again with `--discard-epoch {epoch}`. Nothing was changed",
                data_dir.display()
            );
        }
        reject_if_another_leads(data_dir, installation).await?;
        println!("All changes of epoch {epoch} will be LOST.");
        Ok(())
    }

    /// Reads this member's data, probes the other members and asks for confirmation. Fails if a recovery is unsafe or
    /// unnecessary. `snapshots` is the folder of the automatic snapshots, if they are on this machine.
    async fn inspect_and_confirm(
        &self,
        data_dir: &Path,
        snapshots: &Path,
        installation: &Installation,
        role: &InstalledMasterConfig,
        lifetimes: &CertificateLifetimes,
    ) -> Result<StoppedMember> {
        let interrupted = epoch::is_recovery_interrupted(data_dir);
        let is_superseded = master::known_epoch(data_dir)? > installation.epoch;

        let progress = ProgressLine::start("reading this member's data");
        let dir = data_dir.to_owned();
        let cluster_id = installation.cluster_id.clone();
        let member_id = role.member_id;
        let survey = base::task::blocking(move || epoch::read_offline_state(&dir, &cluster_id, member_id)).await;
        let newer_snapshot = |revision| salvage::describe_newer_snapshot(snapshots, data_dir, installation, revision);
        let survey = match survey {
            Ok(survey) => survey,
            Err(error) if error.needs_repair() => {
                drop(progress);
                print!("{}", newer_snapshot(0));
                bail!(
                    "{error}. Nothing can be salvaged from this member: run this on another master, or restore the \
                     newest snapshot (`hactl cluster snapshot restore`). Nothing was changed"
                );
            }
            Err(error) => return Err(error.into()),
        };
        progress.done(if survey.damage.is_empty() { "intact" } else { "damaged" });
        let progress = ProgressLine::start("probing the other members");
        let me = PeerSubject {
            cluster_id: installation.cluster_id.clone(),
            epoch: installation.epoch,
            member: role.member_id,
        };
        let others = epoch::probe_other_members(data_dir, &me, &survey, lifetimes).await?;
        progress.done("done");

        print!("{}", describe(installation, role, &survey, &others));
        print!("{}", newer_snapshot(survey.state.revision()));
        if interrupted {
            println!("\nA recovery of this member was interrupted; this completes it.");
            replace::reject_if_another_leads(data_dir, installation).await?;
        } else if others.is_empty() && rollback::problem(&survey.state, installation.epoch).is_some() {
            println!("\nA node is ahead of this master. The nodes will stop the pods that it does not know.");
        } else {
            if !is_superseded {
                reject_if_quorum_is_reachable(&survey, &others)?;
            }
            if !survey.damage.is_empty() || others.iter().any(|other| other.alive) {
                reject_if_another_leads(data_dir, installation).await?;
            }
        }
        self.confirm()?;
        Ok(survey)
    }

    /// Stops the master that runs on this machine, after checking that the cluster has no leader or was rolled back.
    async fn stop(&self, data_dir: &Path, installation: &Installation, role: &InstalledMasterConfig) -> Result<()> {
        let Ok(status) = admin::status_with_leader(&KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG))).await
        else {
            // The process of a node outlives its master.
            if self.can_confirm() && master_error::describe(data_dir).is_some() {
                return stop_process(data_dir, "the master has failed: stopping hactl").await;
            }
            bail!("the master of {} is running but does not respond; stop it, then run this again", data_dir.display());
        };
        let problems = rpc::problem::decode(&status.problems);
        // The operator may know of a rollback that no node can prove.
        let is_ahead = |problem: &Problem| matches!(problem.code, Code::DatabaseRolledBack | Code::NodeAhead);
        let is_rolled_back = status.members.len() == 1 && problems.iter().flat_map(Problem::flatten).any(is_ahead);
        if !is_rolled_back && let Some(leader) = admin::leader_name(&status) {
            bail!(
                "{leader} is the leader, so a majority of the masters is alive and no recovery is needed. Nothing was \
                 changed"
            );
        }
        if !self.can_confirm() {
            print!("{}", describe_running(installation, role, &status));
            bail!("{NEEDS_YES}");
        }
        let step = if is_rolled_back { "stopping the local master" } else { "no leader: stopping the local master" };
        stop_process(data_dir, step).await
    }

    /// Returns whether `--yes` was given or a terminal is available to ask for confirmation.
    fn can_confirm(&self) -> bool {
        self.yes || std::io::stdin().is_terminal()
    }

    fn confirm(&self) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        confirm("\nContinue? Only if the other masters are permanently lost or damaged", NEEDS_YES)
    }
}

/// Stops the process that uses the data directory, and shows `step` meanwhile.
async fn stop_process(data_dir: &Path, step: &'static str) -> Result<()> {
    lock::reject_container_init(data_dir)?;
    let progress = ProgressLine::start(step);
    systemd::stop(data_dir)?;
    lock::stop_daemon(data_dir).await?;
    progress.done("stopped");
    Ok(())
}

/// Fails if the masters can continue without a recovery once this one is started.
fn reject_if_quorum_is_reachable(survey: &StoppedMember, others: &[PeerProbe]) -> Result<()> {
    let alive = Vec::from_iter(others.iter().filter(|other| other.voter && other.alive));
    let intact_others = alive.iter().filter(|other| other.copy.as_ref().is_none_or(|copy| copy.intact)).count();
    let intact = intact_others + usize::from(survey.is_intact);
    let running = alive.len() + usize::from(!survey.is_quarantined);
    if !alive.is_empty() && copies::can_continue(survey.voters.len(), running, intact) {
        let repair = if survey.is_intact {
            "and replace only what is lost"
        } else {
            "and it repairs itself. If it does not, run `hactl cluster replace` here"
        };
        bail!(
            "{} can be reached: with this member that is a majority of the {} masters, which can continue without \
             data loss. Start this one (`hactl run`, `systemctl start hactl`), {repair}. Nothing was changed",
            Vec::from_iter(alive.iter().map(|other| other.member.name.as_str())).join(", "),
            survey.voters.len()
        );
    }
    if survey.voters.len() == 1 && others.is_empty() && survey.is_intact && survey.damage.is_empty() {
        bail!(
            "this is the only master of its cluster: there is nothing to recover from. Start it (`hactl run`). \
             Nothing was changed"
        );
    }
    Ok(())
}

/// Fails if masters have a leader although the members that this one knows are no intact majority. It may have lost a
/// change of the members, or another master was recovered already.
async fn reject_if_another_leads(data_dir: &Path, installation: &Installation) -> Result<()> {
    if let Some(leader) = replace::other_leader(data_dir, installation).await? {
        bail!(
            "{leader} is the leader, so the cluster serves, and a recovery would undo its changes. Rejoin it with \
             `hactl cluster replace --data-dir {}`. Nothing was changed",
            data_dir.display()
        );
    }
    Ok(())
}

fn describe(
    installation: &Installation,
    role: &InstalledMasterConfig,
    survey: &StoppedMember,
    others: &[PeerProbe],
) -> String {
    let mut text = format!(
        "This member: {} (id {}) of cluster {}, epoch {}\n  it holds {} at revision {}, up to log entry {}\n",
        installation.name,
        role.member_id,
        installation.cluster_id,
        installation.epoch,
        pluralize(survey.state.len(), "object"),
        survey.state.revision(),
        survey.last.index
    );
    if survey.unconfirmed > 0 && survey.damage.is_empty() {
        text.push_str(&format!(
            "  of these, {} it does not know to be committed: all are kept, since they may have been acknowledged\n",
            match survey.unconfirmed {
                1 => "1 log entry".to_owned(),
                many => format!("{many} log entries"),
            }
        ));
    }
    text.push_str(&salvage::describe_loss(survey));
    text.push_str(if others.is_empty() { "There is no other member.\n" } else { "The other members:\n" });
    for other in others {
        let vote = if other.voter { "" } else { ", does not vote" };
        let state = if other.alive { describe_living(other.copy.as_ref()) } else { "lost".to_owned() };
        let message = if other.message.is_empty() { String::new() } else { format!(" ({})", other.message) };
        text.push_str(&format!(
            "  {} (id {}{vote}) at {}: {state}{message}\n",
            other.member.name, other.member.id, other.member.peer_address
        ));
    }
    if others.iter().any(|other| !other.alive) {
        text.push_str(UNRECEIVED_WRITES);
    }
    text.push_str(CONSEQUENCES);

    let own = rpc::pb::StoredCopy {
        term: survey.last.term,
        index: survey.last.index,
        intact: survey.is_intact,
        ..Default::default()
    };
    let copies = others.iter().filter_map(|other| Some((other.member.name.as_str(), other.copy.as_ref()?)));
    text + &salvage::describe_better_copy(&own, copies)
}

/// Describes another member that runs.
fn describe_living(copy: Option<&rpc::pb::StoredCopy>) -> String {
    match copy {
        Some(copy) if !copy.intact => format!("runs, but has lost data and holds up to log entry {}", copy.index),
        _ => "LIVES".to_owned(),
    }
}

/// Describes a running member like `describe`, but from its reported status, because it holds the lock on its data
/// directory.
fn describe_running(
    installation: &Installation,
    role: &InstalledMasterConfig,
    status: &rpc::pb::ClusterStatusResponse,
) -> String {
    let all = || status.members.iter().filter_map(|one| Some((one, one.member.as_ref()?)));
    let mut text = format!(
        "This member: {} (id {}) of cluster {}, epoch {}; it runs, and would be stopped\n",
        installation.name, role.member_id, installation.cluster_id, installation.epoch
    );
    let own = all().find(|(_, info)| info.id == role.member_id).and_then(|(one, _)| one.status.as_ref());
    let own_copy = own.and_then(|own| own.copy.as_ref());
    if let Some(copy) = own_copy.filter(|copy| !copy.intact) {
        let problems = own.into_iter().flat_map(|own| rpc::problem::decode(&own.problems));
        for damage in problems.filter(|problem| problem.code == Code::MasterDamaged) {
            text.push_str(&format!("  {}\n", damage.message));
        }
        text.push_str(&format!("  it can be read up to log entry {}; the writes after that are LOST\n", copy.index));
        text.push_str("  lost changes must be applied again; their time is printed once this master is stopped\n");
    } else if let Some(own) = own {
        text.push_str(&format!(
            "  it is at revision {}, and holds up to log entry {}\n",
            own.revision, own.last_log_index
        ));
    }
    let has_others = all().any(|(_, info)| info.id != role.member_id);
    text.push_str(if has_others { "The other members:\n" } else { "There is no other member.\n" });
    for (one, info) in all().filter(|(_, info)| info.id != role.member_id) {
        let vote = if one.voter { "" } else { ", does not vote" };
        let copy = one.status.as_ref().and_then(|status| status.copy.as_ref());
        let state = if one.reachable { describe_living(copy) } else { "lost (cannot be reached)".to_owned() };
        text.push_str(&format!("  {} (id {}{vote}) at {}: {state}\n", info.name, info.id, info.peer_address));
    }
    if all().any(|(one, info)| info.id != role.member_id && !one.reachable) {
        text.push_str(UNRECEIVED_WRITES);
    }
    text.push_str(CONSEQUENCES);

    if let Some(own) = own_copy {
        let copies = all().filter_map(|(one, info)| Some((info.name.as_str(), one.status.as_ref()?.copy.as_ref()?)));
        text.push_str(&salvage::describe_better_copy(own, copies));
    }
    text
}

async fn recover(
    data_dir: &Path,
    mut installation: Installation,
    role: &InstalledMasterConfig,
    survey: StoppedMember,
    lifetimes: CertificateLifetimes,
) -> Result<()> {
    let progress = ProgressLine::start("recovering");
    let before = (installation.epoch, survey.state.revision());
    let member = epoch::RaftMember {
        id: role.member_id,
        name: installation.name.clone(),
        peer_address: role.advertise_peer.clone(),
        api_address: role.advertise_api.clone(),
    };
    let dir = data_dir.to_owned();
    let cluster_id = installation.cluster_id.clone();
    let epoch = installation.epoch;
    let recovered = base::task::blocking(move || epoch::recover(&dir, epoch, member, survey, &cluster_id, &lifetimes));
    let new_epoch = recovered.await.context("the recovery did not complete; run this again")?;
    installation.epoch = new_epoch.epoch;
    installation.save(data_dir)?;
    epoch::complete_recovery(data_dir)?;
    progress.done("recovered");
    println!(
        "\nepoch {} (was {}), revision {} (was {}), {}",
        new_epoch.epoch,
        before.0,
        new_epoch.revision,
        before.1,
        pluralize(new_epoch.objects, "object")
    );
    if let Some(dir) = &new_epoch.damaged_files {
        println!("the damaged files are in {}; remove them when you no longer need them", dir.display());
    }
    Ok(())
}
