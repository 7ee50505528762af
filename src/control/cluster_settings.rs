//! Reads the ConfigMap with the cluster's settings, and derives the controllers' [`Settings`] from it.

use std::collections::BTreeMap;

use objects::registries::Registries;
use serde::Deserialize;
use serde_json::Value;
use settings::{ClusterSettings, setting};
use state::{Command, Key, SetQuotaOp, State, StoreTransactionOp, op};

use crate::auth::oidc::parse_authentication_config;
use crate::object::{budget, record, reserved};
use crate::{CloudSettings, ClusterNetworkSettings, Settings};

/// The annotation with the user who last changed the ConfigMap's data. Clients cannot set it.
pub const CHANGED_BY: &str = "hactl.io/last-changed-by";

/// Returns the key of the ConfigMap.
pub fn key() -> Key {
    reserved::SETTINGS.key()
}

/// The part of a ConfigMap that holds the settings. Admission reads it before validation, so a value may be no string.
#[derive(Default, Deserialize)]
struct ConfigMapView {
    data: BTreeMap<String, Value>,
}

/// Returns the `data` of the ConfigMap in JSON form: the text of each setting by name.
pub fn texts(object: &Value) -> BTreeMap<String, String> {
    let entries = ConfigMapView::deserialize(object).unwrap_or_default().data.into_iter();
    entries.map(|(name, text)| (name, text.as_str().unwrap_or_default().to_owned())).collect()
}

/// Returns the settings that `state` stores, for code that has no context. They are the defaults while the ConfigMap is
/// missing or unreadable.
pub(crate) fn stored(state: &State) -> Settings {
    let object = state.get(&key()).and_then(|stored| record::parse_or_skip(stored)).unwrap_or_default();
    Settings::default().with_cluster(&ClusterSettings::from_stored(&texts(&object)))
}

/// Validates the ConfigMap's data like [`ClusterSettings::parse`], and also the files that it holds.
///
/// # Errors
/// Fails with the first setting that must be corrected.
pub fn parse(texts: &BTreeMap<String, String>) -> Result<ClusterSettings, settings::Error> {
    let parsed = ClusterSettings::parse(texts)?;
    if let Some(Err(error)) = parsed.authentication_config.as_deref().map(parse_authentication_config) {
        let rule = format!("is not a valid AuthenticationConfiguration: {error}");
        return Err(settings::Error::Constraint { name: setting!(authentication_config).name, rule });
    }
    if let Some(Err(error)) = parsed.registries.as_deref().map(Registries::parse) {
        return Err(settings::Error::Constraint {
            name: setting!(registries).name,
            rule: format!("is invalid: {error}"),
        });
    }
    Ok(parsed)
}

/// Returns the command that makes the store enforce a quota of `bytes`; 0 means no limit.
pub fn set_quota(bytes: u64) -> Command {
    let set = StoreTransactionOp { kind: Some(op::OpKind::SetQuota(SetQuotaOp { bytes })) };
    Command { ops: vec![set], ..Command::default() }
}

/// Returns the command that must precede an admitted `write` if that raises `store-quota`, because a full store would
/// reject the write itself. If the write fails, the leader sets the quota back.
pub fn raise_quota(state: &State, write: &Command) -> Option<Command> {
    let put = budget::puts(write).find(|put| put.key.name == settings::NAME && put.key == key())?;
    let object: Value = record::typed(&record::from_put(put.clone(), state.revision()))?;
    let bytes = ClusterSettings::from_stored(&texts(&object)).store_quota?;
    let is_higher = state.quota() != 0 && (bytes == 0 || bytes > state.quota());
    is_higher.then(|| Command { preconditions: write.preconditions.clone(), ..set_quota(bytes) })
}

impl Settings {
    /// Returns a copy with the `cluster`'s settings. The fields that a master determines itself are kept.
    #[must_use]
    pub fn with_cluster(&self, cluster: &settings::Settings) -> Self {
        Self {
            node_monitor_grace_period: cluster.node_monitor_grace_period,
            auto_rebalance: cluster.auto_rebalance == "on",
            spare_images: cluster.spare_images == "on",
            pod_security_enforce: cluster.pod_security_enforce,
            event_ttl: cluster.event_ttl,
            builtin_storage_class: cluster.builtin_storage_class == "on",
            default_toleration_seconds: i64::try_from(cluster.pod_eviction_timeout.as_secs()).unwrap_or(i64::MAX),
            cluster_cidr: cluster.cluster_cidr,
            service_cidr: cluster.service_cluster_ip_range,
            eviction_nodes: cluster.node_eviction_limit,
            network: network(cluster),
            cloud: cloud(cluster),
            ..self.clone()
        }
    }
}

fn network(cluster: &settings::Settings) -> ClusterNetworkSettings {
    ClusterNetworkSettings {
        mode: cluster.pod_network.clone(),
        load_balancer_pool: cluster.load_balancer_pool.clone().unwrap_or_default(),
        external_ips: cluster.external_ips.clone().unwrap_or_default(),
        virtual_ip: cluster.virtual_ip,
        dns_forwarders: cluster.dns_forward.clone().unwrap_or_default(),
        trusted_proxies: cluster.ingress_trusted_proxies.clone().unwrap_or_default(),
        proxy_protocol: cluster.ingress_proxy_protocol == "on",
        access_log: cluster.ingress_access_log == "on",
        builtin_ingress_ports: cluster.builtin_ingress_ports == "on",
    }
}

/// Returns the settings of the cloud provider, or `None` if there is none.
pub fn cloud(cluster: &settings::Settings) -> Option<CloudSettings> {
    (cluster.cloud_provider != "none").then(|| CloudSettings {
        provider: cluster.cloud_provider.clone(),
        cluster: cluster.cloud_cluster.clone().unwrap_or_default(),
        region: cluster.cloud_region.clone().unwrap_or_default(),
        project: cluster.cloud_project.clone().unwrap_or_default(),
        endpoint: cluster.cloud_endpoint.clone().unwrap_or_default(),
    })
}
