//! `hactl run`: runs the roles recorded in a data directory in the foreground until a signal arrives. This is the
//! command that systemd, Docker Compose, tests and `hactl local` start.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::advertise::AddressWatcher;
use super::credentials::{ADMIN_KUBECONFIG, DEFAULT_DATA_DIR};
use super::installation::{MachineInstallation, MasterRole, NodeRole};
use super::settings::{ResolvedSettings, SettingFlags};

/// Time that the roles get to drain after a signal before they are aborted.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The kubelet stops after the other roles, and only has to write its checkpoint.
const KUBELET_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Environment variable that names a deliberate bug to enable, in builds that contain them (`state::mutants`). Used to
/// verify that the chaos checkers detect the bug.
const MUTANT_ENV: &str = "HACTL_MUTANT";

const MIN_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(10);

const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Run the master and node roles configured in a data directory, in the foreground
#[derive(Debug, clap::Args)]
pub struct DaemonRunArgs {
    /// The data directory that `hactl cluster init` or `join` prepared
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR, env = "HACTL_DATA_DIR", hide_env = true)]
    data_dir: PathBuf,
    #[command(flatten)]
    flags: SettingFlags,
}

impl DaemonRunArgs {
    /// Loads the installation and runs its roles until a signal arrives or a role fails.
    pub async fn run(self) -> Result<()> {
        let installation = MachineInstallation::load(&self.data_dir)?;
        run_roles(&self.data_dir, &installation, &self.flags).await
    }
}

/// Raises the soft limit on open files to the hard limit. A shell's default of 1,024 would let idle connections starve
/// all roles.
pub fn raise_open_file_limit() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).context("cannot raise the limit of open files")
}

/// Runs every role of the installation until a signal arrives. If one role exits, all others are stopped.
///
/// Shutdown is ordered: the kubelet announces the restart, then the master and the proxy drain, and the heartbeat stops last.
pub async fn run_roles(data_dir: &Path, installation: &MachineInstallation, flags: &SettingFlags) -> Result<()> {
    let settings = flags.resolve(&installation.settings)?;
    init_logging(&settings)?;
    if let Some(warning) = installation.node.as_ref().and_then(|_| super::docker_host::mismatch_warning(&settings)) {
        tracing::warn!("{warning}");
    }
    if state::mutants::ARE_PLANTED
        && let Ok(name) = std::env::var(MUTANT_ENV)
    {
        state::mutants::choose(&name);
        tracing::warn!(name, "a deliberate bug is enabled for testing");
    }
    raise_open_file_limit()?;
    let _lock = lock_data_dir(data_dir)?;
    reject_interrupted_restore(data_dir)?;
    if master::membership::epoch::is_recovery_interrupted(data_dir) {
        bail!(
            "a recovery of {0} was interrupted. If the other masters are lost, complete it with `hactl cluster recover \
             --from-this-member --data-dir {0}`; if they serve, rejoin them with `hactl cluster replace --data-dir {0}`",
            data_dir.display()
        );
    }
    let [signalled, shutdown, stop_kubelet] = std::array::from_fn(|_| CancellationToken::new());
    cancel_on_signal(signalled.clone())?;
    let (mut roles, mut kubelet) = (JoinSet::new(), JoinSet::new());
    let restart = kubelet::RestartAnnouncement::default();
    let addresses = AddressWatcher::new(data_dir, installation, &settings);
    if let Some(role) = &installation.master {
        let mut config = master_config(data_dir, installation, role, &settings)?;
        config.address = addresses.master.clone();
        let virtual_ip = virtual_api(&settings).zip(settings.parsed("listen-api"));
        roles.spawn(run_master(config, virtual_ip, installation.node.is_some(), shutdown.clone()));
    }
    if let Some(role) = &installation.node {
        let link = std::sync::Arc::<rpc::link::KubeletProxyLink>::default();
        let config =
            kubelet::Config { proxy: Some(link.clone()), ..node_config(data_dir, installation, role, &settings) };
        if let Some(cloud) = cloud_settings(&settings)? {
            tokio::spawn(cloud::agent::run(cloud.provider, config.interrupted.clone()));
        }
        let config = kubelet::Config { pinned_masters: addresses.pinned_masters.clone(), ..config };
        // Install the metrics recorder, so that metrics are recorded from here on.
        master::render_metrics();
        let proxy = proxy::run(proxy_config(data_dir, installation, role), link, shutdown.clone());
        roles.spawn(async move { proxy.await.context("the proxy stopped") });
        let (config, stop) = (kubelet::Config { restart: restart.clone(), ..config }, stop_kubelet.clone());
        kubelet.spawn(async move { kubelet::run(config, stop).await.context("the node stopped") });
    }
    if roles.is_empty() {
        bail!("{} records no role; join this machine again", data_dir.display());
    }
    tracing::info!(name = installation.name, cluster = installation.cluster_id, "started");
    tokio::spawn(crate::memory::release_code_pages());
    tokio::spawn(signalled.clone().run_until_cancelled_owned(addresses.run()));
    let result = tokio::select! {
        () = signalled.cancelled() => Ok(()),
        Some(ended) = roles.join_next() => ended_early(ended),
        Some(ended) = kubelet.join_next() => ended_early(ended),
    };
    if !kubelet.is_empty() {
        match restart.announce().await {
            true => tracing::info!("announced a restart to the masters; pods keep running"),
            false => tracing::warn!(
                "no master acknowledged the restart; pods keep running, but fencing leases are not extended"
            ),
        }
    }
    shutdown.cancel();
    let result = result.and(drain(roles, DRAIN_TIMEOUT).await);
    stop_kubelet.cancel();
    result.and(drain(kubelet, KUBELET_STOP_TIMEOUT).await)
}

/// Returns the error for a role that exited before shutdown was requested.
fn ended_early(ended: Result<Result<()>, tokio::task::JoinError>) -> Result<()> {
    flatten_join_result(ended)?;
    bail!("a role exited unexpectedly; see the log above")
}

/// Waits for the tasks and returns their first error. Tasks that still run after `timeout` are aborted.
async fn drain(mut tasks: JoinSet<Result<()>>, timeout: Duration) -> Result<()> {
    let (mut result, deadline) = (Ok(()), tokio::time::Instant::now() + timeout);
    while let Ok(Some(ended)) = tokio::time::timeout_at(deadline, tasks.join_next()).await {
        result = result.and(flatten_join_result(ended));
    }
    result
}

/// Runs the master, and holds `virtual_ip` (the address, and where the API listens) for as long as it runs.
///
/// If the master needs to be replaced and the machine `has_node`, the process keeps running: pods must not depend on
/// the local master.
async fn run_master(
    config: master::Config,
    virtual_ip: Option<(std::net::SocketAddrV4, std::net::SocketAddr)>,
    has_node: bool,
    shutdown: CancellationToken,
) -> Result<()> {
    let stop = shutdown.child_token();
    let (cluster, ready) = (config.cluster_id.clone(), config.ready.subscribe());
    let virtual_ip_holder = async {
        let Some((address, api)) = virtual_ip else { return Ok(()) };
        let _stop_master = stop.clone().drop_guard();
        proxy::hold_virtual_ip(&cluster, address, api, ready, stop.clone()).await
    };
    let ran = async {
        let _release_virtual_ip = stop.clone().drop_guard();
        master::run(config, stop.clone()).await
    };
    let (virtual_ip_holder, ran) = tokio::join!(virtual_ip_holder, ran);
    virtual_ip_holder.context("failed to assign virtual-ip")?;
    match ran {
        Err(error) if has_node && error.needs_replacement() => {
            tracing::error!("the master stopped, and the node keeps running: {error}");
            shutdown.cancelled().await;
            Ok(())
        }
        ran => ran.context("the master stopped"),
    }
}

/// Checks that no snapshot restore was interrupted in this data directory.
///
/// # Errors
/// Fails if `hactl cluster snapshot restore` began to replace the database and did not finish.
pub fn reject_interrupted_restore(data_dir: &Path) -> Result<()> {
    if data_dir.join(super::cleanup::RESTORE_MARKER).exists() {
        bail!(
            "a restore into {0} was interrupted. If no other master serves, run `hactl cluster snapshot restore` again; \
             otherwise rejoin them with `hactl cluster replace --data-dir {0}`",
            data_dir.display()
        );
    }
    Ok(())
}

fn flatten_join_result(ended: Result<Result<()>, tokio::task::JoinError>) -> Result<()> {
    match ended {
        Ok(result) => result,
        Err(panic) => Err(panic).context("a role panicked; this is a bug in hactl, please report it with the log"),
    }
}

/// Cancels `shutdown` on the first SIGTERM or SIGINT, and exits the process immediately on the second.
pub fn cancel_on_signal(shutdown: CancellationToken) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for signals")?;
    tokio::spawn(async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        shutdown.cancel();
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        std::process::exit(130);
    });
    Ok(())
}

fn init_logging(settings: &ResolvedSettings) -> Result<()> {
    let filter = settings.text("log").unwrap_or("info");
    let filter = tracing_subscriber::EnvFilter::try_new(filter)
        .with_context(|| format!("log = {filter:?} is not a valid filter; use for example `info,consensus=debug`"))?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(
        super::progress::stderr_supports_ansi() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
    );
    // A line that cannot be written (full disk, closed pipe) is lost. Reporting that to stderr would panic in the caller.
    let builder = builder.log_internal_errors(false);
    let set = match settings.text("log-format") {
        Some("json") => builder.json().try_init(),
        _ => builder.try_init(),
    };
    set.map_err(|error| anyhow::anyhow!("cannot set up logging: {error}"))
}

/// Locks the data directory for this process and writes its PID to the lock file. Retries briefly, because a process
/// that was just killed may still hold the lock.
pub fn lock_data_dir(data_dir: &Path) -> Result<Flock<File>> {
    let since = std::time::Instant::now();
    loop {
        match try_lock(data_dir) {
            Err(_) if since.elapsed() < LOCK_TIMEOUT => std::thread::sleep(Duration::from_millis(20)),
            locked => return locked,
        }
    }
}

fn try_lock(data_dir: &Path) -> Result<Flock<File>> {
    use std::io::Write;
    let file = File::options().create(true).truncate(false).write(true).open(data_dir.join("lock"));
    let file = file.with_context(|| format!("cannot write to {}; are you root?", data_dir.display()))?;
    let mut lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| match error {
        nix::errno::Errno::EWOULDBLOCK => anyhow::Error::new(DataDirLockedError(data_dir.to_owned())),
        error => anyhow::anyhow!("cannot lock {}: {error}", data_dir.join("lock").display()),
    })?;
    lock.set_len(0)?;
    write!(lock, "{}", std::process::id())?;
    Ok(lock)
}

/// Error returned when another process holds the lock on the data directory.
#[derive(Debug, thiserror::Error)]
#[error("another `hactl run` uses {}; stop it first", .0.display())]
struct DataDirLockedError(std::path::PathBuf);

/// Returns whether a process holds the lock on this data directory.
///
/// # Errors
/// Fails if the lock cannot be tested, for example without permission.
pub fn is_daemon_running(data_dir: &Path) -> Result<bool> {
    if !data_dir.join("lock").exists() {
        return Ok(false);
    }
    match lock_data_dir(data_dir) {
        Ok(_) => Ok(false),
        Err(error) if error.is::<DataDirLockedError>() => Ok(true),
        Err(error) => Err(error),
    }
}

/// Checks that the daemon on this data directory can be stopped without killing the calling process.
///
/// # Errors
/// Fails if the daemon is PID 1 of the container that this command runs in.
pub fn reject_container_init(data_dir: &Path) -> Result<()> {
    if lock_holder_pid(data_dir) == Some(1) {
        bail!(
            "the process of {} is PID 1 of this container: stop the container, and run this in another one on the same volume (`docker \
             compose run --rm`). Nothing was changed",
            data_dir.display()
        );
    }
    Ok(())
}

/// Returns the PID recorded in the data directory's lock file.
fn lock_holder_pid(data_dir: &Path) -> Option<i32> {
    std::fs::read_to_string(data_dir.join("lock")).ok().and_then(|text| text.parse().ok())
}

/// Stops the daemon that runs on this data directory, if any. The lock holder is alive, so the recorded PID cannot have
/// been reused.
///
/// # Errors
/// Fails if the process cannot be signalled or does not exit in time.
pub async fn stop_daemon(data_dir: &Path) -> Result<()> {
    let since = std::time::Instant::now();
    let mut signal_sent = false;
    while data_dir.exists() {
        match try_lock(data_dir) {
            Ok(_) => break,
            Err(error) if error.is::<DataDirLockedError>() => {}
            Err(error) => return Err(error),
        }
        if let Some(pid) = lock_holder_pid(data_dir).filter(|_| !signal_sent) {
            signal_sent = true;
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM)
                .with_context(|| format!("cannot stop process {pid}; are you root?"))?;
        }
        if since.elapsed() > DRAIN_TIMEOUT + KUBELET_STOP_TIMEOUT + Duration::from_secs(8) {
            bail!("`hactl run` on {} did not exit; kill it and run this again", data_dir.display());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Validates the `snapshot-dir` setting.
///
/// # Errors
/// Fails if `snapshot-dir` is a directory that hactl removes or replaces.
pub fn check_snapshot_dir(data_dir: &Path, settings: &ResolvedSettings) -> Result<()> {
    let Some(dir) = settings.text("snapshot-dir").map(Path::new).filter(|dir| dir.is_absolute()) else { return Ok(()) };
    super::cleanup::reject_owned_path(dir, Some(data_dir)).context("snapshot-dir cannot be used")
}

/// Builds the master's configuration from the installation and the settings.
///
/// # Errors
/// Fails if a setting is out of range or conflicts with another.
pub fn master_config(
    data_dir: &Path,
    installation: &MachineInstallation,
    role: &MasterRole,
    settings: &ResolvedSettings,
) -> Result<master::Config> {
    check_snapshot_dir(data_dir, settings)?;
    let mut config = master::Config::new(data_dir, &installation.cluster_id, role.member_id);
    config.epoch = installation.epoch;
    config.name = installation.name.clone();
    config.listen_api = settings.text("listen-api").unwrap_or_default().to_owned();
    config.listen_peer = settings.text("listen-peer").unwrap_or_default().to_owned();
    config.advertise_api = role.advertise_api.clone();
    config.advertise_peer = role.advertise_peer.clone();
    config.settings = control_settings(settings)?;
    config.automatic_snapshots =
        match settings.text("snapshot-dir").filter(|_| settings.text("snapshot-every").is_some()) {
            None => None,
            Some(place) => Some(master::snapshot::AutoSnapshotConfig {
                interval: settings.duration("snapshot-every"),
                keep: settings.count("snapshot-keep").and_then(|keep| usize::try_from(keep).ok()).unwrap_or(usize::MAX),
                target: master::snapshot::SnapshotDestination::parse(place).context("snapshot-dir cannot be used")?,
            }),
        };
    config.timing = master::RaftTimeoutConfig {
        heartbeat: settings.duration("heartbeat"),
        election_min: settings.duration("election-min"),
        election_max: settings.duration("election-max"),
    };
    config.audit = settings.text("audit-file").map(|path| master::server::audit::AuditLogConfig {
        path: path.into(),
        max_bytes: settings.size("audit-size").unwrap_or(u64::MAX),
        max_backups: settings.count("audit-keep").and_then(|keep| u32::try_from(keep).ok()).unwrap_or(u32::MAX),
    });
    config.store_limits = store_limits(settings)?;
    (config.api_limits, config.port_limits) = api_limits(settings)?;
    config.lifetimes = lifetimes(settings)?;
    config.certificate_grace = settings.duration("certificate-grace");
    config.kubeconfig = Some(data_dir.join(ADMIN_KUBECONFIG));
    config.api_names = api_names();
    config.tls_sans = settings.hosts("tls-san");
    // Only the first master of a cloud cluster has this file.
    config.founder = std::fs::read_to_string(data_dir.join(rpc::join::FOUNDER_FILE)).unwrap_or_default();
    config.version = env!("CARGO_PKG_VERSION").to_owned();
    config.commit = env!("HACTL_COMMIT").to_owned();
    Ok(config)
}

/// Returns the validated lifetimes of the certificates that a master signs.
pub fn lifetimes(settings: &ResolvedSettings) -> Result<rpc::pki::CertificateLifetimes> {
    let life = settings.duration("certificate-life");
    let lifetimes = rpc::pki::CertificateLifetimes {
        issuer: settings.duration("issuer-life"),
        peer: life,
        node: life,
        api: life,
        user: settings.duration("kubeconfig-life"),
    };
    if life < MIN_CERTIFICATE_LIFETIME || lifetimes.user < MIN_CERTIFICATE_LIFETIME {
        bail!("certificate-life and kubeconfig-life must be at least 10s, or nothing could be renewed in time");
    }
    if lifetimes.issuer < life * 2 || lifetimes.issuer < lifetimes.user {
        bail!("issuer-life must be at least twice certificate-life, and kubeconfig-life");
    }
    Ok(lifetimes)
}

/// Returns the validated size and retention limits of the replicated store.
fn store_limits(settings: &ResolvedSettings) -> Result<master::StoreLimits> {
    let size = |name: &str| settings.size(name).unwrap_or_default();
    let limits = master::StoreLimits {
        disk_reserve: size("disk-reserve"),
        disk_slow: settings.duration("disk-slow"),
        log_entries: settings.count("raft-log-entries").unwrap_or_default(),
        log_bytes: size("raft-log-bytes"),
        batch_bytes: size("raft-batch-bytes"),
        history: settings.duration("history"),
        history_bytes: size("history-bytes"),
        quota: size("store-quota"),
    };
    if limits.history < Duration::from_secs(300) {
        bail!("history must be at least 5m: clients resume from resource versions of that age");
    }
    if !(64 << 10..=8 << 20).contains(&limits.batch_bytes) {
        bail!(
            "raft-batch-bytes must be from 64KiB to 8MiB: each log entry is sent to the other masters in one message"
        );
    }
    if limits.log_entries < 100 {
        bail!("raft-log-entries must be at least 100, or slightly lagging members would need full snapshots");
    }
    Ok(limits)
}

/// Returns the API server's limits on concurrent requests and connections.
fn api_limits(settings: &ResolvedSettings) -> Result<(master::ApiServerLimits, master::PortLimits)> {
    let count = |name: &str| match settings.count(name).unwrap_or_default() {
        0 => bail!("{name} = 0 would reject all clients; use at least 1"),
        count => usize::try_from(count).with_context(|| format!("{name} = {count} is too large")),
    };
    let requests = master::ApiServerLimits {
        body_bytes: usize::try_from(settings.size("api-body").unwrap_or_default()).context("api-body is too large")?,
        large_bodies: count("api-large-bodies")?,
        requests: count("api-requests")?,
        requests_per_user: count("api-requests-per-user")?,
        requests_system: count("api-requests-system")?,
        administrators: count("api-administrators")?,
        watches: count("api-watches")?,
        watches_per_user: count("api-watches-per-user")?,
        logs: count("api-logs")?,
        logs_per_user: count("api-logs-per-user")?,
    };
    let port = master::PortLimits {
        connections: count("api-connections")?,
        connections_per_address: count("api-connections-per-address")?,
        handshakes: count("api-handshakes")?,
        handshake_timeout: settings.duration("api-handshake-time"),
        header_timeout: settings.duration("api-header-time"),
        idle_timeout: settings.duration("api-idle"),
        stall_timeout: settings.duration("api-stalled"),
        streams: u32::try_from(count("api-streams")?).context("api-streams is too large")?,
    };
    Ok((requests, port))
}

fn node_config(
    data_dir: &Path,
    installation: &MachineInstallation,
    role: &NodeRole,
    settings: &ResolvedSettings,
) -> kubelet::Config {
    let mut masters = role.masters.clone();
    if let Some(own) = &installation.master {
        masters.insert(0, own.advertise_api.clone());
        masters.dedup();
    }
    kubelet::Config {
        data_dir: data_dir.to_owned(),
        cluster_id: installation.cluster_id.clone(),
        epoch: installation.epoch,
        node_name: role.name.clone(),
        node_uid: role.uid.clone(),
        docker_host: settings.text("docker-host").unwrap_or_default().to_owned(),
        masters,
        pinned_masters: Default::default(),
        node_ip: settings.parsed("node-ip"),
        proxy: None,
        capacity: kubelet::NodeCapacity {
            cpu_millis: settings.cpu("node-cpu"),
            memory_bytes: settings.size("node-memory"),
            pods: settings.count("node-pods").and_then(|pods| u32::try_from(pods).ok()),
        },
        images: kubelet::ImageGcPolicy {
            high_threshold_percent: settings.percent("image-gc-high"),
            low_threshold_percent: settings.percent("image-gc-low"),
            min_age: settings.duration("image-gc-age"),
        },
        pressure: kubelet::EvictionThresholds {
            memory_bytes: settings.size("pressure-memory").unwrap_or_default(),
            disk_percent: settings.percent("pressure-disk"),
            pids_percent: settings.percent("pressure-pids"),
            transition_period: settings.duration("pressure-hold"),
        },
        labels: node_labels(settings),
        reserved: kubelet::ReservedResources {
            cpu_millis: settings.cpu("reserved-cpu").unwrap_or_default(),
            memory_bytes: settings.size("reserved-memory").unwrap_or_default(),
        },
        static_pods: settings.text("static-pods").map(PathBuf::from),
        shutdown_grace: Some(settings.duration("shutdown-grace")),
        interrupted: Default::default(),
        restart: Default::default(),
        metrics: Some(master::render_metrics),
    }
}

fn proxy_config(data_dir: &Path, installation: &MachineInstallation, role: &NodeRole) -> proxy::Config {
    proxy::Config {
        data_dir: data_dir.to_owned(),
        cluster_id: installation.cluster_id.clone(),
        node_name: role.name.clone(),
        bridge: kubelet::bridge_interface(&installation.cluster_id, &role.uid),
    }
}

/// Removes the nftables rules and routes of a stopped node from this machine.
pub async fn remove_network(data_dir: &Path, installation: &MachineInstallation, role: &NodeRole) -> Result<()> {
    let pods = SettingFlags::default()
        .resolve(&installation.settings)?
        .parsed("cluster-cidr")
        .context("cluster-cidr is invalid")?;
    proxy::teardown(&proxy_config(data_dir, installation, role), pods)
        .await
        .context("cannot remove the node's rules and routes")
}

/// Returns the API address on the virtual IP, which any healthy master may serve, if `virtual-ip` is set.
pub fn virtual_api(settings: &ResolvedSettings) -> Option<std::net::SocketAddrV4> {
    Some(std::net::SocketAddrV4::new(settings.parsed("virtual-ip")?, 6443))
}

fn network_settings(settings: &ResolvedSettings) -> Result<control::network::NetworkSettings> {
    let ranges = |name| settings.parsed::<control::network::Ipv4Ranges>(name).unwrap_or_default();
    for (name, other) in ["load-balancer-pool", "virtual-ip"]
        .into_iter()
        .flat_map(|name| [(name, "cluster-cidr"), (name, "service-cidr")])
    {
        if let Some(range) = settings.parsed(other).filter(|range| ranges(name).overlaps(*range)) {
            bail!("{name} and {other} {range} overlap: choose free addresses of the machines' own link");
        }
    }
    let pool = ranges("load-balancer-pool");
    if let Some(address) = settings.text("virtual-ip").filter(|address| pool.contains(address)) {
        bail!("virtual-ip {address} is in load-balancer-pool: remove it from the pool");
    }
    Ok(control::network::NetworkSettings {
        mode: settings.text("pod-network").unwrap_or_default().to_owned(),
        load_balancer_pool: pool,
        external_ips: ranges("external-ips"),
        virtual_ip: settings.parsed("virtual-ip"),
        dns_forwarders: settings.parsed("dns-forward").unwrap_or_default(),
    })
}

pub(super) fn cloud_settings(settings: &ResolvedSettings) -> Result<Option<control::cloud::CloudSettings>> {
    let text = |name| settings.text(&format!("cloud-{name}")).unwrap_or_default().to_owned();
    let [provider, cluster, region, project, endpoint] =
        ["provider", "cluster", "region", "project", "endpoint"].map(text);
    if provider == "none" {
        anyhow::ensure!(settings.text("pod-network") != Some("cloud"), "pod-network cloud needs a cloud-provider");
        return Ok(None);
    }
    anyhow::ensure!(settings.text("load-balancer-pool").is_none(), "load-balancer-pool is for cloud-provider none");
    let cloud = control::cloud::CloudSettings { provider, cluster, region, project, endpoint };
    cloud::from_config(&cloud, cloud::CloudApiClient::with_lease(|| false))?;
    Ok(Some(cloud))
}

fn node_labels(settings: &ResolvedSettings) -> std::collections::BTreeMap<String, String> {
    let mut labels = settings.labels("node-labels");
    for place in ["zone", "region"] {
        let value = settings.text(&format!("node-{place}"));
        labels.extend(value.map(|value| (format!("topology.kubernetes.io/{place}"), value.to_owned())));
    }
    labels
}

/// Builds the settings for the controllers and the scheduler.
pub fn control_settings(settings: &ResolvedSettings) -> Result<control::ControlSettings> {
    let range = |name: &str| -> Result<_> {
        let text = settings.text(name).unwrap_or_default();
        text.parse().map_err(|_| anyhow::anyhow!("{name} = {text:?} is not a valid CIDR"))
    };
    Ok(control::ControlSettings {
        node_monitor_grace_period: settings.duration("node-silence"),
        event_ttl: settings.duration("event-ttl"),
        default_toleration_seconds: i64::try_from(settings.duration("eviction-after").as_secs()).unwrap_or(i64::MAX),
        cluster_cidr: range("cluster-cidr")?,
        service_cidr: range("service-cidr")?,
        eviction_nodes: settings.parsed("eviction-nodes").unwrap_or(usize::MAX),
        network: network_settings(settings)?,
        cloud: cloud_settings(settings)?,
        ..control::ControlSettings::default()
    })
}

/// Returns the local names of this machine, which are added as SANs to the API server's certificate.
pub fn api_names() -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    names.extend(host_name());
    names
}

/// Returns this machine's host name.
pub fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}
