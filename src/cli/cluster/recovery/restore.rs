//! `hactl cluster snapshot restore`: shows what a restore takes back, asks, and says what is left to do.

use std::path::Path;

use anyhow::{Context, Result};
use base::task::blocking;
use control::recovery::{Changes, Effect};
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::recovery::apply::{self, LastState, Restored};
use daemon::recovery::decide::{self, Facts, RestorePlan};
use daemon::recovery::target::{self, Target};
use daemon::recovery::{REJOIN_WARNING, observe};
use daemon::settings::{ResolvedSettings, SettingFlags};
use daemon::{prepare, setting, systemd};
use master::membership::epoch;
use master::snapshot::{self, DecryptedSnapshot, MasterKey, SnapshotFileHeader, SnapshotLocation};

use super::next_steps;
use super::snapshot::{check_date, decrypt};
use crate::cli::cluster::init;
use crate::cli::flags::{self, DataDirFlag};
use crate::cli::local::LocalMaster;
use crate::cli::output::{ProgressLine, confirm, note, pluralize, print_error, printable};
use crate::cli::recovery_key::RecoveryKeyFlag;

/// Maximum number of objects that are named for one effect of a restore.
const MAX_NAMED: usize = 30;
const START_FAILED: &str = "the restore succeeded (do not repeat it), but the master does not start";
const SUPERSEDED: &str = "the restored master has stopped, because a clock is wrong, or was during an earlier restore \
    or recovery. Run the same command again with --yes, which now begins a high enough epoch";

/// Restore the cluster from a snapshot, with this machine as its only master
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # On a master: return the cluster to one of its own snapshots
  sudo hactl cluster snapshot restore cluster.snapshot

  # On a new machine: restore from a bucket, with the credentials of the AWS_… variables, and also run pods
  sudo -E hactl cluster snapshot restore s3://bucket/cluster.snapshot --recovery-key-file recovery.key --start --node")]
pub struct SnapshotRestoreArgs {
    /// A snapshot file, or its s3:// URL; `hactl cluster snapshot list` shows them
    snapshot: String,
    #[command(flatten)]
    key: RecoveryKeyFlag,
    #[command(flatten)]
    data_dir: DataDirFlag,
    /// Address or name at which users, nodes and other masters reach this machine [default: unchanged, or the address
    /// of its default route]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Also run pods, as the node of this name in the snapshot [default: only if this machine is already a node]
    #[arg(long)]
    node: bool,
    /// Name of this master and its node [default: unchanged, or the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Start the master afterwards, as `init` does: as a systemd unit, or in the foreground without systemd
    #[arg(long)]
    start: bool,
    /// Do not ask for confirmation before replacing the cluster state on this machine
    #[arg(long)]
    yes: bool,
    /// Ignore what the masters and nodes know now: deleted Nodes and revoked access return
    #[arg(long)]
    snapshot_only: bool,
    /// Try the snapshot on a spare machine: save no snapshots, and leave the masters of the real cluster alone
    #[arg(long)]
    rehearsal: bool,
    /// Only replace this master's damaged keys with those in the snapshot, and keep its database
    #[arg(long, conflicts_with_all = ["advertise", "node", "node_name", "snapshot_only", "rehearsal"])]
    keys_only: bool,
    #[command(flatten)]
    flags: SettingFlags,
}

/// What is left to do for the other machines.
struct Aftermath {
    /// The names of the other nodes.
    nodes: Vec<String>,
    has_other_masters: bool,
    reverts_issuers: bool,
}

impl SnapshotRestoreArgs {
    pub(super) async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        // A master of a local cluster keeps its name and ports, and is started like the others there.
        let local = next_steps::local_master(&data_dir);
        if self.start && local.is_none() {
            systemd::check(&data_dir, false)?;
        }
        let opened = self.open(&data_dir).await?;
        if self.keys_only {
            let options = super::keys::Options { start: self.start, allows_retired_cas: self.yes };
            return super::keys::restore(&data_dir, opened, options).await;
        }

        let masters = super::client(&data_dir, None).await?;
        let facts = observe::machine(&data_dir, masters.as_ref()).await?;
        let flags = self.machine_flags(&facts, local.as_ref())?;
        let target = self.target(&facts, &opened, &flags, local.as_ref())?;
        let unknown = |error: &daemon::Error| note(base::error::chain(error));
        let found = observe::snapshot(&facts, &opened, masters.as_ref(), !self.snapshot_only, unknown).await;
        let plan =
            decide::restore(&facts, (&opened.header, &opened.state), &found, self.rehearsal, jiff::Timestamp::now())?;

        if let Some(current) = &facts.installation {
            self.confirm(&data_dir, current, &opened.header, &plan)?;
            super::stop(&data_dir, "stopping hactl").await?;
        }
        let saved = opened.header.clone();
        let settings = target.settings.clone();
        let has_other_masters = !self.rehearsal && has_other_masters(&facts, &opened);
        let last = if self.snapshot_only { LastState::Ignored } else { LastState::Kept(found.known.map(Box::new)) };
        let progress = ProgressLine::start(format!("restoring into {}", data_dir.display()));
        let observed = facts.clone();
        let restored = blocking(move || apply::restore(&observed, target, opened, last)).await?;
        progress.done("restored");
        flags::warn_of_conflicts(&flags, &data_dir, &restored.installation)?;

        let own_node = restored.installation.node.as_ref().map(|node| &node.name);
        let aftermath = Aftermath {
            nodes: restored.summary.nodes.iter().filter(|name| Some(*name) != own_node).cloned().collect(),
            has_other_masters,
            reverts_issuers: found.has_other_issuers && !restored.has_kept_facts,
        };
        print_outcome(&data_dir, &saved, &settings, &restored, &aftermath);
        self.start(&facts, &restored.installation, &aftermath).await
    }

    /// Opens the snapshot with the recovery key if it is given, or else with this master's own key if that fits.
    async fn open(&self, data_dir: &Path) -> Result<DecryptedSnapshot> {
        const STEP: &str = "reading and checking the snapshot";
        const DONE: &str = "intact and authenticated";
        let keys_dir = observe::keys_dir(data_dir, Installation::find(data_dir)?.as_ref());
        let location = SnapshotLocation::parse(&self.snapshot, &keys_dir)?;

        if let Some(key) = MasterKey::read(&keys_dir).filter(|_| self.key.recovery_key_file.is_none()) {
            let progress = ProgressLine::start(STEP);
            let opened = location.read(move |input| snapshot::open_on_master(input, &key)).await;
            if let Some(opened) = opened.with_context(|| format!("{location} cannot be used"))? {
                progress.done(DONE);
                return check_date(&location, opened);
            }
            progress
                .done("it needs the recovery key: it has other issuers than this master, or an older hactl saved it");
        }
        let key = self.key.require()?;
        let progress = ProgressLine::start(STEP);
        let opened = decrypt(&location, key).await?;
        progress.done(DONE);
        Ok(opened)
    }

    /// Returns the given flags, with those that a new node, a rehearsal and a local cluster imply.
    fn machine_flags(&self, facts: &Facts, local: Option<&LocalMaster>) -> Result<SettingFlags> {
        let mut flags = self.flags.clone();
        if self.node && facts.installation.as_ref().is_none_or(|current| current.node.is_none()) {
            flags::select_docker_host(&mut flags)?;
        }

        let mut implied = Vec::from_iter(self.rehearsal.then(|| (setting!(snapshot_interval), "off".to_owned())));
        if let Some(master) = local {
            implied.push((setting!(listen_api), format!("127.0.0.1:{}", master.api)));
            implied.push((setting!(listen_peer), format!("127.0.0.1:{}", master.peer)));
        }
        for (setting, value) in implied {
            if !flags.is_given(setting) {
                flags.set(setting, value);
            }
        }
        Ok(flags)
    }

    fn target(
        &self,
        facts: &Facts,
        opened: &DecryptedSnapshot,
        flags: &SettingFlags,
        local: Option<&LocalMaster>,
    ) -> Result<Target> {
        let former_name = facts.installation.as_ref().map(|current| &current.name).or(local.map(|master| &master.name));
        let is_new_local = local.is_some() && facts.master().is_none();
        let request = target::Request {
            name: prepare::machine_name(self.node_name.as_ref().or(former_name).map(String::as_str))?,
            advertise: self.advertise.as_deref().or(is_new_local.then_some("127.0.0.1")),
            is_node: self.node,
            is_rehearsal: self.rehearsal,
            is_snapshot_only: self.snapshot_only,
            flags,
        };
        Ok(Target::resolve(facts, opened, request)?)
    }

    /// Shows what a restore over the current installation takes back, and asks.
    fn confirm(
        &self,
        data_dir: &Path,
        current: &Installation,
        saved: &SnapshotFileHeader,
        plan: &RestorePlan,
    ) -> Result<()> {
        if let Some(changes) = &plan.changes {
            print!("{}", describe(changes));
        }
        if plan.reverts_issuers {
            note(format!("{REJOIN_WARNING}."));
        }
        if self.yes {
            return Ok(());
        }
        let effect = format!(
            "{} already belongs to cluster {} as `{}`. Restoring takes the configuration back to {}. The data of \
             volumes is kept",
            data_dir.display(),
            current.cluster_id,
            current.name,
            snapshot::display_time(saved.created)
        );
        confirm(&format!("{effect}.\nContinue?"), &format!("{effect}. Add --yes to do that; nothing was changed"))
    }

    /// Starts the restored master, or says how, and prints the commands for the other machines.
    async fn start(&self, facts: &Facts, installation: &Installation, aftermath: &Aftermath) -> Result<()> {
        let data_dir = &facts.data_dir;
        let api = installation.master.as_ref().map_or("", |role| role.advertise_api.as_str());
        let print_next_steps = || {
            if aftermath.reverts_issuers {
                println!("{REJOIN_WARNING}.");
            } else if !aftermath.has_other_masters {
                next_steps::print_join_commands(data_dir, api);
            }
            next_steps::print_node_command(data_dir, installation);
        };
        let start_failure = || match master::known_epoch(data_dir) {
            Ok(known) if known > installation.epoch => SUPERSEDED,
            _ => START_FAILED,
        };
        let announce = async {
            let waited = next_steps::wait_for_machines(data_dir, installation, api).await;
            println!();
            print_next_steps();
            waited.with_context(start_failure)
        };

        let started = if self.start || facts.is_running { next_steps::start_now(data_dir).await } else { Ok(false) };
        if started.inspect_err(|_| print_next_steps()).with_context(start_failure)? {
            return announce.await;
        }
        if self.start {
            let announce = async {
                match announce.await {
                    // This process is the master, and must keep running.
                    Err(error) if !systemd::is_systemd_running() => print_error(&error),
                    result => result?,
                }
                anyhow::Ok(())
            };
            return init::serve(data_dir, installation, false, &self.flags, announce).await;
        }

        if facts.installation.is_none() {
            next_steps::install_unit(data_dir, installation, &self.flags).context(START_FAILED)?;
        }
        next_steps::print_start_command(data_dir);
        print_next_steps();
        next_steps::print_expected_machines(data_dir, api, &aftermath.nodes, aftermath.has_other_masters);
        Ok(())
    }
}

/// Returns whether the cluster had several masters when the snapshot was saved, or this machine knows of one besides
/// itself.
fn has_other_masters(facts: &Facts, opened: &DecryptedSnapshot) -> bool {
    let is_only_node = facts.installation.is_some() && facts.master().is_none();
    is_only_node
        || epoch::master_addresses(&opened.state).len() > 1
        || master::last_known_masters(&facts.data_dir).len() > 1
}

/// Lists the objects that a restore affects, by effect.
fn describe(changes: &Changes) -> String {
    let mut text = String::new();
    for group in changes.entries.chunk_by(|(one, _), (other, _)| one == other) {
        text += match group[0].0 {
            Effect::Deleted => "Created since the snapshot, and will be deleted:\n",
            Effect::Reverted => "Changed since the snapshot, and will be taken back:\n",
            Effect::Returns => "Deleted since the snapshot, and will return:\n",
            Effect::Stopped => "Pods that will be stopped:\n",
            Effect::StaysRevoked => {
                "Revoked since the snapshot, and will stay so (--snapshot-only brings them back):\n"
            }
        };
        for (_, key) in group.iter().take(MAX_NAMED) {
            let namespace = if key.namespace.is_empty() { String::new() } else { format!("{}/", key.namespace) };
            text += &format!("  {} {namespace}{}\n", key.resource, printable(&key.name));
        }
        if group.len() > MAX_NAMED {
            text += &format!("  and {} more\n", group.len() - MAX_NAMED);
        }
    }
    if text.is_empty() {
        text += "No configuration has changed since the snapshot.\n";
    }
    text + "Locks, machines, claims with their volumes, and the pods of unchanged workloads stay as they are.\n"
}

fn print_outcome(
    data_dir: &Path,
    saved: &SnapshotFileHeader,
    settings: &ResolvedSettings,
    restored: &Restored,
    aftermath: &Aftermath,
) {
    let Restored { summary, aside, undo_file, warnings, .. } = restored;
    for warning in warnings {
        note(base::error::chain(warning));
    }
    if let Some(aside) = aside {
        super::note_links(aside);
        println!("the previous database and its keys are in {}; remove them when all is well", aside.dir.display());
    }
    if let Some(file) = undo_file {
        println!("to undo the restore, restore {}", file.display());
    }

    let time = snapshot::display_time(saved.created);
    println!("cluster {} as of {time}: {}", summary.cluster_id, pluralize(saved.objects, "object"));
    println!(
        "epoch {} (the snapshot's: {}), revision {} (the snapshot's: {})",
        summary.epoch, saved.epoch, summary.revision, saved.revision
    );
    if !restored.has_kept_facts {
        println!("new snapshots use this snapshot's recovery key; if you had replaced that key, rotate it again");
    }
    if !settings.snapshot_interval.is_zero() {
        let default_dir = data_dir.join(snapshot::DEFAULT_DIR).display().to_string();
        println!(
            "snapshots are saved to {}, where the earlier ones stay for at least {} days",
            settings.snapshot_dir.as_ref().unwrap_or(&default_dir),
            snapshot::EARLIER_EPOCH_RETENTION_DAYS
        );
    }
    let credentials =
        if aftermath.reverts_issuers { "" } else { "; existing kubeconfigs and node certificates still work" };
    println!("this machine is its first master (id {}){credentials}", summary.member_id);
    init::print_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG));

    if !restored.has_kept_facts {
        println!("\nThe configuration is that of the snapshot, and no application holds a lock.");
        println!("Revoke again any access that you have revoked since.");
    }
    if aftermath.has_other_masters && !aftermath.reverts_issuers {
        println!("The other masters rejoin by themselves, and keep their previous databases.");
    }
}
