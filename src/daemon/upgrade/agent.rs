//! The [`MachineAgent`] of this machine, which the master and the kubelet of `hactl run` share.
//!
//! **Invariant:** only the machine's own settings decide whether a master may install a binary here or reboot.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Seek;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::task::{self, Supervisor};
use futures::StreamExt;
use kubelet::{PodTester, RestartNotifier};
use parking_lot::Mutex;
use rpc::link::{DataplaneHealth, ProxyLink};
use rpc::machine::{ByteStream, FileStream, MachineAgent, MachineError, MachineErrorKind, VersionInfo};
use rpc::pb;
use rpc::pb::apply_settings_request::Action;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::attempt::{LeaderCall, give_up, never_activated};
use super::directory::{INCOMING, Step, UpgradeDirectory, remove_file};
use super::host::{SystemdHost, UpgradeHost};
use super::settings_trial;
use super::staging::{self, Staging};
use crate::error::{Error, ErrorContextExt};
use crate::installation::Installation;
use crate::live_settings::{Follower, Report};
use crate::settings::ResolvedSettings;
use crate::systemd;

/// The folder of the data directory in which a master that cannot be upgraded keeps binaries for other machines.
const DISTRIBUTION_DIR: &str = "upgrade";
/// Interval at which an unconfirmed binary checks its attempt and its dataplane.
const TRIAL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of failures of an unconfirmed binary's dataplane that causes a rollback.
const MAX_DATAPLANE_FAILURES: u32 = 2;
/// Time after the start of a reboot for which the machine does not describe itself, so that it counts as down.
const SHUTDOWN_TIME: Duration = Duration::from_secs(300);
const OPTED_OUT: &str = "it has the setting `remote-upgrade: false`; upgrade it by hand";
const NO_UNIT: &str = "hactl does not run from its systemd unit there; upgrade it by hand";

impl From<Error> for MachineError {
    fn from(error: Error) -> Self {
        Self::failed(base::error::chain(&error))
    }
}

/// Runs blocking work to its end, even if the caller is cancelled.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, MachineError> + Send + 'static,
) -> Result<T, MachineError> {
    task::catch_panic("machine_agent", "upgrade", task::blocking(work)).await.context("a task of the agent failed")?
}

/// The binary that the systemd unit runs, as it was when this process started.
#[derive(Debug)]
pub(super) struct InstalledBinary {
    path: PathBuf,
    /// The open file, which stays the same when the path is replaced, and its checksum once it is known.
    opened: Mutex<(File, Option<String>)>,
}

impl InstalledBinary {
    pub fn open(path: PathBuf) -> Result<Self, Error> {
        let file = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        Ok(Self { path, opened: Mutex::new((file, None)) })
    }

    fn sha256(&self) -> Result<String, Error> {
        let (file, known) = &mut *self.opened.lock();
        if let Some(sha256) = known {
            return Ok(sha256.clone());
        }
        let hashed = file.rewind().and_then(|()| staging::hash(&*file));
        Ok(known.insert(hashed.with_context(|| format!("cannot read {}", self.path.display()))?).clone())
    }

    /// Returns why the file at the installed path cannot serve as the previous binary, if it cannot.
    fn problem(&self) -> Result<Option<String>, Error> {
        let path = self.path.display();
        let failed = || format!("cannot read {}", self.path.display());
        let installed = fs::symlink_metadata(&self.path).with_context(failed)?;
        if !installed.is_file() {
            return Ok(Some(format!("{path} is not a regular file; replace it with the binary itself")));
        }
        let running = self.opened.lock().0.metadata().with_context(failed)?;
        if (running.dev(), running.ino()) != (installed.dev(), installed.ino())
            && File::open(&self.path).and_then(staging::hash).with_context(failed)? != self.sha256()?
        {
            return Ok(Some(format!("{path} was replaced after hactl started; run `systemctl restart hactl` there")));
        }
        Ok(None)
    }
}

/// The parts of the agent that blocking tasks use.
#[derive(Debug)]
pub(super) struct AgentContext {
    pub data_dir: PathBuf,
    pub cluster_id: String,
    pub build: VersionInfo,
    pub settings: ResolvedSettings,
    pub settings_report: Report,
    pub host: Arc<dyn UpgradeHost>,
    /// The installed binary, or the reason why this installation can never be upgraded.
    pub binary: Result<InstalledBinary, MachineError>,
    pub dataplane: watch::Receiver<DataplaneHealth>,
    pub is_node: bool,
}

/// The agent of this machine.
#[derive(Clone, Debug)]
pub(crate) struct LocalMachineAgent(Arc<AgentState>);

#[derive(Debug)]
struct AgentState {
    context: AgentContext,
    directory: UpgradeDirectory,
    started: Instant,
    /// A random number that identifies this process.
    instance: u64,
    /// Set once systemd has confirmed that this is the main process of the unit.
    is_main_process: OnceLock<()>,
    /// Held while a binary is staged.
    staging: tokio::sync::Mutex<()>,
    /// The time at which this process started a reboot.
    rebooting_since: Mutex<Option<Instant>>,
    restart_request: CancellationToken,
    planned_stop: kubelet::PlannedStop,
    pod_tester: PodTester,
}

/// Finds the binary that the unit of this data directory runs. Blocks.
fn find_binary(data_dir: &Path) -> Result<InstalledBinary, MachineError> {
    let path = systemd::installed_program(data_dir)?.ok_or_else(|| MachineError::rejected(NO_UNIT))?;
    let folder = path.parent().unwrap_or(&path);
    nix::unistd::access(folder, nix::unistd::AccessFlags::W_OK)
        .with_context(|| format!("it must be upgraded by hand, because {} is not writable", folder.display()))?;
    Ok(InstalledBinary::open(path)?)
}

impl LocalMachineAgent {
    /// Creates the agent of a starting `hactl run`, before its kubelet. If this binary has yet to be confirmed, it
    /// tells `restart` so until it is. Blocks briefly.
    pub fn start(
        data_dir: &Path,
        installation: &Installation,
        settings: &Follower,
        commit: &str,
        link: &ProxyLink,
        restart: &RestartNotifier,
        tasks: &Supervisor,
    ) -> Self {
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
        let agent = Self::new(AgentContext {
            binary: find_binary(&data_dir),
            data_dir,
            cluster_id: installation.cluster_id.clone(),
            build: VersionInfo::local(env!("CARGO_PKG_VERSION"), commit, state::VERSION),
            settings: settings.started().clone(),
            settings_report: settings.report.clone(),
            host: Arc::new(SystemdHost),
            dataplane: link.dataplane.subscribe(),
            is_node: installation.node.is_some(),
        });
        if let Err(error) = remove_file(&agent.0.directory.file(INCOMING)) {
            tracing::warn!(error = base::error::chain(&error), "failed to remove an incomplete binary");
        }
        // An unreadable record is reported by `describe`.
        if agent.0.step().is_ok_and(|step| step.is_some_and(Step::is_in_progress)) {
            restart.keep_extended_leases(true);
            let agent = agent.clone();
            let restart = restart.clone();
            tasks.once("follow-upgrade", async move {
                agent.follow_trial().await;
                restart.keep_extended_leases(false);
            });
        }
        agent
    }

    /// Returns the handle that stops the kubelet's pods before this machine reboots or leaves.
    pub fn planned_stop(&self) -> kubelet::PlannedStop {
        self.0.planned_stop.clone()
    }

    pub(super) fn new(context: AgentContext) -> Self {
        let directory = match &context.binary {
            Ok(binary) => UpgradeDirectory::beside(&binary.path),
            Err(_) => UpgradeDirectory::at(context.data_dir.join(DISTRIBUTION_DIR)),
        };
        let started = Instant::now();
        let is_main_process = OnceLock::new();
        let staging = tokio::sync::Mutex::new(());
        let state = AgentState {
            context,
            directory,
            started,
            instance: rand::random(),
            is_main_process,
            staging,
            rebooting_since: Mutex::default(),
            restart_request: CancellationToken::new(),
            planned_stop: kubelet::PlannedStop::default(),
            pod_tester: PodTester::default(),
        };
        // An unreadable record is reported by `describe`.
        if matches!(state.step(), Ok(Some(Step::Install | Step::Verify))) {
            state.test_pod();
        }
        Self(Arc::new(state))
    }

    /// Returns the handle through which the agent asks this machine's kubelet for test pods.
    pub fn pod_tester(&self) -> PodTester {
        self.0.pod_tester.clone()
    }

    /// Returns the token whose cancellation asks this process to execute itself again.
    pub fn restart_request(&self) -> CancellationToken {
        self.0.restart_request.clone()
    }

    /// Waits until the attempt has ended, and ends it early if this binary's dataplane keeps failing.
    async fn follow_trial(&self) {
        // The previous process may have died between recording the attempt and starting the watchdog.
        if let Err(error) = self.run(|state| Ok(state.context.host.start_watchdog(false)?)).await {
            tracing::warn!(%error, "failed to start the upgrade watchdog");
        }
        loop {
            match self.check_trial().await {
                Ok(true) => tokio::time::sleep(TRIAL_POLL_INTERVAL).await,
                Ok(false) => return,
                Err(error) => return tracing::warn!(%error, "failed to follow the upgrade of this machine"),
            }
        }
    }

    /// Returns whether the attempt is still in progress.
    pub(super) async fn check_trial(&self) -> Result<bool, MachineError> {
        self.run(|state| {
            if state.context.dataplane.borrow().failures >= MAX_DATAPLANE_FAILURES {
                give_up(
                    &state.directory,
                    "the dataplane of the new binary, which serves DNS and Ingress, keeps failing",
                )?;
            }
            Ok(state.step()?.is_some_and(Step::is_in_progress))
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AgentState) -> Result<T, MachineError> + Send + 'static,
    ) -> Result<T, MachineError> {
        let state = self.0.clone();
        blocking(move || work(&state)).await
    }
}

impl AgentState {
    fn step(&self) -> Result<Option<Step>, Error> {
        Ok(self.directory.load()?.attempt.map(|attempt| attempt.step))
    }

    fn test_pod(&self) {
        if self.context.is_node {
            self.pod_tester.request();
        }
    }

    /// Returns the installed binary, or a `Rejected` error with the reason why it cannot be upgraded now.
    fn upgradable_binary(&self) -> Result<&InstalledBinary, MachineError> {
        if !self.context.settings.remote_upgrade {
            return Err(MachineError::rejected(OPTED_OUT));
        }
        let binary = self.context.binary.as_ref().map_err(|error| MachineError::rejected(&error.message))?;
        if self.is_main_process.get().is_none() {
            let status =
                self.context.host.status().map_err(|error| MachineError::unavailable(base::error::chain(&error)))?;
            if status.pid != std::process::id() {
                return Err(MachineError::rejected(NO_UNIT));
            }
            if status.program != binary.path {
                return Err(MachineError::rejected(format!(
                    "a drop-in makes hactl.service run {} instead of {}; upgrade it by hand",
                    status.program.display(),
                    binary.path.display()
                )));
            }
            self.is_main_process.get_or_init(|| ());
        }
        // During an attempt the watchdog replaces the file.
        if !self.step()?.is_some_and(Step::is_in_progress)
            && let Some(problem) = binary.problem()?
        {
            return Err(MachineError::rejected(problem));
        }
        Ok(binary)
    }

    /// Returns the reason why this machine cannot be upgraded now, if there is one.
    fn blocker(&self) -> Result<Option<MachineError>, MachineError> {
        match self.upgradable_binary() {
            Ok(_) => Ok(None),
            Err(error) if error.kind == MachineErrorKind::Unavailable => Err(error),
            Err(error) => Ok(Some(error)),
        }
    }

    fn begin<'a>(&'a self, fence: &'a pb::UpgradeFence) -> Result<Option<LeaderCall<'a>>, MachineError> {
        LeaderCall::begin(&self.directory, &*self.context.host, &self.context.cluster_id, fence)
    }

    /// Returns whether masters may reboot this machine. Only the main process of the systemd unit stands for the
    /// machine. Any other, such as one of `hactl local`, is a guest on it.
    fn may_reboot(&self) -> Result<bool, Error> {
        let has_no_unit = self.context.binary.as_ref().is_err_and(|error| error.kind == MachineErrorKind::Rejected);
        if has_no_unit || !self.context.settings.remote_upgrade {
            return Ok(false);
        }
        Ok(self.is_main_process.get().is_some() || self.context.host.status()?.pid == std::process::id())
    }

    fn reboot(&self, boot: &str) -> Result<(), MachineError> {
        if !self.may_reboot()? {
            return Err(MachineError::rejected("hactl is not its systemd unit, or it has `remote-upgrade: false`"));
        }
        let mut since = self.rebooting_since.lock();
        if self.context.host.boot()? != boot || since.is_some_and(|since| since.elapsed() < SHUTDOWN_TIME) {
            return Ok(());
        }
        if self.planned_stop.request() {
            tracing::warn!("rebooting this machine at the request of the leader");
            self.context.host.reboot()?;
            *since = Some(Instant::now());
        }
        Ok(())
    }

    fn apply_settings(&self, request: &pb::ApplySettingsRequest) -> Result<(), MachineError> {
        if request.instance != self.instance || self.restart_request.is_cancelled() {
            return Err(MachineError::unavailable("hactl is restarting"));
        }
        let mut values = BTreeMap::new();
        for pair in &request.values {
            let (name, text) = pair.split_once('=').ok_or_else(|| MachineError::rejected("a setting has no value"))?;
            values.insert(name.to_owned(), text.to_owned());
        }

        let previous = match Action::try_from(request.action) {
            Ok(Action::Try) => self.context.settings.cluster().map_err(Error::from)?.restart_texts(),
            Ok(Action::Restore) => values.clone(),
            Ok(Action::Keep) => return Ok(settings_trial::end(&self.context.data_dir)?),
            Err(_) => return Err(MachineError::rejected("its hactl does not know this action")),
        };
        tracing::info!(?values, "restarting for changed settings at the request of the leader");
        settings_trial::prepare(&self.context.data_dir, values, previous)?;
        self.restart_request.cancel();
        Ok(())
    }

    fn describe(&self) -> Result<pb::MachineDescription, MachineError> {
        if self.rebooting_since.lock().is_some_and(|since| since.elapsed() < SHUTDOWN_TIME) {
            return Err(MachineError::unavailable("it is shutting down"));
        }
        let context = &self.context;
        let binary = self.context.binary.as_ref().ok();
        Ok(pb::MachineDescription {
            build: Some(context.build.clone().into()),
            sha256: binary.map(InstalledBinary::sha256).transpose()?.unwrap_or_default(),
            upgrade_blocker: self.blocker()?.map(|error| error.message).unwrap_or_default(),
            opted_out: !context.settings.remote_upgrade,
            free_bytes: staging::free_bytes(&self.directory, context.settings.disk_reserve)?,
            staged: self.directory.staged()?,
            attempt: self.directory.load()?.attempt.as_ref().map(Into::into),
            program: binary.map(|binary| binary.path.display().to_string()).unwrap_or_default(),
            instance: self.instance,
            boot: if self.may_reboot()? { context.host.boot()? } else { String::new() },
            pod_test: self.pod_tester.result(),
            settings: context.settings_report.current(),
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        })
    }

    /// Checks that this process runs the binary `sha256`, including its dataplane.
    fn check_ready(&self, sha256: &str) -> Result<(), MachineError> {
        if self.context.binary.as_ref().map_err(Clone::clone)?.sha256()? != sha256 {
            return Err(MachineError::unavailable("the new binary is not running yet"));
        }
        let dataplane = *self.context.dataplane.borrow();
        if dataplane.is_pending || dataplane.failures >= MAX_DATAPLANE_FAILURES {
            return Err(MachineError::unavailable("the dataplane of the new binary is not serving yet"));
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl MachineAgent for LocalMachineAgent {
    async fn describe(&self) -> Result<pb::MachineDescription, MachineError> {
        self.run(AgentState::describe).await
    }

    async fn settings(&self) -> Result<Vec<pb::SettingReport>, MachineError> {
        Ok(self.0.context.settings_report.current())
    }

    async fn stage(
        &self,
        request: pb::StageBinaryRequest,
        content: ByteStream,
    ) -> Result<pb::StagedBinary, MachineError> {
        let may_execute = match self.run(AgentState::blocker).await? {
            Some(blocker) if !request.for_distribution => return Err(blocker),
            blocker => blocker.is_none(),
        };
        if !request.for_distribution {
            // The leader compares the new binary's result with this one.
            self.0.test_pod();
        }
        // The task outlives a cancelled call in order to clean up.
        let state = self.0.clone();
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let content = content.take_until(cancelled.cancelled_owned()).boxed();
        let task = task::spawn("stage-binary", async move {
            let _turn = state.staging.lock().await;
            let directory = state.directory.clone();
            let reserve = state.context.settings.disk_reserve;
            Staging { directory, host: &*state.context.host, request, reserve, may_execute }.run(content).await
        });
        task.await.context("a task of the agent failed")?
    }

    async fn read_binary(&self, sha256: String) -> Result<ByteStream, MachineError> {
        staging::read(&self.0.directory, &sha256).await
    }

    async fn activate(&self, fence: pb::UpgradeFence, sha256: String) -> Result<pb::UpgradeAttempt, MachineError> {
        self.run(move |state| {
            let check = || -> Result<_, MachineError> {
                let binary = state.upgradable_binary()?;
                Ok((binary.path.as_path(), binary.sha256()?))
            };
            // A machine that already runs the binary needs none staged.
            if !state.directory.path().exists() && check()?.1 == sha256 {
                state.directory.create()?;
            }
            state.begin(&fence)?.ok_or_else(|| staging::not_staged(&sha256))?.activate(&sha256, check)
        })
        .await
    }

    async fn confirm(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        self.run(move |state| match state.begin(&fence)? {
            Some(call) => call.confirm(|sha256| state.check_ready(sha256)),
            None => Err(MachineError::rejected("the upgrade was not activated on this machine")),
        })
        .await
    }

    async fn roll_back(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        self.run(move |state| {
            state.begin(&fence)?.map_or_else(|| Ok(never_activated(&fence.upgrade_id)), LeaderCall::roll_back)
        })
        .await
    }

    async fn discard(&self, fence: pb::UpgradeFence) -> Result<(), MachineError> {
        self.run(move |state| state.begin(&fence)?.map_or(Ok(()), LeaderCall::discard)).await
    }

    async fn reboot(&self, boot: String) -> Result<(), MachineError> {
        self.run(move |state| state.reboot(&boot)).await
    }

    async fn apply_settings(&self, request: pb::ApplySettingsRequest) -> Result<(), MachineError> {
        self.run(move |state| state.apply_settings(&request)).await
    }

    async fn import_images(&self, size: u64, archive: ByteStream) -> Result<pb::ImportedImages, MachineError> {
        let settings = &self.0.context.settings;
        let thresholds = crate::config::node_policy(settings).pressure;
        match kubelet::import_images(&settings.docker_host, thresholds, size, archive).await {
            Ok(names) => Ok(pb::ImportedImages { names }),
            Err(error) => Err(MachineError::failed(error.to_string())),
        }
    }

    async fn collect(&self, request: pb::CollectDiagnosticsRequest) -> Result<FileStream, MachineError> {
        let AgentContext { data_dir, build, settings, .. } = &self.0.context;
        Ok(crate::diagnostics::collect(data_dir.clone(), Some(settings.clone()), build.commit.clone(), request))
    }
}
