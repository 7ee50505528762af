//! `hactl cluster snapshot …`: saves the whole cluster to one encrypted file, verifies such a file, and restores from
//! it. The file can be in a bucket.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::task::blocking;
use daemon::installation::{ADMIN_KUBECONFIG, Installation, InstalledMasterConfig, InstalledNodeConfig, SetupGuard};
use daemon::settings::SettingFlags;
use daemon::{advertise, cleanup, config, lock, prepare, setting, systemd};
use master::membership::epoch;
use master::snapshot::{
    self, DecryptedSnapshot, SnapshotChunkTotals, SnapshotFileHeader, SnapshotLocation, SnapshotRecoveryKey,
};
use rpc::{pb, pki};
use serde_json::json;

use super::snapshot_list::SnapshotListArgs;
use super::{next_steps, replace};
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::init;
use crate::cli::flags::{self, DataDirFlag};
use crate::cli::output::{ProgressLine, confirm, note, pluralize, print_error};
use crate::cli::recovery_key::RecoveryKeyFlag;

/// Time without data from the master after which a snapshot download fails.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How far in the future a snapshot may be dated without a warning.
pub(super) const CLOCK_TOLERANCE_SECONDS: i64 = 60;
/// The entries that a restore moves aside, including the keys: the database can be read only with these keys.
const DATABASE_KEYS: [&str; 2] = ["pki", "master.json"];
const START_FAILED: &str = "the restore succeeded (do not repeat it), but the master does not start";
const SUPERSEDED: &str = "the restored master has stopped, because a clock is wrong, or was during an earlier restore \
    or recovery. Run the same command again with --yes, which now begins a high enough epoch";
/// Warning about restoring a snapshot that was saved under other certificate authorities than the cluster has now.
const REJOIN_WARNING: &str = "The snapshot has other issuers than the cluster had last, so present certificates and \
    kubeconfigs may be \
     rejected. Every other machine must rejoin: `hactl cluster leave --force` there, which removes its pods and keeps \
     volume data, `kubectl delete node NAME`, and `hactl cluster join` under the same name. A former master cannot \
     verify the restored one: once that serves, add --delete-last-copy there";

/// The subcommands of `hactl cluster snapshot`.
#[derive(Debug, clap::Subcommand)]
pub enum SnapshotCommand {
    /// Save the whole cluster to one file, encrypted to the recovery key
    Save(SnapshotSaveArgs),
    /// List the snapshots in a bucket or a directory
    List(SnapshotListArgs),
    /// Verify a snapshot's checksums, and with the recovery key also its origin and contents
    Verify(SnapshotVerifyArgs),
    /// Restore the cluster from a snapshot, with this machine as its only master
    Restore(Box<SnapshotRestoreArgs>),
}

impl SnapshotCommand {
    /// Runs the selected `hactl cluster snapshot` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            SnapshotCommand::Save(command) => command.run().await,
            SnapshotCommand::List(command) => command.run().await,
            SnapshotCommand::Verify(command) => command.run().await,
            SnapshotCommand::Restore(command) => command.run().await,
        }
    }
}

/// Save the whole cluster to one file
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Save a snapshot in the current directory, under a generated name
  sudo hactl cluster snapshot save

  # Choose the file
  sudo hactl cluster snapshot save before-upgrade.snapshot")]
pub struct SnapshotSaveArgs {
    /// File to write [default: a name with the cluster ID and the time, in the current directory]
    file: Option<PathBuf>,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl SnapshotSaveArgs {
    async fn run(self) -> Result<()> {
        if let Some(file) = self.file.as_ref().filter(|file| file.exists()) {
            bail!("{} exists; a snapshot is not overwritten, give another name", file.display());
        }
        let dir = match self.file.as_ref().and_then(|file| file.parent()) {
            Some(dir) if dir != Path::new("") => dir.to_owned(),
            _ => PathBuf::from("."),
        };
        cleanup::reject_owned_path(self.file.as_deref().unwrap_or(&dir), None)?;
        // Write next to the destination, so that the rename stays on one file system. Open the file before contacting
        // the masters.
        let pending = PartialSnapshotFile(dir.join(format!(".hactl-{}.partial", std::process::id())));
        if !dir.exists() {
            bail!("there is no directory {}; create it first (`mkdir -p`)", dir.display());
        }
        let file = File::options().create_new(true).write(true).mode(0o600).open(&pending.0);
        let file = file.with_context(|| format!("cannot write in {}", dir.display()))?;
        self.receive(file, &pending.0).await?;
        let received = SnapshotLocation::File(pending.0.clone());
        let (header, sums) = check(&received).await.context("the received snapshot was not saved")?;
        let file = self.file.clone().unwrap_or_else(|| dir.join(default_file_name(&header)));
        if file.exists() {
            bail!("{} exists; a snapshot is not overwritten, give another name", file.display());
        }
        base::fs::rename(&pending.0, &file).with_context(|| format!("cannot write {}", file.display()))?;
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&to_json(file.display(), &header, sums))?);
        } else {
            println!(
                "saved {} ({} at revision {}, {})",
                file.display(),
                pluralize(header.objects, "object"),
                header.revision,
                size(std::fs::metadata(&file)?.len())
            );
        }
        Ok(())
    }

    async fn receive(&self, mut file: File, pending: &Path) -> Result<()> {
        let mut client = admin::connect(&self.access).await?;
        let mut progress = ProgressLine::start("saving a snapshot");
        let mut parts = client.save_snapshot(pb::SaveSnapshotRequest {}).await.map_err(admin::rpc_error)?.into_inner();
        let write_failed = || format!("cannot write {}", pending.display());
        let mut bytes = 0;
        loop {
            let part = tokio::time::timeout(RECEIVE_TIMEOUT, parts.message()).await;
            let part = part.context("timed out waiting for the master; try again")?;
            let Some(part) = part.map_err(admin::rpc_error)? else { break };
            file.write_all(&part.data).with_context(write_failed)?;
            bytes += part.data.len() as u64;
            progress.update_on_terminal(&format!("{} KiB", bytes >> 10));
        }
        file.sync_all().with_context(write_failed)?;
        progress.done("received");
        Ok(())
    }
}

/// A partially written snapshot file that is deleted on drop unless it was renamed.
struct PartialSnapshotFile(PathBuf);

impl Drop for PartialSnapshotFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Returns the default file name of a snapshot, such as `hactl-1b4e28ba-20261121T051500Z.snapshot`.
fn default_file_name(header: &SnapshotFileHeader) -> String {
    let cluster: String = header.cluster_id.chars().take(8).collect();
    format!("hactl-{cluster}-{}.snapshot", snapshot::compact_time(header.created))
}

/// Formats the size of a snapshot.
pub(super) fn size(bytes: u64) -> String {
    if bytes < 10 << 20 { format!("{} KiB", bytes.div_ceil(1024)) } else { format!("{} MiB", bytes >> 20) }
}

fn to_json(file: impl std::fmt::Display, header: &SnapshotFileHeader, sums: SnapshotChunkTotals) -> serde_json::Value {
    json!({
        "file": file.to_string(), "clusterId": header.cluster_id, "epoch": header.epoch, "revision": header.revision,
        "created": header.created, "objects": header.objects, "stateHash": header.state_hash,
        "recipient": header.recipient, "version": header.version, "chunks": sums.chunks, "bytes": sums.bytes,
    })
}

async fn check(location: &SnapshotLocation) -> Result<(SnapshotFileHeader, SnapshotChunkTotals)> {
    location.read(snapshot::check).await.with_context(|| format!("{location} cannot be used"))
}

/// Decrypts and verifies a snapshot in memory.
async fn decrypt(location: &SnapshotLocation, key: SnapshotRecoveryKey) -> Result<DecryptedSnapshot> {
    let unusable = || format!("{location} cannot be used");
    let opened = location.read(move |input| snapshot::open(input, &key)).await.with_context(unusable)?;
    master::check_snapshot_name(location.path(), &opened.header).with_context(unusable)?;
    if opened.header.created > pki::unix_now() + CLOCK_TOLERANCE_SECONDS {
        note("this snapshot is dated in the future, so a clock is or was wrong: one with an earlier date may be newer");
    }
    Ok(opened)
}

/// Verify a snapshot file
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Verify the checksums
  hactl cluster snapshot verify cluster.snapshot

  # Also prove that the cluster saved it, and that the recovery key decrypts it
  hactl cluster snapshot verify cluster.snapshot --recovery-key-file recovery.key

  # Verify a snapshot in a bucket, with the credentials of the AWS_… variables
  hactl cluster snapshot verify s3://bucket/folder/cluster.snapshot")]
pub struct SnapshotVerifyArgs {
    /// A snapshot file, or its s3:// URL
    snapshot: String,
    #[command(flatten)]
    key: RecoveryKeyFlag,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl SnapshotVerifyArgs {
    async fn run(self) -> Result<()> {
        let key = self.key.find()?;
        let location = SnapshotLocation::parse(&self.snapshot)?;
        let has_key = key.is_some();
        let (header, sums) = match key {
            Some(key) => decrypt(&location, key).await.map(|opened| (opened.header, opened.totals))?,
            None => check(&location).await?,
        };
        if self.output.is_some() {
            let mut document = to_json(&location, &header, sums);
            document["contentVerified"] = json!(has_key);
            document["authenticated"] = json!(has_key);
            println!("{}", serde_json::to_string_pretty(&document)?);
            return Ok(());
        }
        println!("cluster     {} (epoch {})", header.cluster_id, header.epoch);
        println!("saved       {} by hactl {}", snapshot::display_time(header.created), header.version);
        println!(
            "state       {} at revision {}, hash {}",
            pluralize(header.objects, "object"),
            header.revision,
            header.state_hash
        );
        println!("recipient   {}", header.recipient);
        println!("checksums   {} and the whole file: valid", pluralize(sums.chunks, "chunk"));
        if has_key {
            println!("origin      authenticated with the recovery key");
            println!("content     decrypted; every row is valid and the recomputed state hash matches");
        } else {
            println!("origin      not checked; without the recovery key a forged file looks the same");
            println!("content     not checked; --recovery-key-file checks it too");
        }
        Ok(())
    }
}

/// Restore the cluster from a snapshot, with this machine as its only master
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Restore the cluster on this machine and start it
  sudo hactl cluster snapshot restore cluster.snapshot --recovery-key-file recovery.key --start

  # Restore from a bucket, with the credentials of the AWS_… variables, and also run pods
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
    /// Only replace this master's damaged keys with those in the snapshot, and keep its database
    #[arg(long, conflicts_with_all = ["advertise", "node", "node_name"])]
    keys_only: bool,
    #[command(flatten)]
    flags: SettingFlags,
}

impl SnapshotRestoreArgs {
    async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        // A master of a local cluster keeps its name and ports, and is started like the others there.
        let local = next_steps::local_master(&data_dir);
        if self.start && local.is_none() {
            systemd::check(&data_dir, false)?;
        }
        let current = Installation::find(&data_dir)?;
        let former_name = current.as_ref().map(|current| &current.name).or(local.as_ref().map(|master| &master.name));
        let name = prepare::machine_name(self.node_name.as_ref().or(former_name).map(String::as_str))?;
        let location = SnapshotLocation::parse(&self.snapshot)?;
        let key = self.key.require()?;
        let progress = ProgressLine::start("reading and checking the snapshot");
        let opened = decrypt(&location, key).await?;
        progress.done("intact and authenticated");
        if self.keys_only {
            let options = super::keys::Options { start: self.start, allows_retired_cas: self.yes };
            return super::keys::restore(&data_dir, opened, options).await;
        }
        let pending = if current.is_none() { Some(SetupGuard::begin(&data_dir)?) } else { None };

        let mut flags = self.flags.clone();
        let mut recorded = current.as_ref().map(|current| current.settings.clone()).unwrap_or_default();
        if self.node && current.as_ref().is_none_or(|current| current.node.is_none()) {
            flags::select_docker_host(&mut flags)?;
        }
        if let Some(master) = &local {
            for (setting, port) in [(setting!(listen_api), master.api), (setting!(listen_peer), master.peer)] {
                if !flags.is_given(setting) {
                    flags.set(setting, format!("127.0.0.1:{port}"));
                }
            }
        }
        let machine = flags.resolve_in(&data_dir, &recorded)?;
        let stored = master::settings::read(&opened.state);
        let cluster = flags.restored_cluster(&machine, stored, &opened.manifest.settings)?;
        let cluster_settings = cluster.texts().clone();
        let settings = machine.with_cluster(cluster)?;
        config::check_snapshot_dir(&data_dir, &settings)?;
        recorded.extend(flags.given());
        let advertise = self.advertise.as_deref().or(local.as_ref().map(|_| "127.0.0.1"));
        let (advertise_api, advertise_peer) = match current.as_ref().and_then(|current| current.master.as_ref()) {
            Some(role) if self.advertise.is_none() => (role.advertise_api.clone(), role.advertise_peer.clone()),
            _ => advertise::advertised_addresses(advertise, None, &settings)?,
        };
        let present_node = current.as_ref().and_then(|current| current.node.as_ref());
        let node_name = present_node.map(|node| node.name.clone()).or_else(|| self.node.then(|| name.clone()));
        let saved = opened.header.clone();
        let other_nodes = next_steps::other_nodes(&opened.state, node_name.as_deref());
        let has_other_masters = has_other_masters(&data_dir, current.as_ref(), &opened);
        let options = epoch::SnapshotRestoreOptions {
            data_dir: data_dir.clone(),
            kubeconfig: data_dir.join(ADMIN_KUBECONFIG),
            name: name.clone(),
            advertise_api: advertise_api.clone(),
            advertise_peer: advertise_peer.clone(),
            api_names: config::api_names(),
            node: node_name.clone(),
            node_uid: present_node.map(|node| node.uid.clone()),
            known_epoch: master::known_epoch(&data_dir)?.max(current.as_ref().map_or(0, |current| current.epoch)),
            settings: config::control_settings(&settings)?,
            cluster_settings,
            lifetimes: config::lifetimes(&settings),
        };
        let issuers_differ = current.as_ref().is_some_and(|current| has_other_issuers(&data_dir, current, &opened));
        let in_place = match &current {
            Some(current) => {
                check_in_place(&data_dir, current, &opened).await?;
                reject_unaware_masters(&data_dir, current, &advertise_peer, issuers_differ).await?;
                self.confirm(&data_dir, current, &opened, issuers_differ, has_other_masters)?;
                Some(InPlaceRestore::begin(&data_dir, current).await?)
            }
            None => None,
        };
        let progress = ProgressLine::start(format!("restoring into {}", data_dir.display()));
        let new_epoch = blocking(move || epoch::restore(&options, opened)).await?;
        let node = node_name.zip(new_epoch.node_uid.clone()).map(|(name, uid)| InstalledNodeConfig {
            name,
            uid,
            masters: vec![advertise_api.clone()],
        });
        let installation = Installation {
            format: state::DATA_FORMAT,
            cluster_id: new_epoch.cluster_id.clone(),
            epoch: new_epoch.epoch,
            name,
            master: Some(InstalledMasterConfig {
                member_id: new_epoch.member_id,
                advertise_api: advertise_api.clone(),
                advertise_peer,
            }),
            node,
            settings: prepare::settings_to_record(recorded, settings.immutable_values()),
        };
        installation.save(&data_dir)?;
        if let Some(pending) = pending {
            pending.commit();
        }
        progress.done("restored");
        let was_running = in_place.map(|restore| restore.finish(&data_dir)).transpose()? == Some(true);
        flags::warn_of_conflicts(&flags, &data_dir, &installation)?;

        println!(
            "cluster {} as of {}: {}",
            new_epoch.cluster_id,
            snapshot::display_time(saved.created),
            pluralize(saved.objects, "object")
        );
        println!(
            "epoch {} (the snapshot's: {}), revision {} (the snapshot's: {})",
            new_epoch.epoch, saved.epoch, new_epoch.revision, saved.revision
        );
        println!("new snapshots use this snapshot's recovery key; if you had replaced that key, rotate it again");
        if !settings.snapshot_interval.is_zero() {
            let default_dir = data_dir.join(snapshot::DEFAULT_DIR).display().to_string();
            println!(
                "they are saved to {}, where the earlier ones stay for at least {} days",
                settings.snapshot_dir.as_ref().unwrap_or(&default_dir),
                snapshot::EARLIER_EPOCH_RETENTION_DAYS
            );
        }
        if issuers_differ {
            println!("this machine is its only master (id {})", new_epoch.member_id);
        } else {
            println!(
                "this machine is its only master (id {}); existing kubeconfigs and node certificates still work",
                new_epoch.member_id
            );
        }
        init::print_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG));

        println!("\nChanges to objects after the snapshot was saved are gone.");
        if has_other_masters && !issuers_differ {
            if current.as_ref().is_some_and(|current| current.master.is_some()) {
                println!("The other masters are locked out until they are replaced.");
            } else {
                println!("Former masters may not notice the restore. If any still run, stop hactl there.");
            }
        }
        if !other_nodes.is_empty() && !issuers_differ {
            println!("Nodes that know {advertise_api} reconnect, and keep their volumes and the snapshot's pods.");
        }
        let print_next_steps = || {
            if issuers_differ {
                println!("{REJOIN_WARNING}.");
            } else if has_other_masters {
                next_steps::print_rejoin_commands(&data_dir, &advertise_api);
            } else {
                next_steps::print_join_commands(&data_dir, &advertise_api);
            }
            next_steps::print_node_command(&data_dir, &installation);
        };
        let start_failure = || match master::known_epoch(&data_dir) {
            Ok(known) if known > installation.epoch => SUPERSEDED,
            _ => START_FAILED,
        };
        let announce = async {
            // A new machine can take the name of a lost node only after that Node is deleted, so this comes first.
            let waited = next_steps::wait_for_nodes(&data_dir, &installation, &advertise_api).await;
            println!();
            print_next_steps();
            waited.with_context(start_failure)
        };
        let started = if self.start || was_running { next_steps::start_now(&data_dir).await } else { Ok(false) };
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
            return init::serve(&data_dir, &installation, false, &self.flags, announce).await;
        }

        if current.is_none() {
            next_steps::install_unit(&data_dir, &installation, &self.flags).context(START_FAILED)?;
        }
        next_steps::print_start_command(&data_dir);
        print_next_steps();
        next_steps::print_expected_nodes(&data_dir, &advertise_api, &other_nodes);
        Ok(())
    }

    /// Asks the user to confirm a restore over the current installation.
    fn confirm(
        &self,
        data_dir: &Path,
        current: &Installation,
        opened: &DecryptedSnapshot,
        issuers_differ: bool,
        has_other_masters: bool,
    ) -> Result<()> {
        if issuers_differ {
            note(format!("{REJOIN_WARNING}."));
        }
        if self.yes {
            return Ok(());
        }
        let locks_out = has_other_masters && current.master.is_some();
        let lockout = if locks_out { " and locks out the other masters" } else { "" };
        let effect = format!(
            "{}. Restoring undoes all changes to objects since {}{lockout}. This machine's node, pods and volumes are \
             kept",
            describe_membership(data_dir, current),
            snapshot::display_time(opened.header.created)
        );
        confirm(&format!("{effect}.\nContinue?"), &format!("{effect}. Add --yes to do that; nothing was changed"))
    }
}

fn describe_membership(data_dir: &Path, current: &Installation) -> String {
    format!("{} already belongs to cluster {} as `{}`", data_dir.display(), current.cluster_id, current.name)
}

/// Checks that the snapshot can be restored over the current installation.
async fn check_in_place(data_dir: &Path, current: &Installation, opened: &DecryptedSnapshot) -> Result<()> {
    if current.cluster_id != opened.header.cluster_id {
        bail!(
            "{}, and the snapshot is of cluster {}; give another --data-dir",
            describe_membership(data_dir, current),
            opened.header.cluster_id
        );
    }
    if opened.state.is_obsolete() || opened.state.version() > state::VERSION {
        bail!("the snapshot has an unsupported state version; use the hactl that saved it. Nothing was changed");
    }
    if data_dir.join(cleanup::RESTORE_MARKER).exists() {
        replace::reject_if_another_leads(data_dir, current).await?;
    }
    Ok(())
}

/// Fails if running masters would not learn of a master that is restored at `peer_address`, and so would continue as a
/// second cluster. A master looks for a later epoch only at the addresses of its members, and only with its own
/// issuers.
async fn reject_unaware_masters(
    data_dir: &Path,
    current: &Installation,
    peer_address: &str,
    issuers_differ: bool,
) -> Result<()> {
    let addresses = if current.master.is_some() {
        let mut others = replace::other_masters(data_dir, current).await?;
        if !issuers_differ {
            others.retain(|(_, status)| status.leader != 0 && !has_member_at(status, peer_address));
        }
        Vec::from_iter(others.into_iter().map(|(address, _)| address))
    } else {
        running_masters(data_dir, current).await?
    };
    if addresses.is_empty() {
        return Ok(());
    }

    let advice = if issuers_differ {
        REJOIN_WARNING
    } else if current.master.is_some() {
        "If the cluster is already restored there, run `hactl cluster replace` here instead"
    } else {
        "This machine is only a node; a restore on one of those masters needs no stop"
    };
    bail!(
        "the masters at {} would not notice the restore and would keep serving: stop hactl there first. {advice}. \
         Nothing was changed",
        addresses.join(", ")
    )
}

fn has_member_at(status: &pb::ClusterStatusResponse, peer_address: &str) -> bool {
    status.members.iter().filter_map(|member| member.member.as_ref()).any(|info| info.peer_address == peer_address)
}

/// Returns the API addresses of the masters that complete a TLS handshake with this node, which may not read their
/// status. If the node's CAs are unusable, prints a note and returns nothing, so that disaster recovery stays possible.
async fn running_masters(data_dir: &Path, current: &Installation) -> Result<Vec<String>> {
    let mut addresses = replace::known_masters(data_dir, current).await?.extra_masters;
    addresses.extend(current.node.iter().flat_map(|node| node.masters.clone()));
    addresses.sort();
    addresses.dedup();

    let tls = || anyhow::Ok(rpc::tls::api_client(&pki::PkiDir::new(data_dir).bundles()?.client, None)?);
    let client = match tls() {
        Ok(tls) => &rpc::client::FailoverClient::new(addresses.clone(), tls),
        Err(error) => {
            note(format!("cannot look for running masters: {error:#}"));
            return Ok(Vec::new());
        }
    };
    let probes = addresses.iter().map(|address| async move {
        client.connect_to(address).await.ok()?;
        Some(address.clone())
    });
    Ok(futures::future::join_all(probes).await.into_iter().flatten().collect())
}

/// Returns whether the cluster had several masters when the snapshot was saved, or this machine knows of one besides
/// itself.
fn has_other_masters(data_dir: &Path, current: Option<&Installation>, opened: &DecryptedSnapshot) -> bool {
    let is_only_node = current.is_some_and(|current| current.master.is_none());
    is_only_node || epoch::master_count(&opened.state) > 1 || master::last_known_masters(data_dir).len() > 1
}

/// Returns whether the snapshot has other certificate authorities than this machine, as after `rotate-issuers`. Returns
/// `false` if this machine's cannot be read, because the restore also replaces corrupt keys.
fn has_other_issuers(data_dir: &Path, current: &Installation, opened: &DecryptedSnapshot) -> bool {
    let manifest = &opened.manifest;
    let saved = pki::CaBundles {
        peer: manifest.peer_issuer_pem.clone(),
        node: manifest.node_issuer_pem.clone(),
        client: manifest.client_issuer_pem.clone(),
    };
    // An interrupted restore has moved them aside.
    let aside = pki::PkiDir::new(&data_dir.join(replace::aside_name(current)));
    let own = aside.bundles().or_else(|_| pki::PkiDir::new(data_dir).bundles());
    own.and_then(|own| own.pin()).is_ok_and(|own| saved.pin().is_ok_and(|saved| saved != own))
}

/// A restore into the data dir of a machine of the same cluster. Until it is finished, `hactl run` rejects the data
/// dir.
struct InPlaceRestore {
    _lock: nix::fcntl::Flock<File>,
    was_running: bool,
    aside: Option<PathBuf>,
}

impl InPlaceRestore {
    /// Stops hactl and moves the database and its keys aside. The node's files and containers are not touched.
    async fn begin(data_dir: &Path, current: &Installation) -> Result<Self> {
        let was_running = lock::is_daemon_running(data_dir)?;
        if was_running {
            lock::reject_container_init(data_dir)?;
        }
        let progress = ProgressLine::start("stopping hactl");
        systemd::stop(data_dir)?;
        lock::stop_daemon(data_dir).await?;
        let lock = lock::lock_data_dir(data_dir)?;
        progress.done("stopped");
        let marker = data_dir.join(cleanup::RESTORE_MARKER);
        base::fs::replace(&marker, "", 0o600).with_context(|| format!("cannot write {}", marker.display()))?;
        // The restore takes the place of an interrupted recovery too.
        let entries = [&replace::DATABASE_ENTRIES[..], &DATABASE_KEYS, &["recovery.json"]].concat();
        let aside = replace::move_aside(data_dir, &replace::aside_name(current), &entries)?;
        Ok(Self { _lock: lock, was_running, aside })
    }

    /// Lets hactl start again. Returns whether it ran before.
    fn finish(self, data_dir: &Path) -> Result<bool> {
        cleanup::remove(&data_dir.join(cleanup::RESTORE_MARKER))?;
        if let Some(aside) = &self.aside {
            println!("the previous database and its keys are in {}; remove them when all is well", aside.display());
        }
        Ok(self.was_running)
    }
}
