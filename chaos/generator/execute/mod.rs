//! Carries out a plan on a runner, and records what happens.

mod operator;
mod removal;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{MutexGuard, RwLock};
use tokio::time::{Instant, sleep};

use super::history::{Event, Span, UPDATED};
use super::oracle::settling;
use super::{
    Action, Application, Command, Fault, History, Machine, NAMESPACE, Plan, PodView, Resource, Runner, Step, Strategy,
};

const OBSERVATION_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Longer than the faults of a drawn plan can keep the masters from serving.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1200);
/// Timeout for the nodes to be Ready, and again for the applications to serve.
const SETUP_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout after the last step. It covers the five minutes of a pressure condition, and then a slow rollout.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(500);
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// Deploys the applications, runs the steps, and waits until the cluster has settled or 500 s have passed.
/// The applications stay in the cluster.
///
/// # Errors
/// Fails if the runner does, a request is never accepted, or the applications do not start. Faults may then remain.
pub async fn execute(plan: &Plan, runner: &dyn Runner) -> Result<History> {
    let node_cpu_millis = wait_for_nodes(plan, runner).await?;
    for node in plan.nodes() {
        label_zone(runner, node).await?;
    }
    for application in plan.applications.iter().filter(|application| application.hog.is_none()) {
        create(runner, &application.manifests(runner, node_cpu_millis)).await?;
    }
    let history = Mutex::new(wait_for_applications(plan, runner).await?);

    let turns = plan.machines.iter().map(|machine| (machine.name.clone(), tokio::sync::Mutex::new(()))).collect();
    let execution = Execution {
        plan,
        runner,
        node_cpu_millis,
        start: Instant::now(),
        history,
        turns,
        operator: tokio::sync::Mutex::new(()),
        epoch: RwLock::new(()),
    };
    tokio::select! {
        biased;
        result = execution.observe() => result?,
        result = execution.watch_status() => result?,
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

async fn label_zone(runner: &dyn Runner, node: &Machine) -> Result<()> {
    let labels = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": node.zone}}});
    send(runner, Method::PATCH, &format!("/api/v1/nodes/{}", node.name), Some(&labels)).await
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
            Ok(404 | 409) if method == Method::DELETE => return Ok(()),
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
    /// The lock that a fault, restart or local command holds, by machine.
    turns: BTreeMap<String, tokio::sync::Mutex<()>>,
    /// The lock that a step with commands holds.
    operator: tokio::sync::Mutex<()>,
    /// A restore or recovery holds it for writing, and a step that it would undo for reading.
    epoch: RwLock<()>,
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

    /// Records when the status says that nothing is wrong although something may be, and returns only with an error.
    async fn watch_status(&self) -> Result<()> {
        loop {
            sleep(STATUS_INTERVAL).await;
            let has_defect = settling::find_defect(self.plan, &self.history.lock()).is_some();
            if has_defect && self.runner.is_status_ok().await? {
                self.history.lock().ok_statuses.push(self.start.elapsed());
            }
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
        let kind = step.action.kind();
        match &step.action {
            Action::Fault { machine, fault, times, pause } => {
                self.fault(machine, fault, duration).await?;
                for _ in 1..*times {
                    sleep(Duration::from_secs(*pause)).await;
                    self.fault(machine, fault, duration).await?;
                }
            }
            Action::SwitchOff => self.fault_all(&Fault::Cut, duration).await?,
            Action::Shutdown => self.fault_all(&Fault::Reboot, duration).await?,
            Action::Rollout(name) => {
                let _epoch = self.epoch.read().await;
                self.record(Event::Rollout(name.clone()), self.roll_out(name)).await?;
            }
            Action::Drain(node) => {
                let _epoch = self.epoch.read().await;
                self.record(Event::Drain(node.clone()), self.drain(node, duration)).await?;
            }
            Action::Exhaust(name) => {
                let _epoch = self.epoch.read().await;
                self.record(Event::Exhaust(name.clone()), self.exhaust(name, duration)).await?;
            }
            Action::ForceDelete(name) => self.delete_by_force(name).await?,
            Action::Reboot => self.operate(kind, Command::Reboot).await?,
            Action::Upgrade => self.operate(kind, Command::Upgrade).await?,
            Action::Replace(master) => self.operate(kind, Command::Replace(master.clone())).await?,
            Action::Downgrade => self.downgrade(kind, duration).await?,
            Action::Restore { master, application, is_snapshot_only } => {
                self.restore(kind, (master, *is_snapshot_only), application, duration).await?
            }
            Action::Recover(master) => self.recover(kind, master, duration).await?,
            Action::Remove { machine, has_masters } => self.remove(kind, machine, *has_masters, duration).await?,
        }
        self.history.lock().tally.count_done(kind);
        Ok(())
    }

    /// Runs `work`, and records its span.
    async fn record(&self, event: Event, work: impl Future<Output = Result<()>>) -> Result<()> {
        let start = self.start.elapsed();
        work.await.with_context(|| format!("{event:?} failed"))?;

        self.add_span(start, event);
        Ok(())
    }

    /// Records an event that ends now.
    fn add_span(&self, start: Duration, event: Event) {
        let mut history = self.history.lock();
        history.spans.push(Span { start, end: self.start.elapsed(), event });
        history.spans.sort_by_key(|span| span.start);
    }

    async fn wait_for_turn(&self, machine: &str) -> Result<MutexGuard<'_, ()>> {
        let turn = self.turns.get(machine).with_context(|| format!("there is no machine {machine}"))?;
        Ok(turn.lock().await)
    }

    async fn wait_for_masters(&self) -> Result<Vec<MutexGuard<'_, ()>>> {
        let mut turns = Vec::new();
        for master in self.plan.masters() {
            turns.push(self.wait_for_turn(&master.name).await?);
        }
        Ok(turns)
    }

    async fn fault_all(&self, fault: &Fault, duration: Duration) -> Result<()> {
        try_join_all(self.turns.keys().map(|machine| self.fault(machine, fault, duration))).await.map(drop)
    }

    async fn fault(&self, machine: &str, fault: &Fault, duration: Duration) -> Result<()> {
        let _turn = self.wait_for_turn(machine).await?;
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
        let manifests = hog.manifests(self.runner, self.node_cpu_millis);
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
            let _turn = self.wait_for_turn(name).await?;
            if self.runner.lower_disk_reserve(name).await? {
                self.record(Event::Restart(name.clone()), self.runner.restart(name)).await?;
            }
        }
        Ok(())
    }

    async fn drain(&self, node: &str, duration: Duration) -> Result<()> {
        self.set_cordoned(node, true).await?;

        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            for pod in self.pods(|pod| pod.node == node && self.is_drained(pod)) {
                self.evict(pod).await;
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.set_cordoned(node, false).await
    }

    async fn set_cordoned(&self, node: &str, is_cordoned: bool) -> Result<()> {
        let patch = json!({"spec": {"unschedulable": is_cordoned}});
        send(self.runner, Method::PATCH, &format!("/api/v1/nodes/{node}"), Some(&patch)).await
    }

    /// Returns whether a drain evicts a pod. Members that need a peer would deadlock, also on Kubernetes.
    fn is_drained(&self, pod: &PodView) -> bool {
        let stays = |application: &Application| application.strategy == Strategy::Daemon || application.needs_peer;
        !self.plan.applications.iter().any(|application| application.owns(&pod.name) && stays(application))
    }

    /// Returns the selected pods of the last observation that are not being deleted.
    fn pods(&self, is_selected: impl Fn(&PodView) -> bool) -> Vec<PodView> {
        let history = self.history.lock();
        let pods = history.samples.last().into_iter().flat_map(|sample| &sample.api.pods);
        pods.filter(|pod| is_selected(pod) && !pod.is_deleted).cloned().collect()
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
