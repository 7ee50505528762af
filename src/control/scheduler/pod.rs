//! Prepares a pending pod for filters and scores, by resolving its affinity and spread constraints, and those of
//! existing pods, to topology counts.

use std::sync::Arc;

use objects::selector::{LabelOperator, LabelRequirement, LabelSelector};
use serde_json::Value;
use siphasher::sip128::SipHasher;
use state::{Record, State};

use super::cache::SchedulerCache;
use super::node::{MAX_AFFINITY_BYTES, NodeInfo, PodInfo, image_id};
use super::scores::{self, SchedulerProfile};
use super::topology::{self, AffinityTerm, CountedPods, NamespacedPodSelector};
use super::volumes::SchedulingClaim;
use crate::budget;
use crate::node::placement::{self, ZONE};
use crate::object::{emit, json};

/// Labels that number the pods of one workload. They are left out of equivalence classes, because no selector uses them
/// to match several pods.
const ORDINAL_LABELS: [&str; 3] =
    ["batch.kubernetes.io/job-completion-index", "apps.kubernetes.io/pod-index", "statefulset.kubernetes.io/pod-name"];

/// Maximum number of PersistentVolumeClaims that one pod may use.
pub const MAX_CLAIMS: usize = 256;
/// The largest node selector, node affinity and tolerations together, in bytes of JSON. They are checked against every
/// node.
const MAX_NODE_CONSTRAINTS_BYTES: usize = 256 << 10;
/// Length in bytes above which a text is hashed before it is used as a cache key.
const MAX_CACHE_KEY_BYTES: usize = 1024;

/// A TopologySpreadConstraint with `whenUnsatisfiable: DoNotSchedule`, resolved for one pod.
#[derive(Clone, Copy)]
pub struct RequiredSpreadConstraint {
    /// Index of the constraint's pod counts in the cache's `topology_counts`.
    pub counts_index: usize,
    /// The constraint's `maxSkew`.
    pub max_skew: i64,
    /// The constraint's `minDomains`, or 0 if it is not set.
    pub min_domains: usize,
    /// 1 if the constraint's selector matches the incoming pod itself, otherwise 0.
    pub self_match: i64,
}

/// The affinity, anti-affinity and spread constraints between a pending pod and other pods. Each refers to an entry of
/// the cache's `topology_counts` by index.
#[derive(Default)]
pub struct InterPodConstraints {
    /// Required affinity terms. The flag tells whether the pod matches its own term, and so may be the first in a
    /// domain.
    pub required_affinity: Vec<(usize, bool)>,
    /// Required anti-affinity terms. The flag tells whether the term belongs to existing pods.
    pub required_anti_affinity: Vec<(usize, bool)>,
    /// Affinity terms that affect only the score, each with the weight of one matching pod, which is negative for
    /// anti-affinity.
    pub preferred_affinity: Vec<(usize, i64)>,
    /// Topology spread constraints that a node must satisfy.
    pub required_spread: Vec<RequiredSpreadConstraint>,
    /// Soft spread constraints, for which domains with fewer matching pods score higher.
    pub preferred_spread: Vec<usize>,
}

/// A pod during one scheduling attempt, with everything that filters and scores need.
pub struct SchedulingPod<'a> {
    /// The pod's requests, labels and priority.
    pub info: Arc<PodInfo>,
    /// The pod's parsed `spec`.
    pub spec: &'a Value,
    /// The scheduler profile that the pod's `spec.schedulerName` selects.
    pub profile: &'static SchedulerProfile,
    /// A cache key that is equal for pods with the same node selector, node affinity and tolerations.
    pub node_constraints_key: String,
    /// The hashed image names of the pod's containers.
    pub images: Vec<u32>,
    /// The pod's PersistentVolumeClaims with their candidate volumes.
    pub claims: Vec<SchedulingClaim<'a>>,
    /// The pod's affinity, anti-affinity and spread constraints.
    pub inter_pod: InterPodConstraints,
}

fn to_json(parts: &[&Value]) -> String {
    serde_json::to_string(parts).unwrap_or_default()
}

/// A short text that is equal for equal texts of one namespace. A hash collision can affect only that namespace.
pub fn cache_key(namespace: &str, text: &str) -> String {
    if text.len() <= MAX_CACHE_KEY_BYTES {
        return text.to_owned();
    }
    format!("{namespace}#{:032x}", SipHasher::new().hash(text.as_bytes()).as_u128())
}

/// Rejects a pod whose scheduling attempt would hold up other pods. Validation limits the number of its terms.
fn check_limits(
    state: &State,
    (pod_info, current): (&PodInfo, &Record),
    spec: &Value,
    node_constraints: &str,
) -> Result<(), String> {
    let (spreads, claims) = ("topologySpreadConstraints", &pod_info.request.claims);
    let claim_bytes = claims.iter().take(MAX_CLAIMS).filter_map(|key| state.get(key)).map(|claim| claim.stored_bytes());
    let limits = [
        ("the bytes of pod affinity in spec.affinity", emit::field(current, "pod-affinity").len(), MAX_AFFINITY_BYTES),
        ("the bytes of spec.topologySpreadConstraints", to_json(&[&spec[spreads]]).len(), MAX_AFFINITY_BYTES),
        (
            "the bytes of spec.nodeSelector, spec.affinity.nodeAffinity and spec.tolerations",
            node_constraints.len(),
            MAX_NODE_CONSTRAINTS_BYTES,
        ),
        ("the claims in spec.volumes", claims.len(), MAX_CLAIMS),
        ("the bytes of the claims in spec.volumes", claim_bytes.sum::<u64>() as usize, budget::MAX_PLAN_BYTES as usize),
    ];
    let exceeded = limits.into_iter().find(|(_, amount, limit)| amount > limit);
    exceeded.map_or(Ok(()), |(field, _, limit)| Err(format!("{field} exceed the scheduler's limit of {limit}")))
}

/// Returns a key that is equal for pods with the same scheduling requirements: if one of them is unschedulable, all
/// are.
pub fn equivalence_class(pod: &PodInfo, spec: &Value) -> String {
    let labels = Vec::from_iter(pod.labels.iter().filter(|(name, _)| !ORDINAL_LABELS.contains(name)));
    let constraints =
        ["nodeSelector", "affinity", "tolerations", "topologySpreadConstraints", "priority", "preemptionPolicy"];
    let (namespace, constraints) = (&pod.key.namespace, to_json(&constraints.map(|field| &spec[field])));
    cache_key(namespace, &format!("{namespace} {labels:?} {:?} {constraints}", pod.request))
}

impl<'a> SchedulingPod<'a> {
    /// Prepares a pod for a scheduling attempt.
    ///
    /// # Errors
    /// Returns the reason why the pod cannot be scheduled on any node now, such as an exceeded limit or an unusable
    /// claim.
    pub fn read(
        state: &'a State,
        cluster: &mut SchedulerCache,
        (pod_info, current): (Arc<PodInfo>, &Record),
        spec: &'a Value,
    ) -> Result<Self, String> {
        let node_constraints =
            to_json(&[&spec["nodeSelector"], &spec["affinity"]["nodeAffinity"], &spec["tolerations"]]);
        check_limits(state, (&pod_info, current), spec, &node_constraints)?;
        let key = cache_key(&pod_info.key.namespace, &node_constraints);
        cluster.trim();
        let claims = pod_info
            .request
            .claims
            .iter()
            .map(|claim| SchedulingClaim::read(state, claim, cluster.nodes_using_claim(claim).next().is_some()));
        let mut pod = Self {
            claims: claims.collect::<Result<_, _>>()?,
            info: pod_info,
            spec,
            profile: scores::profile(current).ok_or("it belongs to another scheduler")?,
            node_constraints_key: key,
            images: json::items(spec, "containers").iter().map(|one| image_id(json::text(one, "image"))).collect(),
            inter_pod: InterPodConstraints::default(),
        };
        pod.read_affinity(state, cluster);
        let constraints = json::items(spec, "topologySpreadConstraints");
        for constraint in constraints {
            pod.read_spread(state, cluster, constraint, constraints);
        }
        if let Some((uid, owner)) = emit::controller_of(current).zip(pod.info.owner)
            && constraints.is_empty()
            && !pod.profile.bin_packs
            && cluster.domains(ZONE, "", |_| true).count > 1
        {
            // Nodes without a zone are as good as any.
            pod.inter_pod.preferred_spread.push(cluster.topology_counts_index(
                state,
                CountedPods::Owned(uid.into(), owner),
                ZONE,
                "",
                |_| true,
            ));
        }
        Ok(pod)
    }

    fn read_affinity(&mut self, state: &State, cluster: &mut SchedulerCache) {
        let (incoming, inter_pod) = (&self.info, &mut self.inter_pod);
        let weight_of = |term: &AffinityTerm| term.weight.unwrap_or(1) * if term.is_anti_affinity { -1 } else { 1 };
        let terms = if incoming.affinity.is_empty() {
            Arc::default()
        } else {
            topology::parse_terms(state, &incoming.key.namespace, &incoming.affinity)
        };
        for term in terms.iter() {
            let counts_index = cluster.topology_counts_index(
                state,
                CountedPods::Selected(term.pods.clone()),
                &term.topology,
                "",
                |_| true,
            );
            match term.weight {
                None if term.is_anti_affinity => inter_pod.required_anti_affinity.push((counts_index, false)),
                None => inter_pod.required_affinity.push((counts_index, term.pods.matches(incoming))),
                Some(_) => inter_pod.preferred_affinity.push((counts_index, weight_of(term))),
            }
        }
        let concerned = cluster
            .affinity_groups
            .iter()
            .filter(|(_, holders)| holders.terms.iter().any(|term| term.pods.matches(incoming)));
        for ((namespace, affinity), terms) in
            Vec::from_iter(concerned.map(|(key, holders)| (key.clone(), holders.terms.clone())))
        {
            for term in terms.iter().filter(|term| term.pods.matches(incoming)) {
                // Such a term decides nothing, and another tenant can invent any number of them.
                if !cluster.has_topology(&term.topology) {
                    continue;
                }
                let counts_index = cluster.topology_counts_index(
                    state,
                    CountedPods::WithAffinity(namespace.clone(), affinity.clone()),
                    &term.topology,
                    "",
                    |_| true,
                );
                match term.weight {
                    None if term.is_anti_affinity => inter_pod.required_anti_affinity.push((counts_index, true)),
                    _ => inter_pod.preferred_affinity.push((counts_index, weight_of(term))),
                }
            }
        }
    }

    fn read_spread(&mut self, state: &State, cluster: &mut SchedulerCache, constraint: &Value, all: &[Value]) {
        let mut labels = LabelSelector::from_stored(&constraint["labelSelector"]);
        labels.requirements.extend(json::items(constraint, "matchLabelKeys").iter().filter_map(|key| {
            let values = [self.info.labels.get(key.as_str()?)?.to_owned()].into();
            Some(LabelRequirement { key: key.as_str()?.into(), operator: LabelOperator::In, values })
        }));
        let pods = NamespacedPodSelector { namespaces: [self.info.key.namespace.clone()].into(), labels };
        let alike = all.iter().filter(|other| other["whenUnsatisfiable"] == constraint["whenUnsatisfiable"]);
        let topologies = Vec::from_iter(alike.map(|other| json::text(other, "topologyKey")));
        let (by_affinity, by_taints) =
            (constraint["nodeAffinityPolicy"] != "Ignore", constraint["nodeTaintsPolicy"] == "Honor");
        let is_eligible = |node: &NodeInfo| {
            topologies.iter().all(|label| node.properties.labels.contains_key(label))
                && (!by_affinity || placement::matches_node(self.spec, &node.name, &node.properties.labels))
                && (!by_taints
                    || placement::untolerated(self.spec, &node.properties.taints, &["NoSchedule", "NoExecute"])
                        .next()
                        .is_none())
        };
        let (incoming, node_set_key) = (
            pods.matches(&self.info).into(),
            format!("{topologies:?} {by_affinity} {by_taints} {}", self.node_constraints_key),
        );
        let counts_index = cluster.topology_counts_index(
            state,
            CountedPods::SelectedActive(pods),
            json::text(constraint, "topologyKey"),
            &node_set_key,
            is_eligible,
        );
        if constraint["whenUnsatisfiable"] == "ScheduleAnyway" {
            return self.inter_pod.preferred_spread.push(counts_index);
        }
        let domains_min = json::count(constraint, "minDomains").try_into().unwrap_or(0);
        self.inter_pod.required_spread.push(RequiredSpreadConstraint {
            counts_index,
            max_skew: json::count(constraint, "maxSkew"),
            min_domains: domains_min,
            self_match: incoming,
        });
    }
}
