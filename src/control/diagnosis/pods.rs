//! Finds why one pod does not work, and tells that from an ordinary start.

use k8s_openapi::api::core::v1::{
    Container, ContainerStateTerminated, ContainerStatus, Node, Pod, PodSpec, PodStatus, ResourceRequirements, Volume,
};
use objects::kinds::WAITING_FOR_PREDECESSOR;
use objects::typed::{self, items, text};
use problem::Code;
use problem::Severity::{Notice, Outage, Warning};
use state::resource::CLAIMS;
use state::{Key, Record};

use super::{
    Cause, Cluster, Evidence, LogSource, claim_cause, deletion_cause, kinds, nodes, unreadable, volumes, workloads,
    worst,
};
use crate::failover::outage::{self, outlook};
use crate::failover::replica;
use crate::node::problems;
use crate::object::header::{NodeHeader, PodHeader, PodPhase};
use crate::object::{conditions, record};
use crate::scheduler::UnschedulableMessage;

/// A container that has run this long is not in a crash loop. The kubelet resets its back-off after the same time.
const STABLE_RUN_MS: i64 = 600_000;
/// Time in which a rollout frees capacity, and the objects of one manifest arrive.
const SETUP_GRACE_MS: i64 = 10_000;
/// Time after its initial delay for which a readiness probe may fail unnoticed.
const PROBE_GRACE_MS: i64 = 30_000;
/// A start or a termination that takes longer than this is stuck.
pub(super) const SLOW_MS: i64 = 300_000;
/// Time for which a pod may wait unnoticed for an earlier pod to stop. It is twice the default grace period.
const PREDECESSOR_GRACE_MS: i64 = 60_000;
/// The exit codes after SIGKILL and SIGTERM.
const KILLED: [i32; 2] = [137, 143];
/// The exit codes of a container whose machine or container runtime has stopped.
const STOPPED: [i32; 4] = [0, 137, 143, 255];
/// A container that keeps crashing within this time does not serve, even while it is Ready.
const USEFUL_RUN_MS: i64 = 60_000;
/// The problems of a node that concern single pods.
const NODE_CODES: [Code; 2] = [Code::VolumeStalled, Code::FailedKillPod];

/// Returns whether the header alone shows that the pod works or has succeeded.
pub(super) fn is_steady(cluster: &Cluster<'_>, stored: &Record) -> bool {
    let pod = PodHeader::new(stored);
    let is_stable = || pod.ready_since_ms().is_some_and(|since_ms| cluster.elapsed_ms(since_ms) > STABLE_RUN_MS);
    (pod.is_ready() && (pod.restarts() == 0 || is_stable())) || pod.phase() == Some(PodPhase::Succeeded)
}

/// Returns the problem of the pod's node that an Event of the pod repeats, as long as the node reports it.
pub(super) fn node_problem(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Cause> {
    let events = cluster.events(key, stored, &NODE_CODES.map(Code::as_str));
    let pod = PodHeader::new(stored);
    if events.is_empty() || (pod.is_finished() && stored.header.deletion_ms == 0) {
        return None;
    }
    let name = &stored.header.node;
    let node = cluster.state.get(&Key::node(name))?;
    if !NodeHeader::new(node).is_ready() || !cluster.budget.spend(key, node.body.len()) {
        return None;
    }

    let mut reported = problems::reported(name, &record::decode_or_skip::<Node>(node)?);
    reported.retain(|problem| NODE_CODES.contains(&problem.code));
    let problem = reported.into_iter().find(|one| events.iter().any(|event| event.message == one.to_string()))?;
    let message = format!("On node {}, {}", kinds::word(name), problem.message);
    let mut cause = Cause::new(problem.code, message, problem.remedy);
    cause.problem.since = problem.since;
    cause.pod = Some(key.name.clone());
    Some(cause.with_severity(if pod.is_active() && !pod.is_ready() { Outage } else { Warning }))
}

/// Returns why the pod does not work, or `None` if it does. The severity is the harm to this pod alone.
pub(super) fn cause(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Cause> {
    if let Some(cause) = node_problem(cluster, key, stored) {
        return Some(cause);
    }
    if is_steady(cluster, stored) || !cluster.budget.spend(key, stored.body.len()) {
        return None;
    }

    let cause = match record::decode::<Pod>(stored) {
        Ok(Pod { spec: Some(spec), status, .. }) => {
            let workload = workloads::top_owner(cluster, key);
            let inspection = Inspection { cluster, key, stored, workload, spec, status: status.unwrap_or_default() };
            inspection.cause()?.since_ms(inspection.readiness_changed_ms())
        }
        _ => unreadable(key),
    };
    Some(Cause { pod: Some(key.name.clone()), ..cause })
}

struct Inspection<'a> {
    cluster: &'a Cluster<'a>,
    key: &'a Key,
    stored: &'a Record,
    /// The object in which the pod's spec is changed. It may be the pod.
    workload: &'a Key,
    spec: PodSpec,
    status: PodStatus,
}

impl Inspection<'_> {
    fn cause(&self) -> Option<Cause> {
        let pod = PodHeader::new(self.stored);
        let header = &self.stored.header;
        if pod.is_finished() {
            return Some(self.failure().at_most(Warning));
        }

        if PodHeader::new(self.stored).is_fenced()
            && let Some(cause) = volumes::cause(self.cluster, self.key, self.stored)
            && cause.problem.severity != Notice
        {
            return Some(cause);
        }

        let node = self.cluster.state.get(&Key::node(&header.node));
        if !pod.is_ready() && !header.node.is_empty() && !node.is_some_and(|node| NodeHeader::new(node).is_ready()) {
            let name = kinds::word(&header.node);
            let mut remedy =
                format!("Bring the node back. `hactl why node/{name}` says how, and what releases its pods");
            if !pod.is_active()
                && let Some(advice) = outage::advice_for(self.cluster.state, self.key, self.stored)
            {
                remedy = format!("Bring the node back; `hactl why node/{name}` says how. {advice}");
            }
            let message = match outlook::describe(self.cluster.state, self.key, self.stored, self.cluster.now_ms) {
                None => format!("Its node {name} is not Ready"),
                Some(outlook) => format!("Its node {name} is not Ready. {outlook}"),
            };
            let mut cause = Cause::new(Code::NodeFailure, message, remedy);
            let stand_in = replica::stand_in_of(self.cluster.state, self.key, self.stored);
            if stand_in.is_some_and(|(_, stand_in)| PodHeader::new(stand_in).is_ready()) {
                cause = cause.at_most(Warning);
            }
            return Some(Cause { nodes: vec![name.to_owned()], ..cause });
        }
        if let Some(cause) = deletion_cause(self.cluster, self.key, self.stored) {
            return if cause.problem.severity == Notice { None } else { Some(cause) };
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

        if self.cluster.elapsed_ms(self.readiness_changed_ms()) < SLOW_MS.saturating_add(self.startup_allowance_ms()) {
            let progress = self.pull_progress().map(|progress| format!(". {progress}")).unwrap_or_default();
            return Some(Cause::new(Code::Starting, format!("A pod is starting{progress}"), ""));
        }
        self.slow_start()
    }

    /// Returns the newest Event about the image pull of a container that has not started since.
    fn pull_progress(&self) -> Option<String> {
        let statuses = items(&self.status.container_statuses).iter().chain(items(&self.status.init_container_statuses));
        let is_current = |event: &Evidence| {
            let name = event.field_path.trim_end_matches('}').rsplit('{').next();
            let status = statuses.clone().find(|status| Some(status.name.as_str()) == name);
            let Some(state) = status.and_then(|status| status.state.as_ref()) else { return false };
            match &state.terminated {
                Some(run) => Some(event.last_seen_ms) > typed::time_ms(&run.finished_at),
                None => state.waiting.is_some(),
            }
        };
        let events = self.cluster.events(self.key, self.stored, &["Pulling", "Pulled"]);
        let is_finished = |event: &Evidence| {
            let newest = events.iter().find(|other| other.field_path == event.field_path);
            newest.is_some_and(|newest| newest.reason == "Pulled")
        };
        events.iter().find(|event| !is_finished(event) && is_current(event)).map(|event| event.message.clone())
    }

    /// Returns the longest time that a startup probe allows, while a running container has not passed its own.
    fn startup_allowance_ms(&self) -> i64 {
        let mut statuses =
            items(&self.status.container_statuses).iter().chain(items(&self.status.init_container_statuses));
        if !statuses.any(|status| status.started == Some(false) && running_since_ms(status).is_some()) {
            return 0;
        }

        let containers = self.spec.containers.iter().chain(items(&self.spec.init_containers));
        let allowances_s = containers.filter_map(|container| {
            let probe = container.startup_probe.as_ref()?;
            let probing_s = i64::from(probe.period_seconds?) * i64::from(probe.failure_threshold?);
            Some(i64::from(probe.initial_delay_seconds.unwrap_or(0)) + probing_s)
        });
        allowances_s.max().unwrap_or(0).saturating_mul(1000)
    }

    fn readiness_changed_ms(&self) -> i64 {
        let ready = conditions::find(&self.status.conditions, "Ready");
        ready.and_then(|ready| typed::time_ms(&ready.last_transition_time)).unwrap_or(self.stored.header.creation_ms)
    }

    /// Explains a pod in the phase Failed.
    fn failure(&self) -> Cause {
        let remedy = format!("Correct that, save the log, and run `kubectl delete {}`", kinds::arguments(self.key));
        match text(&self.status.reason) {
            "" => self.containers().unwrap_or_else(|| Cause::new(Code::PodFailed, "The pod has failed", remedy)),
            reason => Cause::new(Code::PodFailed, format!("{reason}: {}", text(&self.status.message)), remedy),
        }
    }

    /// Returns the commands that change the pod's spec with a `verb` of kubectl, as the end of a sentence.
    fn change(&self, verb: &str, options: &str) -> String {
        let command = format!("kubectl {verb} {} {options}", kinds::arguments(self.workload));
        let command = command.trim_end();
        let then_delete = |key: &Key| format!("`{command}`, and then `kubectl delete {}`", kinds::arguments(key));
        match (self.workload.resource.as_str(), workloads::owner(self.cluster, self.key)) {
            ("deployments" | "daemonsets", _) => format!("`{command}`"),
            ("pods", _) if verb == "set image" => format!("`{command}`"),
            ("pods" | "jobs", _) => workloads::recreate(self.workload),
            ("cronjobs", Some(job)) => then_delete(job),
            // The other controllers do not replace a broken pod when its template changes.
            _ => then_delete(self.key),
        }
    }

    /// Returns how to create the first missing ConfigMap or Secret of the pod that the kubelet's `error` names.
    fn create_missing(&self, error: &str) -> Option<String> {
        let mut references: Vec<(&str, &str)> = Vec::new();
        for volume in items(&self.spec.volumes) {
            references.extend(volume.config_map.iter().map(|one| ("configmaps", one.name.as_str())));
            references.extend(volume.secret.iter().map(|one| ("secrets", text(&one.secret_name))));
        }
        for container in self.spec.containers.iter().chain(items(&self.spec.init_containers)) {
            for source in items(&container.env_from) {
                references.extend(source.config_map_ref.iter().map(|one| ("configmaps", one.name.as_str())));
                references.extend(source.secret_ref.iter().map(|one| ("secrets", one.name.as_str())));
            }
            for source in items(&container.env).iter().filter_map(|variable| variable.value_from.as_ref()) {
                references.extend(source.config_map_key_ref.iter().map(|one| ("configmaps", one.name.as_str())));
                references.extend(source.secret_key_ref.iter().map(|one| ("secrets", one.name.as_str())));
            }
        }

        let namespace = &self.key.namespace;
        self.cluster.budget.spend(self.key, self.stored.body.len());
        let mut affordable = references.into_iter().take_while(|_| self.cluster.budget.spend(self.key, error.len()));
        let (resource, name) = affordable.find(|&(resource, name)| {
            error.contains(name) && self.cluster.state.get(&Key::new("", resource, namespace, name)).is_none()
        })?;
        let name = kinds::word(name);
        let kind = if resource == "secrets" { "secret generic" } else { "configmap" };
        Some(format!("Create it: `kubectl create {kind} {name} -n {namespace} --from-literal=KEY=VALUE`"))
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
        let message = format!("A pod is still not Ready: {}", self.pull_progress().as_deref().unwrap_or(why));
        Some(Cause { log, ..Cause::new(Code::SlowStart, message, kinds::read_events(self.key)) })
    }

    /// Returns what keeps the pod from getting a node, its volumes or its sandbox.
    fn setup(&self) -> Option<Cause> {
        for name in PodHeader::new(self.stored).claim_names() {
            let key = CLAIMS.key(&self.key.namespace, name);
            let Some(claim) = self.cluster.state.get(&key) else {
                let remedy = format!(
                    "Create the claim with `kubectl apply -n {} -f FILE`, or correct claimName: {}",
                    key.namespace,
                    self.change("edit", "")
                );
                let message = format!("PersistentVolumeClaim {name} does not exist");
                return Some(Cause::new(Code::MissingClaim, message, remedy));
            };
            if let Some(cause) = claim_cause(self.cluster, &key, claim) {
                return Some(if cause.problem.severity == Notice { cause } else { cause.with_severity(Outage) });
            }
        }

        if self.stored.header.node.is_empty() {
            return self.unschedulable();
        }
        if conditions::is_true(&self.status.conditions, "PodReadyToStartContainers") {
            return None;
        }

        if let Some(cause) = volumes::cause(self.cluster, self.key, self.stored) {
            return Some(cause);
        }

        let newest = |reasons: &[&str]| self.cluster.events(self.key, self.stored, reasons).into_iter().next();
        if let Some(event) = newest(&["FailedMount", "FailedAttachVolume", "FailedMapVolume"]) {
            let repair = || format!("Repair the storage, or correct the volume: {}", self.change("edit", ""));
            let remedy = self.create_missing(&event.message).unwrap_or_else(repair);
            return Some(Cause::new(Code::FailedMount, event.message, remedy));
        }
        let event = newest(&["FailedCreatePodSandBox", "NetworkNotReady", "Failed"])?;
        let remedy = format!(
            "Check the node with `hactl why node/{}`, or correct the pod: {}",
            kinds::word(&self.stored.header.node),
            self.change("edit", "")
        );
        Some(Cause::new(Code::CannotStart, event.message, remedy))
    }

    fn unschedulable(&self) -> Option<Cause> {
        let scheduled = conditions::find(&self.status.conditions, "PodScheduled")?;
        let pod = PodHeader::new(self.stored);
        if pod.has_scheduling_gates() || pod.nominated_node().is_some() {
            return None;
        }

        let message = UnschedulableMessage::parse(text(&scheduled.message));
        let node_remedy = if message.has_cordoned_node() {
            "Uncordon a node with `kubectl uncordon NODE`, add one"
        } else {
            "Add or repair a node"
        };
        let remedy = format!(
            "{node_remedy}, or change what the pod asks for: {}. `hactl why {}` checks each node",
            self.change("edit", ""),
            kinds::arguments(self.key)
        );
        let nodes = nodes::awaited_by(self.cluster, self.key, self.stored, &self.spec);
        Some(Cause { nodes, ..Cause::new(Code::Unschedulable, message.obstacles(), remedy) })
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
        let ended = |run, previous| self.exit(subject, spec, run, log_of(status, previous));
        let must_keep_running = text(&self.spec.restart_policy) == "Always"
            && self.spec.containers.iter().any(|container| container.name == spec.name);

        if let Some(run) = &state.terminated {
            if must_keep_running && self.was_stopped(spec, run) {
                return None;
            }
            let is_stopped_sidecar =
                text(&spec.restart_policy) == "Always" && PodHeader::new(self.stored).is_finished();
            let has_failed = must_keep_running || (run.exit_code != 0 && !is_stopped_sidecar);
            return if has_failed { Some(ended(run, false)) } else { None };
        }

        let last_crash =
            last_run.filter(|run| (must_keep_running || run.exit_code != 0) && !self.was_stopped(spec, run));
        if let Some(waiting) = &state.waiting {
            return match text(&waiting.reason) {
                "PodInitializing" => None,
                WAITING_FOR_PREDECESSOR => Some(self.predecessor(text(&waiting.message))),
                "" | "ContainerCreating" => last_crash.map(|run| ended(run, false)),
                "CrashLoopBackOff" if last_run.is_some() => last_run.map(|run| ended(run, false)),
                reason => Some(self.start_failure(subject, spec, reason, text(&waiting.message))),
            };
        }

        let running_ms = self.cluster.elapsed_ms(running_since_ms(status)?);
        if let Some(run) = last_crash.filter(|run| may_repeat(run, running_ms)) {
            let serves = status.ready && (status.restart_count < 2 || lasted_ms(run) >= USEFUL_RUN_MS);
            return Some(ended(run, true).with_severity(if serves { Warning } else { Outage }));
        }

        // A startup probe has a limit of its own, after which the kubelet restarts the container.
        if status.ready || status.started == Some(false) {
            return None;
        }
        let probe = spec.readiness_probe.as_ref()?;
        let probed_ms = running_ms - i64::from(probe.initial_delay_seconds.unwrap_or(0)) * 1000;
        if probed_ms < PROBE_GRACE_MS {
            return None;
        }
        let failure = match self.event(spec, "Unhealthy", "Readiness probe") {
            Some(event) => event.message,
            None if probed_ms > SLOW_MS => "Readiness probe failed".to_owned(),
            None => return None,
        };
        let message = format!("{subject} is not Ready. {failure}");
        Some(self.program_failure(Code::ProbeFailed, &message, "readinessProbe", log_of(status, false)))
    }

    /// Explains that the node has not started the pod because another must stop first. `message` names that pod.
    fn predecessor(&self, message: &str) -> Cause {
        if self.cluster.elapsed_ms(self.readiness_changed_ms()) < PREDECESSOR_GRACE_MS {
            return Cause::new(Code::Starting, message, "");
        }
        let remedy = "Wait for the grace period of that pod. If it has passed, check the node that runs it with \
                      `hactl why node/NAME`, and repair its storage or reboot it";
        Cause::new(Code::SlowStart, message, remedy)
    }

    /// Explains why a container was not started. `reason` and `detail` are from its status.
    fn start_failure(&self, subject: &str, spec: &Container, reason: &str, detail: &str) -> Cause {
        if reason.contains("Image") {
            let error = detail.split_once("ErrImagePull: ").map_or(detail, |(_, error)| error);
            let message = format!("Image {} cannot be pulled: {error}", text(&spec.image));
            let commands = self.change("set image", &format!("{}=IMAGE", spec.name));
            let remedy = format!(
                "Correct the image: {commands}. A private registry needs imagePullSecrets or the setting `registries`. \
                 A local image needs `hactl image import` and `imagePullPolicy: IfNotPresent`"
            );
            return Cause::new(Code::ErrImagePull, message, remedy);
        }

        let message = format!("{subject} cannot start: {detail}");
        let correct = format!("Correct the container: {}", self.change("edit", ""));
        if reason == "CreateContainerConfigError" {
            let remedy = self.create_missing(detail).unwrap_or(correct);
            return Cause::new(Code::CreateContainerConfigError, message, remedy);
        }
        Cause::new(Code::CannotStart, message, correct)
    }

    /// Returns a cause that `log` may explain. `fields` names the parts of the container that may be wrong.
    fn program_failure(&self, code: Code, message: &str, fields: &str, log: LogSource) -> Cause {
        let remedy = format!(
            "Read `kubectl logs {} -c {}{}`. Then correct the program, or its {fields}: {}",
            kinds::arguments(self.key),
            log.container,
            if log.previous { " --previous" } else { "" },
            self.change("edit", "")
        );
        Cause { log: Some(log), ..Cause::new(code, message, remedy) }
    }

    /// Returns whether a run seems to have been ended from outside, as by a reboot, so that no repetition is expected.
    fn was_stopped(&self, spec: &Container, run: &ContainerStateTerminated) -> bool {
        let follows_start = |event: Evidence| Some(event.last_seen_ms) > typed::time_ms(&run.started_at);
        STOPPED.contains(&run.exit_code)
            && text(&run.reason) != "OOMKilled"
            && lasted_ms(run) > SETUP_GRACE_MS
            && self.failed_probe(spec, run).is_none()
            && !self.event(spec, "BackOff", "").is_some_and(follows_start)
    }

    /// Returns the field and the error of the probe that ended a run. The Events have Kubernetes' wording.
    fn failed_probe(&self, spec: &Container, run: &ContainerStateTerminated) -> Option<(&'static str, String)> {
        for (field, probe) in [("livenessProbe", "Liveness probe"), ("startupProbe", "Startup probe")] {
            let Some(kill) = self.event(spec, "Killing", &probe.to_lowercase()) else { continue };
            // The kubelet limits the rate of Events, so the latest kill may have none.
            if KILLED.contains(&run.exit_code) || Some(kill.last_seen_ms) >= typed::time_ms(&run.started_at) {
                return Some((field, self.event(spec, "Unhealthy", probe).unwrap_or(kill).message));
            }
        }
        None
    }

    /// Explains the end of a run, whose log is `log`.
    fn exit(&self, subject: &str, spec: &Container, run: &ContainerStateTerminated, log: LogSource) -> Cause {
        let reason = text(&run.reason);
        if matches!(reason, "StartError" | "ContainerCannotRun") {
            return self.start_failure(subject, spec, reason, text(&run.message));
        }
        if reason == "OOMKilled" {
            return Cause { log: Some(log), ..self.out_of_memory(subject, spec) };
        }
        if let Some((field, error)) = self.failed_probe(spec, run) {
            return self.program_failure(Code::ProbeFailed, &format!("{subject} was killed. {error}"), field, log);
        }

        let detail = match text(&run.message) {
            "" if run.exit_code == 0 => ", but is expected to keep running".into(),
            "" => String::new(),
            message => format!(": {message}"),
        };
        let message = format!("{subject} exited with code {}{detail}", run.exit_code);
        self.program_failure(Code::ContainerCrashed, &message, "command or environment", log)
    }

    /// Explains an OOM kill by the limit that applies to the container.
    fn out_of_memory(&self, subject: &str, spec: &Container) -> Cause {
        let set = |list: &str| self.change("set resources", &format!("-c {} --{list}=memory=SIZE", spec.name));
        let (limit, commands) = match (memory_limit(&spec.resources), memory_limit(&self.spec.resources)) {
            (Some(own), _) => (format!("its limit is {own}"), set("limits")),
            (None, Some(whole)) => (format!("the limit of the whole pod is {whole}"), self.change("edit", "")),
            (None, None) => ("it has no limit of its own".to_owned(), set("requests")),
        };
        let mut message = format!("{subject} was killed for lack of memory; {limit}");
        let is_in_memory =
            |volume: &&Volume| volume.empty_dir.as_ref().is_some_and(|dir| text(&dir.medium) == "Memory");
        if let Some(volume) = items(&self.spec.volumes).iter().find(is_in_memory) {
            message = format!("{message}. The files in the volume {} count as memory", volume.name);
        }
        Cause::new(Code::OOMKilled, message, format!("Give it more memory: {commands}"))
    }

    /// Returns the newest Event about a container that has this reason and contains `phrase`.
    fn event(&self, container: &Container, reason: &str, phrase: &str) -> Option<Evidence> {
        let field = format!("{{{}}}", container.name);
        let mut events = self.cluster.events(self.key, self.stored, &[reason]).into_iter();
        events.find(|event| event.field_path.ends_with(&field) && event.message.contains(phrase))
    }
}

fn memory_limit(resources: &Option<ResourceRequirements>) -> Option<&str> {
    Some(&resources.as_ref()?.limits.as_ref()?.get("memory")?.0)
}

/// A crash-looping container is Ready between its crashes. It has recovered once it clearly outlasts its last run.
fn may_repeat(last_run: &ContainerStateTerminated, running_ms: i64) -> bool {
    let lasted_ms = lasted_ms(last_run);
    let is_suspect = lasted_ms < STABLE_RUN_MS || text(&last_run.reason) == "OOMKilled";
    is_suspect && running_ms < (2 * lasted_ms + SETUP_GRACE_MS).min(STABLE_RUN_MS)
}

fn lasted_ms(run: &ContainerStateTerminated) -> i64 {
    let times = typed::time_ms(&run.started_at).zip(typed::time_ms(&run.finished_at));
    times.map_or(0, |(started_ms, finished_ms)| finished_ms - started_ms)
}

fn running_since_ms(status: &ContainerStatus) -> Option<i64> {
    typed::time_ms(&status.state.as_ref()?.running.as_ref()?.started_at)
}

fn log_of(status: &ContainerStatus, previous: bool) -> LogSource {
    LogSource { container: status.name.clone(), previous, restarts: status.restart_count }
}
