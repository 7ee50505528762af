//! `hactl guard`: a separate process that stops a pod before its fencing lease expires, even if the kubelet and the
//! container runtime are down.
//! Containers get SIGTERM (or their own stop signal) shortly before the deadline, and SIGKILL at the deadline.
//! A pod on NFS is killed earlier, so that its writes can be flushed. Those pending at the deadline are discarded.
//!
//! ```text
//! kubelet ─ renames ─▶ /run/hactl/<node>-<boot>/deadlines ◀─ reads ─ guard ─ signals ─▶ the containers' processes
//! ```
//!
//! The extension of a lease covers the absence of hactl, but not that of the network. If the masters' machines do not
//! respond for as long as an ordinary lease lasts, the guard revokes it, and tells the kubelet in a second file.
//!
//! The guard starts with the first lease and exits after the last. It reads a file rather than a socket, so that either
//! side may die or freeze without blocking the other. **Invariant:** the sandbox is killed too, so that a container
//! which a slow runtime starts after the deadline has no network to join, and fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sys::signal::{SigHandler, Signal, signal};
use nix::time::ClockId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::fencing::contact::ContactMonitor;
use crate::fencing::nfs::{NfsFence, Superblock};
use crate::host::{Host, LinuxHost};
use crate::runtime::hollow::HollowRuntime;
use crate::runtime::processes;

/// Parent directory of the guards' files. It is on a tmpfs, so that a full or hanging disk cannot cause a lease to
/// expire.
const RUNTIME_DIR: &str = "/run/hactl";
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The file that a running guard keeps locked. Its number changes when the deadlines get a field that must be enforced,
/// so that an upgraded kubelet starts its own guard beside the running one.
const LOCK_FILE: &str = "lock-3";
/// The file with the [`LeaseDeadlines`], which only the kubelet writes.
const DEADLINES_FILE: &str = "deadlines";
/// The file with the [`Revocations`], which only the guard writes.
const REVOCATIONS_FILE: &str = "revocations";

/// The fencing lease of one pod, as the guard enforces it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FencingLeaseDeadline {
    /// Time at which the lease expires, on the guard's clock.
    pub until: Duration,
    /// IDs of the containers, including sandboxes, to kill when the lease expires.
    pub containers: BTreeSet<String>,
    /// The stop signal of each container, by ID; empty for SIGTERM. Sandboxes have no entry, because the other
    /// containers need them while they shut down.
    pub stop_signals: BTreeMap<String, String>,
    /// How long before `until` the containers get SIGTERM.
    pub termination_grace: Duration,
    /// Whether `until` includes the extension for a planned restart.
    pub extended: bool,
    /// How long the lease lasts without an extension. Zero if it was never renewed.
    pub duration: Duration,
    /// When the last renewal was requested, on the guard's clock.
    pub renewed_at: Duration,
    /// The masters' API addresses at the last renewal, as `host:port`.
    pub masters: Vec<String>,
    /// Whether the pod has NFS or CSI mounts.
    pub has_mounts: bool,
    /// Whether an earlier lease has expired while the pod had these mounts.
    pub lapsed: bool,
    /// Whether the pod has stopped and waits for its NFS writes. No renewal prolongs its lease, which bounds that wait.
    pub is_releasing: bool,
    /// The NFS file systems whose pending writes are discarded when the lease expires.
    pub superblocks: BTreeSet<Superblock>,
}

impl FencingLeaseDeadline {
    /// When the containers get SIGTERM, by the guard's clock.
    pub fn terminate_at(&self) -> Duration {
        self.until.saturating_sub(self.termination_grace)
    }

    /// Returns whether the pod is in the second half of its termination grace, which is kept for its NFS writes.
    fn must_flush(&self, now: Duration) -> bool {
        let start = self.until.saturating_sub(self.termination_grace / 2);
        !self.superblocks.is_empty() && (start..self.until).contains(&now)
    }

    /// Returns whether the pod's mounts have outlived a lease.
    pub fn has_stale_mounts(&self, now: Duration) -> bool {
        self.has_mounts && (self.lapsed || self.until <= now)
    }

    /// Makes an extended lease an ordinary one that expires at `until`.
    pub(super) fn end_extension(&mut self, until: Duration) {
        self.until = until;
        self.extended = false;
    }

    /// Returns the revocation of the extension, if a lease from the last `contact` with the masters would end now.
    fn revocation(&self, contact: Duration, now: Duration) -> Option<Revocation> {
        if !self.extended || self.duration.is_zero() {
            return None;
        }
        let until = contact.max(self.renewed_at).saturating_add(self.duration);
        if until >= self.until || now < until.saturating_sub(self.termination_grace) {
            return None;
        }
        Some(Revocation { extended_until: self.until, until })
    }
}

/// The early end of an extended lease on a machine that is cut off.
#[derive(Serialize, Deserialize)]
struct Revocation {
    /// The deadline that is revoked. A later extension has another, and is not affected.
    extended_until: Duration,
    /// The deadline that replaces it.
    until: Duration,
}

/// Revocations by pod UID.
type Revocations = BTreeMap<String, Revocation>;

fn apply_revocations(revocations: &Revocations, deadlines: &mut LeaseDeadlines) {
    for (uid, revocation) in revocations {
        if let Some(pod) = deadlines.get_mut(uid)
            && pod.until == revocation.extended_until
        {
            pod.end_extension(revocation.until);
        }
    }
}

/// The containers that got SIGTERM, and when each gets SIGKILL. A late renewal does not cancel that: a process that has
/// begun to shut down, such as a database that waits for its clients, may never serve again.
#[derive(Default)]
struct PendingContainerKills(BTreeMap<String, Duration>);

impl PendingContainerKills {
    /// Returns the containers that get their stop signal now.
    fn begin(&mut self, deadlines: &LeaseDeadlines, now: Duration) -> Vec<(String, Signal)> {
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

/// Fencing lease deadlines, by pod UID.
pub type LeaseDeadlines = BTreeMap<String, FencingLeaseDeadline>;

/// Enforces fencing lease deadlines independently of the kubelet, and outlives it.
pub trait FencingGuard: Send + Sync + 'static {
    /// Returns the time on a monotonic clock that keeps running while the machine is suspended.
    fn now(&self) -> Duration;
    /// Returns the deadlines that were last stored since the machine booted, without revoked extensions.
    fn load_deadlines(&self) -> LeaseDeadlines;
    /// Returns whether the guard is able to kill this running container. May block.
    fn can_kill(&self, id: &str) -> bool;
    /// Returns the fence for NFS mounts, if the kernel has one. May block.
    fn nfs_fence(&self) -> Option<NfsFence> {
        None
    }
    /// Replaces the deadlines that the guard enforces. May block.
    ///
    /// # Errors
    /// Fails if the deadlines cannot be stored or the guard cannot be started.
    fn store_deadlines(&self, deadlines: &LeaseDeadlines) -> io::Result<()>;
}

/// The fencing guard of a real node, which runs as a separate `hactl guard` process.
pub struct GuardProcess {
    dir: PathBuf,
}

impl GuardProcess {
    pub(crate) fn for_node(cluster_id: &str, node_uid: &str) -> Self {
        let name =
            format!("{}-{}", crate::runtime::short_hash(cluster_id, node_uid), LinuxHost::default().identity().boot_id);
        Self { dir: Path::new(RUNTIME_DIR).join(name) }
    }

    /// Removes the guard's files after the node's containers are gone. The process exits when its deadlines have
    /// passed.
    pub(crate) fn remove(&self) {
        // Most nodes never had a guard, and a reboot removes any leftovers.
        let _ = fs::remove_dir_all(&self.dir);
    }

    fn read_file<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        Ok(serde_json::from_slice(&fs::read(self.dir.join(name))?)?)
    }

    #[expect(clippy::disallowed_methods, reason = "the file is valid for one boot")]
    fn replace_file(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        let draft = self.dir.join(format!("{name}.draft"));
        fs::write(&draft, serde_json::to_vec(content)?)?;
        fs::rename(draft, self.dir.join(name))
    }

    fn read(&self) -> io::Result<LeaseDeadlines> {
        let mut deadlines: LeaseDeadlines = self.read_file(DEADLINES_FILE)?;
        apply_revocations(&self.revocations(), &mut deadlines);
        Ok(deadlines)
    }

    fn revocations(&self) -> Revocations {
        // The file is missing until the first revocation.
        self.read_file(REVOCATIONS_FILE).unwrap_or_default()
    }

    /// Revokes the extensions that the last `contact` with the masters no longer covers.
    fn revoke_extensions(&self, deadlines: &mut LeaseDeadlines, contact: Duration, now: Duration) {
        let due = deadlines.iter().filter_map(|(uid, pod)| Some((uid.clone(), pod.revocation(contact, now)?)));
        let mut due = Revocations::from_iter(due);
        if due.is_empty() {
            return;
        }
        apply_revocations(&due, deadlines);

        let mut all = self.revocations();
        all.retain(|uid, _| deadlines.contains_key(uid));
        all.append(&mut due);
        // After a failure, the next round finds the same revocations.
        let _ = self.replace_file(REVOCATIONS_FILE, &all);
    }

    /// Tries to take the guard's lock file. Returns `None` if a guard process is running.
    fn lock(&self) -> io::Result<Option<File>> {
        let file = File::options().create(true).append(true).open(self.dir.join(LOCK_FILE))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Kills a pod and flushes its NFS writes. Repeats that until it succeeds, or the lease is renewed or expires.
    fn flush(&self, uid: &str, pod: &FencingLeaseDeadline) {
        let nfs = NfsFence::new(self.dir.clone());
        let ids = Vec::from_iter(&pod.containers);
        while self.now() < pod.until && self.load_deadlines().get(uid).is_some_and(|held| held.until == pod.until) {
            if processes::kill_containers(&ids) == 0 && nfs.settle(uid, pod).is_ok() {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Starts the flushes that are due. Each has a thread, by pod UID, because it hangs if a server does.
    fn start_flushes(&self, deadlines: &LeaseDeadlines, now: Duration, threads: &mut BTreeMap<String, JoinHandle<()>>) {
        threads
            .retain(|uid, thread| !thread.is_finished() || deadlines.get(uid).is_some_and(|pod| pod.must_flush(now)));
        for (uid, pod) in deadlines {
            if !pod.must_flush(now) || threads.contains_key(uid) {
                continue;
            }
            let guard = Self { dir: self.dir.clone() };
            let pod_uid = uid.clone();
            let pod = pod.clone();
            // After a failure, the next round tries again.
            if let Ok(thread) = std::thread::Builder::new().spawn(move || guard.flush(&pod_uid, &pod)) {
                threads.insert(uid.clone(), thread);
            }
        }
    }

    /// Enforces the deadlines until all have passed and their containers are dead. Returns the last deadlines that it
    /// read.
    fn enforce(&self, mut deadlines: LeaseDeadlines) -> LeaseDeadlines {
        // The deadlines whose containers were confirmed dead.
        let mut done = LeaseDeadlines::new();
        let mut terminations = PendingContainerKills::default();
        let mut flushes = BTreeMap::new();
        let mut monitor = ContactMonitor::default();
        let nfs = NfsFence::new(self.dir.clone());
        loop {
            // Read the clock before the file, so that a lease that was renewed in time is never treated as expired.
            let now = self.now();
            // If the file is unreadable, the previous deadlines stay in force.
            deadlines = self.read().unwrap_or(deadlines);

            let is_extended = deadlines.values().any(|pod| pod.extended && pod.until > now);
            if let Some(newest) = deadlines.values().max_by_key(|pod| pod.renewed_at)
                && let Some(contact) = monitor.poll(&newest.masters, is_extended, now)
            {
                self.revoke_extensions(&mut deadlines, contact, now);
            }

            done.retain(|uid, known| deadlines.get(uid) == Some(known));
            let past = deadlines.iter().filter(|(uid, pod)| pod.until <= now && !done.contains_key(*uid));
            let past: LeaseDeadlines = past.map(|(uid, pod)| (uid.clone(), pod.clone())).collect();
            let overdue = terminations.take_overdue(now);
            let ids: Vec<&String> = past.values().flat_map(|pod| &pod.containers).chain(&overdue).collect();
            // Before the kill, because a process that exits sends its dirty pages.
            let is_discarded = nfs.discard(&past).is_ok();
            let is_dead = ids.is_empty() || processes::kill_containers(&ids) == 0;
            if is_discarded && is_dead {
                done.extend(past);
            }
            let terminating = terminations.begin(&deadlines, now);
            if !terminating.is_empty() {
                processes::terminate_containers(&terminating);
            }
            self.start_flushes(&deadlines, now, &mut flushes);
            if done == deadlines && terminations.0.is_empty() {
                return deadlines;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl FencingGuard for GuardProcess {
    fn nfs_fence(&self) -> Option<NfsFence> {
        let fence = NfsFence::new(self.dir.clone());
        if let Err(reason) = fence.check_support() {
            tracing::info!(%reason, "this node cannot fence NFS volumes");
            return None;
        }
        Some(fence)
    }

    fn can_kill(&self, id: &str) -> bool {
        processes::can_kill(id)
    }

    fn now(&self) -> Duration {
        // Every Linux has this clock; without it every deadline would be past.
        ClockId::CLOCK_BOOTTIME.now().map_or(Duration::MAX, Duration::from)
    }

    fn load_deadlines(&self) -> LeaseDeadlines {
        self.read().unwrap_or_default()
    }

    #[expect(clippy::disallowed_methods, reason = "the guard outlives the kubelet")]
    fn store_deadlines(&self, deadlines: &LeaseDeadlines) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        self.replace_file(DEADLINES_FILE, deadlines)?;
        let Some(lock) = self.lock()? else { return Ok(()) };
        // Run the current executable, even if an upgrade has replaced its file. The child inherits the lock, so it
        // holds it from the start.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("hactl").arg("guard").arg(&self.dir).process_group(0).env("TOKIO_WORKER_THREADS", "1");
        let mut child = command.stdin(lock).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        std::thread::Builder::new().name("guard".into()).spawn(move || child.wait()).map(drop)
    }
}

/// Runs the guard process. Its standard input is the locked file. It writes no output, because a full pipe or disk
/// could block it.
///
/// # Errors
/// When it was not started by a kubelet.
pub fn run(dir: PathBuf) -> io::Result<()> {
    use std::os::fd::AsFd;
    for ignored in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
        // SAFETY: no handler is installed.
        unsafe { signal(ignored, SigHandler::SigIgn) }?;
    }
    // Best effort: without a higher priority, the lease's safety margin has to cover scheduling delays.
    let _ = base::fs::write_kernel("/proc/self/oom_score_adj", "-1000");
    // SAFETY: `nice` takes and returns plain integers.
    unsafe { libc::nice(-20) };
    let guard = GuardProcess { dir };
    let lock = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut deadlines = guard.read()?;
    loop {
        let kept = guard.enforce(deadlines);
        lock.unlock()?;
        // A kubelet may just have written new deadlines, found the lock taken, and now relies on this process.
        match guard.read() {
            Ok(newer) if newer != kept && lock.try_lock().is_ok() => deadlines = newer,
            _ => return Ok(()),
        }
    }
}

/// The fencing guard of a hollow node: a task on Tokio's clock that runs until this value is dropped.
pub struct HollowGuard {
    started_at: Instant,
    deadlines: watch::Sender<LeaseDeadlines>,
}

impl HollowGuard {
    /// Spawns the task that kills containers of the hollow runtime when their leases expire.
    pub fn start(runtime: Arc<HollowRuntime>) -> Self {
        let begun = Instant::now();
        let (deadlines, mut reported) = watch::channel(LeaseDeadlines::new());
        base::task::spawn("hollow-guard", async move {
            loop {
                let now = begun.elapsed();
                let (past, ahead): (Vec<_>, Vec<_>) =
                    reported.borrow_and_update().values().cloned().partition(|pod| pod.until <= now);
                past.iter().flat_map(|pod| &pod.containers).for_each(|id| runtime.exit_container(id, 137));
                let next = ahead.iter().map(|pod| pod.until - now).min().unwrap_or(Duration::MAX);
                if let Ok(Err(_)) = tokio::time::timeout(next, reported.changed()).await {
                    return;
                }
            }
        });
        Self { started_at: begun, deadlines }
    }
}

impl FencingGuard for HollowGuard {
    fn can_kill(&self, _id: &str) -> bool {
        true
    }

    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    fn load_deadlines(&self) -> LeaseDeadlines {
        self.deadlines.borrow().clone()
    }

    fn store_deadlines(&self, deadlines: &LeaseDeadlines) -> io::Result<()> {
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
            let pod = FencingLeaseDeadline {
                until: seconds(until),
                containers: ["app".into(), "sandbox".into()].into(),
                stop_signals: [("app".into(), "int".into())].into(),
                termination_grace: seconds(2),
                ..Default::default()
            };
            LeaseDeadlines::from([("pod".into(), pod)])
        };
        let mut terminations = PendingContainerKills::default();
        assert!(terminations.begin(&lease_until(10), seconds(7)).is_empty());
        assert_eq!(terminations.begin(&lease_until(10), seconds(8)), [("app".to_owned(), Signal::SIGINT)]);
        assert!(terminations.begin(&lease_until(10), seconds(9)).is_empty());
        assert!(terminations.begin(&lease_until(20), seconds(9)).is_empty());
        assert!(terminations.take_overdue(seconds(9)).is_empty());
        assert_eq!(terminations.take_overdue(seconds(10)), ["app"]);
    }

    #[test]
    fn an_extension_is_revoked_when_the_masters_have_been_unreachable_for_one_lease() {
        let seconds = Duration::from_secs;
        let lease = |extended, duration, until| {
            let pod = FencingLeaseDeadline {
                until: seconds(until),
                extended,
                duration: seconds(duration),
                renewed_at: seconds(10),
                termination_grace: seconds(1),
                ..Default::default()
            };
            LeaseDeadlines::from([("pod".into(), pod)])
        };
        // The lease, the last contact, the time, and the lease that is in force afterwards.
        for (mut deadlines, contact, now, expected) in [
            (lease(true, 5, 135), 0, 13, lease(true, 5, 135)),
            (lease(true, 5, 135), 0, 14, lease(false, 5, 15)),
            (lease(true, 5, 135), 50, 53, lease(true, 5, 135)),
            (lease(true, 5, 135), 50, 54, lease(false, 5, 55)),
            (lease(true, 60, 190), 50, 54, lease(true, 60, 190)),
            (lease(true, 5, 135), 133, 140, lease(true, 5, 135)),
            (lease(true, 0, 135), 50, 54, lease(true, 0, 135)),
            (lease(false, 5, 135), 50, 54, lease(false, 5, 135)),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let guard = GuardProcess { dir: dir.path().to_owned() };
            guard.replace_file(DEADLINES_FILE, &deadlines).expect("written");
            guard.revoke_extensions(&mut deadlines, seconds(contact), seconds(now));
            assert_eq!(deadlines, expected, "at {now} s");
            assert_eq!(guard.load_deadlines(), expected, "the kubelet learns of it");

            let later = lease(true, 5, 200);
            guard.replace_file(DEADLINES_FILE, &later).expect("written");
            assert_eq!(guard.load_deadlines(), later);
        }
    }

    #[test]
    fn a_deadline_that_lacks_fields_is_read() {
        let text = r#"{"pod": {"until": {"secs": 9, "nanos": 0}, "containers": ["app"]}}"#;
        let deadlines: LeaseDeadlines = serde_json::from_str(text).expect("readable");
        assert_eq!(deadlines["pod"].terminate_at(), Duration::from_secs(9));
    }
}
