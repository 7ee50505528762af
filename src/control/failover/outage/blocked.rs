//! Finds, for `hactl cluster status`, the failovers that cannot finish: halted evictions, pods that get no stand-in,
//! and replacements that are rejected or fit on no node. `outage` describes the stateful pods.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use objects::kinds::Role;
use objects::typed;
use problem::{Code, Problem, Subject};
use state::resource::{NODES, PODS};
use state::{Key, State};

use crate::failover::gate::{self, Failures, Refusal};
use crate::failover::health::taints::OUT_OF_SERVICE;
use crate::failover::replica::{self, OverlapError};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, event, json, query, record};

/// Maximum number of nodes or pods that are named.
const MAX_NAMED: usize = 5;
/// Maximum number of workloads whose replacements are checked.
const MAX_WORKLOADS: usize = 500;
/// Maximum number of characters that are quoted from a condition's message.
const MAX_MESSAGE_CHARS: usize = 400;

/// Returns whether a node has pods, and keeps them because it may be booting.
pub(super) fn is_in_boot_grace(state: &State, node: &str) -> bool {
    let is_awaited = state.get(&Key::node(node)).is_some_and(|node| gate::booting_since_ms(node).is_some());
    is_awaited && state.on_node(node).next().is_some()
}

/// Returns a problem for each refusal of the gate, with the first of the nodes that keep their pods.
pub(super) fn halted_evictions(state: &State) -> Vec<(&str, Problem)> {
    let failures = Failures::count(state, |_, _| false);
    let (cause, remedy) = match failures.census.check_evictions() {
        Ok(()) => return kept_pods(state),
        Err(Refusal::NoGain) => {
            ("no node is ready to take their pods", "Bring one back, or add one with `hactl cluster join`")
        }
        Err(Refusal::Unconfirmed | Refusal::OverLimit) => (
            "most nodes are not ready, which suggests a network failure",
            "Bring them back, or run `hactl cluster give-up NAME` for each machine that is gone for good",
        ),
    };
    let Some(&(first, _)) = failures.nodes.first() else { return Vec::new() };
    let held = Vec::from_iter(failures.nodes.iter().map(|(key, _)| key.name.clone()));
    let message = format!("evictions are halted on {}: {cause}", name_some(&held));
    vec![(first.name.as_str(), Problem::new(Code::EvictionsHalted, message, remedy))]
}

/// Returns a problem for each failed node with serving pods whose eviction the gate has rejected.
fn kept_pods(state: &State) -> Vec<(&str, Problem)> {
    let mut problems = Vec::new();
    for (key, node) in state.list(NODES, None).filter(|(_, node)| !NodeHeader::new(node).is_ready()) {
        let kept = state.on_node(&key.name).filter(|pod| {
            state.get(pod).is_some_and(|pod| gate::is_serving(node, pod))
                && event::exists(state, pod, gate::KEPT_MESSAGE)
        });
        let kept = Vec::from_iter(kept.map(|pod| format!("{}/{}", pod.namespace, pod.name)));
        if !kept.is_empty() {
            let message = format!(
                "node {} keeps pods that still serve, because nothing could take their place: {}",
                key.name,
                name_some(&kept)
            );
            let remedy = "Repair the node, or add one that fits them with `hactl cluster join`";
            problems.push((key.name.as_str(), Problem::new(Code::EvictionsHalted, message, remedy)));
        }
    }
    problems
}

/// Returns the problems of a failed node's pods that are down, and would get stand-ins if their owners allowed it: one
/// for the pods without local data, and one for the others.
pub(super) fn undeclared_pods(state: &State, node: &str) -> Vec<Problem> {
    let mut groups = BTreeMap::<bool, (Vec<String>, BTreeSet<String>)>::new();
    for key in state.on_node(node) {
        let Some(pod) = state.get(key) else { continue };
        let header = PodHeader::new(pod);
        if !header.is_active() || header.is_ready() || header.is_awaited() {
            continue;
        }
        if let Err(OverlapError::Undeclared { data, command }) = replica::check_overlap(state, key, pod) {
            let (pods, commands) = groups.entry(data.is_some()).or_default();
            pods.push(format!("{}/{}", key.namespace, key.name));
            commands.insert(format!("`{command}`"));
        }
    }

    let mut problems = Vec::new();
    for (has_data, (pods, commands)) in groups {
        let subject = match pods.as_slice() {
            [pod] => format!("pod {pod} gets no stand-in, and waits"),
            _ => format!("pods {} get no stand-ins, and wait", name_some(&pods)),
        };
        let first =
            if has_data { "Bring the machine back before the eviction, which deletes the local data. " } else { "" };
        let remedy = format!(
            "{first}{}, run {}. Otherwise the pod is replaced after its eviction. Only if the machine is really off, \
             `kubectl taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute` evicts it now",
            replica::declaration_condition(has_data),
            name_some(&Vec::from_iter(commands))
        );
        let problem = Problem::new(Code::FailoverBlocked, format!("{subject} for node {node}"), remedy);
        problems.push(problem.about(Subject::node(node)));
    }
    problems
}

fn name_some(names: &[String]) -> String {
    let (named, rest) = names.split_at(names.len().min(MAX_NAMED));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    format!("{}{more}", named.join(", "))
}

/// Returns a problem for each workload that cannot replace a lost or evicted pod, with the failed node of that pod.
pub(super) fn blocked_replacements(state: &State) -> Vec<(&str, Problem)> {
    let mut checked = BTreeSet::new();
    let mut problems = Vec::new();
    for (node, _) in state.list(NODES, None).filter(|(_, node)| !NodeHeader::new(node).is_ready()) {
        for key in state.on_node(&node.name) {
            let evicted =
                state.get(key).filter(|pod| pod.header.deletion_ms != 0 || PodHeader::new(pod).role() == Role::Lost);
            let Some(owner) = evicted.and_then(|pod| query::controller_of(pod)) else { continue };
            if checked.len() < MAX_WORKLOADS
                && checked.insert(owner)
                && let Some((cause, remedy)) = rejection(state, owner).or_else(|| unschedulable_pod(state, owner))
                && let Some(workload) = workload_subject(state, owner)
            {
                let Key { namespace, name, .. } = key;
                let node = node.name.as_str();
                let message = format!("the replacement of pod {namespace}/{name} on node {node} is blocked: {cause}");
                problems.push((node, Problem::new(Code::ReplacementBlocked, message, remedy).about(workload)));
            }
        }
    }
    problems
}

/// Returns the workload with this UID, or the Deployment or CronJob that controls it, as the diagnosis names it.
fn workload_subject(state: &State, uid: &str) -> Option<Subject> {
    let own = state.by_uid(uid)?;
    let controller = query::controller_of(state.get(own)?).and_then(|uid| state.by_uid(uid));
    let key = controller.filter(|key| matches!(key.resource.as_str(), "deployments" | "cronjobs")).unwrap_or(own);
    let workload = record::parse_or_skip(state.get(key)?)?;
    Some(Subject::object(json::text(&workload, "kind"), &key.namespace, &key.name))
}

/// Returns why the workload with this UID cannot create pods, if it reports that, and the remedy.
fn rejection(state: &State, owner: &str) -> Option<(String, String)> {
    let key = state.by_uid(owner)?;
    // An unreadable object is a problem of its own in the status.
    let workload = record::parse_or_skip(state.get(key)?)?;
    let message = json::text(json::condition(&workload, "ReplicaFailure")?, "message");

    let namespace = &key.namespace;
    let remedy = format!(
        "Bring the node back, or remove the cause: raise a quota with `kubectl edit resourcequota -n {namespace}`; \
         repair a webhook, or exempt the pod from it with \
         `kubectl edit mutatingwebhookconfigurations,validatingwebhookconfigurations`"
    );
    Some((quote(message), remedy))
}

/// Returns why the scheduler has found no node for a pod of the workload with this UID, and the remedy.
fn unschedulable_pod(state: &State, owner: &str) -> Option<(String, String)> {
    let mut pods = query::controlled_by(state, owner, PODS);
    let (key, pod) = pods.find(|(_, pod)| pod.header.node.is_empty() && PodHeader::new(pod).is_active())?;
    let pod = record::decode_or_skip::<Pod>(pod)?;
    let scheduled = conditions::find(&pod.status.as_ref()?.conditions, "PodScheduled")?;
    let mut message = quote(scheduled.message.as_deref()?);
    if !typed::items(&pod.spec.as_ref()?.topology_spread_constraints).is_empty() {
        message.push_str(". A spread constraint counts the failed node unless it has `nodeTaintsPolicy: Honor`");
    }

    let Key { namespace, name, .. } = key;
    let remedy = format!(
        "Bring the node back, or run `hactl why {name} -n {namespace}` to see what the pod needs; \
         `hactl cluster join` adds a node"
    );
    Some((message, remedy))
}

/// Returns the start of a message as part of one line.
fn quote(message: &str) -> String {
    let start = message.trim_end_matches('.').chars().take(MAX_MESSAGE_CHARS);
    start.map(|character| if character.is_control() { ' ' } else { character }).collect()
}
