//! Tests the manifests folder of a running master.

use std::os::unix::fs::PermissionsExt;

use http::Method;
use problem::{Code, Problem};
use serde_json::Value;

use super::*;

const SETTINGS: &str = "/api/v1/namespaces/shop/configmaps/settings";
/// Objects that come before the Namespace and the definition that they need.
const APPLICATION: &str = "
{apiVersion: example.com/v1, kind: Widget, metadata: {name: w, namespace: shop}, size: 1}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings, namespace: shop}, data: {color: red}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}
";
/// An invalid object in a Namespace that the same file defines.
const INVALID: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: never}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: never}, spec: {ports: [{port: 70000}]}}
";

async fn wait_until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.expect(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifests_are_applied_and_repaired_and_broken_ones_are_reported() {
    let dir = tempfile::tempdir().expect("dir");
    let chmod =
        |path: &std::path::Path| std::fs::set_permissions(path, PermissionsExt::from_mode(0o700)).expect("chmod");
    chmod(dir.path());
    let write = |name: &str, text: &str| {
        let pending = dir.path().join(".pending");
        std::fs::write(&pending, text).expect("write");
        chmod(&pending);
        std::fs::rename(pending, dir.path().join(name)).expect("rename");
    };
    write("app.yaml", APPLICATION);
    write("invalid.yaml", INVALID);
    write("kind.yaml", "{apiVersion: v1, kind: Gadget, metadata: {name: g}}");
    write("typo.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: typo}, date: {}}");
    let folder = crate::ManifestFolderConfig { dir: dir.path().to_owned(), scan_interval: Duration::from_millis(10) };
    let one = start_first_master_with(|config| config.manifests = Some(folder)).await;
    one.wait_for_leader().await;
    let get = async |path: &str| one.api().await.send(Method::GET, path, Value::Null).await.1;
    let has_color = async |color: &str| get(SETTINGS).await["data"]["color"] == color;
    let problems = async || {
        let problems = rpc::problem::decode(&one.wait_for_leader().await.problems);
        let all = problems.iter().flat_map(Problem::flatten);
        let failures = all.filter(|problem| problem.code == Code::ManifestNotApplied);
        String::from_iter(failures.map(|problem| problem.message.as_str()))
    };

    wait_until("the objects are created", async || has_color("red").await).await;
    assert_eq!(get("/apis/example.com/v1/namespaces/shop/widgets/w").await["size"], 1);
    assert_eq!(get(SETTINGS).await["metadata"]["managedFields"][0]["manager"], "hactl-manifests");
    let errors = [
        "invalid.yaml: document 2 (Service web)",
        "spec.ports[0].port",
        "kind.yaml: document 1 (Gadget g): the cluster serves no kind Gadget",
        ".date: field not declared",
    ];
    let names_all = |text: String| errors.iter().all(|error| text.contains(error));
    wait_until("the status names the errors", async || names_all(problems().await)).await;
    let events = "/api/v1/namespaces/kube-system/events";
    wait_until("Events name the errors", async || names_all(get(events).await.to_string())).await;
    assert_eq!(get("/api/v1/namespaces/never").await["code"], 404);

    assert!(one.api().await.send(Method::DELETE, SETTINGS, Value::Null).await.0.is_success());
    wait_until("the deleted object is back", async || has_color("red").await).await;
    write("app.yaml", &APPLICATION.replace("red", "blue"));
    wait_until("the change is applied", async || has_color("blue").await).await;

    let before = get(SETTINGS).await;
    for name in ["app.yaml", "invalid.yaml", "kind.yaml", "typo.yaml"] {
        std::fs::remove_file(dir.path().join(name)).expect("remove");
    }
    wait_until("the errors are gone", async || problems().await.is_empty()).await;
    assert_eq!(get(SETTINGS).await, before, "removing a file deletes nothing");
    one.stop().await;
}
