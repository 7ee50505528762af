//! One task per pod: looks at its containers, plans, acts, reports, and sleeps until something happens.
//!
//! A pull, a slow start or a grace period of one pod never holds up another. Not here: decisions (`plan`, `status`). Invariant: a worker
//! acts only on containers that carry its pod's uid.

mod admit;
mod configure;
mod hooks;
mod images;
mod make;
mod recall;
mod renew;
mod report;
mod supervise;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use rpc::pb;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use crate::admission::NodeFit;
use crate::containment::truncated;
use crate::env::Facts;
use crate::hook;
use crate::plan::{self, Action, Failure, Given, ImageState, Memory, Order, Plan};
use crate::probe::{self, Kind, Report};
use crate::runtime::{Container, Error, State, label};
use crate::saved::{PodRecord, PolicyIdentity};
use crate::shared::Shared;
use crate::status::DEADLINE_EXCEEDED;
use crate::volumes::{self, Home};
use crate::{blocking, podspec};
use make::Begun;
pub use supervise::supervise;

/// What the node wants of one pod.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub pod: Option<Arc<core::Pod>>,
    pub order: Order,
    /// The masters still know the pod: its end must be reported.
    pub assigned: bool,
    /// The result of the master's admission checks.
    pub node_fit: NodeFit,
    /// Raised when an object that the pod uses may have changed.
    pub generation: u64,
}

/// After an engine that does not answer, and after an action that failed without a back-off of its own.
const RETRY: Duration = Duration::from_secs(1);
/// The time for which the removal of a container counts as one of the concurrent operations of the runtime.
const REMOVAL_SLOT_MAX: Duration = Duration::from_secs(2);

/// Concurrent exec probes of one pod. Each costs the container runtime a process and three calls.
const EXEC_PROBES_MAX: usize = 8;

pub struct Worker {
    shared: Arc<Shared>,
    uid: String,
    wanted: watch::Receiver<Wanted>,
    wake: Arc<Notify>,
    memory: Memory,
    hooks: JoinSet<hooks::Ran>,
    probes: BTreeMap<(String, Kind), probe::Running>,
    reports: (mpsc::Sender<Report>, mpsc::Receiver<Report>),
    pulled: (mpsc::Sender<images::PullResult>, mpsc::Receiver<images::PullResult>),
    /// By container name.
    image_requests: BTreeMap<String, images::ImageRequest>,
    exec_probes: Arc<Semaphore>,
    messages: BTreeMap<String, String>,
    digests: BTreeMap<String, String>,
    record: PodRecord,
    renewal: renew::Renewal,
    sent: Option<(core::PodStatus, Timestamp)>,
    released: bool,
    /// It runs at most once, and has not ended.
    guarded: bool,
    /// When containers ended, by id, and no later than they were seen to have.
    ends: BTreeMap<String, Timestamp>,
    /// Of `wanted`, as of the last refresh.
    generation: u64,
    /// The container history has been completed from the pod's status.
    recovered: bool,
    created: tokio::time::Instant,
    /// An Event has reported that the pod waits for admission.
    reported_wait: bool,
}

impl Worker {
    pub fn new(shared: Arc<Shared>, uid: &str, wanted: watch::Receiver<Wanted>, wake: Arc<Notify>) -> Worker {
        let record = shared.record(uid);
        Worker {
            uid: uid.to_owned(),
            wanted,
            wake,
            memory: recall::recalled(&record),
            hooks: JoinSet::new(),
            probes: BTreeMap::new(),
            reports: mpsc::channel(16),
            pulled: mpsc::channel(16),
            image_requests: BTreeMap::new(),
            exec_probes: Arc::new(Semaphore::new(EXEC_PROBES_MAX)),
            messages: BTreeMap::new(),
            digests: BTreeMap::new(),
            record,
            renewal: renew::Renewal::default(),
            sent: None,
            released: false,
            guarded: false,
            ends: BTreeMap::new(),
            generation: 0,
            recovered: false,
            created: tokio::time::Instant::now(),
            reported_wait: false,
            shared,
        }
    }

    /// Until the pod is gone from this node and from the masters' assignment.
    pub async fn run(mut self) {
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            if self.released && wanted.order == Order::Run {
                // The masters were restored to a time before it was deleted.
                self.shared.outbox.forget(&self.uid);
                self = Worker::new(self.shared, &self.uid, self.wanted, self.wake);
            }
            let granted = self.shared.grants.left(&self.uid).is_some();
            let wait = if self.released { None } else { self.step(&wanted).await };
            // At once: a static pod may come again under this uid, and needs a worker of its own then.
            if self.released && !wanted.assigned {
                return;
            }
            let wait = if self.released { None } else { wait.into_iter().chain(self.renew_tokens(&wanted)).min() };
            let sleep = async {
                match wait {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = sleep => {}
                () = self.wake.notified() => {}
                () = self.shared.grants.until(&self.uid, !granted), if self.guarded => {}
                changed = self.wanted.changed() => {
                    // The node is shutting down; containers run on.
                    if changed.is_err() {
                        return;
                    }
                    let generation = self.wanted.borrow().generation;
                    if generation != self.generation {
                        self.generation = generation;
                        self.refresh().await;
                    }
                }
                Some(report) = self.reports.1.recv() => self.report(report),
                Some(result) = self.pulled.1.recv() => self.image(result),
                Some(Ok(ran)) = self.hooks.join_next() => self.hooked(ran),
                answer = self.renewal.answer() => self.renewed(answer).await,
            }
            // One step serves all results that are waiting, however many containers the pod has.
            for _ in 0..self.reports.1.len() {
                if let Ok(report) = self.reports.1.try_recv() {
                    self.report(report);
                }
            }
            while let Ok(result) = self.pulled.1.try_recv() {
                self.image(result);
            }
        }
    }

    /// One look and what follows from it; how long to sleep, unless woken.
    async fn step(&mut self, wanted: &Wanted) -> Option<Duration> {
        if let Some(pod) = &wanted.pod {
            // Before the container runtime is asked, which may take longer than the lease lasts.
            self.release_unneeded_lease(pod).await;
            self.shared.proxy.announce(pod, &self.record);
            let labels = pod.metadata.labels.clone().unwrap_or_default();
            self.record.policy_identity = Some(PolicyIdentity { namespace: podspec::namespace(pod).into(), labels });
            if wanted.order != Order::Run && self.memory.drains.is_none() {
                self.memory.drains = Some(crate::proxy::is_behind_service(&self.shared, pod));
            }
        }
        self.cancel_unneeded_pulls(wanted);
        let mut containers = match self.shared.runtime.list(Some(&self.uid)).await {
            Ok(containers) => containers,
            Err(error) => {
                tracing::debug!(pod = %self.uid, %error, "cannot look at the pod's containers");
                return Some(RETRY);
            }
        };
        let now = Timestamp::now();
        if let Some(pod) = wanted.pod.as_ref().filter(|_| !self.recovered && !containers.is_empty()) {
            // The previous kubelet may have left them.
            self.unmount_sub_paths(pod).await;
        }
        self.merge_history(wanted.pod.as_deref(), &mut containers, now).await;
        self.forget_old(&containers);
        self.rewind(&mut containers, now);
        if let Some(pod) = &wanted.pod {
            self.watch_probes(pod, &containers, wanted.order, now);
            if wanted.order == Order::Run
                && let Some(requeue_after) = self.judge(pod, &wanted.node_fit, &containers)
            {
                return Some(requeue_after);
            }
            self.guard(pod, &containers).await;
        }
        let wanted = &Wanted { pod: wanted.pod.as_ref().map(|pod| self.allocated(pod)), ..wanted.clone() };
        let plan = plan::plan(&Given {
            pod: wanted.pod.as_deref(),
            order: wanted.order,
            containers: &containers,
            memory: &self.memory,
            begun: self.taken_on(wanted.pod.as_deref()).unwrap_or(now),
            now,
        });
        self.memory.finished |= plan.finished;
        self.record.finished |= plan.finished;
        self.release_unused_address(&containers);
        if let Some(pod) = wanted.pod.as_ref().filter(|_| plan.exceeded) {
            self.memory.exceeded = true;
            self.record.exceeded = true;
            self.shared.recorder.pod(pod, None, "Normal", DEADLINE_EXCEEDED.0, DEADLINE_EXCEEDED.1);
        }
        // When its containers are removed, what was said last of a stopping pod stays: how they ended.
        let all_said = wanted.order != Order::Run && containers.is_empty() && self.record.has_said_how_it_ended();
        // That it has failed is not said before it has stopped: another takes its place then.
        let stops = self.record.ended.is_some()
            && containers.iter().any(|one| one.state == State::Running && !one.is_sandbox());
        if let Some(pod) = wanted.pod.as_ref().filter(|_| !all_said && !stops) {
            self.publish(pod, wanted.order, &containers, now).await;
            // The proxy serves the host ports once the status shows a running container.
            self.shared.proxy.announce(pod, &self.record);
        }
        let deferred = self.memory.lack.as_ref().filter(|lack| !lack.is_final).map(|_| admit::DEFERRED_AGAIN);
        let lease_grace_left = self.memory.lease_grace_left;
        self.execute(wanted, &containers, plan).await.into_iter().chain(deferred).chain(lease_grace_left).min()
    }

    /// Carries the plan out; how long to sleep afterwards.
    async fn execute(&mut self, wanted: &Wanted, containers: &[Container], plan: Plan) -> Option<Duration> {
        let mut look_again = false;
        let mut retry = false;
        for action in &plan.actions {
            let find = |id: &str| containers.iter().find(|container| container.id == id);
            tracing::debug!(pod = %self.uid, ?action, "acting");
            let result = match action {
                Action::Pull { container } => {
                    self.pull(wanted, container);
                    Ok(())
                }
                Action::Sandbox { attempt } => {
                    look_again = true;
                    self.sandbox(wanted, *attempt).await;
                    Ok(())
                }
                Action::Run { container, attempt, step } => {
                    look_again = true;
                    self.start(wanted, containers, container, *attempt, *step).await;
                    Ok(())
                }
                Action::Resize { id } => {
                    look_again = true;
                    if let Some((pod, container)) = wanted.pod.as_ref().zip(find(id)) {
                        self.resize(pod, container).await;
                    }
                    Ok(())
                }
                Action::PostStart { id } => {
                    self.hook(find(id), hook::Kind::PostStart, hooks::POST_START_MAX);
                    Ok(())
                }
                Action::End { id, ending, message } => {
                    self.memory.endings.insert(id.clone(), ending.clone());
                    if let Some((pod, container)) = wanted.pod.as_ref().zip(find(id)) {
                        let name = container.label(label::CONTAINER);
                        self.shared.recorder.pod(pod, Some(name), "Normal", "Killing", message);
                    }
                    Ok(())
                }
                Action::PreStop { id, seconds } => {
                    let limit = Duration::from_secs(u64::try_from(*seconds).unwrap_or(0));
                    self.hook(find(id), hook::Kind::PreStop, limit);
                    Ok(())
                }
                Action::Signal { id } => self.signal(find(id)).await,
                Action::Kill { id } => {
                    retry = true;
                    self.shared.runtime.signal(id, "SIGKILL").await
                }
                Action::Remove { id } if find(id).is_some_and(crate::history::is_record) => {
                    look_again = true;
                    self.record.containers.forget(id);
                    Ok(())
                }
                Action::Remove { id } => {
                    look_again = true;
                    let namespace = find(id).map_or("", |container| container.label(label::POD_NAMESPACE));
                    remove_container(&self.shared, namespace, id).await.map(|()| self.record.containers.forget(id))
                }
                Action::Release => self.release(wanted, containers.is_empty()).await,
            };
            if let Err(error) = result {
                tracing::warn!(pod = %self.uid, ?action, %error, "action failed, trying again");
                retry = true;
                look_again = false;
                break;
            }
        }
        if self.released {
            return None;
        }
        self.remember();
        if look_again {
            return Some(Duration::ZERO);
        }
        let until = plan.again.map(|at| {
            let wait = at.duration_since(Timestamp::now());
            Duration::try_from(wait).unwrap_or(Duration::ZERO) + Duration::from_millis(5)
        });
        if retry { Some(until.map_or(RETRY, |until| until.min(RETRY))) } else { until }
    }

    fn facts(&self, pod: &core::Pod) -> Facts {
        Facts { pod_ip: self.pod_ip(pod).unwrap_or_default(), host_ip: self.shared.host_ip(), node: self.shared.node }
    }

    fn pod_ip(&self, pod: &core::Pod) -> Option<String> {
        if podspec::host_network(pod) {
            return Some(self.shared.host_ip());
        }
        self.record.address.map(|address| address.to_string())
    }

    fn fail(&mut self, subject: &str, reason: &'static str, message: String) {
        let tries = self.memory.failures.get(subject).map_or(0, |failure| failure.tries) + 1;
        let (at, message) = (Timestamp::now(), truncated(&message).to_owned());
        self.memory.failures.insert(subject.to_owned(), Failure { reason, message, at, tries });
    }

    async fn sandbox(&mut self, wanted: &Wanted, attempt: u32) {
        let Some(pod) = wanted.pod.clone() else { return };
        if attempt > 0 {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.shared.recorder.pod(&pod, None, "Normal", "SandboxChanged", text);
        }
        if let Err((reason, message)) = self.make_sandbox(&pod, attempt).await {
            tracing::warn!(pod = podspec::name(&pod), reason, message, "sandbox not made");
            self.shared.recorder.pod(&pod, None, "Warning", reason, &message);
            self.fail(label::SANDBOX, reason, message);
        } else {
            self.memory.failures.remove(label::SANDBOX);
        }
    }

    /// Runs one of the functions on volumes off the async threads.
    async fn files(
        &self,
        pod: &Arc<core::Pod>,
        work: fn(&core::Pod, &Home, &dyn crate::env::Source) -> Result<(), String>,
    ) -> Result<(), String> {
        let (shared, mut pod) = (self.shared.clone(), pod.clone());
        if shared.withheld_reason(&pod).is_some() {
            crate::withheld::require_volume_sources(Arc::make_mut(&mut pod));
        }
        let done = blocking::call(move || {
            let home = volumes::home(&shared.data_dir, &pod);
            work(&pod, &home, &shared.source(podspec::namespace(&pod)))
        });
        done.await.unwrap_or_else(|error| Err(error.to_string()))
    }

    async fn unmount_sub_paths(&self, pod: &Arc<core::Pod>) {
        if let Err(error) = self.files(pod, volumes::unmount_sub_paths).await {
            tracing::warn!(pod = podspec::name(pod), error, "failed to unmount the pod's subPaths on the node");
        }
    }

    /// Objects may have changed: what failed for want of one is tried at once, volumes are brought up to date.
    async fn refresh(&mut self) {
        // Its volumes are gone, and stay so.
        if self.released || self.memory.finished {
            return;
        }
        self.memory.failures.clear();
        self.memory.images.retain(|_, state| *state == ImageState::Pulling);
        let pod = self.wanted.borrow().pod.clone();
        if let Some(pod) = pod
            && let Err(error) = self.files(&pod, volumes::refresh).await
        {
            tracing::warn!(pod = podspec::name(&pod), %error, "volumes not brought up to date");
        }
    }

    async fn start(&mut self, wanted: &Wanted, containers: &[Container], name: &str, attempt: u32, step: u32) {
        let Some(pod) = wanted.pod.clone() else { return };
        let Some(spec) = podspec::find(&pod, name) else { return };
        let newest = plan::latest(containers);
        let Some(sandbox) = newest.get(label::SANDBOX).map(|sandbox| sandbox.id.as_str()) else { return };
        // A pull policy of Always asks again before each start.
        self.memory.images.remove(name);
        let made = match beside(&pod, name, &newest) {
            Ok(target_id) => {
                let begun = Begun { sandbox_id: sandbox, target_id, attempt, step };
                let made = self.make_container(&pod, &spec, begun).await;
                self.unmount_sub_paths(&pod).await;
                made
            }
            Err(refusal) => Err(refusal),
        };
        match made {
            Ok(()) => {
                self.memory.failures.remove(name);
                metrics::counter!("hactl_kubelet_containers_started_total").increment(1);
            }
            Err((reason, message)) => {
                self.shared.recorder.pod(&pod, Some(name), "Warning", "Failed", &format!("Error: {message}"));
                self.fail(name, reason, message);
            }
        }
    }

    async fn signal(&mut self, container: Option<&Container>) -> Result<(), Error> {
        let Some(container) = container else { return Ok(()) };
        let signal = if container.stop_signal.is_empty() { "SIGTERM" } else { &container.stop_signal };
        match self.shared.runtime.signal(&container.id, signal).await {
            // An image can name a signal that does not exist. The container is still killed when its grace period ends.
            Err(Error::Refused(error)) => tracing::warn!(pod = %self.uid, signal, error, "failed to send stop signal"),
            result => result?,
        }
        if let Some(ending) = self.memory.endings.get_mut(&container.id) {
            ending.signalled = Some(Timestamp::now());
        }
        Ok(())
    }

    /// Removes what the pod has on disk; done when nothing of it was left before.
    async fn release(&mut self, wanted: &Wanted, empty: bool) -> Result<(), Error> {
        if !empty {
            // The next look must see that the containers are gone.
            return Ok(());
        }
        let home = Home::of(&self.shared.data_dir, &self.uid);
        let done = blocking::call(move || volumes::release(&home)).await;
        done.unwrap_or_else(|e| Err(e.to_string())).map_err(Error::Refused)?;
        self.shared.grants.forget(&self.uid).await.map_err(Error::Refused)?;
        (self.released, self.guarded) = (true, false);
        // An answer that comes now would bring back what was removed.
        self.renewal = renew::Renewal::default();
        self.probes.clear();
        self.shared.release(&self.uid);
        if wanted.assigned
            && let Some(pod) = &wanted.pod
        {
            self.shared.outbox.gone(pb::PodGone {
                namespace: podspec::namespace(pod).to_owned(),
                name: podspec::name(pod).to_owned(),
                uid: self.uid.clone(),
            });
        }
        Ok(())
    }
}

/// Removes a container. A removal takes as long as the container has files, so a slow one frees its slot for other
/// pods.
async fn remove_container(shared: &Shared, namespace: &str, id: &str) -> Result<(), Error> {
    let slot = shared.operations.acquire(namespace).await;
    let mut removal = shared.runtime.remove(id);
    if let Ok(result) = tokio::time::timeout(REMOVAL_SLOT_MAX, &mut removal).await {
        return result;
    }
    drop(slot);
    removal.await
}

/// The running container whose processes this one shall see, where it names one.
fn beside<'a>(
    pod: &core::Pod,
    name: &str,
    newest: &BTreeMap<&str, &'a Container>,
) -> Result<Option<&'a str>, make::Refusal> {
    let Some(target) = podspec::target(pod, name) else { return Ok(None) };
    let found = newest.get(target).filter(|container| container.state == State::Running);
    let missing =
        || ("CreateContainerConfigError", format!("unable to find target container {target:?}: it does not run"));
    found.map(|container| Some(container.id.as_str())).ok_or_else(missing)
}
