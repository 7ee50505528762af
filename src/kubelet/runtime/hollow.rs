//! An in-memory container runtime for tests and hollow nodes. It follows every rule that the kubelet relies on, but
//! runs no processes.
//!
//! Containers run until they are signalled or a test calls `exit_container`. The command `cat` echoes its input, `true`
//! succeeds at once and `false` fails. Every port echoes what it receives, and one port is reachable only on the pod's
//! loopback interface. An init container exits at once unless it runs `cat`. See also [`LINGER`] and [`IS_READY`].

use std::collections::BTreeMap;
use std::fs::File;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use super::{
    AttachedStreams, CgroupResources, ContainerConfig, ContainerLogQuery, ContainerRole, ContainerRuntimeConventions,
    ContainerRuntimeEvent, ContainerRuntimeInfo, ContainerStats, Error, ExecResult, ExecStdioSelection, ExportRequest,
    ImageService, PodBridgeConfig, PodNetwork, PodPortConnection, PodRemains, PodSandboxConfig, ProcessOutputChunk,
    PullProgressCallback, RegistryCredentials, Result, RunSandboxError, RuntimeContainer, RuntimeContainerState,
    RuntimeImage, RuntimeService, SandboxNetwork, SandboxStartHook, SecondaryNetwork, TerminalResizeTarget,
    VolumeService, label,
};

/// The hollow runtime's names and conventions.
pub static PROFILE: ContainerRuntimeConventions = ContainerRuntimeConventions {
    name: "hollow",
    product: "hollow",
    daemon: "hollow runtime",
    volume_driver: "hollow.hactl.io",
    fallback_resolver: "127.0.0.1",
    added_paths: &[],
};

/// Buffer size of the echo streams, in bytes.
const ECHO_BUFFER_BYTES: usize = 64 * 1024;
/// The port of a hollow pod that is reachable only on its loopback interface.
pub const PRIVATE_PORT: u16 = 1;
/// The program that ignores all signals but SIGKILL. Its test ends it; see [`HollowRuntime::stopping_since`].
pub const LINGER: &str = "linger";
/// The probe command that fails in a container until [`HollowRuntime::set_ready`] has been called for it.
pub const IS_READY: &str = "is-ready";

/// What containers use of their machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct HollowUsage {
    /// Number of processes, which end when a container stops.
    pub processes: u64,
    /// Size of the writable layer, which is freed when a container is removed.
    pub disk_bytes: u64,
}

struct HollowContainer {
    container: RuntimeContainer,
    /// A copy of the label, which each listing of a pod compares for all containers.
    pod_uid: String,
    /// The network of a sandbox that has its own.
    network: Option<SandboxNetwork>,
    secondary_address: Option<Ipv6Addr>,
    sandbox_id: Option<String>,
    command: Vec<String>,
    /// The time of the first signal that it has ignored.
    stopping_since: Option<Timestamp>,
    is_ready: bool,
}

impl HollowContainer {
    /// Returns the exit code if the container exits right after its start, or `None` if it keeps running.
    fn immediate_exit_code(&self) -> Option<i32> {
        let ends = match self.command.first().map(String::as_str) {
            Some("true" | "false") => true,
            _ => self.container.role() == ContainerRole::Init && !is_echo_command(&self.command),
        };
        ends.then(|| code(&self.command))
    }
}

/// Returns runc's error for a program that does not exist, if the command names one below `/missing/`.
fn missing_program(command: &[String]) -> Option<String> {
    let program = command.first().filter(|program| program.starts_with("/missing/"))?;
    Some(format!("exec: {program:?}: stat {program}: no such file or directory"))
}

/// Returns the reference `repository@digest` that the simulated registry has for an image.
fn digest_reference(name: &str) -> String {
    let repository = super::images::registry::repository(name);
    if let Some((_, digest)) = name.split_once('@') {
        return format!("{repository}@{digest}");
    }
    format!("{repository}@sha256:{}", hex::encode(ring::digest::digest(&ring::digest::SHA256, name.as_bytes())))
}

/// How the simulated registry fails to deliver an image.
#[cfg(test)]
#[derive(Clone, Copy)]
pub(crate) enum RegistryFault {
    /// The pull fails with this message.
    Error(&'static str),
    /// The registry rejects requests, but a pull succeeds from the runtime's cache.
    HiddenRejection,
    /// The registry never responds.
    Silent,
    /// The download of this many bytes takes this long.
    Slow(u64, Duration),
}

/// A pod about whose containers the runtime does not respond.
#[cfg(test)]
#[derive(Clone, Copy)]
pub(crate) struct StuckPod {
    /// UID of the pod.
    pub uid: &'static str,
    /// Whether its processes stay after SIGKILL.
    pub survives_kill: bool,
}

#[derive(Default)]
struct HollowRuntimeState {
    last_id: u64,
    containers: BTreeMap<String, HollowContainer>,
    images: BTreeMap<String, RuntimeImage>,
    bridges: BTreeMap<String, PodBridgeConfig>,
    /// Images that the simulated registry offers.
    registry: Vec<String>,
    #[cfg(test)]
    registry_faults: BTreeMap<String, RegistryFault>,
    /// The image of each pull so far.
    #[cfg(test)]
    pulls: Vec<String>,
    /// The number of listings of a single pod so far.
    #[cfg(test)]
    pod_listings: usize,
    /// Commands of the exec sessions that have not been waited for yet, by ID.
    execs: BTreeMap<String, Vec<String>>,
    /// What the containers of each program use, if it is not one process and 1 MiB.
    usages: BTreeMap<String, HollowUsage>,
    /// The error with which test containers fail.
    test_error: Option<Error>,
    /// The time that a test container takes.
    test_delay: Duration,
    /// The time that the start of a sandbox takes.
    sandbox_delay: Option<Duration>,
    /// Listing the containers of the pod with this uid panics, with the lock held.
    #[cfg(test)]
    panicking_pod: Option<String>,
    #[cfg(test)]
    stuck_pod: Option<StuckPod>,
}

impl HollowRuntimeState {
    fn usage(&self, entry: &HollowContainer) -> HollowUsage {
        let usage = entry.command.first().and_then(|program| self.usages.get(program));
        usage.copied().unwrap_or(HollowUsage { processes: 1, disk_bytes: 1 << 20 })
    }

    /// Finds an image by name, ID or digest.
    fn image(&self, name: &str) -> Option<RuntimeImage> {
        let matches = |image: &&RuntimeImage| image.id == name || image.digests.iter().any(|digest| digest == name);
        self.images.get(name).or_else(|| self.images.values().find(matches)).cloned()
    }

    /// Checks that the simulated registry has an image.
    fn require_published(&self, name: &str, credentials: Option<RegistryCredentials>) -> Result<()> {
        if !self.registry.iter().any(|known| known == name || known == "*" || digest_reference(known) == name) {
            // A registry chooses its error, and may repeat what it was sent.
            if let Some(credentials) = credentials {
                return Err(Error::Rejected(format!("unauthorized: wrong password {}", credentials.password)));
            }
            return Err(Error::NotFound(format!("pull access denied for {name}, repository does not exist")));
        }
        Ok(())
    }

    /// Returns the ID of an image that must exist.
    fn require_image(&self, name: &str) -> Result<String> {
        self.image(name).map(|image| image.id).ok_or_else(|| Error::NotFound(format!("No such image: {name}")))
    }

    /// Checks that the bridge of a sandbox exists.
    fn require_bridge(&self, network: Option<&SandboxNetwork>) -> Result<()> {
        match network.filter(|network| !self.bridges.contains_key(&network.bridge)) {
            Some(SandboxNetwork { bridge, .. }) => Err(Error::NetworkMissing(format!("network {bridge} not found"))),
            None => Ok(()),
        }
    }
}

/// A fake container runtime that keeps its containers in memory and runs no processes.
pub struct HollowRuntime {
    cluster_id: String,
    node_uid: String,
    state: Mutex<HollowRuntimeState>,
    events: broadcast::Sender<ContainerRuntimeEvent>,
    hangs: watch::Sender<bool>,
    created_at: tokio::time::Instant,
}

impl HollowRuntime {
    /// Creates an empty runtime whose containers are labelled with this cluster and node.
    pub fn new(cluster_id: &str, node_uid: &str) -> HollowRuntime {
        HollowRuntime {
            cluster_id: cluster_id.to_owned(),
            node_uid: node_uid.to_owned(),
            state: Mutex::new(HollowRuntimeState::default()),
            events: broadcast::channel(256).0,
            hangs: watch::channel(false).0,
            created_at: tokio::time::Instant::now(),
        }
    }

    /// Adds an image to the simulated registry. `*` makes every image available.
    pub fn publish(&self, image: &str) {
        self.lock().registry.push(image.to_owned());
    }

    /// Applies `fault` to the further pulls of `image`.
    #[cfg(test)]
    pub(crate) fn set_registry_fault(&self, image: &str, fault: RegistryFault) {
        self.lock().registry_faults.insert(image.to_owned(), fault);
    }

    /// Returns how often the containers of a single pod have been listed, which each sync of a pod does once.
    #[cfg(test)]
    pub(crate) fn pod_listings(&self) -> usize {
        self.lock().pod_listings
    }

    /// Returns how many pulls of `image` have begun.
    #[cfg(test)]
    pub(crate) fn pull_count(&self, image: &str) -> usize {
        self.lock().pulls.iter().filter(|name| *name == image).count()
    }

    #[cfg(test)]
    async fn apply_registry_fault(&self, image: &str, progress: PullProgressCallback<'_>) -> Result<()> {
        self.lock().pulls.push(image.to_owned());
        let fault = self.lock().registry_faults.get(image).copied();
        match fault {
            None | Some(RegistryFault::HiddenRejection) => {}
            Some(RegistryFault::Error(message)) => return Err(Error::Rejected(message.to_owned())),
            Some(RegistryFault::Silent) => std::future::pending::<()>().await,
            Some(RegistryFault::Slow(bytes, time)) => {
                progress(0, bytes);
                tokio::time::sleep(time).await;
            }
        }
        Ok(())
    }

    /// Sets what each container uses whose command begins with `program`.
    pub fn set_usage(&self, program: &str, usage: HollowUsage) {
        self.lock().usages.insert(program.to_owned(), usage);
    }

    /// Returns what all containers use together.
    pub fn total_usage(&self) -> HollowUsage {
        let state = self.lock();
        let mut total = HollowUsage::default();
        for entry in state.containers.values() {
            let usage = state.usage(entry);
            total.disk_bytes += usage.disk_bytes;
            if entry.container.state == RuntimeContainerState::Running {
                total.processes += usage.processes;
            }
        }
        total
    }

    /// Makes listings, container starts and health checks block while `hangs` is true, like a runtime whose disk hangs.
    pub fn hang(&self, hangs: bool) {
        self.hangs.send_replace(hangs);
    }

    /// Makes test containers fail with this error, until it is called with `None`.
    #[cfg(test)]
    pub fn fail_test_containers(&self, error: Option<Error>) {
        self.lock().test_error = error;
    }

    /// Makes each further test container take this long.
    #[cfg(test)]
    pub fn delay_test_containers(&self, delay: Duration) {
        self.lock().test_delay = delay;
    }

    /// Makes the start of each further sandbox take this long.
    #[cfg(test)]
    pub fn delay_sandboxes(&self, delay: Duration) {
        self.lock().sandbox_delay = Some(delay);
    }

    /// Makes the worker of this pod panic, until it is called with `None`.
    #[cfg(test)]
    pub fn panic_for(&self, pod_uid: Option<&str>) {
        self.lock().panicking_pod = pod_uid.map(str::to_owned);
    }

    /// Makes the listing of a pod and the removal of its containers time out, until it is called with `None`.
    #[cfg(test)]
    pub(crate) fn set_stuck(&self, pod: Option<StuckPod>) {
        self.lock().stuck_pod = pod;
    }

    /// Returns the stuck pod if `name` is its UID or the ID of one of its containers.
    #[cfg(test)]
    fn stuck_pod(&self, name: &str) -> Option<StuckPod> {
        let state = self.lock();
        let uid = state.containers.get(name).map_or(name, |entry| entry.pod_uid.as_str());
        state.stuck_pod.filter(|pod| pod.uid == uid)
    }

    #[cfg(test)]
    async fn time_out_if_stuck(&self, name: &str) -> Result<()> {
        if self.stuck_pod(name).is_none() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(120)).await;
        Err(Error::Unavailable("the call has timed out".to_owned()))
    }

    async fn wait_until_responsive(&self) {
        // The sender lives as long as `self`.
        let _ = self.hangs.subscribe().wait_for(|hangs| !hangs).await;
    }

    /// Makes a running container exit with this code.
    pub fn exit_container(&self, id: &str, code: i32) {
        let event = {
            let mut state = self.lock();
            let Some(entry) =
                state.containers.get_mut(id).filter(|entry| entry.container.state == RuntimeContainerState::Running)
            else {
                return;
            };
            entry.container.state = RuntimeContainerState::Exited;
            entry.container.exit_code = code;
            entry.container.finished = Some(Timestamp::now());
            event(&entry.container, "die")
        };
        // Sending fails only if there is no subscriber.
        let _ = self.events.send(event);
    }

    /// Returns when a container that runs [`LINGER`] was first asked to stop.
    pub fn stopping_since(&self, id: &str) -> Option<Timestamp> {
        self.lock().containers.get(id)?.stopping_since
    }

    /// Makes [`IS_READY`] succeed in a container.
    pub fn set_ready(&self, id: &str) {
        if let Some(entry) = self.lock().containers.get_mut(id) {
            entry.is_ready = true;
        }
    }

    /// Returns the running containers, even while the runtime hangs.
    pub fn all_running(&self) -> Vec<RuntimeContainer> {
        self.lock()
            .containers
            .values()
            .map(|entry| &entry.container)
            .filter(|one| one.state == RuntimeContainerState::Running)
            .cloned()
            .collect()
    }

    /// Subscribes to the starts, exits and removals of containers, even while the runtime hangs.
    pub fn subscribe(&self) -> broadcast::Receiver<ContainerRuntimeEvent> {
        self.events.subscribe()
    }

    /// Returns the number of exec sessions that have not been waited for or killed.
    pub fn execs(&self) -> usize {
        self.lock().execs.len()
    }

    /// Adds a container or sandbox that has not been started, and returns its ID.
    fn insert(&self, spec: &ContainerConfig, image_id: String, network: Option<SandboxNetwork>) -> Result<String> {
        let mut state = self.lock();
        if state.containers.values().any(|entry| entry.container.name == spec.name) {
            return Err(Error::NameInUse(format!("the name {} is taken", spec.name)));
        }
        state.require_bridge(network.as_ref())?;
        if let Some(id) = spec.sandbox_id.as_ref().filter(|id| !state.containers.contains_key(*id)) {
            return Err(Error::NotFound(format!("No such container: {id}")));
        }
        state.last_id += 1;
        let id = format!("hollow{:010}", state.last_id);
        let mut labels = spec.labels.clone();
        labels.insert(label::CLUSTER.to_owned(), self.cluster_id.clone());
        labels.insert(label::NODE.to_owned(), self.node_uid.clone());
        let container = RuntimeContainer {
            id: id.clone(),
            name: spec.name.clone(),
            labels,
            state: RuntimeContainerState::Created,
            exit_code: 0,
            oom_killed: false,
            error: String::new(),
            created: Timestamp::now(),
            started: None,
            finished: None,
            image: spec.image.clone(),
            image_id,
            stop_signal: spec.stop_signal.clone().unwrap_or_default(),
        };
        let command = [spec.entrypoint.clone(), spec.args.clone()].into_iter().flatten().flatten().collect();
        let pod_uid = container.label(label::POD_UID).to_owned();
        let sandbox_id = spec.sandbox_id.clone();
        let entry = HollowContainer {
            container,
            pod_uid,
            network,
            secondary_address: None,
            sandbox_id,
            command,
            stopping_since: None,
            is_ready: false,
        };
        state.containers.insert(id.clone(), entry);
        Ok(id)
    }

    /// Checks that a container exists and is running.
    fn running(&self, id: &str) -> Result<()> {
        match self.lock().containers.get(id) {
            Some(entry) if entry.container.state == RuntimeContainerState::Running => Ok(()),
            Some(_) => Err(Error::Conflict(format!("container {id} is not running"))),
            None => Err(Error::NotFound(format!("No such container: {id}"))),
        }
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HollowRuntimeState> {
        self.state.lock()
    }
}

fn event(container: &RuntimeContainer, action: &str) -> ContainerRuntimeEvent {
    ContainerRuntimeEvent { pod_uid: container.label(label::POD_UID).to_owned(), action: action.to_owned() }
}

/// Returns a command's exit code: 1 for `false`, otherwise 0.
fn code(command: &[String]) -> i32 {
    i32::from(command.first().is_some_and(|program| program == "false"))
}

/// Returns whether the command is `cat`, the only one that produces output.
fn is_echo_command(command: &[String]) -> bool {
    command.first().is_some_and(|program| program == "cat")
}

fn echo() -> AttachedStreams {
    let (near, far) = tokio::io::duplex(ECHO_BUFFER_BYTES);
    let output = tokio_util::io::ReaderStream::new(far)
        .map(|read| read.map(ProcessOutputChunk::Stdout).map_err(|error| Error::Rejected(error.to_string())));
    AttachedStreams { input: Box::pin(near), output: output.boxed() }
}

#[async_trait]
impl RuntimeService for HollowRuntime {
    fn profile(&self) -> &'static ContainerRuntimeConventions {
        &PROFILE
    }

    async fn version(&self) -> Result<ContainerRuntimeInfo> {
        self.wait_until_responsive().await;
        Ok(ContainerRuntimeInfo {
            name: PROFILE.name,
            version: "0".to_owned(),
            api_version: "0".to_owned(),
            os_image: "hollow".to_owned(),
            kernel: "hollow".to_owned(),
            root_dir: "/".to_owned(),
            ..ContainerRuntimeInfo::default()
        })
    }

    async fn status(&self) -> Result<()> {
        self.wait_until_responsive().await;
        Ok(())
    }

    async fn check_components(&self) -> Result<()> {
        self.status().await
    }

    async fn run_test_container(&self) -> Result<()> {
        self.wait_until_responsive().await;
        let delay = self.lock().test_delay;
        tokio::time::sleep(delay).await;
        self.lock().test_error.clone().map_or(Ok(()), Err)
    }

    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<RuntimeContainer>> {
        self.wait_until_responsive().await;
        #[cfg(test)]
        self.time_out_if_stuck(pod_uid.unwrap_or_default()).await?;
        #[cfg(test)]
        if pod_uid.is_some() {
            self.lock().pod_listings += 1;
        }
        let state = self.lock();
        #[cfg(test)]
        assert!(pod_uid.is_none() || pod_uid != state.panicking_pod.as_deref(), "an injected panic");
        let listed = state.containers.values().filter(|entry| pod_uid.is_none_or(|uid| entry.pod_uid == uid));
        Ok(listed.map(|entry| entry.container.clone()).collect())
    }

    async fn run_pod_sandbox(
        &self,
        config: &PodSandboxConfig,
        before_start: Option<SandboxStartHook<'_>>,
    ) -> std::result::Result<String, RunSandboxError> {
        self.wait_until_responsive().await;
        let delay = self.lock().sandbox_delay;
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        let spec = ContainerConfig { name: config.name.clone(), labels: config.labels.clone(), ..Default::default() };
        let id = self.insert(&spec, String::new(), config.network.clone()).map_err(RunSandboxError::Create)?;
        if let Some(hook) = before_start {
            hook(id.clone()).await.map_err(RunSandboxError::Prepare)?;
        }
        if let Err(error) = self.start_container(&id).await {
            self.remove_container(&id).await.map_err(RunSandboxError::Start)?;
            return Err(RunSandboxError::Start(error));
        }
        Ok(id)
    }

    async fn has_ipv6_address(&self, sandbox_id: &str, address: Ipv6Addr) -> Result<bool> {
        Ok(self.lock().containers.get(sandbox_id).is_some_and(|entry| entry.secondary_address == Some(address)))
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<()> {
        self.signal_container(id, "SIGKILL").await
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<()> {
        self.remove_container(id).await
    }

    async fn create_container(&self, spec: &ContainerConfig) -> Result<String> {
        self.wait_until_responsive().await;
        let image_id = self.lock().require_image(spec.image_id.as_ref().unwrap_or(&spec.image))?;
        self.insert(spec, image_id, None)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        self.wait_until_responsive().await;
        let (started, end) = {
            let mut state = self.lock();
            let (network, sandbox_id) = match state.containers.get(id) {
                None => return Err(Error::NotFound(format!("No such container: {id}"))),
                Some(entry) if entry.container.state == RuntimeContainerState::Running => return Ok(()),
                Some(entry) => (entry.network.clone(), entry.sandbox_id.clone()),
            };
            let running = |entry: &HollowContainer| entry.container.state == RuntimeContainerState::Running;
            state.require_bridge(network.as_ref())?;
            if network.is_some() && state.containers.values().any(|entry| running(entry) && entry.network == network) {
                return Err(Error::AddressInUse("Address already in use".to_owned()));
            }
            if let Some(sandbox) = &sandbox_id
                && !state.containers.get(sandbox).is_some_and(running)
            {
                return Err(Error::Conflict(format!("cannot join network of a non running container: {sandbox}")));
            }
            let Some(entry) = state.containers.get_mut(id) else {
                return Err(Error::NotFound(format!("No such container: {id}")));
            };
            if let Some(error) = missing_program(&entry.command) {
                entry.container.state = RuntimeContainerState::Exited;
                entry.container.error.clone_from(&error);
                return Err(Error::Rejected(error));
            }
            entry.container.state = RuntimeContainerState::Running;
            entry.container.started = Some(Timestamp::now());
            (event(&entry.container, "start"), entry.immediate_exit_code())
        };
        let _ = self.events.send(started);
        if let Some(code) = end {
            self.exit_container(id, code);
        }
        Ok(())
    }

    async fn update_container_resources(&self, id: &str, _resources: CgroupResources) -> Result<()> {
        self.running(id)
    }

    /// Reports a tenth of a core and 1 MiB of memory for every running container.
    async fn list_container_stats(&self, ids: &[String]) -> Result<BTreeMap<String, ContainerStats>> {
        self.wait_until_responsive().await;
        let cpu = self.created_at.elapsed() / 10;
        let state = self.lock();
        let stats = |id: &String| {
            let entry =
                state.containers.get(id).filter(|entry| entry.container.state == RuntimeContainerState::Running)?;
            Some((id.clone(), ContainerStats { cpu, memory_bytes: 1 << 20, processes: state.usage(entry).processes }))
        };
        Ok(ids.iter().filter_map(stats).collect())
    }

    async fn container_storage(&self, _id: &str) -> Result<super::ContainerStoragePaths> {
        Ok(super::ContainerStoragePaths::default())
    }

    async fn writable_layer_size(&self, id: &str) -> Result<Option<u64>> {
        let state = self.lock();
        let entry = state.containers.get(id).ok_or_else(|| Error::NotFound(format!("No such container: {id}")))?;
        Ok(Some(state.usage(entry).disk_bytes))
    }

    async fn signal_container(&self, id: &str, signal: &str) -> Result<()> {
        if signal != "SIGKILL"
            && let Some(entry) = self.lock().containers.get_mut(id)
            && entry.command == [LINGER]
        {
            entry.stopping_since.get_or_insert_with(Timestamp::now);
            return Ok(());
        }
        self.exit_container(id, if signal == "SIGKILL" { 137 } else { 0 });
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        #[cfg(test)]
        self.time_out_if_stuck(id).await?;
        let removed = self.lock().containers.remove(id);
        if let Some(entry) = removed {
            let _ = self.events.send(event(&entry.container, "destroy"));
        }
        Ok(())
    }

    async fn find_remains(&self, pod_uid: &str) -> Result<PodRemains> {
        let mut containers = self.list_containers(None).await?;
        containers.retain(|container| container.label(label::POD_UID) == pod_uid);
        let has_processes = containers.iter().any(RuntimeContainer::is_running);
        Ok(PodRemains { containers, has_processes, has_volumes: false })
    }

    async fn kill_processes(&self, ids: &[String]) -> Result<()> {
        for id in ids {
            #[cfg(test)]
            if self.stuck_pod(id).is_some_and(|pod| pod.survives_kill) {
                continue;
            }
            self.exit_container(id, 137);
        }
        Ok(())
    }

    async fn exec_sync(&self, id: &str, command: &[String], _timeout: Duration) -> Result<ExecResult> {
        self.running(id)?;
        if let Some(error) = missing_program(command) {
            return Err(Error::Rejected(error));
        }
        if command == [IS_READY] {
            let is_ready = self.lock().containers.get(id).is_some_and(|entry| entry.is_ready);
            return Ok(ExecResult { code: i64::from(!is_ready), output: String::new() });
        }
        Ok(ExecResult { code: i64::from(code(command)), output: String::new() })
    }

    async fn exec(&self, id: &str, command: &[String], _stdio: ExecStdioSelection) -> Result<String> {
        self.running(id)?;
        let mut state = self.lock();
        state.last_id += 1;
        let exec = format!("exec{:010}", state.last_id);
        state.execs.insert(exec.clone(), command.to_vec());
        Ok(exec)
    }

    async fn start_exec(&self, exec: &str, _stdio: ExecStdioSelection) -> Result<AttachedStreams> {
        let command = self.lock().execs.get(exec).cloned();
        let command = command.ok_or_else(|| Error::NotFound(format!("No such exec instance: {exec}")))?;
        let mut echo = echo();
        if !is_echo_command(&command) {
            echo.output = futures::stream::empty().boxed();
        }
        Ok(echo)
    }

    async fn wait_exec(&self, exec: &str) -> Result<i32> {
        let command = self.lock().execs.remove(exec);
        command.map(|command| code(&command)).ok_or_else(|| Error::NotFound(format!("No such exec instance: {exec}")))
    }

    async fn kill_exec(&self, _id: &str, exec: &str) -> Result<()> {
        self.lock().execs.remove(exec);
        Ok(())
    }

    async fn attach(&self, id: &str, _stdio: ExecStdioSelection) -> Result<AttachedStreams> {
        self.running(id)?;
        Ok(echo())
    }

    async fn resize_terminal(&self, _terminal: TerminalResizeTarget<'_>, _width: u16, _height: u16) -> Result<()> {
        Ok(())
    }

    async fn port_forward(
        &self,
        sandbox: &RuntimeContainer,
        address: Option<&str>,
        port: u16,
    ) -> Result<Box<dyn PodPortConnection>> {
        self.running(&sandbox.id)?;
        if port == PRIVATE_PORT && address.is_some() {
            return Err(Error::Rejected(format!("connecting to port {port}: nobody listens there")));
        }
        let (near, far) = tokio::io::duplex(ECHO_BUFFER_BYTES);
        let (mut from, mut to) = tokio::io::split(far);
        base::task::spawn("hollow-echo", async move { tokio::io::copy(&mut from, &mut to).await });
        Ok(Box::new(near))
    }

    async fn container_logs(&self, id: &str, _query: &ContainerLogQuery) -> Result<BoxStream<'static, Result<Bytes>>> {
        if self.lock().containers.contains_key(id) {
            Ok(futures::stream::empty().boxed())
        } else {
            Err(Error::NotFound(format!("No such container: {id}")))
        }
    }

    async fn get_container_events(&self) -> Result<BoxStream<'static, ContainerRuntimeEvent>> {
        self.wait_until_responsive().await;
        let events = tokio_stream::wrappers::BroadcastStream::new(self.events.subscribe());
        // End the stream of a lagging subscriber. It has lost events and must resync, as after a broken connection.
        Ok(events
            .take_while(|e| futures::future::ready(e.is_ok()))
            .filter_map(|e| futures::future::ready(e.ok()))
            .boxed())
    }
}

#[async_trait]
impl ImageService for HollowRuntime {
    async fn image_status(&self, name: &str) -> Result<Option<RuntimeImage>> {
        Ok(self.lock().image(name))
    }

    async fn list_images(&self) -> Result<Vec<RuntimeImage>> {
        Ok(self.lock().images.values().cloned().collect())
    }

    async fn pull_image(
        &self,
        name: &str,
        credentials: Option<RegistryCredentials>,
        progress: PullProgressCallback<'_>,
    ) -> Result<()> {
        #[cfg(test)]
        self.apply_registry_fault(name, &mut *progress).await?;
        let mut state = self.lock();
        state.require_published(name, credentials)?;
        let image = RuntimeImage {
            id: format!("sha256:{name}"),
            tags: vec![name.to_owned()],
            digests: vec![digest_reference(name)],
            size: 1,
            ..RuntimeImage::default()
        };
        progress(image.size, image.size);
        state.images.insert(name.to_owned(), image);
        Ok(())
    }

    async fn resolve_image(&self, name: &str, credentials: Option<RegistryCredentials>) -> Result<String> {
        let state = self.lock();
        #[cfg(test)]
        if matches!(state.registry_faults.get(name), Some(RegistryFault::HiddenRejection)) {
            return Err(Error::Rejected("unauthorized: authentication required".to_owned()));
        }
        state.require_published(name, credentials)?;
        Ok(digest_reference(name).split_once('@').map(|(_, digest)| digest.to_owned()).unwrap_or_default())
    }

    async fn tag_image(&self, source: &str, name: &str) -> Result<()> {
        let mut state = self.lock();
        let image = state.image(source).ok_or_else(|| Error::NotFound(format!("No such image: {source}")))?;
        state.images.insert(name.to_owned(), RuntimeImage { tags: vec![name.to_owned()], ..image });
        Ok(())
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let mut state = self.lock();
        let id = state.images.get(name).map(|image| image.id.clone());
        if !state.containers.values().any(|entry| Some(&entry.container.image_id) == id.as_ref()) {
            state.images.remove(name);
        }
        Ok(())
    }

    async fn load_image(
        &self,
        tar: BoxStream<'static, std::io::Result<Bytes>>,
        _timeout: Duration,
    ) -> Result<Vec<String>> {
        let bad = |e: std::io::Error| Error::Rejected(format!("reading the archive: {e}"));
        let tar: Vec<u8> = tar.try_collect::<Vec<Bytes>>().await.map_err(bad)?.concat();
        let mut archive = tar::Archive::new(tar.as_slice());
        for entry in archive.entries().map_err(bad)? {
            let entry = entry.map_err(bad)?;
            if entry.path().map_err(bad)?.as_os_str() != "manifest.json" {
                continue;
            }
            let manifest: serde_json::Value =
                serde_json::from_reader(entry).map_err(|e| Error::Rejected(e.to_string()))?;
            let name = manifest[0]["RepoTags"][0].as_str().unwrap_or_default().to_owned();
            let config = manifest[0]["Config"].as_str().unwrap_or_default();
            let image = RuntimeImage {
                id: format!("sha256:{}", config.trim_end_matches(".json")),
                tags: vec![name.clone()],
                digests: Vec::new(),
                size: tar.len() as u64,
                ..RuntimeImage::default()
            };
            self.lock().images.insert(name.clone(), image);
            return Ok(vec![name]);
        }
        Err(Error::Rejected("the archive has no manifest.json".to_owned()))
    }

    /// Writes an archive with an empty file, whatever path is requested. A directory has the image's ID in a file `id`.
    async fn export_image_path(&self, request: &ExportRequest, spool: File) -> Result<File> {
        let id = self.lock().require_image(&request.image)?;
        let name = request.path.rsplit('/').next().unwrap_or_default();
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(if name == "." { tar::EntryType::Directory } else { tar::EntryType::Regular });
        header.set_size(0);
        header.set_mode(0o755);
        let mut tar = tar::Builder::new(spool);
        tar.append_data(&mut header, name, std::io::empty()).map_err(Error::reading_image)?;

        if name == "." {
            header.set_entry_type(tar::EntryType::Regular);
            header.set_size(id.len() as u64);
            header.set_uid(0);
            header.set_gid(0);
            tar.append_data(&mut header, "id", id.as_bytes()).map_err(Error::reading_image)?;
        }
        tar.into_inner().map_err(Error::reading_image)
    }
}

#[async_trait]
impl PodNetwork for HollowRuntime {
    async fn ensure_bridge(&self, bridge: &PodBridgeConfig) -> Result<()> {
        self.lock().bridges.insert(bridge.name.clone(), bridge.clone());
        Ok(())
    }

    async fn add_secondary_address(&self, sandbox_id: &str, network: SecondaryNetwork) -> Result<()> {
        self.running(sandbox_id)?;
        if let Some(entry) = self.lock().containers.get_mut(sandbox_id) {
            entry.secondary_address = Some(network.address.addr());
        }
        Ok(())
    }

    async fn free_address(&self, _bridge: &str, _address: std::net::Ipv4Addr) -> Result<bool> {
        // Only running containers hold addresses here.
        Ok(false)
    }

    async fn remove_networks(&self) -> Result<()> {
        self.lock().bridges.clear();
        Ok(())
    }
}

#[async_trait]
impl VolumeService for HollowRuntime {
    async fn volume_path(&self, name: &str) -> Result<PathBuf> {
        Err(Error::NotFound(format!("get {name}: no such volume")))
    }

    async fn remove_volume(&self, _: &str) -> Result<()> {
        Ok(())
    }
}
