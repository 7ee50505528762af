//! Carries out a plan on a runner, and records what happens.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::history::{Event, Span, UPDATED};
use super::oracle::settling;
use super::{Action, Application, Fault, History, NAMESPACE, Plan, PodView, Resource, Runner, Step};

const OBSERVATION_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Longer than the faults of a drawn plan can keep the masters from serving.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1200);
/// Timeout for the nodes to be Ready, and again for the applications to serve.
const SETUP_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout after the last step. It covers the five minutes of a pressure condition, and then a slow rollout.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(500);
/// The time between the restarts of two machines in an upgrade.
const UPGRADE_PAUSE: Duration = Duration::from_secs(5);

/// Deploys the applications, runs the steps, and waits until the cluster has settled or 500 s have passed.
/// The applications stay in the cluster.
///
/// # Errors
/// Fails if the runner does, a request is never accepted, or the applications do not start. Faults may then remain.
pub async fn execute(plan: &Plan, runner: &dyn Runner) -> Result<History> {
    let node_cpu_millis = wait_for_nodes(plan, runner).await?;
    for node in plan.nodes() {
        let labels = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": node.zone}}});
        send(runner, Method::PATCH, &format!("/api/v1/nodes/{}", node.name), Some(&labels)).await?;
    }
    for application in plan.applications.iter().filter(|application| application.hog.is_none()) {
        create(runner, &application.manifests(runner.container(application), node_cpu_millis)).await?;
    }
    let history = Mutex::new(wait_for_applications(plan, runner).await?);

    let turns = plan.machines.iter().map(|machine| (machine.name.clone(), tokio::sync::Mutex::new(()))).collect();
    let execution = Execution { plan, runner, node_cpu_millis, start: Instant::now(), history, turns };
    tokio::select! {
        biased;
        result = execution.observe() => result?,
        result = execution.run() => result?,
    }
    Ok(execution.history.into_inner())
}

/// Waits until all nodes are Ready, and returns the allocatable CPU of the smallest in millicores.
async fn wait_for_nodes(plan: &Plan, runner: &dyn Runner) -> Result<u64> {
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let nodes = runner.observe().await?.api.into_iter().flat_map(|api| api.nodes);
        let sizes = Vec::from_iter(nodes.filter(|node| node.is_ready).filter_map(|node| node.cpu_millis));
        if sizes.len() == plan.nodes().count() {
            return sizes.into_iter().min().context("the plan has no node");
        }
        ensure!(Instant::now() < deadline, "{} of {} nodes are Ready", sizes.len(), plan.nodes().count());
        sleep(OBSERVATION_INTERVAL).await;
    }
}

/// Returns a history whose only observation shows that all applications serve.
async fn wait_for_applications(plan: &Plan, runner: &dyn Runner) -> Result<History> {
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let mut history = History::default();
        history.record(Duration::ZERO, runner.observe().await?);
        let Some(defect) = settling::find_defect(plan, &history) else { return Ok(history) };
        ensure!(Instant::now() < deadline, "the applications do not start: {defect}");
        sleep(OBSERVATION_INTERVAL).await;
    }
}

async fn create(runner: &dyn Runner, manifests: &[(String, Value)]) -> Result<()> {
    for (collection, manifest) in manifests {
        send(runner, Method::POST, collection, Some(manifest)).await?;
    }
    Ok(())
}

/// Repeats a request until it has taken effect.
async fn send(runner: &dyn Runner, method: Method, path: &str, body: Option<&Value>) -> Result<()> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    loop {
        let response = runner.request(method.clone(), path, body).await;
        match response.as_ref().map(StatusCode::as_u16) {
            Ok(200..300) => return Ok(()),
            Ok(409) if method == Method::POST => return Ok(()),
            Ok(404) if method == Method::DELETE => return Ok(()),
            Ok(400 | 415 | 422) => bail!("{method} {path} is invalid: {response:?}"),
            _ => ensure!(Instant::now() < deadline, "{method} {path} keeps failing: {response:?}"),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

struct Execution<'a> {
    plan: &'a Plan,
    runner: &'a dyn Runner,
    node_cpu_millis: u64,
    start: Instant,
    history: Mutex<History>,
    /// The lock that a fault or restart holds, by machine.
    turns: BTreeMap<String, tokio::sync::Mutex<()>>,
}

impl Execution<'_> {
    /// Records observations, and returns only with an error.
    async fn observe(&self) -> Result<()> {
        loop {
            sleep(OBSERVATION_INTERVAL).await;
            let observation = self.runner.observe().await?;
            self.history.lock().record(self.start.elapsed(), observation);
        }
    }

    async fn run(&self) -> Result<()> {
        try_join_all(self.plan.steps.iter().map(|step| self.step(step))).await?;

        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while !self.has_settled() && Instant::now() < deadline {
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    fn has_settled(&self) -> bool {
        settling::find_unrest(self.plan, &self.history.lock()).is_none()
    }

    async fn step(&self, step: &Step) -> Result<()> {
        sleep(Duration::from_secs(step.at)).await;
        let duration = Duration::from_secs(step.seconds);
        match &step.action {
            Action::Fault { machine, fault, times, pause } => {
                self.fault(machine, fault, duration).await?;
                for _ in 1..*times {
                    sleep(Duration::from_secs(*pause)).await;
                    self.fault(machine, fault, duration).await?;
                }
            }
            Action::SwitchOff => {
                let cut = Fault::Cut;
                try_join_all(self.turns.keys().map(|machine| self.fault(machine, &cut, duration))).await?;
            }
            Action::Upgrade => {
                for (machine, turn) in &self.turns {
                    let _turn = turn.lock().await;
                    self.record(Event::Restart(machine.clone()), self.runner.restart(machine)).await?;
                    sleep(UPGRADE_PAUSE).await;
                }
            }
            Action::Rollout(name) => self.record(Event::Rollout(name.clone()), self.roll_out(name)).await?,
            Action::Drain(node) => self.record(Event::Drain(node.clone()), self.drain(node, duration)).await?,
            Action::Exhaust(name) => self.record(Event::Exhaust(name.clone()), self.exhaust(name, duration)).await?,
        }
        Ok(())
    }

    /// Runs `work`, and records its span.
    async fn record(&self, event: Event, work: impl Future<Output = Result<()>>) -> Result<()> {
        let start = self.start.elapsed();
        work.await.with_context(|| format!("{event:?} failed"))?;

        let mut history = self.history.lock();
        history.spans.push(Span { start, end: self.start.elapsed(), event });
        history.spans.sort_by_key(|span| span.start);
        Ok(())
    }

    async fn fault(&self, machine: &str, fault: &Fault, duration: Duration) -> Result<()> {
        let turn = self.turns.get(machine).with_context(|| format!("there is no machine {machine}"))?;
        let _turn = turn.lock().await;
        let work = async {
            self.runner.inject(machine, fault).await?;
            sleep(duration).await;
            self.runner.heal(machine, fault).await
        };
        self.record(Event::Fault(machine.to_owned(), fault.clone()), work).await
    }

    fn application(&self, name: &str) -> Result<&Application> {
        self.plan.application(name).with_context(|| format!("there is no application {name}"))
    }

    async fn roll_out(&self, name: &str) -> Result<()> {
        let path = format!("{}/{name}", self.application(name)?.collection());
        let patch = json!({"spec": {"template": {"metadata": {"annotations": {UPDATED: "true"}}}}});
        send(self.runner, Method::PATCH, &path, Some(&patch)).await
    }

    async fn exhaust(&self, name: &str, duration: Duration) -> Result<()> {
        let hog = self.application(name)?;
        let manifests = hog.manifests(self.runner.container(hog), self.node_cpu_millis);
        create(self.runner, &manifests).await?;
        sleep(duration).await;
        if hog.hog == Some(Resource::Disk) && self.plan.masters().count() < 3 {
            self.restore_writes().await?;
        }
        for (collection, _) in manifests.iter().rev() {
            send(self.runner, Method::DELETE, &format!("{collection}/{name}"), None).await?;
        }
        Ok(())
    }

    /// Follows the advice for `DiskFull`. With fewer than three masters, one full disk stops all writes.
    async fn restore_writes(&self) -> Result<()> {
        for master in self.plan.masters() {
            let name = &master.name;
            let _turn = self.turns[name].lock().await;
            if self.runner.lower_disk_reserve(name).await? {
                self.record(Event::Restart(name.clone()), self.runner.restart(name)).await?;
            }
        }
        Ok(())
    }

    async fn drain(&self, node: &str, duration: Duration) -> Result<()> {
        let path = format!("/api/v1/nodes/{node}");
        send(self.runner, Method::PATCH, &path, Some(&json!({"spec": {"unschedulable": true}}))).await?;

        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            for pod in self.pods_on(node) {
                self.evict(pod).await;
            }
            sleep(RETRY_INTERVAL).await;
        }
        send(self.runner, Method::PATCH, &path, Some(&json!({"spec": {"unschedulable": false}}))).await
    }

    fn pods_on(&self, node: &str) -> Vec<PodView> {
        let history = self.history.lock();
        let pods = history.samples.last().into_iter().flat_map(|sample| &sample.api.pods);
        pods.filter(|pod| pod.node == node && !pod.is_deleted).cloned().collect()
    }

    async fn evict(&self, pod: PodView) {
        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/{}/eviction", pod.name);
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name, "namespace": NAMESPACE},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        });
        let response = self.runner.request(Method::POST, &path, Some(&eviction)).await;
        // Only a refusal, as by a disruption budget, certainly had no effect.
        if !response.is_ok_and(|status| status.is_client_error()) {
            self.history.lock().evicted.insert(pod.uid);
        }
    }
}
