//! Tells what users write from what controllers write, for whole objects and for fields.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use objects::meta;
use serde_json::Value;
use state::resource::{
    API_SERVICES, AUTOSCALERS, CERTIFICATE_REQUESTS, CLAIMS, CLUSTER_ROLES, CONFIG_MAPS, CRDS, CSI_CAPACITIES,
    CSI_NODES, DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES, ENDPOINTS, EVENTS, IP_ADDRESSES, LEASES, MUTATING_WEBHOOKS,
    NODES, PODS, SECRETS, SERVICE_ACCOUNTS, SERVICES, VALIDATING_WEBHOOKS, VOLUME_ATTACHMENTS, VOLUMES,
};
use state::{Key, Record, Resource, Revision, State};

use crate::controllers::core::api_service_registration::AUTOMANAGED;
use crate::object::header::{AutoscalerHeader, PodHeader};
use crate::object::{json, query, record, reserved};
use crate::recovery::locks::is_lock;
use crate::storage;

pub(super) const TOKEN_TYPE: &str = "kubernetes.io/service-account-token";

/// Returns whether a user has made an object. The claims and Secrets of a controller count, because it would make
/// empty claims and other passwords in their place.
pub(super) fn is_configuration(state: &State, key: &Key, stored: &Record) -> bool {
    let is_api = key.namespace == "default" && key.name == "kubernetes";
    let is_published = [reserved::EXTENSION_AUTHENTICATION, reserved::CLOUD_STATUS].map(|object| object.key());
    match Resource::of(key) {
        CLAIMS => controller(state, stored).is_none_or(|owner| Resource::of(owner) != PODS),
        SECRETS => {
            let kinds = [reserved::BOOTSTRAP_TOKENS, reserved::ACME_ORDERS, reserved::ACME_ACCOUNTS];
            kinds.iter().all(|prefix| prefix.id(key).is_none())
        }
        _ if query::controller_of(stored).is_some() => false,
        EVENTS | LEASES | NODES | CSI_NODES | CSI_CAPACITIES | VOLUME_ATTACHMENTS => false,
        CERTIFICATE_REQUESTS | IP_ADDRESSES => false,
        SERVICES | ENDPOINT_SLICES => !is_api,
        ENDPOINTS => !is_api && !has_selector(state, key) && !is_lock(stored),
        CONFIG_MAPS => key.name != "kube-root-ca.crt" && !is_published.contains(key) && !is_lock(stored),
        API_SERVICES => stored.header.labels.get(AUTOMANAGED).is_none(),
        PODS => !PodHeader::new(stored).is_mirror(),
        VOLUMES => record::parse_or_skip(stored).is_some_and(|volume| !is_provisioned(&volume)),
        _ => true,
    }
}

pub(super) fn controller<'a>(state: &'a State, stored: &Record) -> Option<&'a Key> {
    state.by_uid(query::controller_of(stored)?)
}

pub(super) fn is_provisioned(volume: &Value) -> bool {
    !meta::annotation(volume, storage::PROVISIONED_BY).is_empty()
}

/// Returns whether a controller renews the certificate in a Secret.
pub(super) fn is_issued(secret: &Value) -> bool {
    let marks = ["hactl.io/acme-digest", "cert-manager.io/certificate-name"];
    marks.iter().any(|mark| !meta::annotation(secret, mark).is_empty())
}

fn has_selector(state: &State, endpoints: &Key) -> bool {
    let service = state.get(&SERVICES.key(&endpoints.namespace, &endpoints.name));
    service.and_then(|one| record::parse_or_skip(one)).is_some_and(|one| !meta::is_empty(&one["spec"]["selector"]))
}

/// Gives `object` the fields of `current` that controllers write. If that is null, they are removed.
pub(super) fn copy_controlled(state: &State, key: &Key, object: &mut Value, current: &Value) {
    let is_token = object["type"] == TOKEN_TYPE;
    let paths: &[&[&str]] = match Resource::of(key) {
        DEPLOYMENTS => &[&["metadata", "annotations", "deployment.kubernetes.io/revision"]],
        DAEMON_SETS => &[&["metadata", "annotations", "deprecated.daemonset.template.generation"]],
        SERVICE_ACCOUNTS => &[&["secrets"]],
        SECRETS if is_token => &[&["data"], &["metadata", "annotations", "kubernetes.io/service-account.uid"]],
        CLUSTER_ROLES if !object["aggregationRule"].is_null() => &[&["rules"]],
        _ => &[],
    };
    for path in paths {
        meta::copy(object, current, path);
    }
    if current.is_null() {
        return;
    }

    let mut autoscalers = state.list(AUTOSCALERS, Some(&key.namespace));
    let target = Some((json::text(current, "kind"), key.name.as_str()));
    if autoscalers.any(|(_, autoscaler)| AutoscalerHeader::new(autoscaler).target() == target) {
        json::copy(object, current, "spec.replicas");
    }
    copy_ca_bundles(key, object, current);
}

/// A webhook's server has renewed its certificate since, and an injector its CA.
fn copy_ca_bundles(key: &Key, object: &mut Value, current: &Value) {
    let copy = |to: &mut Value, from: &Value, config: &str| {
        let bundle = format!("{config}.caBundle");
        if !json::at(to, config).is_null() && !json::at(from, &bundle).is_null() {
            json::copy(to, from, &bundle);
        }
    };
    match Resource::of(key) {
        CRDS => copy(object, current, "spec.conversion.webhook.clientConfig"),
        MUTATING_WEBHOOKS | VALIDATING_WEBHOOKS => {
            for webhook in json::items_mut(object, "webhooks") {
                if let Some(same) = json::items(current, "webhooks").iter().find(|one| one["name"] == webhook["name"]) {
                    copy(webhook, same, "clientConfig");
                }
            }
        }
        _ => {}
    }
}

/// Returns an object without its status and what the API server adds.
pub(super) fn manifest(mut object: Value) -> Value {
    json::remove(&mut object, "status");
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        let kept = ["name", "namespace", "labels", "annotations", "ownerReferences", "finalizers"];
        metadata.retain(|field, value| kept.contains(&field.as_str()) && !meta::is_empty(value));
    }
    object
}

/// Computes a number that changes when users change the cluster's configuration. It parses each version of an object
/// only once.
#[derive(Default)]
pub struct Fingerprinter {
    /// The hash of each object without a controller, by its revision.
    hashes: BTreeMap<Revision, u64>,
}

impl Fingerprinter {
    /// Returns the fingerprint of a state. Another build may compute another. Its cost grows with the cluster.
    pub fn fingerprint(&mut self, state: &State) -> u64 {
        let is_candidate = |key: &Key, stored: &Record| match Resource::of(key) {
            EVENTS | LEASES | NODES => false,
            resource => resource == CLAIMS || query::controller_of(stored).is_none(),
        };
        let candidates = query::all_objects(state).filter(|(key, stored)| is_candidate(key, stored));
        let hashes = candidates.map(|(key, stored)| {
            let known = self.hashes.get(&stored.revision).copied();
            (stored.revision, known.unwrap_or_else(|| hash(state, key, stored)))
        });
        self.hashes = hashes.collect();
        self.hashes.values().fold(0, |sum, hash| sum.wrapping_add(*hash))
    }
}

fn hash(state: &State, key: &Key, stored: &Record) -> u64 {
    if !is_configuration(state, key, stored) {
        return 0;
    }
    let mut object = manifest(record::parse_or_skip(stored).unwrap_or_default());
    let empty = serde_json::json!({"kind": object["kind"]});
    copy_controlled(state, key, &mut object, &empty);

    let mut hasher = DefaultHasher::new();
    (&stored.header.uid, meta::canonical(manifest(object))).hash(&mut hasher);
    hasher.finish()
}
