//! `hactl cluster recover`: turns one surviving master into a single-member cluster after a majority of the masters is
//! permanently lost or damaged. Of a damaged master, it salvages what is readable.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use base::task::blocking;
use daemon::installation::{Installation, InstalledMasterConfig};
use daemon::recovery::decide::{self, Facts, RecoveryCause};
use daemon::recovery::{Refusal, apply, observe};
use daemon::{config, lock, roles};
use master::membership::epoch::{self, PeerProbe, StoppedMember};
use problem::Code;
use rpc::pki::{CertificateLifetimes, PeerSubject};

use super::{next_steps, salvage};
use crate::cli::flags::DataDirFlag;
use crate::cli::output::{ProgressLine, confirm, pluralize};

const NEEDS_YES: &str = "nothing was changed, and there is no terminal for confirmation: add --yes if the other \
                         masters are permanently lost or damaged";

/// What a recovery costs if another member is lost.
const UNRECEIVED_WRITES: &str =
    "What may be lost: writes that the lost members acknowledged and this member had not received.\n";

const CONSEQUENCES: &str = "\
     What happens: a new epoch begins with this member alone. Other masters that return rejoin it by themselves.\n\
     The revision increases by at least 1000000000 and history is compacted (watches relist). Objects, kubeconfigs,\n\
     certificates, nodes and volumes stay, and containers keep running.\n";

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
        let role = installation.master.clone().ok_or(Refusal::NoSurvivor)?;
        let settings = installation.resolve_settings(&data_dir)?;
        let lifetimes = config::lifetimes(&settings);
        roles::reject_interrupted_restore(&data_dir)?;

        let masters = super::client(&data_dir, None).await?;
        let mut facts = observe::machine(&data_dir, masters.as_ref()).await?;
        decide::begin_recovery(&facts, self.discard_epoch)?;
        if facts.known_epoch > installation.epoch {
            println!("All changes of epoch {} will be LOST.", facts.known_epoch);
        }
        let was_running = facts.is_running;
        if was_running {
            if !self.yes && !std::io::stdin().is_terminal() {
                let running = facts.answers.first().map(|own| describe_running(&installation, &role, &own.status));
                print!("{}", running.unwrap_or_default());
                bail!("{NEEDS_YES}");
            }
            super::stop(&data_dir, "stopping the local master").await?;
            facts = observe::machine(&data_dir, masters.as_ref()).await?;
        }

        let lock = lock::lock_data_dir(&data_dir).context("cannot recover a running master")?;
        let snapshots =
            settings.snapshot_dir.as_ref().map_or_else(|| data_dir.join(master::snapshot::DEFAULT_DIR), PathBuf::from);
        let survey = match self.inspect_and_confirm(&facts, &snapshots, &lifetimes).await {
            Ok(survey) => survey,
            Err(error) if was_running => {
                // Nothing has been changed yet, so undo the stop too.
                drop(lock);
                return Err(next_steps::restart_after_error(&data_dir, error).await);
            }
            Err(error) => return Err(error),
        };
        let has_other_masters = survey.members.len() > 1;
        let mut nodes = recover(facts, survey, lifetimes).await?;
        nodes.retain(|name| installation.node.as_ref().is_none_or(|own| own.name != *name));
        drop(lock);

        let started = if was_running { next_steps::start_now(&data_dir).await } else { Ok(false) };
        let failed = "the recovery succeeded (do not repeat it), but the master does not start";
        if started.context(failed)? {
            let installation = Installation::load(&data_dir)?;
            return next_steps::wait_for_machines(&data_dir, &installation, &role.advertise_api).await.context(failed);
        }
        next_steps::print_start_command(&data_dir);
        next_steps::print_expected_machines(&data_dir, &role.advertise_api, &nodes, has_other_masters);
        Ok(())
    }

    /// Reads this member's data, probes the other members and asks for confirmation. Fails if a recovery is unsafe or
    /// unnecessary. `snapshots` is the folder of the automatic snapshots, if they are on this machine.
    async fn inspect_and_confirm(
        &self,
        facts: &Facts,
        snapshots: &Path,
        lifetimes: &CertificateLifetimes,
    ) -> Result<StoppedMember> {
        let data_dir = &facts.data_dir;
        let (installation, role) = facts.master().ok_or(Refusal::NoSurvivor)?;

        let progress = ProgressLine::start("reading this member's data");
        let dir = data_dir.clone();
        let cluster_id = installation.cluster_id.clone();
        let member_id = role.member_id;
        let survey = blocking(move || epoch::read_offline_state(&dir, &cluster_id, member_id)).await;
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
        let me =
            PeerSubject { cluster_id: installation.cluster_id.clone(), epoch: installation.epoch, member: member_id };
        let others = epoch::probe_other_members(data_dir, &me, &survey, lifetimes).await?;
        progress.done("done");

        print!("{}", describe(installation, role, &survey, &others));
        print!("{}", newer_snapshot(survey.state.revision()));
        match decide::recover(facts, &observe::survivor(&survey, installation.epoch, &others))? {
            RecoveryCause::Interrupted => println!("\nA recovery of this member was interrupted; this completes it."),
            RecoveryCause::RolledBack => {
                println!("\nA node is ahead of this master. The nodes will stop the pods that it does not know.")
            }
            RecoveryCause::QuorumLost => {}
        }
        if !self.yes {
            confirm("\nContinue? Only if the other masters are permanently lost or damaged", NEEDS_YES)?;
        }
        Ok(survey)
    }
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

/// Begins the new epoch, and returns the names of its nodes.
async fn recover(facts: Facts, survey: StoppedMember, lifetimes: CertificateLifetimes) -> Result<Vec<String>> {
    let progress = ProgressLine::start("recovering");
    let epoch = facts.installation.as_ref().map_or(0, |installation| installation.epoch);
    let revision = survey.state.revision();
    let new_epoch = blocking(move || apply::recover(&facts, survey, &lifetimes)).await?;
    progress.done("recovered");
    println!(
        "\nepoch {} (was {epoch}), revision {} (was {revision}), {}",
        new_epoch.epoch,
        new_epoch.revision,
        pluralize(new_epoch.objects, "object")
    );
    if let Some(dir) = &new_epoch.damaged_files {
        println!("the damaged files are in {}; remove them when you no longer need them", dir.display());
    }
    Ok(new_epoch.nodes)
}
