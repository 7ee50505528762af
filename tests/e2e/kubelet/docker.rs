//! Tests that Docker's own behaviour is invisible in a pod: nested mounts, the image's `VOLUME`, `HEALTHCHECK` and
//! labels, ulimits, and logs.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command};

use serde_json::{Value, json};

use crate::support::shared::TestNamespace;
use crate::support::tools::{self, TestToolsImage};
use crate::support::{HACTL, LocalTestCluster, eventually, kubectl_default, run, text};

const IMAGE: &str = "hactl.test/opinionated:1";
/// This program writes long lines, bytes that are not UTF-8, and a line to stderr in the middle of a line to stdout.
const LOG_WRITER: &str = r#"$| = 1; print "first\n\xff\xfe\n", "\xe2\x82\xac" x 40000; print STDERR "error\n";
    select(undef, undef, undef, 0.5); print "\n", "x" x 40000, "\n"; exit 1"#;

/// This program writes a batch of 4,000 numbered lines of 1,000 bytes whenever the file `/scratch/<batch>` appears.
const ROTATING_WRITER: &str = r#"$| = 1; print "ready\n"; for $batch (0..5) {
    select(undef, undef, undef, 0.05) until -e "/scratch/$batch";
    print map { sprintf "%0999d\n", $batch * 4000 + $_ } 0..3999 }
    select(undef, undef, undef, 0.05) until -e "/scratch/end""#;

/// The tools image with everything that Docker acts on and Kubernetes does not. It is removed on drop.
struct DockerFeaturesImage;

impl DockerFeaturesImage {
    fn build() -> Self {
        let script = r#"set -e; id=$(docker create "$0" sh); trap 'docker rm $id' EXIT
            docker commit -c 'VOLUME /data/db /scratch' -c 'HEALTHCHECK --interval=1s CMD ["sleep", "1"]' \
                -c 'LABEL hactl.io/role=init hactl.io/post-start=broken' $id "$1""#;
        run("sh", &["-c", script, tools::IMAGE, IMAGE]);
        Self
    }
}

impl Drop for DockerFeaturesImage {
    fn drop(&mut self) {
        // A leftover image is replaced by the next run.
        let _ = Command::new("docker").args(["rmi", "-f", IMAGE]).output();
    }
}

fn pod(name: &str, volumes: Value, mut container: Value) -> Value {
    container["name"] = "main".into();
    container["image"] = IMAGE.into();
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "restartPolicy": "Never", "terminationGracePeriodSeconds": 0, "volumes": volumes, "containers": [container]}})
}

#[test]
fn docker_specific_image_features_and_log_splitting_are_invisible_to_pods() {
    let _tools = TestToolsImage::load();
    let _image = DockerFeaturesImage::build();
    let local = LocalTestCluster::shared(1, 1, "docker");
    let data = local.work_dir().join("data");
    let volumes = json!([{"name": "outer", "configMap": {"name": "outer"}}, {"name": "inner", "secret": {"secretName": "inner"}},
        {"name": "data", "hostPath": {"path": data}}]);
    let mounts = json!([{"name": "outer", "mountPath": "/etc/app"}, {"name": "inner", "mountPath": "/etc/app/tls/"},
        {"name": "inner", "mountPath": "etc/app/key", "subPath": "key"}, {"name": "inner", "mountPath": "/var/run/secrets"},
        {"name": "data", "mountPath": "/data"}]);
    let security = json!({"runAsUser": 70, "readOnlyRootFilesystem": true});
    let writer = |tty: bool| json!({"command": ["perl", "-e", LOG_WRITER], "tty": tty, "terminationMessagePolicy": "FallbackToLogsOnError"});
    let objects = [
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "outer"}, "data": {"conf": "one"}}),
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "inner"}, "stringData": {"key": "K"}}),
        pod(
            "mounts",
            volumes,
            json!({"command": ["sleep", "1000"], "volumeMounts": mounts, "securityContext": security}),
        ),
        pod("logs", json!([]), writer(false)),
        pod("terminal", json!([]), writer(true)),
        pod("rotated", json!([]), json!({"command": ["perl", "-e", ROTATING_WRITER]})),
    ];
    let file = local.work_dir().join("objects.json");
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).expect("written");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
    local.kubectl(&["wait", "--for=condition=Ready", "pod/mounts", "--timeout=180s"]);
    local.kubectl(&["wait", "--for=jsonpath={.status.phase}=Failed", "pod/logs", "pod/terminal", "--timeout=180s"]);

    check_logs(&local);
    check_rotation(&local);
    let sh = |script: &str| local.kubectl(&["exec", "mounts", "--", "sh", "-c", script]);
    sh("test -s /var/run/secrets/kubernetes.io/serviceaccount/token && echo kept > /data/db/rows");
    assert_eq!(std::fs::read_to_string(data.join("db/rows")).expect("the file is in the pod's volume"), "kept\n");
    local.kubectl(&["patch", "configmap", "outer", "-p", r#"{"data": {"conf": "two"}}"#]);
    eventually("the outer volume is updated and the inner mounts stay", || {
        let seen = sh("cat /etc/app/conf /etc/app/tls/key /etc/app/key");
        if seen == "twoKK" { Ok(()) } else { Err(seen) }
    });

    let id = local.kubectl(&["get", "pod", "mounts", "-o", "jsonpath={.status.containerStatuses[0].containerID}"]);
    let inspected: Value =
        serde_json::from_str(&run("docker", &["inspect", id.trim_start_matches("docker://")])).expect("JSON");
    let container = &inspected[0];
    assert!(container["State"]["Health"].is_null(), "{container}");
    let limit = &container["HostConfig"]["Ulimits"][0]["Hard"];
    assert_eq!(sh("ulimit -Sn; ulimit -Hn").trim(), format!("{limit}\n{limit}"));

    // As with containerd, a VOLUME outside the pod's volumes is a directory that lives as long as the container.
    let mut engine_mounts = container["Mounts"].as_array().expect("mounts").iter();
    let scratch =
        engine_mounts.find(|mount| mount["Destination"] == "/scratch").and_then(|mount| mount["Name"].as_str());
    let scratch = scratch.expect("an anonymous volume");
    local.kubectl(&["delete", "pod", "mounts"]);
    eventually("the anonymous volume is removed", || {
        if run("docker", &["volume", "ls", "-q"]).contains(scratch) { Err("it exists") } else { Ok(()) }
    });
    assert!(data.join("db/rows").exists(), "the pod's data outlives it");
}

/// Checks that `kubectl logs -f` and a collector get each line once while Docker and the node rotate their files.
fn check_rotation(local: &TestNamespace) {
    local.kubectl(&["wait", "--for=condition=Ready", "pod/rotated", "--timeout=180s"]);
    let field = |path: &str| local.kubectl(&["get", "pod", "rotated", "-o", &format!("jsonpath={{{path}}}")]);
    let id = field(".status.containerStatuses[0].containerID").replace("docker://", "");
    let link = format!("/var/log/containers/rotated_docker_main-{id}.log");
    let file = format!("/var/log/pods/docker_rotated_{}/main/0.log", field(".metadata.uid"));
    let output = local.work_dir().join("followed");
    let mut kubectl = Command::new(kubectl_default());
    kubectl.arg("--kubeconfig").arg(local.kubeconfig()).args(["logs", "-f", "rotated"]);
    let mut follower = KilledOnDrop(kubectl.stdout(File::create(&output).expect("a file")).spawn().expect("kubectl"));
    let mut readers = [(output.as_path(), ""), (Path::new(&link), "2026-01-01T00:00:00.000000000Z stdout F ")]
        .map(|(path, prefix)| (path, prefix, eventually("the file exists", || File::open(path)), String::new()));
    assert_eq!(std::fs::read_link(&link).expect("a link"), Path::new(&file));

    let mut expected = vec!["ready".to_owned()];
    for batch in 0..=6 {
        for (path, prefix, open, text) in &mut readers {
            let size: usize = expected.iter().map(|line| prefix.len() + line.len() + 1).sum();
            eventually("all lines have arrived", || {
                // As a collector does, finish a rotated file before opening its successor.
                let inode = |file: &File| file.metadata().expect("metadata").ino();
                let successor = File::open(&path).ok().filter(|current| inode(current) != inode(open));
                open.read_to_string(text).expect("text");
                if let Some(successor) = successor {
                    *open = successor;
                }
                if text.len() >= size { Ok(()) } else { Err(format!("{path:?} has {} of {size} bytes", text.len())) }
            });
            assert!(text.lines().map(|line| &line[prefix.len()..]).eq(&expected), "{path:?} before batch {batch}");
        }
        let trigger = if batch < 6 { format!("/scratch/{batch}") } else { "/scratch/end".to_owned() };
        // The last command may be killed with the container that it ends.
        local.try_kubectl(&kubectl_default(), &["exec", "rotated", "--", "sh", "-c", &format!(": > {trigger}")]);
        expected.extend((batch * 4000..(batch + 1) * 4000).map(|number| format!("{number:0999}")));
    }
    let status = eventually("following ends with the container", || follower.0.try_wait().ok().flatten().ok_or("runs"));
    assert!(status.success(), "{status}");
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn check_logs(local: &LocalTestCluster) {
    let logs = |arguments: &[&str]| {
        let output = local.try_kubectl(&kubectl_default(), &[&["logs"], arguments].concat());
        assert!(output.status.success(), "{}", text(&output.stderr));
        output.stdout
    };
    let lines = |bytes: &[u8]| -> Vec<Vec<u8>> {
        let mut lines: Vec<Vec<u8>> = bytes.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
        lines.sort();
        lines
    };
    let euros = "€".repeat(40000);
    let last = format!("{}\n", "x".repeat(40000));
    let expected = [&b"first\n\xff\xfe\nerror\n"[..], euros.as_bytes(), b"\n", last.as_bytes()].concat();
    for arguments in [&["logs"][..], &["logs", "--follow"], &["logs", "--tail=5"]] {
        assert!(lines(&logs(arguments)) == lines(&expected), "{arguments:?}");
    }
    let timestamp_bytes = "2026-01-01T00:00:00.000000000Z ".len();
    assert_eq!(logs(&["logs", "--timestamps"]).len(), expected.len() + 5 * timestamp_bytes);
    assert!(logs(&["logs", "--tail=1"]) == last.as_bytes());
    assert_eq!(logs(&["logs", "--tail=1", "--limit-bytes=20000"]).len(), 20000);

    let last_on_terminal = last.replace('\n', "\r\n");
    let on_terminal =
        [&b"first\r\n\xff\xfe\r\n"[..], euros.as_bytes(), b"error\r\n\r\n", last_on_terminal.as_bytes()].concat();
    assert!(logs(&["terminal"]) == on_terminal);
    assert!(logs(&["terminal", "--tail=1"]) == last_on_terminal.as_bytes());
    let message = local.kubectl(&[
        "get",
        "pod",
        "logs",
        "-o",
        "jsonpath={.status.containerStatuses[0].state.terminated.message}",
    ]);
    assert_eq!(message.trim(), "x".repeat(2047));
}

#[test]
fn docker_host_is_honored_or_rejected() {
    let dir = LocalTestCluster::fresh();
    for (host, expected) in
        [("tcp://192.0.2.1:2375", "not a Unix socket"), ("unix:///nonexistent/docker.sock", "/nonexistent/")]
    {
        let mut up = Command::new(HACTL);
        let output =
            up.args(["local", "up", "--dir"]).arg(dir.path()).env("DOCKER_HOST", host).output().expect("hactl");
        let error = text(&output.stderr);
        assert!(!output.status.success() && error.contains(expected) && error.contains("DOCKER_HOST"), "{error}");
    }
}
