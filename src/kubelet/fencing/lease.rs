//! The fencing leases that this node holds for its at-most-once pods.
//!
//! The masters decide which node gets a lease, and `guard` stops a pod when its lease expires. **Invariant:** a lease
//! takes effect only after the guard has recorded it, and no container of such a pod starts before the guard has
//! recorded its ID and its NFS mounts.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::annotations::FENCING_LEASE_SECONDS;
use rpc::pb;
use tokio::sync::{Mutex, Notify, watch};

use crate::fencing::guard::{FencingGuard, LeaseDeadlines, POLL_INTERVAL};
use crate::fencing::nfs::{Inspection, NfsFence, UnfenceableMount};
use crate::runtime::RuntimeContainer;
use crate::util::blocking;

/// Containers get SIGTERM when this fraction of their lease is left (1/5), but no earlier than
/// [`MAX_TERMINATION_GRACE`] before its end.
const TERMINATION_GRACE_DIVISOR: u32 = 5;
const MAX_TERMINATION_GRACE: Duration = Duration::from_secs(30);

/// Waiting reason and message for an at-most-once pod that has no fencing lease.
pub const WAITING_FOR_LEASE: (&str, &str) =
    ("WaitingForGrant", "the pod runs at most once, and the masters have not granted it to this node");

/// The reason why a container of an at-most-once pod must not start, or the guard was not updated.
#[derive(Debug, thiserror::Error)]
pub enum FencingLeaseError {
    /// The pod has no valid lease. It may get one later.
    #[error("{}", WAITING_FOR_LEASE.1)]
    NotGranted,
    /// The guard could not kill the pod.
    #[error(
        "the pod runs at most once, and its processes are out of this node's reach: hactl must run as root among the \
         host's processes"
    )]
    OutOfReach,
    /// The guard's deadlines cannot be stored, or its process cannot be started.
    #[error("failed to update the fencing guard: {0}")]
    Guard(io::Error),
    /// The pod's NFS mounts cannot be inspected, flushed or shut down.
    #[error("failed to fence the pod's NFS mounts: {0}")]
    Nfs(io::Error),
    /// The guard could not discard the writes to this mount.
    #[error("the pod runs at most once, and {0}")]
    Unfenceable(UnfenceableMount),
}

/// Returns whether the pod may run only under a fencing lease.
pub fn needs_lease(pod: &core::Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(FENCING_LEASE_SECONDS))
}

/// Tracks the fencing leases of this node's at-most-once pods and passes every change to the guard.
pub struct FencingLeaseManager {
    guard: Arc<dyn FencingGuard>,
    nfs: Option<NfsFence>,
    /// The lease deadlines that the guard has recorded.
    deadlines: watch::Sender<LeaseDeadlines>,
    update_lock: Mutex<()>,
    /// The masters' API addresses, which each renewal passes to the guard.
    masters: parking_lot::Mutex<Vec<String>>,
    /// The UIDs of the pods with a late renewal that their workers have not seen yet.
    late_renewals: parking_lot::Mutex<BTreeSet<String>>,
    /// Notified when a pod needs its first fencing lease.
    pub requested: Notify,
    /// Notified when a fence may have broken the mounts of other pods.
    pub fenced: Notify,
    /// Timeout for a lease renewal request to one master.
    pub timeout: crate::fencing::lease_timeout::RenewalTimeout,
}

impl FencingLeaseManager {
    /// Creates a manager that starts with the leases that the previous kubelet process left with the guard.
    pub fn new(guard: Arc<dyn FencingGuard>) -> Self {
        Self {
            deadlines: watch::Sender::new(guard.load_deadlines()),
            nfs: guard.nfs_fence(),
            guard,
            update_lock: Mutex::default(),
            masters: Default::default(),
            late_renewals: Default::default(),
            requested: Notify::new(),
            fenced: Notify::new(),
            timeout: Default::default(),
        }
    }

    /// Returns the current time on the guard's monotonic clock.
    pub fn now(&self) -> Duration {
        self.guard.now()
    }

    /// Returns whether any pod on this node needs a fencing lease.
    pub fn any_needed(&self) -> bool {
        !self.deadlines.borrow().is_empty()
    }

    /// Returns whether any pod on this node holds an unexpired fencing lease.
    pub fn any_held(&self) -> bool {
        self.deadlines.borrow().values().any(|pod| pod.until > self.now())
    }

    /// Whether a lease that was extended for a restart is still in force.
    pub fn any_extended(&self) -> bool {
        self.deadlines.borrow().values().any(|pod| pod.extended && pod.until > self.now())
    }

    /// Sets the API addresses (`host:port`) of all masters. An extension lasts while a majority of them is reachable.
    pub fn set_masters(&self, addresses: Vec<String>) {
        *self.masters.lock() = addresses;
    }

    /// Returns whether the pod is registered with the guard.
    pub fn is_guarded(&self, uid: &str) -> bool {
        self.deadlines.borrow().contains_key(uid)
    }

    /// Verifies that the guard is able to kill the processes of this sandbox's pod.
    ///
    /// # Errors
    /// Fails if the guard cannot signal the sandbox's processes.
    pub async fn check_can_kill(&self, sandbox: &str) -> Result<(), FencingLeaseError> {
        let guard = self.guard.clone();
        let sandbox = sandbox.to_owned();

        blocking::call(move || guard.can_kill(&sandbox))
            .await
            .unwrap_or(false)
            .then_some(())
            .ok_or(FencingLeaseError::OutOfReach)
    }

    /// The time until the guard begins to terminate the pod. `None` once it has, or if the pod has no lease.
    pub fn until_termination(&self, uid: &str) -> Option<Duration> {
        self.deadlines.borrow().get(uid)?.terminate_at().checked_sub(self.now()).filter(|left| !left.is_zero())
    }

    /// The time until the pod's lease expires and its containers must be killed. `None` once it has.
    pub fn until_expiry(&self, uid: &str) -> Option<Duration> {
        self.deadlines.borrow().get(uid)?.until.checked_sub(self.now()).filter(|left| !left.is_zero())
    }

    /// Waits until the pod holds a fencing lease if `granted` is true, or until it holds none otherwise.
    pub async fn wait_for_lease(&self, uid: &str, granted: bool) {
        let mut held = self.deadlines.subscribe();
        loop {
            match (self.until_termination(uid), granted) {
                (Some(_), true) | (None, false) => return,
                // A renewal may shorten an extended lease.
                (Some(left), false) => drop(tokio::time::timeout(left, held.changed()).await),
                // The sender lives as long as `self`.
                (None, true) => drop(held.changed().await),
            }
        }
    }

    /// Registers a pod with the guard. `containers` must be all containers of the pod.
    ///
    /// # Errors
    /// Fails if the guard cannot be updated.
    pub async fn register_pod(&self, uid: &str, containers: &[RuntimeContainer]) -> Result<(), FencingLeaseError> {
        let is_new = !self.is_guarded(uid);
        self.change(|all| {
            let pod = all.entry(uid.to_owned()).or_default();
            pod.containers = containers.iter().map(|one| one.id.clone()).collect();
            let applications = containers.iter().filter(|one| !one.is_sandbox());
            pod.stop_signals = applications.map(|one| (one.id.clone(), one.stop_signal.clone())).collect();
        })
        .await?;
        if is_new {
            self.requested.notify_one();
        }
        Ok(())
    }

    /// Registers a created container with the guard before it is started.
    ///
    /// # Errors
    /// Fails if the pod has no valid lease or the guard cannot be updated. The container must not start then.
    pub async fn register_container(&self, uid: &str, id: &str) -> Result<(), FencingLeaseError> {
        self.change(|all| all.entry(uid.to_owned()).or_default().containers.extend([id.to_owned()])).await?;
        self.until_termination(uid).map(drop).ok_or(FencingLeaseError::NotGranted)
    }

    /// Returns whether this node can discard pending NFS writes.
    pub fn can_fence_nfs(&self) -> bool {
        self.nfs.is_some()
    }

    /// Returns whether the pod's mounts have outlived a lease.
    pub fn has_stale_mounts(&self, uid: &str) -> bool {
        self.deadlines.borrow().get(uid).is_some_and(|pod| pod.has_stale_mounts(self.now()))
    }

    /// Returns whether the guard watches NFS mounts of the pod, which may have pending writes.
    pub fn has_nfs_mounts(&self, uid: &str) -> bool {
        self.deadlines.borrow().get(uid).is_some_and(|pod| !pod.superblocks.is_empty())
    }

    /// Describes the NFS mounts at or below these paths. Finds none on a node that cannot fence them.
    ///
    /// # Errors
    /// Fails if the mount table or sysfs cannot be read.
    pub async fn inspect(&self, points: Vec<PathBuf>) -> Result<Inspection, FencingLeaseError> {
        self.with_nfs(move |nfs| nfs.inspect(&points)).await
    }

    /// Registers the mounts of a pod with the guard. Does nothing for a pod that needs no lease.
    ///
    /// # Errors
    /// Fails if the pod has no valid lease, a mount cannot be fenced or the guard cannot be updated.
    pub async fn register_mounts(&self, uid: &str, mounts: Inspection) -> Result<(), FencingLeaseError> {
        if !self.is_guarded(uid) {
            return Ok(());
        }
        self.until_termination(uid).ok_or(FencingLeaseError::NotGranted)?;
        let Inspection { superblocks, unfenceable, .. } = mounts;
        self.change(|all| {
            let pod = all.entry(uid.to_owned()).or_default();
            pod.has_mounts = true;
            pod.is_releasing = false;
            // A file system that has left the mount table may still have pending writes.
            pod.superblocks.extend(superblocks);
        })
        .await?;
        unfenceable.map_or(Ok(()), |mount| Err(FencingLeaseError::Unfenceable(mount)))
    }

    /// Discards the pod's pending NFS writes if its lease has expired, unless the guard has done so.
    ///
    /// # Errors
    /// Fails if writes may still be pending.
    pub async fn discard_writes(&self, uid: &str) -> Result<(), FencingLeaseError> {
        let now = self.now();
        let pod = self.deadlines.borrow().get(uid).cloned();
        let Some(pod) = pod.filter(|pod| pod.until <= now && !pod.superblocks.is_empty()) else { return Ok(()) };
        let expired = LeaseDeadlines::from([(uid.to_owned(), pod)]);
        self.with_nfs(move |nfs| nfs.discard(&expired)).await
    }

    /// Takes the mounts of a pod without running containers away from the guard. Waits until their pending writes are
    /// completed, or discarded at the end of the lease, which is not prolonged until a call has succeeded.
    ///
    /// # Errors
    /// Fails if writes may still be pending, or the guard cannot be updated.
    pub async fn release_mounts(&self, uid: &str) -> Result<(), FencingLeaseError> {
        let pod = self.deadlines.borrow().get(uid).cloned();
        let Some(pod) = pod.filter(|pod| pod.has_mounts) else { return Ok(()) };
        let has_nfs_mounts = !pod.superblocks.is_empty();
        if has_nfs_mounts && self.until_expiry(uid).is_some() {
            self.change(|all| all.entry(uid.to_owned()).or_default().is_releasing = true).await?;
            self.with_nfs(move |nfs| nfs.flush(&pod)).await?;
        }
        self.discard_writes(uid).await?;
        if has_nfs_mounts && self.has_stale_mounts(uid) {
            self.fenced.notify_one();
        }
        self.change(|all| {
            let pod = all.entry(uid.to_owned()).or_default();
            pod.has_mounts = false;
            pod.lapsed = false;
            pod.is_releasing = false;
            pod.superblocks.clear();
        })
        .await
    }

    /// Ends the extensions that the guard has revoked, so that their pods wait for a new lease. Never returns.
    pub async fn follow_revocations(self: Arc<Self>) {
        let mut changes = self.deadlines.subscribe();
        let mut was_failing = false;
        loop {
            if !self.any_extended() {
                // The sender lives as long as `self`.
                let _ = changes.changed().await;
                continue;
            }
            let result = self.adopt_revocations().await;
            if !was_failing && let Err(error) = &result {
                tracing::error!(%error, "failed to end the extension of a fencing lease");
            }
            was_failing = result.is_err();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn adopt_revocations(&self) -> Result<(), FencingLeaseError> {
        let _turn = self.update_lock.lock().await;
        let guard = self.guard.clone();
        let loaded = blocking::call(move || guard.load_deadlines()).await;
        let enforced = loaded.map_err(io::Error::other).map_err(FencingLeaseError::Guard)?;

        let mut all = self.deadlines.borrow().clone();
        let mut revoked = Vec::new();
        for (uid, held) in &mut all {
            if let Some(pod) = enforced.get(uid)
                && held.extended
                && !pod.extended
            {
                held.end_extension(pod.until);
                revoked.push(uid.clone());
            }
        }
        if revoked.is_empty() {
            return Ok(());
        }

        self.store(all).await?;
        tracing::warn!(pods = ?revoked, "the masters are unreachable; the guard has revoked extended fencing leases");
        Ok(())
    }

    /// Fences NFS mounts if the guard is dead or frozen. A pod's worker cannot, because it may be waiting for the same
    /// server. Never returns.
    pub async fn back_up_guard(self: Arc<Self>) {
        let mut changes = self.deadlines.subscribe();
        let mut was_failing = false;
        loop {
            let is_idle = changes.borrow_and_update().values().all(|pod| pod.superblocks.is_empty());
            if is_idle {
                // The sender lives as long as `self`.
                let _ = changes.changed().await;
                continue;
            }
            let result = self.enforce().await;
            if !was_failing && let Err(error) = &result {
                tracing::error!(%error, "failed to enforce a fencing lease");
            }
            was_failing = result.is_err();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn enforce(&self) -> Result<(), FencingLeaseError> {
        let now = self.now();
        let mut expired = LeaseDeadlines::new();
        let mut is_terminating = false;
        for (uid, pod) in self.deadlines.borrow().iter().filter(|(_, pod)| !pod.superblocks.is_empty()) {
            is_terminating |= (pod.terminate_at()..pod.until).contains(&now);
            if pod.until <= now {
                expired.insert(uid.clone(), pod.clone());
            }
        }
        if !expired.is_empty() {
            self.with_nfs(move |nfs| nfs.discard(&expired)).await?;
        }
        if is_terminating && let Ok(_turn) = self.update_lock.try_lock() {
            // This replaces a dead guard in time for the flush.
            let all = self.deadlines.borrow().clone();
            self.store(all).await?;
        }
        Ok(())
    }

    async fn with_nfs<T: Default + Send + 'static>(
        &self,
        call: impl FnOnce(&NfsFence) -> io::Result<T> + Send + 'static,
    ) -> Result<T, FencingLeaseError> {
        let Some(nfs) = self.nfs.clone() else { return Ok(T::default()) };
        blocking::call(move || call(&nfs)).await.map_err(io::Error::other).flatten().map_err(FencingLeaseError::Nfs)
    }

    /// Applies a renewal response. `requested_at` is the time of the request on the guard's clock. `extension` is added
    /// for a planned restart; the first renewal without one shortens an extended lease again.
    pub async fn renew(
        &self,
        requested_at: Duration,
        pods: &[pb::PodGrant],
        extension: Duration,
    ) -> Result<(), FencingLeaseError> {
        self.apply_renewal(requested_at, pods, extension, false).await
    }

    /// Applies a renewal response without an extension, but shortens no extended lease.
    pub async fn renew_keeping_extensions(
        &self,
        requested_at: Duration,
        pods: &[pb::PodGrant],
    ) -> Result<(), FencingLeaseError> {
        self.apply_renewal(requested_at, pods, Duration::ZERO, true).await
    }

    async fn apply_renewal(
        &self,
        requested_at: Duration,
        pods: &[pb::PodGrant],
        extension: Duration,
        keeps_extensions: bool,
    ) -> Result<(), FencingLeaseError> {
        let masters = self.masters.lock().clone();
        let mut stop_times = Vec::new();
        self.change(|all| {
            for pod in pods {
                if let Some(held) = all.get_mut(&pod.uid) {
                    let duration = Duration::from_secs(pod.seconds);
                    held.duration = duration;
                    held.renewed_at = held.renewed_at.max(requested_at);
                    held.masters.clone_from(&masters);

                    let mut until = requested_at.saturating_add(duration).saturating_add(extension);
                    if keeps_extensions && held.extended && held.until > until {
                        continue;
                    }
                    if held.is_releasing {
                        until = until.min(held.until);
                    }
                    if until > held.until && !held.until.is_zero() && !held.stop_signals.is_empty() {
                        stop_times.push((pod.uid.clone(), held.terminate_at()));
                    }
                    held.lapsed = held.has_stale_mounts(self.now());
                    held.until = if held.extended { until } else { held.until.max(until) };
                    held.extended = !extension.is_zero();
                    held.termination_grace = (duration / TERMINATION_GRACE_DIVISOR).min(MAX_TERMINATION_GRACE);
                }
            }
        })
        .await?;

        // The guard has no log, and a busy pod worker can miss a short gap between two leases.
        for (uid, stop_time) in stop_times {
            if let Some(late_by) = self.now().checked_sub(stop_time) {
                tracing::warn!(pod = %uid, ?late_by, "a fencing lease was renewed late; containers may restart");
                self.late_renewals.lock().insert(uid);
            }
        }
        Ok(())
    }

    /// Returns whether a renewal since the last call came too late to keep the guard from stopping the pod.
    pub fn take_late_renewal(&self, uid: &str) -> bool {
        self.late_renewals.lock().remove(uid)
    }

    /// Unregisters a pod that has no running containers and will not start any.
    pub async fn unregister_pod(&self, uid: &str) -> Result<(), FencingLeaseError> {
        if !self.is_guarded(uid) {
            return Ok(());
        }
        self.change(|all| drop(all.remove(uid))).await?;
        self.late_renewals.lock().remove(uid);
        let uid = uid.to_owned();
        self.with_nfs(move |nfs| nfs.forget(&uid)).await
    }

    async fn change(&self, change: impl FnOnce(&mut LeaseDeadlines)) -> Result<(), FencingLeaseError> {
        let _turn = self.update_lock.lock().await;
        let mut all = self.deadlines.borrow().clone();
        change(&mut all);
        if all != *self.deadlines.borrow() {
            self.store(all).await?;
        }
        Ok(())
    }

    /// Passes the deadlines to the guard, and starts it if needed. The update lock must be held.
    async fn store(&self, all: LeaseDeadlines) -> Result<(), FencingLeaseError> {
        let guard = self.guard.clone();
        let reported =
            blocking::call(move || guard.store_deadlines(&all).map(|()| all)).await.map_err(io::Error::other).flatten();
        self.deadlines.send_replace(reported.map_err(FencingLeaseError::Guard)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fencing::guard::HollowGuard;
    use crate::runtime::hollow::HollowRuntime;

    #[tokio::test(start_paused = true)]
    async fn mounts_that_outlive_a_lease_stay_stale_over_a_renewal_and_a_restart() {
        let guard = Arc::new(HollowGuard::start(Arc::new(HollowRuntime::new("c", "n"))));
        let leases = FencingLeaseManager::new(guard.clone());
        let grant = [pb::PodGrant { uid: "pod".into(), seconds: 10 }];
        leases.register_pod("pod", &[]).await.expect("registered");
        assert!(leases.register_mounts("pod", Inspection::default()).await.is_err());
        for (seconds, is_stale) in [(0, false), (9, false), (11, true), (1, true)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            leases.renew(leases.now(), &grant, Duration::ZERO).await.expect("renewed");
            leases.register_mounts("pod", Inspection::default()).await.expect("registered");
            assert_eq!(FencingLeaseManager::new(guard.clone()).has_stale_mounts("pod"), is_stale);
        }
        leases.release_mounts("pod").await.expect("released");
        leases.register_mounts("pod", Inspection::default()).await.expect("registered");
        assert!(!leases.has_stale_mounts("pod"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_gap_between_two_leases_is_reported_once() {
        let leases = FencingLeaseManager::new(Arc::new(HollowGuard::start(Arc::new(HollowRuntime::new("c", "n")))));
        let grant = [pb::PodGrant { uid: "pod".into(), seconds: 10 }];
        let signals = [("app".to_owned(), String::new())];
        leases.change(|all| all.entry("pod".into()).or_default().stop_signals.extend(signals)).await.expect("stored");
        for (seconds, is_late) in [(0, false), (7, false), (9, true), (1, false)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            leases.renew(leases.now(), &grant, Duration::ZERO).await.expect("renewed");
            assert_eq!(leases.take_late_renewal("pod"), is_late, "after {seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_for_the_end_of_a_lease_notices_that_it_was_shortened() {
        let leases = FencingLeaseManager::new(Arc::new(HollowGuard::start(Arc::new(HollowRuntime::new("c", "n")))));
        let grant = [pb::PodGrant { uid: "pod".into(), seconds: 10 }];
        leases.register_pod("pod", &[]).await.expect("registered");
        leases.renew(leases.now(), &grant, Duration::from_secs(120)).await.expect("extended");
        let mut ended = std::pin::pin!(leases.wait_for_lease("pod", false));
        tokio::time::timeout(Duration::from_secs(1), &mut ended).await.expect_err("held");
        leases.renew(leases.now(), &grant, Duration::ZERO).await.expect("shortened");
        tokio::time::timeout(Duration::from_secs(10), ended).await.expect("ended");
    }

    #[tokio::test(start_paused = true)]
    async fn an_extension_is_kept_only_on_request_and_until_it_runs_out() {
        let seconds = Duration::from_secs;
        let grant = [pb::PodGrant { uid: "pod".into(), seconds: 10 }];
        for (keeps, requested_at, until, is_extended) in
            [(false, 5, 15, false), (true, 5, 130, true), (true, 125, 135, false)]
        {
            let guard = Arc::new(HollowGuard::start(Arc::new(HollowRuntime::new("c", "n"))));
            let leases = FencingLeaseManager::new(guard.clone());
            leases.register_pod("pod", &[]).await.expect("registered");
            leases.renew(seconds(0), &grant, seconds(120)).await.expect("extended");
            leases.set_masters(vec!["master:6443".to_owned()]);
            if keeps {
                leases.renew_keeping_extensions(seconds(requested_at), &grant).await.expect("renewed");
            } else {
                leases.renew(seconds(requested_at), &grant, Duration::ZERO).await.expect("renewed");
            }

            let deadlines = guard.load_deadlines();
            let held = &deadlines["pod"];
            assert_eq!((held.until, held.extended), (seconds(until), is_extended));
            assert_eq!((held.renewed_at, held.duration), (seconds(requested_at), seconds(10)));
            assert_eq!(held.masters, ["master:6443"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_extension_that_the_guard_has_revoked_ends_for_the_kubelet_too() {
        let guard = Arc::new(HollowGuard::start(Arc::new(HollowRuntime::new("c", "n"))));
        let leases = Arc::new(FencingLeaseManager::new(guard.clone()));
        let grants = ["revoked", "kept"].map(|uid| pb::PodGrant { uid: uid.into(), seconds: 10 });
        for grant in &grants {
            leases.register_pod(&grant.uid, &[]).await.expect("registered");
        }
        leases.renew(leases.now(), &grants, Duration::from_secs(120)).await.expect("extended");
        let mut enforced = guard.load_deadlines();
        enforced.get_mut("revoked").expect("a lease").end_extension(Duration::from_secs(10));
        guard.store_deadlines(&enforced).expect("stored");

        tokio::time::timeout(Duration::from_secs(11), leases.clone().follow_revocations()).await.expect_err("endless");
        assert_eq!(leases.until_expiry("revoked"), None);
        assert!(leases.until_expiry("kept").is_some());
    }
}
