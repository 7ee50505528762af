//! What runners observe, and the record of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::object::json;
use serde_json::Value;

use super::{Command, Fault, Journal, Outcome, PEERS_SUFFIX, Tally};

/// The annotation that a rollout adds to a pod template.
pub(super) const UPDATED: &str = "updated";
/// Maximum number of lines in a timeline.
const MAX_TIMELINE_LINES: usize = 600;

/// The cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observation {
    /// The applications' running containers on all machines, including those that are cut off or frozen.
    pub instances: Vec<Instance>,
    /// By machine, a value that differs after each boot, such as the process ID of its init. One that is off is absent.
    pub boots: BTreeMap<String, u64>,
    /// `None` if no master serves.
    pub api: Option<ApiView>,
}

/// A running container of an application, as seen on its machine and not through hactl.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Instance {
    /// The name of the machine.
    pub machine: String,
    /// The name of the pod.
    pub pod: String,
    /// The uid of the pod.
    pub uid: String,
    /// Whether it has finished starting. A fault that only keeps clients from it does not count.
    pub is_serving: bool,
    /// Whether it has received SIGTERM. That does not change the other fields.
    pub is_stopping: bool,
    /// The records that it has loaded or acknowledged, if it keeps any. [`History`] moves them out of its samples.
    pub journal: Option<Journal>,
}

impl Instance {
    /// Returns whether it has finished starting and has not begun to stop.
    pub(super) fn serves(&self) -> bool {
        self.is_serving && !self.is_stopping
    }
}

/// What the API says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApiView {
    /// The pods in [`super::NAMESPACE`].
    pub pods: Vec<PodView>,
    /// All Nodes.
    pub nodes: Vec<NodeView>,
    /// The names of the pods that are ready endpoints, by uid.
    pub endpoints: BTreeMap<String, String>,
}

impl ApiView {
    /// Reads Pods, Nodes and EndpointSlices.
    pub fn new(pods: &[Value], nodes: &[Value], slices: &[Value]) -> Self {
        let mut endpoints = BTreeMap::new();
        let is_for_peers = |slice: &Value| {
            let service = slice["metadata"]["labels"]["kubernetes.io/service-name"].as_str();
            service.is_some_and(|name| name.ends_with(PEERS_SUFFIX))
        };
        for endpoint in
            slices.iter().filter(|slice| !is_for_peers(slice)).flat_map(|slice| json::items(slice, "endpoints"))
        {
            let target = &endpoint["targetRef"];
            // An absent condition means ready.
            if target["kind"] == "Pod" && endpoint["conditions"]["ready"] != false {
                endpoints.insert(json::text(target, "uid").to_owned(), json::text(target, "name").to_owned());
            }
        }
        Self {
            pods: pods.iter().map(PodView::new).collect(),
            nodes: nodes.iter().map(NodeView::new).collect(),
            endpoints,
        }
    }
}

/// The relevant parts of a Pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodView {
    pub(super) name: String,
    pub(super) uid: String,
    /// Empty while it is unbound.
    pub(super) node: String,
    pub(super) is_ready: bool,
    pub(super) is_deleted: bool,
    /// Whether it is marked for replacement.
    pub(super) is_marked: bool,
    /// Whether it has the template of a rollout.
    pub(super) is_updated: bool,
    /// The possibly empty reason of a pod that has failed or succeeded.
    pub(super) end_reason: Option<String>,
    /// The reason of its condition `DisruptionTarget`, or empty.
    pub(super) disruption: String,
}

impl PodView {
    /// Reads a Pod.
    pub fn new(pod: &Value) -> Self {
        let has_ended = matches!(json::text(pod, "status.phase"), "Failed" | "Succeeded");
        let disruption = json::condition(pod, "DisruptionTarget");
        Self {
            name: json::text(pod, "metadata.name").to_owned(),
            uid: json::text(pod, "metadata.uid").to_owned(),
            node: json::text(pod, "spec.nodeName").to_owned(),
            is_ready: json::condition_status(pod, "Ready") == "True",
            is_deleted: pod["metadata"]["deletionTimestamp"].is_string(),
            is_marked: json::condition_status(pod, control::failover::replica::CONDITION) == "True",
            is_updated: pod["metadata"]["annotations"][UPDATED].is_string(),
            end_reason: has_ended.then(|| json::text(pod, "status.reason").to_owned()),
            disruption: disruption.map_or("", |condition| json::text(condition, "reason")).to_owned(),
        }
    }

    pub(super) fn describe(&self) -> String {
        let parts = [
            (self.node.is_empty(), "unbound"),
            (true, self.node.as_str()),
            (true, if self.is_ready { "Ready" } else { "not Ready" }),
            (self.is_marked, "marked"),
            (self.is_deleted, "deleted"),
            (self.end_reason.is_some(), "ended"),
            (true, self.end_reason.as_deref().unwrap_or("")),
            (true, self.disruption.as_str()),
        ];
        let shown = parts.into_iter().filter(|(is_shown, text)| *is_shown && !text.is_empty());
        Vec::from_iter(shown.map(|(_, text)| text)).join(", ")
    }
}

/// The relevant parts of a Node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeView {
    pub(super) name: String,
    pub(super) is_ready: bool,
    /// The keys of its taints.
    pub(super) taints: BTreeSet<String>,
    /// Its allocatable CPU, once it has reported that.
    pub(super) cpu_millis: Option<u64>,
}

impl NodeView {
    /// Reads a Node.
    pub fn new(node: &Value) -> Self {
        let cpu = json::text(node, "status.allocatable.cpu");
        let cpu_millis = match cpu.strip_suffix('m') {
            Some(millis) => millis.parse::<u64>().ok(),
            None => cpu.parse::<u64>().ok().map(|cores| cores * 1000),
        };
        Self {
            name: json::text(node, "metadata.name").to_owned(),
            is_ready: json::condition_status(node, "Ready") == "True",
            taints: json::items(node, "spec.taints").iter().map(|taint| json::text(taint, "key").to_owned()).collect(),
            cpu_millis,
        }
    }

    pub(super) fn describe(&self) -> String {
        format!("{}, taints {:?}", if self.is_ready { "Ready" } else { "not Ready" }, self.taints)
    }
}

/// The record of a run. Times count from the moment at which all applications served.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The first observation, and each one that differs from its predecessor.
    pub(super) samples: Vec<Sample>,
    /// Each container that has kept records, in the order of their starts.
    pub(super) writers: Vec<Writer>,
    /// What was done to the cluster, in the order of the starts.
    pub(super) spans: Vec<Span>,
    /// The uids of the pods that the user has or may have evicted or deleted.
    pub(super) evicted: BTreeSet<String>,
    /// Those of them whose grace period the user has or may have set to zero.
    pub(super) forced: BTreeSet<String>,
    /// The times at which the status said that nothing is wrong, although the cluster was not as desired.
    pub(super) ok_statuses: Vec<Duration>,
    /// The steps that were carried out, and the commands that were refused.
    pub tally: Tally,
    /// The time of the last observation.
    pub(super) end: Duration,
    /// Whether a master served at that time.
    pub(super) has_api: bool,
    /// The times of the observations at which no master served.
    pub(super) api_gaps: Vec<Duration>,
}

/// An observation, with the last known view of the API.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub at: Duration,
    /// The time of the observation before, at which the previous sample still held.
    pub after: Duration,
    pub instances: Vec<Instance>,
    pub boots: BTreeMap<String, u64>,
    pub api: ApiView,
}

/// One run of a container that keeps records.
#[derive(Clone, Debug)]
pub(super) struct Writer {
    /// Its ID in journals.
    pub id: String,
    /// The container at its first observation.
    pub instance: Instance,
    /// Its records at its last observation.
    pub journal: Journal,
    /// The times of those two observations.
    pub first: Duration,
    pub last: Duration,
}

/// An event, from before it took effect until after it was undone.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub start: Duration,
    pub end: Duration,
    pub event: Event,
}

/// Something that was done to the named machine or application.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Event {
    Fault(String, Fault),
    Restart(String),
    Drain(String),
    Rollout(String),
    Exhaust(String),
    /// The pod with this uid was deleted by force.
    ForceDelete(String),
    /// One attempt at a command.
    Command(Command, Outcome),
    /// A restore or recovery, from the time of its state until the last master has been replaced.
    NewEpoch,
    /// The machine had no Node, from its deletion until the machine began to join again.
    Removal(String),
    /// During its removal, the machine was on and plugged in.
    Contact(String),
}

impl Sample {
    /// Returns the state of each machine, node, pod, endpoint and container, by its name.
    fn describe(&self) -> BTreeMap<String, String> {
        let nodes = self.api.nodes.iter().map(|node| (format!("node {}", node.name), node.describe()));
        let pods = self.api.pods.iter().map(|pod| (format!("pod {}", pod.name), pod.describe()));
        let containers = self.instances.iter().map(|instance| {
            let state = match instance {
                Instance { is_stopping: true, .. } => "stops",
                Instance { is_serving: true, .. } => "serves",
                _ => "starts",
            };
            (format!("container of {} ({:.4}) on {}", instance.pod, instance.uid, instance.machine), state.to_owned())
        });
        let endpoints = self.api.endpoints.values().map(|pod| (format!("endpoint {pod}"), "ready".to_owned()));
        let machines = self.boots.iter().map(|(name, boot)| (format!("machine {name}"), format!("boot {boot}")));
        machines.chain(nodes).chain(pods).chain(endpoints).chain(containers).collect()
    }
}

impl History {
    pub(super) fn record(&mut self, at: Duration, observation: Observation) {
        let Observation { mut instances, boots, api } = observation;
        let after = std::mem::replace(&mut self.end, at);
        self.has_api = api.is_some();
        if api.is_none() {
            self.api_gaps.push(at);
        }
        instances.sort_by(|left, right| (&left.uid, &left.machine).cmp(&(&right.uid, &right.machine)));
        for instance in &mut instances {
            if let Some(journal) = instance.journal.take() {
                self.record_journal(at, instance, journal);
            }
        }

        let last = self.samples.last();
        let Some(api) = api.or_else(|| last.map(|last| last.api.clone())) else { return };
        if last.is_none_or(|last| last.instances != instances || last.boots != boots || last.api != api) {
            self.samples.push(Sample { at, after, instances, boots, api });
        }
    }

    fn record_journal(&mut self, at: Duration, instance: &Instance, journal: Journal) {
        let Some(id) = journal.writer() else { return };
        if let Some(writer) = self.writers.iter_mut().rfind(|writer| writer.id == id) {
            writer.journal = journal;
            writer.last = at;
        } else {
            self.writers.push(Writer { id: id.to_owned(), instance: instance.clone(), journal, first: at, last: at });
        }
    }

    /// Returns a line for each step and for each change of a machine, node, pod, endpoint or container, up to 600.
    pub fn timeline(&self) -> String {
        let mut lines = Vec::new();
        for span in &self.spans {
            lines.push((span.start, format!("BEGIN {:?}", span.event)));
            lines.push((span.end, format!("END {:?}", span.event)));
        }

        let mut before = BTreeMap::<String, String>::new();
        for sample in &self.samples {
            let now = sample.describe();
            let changed = now.iter().filter(|(name, state)| before.get(*name) != Some(*state));
            lines.extend(changed.map(|(name, state)| (sample.at, format!("{name}: {state}"))));
            let gone = before.keys().filter(|name| !now.contains_key(*name));
            lines.extend(gone.map(|name| (sample.at, format!("{name}: gone"))));
            before = now;
        }
        lines.sort_by_key(|(at, _)| *at);

        let omitted = lines.len().saturating_sub(MAX_TIMELINE_LINES);
        lines.truncate(MAX_TIMELINE_LINES);
        if omitted > 0 {
            lines.push((self.end, format!("and {omitted} more changes")));
        }
        Vec::from_iter(lines.iter().map(|(at, text)| format!("{:>7.1} {text}", at.as_secs_f64()))).join("\n")
    }
}
