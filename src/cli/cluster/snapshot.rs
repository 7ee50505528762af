//! `hactl cluster snapshot …`: the whole cluster in one encrypted file, and back.

use std::fs::File;
use std::io::{BufReader, IsTerminal, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use master::epoch;
use master::snapshot::{self, FileHeader, Opened, Sums};
use rpc::{pb, pki};
use serde_json::json;

use super::super::credentials::{Access, FILE};
use super::super::installation::{self, Draft, Installation, MasterRole, NodeRole};
use super::super::progress::{Progress, count, note};
use super::super::settings::Flags;
use super::super::{cleanup, run};
use super::{DataDir, init, prepare, recovery_key, replace, unit};

/// A master that sends nothing for so long has gone.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long a restored master may take to start and lead; it reads its whole state first.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The entries that a restore moves aside, including the keys: the database can be read only with these keys.
const DATABASE_KEYS: [&str; 2] = ["pki", "master.json"];
/// The consequences of restoring a snapshot that was saved under other issuers than the cluster has now.
const REJOIN: &str = "The snapshot has other issuers than the cluster had last, so present certificates and kubeconfigs may be \
     rejected. Every other machine must rejoin: `hactl cluster leave --force` there, which removes its pods and keeps volume \
     data, `kubectl delete node NAME`, and `hactl cluster join` under the same name";

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Save everything the cluster is to one file, encrypted to the recovery key
    Save(Save),
    /// Check a file: without the recovery key its checksums, with it everything
    Verify(Verify),
    /// Begin the cluster anew from a file, on this one machine
    Restore(Box<Restore>),
}

impl Verb {
    pub async fn run(self) -> Result<()> {
        match self {
            Verb::Save(verb) => verb.run().await,
            Verb::Verify(verb) => verb.run().await,
            Verb::Restore(verb) => verb.run().await,
        }
    }
}

/// Save everything the cluster is to one file
#[derive(Debug, clap::Args)]
pub struct Save {
    /// Where to [default: a name with cluster and time, in this directory]
    file: Option<PathBuf>,
    /// `json` for scripts
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: Access,
}

impl Save {
    async fn run(self) -> Result<()> {
        if let Some(file) = self.file.as_ref().filter(|file| file.exists()) {
            bail!("{} exists; a snapshot is not overwritten, give another name", file.display());
        }
        let dir = match self.file.as_ref().and_then(|file| file.parent()) {
            Some(dir) if dir != Path::new("") => dir.to_owned(),
            _ => PathBuf::from("."),
        };
        cleanup::reject_owned_path(self.file.as_deref().unwrap_or(&dir), None)?;
        // Beside its place, so that the rename cannot fail for another file system; and before anything is asked of the masters.
        let draft = Partial(dir.join(format!(".hactl-{}.partial", std::process::id())));
        if !dir.exists() {
            bail!("there is no directory {}; make it first (`mkdir -p`)", dir.display());
        }
        let file = File::options().create_new(true).write(true).mode(0o600).open(&draft.0);
        let file = file.with_context(|| format!("cannot write in {}", dir.display()))?;
        self.receive(file, &draft.0).await?;
        let (header, sums) = check(&draft.0).context("what was received is not a whole snapshot; try again")?;
        let file = self.file.clone().unwrap_or_else(|| dir.join(name(&header)));
        if file.exists() {
            bail!("{} exists; a snapshot is not overwritten, give another name", file.display());
        }
        std::fs::rename(&draft.0, &file)
            .and_then(|()| File::open(&dir)?.sync_all())
            .with_context(|| format!("cannot write {}", file.display()))?;
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&document(&file, &header, sums))?);
        } else {
            println!(
                "saved {} ({} at revision {}, {})",
                file.display(),
                count(header.objects, "object"),
                header.revision,
                size(&file)
            );
        }
        Ok(())
    }

    async fn receive(&self, mut file: File, draft: &Path) -> Result<()> {
        let mut client = super::connect(&self.access).await?;
        let mut progress = Progress::start("saving a snapshot");
        let mut parts = client.save_snapshot(pb::SaveSnapshotRequest {}).await.map_err(super::refused)?.into_inner();
        let refused = || format!("cannot write {}", draft.display());
        let mut bytes = 0;
        loop {
            let part = tokio::time::timeout(SILENCE_MAX, parts.message()).await;
            let part = part.context("the master went silent; try again")?;
            let Some(part) = part.map_err(super::refused)? else { break };
            file.write_all(&part.data).with_context(refused)?;
            bytes += part.data.len() as u64;
            progress.detail(&format!("{} KiB", bytes >> 10));
        }
        file.sync_all().with_context(refused)?;
        progress.done("received");
        Ok(())
    }
}

/// A file that goes away unless it was renamed.
struct Partial(PathBuf);

impl Drop for Partial {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// `hactl-1b4e28ba-20261121T051500Z.snapshot`
fn name(header: &FileHeader) -> String {
    let cluster: String = header.cluster_id.chars().take(8).collect();
    format!("hactl-{cluster}-{}.snapshot", snapshot::compact_time(header.created))
}

fn size(file: &Path) -> String {
    let bytes = std::fs::metadata(file).map_or(0, |metadata| metadata.len());
    if bytes < 10 << 20 { format!("{} KiB", bytes.div_ceil(1024)) } else { format!("{} MiB", bytes >> 20) }
}

fn document(file: &Path, header: &FileHeader, sums: Sums) -> serde_json::Value {
    json!({
        "file": file, "clusterId": header.cluster_id, "epoch": header.epoch, "revision": header.revision,
        "created": header.created, "objects": header.objects, "stateHash": header.state_hash,
        "recipient": header.recipient, "version": header.version, "chunks": sums.chunks, "bytes": sums.bytes,
    })
}

fn open(file: &Path) -> Result<BufReader<File>> {
    let opened = File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(BufReader::with_capacity(256 << 10, opened))
}

fn check(file: &Path) -> Result<(FileHeader, Sums)> {
    snapshot::check(open(file)?).with_context(|| format!("{} cannot be used", file.display()))
}

/// Check a snapshot file
#[derive(Debug, clap::Args)]
pub struct Verify {
    file: PathBuf,
    #[command(flatten)]
    key: recovery_key::Given,
    /// `json` for scripts
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl Verify {
    async fn run(self) -> Result<()> {
        let key = self.key.find()?;
        let file = self.file.clone();
        let (header, sums, opened) = blocking(move || {
            let (header, sums) = check(&file)?;
            let opened = match &key {
                Some(key) => Some(snapshot::open(open(&file)?, key).context("the content cannot be used")?),
                None => None,
            };
            Ok((header, sums, opened.is_some()))
        })
        .await?;
        if self.output.is_some() {
            let mut document = document(&self.file, &header, sums);
            document["contentVerified"] = json!(opened);
            println!("{}", serde_json::to_string_pretty(&document)?);
            return Ok(());
        }
        println!("cluster     {} (epoch {})", header.cluster_id, header.epoch);
        println!("saved       {} by hactl {}", snapshot::time(header.created), header.version);
        println!(
            "state       {} at revision {}, hash {}",
            count(header.objects, "object"),
            header.revision,
            header.state_hash
        );
        println!("opened by   the secret half of {}", header.recipient);
        println!("checksums   {} and the whole file: right", count(sums.chunks, "chunk"));
        if opened {
            println!("content     decrypted; every row is right and the state's hash was recomputed: the same");
        } else {
            println!("content     not looked at; --recovery-key-file checks it too");
        }
        Ok(())
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.context("the work broke off")?
}

/// Begin the cluster anew from a snapshot, with this machine as its only master
#[derive(Debug, clap::Args)]
pub struct Restore {
    file: PathBuf,
    #[command(flatten)]
    key: recovery_key::Given,
    #[command(flatten)]
    data_dir: DataDir,
    /// The address or name that users, nodes and other masters reach this machine at [default: as before, else that of its default route]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Run pods here too, as the node of this name in the snapshot [default: only if this machine is a node already]
    #[arg(long)]
    node: bool,
    /// The node's (and this master's) name [default: as before, else the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Then start it, as `init` does: by a systemd unit, and where systemd does not run in the foreground
    #[arg(long)]
    start: bool,
    /// Do not ask before the cluster's present state on this machine is replaced
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    flags: Flags,
}

impl Restore {
    async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        // One of a local cluster keeps its name and ports, and is started as the others there.
        let local = super::next::local_master(&data_dir);
        if self.start && local.is_none() {
            init::check(&data_dir, false)?;
        }
        let present = if Installation::exists(&data_dir) { Some(Installation::load(&data_dir)?) } else { None };
        let former_name = present.as_ref().map(|present| &present.name).or(local.as_ref().map(|master| &master.name));
        let name = init::own_name(self.node_name.as_ref().or(former_name).map(String::as_str))?;
        let draft = if present.is_none() { Some(Draft::begin(&data_dir)?) } else { None };
        let key = self.key.require()?;
        let progress = Progress::start("reading and checking the snapshot");
        let file = self.file.clone();
        let opened = blocking(move || {
            check(&file)?;
            snapshot::open(open(&file)?, &key).with_context(|| format!("{} cannot be used", file.display()))
        })
        .await?;
        progress.done("it is whole");

        let mut flags = self.flags.clone();
        fix_settings(&mut flags, &opened)?;
        if self.node && present.as_ref().is_none_or(|present| present.node.is_none()) {
            super::super::docker_host::select(&mut flags)?;
        }
        if let Some(master) = &local {
            for (setting, port) in [("listen-api", master.api), ("listen-peer", master.peer)] {
                if !flags.given().contains_key(setting) {
                    flags.set(setting, format!("127.0.0.1:{port}"));
                }
            }
        }
        let mut recorded = present.as_ref().map(|present| present.settings.clone()).unwrap_or_default();
        let settings = flags.resolve(&recorded)?;
        run::check_snapshot_dir(&data_dir, &settings)?;
        recorded.extend(flags.given());
        let advertise = self.advertise.as_deref().or(local.as_ref().map(|_| "127.0.0.1"));
        let (advertise_api, advertise_peer) = match present.as_ref().and_then(|present| present.master.as_ref()) {
            Some(role) if self.advertise.is_none() => (role.advertise_api.clone(), role.advertise_peer.clone()),
            _ => init::addresses(advertise, &settings)?,
        };
        let present_node = present.as_ref().and_then(|present| present.node.as_ref());
        let node_name = present_node.map(|node| node.name.clone()).or_else(|| self.node.then(|| name.clone()));
        let saved = opened.header.clone();
        let options = epoch::Restore {
            data_dir: data_dir.clone(),
            kubeconfig: data_dir.join(FILE),
            name: name.clone(),
            advertise_api: advertise_api.clone(),
            advertise_peer: advertise_peer.clone(),
            api_names: run::api_names(),
            node: node_name.clone(),
            node_uid: present_node.map(|node| node.uid.clone()),
            known_epoch: master::known_epoch(&data_dir)?.max(present.as_ref().map_or(0, |present| present.epoch)),
            settings: run::control_settings(&settings)?,
            lifetimes: run::lifetimes(&settings)?,
        };
        let issuers_differ = present.as_ref().is_some_and(|present| has_other_issuers(&data_dir, present, &opened));
        let in_place = match &present {
            Some(present) => {
                self.confirm(&data_dir, present, &opened, issuers_differ).await?;
                Some(InPlaceRestore::begin(&data_dir, present).await?)
            }
            None => None,
        };
        let progress = Progress::start(format!("restoring into {}", data_dir.display()));
        let begun = blocking(move || Ok(epoch::restore(&options, opened)?)).await?;
        let node = node_name.zip(begun.node_uid.clone()).map(|(name, uid)| NodeRole {
            name,
            uid,
            masters: vec![advertise_api.clone()],
        });
        let installation = Installation {
            cluster_id: begun.cluster_id.clone(),
            epoch: begun.epoch,
            name,
            master: Some(MasterRole {
                member_id: begun.member_id,
                advertise_api: advertise_api.clone(),
                advertise_peer,
            }),
            node,
            settings: prepare::recorded(recorded, settings.fixed()),
        };
        installation.save(&data_dir)?;
        if let Some(draft) = draft {
            draft.keep();
        }
        progress.done("restored");
        let was_running = in_place.map(|restore| restore.finish(&data_dir)).transpose()? == Some(true);

        println!(
            "cluster {} as of {}: {}",
            begun.cluster_id,
            snapshot::time(saved.created),
            count(begun.objects, "object")
        );
        println!("epoch {} (was {}), revision {} (was {})", begun.epoch, saved.epoch, begun.revision, saved.revision);
        if issuers_differ {
            println!("this machine is its only master (id {})", begun.member_id);
        } else {
            println!(
                "this machine is its only master (id {}); kubeconfigs and nodes' certificates of before still work",
                begun.member_id
            );
            println!(
                "\nThe other masters are locked out until they are replaced. Nodes that know {advertise_api} follow by themselves and keep"
            );
            println!(
                "their volumes and the pods that the snapshot knows. Changes to objects after it was saved are gone."
            );
        }
        let print_next_steps = || {
            if issuers_differ { println!("{REJOIN}.") } else { super::next::others(&data_dir, &advertise_api) }
        };
        let announce = async {
            println!();
            print_next_steps();
            Ok(())
        };
        let started = if self.start || was_running { super::next::start_now(&data_dir).await } else { Ok(false) };
        match started {
            Ok(false) if self.start => init::serve(&data_dir, &installation, false, &self.flags, announce).await,
            Ok(false) => {
                super::next::start(&data_dir);
                print_next_steps();
                Ok(())
            }
            started => {
                announce.await?;
                let serves = async {
                    started?;
                    wait_for_leader(&data_dir).await
                };
                serves.await.context("it is restored, which must not be done again, but does not start")
            }
        }
    }

    /// Rejects what cannot be restored over `present`, and asks the user.
    async fn confirm(
        &self,
        data_dir: &Path,
        present: &Installation,
        opened: &Opened,
        issuers_differ: bool,
    ) -> Result<()> {
        let belongs =
            format!("{} already belongs to cluster {} as `{}`", data_dir.display(), present.cluster_id, present.name);
        if present.cluster_id != opened.header.cluster_id {
            bail!("{belongs}, and the snapshot is of cluster {}; give another --data-dir", opened.header.cluster_id);
        }
        if opened.state.version() > state::VERSION {
            bail!("the snapshot needs a newer hactl; use the one that saved it. Nothing was changed");
        }
        let device = data_dir.metadata()?.dev();
        for path in replace::DATABASE.iter().chain(&DATABASE_KEYS).map(|name| data_dir.join(name)) {
            if path.symlink_metadata().is_ok_and(|entry| entry.is_symlink() || entry.dev() != device) {
                bail!(
                    "{} is a mount point or a symbolic link and cannot be moved aside; restore on another master",
                    path.display()
                );
            }
        }
        if data_dir.join(cleanup::RESTORE_MARKER).exists() {
            replace::reject_if_another_leads(data_dir, present).await?;
        }
        if issuers_differ {
            // They could not verify the restored master, so they would never learn of its epoch and would keep their majority.
            let others = replace::other_masters(data_dir, present).await?;
            let addresses: Vec<String> = others.into_iter().map(|(address, _)| address).collect();
            if !addresses.is_empty() {
                bail!(
                    "the masters at {} would not notice the restore and would keep serving: stop hactl there first. {REJOIN}. \
                     Nothing was changed",
                    addresses.join(", ")
                );
            }
            note(format!("{REJOIN}."));
        }
        if self.yes {
            return Ok(());
        }
        let effect = format!(
            "{belongs}. Restoring undoes all changes to objects since {} and locks out the other masters. This machine's node, pods \
             and volumes are kept",
            snapshot::time(opened.header.created)
        );
        if !std::io::stdin().is_terminal() {
            bail!("{effect}. Add --yes to do that; nothing was changed");
        }
        eprint!("{effect}.\nGo on? (yes/no): ");
        match std::io::stdin().lines().next().transpose()?.as_deref().map(str::trim) {
            Some("yes") => Ok(()),
            _ => bail!("nothing was changed"),
        }
    }
}

/// Whether the snapshot trusts other issuers than this machine does, as after `rotate-issuers`. False if this machine's
/// cannot be read: the restore replaces damaged keys too.
fn has_other_issuers(data_dir: &Path, present: &Installation, opened: &Opened) -> bool {
    let manifest = &opened.manifest;
    let saved = pki::Bundles {
        peer: manifest.peer_issuer_pem.clone(),
        node: manifest.node_issuer_pem.clone(),
        client: manifest.client_issuer_pem.clone(),
    };
    // An interrupted restore has moved them aside.
    let aside = pki::Dir::of(&data_dir.join(replace::aside_name(present)));
    let own = aside.bundles().or_else(|_| pki::Dir::of(data_dir).bundles());
    own.and_then(|own| own.pin()).is_ok_and(|own| saved.pin().is_ok_and(|saved| saved != own))
}

/// A restore into the data dir of a machine of the same cluster. Until it is finished, `hactl run` rejects the data dir.
struct InPlaceRestore {
    _lock: nix::fcntl::Flock<File>,
    was_running: bool,
    aside: Option<PathBuf>,
}

impl InPlaceRestore {
    /// Stops hactl and moves the database and its keys aside. The node's files and containers are not touched.
    async fn begin(data_dir: &Path, present: &Installation) -> Result<Self> {
        let was_running = run::runs(data_dir)?;
        if was_running {
            run::separate(data_dir)?;
        }
        let progress = Progress::start("stopping what runs here");
        unit::stop(data_dir)?;
        run::stop(data_dir).await?;
        let lock = run::lock(data_dir)?;
        progress.done("stopped");
        installation::write_private(&data_dir.join(cleanup::RESTORE_MARKER), b"")?;
        File::open(data_dir)?.sync_all()?;
        // The restore takes the place of an interrupted recovery too.
        let entries = [&replace::DATABASE[..], &DATABASE_KEYS, &["recovery.json"]].concat();
        let aside = replace::put_aside(data_dir, &replace::aside_name(present), &entries)?;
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

/// Waits until the restored master leads, so that the next command on another machine finds the new epoch.
async fn wait_for_leader(data_dir: &Path) -> Result<()> {
    let (access, since) = (Access::of(data_dir.join(FILE)), Instant::now());
    while !super::status_of(&access).await.is_ok_and(|status| status.leader != 0) {
        if since.elapsed() > LEADER_TIMEOUT {
            bail!("this master does not lead after {} s; look at `journalctl -u hactl`", LEADER_TIMEOUT.as_secs());
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// What `init` fixed stays as it was.
fn fix_settings(flags: &mut Flags, opened: &Opened) -> Result<()> {
    for (name, value) in &opened.manifest.settings {
        let Some(setting) = super::super::settings::find(name) else { continue };
        match flags.given().get(name) {
            Some(_) if !super::super::settings::FIXED.contains(&setting.name) => {}
            Some(given) if given != value => {
                bail!("--{name} {given}: the snapshot's cluster has {value}, which cannot be changed; leave it out")
            }
            _ => flags.set(setting.name, value.clone()),
        }
    }
    Ok(())
}
