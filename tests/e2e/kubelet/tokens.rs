//! Tests that a pod's ServiceAccount token authenticates it for as long as the pod exists.

use std::path::Path;
use std::process::{Command, Output};

use crate::support::{LocalTestCluster, eventually, kubectl_default, kubectls, run, text};

/// An image that holds only the host's `cat`, which waits forever for its input.
const IMAGE: &str = "hactl.test/cat:1";
const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const OBJECTS: &str = r#"---
{"apiVersion":"v1","kind":"ServiceAccount","metadata":{"name":"app"}}
---
{"apiVersion":"rbac.authorization.k8s.io/v1","kind":"RoleBinding","metadata":{"name":"app"},
 "roleRef":{"apiGroup":"rbac.authorization.k8s.io","kind":"ClusterRole","name":"view"},
 "subjects":[{"kind":"ServiceAccount","name":"app","namespace":"default"}]}
---
{"apiVersion":"v1","kind":"Pod","metadata":{"name":"reader"},"spec":{"serviceAccountName":"app","terminationGracePeriodSeconds":0,
 "containers":[{"name":"cat","image":"hactl.test/cat:1","imagePullPolicy":"IfNotPresent","stdin":true,"command":["/usr/bin/cat"]}]}}
"#;

struct CatImage;

impl CatImage {
    fn load() -> Self {
        let script = format!("tar -ch /usr/bin/cat $(ldd /usr/bin/cat | grep -o '/[^ ]*') | docker import - {IMAGE}");
        run("sh", &["-c", &script]);
        Self
    }
}

impl Drop for CatImage {
    fn drop(&mut self) {
        let _ = Command::new("docker").args(["rmi", "-f", IMAGE]).output();
    }
}

/// The ServiceAccount token and CA certificate that a process finds in its pod.
struct InClusterCredentials {
    dir: tempfile::TempDir,
    token: String,
}

impl InClusterCredentials {
    fn in_pod(local: &LocalTestCluster) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let read = |file: &str| local.kubectl(&["exec", "reader", "--", "/usr/bin/cat", file]);
        std::fs::write(dir.path().join("ca.crt"), read(&format!("{TOKEN_DIR}/ca.crt"))).expect("written");
        assert_eq!(read(&format!("{TOKEN_DIR}/namespace")), "default");
        let variables = read("/proc/1/environ");
        assert!(variables.split('\0').any(|one| one.starts_with("KUBERNETES_SERVICE_HOST=10.")), "{variables}");
        Self { dir, token: read(&format!("{TOKEN_DIR}/token")) }
    }

    /// Runs kubectl against one master with only these credentials.
    fn run_kubectl(&self, kubectl: &Path, address: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(kubectl);
        command.env("KUBECONFIG", self.dir.path().join("none")).env("HOME", self.dir.path());
        command.arg(format!("--server=https://{address}")).arg("--tls-server-name=kubernetes");
        command.arg(format!("--certificate-authority={}", self.dir.path().join("ca.crt").display()));
        command.arg(format!("--token={}", self.token)).args(arguments).output().expect("run kubectl")
    }

    /// Returns the number of endpoints of the Service `kubernetes` at which the pod reaches the API with a certificate
    /// that is valid for their address.
    fn reachable_endpoints(&self, local: &LocalTestCluster) -> usize {
        let get = |object, path| local.kubectl(&["get", object, "-o", &format!("jsonpath={path}")]);
        let container = get("pod/reader", "{.status.containerStatuses[0].containerID}");
        let pid = run("docker", &["inspect", "-f", "{{.State.Pid}}", container.trim_start_matches("docker://")]);
        let endpoints = get("endpoints/kubernetes", "{range .subsets[*]}{..ip}:{.ports[0].port} {end}");

        let is_reachable = |endpoint: &&str| {
            let mut command = Command::new("nsenter");
            command.args(["-n", "-t", pid.trim()]).arg(kubectl_default()).env("NO_PROXY", "*");
            command.env("KUBECONFIG", self.dir.path().join("none")).current_dir(self.dir.path());
            command.args(["get", "--raw=/version", "--certificate-authority=ca.crt", "--token", &self.token]);
            command.arg(format!("--server=https://{endpoint}")).output().expect("run kubectl").status.success()
        };
        endpoints.split_whitespace().filter(is_reachable).count()
    }
}

#[test]
fn a_service_account_token_is_valid_until_its_pod_is_deleted() {
    let _image = CatImage::load();
    let local = LocalTestCluster::up(3, 1);
    let file = local.dir().join("objects.yaml");
    std::fs::write(&file, OBJECTS).expect("written");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
    local.kubectl(&["wait", "--for=condition=Ready", "pod/reader", "--timeout=180s"]);
    let program = InClusterCredentials::in_pod(&local);
    eventually("the pod reaches every master", || match program.reachable_endpoints(&local) {
        3 => Ok(()),
        count => Err(format!("only {count}")),
    });

    for kubectl in kubectls() {
        for master in local.masters() {
            let who = program.run_kubectl(&kubectl, &local.address(&master), &["auth", "whoami"]);
            let output = text(&who.stdout);
            assert!(
                output.contains("system:serviceaccount:default:app") && output.contains("reader"),
                "{output}{who:?}"
            );
        }
        let address = local.address(&local.leader());
        let pods = program.run_kubectl(&kubectl, &address, &["get", "pods"]);
        assert!(text(&pods.stdout).contains("reader"), "{pods:?}");
        let secrets = program.run_kubectl(&kubectl, &address, &["get", "secrets"]);
        assert!(text(&secrets.stderr).contains("Forbidden"), "{secrets:?}");
    }

    // The leader dies. Another master accepts the token, and a rotated key signs the tokens of new pods.
    let leader = local.leader();
    local.ok(&["local", "kill", &leader]);
    let other = local.masters().into_iter().find(|master| *master != leader).expect("another master");
    let kubectl = kubectl_default();
    let address = local.address(&other);
    eventually("another master knows the pod", || {
        let pods = program.run_kubectl(&kubectl, &address, &["get", "pods"]);
        if text(&pods.stdout).contains("reader") { Ok(()) } else { Err(text(&pods.stderr)) }
    });
    assert_eq!(program.reachable_endpoints(&local), 2, "an endpoint leads only to its own master");
    local.ok(&["cluster", "secrets", "rotate-token-key"]);
    assert!(
        program.run_kubectl(&kubectl, &address, &["get", "pods"]).status.success(),
        "the former key's tokens count"
    );
    eventually("the running pod gets a token of the new key", || {
        let file = format!("{TOKEN_DIR}/token");
        let read = local.try_kubectl(&kubectl, &["--context", &other, "exec", "reader", "--", "/usr/bin/cat", &file]);
        let is_new = read.status.success() && text(&read.stdout).trim() != program.token.trim();
        if is_new { Ok(()) } else { Err(text(&read.stderr)) }
    });

    local.kubectl(&["delete", "pod", "reader"]);
    // A master accepts a token by its own state, which a linearizable read brings up to date.
    local.kubectl(&["--context", &other, "get", "pods"]);
    let refused = program.run_kubectl(&kubectl, &address, &["get", "pods"]);
    assert!(text(&refused.stderr).contains("Unauthorized"), "the pod is gone: {refused:?}");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
    local.kubectl(&["wait", "--for=condition=Ready", "pod/reader", "--timeout=180s"]);
    let again = InClusterCredentials::in_pod(&local);
    assert!(again.run_kubectl(&kubectl, &address, &["get", "pods"]).status.success(), "the next pod has its own");
}
