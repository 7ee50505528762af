//! DaemonSets: one pod on each node that the template is for. The scheduler binds it there, and makes room if it must.
//!
//! **Invariant:** a rollout takes an available pod away only within maxUnavailable, or beside an available one of the new template.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use state::{Event, Key, Record, State};

use super::history::{HASH, REVISIONS};
use super::workload::{self, Owned, REMAKE_MS, Workload};
use super::{deployment::share, keys_of};
use crate::{Context, Plan, Row, emit, json, placement, record};

const SETS: (&str, &str) = ("apps", "daemonsets");
const REMAKE_MS_MAX: i64 = 120_000;
/// Below `node.kubernetes.io/`.
const TOLERATED: [(&str, &str); 6] = [
    ("not-ready", "NoExecute"),
    ("unreachable", "NoExecute"),
    ("disk-pressure", "NoSchedule"),
    ("memory-pressure", "NoSchedule"),
    ("pid-pressure", "NoSchedule"),
    ("unschedulable", "NoSchedule"),
];

pub const ROW: Row = Row {
    name: "daemonset",
    watches: &[SETS, ("", "pods"), ("", "nodes"), REVISIONS],
    keys,
    plan,
    resync: |root| keys_of(root, SETS.0, SETS.1),
};

fn keys(root: &State, event: &Event) -> Vec<Key> {
    match event.key.resource.as_str() {
        "nodes" if emit::changes(event, |node| (&node.header.labels, emit::field(node, "taints"))) => {
            keys_of(root, SETS.0, SETS.1)
        }
        "nodes" => Vec::new(),
        _ => workload::keys(root, event, SETS),
    }
}

/// A node that is to have a pod.
struct Post<'a> {
    node: &'a str,
    /// Active pods, with whether they are available.
    old: Option<(Owned<'a>, bool)>,
    new: Option<(Owned<'a>, bool)>,
    /// Another is on its way out.
    clearing: bool,
}

impl Post<'_> {
    fn is_available(&self) -> bool {
        self.old.iter().chain(&self.new).any(|(_, available)| *available)
    }
}

fn template(set: &Value, hash: &str) -> Value {
    let mut template = set["spec"]["template"].clone();
    json::set_entry(&mut template, "metadata.labels", HASH, hash.into());
    let of_host = json::flag(&template, "spec.hostNetwork").then_some(("network-unavailable", "NoSchedule"));
    let tolerations = json::list(&mut template, "spec.tolerations");
    for (key, effect) in TOLERATED.into_iter().chain(of_host) {
        let key = format!("node.kubernetes.io/{key}");
        tolerations.retain(|one| one["key"] != key || one["effect"] != effect);
        tolerations.push(json!({"key": key, "operator": "Exists", "effect": effect}));
    }
    template
}

fn node_of(pod: &Record) -> String {
    match pod.header.node.as_str() {
        "" => placement::named_node(&record::parse(pod)["spec"]).unwrap_or_default().to_owned(),
        node => node.to_owned(),
    }
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let Some(mut set) = Workload::read(root, key, "daemonset-controller", cx).filter(Workload::is_alive) else {
        return Plan::default();
    };
    let Some((newest, older)) = set.revisions() else { return set.plan };
    let (template, mut pods) = (template(&set.object, newest.hash()), set.claim(("", "pods"), |_| true));
    pods.sort_by_key(|(_, pod)| (pod.header.node.is_empty(), pod.created));
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    pods.iter().for_each(|pod| by_node.entry(node_of(pod.1)).or_default().push(*pod));
    let (mut posts, mut misplaced, spec) = (Vec::new(), 0, &template["spec"]);
    for (Key { name, .. }, node) in root.list("", "nodes", None) {
        let mut taints = placement::taints(node);
        // A restart of hactl changes neither where pods belong nor the status. The scheduler delays new pods meanwhile.
        taints.retain(|taint| taint["key"] != objects::kinds::RESTARTING);
        let bears = |effect| placement::untolerated(spec, &taints, &[effect]).next().is_none();
        if ["", name].contains(&json::text(spec, "nodeName"))
            && placement::is_for(spec, name, &node.header.labels)
            && bears("NoExecute")
        {
            match (bears("NoSchedule"), post(&mut set, name, by_node.remove(name).unwrap_or_default(), newest.hash())) {
                (true, post) => posts.push(post),
                (false, post) => misplaced += usize::from(post.old.or(post.new).is_some()),
            }
        }
    }
    misplaced += by_node.len();
    by_node.into_values().flatten().for_each(|pod| set.delete(pod));
    for node in if set.may_start(!pods.is_empty()) { roll(&mut set, &posts) } else { Vec::new() } {
        let mut pod = set.pod(Some(&template), &format!("{}-", key.name));
        json::set_entry(&mut pod, "spec.affinity.nodeAffinity", placement::REQUIRED, placement::only(node));
        if !set.create(("", "pods"), pod) {
            break;
        }
    }
    count(&mut set, &posts, misplaced);
    set.forget_revisions(&older, &pods);
    set.finish()
}

/// Deletes the pods of a node that have ended or are one too many.
fn post<'a>(set: &mut Workload<'_>, node: &'a str, pods: Vec<Owned<'a>>, hash: &str) -> Post<'a> {
    let mut post = Post { node, old: None, new: None, clearing: false };
    for (key, pod) in pods {
        let place = if pod.header.labels.get(HASH) == Some(hash) { &mut post.new } else { &mut post.old };
        if emit::is_active(pod) && place.is_none() {
            *place = Some(((key, pod), set.is_available(pod)));
            continue;
        }
        post.clearing = true;
        // A back-off that needs no memory: it grows with the age of the set.
        let wait_ms = ((pod.header.creation_ms - set.present.header.creation_ms) / 2).clamp(REMAKE_MS, REMAKE_MS_MAX);
        if !emit::is_finished(pod) || set.plan.is_due(pod.header.creation_ms + wait_ms, set.cx) {
            set.delete((key, pod));
        }
    }
    post
}

/// Deletes the old pods that may go; the nodes that get a new one.
fn roll<'a>(set: &mut Workload<'_>, posts: &[Post<'a>]) -> Vec<&'a str> {
    let strategy = &set.object["spec"]["updateStrategy"];
    let rolls = strategy["type"] != "OnDelete";
    let [surge, unavailable] = ["maxSurge", "maxUnavailable"]
        .map(|field| share(&strategy["rollingUpdate"][field], posts.len() as i64, true) as usize);
    let surges = rolls && surge > 0 && !crate::grants::is_asked_for(&set.object);
    let mut spare = match surges {
        true => surge.saturating_sub(
            posts.iter().filter(|post| post.old.is_some() && (post.new.is_some() || post.clearing)).count(),
        ),
        false => unavailable.max(1).saturating_sub(posts.iter().filter(|post| !post.is_available()).count()),
    };
    let mut wanting = Vec::new();
    for post in posts {
        match (post.old, post.new) {
            (None, None) if !post.clearing => wanting.push(post.node),
            (Some((old, serves)), Some((_, relieves))) if relieves || !serves => set.delete(old),
            (Some((old, false)), None) if rolls => set.delete(old),
            (Some((old, true)), None) if rolls && spare > 0 && !post.clearing => {
                spare -= 1;
                if surges { wanting.push(post.node) } else { set.delete(old) }
            }
            _ => {}
        }
    }
    wanting
}

fn count(set: &mut Workload<'_>, posts: &[Post<'_>], misplaced: usize) {
    let those = |is: fn(&Post<'_>) -> bool| posts.iter().filter(|post| is(post)).count();
    set.count(
        &[
            ("desiredNumberScheduled", posts.len()),
            ("currentNumberScheduled", those(|post| post.old.or(post.new).is_some())),
            ("numberReady", those(|post| post.old.iter().chain(&post.new).any(|((_, pod), _)| emit::is_ready(pod)))),
            ("numberMisscheduled", misplaced),
        ],
        &[
            ("updatedNumberScheduled", those(|post| post.old.is_none() && post.new.is_some())),
            ("numberAvailable", those(|post| post.is_available())),
            ("numberUnavailable", those(|post| !post.is_available())),
        ],
    );
}
