//! Tests the end of an object's quarantine on a master that no service manager starts again.

use objects::quarantine::CRASH_LOG;

use crate::support::{LocalTestCluster, eventually, kubectl_default, text};

#[test]
fn a_quarantine_ends_without_ending_the_process() {
    let local = LocalTestCluster::up(1, 0);
    let master = local.leader();
    let uid = local.kubectl(&["create", "configmap", "suspect", "-o", "jsonpath={.metadata.uid}"]);
    let patch = || {
        let arguments = ["patch", "configmap", "suspect", "-p", r#"{"data":{"a":"1"}}"#];
        let output = local.try_kubectl(&kubectl_default(), &arguments);
        if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
    };

    let crash_log = local.dir().join(&master).join(CRASH_LOG);
    local.ok(&["local", "kill", &master]);
    std::fs::write(&crash_log, format!("{}  default\n", uid.trim()).repeat(2)).expect("written");
    local.ok(&["local", "start", &master]);
    eventually("the object is quarantined", || match patch() {
        Err(error) if error.contains("is quarantined") => Ok(()),
        other => Err(format!("{other:?}")),
    });

    let pid = local.status()["masters"][0]["pid"].as_i64().expect("a pid");
    std::fs::remove_file(&crash_log).expect("removed");
    eventually("the object can be changed", patch);
    assert_eq!(local.status()["masters"][0]["pid"], pid);
}
