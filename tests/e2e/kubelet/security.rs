//! Tests of security contexts, as seen from inside the pods: users, groups, capabilities, seccomp and file ownership.

use serde_json::{Value, json};

use crate::support::shared::TestNamespace;
use crate::support::tools::IMAGE;
use crate::support::{LocalTestCluster, eventually};

/// A seccomp profile that denies `mkdir`, which Docker's default profile allows.
const PROFILE: &str =
    r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]}"#;
/// A Perl script that prints the mode and group of each file.
const STAT: &str = "printf \"%o %d %s\\n\", (stat $_)[2] & 07777, (stat $_)[5], $_ for @ARGV";

fn pod(name: &str, context: Value, own: Value, volumes: Value, mounts: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "terminationGracePeriodSeconds": 0, "securityContext": context, "volumes": volumes,
        "containers": [{"name": "main", "image": IMAGE, "imagePullPolicy": "Never", "command": ["sleep", "1000"],
            "securityContext": own, "volumeMounts": mounts}]}})
}

fn apply(local: &TestNamespace, objects: Vec<Value>) {
    let file = local.work_dir().join("objects.json");
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(&file, list.to_string()).expect("written");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
}

fn status(local: &LocalTestCluster, pod: &str) -> Value {
    serde_json::from_str(&local.kubectl(&["get", "pod", pod, "-o", "json"])).expect("JSON")
}

#[test]
fn security_contexts_are_enforced() {
    let local = LocalTestCluster::shared(1, 1, "security");
    let profiles = local.dir().join("node-1/kubelet/seccomp");
    std::fs::create_dir_all(&profiles).expect("a directory");
    std::fs::write(profiles.join("no-mkdir.json"), PROFILE).expect("written");
    let keys =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "keys"}, "stringData": {"key": "secret"}});
    let sysctl = |name: &str| json!({"sysctls": [{"name": name, "value": "1"}]});
    let plain = |name: &str, context: Value, own: Value| pod(name, context, own, json!([]), json!([]));
    let local_profile = |name: &str| json!({"seccompProfile": {"type": "Localhost", "localhostProfile": name}});
    apply(
        &local,
        vec![
            keys,
            pod(
                "worker",
                json!({"runAsUser": 1000, "runAsGroup": 3000, "fsGroup": 2000, "supplementalGroups": [4000], "runAsNonRoot": true,
                    "sysctls": [{"name": "kernel.shm_rmid_forced", "value": "1"}], "seccompProfile": {"type": "Unconfined"}}),
                json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}),
                json!([{"name": "data", "emptyDir": {}}, {"name": "keys", "secret": {"secretName": "keys", "defaultMode": 0o400}}]),
                json!([{"name": "data", "mountPath": "/data"}, {"name": "keys", "mountPath": "/keys"}]),
            ),
            plain(
                "confined",
                json!({"runAsUser": 5, "supplementalGroupsPolicy": "Strict"}),
                local_profile("no-mkdir.json"),
            ),
            plain("lost", json!({}), local_profile("none.json")),
            plain("root", json!({"runAsNonRoot": true}), json!({})),
            plain("greedy", sysctl("kernel.msgmax"), json!({})),
        ],
    );
    for pod in ["worker", "confined"] {
        local.kubectl(&["wait", "--for=condition=Ready", &format!("pod/{pod}"), "--timeout=180s"]);
    }
    let exec = |pod: &str, command: &[&str]| local.kubectl(&[&["exec", pod, "--"], command].concat());

    let me = exec("worker", &["cat", "/proc/self/status", "/proc/sys/kernel/shm_rmid_forced"]);
    let has = |line: &str| assert!(me.contains(line), "{line} in {me}");
    has("Uid:\t1000\t1000");
    has("Gid:\t3000\t3000");
    for group in ["2000", "4000"] {
        let groups = me.lines().find(|line| line.starts_with("Groups:")).expect("groups");
        assert!(groups.split_whitespace().any(|word| word == group), "{groups}");
    }
    has("CapEff:\t0000000000000000");
    has("NoNewPrivs:\t1");
    has("Seccomp:\t0");
    assert!(me.ends_with("1\n"), "{me}");

    // The `fsGroup` owns the volumes and the files that are created in them.
    let files = exec(
        "worker",
        &["sh", "-c", &format!("cat /keys/key > /data/copy && perl -e '{STAT}' /data /data/copy /keys/key")],
    );
    for line in ["2777 2000 /data", "2000 /data/copy", "440 2000 /keys/key"] {
        assert!(files.contains(line), "{line} in {files}");
    }

    let refused = exec("confined", &["perl", "-e", "mkdir '/tmp/x' or print $!; print \" $( \""]);
    assert_eq!(
        refused.split_whitespace().collect::<Vec<_>>()[..4],
        ["Operation", "not", "permitted", "0"],
        "{refused}"
    );

    // Pods that cannot run report the reason.
    for (pod, reason, why) in [
        ("lost", "CreateContainerError", "cannot load seccomp profile"),
        ("root", "CreateContainerConfigError", "container has runAsNonRoot and image will run as root"),
    ] {
        eventually(&format!("{pod} says why"), || {
            let waiting = status(&local, pod)["status"]["containerStatuses"][0]["state"]["waiting"].clone();
            let is_reported =
                waiting["reason"] == reason && waiting["message"].as_str().is_some_and(|text| text.contains(why));
            if is_reported { Ok(()) } else { Err(waiting) }
        });
    }
    eventually("the unsafe sysctl is refused", || {
        let status = status(&local, "greedy")["status"].clone();
        let is_reported = status["phase"] == "Failed" && status["reason"] == "SysctlForbidden";
        if is_reported { Ok(()) } else { Err(status) }
    });
    let row = local.kubectl(&["get", "pod", "greedy"]);
    assert!(row.contains("SysctlForbidden"), "{row}");
}
