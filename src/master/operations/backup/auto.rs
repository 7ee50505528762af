//! Automatic snapshots: the leader saves one periodically and after changes (`changes`), and deletes older ones.
//!
//! ```text
//!   leading ─▶ due? ─▶ record the attempt (fenced by term) ─▶ save ─▶ record it ─▶ apply `snapshot-retention`
//! ```
//!
//! The time of the last snapshot is stored in the replicated state, so that a new leader continues the schedule. A
//! change of keys makes one due at once: the last one has keys that may be stolen, and needs one that may be lost.
//! With the default destination, each other master follows that record and saves a snapshot to its own disk.
//! Every master probes any other destination, so that a fault is reported before that master leads.
//!
//! **Invariant:** only a leader that could record its attempt writes to a `snapshot-dir`, which may be shared.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::health::{Pending, Progress, Registry, Stall};
use base::task;
use futures::future::BoxFuture;
use jiff::Timestamp;
use problem::{Code, Problem};
use replica::{Replica, Term};
use rpc::pki::unix_now;
use state::State;
use tokio::time::Instant;

use super::changes::ChangeWatch;
use super::retention::{name, names_to_prune, prefix, thin_out};
use super::schedule::Inputs;
use crate::Error;
use crate::check::Check;
use crate::config::Config;
use crate::operations::backup::capture::Capturer;
use crate::snapshot::source::AUTOMATIC_SLOT;
use crate::snapshot::target::{AutoSnapshotConfig, SnapshotDestination};
use crate::storage::records::{self, AutomaticSnapshotRecord};

/// The subject under which a damaged file is raised in the health registry.
const SCRUB_SUBJECT: &str = "snapshot-files";
/// Delay before a failed or interrupted automatic snapshot is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Interval between checks whether an automatic snapshot is due. Names differ only by the second.
const MIN_ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the time of the last snapshot is copied from the replicated state to its metric.
const METRICS_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which an operation on the destination counts as stalled, for an empty cluster.
const MIN_STALL_LIMIT: Duration = Duration::from_secs(20);
/// The slowest rate of saving to a directory that does not count as stalled.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
/// Interval at which every master probes a directory, or a bucket that has failed.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Interval at which every master probes a working bucket, whose requests may cost money.
const BUCKET_PROBE_INTERVAL: Duration = Duration::from_secs(300);

/// Saves and prunes automatic snapshots.
#[derive(Clone)]
pub(crate) struct Saver {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub capturer: Capturer,
    pub health: Registry<Check>,
    /// The unfinished operations on the destination.
    pub progress: Progress,
}

impl Saver {
    /// Does the work of the leader of `term`, or else that of every master, by the settings in effect.
    pub(crate) fn follow_settings(self, term: Option<Term>) -> BoxFuture<'static, ()> {
        let channel = self.config.cluster_settings.clone();
        let replica = self.replica.clone();
        let keys = self.capturer.keys.clone();
        Box::pin(channel.restart_on_change(
            move |settings| Inputs::read(settings, &replica.local_state(), &*keys),
            move |inputs| self.clone().work(inputs, term),
        ))
    }

    async fn work(self, inputs: Inputs, term: Option<Term>) {
        let data_dir = self.config.data_dir.clone();
        let login = self.clone().save_login(inputs.clone());
        let schedule = task::blocking(move || inputs.resolve(&data_dir)).await;
        match (term, schedule) {
            (None, schedule) => _ = tokio::join!(self.monitor(schedule), login),
            (Some(term), Ok(Some(schedule))) => self.run(schedule, term).await,
            // `monitor` reports an error.
            (Some(_), _) => {}
        }
        std::future::pending().await
    }

    async fn save_login(self, inputs: Inputs) {
        // A state that lacks the Secret because it is behind must not take the login away.
        crate::settings::catch_up(&self.replica).await;
        let data_dir = self.config.data_dir.clone();
        if let Err(error) = task::blocking(move || inputs.save_login(&data_dir)).await {
            tracing::warn!(%error, "failed to keep the login of the snapshots' bucket");
        }
    }

    /// Reports what would keep this master from saving, and keeps its own copy if the destination is the default.
    async fn monitor(self, schedule: Result<Option<AutoSnapshotConfig>, Error>) {
        let health = self.health.about(::settings::setting!(snapshot_dir).name);
        health.clear(Check::Snapshots);
        self.health.clear(Check::SnapshotAge);
        self.health.about(SCRUB_SUBJECT).clear(Check::Snapshots);
        let schedule = match schedule {
            Ok(Some(schedule)) => schedule,
            Ok(None) => return metrics::gauge!("hactl_snapshot_interval_seconds").set(f64::INFINITY),
            Err(error) => {
                let message = format!("cannot save automatic snapshots: {error}");
                return health.raise(Check::Snapshots, destination_problem(message));
            }
        };

        let own = async {
            if schedule.on_every_master {
                tokio::join!(self.follow(&schedule, &health), self.scrub(&schedule));
            } else {
                self.probe_periodically(&schedule, &health).await
            }
        };
        let overdue = report_overdue(self.replica.clone(), schedule.clone(), self.health.clone());
        tokio::join!(own, overdue, export_metrics(self.replica.clone(), schedule.interval));
    }

    /// Checks the snapshots on this master's own disk.
    async fn scrub(&self, schedule: &AutoSnapshotConfig) {
        if let SnapshotDestination::Directory(dir) = &schedule.target {
            super::scrub::run(dir.clone(), prefix(&self.config.cluster_id), self.health.about(SCRUB_SUBJECT)).await;
        }
    }

    async fn probe_periodically(&self, schedule: &AutoSnapshotConfig, health: &Registry<Check>) {
        let is_bucket = matches!(schedule.target, SnapshotDestination::ObjectStore { .. });
        let mut backoff = Backoff::new(PROBE_INTERVAL, if is_bucket { RETRY_DELAY } else { PROBE_INTERVAL });
        loop {
            if let Err(error) = self.probe(schedule).await {
                health.raise(Check::Snapshots, save_problem(schedule, &error));
                backoff.wait().await;
                continue;
            }
            health.clear(Check::Snapshots);
            backoff.reset();
            tokio::time::sleep(if is_bucket { BUCKET_PROBE_INTERVAL } else { PROBE_INTERVAL }).await;
        }
    }

    /// Checks that this master can use the destination, and that a snapshot fits.
    async fn probe(&self, schedule: &AutoSnapshotConfig) -> Result<(), Error> {
        let _pending = self.begin(schedule);
        if !schedule.on_every_master {
            let may_create = self.config.own_snapshot_dir == Some(schedule.target.to_string());
            schedule.target.probe(self.config.reserved.clone(), may_create).await?;
        }
        let expected_bytes = self.replica.local_state().bytes();
        schedule.target.check_free_space(expected_bytes, self.config.store_limits.disk_reserve).await
    }

    /// Saves automatic snapshots in `term`.
    async fn run(self, schedule: AutoSnapshotConfig, term: Term) {
        // Only the current leader reports a failed snapshot.
        let _clear_failure = DropGuard::new(Check::Snapshots, |check| self.health.clear(check));
        self.wait_for_recovery_key().await;
        let mut waiting_since = Instant::now();
        let mut tried_keys = None;
        let mut changes = ChangeWatch::default();
        loop {
            let keys = self.capturer.key_fingerprint();
            let mut last = records::automatic_snapshot(&self.replica.local_state());
            // A new destination has no snapshot yet, and neither have new keys.
            if let Some(last) = &mut last
                && (last.keys != keys || (!schedule.on_every_master && !is_saved_in(last, &schedule.target)))
            {
                last.saved = 0;
                if tried_keys.as_ref() != Some(&keys) {
                    last.tried = 0;
                }
            }
            // The monotonic clock limits the wait, in case the wall clock is set back meanwhile.
            let is_overdue = waiting_since.elapsed() >= schedule.interval;
            let state = self.replica.local_state();
            let is_changed = changes.is_due(&state, last.as_ref(), unix_now()).await;
            let interval = if is_changed { RETRY_DELAY.min(schedule.interval) } else { schedule.interval };
            if is_overdue || time_until_next(last, unix_now(), interval).is_zero() {
                // Before the capture, so that a change meanwhile leads to another snapshot.
                let configuration = changes.before_save(state).await;
                self.attempt(&schedule, term, configuration).await;
                tried_keys = Some(keys);
                waiting_since = Instant::now();
            }
            tokio::time::sleep(MIN_ATTEMPT_INTERVAL).await;
        }
    }

    /// Keeps a snapshot on this master that is as recent as the last one of the leader. Runs on every master.
    async fn follow(&self, schedule: &AutoSnapshotConfig, health: &Registry<Check>) {
        let mut backoff = Backoff::new(MIN_ATTEMPT_INTERVAL, RETRY_DELAY);
        let mut followed = 0;
        loop {
            tokio::time::sleep(MIN_ATTEMPT_INTERVAL).await;
            let saved = records::automatic_snapshot(&self.replica.local_state()).unwrap_or_default().saved;
            // A master that cannot read reports that itself. It is not a failure of its snapshots.
            if saved == followed || self.replica.read().await.is_err() {
                continue;
            }

            match self.catch_up(schedule, saved).await {
                Ok(()) => {
                    followed = saved;
                    backoff.reset();
                    health.clear(Check::Snapshots);
                }
                Err(error) => {
                    report_failure(health, schedule, &error);
                    backoff.wait().await;
                }
            }
        }
    }

    /// Saves a snapshot and prunes old ones, unless the destination has one of the Unix time `saved` or later.
    async fn catch_up(&self, schedule: &AutoSnapshotConfig, saved: i64) -> Result<(), Error> {
        let cluster_id = &self.config.cluster_id;
        let pending = self.begin(schedule);
        let files = schedule.target.list().await?.files;
        drop(pending);

        let recent = name(cluster_id, saved)..=name(cluster_id, saved.max(unix_now()));
        if files.keys().any(|name| recent.contains(name)) {
            return Ok(());
        }

        let created = self.write(schedule).await?;
        report_success(schedule, &name(cluster_id, created));
        let _pending = self.begin(schedule);
        self.prune(schedule, &[], created).await
    }

    /// Waits until the cluster has a key to encrypt snapshots to, and reports its absence meanwhile.
    async fn wait_for_recovery_key(&self) {
        loop {
            let state = self.replica.local_state();
            if records::snapshot_keys(&state).is_some() {
                return self.health.clear(Check::Snapshots);
            }
            let message = "saves no automatic snapshots, because the cluster has no recovery key";
            let remedy = "Create one with `hactl cluster recovery-key rotate`, or set `snapshot-interval=off`";
            self.health.raise(Check::Snapshots, Problem::new(Code::SnapshotsFailing, message, remedy));
            let revision = state.revision();
            drop(state);
            self.replica.changed(records::recovery_key_filter(), revision).await;
        }
    }

    async fn attempt(&self, schedule: &AutoSnapshotConfig, term: Term, configuration: u64) {
        match self.save(schedule, term, configuration).await {
            Ok(Some(AutomaticSnapshotRecord { name, saved, recent, .. })) => {
                report_success(schedule, &name);
                let _pending = self.begin(schedule);
                match self.prune(schedule, &recent, saved).await {
                    Ok(()) => self.health.clear(Check::Snapshots),
                    Err(error) => {
                        let message = format!("cannot remove old snapshots from {}: {error}", schedule.target);
                        self.health.raise(Check::Snapshots, destination_problem(message));
                    }
                }
            }
            // Losing leadership is not a snapshot failure.
            Ok(None) => {}
            Err(error) => report_failure(&self.health, schedule, &error),
        }
    }

    /// Saves one automatic snapshot and returns its record, or `None` if this member no longer leads.
    async fn save(
        &self,
        schedule: &AutoSnapshotConfig,
        term: Term,
        configuration: u64,
    ) -> Result<Option<AutomaticSnapshotRecord>, Error> {
        let to_error = |status: tonic::Status| Error::Rejected(status.message().to_owned());
        let before = records::automatic_snapshot(&self.replica.local_state()).unwrap_or_default();
        let attempted = AutomaticSnapshotRecord { tried: unix_now(), ..before };
        if !records::record_automatic_snapshot(&self.replica, term, &attempted, Timestamp::now())
            .await
            .map_err(to_error)?
        {
            return Ok(None);
        }
        // Before the capture, so that a change meanwhile leads to another snapshot.
        let keys = self.capturer.key_fingerprint();
        let created = self.write(schedule).await?;
        let name = name(&self.config.cluster_id, created);
        let destination = schedule.target.to_string();
        let endpoint = schedule.target.endpoint().to_owned();
        let master = self.config.name.clone();
        let recent = [thin_out(attempted.recent, schedule, attempted.saved.min(created - 1)), vec![created]].concat();
        let tried = attempted.tried;
        let saved = AutomaticSnapshotRecord {
            tried,
            saved: created,
            name,
            destination,
            master,
            endpoint,
            keys,
            configuration,
            recent,
        };
        // A leader that was deposed meanwhile has saved one extra snapshot, which is harmless.
        records::record_automatic_snapshot(&self.replica, term, &saved, Timestamp::now()).await.map_err(to_error)?;
        Ok(Some(saved))
    }

    /// Writes a snapshot of the current state to the destination, and returns its time in Unix seconds.
    async fn write(&self, schedule: &AutoSnapshotConfig) -> Result<i64, Error> {
        // A bucket that cannot be listed may still accept the snapshot.
        if matches!(schedule.target, SnapshotDestination::Directory(_)) {
            self.probe(schedule).await?;
        }

        let captured = self.capturer.capture(&AUTOMATIC_SLOT).await;
        let source = captured.map_err(|status| Error::Rejected(status.message().to_owned()))?;
        let created = source.header.created;

        let _pending = self.begin(schedule);
        schedule.target.put(&name(&self.config.cluster_id, created), source).await?;
        Ok(created)
    }

    /// Applies the retention after the snapshot of the Unix time `saved`.
    async fn prune(&self, schedule: &AutoSnapshotConfig, recorded: &[i64], saved: i64) -> Result<(), Error> {
        let names = Vec::from_iter(schedule.target.list().await?.files.into_keys());
        // The snapshot has brought the state up to date, but the schedule follows it with a delay.
        let is_outdated = crate::settings::read(&self.replica.local_state())
            .is_some_and(|stored| stored.snapshots_kept() > schedule.keep);
        if is_outdated {
            return Ok(());
        }

        for name in names_to_prune(&names, (&self.config.cluster_id, self.config.epoch), schedule, recorded, saved) {
            schedule.target.remove(&name).await?;
            tracing::info!(name, "old automatic snapshot removed");
        }
        Ok(())
    }

    /// Records the start of an operation on the destination, so that it is reported if it hangs.
    fn begin(&self, schedule: &AutoSnapshotConfig) -> Pending {
        let message = format!("cannot save automatic snapshots to {}: it does not respond", schedule.target);
        let stall = Stall {
            limit: stall_limit(&self.replica.local_state(), &schedule.target),
            kind: Check::Snapshots,
            problem: destination_problem(message),
        };
        self.health.watch("snapshot-destination", &self.progress, stall);
        self.progress.begin()
    }
}

fn destination_problem(message: String) -> Problem {
    let remedy = "Check that the folder or bucket exists, its free space and its permissions (for a bucket, the \
                  Secret kube-system/hactl-snapshot-s3), or change `snapshot-dir`";
    Problem::new(Code::SnapshotsFailing, message, remedy)
}

fn report_success(schedule: &AutoSnapshotConfig, name: &str) {
    tracing::info!(name, to = %schedule.target, "automatic snapshot saved");
    metrics::counter!("hactl_snapshots_total", "result" => "saved").increment(1);
}

fn report_failure(health: &Registry<Check>, schedule: &AutoSnapshotConfig, error: &Error) {
    tracing::error!(to = %schedule.target, %error, "failed to save automatic snapshot");
    metrics::counter!("hactl_snapshots_total", "result" => "failed").increment(1);
    health.raise(Check::Snapshots, save_problem(schedule, error));
}

fn save_problem(schedule: &AutoSnapshotConfig, error: &Error) -> Problem {
    destination_problem(format!("cannot save automatic snapshots to {}: {error}", schedule.target))
}

/// Returns the longest time that saving a snapshot of `state` may take.
fn stall_limit(state: &State, target: &SnapshotDestination) -> Duration {
    let rate = match target {
        SnapshotDestination::Directory(_) => MIN_BYTES_PER_SECOND,
        SnapshotDestination::ObjectStore { .. } => crate::snapshot::s3::MIN_BYTES_PER_SECOND,
    };
    MIN_STALL_LIMIT + Duration::from_secs(state.bytes() / rate)
}

/// Reports that the last snapshot is older than the interval, whatever the cause.
///
/// Only the leader reports it. Every master measures the delay, so that a change of leader does not restart the grace
/// period, which covers one interrupted attempt and the next one.
async fn report_overdue(replica: Replica, schedule: AutoSnapshotConfig, health: Registry<Check>) {
    let interval = schedule.interval;
    let mut last_saved = 0;
    let mut due_since = Instant::now();
    loop {
        tokio::time::sleep(MIN_ATTEMPT_INTERVAL).await;
        let state = replica.local_state();
        let saved = records::automatic_snapshot(&state).unwrap_or_default().saved;
        let is_possible = replica.leadership().borrow().serving && records::snapshot_keys(&state).is_some();
        if !is_possible || saved != last_saved || !time_left(saved, unix_now(), interval).is_zero() {
            due_since = Instant::now();
        }
        last_saved = saved;

        let grace = RETRY_DELAY.min(interval) + stall_limit(&state, &schedule.target);
        let is_leader = replica.leadership().borrow().leading.is_some();
        if is_leader && due_since.elapsed() > grace {
            let message = "reports that no automatic snapshot was saved within snapshot-interval";
            let remedy = "See its log, and save one with `hactl cluster snapshot save cluster.snapshot`";
            health.raise(Check::SnapshotAge, Problem::new(Code::SnapshotsFailing, message, remedy));
        } else {
            health.clear(Check::SnapshotAge);
        }
    }
}

/// Keeps the metrics of automatic snapshots current on every master, so that they survive a change of leader.
async fn export_metrics(replica: Replica, interval: Duration) {
    metrics::gauge!("hactl_snapshot_interval_seconds").set(interval.as_secs_f64());
    for result in ["saved", "failed"] {
        metrics::counter!("hactl_snapshots_total", "result" => result).increment(0);
    }
    loop {
        let last = records::automatic_snapshot(&replica.local_state()).unwrap_or_default();
        metrics::gauge!("hactl_snapshot_last_saved_seconds").set(last.saved as f64);
        tokio::time::sleep(METRICS_INTERVAL).await;
    }
}

/// Returns whether the `last` snapshot went to `target`. A bucket of the same name on another server is another one.
fn is_saved_in(last: &AutomaticSnapshotRecord, target: &SnapshotDestination) -> bool {
    last.destination == target.to_string() && last.endpoint == target.endpoint()
}

/// Returns the time until the next automatic snapshot is due.
fn time_until_next(last: Option<AutomaticSnapshotRecord>, now: i64, interval: Duration) -> Duration {
    let Some(last) = last else { return Duration::ZERO };
    let retry = time_left(last.tried, now, RETRY_DELAY.min(interval));
    time_left(last.saved, now, interval).max(retry)
}

/// Returns what is left at `now` of a `period` that began at `start`, both in Unix seconds. Nothing is left if `start`
/// is in the future: one of the two clocks was wrong, so its age is unknown.
fn time_left(start: i64, now: i64, period: Duration) -> Duration {
    let age = u64::try_from(now.saturating_sub(start));
    age.map_or(Duration::ZERO, |age| period.saturating_sub(Duration::from_secs(age)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3600;

    #[tokio::test(start_paused = true)]
    async fn an_overdue_snapshot_is_reported_after_a_grace_period() {
        let (replica, _controls) = replica::memory::start_controlled(State::default());
        let authentication_key = crate::snapshot::SnapshotRecoveryKey::generate().authentication_key();
        let keys = records::SnapshotKeys { recipient: "age1".into(), authentication_key };
        records::put_snapshot_keys(&replica, &keys, Timestamp::now()).await.expect("set the key");
        let health = Registry::<Check>::default();
        let target = SnapshotDestination::Directory("/".into());
        let schedule =
            AutoSnapshotConfig { interval: Duration::from_secs(3600), keep: 1, target, on_every_master: true };
        base::task::spawn("test", report_overdue(replica.clone(), schedule, health.clone()));

        for (age, is_overdue) in [(DAY, true), (0, false), (-DAY, true)] {
            let record = AutomaticSnapshotRecord { saved: unix_now() - age, ..Default::default() };
            assert!(records::record_automatic_snapshot(&replica, 1, &record, Timestamp::now()).await.expect("record"));
            tokio::time::sleep(RETRY_DELAY).await;
            assert!(health.current().is_empty(), "age {age}");

            tokio::time::sleep(2 * MIN_STALL_LIMIT).await;
            let code = health.current().get(Check::SnapshotAge).map(|problem| problem.code);
            assert_eq!(code, is_overdue.then_some(Code::SnapshotsFailing), "age {age}");
        }
    }

    #[test]
    fn another_server_is_a_new_destination() {
        let destination = "s3://vault/backups";
        let endpoint = "https://one.example";
        let last = AutomaticSnapshotRecord {
            destination: destination.into(),
            endpoint: endpoint.into(),
            ..Default::default()
        };
        for (url, expected) in [(endpoint, true), ("https://two.example", false)] {
            let secret = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b"), ("AWS_ENDPOINT_URL", url)];
            let secret =
                crate::settings::secrets::Values::from(secret.map(|(key, value)| (key.to_owned(), value.to_owned())));
            let target = SnapshotDestination::parse(destination, Some(&secret)).expect("valid");
            assert_eq!(is_saved_in(&last, &target), expected, "{url}");
        }
    }

    #[test]
    fn the_next_snapshot_is_due_after_the_interval_or_the_retry_delay() {
        let hour = Duration::from_secs(3600);
        let last = |attempted, saved| Some(AutomaticSnapshotRecord { tried: attempted, saved, ..Default::default() });
        for (last, now, expected) in [
            (None, 1_000_000, 0),
            (last(1_000_000, 1_000_000), 1_000_000, 3600),
            (last(1_000_000, 1_000_000), 1_003_600, 0),
            (last(1_003_600, 1_000_000), 1_003_610, 50),
            (last(1_000_010, 0), 1_000_020, 50),
            (last(9_000_000, 9_000_000), 1_000_000, 0),
            (last(1_000_000, 9_000_000), 1_000_010, 50),
            (last(9_000_000, 1_000_000), 1_003_600, 0),
        ] {
            assert_eq!(time_until_next(last, now, hour).as_secs(), expected, "at {now}");
        }
    }
}
