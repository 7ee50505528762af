//! Ends a deleted pod that the container runtime does not stop. It runs beside the pod's worker, which may be waiting
//! for that runtime.
//!
//! ```text
//! grace period + 20 s ─► kill the processes directly ─► remove the containers ─► if some are left:
//!     raise FailedKillPod ─► abandon them if that is safe ─► repeat until the runtime has removed them
//! ```
//!
//! The worker treats abandoned containers as gone, so it releases the pod and lets a successor start. **Invariant:**
//! containers are abandoned only if none of their processes can run again, and none of their writes is outstanding. The
//! sandbox is killed too, so a container whose start the runtime completes later has no network to join, and fails.

use std::future::pending;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use problem::{Code, Problem};
use rpc::node_problems::NodeCheck;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::execute::MAX_REMOVAL_SLOT_TIME;
use super::{DesiredState, PodWorkerContext, mounts};
use crate::fencing::lease::needs_lease;
use crate::plan::PodGoal;
use crate::runtime::{ContainerRuntimeConventions, PodRemains, RuntimeContainer, label};
use crate::util::limiter;

/// Time after the grace period in which the worker normally removes the containers.
const KILL_DELAY: Duration = Duration::from_secs(20);
/// Interval at which the grace period is read again, because a further deletion can shorten it.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Initial delay between two attempts. It doubles up to the maximum, because each call that hangs costs the runtime a
/// connection.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);

/// Watches each termination of the pod `uid`. Never returns. `wake` wakes its worker.
pub async fn run(context: &PodWorkerContext, uid: &str, desired: &watch::Receiver<DesiredState>, wake: &Notify) {
    loop {
        wait_for_goal(desired, |goal| goal != PodGoal::Run).await;
        let watchdog = Watchdog { context, uid, desired, wake };
        tokio::select! {
            biased;
            () = wait_for_goal(desired, |goal| goal == PodGoal::Run) => {}
            () = Box::pin(watchdog.run()) => {}
        }
    }
}

async fn wait_for_goal(desired: &watch::Receiver<DesiredState>, is_expected: fn(PodGoal) -> bool) {
    let mut desired = desired.clone();
    let is_closed = desired.wait_for(|desired| is_expected(desired.desired_state)).await.is_err();
    // The kubelet is stopping, which the worker notices too.
    if is_closed {
        pending::<()>().await;
    }
}

/// One termination of a pod. Dropping it clears its problem.
struct Watchdog<'a> {
    context: &'a PodWorkerContext,
    uid: &'a str,
    desired: &'a watch::Receiver<DesiredState>,
    wake: &'a Notify,
}

impl Watchdog<'_> {
    async fn run(&self) {
        let since = Instant::now();
        sleep(KILL_DELAY).await;
        while self.grace_period().await.saturating_add(KILL_DELAY) > since.elapsed() {
            sleep(POLL_INTERVAL).await;
        }

        let mut has_tried = false;
        let mut delay = MIN_RETRY_DELAY;
        loop {
            // A runtime that cannot even list containers is a problem of the whole node.
            if let Ok(remains) = self.context.runtime.find_remains(self.uid).await {
                if self.end(&remains, has_tried).await {
                    delay = MIN_RETRY_DELAY;
                }
                has_tried = !remains.containers.is_empty();
            }
            sleep(delay).await;
            delay = (delay * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Returns the pod's grace period, which is endless while it is unknown.
    async fn grace_period(&self) -> Duration {
        let DesiredState { pod, desired_state: mut goal, .. } = self.desired.borrow().clone();
        if pod.is_none() {
            let Ok(remains) = self.context.runtime.find_remains(self.uid).await else { return Duration::MAX };
            goal = goal.for_orphan(&remains.containers);
        }
        match goal {
            PodGoal::Stop { grace_seconds, .. } => Duration::from_secs(grace_seconds.max(0).unsigned_abs()),
            PodGoal::Run => Duration::MAX,
        }
    }

    /// Kills and removes the containers. If it `has_tried` that before, it also reports them and may abandon them.
    /// Returns whether there were any, and the runtime has accepted their removal.
    async fn end(&self, remains: &PodRemains, has_tried: bool) -> bool {
        let Some(first) = remains.containers.first() else {
            self.resolve();
            return false;
        };
        let killed = self.context.runtime.kill_processes(&remains.ids()).await;
        if let Err(error) = &killed {
            tracing::warn!(pod = self.uid, %error, "failed to kill the processes of a pod that does not stop");
        }

        if has_tried {
            let pod = self.desired.borrow().pod.clone();
            self.report(pod.as_deref(), &self.problem(first, remains.has_processes));
            if killed.is_ok() && may_abandon(pod.as_deref(), remains) {
                self.abandon();
            }
        }

        let namespace = first.label(label::POD_NAMESPACE);
        let _slot = limiter::acquire_for(&self.context.operations, namespace, MAX_REMOVAL_SLOT_TIME).await;
        let removals = Vec::from_iter(remains.containers.iter().map(|container| self.remove(container)));
        !futures::future::join_all(removals).await.contains(&false)
    }

    async fn remove(&self, container: &RuntimeContainer) -> bool {
        let runtime = &self.context.runtime;
        let result = runtime.profile().with_timeout(runtime.remove(container)).await;
        if let Err(error) = &result {
            tracing::warn!(pod = self.uid, id = container.id, %error, "failed to remove a deleted pod's container");
        }
        result.is_ok()
    }

    fn problem(&self, container: &RuntimeContainer, has_processes: bool) -> Problem {
        let pod = format!("{}/{}", container.label(label::POD_NAMESPACE), container.label(label::POD_NAME));
        if has_processes {
            let message = format!("the processes of the deleted pod {pod} do not exit after SIGKILL");
            let remedy =
                "Repair the storage for which they wait, which `dmesg` on the node may name, or reboot the node";
            return Problem::new(Code::FailedKillPod, message, remedy);
        }
        let ContainerRuntimeConventions { daemon, name, .. } = self.context.runtime.profile();
        let message = format!("the {daemon} does not remove the containers of the deleted pod {pod}");
        let remedy = format!("Check its log (`journalctl -u {name}`), and restart it (`systemctl restart {name}`)");
        Problem::new(Code::FailedKillPod, message, remedy)
    }

    /// The pod's Event has the text of the node's problem, which is how the masters' diagnosis connects the two.
    fn report(&self, pod: Option<&core::Pod>, problem: &Problem) {
        self.context.problems.about(self.uid).raise(NodeCheck::Termination, problem.clone());
        if let Some(pod) = pod
            && !self.context.is_abandoned(self.uid)
        {
            self.context.recorder.record_pod_event(pod, None, "Warning", problem.code.as_str(), &problem.to_string());
        }
    }

    fn abandon(&self) {
        if self.context.abandoned.send_if_modified(|uids| uids.insert(self.uid.to_owned())) {
            tracing::warn!(pod = self.uid, "releasing a killed pod whose containers cannot be removed");
            self.wake.notify_one();
        }
    }

    fn resolve(&self) {
        self.context.problems.about(self.uid).clear(NodeCheck::Termination);
        if self.context.abandoned.send_if_modified(|uids| uids.remove(self.uid)) {
            self.wake.notify_one();
        }
    }
}

impl Drop for Watchdog<'_> {
    fn drop(&mut self) {
        self.resolve();
    }
}

/// Returns whether a successor may start although these containers, whose processes have had SIGKILL, still exist.
fn may_abandon(pod: Option<&core::Pod>, remains: &PodRemains) -> bool {
    // Only the runtime can unmount its own volumes.
    if remains.has_volumes {
        return false;
    }
    if !remains.has_processes {
        return true;
    }

    // A process that is stuck in the kernel never runs again, but its write may still land.
    let Some(pod) = pod else { return false };
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let has_host_path = volumes.any(|volume| volume.host_path.is_some());
    !needs_lease(pod) && !mounts::may_have_mounts(pod) && !has_host_path
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_are_abandoned_only_if_no_write_can_follow() {
        let volume = |volume| json!({"spec": {"containers": [], "volumes": [volume]}});
        let at_most_once = json!({"metadata": {"annotations": {"hactl.io/grant-seconds": "5"}}});
        for (pod, is_stateless) in [
            (volume(json!({"name": "v", "emptyDir": {}})), true),
            (volume(json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}})), false),
            (volume(json!({"name": "v", "hostPath": {"path": "/data"}})), false),
            (at_most_once, false),
            (json!(null), false),
        ] {
            let pod: Option<core::Pod> = serde_json::from_value(pod).expect("a pod");
            let check = |has_processes, has_volumes| {
                may_abandon(pod.as_ref(), &PodRemains { containers: Vec::new(), has_processes, has_volumes })
            };
            assert_eq!([check(false, false), check(true, false), check(false, true)], [true, is_stateless, false]);
        }
    }
}
