//! Keeps the cgroups of the node's pods, like `pkg/kubelet/cm`. The container runtime puts each container below one.
//!
//! ```text
//! kubepods                  the node's resources, without the reserved ones
//! ├── pod<UID>              a Guaranteed pod
//! ├── burstable/pod<UID>    the class weighs as much as its pods together
//! └── besteffort/pod<UID>   the class has the lowest weight
//! ```
//!
//! A pod's worker declares its cgroup in every sync, and waits for it only to start or resize a container. A task
//! applies all other changes, and removes the cgroups that nobody has declared.
//!
//! **Invariants:** a failure keeps no container from starting; it then runs in the runtime's default cgroup. Only the
//! machine's installed node uses the name `kubepods`, and no node changes the tree of another.

mod systemd;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use problem::{Code, Problem};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use tokio::sync::{Notify, watch};

use crate::config::{Config, NodePolicy};
use crate::runtime::{self, CgroupResources, RuntimeService, short_hash};
use crate::spec::env::NodeResourceAmounts;
use crate::spec::resources::{MAX_CPU_SHARES, MIN_CPU_SHARES, cpu_shares};
use crate::util::blocking;
use crate::util::cgroupfs::{self, KUBEPODS};
use tree::{Cgroup, Limits};

/// The file, within the data directory, that has the name of the node's top cgroup.
const ROOT_FILE: &str = "kubelet/cgroup-root";
const BURSTABLE: &str = "burstable";
const BEST_EFFORT: &str = "besteffort";
/// Time for which changes are collected before they are applied together.
const BATCH_DELAY: Duration = Duration::from_millis(500);
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which a start waits for its pod's cgroup.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a cgroup was not created, changed or removed.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// The container runtime did not name its cgroup driver.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    /// The kernel rejected a change.
    #[error("cannot change {}: {cause}", .path.display())]
    File { path: PathBuf, cause: io::Error },
    /// The call to systemd failed.
    #[error(transparent)]
    Systemd(#[from] base::command::Error),
    /// A blocking task panicked.
    #[error(transparent)]
    Panicked(#[from] base::task::Panic),
    /// The change, with those before it, took too long.
    #[error(transparent)]
    Timeout(#[from] tokio::time::error::Elapsed),
}

/// The cgroup that a pod needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodCgroup {
    /// The pod's QoS class, as its status names it.
    pub qos_class: &'static str,
    /// The CPU and memory settings of the whole pod.
    pub resources: CgroupResources,
}

impl PodCgroup {
    fn class(&self, root: &Cgroup) -> Option<Cgroup> {
        match self.qos_class {
            "Burstable" => Some(root.child(BURSTABLE)),
            "BestEffort" => Some(root.child(BEST_EFFORT)),
            _ => None,
        }
    }

    fn cgroup(&self, root: &Cgroup, uid: &str) -> Cgroup {
        self.class(root).as_ref().unwrap_or(root).child(&format!("pod{uid}"))
    }

    fn limits(&self) -> Limits {
        let CgroupResources { cpu_shares, cpu_quota, memory } = self.resources;
        Limits { cpu_shares: cpu_shares.unwrap_or(MIN_CPU_SHARES), cpu_quota, memory, pids: None }
    }
}

/// The memory of all pods together, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodMemory {
    /// The amount that they may use.
    pub limit: u64,
    /// The part of it that is unused or can be reclaimed.
    pub available: u64,
}

/// Returns the name of the top cgroup of a node that may share its machine with others.
fn private_root(cluster_id: &str, node_uid: &str) -> String {
    format!("{KUBEPODS}_{}", short_hash(cluster_id, node_uid))
}

/// Returns the limits of all pods together, on a machine that allows `max_threads`.
fn root_limits(capacity: NodeResourceAmounts, policy: &NodePolicy, max_threads: u64) -> Limits {
    let reserved = policy.reserved;
    // The machine's services weigh as much as one core. This ratio leaves them that core, or all reserved ones.
    let allocatable_millis = capacity.cpu_millis.saturating_sub_unsigned(reserved.cpu_millis);
    let system_millis = i64::try_from(reserved.cpu_millis.max(1000)).unwrap_or(i64::MAX);
    // Both limits are beyond the thresholds of eviction, so that pods are evicted before they reach them.
    let memory = capacity.memory_bytes.saturating_sub_unsigned(reserved.memory_bytes);
    let kept_threads = max_threads / 200 * policy.pressure.pids_percent.min(10);
    Limits {
        cpu_shares: cpu_shares(allocatable_millis.saturating_mul(1000) / system_millis),
        cpu_quota: None,
        memory: (memory > 0).then_some(memory),
        pids: Some(max_threads - kept_threads),
    }
}

fn class_limits(cpu_shares: i64) -> Limits {
    Limits { cpu_shares: cpu_shares.clamp(MIN_CPU_SHARES, MAX_CPU_SHARES), ..Limits::default() }
}

/// The limits that this process has given to each cgroup.
type Applied = BTreeMap<Cgroup, Limits>;

/// Gives a cgroup these limits, unless it exists and has them already.
async fn ensure(applied: &mut Applied, cgroup: &Cgroup, limits: Limits) -> Result<(), CgroupError> {
    if applied.get(cgroup) == Some(&limits) && cgroup.exists().await? {
        return Ok(());
    }
    applied.remove(cgroup);
    if cgroup.apply(limits).await? {
        applied.insert(cgroup.clone(), limits);
    }
    Ok(())
}

/// Creates, updates and removes the cgroups of one node's pods.
pub struct CgroupManager {
    runtime: Arc<dyn RuntimeService>,
    root_name: String,
    data_dir: PathBuf,
    capacity: NodeResourceAmounts,
    policy: watch::Receiver<NodePolicy>,
    /// The declared cgroups, by pod UID.
    pods: Mutex<BTreeMap<String, PodCgroup>>,
    /// The node's top cgroup, once it has been set up.
    root: Mutex<Option<Cgroup>>,
    /// Locked during each change, so that no cgroup is removed while a pod prepares it.
    applied: tokio::sync::Mutex<Applied>,
    changed: Notify,
}

impl CgroupManager {
    /// Creates the manager for a node with this capacity. It changes nothing yet.
    pub fn new(config: &Config, capacity: NodeResourceAmounts, runtime: Arc<dyn RuntimeService>) -> Self {
        let root_name =
            if config.is_installed { KUBEPODS.to_owned() } else { private_root(&config.cluster_id, &config.node_uid) };
        Self {
            runtime,
            root_name,
            data_dir: config.data_dir.clone(),
            capacity,
            policy: config.policy.subscribe(),
            pods: Mutex::default(),
            root: Mutex::default(),
            applied: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Records the cgroup that a pod needs. An existing one is updated in the background.
    pub fn declare(&self, uid: &str, cgroup: PodCgroup) {
        // The UID becomes part of a path and of a unit's name.
        if !uid.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return;
        }
        let previous = self.pods.lock().insert(uid.to_owned(), cgroup);
        if previous != Some(cgroup) {
            self.changed.notify_one();
        }
    }

    /// Has a pod's cgroup removed in the background, once its processes are gone.
    pub fn release(&self, uid: &str) {
        if self.pods.lock().remove(uid).is_some() {
            self.changed.notify_one();
        }
    }

    /// Creates or updates the declared cgroup of a pod, and returns its absolute path. Returns `None` if the pod has to
    /// do without one, which [`Self::run`] reports.
    pub async fn prepare(&self, uid: &str) -> Option<String> {
        // Outdated limits are better than none.
        let (cgroup, _logged) = self.set_up(uid).await?;
        Some(cgroup.absolute_path())
    }

    /// Gives a pod's cgroup its declared limits, except a memory limit below its usage.
    ///
    /// # Errors
    /// Fails if the pod has a cgroup that keeps its previous limits.
    pub async fn update(&self, uid: &str) -> Result<(), CgroupError> {
        self.set_up(uid).await.map_or(Ok(()), |(_, result)| result)
    }

    /// Returns the pod's cgroup, unless it has none, and the result of applying its limits.
    async fn set_up(&self, uid: &str) -> Option<(Cgroup, Result<(), CgroupError>)> {
        let pod = *self.pods.lock().get(uid)?;
        let driver = self.runtime.cgroup_driver().await.ok()??;
        let root = Cgroup::top(driver, &self.root_name);
        let cgroup = pod.cgroup(&root, uid);

        let created = tokio::time::timeout(PREPARE_TIMEOUT, Box::pin(self.create(&root, &cgroup, pod))).await;
        let Err(error) = created.map_err(CgroupError::from).flatten() else { return Some((cgroup, Ok(()))) };
        tracing::warn!(pod = uid, %error, "failed to set up the pod's cgroup");
        let exists = cgroup.exists().await.is_ok_and(|exists| exists);
        exists.then_some((cgroup, Err(error)))
    }

    async fn create(&self, root: &Cgroup, cgroup: &Cgroup, pod: PodCgroup) -> Result<(), CgroupError> {
        let mut applied = self.applied.lock().await;
        let is_new = !applied.contains_key(cgroup);
        ensure(&mut applied, root, self.root_limits()).await?;
        if let Some(class) = pod.class(root)
            && !class.exists().await?
        {
            ensure(&mut applied, &class, class_limits(pod.limits().cpu_shares)).await?;
        }
        ensure(&mut applied, cgroup, pod.limits()).await?;
        if is_new {
            // The weight of its class has changed.
            self.changed.notify_one();
        }
        Ok(())
    }

    fn root_limits(&self) -> Limits {
        root_limits(self.capacity, &self.policy.borrow(), crate::host::max_threads())
    }

    /// Measures the memory of all pods. Returns `None` unless they have a cgroup and memory is reserved. Otherwise the
    /// machine runs short first.
    pub fn memory(&self) -> Option<PodMemory> {
        if self.policy.borrow().reserved.memory_bytes == 0 {
            return None;
        }
        let dir = self.root.lock().as_ref()?.dir("memory");
        let limit = self.root_limits().memory?.unsigned_abs();
        Some(PodMemory { limit, available: limit.saturating_sub(cgroupfs::working_set(&dir)?) })
    }

    /// Keeps the cgroups as they are declared, and reports a lasting failure in `problems`. Never returns.
    pub async fn run(self: Arc<Self>, problems: NodeProblemRegistry) {
        let mut policy = self.policy.clone();
        let mut has_failed = false;
        loop {
            let result = match self.runtime.cgroup_driver().await {
                Ok(Some(driver)) => self.reconcile(&Cgroup::top(driver, &self.root_name)).await,
                Ok(None) => std::future::pending().await,
                Err(error) => Err(error.into()),
            };
            report(&result, has_failed, &problems);
            has_failed = result.is_err();

            tokio::select! {
                () = tokio::time::sleep(if has_failed { RETRY_INTERVAL } else { RESYNC_INTERVAL }) => {}
                () = self.changed.notified() => {}
                Ok(()) = policy.changed() => {}
            }
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    /// Updates or removes each existing cgroup of a pod, and then updates the classes. Returns the first failure.
    async fn reconcile(&self, root: &Cgroup) -> Result<(), CgroupError> {
        let mut applied = self.applied.lock().await;
        ensure(&mut applied, root, self.root_limits()).await?;
        drop(applied);
        let is_known = self.root.lock().as_ref() == Some(root);
        if !is_known {
            self.record_root().await?;
            *self.root.lock() = Some(root.clone());
        }

        let mut result = Ok(());
        let existing = root.pods().await?;
        let declared = self.declared(root);
        for cgroup in &existing {
            let uid = declared.get(cgroup).map(String::as_str);
            result = result.and(self.reconcile_pod(root, cgroup, uid).await);
        }

        let mut applied = self.applied.lock().await;
        // The sum is read from the kernel, because after a restart the pods declare their cgroups one by one.
        let burstable = root.child(BURSTABLE);
        let shares = burstable.shares_of_children().await?;
        ensure(&mut applied, &burstable, class_limits(shares)).await?;
        ensure(&mut applied, &root.child(BEST_EFFORT), class_limits(MIN_CPU_SHARES)).await?;
        let declared = self.declared(root);
        applied.retain(|cgroup, _| !cgroupfs::is_pod(&cgroup.absolute_path()) || declared.contains_key(cgroup));
        result
    }

    /// Updates the cgroup of the pod `uid`, or removes one that no pod had declared.
    async fn reconcile_pod(&self, root: &Cgroup, cgroup: &Cgroup, uid: Option<&str>) -> Result<(), CgroupError> {
        // The declarations may change until the lock is held.
        let mut applied = self.applied.lock().await;
        let pod = uid.and_then(|uid| self.pods.lock().get(uid).copied());
        if let Some(pod) = pod {
            return ensure(&mut applied, cgroup, pod.limits()).await;
        }
        if self.declared(root).contains_key(cgroup) {
            return Ok(());
        }
        applied.remove(cgroup);
        cgroup.remove_if_empty().await
    }

    /// Returns the declared cgroups, each with the UID of its pod.
    fn declared(&self, root: &Cgroup) -> BTreeMap<Cgroup, String> {
        self.pods.lock().iter().map(|(uid, pod)| (pod.cgroup(root, uid), uid.clone())).collect()
    }

    /// Records the name of the top cgroup for [`remove_all`].
    async fn record_root(&self) -> Result<(), CgroupError> {
        let path = self.data_dir.join(ROOT_FILE);
        let name = self.root_name.clone();
        let write = move || {
            if std::fs::read_to_string(&path).is_ok_and(|recorded| recorded == name) {
                return Ok(());
            }
            base::fs::replace_private(&path, name).map_err(|cause| CgroupError::File { path, cause })
        };
        blocking::call(write).await?
    }
}

/// Raises or clears the problem after a reconciliation. `has_failed` is whether the previous one failed.
fn report(result: &Result<(), CgroupError>, has_failed: bool, problems: &NodeProblemRegistry) {
    match result {
        Ok(()) => problems.clear(NodeCheck::Cgroups),
        // The pod manager reports that.
        Err(CgroupError::Runtime(runtime::Error::Unavailable(_))) => {}
        Err(error) if has_failed => problems.raise(NodeCheck::Cgroups, notice(error)),
        // The kernel rejects some changes for a moment after a container has exited.
        Err(error) => tracing::warn!(%error, "failed to update the pods' cgroups; retrying"),
    }
}

fn notice(error: &CgroupError) -> Problem {
    let message = format!(
        "the cgroups of pods cannot be set up, so reserved resources and the limits of whole pods may not be \
         enforced: {error}"
    );
    let remedy = "Run hactl as root on the machine itself. With the systemd cgroup driver, it also needs D-Bus";
    Problem::new(Code::PodCgroupsUnavailable, message, remedy)
}

/// Removes the cgroups of a node that has no containers any more. A failure is only logged, because empty cgroups do no
/// harm and end with the next boot.
pub async fn remove_all(runtime: &dyn RuntimeService, cluster_id: &str, node_uid: &str, data_dir: &Path) {
    // Without a driver, the node has not created any.
    let Ok(Some(driver)) = runtime.cgroup_driver().await else { return };
    let mut names = vec![private_root(cluster_id, node_uid)];
    if std::fs::read_to_string(data_dir.join(ROOT_FILE)).is_ok_and(|recorded| recorded == KUBEPODS) {
        names.push(KUBEPODS.to_owned());
    }
    for name in names {
        if let Err(error) = Cgroup::top(driver, &name).remove_if_empty().await {
            tracing::warn!(cgroup = name, %error, "failed to remove the cgroups of the node's pods");
        }
    }
}
