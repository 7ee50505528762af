//! Tests the life cycle of a Deployment. `tests/kubectl` runs the same commands with each supported kubectl version.

use std::path::Path;

use crate::fixtures::pods::KubectlRunner;
use crate::support::{LocalTestCluster, eventually, kubectl_default, kubectls, text};

/// One kubectl binary, run against a local cluster.
struct KubectlBinaryRunner<'a> {
    local: &'a LocalTestCluster,
    program: &'a Path,
}

impl KubectlBinaryRunner<'_> {
    fn ok(&self, line: &str) -> String {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        let output = self.local.try_kubectl(self.program, &arguments);
        assert!(output.status.success(), "{} {line}: {}", self.program.display(), text(&output.stderr));
        text(&output.stdout)
    }

    /// Runs kubectl and returns standard output, or standard error on failure.
    fn try_run(&self, line: &str) -> Result<String, String> {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        let output = self.local.try_kubectl(self.program, &arguments);
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn fails(&self, line: &str) -> String {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        let output = self.local.try_kubectl(self.program, &arguments);
        assert!(!output.status.success(), "{} {line} succeeded", self.program.display());
        text(&output.stderr)
    }

    /// Returns the value of this JSONPath for each pod of the Deployment `web`.
    fn pods(&self, path: &str) -> Vec<String> {
        let template = format!("jsonpath={{range.items[*]}}{{{path}}}{{\"\\n\"}}{{end}}").replace("range.", "range .");
        let arguments = ["get", "pods", "-l", "app=web", "-o", &template];
        let output = self.local.try_kubectl(self.program, &arguments);
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout).lines().map(str::to_owned).collect()
    }
}

#[test]
fn a_deployment_is_spread_scaled_updated_and_measured() {
    let local = LocalTestCluster::up(3, 2);
    // A node loses its taint only after it has become Ready.
    KubectlRunner(local.kubeconfig()).wait_for("nodes", "{.items[*].spec.taints[*].key}", "");
    check_deployment_lifecycle(&KubectlBinaryRunner { local: &local, program: &kubectl_default() });
    for program in kubectls() {
        check_invalid_requests_are_rejected(&KubectlBinaryRunner { local: &local, program: &program });
    }
    check_resource_metrics(&local);
}

/// Checks `kubectl top` with every kubectl version, whichever master holds the nodes' sessions.
fn check_resource_metrics(local: &LocalTestCluster) {
    local.kubectl(&["create", "deployment", "busy", "--image=hactl.local/sample:1", "--replicas=2"]);
    eventually("both pods are measured", || {
        let table = local.kubectl(&["get", "pods.metrics.k8s.io", "-l", "app=busy"]);
        if table.matches("busy-").count() == 2 { Ok(()) } else { Err(table) }
    });
    for program in kubectls() {
        let kubectl = KubectlBinaryRunner { local, program: &program };
        let nodes = kubectl.ok("top nodes");
        assert!(["node-1 ", "node-2 "].iter().all(|name| nodes.contains(name)), "{nodes}");
        assert!(nodes.contains('%') && !nodes.contains("<unknown>"), "{nodes}");
        let pods = kubectl.ok("top pods -l app=busy --containers");
        assert!(pods.matches("sample").count() >= 2 && pods.contains("Mi"), "{pods}");
        let none = kubectl.try_run("top pod nothing");
        assert!(none.is_err_and(|why| why.contains("not found")), "a pod that is not there");
    }
    let all = local.kubectl(&["top", "pods", "-A", "--sum", "--sort-by=memory"]);
    assert!(all.starts_with("NAMESPACE") && all.matches("busy-").count() == 2, "{all}");
    local.kubectl(&["delete", "deployment", "busy"]);
}

fn check_deployment_lifecycle(kubectl: &KubectlBinaryRunner<'_>) {
    kubectl.ok("create deployment web --image=hactl.local/sample:1 --replicas=4");
    kubectl.ok("rollout status deployment/web --timeout=180s");
    let nodes = kubectl.pods(".spec.nodeName");
    assert_eq!(nodes.len(), 4);
    for node in ["node-1", "node-2"] {
        assert_eq!(nodes.iter().filter(|one| *one == node).count(), 2, "spread over both: {nodes:?}");
    }
    let wide = kubectl.ok("get pods -o wide");
    assert!(wide.contains("Running") && wide.contains("10."), "{wide}");

    kubectl.ok("scale deployment/web --replicas=2");
    eventually("two pods are left", || {
        let count = kubectl.pods(".metadata.name").len();
        if count == 2 { Ok(()) } else { Err(format!("{count} pods")) }
    });

    kubectl.ok("set image deployment/web sample=hactl.local/sample:2");
    kubectl.ok("rollout status deployment/web --timeout=180s");
    let images = kubectl.pods(".spec.containers[0].image");
    assert!(images.iter().filter(|image| *image == "hactl.local/sample:2").count() >= 2, "{images:?}");
    kubectl.ok("rollout undo deployment/web");
    kubectl.ok("rollout status deployment/web --timeout=180s");
    eventually("the old image runs again", || {
        let images = kubectl.pods(".spec.containers[0].image");
        if images == ["hactl.local/sample:1"; 2] { Ok(()) } else { Err(format!("{images:?}")) }
    });
    assert!(kubectl.ok("rollout history deployment/web").contains('3'));

    let pod = kubectl.pods(".metadata.name").remove(0);
    eventually("the pod says how it started, answers and logs it", || {
        let described = kubectl.try_run(&format!("describe pod {pod}"))?;
        if !described.contains("Container started") || !described.contains("hactl.local/sample:1") {
            return Err(described);
        }
        let address = kubectl.try_run(&format!("get pod {pod} -o jsonpath={{.status.podIP}}"))?;
        let page = get(&format!("{address}:8080")).map_err(|error| error.to_string())?;
        let logs = kubectl.try_run(&format!("logs {pod}"))?;
        if page.contains("version 1") && !logs.is_empty() { Ok(()) } else { Err(format!("{page}\n{logs}")) }
    });

    kubectl.ok(&format!("delete pod {pod}"));
    eventually("it is replaced", || {
        let names = kubectl.pods(".metadata.name");
        if names.len() == 2 && !names.contains(&pod) { Ok(()) } else { Err(format!("{names:?}")) }
    });
    kubectl.ok("delete deployment web");
    eventually("its pods are gone", || {
        let names = kubectl.pods(".metadata.name");
        if names.is_empty() { Ok(()) } else { Err(format!("{names:?}")) }
    });
}

fn check_invalid_requests_are_rejected(kubectl: &KubectlBinaryRunner<'_>) {
    let manifest = |spec: &str| {
        let path = kubectl.local.dir().join("wrong.yaml");
        let text = format!("apiVersion: v1\nkind: Pod\nmetadata:\n  name: wrong\nspec:\n{spec}");
        std::fs::write(&path, text).expect("write");
        kubectl.fails(&format!("create -f {}", path.display()))
    };
    let error = manifest("  containers:\n  - name: c\n    image: hactl.local/sample:1\n    imagee: x\n");
    assert!(error.contains("imagee"), "{error}");
    let error = manifest("  containers: 7\n");
    assert!(error.contains("spec.containers"), "{error}");
    assert!(kubectl.fails("get pod nothing").contains("not found"));
    kubectl.ok("create deployment fixed --image=hactl.local/sample:1 --replicas=0");
    let other = "{\"spec\":{\"selector\":{\"matchLabels\":{\"app\":\"other\"}}}}";
    let error = kubectl.fails(&format!("patch deployment fixed -p {other}"));
    assert!(error.contains("spec.selector") && error.contains("field is immutable"), "{error}");
    kubectl.ok("delete deployment fixed");
    let error = kubectl.fails("scale deployment/nothing --replicas=1");
    assert!(error.to_lowercase().contains("not found") || error.contains("no objects passed"), "{error}");
}

/// Sends `GET /` and returns the whole response.
fn get(address: &str) -> std::io::Result<String> {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(address)?;
    stream.write_all(format!("GET / HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text)
}

#[test]
fn a_missing_image_and_an_unschedulable_pod_are_reported() {
    let local = LocalTestCluster::shared(1, 1, "pending");
    let program = crate::support::kubectl_default();
    let kubectl = KubectlBinaryRunner { local: &local, program: &program };
    kubectl.ok("create deployment missing --image=hactl.local/nothing:1");
    kubectl.ok("run huge --image=hactl.local/sample:1 --restart=Never --overrides={\"spec\":{\"containers\":[{\"name\":\"huge\",\"image\":\"hactl.local/sample:1\",\"resources\":{\"requests\":{\"cpu\":\"1000\"}}}]}}");
    eventually("the reasons show", || {
        let pods = kubectl.ok("get pods");
        let pull = pods.contains("ErrImagePull") || pods.contains("ImagePullBackOff");
        let events = kubectl.ok("describe pod huge");
        if pull && events.contains("FailedScheduling") && events.contains("cpu") {
            Ok(())
        } else {
            Err(format!("{pods}\n{events}"))
        }
    });
}
