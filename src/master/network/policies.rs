//! Applies the per-namespace budgets to NetworkPolicies, and computes the peer groups that each pod belongs to. This
//! module does no I/O.
//!
//! **Invariant:** a policy over budget still isolates its pods, and allows nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::object::record;
use prost::Message as _;
use rpc::pb;
use state::resource::{NETWORK_POLICIES, PODS};
use state::{Key, Record, Revision, State};

use super::budget::ITEM_OVERHEAD_BYTES;
use super::groups::{self, CompiledNetworkPolicy, NamedPorts, PeerGroup, PeerGroups, PolicyLimitError};
use crate::leader::catch_panic;

/// Maximum compiled size of all NetworkPolicies of one namespace, in bytes.
const MAX_NAMESPACE_BYTES: usize = 4 << 20;
/// Maximum number of distinct peers and named ports in the NetworkPolicies of one namespace.
const MAX_NAMESPACE_GROUPS: usize = 2048;
/// Maximum number of a namespace's peer groups that span namespaces, and so are matched against every pod of the
/// cluster.
const MAX_CLUSTER_WIDE_GROUPS: usize = 256;
/// Maximum number of peer groups of its own namespace that one pod can belong to.
pub const MAX_POD_GROUPS: usize = 256;
/// If more peer groups than this change at once, all pods are recompiled, which is cheaper than a search for each
/// group.
const MAX_SEARCHED_GROUPS: usize = 8;

#[derive(Clone, PartialEq)]
enum BudgetDecision {
    Admitted,
    /// The policy isolates its pods and allows nothing, for the given reason.
    DenyAll(PolicyLimitError),
    /// Not even the policy's selector fits the budget, so all pods of the namespace are isolated instead.
    Omitted,
}

struct TrackedNetworkPolicy {
    created: Revision,
    compiled: Result<CompiledNetworkPolicy, PolicyLimitError>,
    deny_all: pb::Policy,
    /// The budget decision for this policy, or `None` until the budgets are next applied.
    decision: Option<BudgetDecision>,
}

#[derive(Default)]
struct NamespaceNetworkPolicies {
    policies: BTreeMap<Key, TrackedNetworkPolicy>,
    /// The peer groups of the namespace's admitted policies.
    groups: PeerGroups,
}

/// The feed items, Events and affected pods that result from changed NetworkPolicies.
#[derive(Default)]
pub struct NetworkPolicyChanges {
    /// The changed policy items; `None` deletes one. A key without a name stands for the omitted policies of its
    /// namespace.
    pub items: Vec<(Key, Option<pb::Policy>)>,
    /// Messages of Warning Events about policies that exceed a limit.
    pub warnings: Vec<(Key, String)>,
    /// The pods whose groups may have changed.
    pub pods: BTreeSet<Key>,
}

/// The compiled NetworkPolicies of the cluster and an index of their peer groups.
#[derive(Default)]
pub struct NetworkPolicyIndex {
    namespaces: BTreeMap<String, NamespaceNetworkPolicies>,
    changed: BTreeSet<String>,
    /// All peer groups in use, keyed by their namespace (empty for cluster-wide groups) and ID, with the number of
    /// namespaces that use each.
    groups: BTreeMap<(String, u64), (Arc<PeerGroup>, usize)>,
    /// Cache of the pods' named ports, so that a policy change does not parse any pod again.
    ports: BTreeMap<Key, (Revision, NamedPorts)>,
}

/// The part of a namespace's budget that older policies have used.
#[derive(Default)]
struct BudgetUsage {
    bytes: usize,
    groups: PeerGroups,
    cluster_wide: usize,
}

impl BudgetUsage {
    fn admit(&mut self, policy: &CompiledNetworkPolicy) -> Result<(), PolicyLimitError> {
        let exceeds = |limit, unit| Err(PolicyLimitError::Namespace { limit, unit });
        let bytes = self.bytes + policy.bytes + ITEM_OVERHEAD_BYTES;
        if bytes > MAX_NAMESPACE_BYTES {
            return exceeds(MAX_NAMESPACE_BYTES, "bytes");
        }
        let new = Vec::from_iter(policy.groups.iter().filter(|(id, _)| !self.groups.contains_key(*id)));
        let cluster_wide = self.cluster_wide + new.iter().filter(|(_, group)| group.namespace.is_empty()).count();
        if self.groups.len() + new.len() > MAX_NAMESPACE_GROUPS {
            return exceeds(MAX_NAMESPACE_GROUPS, "distinct peers and named ports");
        }
        if cluster_wide > MAX_CLUSTER_WIDE_GROUPS {
            return exceeds(MAX_CLUSTER_WIDE_GROUPS, "distinct peers with a namespaceSelector and named egress ports");
        }
        self.groups.extend(new.into_iter().map(|(id, group)| (*id, group.clone())));
        (self.bytes, self.cluster_wide) = (bytes, cluster_wide);
        Ok(())
    }

    fn decide(&mut self, entry: &TrackedNetworkPolicy) -> BudgetDecision {
        let admitted = entry.compiled.as_ref().map_err(|error| *error).and_then(|policy| self.admit(policy));
        let Err(reason) = admitted else { return BudgetDecision::Admitted };
        let bytes = self.bytes + entry.deny_all.encoded_len() + ITEM_OVERHEAD_BYTES;
        if bytes > MAX_NAMESPACE_BYTES {
            return BudgetDecision::Omitted;
        }
        self.bytes = bytes;
        BudgetDecision::DenyAll(reason)
    }
}

impl NamespaceNetworkPolicies {
    /// Re-evaluates all policies of the namespace against its budget, and returns the groups that were in use before.
    fn apply_budget(&mut self, name: &str, changes: &mut NetworkPolicyChanges) -> PeerGroups {
        let mut usage = BudgetUsage::default();
        let mut substitute = None::<pb::Policy>;
        let mut entries = Vec::from_iter(&mut self.policies);
        entries.sort_by_key(|(_, entry)| entry.created);
        for (key, entry) in entries {
            let decision = usage.decide(entry);
            if decision == BudgetDecision::Omitted {
                let all = substitute.get_or_insert_default();
                all.ingress = all.ingress.take().or_else(|| entry.deny_all.ingress.clone());
                all.egress = all.egress.take().or_else(|| entry.deny_all.egress.clone());
            }
            if entry.decision.as_ref() == Some(&decision) {
                continue;
            }
            let (item, warning) = match &decision {
                BudgetDecision::Admitted => (entry.compiled.as_ref().ok().map(|policy| policy.item.clone()), None),
                BudgetDecision::DenyAll(reason) => {
                    let warning = format!("the policy isolates its pods and allows nothing, because {reason}");
                    (Some(entry.deny_all.clone()), Some(warning))
                }
                BudgetDecision::Omitted => {
                    let warning = format!(
                        "the policy isolates all pods of its namespace and allows nothing, because the policies there \
                         exceed {MAX_NAMESPACE_BYTES} bytes"
                    );
                    (None, Some(warning))
                }
            };
            changes.items.push((key.clone(), item));
            changes.warnings.extend(warning.map(|message| (key.clone(), message)));
            entry.decision = Some(decision);
        }
        changes.items.push((NETWORK_POLICIES.key(name, ""), substitute));
        std::mem::replace(&mut self.groups, usage.groups)
    }
}

impl NetworkPolicyIndex {
    /// Replaces or removes a NetworkPolicy. The next `apply_budgets` returns the item of a policy that exists.
    pub fn set(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        self.changed.insert(key.namespace.clone());
        let policies = &mut self.namespaces.entry(key.namespace.clone()).or_default().policies;
        let Some(current) = current else {
            policies.remove(key);
            return;
        };
        // A policy that cannot be read may select any pod of its namespace, so it isolates them all.
        let policy = record::typed(current).unwrap_or_else(|| {
            let spec = serde_json::json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
            serde_json::json!({"metadata": {"namespace": key.namespace}, "spec": spec})
        });
        let compiled = catch_panic("network", key, || groups::compile_policy(state, &policy));
        let compiled = compiled.unwrap_or(Err(PolicyLimitError::Panicked));
        let entry = TrackedNetworkPolicy {
            created: current.created,
            compiled,
            deny_all: groups::deny_all(&policy),
            decision: None,
        };
        policies.insert(key.clone(), entry);
    }

    /// Applies the budget to each namespace in which a policy has changed.
    pub fn apply_budgets(&mut self, state: &State) -> NetworkPolicyChanges {
        let mut changes = NetworkPolicyChanges::default();
        // The groups that were added or removed, by their namespace.
        let mut toggled = BTreeMap::<String, Vec<Arc<PeerGroup>>>::new();
        for name in std::mem::take(&mut self.changed) {
            let Some(namespace) = self.namespaces.get_mut(&name) else { continue };
            let before = namespace.apply_budget(&name, &mut changes);
            for (id, group) in namespace.groups.iter().filter(|(id, _)| !before.contains_key(*id)) {
                let (_, users) = self.groups.entry((group.namespace.clone(), *id)).or_insert_with(|| {
                    toggled.entry(group.namespace.clone()).or_default().push(group.clone());
                    (group.clone(), 0)
                });
                *users += 1;
            }
            for (id, group) in before.into_iter().filter(|(id, _)| !namespace.groups.contains_key(id)) {
                let index = (group.namespace.clone(), id);
                match self.groups.get_mut(&index) {
                    Some((_, users)) if *users > 1 => *users -= 1,
                    _ => {
                        self.groups.remove(&index);
                        toggled.entry(index.0).or_default().push(group);
                    }
                }
            }
            if namespace.policies.is_empty() {
                self.namespaces.remove(&name);
            }
        }
        for (namespace, groups) in &toggled {
            if groups.len() > MAX_SEARCHED_GROUPS {
                let pods = state.list(PODS, Some(namespace.as_str()).filter(|name| !name.is_empty()));
                changes.pods.extend(pods.map(|(key, _)| key.clone()));
            } else {
                changes.pods.extend(groups.iter().flat_map(|group| group.candidates(state)));
            }
        }
        changes
    }

    /// Returns the groups that a pod is in, and whether [`MAX_POD_GROUPS`] left some out. `pod` is `None` for one that
    /// is gone or has no address.
    pub fn groups_of(&mut self, state: &State, key: &Key, pod: Option<&Record>) -> (Vec<pb::InGroup>, bool) {
        let Some(pod) = pod else {
            self.ports.remove(key);
            return (Vec::new(), false);
        };
        if self.groups.is_empty() {
            return (Vec::new(), false);
        }
        // A lookup in the header is linear in the number of labels.
        let labels = BTreeMap::from_iter(pod.header.labels.iter());
        let home = state.get(&Key::namespace(&key.namespace));
        let mut ports = self.ports.remove(key).filter(|(revision, _)| *revision == pod.revision);
        let [mut all, mut own] = ["", key.namespace.as_str()].map(|namespace| {
            let groups = self.groups.range((namespace.to_owned(), 0)..=(namespace.to_owned(), u64::MAX));
            let selecting = groups.filter(|(_, (group, _))| group.selects(home.map(|home| &**home), &labels));
            Vec::from_iter(selecting.filter_map(|((_, id), (group, _))| {
                let port = match &group.port {
                    Some(port) => *ports.get_or_insert_with(|| (pod.revision, groups::named_ports(pod))).1.get(port)?,
                    None => 0,
                };
                Some(pb::InGroup { group: *id, port })
            }))
        });
        self.ports.extend(ports.map(|ports| (key.clone(), ports)));
        let is_truncated = own.len() > MAX_POD_GROUPS;
        own.truncate(MAX_POD_GROUPS);
        all.append(&mut own);
        (all, is_truncated)
    }
}
