//! `hactl guard`: a separate process that stops a pod before its fencing lease expires, even if the kubelet and Docker are down.
//! Containers get SIGTERM (or their own stop signal) shortly before the deadline, and SIGKILL at the deadline.
//!
//! ```text
//! kubelet ─ renames ─▶ /run/hactl/<node>-<boot>/deadlines ◀─ reads ─ guard ─ signals ─▶ the containers' processes
//! ```
//!
//! It is started with the first grant and ends with the last. A file rather than a socket: either side may die or freeze
//! without the other waiting for it. **Invariant:** the sandbox is killed too, so that a start which a slow engine carries out
//! after the deadline finds no network to join, and fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{SigHandler, Signal, signal};
use nix::time::ClockId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::host::{Host, ThisMachine};
use crate::runtime::hollow::Hollow;
use crate::runtime::orphans;

/// In memory: a full or hanging disk ends no grant.
const HOME: &str = "/run/hactl";
const LOOK: Duration = Duration::from_millis(100);

/// One pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Deadline {
    /// By the guard's clock.
    pub until: Duration,
    pub containers: BTreeSet<String>,
    /// The stop signal of each container, by id; empty for SIGTERM. Sandboxes have no entry: the others need them to shut down.
    pub stop_signals: BTreeMap<String, String>,
    /// How long before `until` the containers get SIGTERM.
    pub termination_grace: Duration,
    /// Whether `until` includes the extension for a planned restart.
    pub extended: bool,
}

impl Deadline {
    /// When the containers get SIGTERM, by the guard's clock.
    pub fn terminate_at(&self) -> Duration {
        self.until.saturating_sub(self.termination_grace)
    }
}

/// The containers that got SIGTERM, and when each gets SIGKILL. A late renewal does not cancel that: a process that has begun to
/// shut down, such as a database that waits for its clients, may never serve again.
#[derive(Default)]
struct Terminations(BTreeMap<String, Duration>);

impl Terminations {
    /// Returns the containers that get their stop signal now.
    fn begin(&mut self, deadlines: &Deadlines, now: Duration) -> Vec<(String, Signal)> {
        let mut begun = Vec::new();
        for pod in deadlines.values().filter(|pod| (pod.terminate_at()..pod.until).contains(&now)) {
            for (id, signal) in &pod.stop_signals {
                if !self.0.contains_key(id) {
                    self.0.insert(id.clone(), pod.until);
                    begun.push((id.clone(), parse_signal(signal).unwrap_or(Signal::SIGTERM)));
                }
            }
        }
        begun
    }

    /// Returns the containers whose grace period has ended.
    fn take_overdue(&mut self, now: Duration) -> Vec<String> {
        self.0.extract_if(.., |_, deadline| *deadline <= now).map(|(id, _)| id).collect()
    }
}

/// Parses an image's `STOPSIGNAL`: a number, or a name with or without `SIG`.
fn parse_signal(text: &str) -> Option<Signal> {
    match text.parse::<i32>() {
        Ok(number) => Signal::try_from(number).ok(),
        Err(_) => format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG")).parse().ok(),
    }
}

/// By pod uid.
pub type Deadlines = BTreeMap<String, Deadline>;

/// What outlives a kubelet and keeps its deadlines.
pub trait Guard: Send + Sync + 'static {
    /// A clock that never jumps and goes on while the machine sleeps.
    fn now(&self) -> Duration;
    /// What it was told last since the machine started.
    fn recall(&self) -> Deadlines;
    /// Whether it could kill this running container. May block.
    fn reaches(&self, id: &str) -> bool;
    /// When this returns well, it keeps these instead. May block.
    fn hold(&self, deadlines: &Deadlines) -> io::Result<()>;
}

/// The guard of a real node.
pub struct Process {
    dir: PathBuf,
}

impl Process {
    pub(crate) fn of(cluster_id: &str, node_uid: &str) -> Self {
        let name = format!("{}-{}", crate::podspec::short_hash(cluster_id, node_uid), ThisMachine.identity().boot_id);
        Self { dir: Path::new(HOME).join(name) }
    }

    /// Of a node whose containers are gone; the process ends with its deadlines.
    pub(crate) fn remove(&self) {
        // Most nodes never had one, and a reboot removes what stays.
        let _ = fs::remove_dir_all(&self.dir);
    }

    fn read(&self) -> io::Result<Deadlines> {
        Ok(serde_json::from_slice(&fs::read(self.dir.join("deadlines"))?)?)
    }

    /// `None`: a guard runs.
    fn lock(&self) -> io::Result<Option<File>> {
        let file = File::options().create(true).append(true).open(self.dir.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Until no deadline is ahead and nothing runs beyond its own; those that it knew last.
    fn keep(&self, mut deadlines: Deadlines) -> Deadlines {
        // Whose containers were found dead, as of these deadlines.
        let mut done = Deadlines::new();
        let mut terminations = Terminations::default();
        loop {
            // The clock first: a deadline that was put off in time is never taken for past.
            let now = self.now();
            // What cannot be read puts nothing off.
            deadlines = self.read().unwrap_or(deadlines);
            done.retain(|uid, known| deadlines.get(uid) == Some(known));
            let past = deadlines.iter().filter(|(uid, pod)| pod.until <= now && !done.contains_key(*uid));
            let past: Deadlines = past.map(|(uid, pod)| (uid.clone(), pod.clone())).collect();
            let overdue = terminations.take_overdue(now);
            let ids: Vec<&String> = past.values().flat_map(|pod| &pod.containers).chain(&overdue).collect();
            if ids.is_empty() || orphans::kill_containers(&ids) == 0 {
                done.extend(past);
            }
            let terminating = terminations.begin(&deadlines, now);
            if !terminating.is_empty() {
                orphans::terminate_containers(&terminating);
            }
            if done == deadlines && terminations.0.is_empty() {
                return deadlines;
            }
            std::thread::sleep(LOOK);
        }
    }
}

impl Guard for Process {
    fn reaches(&self, id: &str) -> bool {
        orphans::can_kill(id)
    }

    fn now(&self) -> Duration {
        // Every Linux has this clock; without it every deadline would be past.
        ClockId::CLOCK_BOOTTIME.now().map_or(Duration::MAX, Duration::from)
    }

    fn recall(&self) -> Deadlines {
        self.read().unwrap_or_default()
    }

    fn hold(&self, deadlines: &Deadlines) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let draft = self.dir.join("draft");
        fs::write(&draft, serde_json::to_vec(deadlines)?)?;
        fs::rename(draft, self.dir.join("deadlines"))?;
        let Some(lock) = self.lock()? else { return Ok(()) };
        // This very program, also when an upgrade has put another in its place. The lock is its own from its first moment.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("hactl").arg("guard").arg(&self.dir).process_group(0).env("TOKIO_WORKER_THREADS", "1");
        let mut child = command.stdin(lock).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        std::thread::Builder::new().name("guard".into()).spawn(move || child.wait()).map(drop)
    }
}

/// The guard itself, whose standard input is the locked file. It writes nothing: a full pipe or disk could hold it up.
///
/// # Errors
/// When it was not started by a kubelet.
pub fn run(dir: PathBuf) -> io::Result<()> {
    use std::os::fd::AsFd;
    for ignored in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
        // SAFETY: no handler is installed.
        unsafe { signal(ignored, SigHandler::SigIgn) }?;
    }
    // Where it may not go before others, the margin must do.
    let _ = fs::write("/proc/self/oom_score_adj", "-1000");
    // SAFETY: takes and gives numbers only.
    unsafe { libc::nice(-20) };
    let (guard, lock) = (Process { dir }, File::from(io::stdin().as_fd().try_clone_to_owned()?));
    let mut deadlines = guard.read()?;
    loop {
        let kept = guard.keep(deadlines);
        lock.unlock()?;
        // A kubelet that wrote just now found the lock taken, and counts on this process.
        match guard.read() {
            Ok(newer) if newer != kept && lock.try_lock().is_ok() => deadlines = newer,
            _ => return Ok(()),
        }
    }
}

/// The guard of a hollow engine: a task, on tokio's clock, for as long as this lives.
pub struct Task {
    begun: Instant,
    deadlines: watch::Sender<Deadlines>,
}

impl Task {
    pub fn start(engine: Arc<Hollow>) -> Self {
        let (begun, (deadlines, mut told)) = (Instant::now(), watch::channel(Deadlines::new()));
        tokio::spawn(async move {
            loop {
                let now = begun.elapsed();
                let (past, ahead): (Vec<_>, Vec<_>) =
                    told.borrow_and_update().values().cloned().partition(|pod| pod.until <= now);
                past.iter().flat_map(|pod| &pod.containers).for_each(|id| engine.end(id, 137));
                let next = ahead.iter().map(|pod| pod.until - now).min().unwrap_or(Duration::MAX);
                if let Ok(Err(_)) = tokio::time::timeout(next, told.changed()).await {
                    return;
                }
            }
        });
        Self { begun, deadlines }
    }
}

impl Guard for Task {
    fn reaches(&self, _id: &str) -> bool {
        true
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn recall(&self) -> Deadlines {
        self.deadlines.borrow().clone()
    }

    fn hold(&self, deadlines: &Deadlines) -> io::Result<()> {
        self.deadlines.send_replace(deadlines.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_get_one_stop_signal_before_the_deadline_and_a_late_renewal_does_not_cancel_the_kill() {
        let seconds = Duration::from_secs;
        let lease_until = |until| {
            let pod = Deadline {
                until: seconds(until),
                containers: ["app".into(), "sandbox".into()].into(),
                stop_signals: [("app".into(), "int".into())].into(),
                termination_grace: seconds(2),
                extended: false,
            };
            Deadlines::from([("pod".into(), pod)])
        };
        let mut terminations = Terminations::default();
        assert!(terminations.begin(&lease_until(10), seconds(7)).is_empty());
        assert_eq!(terminations.begin(&lease_until(10), seconds(8)), [("app".to_owned(), Signal::SIGINT)]);
        assert!(terminations.begin(&lease_until(10), seconds(9)).is_empty());
        assert!(terminations.begin(&lease_until(20), seconds(9)).is_empty());
        assert!(terminations.take_overdue(seconds(9)).is_empty());
        assert_eq!(terminations.take_overdue(seconds(10)), ["app"]);
    }

    #[test]
    fn deadlines_written_by_an_earlier_build_are_read() {
        let old = r#"{"pod": {"until": {"secs": 9, "nanos": 0}, "containers": ["app"]}}"#;
        let deadlines: Deadlines = serde_json::from_str(old).expect("readable");
        assert_eq!(deadlines["pod"].terminate_at(), Duration::from_secs(9));
    }
}
