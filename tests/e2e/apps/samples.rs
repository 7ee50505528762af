//! Tests typical manifests, with their ConfigMaps, sidecars and readiness gates.

use crate::fixtures::pods::{KubectlRunner, READY};
use crate::support::{LocalTestCluster, eventually};

#[test]
fn typical_manifests_run() {
    let local = LocalTestCluster::shared(1, 1, "samples");
    let kubectl = KubectlRunner(local.kubeconfig());
    kubectl.run("apply -f", &[concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/samples.yaml")]);
    kubectl.wait_for_output("logs counter -c shipper", "line 2");
    kubectl.wait_for("pod/batch", "{.status.phase}", "Succeeded");
    assert_eq!(kubectl.run("logs batch -c work", &[]), "HELLO BATCH\n");

    let guestbook = "get --raw /api/v1/namespaces/samples/services/guestbook:http/proxy";
    kubectl.wait_for_output(&format!("{guestbook}/ada"), "hello ada");
    kubectl.wait_for_output(&format!("{guestbook}/grace"), "ada grace");
    kubectl.run("patch configmap guestbook -p", &[r#"{"data":{"greeting":"welcome"}}"#]);
    kubectl.wait_for_output(&format!("{guestbook}/healthz"), "welcome");

    assert_eq!(kubectl.get("pod/counter", READY), "False", "its gate is closed");
    let open = r#"{"status":{"conditions":[{"type":"example.com/open","status":"True"}]}}"#;
    kubectl.run("patch pod counter --subresource=status -p", &[open]);
    kubectl.wait_for_output("exec counter -- cat /optional/greeting", "welcome");
    assert_eq!(kubectl.sh("counter", "cat /optional/greeting"), "welcome");
    kubectl.run("delete configmap guestbook", &[]);
    eventually("the optional volume is emptied", || {
        kubectl.try_run("exec counter -- test ! -e /optional/greeting", &[])
    });
}
