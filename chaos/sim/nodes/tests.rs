//! Tests the checks on running containers, with container runtimes that are populated by hand.

use kubelet::runtime::{ContainerConfig, ImageService as _};
use state::{Command, Key, PutObjectOp, RaftEntryId, RecordHeader, StoreTransactionOp};

use super::*;
use crate::SeededRng;
use crate::sim::checkers::SimulationChecker;
use crate::sim::trace::SimulationTrace;

const IMAGE: &str = IMAGES[0];

/// The pods of a test node: those whose container runs, and those whose container was created but never started.
type TestNodeContainers<'a> = (&'a [&'a str], &'a [&'a str]);

/// Returns a cluster with nodes n1, n2, … that have the given containers.
async fn nodes(of: &[TestNodeContainers<'_>]) -> Arc<SimCluster> {
    let trace = Arc::new(SimulationTrace::new(false));
    let cluster = SimCluster::new(SeededRng::new(1), 1, 1, trace.clone(), SimulationChecker::new(trace));
    for (id, (running, made)) in (FIRST_NODE_ID..).zip(of) {
        let engine = Arc::new(HollowRuntime::new(CLUSTER_ID, &uid(id, 0)));
        engine.publish(IMAGE);
        engine.pull_image(IMAGE, None, &mut |_, _| {}).await.expect("it is published");
        for pod in running.iter().chain(*made) {
            let labels = [(label::POD_UID, *pod), (label::CONTAINER, "c")];
            let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            let spec = ContainerConfig {
                name: (*pod).to_owned(),
                image: IMAGE.to_owned(),
                labels,
                ..ContainerConfig::default()
            };
            let container = engine.create_container(&spec).await.expect("its image is here");
            if running.contains(pod) {
                engine.start_container(&container).await.expect("it was made");
            }
        }
        cluster.nodes.lock().insert(id, SimNode::new(engine, PathBuf::new()));
    }
    cluster
}

/// Returns a state with the given pods, each bound to a node.
fn bound(pods: &[(&str, u64)]) -> state::State {
    let put = |key: Key, uid: &str, node: &str| {
        let header = RecordHeader { uid: uid.to_owned(), node: node.to_owned(), ..RecordHeader::default() };
        StoreTransactionOp::put(PutObjectOp { key, header, ..PutObjectOp::default() })
    };
    let ids = [FIRST_NODE_ID, FIRST_NODE_ID + 1];
    let mut ops: Vec<StoreTransactionOp> = ids.iter().map(|id| put(Key::node(name(*id)), &uid(*id, 0), "")).collect();
    ops.push(put(Key::namespace("default"), "uid-of-default", ""));
    ops.extend(pods.iter().map(|(pod, id)| put(Key::new("", "pods", "default", *pod), pod, &name(*id))));
    let mut state = state::State::default();
    let applied = state.apply(RaftEntryId { term: 1, index: 1 }, &Command { ops, ..Command::default() });
    assert_eq!(applied.outcome.rejection, None);
    state
}

#[tokio::test(start_paused = true)]
async fn a_container_that_runs_on_two_nodes_is_detected() {
    let twice = async |of: &[TestNodeContainers<'_>]| nodes(of).await.nodes.find_duplicate_container();
    assert_eq!(twice(&[(&["a"], &[]), (&["b"], &[])]).await, None);
    assert_eq!(twice(&[(&["a"], &[]), (&["b"], &["a"])]).await, None, "what does not run is no second one");
    assert_eq!(twice(&[(&["a", "b"], &[]), (&["b"], &[])]).await.as_deref(), Some("c of pod b on n1 and n2"));
}

#[tokio::test(start_paused = true)]
async fn a_node_runs_the_pods_that_are_bound_to_it_and_no_others() {
    let well =
        async |of: &[TestNodeContainers<'_>], state: &state::State| nodes(of).await.check_nodes_converged(state).await;
    let state = bound(&[("a", FIRST_NODE_ID), ("b", FIRST_NODE_ID + 1)]);
    assert_eq!(well(&[(&["a"], &[]), (&["b"], &[])], &state).await, Ok(()));
    let not = |orphans: &str, missing: &str| Err(format!("n2 has the orphans {orphans} and does not run {missing}"));
    assert_eq!(well(&[(&["a"], &[]), (&["b", "c"], &[])], &state).await, not("[\"c\"]", "[]"));
    assert_eq!(well(&[(&["a"], &[]), (&["b"], &["c"])], &state).await, not("[\"c\"]", "[]"), "it need not run");
    assert_eq!(well(&[(&["a"], &[]), (&[], &[])], &state).await, not("[]", "[\"b\"]"));
    assert_eq!(well(&[(&["a"], &[]), (&[], &["b"])], &state).await, not("[]", "[\"b\"]"));
    assert_eq!(well(&[(&["a"], &[]), (&["a"], &[])], &state).await, not("[\"a\"]", "[\"b\"]"), "on the wrong node");
}
