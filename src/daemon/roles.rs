//! Runs the roles recorded in a data directory until a signal arrives. This is the process that systemd, Docker
//! Compose, tests and `hactl local` start as `hactl run`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::disk_latency::SyncMonitor;
use base::health::{Kind, Registry};
use base::task::{Supervisor, Tasks};
use futures::future::LocalBoxFuture;
use objects::quarantine::planted;
use rpc::link::ProxyLink;
use rpc::trusted_path;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::advertise::{HostAddressWatcher, listen_addresses};
use crate::config::{master_config, node_config, proxy_config};
use crate::error::{DataDirError, Error, ErrorContextExt, Result};
use crate::installation::{Installation, InstalledNodeConfig};
use crate::live_settings::Follower;
use crate::lock::{DRAIN_TIMEOUT, KUBELET_STOP_TIMEOUT, lock_data_dir};
use crate::master_error::Recorder;
use crate::node_report;
use crate::process::{cancel_on_signal, crash_log, health, init_logging, raise_open_file_limit, reexec};
use crate::recovery::rejoin;
use crate::settings::{ResolvedSettings, SettingFlags};
use crate::upgrade::LocalMachineAgent;
use crate::upgrade::settings_trial::{self, Start};
use crate::virtual_ip::VirtualIp;
use crate::{cleanup, docker_host, pod_stop, systemd};

/// Environment variable that names a deliberate bug to enable, in builds that contain them (`state::mutants`,
/// `base::task::planted`). Tests use it to verify that the bug is detected.
const MUTANT_ENV: &str = "HACTL_MUTANT";

/// Runs every role of the installation until a signal arrives. If one role exits, all others are stopped.
///
/// Shutdown is ordered: the kubelet announces the restart, then the master and the proxy drain, and the heartbeat stops
/// last. `commit` is the git commit that a master reports as its build. At the end of an object's quarantine, and
/// for changed settings, the process shuts down in the same way and then executes itself again.
///
/// # Errors
/// Fails if a setting is invalid, the data directory is locked or needs repair, or a role fails.
pub fn run<'a>(
    data_dir: &'a Path,
    installation: &'a Installation,
    flags: &'a SettingFlags,
    commit: &'a str,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let _lock = lock_data_dir(data_dir)?;
        let recorder = Recorder::new(data_dir, installation);
        let result = run_roles(data_dir, installation, flags, commit, &recorder).await;
        if let Err(error) = &result {
            recorder.record(error).await;
        }
        result
    })
}

async fn run_roles(
    data_dir: &Path,
    installation: &Installation,
    flags: &SettingFlags,
    commit: &str,
    recorder: &Recorder,
) -> Result<()> {
    let mut settings = flags.resolve_in(data_dir, &installation.settings)?;
    let trial = settings_trial::begin(data_dir, &mut settings);
    let is_trial = matches!(trial, Ok(Start::Trying));
    init_logging(&settings)?;
    if installation.node.is_some()
        && let Some(warning) = docker_host::mismatch_warning(&settings)
    {
        tracing::warn!("{warning}");
    }
    enable_mutant();
    warn_of_untrusted_paths(data_dir, flags);
    raise_open_file_limit()?;

    crash_log::start(data_dir, commit)?;
    reject_interrupted_restore(data_dir)?;
    if master::membership::epoch::is_recovery_interrupted(data_dir) {
        return Err(DataDirError::RecoveryInterrupted(data_dir.to_owned()).into());
    }

    let signalled = CancellationToken::new();
    cancel_on_signal(signalled.clone())?;
    master::install_metrics();

    // The node reports the problems of the process, because it may outlive the master. Without one, the master does.
    let link = Arc::<ProxyLink>::default();
    let master_health = Registry::<master::Check>::default();
    let tasks = match installation.node {
        Some(_) => start_tasks(data_dir, &link.problems),
        None => start_tasks(data_dir, &master_health),
    };

    let master_ready = tokio::sync::watch::Sender::new(false);
    let monitor = health::Monitor {
        master: master_health.clone(),
        node: link.problems.clone(),
        ready: installation.master.is_some().then(|| master_ready.subscribe()),
    };
    let notifier = systemd::notifier().context("cannot open the socket to systemd")?;
    let _health_thread = monitor.start()?;
    tasks.once("master-health-metrics", master_health.clone().export_gauge("master"));
    tasks.once("node-health-metrics", link.problems.clone().export_gauge("node"));

    let mut follower = Follower::new(data_dir, installation, flags, &settings, &master_health, &link.problems);
    let restart = kubelet::RestartNotifier::default();
    let agent = LocalMachineAgent::start(data_dir, installation, &follower, commit, &link, &restart, &tasks);
    let pod_tester = agent.pod_tester();
    let retry = agent.restart_request();
    let planned_stop = agent.planned_stop();
    follow_settings_trial(&tasks, data_dir, trial, &retry);
    let agent: Arc<dyn rpc::machine::MachineAgent> = Arc::new(agent);
    let addresses = HostAddressWatcher::new(data_dir, installation, &settings);
    let disk = SyncMonitor::default();
    spawn_crash_log_upkeep(&tasks, data_dir.to_owned(), installation.master.is_some(), retry.clone());

    let shutdown = CancellationToken::new();
    let mut roles = JoinSet::new();
    let mut started = Vec::new();
    if let Some(role) = &installation.master {
        let mut config = master_config(data_dir, installation, role, &settings)?;
        follower.from_master = Some(config.cluster_settings.clone());
        config.commit = commit.to_owned();
        config.agent = Some(agent.clone());
        config.address = addresses.master.clone();
        config.proposed_address = addresses.proposed.clone();
        config.health = master_health;
        config.ready = master_ready;
        config.disk = disk.clone();
        config.retry = retry.clone();
        started.push(config.started.clone());
        if let Some(node) = &installation.node
            && let Err(error) = master::repair_node_certificate(&config, &node.name, &node.uid)
        {
            tracing::warn!(%error, "failed to check or replace the node's certificate");
        }
        let api = listen_addresses(&settings, &role.advertise_api).api;
        let virtual_ip = VirtualIp::new(&config, api, link.standing.subscribe());
        let machine = (installation.clone(), settings.clone());
        roles.spawn(run_master(config, virtual_ip, machine, recorder.clone(), shutdown.clone()));
    }

    let stop_kubelet = CancellationToken::new();
    let mut kubelet = JoinSet::new();
    if let Some(role) = &installation.node {
        let config = kubelet::Config {
            proxy: Some(link.clone()),
            pinned_masters: addresses.pinned_masters.clone(),
            outer_address: addresses.outer.clone(),
            agent: Some(agent),
            policy: follower.policy.clone(),
            cluster_settings: follower.from_session.clone(),
            restart: restart.clone(),
            planned_stop,
            pod_tester,
            is_installed: notifier.is_some(),
            disk,
            ..node_config(data_dir, installation, role, &settings)
        };
        spawn_cloud_agent(&tasks, &settings, &config);
        spawn_pod_stop_server(&tasks, &config);
        spawn_node_monitoring(&tasks, data_dir.to_owned(), config.node_name.clone(), link.clone());

        started.extend([config.started.clone(), link.started.clone()]);
        let proxy = proxy::run(proxy_config(data_dir, installation, role), link, shutdown.clone());
        roles.spawn(async move { proxy.await.context("the proxy stopped") });
        let stop = stop_kubelet.clone();
        kubelet.spawn(async move { kubelet::run(config, stop).await.context("the node stopped") });
    }

    tasks.restarting("machine-settings", move || follower.clone().run());

    if roles.is_empty() {
        return Err(DataDirError::NoRole(data_dir.to_owned()).into());
    }
    tasks.once("installation-copy", synchronize_installation(data_dir.to_owned(), started.clone(), recorder.clone()));
    tracing::info!(name = installation.name, cluster = installation.cluster_id, "started");

    // The address must not change during the shutdown, so its watcher ends here.
    let result = tokio::select! {
        () = signalled.cancelled() => Ok(()),
        () = tasks.run_restarting("address-watcher", || addresses.clone().run()) => Ok(()),
        () = retry.cancelled() => Ok(()),
        () = systemd::readiness::report(notifier, started) => Ok(()),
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

    // The kubelet stops last, so that its heartbeats continue while the other roles drain.
    shutdown.cancel();
    let result = result.and(drain(roles, DRAIN_TIMEOUT).await);
    stop_kubelet.cancel();
    let result = result.and(drain(kubelet, KUBELET_STOP_TIMEOUT).await);

    if let Err(error) = &result
        && is_task_failure(error)
    {
        crash_log::record_failure(data_dir, error).await;
    }

    // Without systemd, nothing else would start the previous settings.
    let has_failed_trial = is_trial && result.is_err();
    if (retry.is_cancelled() || has_failed_trial) && !signalled.is_cancelled() {
        if let Err(error) = &result {
            tracing::warn!(error = base::error::chain(error), "a role failed before the restart");
        }
        tracing::info!(
            "restarting to retry an object whose quarantine has ended, to apply settings, or as a new member"
        );
        return reexec(data_dir, flags);
    }
    result
}

/// Updates the copy of `hactl.json` once all roles have `started`, so that a file which they reject never replaces it.
async fn synchronize_installation(data_dir: PathBuf, started: Vec<CancellationToken>, recorder: Recorder) {
    for role in started {
        role.cancelled().await;
    }
    // A master that has failed beside a node counts as started.
    if recorder.has_recorded() {
        return;
    }
    if let Err(error) = base::task::blocking(move || Installation::synchronize_copy(&data_dir)).await {
        tracing::warn!(error = base::error::chain(&error), "failed to update hactl.json or its copy");
    }
}

fn follow_settings_trial(tasks: &Supervisor, data_dir: &Path, trial: Result<Start>, restart: &CancellationToken) {
    match trial {
        Ok(Start::Ordinary) => {}
        Ok(Start::Trying) => {
            tasks.once("settings-trial", settings_trial::expire(data_dir.to_owned(), restart.clone()));
        }
        Ok(Start::Reverted) => {
            tracing::warn!("started with the previous settings, because the new ones were not confirmed")
        }
        Err(error) => tracing::warn!(error = base::error::chain(&error), "failed to try the new settings"),
    }
}

/// Starts the task that cancels `request` for a restart at the end of a quarantine.
fn spawn_crash_log_upkeep(tasks: &Supervisor, data_dir: PathBuf, is_master: bool, request: CancellationToken) {
    tasks.restarting("crash-log", move || crash_log::maintain(data_dir.clone(), is_master, request.clone()));
}

/// Creates the group for the tasks that belong to no role. They run until the roles have stopped.
fn start_tasks(data_dir: &Path, health: &Registry<impl Kind>) -> Tasks {
    let tasks = Tasks::new(&CancellationToken::new(), health);
    tasks.once("report-restart", crash_log::report_restart(data_dir.to_owned(), health.clone()));
    tasks
}

fn spawn_cloud_agent(tasks: &Supervisor, settings: &ResolvedSettings, node: &kubelet::Config) {
    if let Some(cloud) = control::cluster_settings::cloud(settings) {
        let interrupted = node.interrupted.clone();
        tasks.restarting("cloud-agent", move || cloud::agent::run(cloud.provider.clone(), interrupted.clone()));
    }
}

fn spawn_pod_stop_server(tasks: &Supervisor, node: &kubelet::Config) {
    let data_dir = node.data_dir.clone();
    let planned = node.planned_stop.clone();
    let started = node.started.clone();
    tasks.restarting("pod-stop", move || pod_stop::serve(data_dir.clone(), planned.clone(), started.clone()));
}

fn spawn_node_monitoring(tasks: &Supervisor, data_dir: PathBuf, name: String, link: Arc<ProxyLink>) {
    tasks.restarting("doctor-report", move || node_report::keep_writing(data_dir.clone(), name.clone(), link.clone()));

    // The upkeep limits the recorder's memory while nobody scrapes it.
    if let Some(recorder) = master::install_metrics() {
        let stop = tasks.stop_token();
        tasks.restarting("node-metrics-upkeep", move || master::run_metrics_upkeep(recorder.clone(), stop.clone()));
    }
}

fn enable_mutant() {
    if state::mutants::ARE_PLANTED
        && let Ok(name) = std::env::var(MUTANT_ENV)
    {
        state::mutants::choose(&name);
        base::task::planted::enable(&name);
        if name == planted::MUTANT {
            planted::enable();
        }
        tracing::warn!(name, "a deliberate bug is enabled for testing");
    }
}

/// Logs the paths of the installation that another user can change. hactl cannot run without them, so rejecting them
/// would stop the machine.
fn warn_of_untrusted_paths(data_dir: &Path, flags: &SettingFlags) {
    let mut paths = vec![data_dir.to_owned(), flags.file()];
    match systemd::installed_program(data_dir) {
        Ok(program) => paths.extend(program),
        Err(error) => tracing::warn!(%error, "failed to check the permissions of the installed binary"),
    }

    for path in paths {
        // Other errors are reported where the path is used.
        if let Err(error @ trusted_path::Error::Untrusted(_)) = trusted_path::resolve(&path) {
            tracing::warn!(?path, %error, "insecure permissions: another user can take control of hactl");
        }
    }
}

/// Returns the error for a role that exited before shutdown was requested.
fn ended_early(ended: Result<Result<()>, tokio::task::JoinError>) -> Result<()> {
    flatten_join_result(ended)?;
    Err(Error::RoleExited)
}

/// Returns whether a role has ended because of a bug, as opposed to a cause that its user has to correct.
fn is_task_failure(error: &Error) -> bool {
    let Error::Failed { source, .. } = error else { return matches!(error, Error::RoleExited) };
    source.is::<tokio::task::JoinError>()
        || matches!(source.downcast_ref::<master::Error>(), Some(master::Error::Task(_)))
        || matches!(source.downcast_ref::<kubelet::Error>(), Some(kubelet::Error::Task(_)))
        || matches!(source.downcast_ref::<proxy::Error>(), Some(proxy::Error::Task(_)))
}

/// Waits for the tasks and returns their first error. Tasks that still run after `timeout` are aborted.
async fn drain(mut tasks: JoinSet<Result<()>>, timeout: Duration) -> Result<()> {
    let mut result = Ok(());
    let deadline = tokio::time::Instant::now() + timeout;
    while let Ok(Some(ended)) = tokio::time::timeout_at(deadline, tasks.join_next()).await {
        result = result.and(flatten_join_result(ended));
    }
    result
}

/// Runs the master, and holds `virtual_ip` for as long as it runs.
///
/// A master of an earlier epoch rejoins, and then restarts the process. If the master needs a repair and the machine has
/// a node, the process keeps running: pods must not depend on the local master.
async fn run_master(
    config: master::Config,
    virtual_ip: VirtualIp,
    (installation, settings): (Installation, ResolvedSettings),
    recorder: Recorder,
    shutdown: CancellationToken,
) -> Result<()> {
    let stop = shutdown.child_token();
    let started = config.started.clone();
    let restart = config.retry.clone();
    let data_dir = config.data_dir.clone();

    let master_role = async {
        let _release_virtual_ip = stop.clone().drop_guard();
        master::run(config, stop.clone()).await
    };
    let clear_earlier_error = async {
        tokio::select! {
            biased;
            () = started.cancelled() => recorder.clear().await,
            () = stop.cancelled() => {}
        }
    };
    let ((), master_result, ()) = tokio::join!(virtual_ip.run(stop.clone()), master_role, clear_earlier_error);

    let Err(error) = master_result else { return Ok(()) };
    let keeps_node = installation.node.is_some() && error.needs_repair();
    let error = Error::Failed { operation: "the master stopped".to_owned(), source: error.into() };
    recorder.record(&error).await;

    // An interrupted rejoin leaves files with which the master fails for other reasons.
    if master::known_epoch(&data_dir).is_ok_and(|known| known > installation.epoch) {
        tracing::warn!("{}", base::error::chain(&error));
        started.cancel();
        match shutdown.run_until_cancelled(rejoin::run(&data_dir, &installation, &settings)).await {
            Some(Err(refusal)) => tracing::error!("this master does not rejoin by itself, because {refusal}"),
            Some(Ok(())) => {
                restart.cancel();
                shutdown.cancelled().await;
                return Ok(());
            }
            None => return Ok(()),
        }
    }
    if !keeps_node {
        return Err(error);
    }

    tracing::error!("the node keeps running, but {}", base::error::chain(&error));
    started.cancel();
    shutdown.cancelled().await;
    Ok(())
}

/// Checks that no snapshot restore was interrupted in this data directory.
///
/// # Errors
/// Fails if `hactl cluster snapshot restore` began to replace the database and did not finish.
pub fn reject_interrupted_restore(data_dir: &Path) -> Result<()> {
    if data_dir.join(cleanup::RESTORE_MARKER).exists() {
        return Err(DataDirError::RestoreInterrupted(data_dir.to_owned()).into());
    }
    Ok(())
}

fn flatten_join_result(ended: Result<Result<()>, tokio::task::JoinError>) -> Result<()> {
    match ended {
        Ok(result) => result,
        Err(panic) => Err(panic).context("a role panicked; this is a bug in hactl, please report it with the log"),
    }
}

/// Removes the nftables rules and routes of a stopped node from this machine.
///
/// # Errors
/// Fails if a setting is invalid, or the kernel rejects a change.
pub fn remove_network<'a>(
    data_dir: &'a Path,
    installation: &'a Installation,
    role: &'a InstalledNodeConfig,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let pods = installation.resolve_settings(data_dir)?.cluster_cidr;
        let config = proxy_config(data_dir, installation, role);
        proxy::teardown(&config, pods).await.context("cannot remove the node's rules and routes")
    })
}
