//! Scales node groups down. It chooses the nodes that are idle, exceed the group's maximum, or are outdated; an outdated
//! node only after its replacement is ready. [`drain`] decides about their pods.
//!
//! ```text
//! idle for long, or surplus ─────────────┬─▶ tainted ─▶ drained ─▶ terminated
//! outdated ─▶ waits for its replacement ─┘
//! ```
//!
//! All progress is stored in the Node's annotations and taints.
//!
//! **Invariant:** only one node with pods is drained at a time, and never one that holds something that would be lost:
//! see [`holding`].

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use objects::typed::{PartialObjectMetadata, TypedApiObject, annotation, remove_annotation, set_annotation};
use state::resource::VOLUMES;
use state::{Key, Record, State};

use super::node_groups::{self, PoolState, PoolsByName, sum_over_group};
use super::spec::CloudClusterSpec;
use super::{COMPONENT, ObservedCloudState, read_or_warn, set_taint};
use crate::cloud_resources::model::CloudInstance;
use crate::controllers::storage::provision;
use crate::maintenance::drain::{self, Purpose, workload_pods};
use crate::node::placement;
use crate::object::header::NodeHeader;
use crate::object::{event, record, write};
use crate::scheduler::AutoscalerSchedulingSimulator;
use crate::{ReconcileContext, WriteBatch, eviction, storage, timers};

/// The Cluster Autoscaler's scale-down taint. This and the next key are reused because Helm charts know them.
const TAINT: &str = "ToBeDeletedByClusterAutoscaler";
const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
const IDLE_SINCE: &str = "hactl.io/idle-since";
const DRAINED_SINCE: &str = "hactl.io/drained-since";
/// Annotation on an outdated node: the number of up-to-date nodes of its group that must be ready before it is drained.
const SUCCESSORS: &str = "hactl.io/successors";
/// CPU and memory utilization (by requests) below which a node is idle, if its pods also fit elsewhere.
const IDLE_PERCENT: i64 = 50;
/// Minimum time between tainting a node and terminating it, so that load balancers stop using it, in milliseconds.
const MIN_DRAIN_MS: i64 = 15_000;
/// Time after which the drain of an idle node is cancelled if pods remain, in milliseconds.
const MAX_DRAIN_MS: i64 = 10 * 60_000;
/// Maximum number of scale-down candidates that are simulated in one reconcile, least utilized first.
const MAX_IDLE_CANDIDATES: usize = 30;

pub(super) fn is_draining(node: &Record) -> bool {
    NodeHeader::new(node).has_taint(TAINT)
}

/// Describes what would be lost with the machine of the named node, or returns `None` if it may be terminated.
pub(super) fn holding(state: &State, node: &str) -> Option<String> {
    if has_local_volumes(state, node) {
        return Some("a PersistentVolume is on its local disk".to_owned());
    }
    drain::removal_blocker(state, node)
}

/// Returns whether terminating the machine of an unresponsive node would kill pods that still serve: they respond on
/// the pod network, and not all of them have been evicted and have had their grace period. `now_ms` is in Unix
/// milliseconds.
pub(super) fn has_serving_pods(state: &State, node: &str, now_ms: i64) -> bool {
    state.get(&Key::node(node)).is_some_and(|node| NodeHeader::new(node).pods_unreachable_since_ms().is_none())
        && workload_pods(state, node).any(|(_, pod)| pod.header.deletion_ms == 0 || is_in_grace_period(pod, now_ms))
}

/// Returns whether a deleted pod still has time to stop.
fn is_in_grace_period(pod: &Record, now_ms: i64) -> bool {
    let end_ms = pod.header.deletion_ms;
    let Some(pod) = record::decode_or_skip::<PartialObjectMetadata>(pod) else { return end_ms > now_ms };
    let grace_ms = pod.metadata.deletion_grace_period_seconds.unwrap_or(0).saturating_mul(1000);
    timers::delay_end_ms(end_ms.saturating_sub(grace_ms), grace_ms, now_ms) > now_ms
}

/// Returns whether a PersistentVolume is stored on the machine's local disk, even if its Node no longer exists. A
/// damaged volume that names the node counts as local.
fn has_local_volumes(state: &State, node: &str) -> bool {
    let labels = state.get(&Key::node(node)).map(|node| &node.header.labels);
    let is_local = |volume: PersistentVolume| {
        let selector = storage::required_nodes(&volume);
        provision::provisioner_of(&volume) != objects::kinds::CLOUD_DRIVER
            && selector.is_some()
            && labels.is_none_or(|labels| placement::selects(selector, node, labels))
    };
    let mut naming = state.list(VOLUMES, None).filter(|(_, volume)| record::mentions(volume, node));
    naming.any(|(_, volume)| record::decode_or_skip(volume).is_none_or(is_local))
}

/// If an outdated node of the group waits for a replacement, returns the number of up-to-date nodes that it waits for,
/// and its zone.
pub(super) fn awaited_replacement(state: &State, fleet: &PoolsByName<'_>, group: &str) -> Option<(u32, String)> {
    let mut instances = fleet
        .values()
        .filter(|pool_state| pool_state.effect.owner == group)
        .flat_map(|pool_state| &pool_state.instances);
    instances.find_map(|one| {
        let node = state.get(&Key::node(&one.name)).filter(|node| record::mentions(node, SUCCESSORS))?;
        // The scale-down step reports a damaged Node.
        let PartialObjectMetadata { metadata } = record::decode_or_skip(node)?;
        Some((annotation(&metadata, SUCCESSORS)?.parse().ok()?, one.zone.clone()))
    })
}

/// A Node of a node group, with its cloud instance and its pool.
struct GroupMember<'a> {
    state: &'a State,
    pool_state: &'a PoolState<'a>,
    instance: &'a CloudInstance,
    current: &'a Record,
    object: TypedApiObject<Node>,
}

impl GroupMember<'_> {
    fn group(&self) -> &str {
        &self.pool_state.effect.owner
    }

    fn pods(&self) -> impl Iterator<Item = (&Key, &Record)> {
        workload_pods(self.state, &self.instance.name)
    }

    /// Returns the time since the timestamp in an annotation, in milliseconds.
    fn age_ms(&self, key: &str, cx: &ReconcileContext) -> Option<i64> {
        let since: jiff::Timestamp = annotation(&self.object.metadata, key)?.parse().ok()?;
        Some(cx.now_ms() - since.as_millisecond())
    }

    fn required_ready_nodes(&self) -> Option<u32> {
        annotation(&self.object.metadata, SUCCESSORS)?.parse().ok()
    }

    fn edit(&self, cx: &ReconcileContext, change: impl FnOnce(&mut Node)) -> Option<WriteBatch> {
        let mut node = self.object.clone();
        change(node.edit());
        write::update_spec(&Key::node(&self.instance.name), self.current, &mut node.changed()?, cx)
    }

    /// Returns the reason why the node cannot be removed, if there is one.
    fn scale_down_blocker(&self) -> Option<String> {
        if annotation(&self.object.metadata, SCALE_DOWN_DISABLED) == Some("true") {
            return Some(format!("it has the annotation {SCALE_DOWN_DISABLED}"));
        }
        holding(self.state, &self.instance.name)
    }

    /// Taints the node, unless it must wait for its turn.
    fn start_drain(&self, why: &str, cx: &mut ReconcileContext) -> Option<WriteBatch> {
        if let Some(obstacle) = drain::obstacle(self.state, &self.instance.name, i64::MIN) {
            return self.warn_blocked(&obstacle, cx);
        }
        let tainted = self.edit(cx, |node| {
            set_taint(node, TAINT, true);
            set_annotation(&mut node.metadata, DRAINED_SINCE, cx.time());
        })?;
        let source = (COMPONENT, "ScaleDown");
        let message = format!("The node is drained and removed: {why}");
        Some(tainted.and(event::record_normal_event(self.state, self.object.raw(), source, &message, cx)))
    }

    fn cancel_drain(&self, cx: &ReconcileContext) -> Option<WriteBatch> {
        let keys = [SUCCESSORS, DRAINED_SINCE, IDLE_SINCE];
        // Most nodes have nothing to cancel, and are not copied.
        if !is_draining(self.current) && keys.iter().all(|key| annotation(&self.object.metadata, key).is_none()) {
            return None;
        }
        self.edit(cx, |node| {
            set_taint(node, TAINT, false);
            drain::end(node, Purpose::Removal);
            keys.into_iter().for_each(|key| remove_annotation(&mut node.metadata, key));
        })
    }

    fn warn_blocked(&self, why: &str, cx: &mut ReconcileContext) -> Option<WriteBatch> {
        event::warn_once(
            self.state,
            self.object.raw(),
            (COMPONENT, "ScaleDownBlocked"),
            &format!("The node should be removed, but {why}"),
            cx,
        )
    }

    /// Takes the next step of a drain that began `age_ms` ago, and terminates the machine when none is left.
    fn drain(&self, age_ms: i64, may_give_up: bool, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        let started_ms = cx.now_ms() - age_ms;
        let progress = match drain::step(self.state, &self.instance.name, Purpose::Removal, started_ms, cx) {
            Ok(progress) => progress,
            Err(error) => return Vec::from_iter(self.warn_blocked(&format!("an object {error}"), cx)),
        };
        let write = match progress.waiting_for {
            None if has_drained_long_enough(age_ms) => self.terminate(cx),
            Some(_) if may_give_up && age_ms > MAX_DRAIN_MS && !progress.is_within_grace => self.cancel_drain(cx),
            Some(reason) if progress.is_blocked => self.warn_blocked(&reason, cx),
            None | Some(_) => return progress.writes,
        };
        Vec::from_iter(write)
    }

    fn terminate(&self, cx: &ReconcileContext) -> Option<WriteBatch> {
        let mut pool_state = PoolState {
            effect: self.pool_state.effect.clone(),
            pool: self.pool_state.pool.clone(),
            instances: Vec::new(),
        };
        pool_state.terminate_instance(self.instance);
        pool_state.write(self.state, &self.instance.pool, cx)
    }
}

/// Returns whether load balancers have stopped using a node. A start far in the future comes from a wrong clock.
fn has_drained_long_enough(age_ms: i64) -> bool {
    !(-timers::MAX_SKEW_MS..MIN_DRAIN_MS).contains(&age_ms)
}

struct ScaleDownPlanner<'a> {
    state: &'a State,
    spec: &'a CloudClusterSpec,
    fleet: &'a PoolsByName<'a>,
    nodes: Vec<GroupMember<'a>>,
}

pub(super) fn reconcile(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    if !observed.has_current_list() {
        return Vec::new();
    }
    let Some(spec) = &CloudClusterSpec::from_state(state) else { return Vec::new() };

    let fleet = &node_groups::fleet(state, observed);
    let mut nodes = Vec::new();
    let mut writes = Vec::new();
    for pool_state in fleet.values() {
        for &instance in &pool_state.instances {
            let Some(current) = state.get(&Key::node(&instance.name)) else { continue };
            // A damaged Node may be the one that is being drained, so no other is drained meanwhile.
            let Some(object) = read_or_warn(state, current, &mut writes, cx) else { return writes };
            nodes.push(GroupMember { state, pool_state, instance, current, object });
        }
    }
    let all = ScaleDownPlanner { state, spec, fleet, nodes };
    let leaving = Vec::from_iter(
        all.nodes
            .iter()
            .filter(|node| node.required_ready_nodes().is_some() || node.age_ms(DRAINED_SINCE, cx).is_some()),
    );
    if !leaving.is_empty() || fleet.values().any(|pool_state| pool_state.upcoming(state, cx) > 0) {
        return leaving.into_iter().flat_map(|node| all.continue_removal(node, cx)).collect();
    }
    let mut unwanted =
        Vec::from_iter(all.nodes.iter().filter(|node| all.is_surplus(node) || !node.pool_state.is_up_to_date(spec)));
    unwanted.sort_by_cached_key(|node| (node.pool_state.is_up_to_date(spec), node.pods().count()));
    for node in unwanted {
        match node.scale_down_blocker().or_else(|| all.group_below_minimum()) {
            Some(why) => writes.extend(node.warn_blocked(&why, cx)),
            None if all.is_surplus(node) => {
                return Vec::from_iter(node.start_drain("its group has more than its maximum", cx));
            }
            None => {
                let needed = all.up_to_date_nodes(node.group()) + 1;
                return Vec::from_iter(
                    node.edit(cx, |node| set_annotation(&mut node.metadata, SUCCESSORS, needed.to_string())),
                );
            }
        }
    }
    writes.extend(all.scale_down_idle(cx));
    writes
}

impl ScaleDownPlanner<'_> {
    fn size(&self, group: &str) -> u32 {
        sum_over_group(self.fleet, group, |pool_state| pool_state.pool.size)
    }

    /// Returns the number of a group's nodes that are up to date and ready.
    fn up_to_date_nodes(&self, group: &str) -> u32 {
        sum_over_group(self.fleet, group, |pool_state| {
            if pool_state.is_up_to_date(self.spec) { pool_state.ready(self.state) } else { 0 }
        })
    }

    fn is_surplus(&self, node: &GroupMember<'_>) -> bool {
        self.size(node.group()) > self.spec.groups.get(node.group()).map_or(0, |group| group.max())
    }

    /// Returns a blocker if any group is below its minimum, because a group that replaces another must get its machines
    /// first.
    fn group_below_minimum(&self) -> Option<String> {
        self.spec
            .groups
            .iter()
            .find(|(name, group)| self.size(name) < group.min)
            .map(|(name, _)| format!("group {name} is below its minimum"))
    }

    fn continue_removal(&self, node: &GroupMember<'_>, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        let is_current = node.pool_state.is_up_to_date(self.spec);
        let has_group = self.spec.groups.contains_key(node.group());
        Vec::from_iter(match (node.age_ms(DRAINED_SINCE, cx), node.required_ready_nodes()) {
            _ if node.scale_down_blocker().is_some() => node.cancel_drain(cx),
            (None, _) if is_current || !has_group => node.cancel_drain(cx),
            (None, needed) if Some(self.up_to_date_nodes(node.group())) < needed => {
                let is_coming =
                    sum_over_group(self.fleet, node.group(), |pool_state| pool_state.upcoming(self.state, cx)) > 0;
                let why = "no replacement is available in its zone; see `hactl cloud status`";
                if is_coming { None } else { node.warn_blocked(why, cx) }
            }
            (None, _) => node.start_drain("an up-to-date machine has replaced it", cx),
            (Some(_), _) if !is_draining(node.current) => node.cancel_drain(cx),
            (Some(age_ms), _) => return node.drain(age_ms, is_current, cx),
        })
    }

    /// Annotates idle nodes with the time since when they are idle, and drains those that have been idle long enough:
    /// all empty ones, and one with pods.
    fn scale_down_idle(&self, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        let spare = self.spec.groups.iter().map(|(name, group)| {
            (
                name.as_str(),
                sum_over_group(self.fleet, name, |pool_state| pool_state.ready(self.state)).saturating_sub(group.min),
            )
        });
        let mut spare = std::collections::BTreeMap::from_iter(spare);
        if spare.values().all(|spare| *spare == 0) {
            return self.nodes.iter().filter_map(|node| node.cancel_drain(cx)).collect();
        }
        let mut simulation = AutoscalerSchedulingSimulator::from_state(self.state);
        // Place the pending pods first, so that a machine that was just added for them does not count as idle.
        for (key, pod) in node_groups::pending_pods(self.state).take(1000) {
            simulation.place(key, pod);
        }
        let nodes = self.nodes.iter().filter_map(|node| {
            Some((node, self.spec.groups.get(node.group())?, simulation.utilization_percent(&node.instance.name)))
        });
        let mut nodes = Vec::from_iter(nodes);
        nodes.sort_by_key(|(node, group, percent)| (node.age_ms(IDLE_SINCE, cx).is_none(), group.priority, *percent));
        let mut writes = Vec::new();
        let mut budget = MAX_IDLE_CANDIDATES;
        let mut has_chosen_one_with_pods = false;
        for (node, group, percent) in nodes {
            let spare = spare.entry(node.group()).or_default();
            let may_go = *spare > 0
                && budget > 0
                && percent < IDLE_PERCENT
                && NodeHeader::new(node.current).is_ready()
                && node.scale_down_blocker().is_none();
            budget -= usize::from(may_go);
            let is_allowed =
                || node.pods().all(|(key, pod)| eviction::decrement_budget(self.state, key, pod, cx).is_ok());
            if !(may_go && is_allowed() && simulation.try_remove_node(&node.instance.name, node.pods().collect())) {
                writes.extend(node.cancel_drain(cx));
                continue;
            }
            *spare -= 1;
            let has_pods = node.pods().next().is_some();
            match node.age_ms(IDLE_SINCE, cx).filter(|age_ms| *age_ms >= -timers::MAX_SKEW_MS) {
                None => writes.extend(node.edit(cx, |node| set_annotation(&mut node.metadata, IDLE_SINCE, cx.time()))),
                Some(idle_ms) if idle_ms < i64::from(group.idle_seconds) * 1000 => {}
                Some(_) if has_pods && has_chosen_one_with_pods => {}
                Some(_) => {
                    has_chosen_one_with_pods |= has_pods;
                    writes.extend(node.start_drain("it is idle", cx));
                }
            }
        }
        writes
    }
}
