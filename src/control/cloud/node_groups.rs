//! Scales node groups up: to their minimum size, and for pending pods that would fit on one more machine.
//!
//! A node group consists of several instance pools in the cloud, one for each combination of zone, machine type, spot
//! or on-demand, and user data. A pool therefore only changes in size, and the mix of zones and spot machines is
//! decided here, in the same way for all providers. Scale-down is in `scale_down`.
//!
//! **Invariant:** machines that are still being provisioned count as if they existed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeCondition, NodeStatus, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use objects::typed::{self, TypedJson as _};
use serde_json::{Value, json};
use state::resource::{NODES, PODS};
use state::{Key, Record, State};

use super::spec::{CloudClusterSpec, NodeGroupSpec};
use super::{COMPONENT, JOIN_TIMEOUT_MS, ObservedCloudState, boot, digest, nodes, read_or_warn, scale_down};
use crate::cloud_resources::journal::{self, CloudResourcePhase, JournalEntry};
use crate::cloud_resources::model::{
    CloudErrorKind, CloudInstance, CloudInstancePool, CloudMachineSpec, DesiredCloudResource, MachineTypeInfo,
};
use crate::failover::timing::MACHINE_TIMEOUT;
use crate::object::event::{self, EventType};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, query, record};
use crate::scheduler::AutoscalerSchedulingSimulator;
use crate::{ReconcileContext, WriteBatch, timers};

/// Time for which a pool that failed to provide a machine is skipped, in milliseconds.
const POOL_BACKOFF_MS: i64 = 5 * 60_000;
/// Time after its backoff for which a failed pool is still tried last, in milliseconds.
const POOL_PENALTY_MS: i64 = 60 * 60_000;
/// Interval at which a pool with too few machines is ensured again to learn the reason, in milliseconds.
const SHORTAGE_RECHECK_MS: i64 = 30_000;
/// Maximum number of pending pods that are considered for scale-up in one reconcile.
const MAX_PENDING_PODS: usize = 1000;
const MAX_NEW_MACHINES: usize = 100;
/// Pod priority below which a pending pod does not trigger a scale-up, like the Cluster Autoscaler's
/// `--expendable-pods-priority-cutoff`.
const EXPENDABLE_PRIORITY_CUTOFF: i64 = -10;
/// The taints of a node that cannot run pods yet.
const STARTING_TAINTS: [&str; 4] = [
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/unreachable",
    "node.kubernetes.io/network-unavailable",
    nodes::UNINITIALIZED,
];

/// An instance pool with its journal entry and the instances that are not being terminated.
pub(super) struct PoolState<'a> {
    /// The pool's journal entry.
    pub effect: JournalEntry,
    /// The desired pool, which `write` stores in the journal.
    pub pool: CloudInstancePool,
    /// The listed instances of the pool that are not being terminated.
    pub instances: Vec<&'a CloudInstance>,
}

impl PoolState<'_> {
    /// Returns the intent that stores the desired pool in the journal, or `None` if nothing changed.
    pub fn write(&self, state: &State, name: &str, cx: &ReconcileContext) -> Option<WriteBatch> {
        let mut effect = self.effect.clone();
        effect.set_desired(DesiredCloudResource::Pool(self.pool.clone()), cx);
        journal::put(state, name, &effect)
    }

    /// Marks an instance for termination and reduces the pool's size by one.
    pub fn terminate_instance(&mut self, instance: &CloudInstance) {
        self.pool.to_terminate.insert(instance.id.clone());
        self.pool.size = self.pool.size.saturating_sub(1);
        self.instances.retain(|other| other.id != instance.id);
    }

    /// Returns whether the pool's machines still match their node group in the spec.
    pub fn is_up_to_date(&self, spec: &CloudClusterSpec) -> bool {
        let CloudMachineSpec { zone, machine_type, spot, .. } = &self.pool.machine;
        spec.groups.get(&self.effect.owner).is_some_and(|group| {
            self.effect.revision == spec.revision(Some(group))
                && spec.zones.contains(zone)
                && group.types.contains(machine_type)
                && (!spot || group.spot_percent > 0)
        })
    }

    /// Returns whether a new machine could still join with the pool's user data. The download URL, the masters and the
    /// certificate authorities change over time.
    fn can_join(&self, name: &str, spec: &CloudClusterSpec, observed: &ObservedCloudState) -> bool {
        let Self { pool: CloudInstancePool { machine, .. }, effect, .. } = self;
        name == pool_name(observed, (&effect.owner, &effect.revision), machine)
            && boot::is_usable(&machine.user_data, &spec.install, observed)
            && machine.instance_identity == spec.instance_identity
    }

    /// Returns the number of the pool's nodes that are ready for pods.
    pub fn ready(&self, state: &State) -> u32 {
        self.instances
            .iter()
            .filter(|one| state.get(&Key::node(&one.name)).is_some_and(|node| is_ready_for_pods(node)))
            .count() as u32
    }

    /// Returns the number of the pool's machines that are still being provisioned or joining.
    pub fn upcoming(&self, state: &State, cx: &ReconcileContext) -> u32 {
        let nodes = self.instances.iter().filter_map(|one| state.get(&Key::node(&one.name)));
        let arrived =
            nodes.filter(|node| is_ready_for_pods(node) || cx.now_ms() - node.header.creation_ms > JOIN_TIMEOUT_MS);
        self.pool.size.saturating_sub(arrived.count() as u32)
    }
}

/// Returns whether a node is Ready and initialized, and has none of the taints that a starting node has.
fn is_ready_for_pods(node: &Record) -> bool {
    let header = NodeHeader::new(node);
    let starts = STARTING_TAINTS.iter().any(|taint| header.has_taint(taint));
    header.is_ready() && !nodes::instance_id(node).is_empty() && !starts
}

fn pool_name(observed: &ObservedCloudState, (group, revision): (&str, &str), machine: &CloudMachineSpec) -> String {
    format!("{}-{group}-{}", observed.cloud.cluster, digest(&json!([machine, revision, observed.ca_pin]).to_string()))
}

pub(super) type PoolsByName<'a> = BTreeMap<String, PoolState<'a>>;

pub(super) fn fleet<'a>(state: &State, observed: &'a ObservedCloudState) -> PoolsByName<'a> {
    let pool_state = |(name, effect): (String, JournalEntry)| match effect.resource.clone() {
        DesiredCloudResource::Pool(pool) if effect.is_wanted() => {
            Some((name, PoolState { effect, pool, instances: Vec::new() }))
        }
        _ => None,
    };
    let mut fleet = PoolsByName::from_iter(journal::all(state, "pool").into_iter().filter_map(pool_state));
    for (instance, _) in observed.instances.values().filter(|(one, _)| one.stopped || !one.stopping) {
        if let Some(pool_state) =
            fleet.get_mut(&instance.pool).filter(|pool_state| !pool_state.pool.to_terminate.contains(&instance.id))
        {
            pool_state.instances.push(instance);
        }
    }
    fleet
}

/// Sums `count` over the pools of a node group.
pub(super) fn sum_over_group(fleet: &PoolsByName<'_>, group: &str, count: impl Fn(&PoolState<'_>) -> u32) -> u32 {
    fleet.values().filter(|pool_state| pool_state.effect.owner == group).map(count).sum()
}

/// Terminates failed machines, backs off from pools that do not provide machines, and removes empty pools.
pub(super) fn repair_pools(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    if !observed.has_current_list() {
        return Vec::new();
    }
    // If many nodes are unresponsive, the fault is more likely in the masters or the network.
    let repairs = observed.unresponsive_nodes.len() <= state.list(NODES, None).count().div_ceil(3);
    let spec = if observed.members.is_empty() { None } else { CloudClusterSpec::from_state(state) };
    let mut writes = Vec::new();
    for (name, mut pool_state) in fleet(state, observed) {
        let listed = BTreeSet::from_iter(
            observed.instances.values().filter(|(one, _)| one.pool == name).map(|(one, _)| &one.id),
        );
        let is_settled =
            pool_state.effect.phase == CloudResourcePhase::Done && observed.listed_ms > pool_state.effect.phase_ms;
        pool_state.pool.to_terminate.retain(|id| !is_settled || listed.contains(id));
        pool_state.pool.size = pool_state.pool.size.max(pool_state.instances.len() as u32);
        pool_state.effect.backoff.take_if(|(until_ms, _)| {
            let since_ms = *until_ms - POOL_BACKOFF_MS;
            timers::delay_end_ms(since_ms, POOL_BACKOFF_MS + POOL_PENALTY_MS, cx.now_ms()) <= cx.now_ms()
        });
        for instance in pool_state.instances.clone() {
            if boot::has_reported_status(state, &instance.name) {
                let is_lost = |silence: &Duration| {
                    *silence > MACHINE_TIMEOUT && !scale_down::has_serving_pods(state, &instance.name, cx.now_ms())
                };
                let silence = observed.unresponsive_nodes.get(&instance.name);
                if !silence.is_some_and(|silence| instance.stopped || (repairs && is_lost(silence))) {
                    continue;
                }
                match scale_down::holding(state, &instance.name) {
                    None => pool_state.terminate_instance(instance),
                    Some(held) => writes.extend(warn_of_kept_machine(state, &instance.name, &held, cx)),
                }
            } else if observed
                .instances
                .get(&instance.name)
                .is_some_and(|(_, since_ms)| observed.listed_ms - since_ms > JOIN_TIMEOUT_MS)
                && scale_down::holding(state, &instance.name).is_none()
            {
                pool_state.terminate_instance(instance);
                let why = format!(
                    "machine {} has no node, and is terminated; if it never joined, \
                     check image, install.url and install.sha256",
                    instance.name
                );
                pool_state.effect.backoff =
                    Some((cx.now_ms() + POOL_BACKOFF_MS, CloudErrorKind::Invalid.with_message(why)));
            }
        }
        // A pool with unusable user data cannot grow; another pool replaces the machines that it loses.
        if spec.as_ref().is_some_and(|spec| !pool_state.can_join(&name, spec, observed)) {
            let is_new = |one: &&CloudInstance| {
                !boot::has_reported_status(state, &one.name) && scale_down::holding(state, &one.name).is_none()
            };
            pool_state.instances.clone().into_iter().filter(is_new).for_each(|one| pool_state.terminate_instance(one));
            pool_state.pool.size = pool_state.instances.len() as u32;
        }
        handle_shortage(&mut pool_state, cx);
        // The instance list may omit working machines that have lost their tags.
        let has_nodes = !state.list_by_labels(NODES, "", &[(nodes::POOL, &name)]).is_empty();
        let is_over =
            pool_state.pool.size == 0 && !has_nodes && listed.is_empty() && pool_state.effect.backoff.is_none();
        writes.extend(if is_over {
            journal::mark_for_deletion(state, &name, cx)
        } else {
            pool_state.write(state, &name, cx)
        });
    }
    writes
}

/// Returns the Event that says why the machine of a silent node is not replaced, or `None` if it exists.
fn warn_of_kept_machine(state: &State, node: &str, held: &str, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    let key = Key::node(node);
    let subject = event::subject(&key, state.get(&key)?, cx)?;
    let message = format!(
        "The machine is not replaced: {held}. To give up the machine with its disk, run `kubectl delete node {node}`"
    );
    event::warn_once(state, &subject, (COMPONENT, "RepairBlocked"), &message, cx)
}

fn handle_shortage(PoolState { effect, pool, instances }: &mut PoolState<'_>, cx: &ReconcileContext) {
    let actual = instances.len() as u32;
    effect.shortage_since_ms.take_if(|since_ms| timers::is_future(*since_ms, cx.now_ms()));
    if actual >= pool.size {
        effect.shortage_since_ms = None;
        return;
    }
    let since_ms = *effect.shortage_since_ms.get_or_insert(cx.now_ms());
    let is_rejected = effect
        .failure()
        .is_some_and(|problem| matches!(problem.cause, CloudErrorKind::QuotaExceeded | CloudErrorKind::Invalid));
    if is_rejected || cx.now_ms() - since_ms > JOIN_TIMEOUT_MS {
        let why = effect.problem.take().unwrap_or_else(|| {
            CloudErrorKind::QuotaExceeded.with_message("the requested machines were not provisioned")
        });
        (pool.size, effect.shortage_since_ms, effect.backoff) =
            (actual, None, Some((cx.now_ms() + POOL_BACKOFF_MS, why)));
    } else if since_ms == cx.now_ms() || cx.now_ms() - effect.phase_ms > SHORTAGE_RECHECK_MS {
        effect.enter(CloudResourcePhase::Wanted, cx);
    }
}

/// Returns the unscheduled pods that may trigger a scale-up: those that are not expendable and have no nominated node.
pub(super) fn pending_pods(state: &State) -> impl Iterator<Item = (&Key, &Record)> {
    state.list(PODS, None).map(|(key, pod)| (key, &**pod)).filter(|(_, pod)| {
        pod.header.node.is_empty()
            && PodHeader::new(pod).is_active()
            && PodHeader::new(pod).priority() >= EXPENDABLE_PRIORITY_CUTOFF
            && PodHeader::new(pod).nominated_node().is_none()
    })
}

struct ScaleUpPlanner<'a> {
    state: &'a State,
    observed: &'a ObservedCloudState,
    spec: &'a CloudClusterSpec,
    user_data: String,
    fleet: PoolsByName<'a>,
    added: usize,
}

pub(super) fn scale_up(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    if !observed.has_current_list() || observed.members.is_empty() {
        return Vec::new();
    }
    let Some(spec) = &CloudClusterSpec::from_state(state) else { return Vec::new() };

    // Wait until all machine types are looked up, so that none is skipped only because it is not known yet.
    if !spec.groups.values().flat_map(|group| &group.types).all(|one| observed.machine_types.contains_key(one)) {
        return Vec::new();
    }
    let user_data = boot::user_data(&observed.cloud, spec, &[("join", &boot::master_addresses(observed))]);
    let mut planner = ScaleUpPlanner { state, observed, spec, user_data, fleet: fleet(state, observed), added: 0 };
    for (name, group) in &spec.groups {
        planner.fill_group((name, group), cx);
    }
    let events = planner.scale_for_pending_pods(cx);
    planner.fleet.iter().filter_map(|(name, pool_state)| pool_state.write(state, name, cx)).chain(events).collect()
}

impl ScaleUpPlanner<'_> {
    /// Grows a node group to its minimum, and adds the replacement that an outdated node waits for.
    fn fill_group(&mut self, group: (&str, &NodeGroupSpec), cx: &ReconcileContext) {
        let (needed, zone) = scale_down::awaited_replacement(self.state, &self.fleet, group.0).unwrap_or_default();
        let current = |pool_state: &PoolState<'_>| {
            if pool_state.is_up_to_date(self.spec) { pool_state.pool.size } else { 0 }
        };
        while sum_over_group(&self.fleet, group.0, |pool_state| pool_state.pool.size) < group.1.min
            || sum_over_group(&self.fleet, group.0, current) < needed.min(group.1.max())
        {
            // A replacement must be in the same zone, because the disks of the node's pods stay there.
            let is_free = !self.spec.zones.contains(&zone)
                || sum_over_group(&self.fleet, group.0, |pool_state| pool_state.pool.size) < group.1.min;
            let Some(machine) = self.candidate_machines(group, cx).into_iter().find(|one| is_free || one.zone == zone)
            else {
                return;
            };
            self.add(group, machine, cx);
        }
    }

    /// Adds machines for unschedulable pods, and returns the intents that record the pods' Events.
    fn scale_for_pending_pods(&mut self, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        let Self { state, spec, .. } = *self;
        let mut simulation = None;
        let mut unschedulable_classes = BTreeSet::new();
        let mut events = Vec::new();
        let mut budget = MAX_PENDING_PODS;
        let mut groups = Vec::from_iter(spec.groups.iter().map(|(name, group)| (name.as_str(), group)));
        groups.sort_by_key(|(_, group)| Reverse(group.priority));
        for (key, current) in pending_pods(state) {
            let pod_class = (
                query::controller_of(current).unwrap_or(&current.header.uid),
                Vec::from_iter(PodHeader::new(current).claim_names()),
            );
            if unschedulable_classes.contains(&pod_class) || budget == 0 || self.added >= MAX_NEW_MACHINES {
                continue;
            }
            budget -= 1;
            let Some(pod) = read_or_warn::<Pod>(state, current, &mut events, cx) else { continue };
            let scheduled = pod.status.as_ref().and_then(|status| conditions::find(&status.conditions, "PodScheduled"));
            if scheduled.is_none_or(|condition| typed::text(&condition.reason) != "Unschedulable") {
                continue;
            }
            let simulation = simulation.get_or_insert_with(|| self.simulation(cx));
            if simulation.place(key, current).is_some() {
                continue;
            }
            let open = groups.iter().filter(|(name, group)| {
                sum_over_group(&self.fleet, name, |pool_state| pool_state.pool.size) < group.max()
            });
            let found = open
                .flat_map(|group| self.candidate_machines(*group, cx).into_iter().map(|machine| (*group, machine)))
                .find(|(group, machine)| {
                    self.template_node(*group, machine).is_some_and(|node| simulation.place_on_new(node, key, current))
                });
            let (reason, message) = match found {
                Some((group, machine)) => {
                    let message = format!("group {} grows by a {} in {}", group.0, machine.machine_type, machine.zone);
                    self.add(group, machine, cx);
                    ("TriggeredScaleUp", message)
                }
                None => {
                    unschedulable_classes.insert(pod_class);
                    (
                        "NotTriggerScaleUp",
                        "it fits on no machine of a group that can grow; see `hactl cloud status`".into(),
                    )
                }
            };
            events.extend(event::record_event_once(
                state,
                pod.raw(),
                &event::EventSpec { component: COMPONENT, event_type: EventType::Normal, reason, message: &message },
                cx,
            ));
        }
        events
    }

    fn shape(&self, machine_type: &str) -> Option<&MachineTypeInfo> {
        self.observed.machine_types.get(machine_type)?.as_ref().ok()
    }

    /// Returns the machines that a node group could add next, best first: by the spot ratio, then the emptiest zone,
    /// then the order of its machine types.
    fn candidate_machines(
        &self,
        (name, group): (&str, &NodeGroupSpec),
        cx: &ReconcileContext,
    ) -> Vec<CloudMachineSpec> {
        let count =
            |holds: &dyn Fn(&CloudMachineSpec) -> bool| {
                sum_over_group(&self.fleet, name, |pool_state| {
                    if holds(&pool_state.pool.machine) { pool_state.pool.size } else { 0 }
                })
            };
        let takes_spot = (count(&|one| one.spot) + 1) * 100 <= (count(&|_| true) + 1) * group.spot_percent;
        let mut zones = self.spec.zones.clone();
        let mut offers = Vec::new();
        zones.sort_by_key(|zone| count(&|one| one.zone == *zone));
        for spot in [takes_spot, !takes_spot].into_iter().filter(|spot| !spot || group.spot_percent > 0) {
            for zone in &zones {
                let types =
                    group.types.iter().filter(|one| self.shape(one).is_some_and(|shape| shape.zones.contains(zone)));
                offers.extend(types.map(|machine_type| CloudMachineSpec {
                    zone: zone.clone(),
                    machine_type: machine_type.clone(),
                    image: group.image.clone(),
                    disk_gib: group.disk_gib,
                    spot,
                    user_data: self.user_data.clone(),
                    instance_identity: self.spec.instance_identity,
                }));
            }
        }
        let avoided_until = |machine: &CloudMachineSpec| {
            Some(self.fleet.get(&self.pool_name((name, group), machine))?.effect.backoff.as_ref()?.0)
        };
        offers.retain(|machine| avoided_until(machine) <= Some(cx.now_ms()));
        // Try the pool that failed longest ago first; otherwise two pools that fail slowly would alternate forever.
        offers.sort_by_cached_key(avoided_until);
        offers
    }

    fn pool_name(&self, (name, group): (&str, &NodeGroupSpec), machine: &CloudMachineSpec) -> String {
        pool_name(self.observed, (name, &self.spec.revision(Some(group))), machine)
    }

    fn add(&mut self, group: (&str, &NodeGroupSpec), machine: CloudMachineSpec, cx: &ReconcileContext) {
        let pool_state = self.fleet.entry(self.pool_name(group, &machine)).or_insert_with(|| {
            let pool = CloudInstancePool { machine, ..CloudInstancePool::default() };
            let effect = JournalEntry {
                owner: group.0.into(),
                revision: self.spec.revision(Some(group.1)),
                ..JournalEntry::new(DesiredCloudResource::Pool(pool.clone()), cx)
            };
            PoolState { effect, pool, instances: Vec::new() }
        });
        pool_state.pool.size += 1;
        pool_state.effect.shortage_since_ms = Some(cx.now_ms());
        self.added += 1;
    }

    /// Builds a template of the Node that such a machine would become. Its allocatable resources are those of an
    /// existing node of that type, or else slightly less than the cloud reports.
    fn template_node(&self, group: (&str, &NodeGroupSpec), machine: &CloudMachineSpec) -> Option<Value> {
        let shape = self.shape(&machine.machine_type)?;
        let alike = self.fleet.values().filter(|pool_state| {
            pool_state.effect.owner == group.0 && pool_state.pool.machine.machine_type == machine.machine_type
        });
        let mut nodes =
            alike.flat_map(|pool_state| &pool_state.instances).filter_map(|one| self.state.get(&Key::node(&one.name)));
        let ready =
            nodes.find(|node| NodeHeader::new(node).is_ready()).and_then(|node| record::decode_or_skip::<Node>(node));
        let reported = ready.and_then(|node| node.status?.allocatable);
        let estimate = [
            ("cpu", shape.cores.to_string()),
            ("memory", format!("{}Mi", (shape.memory_mib - shape.memory_mib / 14).saturating_sub(100))),
            ("ephemeral-storage", format!("{}Gi", machine.disk_gib / 5 * 4)),
        ];
        let allocatable =
            reported.or_else(|| Some(estimate.map(|(name, size)| (name.to_owned(), Quantity(size))).into()));
        let ready = NodeCondition { type_: "Ready".into(), status: "True".into(), ..NodeCondition::default() };
        let status = NodeStatus { allocatable, conditions: Some(vec![ready]), ..NodeStatus::default() };
        let mut node = Node { status: Some(status), ..Node::default() };
        typed::set_label(&mut node.metadata, "kubernetes.io/os", "linux");
        typed::set_label(&mut node.metadata, "kubernetes.io/arch", if shape.arm { "arm64" } else { "amd64" });
        nodes::set_topology_labels(&mut node, self.observed, &machine.zone, &machine.machine_type);
        nodes::set_disk_limit_label(&mut node, self.observed, &machine.machine_type);
        nodes::apply_group(&mut node, group, machine.spot);
        Some(node.to_json())
    }
}

impl<'a> ScaleUpPlanner<'a> {
    /// Returns a scheduler simulation of the cluster that includes the machines still being provisioned.
    fn simulation(&self, cx: &ReconcileContext) -> AutoscalerSchedulingSimulator<'a> {
        let mut simulation = AutoscalerSchedulingSimulator::from_state(self.state);
        for pool_state in self.fleet.values() {
            let name = pool_state.effect.owner.as_str();
            let Some(node) = self
                .spec
                .groups
                .get(name)
                .and_then(|group| self.template_node((name, group), &pool_state.pool.machine))
            else {
                continue;
            };
            for _ in 0..pool_state.upcoming(self.state, cx) {
                simulation.add_node(node.clone());
            }
        }
        simulation
    }
}
