//! Test support: commands and clients for a cluster of local processes, which the lab starts and removes.

#![allow(dead_code)] // Each test binary uses only some of these items.

pub mod bench;
pub mod shared;
pub mod status;
pub mod tools;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lab::{Backend, Lab, Topology};
use nix::unistd::Pid;
use serde_json::Value;

/// The binary under test. `make test-long` selects the released one.
pub const HACTL: &str = match option_env!("TESTED_HACTL") {
    Some(path) => path,
    None => env!("CARGO_BIN_EXE_hactl"),
};
/// Timeout for any condition on a loaded machine. Conditions are polled, so a fast machine does not wait.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Environment in which kubectl collects garbage only above 256 MiB, which saves a fifth of its CPU time.
pub const KUBECTL_ENV: [(&str, &str); 2] = [("GOGC", "off"), ("GOMEMLIMIT", "256MiB")];

/// Runs a program, expects success and returns its trimmed standard output.
pub fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("run {program}: {error}; `make setup` installs it"));
    assert!(output.status.success(), "{program} {}: {}", arguments.join(" "), text(&output.stderr));
    text(&output.stdout).trim().to_owned()
}

/// Installs the packages of lock files, given by their paths below `tests`, into the folder `name` of the build cache,
/// unless it has them. Returns that folder, whose `bin` holds the programs.
pub fn install_packages(name: &str, locks: &[&str]) -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);

    let mut command = Command::new("sh");
    command.current_dir(tests).arg("support/install-packages").arg(&dir).args(locks);
    assert!(command.status().expect("run sh").success(), "cannot install {locks:?}");
    dir
}

pub struct LocalTestCluster {
    pub lab: Arc<Lab>,
    kubeconfig: PathBuf,
    /// Environment variables for every hactl process of the cluster.
    environment: Vec<(String, String)>,
}

impl LocalTestCluster {
    /// Starts a cluster with `hactl local up`, and returns when it is ready.
    pub fn up(masters: usize, nodes: usize) -> Self {
        Self::up_with(masters, nodes, &[])
    }

    pub fn up_with(masters: usize, nodes: usize, further: &[&str]) -> Self {
        Self::up_in(Self::fresh(), masters, nodes, further)
    }

    /// Creates an empty temporary directory for [`Self::up_in`].
    pub fn fresh() -> tempfile::TempDir {
        tempfile::Builder::new().prefix("hactl-test-").tempdir().expect("temporary directory")
    }

    /// Starts a cluster in a directory that the test has prepared.
    pub fn up_in(dir: tempfile::TempDir, masters: usize, nodes: usize, further: &[&str]) -> Self {
        Self::up_with_environment(dir, masters, nodes, further, Vec::new())
    }

    pub fn up_with_environment(
        dir: tempfile::TempDir,
        masters: usize,
        nodes: usize,
        further: &[&str],
        environment: Vec<(String, String)>,
    ) -> Self {
        Self::up_on(dir, Topology { environment, ..Topology::separate(masters, nodes) }, further)
    }

    /// Starts a cluster on machines that the test has described. `further` has the flags of `hactl local up`.
    pub fn up_on(dir: tempfile::TempDir, mut topology: Topology, further: &[&str]) -> Self {
        topology.settings.extend(["--timeout", "300"].iter().chain(further).map(ToString::to_string));

        let lab = Lab::in_dir(Backend::Processes, HACTL, &dir.keep()).expect("a lab");
        let local =
            Self { kubeconfig: lab.kubeconfig(), lab: Arc::new(lab), environment: topology.environment.clone() };
        local.lab.start(&topology).expect("the cluster starts");
        local
    }

    pub fn dir(&self) -> &Path {
        self.lab.dir()
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.kubeconfig.clone()
    }

    /// Creates a namespace and waits until it accepts pods. Returns a kubeconfig whose contexts all select it.
    pub fn create_namespace(&self, name: &str) -> PathBuf {
        self.kubectl(&["create", "namespace", name]);
        eventually("the namespace has its ServiceAccount and CA", || {
            let get = ["get", "serviceaccount/default", "configmap/kube-root-ca.crt", "--namespace", name];
            let output = self.try_kubectl(&kubectl_default(), &get);
            if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
        });

        let bytes = std::fs::read(&self.kubeconfig).expect("kubeconfig");
        let mut config: Value = serde_json::from_slice(&bytes).expect("JSON");
        for context in config["contexts"].as_array_mut().expect("contexts") {
            context["context"]["namespace"] = name.into();
        }
        let path = self.dir().join(format!("{name}.kubeconfig"));
        std::fs::write(&path, config.to_string()).expect("written");
        path
    }

    /// Runs hactl with this cluster's kubeconfig. Commands that manage its processes also get its directory.
    pub fn hactl(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(HACTL);
        command.args(arguments).env("KUBECONFIG", self.kubeconfig()).stdin(Stdio::null());
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        if matches!(arguments, ["local", ..]) {
            command.arg("--dir").arg(self.dir());
        }
        command.output().expect("run hactl")
    }

    /// Runs hactl, expects success and returns its standard output.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.hactl(arguments);
        assert!(output.status.success(), "hactl {}: {}", arguments.join(" "), text(&output.stderr));
        text(&output.stdout)
    }

    /// Runs hactl, expects failure and returns its standard error.
    pub fn fails(&self, arguments: &[&str]) -> String {
        let output = self.hactl(arguments);
        assert!(!output.status.success(), "hactl {} succeeded: {}", arguments.join(" "), text(&output.stdout));
        text(&output.stderr)
    }

    pub fn status(&self) -> Value {
        serde_json::from_str(&self.ok(&["local", "status", "-o", "json"])).expect("status is JSON")
    }

    /// Returns the problems that `hactl cluster status` reports, and expects the cluster to have a leader.
    pub fn cluster_status(&self) -> status::Status {
        status::Status::parse(&self.ok(&["cluster", "status", "-o", "json"])).expect("a status")
    }

    pub fn masters(&self) -> Vec<String> {
        let status = self.status();
        let names = status["masters"].as_array().expect("masters").iter();
        names.map(|master| master["name"].as_str().expect("a name").to_owned()).collect()
    }

    pub fn leader(&self) -> String {
        eventually("a leader is elected", || -> Result<String, &str> {
            let status = self.status();
            let masters = status["masters"].as_array().expect("masters");
            let leader = masters.iter().find(|master| master["leader"] == true).ok_or("there is no leader")?;
            Ok(leader["name"].as_str().expect("a name").to_owned())
        })
    }

    /// Returns the `host:port` of a master's API server.
    pub fn address(&self, master: &str) -> String {
        let status = self.status();
        let masters = status["masters"].as_array().expect("masters");
        let found = masters.iter().find(|one| one["name"] == master).expect("the master");
        found["api"].as_str().expect("an address").trim_start_matches("https://").to_owned()
    }

    /// Returns the process ID of a master, which must be running.
    pub fn pid(&self, master: &str) -> Pid {
        let status = self.status();
        let masters = status["masters"].as_array().expect("masters");
        let found = masters.iter().find(|one| one["name"] == master).expect("the master");
        Pid::from_raw(serde_json::from_value(found["pid"].clone()).expect("it runs"))
    }

    /// Returns the cluster's `local.json`, which lists each master's ports.
    pub fn plan(&self) -> Value {
        let text = std::fs::read(self.dir().join("local.json")).expect("local.json");
        serde_json::from_slice(&text).expect("JSON")
    }

    /// Returns the hactl arguments that restore a snapshot as one of this cluster's masters.
    pub fn restore_command(&self, file: &str, key: &str, master: &str) -> Vec<String> {
        let plan = self.plan();
        let masters = plan["masters"].as_array().expect("masters");
        let ports = masters.iter().find(|one| one["name"] == master).expect("the master");
        let data_dir = self.dir().join(master).display().to_string();
        let api = format!("127.0.0.1:{}", ports["api"]);
        let peer = format!("127.0.0.1:{}", ports["peer"]);
        let command = ["cluster", "snapshot", "restore", file, "--recovery-key-file", key, "--data-dir", &data_dir];
        let place = ["--node-name", master, "--advertise", "127.0.0.1", "--listen-api", &api, "--listen-peer", &peer];
        command.into_iter().chain(place).map(str::to_owned).collect()
    }

    pub fn log(&self, name: &str) -> String {
        std::fs::read(self.dir().join(name).join("hactl.log")).map(|bytes| text(&bytes)).unwrap_or_default()
    }

    /// Waits until a process has logged `expected`, and returns its log. A line can appear later than its effect.
    pub fn wait_for_log(&self, name: &str, expected: &str) -> String {
        eventually(&format!("{name} logs {expected:?}"), || {
            let log = self.log(name);
            if log.contains(expected) { Ok(log) } else { Err(log) }
        })
    }

    /// Returns a kube client for one context of the kubeconfig: `local` or a master's name.
    pub async fn client(&self, context: &str) -> kube::Client {
        let kubeconfig = kube::config::Kubeconfig::read_from(self.kubeconfig()).expect("kubeconfig");
        let options = kube::config::KubeConfigOptions {
            context: Some(context.to_owned()),
            ..kube::config::KubeConfigOptions::default()
        };
        let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &options).await.expect("context");
        config.default_retry = false;
        kube::Client::try_from(config).expect("client")
    }

    /// Waits until this master's `/readyz` succeeds.
    pub async fn serves(&self, master: &str) {
        let client = self.client(master).await;
        eventually_async(&format!("{master} serves"), async || {
            let request = http::Request::get("/readyz").body(Vec::new()).expect("request");
            client.request_text(request).await.map_err(|error| error.to_string())
        })
        .await;
    }

    pub fn kubectl(&self, arguments: &[&str]) -> String {
        let output = self.try_kubectl(&kubectl_default(), arguments);
        assert!(output.status.success(), "kubectl {}: {}", arguments.join(" "), text(&output.stderr));
        text(&output.stdout)
    }

    pub fn try_kubectl(&self, program: &Path, arguments: &[&str]) -> Output {
        Command::new(program)
            .args(arguments)
            .env("KUBECONFIG", self.kubeconfig())
            .env("HOME", self.dir())
            .envs(KUBECTL_ENV)
            .stdin(Stdio::null())
            .output()
            .expect("run kubectl; `make setup` installs it")
    }
}

impl Drop for LocalTestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for what in ["pods", "nodes", "events"] {
                let output = self.try_kubectl(&kubectl_default(), &["get", what, "-o", "wide", "--request-timeout=5s"]);
                eprintln!("--- {what}\n{}{}", text(&output.stdout), text(&output.stderr));
            }
        }
    }
}

/// Removes the nftables rules and the dataplane process of a node that the test joined itself. Both outlive the node's
/// process by design. Does nothing if `data_dir` does not exist.
pub fn leave_cluster(data_dir: &Path) {
    if !data_dir.exists() {
        return;
    }
    let mut command = Command::new(HACTL);
    command
        .args(["cluster", "leave", "--force", "--delete-last-copy", "--data-dir"])
        .arg(data_dir)
        .env_remove("KUBECONFIG");
    let output = command.stdin(Stdio::null()).output().expect("run hactl");
    if !output.status.success() {
        eprintln!("cleaning up failed: {}", text(&output.stderr));
    }
}

/// Reserves a loopback port until the socket is dropped. The kernel assigns it to no other socket, but a server that
/// sets `SO_REUSEADDR` can listen on it.
pub fn reserve_port() -> (u16, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind((std::net::Ipv4Addr::LOCALHOST, 0).into()).expect("a port");
    socket.set_reuseaddr(true).expect("SO_REUSEADDR");
    (socket.local_addr().expect("an address").port(), socket)
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the shortest pause before the next check of a wait. It grows, because checks take CPU time from
/// the cluster.
fn poll_interval(since: Instant) -> Duration {
    (since.elapsed() / 10).clamp(Duration::from_millis(50), Duration::from_millis(500))
}

/// Polls `check` until it succeeds, and returns its value. Panics with the last error after the timeout.
///
/// A slow check is repeated less often: the pause grows to half of the time waited so far, and at most to 3 s.
pub fn eventually<T, E: std::fmt::Display>(what: &str, check: impl FnMut() -> Result<T, E>) -> T {
    poll(what, Duration::from_secs(3), check)
}

/// Like [`eventually`], but pauses for at most 500 ms. Use it if the wait is timed, if the state is transient, or if
/// the check drives the test.
pub fn eventually_promptly<T, E: std::fmt::Display>(what: &str, check: impl FnMut() -> Result<T, E>) -> T {
    poll(what, Duration::ZERO, check)
}

fn poll<T, E: std::fmt::Display>(what: &str, max_backoff: Duration, mut check: impl FnMut() -> Result<T, E>) -> T {
    let since = Instant::now();
    loop {
        let check_start = Instant::now();
        match check() {
            Ok(value) => return value,
            Err(reason) if since.elapsed() > WAIT_TIMEOUT => panic!("not within {WAIT_TIMEOUT:?}: {what}: {reason}"),
            Err(_) => {
                let backoff = (check_start.elapsed() * 8).min(since.elapsed() / 2).min(max_backoff);
                std::thread::sleep(poll_interval(since).max(backoff));
            }
        }
    }
}

pub async fn eventually_async<T, E: std::fmt::Display>(what: &str, mut check: impl AsyncFnMut() -> Result<T, E>) -> T {
    let since = Instant::now();
    loop {
        match check().await {
            Ok(value) => return value,
            Err(reason) if since.elapsed() > WAIT_TIMEOUT => panic!("not within {WAIT_TIMEOUT:?}: {what}: {reason}"),
            Err(_) => tokio::time::sleep(poll_interval(since)).await,
        }
    }
}

/// Returns the kubectl to use when the version does not matter.
pub fn kubectl_default() -> PathBuf {
    PathBuf::from(std::env::var_os("HACTL_KUBECTL").unwrap_or_else(|| "kubectl".into()))
}

/// Returns the binaries of the supported kubectl versions, named `kubectl.1.29` and so on, from `HACTL_KUBECTL_DIR` or
/// else the directory of the kubectl in `PATH`. Falls back to the default kubectl.
pub fn kubectls() -> Vec<PathBuf> {
    let resolved = std::env::var_os("PATH")
        .and_then(|path| std::env::split_paths(&path).map(|dir| dir.join("kubectl")).find(|file| file.exists()))
        .and_then(|file| std::fs::canonicalize(file).ok());
    let dir = std::env::var_os("HACTL_KUBECTL_DIR")
        .map(PathBuf::from)
        .or_else(|| resolved.as_ref().and_then(|file| file.parent().map(Path::to_owned)));
    let named = ["1.29", "1.31", "1.33"].map(|version| format!("kubectl.{version}"));
    let found: Vec<PathBuf> =
        dir.iter().flat_map(|dir| named.iter().map(|name| dir.join(name))).filter(|file| file.exists()).collect();
    if found.is_empty() { vec![kubectl_default()] } else { found }
}
