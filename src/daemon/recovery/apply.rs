//! Carries out a restore, a recovery or a replacement. Each saves `hactl.json` after the database, so that running it
//! again completes it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base::task::blocking;
use futures::future::{BoxFuture, LocalBoxFuture};
use jiff::Timestamp;
use master::key_files::MasterKeys;
use master::membership::epoch::{self, ClusterRecoverySummary, StoppedMember};
use master::snapshot::DecryptedSnapshot;
use rpc::{pb, pki};

use super::Refusal;
use super::aside::{self, Aside, DATABASE_ENTRIES};
use super::decide::{self, Facts, KnownState};
use super::observe;
use super::target::Target;
use crate::error::{Error, ErrorContextExt, Result};
use crate::installation::{
    self, ADMIN_KUBECONFIG, Installation, InstalledMasterConfig, InstalledNodeConfig, SetupGuard,
};
use crate::settings::ResolvedSettings;
use crate::{advertise, cleanup, lock, prepare, systemd};

/// The entries that a restore moves aside with the database: the keys without which it cannot be read, and the marker
/// of an interrupted recovery, whose place the restore takes.
const RESTORED_ENTRIES: [&str; 3] = ["pki", "master.json", "recovery.json"];
/// The snapshot of the last state, beside the database that a restore has replaced.
const BEFORE_RESTORE: &str = "before-restore.snapshot";

/// Stops hactl on this machine. Its containers keep running.
///
/// # Errors
/// Fails if it does not stop, or is the first process of a container.
pub fn stop(data_dir: &Path) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        if lock::is_daemon_running(data_dir)? {
            lock::reject_container_init(data_dir)?;
        }
        systemd::stop(data_dir)?;
        lock::stop_daemon(data_dir).await
    })
}

/// The outcome of a restore.
pub struct Restored {
    /// What this machine is now.
    pub installation: Installation,
    /// The new epoch.
    pub summary: ClusterRecoverySummary,
    /// Whether the cluster's last state was known, so that its facts and keys are kept.
    pub has_kept_facts: bool,
    /// Where the previous database is.
    pub aside: Option<Aside>,
    /// A snapshot with which the restore can be undone.
    pub undo_file: Option<PathBuf>,
    /// What has failed without stopping the restore.
    pub warnings: Vec<Error>,
}

/// Where a restore takes the facts from that it keeps.
pub enum LastState {
    /// It keeps none.
    Ignored,
    /// From the later one of this master's database and this state, which was read earlier.
    Kept(Option<Box<KnownState>>),
}

/// Makes this machine, on which hactl is stopped, the only master of a new epoch. Blocks.
///
/// # Errors
/// Fails if the data directory cannot be written. hactl then rejects it until the restore is repeated.
pub fn restore(facts: &Facts, target: Target, mut opened: DecryptedSnapshot, last: LastState) -> Result<Restored> {
    let data_dir = &facts.data_dir;
    let marker = data_dir.join(cleanup::RESTORE_MARKER);
    let draft = if facts.installation.is_none() { Some(SetupGuard::begin(data_dir)?) } else { None };
    let _lock = if draft.is_none() { Some(lock::lock_data_dir(data_dir)?) } else { None };

    let mut warnings = Vec::new();
    let mut aside = None;
    let mut kept = None;
    let mut undo_file = None;
    if let Some(current) = &facts.installation {
        base::fs::replace(&marker, "", 0o600).with_context(|| format!("cannot write {}", marker.display()))?;
        aside = aside::move_aside(data_dir, current, &[&DATABASE_ENTRIES[..], &RESTORED_ENTRIES].concat())?;
        if let (LastState::Kept(earlier), Some(Aside { dir, .. })) = (last, &aside) {
            kept = read_last(dir, current, facts.known_epoch, earlier.map(|state| *state), &mut warnings);
            if let Some((known, keys)) = &kept {
                let file = dir.join(BEFORE_RESTORE);
                let saved = epoch::save_offline(&file, &current.cluster_id, known.epoch, &known.state, keys);
                warnings.extend(saved.context("cannot save the last state as a snapshot").err());
                undo_file = file.exists().then_some(file);
            }
        }
    }

    let (known, keys) = kept.filter(|(known, _)| decide::is_usable(known, &opened.header)).unzip();
    opened.state = decide::restored_state(&opened.state, known.as_ref(), Timestamp::now());
    drop(known);
    let has_kept_facts = keys.is_some();
    let Target { options, recorded, .. } = target;
    let summary = epoch::restore(&options, opened, keys)?;

    let masters = vec![options.advertise_api.clone()];
    let installation = Installation {
        format: state::DATA_FORMAT,
        cluster_id: summary.cluster_id.clone(),
        epoch: summary.epoch,
        name: options.name,
        master: Some(InstalledMasterConfig {
            member_id: summary.member_id,
            advertise_api: options.advertise_api,
            advertise_peer: options.advertise_peer,
        }),
        node: options.node.zip(summary.node_uid.clone()).map(|(name, uid)| InstalledNodeConfig { name, uid, masters }),
        settings: recorded,
    };
    installation.save(data_dir)?;
    match draft {
        Some(draft) => draft.commit(),
        None => cleanup::remove(&marker)?,
    }
    Ok(Restored { installation, summary, has_kept_facts, aside, undo_file, warnings })
}

/// Returns the cluster's last state and its keys, from the database in `dir` unless the `earlier` state is later.
fn read_last(
    dir: &Path,
    current: &Installation,
    known_epoch: u64,
    earlier: Option<KnownState>,
    warnings: &mut Vec<Error>,
) -> Option<(KnownState, MasterKeys)> {
    current.master.as_ref()?;
    let keys = MasterKeys::read(dir).context("cannot read this master's keys");
    let keys = keys.map_err(|error| warnings.push(error)).ok()?;
    let stored = observe::stored_state(dir, current, known_epoch).map_err(|error| warnings.push(error));

    let states = earlier.into_iter().chain(stored.ok().flatten());
    let later = |one: KnownState, other: KnownState| {
        let is_latest = one.is_latest || other.is_latest;
        let last = std::cmp::max_by_key(one, other, |known| (known.epoch, known.state.revision()));
        KnownState { is_latest, ..last }
    };
    Some((states.reduce(later)?, keys))
}

/// Makes this machine's stopped master the only member of a new epoch, with the data in `member`. The caller holds the
/// lock of the data directory. Blocks.
///
/// # Errors
/// Fails on a disk error; running the recovery again completes it.
pub fn recover(
    facts: &Facts,
    member: StoppedMember,
    lifetimes: &pki::CertificateLifetimes,
) -> Result<ClusterRecoverySummary> {
    let (current, role) = facts.master().ok_or(Refusal::NoSurvivor)?;
    let own = epoch::RaftMember {
        id: role.member_id,
        name: current.name.clone(),
        peer_address: role.advertise_peer.clone(),
        api_address: role.advertise_api.clone(),
    };
    let recovered = epoch::recover(&facts.data_dir, current.epoch, own, member, &current.cluster_id, lifetimes);
    let summary = recovered.context("the recovery did not complete; run this again")?;
    Installation { epoch: summary.epoch, ..current.clone() }.save(&facts.data_dir)?;
    epoch::complete_recovery(&facts.data_dir)?;
    Ok(summary)
}

/// A join of this machine's master as a new member.
pub struct Rejoin {
    current: Installation,
    join: master::ClusterJoinOptions,
    master: master::MasterJoinOptions,
}

impl Rejoin {
    /// Prepares the join of the master at `address`, under this master's name and addresses.
    ///
    /// # Errors
    /// Fails if this machine is no master, or its nonce cannot be stored.
    pub fn new(facts: &Facts, address: String, token: String, replaces: Option<String>) -> Result<Self> {
        let data_dir = &facts.data_dir;
        let (current, role) = facts.master().ok_or_else(|| Refusal::OnlyNode(data_dir.clone()))?;
        let master = master::MasterJoinOptions {
            name: current.name.clone(),
            advertise_api: role.advertise_api.clone(),
            advertise_peer: role.advertise_peer.clone(),
            kubeconfig: data_dir.join(ADMIN_KUBECONFIG),
        };
        let join = master::ClusterJoinOptions {
            data_dir: data_dir.clone(),
            address,
            token,
            master: None,
            node: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            nonce: installation::load_or_create_nonce(data_dir)?,
            replaces,
            epoch: facts.known_epoch,
        };
        Ok(Self { current: current.clone(), join, master })
    }

    /// Joins under another name, and at other API and peer addresses, where they are given.
    pub fn with_identity(mut self, name: Option<String>, addresses: Option<(String, String)>) -> Self {
        self.master.name = name.unwrap_or(self.master.name);
        if let Some((api, peer)) = addresses {
            self.master.advertise_api = api;
            self.master.advertise_peer = peer;
        }
        self
    }

    fn options(&self) -> master::ClusterJoinOptions {
        master::ClusterJoinOptions { master: Some(self.master.clone()), ..self.join.clone() }
    }

    /// Checks that the token works and is of this cluster, because a join overwrites the keys, without which the
    /// previous database cannot be read.
    ///
    /// # Errors
    /// Fails if it is not. Nothing is changed.
    pub fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let cluster_id = master::probe(&self.options(), pb::JoinRequest::default()).await?.cluster_id;
            if !cluster_id.is_empty() && cluster_id != self.current.cluster_id {
                return Err(Refusal::MasterOfOtherCluster { address: self.join.address.clone(), cluster_id }.into());
            }
            Ok(())
        })
    }

    /// Registers the new member, while this machine's master is stopped.
    ///
    /// # Errors
    /// Fails if the masters cannot reach each other or reject the join. The database is unchanged.
    pub fn register<'a>(&'a self, settings: &'a ResolvedSettings) -> BoxFuture<'a, Result<master::ClusterJoinResult>> {
        Box::pin(async move {
            let options = self.options();
            let listen = advertise::listen_addresses(settings, &self.master.advertise_api);
            master::check_peer_ports(&options, &listen.peer.to_string()).await?;
            Ok(master::join(&options).await?)
        })
    }

    /// Moves the database aside, and records the new member with the settings that the operator has `given`.
    ///
    /// # Errors
    /// Fails on a disk error; the whole rejoin can be repeated.
    pub fn finish(
        self,
        joined: master::ClusterJoinResult,
        given: BTreeMap<String, String>,
    ) -> BoxFuture<'static, Result<(Installation, Option<Aside>)>> {
        Box::pin(blocking(move || {
            let Self { current, join, master } = self;
            let data_dir = &join.data_dir;
            let member_id =
                joined.member_id.ok_or("it has no member id").context("the masters' response is invalid")?;
            let previous_keys = pki::PkiDir::new(&aside::path(data_dir, &current));
            if current.node.is_some() && previous_keys.path().exists() {
                // An interrupted restore has moved the node's certificate aside.
                let credential = previous_keys.credential(pki::files::NODE).map_err(master::Error::from)?;
                pki::PkiDir::new(data_dir)
                    .write_credential(pki::files::NODE, &credential)
                    .map_err(master::Error::from)?;
            }
            let aside = aside::move_aside(data_dir, &current, &DATABASE_ENTRIES)?;
            master::settings::cache::save(data_dir, &joined.settings)?;

            let master::MasterJoinOptions { name, advertise_api, advertise_peer, .. } = master;
            let settings = current.settings.clone().into_iter().chain(given).collect();
            let installation = Installation {
                cluster_id: joined.cluster_id,
                epoch: joined.epoch,
                name,
                master: Some(InstalledMasterConfig { member_id, advertise_api, advertise_peer }),
                settings: prepare::settings_to_record(settings, joined.settings),
                ..current
            };
            installation.save(data_dir)?;
            cleanup::remove(&data_dir.join(cleanup::RESTORE_MARKER))?;
            if epoch::is_recovery_interrupted(data_dir) {
                epoch::complete_recovery(data_dir)?;
            }
            cleanup::remove(&data_dir.join(installation::JOIN_NONCE_FILE))?;
            Ok((installation, aside))
        }))
    }
}
