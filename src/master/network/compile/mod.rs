//! Incrementally compiles the cluster state into the items of the network feed. This module does no I/O.
//!
//! Every object is compiled within its own limit and its namespace's budget (`docs/reference/networking.md`).
//!
//! **Invariant:** incremental updates produce the same items and results as a full compilation.

mod challenges;
mod gateway_api;
mod model;
mod references;
mod routes;
pub(super) mod secrets;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::Settings;
use control::context::SecretEncryptor;
use control::failover::health::Verdict;
use control::network::dns_records::{self, DnsRecords};
use control::network::gateway::cache::Cache;
use control::network::hosts::HostClaims;
use control::network::{SYSTEM_NAMESPACE, gateway};
use control::object::header::PodHeader;
use control::object::{quarantine, query, record, reserved};
use rpc::pb;
use rpc::pb::feed_item::Item;
use state::resource::{
    CONFIG_MAPS, CRDS, ENDPOINT_SLICES, INGRESS_CLASSES, INGRESSES, NAMESPACES, NETWORK_POLICIES, NODES, PODS, SECRETS,
    SERVICES,
};
use state::{ChangeEvent, Key, Record, Resource, Revision, State};

use super::budget::{self, FeedBudget, FeedCost, ITEM_OVERHEAD_BYTES};
use super::policies::{MAX_POD_GROUPS, NetworkPolicyIndex};
use super::results::FeedResults;
use super::snapshot::FeedSnapshot;
use super::{election_keys, items};
use crate::leader::catch_panic;
use crate::storage::acme;
use references::References;

/// Maximum number of pending Warning Events per namespace. Further ones are dropped.
const MAX_NAMESPACE_WARNINGS: usize = 16;

const SOURCES: &[Resource<'static>] = &[
    NODES,
    SERVICES,
    ENDPOINT_SLICES,
    NETWORK_POLICIES,
    INGRESSES,
    gateway::CLASSES,
    gateway::GATEWAYS,
    gateway::HTTP_ROUTES,
    gateway::GRPC_ROUTES,
    gateway::TLS_ROUTES,
    gateway::TLS_POLICIES,
];

/// A Warning Event about an object that the network feed does not serve as written.
#[derive(Debug)]
pub struct FeedWarning {
    /// The object that the Event is about.
    pub key: Key,
    /// The Event's machine-readable `reason`.
    pub reason: &'static str,
    /// The Event's human-readable `message`.
    pub message: String,
}

/// Compiles Nodes, Services, EndpointSlices, NetworkPolicies, Ingresses and Gateway API into network feed items, and
/// updates them incrementally.
#[derive(Default)]
pub struct FeedCompiler {
    /// The current items of the network feed.
    pub items: FeedSnapshot,
    /// What the other tasks of this master read.
    pub results: FeedResults,
    /// The store revision that the items reflect.
    pub revision: Revision,
    /// Warnings that the caller has not taken yet, by namespace.
    pub warnings: BTreeMap<String, Vec<FeedWarning>>,
    settings: Arc<Settings>,
    encryptor: Option<Arc<dyn SecretEncryptor>>,
    /// The key in the cluster's item.
    election_key: String,
    budget: FeedBudget,
    /// The estimated costs of routes. Only those that fit are translated, which limits the work for one event.
    estimates: FeedBudget,
    /// What the translations of the current update share. It is empty between updates.
    cache: Cache,
    policies: NetworkPolicyIndex,
    hosts: HostClaims,
    challenges: challenges::Challenges,
    services: BTreeMap<Key, services::BaseCost>,
    /// The Service and the family of each EndpointSlice, and its number of endpoints.
    slices: BTreeMap<Key, (services::EndpointGroup, usize)>,
    /// The number of endpoints of each Service and family that has some.
    endpoints: BTreeMap<services::EndpointGroup, usize>,
    /// The Ingresses, Gateways and routes within their budgets.
    served: BTreeMap<Key, routes::Served>,
    /// The objects that each translation has read. A key without a name stands for its whole resource and namespace.
    dependencies: References<Key>,
    /// The Secrets that the nodes need for each served object.
    secrets: References<Key>,
    secret_checks: secrets::SecretChecks,
    /// The listeners of each route, as Gateway and name.
    attachments: References<(Key, String)>,
    /// The Services of each route, paired with each of its Gateways.
    backends: References<(Key, Key)>,
    /// The objects whose items the current update has yet to set.
    unpublished: BTreeSet<Key>,
    /// The objects whose statuses the current update has yet to complete.
    outdated_statuses: BTreeSet<Key>,
}

fn item_key(kind: &str, key: &Key) -> String {
    format!("{kind}/{}/{}", key.namespace, key.name)
}

fn byte_charge(current: &Record, bytes: usize) -> FeedCost {
    FeedCost { created: current.created, cost: bytes + ITEM_OVERHEAD_BYTES }
}

/// Returns a pod's IP addresses, separated by commas. The result is empty for a terminated or host-network pod.
fn addresses(pod: &Record) -> &str {
    match PodHeader::new(pod).pod_ips() {
        _ if PodHeader::new(pod).is_finished() || PodHeader::new(pod).uses_host_network() => "",
        "" => PodHeader::new(pod).pod_ip(),
        all => all,
    }
}

/// Returns whether a store event can change what the translations of other objects read.
fn affects_dependents(event: &ChangeEvent) -> bool {
    match Resource::of(&event.key) {
        NAMESPACES => query::changes(event, |namespace| &namespace.header.labels),
        Resource { group: gateway::GROUP, .. } => query::changes(event, |object| object.header.generation),
        SERVICES | SECRETS | CONFIG_MAPS | NETWORK_POLICIES | CRDS => true,
        _ => false,
    }
}

/// Returns whether the object of a store event must be compiled again.
fn depends_on(event: &ChangeEvent) -> bool {
    match Resource::of(&event.key) {
        PODS => {
            event.old.iter().chain(&event.new).any(|pod| !addresses(pod).is_empty())
                && query::changes(event, |pod| (addresses(pod), &pod.header.labels))
        }
        NAMESPACES => query::changes(event, |namespace| &namespace.header.labels),
        CONFIG_MAPS => dns_records::is_source(&event.key.namespace, &event.key.name),
        SECRETS | INGRESS_CLASSES => true,
        other => SOURCES.contains(&other),
    }
}

impl FeedCompiler {
    /// Compiles the whole network feed from the given state.
    pub fn new(state: &State, settings: Arc<Settings>, encryptor: Option<Arc<dyn SecretEncryptor>>) -> Self {
        let mut compiler = Self { revision: state.revision(), settings, encryptor, ..Self::default() };
        compiler.compile(state, &reserved::DNS_RECORDS.key());
        for namespace in acme::ledger_namespaces(state) {
            compiler.compile(state, &acme::ledger_key(namespace));
        }
        for kind in gateway::RouteKind::ALL {
            for (key, _) in state.list(kind.resource(), None) {
                compiler.estimate_route(state, key);
            }
        }
        compiler.estimates.reevaluate();
        for &source in SOURCES {
            compiler.compile_all(state, source, None);
        }
        compiler.resolve_dependencies(state);
        compiler
    }

    /// Applies the store events since the last compiled revision, or recompiles everything if they have been compacted.
    pub fn update(&mut self, state: &State) {
        let Ok(events) = state.events_after(self.revision) else {
            *self = Self::new(state, self.settings.clone(), self.encryptor.clone());
            return;
        };

        let mut changed = BTreeSet::<&Key>::new();
        let mut dependencies = BTreeSet::new();
        for event in events {
            changed.extend(depends_on(event).then_some(&event.key));
            dependencies.extend(affects_dependents(event).then_some(&event.key));
        }
        let dependents = BTreeSet::from_iter(dependencies.into_iter().flat_map(|key| self.dependents_of(key)).cloned());
        for &key in &changed {
            self.estimate_route(state, key);
        }
        let reversed = self.estimates.reevaluate();
        changed.extend(&reversed);
        changed.extend(&dependents);

        for key in changed {
            self.compile(state, key);
        }
        self.resolve_dependencies(state);
        self.revision = state.revision();
    }

    /// Returns whether the items reflect these settings.
    pub fn has_settings(&self, settings: &Settings) -> bool {
        self.settings.network == settings.network
            && self.settings.cluster_cidr == settings.cluster_cidr
            && self.settings.service_cidr == settings.service_cidr
            && self.election_key == election_keys::for_services(self.encryptor.as_deref())
    }

    /// Compiles the items that depend on the settings again, if those have changed. `state` is that of the last update.
    pub fn set_settings(&mut self, state: &State, settings: Arc<Settings>) {
        if self.settings.service_cidr != settings.service_cidr {
            *self = Self::new(state, settings, self.encryptor.clone());
        } else if !self.has_settings(&settings) {
            self.settings = settings;
            self.compile(state, &reserved::DNS_RECORDS.key());
        }
    }

    /// Returns whether [`Self::update`] has more to do than to advance the revision. It parses nothing.
    pub fn is_outdated(&self, state: &State) -> bool {
        let Ok(mut events) = state.events_after(self.revision) else { return true };
        events.any(|event| {
            depends_on(event) || (affects_dependents(event) && self.dependents_of(&event.key).next().is_some())
        })
    }

    /// Returns the objects that must be translated again after a change of the object `key`.
    fn dependents_of<'a>(&'a self, key: &Key) -> impl Iterator<Item = &'a Key> + use<'a> {
        let all = Resource::of(key).key(&key.namespace, "");
        self.dependencies.users(key).chain(self.dependencies.users(&all))
    }

    /// Resolves everything that depends on several objects: budgets, ownership of hosts and pod groups.
    fn resolve_dependencies(&mut self, state: &State) {
        // Admitting or rejecting an Ingress or a Gateway changes the cost of Secrets, hence the second round.
        for _ in 0..2 {
            for key in self.budget.reevaluate() {
                self.compile(state, &key);
            }
        }
        self.publish(state);
        let changes = self.policies.apply_budgets(state);
        for (key, item) in changes.items {
            self.items.set(&item_key("policy", &key), item.map(Item::Policy));
        }
        for (key, message) in changes.warnings {
            self.warn(&key, "PolicyTooLarge", message);
        }
        for pod in &changes.pods {
            self.compile(state, pod);
        }
        self.cache = Cache::default();
    }

    fn warn(&mut self, key: &Key, reason: &'static str, message: String) {
        let warnings = self.warnings.entry(key.namespace.clone()).or_default();
        if warnings.len() < MAX_NAMESPACE_WARNINGS {
            warnings.push(FeedWarning { key: key.clone(), reason, message });
        }
    }

    /// Charges an object to its namespace. Returns whether it is admitted.
    fn admit(&mut self, key: &Key, charge: Option<FeedCost>) -> bool {
        let is_admitted = self.budget.charge(key, charge);
        if !is_admitted {
            self.warn(key, "NetworkLimitExceeded", budget::rejection_message(&key.resource));
        }
        is_admitted
    }

    fn compile_all(&mut self, state: &State, resource: Resource<'_>, namespace: Option<&str>) {
        for (key, _) in state.list(resource, namespace) {
            self.compile(state, key);
        }
    }

    /// Compiles one object. After a panic it counts as absent, except for a policy, which then allows nothing.
    /// So does a quarantined or damaged object, unless its header is enough to compile it.
    fn compile(&mut self, state: &State, key: &Key) {
        let mut current = state.get(key).map(|current| &**current);
        if current.is_some_and(quarantine::contains) && !matches!(key.resource.as_str(), "pods" | "networkpolicies") {
            current = None;
        }

        let _scope = current.map(|current| quarantine::suspect(current).enter());
        if catch_panic("network", key, || self.compile_version(state, key, current)).is_none() {
            if key.resource != "networkpolicies" {
                self.compile_version(state, key, None);
            }
            self.warn(key, "InternalError", "an internal error keeps it out of the nodes' network rules".to_owned());
        }
    }

    fn compile_version(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        match key.resource.as_str() {
            _ if key.group == gateway::GROUP => self.compile_gateway_api(state, key, current),
            "nodes" => {
                let node = current
                    .and_then(|node| Some(Item::Node(items::node(&record::parse(node).ok()?, Verdict::of(node)))));
                self.items.set(&format!("node/{}", key.name), node);
            }
            "configmaps" => self.compile_cluster(key, current),
            "services" => self.compile_service(state, key, current),
            "endpointslices" => self.compile_slice(key, current),
            "networkpolicies" => {
                self.policies.set(state, key, current);
                if current.is_none() {
                    self.items.set(&item_key("policy", key), None);
                }
            }
            "pods" => self.compile_pod(state, key, current),
            "ingresses" => self.compile_ingress(state, key, current),
            "secrets" => {
                self.compile_challenges(key, current);
                self.compile_secret(key, current);
            }
            "ingressclasses" => self.compile_all(state, INGRESSES, None),
            "namespaces" => {
                if key.name == SYSTEM_NAMESPACE {
                    self.compile_all(state, NETWORK_POLICIES, None);
                }
                self.compile_all(state, PODS, Some(&key.name));
            }
            _ => {}
        }
    }

    /// Compiles the cluster's item from the settings, and from the ConfigMap of DNS records if that exists.
    fn compile_cluster(&mut self, key: &Key, current: Option<&Record>) {
        let config_map = current.and_then(|current| record::parse(current).ok());
        let records = config_map.as_ref().map(DnsRecords::parse).unwrap_or_default();
        if !records.errors.is_empty() {
            self.warn(key, "InvalidDNSRecords", objects::aggregate(&records.errors));
        }
        self.election_key = election_keys::for_services(self.encryptor.as_deref());
        let cluster = items::cluster(&self.settings, records, self.election_key.clone());
        self.items.set("cluster", Some(Item::Cluster(cluster)));
    }

    fn compile_pod(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        let current = current.filter(|pod| !addresses(pod).is_empty());
        let (groups, is_truncated) = self.policies.groups_of(state, key, current);
        if is_truncated {
            let message = format!(
                "the pod matches more than {MAX_POD_GROUPS} distinct peers and named ports of its namespace's \
                 policies; the others allow nothing"
            );
            self.warn(key, "PolicyTooLarge", message);
        }
        let peer = current
            .filter(|_| !groups.is_empty())
            .map(|pod| pb::PolicyPeer { addresses: addresses(pod).split(',').map(Into::into).collect(), groups });
        self.items.set(&item_key("pod", key), peer.map(Item::Pod));
    }
}
