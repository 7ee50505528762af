//! Runs admission, Tables, every controller, the autoscaler and the scheduler on the scenes of [`objects::extreme`].
//! Each item must finish within its budget without a panic, and whatever it writes must be readable by typed clients.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::LazyLock;

use jiff::SignedDuration;
use objects::extreme::{self, ExtremeObject};
use objects::meta;
use serde_json::Value;
use state::resource::{AUTOSCALERS, PODS};
use state::{Command, Key, RaftEntryId, Resource, State, StoreTransactionOp};

use crate::admission::{self, AdmissionOperation};
use crate::auth::authorizer;
use crate::autoscaler::{ContainerResourceUsage, HpaController, HpaMetricSamples, PodResourceUsage};
use crate::controllers::ALL;
use crate::failover::{health, outage};
use crate::harness::ControllerTestHarness;
use crate::item_budget::within_budget;
use crate::object::record;
use crate::scheduler::{AutoscalerSchedulingSimulator, Scheduler, explain};
use crate::{ReconcileContext, Services, WriteBatch, eviction};

/// The seconds that pass before each round, in which everything that is due runs once.
const ROUNDS: [i64; 4] = [0, 1, 700, 400 * 86_400];
/// Only the first commands and the last one of a long plan are applied, which keeps the cluster small.
const MAX_APPLIED_COMMANDS: usize = 4;

static SERVICES: LazyLock<Services> = LazyLock::new(Services::default);

struct TestCluster {
    state: State,
    context: ReconcileContext,
    /// The controllers, by their index in [`ALL`], with the keys to reconcile in the next round.
    queue: BTreeSet<(usize, Key)>,
    /// The seed and the changed objects, for the message of a failure.
    description: String,
}

impl TestCluster {
    fn run<T>(&mut self, item: impl Display, work: impl FnOnce(&State, &mut ReconcileContext) -> T) -> T {
        within_budget(format_args!("{item}, with\n{}", self.description), || work(&self.state, &mut self.context))
    }

    fn apply(&mut self, writer: impl Display, commands: &[Command]) {
        for command in
            commands.iter().take(MAX_APPLIED_COMMANDS).chain(commands.iter().skip(MAX_APPLIED_COMMANDS).last())
        {
            let entry = RaftEntryId { term: 1, index: self.state.applied().index + 1 };
            for event in self.state.apply(entry, command).events {
                let key = &event.key;
                let now = self.context.now;
                let woken = self.run(format_args!("the write of {key} by {writer}"), |state, _| {
                    if let Some(written) = &event.new {
                        let kind = objects::ServedKindSet::builtin()
                            .by_resource(&key.group, &key.resource)
                            .expect("a built-in kind");
                        let mut object = record::parse(written).expect("readable");
                        assert_eq!(kind.row(&object, now).len(), kind.columns().len());
                        assert_eq!(kind.decode(&mut object).err(), None);
                    }
                    let watching =
                        ALL.iter().enumerate().filter(|(_, controller)| controller.watches(Resource::of(key)));
                    let keys = watching.flat_map(|(index, controller)| {
                        (controller.keys)(state, &event).into_iter().map(move |key| (index, key))
                    });
                    keys.collect::<Vec<_>>()
                });
                self.queue.extend(woken);
            }
        }
    }

    /// Admits and applies the intents of a loop that has no work queue.
    fn write(&mut self, writer: &str, intents: Vec<WriteBatch>) {
        let admitted = self.run(format_args!("the writes of {writer}"), |state, context| {
            admission::poll_once(admission::admit_all(intents, "test", state, context, &SERVICES)).expect("no webhooks")
        });
        self.apply(writer, &admitted.commands);
    }

    /// Stores the object even if admission denies it: it may be older than the policy that denies it.
    fn create(&mut self, extreme: &ExtremeObject) {
        let kind = extreme.kind;
        let object = &extreme.object;
        let put = self.run(format_args!("the admission of {extreme}"), |state, context| {
            admit(extreme, AdmissionOperation::Create, None, state, context);
            admit(extreme, AdmissionOperation::Update, Some(object), state, context);
            record::put(kind, object).expect("a complete object")
        });
        self.apply("a client", &[Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }]);
    }

    fn reconcile(&mut self) {
        for (index, key) in std::mem::take(&mut self.queue) {
            let item = format!("the controller {} on {key}", ALL[index].name);
            let mut reconcile = |rejection| {
                self.run(&item, |state, context| {
                    context.rejection = rejection;
                    let plan = ALL[index].reconcile_within_budget(state, &key, context);
                    let is_full = plan.writes.is_full();
                    let admitted = admission::admit_plan(plan, ALL[index].name, &key, state, context, &SERVICES);
                    (admission::poll_once(admitted).expect("no webhooks"), is_full)
                })
            };
            let (mut plan, mut is_full) = reconcile(None);
            if plan.rejection.is_some() {
                (plan, is_full) = reconcile(plan.rejection);
            }
            self.apply(&item, &plan.commands);
            // A full plan would be built again in every round, at great cost and with nothing new to find.
            if is_full {
                self.queue.remove(&(index, key));
            } else if plan.requeue_after.is_some() {
                self.queue.insert((index, key));
            }
        }
    }

    fn schedule(&mut self, scheduler: &mut Scheduler) {
        let writes = self.run("the scheduler", |state, context| {
            let placements = scheduler.schedule(state, context).into_iter().flat_map(|placement| placement.writes);
            placements.chain(scheduler.deschedule(state, context)).collect::<Vec<_>>()
        });
        self.write("the scheduler", writes);
    }

    fn autoscale(&mut self, autoscaler: &mut HpaController, usage: f64) {
        let writes = self.run("the autoscaler", |state, context| {
            let pods = state.list(PODS, None);
            let container = ContainerResourceUsage { name: "c".to_owned(), cpu_millis: usage, memory_bytes: usage };
            let usage = PodResourceUsage { window_start_ms: context.now_ms(), containers: vec![container] };
            let usage = pods.map(|(_, pod)| (pod.header.uid.clone(), usage.clone())).collect();
            let samples = HpaMetricSamples { usage, traffic: Some(Default::default()) };
            let autoscalers = state.list(AUTOSCALERS, None);
            let results = autoscalers.map(|(key, _)| autoscaler.reconcile(state, key, &samples, context));
            results.filter_map(|result| result.expect("a stored autoscaler decodes")).collect::<Vec<_>>()
        });
        self.write("the autoscaler", writes);
    }

    /// Runs what the API and the cloud's node groups compute about one pod.
    fn inspect(&mut self, name: &str) {
        let key = PODS.key("default", name);
        self.run(format_args!("the inspection of {key}"), |state, context| {
            let Some(pod) = state.get(&key) else { return };
            explain(state, &key, pod, 0);
            outage::explain_pod(state, &key, pod, 0);
            AutoscalerSchedulingSimulator::from_state(state).place(&key, pod);
            // A budget may forbid the eviction.
            let _ = eviction::decrement_budget(state, &key, pod, context);
        });
    }

    fn lose_node(&mut self, node: &str) {
        let observations = health::NodeLivenessObservations {
            silence_ms: [(node.to_owned(), 600_000)].into(),
            pods_reachable: [(node.to_owned(), false)].into(),
            ..Default::default()
        };
        let writes = self.run("the node lifecycle", |state, context| health::reconcile(state, &observations, context));
        self.write("the node lifecycle", writes);
    }
}

fn admit(
    extreme: &ExtremeObject,
    operation: AdmissionOperation,
    old: Option<&Value>,
    state: &State,
    context: &ReconcileContext,
) {
    let mut request = admission::AdmissionRequest {
        kind: extreme.kind,
        subresource: "",
        operation,
        object: &mut extreme.object.clone(),
        old,
        user: &authorizer::UserIdentity { name: "tenant".into(), ..authorizer::UserIdentity::default() },
        now: context.now,
        seed: extreme.seed,
        settings: &context.settings,
        services: &SERVICES,
    };
    // A denial is an acceptable result.
    let _ = admission::mutate(&mut request, state);
    let _ = admission::validate(&request, state);
    admission::diagnostics(&request, state);
}

#[test]
fn extreme_objects_break_no_controller() {
    let world = ControllerTestHarness::new();
    for seed in extreme::seeds(0..5) {
        let scene = within_budget(format_args!("the validation of seed {seed}"), || extreme::scene(seed));
        let changed = scene.iter().filter(|extreme| !extreme.changes.is_empty());
        let mut cluster = TestCluster {
            state: world.state.clone(),
            context: ReconcileContext { now: extreme::NOW, seed, ..world.current_cx() },
            queue: BTreeSet::new(),
            description: changed.map(|extreme| format!("{extreme}\n")).collect(),
        };
        scene.iter().for_each(|extreme| cluster.create(extreme));
        let pods = scene.iter().filter(|extreme| extreme.kind.plural == "pods");
        pods.for_each(|pod| cluster.inspect(meta::name(&pod.object)));
        let mut scheduler = Scheduler::default();
        let mut autoscaler = HpaController::default();
        for (round, seconds) in ROUNDS.into_iter().enumerate() {
            cluster.context.now += SignedDuration::from_secs(seconds);
            cluster.autoscale(&mut autoscaler, [100.0, 0.0, 1e18, 1.0][(round + seed as usize) % 4]);
            cluster.reconcile();
            cluster.schedule(&mut scheduler);
            if round > 0 {
                cluster.lose_node("node-2");
            }
        }
    }
}
