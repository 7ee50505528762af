//! Docker Engine over its socket: the only place that knows bollard.
//!
//! Every listing filters by both own labels and every mutation acts on an id that came from such a listing or creation.
//! Log output goes through Docker's `local` driver with a bounded size.

mod bodies;
mod chains;
mod engine;
mod exits;
mod images;
mod logs;
mod preflight;
mod pulls;
mod storage;
mod terminal_log;

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bollard::container::LogOutput;
use bollard::exec::{CreateExecOptions, ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum, Ipam, IpamConfig, NetworkCreateRequest,
    NetworkDisconnectRequest,
};
use bollard::query_parameters as query;
use bollard::{API_DEFAULT_VERSION, Docker as Client};
use bytes::Bytes;
use futures::stream::{BoxStream, Stream, StreamExt};
use jiff::Timestamp;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;

use crate::{blocking, network};

use super::looks::Looks;
use super::netns;
use super::orphans::{is_of, kill_tree};
use super::{
    Attached, Bridge, Container, Credentials, EXEC_OUTPUT_MAX, Error, Event, Exec, Image, Info, LogQuery, Network,
    Pipe, Progress, Resources, Result, Runtime, Spec, State, Stdio, Terminal, Usage, Written, cgroup, label,
};

pub use preflight::EngineReport;

pub const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";

/// The prefix of all labels that the kubelet sets.
const LABEL_PREFIX: &str = "hactl.io/";
/// Bound of one ordinary call; pulls, logs and events are streams and bound by their silence.
const CALL_SECONDS_MAX: u64 = 120;
/// Events of this long ago are told again to a new listener.
const EVENTS_OVERLAP_SECONDS: i64 = 2;
/// What is read of a program's output at a time.
const OUTPUT_BUFFER_BYTES: usize = 32 * 1024;
/// How often it is looked whether a command has ended whose streams have.
const EXEC_LOOK_MIN: Duration = Duration::from_millis(10);
const EXEC_LOOK_MAX: Duration = Duration::from_millis(500);
/// How long a command may take to start that is to be ended.
const EXEC_START_LIMIT: Duration = Duration::from_secs(30);

pub struct Docker {
    host: String,
    cluster_id: String,
    node_uid: String,
    client: OnceCell<Client>,
    looks: Arc<Looks>,
    downloads: pulls::Downloads,
}

impl Docker {
    /// Connects at the first call, so that an engine that is down now may come up later.
    pub fn new(host: &str, cluster_id: &str, node_uid: &str) -> Docker {
        let host = if host.is_empty() { DEFAULT_HOST } else { host };
        Docker {
            host: host.to_owned(),
            cluster_id: cluster_id.to_owned(),
            node_uid: node_uid.to_owned(),
            client: OnceCell::new(),
            looks: Arc::default(),
            downloads: pulls::Downloads::default(),
        }
    }

    async fn client(&self) -> Result<&Client> {
        self.client
            .get_or_try_init(|| async {
                if !self.host.starts_with("unix://") && !self.host.starts_with('/') {
                    return Err(Error::Refused(format!(
                        "the Docker host {:?} is not a local socket: give one like {DEFAULT_HOST}",
                        self.host
                    )));
                }
                let client = Client::connect_with_unix(&self.host, CALL_SECONDS_MAX, API_DEFAULT_VERSION)
                    .map_err(|e| self.down(&e))?;
                client.negotiate_version().await.map_err(|e| self.error(e))
            })
            .await
    }

    /// Returns the client for a call whose URL contains `name`: a container, an exec, a volume or an image.
    async fn client_for(&self, name: &str) -> Result<&Client> {
        check_url_path(name)?;
        self.client().await
    }

    fn down(&self, cause: &dyn std::fmt::Display) -> Error {
        down(&self.host, cause)
    }

    fn error(&self, error: bollard::errors::Error) -> Error {
        told(&self.host, error)
    }

    fn own_filter(&self, more: Option<(&str, &str)>) -> HashMap<String, Vec<String>> {
        let mut labels =
            vec![format!("{}={}", label::CLUSTER, self.cluster_id), format!("{}={}", label::NODE, self.node_uid)];
        if let Some((name, value)) = more {
            labels.push(format!("{name}={value}"));
        }
        HashMap::from([("label".to_owned(), labels)])
    }

    /// What the engine says that a container uses; `None` when it does not run.
    async fn stats(&self, id: &str) -> Result<Option<Usage>> {
        let options = query::StatsOptionsBuilder::default().stream(false).one_shot(true).build();
        let client = self.client_for(id).await?;
        let answer = match client.stats(id, Some(options)).next().await {
            None => return Ok(None),
            Some(Err(bollard::errors::Error::DockerResponseServerError { status_code: 404 | 409, .. })) => {
                return Ok(None);
            }
            Some(answer) => answer.map_err(|e| self.error(e))?,
        };
        let cpu = answer.cpu_stats.and_then(|cpu| cpu.cpu_usage).and_then(|usage| usage.total_usage);
        let memory = answer.memory_stats.unwrap_or_default();
        let kept = memory.stats.unwrap_or_default();
        // The names in both versions of control groups.
        let idle = ["total_inactive_file", "inactive_file"].iter().find_map(|name| kept.get(*name)).copied();
        Ok(cpu.zip(memory.usage).map(|(cpu, memory)| Usage {
            cpu: Duration::from_nanos(cpu),
            memory_bytes: memory.saturating_sub(idle.unwrap_or(0)),
            processes: answer.pids_stats.and_then(|pids| pids.current).unwrap_or(0),
        }))
    }

    /// Returns the limit of open files for the containers of a sandbox, or `None` if it cannot be determined.
    async fn open_files_limit(&self, client: &Client, sandbox: &str) -> Result<Option<i64>> {
        let inspect = client.inspect_container(sandbox, None).await.map_err(|e| self.error(e))?;
        let pid = inspect.state.and_then(|state| state.pid).and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
        let id = inspect.id.unwrap_or_default();
        let limit = blocking::call(move || engine::open_files_limit(pid, &id)).await.ok().flatten();
        if limit.is_none() && pid > 0 {
            tracing::warn!(
                sandbox,
                "cannot see the sandbox's process; the container gets Docker's limit of open files"
            );
        }
        Ok(limit)
    }

    fn own_labels(&self) -> HashMap<String, String> {
        HashMap::from([
            (label::CLUSTER.to_owned(), self.cluster_id.clone()),
            (label::NODE.to_owned(), self.node_uid.clone()),
        ])
    }
}

/// Sets `memory.oom.group` on cgroup v2. A failure is only logged, because the container is already running.
async fn enable_oom_group(id: &str) {
    if !cgroup::is_unified() {
        return;
    }
    let container = id.to_owned();
    let result = blocking::call(move || cgroup::enable_oom_group(&container)).await;
    if let Err(error) = result.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
        tracing::warn!(id, %error, "failed to set memory.oom.group; an OOM kill will end only one process of the container");
    }
}

/// Rejects a name that could select another path of Docker's API. bollard puts names into URLs without escaping them.
fn check_url_path(name: &str) -> Result<()> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-:@[]=,+".contains(&byte);
    if name.split('/').all(|segment| !matches!(segment, "" | "." | "..") && segment.bytes().all(is_plain)) {
        return Ok(());
    }
    Err(Error::Refused(format!("{name:?} is not a valid name for Docker")))
}

fn down(host: &str, cause: &dyn std::fmt::Display) -> Error {
    Error::Down(format!(
        "no Docker Engine answers at {host} ({cause}): install Docker (apt-get install docker.io) or start it (systemctl start docker), or name its socket with --docker-host"
    ))
}

fn told(host: &str, error: bollard::errors::Error) -> Error {
    use bollard::errors::Error as E;
    match error {
        E::DockerResponseServerError { status_code, message } => match status_code {
            404 => Error::NotFound(message),
            409 => Error::Conflict(message),
            _ => Error::Refused(message),
        },
        E::DockerStreamError { error } => Error::Refused(error),
        E::RequestTimeoutError => Error::Down(format!("Docker Engine did not answer within {CALL_SECONDS_MAX} s")),
        E::JsonDataError { .. } | E::JsonSerdeError { .. } => Error::Refused(error.to_string()),
        other => down(host, &other),
    }
}

/// A program's output as the engine sends it.
fn written(
    host: String,
    output: impl Stream<Item = std::result::Result<LogOutput, bollard::errors::Error>> + Send + 'static,
) -> BoxStream<'static, Result<Written>> {
    let written = output.map(move |part| match part {
        Ok(LogOutput::StdErr { message }) => Ok(Written::Stderr(message)),
        Ok(LogOutput::StdOut { message } | LogOutput::Console { message } | LogOutput::StdIn { message }) => {
            Ok(Written::Stdout(message))
        }
        Err(error) => Err(told(&host, error)),
    });
    written.boxed()
}

fn timestamp(text: Option<&str>) -> Option<Timestamp> {
    let at: Timestamp = text?.parse().ok()?;
    // Docker writes the year 1 for "never".
    (at.as_second() > 0).then_some(at)
}

fn observed(inspect: ContainerInspectResponse) -> Container {
    let state = inspect.state.unwrap_or_default();
    let config = inspect.config.unwrap_or_default();
    let error = crate::containment::truncated(&state.error.unwrap_or_default()).to_owned();
    let labels = config.labels.unwrap_or_default().into_iter();
    let labels: BTreeMap<_, _> = labels.filter(|(name, _)| name.starts_with(LABEL_PREFIX)).collect();
    // Earlier versions created containers from the image's name, and set no such label.
    let image = labels.get(label::IMAGE).filter(|name| !name.is_empty()).cloned().or(config.image).unwrap_or_default();
    let status = match state.status {
        Some(
            ContainerStateStatusEnum::RUNNING | ContainerStateStatusEnum::PAUSED | ContainerStateStatusEnum::RESTARTING,
        ) => State::Running,
        // A start that failed leaves "created" and an error: it will never run.
        Some(ContainerStateStatusEnum::CREATED) if error.is_empty() => State::Created,
        _ => State::Exited,
    };
    Container {
        id: inspect.id.unwrap_or_default(),
        name: inspect.name.unwrap_or_default().trim_start_matches('/').to_owned(),
        labels,
        state: status,
        exit_code: i32::try_from(state.exit_code.unwrap_or_default()).unwrap_or(255),
        oom_killed: state.oom_killed.unwrap_or_default(),
        error,
        created: timestamp(inspect.created.as_deref()).unwrap_or(Timestamp::UNIX_EPOCH),
        started: timestamp(state.started_at.as_deref()),
        finished: timestamp(state.finished_at.as_deref()),
        image,
        image_id: inspect.image.unwrap_or_default(),
        stop_signal: config.stop_signal.filter(|signal| images::is_signal(signal)).unwrap_or_default(),
    }
}

impl Docker {
    async fn make_bridge(&self, client: &Client, bridge: &Bridge) -> Result<()> {
        let options = [
            ("bridge.name", Some(bridge.interface.clone())),
            ("driver.mtu", bridge.mtu.map(|mtu| mtu.to_string())),
            // From 28 on, the engine drops what is routed to a container from outside of its bridge.
            (
                "bridge.gateway_mode_ipv4",
                (client.client_version().minor_version >= 48).then(|| "nat-unprotected".into()),
            ),
        ];
        let options: HashMap<String, String> = options
            .into_iter()
            .filter_map(|(name, value)| Some((format!("com.docker.network.{name}"), value?)))
            .collect();
        match client.inspect_network(&bridge.name, None).await.map_err(|e| self.error(e)) {
            Ok(present) => {
                let labels = present.labels.clone().unwrap_or_default();
                if self.own_labels().iter().any(|(name, value)| labels.get(name) != Some(value)) {
                    return Err(Error::Conflict(format!(
                        "the Docker network {} exists and belongs to something else: remove it (docker network rm {})",
                        bridge.name, bridge.name
                    )));
                }
                let config = present.ipam.and_then(|ipam| ipam.config).and_then(|all| all.into_iter().next());
                let has_subnet = config.and_then(|config| config.subnet).as_deref() == Some(&bridge.subnet.to_string());
                let present_options = present.options.unwrap_or_default();
                let has_options = options.iter().all(|(name, value)| present_options.get(name) == Some(value));
                // Options cannot be changed, and are not worth a restart of pods. They are updated when none runs, as after a reboot.
                let is_in_use = present.containers.is_some_and(|attached| !attached.is_empty());
                let is_replaceable = || !is_in_use && network::check_overlap(&self.cluster_id, bridge.subnet).is_ok();
                if has_subnet && (has_options || !is_replaceable()) {
                    return Ok(());
                }
                match client.remove_network(&bridge.name).await.map_err(|e| self.error(e)) {
                    Err(error) if has_subnet => {
                        tracing::info!(%error, "keeping the pod network with its old options");
                        return Ok(());
                    }
                    removed => removed?,
                }
            }
            Err(Error::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        network::check_overlap(&self.cluster_id, bridge.subnet).map_err(Error::Refused)?;
        let config = IpamConfig {
            subnet: Some(bridge.subnet.to_string()),
            gateway: Some(bridge.gateway.to_string()),
            ..Default::default()
        };
        let request = NetworkCreateRequest {
            name: bridge.name.clone(),
            driver: Some("bridge".to_owned()),
            ipam: Some(Ipam { config: Some(vec![config]), ..Default::default() }),
            options: Some(options),
            labels: Some(self.own_labels()),
            ..Default::default()
        };
        match client.create_network(request).await.map_err(|e| self.error(e)) {
            Ok(_) => Ok(()),
            Err(Error::Refused(message)) if message.contains("overlap") => Err(Error::Refused(format!(
                "the pod network {} overlaps with another network of this Docker Engine ({message}): remove that network, or create the cluster with another --cluster-cidr",
                bridge.subnet
            ))),
            Err(error) => {
                chains::restore(&error).await;
                Err(error)
            }
        }
    }
}

async fn dial(address: &str, port: u16) -> Result<Box<dyn Pipe>> {
    let connected = tokio::time::timeout(netns::CONNECT_LIMIT, TcpStream::connect((address, port))).await;
    let connected = connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    Ok(Box::new(connected.map_err(|error| refused(port, &error))?))
}

fn refused(port: u16, error: &std::io::Error) -> Error {
    Error::Refused(format!("connecting to port {port}: {error}"))
}

#[async_trait]
impl Runtime for Docker {
    async fn info(&self) -> Result<Info> {
        let client = self.client().await?;
        let info = client.info().await.map_err(|e| self.error(e))?;
        let unsupported = engine::unsupported(&info);
        let (root_dir, info) = blocking::call(move || (engine::storage_dir(&info), info))
            .await
            .map_err(|error| Error::Refused(format!("failed to find the engine's storage: {error}")))?;
        Ok(Info {
            version: info.server_version.unwrap_or_default(),
            api_version: client.client_version().to_string(),
            os_image: info.operating_system.unwrap_or_default(),
            kernel: info.kernel_version.unwrap_or_default(),
            data_dir: info.docker_root_dir.filter(|dir| *dir != root_dir),
            root_dir,
            unsupported,
        })
    }

    async fn ping(&self) -> Result<()> {
        self.client().await?.ping().await.map(drop).map_err(|e| self.error(e))
    }

    async fn list(&self, pod_uid: Option<&str>) -> Result<Vec<Container>> {
        let client = self.client().await?;
        let options = query::ListContainersOptions {
            all: true,
            filters: Some(self.own_filter(pod_uid.map(|uid| (label::POD_UID, uid)))),
            ..Default::default()
        };
        let summaries = client.list_containers(Some(options)).await.map_err(|e| self.error(e))?;
        let mut containers = Vec::with_capacity(summaries.len());
        if pod_uid.is_none() {
            let ids: Vec<String> = summaries.iter().filter_map(|summary| summary.id.clone()).collect();
            self.looks.retain(&ids);
        }
        for summary in summaries {
            let Some(id) = summary.id else { continue };
            let state = summary.state.map(|state| state.to_string()).unwrap_or_default();
            if let Some(seen) = self.looks.recall(&id, &state) {
                containers.push(seen);
                continue;
            }
            let begun = self.looks.begin();
            match client.inspect_container(&id, None).await {
                Ok(inspect) => {
                    let container = observed(inspect);
                    self.looks.remember(begun, &state, &container);
                    containers.push(container);
                }
                Err(bollard::errors::Error::DockerResponseServerError { status_code: 404, .. }) => {}
                Err(error) => return Err(self.error(error)),
            }
        }
        Ok(containers)
    }

    async fn create(&self, spec: &Spec) -> Result<String> {
        let client = self.client().await?;
        let mut spec = spec.clone();
        spec.labels.insert(label::CLUSTER.to_owned(), self.cluster_id.clone());
        spec.labels.insert(label::NODE.to_owned(), self.node_uid.clone());
        let image = self.inspect_image(spec.image_id.as_ref().unwrap_or(&spec.image)).await?;
        images::pin(&mut spec, image)?;
        let open_files = match &spec.network {
            Network::Of(sandbox) => self.open_files_limit(client, sandbox).await?,
            _ => None,
        };
        let body = bodies::create(&spec, bodies::NodeProperties { open_files, cgroup_v2: cgroup::is_unified() });
        let options = query::CreateContainerOptions { name: Some(spec.name.clone()), ..Default::default() };
        let made = client.create_container(Some(options), body).await.map_err(|e| self.error(e))?;
        Ok(made.id)
    }

    async fn start(&self, id: &str) -> Result<()> {
        let client = self.client_for(id).await?;
        let started = client.start_container(id, None).await.map_err(|e| self.error(e));
        // No event tells of a start that failed.
        self.looks.forget(id);
        if let Err(error) = &started {
            chains::restore(error).await;
        }
        started?;
        enable_oom_group(id).await;
        Ok(())
    }

    async fn update(&self, id: &str, resources: Resources) -> Result<()> {
        let client = self.client_for(id).await?;
        client.update_container(id, bodies::update(resources)).await.map_err(|e| self.error(e))?;
        enable_oom_group(id).await;
        Ok(())
    }

    async fn volume_path(&self, name: &str) -> Result<PathBuf> {
        let volume = self.client_for(name).await?.inspect_volume(name).await.map_err(|e| self.error(e))?;
        let path = Some(PathBuf::from(volume.mountpoint)).filter(|path| path.is_absolute());
        path.ok_or_else(|| Error::Refused(format!("the driver {} does not say where volume {name} is", volume.driver)))
    }

    async fn remove_volume(&self, name: &str) -> Result<()> {
        let client = self.client_for(name).await?;
        match client.remove_volume(name, None::<query::RemoveVolumeOptions>).await.map_err(|e| self.error(e)) {
            Err(Error::NotFound(_)) => Ok(()),
            other => other,
        }
    }

    async fn signal(&self, id: &str, signal: &str) -> Result<()> {
        let client = self.client_for(id).await?;
        let options = query::KillContainerOptions { signal: signal.to_owned() };
        match client.kill_container(id, Some(options)).await.map_err(|e| self.error(e)) {
            // Gone, or not running.
            Err(Error::NotFound(_) | Error::Conflict(_)) => Ok(()),
            other => other,
        }
    }

    async fn remove(&self, id: &str) -> Result<()> {
        let client = self.client_for(id).await?;
        storage::prepare_removal(client, id).await.map_err(|e| self.error(e))?;
        let options = query::RemoveContainerOptions { v: true, force: true, ..Default::default() };
        match client.remove_container(id, Some(options)).await.map_err(|e| self.error(e)) {
            // Gone, or being removed by another call: the next look shows.
            Err(Error::NotFound(_) | Error::Conflict(_)) => Ok(()),
            other => other,
        }
    }

    async fn files(&self, id: &str, path: &str) -> Result<BoxStream<'static, Result<Bytes>>> {
        let client = self.client_for(id).await?.clone();
        let options = query::DownloadFromContainerOptions { path: path.to_owned() };
        let host = self.host.clone();
        let stream = client.download_from_container(id, Some(options));
        let mut stream = stream.map(move |part| part.map_err(|error| told(&host, error))).boxed().peekable();
        // What is not there is said at once.
        let refused = match std::pin::Pin::new(&mut stream).peek().await {
            Some(Err(error)) => Some(error.clone()),
            _ => None,
        };
        refused.map_or_else(|| Ok(stream.boxed()), Err)
    }

    async fn usage(&self, ids: &[String]) -> Result<BTreeMap<String, Usage>> {
        let wanted = ids.to_vec();
        let read = blocking::call(move || {
            for id in wanted.iter().filter(|_| cgroup::is_unified()) {
                if let Err(error) = cgroup::restore_oom_group(id) {
                    tracing::debug!(id, %error, "failed to restore memory.oom.group");
                }
            }
            wanted.into_iter().filter_map(|id| cgroup::usage(&id).map(|used| (id, used))).collect::<BTreeMap<_, _>>()
        });
        let mut found = read.await.unwrap_or_default();
        // Where this process does not see the containers' groups, as inside a container, the engine reads them.
        for id in ids.iter().filter(|id| !found.contains_key(*id)).cloned().collect::<Vec<_>>() {
            if let Some(used) = self.stats(&id).await? {
                found.insert(id, used);
            }
        }
        Ok(found)
    }

    async fn storage(&self, id: &str) -> Result<super::ContainerStorage> {
        storage::locate(self.client_for(id).await?, id).await.map_err(|e| self.error(e))
    }

    async fn layer_size(&self, id: &str) -> Result<Option<u64>> {
        storage::layer_size(self.client_for(id).await?, id).await.map_err(|e| self.error(e))
    }

    async fn image(&self, name: &str) -> Result<Option<Image>> {
        match self.inspect_image(name).await {
            Err(Error::NotFound(_)) => Ok(None),
            inspected => inspected.map(|image| Some(images::summary(image))),
        }
    }

    async fn images(&self) -> Result<Vec<Image>> {
        let client = self.client().await?;
        let options = query::ListImagesOptions { all: true, ..Default::default() };
        let all = client.list_images(Some(options)).await.map_err(|e| self.error(e))?;
        let named = |names: Vec<String>| names.into_iter().filter(|name| !name.starts_with("<none>"));
        let images = all.into_iter().map(|image| Image {
            id: image.id,
            tags: named(image.repo_tags).collect(),
            digest: named(image.repo_digests).next(),
            size: u64::try_from(image.size).unwrap_or(0),
            ..Image::default()
        });
        Ok(images.collect())
    }

    async fn pull(&self, name: &str, credentials: Option<Credentials>, progress: Progress<'_>) -> Result<()> {
        self.download(name, credentials, progress).await?;
        self.remove_if_oversized(name).await
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let client = self.client_for(name).await?;
        match client.remove_image(name, None::<query::RemoveImageOptions>, None).await.map_err(|e| self.error(e)) {
            // Gone, or a container uses it.
            Ok(_) | Err(Error::NotFound(_) | Error::Conflict(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn load(&self, tar: Bytes) -> Result<()> {
        let client = self.client().await?;
        let options = query::ImportImageOptions { quiet: true, ..Default::default() };
        let mut progress = Box::pin(client.import_image(options, bollard::body_full(tar), None));
        while let Some(step) = progress.next().await {
            step.map_err(|e| self.error(e))?;
        }
        Ok(())
    }

    async fn exec(&self, id: &str, command: &[String], timeout: Duration) -> Result<Exec> {
        let client = self.client_for(id).await?;
        let options = CreateExecOptions {
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            cmd: Some(command.to_vec()),
            ..Default::default()
        };
        let made = client.create_exec(id, options).await.map_err(|e| self.error(e))?;
        let run = async {
            let mut text = Vec::new();
            match client.start_exec(&made.id, None::<StartExecOptions>).await.map_err(|e| self.error(e))? {
                StartExecResults::Attached { mut output, .. } => {
                    while let Some(part) = output.next().await {
                        let part = part.map_err(|e| self.error(e))?.into_bytes();
                        let room = EXEC_OUTPUT_MAX.saturating_sub(text.len());
                        text.extend_from_slice(&part[..part.len().min(room)]);
                    }
                }
                StartExecResults::Detached => {}
            }
            let inspect = client.inspect_exec(&made.id).await.map_err(|e| self.error(e))?;
            Ok(Exec { code: inspect.exit_code.unwrap_or(-1), output: String::from_utf8_lossy(&text).into_owned() })
        };
        match tokio::time::timeout(timeout, run).await {
            Ok(result) => result,
            Err(_) => {
                // It would run on, and the next one beside it. A busy engine may not even have started it yet.
                if let Err(error) = self.end_exec(id, &made.id).await {
                    tracing::warn!(id, %error, "failed to end a command that timed out");
                }
                let command = command.join(" ");
                Err(Error::Refused(format!("command timed out: {command:?} timed out after {}s", timeout.as_secs())))
            }
        }
    }

    async fn create_exec(&self, id: &str, command: &[String], stdio: Stdio) -> Result<String> {
        let client = self.client_for(id).await?;
        let options = CreateExecOptions {
            attach_stdin: Some(stdio.stdin),
            attach_stdout: Some(stdio.stdout),
            attach_stderr: Some(stdio.stderr),
            tty: Some(stdio.tty),
            cmd: Some(command.to_vec()),
            ..Default::default()
        };
        client.create_exec(id, options).await.map(|made| made.id).map_err(|e| self.error(e))
    }

    async fn start_exec(&self, exec: &str, stdio: Stdio) -> Result<Attached> {
        let client = self.client_for(exec).await?;
        let options =
            StartExecOptions { tty: stdio.tty, output_capacity: Some(OUTPUT_BUFFER_BYTES), ..Default::default() };
        match client.start_exec(exec, Some(options)).await.map_err(|e| self.error(e))? {
            StartExecResults::Attached { output, input } => {
                Ok(Attached { input, output: written(self.host.clone(), output) })
            }
            StartExecResults::Detached => Err(Error::Refused("the engine detached from the command".to_owned())),
        }
    }

    async fn wait_exec(&self, exec: &str) -> Result<i32> {
        let client = self.client_for(exec).await?;
        let mut pause = EXEC_LOOK_MIN;
        // The engine tells of no end, and a program may close its streams long before it.
        loop {
            let seen = client.inspect_exec(exec).await.map_err(|e| self.error(e))?;
            if seen.running != Some(true)
                && let Some(code) = seen.exit_code
            {
                return Ok(i32::try_from(code).unwrap_or(255));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(EXEC_LOOK_MAX);
        }
    }

    async fn end_exec(&self, id: &str, exec: &str) -> Result<()> {
        let client = self.client_for(id).await?;
        let mut pause = EXEC_LOOK_MIN;
        let looking = async {
            loop {
                let seen = client.inspect_exec(exec).await.map_err(|e| self.error(e))?;
                let running = seen.running == Some(true);
                let pid = seen.pid.filter(|pid| running && *pid > 0).and_then(|pid| i32::try_from(pid).ok());
                if pid.is_some() || (!running && seen.exit_code.is_some()) {
                    return Ok::<_, Error>(pid);
                }
                // The engine hands out the streams before the program runs.
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(EXEC_LOOK_MAX);
            }
        };
        let pid = match tokio::time::timeout(EXEC_START_LIMIT, looking).await {
            Ok(Ok(pid)) => pid,
            // Its container is gone, and it with it.
            Ok(Err(Error::NotFound(_))) => None,
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(Error::Refused("the command neither starts nor ends".to_owned())),
        };
        if let Some(pid) = pid {
            let container = id.to_owned();
            let killed = tokio::task::spawn_blocking(move || kill_tree(pid, &container)).await;
            tracing::debug!(id, ?killed, "ended a command");
        }
        Ok(())
    }

    async fn attach(&self, id: &str, stdio: Stdio) -> Result<Attached> {
        let client = self.client_for(id).await?;
        let options = query::AttachContainerOptions {
            stream: true,
            stdin: stdio.stdin,
            stdout: stdio.stdout,
            stderr: stdio.stderr,
            ..Default::default()
        };
        let attached = client.attach_container(id, Some(options)).await.map_err(|e| self.error(e))?;
        // To a container that has just ended the engine attaches all the same, and then never says that it is over.
        let seen = client.inspect_container(id, None).await.map_err(|e| self.error(e))?;
        if seen.state.and_then(|state| state.running) != Some(true) {
            return Err(Error::Conflict("it has ended".to_owned()));
        }
        Ok(Attached { input: attached.input, output: written(self.host.clone(), attached.output) })
    }

    async fn resize(&self, terminal: Terminal<'_>, width: u16, height: u16) -> Result<()> {
        let client = self.client().await?;
        let (w, h) = (i32::from(width), i32::from(height));
        match terminal {
            Terminal::Container(id) => client.resize_container_tty(id, query::ResizeContainerTTYOptions { w, h }).await,
            Terminal::Exec(id) => client.resize_exec(id, ResizeExecOptions { width, height }).await,
        }
        .map_err(|e| self.error(e))
    }

    async fn connect(&self, sandbox: &Container, address: Option<&str>, port: u16) -> Result<Box<dyn Pipe>> {
        if let Some(address) = address {
            return dial(address, port).await;
        }
        let client = self.client().await?;
        let seen = client.inspect_container(&sandbox.id, None).await.map_err(|e| self.error(e))?;
        let pid = seen.state.and_then(|state| state.pid).and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
        if is_of(pid, &sandbox.id) {
            match netns::connect(pid, port).await {
                Ok(stream) => return Ok(Box::new(stream)),
                Err(netns::Error::Connect(error)) => return Err(refused(port, &error)),
                Err(netns::Error::Enter(error)) => tracing::debug!(%error, "cannot enter a pod's network"),
            }
        }
        // Without the right to enter it, what listens on the pod's address can still be reached.
        match sandbox.label(label::ADDRESS) {
            "" => dial("127.0.0.1", port).await,
            address => dial(address, port).await,
        }
    }

    async fn logs(&self, id: &str, query: &LogQuery) -> Result<BoxStream<'static, Result<Bytes>>> {
        let chunks = logs::read(self.client_for(id).await?, &self.host, id, query).await;
        let host = self.host.clone();
        Ok(chunks.map(move |chunk| chunk.map_err(|error| told(&host, error))).boxed())
    }

    async fn events(&self) -> Result<BoxStream<'static, Event>> {
        let client = self.client().await?;
        // The stream connects when it is first read, and says nothing until something happens: ask whether anybody is there, and
        // have the engine repeat what happens in between.
        let since = Timestamp::now().as_second() - EVENTS_OVERLAP_SECONDS;
        client.ping().await.map_err(|e| self.error(e))?;
        let mut filters = self.own_filter(None);
        filters.insert("type".to_owned(), vec!["container".to_owned()]);
        filters.insert("event".to_owned(), ["start", "die", "oom", "destroy"].map(str::to_owned).to_vec());
        let options =
            query::EventsOptions { since: Some(since.to_string()), filters: Some(filters), ..Default::default() };
        let listening = self.looks.listen();
        let looks = self.looks.clone();
        let told = move |event: bollard::models::EventMessage| {
            // Held for as long as the stream is.
            let _ = &listening;
            let mut actor = event.actor?;
            looks.forget(actor.id.as_deref().unwrap_or_default());
            let pod_uid = actor.attributes.as_mut()?.remove(label::POD_UID)?;
            Some(Event { pod_uid, action: event.action.unwrap_or_default() })
        };
        let stream = client
            .events(Some(options))
            .take_while(|event| futures::future::ready(event.is_ok()))
            .filter_map(move |event| futures::future::ready(event.ok().and_then(&told)));
        Ok(stream.boxed())
    }

    async fn last_exit(&self, id: &str) -> Result<Option<(i32, Timestamp)>> {
        exits::last(self.client().await?, id).await.map_err(|e| self.error(e))
    }

    async fn ensure_bridge(&self, bridge: &Bridge) -> Result<()> {
        self.make_bridge(self.client().await?, bridge).await
    }

    async fn free_address(&self, bridge: &str, address: Ipv4Addr) -> Result<bool> {
        let client = self.client().await?;
        let network = client.inspect_network(bridge, None).await.map_err(|e| self.error(e))?;
        let holds = |endpoint: &bollard::models::EndpointResource| {
            let held = endpoint.ipv4_address.as_deref().and_then(|text| text.split('/').next());
            held == Some(&address.to_string())
        };
        let mut freed = false;
        for (id, endpoint) in network.containers.unwrap_or_default() {
            if !holds(&endpoint) {
                continue;
            }
            // An endpoint whose container is unknown has a made up id; both names are tried.
            let alive = match client.inspect_container(&id, None).await.map_err(|e| self.error(e)) {
                Ok(inspect) => inspect.state.and_then(|state| state.running).unwrap_or_default(),
                Err(Error::NotFound(_)) => false,
                Err(error) => return Err(error),
            };
            if alive {
                return Ok(false);
            }
            for container in [Some(id), endpoint.name].into_iter().flatten() {
                let request = NetworkDisconnectRequest { container, force: Some(true) };
                match client.disconnect_network(bridge, request).await.map_err(|e| self.error(e)) {
                    Ok(()) => {
                        freed = true;
                        break;
                    }
                    Err(Error::NotFound(_) | Error::Refused(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(freed)
    }

    async fn remove_networks(&self) -> Result<()> {
        let client = self.client().await?;
        let options = query::ListNetworksOptions { filters: Some(self.own_filter(None)) };
        for network in client.list_networks(Some(options)).await.map_err(|e| self.error(e))? {
            let id = network.id.unwrap_or_default();
            match client.remove_network(&id).await.map_err(|e| self.error(e)) {
                Ok(()) | Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }

        Ok(())
    }
}
