//! Tests of the in-memory replica, the watch hub and watchers. They check for waiting by polling once, never with
//! timers.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use proptest::prelude::*;
use state::resource::{NODES, PODS};
use state::{
    Command, CommandRejection, CompactHistoryOp, Key, Precondition, PutObjectOp, RecordHeader, Resource, State,
    StoreTransactionOp, op,
};

use crate::watch::{MAX_BATCH_EVENTS, StoreWatchCursor, WatchEventBatch, WatchFilter};
use crate::{Error, Replica, memory};

fn put(key: Key, node: &str, body: u64) -> StoreTransactionOp {
    let header = RecordHeader { node: node.into(), ..RecordHeader::default() };
    StoreTransactionOp::put(PutObjectOp { key, header, body: body.to_string().into(), ..PutObjectOp::default() })
}

fn pod(namespace: &str, name: &str, node: &str, body: u64) -> StoreTransactionOp {
    put(Key::new("", "pods", namespace, name), node, body)
}

fn command(ops: Vec<StoreTransactionOp>) -> Command {
    Command { ops, ..Command::default() }
}

async fn propose(replica: &Replica, ops: Vec<StoreTransactionOp>) -> u64 {
    let outcome = replica.propose(command(ops)).await.expect("leads");
    assert_eq!(outcome.rejection, None);
    outcome.revision
}

/// Starts a replica with namespaces `a` and `b` and nodes `n1` and `n2`, at revision 4.
async fn seeded_replica() -> Replica {
    let replica = memory::start();
    let ops = [Key::namespace("a"), Key::namespace("b"), Key::node("n1"), Key::node("n2")];
    propose(&replica, ops.map(|key| put(key, "", 0)).to_vec()).await;
    replica
}

fn pods() -> WatchFilter {
    WatchFilter::resource(PODS)
}

/// Polls the watcher once and returns its next batch if one is ready.
fn ready(watcher: &mut StoreWatchCursor) -> Option<WatchEventBatch> {
    match pin!(watcher.next()).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(batch) => Some(batch.expect("not compacted")),
        Poll::Pending => None,
    }
}

fn revisions(batch: Option<WatchEventBatch>) -> Vec<u64> {
    batch.into_iter().flat_map(|batch| batch.events).map(|event| event.revision).collect()
}

#[tokio::test]
async fn changed_waits_for_its_object_or_for_the_loss_of_history() {
    let replica = seeded_replica().await;
    let has_changed = |key: Key, after: u64| {
        let changed = pin!(replica.changed(WatchFilter::object(&key), after));
        changed.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    };
    let revision = propose(&replica, vec![pod("a", "web", "", 1)]).await;
    assert!(has_changed(Key::namespace("a"), 0));
    assert!(has_changed(Key::new("", "pods", "a", "web"), 0));
    assert!(!has_changed(Key::new("", "pods", "a", "web"), revision));
    assert!(!has_changed(Key::new("", "pods", "a", "other"), 0));
    assert!(!has_changed(Key::new("", "pods", "b", "web"), 0));

    let compact = StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision })) };
    propose(&replica, vec![compact]).await;
    assert!(has_changed(Key::new("", "pods", "b", "web"), 0));
}

#[tokio::test]
async fn proposals_apply_at_once_and_in_order() {
    let replica = seeded_replica().await;
    let mut applied = replica.applied();
    assert_eq!(*applied.borrow_and_update(), 4);
    assert_eq!(propose(&replica, vec![pod("a", "x", "", 1)]).await, 5);
    assert_eq!((*applied.borrow(), replica.local_state().revision()), (5, 5));
    assert_eq!(replica.read().await.expect("leads").revision(), 5);
    let refused = replica
        .propose(Command { preconditions: vec![Precondition::absent(Key::node("n1"))], ..Command::default() })
        .await
        .expect("leads");
    assert_eq!(refused.rejection, Some(CommandRejection::AlreadyExists(Key::node("n1"))));
}

#[tokio::test]
async fn replica_started_from_a_state_does_not_reuse_proposal_ids() {
    let replica = seeded_replica().await;
    let again = memory::start_with(State::clone(&replica.local_state()));
    assert_eq!(propose(&again, vec![pod("a", "x", "", 1)]).await, 5);
}

#[tokio::test]
async fn propose_as_leader_requires_the_current_term() {
    let (replica, controls) = memory::start_controlled(State::default());
    let node = || command(vec![put(Key::node("n1"), "", 0)]);
    assert_eq!(replica.leadership().borrow().leading, Some(1));
    assert!(replica.propose_as_leader(1, node()).await.is_ok());
    controls.lead(2);
    assert!(matches!(replica.propose_as_leader(1, node()).await, Err(Error::Deposed(1))));
    assert!(replica.propose_as_leader(2, node()).await.is_ok());
    assert_eq!(replica.local_state().applied().term, 2);
    controls.depose();
    assert!(matches!(replica.propose_as_leader(2, node()).await, Err(Error::Deposed(2))));
    assert!(matches!(replica.propose(node()).await, Err(Error::Unavailable(_))));
    assert!(matches!(replica.read().await, Err(Error::Unavailable(_))));
    assert!(!replica.leadership().borrow().serving);
}

#[tokio::test]
async fn paused_replica_responds_after_resume() {
    let (replica, controls) = memory::start_controlled(State::default());
    controls.pause();
    let waiting = tokio::spawn({
        let replica = replica.clone();
        async move { propose(&replica, vec![put(Key::node("n1"), "", 0)]).await }
    });
    tokio::task::yield_now().await;
    assert_eq!(replica.local_state().revision(), 0);
    controls.resume();
    assert_eq!(waiting.await.expect("does not panic"), 1);
}

#[tokio::test]
async fn filters_select_matching_events() {
    let replica = seeded_replica().await;
    propose(&replica, vec![pod("a", "x", "", 1), pod("b", "x", "", 1), pod("a", "y", "n1", 1)]).await;
    propose(&replica, vec![pod("a", "x", "n1", 1), pod("b", "x", "n2", 1)]).await;
    propose(&replica, vec![StoreTransactionOp::delete(Key::new("", "pods", "a", "x")), put(Key::node("n1"), "", 9)])
        .await;
    let cases = [
        (pods(), 4, vec![5, 6, 7, 8, 9, 10]),
        (pods(), 8, vec![9, 10]),
        (pods().in_namespace("b"), 0, vec![6, 9]),
        (pods().named("x"), 0, vec![5, 6, 8, 9, 10]),
        (pods().named("x").in_namespace("a"), 0, vec![5, 8, 10]),
        (pods().on_node("n1"), 0, vec![7, 8, 10]),
        (pods().on_node("n1").named("y"), 0, vec![7]),
        (pods().on_node(""), 0, vec![5, 6, 8, 9]),
        (WatchFilter::resource(NODES).named("n1"), 4, vec![11]),
        (WatchFilter::resource(Resource::new("apps", "pods")), 0, vec![]),
    ];
    for (filter, after, expected) in cases {
        let mut watcher = replica.watch(filter.clone(), after);
        assert_eq!(revisions(ready(&mut watcher)), expected, "{filter:?}");
        assert_eq!(ready(&mut watcher), None);
        assert_eq!(watcher.position(), 11);
    }
}

#[tokio::test]
async fn only_watchers_of_the_topic_are_woken() {
    let replica = seeded_replica().await;
    let filters =
        [pods(), pods().in_namespace("a"), pods().named("x"), pods().on_node("n1"), WatchFilter::resource(NODES)];
    let mut watchers: Vec<_> = filters.into_iter().map(|filter| replica.watch(filter, 4)).collect();
    let cases = [
        (pod("a", "x", "", 1), [true, true, true, false, false]),
        (pod("b", "y", "n2", 1), [true, false, false, false, false]),
        (pod("b", "z", "n1", 1), [true, false, false, true, false]),
        (put(Key::node("n1"), "", 1), [false, false, false, false, true]),
        (put(Key::namespace("c"), "", 1), [false, false, false, false, false]),
    ];
    for (op, expected) in cases {
        let mut waiting: Vec<_> =
            watchers.iter_mut().map(|watcher| manually_polled(async move { ready_or_wait(watcher).await })).collect();
        waiting.iter_mut().for_each(|task| assert!(!task.poll()));
        propose(&replica, vec![op]).await;
        assert_eq!(waiting.iter().map(ManuallyPolledTask::is_woken).collect::<Vec<_>>(), expected);
        waiting.iter_mut().zip(expected).for_each(|(task, expected)| assert_eq!(task.poll(), expected));
    }
}

async fn ready_or_wait(watcher: &mut StoreWatchCursor) {
    assert_eq!(watcher.next().await.expect("not compacted").events.len(), 1);
}

/// A future that a test polls manually and that records whether it was woken.
struct ManuallyPolledTask<'a> {
    future: std::pin::Pin<Box<dyn Future<Output = ()> + 'a>>,
    woken: Arc<TestWakerFlag>,
}

#[derive(Default)]
struct TestWakerFlag(std::sync::atomic::AtomicBool);

impl std::task::Wake for TestWakerFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, std::sync::atomic::Ordering::SeqCst);
    }
}

fn manually_polled<'a>(future: impl Future<Output = ()> + 'a) -> ManuallyPolledTask<'a> {
    ManuallyPolledTask { future: Box::pin(future), woken: Arc::default() }
}

impl ManuallyPolledTask<'_> {
    fn poll(&mut self) -> bool {
        let waker = Waker::from(self.woken.clone());
        self.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready()
    }

    fn is_woken(&self) -> bool {
        self.woken.0.load(std::sync::atomic::Ordering::SeqCst)
    }
}

#[tokio::test]
async fn a_cancelled_wait_loses_nothing() {
    let replica = seeded_replica().await;
    let mut watcher = replica.watch(pods(), 4);
    assert_eq!(ready(&mut watcher), None);
    propose(&replica, vec![pod("a", "x", "", 1)]).await;
    assert_eq!(revisions(ready(&mut watcher)), [5]);
    assert_eq!(ready(&mut watcher), None);
}

#[tokio::test]
async fn slow_watcher_gets_a_compacted_error() {
    let replica = seeded_replica().await;
    let mut slow = replica.watch(pods(), 4);
    let mut settled = replica.watch(pods(), 4);
    propose(&replica, vec![put(Key::node("n1"), "", 1)]).await;
    assert_eq!(settled.advance_if_idle(), 5);
    propose(&replica, vec![pod("a", "x", "", 1)]).await;
    assert_eq!(settled.advance_if_idle(), 5);
    let compact = StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision: 5 })) };
    replica.propose(command(vec![compact])).await.expect("leads");
    assert!(slow.next().await.is_err_and(|error| (error.requested, error.compacted) == (4, 5)));
    assert_eq!(slow.advance_if_idle(), 4);
    assert_eq!(revisions(settled.next().await.ok()), [6]);
}

#[tokio::test(start_paused = true)]
async fn an_idle_watcher_is_not_overtaken_by_compaction() {
    let replica = seeded_replica().await;
    let mut idle = replica.watch(pods(), 4);
    let follow = tokio::spawn(async move { idle.next().await });
    for body in 1..10 {
        let revision = propose(&replica, vec![put(Key::node("n1"), "", body)]).await;
        // Paused time advances as soon as all tasks are idle.
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        let compact = StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision })) };
        replica.propose(command(vec![compact])).await.expect("leads");
    }
    let revision = propose(&replica, vec![pod("a", "x", "", 1)]).await;
    assert_eq!(revisions(follow.await.expect("does not panic").ok()), [revision]);
}

#[tokio::test]
async fn many_events_are_split_into_batches() {
    let replica = seeded_replica().await;
    let many = MAX_BATCH_EVENTS as u64 + 10;
    propose(&replica, (0..many).map(|body| pod("a", "x", "", body)).collect()).await;
    let mut watcher = replica.watch(pods(), 4);
    let first = ready(&mut watcher).expect("is there");
    let second = ready(&mut watcher).expect("is there");
    assert_eq!((first.events.len(), first.revision), (MAX_BATCH_EVENTS, 4 + MAX_BATCH_EVENTS as u64));
    assert_eq!((second.events.len(), second.revision), (10, 4 + many));
}

#[tokio::test]
async fn dropped_watcher_unsubscribes() {
    let replica = seeded_replica().await;
    let one = replica.watch(pods(), 0);
    let two = replica.watch(pods(), 0);
    assert_eq!(replica.hub().subscribed_topics(), 1);
    drop(one);
    assert_eq!(replica.hub().subscribed_topics(), 1);
    drop(two);
    assert_eq!(replica.hub().subscribed_topics(), 0);
}

fn a_filter() -> impl Strategy<Value = WatchFilter> {
    let some = |pattern| proptest::option::weighted(0.4, pattern);
    (some("[ab]"), some("[xy]"), some("n[12]")).prop_map(|(namespace, name, node)| WatchFilter {
        namespace,
        name,
        node,
        ..pods()
    })
}

/// Generates a put or a delete of a pod.
fn a_step() -> impl Strategy<Value = StoreTransactionOp> {
    prop_oneof![
        3 => ("[ab]", "[xyz]", "n[12]", 0..3u64).prop_map(|(namespace, name, node, body)| pod(&namespace, &name, &node, body)),
        1 => ("[ab]", "[xyz]").prop_map(|(namespace, name)| StoreTransactionOp::delete(Key::new("", "pods", namespace, name))),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    /// Writers and watchers run concurrently, and some waits are cancelled.
    #[test]
    fn every_watcher_sees_each_matching_change_once_in_order(
        steps in proptest::collection::vec(a_step(), 1..60),
        filters in proptest::collection::vec((a_filter(), 1..5usize), 1..6),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("starts");
        runtime.block_on(async {
            let replica = seeded_replica().await;
            let end = Key::new("", "pods", "end", "end");
            let tasks: Vec<_> = filters.into_iter().map(|(filter, cancel_every)| {
                let replica = replica.clone();
                let end = end.clone();
                tokio::spawn(async move {
                    let mut watcher = replica.watch(filter.clone(), 4);
                    let mut seen = Vec::new();
                    let mut turn = 0;
                    while replica.local_state().get(&end).is_none() || watcher.position() < replica.local_state().revision() {
                        turn += 1;
                        let batch = if turn % cancel_every == 0 {
                            ready(&mut watcher)
                        } else {
                            tokio::select! {
                                batch = watcher.next() => Some(batch.expect("not compacted")),
                                () = tokio::task::yield_now() => None,
                            }
                        };
                        seen.extend(revisions(batch));
                    }
                    (filter, seen)
                })
            }).collect();
            for step in steps {
                // A put that moves a bound pod is rejected and produces no event.
                replica.propose(command(vec![step])).await.expect("leads");
                tokio::task::yield_now().await;
            }
            propose(&replica, vec![put(Key::namespace("end"), "", 0), put(end, "", 0)]).await;
            let state = replica.local_state();
            for task in tasks {
                let (filter, seen) = task.await.expect("does not panic");
                let expected: Vec<u64> = state
                    .events_after(4)
                    .expect("not compacted")
                    .filter(|event| filter.matches(event))
                    .map(|event| event.revision)
                    .collect();
                assert_eq!(seen, expected, "{filter:?}");
            }
        });
    }
}

#[tokio::test]
async fn a_position_beyond_all_revisions_waits() {
    let replica = seeded_replica().await;
    let mut watcher = replica.watch(pods(), u64::MAX);
    let mut next = pin!(watcher.next());
    assert!(next.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
}
