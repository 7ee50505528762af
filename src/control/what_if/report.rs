//! The result of a failure simulation. It is the response of `/hactl/v1/what-if`, so fields are only ever added.

use std::collections::BTreeMap;

use problem::Subject;
use serde::{Deserialize, Serialize};

/// The predicted effects of the failure of a machine or a zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WhatIfReport {
    /// The failure target: `node/NAME` or `zone/NAME`.
    pub target: String,
    /// The revision of the cluster state on which the simulation ran.
    pub revision: u64,
    /// The names of the Nodes that fail, in order. It is empty for a master that is not a node.
    pub failed_nodes: Vec<String>,
    /// The effect on the masters.
    pub quorum: QuorumPrediction,
    /// The affected pods, with the worst outcomes first. The length is limited.
    pub pods: Vec<PodPrediction>,
    /// The number of pods with each outcome, including those that `pods` omits. Outcomes without pods are absent.
    pub counts: BTreeMap<PodOutcome, usize>,
    /// The number of affected pods that `pods` does not list.
    pub omitted_pods: usize,
    /// The Services that have ready endpoints now and none after the failure, with those that do not recover first.
    pub services: Vec<ServicePrediction>,
    /// The sites that lead to those Services, with those that do not recover first. The length is limited.
    pub sites: Vec<SitePrediction>,
    /// The number of such sites that `sites` does not list, because of its limit or of the user's permissions.
    pub omitted_sites: usize,
    /// The claims whose data is lost unless the machines' disks return, by namespace and name. The length is limited.
    pub claims: Vec<LostClaim>,
    /// The number of such claims that `claims` does not list, because of its limit or of the user's permissions.
    pub omitted_claims: usize,
    /// Sentences about what else matters, and about the limits of this prediction.
    pub notes: Vec<String>,
}

impl WhatIfReport {
    /// Returns whether the cluster recovers without an operator: quorum holds, every affected pod moves or belongs to
    /// its node, every Service gets an endpoint back, and no claim loses data.
    pub fn recovers(&self) -> bool {
        self.quorum.holds
            && self.counts.keys().all(|outcome| matches!(outcome, PodOutcome::Moves | PodOutcome::NodeBound))
            && self.services.iter().all(|service| service.recovers)
            && self.lost_claims() == 0
    }

    /// Returns the number of claims that lose data, listed or not.
    pub fn lost_claims(&self) -> usize {
        self.claims.len().saturating_add(self.omitted_claims)
    }

    /// Returns the number of sites that go down or are interrupted, listed or not.
    pub fn affected_sites(&self) -> usize {
        self.sites.len().saturating_add(self.omitted_sites)
    }

    /// Removes the sites whose object the user may not see. Their number stays.
    pub fn redact_sites(&mut self, mut is_visible: impl FnMut(&Subject) -> bool) {
        let listed = self.sites.len();
        self.sites.retain(|site| is_visible(&site.subject));
        if self.sites.len() < listed {
            self.omitted_sites += listed - self.sites.len();
            self.notes.push("Some sites are not named, because you may not list their Ingresses or routes.".to_owned());
        }
    }

    /// Removes the claims for a user who may not list them. Their number stays, so the verdict does not change.
    pub fn redact_claims(&mut self) {
        self.omitted_claims = self.lost_claims();
        self.claims.clear();
        if self.omitted_claims > 0 {
            let note = "The claims are not named, because you may not list persistentvolumeclaims in all namespaces.";
            self.notes.push(note.to_owned());
        }
    }
}

/// A PersistentVolumeClaim whose data is on the disk of a failed machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LostClaim {
    /// The claim's namespace.
    pub namespace: String,
    /// The claim's name.
    pub name: String,
    /// The name of its PersistentVolume.
    pub volume: String,
    /// The failed node that has the data; the first, if there are several.
    pub node: String,
    /// The nominal size of the volume, such as `10Gi`. It is not the amount of data.
    pub capacity: Option<String>,
}

/// The effect of a failure on the Raft quorum of the masters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct QuorumPrediction {
    /// Whether a majority of the voters remains.
    pub holds: bool,
    /// The number of masters that vote.
    pub voters: usize,
    /// The number of voters that make a majority.
    pub required: usize,
    /// The number of voters that are reachable now and do not fail.
    pub remaining: usize,
    /// The names of the masters that fail, including learners.
    pub lost_masters: Vec<String>,
    /// Whether the current leader fails.
    pub leader_lost: bool,
    /// The number of further voters that may fail afterwards. It is negative if quorum is lost.
    pub failures_tolerated: i64,
}

/// What happens to a pod. The variants are ordered from the worst to the most harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PodOutcome {
    /// The pod is not replaced, because the masters can change nothing.
    NoQuorum,
    /// No built-in controller replaces the pod.
    Lost,
    /// The pod's replacement cannot be created, or no node can run it.
    DoesNotFit,
    /// No surviving node has the pod's image, and its registry fails too.
    CannotPull,
    /// The pod's volume is accessible only from nodes that have failed.
    PinnedByVolume,
    /// The pod is not replaced until its node returns or is known to be off.
    WaitsForNode,
    /// The pod's own node survives, but the pod is evicted to make room for one with a higher priority.
    Preempted,
    /// A replacement runs on another node.
    Moves,
    /// The pod belongs to its node, as DaemonSet pods, static pods and the per-node pods of operators do.
    NodeBound,
}

/// The predicted fate of one pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodPrediction {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's current name. Its replacement usually has another.
    pub name: String,
    /// The node on which the pod runs now.
    pub node: String,
    /// The pod's workload, such as `Deployment/web`; empty if it has no controller.
    pub owner: String,
    /// What happens to the pod.
    pub outcome: PodOutcome,
    /// The node that runs the pod's replacement; `None` if there is none, or if another scheduler decides.
    pub to: Option<String>,
    /// The seconds from the failure until the replacement is bound to `to`, which excludes starting its containers;
    /// `None` if it is not bound, or if its node is an estimate.
    pub after_seconds: Option<u64>,
    /// Why the pod has this outcome.
    pub reason: String,
    /// The images that the replacement's node lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pulls: Vec<ImagePull>,
}

/// An image that a replacement must pull before it starts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImagePull {
    /// The reference in the pod's spec.
    pub image: String,
    /// The image's size on the pod's present node, if that lists it. The download is usually smaller.
    pub bytes: Option<u64>,
    /// What the failure does to the image's registry.
    pub registry: RegistryOutcome,
}

/// What happens to a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryOutcome {
    /// Its address is not known to depend on a failed machine.
    Unaffected,
    /// It is down until its own pod has moved.
    Interrupted,
    /// It stays down.
    Down,
}

/// A host of an Ingress, a route or a Service of type LoadBalancer that leads to a Service without endpoints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SitePrediction {
    /// The host names or addresses that visitors use. `*` stands for any.
    pub hosts: Vec<String>,
    /// The Ingress, the route or the Service.
    pub subject: Subject,
    /// Its Services that stay down or, if it recovers, that are interrupted, as `NAMESPACE/NAME`.
    pub services: Vec<String>,
    /// Whether some of its paths or backends lead to other Services than those.
    pub partial: bool,
    /// Whether all of its Services get an endpoint back.
    pub recovers: bool,
}

/// A Service that loses all of its ready endpoints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServicePrediction {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// The number of ready endpoints that the Service has now.
    pub endpoints: usize,
    /// Whether a replacement pod becomes an endpoint of the Service.
    pub recovers: bool,
}
