//! Graceful node shutdown, like `pkg/kubelet/nodeshutdown`. Pods are terminated in order of rising priority, each with
//! as much of its grace period as time allows. Their volumes are unmounted before the next group stops, because it may
//! hold their CSI driver, and a volume that stays in use is not detached (kubernetes/kubernetes#115148).
//!
//! If the machine may return, a pod is only suspended: it becomes not ready, its containers stop, and it keeps its
//! volumes and runs again after the boot. Pods that must end in order to move fail, as in Kubernetes.
//!
//! A [`PlannedStop`] comes before a reboot that hactl itself starts. It has no deadline, and the node stays Ready, so
//! that nothing fails over however long it takes.
//!
//! systemd-logind announces a shutdown and waits while a delay inhibitor is held. SIGPWR or a cloud termination notice
//! also start one. Stopping only the kubelet leaves pods running. Static pods are left to the container runtime and run
//! again after the boot.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base::command::Command;
use futures::StreamExt;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1 as core;
use objects::local_data::LocalData;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::planned_stop::PlannedStop;
use crate::config::NodePolicy;
use crate::eviction;
use crate::eviction::limits::StorageLimitEnforcer;
use crate::runtime::{RuntimeContainerState, label};
use crate::spec::roles;
use crate::store::pod_failure::PodFailure;
use crate::store::successor;
use crate::volumes::csi::PLUGINS_REGISTRY;
use crate::volumes::plugins::Mounter;

const LOGIND: [&str; 3] = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
/// Delay before trying to connect to systemd-logind again.
const LOGIND_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Longer than the 25 seconds after which `busctl` reports a timeout itself.
const BUSCTL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time reserved for the pods' final statuses to reach the masters.
const STATUS_FLUSH_DELAY: Duration = Duration::from_secs(1);
/// If the machine still runs after this time, the shutdown counts as cancelled and the node accepts pods again.
const SHUTDOWN_CANCEL_TIMEOUT: Duration = Duration::from_secs(120);
/// A pod whose volumes may be attached leaves a third of its group's time for unmounting them, but no more than this.
const MAX_UNMOUNT_RESERVE: Duration = Duration::from_secs(5);
/// Time after a suspended pod's grace period at which its containers are killed without its worker.
const KILL_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after the last request for a planned stop at which the pods run again. It outlasts an election.
const PLANNED_STOP_TTL: Duration = Duration::from_secs(20);
/// Time beyond its grace period for which a planned stop waits for a pod and its volumes.
const PLANNED_UNMOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit of a grace period in seconds, so that a deadline cannot overflow. It is more than 60 years.
const MAX_GRACE_SECONDS: i64 = i32::MAX as i64;

/// Serves the requests for a planned stop. The pods stop in the order of a shutdown, each with its whole grace period.
/// Those that restart are suspended, because a drain has moved all that should move. If the future is dropped, they
/// stay so.
pub(crate) async fn serve_planned_stops(planned: &PlannedStop, storage: &StorageLimitEnforcer) -> Infallible {
    let mut requests = planned.subscribe();
    loop {
        planned.set_stopped(false);
        storage.store.suspended.send_if_modified(|pods| !std::mem::take(pods).is_empty());
        requests.changed().await.expect("`planned` is a sender");

        tracing::warn!("stopping pods for a planned reboot");
        let stop = async {
            with_latecomers(storage, || stop_pods(storage)).await;
            planned.set_stopped(true);
            std::future::pending().await
        };
        let expiry = async { while tokio::time::timeout(PLANNED_STOP_TTL, requests.changed()).await.is_ok() {} };
        tokio::select! {
            () = stop => {}
            () = expiry => tracing::warn!("the planned reboot is no longer requested; resuming pods"),
        }
    }
}

/// Waits for machine shutdowns and terminates the pods. A `notice` replaces SIGPWR and systemd-logind.
///
/// # Errors
/// Fails if it cannot listen for SIGPWR, and otherwise never returns.
pub async fn run(
    storage: Arc<StorageLimitEnforcer>,
    shutting_down: watch::Sender<bool>,
    policy: watch::Receiver<NodePolicy>,
    interrupted: Arc<tokio::sync::Notify>,
    notice: Option<Arc<tokio::sync::Notify>>,
    planned: PlannedStop,
) -> io::Result<()> {
    let mut power = if notice.is_none() { Some(signal(SignalKind::from_raw(libc::SIGPWR))?) } else { None };
    // An earlier run of this task may have failed during a shutdown.
    shutting_down.send_if_modified(std::mem::take);

    loop {
        let (inhibitor, limit, may_return) = tokio::select! {
            never = serve_planned_stops(&planned, &storage) => match never {},
            Some(_) = OptionFuture::from(power.as_mut().map(|power| power.recv())) => (None, None, true),
            Some(()) = OptionFuture::from(notice.as_ref().map(|notice| notice.notified())) => (None, None, true),
            () = interrupted.notified() => (None, None, false),
            (inhibitor, delay) = wait_for_logind_shutdown(), if notice.is_none() => {
                (Some(inhibitor), Some(delay.saturating_sub(STATUS_FLUSH_DELAY)), true)
            }
        };

        let grace = policy.borrow().shutdown_grace.min(limit.unwrap_or(Duration::MAX));
        tracing::warn!(?grace, "the machine is shutting down; terminating pods");
        shutting_down.send_replace(true);
        let deadline = Instant::now() + grace;
        with_latecomers(&storage, || terminate_pods(&storage, deadline, may_return)).await;
        drop(inhibitor);
        while tokio::time::timeout(SHUTDOWN_CANCEL_TIMEOUT, interrupted.notified()).await.is_ok() {}
        shutting_down.send_replace(false);
    }
}

/// Calls `stop`, and lets the last statuses reach the masters. Repeats both once if a pod runs then, because its
/// assignment or the start of its container was under way.
async fn with_latecomers<F: Future<Output = ()>>(storage: &StorageLimitEnforcer, stop: impl Fn() -> F) {
    stop().await;
    tokio::time::sleep(STATUS_FLUSH_DELAY).await;
    if runs_pod(storage).await {
        stop().await;
        tokio::time::sleep(STATUS_FLUSH_DELAY).await;
    }
}

/// Returns whether a container of an assigned pod runs. It is false if the container runtime does not answer soon.
async fn runs_pod(storage: &StorageLimitEnforcer) -> bool {
    let assigned = BTreeSet::from_iter(storage.store.objects_of("pods").into_iter().map(|object| object.uid));
    let Ok(Ok(containers)) = tokio::time::timeout(KILL_DELAY, storage.runtime.list_containers(None)).await else {
        tracing::warn!("failed to check whether all pods have stopped for the shutdown");
        return false;
    };
    containers.iter().any(|one| eviction::is_running_app(one) && assigned.contains(one.label(label::POD_UID)))
}

/// What a shutdown needs to know about a pod.
#[derive(Default)]
struct ShutdownPod {
    uid: String,
    priority: i32,
    grace_seconds: i64,
    /// Whether the pod is being deleted, with a grace period that its worker does not shorten.
    is_deleted: bool,
    /// Whether the pod is suspended instead of failed.
    resumes: bool,
    /// Whether the pod registers a CSI driver.
    is_driver: bool,
    /// The mounter of each volume that has a plugin.
    mounters: Vec<Mounter>,
}

/// Lists the pods that may have running containers or mounted volumes, except static pods.
///
/// `may_wait` gets the UID, the object and the mounters of a pod that restarts, and says whether it is suspended.
fn list_pods(
    storage: &StorageLimitEnforcer,
    may_wait: impl Fn(&str, &core::Pod, &[Mounter]) -> bool,
) -> Vec<ShutdownPod> {
    let store = &storage.store;
    let mut unassigned = store.read_checkpoint(|checkpoint| BTreeSet::from_iter(checkpoint.pods.keys().cloned()));
    for object in store.pods() {
        unassigned.remove(&object.uid);
    }

    let mut pods = Vec::new();
    for uid in unassigned {
        // The pod was deleted by force, so its volumes are not known.
        pods.push(ShutdownPod { uid, is_deleted: true, mounters: vec![Mounter::Driver], ..Default::default() });
    }
    for object in store.objects_of("pods") {
        // The pod manager reports a pod that cannot be parsed.
        let Ok(pod) = object.decode::<core::Pod>().map(Arc::new) else { continue };
        let mounters = storage.volumes.mounters(&pod);
        let is_finished = store.pod_checkpoint(&object.uid).finished;
        if is_finished && mounters.is_empty() {
            continue;
        }

        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut host_paths = volumes.filter_map(|volume| volume.host_path.as_ref());
        let is_deleted = pod.metadata.deletion_timestamp.is_some();
        let policy = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
        let restarts = !is_finished && !is_deleted && policy != Some("Never");
        let grace_seconds = pod.metadata.deletion_grace_period_seconds.unwrap_or_else(|| roles::grace_seconds(&pod));
        pods.push(ShutdownPod {
            resumes: restarts && may_wait(&object.uid, &pod, &mounters),
            uid: object.uid,
            // A later group of finished pods would only shorten the time of the running ones.
            priority: if is_finished { priority.min(0) } else { priority },
            grace_seconds: grace_seconds.clamp(0, MAX_GRACE_SECONDS),
            is_deleted,
            is_driver: host_paths.any(|host| Path::new(&host.path).ends_with(PLUGINS_REGISTRY)),
            mounters,
        });
    }
    pods
}

/// Returns whether a pod fails, because an attached volume, or a pod that may not overlap with its replacement, moves
/// only when the pod has ended. That gains nothing for a pod that could only return to `node`, and only a volume's move
/// is worth local data.
fn must_end(pod: &core::Pod, mounters: &[Mounter], data: Option<&LocalData>, may_overlap: bool, node: &str) -> bool {
    if !successor::is_replaceable(pod, data, node) {
        return false;
    }

    let may_be_attached = mounters.iter().any(|mounter| *mounter != Mounter::Kubelet);
    may_be_attached || (!may_overlap && data.is_none())
}

/// Groups pods by rising priority. A driver follows all pods with CSI volumes, because many have no priority class.
fn group_pods(pods: Vec<ShutdownPod>) -> Vec<Vec<ShutdownPod>> {
    let users = pods.iter().filter(|pod| !pod.is_driver && pod.mounters.contains(&Mounter::Driver));
    let after_users = users.map(|pod| i64::from(pod.priority) + 1).max().unwrap_or(i64::MIN);

    let mut groups: BTreeMap<i64, Vec<ShutdownPod>> = BTreeMap::new();
    for pod in pods {
        let priority = i64::from(pod.priority);
        let rank = if pod.is_driver { priority.max(after_users) } else { priority };
        groups.entry(rank).or_default().push(pod);
    }
    groups.into_values().collect()
}

/// Terminates the pods and unmounts their volumes, and returns by `deadline`. Each group of pods gets an equal share of
/// the remaining time. What it has not finished by then continues beside the later groups. Unless the machine
/// `may_return`, all pods fail.
pub async fn terminate_pods(storage: &StorageLimitEnforcer, deadline: Instant, may_return: bool) {
    let store = &storage.store;
    let groups = group_pods(list_pods(storage, |uid, pod, mounters| {
        let is_suspended = store.suspended.borrow().contains_key(uid);
        let data = successor::local_data_of(store, pod);
        let ends = must_end(pod, mounters, data.as_ref(), store.may_overlap(pod), &store.node_name);
        may_return && (is_suspended || !ends)
    }));
    let mut pending = FuturesUnordered::new();
    for (index, group) in groups.iter().enumerate() {
        let share = || deadline.saturating_duration_since(Instant::now()).div_f64((groups.len() - index) as f64);
        if group.iter().any(|pod| pod.is_driver) {
            // A slow unmount needs the time more than the driver's own termination does.
            wait_for_pods(&mut pending, share() / 2).await;
        }

        let share = share();
        for pod in group {
            pending.push(terminate_pod(storage, pod, share));
        }
        wait_for_pods(&mut pending, share).await;
    }
}

/// Like [`terminate_pods`], but each group takes the time that it needs, and all pods that restart are suspended.
async fn stop_pods(storage: &StorageLimitEnforcer) {
    for group in group_pods(list_pods(storage, |_, _, _| true)) {
        let longest = group.iter().map(|pod| pod.grace_seconds.unsigned_abs()).max().unwrap_or(0);
        let share = Duration::from_secs(longest) + PLANNED_UNMOUNT_TIMEOUT;
        let mut pending = FuturesUnordered::from_iter(group.iter().map(|pod| terminate_pod(storage, pod, share)));
        wait_for_pods(&mut pending, share).await;
    }
}

async fn wait_for_pods(pending: &mut FuturesUnordered<impl Future<Output = ()>>, timeout: Duration) {
    if tokio::time::timeout(timeout, pending.by_ref().count()).await.is_err() {
        tracing::warn!(
            pods = pending.len(),
            "some pods did not stop or unmount their volumes in time for the shutdown"
        );
    }
}

/// Stops a pod within `share`, and waits for its volumes without a limit.
async fn terminate_pod(storage: &StorageLimitEnforcer, pod: &ShutdownPod, share: Duration) {
    let StorageLimitEnforcer { runtime, store, .. } = storage;
    let may_be_attached = pod.mounters.iter().any(|mounter| *mounter != Mounter::Kubelet);
    let grace = if may_be_attached { share - MAX_UNMOUNT_RESERVE.min(share / 3) } else { share };

    let stopped = if pod.is_deleted {
        match tokio::time::timeout(grace, unmount_volumes(storage, &pod.uid)).await {
            Ok(()) => return,
            Err(_elapsed) => eviction::kill_containers(&**runtime, &pod.uid).await,
        }
    } else {
        let seconds = i64::try_from(grace.as_secs()).unwrap_or(i64::MAX).min(pod.grace_seconds);
        if pod.resumes {
            suspend_pod(storage, &pod.uid, seconds).await
        } else {
            eviction::fail_pod(&**runtime, store, &pod.uid, PodFailure::shut_down(seconds)).await
        }
    };
    if let Err(error) = stopped {
        tracing::warn!(pod = pod.uid, %error, "failed to stop a pod for the shutdown");
    }

    if !pod.resumes && !pod.mounters.is_empty() {
        unmount_volumes(storage, &pod.uid).await;
    } else if pod.mounters.contains(&Mounter::Driver)
        && let Err(error) = unmount_suspended(storage, &pod.uid).await
    {
        tracing::warn!(pod = pod.uid, %error, "failed to unmount a pod's volumes for the shutdown");
    }
}

/// Unmounts the volumes of a suspended pod while their driver runs. If the pod resumes, a new sandbox mounts them.
async fn unmount_suspended(storage: &StorageLimitEnforcer, uid: &str) -> Result<(), Box<dyn std::error::Error>> {
    let containers = storage.runtime.list_containers(Some(uid)).await?;
    for container in containers.iter().filter(|container| container.state == RuntimeContainerState::Running) {
        storage.runtime.signal_container(&container.id, "SIGKILL").await?;
    }
    Ok(storage.volumes.unmount(uid).await?)
}

/// Asks a pod's worker to keep its containers stopped, and waits until they are.
async fn suspend_pod(storage: &StorageLimitEnforcer, uid: &str, grace_seconds: i64) -> crate::runtime::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(grace_seconds.unsigned_abs()) + KILL_DELAY;
    storage.store.suspended.send_modify(|pods| {
        pods.insert(uid.to_owned(), (jiff::Timestamp::now(), grace_seconds));
    });
    while storage.runtime.list_containers(Some(uid)).await?.iter().any(eviction::is_running_app) {
        if Instant::now() >= deadline {
            return eviction::kill_containers(&*storage.runtime, uid).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Unmounts a pod's volumes once it has finished, or waits until its worker has removed it.
async fn unmount_volumes(storage: &StorageLimitEnforcer, uid: &str) {
    while let Some(is_finished) = storage.store.read_checkpoint(|saved| Some(saved.pods.get(uid)?.finished)) {
        // Until then, the worker may mount them again.
        if is_finished {
            match storage.drop_volumes(uid).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::warn!(pod = uid, %error, "failed to unmount a pod's volumes for the shutdown"),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until logind announces a shutdown. Returns the process that holds the inhibitor lock, and logind's maximum
/// delay.
async fn wait_for_logind_shutdown() -> (Child, Duration) {
    loop {
        match inhibit().await {
            Ok(held) => return held,
            Err(error) => tracing::debug!(%error, "failed to watch systemd-logind for shutdowns"),
        }
        tokio::time::sleep(LOGIND_RETRY_INTERVAL).await;
    }
}

async fn inhibit() -> io::Result<(Child, Duration)> {
    property("PreparingForShutdown").await?;
    #[expect(clippy::disallowed_methods, reason = "the child holds the inhibitor lock until the machine shuts down")]
    let mut command = tokio::process::Command::new("systemd-inhibit");
    command.args(["--what=shutdown", "--mode=delay", "--who=hactl", "--why=Pods are ended first", "sh", "-c"]);
    // The child exits when its stdin closes, so it never outlives this process.
    command
        .arg("{ busctl monitor --match=\"member='PrepareForShutdown'\"; kill 0; } & read -r _; kill 0")
        .process_group(0);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
    while let Some(line) = lines.next_line().await? {
        // Any process can send this signal, so confirm it with logind.
        if line.contains("PrepareForShutdown") && property("PreparingForShutdown").await? == "true" {
            let delay = property("InhibitDelayMaxUSec").await?.parse().map_err(io::Error::other)?;
            child.stdout = Some(lines.into_inner().into_inner());
            return Ok((child, Duration::from_micros(delay)));
        }
    }
    Err(io::Error::other("systemd-inhibit has ended"))
}

/// Reads a property of systemd-logind. `busctl` prints the value after its type.
async fn property(name: &str) -> io::Result<String> {
    let command = Command::new("busctl", BUSCTL_TIMEOUT).arg("get-property").args(LOGIND).arg(name);
    let output = command.run().await.map_err(io::Error::other)?;
    let value = output.split_whitespace().nth(1).map(str::to_owned);
    value.ok_or_else(|| io::Error::other(format!("busctl printed no value for {name}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_shutdown_ends_only_the_pods_that_must_end_in_order_to_move() {
        let selector = json!({"nodeSelector": {"kubernetes.io/hostname": "n"}});
        let affinity = |hosts: &[&str]| {
            let expression = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": hosts});
            let required = json!({"nodeSelectorTerms": [{"matchExpressions": [expression]}]});
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}})
        };
        let claim = Some(LocalData::Claim("data".into()));
        let volume = Some(LocalData::Volume("data".into()));
        for (kind, mut spec, mounter, data, expected) in [
            ("Overlapping", json!({}), Mounter::Kubelet, &None, false),
            ("Overlapping", json!({}), Mounter::Driver, &None, true),
            ("ReplicaSet", json!({}), Mounter::Kubelet, &None, true),
            ("ReplicaSet", json!({}), Mounter::Kubelet, &volume, false),
            ("ReplicaSet", selector.clone(), Mounter::Kubelet, &None, false),
            ("ReplicaSet", json!({}), Mounter::Driver, &None, true),
            ("ReplicaSet", json!({}), Mounter::Runtime, &claim, false),
            ("StatefulSet", json!({}), Mounter::Kubelet, &None, true),
            ("StatefulSet", json!({}), Mounter::Kubelet, &claim, false),
            ("StatefulSet", json!({}), Mounter::Kubelet, &volume, false),
            ("StatefulSet", json!({}), Mounter::Driver, &claim, false),
            ("StatefulSet", json!({}), Mounter::Driver, &volume, true),
            ("StatefulSet", selector, Mounter::Driver, &None, false),
            ("StatefulSet", affinity(&["n"]), Mounter::Driver, &None, false),
            ("StatefulSet", affinity(&["n", "other"]), Mounter::Driver, &None, true),
            ("Job", json!({}), Mounter::Kubelet, &None, true),
            ("Job", json!({}), Mounter::Kubelet, &claim, false),
            ("DaemonSet", json!({}), Mounter::Driver, &None, false),
            ("", json!({}), Mounter::Driver, &None, false),
        ] {
            spec["containers"] = json!([]);
            let owner =
                json!({"apiVersion": "v", "kind": kind, "name": "o", "uid": "o", "controller": !kind.is_empty()});
            let object = json!({"metadata": {"ownerReferences": [owner]}, "spec": spec});
            let pod = serde_json::from_value(object.clone()).expect("a pod");
            let may_overlap = kind == "Overlapping";
            assert_eq!(must_end(&pod, &[mounter], data.as_ref(), may_overlap, "n"), expected, "{object} {data:?}");
        }
    }
}
