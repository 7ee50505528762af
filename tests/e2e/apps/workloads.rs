//! Tests the workload controllers with real pods, while the leader is killed during their work.

use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, KubectlRunner, deployment, pod};
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{LocalTestCluster, eventually};

fn workload(kind: &str, pod: &Value, mut spec: Value) -> Value {
    let mut like = deployment(pod, 0);
    spec["template"] = like["spec"]["template"].take();
    if kind == "ReplicationController" {
        like["apiVersion"] = "v1".into();
    } else {
        spec["selector"] = like["spec"]["selector"].take();
    }
    (like["kind"], like["spec"]) = (kind.into(), spec);
    like
}

fn kill_leader(local: &LocalTestCluster) {
    let leader = local.leader();
    local.ok(&["local", "kill", &leader]);
    local.ok(&["local", "start", &leader]);
}

fn sorted(text: &str) -> String {
    let mut words = Vec::from_iter(text.split_whitespace());
    words.sort_unstable();
    words.join(" ")
}

#[test]
fn statefulsets_daemonsets_and_jobs_act_once_across_leader_failovers() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(3, 2);
    let kubectl = KubectlRunner(local.kubeconfig());
    let diary = "trap 'echo -$V >> /data/diary; exit' TERM; echo +$V >> /data/diary; : > /up; sleep 100000 & wait";
    let has_written =
        json!({"exec": {"command": ["sh", "-c", "[ -e /up ]"]}, "periodSeconds": 1, "timeoutSeconds": 30});
    let container = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}], "readinessProbe": has_written});
    let db = pod("db", diary, container, json!({}));
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let idle = |name| pod(name, IDLE, json!({}), json!({}));
    kubectl.create(&[
        workload("StatefulSet", &db, json!({"replicas": 2, "volumeClaimTemplates": [claim]})),
        workload("DaemonSet", &idle("agent"), json!({})),
        workload("ReplicationController", &idle("old"), json!({"replicas": 2})),
    ]);
    kubectl.run("create cronjob tick --image", &[IMAGE, "--schedule=* * * * *", "--", "sh", "-c", ":"]);
    kubectl.apply(&include_str!("../../../docs/reference/split-work.yaml").replace("debian:12-slim", IMAGE));
    for step in 0..3 {
        match step {
            0 => {}
            1 => drop(kubectl.run("set env sts/db ds/agent V=2", &[])),
            _ => drop(kubectl.run("rollout undo sts/db ds/agent", &[])),
        }
        kill_leader(&local);
        for set in ["sts/db", "ds/agent"] {
            local.ok(&["rollout", "status", "--timeout=3m", set]);
        }
    }
    for pod in ["db-0", "db-1"] {
        kubectl.wait_for_output(&format!("exec {pod} -- cat /data/diary"), "+\n-\n+2\n-2\n+\n");
    }
    assert_eq!(sorted(&kubectl.get("pods -l app=agent", "{..spec.nodeName}")), "node-1 node-2");
    kubectl.wait_for("pods -l app=old", "{..phase}", "Running Running");
    kubectl.wait_for("job/reverse", "{.status.conditions[?(@.type=='Complete')].status}", "True");
    assert_eq!(
        sorted(&kubectl.run("logs -l job-name=upper", &[])).replace(".txt", ""),
        "ant bee cat dog eel fox gnu hen"
    );
    assert_eq!(sorted(&kubectl.run("logs -l job-name=reverse", &[])), "EEB GOD LEE NEH TAC TNA UNG XOF");

    let node = kubectl.get("pod/db-1", "{.spec.nodeName}");
    let volume = kubectl.get("pvc/data-db-1", "{.spec.volumeName}");
    let data = local.dir().join(node).join("volumes").join(&volume);
    kubectl.run("scale sts/db --replicas=1", &[]);
    kubectl.wait_for_output("get pod db-1", "not found");
    assert!(data.join("diary").exists(), "it stays with its claim");
    kubectl.run("delete pvc data-db-1", &[]);
    kubectl.wait_for_output(&format!("get pv {volume}"), "not found");
    assert!(!data.exists());
    kubectl.wait_for_output("get cronjob tick -o yaml", "lastSuccessfulTime");
}

#[test]
fn autoscaling_follows_load_and_a_pending_pod_is_explained() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(1, 1);
    let kubectl = KubectlRunner(local.kubeconfig());
    kubectl.run("create deployment web --image=hactl.local/sample:1", &[]);
    kubectl.run("expose deployment web --port=80 --target-port=8080", &[]);
    let metric = json!({"type": "Object", "object": {
        "describedObject": {"apiVersion": "v1", "kind": "Service", "name": "web"},
        "metric": {"name": "connections_per_second"},
        "target": {"type": "AverageValue", "averageValue": "1"},
    }});
    kubectl.create(&[json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
            "minReplicas": 0, "maxReplicas": 2, "metrics": [metric],
            "behavior": {
                "scaleUp": {"policies": [{"type": "Pods", "value": 2, "periodSeconds": 15}]},
                "scaleDown": {"stabilizationWindowSeconds": 0},
            },
        },
    })]);
    kubectl.wait_for("pods -l app=web", "{.items}", "[]");
    kubectl.run("patch hpa web -p", &[r#"{"spec": {"behavior": {"scaleDown": {"stabilizationWindowSeconds": 300}}}}"#]);
    // Ten connections per second, and several times the CPU that the pod requests.
    let call = r#"perl -e '$SIG{ALRM} = sub {}; while (1) {
        socket S, 2, 1, 0; alarm 1; connect S, pack "SnC4x8", 2, 80, split /\./, $ENV{WEB_SERVICE_HOST}; close S;
        $work++ for 1..20000; select undef, undef, undef, 0.1 }'"#;
    kubectl
        .create(&[deployment(&pod("caller", call, json!({"resources": {"requests": {"cpu": "1m"}}}), json!({})), 1)]);
    kubectl.run("autoscale deployment caller --cpu-percent=10 --max=2", &[]);
    kubectl.wait_for("deploy/web deploy/caller", "{..status.readyReplicas}", "2 2");

    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "docker"}, "provisioner": "docker.hactl.io"});
    let wanted = json!({"storageClassName": "docker", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": wanted});
    let spec = json!({"nodeSelector": {"disk": "ssd"}, "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
    kubectl.create(&[
        class,
        claim,
        pod("picky", IDLE, json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]}), spec),
    ]);
    eventually("the scheduling failure is explained", || {
        let why = local.ok(&["why", "picky"]);
        if why.contains("node-1") && why.contains("the pod wants disk=ssd") { Ok(()) } else { Err(why) }
    });
    kubectl.run("label node node-1 disk=ssd", &[]);
    kubectl.sh("picky", "echo > /data/file");
    let volume = kubectl.get("pvc/data", "{.spec.volumeName}");
    let is_there = || crate::support::run("docker", &["volume", "ls", "-q"]).contains(&volume);
    assert!(is_there());
    kubectl.run("delete pod/picky pvc/data", &[]);
    kubectl.wait_for("pv", "{.items}", "[]");
    assert!(!is_there());
}
