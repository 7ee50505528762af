//! Tests the pod by which an upgrade checks a build, beside a running pod manager.

use rpc::pb::pod_test::Phase;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::PodTester;

/// Starts a node on a hollow runtime, whose pods have no port that could be probed.
async fn node(runtime: &Arc<HollowRuntime>, dir: &tempfile::TempDir, saved: KubeletCheckpoint) -> PodManagerFixture {
    let mut parts = components(runtime.clone(), "c", dir.path(), saved);
    Arc::get_mut(&mut parts.workers).expect("not shared yet").options.adapt_pod = |pod| {
        pod.spec.as_mut().expect("a spec").containers[0].readiness_probe = None;
    };
    run_manager(parts, hollow().1, Duration::ZERO).await
}

fn start_tester(node: &PodManagerFixture) -> (PodTester, AbortOnDropHandle<()>) {
    let tester = PodTester::default();
    let task = tokio::spawn(crate::pod::test_pod::run(node.shared.clone(), tester.clone()));
    (tester, AbortOnDropHandle::new(task))
}

async fn wait_until(what: &str, mut is_done: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !is_done().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), wait).await.expect(what);
}

async fn test(tester: &PodTester) -> (Phase, String) {
    tester.request();
    wait_until("a result", async || tester.result().expect("requested").phase() != Phase::Running).await;
    let result = tester.result().expect("requested");
    (result.phase(), result.failure)
}

/// Returns whether the node has no container, record or directory of any pod.
async fn is_clean(node: &PodManagerFixture) -> bool {
    node.shared.runtime.list_containers(None).await.expect("a list").is_empty()
        && node.shared.store.read_checkpoint(|checkpoint| checkpoint.pods.is_empty())
        && crate::volumes::pod_uids_on_disk(&node.shared.volumes.data_dir).is_empty()
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn a_full_node_passes_and_the_masters_learn_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, bridge) = hollow();
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    let node = node(&runtime, &dir, KubeletCheckpoint::default()).await;
    node.shared.store.set_limits(Default::default(), 0);
    node.parts.eviction.pressures.send_replace([crate::host::NodePressure::Disk].into());

    let (tester, _task) = start_tester(&node);
    for _ in 0..2 {
        assert_eq!(test(&tester).await, (Phase::Passed, String::new()));
        assert!(is_clean(&node).await);
    }
    assert_eq!(node.shared.outbox.take(&BTreeSet::new()), None);
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn a_failure_has_a_reason_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, bridge) = hollow();
    let node = node(&runtime, &dir, KubeletCheckpoint::default()).await;
    let (tester, _task) = start_tester(&node);

    let (phase, failure) = test(&tester).await;
    assert!(phase == Phase::Failed && failure.starts_with("FailedCreatePodSandBox: "), "{failure}");
    wait_until("the removal", async || is_clean(&node).await).await;

    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    runtime.hang(true);
    assert_eq!(test(&tester).await, (Phase::Failed, "it is not Ready after 40 s".to_owned()));
    runtime.hang(false);
    assert_eq!(test(&tester).await.0, Phase::Passed);
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn the_pod_is_an_orphan_only_for_the_next_process() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, bridge) = hollow();
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    let mut first = node(&runtime, &dir, KubeletCheckpoint::default()).await;
    let (tester, task) = start_tester(&first);
    tester.request();
    wait_until("the start", async || runtime.all_running().len() == 2).await;
    drop(task);

    first.assign(true, &[]).await;
    tokio::time::advance(Duration::from_secs(1)).await;
    first.assign(false, &[("pods", &pod("a", sample()))]).await;
    first.ready("a").await;
    assert_eq!(runtime.all_running().len(), 4);

    let mut second = node(&runtime, &dir, first.stop().await).await;
    second.revision = 100;
    second.assign(true, &[]).await;
    wait_until("the removal", async || is_clean(&second).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn the_pod_responds_to_its_probe_on_docker() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let hash = crate::runtime::short_hash(&cluster, "n");
    let runtime = Arc::new(DockerRuntime::new("", &cluster, "n"));
    let bridge = crate::runtime::network::bridge(&cluster, &hash, crate::runtime::contract::subnet(&hash));
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    let dir = tempfile::tempdir().expect("a directory");
    let node = start(runtime, &cluster, bridge, dir.path(), KubeletCheckpoint::default(), Duration::ZERO).await;

    let (tester, _task) = start_tester(&node);
    let result = test(&tester).await;
    let was_clean = is_clean(&node).await;
    node.stop().await;
    crate::teardown("", &cluster, "n", dir.path()).await.expect("nothing stays");
    assert_eq!(result, (Phase::Passed, String::new()));
    assert!(was_clean);
}
