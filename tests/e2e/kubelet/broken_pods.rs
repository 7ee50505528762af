//! Tests that broken or extreme pods report a clear reason and do not affect other pods.

use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, KubectlRunner, READY, pod};
use crate::support::LocalTestCluster;
use crate::support::tools::TestToolsImage;

#[test]
fn broken_pods_report_their_reason_and_do_not_affect_others() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(1, 1);
    let kubectl = KubectlRunner(local.kubeconfig());
    let one = |name: &str, container: Value| pod(name, IDLE, container, json!({}));
    let mounting = |name: &str, mut volume: Value, at: &str| {
        volume["name"] = json!("v");
        pod(name, IDLE, json!({"volumeMounts": [{"name": "v", "mountPath": at}]}), json!({"volumes": [volume]}))
    };
    let variables = |count: usize| json!({"env": Vec::from_iter((0..count).map(|n| json!({"name": format!("V{n}"), "value": "x".repeat(1_000_000 / count)})))});
    let longest = ["a".repeat(63), "b".repeat(63), "c".repeat(63), "d".repeat(61)].join(".");
    kubectl.create(&[one("neighbour", json!({"env": [{"name": "WORD", "value": "größe 大 🦀"}]}))]);
    let cases = [
        (
            mounting("nowhere", json!({"hostPath": {"path": "/no/such", "type": "Directory"}}), "/v"),
            "/no/such is not a directory",
        ),
        (mounting("onto-file", json!({"emptyDir": {}}), "/bin/cat"), "not a directory"),
        (mounting("secretless", json!({"secret": {"secretName": "later"}}), "/v"), "secret \"later\" not found"),
        (one("root", json!({"securityContext": {"runAsNonRoot": true}})), "image will run as root"),
        (one("misnamed", json!({"image": "Not An Image"})), "InvalidImageName"),
        (one("programless", json!({"command": ["/no/such"]})), "no such file or directory"),
        (one("one-variable", variables(1)), "variable V0 has"),
        (one("many-variables", variables(100)), "Container started"),
        (one(&longest, json!({"name": "n".repeat(63)})), "Container started"),
    ];
    kubectl.create(&Vec::from_iter(cases.iter().map(|(pod, _)| pod.clone())));
    for (pod, words) in &cases {
        kubectl
            .wait_for_output(&format!("events --for pod/{}", pod["metadata"]["name"].as_str().expect("a name")), words);
    }
    let below = one("below", json!({"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}}));
    assert!(
        kubectl.try_create(&[below]).expect_err("refused").contains("must be less than or equal to cpu limit of 1")
    );

    let mut crowd = one("crowd", json!({}));
    crowd["spec"]["containers"] = (0..200)
        .map(|n| {
            json!({"name": format!("c{n}"), "image": "hactl.local/sample:1",
        "env": [{"name": "PORT", "value": (9000 + n).to_string()}]})
        })
        .collect();
    kubectl.create(&[crowd]);
    kubectl.run("create secret generic later --from-literal=key=there", &[]);
    assert_eq!(kubectl.sh("secretless", "cat /v/key"), "there");
    kubectl.run("wait --for=condition=Ready pod/crowd --timeout=600s", &[]);
    kubectl.run("delete pod crowd", &[]);
    assert_eq!(kubectl.sh("neighbour", "echo $WORD"), "größe 大 🦀");
    assert_eq!(kubectl.get("pod/neighbour", "{.status.containerStatuses[0].restartCount}"), "0");
    kubectl.wait_for("node/node-1", READY, "True");
}
