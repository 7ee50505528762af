//! Tests that `hactl cluster undo` takes a selection back through the API, and nothing else.

use serde_json::{Value, json};

use crate::support::{LocalTestCluster, eventually, text};

fn apply(local: &LocalTestCluster, objects: &[Value]) {
    let file = local.dir().join("objects.json");
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).expect("written");
    local.kubectl(&["apply", "--server-side", "--field-manager=tool", "-n", "shop", "-f", &file.to_string_lossy()]);
}

fn get(local: &LocalTestCluster, object: &str) -> Value {
    let printed = local.kubectl(&["get", object, "-n", "shop", "-o", "json", "--show-managed-fields"]);
    serde_json::from_str(&printed).expect("JSON")
}

fn core(kind: &str, name: &str, mut rest: Value) -> Value {
    rest["apiVersion"] = "v1".into();
    rest["kind"] = kind.into();
    rest["metadata"]["name"] = name.into();
    rest
}

fn secret(password: &str) -> Value {
    core("Secret", "login", json!({"stringData": {"password": password}}))
}

/// Runs the command with a home directory of the cluster's own, and returns whether it succeeds and all its output.
fn undo(local: &LocalTestCluster, arguments: &str) -> (bool, String) {
    let mut command = std::process::Command::new(crate::support::HACTL);
    command.args(["cluster", "undo"]).args(arguments.split(' ')).current_dir(local.dir());
    let output = command.env("HOME", local.dir()).env("KUBECONFIG", local.kubeconfig()).output().expect("run hactl");
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

fn save(local: &LocalTestCluster) {
    local.ok(&["cluster", "snapshot", "save", &local.dir().join("all.snapshot").to_string_lossy()]);
}

#[test]
fn a_namespace_returns_with_its_owners_addresses_and_field_managers() {
    let local = LocalTestCluster::up(1, 0);
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let names = json!({"plural": "widgets", "kind": "Widget"});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}});
    apply(&local, &[core("Namespace", "shop", json!({})), definition]);
    local.kubectl(&["wait", "--for=condition=Established", "crd/widgets.example.com"]);

    // No operator will ever remove the finalizer.
    let metadata = json!({"name": "one", "finalizers": ["example.com/clean-up"]});
    let service = core("Service", "web", json!({"spec": {"type": "NodePort", "ports": [{"port": 80}]}}));
    apply(
        &local,
        &[json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata}), service, secret("old")],
    );
    let uid = |object| get(&local, object)["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "one", "uid": uid("widget/one")});
    apply(&local, &[core("ConfigMap", "tied", json!({"metadata": {"ownerReferences": [owner]}}))]);
    let service = get(&local, "service/web");
    // The first write gives the ConfigMap its manager back, but would also give it the Service's address.
    for created in ["configmap plain --from-literal=a=b", "service clusterip plain --tcp=80"] {
        let words = ["create", "-n", "shop", "--field-manager=a&b c"].into_iter().chain(created.split(' '));
        local.kubectl(&words.collect::<Vec<_>>());
    }
    let managers = |object| {
        let mut managers = get(&local, object)["metadata"]["managedFields"].take();
        managers[0]["time"].take();
        managers
    };
    let plain_managers = ["configmap/plain", "service/plain"].map(managers);
    save(&local);

    local.kubectl(&["delete", "--wait=false", "namespace/shop", "crd/widgets.example.com"]);
    local.kubectl(&["create", "configmap", "newer"]);
    let (is_ok, printed) = undo(&local, "--to all.snapshot");
    assert!(!is_ok && printed.contains("  service/web -n shop\n") && printed.contains("--yes"), "{printed}");
    let (is_ok, printed) = undo(&local, "--to all.snapshot --yes");
    assert!(is_ok, "{printed}");

    assert_eq!(get(&local, "service/web")["spec"], service["spec"]);
    assert_eq!(get(&local, "service/web")["metadata"]["managedFields"], service["metadata"]["managedFields"]);
    assert_eq!(["configmap/plain", "service/plain"].map(managers), plain_managers);
    assert_ne!(uid("widget/one"), owner["uid"]);
    assert_eq!(get(&local, "configmap/tied")["metadata"]["ownerReferences"][0]["uid"], uid("widget/one"));
    local.kubectl(&["get", "configmap", "newer"]);
    let (is_ok, printed) = undo(&local, "-n shop --to all.snapshot --yes");
    assert!(is_ok && printed.contains("Nothing differs"), "{printed}");
}

#[test]
fn a_refusal_or_a_bad_snapshot_harms_nothing_and_an_undo_can_be_undone() {
    let local = LocalTestCluster::up(1, 0);
    let password = || get(&local, "secret/login")["data"]["password"].clone();
    apply(&local, &[core("Namespace", "shop", json!({})), secret("hunter2"), core("Secret", "other", json!({}))]);
    let old = password();
    save(&local);
    apply(&local, &[secret("swordfish"), core("ResourceQuota", "few", json!({"spec": {"hard": {"secrets": "1"}}}))]);
    local.kubectl(&["delete", "-n", "shop", "secret/other"]);
    let new = password();

    let whole = std::fs::read(local.dir().join("all.snapshot")).expect("the snapshot");
    std::fs::write(local.dir().join("cut.snapshot"), &whole[..whole.len() - 9]).expect("written");
    let foreign = LocalTestCluster::up(1, 0);
    save(&foreign);
    std::fs::copy(foreign.dir().join("all.snapshot"), local.dir().join("foreign.snapshot")).expect("copied");
    for (arguments, cause) in [
        ("-n shop --to cut.snapshot --yes", "damaged"),
        ("-n shop --to foreign.snapshot --yes", "it is of the cluster"),
        ("-n shop --to 400d --yes", "has no automatic snapshot"),
        ("secret login nobody -n shop --to all.snapshot --yes", "there is no secret nobody"),
    ] {
        let (is_ok, printed) = undo(&local, arguments);
        assert!(!is_ok && printed.contains(cause) && password() == new, "{arguments}: {printed}");
    }

    let shown = [
        undo(&local, "-n shop --to all.snapshot --dry-run").1,
        undo(&local, "secret/login -n shop --to all.snapshot -o yaml").1,
    ];
    let has_value = |printed: &String| [&old, &new].iter().any(|value| printed.contains(value.as_str().expect("text")));
    assert!(shown.iter().all(|printed| printed.contains("(hidden)") && !has_value(printed)), "{shown:?}");

    let (is_ok, printed) = undo(&local, "secrets -n shop --to all.snapshot --yes");
    assert!(
        !is_ok && printed.contains("Refused: secret/other -n shop: ") && printed.contains("exceeded quota"),
        "{printed}"
    );
    assert_eq!(password(), old);

    let back =
        printed.split("To undo this undo, run:\n  hactl cluster undo ").nth(1).and_then(|rest| rest.lines().next());
    assert!(undo(&local, &format!("{} --yes", back.expect(&printed))).0);
    assert_eq!(password(), new);

    // Without --to, it passes over the snapshots that have the mistake.
    local.ok(&["settings", "set", "snapshot-interval=1s", "snapshot-retention=1000"]);
    let until_saved = || {
        eventually("a snapshot has the Secret as it is", || {
            match undo(&local, "secret/login -n shop --to 1s --dry-run") {
                (true, printed) if printed.contains("Nothing differs") => Ok(()),
                (_, printed) => Err(printed),
            }
        })
    };
    until_saved();
    apply(&local, &[secret("mistake")]);
    until_saved();
    let (is_ok, printed) = undo(&local, "secret/login -n shop --yes");
    assert!(!is_ok && printed.contains("data.password") && printed.contains("--yes needs --to"), "{printed}");
}
