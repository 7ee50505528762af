//! The name, addresses and settings that this machine has after a restore.

use std::collections::BTreeMap;

use master::membership::epoch::SnapshotRestoreOptions;
use master::snapshot::DecryptedSnapshot;

use super::decide::Facts;
use crate::error::Result;
use crate::installation::ADMIN_KUBECONFIG;
use crate::settings::{ResolvedSettings, SettingFlags};
use crate::{advertise, config, prepare};

/// What the operator has chosen.
pub struct Request<'a> {
    /// The name of the master, and of a new node.
    pub name: String,
    /// The address at which others reach this machine, unless it stays or is that of the default route.
    pub advertise: Option<&'a str>,
    /// Whether the machine becomes a node. One that is stays one.
    pub is_node: bool,
    /// Whether the original cluster lives on.
    pub is_rehearsal: bool,
    /// Whether all that the cluster knows now is ignored.
    pub is_snapshot_only: bool,
    /// Settings that replace those of the machine and of the snapshot.
    pub flags: &'a SettingFlags,
}

/// The machine after the restore.
pub struct Target {
    /// The settings in effect.
    pub settings: ResolvedSettings,
    pub(super) options: SnapshotRestoreOptions,
    /// The settings for `hactl.json`.
    pub(super) recorded: BTreeMap<String, String>,
}

impl Target {
    /// Resolves the request. It changes nothing.
    ///
    /// # Errors
    /// Fails if a setting or an address is invalid.
    pub fn resolve(facts: &Facts, opened: &DecryptedSnapshot, request: Request<'_>) -> Result<Self> {
        let data_dir = &facts.data_dir;
        let current = facts.installation.as_ref();
        let flags = request.flags;

        let mut given = current.map(|current| current.settings.clone()).unwrap_or_default();
        let machine = flags.resolve_in(data_dir, &given)?;
        let stored = master::settings::read(&opened.state);
        let cluster = flags.restored_cluster(&machine, stored, &opened.manifest.settings)?;
        let cluster_settings = cluster.texts().clone();
        let settings = machine.with_cluster(cluster)?;
        config::check_snapshot_dir(data_dir, &settings)?;
        given.extend(flags.given());

        let (advertise_api, advertise_peer) = match facts.master() {
            Some((_, role)) if request.advertise.is_none() => (role.advertise_api.clone(), role.advertise_peer.clone()),
            _ => advertise::advertised_addresses(request.advertise, None, &settings)?,
        };
        let node = current.and_then(|current| current.node.as_ref());
        let options = SnapshotRestoreOptions {
            data_dir: data_dir.clone(),
            kubeconfig: data_dir.join(ADMIN_KUBECONFIG),
            node: node.map(|node| node.name.clone()).or_else(|| request.is_node.then(|| request.name.clone())),
            node_uid: node.map(|node| node.uid.clone()),
            name: request.name,
            advertise_api,
            advertise_peer,
            api_names: config::api_names(),
            known_epoch: facts.answers.iter().map(|answer| answer.status.epoch).fold(facts.known_epoch, u64::max),
            settings: config::control_settings(&settings)?,
            cluster_settings,
            lifetimes: config::lifetimes(&settings),
            is_rehearsal: request.is_rehearsal,
            asks_nodes: !request.is_snapshot_only,
        };
        let recorded = prepare::settings_to_record(given, settings.immutable_values());
        Ok(Self { settings, options, recorded })
    }
}
