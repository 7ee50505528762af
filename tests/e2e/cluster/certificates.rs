//! Tests that pods keep running while their node's certificate is renewed and the CAs are rotated.

use serde_json::Value;

use crate::cluster::failures::{containers, deploy_web, wait_for_node_ready_status};
use crate::support::{LocalTestCluster, eventually, kubectl_default, text};

fn serials(local: &LocalTestCluster, holder: &str) -> Vec<String> {
    let all: Value = serde_json::from_str(&local.ok(&["cluster", "certs", "show", "-o", "json"])).expect("JSON");
    let of = all.as_array().expect("a list").iter().filter(|one| one["holder"] == holder);
    of.map(|one| one["serial"].as_str().expect("a serial").to_owned()).collect()
}

#[test]
fn pods_keep_running_through_certificate_renewal_and_ca_rotation() {
    let local = LocalTestCluster::up_with(3, 1, &["--certificate-ttl", "30s"]);
    deploy_web(&local, "3");
    let before = containers(&local);
    assert_eq!(before.len(), 3);
    let mut known = serials(&local, "node-1");
    for _ in 0..2 {
        known = eventually("the node's certificate is renewed", || {
            let now = serials(&local, "node-1");
            if now.len() == 1 && now != known { Ok(now) } else { Err(format!("{now:?}")) }
        });
    }
    local.ok(&["cluster", "certs", "rotate-issuers"]);
    local.ok(&["cluster", "certs", "rotate-issuers", "--finish"]);
    wait_for_node_ready_status(&local, "node-1", "True");
    assert_eq!(containers(&local), before, "no container was touched");
    // Logs use the node's stream connection, which must work with the new certificates too.
    let pods = local.kubectl(&["get", "pods", "-l", "app=web", "-o", "name"]);
    let first = pods.lines().next().expect("a pod");
    eventually("its log can be read", || {
        let output = local.try_kubectl(&kubectl_default(), &["logs", first]);
        if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
    });
    local.kubectl(&["scale", "deployment/web", "--replicas=4"]);
    local.kubectl(&["rollout", "status", "deployment/web", "--timeout=180s"]);
}
