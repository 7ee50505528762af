//! Finds why one pod does not work, and tells that from an ordinary start.

use k8s_openapi::api::core::v1::{Container, ContainerStateTerminated, ContainerStatus, Pod, PodSpec, PodStatus};
use objects::typed::{self, items, text};
use state::{Key, Record};

use super::Severity::{Failing, Waiting, Warning};
use super::{Cause, Cluster, Evidence, LogSource, claim_cause, unreadable, worst};
use crate::object::header::{NodeHeader, PodHeader, PodPhase};
use crate::object::{conditions, record};

/// A container that has run this long is not in a crash loop. The kubelet resets its back-off after the same time.
const STABLE_RUN_MS: i64 = 600_000;
/// Time in which a rollout frees capacity, and the objects of one manifest arrive.
const SETUP_GRACE_MS: i64 = 10_000;
/// Time after its initial delay for which a readiness probe may fail unnoticed.
const PROBE_GRACE_MS: i64 = 30_000;
/// A start or a termination that takes longer than this is stuck.
pub(super) const SLOW_MS: i64 = 300_000;
/// The exit codes after SIGKILL and SIGTERM.
const KILLED: [i32; 2] = [137, 143];

/// The reason of a pod that is in an ordinary start.
pub(super) const STARTING: &str = "Starting";

/// Returns whether the header alone shows that the pod works or has succeeded.
pub(super) fn is_steady(cluster: &Cluster<'_>, stored: &Record) -> bool {
    let pod = PodHeader::new(stored);
    let is_stable = || pod.ready_since_ms().is_some_and(|since_ms| cluster.elapsed_ms(since_ms) > STABLE_RUN_MS);
    (pod.is_ready() && (pod.restarts() == 0 || is_stable())) || pod.phase() == Some(PodPhase::Succeeded)
}

/// Returns why the pod does not work, or `None` if it does.
pub(super) fn cause(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Cause> {
    if is_steady(cluster, stored) || !cluster.budget.spend(key, stored.body.len()) {
        return None;
    }

    let cause = match record::decode::<Pod>(stored) {
        Ok(Pod { spec: Some(spec), status, .. }) => {
            Inspection { cluster, key, stored, spec, status: status.unwrap_or_default() }.cause()?
        }
        _ => unreadable(),
    };
    Some(Cause { pod: Some(key.name.clone()), ..cause })
}

struct Inspection<'a> {
    cluster: &'a Cluster<'a>,
    key: &'a Key,
    stored: &'a Record,
    spec: PodSpec,
    status: PodStatus,
}

impl Inspection<'_> {
    fn cause(&self) -> Option<Cause> {
        let pod = PodHeader::new(self.stored);
        let header = &self.stored.header;
        if pod.is_finished() {
            let message = text(&self.status.message);
            return match text(&self.status.reason) {
                "" => self.containers().or_else(|| Some(Failing.because("PodFailed", "The pod has failed"))),
                "Evicted" => Some(Failing.because("Evicted", message)),
                reason => Some(Failing.because("PodFailed", format!("{reason}: {message}"))),
            };
        }

        let node = self.cluster.state.get(&Key::node(&header.node));
        if !pod.is_ready() && !header.node.is_empty() && !node.is_some_and(|node| NodeHeader::new(node).is_ready()) {
            return Some(Failing.because("NodeFailure", format!("Its node {} is not Ready", header.node)));
        }
        if header.deletion_ms != 0 {
            let is_stuck = self.cluster.elapsed_ms(header.deletion_ms) > SLOW_MS;
            return is_stuck.then(|| Failing.because("StuckTerminating", "A deleted pod has not ended"));
        }

        let of_containers = self.containers();
        if of_containers.is_some() || pod.is_ready() {
            return of_containers;
        }
        if self.cluster.elapsed_ms(header.creation_ms) > SETUP_GRACE_MS
            && let Some(cause) = self.setup()
        {
            return Some(cause);
        }

        let ready = conditions::find(&self.status.conditions, "Ready");
        let since_ms = ready.and_then(|ready| typed::time_ms(&ready.last_transition_time));
        if self.cluster.elapsed_ms(since_ms.unwrap_or(header.creation_ms)) < SLOW_MS {
            return Some(Waiting.because(STARTING, "A pod is starting"));
        }
        self.slow_start()
    }

    /// Names the first unmet condition of a pod that has not been Ready for a long time.
    fn slow_start(&self) -> Option<Cause> {
        // The containers of a batch pod end one by one.
        if !PodHeader::new(self.stored).is_pending() && text(&self.spec.restart_policy) != "Always" {
            return None;
        }

        let stages =
            ["PodScheduled", "Initialized", "Ready"].map(|kind| conditions::find(&self.status.conditions, kind));
        let unmet = stages.into_iter().flatten().find(|condition| condition.status != "True");
        let why = unmet.map_or("no scheduler or node has reported on it", |condition| text(&condition.message));
        let mut inits = items(&self.status.init_container_statuses).iter();
        let log = inits.find(|init| !init.ready && running_since_ms(init).is_some()).map(|init| log_of(init, false));
        Some(Cause { log, ..Warning.because("SlowStart", format!("A pod is still not Ready: {why}")) })
    }

    /// Returns what keeps the pod from getting a node, its volumes or its sandbox.
    fn setup(&self) -> Option<Cause> {
        for name in PodHeader::new(self.stored).claim_names() {
            let key = Key::new("", "persistentvolumeclaims", &self.key.namespace, name);
            let Some(claim) = self.cluster.state.get(&key) else {
                return Some(Failing.because("MissingClaim", format!("PersistentVolumeClaim {name} does not exist")));
            };
            if let Some(cause) = claim_cause(self.cluster, &key, claim) {
                return Some(cause);
            }
        }

        if self.stored.header.node.is_empty() {
            let scheduled = conditions::find(&self.status.conditions, "PodScheduled")?;
            let pod = PodHeader::new(self.stored);
            let is_expected = pod.has_scheduling_gates() || pod.nominated_node().is_some();
            // Further sentences say only that preemption does not help.
            let obstacles = text(&scheduled.message).split(". ").next()?;
            return (!is_expected).then(|| Failing.because("Unschedulable", obstacles));
        }

        if conditions::is_true(&self.status.conditions, "PodReadyToStartContainers") {
            return None;
        }
        let explain = |reason, events: &[&str]| {
            let events = self.cluster.events(self.key, self.stored, events);
            events.first().map(|event| Failing.because(reason, &event.message))
        };
        explain("VolumeMount", &["FailedMount", "FailedAttachVolume", "FailedMapVolume"])
            .or_else(|| explain("CannotStart", &["FailedCreatePodSandBox", "NetworkNotReady", "Failed"]))
    }

    fn containers(&self) -> Option<Cause> {
        let groups = [
            ("Init container", items(&self.spec.init_containers), items(&self.status.init_container_statuses)),
            ("Container", &self.spec.containers[..], items(&self.status.container_statuses)),
        ];
        // Each status is looked up among the containers.
        let container_count = self.spec.containers.len() + items(&self.spec.init_containers).len();
        let causes = groups.into_iter().flat_map(|(noun, specs, statuses)| {
            let affordable = statuses.iter().take_while(|_| self.cluster.budget.spend(self.key, container_count));
            affordable.filter_map(move |status| {
                let spec = specs.iter().find(|spec| spec.name == status.name)?;
                self.container(&format!("{noun} {}", spec.name), spec, status)
            })
        });
        worst(causes)
    }

    /// `subject` names the container at the start of a sentence.
    fn container(&self, subject: &str, spec: &Container, status: &ContainerStatus) -> Option<Cause> {
        let state = status.state.as_ref()?;
        let last_run = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
        let ended = |run, previous| Cause { log: Some(log_of(status, previous)), ..self.exit(subject, spec, run) };

        if let Some(run) = &state.terminated {
            let must_keep_running = text(&self.spec.restart_policy) == "Always"
                && self.spec.containers.iter().any(|container| container.name == spec.name);
            let is_stopped_sidecar =
                text(&spec.restart_policy) == "Always" && PodHeader::new(self.stored).is_finished();
            return (must_keep_running || (run.exit_code != 0 && !is_stopped_sidecar)).then(|| ended(run, false));
        }
        if let Some(waiting) = &state.waiting {
            let reason = match text(&waiting.reason) {
                "" | "ContainerCreating" | "PodInitializing" => return None,
                "CrashLoopBackOff" if last_run.is_some() => return last_run.map(|run| ended(run, false)),
                "CreateContainerConfigError" => "Configuration",
                reason if reason.contains("Image") => "ImagePull",
                _ => "CannotStart",
            };
            let detail = text(&waiting.message);
            let message = match reason {
                "ImagePull" => {
                    let error = detail.split_once("ErrImagePull: ").map_or(detail, |(_, error)| error);
                    format!("Image {} cannot be pulled: {error}", text(&spec.image))
                }
                _ => format!("{subject} cannot start: {detail}"),
            };
            return Some(Failing.because(reason, message));
        }

        let running_ms = self.cluster.elapsed_ms(running_since_ms(status)?);
        if let Some(run) = last_run.filter(|run| may_repeat(run, running_ms)) {
            let severity = if status.ready && status.restart_count < 2 { Warning } else { Failing };
            return Some(Cause { severity, ..ended(run, true) });
        }

        // A startup probe has a limit of its own, after which the kubelet restarts the container.
        let probe = spec.readiness_probe.as_ref().filter(|_| !status.ready && status.started != Some(false))?;
        let probed_ms = running_ms - i64::from(probe.initial_delay_seconds.unwrap_or(0)) * 1000;
        if probed_ms < PROBE_GRACE_MS {
            return None;
        }
        let failure = self.event(spec, "Unhealthy", "Readiness probe").map(|event| event.message);
        let failure = failure.or_else(|| (probed_ms > SLOW_MS).then(|| "Readiness probe failed".into()))?;
        let severity = if probed_ms > SLOW_MS { Failing } else { Warning };
        let cause = severity.because("ReadinessProbe", format!("{subject} is not Ready. {failure}"));
        Some(Cause { log: Some(log_of(status, false)), ..cause })
    }

    /// Explains the end of a run.
    fn exit(&self, subject: &str, spec: &Container, run: &ContainerStateTerminated) -> Cause {
        if text(&run.reason) == "OOMKilled" {
            let limit = spec.resources.as_ref().and_then(|resources| resources.limits.as_ref()?.get("memory"));
            let limit = limit.map_or("it has no limit of its own".into(), |limit| format!("its limit is {}", limit.0));
            return Failing.because("OutOfMemory", format!("{subject} was killed for lack of memory; {limit}"));
        }

        for (reason, probe) in [("LivenessProbe", "Liveness probe"), ("StartupProbe", "Startup probe")] {
            let Some(kill) = self.event(spec, "Killing", &probe.to_lowercase()) else { continue };
            // The kubelet limits the rate of Events, so the latest kill may have none.
            if KILLED.contains(&run.exit_code) || Some(kill.last_seen_ms) >= typed::time_ms(&run.started_at) {
                let failure = self.event(spec, "Unhealthy", probe).unwrap_or(kill);
                return Failing.because(reason, format!("{subject} was killed. {}", failure.message));
            }
        }

        let detail = match text(&run.message) {
            "" if run.exit_code == 0 => ", but is expected to keep running".into(),
            "" => String::new(),
            message => format!(": {message}"),
        };
        Failing.because("Crash", format!("{subject} exited with code {}{detail}", run.exit_code))
    }

    /// Returns the newest Event about a container that has this reason and contains `phrase`.
    fn event(&self, container: &Container, reason: &str, phrase: &str) -> Option<Evidence> {
        let field = format!("{{{}}}", container.name);
        let mut events = self.cluster.events(self.key, self.stored, &[reason]).into_iter();
        events.find(|event| event.field_path.ends_with(&field) && event.message.contains(phrase))
    }
}

/// A crash-looping container is Ready between its crashes. It has recovered once it clearly outlasts its last run.
fn may_repeat(last_run: &ContainerStateTerminated, running_ms: i64) -> bool {
    let times = typed::time_ms(&last_run.started_at).zip(typed::time_ms(&last_run.finished_at));
    let lasted_ms = times.map_or(0, |(started_ms, finished_ms)| finished_ms - started_ms);
    let is_suspect = lasted_ms < STABLE_RUN_MS || text(&last_run.reason) == "OOMKilled";
    is_suspect && running_ms < (2 * lasted_ms + SETUP_GRACE_MS).min(STABLE_RUN_MS)
}

fn running_since_ms(status: &ContainerStatus) -> Option<i64> {
    typed::time_ms(&status.state.as_ref()?.running.as_ref()?.started_at)
}

fn log_of(status: &ContainerStatus, previous: bool) -> LogSource {
    LogSource { container: status.name.clone(), previous, restarts: status.restart_count }
}
