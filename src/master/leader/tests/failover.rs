//! Tests of a new leader's start and of lapses of its lease. All loops run on the test's thread, in virtual time.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::health::Registry;
use base::task::Tasks;
use control::object::header::NodeHeader;
use control::object::record;
use control::{Controller, ReconcilePlan, Settings};
use replica::memory::{self, TestControls};
use serde_json::{Value, json};
use state::resource::{CONFIG_MAPS, NODES, SERVICE_ACCOUNTS};
use state::{Command, CompactHistoryOp, Key, State, StoreTransactionOp, op};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::leader::LeaderContext;
use crate::leader::term::MAX_PAUSE;

/// Virtual time passes only when all loops are idle, so they finish their work within this time.
const MOMENT: Duration = Duration::from_millis(200);

thread_local! {
    static RECONCILED: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    static RESYNCS: Cell<usize> = const { Cell::new(0) };
}

/// Records its calls, and creates a ServiceAccount for the ConfigMap `writes`.
static CONTROLLERS: [Controller; 1] = [Controller {
    name: "for-test",
    watches: &[CONFIG_MAPS, NODES],
    keys: |_, event| vec![event.key.clone()],
    reconcile: |_, key, cx| {
        RECONCILED.with_borrow_mut(|names| names.push(key.name.clone()));
        let mut plan = ReconcilePlan::default();
        if key.name == "writes" {
            plan.create(SERVICE_ACCOUNTS, json!({"metadata": {"name": "written", "namespace": "a"}}), cx);
        }
        Ok(plan)
    },
    resync: |state| {
        RESYNCS.set(RESYNCS.get() + 1);
        let objects = state.list(CONFIG_MAPS, None).chain(state.list(NODES, None));
        objects.map(|(key, _)| key.clone()).collect()
    },
}];

struct Fixture {
    leader: LeaderContext,
    controls: TestControls,
    tasks: Tasks,
    _settings: watch::Sender<Arc<Settings>>,
}

impl Fixture {
    /// Creates the leader of term 1 with the namespace `a` and the Ready Node `node`. Its loops do not run yet.
    async fn new() -> Self {
        RECONCILED.take();
        RESYNCS.take();
        let (replica, controls) = memory::start_controlled(State::default());
        let (sender, settings) = watch::channel(Arc::default());
        let started = tokio::time::Instant::now();
        let now = Arc::new(move || jiff::Timestamp::UNIX_EPOCH + started.elapsed());
        let leader = LeaderContext { settings, now, ..super::leader(replica) };
        let tasks = Tasks::new(&CancellationToken::new(), &Registry::<()>::default());
        let fixture = Self { leader, controls, tasks, _settings: sender };

        fixture.put("namespaces", "a", json!({})).await;
        fixture.put("nodes", "node", json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})).await;
        fixture
    }

    fn start(&self) {
        self.tasks.once("leader", self.leader.clone().run_with(&CONTROLLERS, self.tasks.clone()));
    }

    fn state(&self) -> Arc<State> {
        self.leader.replica.local_state()
    }

    async fn apply(&self, op: StoreTransactionOp) {
        let command = Command { ops: vec![op], ..Command::default() };
        assert_eq!(self.leader.replica.propose(command).await.expect("an outcome").rejection, None);
    }

    async fn put(&self, resource: &str, name: &str, mut object: Value) {
        let kind = objects::ServedKindSet::builtin().by_resource("", resource).expect("a kind");
        object["metadata"]["name"] = name.into();
        object["metadata"]["uid"] = name.into();
        if kind.namespaced {
            object["metadata"]["namespace"] = "a".into();
        }
        self.apply(StoreTransactionOp::put(record::put(kind, &object).expect("a record"))).await;
    }

    /// Gives the controller and the scheduler one write to make each.
    async fn add_work(&self) {
        self.put("configmaps", "writes", json!({})).await;
        let spec = json!({"schedulerName": "default-scheduler", "containers": [{"name": "c", "image": "i"}]});
        self.put("pods", "pod", json!({"spec": spec})).await;
    }

    fn assert_work_is_done(&self) {
        let state = self.state();
        assert!(state.get(&SERVICE_ACCOUNTS.key("a", "written")).is_some());
        assert_eq!(state.on_node("node").count(), 1);
    }

    fn is_node_ready(&self) -> bool {
        NodeHeader::new(self.state().get(&Key::node("node")).expect("the Node exists")).is_ready()
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_work_failed_nodes_and_new_changes_go_ahead_of_the_first_resync() {
    let fixture = Fixture::new().await;
    for number in 0..1000 {
        fixture.put("configmaps", &format!("old-{number}"), json!({})).await;
    }
    fixture.put("nodes", "z-failed", json!({})).await;
    fixture.put("configmaps", "z-owner", json!({})).await;
    let owner =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "z-owner", "uid": "z-owner", "controller": true});
    fixture.put("configmaps", "dependent", json!({"metadata": {"ownerReferences": [owner]}})).await;
    let compact = CompactHistoryOp { revision: fixture.state().revision() };
    fixture.apply(StoreTransactionOp { kind: Some(op::OpKind::Compact(compact)) }).await;
    fixture.apply(StoreTransactionOp::delete(CONFIG_MAPS.key("a", "dependent"))).await;
    fixture.put("configmaps", "z-recent", json!({})).await;

    fixture.start();
    for _ in 0..1000 {
        if RECONCILED.with_borrow(Vec::len) < 100 {
            tokio::task::yield_now().await;
        }
    }
    let mut before = RECONCILED.take();
    before.retain(|name| name != "node");
    let first = Vec::from_iter(before.iter().map(String::as_str).take_while(|name| name.starts_with("z-")));
    assert!(["z-recent", "z-owner", "z-failed"].iter().all(|name| first.contains(name)), "{first:?}");

    fixture.put("configmaps", "z-new", json!({})).await;
    sleep(MOMENT).await;
    let after = RECONCILED.take();
    let position = after.iter().position(|name| name == "z-new").expect("reconciled");
    assert!(position < 100 && after.len() > 700, "{position} of {}", after.len());
    assert_eq!(before.iter().chain(&after).filter(|name| name.starts_with("old-")).count(), 1000);
}

#[tokio::test(start_paused = true)]
async fn a_short_lapse_pauses_the_loops_until_a_barrier_and_does_not_count_against_nodes() {
    let fixture = Fixture::new().await;
    fixture.start();
    sleep(MOMENT).await;
    fixture.leader.heartbeats.record("node", Duration::ZERO);
    RECONCILED.take();

    // The lease returns and work arrives, but the barrier cannot commit yet.
    fixture.controls.depose();
    sleep(MAX_PAUSE - 5 * MOMENT).await;
    fixture.controls.lead(1);
    fixture.add_work().await;
    fixture.controls.pause();
    sleep(MOMENT).await;
    assert!(RECONCILED.take().is_empty());

    fixture.controls.resume();
    sleep(Duration::from_secs(2)).await;
    fixture.assert_work_is_done();
    assert_eq!(RECONCILED.take(), ["writes"]);
    assert_eq!(RESYNCS.get(), 1);
    assert!(fixture.is_node_ready());

    sleep(Duration::from_secs(5)).await;
    assert!(!fixture.is_node_ready(), "silence counts again");
}

#[tokio::test(start_paused = true)]
async fn writes_that_a_lapse_has_failed_are_planned_again() {
    let fixture = Fixture::new().await;
    fixture.start();
    sleep(MOMENT).await;
    fixture.add_work().await;
    fixture.controls.pause();
    sleep(MOMENT).await;
    assert!(RECONCILED.take().contains(&"writes".to_owned()));

    fixture.controls.depose();
    fixture.controls.resume();
    sleep(MOMENT).await;
    assert!(RECONCILED.take().is_empty());

    fixture.controls.lead(1);
    sleep(MOMENT).await;
    fixture.assert_work_is_done();
    assert_eq!(RESYNCS.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_lapse_or_a_new_term_restarts_the_loops() {
    for (lapse, term) in [(MAX_PAUSE + MOMENT, 1), (MOMENT, 2)] {
        let fixture = Fixture::new().await;
        fixture.start();
        sleep(MOMENT).await;
        fixture.controls.depose();
        sleep(lapse).await;
        fixture.controls.lead(term);
        fixture.add_work().await;
        sleep(MOMENT).await;
        assert_eq!(RESYNCS.get(), 2);
        fixture.assert_work_is_done();
        assert!(fixture.is_node_ready());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lapse_cancels_work_with_outside_effects() {
    let fixture = Fixture::new().await;
    let has_continued = AtomicBool::new(false);
    let work = async {
        fixture.controls.depose();
        tokio::task::yield_now().await;
        has_continued.store(true, Ordering::Relaxed);
    };
    assert_eq!(fixture.leader.while_leading(1, work).await, None);
    assert!(!has_continued.into_inner());
}
