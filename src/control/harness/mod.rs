//! An in-memory cluster for tests, with all controllers, the scheduler, a manual clock, and fake kubelets that act
//! instantly. Every change is checked against the invariants.

#[cfg(test)]
pub(crate) mod extreme_objects;
mod quarantine;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use jiff::Timestamp;
use objects::UpdateTargetSubresource;
use serde_json::{Value, json};
use state::resource::{CLAIMS, CRDS, EVENTS, JOBS, NODES, PODS};
use state::{Command, CommandOutcome, Key, RaftEntryId, Record, Resource, Revision, State, StoreTransactionOp};

use crate::admission::{
    self, AdmissionRequest, AdmittedPlan, WriteAdmissionError, WriteAdmissionRejection, WriteOrigin,
    WriteUnderAdmission,
};
use crate::context::{HeartbeatAges, Heartbeats, PodIndexCache, TimerClock, TimerStore};
use crate::controllers::ALL;
use crate::failover::health;
use crate::failover::health::evidence::Evidence;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::{json as read, record, write};
use crate::scheduler::Scheduler;
use crate::{ReconcileContext, Services, Settings, WriteBatch, invariants};

/// Number of reconciliations after which a test fails if the cluster has not settled.
const MAX_RECONCILES: usize = 20_000;
/// The controllers that use the index cache. Each of their plans is compared with one that is computed without it.
const INDEXED_CONTROLLERS: [&str; 11] = [
    "daemonset",
    "deployment",
    "disruption",
    "endpointslice",
    "gc",
    "job",
    "loadbalancer",
    "published-ports",
    "replicaset",
    "replicationcontroller",
    "statefulset",
];

pub struct ControllerTestHarness {
    pub state: State,
    pub now: Timestamp,
    pub settings: Settings,
    pub services: Services,
    index: u64,
    /// The Raft term of the next commands.
    pub term: u64,
    seed: u64,
    scheduler: Scheduler,
    index_cache: Arc<PodIndexCache>,
    /// The number of records, index entries and events that each controller has read in `keys` and `reconcile`.
    pub visits: BTreeMap<&'static str, u64>,
    queue: BTreeSet<(usize, Key)>,
    timers: BTreeMap<(usize, Key), Timestamp>,
    eviction_timers: TimerStore,
    /// By how much the wall clock has been stepped in total, in milliseconds.
    clock_steps_ms: i64,
    /// Nodes whose kubelet is dead.
    pub dead_nodes: BTreeSet<String>,
    /// The age of the last heartbeat by node. It is zero for the other nodes.
    pub heartbeat_ages: BTreeMap<String, Duration>,
    /// Pods with these images never become ready.
    pub broken_images: BTreeSet<String>,
    next_ip: u32,
    /// The last applied entry and the revision of the state whose invariants were last checked.
    checked: Option<(u64, Revision)>,
}

impl HeartbeatAges for BTreeMap<String, Duration> {
    fn heartbeat_age(&self, node: &str) -> Option<Duration> {
        Some(self.get(node).copied().unwrap_or_default())
    }
}

/// The fields of a harness that bootstrap changes, other than caches. Bootstrap is deterministic, so it runs only once.
#[derive(Clone)]
struct Bootstrap {
    state: State,
    index: u64,
    seed: u64,
    visits: BTreeMap<&'static str, u64>,
    timers: BTreeMap<(usize, Key), Timestamp>,
    checked: Option<(u64, Revision)>,
}

static BOOTSTRAP: LazyLock<Bootstrap> = LazyLock::new(|| {
    let mut world = ControllerTestHarness::before_bootstrap();
    let version = state::RaiseVersionOp { version: state::VERSION };
    world.apply(&Command {
        ops: vec![StoreTransactionOp { kind: Some(state::op::OpKind::RaiseVersion(version)) }],
        ..Command::default()
    });
    world.become_leader();
    world.settle();

    let ControllerTestHarness { state, index, seed, visits, timers, checked, .. } = world;
    Bootstrap { state, index, seed, visits, timers, checked }
});

impl ControllerTestHarness {
    /// Creates an empty cluster that has completed bootstrap.
    pub fn new() -> Self {
        let Bootstrap { state, index, seed, visits, timers, checked } = Bootstrap::clone(&BOOTSTRAP);
        let mut world = Self { state, index, visits, timers, checked, ..Self::before_bootstrap() };
        // The scheduler fills its cache now, so that it follows the changes of the test incrementally.
        world.schedule();
        world.seed = seed;
        world
    }

    fn before_bootstrap() -> Self {
        Self {
            state: State::default(),
            now: "2026-01-02T03:04:05Z".parse().expect("a time"),
            settings: Settings { masters: vec![([192, 0, 2, 1], 6443).into()], ..Default::default() },
            services: Services::default(),
            index: 0,
            term: 1,
            seed: 1,
            scheduler: Scheduler::default(),
            index_cache: Arc::new(PodIndexCache::with_min_objects(0)),
            visits: BTreeMap::new(),
            queue: BTreeSet::new(),
            timers: BTreeMap::new(),
            eviction_timers: Default::default(),
            clock_steps_ms: 0,
            dead_nodes: BTreeSet::new(),
            heartbeat_ages: BTreeMap::new(),
            broken_images: BTreeSet::new(),
            next_ip: 1,
            checked: None,
        }
    }

    /// Creates a cluster with `count` Ready nodes, each with 4 CPUs, 8 GiB of memory and capacity for 110 pods.
    pub fn with_nodes(count: usize) -> Self {
        let mut world = Self::new();
        for i in 1..=count {
            world.create(NODES, node(&format!("node-{i}")));
        }
        world.settle();
        world
    }

    /// Resets the scheduler and the index cache, and enqueues all keys, as a new leader does.
    pub fn become_leader(&mut self) {
        self.scheduler = Scheduler::default();
        self.index_cache = Arc::new(PodIndexCache::with_min_objects(0));
        for (row, controller) in ALL.iter().enumerate() {
            self.queue.extend((controller.resync)(&self.state).into_iter().map(|key| (row, key)));
        }
    }

    /// Lets a master whose settings have IPv6 ranges take over, and settles.
    pub fn add_ipv6(&mut self) {
        self.settings.cluster_cidr.secondary = "fd00:244::/60".parse().ok();
        self.settings.service_cidr.secondary = "fd00:96::/112".parse().ok();
        self.become_leader();
        self.settle();
    }

    /// Returns a context with a new seed, in which every machine is alive and timers follow the wall clock.
    pub fn cx(&mut self) -> ReconcileContext {
        self.seed += 1;
        self.current_cx()
    }

    fn current_cx(&self) -> ReconcileContext {
        let cx = self.services.context(&self.state, self.now, self.seed << 20, Arc::new(self.settings.clone()));
        ReconcileContext { heartbeats: Heartbeats::AssumedFresh, timers: TimerClock::Wall, ..cx }
    }

    /// Applies one command, checks the invariants on changes, and enqueues the affected keys.
    pub fn apply(&mut self, command: &Command) -> CommandOutcome {
        self.index += 1;
        let before = self.state.revision();
        let applied = self.state.apply(RaftEntryId { term: self.term, index: self.index }, command);
        assert_eq!(invariants::check_history(&self.state, before), []);
        for event in &applied.events {
            assert_eq!(invariants::check_event(event), []);
            for (row, controller) in ALL.iter().enumerate() {
                if controller.watches(Resource::of(&event.key)) {
                    let before = state::visits::count();
                    self.queue.extend((controller.keys)(&self.state, event).into_iter().map(|key| (row, key)));
                    *self.visits.entry(controller.name).or_default() += state::visits::count() - before;
                }
            }
        }
        applied.outcome
    }

    /// Passes an intent of the control plane through the write path.
    pub fn admit(&self, intent: WriteBatch) -> Result<Command, WriteAdmissionError> {
        admission::admit_now(intent, &self.state, &self.current_cx(), &self.services)
    }

    /// Admits and applies an intent.
    pub fn write(&mut self, intent: WriteBatch) -> CommandOutcome {
        let command = self.admit(intent).expect("admitted");
        self.apply(&command)
    }

    /// Creates an object as a client would. Only pods, Jobs and claims are validated, so that a test can store what an
    /// earlier version accepted.
    pub fn create(&mut self, resource: Resource<'_>, mut object: Value) -> Key {
        let mut cx = self.cx();
        read::set(&mut object, "metadata.uid", cx.uid().into());
        read::set(&mut object, "metadata.creationTimestamp", cx.time().into());
        let seed = cx.next_random();
        let kind = cx.kinds.by_resource(resource.group, resource.name).expect("a kind");
        let request = AdmissionRequest {
            kind,
            subresource: "",
            operation: admission::AdmissionOperation::Create,
            object: &mut object,
            old: None,
            user: admission::controller_user(),
            now: self.now,
            seed,
            settings: &self.settings,
            services: &self.services,
        };
        let mut write = WriteUnderAdmission::new(request, WriteOrigin::Controller, &self.state);
        write.mutate().expect("admitted");
        write.prepare();
        if matches!(resource, PODS | JOBS | CLAIMS) {
            write.validate_object().expect("valid");
        }
        write.run_validating_plugins().expect("admitted");
        let put = write::encode(kind, &object).expect("complete");
        let key = put.key.clone();
        let preconditions = vec![state::Precondition::absent(key.clone())];
        let command = Command { preconditions, ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
        let outcome = self.apply(&command);
        assert_eq!(outcome.rejection, None, "{key}");
        key
    }

    /// Creates a pod as the operator of `owner` would, with the owner's name and `spec.nodeName`, and settles.
    pub fn create_bound_pod(&mut self, owner: &Key, node: &str) -> Key {
        let object = self.object(owner);
        let reference = json!({
            "apiVersion": object["apiVersion"], "kind": object["kind"], "name": owner.name,
            "uid": object["metadata"]["uid"], "controller": true,
        });
        let bound = pod(&owner.name, json!({"nodeName": node}));
        let key = self.create(PODS, with(bound, "metadata.ownerReferences", json!([reference])));
        self.settle();

        let entry = json!({
            "manager": "operator", "operation": "Update", "apiVersion": "v1", "time": "2026-01-01T00:00:00Z",
            "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:nodeName": {}}},
        });
        let managed = with(self.object(&key), "metadata.managedFields", json!([entry]));
        self.put(&managed, &key);
        self.settle();
        key
    }

    /// Changes an object as a client's PUT would.
    pub fn edit(&mut self, key: &Key, change: impl FnOnce(&mut Value)) {
        let kinds = self.services.kind_registry.kinds(&self.state);
        let kind = kinds.by_resource(&key.group, &key.resource).expect("a kind");
        let old = self.object(key);
        let mut new = old.clone();
        change(&mut new);
        kind.default(&mut new);
        kind.prepare_update(&mut new, &old, UpdateTargetSubresource::Main);
        self.put(&new, key);
    }

    /// Writes an object exactly as given, including its status.
    pub fn put(&mut self, object: &Value, key: &Key) {
        let kinds = self.services.kind_registry.kinds(&self.state);
        let kind = kinds.by_resource(&key.group, &key.resource).expect("a kind");
        let put = record::put(kind, object).expect("complete");
        let outcome = self.apply(&Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() });
        assert_eq!(outcome.rejection, None, "{key}");
    }

    /// Installs the definitions of Gateway API, and settles.
    pub fn enable_gateway_api(&mut self) {
        for definition in crate::network::gateway::crds::definitions().expect("definitions") {
            self.create(CRDS, definition);
        }
        self.settle();
    }

    /// Defines a namespaced custom resource that accepts any field.
    pub fn define(&mut self, resource: Resource<'_>, kind: &str) {
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema});
        let names = json!({"plural": resource.name, "kind": kind});
        let spec = json!({"group": resource.group, "scope": "Namespaced", "names": names, "versions": [version]});
        let name = format!("{}.{}", resource.name, resource.group);
        self.create(state::resource::CRDS, json!({"metadata": {"name": name}, "spec": spec}));
        self.settle();
    }

    /// Deletes as a client's DELETE with policy Background would.
    pub fn delete(&mut self, key: &Key) {
        let cx = self.cx();
        let current = self.state.get(key).expect("exists").clone();
        self.write(write::delete(key, &current, &cx).expect("not marked yet"));
    }

    pub fn remove(&mut self, key: &Key) {
        self.apply(&Command { ops: vec![StoreTransactionOp::delete(key.clone())], ..Command::default() });
    }

    pub fn object(&self, key: &Key) -> Value {
        record::parse_complete(self.state.get(key).unwrap_or_else(|| panic!("{key} is missing"))).expect("readable")
    }

    pub fn list(&self, resource: Resource<'_>, namespace: &str) -> Vec<(Key, Value)> {
        self.state
            .list(resource, Some(namespace))
            .map(|(key, object)| (key.clone(), record::parse(object).expect("readable")))
            .collect()
    }

    /// The pods of `default` that are neither finished nor being deleted.
    pub fn pods(&self) -> Vec<(Key, Arc<Record>)> {
        self.state
            .list(PODS, Some("default"))
            .filter(|(_, pod)| pod.header.deletion_ms == 0 && !PodHeader::new(pod).is_finished())
            .map(|(key, pod)| (key.clone(), pod.clone()))
            .collect()
    }

    /// Returns the reason and message of each Event about the named object.
    pub fn events_about(&self, name: &str) -> Vec<(String, String)> {
        self.state
            .list(EVENTS, None)
            .map(|(_, event)| record::parse(event).expect("readable"))
            .filter(|event| read::text(event, "involvedObject.name") == name)
            .map(|event| (read::text(&event, "reason").to_owned(), read::text(&event, "message").to_owned()))
            .collect()
    }

    /// Returns the queued work items, as pairs of controller index and key.
    pub fn queued(&self) -> Vec<(usize, Key)> {
        self.queue.iter().cloned().collect()
    }

    /// Reconciles one key and admits the plan, without applying it.
    pub fn plan(
        &mut self,
        (controller, key): &(usize, Key),
        rejection: Option<WriteAdmissionRejection>,
    ) -> AdmittedPlan {
        let controller = &ALL[*controller];
        let mut cx = ReconcileContext { rejection, ..self.cx() };
        cx.heartbeats = Heartbeats::Recorded(Arc::new(self.heartbeat_ages.clone()));
        let uncached = INDEXED_CONTROLLERS
            .contains(&controller.name)
            .then(|| controller.reconcile_within_budget(&self.state, key, &mut cx.clone()));
        cx.index_cache = Some(self.index_cache.clone());
        cx.timers = TimerClock::Monotonic(self.eviction_timers.at(self.now.as_millisecond() - self.clock_steps_ms));
        let before = state::visits::count();
        let plan = controller.reconcile_within_budget(&self.state, key, &mut cx);
        *self.visits.entry(controller.name).or_default() += state::visits::count() - before;
        if let Some(uncached) = uncached {
            assert_eq!((&*plan.writes, plan.requeue_after), (&*uncached.writes, uncached.requeue_after), "{key}");
        }
        admission::poll_once(admission::admit_plan(plan, controller.name, key, &self.state, &mut cx, &self.services))
            .expect("the webhooks of a test respond at once")
    }

    /// Reconciles one key and applies the plan, twice if a write is rejected. Returns the number of commands.
    pub fn reconcile(&mut self, item: &(usize, Key)) -> usize {
        self.queue.remove(item);
        let mut plan = self.plan(item, None);
        let mut earlier = 0;
        if let Some(rejection) = plan.rejection {
            plan.commands.iter().for_each(|command| drop(self.apply(command)));
            earlier = plan.commands.len();
            plan = self.plan(item, Some(rejection));
        }
        if plan.commands.len() >= crate::object::budget::MAX_PLAN_COMMANDS
            || plan.commands.iter().map(crate::object::budget::command_bytes).sum::<u64>()
                >= crate::object::budget::MAX_PLAN_BYTES
        {
            self.queue.insert(item.clone());
        }
        if let Some(again) = plan.requeue_after {
            let at = self.now.checked_add(again).expect("a time");
            self.timers.entry(item.clone()).and_modify(|timer| *timer = at.min(*timer)).or_insert(at);
        }
        for command in &plan.commands {
            let outcome = self.apply(command);
            if outcome.rejection.is_some() {
                self.queue.insert(item.clone());
            }
        }
        earlier + plan.commands.len()
    }

    pub fn schedule(&mut self) -> usize {
        let mut cx = self.cx();
        let mut scheduler = std::mem::take(&mut self.scheduler);
        let placements = scheduler.schedule(&self.state, &mut cx);
        self.scheduler = scheduler;
        let writes = placements.into_iter().flat_map(|placement| placement.writes);
        let commands = Vec::from_iter(writes.map(|intent| self.admit(intent).expect("admitted")));
        for command in &commands {
            self.apply(command);
        }
        commands.len()
    }

    /// Returns the pods that the fake kubelets would start or remove next.
    pub fn kubelet_work(&self) -> Vec<Key> {
        let works = |pod: &Record| {
            let node = &pod.header.node;
            let known =
                !node.is_empty() && !self.dead_nodes.contains(node) && self.state.get(&Key::node(node)).is_some();
            let is_broken =
                |pod: &Value| self.broken_images.contains(read::text(&pod["spec"]["containers"][0], "image"));
            let starts = known
                && PodHeader::new(pod).pod_ip().is_empty()
                && (self.broken_images.is_empty() || record::parse(pod).is_ok_and(|pod| !is_broken(&pod)));
            let stops = pod.header.deletion_ms != 0
                && record::parse(pod).is_ok_and(|pod| pod["metadata"]["deletionGracePeriodSeconds"] != 0);
            known
                && (stops
                    || (pod.header.deletion_ms != 0 && pod.header.finalizers.is_empty())
                    || (starts && !PodHeader::new(pod).is_finished()))
        };
        self.state.list(PODS, None).filter(|(_, pod)| works(pod)).map(|(key, _)| key.clone()).collect()
    }

    /// Starts a pod as a kubelet would, or removes it if it is terminating.
    pub fn run_kubelet(&mut self, key: &Key) {
        let Some(current) = self.state.get(key).cloned() else { return };
        match (current.header.deletion_ms, current.header.finalizers.is_empty()) {
            (0, _) => {}
            (_, true) => return self.remove(key),
            (_, false) => {
                self.exit(key, 143);
                return self.put(&with(self.object(key), "metadata.deletionGracePeriodSeconds", 0.into()), key);
            }
        }
        let mut pod = record::parse(&current).expect("readable");
        read::set(&mut pod, "status.phase", "Running".into());
        let ip = self.next_ip;
        self.next_ip += 1;
        read::set(&mut pod, "status.podIP", format!("10.244.{}.{}", ip / 250, ip % 250 + 1).into());
        if self.settings.cluster_cidr.secondary.is_some() {
            let secondary = format!("fd00:244::1:{ip:x}");
            pod["status"]["podIPs"] = serde_json::json!([{"ip": pod["status"]["podIP"]}, {"ip": secondary}]);
        }
        let now = self.cx().now;
        for kind in ["ContainersReady", "Ready"] {
            conditions::set_on_pod(
                &mut pod,
                &StatusConditionFields { kind, status: ConditionStatus::True, reason: "", message: "" },
                now,
            );
        }
        self.put(&pod, key);
    }

    /// Terminates a pod's container with the exit code, unless the pod has already finished.
    pub fn exit(&mut self, key: &Key, code: i32) {
        if self.state.get(key).is_some_and(|pod| !PodHeader::new(pod).is_finished()) {
            let container =
                json!({"name": "c", "state": {"terminated": {"exitCode": code, "finishedAt": self.cx().time()}}});
            let status =
                json!({"phase": if code == 0 { "Succeeded" } else { "Failed" }, "containerStatuses": [container]});
            self.put(&with(self.object(key), "status", status), key);
        }
    }

    /// Runs one random step: the scheduler, a kubelet, a controller, or a leader that dies after writing only some
    /// commands of its plan.
    pub fn random_step(&mut self, random: usize) {
        match (random % 6, pick(self.queued(), random / 6)) {
            (0, _) => drop(self.schedule()),
            (1, _) | (_, None) => pick(self.kubelet_work(), random / 6).iter().for_each(|key| self.run_kubelet(key)),
            (2, _) => {
                for item in self.queued() {
                    let all = self.plan(&item, None).commands.into_iter().zip(8..);
                    all.filter(|(_, at)| random.rotate_right(*at) & 1 == 1)
                        .for_each(|(command, _)| drop(self.apply(&command)));
                }
                self.timers.clear();
                self.queue.clear();
                self.become_leader();
            }
            (3, _) => self.queued().iter().for_each(|item| _ = self.reconcile(item)),
            (_, Some(item)) => drop(self.reconcile(&item)),
        }
    }

    /// Sets one field as a client would, and settles.
    pub fn change(&mut self, key: &Key, path: &str, value: Value) {
        self.edit(key, |object| read::set(object, path, value));
        self.settle();
    }

    /// Returns the status and reason of a condition, formatted as `True: Reason`.
    pub fn condition(&self, key: &Key, kind: &str) -> String {
        let describe = |one: &Value| format!("{}: {}", read::text(one, "status"), read::text(one, "reason"));
        read::condition(&self.object(key), kind).map(describe).unwrap_or_default()
    }

    pub fn has_event(&self, name: &str, reason: &str) -> bool {
        self.events_about(name).iter().any(|describe| describe.0 == reason)
    }

    /// Reports how long each node has been silent, in milliseconds. The pods of a node beyond its grace period do not
    /// respond.
    pub fn report_silence(&mut self, silent: &[(&str, u64)]) -> usize {
        let overdue =
            silent.iter().filter(|(_, ms)| u128::from(*ms) > self.settings.node_monitor_grace_period.as_millis());
        self.sync_nodes(&health::NodeLivenessObservations {
            silence_ms: silent.iter().map(|(node, ms)| ((*node).to_owned(), *ms)).collect(),
            pods_reachable: overdue.map(|(node, _)| ((*node).to_owned(), false)).collect(),
            ..Default::default()
        })
    }

    /// Reports the silence of one node and whether its pods respond, and settles.
    pub fn observe(&mut self, node: &str, silence_ms: u64, pods_reachable: Option<bool>) {
        let evidence = (pods_reachable == Some(true)).then_some(Evidence::Serving);
        self.observe_probes(node, silence_ms, pods_reachable, evidence);
    }

    /// Reports the silence of one node with the results of pings and probes, and settles.
    pub fn observe_probes(
        &mut self,
        node: &str,
        silence_ms: u64,
        pods_reachable: Option<bool>,
        evidence: Option<Evidence>,
    ) {
        self.sync_nodes(&health::NodeLivenessObservations {
            silence_ms: [(node.to_owned(), silence_ms)].into(),
            pods_reachable: pods_reachable.map(|reachable| (node.to_owned(), reachable)).into_iter().collect(),
            evidence: evidence.map(|evidence| (node.to_owned(), evidence)).into_iter().collect(),
            ..Default::default()
        });
        self.settle();
    }

    /// Records the restart of a kubelet process, or with `None` its end, and settles.
    pub fn announce_restart(&mut self, node: &str, instance: Option<&str>) {
        let key = Key::node(node);
        let cx = self.cx();
        let command = health::record_restart(&key, self.state.get(&key).expect("the node exists"), instance, &cx);
        self.write(command.expect("a valid Node").expect("a change"));
        self.settle();
    }

    /// Reports observations of nodes, and returns the number of resulting writes.
    pub fn sync_nodes(&mut self, observed: &health::NodeLivenessObservations) -> usize {
        let mut cx = self.cx();
        let writes = health::reconcile(&self.state, observed, &mut cx);
        let count = writes.len();
        for intent in writes {
            assert_eq!(self.write(intent).rejection, None);
        }
        count
    }

    /// Steps the wall clock while no time passes, and reconciles every key that waits for a requeue.
    pub fn step_wall_clock(&mut self, hours: i64) {
        self.now = self.now.checked_add(jiff::SignedDuration::from_hours(hours)).expect("a time");
        self.clock_steps_ms += hours * 3_600_000;
        self.queue.extend(std::mem::take(&mut self.timers).into_keys());
        self.settle();
    }

    /// Stops a node's kubelet for long enough that the Node is Unknown, with or without pods that still respond.
    pub fn silence(&mut self, name: &str, pods_unreachable: bool) {
        self.dead_nodes.insert(name.into());
        self.observe(name, 130_000, Some(!pods_unreachable));
    }

    /// Turns a pod into a deleted at-most-once pod whose fencing lease has expired.
    pub fn mark_fenced(&mut self, key: &Key) {
        use objects::kinds::annotations::{AT_MOST_ONCE, FENCED, FENCING_LEASE_SECONDS};

        self.delete(key);
        let marks = json!({AT_MOST_ONCE: "true", FENCING_LEASE_SECONDS: "15", FENCED: "true"});
        self.put(&with(self.object(key), "metadata.annotations", marks), key);
    }

    /// Runs everything until nothing is left to do at this time.
    pub fn settle(&mut self) {
        for _ in 0..MAX_RECONCILES {
            if let Some(item) = self.queue.first().cloned() {
                self.reconcile(&item);
            } else if self.schedule() == 0 && !self.scheduler.has_backlog() {
                let work = self.kubelet_work();
                if work.is_empty() {
                    return self.check_invariants();
                }
                work.iter().for_each(|key| self.run_kubelet(key));
            }
        }
        panic!("not settled after {MAX_RECONCILES} plans; waiting: {:?}", self.queue);
    }

    /// Checks the invariants of the state unless it is unchanged, as it is after most periodic reconciliations.
    fn check_invariants(&mut self) {
        let current = Some((self.index, self.state.revision()));
        if self.checked != current {
            assert_eq!(invariants::check(&self.state), []);
            self.checked = current;
        }
    }

    /// Settles the cluster, checks the quiescent invariants, and asserts that a new leader would have nothing to do.
    pub fn settle_and_verify(&mut self) {
        self.settle();
        assert_eq!(invariants::check_quiescent(&self.state), []);
        self.assert_converged();
    }

    /// Asserts that reconciling every key again yields no commands.
    pub fn assert_converged(&mut self) {
        for (index, controller) in ALL.iter().enumerate() {
            for item in (controller.resync)(&self.state).into_iter().map(|key| (index, key)) {
                let mut plan = self.plan(&item, None);
                if plan.commands.is_empty() && plan.rejection.is_some() {
                    plan = self.plan(&item, plan.rejection);
                }
                assert_eq!(plan.commands, [], "{} of {}", controller.name, item.1);
            }
        }
        let mut cx = self.cx();
        let placements = Scheduler::default().schedule(&self.state, &mut cx);
        assert!(placements.iter().all(|placement| placement.writes.is_empty()), "{placements:?}");
    }

    /// Advances the clock, stopping to settle the cluster at each requeue time.
    pub fn advance(&mut self, by: Duration) {
        let end = self.now.checked_add(by).expect("a time");
        while let Some((item, at)) = self
            .timers
            .iter()
            .min_by_key(|(_, at)| **at)
            .map(|(item, at)| (item.clone(), *at))
            .filter(|(_, at)| *at <= end)
        {
            self.now = at.max(self.now);
            self.timers.remove(&item);
            self.queue.insert(item);
            self.settle();
        }
        self.now = end;
        self.settle();
    }
}

pub fn with(mut object: Value, path: &str, value: Value) -> Value {
    read::set(&mut object, path, value);
    object
}

pub fn pick<T>(mut all: Vec<T>, random: usize) -> Option<T> {
    Some(all.swap_remove(random.checked_rem(all.len())?))
}

/// Returns an object with this name and spec in the namespace `default`.
pub fn named(name: &str, spec: Value) -> Value {
    with(json!({"metadata": {"name": name, "namespace": "default"}}), "spec", spec)
}

/// Returns the spec of a Job with a minimal pod template and the given additional fields.
pub fn job_spec(more: Value) -> Value {
    with(more, "template.spec", pod("", json!({"restartPolicy": "Never"}))["spec"].take())
}

/// Returns a Ready Node with 4 CPUs and 8 GiB of memory.
pub fn node(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } },
        "spec": {},
        "status": {
            "allocatable": { "cpu": "4", "memory": "8Gi", "pods": "110" },
            "capacity": { "cpu": "4", "memory": "8Gi", "pods": "110" },
            "conditions": [{
                "type": "Ready", "status": "True", "reason": "KubeletReady",
                "lastHeartbeatTime": "2026-01-01T00:00:00Z", "lastTransitionTime": "2026-01-01T00:00:00Z",
            }],
        },
    })
}

/// A Deployment of one container in `default`.
pub fn deployment(name: &str, replicas: i64) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": name, "namespace": "default" },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": { "containers": [{ "name": "c", "image": "image:1" }] },
            },
        },
    })
}

/// A pod of one container in `default`.
pub fn pod(name: &str, spec: Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "namespace": "default", "labels": { "app": name } },
        "spec": { "containers": [{ "name": "c", "image": "image:1" }] },
    });
    for (key, value) in spec.as_object().into_iter().flatten() {
        read::set(&mut pod, &format!("spec.{key}"), value.clone());
    }
    pod
}

/// Returns a workload whose owner has declared that its pods may overlap.
pub fn stateless(mut workload: Value) -> Value {
    read::set_entry(&mut workload, "metadata.annotations", objects::kinds::annotations::STATELESS, "true".into());
    workload
}
