//! The NetworkPolicies of all namespaces within their budgets, and the groups that each pod is in. Pure.
//!
//! **Invariant:** a policy over budget still isolates its pods, and allows nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::record;
use prost::Message as _;
use rpc::pb;
use state::{Key, Record, Revision, State};

use super::budget::ITEM_OVERHEAD_BYTES;
use super::groups::{self, CompiledPolicy, Group, Groups, NamedPorts};

/// The compiled size of all policies of one namespace.
const MAX_NAMESPACE_BYTES: usize = 4 << 20;
/// Distinct peers and named ports in the policies of one namespace.
const MAX_NAMESPACE_GROUPS: usize = 2048;
/// Those of them that reach into other namespaces, and so are matched against every pod of the cluster.
const MAX_CLUSTER_WIDE_GROUPS: usize = 256;
/// The groups of its own namespace that one pod can be in.
pub const MAX_POD_GROUPS: usize = 256;
/// When more groups change at once, all pods are compiled again, which is cheaper than a search for each group.
const MAX_SEARCHED_GROUPS: usize = 8;

#[derive(Clone, PartialEq)]
enum Verdict {
    Admitted,
    /// It allows nothing, for this reason.
    Closed(String),
    /// Not even its selector fits. All pods of the namespace are isolated in its place.
    Omitted,
}

struct Entry {
    created: Revision,
    compiled: Result<CompiledPolicy, String>,
    closed: pb::Policy,
    /// `None` until the next [`Policies::settle`].
    verdict: Option<Verdict>,
}

#[derive(Default)]
struct Namespace {
    policies: BTreeMap<Key, Entry>,
    /// The groups of the admitted policies.
    groups: Groups,
}

/// The items and Events that follow from changed policies.
#[derive(Default)]
pub struct PolicyChanges {
    /// A key without a name stands for the omitted policies of its namespace.
    pub items: Vec<(Key, Option<pb::Policy>)>,
    pub warnings: Vec<(Key, String)>,
    /// The pods whose groups may have changed.
    pub pods: BTreeSet<Key>,
}

/// The NetworkPolicies of the cluster.
#[derive(Default)]
pub struct Policies {
    namespaces: BTreeMap<String, Namespace>,
    changed: BTreeSet<String>,
    /// By their namespace ("" for several) and id, with the number of namespaces that use them.
    groups: BTreeMap<(String, u64), (Arc<Group>, usize)>,
    /// The named ports of pods, so that a change of a policy parses no pod again.
    ports: BTreeMap<Key, (Revision, NamedPorts)>,
}

/// The part of a namespace's budget that older policies have used.
#[derive(Default)]
struct Usage {
    bytes: usize,
    groups: Groups,
    cluster_wide: usize,
}

impl Usage {
    fn admit(&mut self, policy: &CompiledPolicy) -> Result<(), String> {
        let exceeds = |limit: usize, unit: &str| Err(format!("the policies of its namespace exceed {limit} {unit}"));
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

    fn judge(&mut self, entry: &Entry) -> Verdict {
        let admitted = entry.compiled.as_ref().map_err(Clone::clone).and_then(|policy| self.admit(policy));
        let Err(reason) = admitted else { return Verdict::Admitted };
        let bytes = self.bytes + entry.closed.encoded_len() + ITEM_OVERHEAD_BYTES;
        if bytes > MAX_NAMESPACE_BYTES {
            return Verdict::Omitted;
        }
        self.bytes = bytes;
        Verdict::Closed(reason)
    }
}

impl Namespace {
    /// Judges all policies again. Returns the groups that were in use before.
    fn settle(&mut self, name: &str, changes: &mut PolicyChanges) -> Groups {
        let (mut usage, mut substitute) = (Usage::default(), None::<pb::Policy>);
        let mut entries = Vec::from_iter(&mut self.policies);
        entries.sort_by_key(|(_, entry)| entry.created);
        for (key, entry) in entries {
            let verdict = usage.judge(entry);
            if verdict == Verdict::Omitted {
                let all = substitute.get_or_insert_default();
                all.ingress = all.ingress.take().or_else(|| entry.closed.ingress.clone());
                all.egress = all.egress.take().or_else(|| entry.closed.egress.clone());
            }
            if entry.verdict.as_ref() == Some(&verdict) {
                continue;
            }
            let (item, warning) = match &verdict {
                Verdict::Admitted => (entry.compiled.as_ref().ok().map(|policy| policy.item.clone()), None),
                Verdict::Closed(reason) => {
                    let warning = format!("the policy isolates its pods and allows nothing, because {reason}");
                    (Some(entry.closed.clone()), Some(warning))
                }
                Verdict::Omitted => {
                    let warning = format!(
                        "the policy isolates all pods of its namespace and allows nothing, because the policies there \
                         exceed {MAX_NAMESPACE_BYTES} bytes"
                    );
                    (None, Some(warning))
                }
            };
            changes.items.push((key.clone(), item));
            changes.warnings.extend(warning.map(|message| (key.clone(), message)));
            entry.verdict = Some(verdict);
        }
        changes.items.push((Key::new(control::network::GROUP, "networkpolicies", name, ""), substitute));
        std::mem::replace(&mut self.groups, usage.groups)
    }
}

impl Policies {
    /// Replaces or removes a policy. [`Self::settle`] returns the item of one that exists.
    pub fn set(&mut self, root: &State, key: &Key, present: Option<&Record>) {
        self.changed.insert(key.namespace.clone());
        let policies = &mut self.namespaces.entry(key.namespace.clone()).or_default().policies;
        let Some(present) = present else {
            policies.remove(key);
            return;
        };
        let policy = record::parse(present);
        let compiled = super::contain(key, || groups::policy(root, &policy));
        let compiled = compiled.unwrap_or_else(|| Err("an internal error occurred".to_owned()));
        let entry = Entry { created: present.created, compiled, closed: groups::deny_all(&policy), verdict: None };
        policies.insert(key.clone(), entry);
    }

    /// Applies the budget to each namespace in which a policy has changed.
    pub fn settle(&mut self, root: &State) -> PolicyChanges {
        let mut changes = PolicyChanges::default();
        // The groups that came or went, by their namespace.
        let mut toggled = BTreeMap::<String, Vec<Arc<Group>>>::new();
        for name in std::mem::take(&mut self.changed) {
            let Some(namespace) = self.namespaces.get_mut(&name) else { continue };
            let before = namespace.settle(&name, &mut changes);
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
                let pods = root.list("", "pods", Some(namespace.as_str()).filter(|name| !name.is_empty()));
                changes.pods.extend(pods.map(|(key, _)| key.clone()));
            } else {
                changes.pods.extend(groups.iter().flat_map(|group| group.candidates(root)));
            }
        }
        changes
    }

    /// Returns the groups that a pod is in, and whether [`MAX_POD_GROUPS`] left some out. `pod` is `None` for one that
    /// is gone or has no address.
    pub fn groups_of(&mut self, root: &State, key: &Key, pod: Option<&Record>) -> (Vec<pb::InGroup>, bool) {
        let Some(pod) = pod else {
            self.ports.remove(key);
            return (Vec::new(), false);
        };
        if self.groups.is_empty() {
            return (Vec::new(), false);
        }
        // A lookup in the header is linear in the number of labels.
        let labels = BTreeMap::from_iter(pod.header.labels.iter());
        let home = root.get(&Key::namespace(&key.namespace));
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
