//! The requests, results and errors that the kubelet exchanges with a container runtime.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::Timestamp;
use problem::Problem;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::runtime::images::registry::repository;

pub mod label {
    //! Keys and special values of the labels that the kubelet sets on containers and networks.
    /// Label with the ID of the cluster that owns the container or network.
    pub const CLUSTER: &str = "hactl.io/cluster";
    /// Label with the UID of the Node that owns the container or network.
    pub const NODE: &str = "hactl.io/node-uid";
    /// Label with the UID of the container's pod.
    pub const POD_UID: &str = "hactl.io/pod-uid";
    /// Label with the name of the container's pod.
    pub const POD_NAME: &str = "hactl.io/pod-name";
    /// Label with the namespace of the container's pod.
    pub const POD_NAMESPACE: &str = "hactl.io/pod-namespace";
    /// Label with the container's name in the pod spec, or `SANDBOX` for a sandbox.
    pub const CONTAINER: &str = "hactl.io/container";
    /// Label with the image reference from the pod spec. The container itself is created from an image ID.
    pub const IMAGE: &str = "hactl.io/image";
    /// Label with the hash of the container's name and image, used to detect a changed spec.
    pub const SPEC_HASH: &str = "hactl.io/spec-hash";
    /// Label with the requests and limits that the container was created with, as JSON.
    pub const RESOURCES: &str = "hactl.io/resources";
    /// Label with the IDs of the container's devices by resource, as JSON. It is absent if there are none.
    pub const DEVICES: &str = "hactl.io/devices";
    /// Label with the number of times that this container was started before in its pod.
    pub const ATTEMPT: &str = "hactl.io/restart-count";
    /// Label with the container's position in the restart back-off: the number of consecutive short-lived predecessors.
    pub const BACK_OFF_STEP: &str = "hactl.io/back-off-step";
    /// Label with the pod's grace period in seconds, so that a pod whose object is gone is still stopped gracefully.
    pub const GRACE: &str = "hactl.io/grace";
    /// Label with the pod's IP address, which stays readable while the sandbox is stopped.
    pub const ADDRESS: &str = "hactl.io/pod-ip";
    /// Label with the container's `ContainerRole`. It is absent on main containers.
    pub const ROLE: &str = "hactl.io/role";
    /// Label with the ID of the sandbox that the container was created for.
    pub const SANDBOX_ID: &str = "hactl.io/sandbox-id";
    /// Label with the container's postStart hook as JSON.
    pub const POST_START: &str = "hactl.io/post-start";
    /// Label with the container's preStop hook as JSON, so that the hook can run after the pod's object is gone.
    pub const PRE_STOP: &str = "hactl.io/pre-stop";
    /// Value of the `CONTAINER` label on sandboxes. It is not a valid container name.
    pub const SANDBOX: &str = "-sandbox-";
    /// Value of the `CONTAINER` label on containers that never run and only serve to read an image's files.
    pub const FILES: &str = "-files-";
    /// Value of the `CONTAINER` and `POD_UID` labels on a container that only tests the runtime.
    pub const TEST: &str = "-test-";
}

/// The result of the last check of the container runtime. An error makes the node NotReady.
pub type Health = Result<()>;

/// An error from a call to the container runtime.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The container runtime is unreachable or timed out. The outcome is unknown, and the call should be retried.
    #[error("{0}")]
    Unavailable(String),
    /// The container, image, volume or network does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Another container has the requested name.
    #[error("{0}")]
    NameInUse(String),
    /// The pod bridge does not exist and must be created again.
    #[error("{0}")]
    NetworkMissing(String),
    /// The bridge has given the sandbox's address to something else.
    #[error("{0}")]
    AddressInUse(String),
    /// The state of the container or network does not allow the operation.
    #[error("{0}")]
    Conflict(String),
    /// The runtime rejected the request, or the operation failed.
    #[error("{0}")]
    Rejected(String),
}

impl Error {
    /// Returns the error for an image's files that cannot be stored or read on the node.
    pub(crate) fn reading_image(error: std::io::Error) -> Self {
        Self::Rejected(format!("reading the files of an image: {error}"))
    }
}

/// The result of a call to the container runtime.
pub type Result<T> = std::result::Result<T, Error>;

/// Exit code for a container whose program could not be started, as containerd reports it.
const START_ERROR_EXIT_CODE: i32 = 128;

/// The lifecycle state of a container in the container runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeContainerState {
    /// The container exists but has not been started.
    Created,
    /// The container is running, paused or restarting.
    Running,
    /// The container has exited or has failed to start.
    Exited,
}

/// The role of a container within its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerRole {
    /// A container from `spec.containers`.
    Main,
    /// An init container, which runs to completion before the next one starts.
    Init,
    /// An init container that keeps running next to the main containers. Holds its index among the init containers.
    Sidecar(usize),
    /// An ephemeral debug container, which runs only once.
    Ephemeral,
}

impl ContainerRole {
    /// Returns the value of the `ROLE` label, or `None` for a main container.
    pub fn label(self) -> Option<String> {
        match self {
            ContainerRole::Main => None,
            ContainerRole::Init => Some("init".to_owned()),
            ContainerRole::Sidecar(index) => Some(format!("sidecar/{index}")),
            ContainerRole::Ephemeral => Some("ephemeral".to_owned()),
        }
    }

    fn from_label(text: &str) -> ContainerRole {
        match text {
            "init" => ContainerRole::Init,
            "ephemeral" => ContainerRole::Ephemeral,
            text => text
                .strip_prefix("sidecar/")
                .and_then(|index| index.parse().ok())
                .map_or(ContainerRole::Main, ContainerRole::Sidecar),
        }
    }
}

/// A container or sandbox of this node, as the container runtime reports it.
#[derive(Debug, Clone, PartialEq)]
pub struct RuntimeContainer {
    /// The container's ID in the runtime.
    pub id: String,
    /// The container's name in the runtime, or empty if it exists only in the pod's history.
    pub name: String,
    /// The labels that the kubelet has set on the container.
    pub labels: BTreeMap<String, String>,
    /// Whether the container is created, running or exited.
    pub state: RuntimeContainerState,
    /// Exit code of the container's main process. Valid only after it has exited.
    pub exit_code: i32,
    /// Whether the kernel's OOM killer has killed the container.
    pub oom_killed: bool,
    /// The reason why the container could not be started, or empty.
    pub error: String,
    /// Time at which the container was created.
    pub created: Timestamp,
    /// Time at which the container was last started, if it was.
    pub started: Option<Timestamp>,
    /// Time at which the container exited, if it has.
    pub finished: Option<Timestamp>,
    /// The image reference from the pod spec.
    pub image: String,
    /// ID of the image that the container was created from.
    pub image_id: String,
    /// The container's stop signal, or empty for SIGTERM.
    pub stop_signal: String,
}

impl RuntimeContainer {
    /// Returns the value of a label, or an empty string if it is absent.
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
    /// Returns the numeric value of a label, or 0 if it is absent or invalid.
    pub fn numeric_label(&self, name: &str) -> u32 {
        self.label(name).parse().unwrap_or(0)
    }
    /// Returns whether the container is running, paused or restarting.
    pub fn is_running(&self) -> bool {
        self.state == RuntimeContainerState::Running
    }
    /// Returns whether this is a pod's sandbox.
    pub fn is_sandbox(&self) -> bool {
        self.label(label::CONTAINER) == label::SANDBOX
    }
    /// Returns whether this container only tests the runtime, and belongs to no pod.
    pub fn is_test(&self) -> bool {
        self.label(label::CONTAINER) == label::TEST
    }
    /// Returns the container's attempt number, which is its restart count.
    pub fn attempt(&self) -> u32 {
        self.numeric_label(label::ATTEMPT)
    }
    /// Returns the container's role within its pod.
    pub fn role(&self) -> ContainerRole {
        ContainerRole::from_label(self.label(label::ROLE))
    }
    /// Returns the container's exit code. It is never 0 for a container that failed to start.
    pub fn effective_exit_code(&self) -> i32 {
        if self.exit_code == 0 && !self.error.is_empty() { START_ERROR_EXIT_CODE } else { self.exit_code }
    }
}

/// What is left of a pod that should have stopped.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PodRemains {
    /// The pod's containers and sandboxes, possibly without the details of their starts and exits.
    pub containers: Vec<RuntimeContainer>,
    /// Whether the kubelet sees a process of these containers, whatever state the runtime reports for them.
    pub has_processes: bool,
    /// Whether a sandbox may keep runtime volumes mounted.
    pub has_volumes: bool,
}

impl PodRemains {
    /// Returns the IDs of the containers and sandboxes.
    pub fn ids(&self) -> Vec<String> {
        self.containers.iter().map(|container| container.id.clone()).collect()
    }
}

/// A bind mount of a host path into a container.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ContainerMount {
    /// Path of the file or directory on the node.
    pub source: String,
    /// Absolute path of the mount inside the container.
    pub target: String,
    /// Whether the container can only read the mount.
    pub read_only: bool,
    /// Mount propagation mode, `rshared` or `rslave`. `None` means private.
    pub propagation: Option<String>,
}

/// A device file of the node that a container may use.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ContainerDevice {
    /// Path of the device on the node.
    pub source: String,
    /// Absolute path of the device inside the container.
    pub target: String,
    /// The allowed access: any of `r` (read), `w` (write) and `m` (mknod).
    pub permissions: String,
}

/// A container port that is published on the node as a `hostPort`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerHostPort {
    /// Port number inside the pod.
    pub container: u16,
    /// Port number on the node.
    pub host: u16,
    /// The protocol in lower case, such as `tcp` or `udp`.
    pub protocol: String,
    /// Node address on which the port is published, or empty for all addresses.
    pub host_ip: String,
}

impl ContainerHostPort {
    /// Returns whether the port is open on all of the node's addresses, in both families.
    pub fn is_wildcard(&self) -> bool {
        matches!(self.host_ip.as_str(), "" | "0.0.0.0" | "::")
    }
}

/// The attachment of a sandbox's network namespace to the pod bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SandboxNetwork {
    /// The bridge's name in the container runtime.
    pub bridge: String,
    /// The pod's IP address.
    pub address: Ipv4Addr,
}

/// The IPv6 configuration that is added to a running sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SecondaryNetwork {
    /// The sandbox's IPv4 address, which identifies its interface.
    pub primary: Ipv4Addr,
    /// The sandbox's IPv6 address, with the prefix length of its link.
    pub address: ipnet::Ipv6Net,
    /// The node's IPv6 pod CIDR, whose other addresses the sandbox must not send from.
    pub subnet: ipnet::Ipv6Net,
    /// The next hop of the default route.
    pub gateway: Ipv6Addr,
}

/// The configuration of a pod's sandbox, which owns the namespaces that its containers share. The upstream counterpart
/// is CRI's `PodSandboxConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodSandboxConfig {
    /// The sandbox's name, which must be unique in the runtime.
    pub name: String,
    /// Labels for the sandbox. The runtime adds those of the cluster and the node.
    pub labels: BTreeMap<String, String>,
    /// The pod's hostname, or empty for the runtime's default.
    pub hostname: String,
    /// The pod's own network. `None` uses the node's network namespace.
    pub network: Option<SandboxNetwork>,
    /// Ports that are published on the node.
    pub ports: Vec<ContainerHostPort>,
    /// Whether the pod shares the node's PID namespace.
    pub host_pid: bool,
    /// Whether the pod shares the node's IPC namespace.
    pub host_ipc: bool,
    /// Sysctls to set in the pod's namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Runtime volumes that stay mounted on the node while the sandbox runs. Missing ones are created.
    pub volumes: Vec<RuntimeNamedVolume>,
    /// The CPU weight with which the sandbox starts, as in [`CgroupResources`].
    pub cpu_shares: Option<i64>,
    /// Absolute path of the pod's cgroup, in which the sandbox gets its own. `None` uses the runtime's default.
    pub cgroup_parent: Option<String>,
    /// The runtime handler from the pod's RuntimeClass, or empty for the default.
    pub runtime_handler: String,
}

/// A request to export a file or directory of an image on behalf of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExportRequest {
    /// Name or ID of the image.
    pub image: String,
    /// Absolute path in the image.
    pub path: String,
    /// Maximum size of the archive, in bytes. A sparse file is small in an image, and has its whole length here.
    pub max_bytes: u64,
    /// A unique name for a temporary container, if the runtime needs one.
    pub name: String,
    /// Labels for such a container, so that a leftover is removed with the pod.
    pub labels: BTreeMap<String, String>,
}

/// The PID namespace that a container uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PidNamespaceMode {
    /// A new PID namespace for this container alone.
    #[default]
    Private,
    /// The node's PID namespace.
    Host,
    /// The PID namespace of the container with this ID.
    Container(String),
}

/// The seccomp or AppArmor profile that confines a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SecurityProfile {
    /// The container runtime's default profile.
    #[default]
    RuntimeDefault,
    /// No profile is applied.
    Unconfined,
    /// A profile from the node: for seccomp its JSON contents, for AppArmor the name of a loaded profile.
    Localhost(String),
}

/// The way in which a runtime creates cgroups. The kubelet must create their parents in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CgroupDriver {
    /// As directories of the cgroup file system.
    Cgroupfs,
    /// As units of systemd.
    Systemd,
}

/// The cgroup CPU and memory settings of a container or pod. `None` keeps the runtime's default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupResources {
    /// Relative CPU weight, with 1024 shares per core.
    pub cpu_shares: Option<i64>,
    /// CPU limit, in microseconds per period of 100,000 microseconds.
    pub cpu_quota: Option<i64>,
    /// Memory limit, in bytes.
    pub memory: Option<i64>,
}

/// A named volume of one of the container runtime's volume drivers. It is never removed together with a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeNamedVolume {
    /// The volume's name in the container runtime.
    pub name: String,
    /// Name of the volume driver, or `None` for the default one.
    pub driver: Option<String>,
    /// Driver options that are used if the volume has to be created.
    pub options: BTreeMap<String, String>,
}

/// Callback for the progress of an image pull. It receives the bytes downloaded and the total bytes known so far.
/// It is not called before the registry has responded.
pub type PullProgressCallback<'a> = &'a mut (dyn FnMut(u64, u64) + Send);

/// The complete configuration from which the runtime creates a container, like CRI's `ContainerConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerConfig {
    /// The container's name, which must be unique in the runtime.
    pub name: String,
    /// The image reference from the pod spec.
    pub image: String,
    /// ID of the image to create the container from, even if `image` refers to another one by now. `None` resolves
    /// `image`.
    pub image_id: Option<String>,
    /// Labels for the container. The runtime adds those of the cluster and the node.
    pub labels: BTreeMap<String, String>,
    /// The container's command. `None` uses the image's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// Arguments for the command. `None` uses the image's defaults.
    pub args: Option<Vec<String>>,
    /// Environment variables, each as `NAME=value`.
    pub env: Vec<String>,
    /// Working directory of the process. `None` uses the image's.
    pub working_dir: Option<String>,
    /// The user to run as, in the form `user` or `user:group`. `None` uses the image's.
    pub user: Option<String>,
    /// Host paths that are bind-mounted into the container.
    pub mounts: Vec<ContainerMount>,
    /// Device files that the container may use.
    pub devices: Vec<ContainerDevice>,
    /// Devices by their names in the Container Device Interface (CDI), such as `example.com/gpu=0`.
    pub cdi_devices: Vec<String>,
    /// Whether a runtime without CDI must reject the container. Otherwise it ignores `cdi_devices`.
    pub requires_cdi: bool,
    /// ID of the sandbox whose network and IPC namespaces the container joins. `None` uses the node's network.
    pub sandbox_id: Option<String>,
    /// The PID namespace that the container creates or joins.
    pub processes: PidNamespaceMode,
    /// Whether the container shares the node's IPC namespace.
    pub host_ipc: bool,
    /// Whether the container shares the node's UTS namespace, and so its hostname.
    pub host_uts: bool,
    /// The container's CPU and memory settings.
    pub resources: CgroupResources,
    /// Absolute path of the pod's cgroup, in which the container gets its own. `None` uses the runtime's default.
    pub cgroup_parent: Option<String>,
    /// Adjustment of the container's OOM score. Higher values are killed first. A runtime that may not set a negative
    /// one uses 0.
    pub oom_score_adj: Option<i64>,
    /// Maximum number of processes and threads. `None` sets no limit.
    pub pids_limit: Option<i64>,
    /// Whether the container runs with all capabilities and access to the node's devices.
    pub privileged: bool,
    /// Whether the container's root file system is read-only.
    pub read_only_root: bool,
    /// Whether processes are prevented from gaining privileges, for example through setuid.
    pub no_new_privileges: bool,
    /// The seccomp profile that filters the container's system calls.
    pub seccomp: SecurityProfile,
    /// The AppArmor profile that confines the container.
    pub apparmor: SecurityProfile,
    /// SELinux options, each as `user:x`, `role:x`, `type:x` or `level:x`. A runtime without SELinux ignores them.
    pub selinux: Vec<String>,
    /// The runtime handler from the pod's RuntimeClass, or empty for the default.
    pub runtime_handler: String,
    /// Linux capabilities to add to the default set.
    pub cap_add: Vec<String>,
    /// Linux capabilities to remove from the default set.
    pub cap_drop: Vec<String>,
    /// Supplemental group IDs of the container's processes.
    pub groups: Vec<String>,
    /// Whether a terminal is allocated for the container.
    pub tty: bool,
    /// Whether the container's standard input stays open for attaching.
    pub stdin: bool,
    /// Whether standard input is closed after the first attached client disconnects.
    pub stdin_once: bool,
    /// The signal that stops the container. `None` uses the image's.
    pub stop_signal: Option<String>,
}

/// The bridge network that connects the pods of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodBridgeConfig {
    /// The network's name in the container runtime.
    pub name: String,
    /// Name of the kernel's interface, at most 15 bytes.
    pub interface: String,
    /// The node's pod CIDR.
    pub subnet: ipnet::Ipv4Net,
    /// The bridge's own address, which is the pods' default gateway.
    pub gateway: Ipv4Addr,
    /// MTU that is set when the bridge is created, in bytes. A bridge that is in use keeps its MTU.
    pub mtu: Option<u32>,
}

/// A container image that is present in the container runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeImage {
    /// The image's ID in the runtime, as `sha256:…`.
    pub id: String,
    /// The image's names, each with a tag.
    pub tags: Vec<String>,
    /// The image's `name@sha256:…` references, if it was pulled from a registry.
    pub digests: Vec<String>,
    /// Size of the image, in bytes.
    pub size: u64,
    /// The image's `USER` setting.
    pub user: String,
    /// The image's `VOLUME` paths, sorted.
    pub volumes: Vec<String>,
    /// The digests of the image's uncompressed layers. Unlike the ID, they do not depend on the runtime's image store.
    pub layers: Vec<String>,
    /// The processor architecture, such as `amd64`. It is empty if unknown, and in a list of images.
    pub architecture: String,
}

impl RuntimeImage {
    /// Returns the reference by digest in the repository of `name`, or else any. One image can have another digest in
    /// each repository.
    pub fn digest_for(&self, name: &str) -> Option<&String> {
        let own = repository(name);
        self.digests.iter().find(|digest| repository(digest) == own).or(self.digests.first())
    }
}

/// Version and storage information about the container runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerRuntimeInfo {
    /// Lower-case name of the container runtime.
    pub name: &'static str,
    /// Version of the container runtime.
    pub version: String,
    /// The API version that was negotiated with the runtime.
    pub api_version: String,
    /// Name of the operating system that the runtime reports.
    pub os_image: String,
    /// Kernel version that the runtime reports.
    pub kernel: String,
    /// The directory that holds the images and the containers' writable layers.
    pub root_dir: String,
    /// The directory that holds logs and runtime volumes, if it differs from `root_dir`.
    pub data_dir: Option<String>,
    /// Set if pods cannot work correctly with the runtime's configuration.
    pub unsupported: Option<Problem>,
    /// Set if a restart of the runtime stops its containers.
    pub restart_notice: Option<Problem>,
}

/// The CPU, memory and process usage of one container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ContainerStats {
    /// Cumulative CPU time since the container started.
    pub cpu: Duration,
    /// Working set in bytes: the memory in use that cannot be reclaimed under pressure.
    pub memory_bytes: u64,
    /// Number of processes and threads in the container.
    pub processes: u64,
}

/// The paths on the node that belong to one container and are removed with it. Some of them may not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerStoragePaths {
    /// The writable layer, if the runtime reveals it and the kubelet can see it.
    pub layer: Option<PathBuf>,
    /// The anonymous volumes at the image's `VOLUME` paths.
    pub volumes: Vec<PathBuf>,
    /// The container's log, and the files that the runtime mounts in `/etc`.
    pub files: Vec<PathBuf>,
    /// The container's processes, which may keep deleted files open.
    pub pids: Vec<i32>,
}

/// The identity with which a container's main process was started. The upstream counterpart is CRI's `ContainerUser`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerUser {
    /// The user ID.
    pub uid: u32,
    /// The ID of the primary group.
    pub gid: u32,
    /// The IDs of the supplemental groups.
    pub groups: Vec<u32>,
}

/// The result of a command that ran to completion in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecResult {
    /// Exit code of the command, or -1 if it is unknown.
    pub code: i64,
    /// The start of the command's combined output, at most `MAX_EXEC_OUTPUT_BYTES`.
    pub output: String,
}
/// Maximum number of bytes that are kept from the output of an exec probe or hook.
pub const MAX_EXEC_OUTPUT_BYTES: usize = 10 * 1024;

/// Selects the standard streams that are connected in an exec or attach session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExecStdioSelection {
    /// Whether the process's standard input is connected.
    pub stdin: bool,
    /// Whether the process's standard output is connected.
    pub stdout: bool,
    /// Whether the process's standard error is connected.
    pub stderr: bool,
    /// Whether the process runs with a terminal.
    pub tty: bool,
}

/// A chunk of output from a process in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessOutputChunk {
    /// Data from standard output. With a terminal, this carries all output.
    Stdout(Bytes),
    /// Data from standard error.
    Stderr(Bytes),
}

/// The connected input and output streams of a process in a container. Dropping them closes the connection.
pub struct AttachedStreams {
    /// The process's standard input. Shutting it down signals end of file.
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
    /// The process's standard output and standard error.
    pub output: BoxStream<'static, Result<ProcessOutputChunk>>,
}

/// Identifies the terminal to resize in an exec or attach session.
#[derive(Debug, Clone, Copy)]
pub enum TerminalResizeTarget<'a> {
    /// The terminal of the main process of the container with this ID.
    Container(&'a str),
    /// The terminal of the exec session with this ID.
    Exec(&'a str),
}

/// A bidirectional byte stream to a port of a pod.
pub trait PodPortConnection: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> PodPortConnection for T {}

/// A notification from the container runtime that a container has changed, so that its pod must be synced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerRuntimeEvent {
    /// UID of the pod that the container belongs to.
    pub pod_uid: String,
    /// The kind of change: `start`, `die`, `oom` or `destroy`.
    pub action: String,
}

/// The directories in which a node keeps container logs for log collectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodLogDirectories {
    /// The directory of the log files (the kubelet's `podLogsDir`).
    pub pods: PathBuf,
    /// The directory of the symbolic links to them, `/var/log/containers`.
    pub containers: PathBuf,
    /// A directory of this node alone, in which the runtime records its progress.
    pub checkpoints: PathBuf,
}

/// Options for reading a container's log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerLogQuery {
    /// Whether to keep streaming new output.
    pub follow: bool,
    /// Number of lines to return from the end of the log. `None` returns all.
    pub tail: Option<u64>,
    /// Return only lines from this time on, in seconds since the Unix epoch. 0 means from the beginning.
    pub since: i64,
    /// Whether each line is prefixed with its timestamp.
    pub timestamps: bool,
    /// Return only this output stream. `None` returns both.
    pub only: Option<OutputStream>,
}

/// One of the two output streams of a container's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputStream {
    /// The container's standard output.
    Stdout,
    /// The container's standard error.
    Stderr,
}

/// Credentials for pulling images from a container registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RegistryCredentials {
    /// User name for the registry.
    pub username: String,
    /// Password or access token for the registry.
    pub password: String,
    /// The registry's address, as written in the pull Secret.
    pub server: String,
    /// What identifies these credentials across a renewal: the UID of their Secret. Empty if nothing does.
    pub source: String,
}
