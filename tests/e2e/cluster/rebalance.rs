//! Tests that the status names lost redundancy, and that its advice restores it.

use problem::{Code, Subject};
use serde_json::json;

use crate::fixtures::pods::{IDLE, KubectlRunner, deployment, pod};
use crate::support::tools::TestToolsImage;
use crate::support::{LocalTestCluster, eventually};

#[test]
fn the_advice_of_the_status_spreads_the_replicas() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(1, 2);
    let kubectl = KubectlRunner(local.kubeconfig());
    assert!(local.fails(&["cluster", "reboot", "--dry-run"]).contains("no machine can be rebooted"));
    kubectl.run("cordon node-2", &[]);
    kubectl.create(&[deployment(&pod("web", IDLE, json!({}), json!({})), 2)]);
    kubectl.run("create pdb web --selector app=web --min-available 2", &[]);
    kubectl.wait_for("deployment/web", "{.status.readyReplicas}", "2");
    kubectl.wait_for("pdb/web", "{.status.currentHealthy}", "2");
    local.cluster_status().check_absent(Code::ReplicasNotSpread).expect("no other node takes pods");

    kubectl.run("uncordon node-2", &[]);
    let notice = eventually("the status names the Deployment", || {
        let status = local.cluster_status();
        let notice = status.find(Code::ReplicasNotSpread, &Subject::cluster(), &["deployments/default/web on node-1"]);
        assert!(notice.is_err() || !status.verdict.contains("Nothing is wrong."), "{status:#?}");
        notice
    });
    let plan = local.ok(&["cluster", "rebalance", "--dry-run", "deployment/web"]);
    assert!(plan.ends_with("from node-1 to node-2\n1 pod would move (dry run)\n"), "{plan}");
    assert!(local.fails(&["cluster", "rebalance", "deployment/other"]).contains("not found"));

    let advice = Vec::from_iter(notice.remedy.split('`').nth(1).expect("a command").split(' ').skip(1));
    assert_eq!(local.ok(&advice), "1 pod moved\n");
    kubectl.wait_for("pods --sort-by .spec.nodeName", "{.items[*].spec.nodeName}", "node-1 node-2");
    assert_eq!(local.ok(&advice), "0 pods moved\n");
    eventually("the notice is gone", || local.cluster_status().check_absent(Code::ReplicasNotSpread));
}
