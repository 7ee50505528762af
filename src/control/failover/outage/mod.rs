//! Explains node outages to the operator: which stateful pods wait for a node that is not Ready, and what releases
//! them. `hactl why` and `hactl cluster status` print these texts. Nothing here changes the cluster.
//!
//! **Invariant:** the out-of-service taint is never recommended for a silent node whose pods may still serve, and
//! always with the warning that the machine must be off.

pub(crate) mod blocked;
pub(crate) mod outlook;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, NodeCondition, PersistentVolumeClaim};
use objects::kinds::AWAITING_BOOT;
use objects::typed::{self, text};
use problem::{Code, Problem, Subject};
use state::resource::{DEPLOYMENTS, JOBS, NODES, PODS, REPLICA_SETS};
use state::{Key, Record, Resource, State};

use crate::failover::fence::{self, lease};
use crate::failover::health::evidence::Evidence;
use crate::failover::health::taints::OUT_OF_SERVICE;
use crate::failover::health::{self, status};
use crate::failover::timing::BOOT_GRACE;
use crate::node::problems::{self, reported};
use crate::object::header::{JobHeader, NodeHeader, NodeReadiness, PodHeader};
use crate::object::{query, record};
use crate::storage::{self, SharingMode};

/// Maximum number of nodes whose waiting pods are searched for.
const MAX_NODES: usize = 10;
/// Maximum number of pods named in one message. The rest are only counted.
const MAX_NAMED_PODS: usize = 5;
/// The cluster status checks this many unscheduled pods with claims against each of those nodes.
const MAX_PENDING_PODS: usize = 500;

/// Whether the Node carries the [`OUT_OF_SERVICE`] taint, even if it is Ready.
fn has_out_of_service_taint(node: &Record) -> bool {
    NodeHeader::new(node).has_taint(OUT_OF_SERVICE)
}

/// The known condition of a node that is not Ready.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OutageState {
    /// The kubelet runs and reports a problem.
    NotReady,
    /// The kubelet sends no heartbeats, but a pod or the dataplane responds.
    KubeletSilent,
    /// The kubelet sends no heartbeats, and there is no evidence either way about the pods.
    NoEvidence,
    /// The kernel responds, but no process does.
    Frozen,
    /// Neither the kubelet nor the pods respond.
    Unreachable,
    /// The operator has declared the machine shut down.
    OutOfService,
}

impl OutageState {
    fn from_node(node: &Record) -> Option<Self> {
        let header = NodeHeader::new(node);
        match header.readiness() {
            NodeReadiness::Ready => None,
            NodeReadiness::NotReady | NodeReadiness::Unknown if has_out_of_service_taint(node) => {
                Some(Self::OutOfService)
            }
            NodeReadiness::NotReady => Some(Self::NotReady),
            NodeReadiness::Unknown if header.pods_unreachable_since_ms().is_none() => Some(match Evidence::of(node) {
                Some(Evidence::Serving) => Self::KubeletSilent,
                Some(Evidence::Frozen) => Self::Frozen,
                Some(Evidence::Missing) | None => Self::NoEvidence,
            }),
            NodeReadiness::Unknown => Some(Self::Unreachable),
        }
    }

    /// Returns whether a stateful pod waits for the node, as opposed to still serving there.
    fn holds_up(self, pod: &Record) -> bool {
        let header = PodHeader::new(pod);
        match self {
            Self::NotReady => !header.is_active() || !header.is_ready(),
            Self::KubeletSilent | Self::NoEvidence => !header.is_active() || pod.header.node.is_empty(),
            Self::Frozen | Self::Unreachable | Self::OutOfService => true,
        }
    }

    /// Describes the node's state, as the rest of a sentence that begins with the node's name. `any_ready` says
    /// whether another node is Ready.
    fn describe(self, state: &State, node: &str, any_ready: bool) -> String {
        let text = match self {
            Self::NotReady => "is not ready",
            Self::KubeletSilent | Self::NoEvidence if !any_ready => {
                "is not ready: its hactl is silent, and no other node is ready to check its pods"
            }
            Self::KubeletSilent => {
                "is not ready: its hactl is stopped, hangs or cannot reach the masters. Other processes there \
                 respond, so its pods still run"
            }
            Self::NoEvidence => {
                "is not ready: its hactl is silent, and other nodes cannot tell whether only hactl has stopped or the \
                 machine is frozen or off"
            }
            Self::Frozen => {
                "is not ready: the machine is frozen. Its kernel answers, but neither its hactl nor its pods do"
            }
            Self::Unreachable => {
                "is not ready: neither its hactl nor its pods answer, so the machine is probably off or disconnected"
            }
            Self::OutOfService => "is not ready and marked out of service",
        };
        if self != Self::Unreachable || !blocked::is_in_boot_grace(state, node) {
            return text.to_owned();
        }

        let seconds = BOOT_GRACE.as_secs();
        format!(
            "{text}. It has not been seen since the masters started, and has {seconds} s to boot before its pods are \
             replaced"
        )
    }

    fn remedy(self, state: &State, node: &str) -> String {
        match self {
            Self::NotReady => format!("See `kubectl describe node {node}`, and run `hactl doctor` on that machine"),
            Self::KubeletSilent | Self::NoEvidence => local_remedy(state, node).unwrap_or_else(|| {
                "Start hactl on that machine (`systemctl restart hactl`), or check that it reaches the masters' API \
                 (by default port 6443)"
                    .to_owned()
            }),
            Self::Frozen => "Check its memory and storage, or reboot it".to_owned(),
            Self::Unreachable if blocked::is_in_boot_grace(state, node) => {
                format!("Start the machine. To stop waiting, run `kubectl annotate node {node} {AWAITING_BOOT}-`")
            }
            Self::Unreachable => {
                local_remedy(state, node).unwrap_or_else(|| "Start the machine, or repair its network".to_owned())
            }
            Self::OutOfService => format!("When the machine is back, run {}", untaint_command(node)),
        }
    }

    fn code(self) -> Code {
        match self {
            Self::NotReady => Code::NodeNotReady,
            Self::OutOfService => Code::NodeOutOfService,
            Self::KubeletSilent | Self::NoEvidence | Self::Frozen | Self::Unreachable => Code::NodeUnreachable,
        }
    }
}

/// Returns how to start a node of `hactl local`, which has a loopback address. `None` for any other or a damaged Node.
fn local_remedy(state: &State, node: &str) -> Option<String> {
    let object = record::decode_or_skip::<Node>(state.get(&Key::node(node))?)?;
    let addresses = object.status?.addresses?;
    let primary = addresses.first()?.address.parse::<IpAddr>().ok()?;
    if !primary.is_loopback() {
        return None;
    }
    Some(format!("Start the node. In a local cluster, run `hactl local start {node}`"))
}

fn has_ready_node(state: &State) -> bool {
    state.list(NODES, None).any(|(_, node)| NodeHeader::new(node).is_ready())
}

fn untaint_command(node: &str) -> String {
    format!("`kubectl taint node {node} {OUT_OF_SERVICE}-`")
}

/// Why a stateful pod is not simply replaced on another node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitReason {
    /// The pod's data is on the node.
    LocalVolume,
    /// The pod moves by itself when its fencing lease has expired.
    FencingLease,
    /// The pod's identity or claim moves only when the old pod is known to have stopped.
    Unconfirmed,
    /// The pod is terminating, and its controller creates the next one only when it is known to have stopped.
    Termination,
}

impl WaitReason {
    const ALL: [Self; 4] = [Self::Unconfirmed, Self::Termination, Self::LocalVolume, Self::FencingLease];

    /// Returns why a pod waits for this node, if it does. The pod is bound to the node or to none.
    fn for_pod(state: &State, key: &Key, pod: &Record, node: &str) -> Option<Self> {
        if PodHeader::new(pod).is_finished() {
            return None;
        }
        if storage::is_pinned(state, pod, node) {
            return Some(Self::LocalVolume);
        }
        if pod.header.node.is_empty() {
            return claim_holder(state, key, pod, node)
                .and_then(|(key, holder)| Self::for_pod(state, key, holder, node));
        }
        if lease::occupies_node(pod) && fence::check_pod(state, key, pod).is_ok() {
            return Some(Self::FencingLease);
        }
        let controller = query::controller_of(pod).and_then(|uid| state.by_uid(uid));
        let is_stateful = lease::is_exclusive(pod)
            || controller.is_some_and(|owner| owner.resource == "statefulsets")
            || storage::claims_of(&key.namespace, pod)
                .any(|claim| is_exclusive(state, &claim) && !storage::is_ephemeral(state, &claim, pod));
        if is_stateful {
            return Some(Self::Unconfirmed);
        }
        if delays_successor(state, pod) { Some(Self::Termination) } else { None }
    }

    /// Returns what the operator can do, or `None` where the description of the node says it all.
    fn advice(self, node: &str, outage: OutageState) -> Option<String> {
        let rule = if self == Self::Termination {
            "A Deployment with the strategy Recreate, or a Job with podReplacementPolicy Failed, creates its next pod"
        } else {
            "A StatefulSet pod or a ReadWriteOnce claim moves"
        };
        match (self, outage) {
            (Self::LocalVolume, OutageState::Unreachable | OutageState::OutOfService) => Some(format!(
                "A pod with a local volume cannot move: its data is on {node}, and it resumes when that machine \
                 returns. Only if the machine is gone for good, run `hactl cluster give-up {node}`: the pod starts \
                 empty elsewhere, which gives up that data and cannot be undone. Do not delete the claim: its data is \
                 then deleted with the pod, even if the machine has returned"
            )),
            (Self::FencingLease, OutageState::Unreachable) => Some(
                "A pod that runs at most once moves by itself when its fencing lease has expired and its volumes \
                 are detached"
                    .to_owned(),
            ),
            (Self::Unconfirmed | Self::Termination, OutageState::Unreachable) => Some(format!(
                "{rule} only when the old pod is known to have stopped. Only \
                 if the machine is really off (otherwise two pods may write the same data), run `kubectl taint node \
                 {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute`. When the machine is back, run {}",
                untaint_command(node)
            )),
            (Self::Unconfirmed | Self::Termination, OutageState::Frozen | OutageState::NotReady) => Some(format!(
                "{rule} only when the old pod is known to have stopped. \
                 Repair or reboot the machine. Or switch it off, and only when it is really off (otherwise two pods \
                 may write the same data), run `kubectl taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute`. \
                 When the machine is back, run {}",
                untaint_command(node)
            )),
            (Self::Unconfirmed | Self::Termination, OutageState::KubeletSilent | OutageState::NoEvidence) => {
                Some(format!(
                    "{rule} only when the old pod is known to have stopped, \
                 which hactl on {node} must confirm: run `systemctl restart hactl` there"
                ))
            }
            (Self::LocalVolume, OutageState::Frozen | OutageState::NotReady) => {
                Some(format!("A pod with a local volume cannot move: it resumes when {node} is repaired"))
            }
            // The pod may still run there.
            (Self::LocalVolume, OutageState::KubeletSilent | OutageState::NoEvidence) => None,
            // The operator has already released the pod.
            (Self::Unconfirmed | Self::Termination | Self::FencingLease, OutageState::OutOfService) => None,
            (
                Self::FencingLease,
                OutageState::NotReady | OutageState::KubeletSilent | OutageState::NoEvidence | OutageState::Frozen,
            ) => None,
        }
    }
}

/// Returns whether a bound pod's identity or claim would move only when the pod is known to have stopped.
pub(crate) fn needs_confirmed_stop(state: &State, key: &Key, pod: &Record) -> bool {
    WaitReason::for_pod(state, key, pod, &pod.header.node) == Some(WaitReason::Unconfirmed)
}

/// Returns whether an eviction alone would not move a bound pod.
pub(super) fn is_stateful(state: &State, key: &Key, pod: &Record) -> bool {
    WaitReason::for_pod(state, key, pod, &pod.header.node).is_some()
}

/// Returns whether a pod is terminating, and its controller waits for its end. An unreadable controller does nothing.
fn delays_successor(state: &State, pod: &Record) -> bool {
    let controller = |owned: &Record, resource: Resource<'_>| {
        let owner = state.by_uid(query::controller_of(owned)?)?;
        if Resource::of(owner) == resource { state.get(owner) } else { None }
    };
    if pod.header.deletion_ms == 0 {
        return false;
    }
    if let Some(job) = controller(pod, JOBS) {
        let Some(Job { spec: Some(spec), .. }) = record::decode_or_skip(job) else { return false };
        return JobHeader::new(job).outcome().is_none() && text(&spec.pod_replacement_policy) == "Failed";
    }

    let Some(set) = controller(pod, REPLICA_SETS) else { return false };
    let Some(deployment) = controller(set, DEPLOYMENTS) else { return false };
    let Some(ReplicaSet { spec: Some(set), .. }) = record::decode_or_skip(set) else { return false };
    let Some(Deployment { spec: Some(spec), status, .. }) = record::decode_or_skip(deployment) else { return false };
    let recreates = spec.strategy.is_some_and(|strategy| text(&strategy.type_) == "Recreate");
    let has_pods = status.and_then(|status| status.replicas).is_some_and(|pods| pods > 0);
    recreates && set.replicas == Some(0) && spec.replicas != Some(0) && !has_pods
}

/// Returns what releases a bound pod that waits for its failed node, without the last full stop.
pub(crate) fn advice_for(state: &State, key: &Key, pod: &Record) -> Option<String> {
    let node = &pod.header.node;
    let outage = OutageState::from_node(state.get(&Key::node(node))?)?;
    WaitReason::for_pod(state, key, pod, node)?.advice(node, outage)
}

/// Whether the access modes of a claim keep pods on different nodes from sharing it.
fn is_exclusive(state: &State, claim: &Key) -> bool {
    let claim = state.get(claim).and_then(|claim| record::decode_or_skip::<PersistentVolumeClaim>(claim));
    claim.is_some_and(|claim| SharingMode::from_claim(&claim) != SharingMode::Any)
}

/// Returns a pod on this node that holds an exclusive claim of the given pod.
fn claim_holder<'a>(state: &'a State, key: &Key, pod: &Record, node: &'a str) -> Option<(&'a Key, &'a Record)> {
    let claims = BTreeSet::from_iter(storage::claims_of(&key.namespace, pod));
    pods_on(state, node).find(|(holder_key, holder)| {
        holder_key.namespace == key.namespace
            && !PodHeader::new(holder).is_finished()
            && storage::claims_of(&key.namespace, holder)
                .any(|claim| claims.contains(&claim) && is_exclusive(state, &claim))
    })
}

fn pods_on<'a>(state: &'a State, node: &'a str) -> impl Iterator<Item = (&'a Key, &'a Record)> {
    state.on_node(node).filter_map(|key| Some((key, &**state.get(key)?)))
}

/// Explains, for `hactl why`, which node that is not Ready a pod is on or waits for. `None` if there is no such node.
pub fn explain_pod(state: &State, key: &Key, pod: &Record, now_ms: i64) -> Option<String> {
    if !pod.header.node.is_empty() {
        let node = pod.header.node.as_str();
        let outage = OutageState::from_node(state.get(&Key::node(node))?)?;
        let subject = if pod.header.deletion_ms != 0 {
            "It is terminating on".to_owned()
        } else if let Some(outlook) = outlook::describe(state, key, pod, now_ms) {
            format!("{outlook}. It is on")
        } else {
            "It is on".to_owned()
        };
        return Some(format!("{subject} node {node}. {}", explain_outage(state, key, pod, node, outage)));
    }

    let (node, outage) = failed_nodes(state).find(|(node, _)| WaitReason::for_pod(state, key, pod, node).is_some())?;
    let subject = match claim_holder(state, key, pod, node) {
        Some((holder, _)) => format!("Its claim is held by pod {} on", holder.name),
        None => "Its volume is on".to_owned(),
    };
    Some(format!("{subject} node {node}. {}", explain_outage(state, key, pod, node, outage)))
}

/// Describes a failed node and its remedy, and on further lines why the pod waits for it and what releases the pod.
fn explain_outage(state: &State, key: &Key, pod: &Record, node: &str, outage: OutageState) -> String {
    let description = outage.describe(state, node, has_ready_node(state));
    let remedy = outage.remedy(state, node);
    let mut lines = vec![format!("Node {node} {description}. {remedy}.")];

    let reason = WaitReason::for_pod(state, key, pod, node);
    if reason == Some(WaitReason::Unconfirmed)
        && lease::is_exclusive(pod)
        && let Err(volume) = fence::check_pod(state, key, pod)
    {
        lines.push(format!("It does not fail over automatically, because {volume}."));
    }
    if outage.holds_up(pod)
        && let Some(reason) = reason
        && let Some(advice) = reason.advice(node, outage)
    {
        lines.push(format!("{advice}."));
    }
    lines.join("\n")
}

/// Returns the name and the state of each node that is not Ready.
fn failed_nodes(state: &State) -> impl Iterator<Item = (&str, OutageState)> {
    state.list(NODES, None).filter_map(|(key, node)| Some((key.name.as_str(), OutageState::from_node(node)?)))
}

/// Returns the problems of all nodes, one for each node and cause. It parses every Node.
///
/// The first problem of a node that is not Ready says why, and has its blocked failovers as consequences. What a
/// silent node has reported is out of date, and is left out.
pub fn problems(state: &State) -> Vec<Problem> {
    status::group_paths(state, problems_where(state, |_| true))
}

/// Like [`problems()`], but for one node, which is the only one that is parsed.
pub fn problems_of(state: &State, node: &str) -> Vec<Problem> {
    problems_where(state, |name| name == node)
}

fn problems_where(state: &State, is_wanted: impl Fn(&str) -> bool) -> Vec<Problem> {
    let any_ready = has_ready_node(state);
    let mut blocked = blocked_failovers(state);
    let mut all = Vec::new();
    for (key, node) in state.list(NODES, None).filter(|(key, _)| is_wanted(&key.name)) {
        let name = key.name.as_str();
        let mut reports = current_reports(state, name, node);
        let mut network = status::faulty_network(name, node);
        let mut unsteady = status::unsteady(name, node);
        if let Some(outage) = OutageState::from_node(node) {
            // What explains the outage or follows from it is taken out of the node's other problems.
            let ready = health::ready_condition(node).unwrap_or_default();
            let cause = reports.iter().position(|report| report.code.as_str() == text(&ready.reason));
            let mut problem = if outage == OutageState::NotReady
                && let Some(position) = cause
            {
                reports.remove(position)
            } else {
                not_ready(state, name, outage, &ready, any_ready)
            };
            if let Some(cause) = network.take_if(|cause| cause.code == problem.code) {
                problem = Problem { since: problem.since, ..cause };
            }
            problem.consequences = blocked.remove(name).unwrap_or_default();
            problem.consequences.extend(unsteady.take());
            all.push(problem);
        } else {
            all.extend(takes_no_pods(name, node));
        }
        all.extend(reports);
        all.extend(network);
        all.extend(unsteady);
    }
    all
}

/// Returns the problems that a node reports about itself. Those of a silent node are out of date, and are left out.
fn current_reports(state: &State, name: &str, node: &Record) -> Vec<Problem> {
    if NodeHeader::new(node).is_unknown() {
        return Vec::new();
    }
    // An unreadable Node is a problem of its own in the status.
    let Some(node) = record::decode_or_skip::<Node>(node) else { return Vec::new() };
    let mut reports = reported(name, &node);
    for report in reports.iter_mut().filter(|report| report.code == Code::ConntrackFull) {
        problems::name_client(state, name, report);
    }
    reports
}

/// Describes a node that is not Ready, given its Ready condition.
fn not_ready(state: &State, name: &str, outage: OutageState, ready: &NodeCondition, any_ready: bool) -> Problem {
    let mut message = format!("node {name} {}", outage.describe(state, name, any_ready));
    let cause = text(&ready.message);
    if outage == OutageState::NotReady && !cause.is_empty() {
        message = format!("{message}: {cause}");
    }

    let problem = Problem::new(outage.code(), message, outage.remedy(state, name)).about(Subject::node(name));
    Problem { since: typed::time_ms(&ready.last_transition_time).map(|ms| ms / 1000), ..problem }
}

/// Describes a Ready node that is out of service or restarting.
fn takes_no_pods(name: &str, node: &Record) -> Option<Problem> {
    let problem = if has_out_of_service_taint(node) {
        let message = format!("node {name} is ready but still marked out of service, so it runs no pods");
        Problem::new(Code::NodeOutOfService, message, format!("Run {}", untaint_command(name)))
    } else if NodeHeader::new(node).restarting_instance().is_some() {
        let message = format!(
            "node {name} announced a restart of hactl: its pods keep running, and it gets no new ones until hactl \
             is back"
        );
        Problem::new(Code::NodeRestarting, message, format!("If this lasts, run `systemctl start hactl` on {name}"))
    } else {
        return None;
    };
    Some(problem.about(Subject::node(name)))
}

/// Returns the failovers that cannot finish, by the name of their node.
fn blocked_failovers(state: &State) -> BTreeMap<&str, Vec<Problem>> {
    let mut failed = Vec::from_iter(failed_nodes(state));
    let mut blocked = BTreeMap::<&str, Vec<Problem>>::new();
    if failed.is_empty() {
        return blocked;
    }

    // These nodes need a decision of the operator.
    failed.sort_by_key(|(_, outage)| *outage != OutageState::Unreachable);
    let pending = state.list(PODS, None).map(|(key, pod)| (key, &**pod)).filter(|(_, pod)| {
        pod.header.node.is_empty() && PodHeader::new(pod).is_active() && PodHeader::new(pod).has_claims()
    });
    let pending = Vec::from_iter(pending.take(MAX_PENDING_PODS));
    for (node, outage) in failed.into_iter().take(MAX_NODES) {
        let mut problems = waiting_pods(state, node, outage, &pending);
        if outage == OutageState::Unreachable {
            problems.extend(blocked::undeclared_pods(state, node));
        }
        blocked.insert(node, problems);
    }
    for (node, problem) in blocked::halted_evictions(state).into_iter().chain(blocked::blocked_replacements(state)) {
        blocked.entry(node).or_default().push(problem);
    }
    blocked
}

/// Returns one problem for each reason for which pods wait for this node.
fn waiting_pods(state: &State, node: &str, outage: OutageState, pending: &[(&Key, &Record)]) -> Vec<Problem> {
    let mut waiting = Vec::new();
    let held_up = pods_on(state, node).filter(|(_, pod)| outage.holds_up(pod));
    waiting.extend(held_up.filter_map(|(key, pod)| Some((key, WaitReason::for_pod(state, key, pod, node)?))));
    waiting.extend(pending.iter().filter_map(|&(key, pod)| Some((key, WaitReason::for_pod(state, key, pod, node)?))));
    let describe = |reason: WaitReason| {
        let advice = reason.advice(node, outage)?;
        let pods = Vec::from_iter(waiting.iter().filter(|(_, own)| *own == reason).map(|(key, _)| key));
        let named = pods.iter().take(MAX_NAMED_PODS).map(|key| format!("{}/{}", key.namespace, key.name));
        let named = Vec::from_iter(named).join(", ");
        let subject = match pods.len() {
            0 => return None,
            1 => format!("pod {named} waits"),
            2..=MAX_NAMED_PODS => format!("pods {named} wait"),
            count => format!("pods {named} and {} more wait", count - MAX_NAMED_PODS),
        };
        let problem = Problem::new(Code::FailoverBlocked, format!("{subject} for node {node}"), advice);
        Some(problem.about(Subject::node(node)))
    };
    WaitReason::ALL.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};
    use state::Resource;
    use state::resource::{CLAIMS, STORAGE_CLASSES};

    use super::*;
    use crate::harness::{ControllerTestHarness, deployment, job_spec, named, with};
    use crate::object::json;
    use crate::scheduler::explain;

    const RELEASE: &str = "`kubectl taint node node-1 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`";
    const UNTAINT: &str = "`kubectl taint node node-1 node.kubernetes.io/out-of-service-`";

    /// Returns two nodes with a workload `db` on node-1, and a ReadWriteOnce claim of this class unless that is empty.
    fn cluster(resource: &str, class: &str, replicas: i64) -> ControllerTestHarness {
        let mut world = ControllerTestHarness::with_nodes(1);
        let shared = json!({
            "metadata": {"name": "shared"}, "provisioner": objects::kinds::DOCKER_DRIVER,
            "parameters": {"driver": "plugin", "shared": "true"},
        });
        world.create(STORAGE_CLASSES, shared);
        let mut spec = deployment("db", replicas)["spec"].take();
        if !class.is_empty() {
            let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
            world.create(CLAIMS, named("data", with(claim, "storageClassName", class.into())));
            spec["template"]["spec"]["volumes"] =
                json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        }
        world.create(Resource::new("apps", resource), named("db", spec));
        world.settle();
        world.create(NODES, crate::harness::node("node-2"));
        world.settle();
        world
    }

    /// Returns what `hactl why` says about each pod that does not run on node-2.
    fn why(world: &ControllerTestHarness) -> Vec<String> {
        let pods = world.state.list(PODS, None).filter(|(_, pod)| pod.header.node != "node-2");
        pods.map(|(key, pod)| explain(&world.state, key, pod, world.now.as_millisecond()).summary).collect()
    }

    fn codes(world: &ControllerTestHarness) -> Vec<Code> {
        problems(&world.state).iter().flat_map(Problem::flatten).map(|problem| problem.code).collect()
    }

    fn add_taint(world: &mut ControllerTestHarness, taint: Value) {
        world.edit(&Key::node("node-1"), |node| json::list(node, "spec.taints").push(taint));
    }

    fn mark_out_of_service(world: &mut ControllerTestHarness) {
        add_taint(world, json!({"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"}));
    }

    #[test]
    fn the_taint_is_recommended_only_where_it_is_safe_and_helps() {
        for (resource, class, pods_unreachable, waiting, expected) in [
            ("statefulsets", "", true, 1, RELEASE),
            ("statefulsets", "shared", true, 1, RELEASE),
            ("deployments", "shared", true, 2, RELEASE),
            ("statefulsets", "local-path", true, 1, "its data is on node-1, and it resumes when that machine returns"),
            ("deployments", "", true, 1, "neither its hactl nor its pods answer"),
            ("statefulsets", "", false, 1, "its pods still run. Start hactl"),
            ("deployments", "shared", false, 2, "its pods still run. Start hactl"),
        ] {
            let mut world = cluster(resource, class, 1);
            world.silence("node-1", pods_unreachable);
            world.advance(Duration::from_secs(600));
            let mut texts = why(&world);
            assert_eq!(texts.len(), waiting, "{resource} {class}: {texts:?}");
            texts.push(Vec::from_iter(problems(&world.state)[0].flatten().map(Problem::to_string)).join("\n"));
            for text in texts {
                assert!(text.contains(expected), "{resource} {class}: {text}");
                for part in [RELEASE, UNTAINT, "really off"] {
                    assert_eq!(text.contains(part), expected == RELEASE, "{resource} {class}: {text}");
                }
            }
        }
    }

    #[test]
    fn the_recommended_taint_releases_the_pod() {
        for resource in ["statefulsets", "deployments"] {
            let mut world = cluster(resource, "shared", 1);
            world.silence("node-1", true);
            world.advance(Duration::from_secs(60));
            assert!(world.pods().iter().all(|(_, pod)| pod.header.node != "node-2"), "{resource} waits");
            assert!(problems(&world.state)[0].consequences[0].message.contains("default/db-"));
            mark_out_of_service(&mut world);
            world.advance(Duration::from_secs(60));
            assert_eq!(world.pods()[0].1.header.node, "node-2", "{resource:?}");
            assert_eq!(codes(&world), [Code::NodeOutOfService]);
            assert!(problems(&world.state)[0].remedy.contains(UNTAINT));
        }
    }

    #[test]
    fn a_controller_that_waits_for_a_terminating_pod_is_explained_and_released() {
        let deployment = with(deployment("app", 1), "spec.strategy", json!({"type": "Recreate"}));
        let job = named("app", job_spec(json!({"podReplacementPolicy": "Failed"})));
        for (resource, object) in [(DEPLOYMENTS, deployment), (JOBS, job)] {
            let mut world = ControllerTestHarness::with_nodes(1);
            let workload = world.create(resource, object);
            world.settle();
            world.create(NODES, crate::harness::node("node-2"));
            world.silence("node-1", true);
            world.advance(Duration::from_secs(400));
            if resource == DEPLOYMENTS {
                assert_eq!(codes(&world), [Code::NodeUnreachable], "the failover waits for nothing");
                world.change(&workload, "spec.template.metadata.annotations", json!({"version": "2"}));
                let now_ms = world.cx().now_ms();
                let entry = crate::diagnosis::diagnose_object(&world.state, &workload, now_ms);
                let remedy = entry.cause.expect("a cause").problem.remedy;
                assert!(remedy.contains(RELEASE), "{remedy}");
            }
            assert_eq!(world.state.on_node("node-2").count(), 0, "{resource:?}");
            assert!(problems(&world.state)[0].consequences[0].remedy.contains(RELEASE), "{resource:?}");

            mark_out_of_service(&mut world);
            world.advance(Duration::from_secs(60));
            assert_eq!(world.state.on_node("node-2").count(), 1, "{resource:?}");
        }
    }

    #[test]
    fn giving_up_the_data_of_a_bound_pod_begins_with_the_node() {
        let mut world = cluster("statefulsets", "local-path", 1);
        world.silence("node-1", true);
        let text = why(&world).remove(0);
        assert!(text.contains("`hactl cluster give-up node-1`"), "{text}");
        assert!(text.contains("cannot be undone"), "{text}");
    }

    #[test]
    fn a_pending_pod_whose_data_is_on_a_dead_node_is_explained() {
        let mut world = cluster("statefulsets", "local-path", 1);
        world.silence("node-1", true);
        world.remove(&PODS.key("default", "db-0"));
        world.settle();
        assert!(why(&world)[0].contains("Its volume is on node node-1"), "{:?}", why(&world));
        assert_eq!(codes(&world), [Code::NodeUnreachable, Code::FailoverBlocked]);
        let line = problems(&world.state)[0].consequences[0].to_string();
        assert!(line.contains("pod default/db-0 waits") && line.contains("gives up that data"), "{line}");
    }

    #[test]
    fn ready_nodes_are_listed_while_restarting_or_out_of_service() {
        let mut world = ControllerTestHarness::with_nodes(2);
        assert!(problems(&world.state).is_empty());
        mark_out_of_service(&mut world);
        let now = world.cx().time();
        world.edit(&Key::node("node-2"), |node| {
            node["metadata"]["annotations"] = json!({objects::kinds::RESTARTING: now})
        });
        assert_eq!(codes(&world), [Code::NodeOutOfService, Code::NodeRestarting]);
        assert!(problems(&world.state)[0].remedy.contains(UNTAINT));
    }

    #[test]
    fn the_status_says_why_a_node_is_not_ready() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let mut node = world.object(&Key::node("node-1"));
        node["status"]["conditions"] = json!([{"type": "Ready", "status": "False", "message": "nft is missing"}]);
        world.put(&node, &Key::node("node-1"));
        assert_eq!(codes(&world), [Code::NodeNotReady]);
        assert_eq!(problems(&world.state)[0].message, "node node-1 is not ready: nft is missing");
    }

    #[test]
    fn a_report_explains_a_node_that_is_not_ready_and_is_stale_on_a_silent_one() {
        for (ready, expected) in [
            ("True", vec![Code::MemoryPressure]),
            ("False", vec![Code::NetworkNotReady, Code::MemoryPressure]),
            ("Unknown", vec![Code::NodeUnreachable]),
        ] {
            let mut world = ControllerTestHarness::with_nodes(1);
            let mut node = world.object(&Key::node("node-1"));
            node["status"]["conditions"] = json!([
                {"type": "MemoryPressure", "status": "True"},
                {"type": "Ready", "status": ready, "reason": "NetworkNotReady"},
            ]);
            world.put(&node, &Key::node("node-1"));
            assert_eq!(codes(&world), expected);
        }
    }

    #[test]
    fn waiting_pods_are_found_in_a_large_outage() {
        let mut world = cluster("statefulsets", "", 8);
        for index in 0..MAX_NODES + 2 {
            let name = format!("a-{index}");
            world.create(NODES, crate::harness::node(&name));
            world.silence(&name, false);
        }
        world.silence("node-1", true);
        let all = problems(&world.state);
        assert_eq!(all.len(), MAX_NODES + 3, "{all:?}");
        let waiting = &all[MAX_NODES + 2].consequences[0];
        assert!(waiting.message.contains("default/db-4 and 3 more wait for node node-1"), "{waiting}");
    }
}
