//! Tests of private registries. A pod without credentials cannot use a private image, even if the node already has it.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use lab::{Backend, Lab};

use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{HACTL, LocalTestCluster, eventually, eventually_promptly, run, text};

/// An htpasswd file with the user `puller` and the password `swordfish`.
const USERS: &str = "puller:$2y$05$8ebQoU7WkrtW97LgV19oZeixIdyHAIxh9jgNppBWwv5HJ.3akOYa.\n";

/// A private image registry (Debian's `docker-registry`). By default it listens on loopback, where Docker needs no
/// certificate.
struct PrivateRegistry {
    dir: tempfile::TempDir,
    process: Child,
    host: String,
}

impl PrivateRegistry {
    fn start() -> Self {
        Self::start_on("127.0.0.1", "")
    }

    /// `http` holds further keys of the configuration's `http` section, each with a leading comma.
    fn start_on(address: &str, http: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| dir.path().join(name).display().to_string();
        std::fs::write(at("users"), USERS).expect("written");
        let config = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: \"{address}:0\"{http}}}\n\
             auth: {{htpasswd: {{realm: test, path: {}}}}}\n",
            at("data"),
            at("users")
        );
        std::fs::write(at("config.yml"), config).expect("written");
        let log = std::fs::File::create(at("log")).expect("a log");
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "docker-registry", "serve", &at("config.yml")]).stdin(Stdio::null());
        let process = command.stdout(Stdio::null()).stderr(log).spawn().expect("setpriv is installed");
        let host = eventually("the registry listens; `make setup` installs it", || {
            let log = std::fs::read_to_string(at("log")).expect("the log");
            let address = log.split_once("listening on ").map(|(_, rest)| rest.split(['"', ' ', ',', '\n']).next());
            address.flatten().map(str::to_owned).ok_or(log)
        });
        Self { dir, process, host }
    }

    /// Pushes the image under `name`, removes the local tag, and returns its digest.
    fn push(&self, image: &str, name: &str) -> String {
        let config = self.dir.path().join("docker").display().to_string();
        let docker = |arguments: &[&str]| run("docker", &[&["--config", &config], arguments].concat());
        docker(&["login", "-u", "puller", "-p", "swordfish", &self.host]);
        docker(&["tag", image, name]);
        docker(&["push", name]);
        let digests = docker(&["image", "inspect", name, "--format", "{{join .RepoDigests \" \"}}"]);
        docker(&["rmi", name]);
        let digest = digests.split(' ').find(|digest| digest.starts_with(&self.host)).expect("a digest");
        digest.split_once('@').expect("a digest").1.to_owned()
    }
}

impl Drop for PrivateRegistry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // Remove the images that the node pulled into the host's Docker Engine.
        let script = "docker images --format '{{.Repository}}:{{.Tag}} {{.Repository}}@{{.Digest}}' \
                      | grep -oF \"$0/team/tools:1\" | sort -u | xargs -r docker rmi -f";
        let _ =
            Command::new("sh").args(["-c", script, &self.host]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}

fn pod(name: &str, image: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 0\n  {spec}\n  \
         containers:\n  - {{name: main, image: \"{image}\", imagePullPolicy: IfNotPresent, command: [sleep, \"1000\"]}}\n"
    )
}

fn apply(local: &LocalTestCluster, objects: &str) {
    let file = local.dir().join("objects.yaml");
    std::fs::write(&file, objects).expect("written");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
}

/// Waits until the pod reports an image pull error that contains `why`.
fn wait_for_pull_error(local: &LocalTestCluster, pod: &str, why: &str) {
    eventually_promptly(&format!("{pod} waits"), || {
        let waiting =
            local.kubectl(&["get", "pod", pod, "-o", "jsonpath={.status.containerStatuses[0].state.waiting}"]);
        let reason = ["ErrImagePull", "ImagePullBackOff"].iter().any(|reason| waiting.contains(reason));
        if reason && waiting.contains(why) { Ok(()) } else { Err(waiting) }
    });
}

fn secret(local: &LocalTestCluster, name: &str, host: &str, password: &str) {
    let server = format!("--docker-server={host}");
    let password = format!("--docker-password={password}");
    local.kubectl(&["create", "secret", "docker-registry", name, &server, "--docker-username=puller", &password]);
}

#[test]
fn private_images_require_credentials_even_when_cached() {
    let _tools = TestToolsImage::load();
    let registry = PrivateRegistry::start();
    let host = registry.host.clone();
    let image = format!("{host}/team/tools:1");
    let digest = registry.push(IMAGE, &image);
    let local = LocalTestCluster::up(1, 1);
    secret(&local, "wrong", &host, "no");
    let with = |secret: &str| format!("imagePullSecrets: [{{name: {secret}}}]");
    let pods =
        [pod("anonymous", &image, ""), pod("mistaken", &image, &with("wrong")), pod("early", &image, &with("later"))];
    apply(&local, &pods.concat());
    wait_for_pull_error(&local, "anonymous", "no basic auth credentials");
    wait_for_pull_error(&local, "mistaken", "unauthorized");
    wait_for_pull_error(&local, "early", "no basic auth credentials");
    eventually("the missing Secret and the failed pull are reported", || {
        let events = local.kubectl(&["events", "--for", "pod/early"]);
        let named = "Unable to retrieve some image pull secrets (later); attempting to pull the image may not succeed.";
        let expected = [named, "Failed to pull image", "Error: ErrImagePull"];
        if expected.iter().all(|part| events.contains(part)) { Ok(()) } else { Err(events) }
    });

    // Once the Secret exists, the pull succeeds without further action.
    secret(&local, "later", &host, "swordfish");
    local.kubectl(&["wait", "--for=condition=Ready", "pod/early", "--timeout=180s"]);

    // The node now has the image, but only pods with credentials may use it.
    let account =
        "---\napiVersion: v1\nkind: ServiceAccount\nmetadata: {name: team}\nimagePullSecrets: [{name: later}]\n";
    let by_digest = format!("{host}/team/tools@{digest}");
    let pods = [pod("member", &by_digest, "serviceAccountName: team"), pod("thief", &image, "")];
    apply(&local, &format!("{account}{}", pods.concat()));
    local.kubectl(&["wait", "--for=condition=Ready", "pod/member", "--timeout=180s"]);
    let id = local.kubectl(&["get", "pod", "member", "-o", "jsonpath={.status.containerStatuses[0].imageID}"]);
    assert!(id.ends_with(&digest), "{id}");
    wait_for_pull_error(&local, "thief", "no basic auth credentials");
    assert!(!text(local.log("node-1").as_bytes()).contains("swordfish"), "no password in a log");
}

/// A CA certificate that Docker trusts for one registry until this is dropped.
struct TrustedRegistryCa(PathBuf);

impl TrustedRegistryCa {
    fn install(host: &str, certificate: &Path) -> Self {
        let dir = Path::new("/etc/docker/certs.d").join(host);
        std::fs::create_dir_all(&dir).expect("a directory");
        std::fs::copy(certificate, dir.join("ca.crt")).expect("copied");
        Self(dir)
    }
}

impl Drop for TrustedRegistryCa {
    fn drop(&mut self) {
        // A leftover directory only concerns a port that nothing uses any more.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_registry_with_its_own_ca_works_once_the_node_trusts_it() {
    let _tools = TestToolsImage::load();
    // Docker does not verify certificates on loopback, so the registry listens on a bridge that has no ports.
    let lab = Lab::new(Backend::Processes, HACTL).expect("a lab");
    // Neither Docker nor a local cluster allocates from the carrier-grade NAT range.
    let address = format!("100.127.{}.1", std::process::id() % 250);
    run("ip", &["address", "add", &address, "dev", lab.host_bridge().expect("a bridge")]);

    let keys = tempfile::tempdir().expect("a directory");
    let script = "set -e; cd \"$0\"; new='req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'; \
        openssl $new -subj /CN=ca -keyout ca.key -out ca.crt; \
        openssl $new -subj /CN=registry -CA ca.crt -CAkey ca.key -addext subjectAltName=IP:$1 -keyout tls.key -out tls.crt";
    let dir = keys.path().display().to_string();
    run("sh", &["-c", script, &dir, &address]);
    let registry =
        PrivateRegistry::start_on(&address, &format!(", tls: {{certificate: {dir}/tls.crt, key: {dir}/tls.key}}"));
    let image = format!("{}/team/tools:1", registry.host);
    let trust = || TrustedRegistryCa::install(&registry.host, &keys.path().join("ca.crt"));
    {
        let _trusted = trust();
        registry.push(IMAGE, &image);
    }
    let local = LocalTestCluster::up(1, 1);
    secret(&local, "puller", &registry.host, "swordfish");
    let private = |name: &str| pod(name, &image, "imagePullSecrets: [{name: puller}]");
    apply(&local, &private("before"));
    wait_for_pull_error(&local, "before", &format!("/etc/docker/certs.d/{}/ca.crt", registry.host));

    let _trusted = trust();
    apply(&local, &private("after"));
    local.kubectl(&["wait", "--for=condition=Ready", "pod/after", "--timeout=180s"]);
}
