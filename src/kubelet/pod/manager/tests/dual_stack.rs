//! Tests when a pod gets an IPv6 address, and that it keeps it.

use rpc::link::{PolicyAck, ProxyLink};

use super::*;
use crate::network::proxy::ProxyClient;

fn dual_stack(checkpoint: KubeletCheckpoint) -> KubeletCheckpoint {
    KubeletCheckpoint {
        epoch: 1,
        pod_cidr: "10.9.0.0/24".into(),
        secondary_pod_cidr: "fd00:9::/64".into(),
        ..checkpoint
    }
}

async fn has_address(runtime: &HollowRuntime, uid: &str, address: &str) -> bool {
    let containers = runtime.list_containers(Some(uid)).await.expect("a list");
    let sandbox = containers.iter().find(|container| container.is_sandbox()).expect("a sandbox");
    runtime.has_ipv6_address(&sandbox.id, address.parse().expect("an address")).await.expect("a response")
}

/// Starts a dual-stack node and the pod `a`, whose policies the proxy confirms only for IPv4.
async fn waiting_pod(dir: &tempfile::TempDir, link: &Arc<ProxyLink>) -> (Arc<HollowRuntime>, PodManagerFixture) {
    let (runtime, bridge) = hollow();
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    let mut parts = components(runtime.clone(), "c", dir.path(), dual_stack(KubeletCheckpoint::default()));
    Arc::get_mut(&mut parts.workers).expect("the only handle").proxy = ProxyClient(Some(link.clone()));
    let mut node = run_manager(parts, bridge, Duration::ZERO).await;
    node.assign(true, &[("pods", &pod("a", sample()))]).await;

    node.status("a", "a sandbox", |status| status["podIP"].is_string()).await;
    link.enforced.send_replace(PolicyAck { revision: u64::MAX, pods: link.pods.borrow().clone() });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(runtime.all_running().len(), 1, "only the sandbox runs");
    assert!(!has_address(&runtime, "a", "fd00:9::2").await);
    (runtime, node)
}

#[tokio::test(start_paused = true)]
async fn the_address_is_added_once_the_rules_cover_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let link = Arc::new(ProxyLink::default());
    let (runtime, node) = waiting_pod(&dir, &link).await;
    link.secondary_enforced.send_replace(Some(Ok(link.enforced.borrow().clone())));
    assert_eq!(node.ready("a").await["podIPs"], json!([{"ip": "10.9.0.2"}, {"ip": "fd00:9::2"}]));
    assert!(has_address(&runtime, "a", "fd00:9::2").await);
}

#[tokio::test(start_paused = true)]
async fn a_brief_failure_does_not_cost_a_pod_its_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let link = Arc::new(ProxyLink::default());
    let (runtime, node) = waiting_pod(&dir, &link).await;
    link.secondary_error.send_replace(Some(Arc::new(std::io::Error::other("no such device"))));
    link.secondary_enforced.send_replace(Some(Ok(link.enforced.borrow().clone())));
    tokio::time::sleep(Duration::from_secs(1)).await;
    link.secondary_error.send_replace(None);
    assert_eq!(node.ready("a").await["podIPs"][1]["ip"], "fd00:9::2");
    assert!(has_address(&runtime, "a", "fd00:9::2").await);
}

#[tokio::test(start_paused = true)]
async fn a_pod_starts_with_ipv4_if_the_ipv6_rules_fail() {
    let dir = tempfile::tempdir().expect("a directory");
    let link = Arc::new(ProxyLink::default());
    let (runtime, node) = waiting_pod(&dir, &link).await;
    link.secondary_enforced.send_replace(Some(Err(Arc::new(std::io::Error::other("no ip6 table")))));
    assert_eq!(node.ready("a").await["podIPs"], json!([{"ip": "10.9.0.2"}]));
    assert!(!has_address(&runtime, "a", "fd00:9::2").await);
    assert_eq!(link.pods.borrow()["a"].secondary_address, None);
}

#[tokio::test(start_paused = true)]
async fn a_crash_before_or_after_the_setup_does_not_lose_the_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = waiting_pod(&dir, &Arc::default()).await;
    for _ in 0..2 {
        let mut checkpoint = node.stop().await;
        checkpoint.pods.clear();
        node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
        let status = node.ready("a").await;
        assert_eq!(status["podIPs"][1]["ip"], "fd00:9::2");
        assert_eq!(status["containerStatuses"][0]["restartCount"], 0);
        assert!(has_address(&runtime, "a", "fd00:9::2").await);
    }
}

#[tokio::test(start_paused = true)]
async fn only_new_sandboxes_get_an_address_when_ipv6_is_added() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    node.ready("a").await;
    let running = runtime.all_running();

    let checkpoint = dual_stack(node.stop().await);
    let node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
    assert_eq!(node.ready("a").await["podIPs"], json!([{"ip": "10.9.0.2"}]));
    assert_eq!(runtime.all_running(), running);

    let app = running.iter().find(|container| !container.is_sandbox()).expect("a container");
    runtime.exit_container(&app.id, 1);
    let status = node.status("a", "a restart", |status| status["containerStatuses"][0]["restartCount"] == 1).await;
    assert_eq!(status["podIPs"], json!([{"ip": "10.9.0.2"}]));

    for container in runtime.all_running() {
        runtime.exit_container(&container.id, 137);
    }
    let is_dual_stack = |status: &Value| status["podIPs"][1]["ip"] == "fd00:9::2";
    node.status("a", "a new sandbox", is_dual_stack).await;
}
