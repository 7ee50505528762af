//! Images of a registry that asks who one is: whoever has no credentials gets none of them, not even when the node has them.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::machine::Lan;
use crate::support::tools::{IMAGE, Tools};
use crate::support::{Local, eventually, run, text};

/// `puller` with the password `swordfish`.
const USERS: &str = "puller:$2y$05$8ebQoU7WkrtW97LgV19oZeixIdyHAIxh9jgNppBWwv5HJ.3akOYa.\n";

/// Debian's `docker-registry` on loopback, where engines need no certificate.
struct Registry {
    dir: tempfile::TempDir,
    process: Child,
    host: String,
}

impl Registry {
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

    /// Puts the image there, and nowhere else; its digest.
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

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // What the node pulled stays on this machine's engine.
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

fn apply(local: &Local, objects: &str) {
    let file = local.dir().join("objects.yaml");
    std::fs::write(&file, objects).expect("written");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
}

/// Waits until the pod waits for its image because of this.
fn waits(local: &Local, pod: &str, why: &str) {
    eventually(&format!("{pod} waits"), || {
        let waiting =
            local.kubectl(&["get", "pod", pod, "-o", "jsonpath={.status.containerStatuses[0].state.waiting}"]);
        let reason = ["ErrImagePull", "ImagePullBackOff"].iter().any(|reason| waiting.contains(reason));
        if reason && waiting.contains(why) { Ok(()) } else { Err(waiting) }
    });
}

fn secret(local: &Local, name: &str, host: &str, password: &str) {
    let (server, password) = (format!("--docker-server={host}"), format!("--docker-password={password}"));
    local.kubectl(&["create", "secret", "docker-registry", name, &server, "--docker-username=puller", &password]);
}

#[test]
fn private_images_are_for_those_with_credentials() {
    let _tools = Tools::load();
    let registry = Registry::start();
    let host = registry.host.clone();
    let image = format!("{host}/team/tools:1");
    let digest = registry.push(IMAGE, &image);
    let local = Local::calm(1, 1);
    secret(&local, "wrong", &host, "no");
    let with = |secret: &str| format!("imagePullSecrets: [{{name: {secret}}}]");
    let pods =
        [pod("anonymous", &image, ""), pod("mistaken", &image, &with("wrong")), pod("early", &image, &with("later"))];
    apply(&local, &pods.concat());
    waits(&local, "anonymous", "no basic auth credentials");
    waits(&local, "mistaken", "unauthorized");
    waits(&local, "early", "no basic auth credentials");
    let events = eventually("the missing Secret is named", || {
        let events = local.kubectl(&["events", "--for", "pod/early"]);
        let named = "Unable to retrieve some image pull secrets (later); attempting to pull the image may not succeed.";
        if events.contains(named) { Ok(events) } else { Err(events) }
    });
    assert!(events.contains("Failed to pull image") && events.contains("Error: ErrImagePull"), "{events}");

    // It comes, and nobody needs to do anything else.
    secret(&local, "later", &host, "swordfish");
    local.kubectl(&["wait", "--for=condition=Ready", "pod/early", "--timeout=180s"]);

    // The image is on the node now: for those who may have it.
    let account =
        "---\napiVersion: v1\nkind: ServiceAccount\nmetadata: {name: team}\nimagePullSecrets: [{name: later}]\n";
    let by_digest = format!("{host}/team/tools@{digest}");
    let pods = [pod("member", &by_digest, "serviceAccountName: team"), pod("thief", &image, "")];
    apply(&local, &format!("{account}{}", pods.concat()));
    local.kubectl(&["wait", "--for=condition=Ready", "pod/member", "--timeout=180s"]);
    let id = local.kubectl(&["get", "pod", "member", "-o", "jsonpath={.status.containerStatuses[0].imageID}"]);
    assert!(id.ends_with(&digest), "{id}");
    waits(&local, "thief", "no basic auth credentials");
    assert!(!text(local.log("node-1").as_bytes()).contains("swordfish"), "no password in a log");
}

/// A CA certificate that Docker trusts for one registry until this is dropped.
struct TrustedCa(PathBuf);

impl TrustedCa {
    fn install(host: &str, certificate: &Path) -> Self {
        let dir = Path::new("/etc/docker/certs.d").join(host);
        std::fs::create_dir_all(&dir).expect("a directory");
        std::fs::copy(certificate, dir.join("ca.crt")).expect("copied");
        Self(dir)
    }
}

impl Drop for TrustedCa {
    fn drop(&mut self) {
        // A leftover directory only concerns a port that nothing uses any more.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_registry_with_its_own_ca_works_once_the_node_trusts_it() {
    let _tools = Tools::load();
    // Docker does not verify certificates on loopback, so the registry listens on a bridge that has no ports.
    let lan = Lan::new();
    let (address, keys) = (lan.address(1), tempfile::tempdir().expect("a directory"));
    let script = "set -e; cd \"$0\"; new='req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'; \
        openssl $new -subj /CN=ca -keyout ca.key -out ca.crt; \
        openssl $new -subj /CN=registry -CA ca.crt -CAkey ca.key -addext subjectAltName=IP:$1 -keyout tls.key -out tls.crt";
    let dir = keys.path().display().to_string();
    run("sh", &["-c", script, &dir, &address]);
    let registry = Registry::start_on(&address, &format!(", tls: {{certificate: {dir}/tls.crt, key: {dir}/tls.key}}"));
    let image = format!("{}/team/tools:1", registry.host);
    let trust = || TrustedCa::install(&registry.host, &keys.path().join("ca.crt"));
    {
        let _trusted = trust();
        registry.push(IMAGE, &image);
    }
    let local = Local::calm(1, 1);
    secret(&local, "puller", &registry.host, "swordfish");
    let private = |name: &str| pod(name, &image, "imagePullSecrets: [{name: puller}]");
    apply(&local, &private("before"));
    waits(&local, "before", &format!("/etc/docker/certs.d/{}/ca.crt", registry.host));

    let _trusted = trust();
    apply(&local, &private("after"));
    local.kubectl(&["wait", "--for=condition=Ready", "pod/after", "--timeout=180s"]);
}
