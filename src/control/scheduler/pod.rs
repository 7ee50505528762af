//! A pod on its way to a node, as filters and scores see it: what it says of other pods, and they of it, as tallies.

use std::sync::Arc;

use objects::selector::{LabelSelector, Operator, Requirement};
use serde_json::Value;
use siphasher::sip128::SipHasher;
use state::{Record, State};

use super::cluster::Cluster;
use super::node::{AFFINITY_BYTES_MAX, Node, Resident, image_id};
use super::scores::{self, Profile};
use super::topology::{self, Counted, Selection, Term};
use super::volumes::Claim;
use crate::placement::{self, ZONE};
use crate::{budget, emit, json};

/// Labels that tell the pods of one set apart, and that nobody selects several by.
const NUMBERING: [&str; 3] =
    ["batch.kubernetes.io/job-completion-index", "apps.kubernetes.io/pod-index", "statefulset.kubernetes.io/pod-name"];

/// The number of PersistentVolumeClaims that one pod may use.
pub const CLAIMS_MAX: usize = 256;
/// The largest node selector, node affinity and tolerations together, in bytes of JSON. They are checked against every
/// node.
const NODE_CONSTRAINTS_BYTES_MAX: usize = 256 << 10;
/// A longer text is hashed before it becomes the key of a cache.
const CACHE_KEY_BYTES_MAX: usize = 1024;

/// A TopologySpreadConstraint that must hold.
#[derive(Clone, Copy)]
pub struct Spread {
    pub tally: usize,
    pub skew_max: i64,
    pub domains_min: usize,
    /// 1 where the pod counts itself.
    pub own: i64,
}

/// Numbers are places in `Cluster::shared.tallies`.
#[derive(Default)]
pub struct Company {
    /// Some must be around; with whether the pod is one of them, and so may be the first.
    pub needed: Vec<(usize, bool)>,
    /// None may be around; with whether it is they who object.
    pub shunned: Vec<(usize, bool)>,
    /// With what each one around is worth.
    pub liked: Vec<(usize, i64)>,
    pub spreads: Vec<Spread>,
    /// The fewer around, the better.
    pub crowds: Vec<usize>,
}

pub struct Pod<'a> {
    pub resident: Arc<Resident>,
    pub spec: &'a Value,
    pub profile: &'static Profile,
    /// Equal for pods that are for the same nodes.
    pub sort: String,
    pub images: Vec<u32>,
    pub claims: Vec<Claim<'a>>,
    pub company: Company,
}

fn written(parts: &[&Value]) -> String {
    serde_json::to_string(parts).unwrap_or_default()
}

/// A short text that is equal for equal texts of one namespace. A hash collision can affect only that namespace.
pub fn cache_key(namespace: &str, text: &str) -> String {
    if text.len() <= CACHE_KEY_BYTES_MAX {
        return text.to_owned();
    }
    format!("{namespace}#{:032x}", SipHasher::new().hash(text.as_bytes()).as_u128())
}

/// Rejects a pod whose scheduling attempt would hold up other pods. Validation limits the number of its terms.
fn check_limits(
    root: &State,
    (resident, present): (&Resident, &Record),
    spec: &Value,
    node_constraints: &str,
) -> Result<(), String> {
    let (spreads, claims) = ("topologySpreadConstraints", &resident.request.claims);
    let claim_bytes = claims.iter().take(CLAIMS_MAX).filter_map(|key| root.get(key)).map(|claim| claim.stored_bytes());
    let limits = [
        ("the bytes of pod affinity in spec.affinity", emit::field(present, "pod-affinity").len(), AFFINITY_BYTES_MAX),
        ("the bytes of spec.topologySpreadConstraints", written(&[&spec[spreads]]).len(), AFFINITY_BYTES_MAX),
        (
            "the bytes of spec.nodeSelector, spec.affinity.nodeAffinity and spec.tolerations",
            node_constraints.len(),
            NODE_CONSTRAINTS_BYTES_MAX,
        ),
        ("the claims in spec.volumes", claims.len(), CLAIMS_MAX),
        ("the bytes of the claims in spec.volumes", claim_bytes.sum::<u64>() as usize, budget::PLAN_BYTES_MAX as usize),
    ];
    let exceeded = limits.into_iter().find(|(_, amount, limit)| amount > limit);
    exceeded.map_or(Ok(()), |(field, _, limit)| Err(format!("{field} exceed the scheduler's limit of {limit}")))
}

/// Equal for pods of which all are refused where one is.
pub fn likeness(pod: &Resident, spec: &Value) -> String {
    let labels = Vec::from_iter(pod.labels.iter().filter(|(name, _)| !NUMBERING.contains(name)));
    let said = ["nodeSelector", "affinity", "tolerations", "topologySpreadConstraints", "priority", "preemptionPolicy"];
    let (namespace, said) = (&pod.key.namespace, written(&said.map(|field| &spec[field])));
    cache_key(namespace, &format!("{namespace} {labels:?} {:?} {said}", pod.request))
}

impl<'a> Pod<'a> {
    /// # Errors
    /// Why no node takes it now, whichever.
    pub fn read(
        root: &'a State,
        cluster: &mut Cluster,
        (resident, present): (Arc<Resident>, &Record),
        spec: &'a Value,
    ) -> Result<Self, String> {
        let node_constraints =
            written(&[&spec["nodeSelector"], &spec["affinity"]["nodeAffinity"], &spec["tolerations"]]);
        check_limits(root, (&resident, present), spec, &node_constraints)?;
        let sort = cache_key(&resident.key.namespace, &node_constraints);
        cluster.trim();
        let claims =
            resident.request.claims.iter().map(|claim| Claim::read(root, claim, cluster.users(claim).next().is_some()));
        let mut pod = Self {
            claims: claims.collect::<Result<_, _>>()?,
            resident,
            spec,
            profile: scores::profile(present).ok_or("it is another scheduler's")?,
            sort,
            images: json::items(spec, "containers").iter().map(|one| image_id(json::text(one, "image"))).collect(),
            company: Company::default(),
        };
        pod.read_affinity(root, cluster);
        let constraints = json::items(spec, "topologySpreadConstraints");
        for constraint in constraints {
            pod.read_spread(root, cluster, constraint, constraints);
        }
        if let Some((uid, owner)) = emit::controller_of(present).zip(pod.resident.owner)
            && constraints.is_empty()
            && !pod.profile.packs
            && cluster.domains(ZONE, "", |_| true).count > 1
        {
            // Nodes without a zone are as good as any.
            pod.company.crowds.push(cluster.tally(root, Counted::Owned(uid.into(), owner), ZONE, "", |_| true));
        }
        Ok(pod)
    }

    fn read_affinity(&mut self, root: &State, cluster: &mut Cluster) {
        let (own, company) = (&self.resident, &mut self.company);
        let worth = |term: &Term| term.weight.unwrap_or(1) * if term.repels { -1 } else { 1 };
        let terms = if own.affinity.is_empty() {
            Arc::default()
        } else {
            topology::terms(root, &own.key.namespace, &own.affinity)
        };
        for term in terms.iter() {
            let tally = cluster.tally(root, Counted::Selected(term.pods.clone()), &term.topology, "", |_| true);
            match term.weight {
                None if term.repels => company.shunned.push((tally, false)),
                None => company.needed.push((tally, term.pods.has(own))),
                Some(_) => company.liked.push((tally, worth(term))),
            }
        }
        let concerned =
            cluster.holders.iter().filter(|(_, holders)| holders.terms.iter().any(|term| term.pods.has(own)));
        for ((namespace, affinity), terms) in
            Vec::from_iter(concerned.map(|(sort, holders)| (sort.clone(), holders.terms.clone())))
        {
            for term in terms.iter().filter(|term| term.pods.has(own)) {
                // Such a term decides nothing, and another tenant can invent any number of them.
                if !cluster.has_topology(&term.topology) {
                    continue;
                }
                let tally = cluster.tally(
                    root,
                    Counted::Holding(namespace.clone(), affinity.clone()),
                    &term.topology,
                    "",
                    |_| true,
                );
                match term.weight {
                    None if term.repels => company.shunned.push((tally, true)),
                    _ => company.liked.push((tally, worth(term))),
                }
            }
        }
    }

    fn read_spread(&mut self, root: &State, cluster: &mut Cluster, constraint: &Value, all: &[Value]) {
        let mut labels = LabelSelector::of(&constraint["labelSelector"]);
        labels.requirements.extend(json::items(constraint, "matchLabelKeys").iter().filter_map(|key| {
            let values = [self.resident.labels.get(key.as_str()?)?.to_owned()].into();
            Some(Requirement { key: key.as_str()?.into(), operator: Operator::In, values })
        }));
        let pods = Selection { namespaces: [self.resident.key.namespace.clone()].into(), labels };
        let alike = all.iter().filter(|other| other["whenUnsatisfiable"] == constraint["whenUnsatisfiable"]);
        let topologies = Vec::from_iter(alike.map(|other| json::text(other, "topologyKey")));
        let (by_affinity, by_taints) =
            (constraint["nodeAffinityPolicy"] != "Ignore", constraint["nodeTaintsPolicy"] == "Honor");
        let takes_part = |node: &Node| {
            topologies.iter().all(|label| node.offer.labels.contains_key(label))
                && (!by_affinity || placement::is_for(self.spec, &node.name, &node.offer.labels))
                && (!by_taints
                    || placement::untolerated(self.spec, &node.offer.taints, &["NoSchedule", "NoExecute"])
                        .next()
                        .is_none())
        };
        let (own, among) =
            (pods.has(&self.resident).into(), format!("{topologies:?} {by_affinity} {by_taints} {}", self.sort));
        let tally =
            cluster.tally(root, Counted::Staying(pods), json::text(constraint, "topologyKey"), &among, takes_part);
        if constraint["whenUnsatisfiable"] == "ScheduleAnyway" {
            return self.company.crowds.push(tally);
        }
        let domains_min = json::count(constraint, "minDomains").try_into().unwrap_or(0);
        self.company.spreads.push(Spread { tally, skew_max: json::count(constraint, "maxSkew"), domains_min, own });
    }
}
