//! Starts and removes a pod on request, by which an upgrade checks that a build can run pods.
//!
//! An ordinary worker runs the pod, with an address, volumes, a container and a readiness probe. The masters never
//! learn of it, so no policy, quota or taint applies, and the node admits it like a static pod, even if it is full. The
//! test container of `node::health` has another purpose: it blames the runtime, so it avoids the code for pods.
//!
//! **Invariant:** at most one test pod exists. Its UID belongs to one process, so the next removes it as an orphan.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::annotations::MIRROR;
use objects::kinds::builtin;
use rpc::pb::pod_test::Phase;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::pod_test::PodTester;
use crate::plan::{self, PodGoal};
use crate::pod::worker::{DesiredState, PodWorkerContext, supervise};
use crate::runtime;
use crate::util::message::truncated;

/// Time for the pod's start and removal. It is shorter than the time that an upgrade gives a restarted machine.
const TIMEOUT: Duration = Duration::from_secs(40);
/// Interval at which the worker is woken. The pod manager does not know it, and so passes it no events.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A namespace that need not exist. The pod shares its NetworkPolicies and its limits with no application.
const NAMESPACE: &str = "hactl-test-pod";
const CONTAINER: &str = "sample";
const GRACE_SECONDS: i64 = 1;
const NOT_REMOVED: &str = "it is not removed";

/// Runs a test pod after each request, until the future is dropped.
pub async fn run(context: Arc<PodWorkerContext>, tester: PodTester) {
    loop {
        tester.requested().await;
        let desired = watch::Sender::new(DesiredState {
            pod: Some(Arc::new(pod(&context))),
            desired_state: PodGoal::Run,
            assigned: false,
            node_fit: Default::default(),
            reason_to_wait: None,
            generation: 0,
        });
        let test = Test { context: &context, tester: &tester, deadline: Instant::now() + TIMEOUT };
        test.run(desired).await;
    }
}

fn pod(context: &PodWorkerContext) -> core::Pod {
    let uid = &context.test_pod_uid;
    let name = json!({ "fieldPath": "metadata.name" });
    let info = json!({ "downwardAPI": { "items": [{ "path": "name", "fieldRef": name }] } });
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "namespace": NAMESPACE, "name": uid, "uid": uid, "annotations": { MIRROR: uid } },
        "spec": {
            "nodeName": context.store.node_name,
            "terminationGracePeriodSeconds": GRACE_SECONDS,
            "containers": [{
                "name": CONTAINER,
                "image": "hactl.local/sample:1",
                "env": [{ "name": "POD_NAME", "valueFrom": { "fieldRef": name } }],
                "resources": { "limits": { "cpu": "1", "memory": "64Mi" } },
                "volumeMounts": [{ "name": "scratch", "mountPath": "/tmp" }, { "name": "info", "mountPath": "/info" }],
                "readinessProbe": { "httpGet": { "path": "/healthz", "port": 8080 }, "periodSeconds": 1 },
            }],
            "volumes": [{ "name": "scratch", "emptyDir": {} }, { "name": "info", "projected": { "sources": [info] } }],
        },
    });
    builtin::POD.default(&mut pod);

    let mut pod = serde_json::from_value(pod).expect("the test pod is a pod");
    (context.options.adapt_pod)(&mut pod);
    pod
}

/// One run of the test pod.
struct Test<'a> {
    context: &'a Arc<PodWorkerContext>,
    tester: &'a PodTester,
    deadline: Instant,
}

impl Test<'_> {
    /// Reports the result by the deadline, and returns when the pod is gone, however long that takes.
    async fn run(&self, desired: watch::Sender<DesiredState>) {
        // The last pod may have left a warning while it was removed.
        self.context.recorder.take_test_pod_warning();
        // A pod that is started too early would spend its time in a back-off.
        if timeout_at(self.deadline, self.wait_for_bridge()).await.is_err() {
            return self.fail();
        }

        let wake = Arc::new(Notify::new());
        let worker =
            supervise(self.context.clone(), self.context.test_pod_uid.clone(), desired.subscribe(), wake.clone());
        let (removed, removal) = watch::channel(false);
        let work = async {
            tokio::select! {
                () = worker => {}
                () = keep_waking(&wake) => {}
            }
            removed.send_replace(true);
        };
        join(work, self.observe(&desired, removal)).await;
    }

    async fn wait_for_bridge(&self) {
        while let Err(error) = self.context.bridge.wait().await {
            self.tester.report(Phase::Running, error.to_string());
            sleep(POLL_INTERVAL).await;
        }
        self.tester.report(Phase::Running, String::new());
    }

    async fn observe(&self, desired: &watch::Sender<DesiredState>, mut removal: watch::Receiver<bool>) {
        let start = async {
            self.wait_until_ready().await;
            while let Err(error) = self.exec().await {
                self.tester.report(Phase::Running, truncated(&format!("cannot run a command in it: {error}")));
                sleep(POLL_INTERVAL).await;
            }
        };
        let has_started = timeout_at(self.deadline, start).await.is_ok();
        let stop = PodGoal::Stop { grace_seconds: GRACE_SECONDS, since: Timestamp::now() };
        desired.send_modify(|desired| desired.desired_state = stop);
        if !has_started {
            return self.fail();
        }

        self.tester.report(Phase::Running, String::new());
        if timeout_at(self.deadline, removal.wait_for(|is_removed| *is_removed)).await.is_ok() {
            self.tester.report(Phase::Passed, String::new());
        } else {
            self.tester.report(Phase::Failed, NOT_REMOVED.to_owned());
        }
    }

    async fn wait_until_ready(&self) {
        loop {
            if let Some(warning) = self.context.recorder.take_test_pod_warning() {
                self.tester.report(Phase::Running, truncated(&warning));
            }
            let status = self.context.store.pod_checkpoint(&self.context.test_pod_uid).status;
            let conditions = status.and_then(|status| status.conditions).unwrap_or_default();
            if conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True") {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs a command as exec probes and hooks do. The image's only program exits at once, because its port is taken.
    async fn exec(&self) -> runtime::Result<()> {
        let runtime = &self.context.runtime;
        let containers = runtime.list_containers(Some(&self.context.test_pod_uid)).await?;
        let container = plan::latest(&containers).remove(CONTAINER);
        let container = container.ok_or_else(|| runtime::Error::NotFound("its container is gone".to_owned()))?;
        runtime.exec_sync(&container.id, &["/sample".to_owned()], TIMEOUT).await.map(drop)
    }

    /// Ends the test with the last obstacle that it has reported.
    fn fail(&self) {
        let mut failure = self.tester.result().map(|test| test.failure).unwrap_or_default();
        if failure.is_empty() {
            failure = format!("it is not Ready after {} s", TIMEOUT.as_secs());
        }
        tracing::warn!(failure, "failed to run a test pod");
        self.tester.report(Phase::Failed, failure);
    }
}

async fn keep_waking(wake: &Notify) {
    loop {
        sleep(POLL_INTERVAL).await;
        wake.notify_one();
    }
}
