//! Tests with Helm, which also exercise client-go: discovery, protobuf bodies, server-side apply, and informers that
//! start with a watch.

use std::process::{Command, Output};

use serde_json::Value;

use crate::support::{LocalTestCluster, eventually, text};
use crate::tools::ClientTools;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/chart");

pub fn releases_are_installed_and_rolled_back(local: &LocalTestCluster, tools: &ClientTools) {
    let run = |arguments: &[&str]| -> Output {
        let mut command = Command::new(tools.program("helm"));
        command.args(arguments).env("KUBECONFIG", local.kubeconfig()).env("HOME", local.dir());
        command.output().expect("run helm")
    };
    let ok = |arguments: &[&str]| {
        let output = run(arguments);
        assert!(output.status.success(), "helm {}: {}", arguments.join(" "), text(&output.stderr));
        text(&output.stdout)
    };
    let greeting = || local.kubectl(&["get", "configmap", "web", "-o", "jsonpath={.data.greeting} {.data.found}"]);
    let wait = ["--wait", "--timeout", "180s"];
    ok(&[&["install", "web", CHART], &wait[..]].concat());
    assert_eq!(greeting(), "hello default");
    ok(&[&["upgrade", "web", CHART, "--set", "greeting=bye,replicas=2"], &wait[..]].concat());
    assert_eq!(greeting(), "bye default");
    assert_eq!(statuses(local), ["1 superseded", "2 deployed"]);
    ok(&[&["rollback", "web", "1"], &wait[..]].concat());
    assert_eq!(greeting(), "hello default");
    assert_eq!(statuses(local), ["1 superseded", "2 superseded", "3 deployed"]);
    let again = run(&["install", "web", CHART]);
    assert!(text(&again.stderr).contains("cannot reuse a name that is still in use"), "{}", text(&again.stderr));
    let list: Value = serde_json::from_str(&ok(&["list", "-o", "json"])).expect("JSON");
    assert_eq!((&list[0]["name"], &list[0]["status"]), (&"web".into(), &"deployed".into()), "{list}");
    ok(&[&["uninstall", "web"], &wait[..]].concat());
    assert_eq!(statuses(local), Vec::<String>::new());
    eventually("its pods are gone", || match local.kubectl(&["get", "all", "-l", "app=web", "-o", "name"]).as_str() {
        "" => Ok(()),
        left => Err(left.to_owned()),
    });
}

/// Returns the version and status of each release revision, from the labelled Secrets in which Helm stores them.
fn statuses(local: &LocalTestCluster) -> Vec<String> {
    let path = "jsonpath={range .items[*]}{.type} {.metadata.labels.version} {.metadata.labels.status}{\"\\n\"}{end}";
    let labels = "owner=helm,name=web";
    let found = local.kubectl(&["get", "secrets", "-l", labels, "-o", path]);
    found.lines().map(|line| line.strip_prefix("helm.sh/release.v1 ").expect("its type").to_owned()).collect()
}
