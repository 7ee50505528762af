//! What the kubelet asks of a container engine: the only seam between it and Docker.
//!
//! Not here: decisions. A runtime lists, creates, starts, signals and removes what it is told, and nothing that does not carry its
//! own node's two labels. `contract` holds what every implementation must do.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::Timestamp;
use tokio::io::{AsyncRead, AsyncWrite};

mod cgroup;
#[cfg(test)]
pub(crate) mod contract;
pub mod docker;
pub mod hollow;
mod looks;
mod netns;
pub(crate) mod orphans;

pub mod label {
    //! Labels on everything the kubelet makes.
    pub const CLUSTER: &str = "hactl.io/cluster";
    pub const NODE: &str = "hactl.io/node-uid";
    pub const POD_UID: &str = "hactl.io/pod-uid";
    pub const POD_NAME: &str = "hactl.io/pod-name";
    pub const POD_NAMESPACE: &str = "hactl.io/pod-namespace";
    /// Name of the app container; `SANDBOX` for the sandbox.
    pub const CONTAINER: &str = "hactl.io/container";
    /// The image as the pod names it. The container itself is created from an image id.
    pub const IMAGE: &str = "hactl.io/image";
    pub const SPEC_HASH: &str = "hactl.io/spec-hash";
    /// The requests and limits that it was made with, as JSON.
    pub const RESOURCES: &str = "hactl.io/resources";
    /// How often this container was started before in this pod.
    pub const ATTEMPT: &str = "hactl.io/restart-count";
    /// Consecutive short-lived predecessors: where the restart back-off stands.
    pub const STEP: &str = "hactl.io/back-off-step";
    /// Grace of the pod in seconds, so that one whose object is gone is still stopped politely.
    pub const GRACE: &str = "hactl.io/grace";
    /// The pod's address, kept when the sandbox is not running.
    pub const ADDRESS: &str = "hactl.io/pod-ip";
    /// What the container is in its pod, see `Role`; absent on those of `spec.containers`.
    pub const ROLE: &str = "hactl.io/role";
    /// Id of the sandbox that the container was made for.
    pub const SANDBOX_ID: &str = "hactl.io/sandbox-id";
    /// The container's hooks as JSON, so that they run when the pod's object is gone.
    pub const POST_START: &str = "hactl.io/post-start";
    pub const PRE_STOP: &str = "hactl.io/pre-stop";
    /// Value of `CONTAINER` on sandboxes; no container of a pod can have this name.
    pub const SANDBOX: &str = "-sandbox-";
    /// And on those whose files are read and that never run.
    pub const FILES: &str = "-files-";
}

#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The engine does not answer: nothing is known, retry.
    #[error("{0}")]
    Down(String),
    #[error("{0}")]
    NotFound(String),
    /// A thing of that name exists.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Refused(String),
}

pub type Result<T> = std::result::Result<T, Error>;

/// What Docker says of a program that it cannot start.
const NOT_STARTED: i32 = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Created,
    Running,
    Exited,
}

/// What a container is in its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Main,
    /// Runs to its end before the next one begins.
    Init,
    /// An init container that runs on beside the main ones; its place among the init containers.
    Sidecar(usize),
    Ephemeral,
}

impl Role {
    /// The value of `label::ROLE`, where it has one.
    pub fn label(self) -> Option<String> {
        match self {
            Role::Main => None,
            Role::Init => Some("init".to_owned()),
            Role::Sidecar(place) => Some(format!("sidecar/{place}")),
            Role::Ephemeral => Some("ephemeral".to_owned()),
        }
    }

    fn of_label(text: &str) -> Role {
        match text {
            "init" => Role::Init,
            "ephemeral" => Role::Ephemeral,
            text => {
                text.strip_prefix("sidecar/").and_then(|place| place.parse().ok()).map_or(Role::Main, Role::Sidecar)
            }
        }
    }
}

/// One container of ours as the engine reports it.
#[derive(Debug, Clone, PartialEq)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub state: State,
    pub exit_code: i32,
    pub oom_killed: bool,
    /// Why it could not be started; empty otherwise.
    pub error: String,
    pub created: Timestamp,
    pub started: Option<Timestamp>,
    pub finished: Option<Timestamp>,
    pub image: String,
    pub image_id: String,
    pub stop_signal: String,
}

impl Container {
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
    pub fn number(&self, name: &str) -> u32 {
        self.label(name).parse().unwrap_or(0)
    }
    pub fn is_sandbox(&self) -> bool {
        self.label(label::CONTAINER) == label::SANDBOX
    }
    pub fn attempt(&self) -> u32 {
        self.number(label::ATTEMPT)
    }
    pub fn role(&self) -> Role {
        Role::of_label(self.label(label::ROLE))
    }
    /// How it ended; one that could not be started never ended well.
    pub fn code(&self) -> i32 {
        if self.exit_code == 0 && !self.error.is_empty() { NOT_STARTED } else { self.exit_code }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Mount {
    pub source: String,
    pub target: String,
    pub read_only: bool,
    pub propagation: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Port {
    pub container: u16,
    pub host: u16,
    /// Lower case: tcp, udp.
    pub protocol: String,
    pub host_ip: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub enum Network {
    /// On the node's bridge at this address.
    Bridge { name: String, address: Ipv4Addr },
    #[default]
    Host,
    /// Network and IPC namespace of another container.
    Of(String),
}

/// Which processes a container sees.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub enum Processes {
    /// Its own.
    #[default]
    Own,
    Host,
    /// Those of another container.
    Of(String),
}

/// Which profile confines a container: of seccomp or of AppArmor.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub enum Profile {
    /// The engine's own.
    #[default]
    Engine,
    Unconfined,
    /// Of seccomp the profile itself, as JSON; of AppArmor the name of one that is loaded.
    Own(String),
}

/// What the kernel gives a container; `None`: as the engine has it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Resources {
    /// 1024 to a core.
    pub cpu_shares: Option<i64>,
    /// Microseconds in every 100,000.
    pub cpu_quota: Option<i64>,
    /// Bytes.
    pub memory: Option<i64>,
}

/// A volume of one of the engine's drivers. It is its owner's: the kubelet never removes one.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Volume {
    pub name: String,
    pub driver: Option<String>,
    pub options: BTreeMap<String, String>,
}

/// Is told again and again how many bytes of a pull have come, of how many that are known so far.
pub type Progress<'a> = &'a mut (dyn FnMut(u64, u64) + Send);

/// Everything needed to create a container. Names and labels are complete.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct Spec {
    pub name: String,
    pub image: String,
    /// The image to create the container from, whatever `image` names by now. `None` resolves `image`.
    pub image_id: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub hostname: String,
    pub entrypoint: Option<Vec<String>>,
    pub args: Option<Vec<String>>,
    pub env: Vec<String>,
    pub working_dir: Option<String>,
    pub user: Option<String>,
    pub mounts: Vec<Mount>,
    /// Mounted while it runs, nowhere that matters to it; made where they are not there.
    pub volumes: Vec<Volume>,
    pub ports: Vec<Port>,
    pub network: Network,
    pub processes: Processes,
    pub host_ipc: bool,
    /// The container shares the node's UTS namespace, and so its hostname.
    pub host_uts: bool,
    pub resources: Resources,
    pub oom_score_adj: Option<i64>,
    /// The most processes and threads; `None` sets no limit.
    pub pids_limit: Option<i64>,
    pub privileged: bool,
    pub read_only_root: bool,
    pub no_new_privileges: bool,
    pub seccomp: Profile,
    pub apparmor: Profile,
    /// `user:x`, `role:x`, `type:x`, `level:x`; an engine without SELinux ignores them.
    pub selinux: Vec<String>,
    /// Of the namespaces that it makes itself.
    pub sysctls: BTreeMap<String, String>,
    /// Which of the engine's runtimes runs it; empty: its default.
    pub runtime: String,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub groups: Vec<String>,
    pub tty: bool,
    pub stdin: bool,
    pub stdin_once: bool,
    /// Instead of the image's.
    pub stop_signal: Option<String>,
}

/// The node's bridge network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    pub name: String,
    /// Name of the kernel's interface, at most 15 bytes.
    pub interface: String,
    pub subnet: ipnet::Ipv4Net,
    pub gateway: Ipv4Addr,
    /// Of a bridge that is made; one that is there keeps its own.
    pub mtu: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Image {
    pub id: String,
    /// Names with tags that it has.
    pub tags: Vec<String>,
    /// `name@sha256:…` when it came from a registry.
    pub digest: Option<String>,
    pub size: u64,
    /// `USER` of the image.
    pub user: String,
    /// The image's `VOLUME` paths, sorted.
    pub volumes: Vec<String>,
    /// The digests of its uncompressed layers. Unlike the id, they do not depend on the engine's image store.
    pub layers: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Info {
    pub version: String,
    pub api_version: String,
    pub os_image: String,
    pub kernel: String,
    /// The directory that holds the images and the containers' writable layers.
    pub root_dir: String,
    /// The directory that holds the logs and the engine's volumes, if it is another one.
    pub data_dir: Option<String>,
    /// Why pods do not work correctly with this engine's configuration, and the cure.
    pub unsupported: Option<String>,
}

/// What a container has used of the machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Processor time since it started.
    pub cpu: Duration,
    /// Memory now that cannot be taken back under pressure.
    pub memory_bytes: u64,
    /// Threads count too.
    pub processes: u64,
}

/// The paths on the node that belong to one container and are removed with it. Some of them may not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerStorage {
    /// The writable layer, if the engine reveals it and the kubelet can see it.
    pub layer: Option<PathBuf>,
    /// The anonymous volumes at the image's `VOLUME` paths.
    pub volumes: Vec<PathBuf>,
    /// The log, and the files that the engine mounts in `/etc`.
    pub files: Vec<PathBuf>,
    /// The container's processes, which may keep deleted files open.
    pub pids: Vec<i32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exec {
    pub code: i64,
    /// The beginning of what it wrote, at most `EXEC_OUTPUT_MAX` bytes.
    pub output: String,
}
pub const EXEC_OUTPUT_MAX: usize = 10 * 1024;

/// Which of a program's streams are open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stdio {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// A part of what a program writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Written {
    /// Of a terminal, everything.
    Stdout(Bytes),
    Stderr(Bytes),
}

/// A program's open streams. `input` ends with its shutdown; dropping all closes them.
pub struct Attached {
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
    pub output: BoxStream<'static, Result<Written>>,
}

/// Whose terminal.
#[derive(Debug, Clone, Copy)]
pub enum Terminal<'a> {
    Container(&'a str),
    Exec(&'a str),
}

/// A connection.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Pipe for T {}

/// Something happened to a container of this pod: look again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub pod_uid: String,
    pub action: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogQuery {
    pub follow: bool,
    pub tail: Option<u64>,
    /// Seconds since 1970; 0: from the beginning.
    pub since: i64,
    pub timestamps: bool,
    /// Only what was written there; `None`: all.
    pub only: Option<Output>,
}

/// Of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    Stdout,
    Stderr,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    pub username: String,
    pub password: String,
    pub server: String,
}

#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    async fn info(&self) -> Result<Info>;
    /// Whether the engine answers at all.
    async fn ping(&self) -> Result<()>;
    /// All containers of this node, or only those of one pod.
    async fn list(&self, pod_uid: Option<&str>) -> Result<Vec<Container>>;
    /// Refuses a name that is taken with `Conflict`.
    async fn create(&self, spec: &Spec) -> Result<String>;
    /// Starting a running container does nothing.
    async fn start(&self, id: &str) -> Result<()>;
    /// Gives a running container other resources.
    async fn update(&self, id: &str, resources: Resources) -> Result<()>;
    /// Where on this machine a volume is while a container holds it mounted.
    async fn volume_path(&self, name: &str) -> Result<PathBuf>;
    /// With its data. Removing what is gone does nothing; one that is in use is refused.
    async fn remove_volume(&self, name: &str) -> Result<()>;
    /// Signalling a container that is gone or stopped does nothing.
    async fn signal(&self, id: &str, signal: &str) -> Result<()>;
    /// Removes with force, volumes included. Removing what is gone does nothing.
    async fn remove(&self, id: &str) -> Result<()>;
    /// What lies at a path in a container, running or not, as a tar.
    async fn files(&self, id: &str, path: &str) -> Result<BoxStream<'static, Result<Bytes>>>;
    /// What these running containers use, by id. One that has ended meanwhile is absent.
    async fn usage(&self, ids: &[String]) -> Result<BTreeMap<String, Usage>>;
    /// Returns where the files are that a container can write, whether it runs or not.
    async fn storage(&self, id: &str) -> Result<ContainerStorage>;
    /// Returns the bytes of a container's writable layer, or `None` if its contents prevent the measurement. The engine
    /// reads every file for it, so it is only for a layer that [`Runtime::storage`] cannot locate.
    async fn layer_size(&self, id: &str) -> Result<Option<u64>>;
    async fn image(&self, name: &str) -> Result<Option<Image>>;
    /// All images that the engine has, with names and without; not their users.
    async fn images(&self) -> Result<Vec<Image>>;
    async fn pull(&self, name: &str, credentials: Option<Credentials>, progress: Progress<'_>) -> Result<()>;
    async fn load(&self, tar: Bytes) -> Result<()>;
    /// Takes a name from an image, or an image without names away; one that a container uses stays. Removing what is gone does
    /// nothing.
    async fn remove_image(&self, name: &str) -> Result<()>;
    async fn exec(&self, id: &str, command: &[String], timeout: Duration) -> Result<Exec>;
    /// Prepares a command in a running container; its id.
    async fn create_exec(&self, id: &str, command: &[String], stdio: Stdio) -> Result<String>;
    /// Starts it once. It runs on when its streams are dropped, until `end_exec`.
    async fn start_exec(&self, exec: &str, stdio: Stdio) -> Result<Attached>;
    /// Waits for its end; its exit code.
    async fn wait_exec(&self, exec: &str) -> Result<i32>;
    /// Kills it, and what it started, if it still runs.
    async fn end_exec(&self, id: &str, exec: &str) -> Result<()>;
    /// The streams of a running container's own program, which runs on when they are dropped.
    async fn attach(&self, id: &str, stdio: Stdio) -> Result<Attached>;
    async fn resize(&self, terminal: Terminal<'_>, width: u16, height: u16) -> Result<()>;
    /// A connection to a port of a running pod: at this address, or (none) as one of its own containers makes it to itself.
    async fn connect(&self, sandbox: &Container, address: Option<&str>, port: u16) -> Result<Box<dyn Pipe>>;
    /// `NotFound` or `Conflict`, here or as the stream's first item: the container is gone or being removed.
    async fn logs(&self, id: &str, query: &LogQuery) -> Result<BoxStream<'static, Result<Bytes>>>;
    /// Ends when the connection to the engine breaks.
    async fn events(&self) -> Result<BoxStream<'static, Event>>;
    /// Returns the exit code and the time of a removed container's last exit, if the engine still remembers them.
    async fn last_exit(&self, _id: &str) -> Result<Option<(i32, Timestamp)>> {
        Ok(None)
    }
    /// Makes the bridge if it is not there as described, open to the other bridges of the cluster on this engine; one of ours
    /// that differs is replaced when nothing uses it.
    async fn ensure_bridge(&self, bridge: &Bridge) -> Result<()>;
    /// Takes an address back that the bridge still counts as used although no running container has it; says whether there was
    /// one. That of a running container stays its own.
    async fn free_address(&self, bridge: &str, address: Ipv4Addr) -> Result<bool>;
    /// Removes all networks of this node, and with the cluster's last one on this engine its firewall rules.
    async fn remove_networks(&self) -> Result<()>;
}
