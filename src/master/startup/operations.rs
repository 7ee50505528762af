//! Builds the components that observe and administer the cluster: status, upgrades, rotations and snapshots.

use std::sync::Arc;

use base::health::Registry;
use tokio::runtime::Handle;

use super::identity::Identity;
use super::services::{Extensions, Services};
use super::store::Store;
use crate::check::Check;
use crate::config::Config;
use crate::machines::Machines;
use crate::operations::backup::capture::Capturer;
use crate::operations::rolling::LiveCluster;
use crate::operations::rotation::Rotations;
use crate::operations::rotation::ca_rotation::Authorities;
use crate::operations::rotation::encryption_keys::EncryptionKeys;
use crate::pki::rotation_state::KeyRotationLock;
use crate::pki::token_signing::SigningKeys;
use crate::server::health::HealthChecks;
use crate::sessions::SessionManager;
use crate::status::Reporter;
use crate::status::cluster_api::{LocalView, MasterClusterApi};
use crate::status::diagnosis::DiagnosisCache;

/// The components that both a request handler and a background task use.
pub struct Operations {
    pub reporter: Arc<Reporter>,
    pub checks: HealthChecks,
    pub cluster_api: Arc<MasterClusterApi>,
    pub machines: Machines,
    pub rolling_target: Arc<LiveCluster>,
    pub rotations: Rotations,
    pub capturer: Capturer,
}

impl Operations {
    /// Builds the components. It starts no task.
    pub fn new(
        config: &Arc<Config>,
        identity: &Identity,
        store: &Store,
        services: &Services,
        extensions: &Extensions,
        health: &Registry<Check>,
    ) -> Self {
        let Identity { trust, keys, .. } = identity;
        let Store { consensus, replica, members, .. } = store;

        let reporter = Arc::new(Reporter {
            config: config.clone(),
            incarnation: identity.incarnation,
            consensus: consensus.clone(),
            replica: replica.clone(),
            members: members.clone(),
            sessions: services.sessions.clone(),
            trust: trust.clone(),
            keys: keys.clone(),
            webhooks: services.webhooks.clone(),
            diagnosis: DiagnosisCache::new(
                replica.clone(),
                services.usages.clone(),
                services.feed.clone(),
                keys.clone(),
            ),
            write_probe: Default::default(),
            redundancy: Default::default(),
            first_seen: Default::default(),
            problem_series: Default::default(),
            oidc: extensions.oidc.clone(),
            health: health.clone(),
        });
        let checks = HealthChecks {
            config: config.clone(),
            consensus: consensus.clone(),
            replica: replica.clone(),
            peers: store.peers.clone(),
            shedding: Arc::default(),
        };
        let local = LocalView {
            config: config.clone(),
            consensus: consensus.clone(),
            replica: replica.clone(),
            members: members.clone(),
        };
        let cluster_api = MasterClusterApi::new(
            local,
            reporter.clone(),
            services.settings.subscribe(),
            services.control.clone(),
            services.usages.clone(),
        );

        let machines = Machines {
            config: config.clone(),
            replica: replica.clone(),
            members: members.clone(),
            sessions: services.sessions.clone(),
            runtime: Handle::current(),
        };
        let rolling_target = Arc::new(LiveCluster {
            config: config.clone(),
            consensus: consensus.clone(),
            replica: replica.clone(),
            members: members.clone(),
            reporter: reporter.clone(),
            machines: machines.clone(),
        });

        let rotations = rotations(config, identity, store, &services.sessions, &reporter);
        let capturer =
            Capturer { config: config.clone(), replica: replica.clone(), trust: trust.clone(), keys: keys.clone() };
        Self { reporter, checks, cluster_api, machines, rolling_target, rotations, capturer }
    }
}

fn rotations(
    config: &Arc<Config>,
    identity: &Identity,
    store: &Store,
    sessions: &SessionManager,
    reporter: &Arc<Reporter>,
) -> Rotations {
    let rotation_lock = KeyRotationLock::default();
    let authorities = Authorities {
        config: config.clone(),
        replica: store.replica.clone(),
        members: store.members.clone(),
        reporter: reporter.clone(),
        sessions: sessions.clone(),
        trust: identity.trust.clone(),
        rotation_lock: rotation_lock.clone(),
    };

    let signing_keys = SigningKeys { replica: store.replica.clone(), keys: identity.keys.clone() };
    let encryption_keys = EncryptionKeys {
        config: config.clone(),
        replica: store.replica.clone(),
        members: store.members.clone(),
        keys: identity.keys.clone(),
        signing_keys: signing_keys.clone(),
        rotation_lock: rotation_lock.clone(),
    };

    Rotations {
        replica: store.replica.clone(),
        members: store.members.clone(),
        rotation_lock,
        authorities,
        encryption_keys,
        signing_keys,
        runtime: Handle::current(),
    }
}
