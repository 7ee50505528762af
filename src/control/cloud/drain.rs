//! How nodes of groups leave: the idle, those beyond the maximum, and the outdated, each of these after its successor is ready.
//!
//! ```text
//! idle for long, too many ─────────────────┬─▶ tainted ─▶ pods evicted within their budgets ─▶ empty ─▶ its machine is doomed
//! outdated ─▶ waits for one more current ──┘
//! ```
//!
//! All that is remembered stands on the Node. **Invariant:** one node with pods leaves at a time, and none that holds what would
//! be lost: a pod that nobody would make again, or a local volume.

use objects::meta;
use serde_json::Value;
use state::{Command, Key, Record, State};

use super::groups::{self, Fleet, Stock, sum};
use super::model::Instance;
use super::spec::Spec;
use super::{COMPONENT, Seen, set_taint};
use crate::controllers::provision;
use crate::scheduler::Simulation;
use crate::{Context, emit, eviction, json, record, storage};

const ANNOTATIONS: &str = "metadata.annotations";
/// These three are the Cluster Autoscaler's, and known to charts.
const TAINT: &str = "ToBeDeletedByClusterAutoscaler";
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
const KEPT: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
const IDLE_SINCE: &str = "hactl.io/idle-since";
const DRAINED_SINCE: &str = "hactl.io/drained-since";
/// On an outdated node: it leaves when so many current ones of its group are ready.
const SUCCESSORS: &str = "hactl.io/successors";
/// A node is idle whose pods request less than this of its cpu and of its memory, and would fit elsewhere.
const IDLE_PERCENT: i64 = 50;
/// For load balancers to let go of it.
const DRAIN_MIN_MS: i64 = 15_000;
/// An idle node that cannot be emptied within this stays.
const DRAIN_MAX_MS: i64 = 10 * 60_000;
/// Looked at closely in one round, the emptiest first.
const IDLE_MAX: usize = 30;

pub(super) fn is_draining(node: &Record) -> bool {
    emit::field(node, "taints").contains(TAINT)
}

/// The pods that would have to go elsewhere.
pub(super) fn guests<'a>(root: &'a State, node: &'a str) -> impl Iterator<Item = (&'a Key, &'a Record)> {
    let is_daemon = |pod| {
        emit::controller_of(pod).and_then(|uid| root.by_uid(uid)).is_some_and(|owner| owner.resource == "daemonsets")
    };
    let pods = root.on_node(node).filter_map(|key| Some((key, &**root.get(key)?)));
    pods.filter(move |(_, pod)| !emit::is_finished(pod) && !emit::is_mirror(pod) && !is_daemon(pod))
}

/// Whether terminating the machine of a silent node would kill pods that still serve: they answer on the pod network, and
/// not all of them have been evicted and have had their grace period. `now_ms` is in milliseconds since 1970.
pub(super) fn has_serving_pods(root: &State, node: &str, now_ms: i64) -> bool {
    root.get(&Key::node(node)).is_some_and(|node| emit::field(node, "pods-unreachable").is_empty())
        && guests(root, node).any(|(_, pod)| pod.header.deletion_ms == 0 || pod.header.deletion_ms > now_ms)
}

/// To parse only those that may matter.
pub(super) fn mentions(record: &Record, word: &str) -> bool {
    str::from_utf8(&record.body).is_ok_and(|body| body.contains(word))
}

/// Whether a volume lies on the machine's own disk, be its Node there or not.
pub(super) fn holds_data(root: &State, node: &str) -> bool {
    let labels = root.get(&Key::node(node)).map(|node| &node.header.labels);
    let naming = root.list("", storage::VOLUMES, None).filter(|(_, volume)| mentions(volume, node));
    naming.map(|(_, volume)| record::parse(volume)).any(|volume| {
        let affinity = json::at(&volume, "spec.nodeAffinity.required");
        provision::maker(&volume) != objects::kinds::CLOUD_DRIVER
            && !affinity.is_null()
            && labels.is_none_or(|labels| crate::placement::selects(affinity, node, labels))
    })
}

/// How many current machines an outdated one of the group waits for, and its zone.
pub(super) fn successors(root: &State, fleet: &Fleet<'_>, group: &str) -> Option<(u32, String)> {
    let mut instances = fleet.values().filter(|stock| stock.effect.owner == group).flat_map(|stock| &stock.instances);
    instances.find_map(|one| {
        let node = root.get(&Key::node(&one.name)).filter(|node| mentions(node, SUCCESSORS))?;
        Some((meta::annotation(&record::parse(node), SUCCESSORS).parse().ok()?, one.zone.clone()))
    })
}

/// A node of a group.
struct Node<'a> {
    root: &'a State,
    stock: &'a Stock<'a>,
    instance: &'a Instance,
    present: &'a Record,
    object: Value,
}

impl Node<'_> {
    fn group(&self) -> &str {
        &self.stock.effect.owner
    }

    fn guests(&self) -> impl Iterator<Item = (&Key, &Record)> {
        guests(self.root, &self.instance.name)
    }

    fn age_ms(&self, annotation: &str, cx: &Context) -> Option<i64> {
        meta::time(&self.object, &["metadata", "annotations", annotation])
            .map(|since| cx.now_ms() - since.as_millisecond())
    }

    fn successors(&self) -> Option<u32> {
        meta::annotation(&self.object, SUCCESSORS).parse().ok()
    }

    fn edit(&self, change: impl FnOnce(&mut Value)) -> Option<Command> {
        let mut node = self.object.clone();
        change(&mut node);
        (node != self.object).then(|| emit::update_spec(&Key::node(&self.instance.name), self.present, &mut node))?
    }

    /// Why it must stay.
    fn obstacle(&self) -> Option<String> {
        if meta::annotation(&self.object, KEPT) == "true" {
            return Some(format!("it has the annotation {KEPT}"));
        }
        let pod = self.guests().find_map(|(key, pod)| match meta::annotation(&record::parse(pod), SAFE_TO_EVICT) {
            "true" => None,
            "false" => Some(format!("pod {}/{} is not safe-to-evict", key.namespace, key.name)),
            _ => emit::controller_of(pod)
                .is_none()
                .then(|| format!("nobody would make pod {}/{} again", key.namespace, key.name)),
        });
        pod.or_else(|| {
            holds_data(self.root, &self.instance.name).then(|| "a PersistentVolume lies on its own disk".into())
        })
    }

    fn begin(&self, why: &str, cx: &mut Context) -> Option<Command> {
        let tainted = self.edit(|node| {
            set_taint(node, TAINT, true);
            json::set_entry(node, ANNOTATIONS, DRAINED_SINCE, cx.time().into());
        })?;
        Some(emit::told(
            tainted,
            emit::tell(
                self.root,
                &self.object,
                (COMPONENT, "ScaleDown"),
                &format!("The node is drained and removed: {why}"),
                cx,
            ),
        ))
    }

    fn call_off(&self) -> Option<Command> {
        self.edit(|node| {
            set_taint(node, TAINT, false);
            json::remove_entry(node, ANNOTATIONS, SUCCESSORS);
            json::remove_entry(node, ANNOTATIONS, DRAINED_SINCE);
            json::remove_entry(node, ANNOTATIONS, IDLE_SINCE);
        })
    }

    fn blocked(&self, why: &str, cx: &mut Context) -> Option<Command> {
        emit::warn_once(
            self.root,
            &self.object,
            (COMPONENT, "ScaleDownBlocked"),
            &format!("The node should go, but {why}"),
            cx,
        )
    }

    /// Of those under one budget the first is taken, and the others are refused and planned again.
    fn evict(&self, cx: &mut Context) -> Vec<Command> {
        let evict = |(key, pod): (&Key, &Record)| match eviction::charge(self.root, key, pod, cx) {
            Ok(charge) => {
                Some(emit::told(emit::delete_with(key, pod, cx, |pod| eviction::note_target(pod, cx))?, charge))
            }
            Err(_) => self.blocked(
                &format!("the disruption budget of pod {}/{} allows no eviction now", key.namespace, key.name),
                cx,
            ),
        };
        self.guests().filter_map(evict).collect()
    }

    fn end(&self, cx: &Context) -> Option<Command> {
        let mut stock =
            Stock { effect: self.stock.effect.clone(), pool: self.stock.pool.clone(), instances: Vec::new() };
        stock.doom(self.instance);
        stock.write(self.root, &self.instance.pool, cx)
    }
}

struct Shrinking<'a> {
    root: &'a State,
    spec: &'a Spec,
    fleet: &'a Fleet<'a>,
    nodes: Vec<Node<'a>>,
}

pub(super) fn plan(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    let Some(spec) = &Spec::of(root).filter(|_| seen.is_current()) else { return Vec::new() };
    let fleet = &groups::fleet(root, seen);
    let nodes = fleet.values().flat_map(|stock| {
        stock.instances.iter().filter_map(move |instance| {
            let present = root.get(&Key::node(&instance.name))?;
            Some(Node { root, stock, instance, present, object: record::parse(present) })
        })
    });
    let all = Shrinking { root, spec, fleet, nodes: nodes.collect() };
    let leaving = Vec::from_iter(
        all.nodes.iter().filter(|node| node.successors().is_some() || node.age_ms(DRAINED_SINCE, cx).is_some()),
    );
    if !leaving.is_empty() || fleet.values().any(|stock| stock.coming(root, cx) > 0) {
        return leaving.into_iter().flat_map(|node| all.go_on(node, cx)).collect();
    }
    let mut commands = Vec::new();
    let mut unwanted =
        Vec::from_iter(all.nodes.iter().filter(|node| all.is_surplus(node) || !node.stock.is_current(spec)));
    unwanted.sort_by_cached_key(|node| (node.stock.is_current(spec), node.guests().count()));
    for node in unwanted {
        match node.obstacle().or_else(|| all.lack()) {
            Some(why) => commands.extend(node.blocked(&why, cx)),
            None if all.is_surplus(node) => {
                return Vec::from_iter(node.begin("its group has more than its maximum", cx));
            }
            None => {
                let needed = all.current(node.group()) + 1;
                return Vec::from_iter(
                    node.edit(|node| json::set_entry(node, ANNOTATIONS, SUCCESSORS, needed.to_string().into())),
                );
            }
        }
    }
    commands.extend(all.idle(cx));
    commands
}

impl Shrinking<'_> {
    fn size(&self, group: &str) -> u32 {
        sum(self.fleet, group, |stock| stock.pool.size)
    }

    /// And ready.
    fn current(&self, group: &str) -> u32 {
        sum(self.fleet, group, |stock| if stock.is_current(self.spec) { stock.ready(self.root) } else { 0 })
    }

    fn is_surplus(&self, node: &Node<'_>) -> bool {
        self.size(node.group()) > self.spec.groups.get(node.group()).map_or(0, |group| group.max())
    }

    /// A group that is to take over from another has its machines first.
    fn lack(&self) -> Option<String> {
        self.spec
            .groups
            .iter()
            .find(|(name, group)| self.size(name) < group.min)
            .map(|(name, _)| format!("group {name} has not its minimum"))
    }

    fn go_on(&self, node: &Node<'_>, cx: &mut Context) -> Vec<Command> {
        let (is_current, has_group) = (node.stock.is_current(self.spec), self.spec.groups.contains_key(node.group()));
        Vec::from_iter(match (node.age_ms(DRAINED_SINCE, cx), node.successors()) {
            _ if node.obstacle().is_some() => node.call_off(),
            (None, _) if is_current || !has_group => node.call_off(),
            (None, needed) if Some(self.current(node.group())) < needed => {
                let is_coming = sum(self.fleet, node.group(), |stock| stock.coming(self.root, cx)) > 0;
                node.blocked("its zone gives no successor; see `hactl cloud status`", cx).filter(|_| !is_coming)
            }
            (None, _) => node.begin("a machine as the spec says now has taken its place", cx),
            (Some(_), _) if !is_draining(node.present) => node.call_off(),
            (Some(age_ms), _) if node.guests().next().is_none() => node.end(cx).filter(|_| age_ms >= DRAIN_MIN_MS),
            (Some(age_ms), _) if age_ms > DRAIN_MAX_MS && is_current => node.call_off(),
            (Some(_), _) => return node.evict(cx),
        })
    }

    /// Notes since when nodes are idle, and drains those that have been for long: all the empty, and one other.
    fn idle(&self, cx: &mut Context) -> Vec<Command> {
        let spare = self.spec.groups.iter().map(|(name, group)| {
            (name.as_str(), sum(self.fleet, name, |stock| stock.ready(self.root)).saturating_sub(group.min))
        });
        let mut spare = std::collections::BTreeMap::from_iter(spare);
        if spare.values().all(|spare| *spare == 0) {
            return self.nodes.iter().filter_map(Node::call_off).collect();
        }
        let mut simulation = Simulation::of(self.root);
        // A machine that has just come for these is not idle.
        for (key, pod) in groups::unplaced(self.root).take(1000) {
            simulation.place(key, pod);
        }
        let nodes = self.nodes.iter().filter_map(|node| {
            Some((node, self.spec.groups.get(node.group())?, simulation.percent(&node.instance.name)))
        });
        let mut nodes = Vec::from_iter(nodes);
        nodes.sort_by_key(|(node, group, percent)| (node.age_ms(IDLE_SINCE, cx).is_none(), group.priority, *percent));
        let (mut commands, mut budget, mut evicts) = (Vec::new(), IDLE_MAX, false);
        for (node, group, percent) in nodes {
            let spare = spare.entry(node.group()).or_default();
            let may_go = *spare > 0
                && budget > 0
                && percent < IDLE_PERCENT
                && emit::is_ready(node.present)
                && node.obstacle().is_none();
            budget -= usize::from(may_go);
            let is_allowed = || node.guests().all(|(key, pod)| eviction::charge(self.root, key, pod, cx).is_ok());
            if !(may_go && is_allowed() && simulation.vacate(&node.instance.name, node.guests().collect())) {
                commands.extend(node.call_off());
                continue;
            }
            *spare -= 1;
            commands.extend(match node.age_ms(IDLE_SINCE, cx) {
                None => node.edit(|node| json::set_entry(node, ANNOTATIONS, IDLE_SINCE, cx.time().into())),
                Some(idle_ms) if idle_ms < i64::from(group.idle_seconds) * 1000 => None,
                Some(_) if node.guests().next().is_some() && std::mem::replace(&mut evicts, true) => None,
                Some(_) => node.begin("it is idle", cx),
            });
        }
        commands
    }
}
