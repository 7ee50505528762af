//! The interfaces between the kubelet and a container runtime. Methods have the names of their CRI counterparts.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use jiff::Timestamp;

use super::metrics::ContainerMetrics;
use super::profile::ContainerRuntimeConventions;
use super::types::*;

/// Receives the ID of a new sandbox before any of its processes run. An error keeps the sandbox from starting.
pub type SandboxStartHook<'a> = Box<dyn FnOnce(String) -> BoxFuture<'a, Result<()>> + Send + 'a>;

/// The step at which [`RuntimeService::run_pod_sandbox`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunSandboxError {
    /// The runtime could not prepare the sandbox, or the start hook failed.
    #[error("{0}")]
    Prepare(Error),
    /// The sandbox could not be created.
    #[error("failed to create a sandbox for pod: {0}")]
    Create(Error),
    /// The sandbox could not be started, and was removed again.
    #[error("failed to start sandbox for pod: {0}")]
    Start(Error),
}

impl RunSandboxError {
    /// Returns the error of the step that failed.
    pub fn cause(&self) -> &Error {
        let (Self::Prepare(cause) | Self::Create(cause) | Self::Start(cause)) = self;
        cause
    }
}

/// Runs the sandboxes and containers of one node, like CRI's `RuntimeService`.
#[async_trait]
pub trait RuntimeService: Send + Sync + 'static {
    /// Returns the fixed properties of this kind of runtime.
    fn profile(&self) -> &'static ContainerRuntimeConventions;
    /// Returns the runtime's version and storage directories.
    async fn version(&self) -> Result<ContainerRuntimeInfo>;
    /// Checks that the container runtime responds.
    async fn status(&self) -> Result<()>;
    /// Makes a cheap call to each component that a container start needs, and changes nothing. Hangs if one of them
    /// does, and fails with `Rejected` if one seems broken.
    async fn check_components(&self) -> Result<()>;
    /// Creates, starts and removes a container that depends on no pod, registry or volume.
    async fn run_test_container(&self) -> Result<()>;
    /// Returns the runtime's cgroup driver, like CRI's `RuntimeConfig`, or `None` if it runs no processes. Fails with
    /// `Rejected` if it cannot put containers into cgroups that this process creates.
    async fn cgroup_driver(&self) -> Result<Option<CgroupDriver>> {
        Ok(None)
    }

    /// Creates and starts a pod's sandbox, and returns its ID. Fails with `NetworkMissing` if the bridge does not
    /// exist, and with `AddressInUse` if the bridge has given the address to something else.
    async fn run_pod_sandbox(
        &self,
        config: &PodSandboxConfig,
        before_start: Option<SandboxStartHook<'_>>,
    ) -> std::result::Result<String, RunSandboxError>;
    /// Stops a sandbox at once, which frees its address and host ports. Does nothing if it is stopped or gone.
    async fn stop_pod_sandbox(&self, id: &str) -> Result<()>;
    /// Removes a sandbox by force. Succeeds if it does not exist.
    async fn remove_pod_sandbox(&self, id: &str) -> Result<()>;

    /// Lists all sandboxes and containers of this node, or only those of one pod.
    ///
    /// In a listing of the whole node, a container that hangs may lack the details of its start and its exit.
    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<RuntimeContainer>>;
    /// Creates a container and returns its ID. Fails with `NameInUse` if the name is taken.
    async fn create_container(&self, spec: &ContainerConfig) -> Result<String>;
    /// Starts a container. Does nothing if it is already running.
    async fn start_container(&self, id: &str) -> Result<()>;
    /// Returns the identity with which a running container was started, if the runtime reveals it.
    async fn container_user(&self, _id: &str) -> Result<Option<ContainerUser>> {
        Ok(None)
    }
    /// Changes the CPU and memory settings of a running container.
    async fn update_container_resources(&self, id: &str, resources: CgroupResources) -> Result<()>;
    /// Sends a signal to a container. Does nothing if the container is stopped or gone.
    async fn signal_container(&self, id: &str, signal: &str) -> Result<()>;
    /// Removes a container by force, including its anonymous volumes. Succeeds if it does not exist.
    async fn remove_container(&self, id: &str) -> Result<()>;
    /// Returns what is left of a pod, even while the calls about its containers hang.
    async fn find_remains(&self, pod_uid: &str) -> Result<PodRemains>;
    /// Sends SIGKILL to all processes of these containers and sandboxes, without the runtime's help. Fails unless it
    /// can see and signal them all.
    async fn kill_processes(&self, ids: &[String]) -> Result<()>;
    /// Returns the resource usage of these running containers, by ID. Containers that have exited are omitted.
    async fn list_container_stats(&self, ids: &[String]) -> Result<BTreeMap<String, ContainerStats>>;
    /// Returns all statistics of these running containers, by ID. It omits those for which it knows no more than
    /// `list_container_stats`.
    async fn list_container_metrics(
        &self,
        _running: &[RuntimeContainer],
    ) -> Result<BTreeMap<String, ContainerMetrics>> {
        Ok(BTreeMap::new())
    }
    /// Returns the host paths of the files that a container can write, whether it is running or not.
    async fn container_storage(&self, id: &str) -> Result<ContainerStoragePaths>;
    /// Returns the size of a container's writable layer in bytes, or `None` if its contents prevent the measurement.
    /// The runtime reads every file for this, so use it only for a layer that `container_storage` cannot locate.
    async fn writable_layer_size(&self, id: &str) -> Result<Option<u64>>;
    /// Streams a container's log. `NotFound` or `Conflict`, returned directly or as the first item, means that the
    /// container is gone or being removed.
    async fn container_logs(&self, id: &str, query: &ContainerLogQuery) -> Result<BoxStream<'static, Result<Bytes>>>;
    /// Keeps the logs of this node's containers in files for log collectors, in the CRI format, until the future is
    /// dropped. It reports and retries its own failures. A runtime without output does nothing.
    async fn write_log_files(&self, _directories: &PodLogDirectories) {
        std::future::pending::<()>().await;
    }
    /// Streams events about this node's containers. The stream ends when the connection to the runtime breaks.
    async fn get_container_events(&self) -> Result<BoxStream<'static, ContainerRuntimeEvent>>;
    /// Returns the exit code and the time of a removed container's last exit, if the runtime still remembers them.
    async fn last_exit(&self, _id: &str) -> Result<Option<(i32, Timestamp)>> {
        Ok(None)
    }

    /// Runs a command in a running container and returns its result. The command is killed after `timeout`.
    async fn exec_sync(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecResult>;
    /// Prepares a command in a running container, and returns the exec session's ID.
    async fn exec(&self, id: &str, command: &[String], stdio: ExecStdioSelection) -> Result<String>;
    /// Starts a prepared exec session, once. The command keeps running after its streams are dropped, until
    /// `kill_exec`.
    async fn start_exec(&self, exec: &str, stdio: ExecStdioSelection) -> Result<AttachedStreams>;
    /// Waits until an exec session's command exits, and returns its exit code.
    async fn wait_exec(&self, exec: &str) -> Result<i32>;
    /// Kills an exec session's command and its child processes, if it is still running.
    async fn kill_exec(&self, id: &str, exec: &str) -> Result<()>;
    /// Attaches to the main process of a running container. The process keeps running after the streams are dropped.
    async fn attach(&self, id: &str, stdio: ExecStdioSelection) -> Result<AttachedStreams>;
    /// Sets the size of a terminal, in columns and rows.
    async fn resize_terminal(&self, terminal: TerminalResizeTarget<'_>, width: u16, height: u16) -> Result<()>;
    /// Returns whether a running sandbox is known to have this address, such as `::1`.
    async fn has_ipv6_address(&self, sandbox_id: &str, address: Ipv6Addr) -> Result<bool>;
    /// Connects to a port of a running pod, at `address` or, if that is `None`, on the pod's own loopback interface.
    async fn port_forward(
        &self,
        sandbox: &RuntimeContainer,
        address: Option<&str>,
        port: u16,
    ) -> Result<Box<dyn PodPortConnection>>;
}

impl dyn RuntimeService {
    /// Kills a listed container or sandbox.
    ///
    /// # Errors
    /// Fails if the call to the container runtime fails.
    pub async fn kill(&self, listed: &RuntimeContainer) -> Result<()> {
        match listed.is_sandbox() {
            true => self.stop_pod_sandbox(&listed.id).await,
            false => self.signal_container(&listed.id, "SIGKILL").await,
        }
    }

    /// Removes a listed container or sandbox.
    ///
    /// # Errors
    /// Fails if the call to the container runtime fails.
    pub async fn remove(&self, listed: &RuntimeContainer) -> Result<()> {
        match listed.is_sandbox() {
            true => self.remove_pod_sandbox(&listed.id).await,
            false => self.remove_container(&listed.id).await,
        }
    }
}

/// Manages the images of one node, like CRI's `ImageService`.
#[async_trait]
pub trait ImageService: Send + Sync + 'static {
    /// Inspects an image by name or ID. Returns `None` if the runtime does not have it.
    async fn image_status(&self, name: &str) -> Result<Option<RuntimeImage>>;
    /// Lists all images in the runtime, including unnamed ones. Their `user`, `volumes` and `layers` are not filled in.
    async fn list_images(&self) -> Result<Vec<RuntimeImage>>;
    /// Pulls an image from its registry, reporting the download's progress to `progress`.
    async fn pull_image(
        &self,
        name: &str,
        credentials: Option<RegistryCredentials>,
        progress: PullProgressCallback<'_>,
    ) -> Result<()>;
    /// Requests the image's manifest from its registry, even if the runtime has it, and returns its digest, such as
    /// `sha256:0a…`. Fails like [`Self::pull_image`].
    async fn resolve_image(&self, name: &str, credentials: Option<RegistryCredentials>) -> Result<String>;
    /// Loads a tar archive in the format of `docker save`, and returns its tagged images as `name:tag`. The runtime has
    /// `timeout` to read it and respond.
    async fn load_image(
        &self,
        tar: BoxStream<'static, std::io::Result<Bytes>>,
        timeout: Duration,
    ) -> Result<Vec<String>>;
    /// Gives the image `source` the further name `name`, which has no digest. Another image loses that name.
    async fn tag_image(&self, source: &str, name: &str) -> Result<()>;
    /// Replaces the CA certificates that this node has added for registries. `cas` has PEM by `host[:port]`.
    async fn set_registry_cas(&self, _cas: BTreeMap<String, String>) -> Result<()> {
        Ok(())
    }
    /// Removes a name from an image, or removes an unnamed image. An image that a container uses is kept. Succeeds if
    /// it does not exist.
    async fn remove_image(&self, name: &str) -> Result<()>;
    /// Writes a file or directory of an image to `spool` as a tar archive, and returns `spool`. Fails with `NotFound`
    /// if the image or the path does not exist.
    async fn export_image_path(&self, request: &ExportRequest, spool: File) -> Result<File>;
    /// Provides an image from the repository that is reserved for the runtime's sandboxes, and returns its ID. Returns
    /// `None` unless `name` is the runtime's own sandbox image.
    async fn sandbox_image(&self, _name: &str) -> Result<Option<String>> {
        Ok(None)
    }
}

/// Manages the network that the sandboxes of one node are attached to. Kubernetes leaves this to a CNI plugin.
#[async_trait]
pub trait PodNetwork: Send + Sync + 'static {
    /// Creates the pod bridge unless it exists as described. An existing bridge of this node that differs is replaced
    /// once nothing uses it.
    async fn ensure_bridge(&self, bridge: &PodBridgeConfig) -> Result<()>;
    /// Adds an IPv6 address and default route to a running sandbox. It can be repeated. After a failure, the sandbox
    /// has only IPv4.
    async fn add_secondary_address(&self, sandbox_id: &str, network: SecondaryNetwork) -> Result<()>;
    /// Frees an address that the bridge still considers used although no running container has it. Returns whether it
    /// freed one.
    async fn free_address(&self, bridge: &str, address: Ipv4Addr) -> Result<bool>;
    /// Removes all networks of this node from the container runtime. Fails with `Conflict`, whose message says what to
    /// do, if the runtime considers one in use.
    async fn remove_networks(&self) -> Result<()>;
}

/// Accesses the volumes that the runtime mounts itself, for the sandboxes that list them.
#[async_trait]
pub trait VolumeService: Send + Sync + 'static {
    /// Returns the host path of a runtime volume, which is valid while a sandbox keeps the volume mounted.
    async fn volume_path(&self, name: &str) -> Result<PathBuf>;
    /// Removes a runtime volume and its data. Succeeds if it does not exist, and fails if it is in use.
    async fn remove_volume(&self, name: &str) -> Result<()>;
}

/// The services of a node's container runtime. Each part of the kubelet takes only those that it needs.
#[derive(Clone)]
pub struct ContainerRuntimeServices {
    /// Runs sandboxes and containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Pulls, inspects and removes images.
    pub images: Arc<dyn ImageService>,
    /// Manages the pod bridge.
    pub network: Arc<dyn PodNetwork>,
    /// Locates and removes the runtime's own volumes.
    pub volumes: Arc<dyn VolumeService>,
}

impl ContainerRuntimeServices {
    /// Returns the services of a runtime that implements all of them.
    pub fn new<T: RuntimeService + ImageService + PodNetwork + VolumeService>(runtime: Arc<T>) -> Self {
        Self { runtime: runtime.clone(), images: runtime.clone(), network: runtime.clone(), volumes: runtime }
    }
}
