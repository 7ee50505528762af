//! What the cluster wants of its cloud, and what the cloud's word means for the cluster.
//!
//! ```text
//! Nodes, Services, claims, pods, kube-system/hactl-cloud ─ ROWS ─▶ journal ─ crate `cloud` ─▶ the provider's calls
//!          ▲                                                          │ outcomes                    │ instances
//!          └────────────────────────── ROWS ◀─────────────────────────┴────────── Seen ◀────────────┘
//! ```
//!
//! Not here: any provider's words. **Invariant:** nothing is made in the cloud that the journal does not name before, and a name
//! leaves the journal only after its thing has left the cloud.

mod annotations;
pub mod boot;
mod disks;
mod drain;
mod groups;
pub mod journal;
pub mod masters;
pub mod model;
mod nodes;
mod services;
pub mod spec;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use state::{Command, Event, Key, Record, State};

use crate::{Context, emit, json, storage};
use model::{Instance, Problem, Shape};
pub use nodes::UNINITIALIZED;
pub use status::STATUS;

const COMPONENT: &str = "cloud-controller";
/// A machine that has not joined by then is replaced.
const JOINS_WITHIN_MS: i64 = 10 * 60_000;
/// And one that the cloud says runs, and that has been silent for so long.
const SILENCE_MAX: Duration = Duration::from_secs(5 * 60);

/// Which cloud, and where in it: the settings `cloud-…`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// `aws`, `azure`, `gcp` or `external`.
    pub provider: String,
    /// What everything of ours carries, and what its name begins with.
    pub cluster: String,
    pub region: String,
    /// Google's project, Azure's subscription.
    pub project: String,
    /// Empty: the provider's public one.
    pub endpoint: String,
}

impl Settings {
    /// Tells whether the provider's machines can prove which instance they are.
    pub fn has_instance_identity(&self) -> bool {
        self.provider != "external"
    }

    /// Those that are set, by the names of docs/settings.md.
    pub fn named(&self) -> impl Iterator<Item = (String, String)> {
        let Self { provider, cluster, region, project, endpoint } = self;
        let all = [
            ("provider", provider),
            ("cluster", cluster),
            ("region", region),
            ("project", project),
            ("endpoint", endpoint),
        ];
        all.into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (format!("cloud-{name}"), value.clone()))
    }
}

/// What the leader knows beside the state. A new one begins with nothing, and so decides the same later.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    pub cloud: Settings,
    /// By name, each with when it was first listed.
    pub instances: BTreeMap<String, (Instance, i64)>,
    /// When that list was asked for; 0: there is none yet.
    pub listed_ms: i64,
    /// Why there is no newer one.
    pub problem: Option<Problem>,
    /// Instances that were asked for by their id and are no more. That one is not listed proves nothing.
    pub gone: BTreeSet<String>,
    /// Nodes that have missed heartbeats, and for how long.
    pub silent: BTreeMap<String, Duration>,
    pub members: Vec<masters::Member>,
    /// By machine type.
    pub shapes: BTreeMap<String, Result<Shape, Problem>>,
    /// Of the issuers: tokens hold only with it.
    pub pin: String,
}

impl Seen {
    fn instance(&self, name: &str) -> Option<&Instance> {
        self.instances.get(name).map(|(instance, _)| instance)
    }

    /// Whether machines may be judged by the list.
    fn is_current(&self) -> bool {
        self.listed_ms != 0 && self.problem.is_none()
    }

    /// How old the list may get: less while machines come and go, and least when one has just fallen silent.
    pub fn list_every(&self, root: &State) -> Duration {
        let (soonest, busy, idle) = (Duration::from_secs(2), Duration::from_secs(5), Duration::from_secs(60));
        let is_busy = journal::all(root, "pool").values().any(|one| {
            one.is_wanted()
                && (one.short_ms.is_some()
                    || matches!(&one.resource, model::Resource::Pool(pool) if !pool.doomed.is_empty()))
        }) || journal::all(root, "machine")
            .iter()
            .any(|(name, one)| one.phase == journal::Phase::Done && self.instance(name).is_none())
            || self
                .instances
                .values()
                .any(|(one, since_ms)| one.address.is_empty() && self.listed_ms - since_ms < JOINS_WITHIN_MS);
        let silences = self.silent.values().copied().chain(self.members.iter().filter_map(|member| member.silent));
        silences.map(|silence| (silence / 3).max(soonest)).fold(if is_busy { busy } else { idle }, Duration::min)
    }

    /// Takes the answer to a list that was asked for at `asked_ms`, with these ids in doubt.
    pub fn take_list(&mut self, root: &State, asked_ms: i64, doubted: Vec<String>, listed: Vec<Instance>) {
        let still = self.doubted(root);
        self.gone.extend(doubted);
        self.gone.retain(|id| still.contains(id) && listed.iter().all(|one| one.id != *id));
        let since = |one: &Instance| self.instances.get(&one.name).map_or(asked_ms, |(_, since_ms)| *since_ms);
        self.instances = listed.iter().map(|one| (one.name.clone(), (one.clone(), since(one)))).collect();
        (self.listed_ms, self.problem) = (asked_ms, None);
        self.take_members(self.members.clone());
    }

    /// A member goes by its machine's name: a restore gives it another. Returns whether anything has changed.
    pub fn take_members(&mut self, mut members: Vec<masters::Member>) -> bool {
        for member in members.iter_mut().filter(|member| !member.name.starts_with(&self.cloud.cluster)) {
            let is_it = |one: &Instance| {
                one.pool.is_empty() && member.address == format!("{}:{}", one.address, model::API_PORT)
            };
            if let Some((name, _)) = self.instances.iter().find(|(_, (one, _))| is_it(one)) {
                member.name.clone_from(name);
            }
        }
        std::mem::replace(&mut self.members, members) != self.members
    }

    /// The ids of the instances that may be dead.
    pub fn doubted(&self, root: &State) -> BTreeSet<String> {
        let nodes =
            self.silent.keys().filter_map(|name| Some(nodes::instance_id(root.get(&Key::node(name))?).to_owned()));
        let silent = self.members.iter().filter(|member| member.silent.is_some());
        let masters = silent.filter_map(|member| Some(journal::get(root, &member.name)?.made.id));
        nodes.chain(masters).filter(|id| !id.is_empty()).collect()
    }
}

/// Plans all of its concern, on a root that holds the outcomes of the rows before it.
pub type Row = fn(&State, &Seen, &mut Context) -> Vec<Command>;

pub const ROWS: &[Row] = &[
    nodes::plan,
    nodes::routes,
    services::plan,
    disks::plan,
    masters::plan,
    groups::tend,
    groups::grow,
    drain::plan,
    status::plan,
];

/// Whether the rows should look again soon.
pub fn depends_on(event: &Event) -> bool {
    let any = |holds: fn(&Record) -> bool| event.old.iter().chain(&event.new).any(|one| holds(one));
    match event.key.resource.as_str() {
        "nodes" | journal::EFFECTS | storage::CLAIMS | storage::VOLUMES => true,
        "configmaps" => event.key == spec::key(),
        "services" => any(services::concerns),
        "pods" => any(|pod| !emit::field(pod, "volume-claims").is_empty()),
        _ => false,
    }
}

/// Ten hex digits, the same in every version: names in the cloud are made of them.
pub fn digest(text: &str) -> String {
    let mut hasher = siphasher::sip::SipHasher24::new();
    hasher.write(text.as_bytes());
    format!("{:010x}", hasher.finish() >> 24)
}

fn warn(root: &State, object: &Value, problem: &Problem, cx: &mut Context) -> Option<Command> {
    emit::warn_once(root, object, (COMPONENT, &problem.reason()), &problem.to_string(), cx)
}

fn has_finalizer(record: &Record, finalizer: &str) -> bool {
    record.header.finalizers.iter().any(|one| one == finalizer)
}

/// Puts a NoSchedule taint on a Node, or takes it off.
fn set_taint(node: &mut Value, key: &str, wanted: bool) {
    match (json::items(node, "spec.taints").iter().any(|taint| taint["key"] == key), wanted) {
        (false, true) => json::list(node, "spec.taints").push(serde_json::json!({"key": key, "effect": "NoSchedule"})),
        (true, false) => json::list(node, "spec.taints").retain(|taint| taint["key"] != key),
        _ => {}
    }
}
