//! Prepares a pending pod for filters and scores, by resolving its affinity and spread constraints, and those of
//! existing pods, to topology counts.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PodSpec, TopologySpreadConstraint};
use objects::selector::{LabelOperator, LabelRequirement, LabelSelector};
use objects::typed::{DecodeError, items};
use serde_json::Value;
use siphasher::sip128::SipHasher;
use state::{Key, Record, State};

use super::cache::SchedulerCache;
use super::images::ImageHints;
use super::node::{MAX_AFFINITY_BYTES, NodeInfo, PodInfo};
use super::scores::{self, SchedulerProfile};
use super::topology::{AffinityTerm, CountSelector, NamespacedPodSelector};
use super::volumes::{self, ClaimError, SchedulerVolumeClaim};
use crate::images::image_id;
use crate::node::placement::{self, ZONE};
use crate::object::header::PodHeader;
use crate::object::{budget, json, query, record};
use crate::storage;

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
/// JSON field name of the topology spread constraints in a pod spec.
const SPREAD_FIELD: &str = "topologySpreadConstraints";

/// The reason why a pod cannot be scheduled on any node now.
#[derive(Debug, thiserror::Error)]
pub enum UnschedulablePodError {
    /// A part of the pod is so large that its scheduling attempt would hold up other pods.
    #[error("{measure} exceed the scheduler's limit of {limit}")]
    LimitExceeded {
        /// The description of what is too large, such as `the claims in spec.volumes`.
        measure: &'static str,
        /// The largest accepted number of bytes or items.
        limit: usize,
    },
    /// One of the pod's PersistentVolumeClaims cannot be used yet.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The pod's `spec.schedulerName` names none of hactl's profiles.
    #[error("it belongs to another scheduler")]
    OtherScheduler,
    /// The pod's spec is malformed.
    #[error("its spec {0}")]
    Malformed(#[from] DecodeError),
}

/// A TopologySpreadConstraint, resolved for one pod.
#[derive(Clone, Copy)]
pub struct SpreadConstraint {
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
    pub required_spread: Vec<SpreadConstraint>,
    /// Soft spread constraints, for which domains with fewer matching pods score higher.
    pub preferred_spread: Vec<usize>,
}

/// A pod during one scheduling attempt, with everything that filters and scores need.
pub struct PodBeingScheduled<'a> {
    /// The pod's requests, labels and priority.
    pub info: Arc<PodInfo>,
    /// The scheduling fields of the pod's spec; see [`placement::scheduling_spec`].
    pub spec: PodSpec,
    /// The scheduler profile that the pod's `spec.schedulerName` selects.
    pub profile: &'static SchedulerProfile,
    /// A cache key that is equal for pods with the same node selector, node affinity and tolerations.
    pub node_constraints_key: String,
    /// The hashed image names of the pod's containers.
    pub images: Vec<u32>,
    /// The nodes that are known to have the images.
    pub image_hints: ImageHints,
    /// The pod's PersistentVolumeClaims with their candidate volumes.
    pub claims: Vec<SchedulerVolumeClaim<'a>>,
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
    pod_info: &PodInfo,
    current: &Record,
    spec: &Value,
    node_constraints: &str,
) -> Result<(), UnschedulablePodError> {
    let claims = &pod_info.request.claims;
    let claim_bytes = claims.iter().take(MAX_CLAIMS).filter_map(|key| state.get(key)).map(|claim| claim.stored_bytes());
    let affinity_bytes = PodHeader::new(current).pod_affinity_json().len();
    let limits = [
        ("the bytes of pod affinity in spec.affinity", affinity_bytes, MAX_AFFINITY_BYTES),
        ("the bytes of spec.topologySpreadConstraints", to_json(&[&spec[SPREAD_FIELD]]).len(), MAX_AFFINITY_BYTES),
        (
            "the bytes of spec.nodeSelector, spec.affinity.nodeAffinity and spec.tolerations",
            node_constraints.len(),
            MAX_NODE_CONSTRAINTS_BYTES,
        ),
        ("the claims in spec.volumes", claims.len(), MAX_CLAIMS),
        ("the bytes of the claims in spec.volumes", claim_bytes.sum::<u64>() as usize, budget::MAX_PLAN_BYTES as usize),
    ];
    let exceeded = limits.into_iter().find(|(_, amount, limit)| amount > limit);
    exceeded.map_or(Ok(()), |(measure, _, limit)| Err(UnschedulablePodError::LimitExceeded { measure, limit }))
}

/// Returns a key that is equal for pods with the same scheduling requirements: if one of them is unschedulable, all
/// are. It is computed from the pod's JSON, so that the other pods of an unschedulable class are never decoded.
pub fn equivalence_class(pod: &PodInfo, object: &Value) -> String {
    let labels = Vec::from_iter(pod.labels.iter().filter(|(name, _)| !ORDINAL_LABELS.contains(name)));
    let constraints = to_json(&placement::SCHEDULING_FIELDS.map(|field| &object["spec"][field]));
    let namespace = &pod.namespace;
    // Whether a stand-in may preempt depends on its original.
    let original = &object["metadata"]["annotations"][crate::failover::replica::STAND_IN_FOR];
    cache_key(namespace, &format!("{namespace} {labels:?} {:?} {constraints} {original}", pod.request))
}

impl<'a> PodBeingScheduled<'a> {
    /// Prepares a stored pod for a scheduling attempt.
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub fn from_record(
        state: &'a State,
        cluster: &mut SchedulerCache,
        key: &Key,
        current: &Record,
    ) -> Result<Self, UnschedulablePodError> {
        Self::read(state, cluster, PodInfo::from_record(key, current).into(), current, &record::parse(current)?)
    }

    /// Prepares a pod whose header has been read and whose JSON has been parsed for a scheduling attempt.
    ///
    /// # Errors
    /// Returns the reason why the pod cannot be scheduled on any node now, such as an exceeded limit or an unusable
    /// claim.
    pub fn read(
        state: &'a State,
        cluster: &mut SchedulerCache,
        pod_info: Arc<PodInfo>,
        current: &Record,
        object: &Value,
    ) -> Result<Self, UnschedulablePodError> {
        let spec = &object["spec"];
        let node_constraints =
            to_json(&[&spec["nodeSelector"], &spec["affinity"]["nodeAffinity"], &spec["tolerations"]]);
        check_limits(state, &pod_info, current, spec, &node_constraints)?;
        let key = cache_key(&pod_info.namespace, &node_constraints);
        cluster.trim();
        volumes::check_ephemeral_claims(state, current, &storage::ephemeral_volumes(current)?)?;
        let claims =
            pod_info.request.claims.iter().map(|claim| {
                SchedulerVolumeClaim::read(state, claim, cluster.nodes_using_claim(claim).next().is_some())
            });
        // The containers are not decoded, because they are most of a pod.
        let images = json::items(spec, "containers").iter().map(|container| json::text(container, "image"));
        let mut pod = Self {
            claims: claims.collect::<Result<_, _>>()?,
            info: pod_info,
            spec: placement::scheduling_spec(spec)?,
            profile: scores::profile(current).ok_or(UnschedulablePodError::OtherScheduler)?,
            node_constraints_key: key,
            images: images.map(image_id).collect(),
            image_hints: ImageHints::default(),
            inter_pod: InterPodConstraints::default(),
        };
        pod.image_hints = ImageHints::read(state, cluster, &pod, current);
        pod.read_affinity(state, cluster);
        let constraints = items(&pod.spec.topology_spread_constraints);
        for constraint in constraints {
            let resolved = pod.resolve_spread(state, cluster, constraint);
            if constraint.when_unsatisfiable == "ScheduleAnyway" {
                pod.inter_pod.preferred_spread.push(resolved.counts_index);
            } else {
                pod.inter_pod.required_spread.push(resolved);
            }
        }
        if let Some((uid, owner)) = query::controller_of(current).zip(pod.info.owner)
            && constraints.is_empty()
            && !pod.profile.bin_packs
            && cluster.domains(ZONE, "", |_| true).count > 1
        {
            // Nodes without a zone are as good as any.
            pod.inter_pod.preferred_spread.push(cluster.topology_counts_index(
                state,
                CountSelector::Owned(uid.into(), owner),
                ZONE,
                "",
                |_| true,
            ));
        }
        Ok(pod)
    }

    /// Returns the selectors of the pod's required affinity and anti-affinity terms and spread constraints.
    pub fn required_selectors(&self, cluster: &SchedulerCache) -> Arc<[NamespacedPodSelector]> {
        let InterPodConstraints { required_affinity, required_anti_affinity, required_spread, .. } = &self.inter_pod;
        let terms = required_affinity.iter().chain(required_anti_affinity).map(|(index, _)| *index);
        let indexes = terms.chain(required_spread.iter().map(|spread| spread.counts_index));
        let selectors = indexes.filter_map(|index| match &cluster.shared.topology_counts[index].counted {
            CountSelector::Selected(pods) | CountSelector::SelectedActive(pods) => Some(pods),
            CountSelector::WithAffinity(..) | CountSelector::Owned(..) => None,
        });
        selectors.cloned().collect()
    }

    fn read_affinity(&mut self, state: &State, cluster: &mut SchedulerCache) {
        let incoming = &self.info;
        let inter_pod = &mut self.inter_pod;
        let weight_of = |term: &AffinityTerm| term.weight.unwrap_or(1) * if term.is_anti_affinity { -1 } else { 1 };
        let terms = cluster.affinity_terms(state, incoming);
        for term in terms.iter() {
            let counts_index = cluster.topology_counts_index(
                state,
                CountSelector::Selected(term.pods.clone()),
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
                    CountSelector::WithAffinity(namespace.clone(), affinity.clone()),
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

    fn resolve_spread(
        &self,
        state: &State,
        cluster: &mut SchedulerCache,
        constraint: &TopologySpreadConstraint,
    ) -> SpreadConstraint {
        let mut labels = LabelSelector::from_typed(constraint.label_selector.as_ref());
        labels.requirements.extend(items(&constraint.match_label_keys).iter().filter_map(|key| {
            let values = [self.info.labels.get(key)?.to_owned()].into();
            Some(LabelRequirement { key: key.clone(), operator: LabelOperator::In, values })
        }));
        let pods = NamespacedPodSelector { namespaces: [self.info.namespace.clone()].into(), labels };
        let all = items(&self.spec.topology_spread_constraints).iter();
        let equally_strict = all.filter(|other| other.when_unsatisfiable == constraint.when_unsatisfiable);
        let topologies = Vec::from_iter(equally_strict.map(|other| other.topology_key.as_str()));
        let by_affinity = constraint.node_affinity_policy.as_deref() != Some("Ignore");
        let by_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
        let is_eligible = |NodeInfo { name, properties, .. }: &NodeInfo| {
            let mut taints = placement::untolerated(&self.spec, &properties.taints, &["NoSchedule", "NoExecute"]);
            topologies.iter().all(|label| properties.labels.contains_key(label))
                && (!by_affinity || placement::matches_node(&self.spec, name, &properties.labels))
                && (!by_taints || taints.next().is_none())
        };
        let self_match = i64::from(pods.matches(&self.info));
        let node_set_key = format!("{topologies:?} {by_affinity} {by_taints} {}", self.node_constraints_key);
        let counted = CountSelector::SelectedActive(pods);
        let topology = &constraint.topology_key;
        SpreadConstraint {
            counts_index: cluster.topology_counts_index(state, counted, topology, &node_set_key, is_eligible),
            max_skew: constraint.max_skew.into(),
            min_domains: constraint.min_domains.and_then(|count| count.try_into().ok()).unwrap_or(0),
            self_match,
        }
    }
}
