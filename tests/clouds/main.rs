//! Tests the life cycle of a cluster on each cloud provider, through the user's commands. The clouds are the emulators
//! in `server/`, whose machines run real processes.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

#[path = "../support/mod.rs"]
mod support;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use control::object::json::{items, text};
use parking_lot::Mutex;
use serde_json::{Value, json};
use support::{HACTL, eventually};

const ENDPOINT: &str = "http://10.0.0.1:8000";
const APPLICATION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clouds/application.yaml");

struct EmulatedCloud {
    server: Child,
    dir: tempfile::TempDir,
    /// SHA-256 of the hactl binary that the cloud's machines download.
    sha256: String,
}

impl EmulatedCloud {
    fn start(provider: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let program = format!("#!/bin/sh\nexec {HACTL} \"$@\"\n");
        std::fs::write(dir.path().join("hactl"), &program).unwrap();
        let mut command = Command::new("sh");
        command.args([
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clouds/server/run"),
            concat!(env!("CARGO_TARGET_TMPDIR"), "/clouds-root"),
            provider,
        ]);
        let mut server = command
            .arg(dir.path().join("hactl"))
            .arg(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        BufReader::new(server.stdout.take().unwrap()).lines().next().expect("the server starts").unwrap();
        Self { server, dir, sha256: rpc::pki::fingerprint(program.as_bytes()) }
    }

    /// Runs a shell command in the emulated cloud's network namespace.
    fn sh(&self, line: &str) -> Result<String, String> {
        let pid = self.server.id();
        let home = self.dir.path();
        let mut command = Command::new("nsenter");
        command
            .env_clear()
            .env("PATH", std::env::var("PATH").unwrap())
            .env("HOME", home)
            .env("KUBECONFIG", home.join(".hactl/cloud/hactl/kubeconfig"));
        command
            .env("AWS_ACCESS_KEY_ID", "admin")
            .env("AWS_SECRET_ACCESS_KEY", "of-the-tests")
            .env("AZURE_CORE_COLLECT_TELEMETRY", "no");
        command.args([
            "-n",
            "-m",
            &format!("--target={pid}"),
            &format!("--pid=/proc/{pid}/ns/pid_for_children"),
            "timeout",
            "300",
            "sh",
            "-c",
            line,
        ]);
        let output = command.output().unwrap();
        if output.status.success() { Ok(support::text(&output.stdout)) } else { Err(support::text(&output.stderr)) }
    }

    fn hactl(&self, arguments: &str) -> Result<String, String> {
        self.sh(&format!("{HACTL} {arguments}")).inspect(|printed| println!("$ hactl {arguments}\n{printed}"))
    }

    /// Runs kubectl with retries, because the leader may have just died.
    fn kubectl(&self, arguments: &str) -> String {
        eventually(arguments, || {
            self.sh(&format!("{} --request-timeout=10s {arguments}", support::kubectl_default().display()))
        })
    }

    fn emulator_api(&self, path: &str) -> Value {
        serde_json::from_str(&self.sh(&format!("curl -fsS '{ENDPOINT}/_/{path}'")).unwrap()).unwrap()
    }

    fn wait_for_objects(&self, what: &str, objects: &str, holds: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        let since = std::time::Instant::now();
        let all = eventually(what, || {
            let all = items(&serde_json::from_str(&self.kubectl(&format!("get {objects} -o json"))).unwrap(), "items")
                .to_vec();
            if holds(&all) { Ok(all) } else { Err(json!(all)) }
        });
        println!("{what}: {:.1?}", since.elapsed());
        all
    }

    /// Waits until exactly `count` pods of `app` are ready on nodes other than `not_on`, and returns the first.
    fn wait_for_ready_pods(&self, app: &str, count: usize, not_on: &str) -> Value {
        let is_ready = |pod: &Value| {
            control::object::json::condition_status(pod, "Ready") == "True" && pod["spec"]["nodeName"] != not_on
        };
        let pods = format!("pods -l app={app} --field-selector status.phase=Running");
        self.wait_for_objects(&format!("{count} of {app} are ready"), &pods, |all| {
            all.len() == count && all.iter().all(is_ready)
        })
        .remove(0)
    }

    fn machines(&self) -> Vec<String> {
        self.emulator_api("show")["machines"].as_object().unwrap().keys().cloned().collect()
    }

    fn wait_for_machines(&self, count: usize) {
        eventually("the number of machines is as expected", || {
            Some(self.machines()).filter(|all| all.len() == count).ok_or(count)
        });
    }

    /// Waits until the output of a hactl command no longer contains `words`.
    fn wait_until_absent(&self, arguments: &str, words: &str) {
        let printed = eventually(arguments, || {
            self.sh(&format!("{HACTL} {arguments}"))
                .and_then(|output| if output.contains(words) { Err(output) } else { Ok(output) })
        });
        println!("$ hactl {arguments}\n{printed}");
    }

    fn wait_for_load_balancer(&self) {
        let address = |service: &Value| {
            ["ip", "hostname"].map(|field| text(&service["status"]["loadBalancer"]["ingress"][0], field)).concat()
        };
        let service = self
            .wait_for_objects("the Service has an address", "services -l app=web", |all| !address(&all[0]).is_empty())
            .remove(0);
        assert!(
            eventually("the load balancer responds", || self
                .sh(&format!("curl -fsS -m 2 http://{}/", address(&service))))
            .contains("web-")
        );
    }

    /// Runs a shell command in the directory of the pod's volume, on the pod's machine.
    fn in_volume(&self, pod: &Value, line: &str) -> String {
        let machine = format!("{}/{}", self.dir.path().display(), text(pod, "spec.nodeName"));
        let its = format!("for pid in $(pgrep -x dockerd); do [ /proc/$pid/cwd -ef {machine} ] && break; done");
        self.sh(&format!("{its}; cd /proc/$pid/root/var/lib/docker/volumes/hactl-*/_data && {line}")).unwrap()
    }
}

impl Drop for EmulatedCloud {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let events = format!("timeout 10 {} events -A", support::kubectl_default().display());
            let logs = self.sh(&format!("tail -n 12 $HOME/*/console; {events} | tail -n 30"));
            println!("{}", logs.unwrap_or_default());
        }
        drop(self.server.stdin.take());
        let _ = self.server.wait();
    }
}

fn run_cluster_lifecycle(provider: &str, region: &str, id_prefix: &str) {
    static ALONE: Mutex<()> = Mutex::new(());
    let _alone = ALONE.lock();
    let cloud = EmulatedCloud::start(provider);
    let flags = format!(
        "--provider {provider} --project p --endpoint {ENDPOINT} --nodes 1 --max-nodes 2 --download http://169.254.169.254/hactl --sha256 {}",
        cloud.sha256
    );
    assert!(
        cloud.hactl(&format!("cloud up {flags} --region moon-1")).unwrap_err().contains("for machine types in moon-1")
    );
    assert!(cloud.hactl(&format!("cloud plan {flags} --region {region}")).unwrap().contains("3 masters"));
    assert_eq!(cloud.emulator_api("show")["things"], json!([]));
    assert!(cloud.hactl(&format!("cloud up {flags} --region {region}")).unwrap().contains("masters: 3 of 3"));
    let proven = cloud.emulator_api("show")["proven"].take();
    assert_eq!(proven.as_array().unwrap().len(), 3, "all machines but the first master prove their identity: {proven}");
    let node = cloud.wait_for_objects("there is a node", "nodes", |all| all.len() == 1).remove(0);
    assert!(
        text(&node, "spec.providerID").starts_with(id_prefix)
            && node["metadata"]["labels"]["topology.kubernetes.io/region"] == region
    );
    cloud.kubectl(&format!("apply -f {APPLICATION}"));
    cloud.wait_for_load_balancer();
    let first = cloud.wait_for_ready_pods("db", 1, "");
    cloud.in_volume(&first, "echo kept >file && sync file");

    // Kill the pod's machine, and then the first master, which is the leader.
    let dead = text(&first, "spec.nodeName");
    let master = cloud.machines().into_iter().find(|name| name.ends_with("-first")).unwrap();
    cloud.emulator_api(&format!("kill?name={dead}"));
    cloud.wait_for_objects("the dead node is gone", "nodes", |all| {
        all.iter().all(|node| node["metadata"]["name"] != dead)
    });
    cloud.emulator_api(&format!("kill?name={master}"));
    assert_eq!(cloud.in_volume(&cloud.wait_for_ready_pods("db", 1, dead), "cat file").trim(), "kept");
    cloud.wait_for_load_balancer();
    // The status still names the lost master as the place of the last automatic snapshot.
    eventually("the lost master is no longer a member", || {
        let status = cloud.hactl("cluster status")?;
        let mut lines = status.lines().filter(|line| !line.starts_with("Last automatic snapshot:"));
        if lines.any(|line| line.contains(&master)) { Err(status) } else { Ok(()) }
    });
    let has_three = |all: &[Value]| all.iter().any(|map| text(map, "data.machines").contains("masters: 3 of 3"));
    cloud.wait_for_objects("there are three masters again", "-n kube-system configmaps", has_three);

    cloud.kubectl("scale deployment web --replicas 2");
    cloud.wait_for_ready_pods("web", 2, dead);
    cloud.wait_for_machines(5);
    cloud.kubectl("scale deployment web --replicas 1");
    let spec = cloud
        .kubectl(r"-n kube-system get configmap hactl-cloud -o jsonpath='{.data.cloud\.yaml}'")
        .replace("idleSeconds: 600", "idleSeconds: 1");
    std::fs::write(cloud.dir.path().join("patch"), json!({"data": {"cloud.yaml": spec}}).to_string()).unwrap();
    cloud.kubectl("-n kube-system patch configmap hactl-cloud --patch-file $HOME/patch");
    let last = cloud.wait_for_objects("the idle node is gone", "nodes", |all| all.len() == 1).remove(0);
    cloud.wait_until_absent("cloud status", "problem");
    cloud.hactl("cloud up").unwrap();
    cloud.wait_for_machines(4);

    cloud.wait_for_ready_pods("web", 1, dead);
    cloud.wait_for_ready_pods("db", 1, dead);
    cloud.wait_for_objects("the node reports the disk as in use", "nodes", |all| {
        items(&all[0], "status.volumesInUse").len() == 1
    });
    cloud.emulator_api(&format!("notice?name={}", text(&last, "metadata.name")));
    let there = format!("pods --field-selector status.phase=Running,spec.nodeName={}", text(&last, "metadata.name"));
    cloud.wait_for_objects("the termination notice has drained the node", &there, <[Value]>::is_empty);

    cloud.wait_for_objects("the disk is detached", "pv", |all| {
        all[0]["metadata"]["annotations"]["hactl.io/attached"].is_null()
    });

    assert!(cloud.hactl("cloud down --yes").unwrap_err().contains("--delete-disks"));
    cloud.hactl("cloud down --yes --delete-disks").unwrap();
    let after = cloud.emulator_api("show");
    assert_eq!((&after["things"], &after["malformed"]), (&json!([]), &json!([])));
}

#[test]
fn cluster_lifecycle_on_aws() {
    run_cluster_lifecycle("aws", "eu-central-1", "aws:///eu-central-1a/i-");
}

#[test]
#[ignore = "takes minutes; `make test-long SUITE=simulation` runs it"]
fn cluster_lifecycle_on_azure() {
    run_cluster_lifecycle("azure", "westeurope", "azure:///subscriptions/p/resourceGroups/hactl-");
}

#[test]
#[ignore = "takes minutes; `make test-long SUITE=simulation` runs it"]
fn cluster_lifecycle_on_google_cloud() {
    run_cluster_lifecycle("gcp", "europe-west1", "gce://p/europe-west1-b/hactl-");
}
