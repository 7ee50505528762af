//! A pod on its way to a node, as filters and scores see it: what it says of other pods, and they of it, as tallies.

use std::sync::Arc;

use objects::selector::{LabelSelector, Operator, Requirement};
use serde_json::Value;
use state::{Record, State};

use super::cluster::Cluster;
use super::node::{Node, Resident, image_id};
use super::scores::{self, Profile};
use super::topology::{self, Counted, Selection, Term};
use super::volumes::Claim;
use crate::placement::{self, ZONE};
use crate::{emit, json};

/// Labels that tell the pods of one set apart, and that nobody selects several by.
const NUMBERING: [&str; 3] =
    ["batch.kubernetes.io/job-completion-index", "apps.kubernetes.io/pod-index", "statefulset.kubernetes.io/pod-name"];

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

/// Equal for pods of which all are refused where one is.
pub fn likeness(pod: &Resident, spec: &Value) -> String {
    let labels = Vec::from_iter(pod.labels.iter().filter(|(name, _)| !NUMBERING.contains(name)));
    let said = ["nodeSelector", "affinity", "tolerations", "topologySpreadConstraints", "priority", "preemptionPolicy"];
    format!("{} {labels:?} {:?} {}", pod.key.namespace, pod.request, written(&said.map(|field| &spec[field])))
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
        cluster.trim();
        let claims =
            resident.request.claims.iter().map(|claim| Claim::read(root, claim, cluster.users(claim).next().is_some()));
        let mut pod = Self {
            claims: claims.collect::<Result<_, _>>()?,
            resident,
            spec,
            profile: scores::profile(present).ok_or("it is another scheduler's")?,
            sort: written(&[&spec["nodeSelector"], &spec["affinity"]["nodeAffinity"], &spec["tolerations"]]),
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
