//! The cloud controller loop for one leader term. It polls the cloud, proposes the commands that `control::cloud`
//! plans, and executes the effect journal.
//!
//! **Invariant:** an effect is started only if the replicated state contains it, and never concurrently with another
//! effect of the same name. The in-memory state here only determines when to make the next request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::backoff;
use control::admission::{self, AdmittedBatches};
use control::cloud::boot::{self, AllowedMachines};
use control::cloud::masters::{self, ObservedMasterHealth};
use control::cloud::spec::CloudClusterSpec;
use control::cloud::{ObservedCloudState, RECONCILERS};
use control::cloud_resources::journal::{self, CloudResourcePhase, JournalEntry};
use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudError, CloudErrorKind, CloudInstance, CloudInstancePool, DesiredCloudResource,
    MachineTypeInfo,
};
use control::{CloudSettings, ReconcileContext, Services, WriteBatch};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use replica::{Replica, Term};
use state::{Command, Revision, State};
use tokio::task::JoinSet;

use crate::{CloudApiClient, CloudProvider, Result};

const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between periodic reconciliations, in milliseconds. Unschedulable pods are noticed only by these.
const RESYNC_INTERVAL_MS: i64 = 5_000;
const MEMBERS_POLL_INTERVAL_MS: i64 = 2_000;
const MAX_CONCURRENT_EFFECTS: usize = 16;
const MAX_CONCURRENT_PROPOSALS: usize = 64;
/// Maximum number of writes that wait for admission webhooks. Further ones are planned again later.
const MAX_DEFERRED_WRITES: usize = 256;
/// Maximum number of possibly deleted instances that one list request looks up by ID.
const MAX_INSTANCE_LOOKUPS: usize = 20;
/// Delay before the next drift check, in milliseconds per API request that the last check made. Completed effects are
/// checked one at a time, so drift checks cost 300 requests per hour in a cluster of any size.
const DRIFT_CHECK_DELAY_MS_PER_CALL: i64 = 12_000;

/// Services that the cloud controller needs from the master in which it runs.
#[async_trait::async_trait]
pub trait CloudControllerDependencies: Send + Sync {
    /// Returns a reconcile context whose clock never jumps.
    fn context(&self) -> ReconcileContext;
    /// Returns the services that the write path calls.
    fn services(&self) -> Arc<Services>;
    /// Returns the nodes whose heartbeats are missing, with the time since the last one.
    fn unresponsive_nodes(&self) -> BTreeMap<String, Duration>;
    /// Returns the current Raft members.
    async fn members(&self) -> Vec<ObservedMasterHealth>;
    /// Removes a master from the Raft cluster. If that master is the leader, transfers leadership instead.
    async fn remove_member(&self, member: &ObservedMasterHealth);
    /// Returns the join token of a pool or machine. All masters derive the same token.
    fn join_token(&self, owner: &str) -> rpc::token::JoinToken;
    /// Makes the join tokens of these pools and machines valid, and those of all others invalid.
    async fn set_pending_joins(&self, awaited: BTreeMap<String, AllowedMachines>);
    /// Deletes the records of instances that once joined and have since ended. `listed` names those that exist.
    async fn prune_joined_instances(&self, listed: BTreeSet<String>);
}

/// Identifies a background task of the cloud controller. At most one task per key is in flight.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum TaskKey {
    List,
    Members,
    Shape(String),
    Effect(String),
}

enum TaskResult {
    /// The time of the request in Unix milliseconds, the instance IDs that were looked up, and the listed instances.
    List(i64, Vec<String>, Result<Vec<CloudInstance>>),
    Members(Vec<ObservedMasterHealth>),
    Shape(String, Result<MachineTypeInfo>),
    Effect(String, Box<JournalEntry>, Result<CloudAssignedAttributes>),
}

async fn admit(
    intents: Vec<WriteBatch>,
    state: Arc<State>,
    mut cx: ReconcileContext,
    services: Arc<Services>,
) -> AdmittedBatches {
    admission::admit_all(intents, "cloud-controller", &state, &mut cx, &services).await
}

/// Proposes admitted writes with a term and a time in Unix milliseconds, and returns whether all intents were applied.
async fn propose_admitted(replica: &Replica, (term, time_ms): (Term, i64), admitted: AdmittedBatches) -> bool {
    for rejection in &admitted.rejections {
        tracing::info!(%rejection, "admission rejected a write of the cloud controller; will retry");
    }
    let proposals = futures::stream::iter(admitted.commands)
        .map(|command| replica.propose_as_leader(term, Command { time_ms, system: true, ..command }));
    let outcomes: Vec<_> = proposals.buffered(MAX_CONCURRENT_PROPOSALS).collect().await;
    admitted.rejections.is_empty()
        && outcomes.iter().all(|outcome| outcome.as_ref().is_ok_and(|outcome| outcome.rejection.is_none()))
}

#[derive(Clone, Copy, Default)]
struct RetryState {
    failures: u32,
    until_ms: i64,
}

impl RetryState {
    fn fail(&mut self, cause: CloudErrorKind, cx: &mut ReconcileContext) {
        let is_pending = cause == CloudErrorKind::Pending && self.failures < 30;
        self.failures += 1;
        let delay = if is_pending {
            backoff::delay_after(self.failures, Duration::from_secs(1), Duration::from_secs(15))
        } else {
            backoff::delay_after(self.failures, Duration::from_secs(2), Duration::from_secs(300))
        };

        let delay_ms = delay.as_millis() as i64;
        let jitter_ms = delay_ms * (cx.next_random() % 20) as i64 / 100;
        self.until_ms = cx.now_ms() + delay_ms - jitter_ms;
    }
}

/// The leader's loop that reconciles cloud resources and executes the effect journal.
pub struct CloudController {
    replica: Replica,
    term: Term,
    host: Arc<dyn CloudControllerDependencies>,
    provider: Arc<dyn CloudProvider>,
    calls: Arc<CloudApiClient>,
    observed: ObservedCloudState,
    tasks: JoinSet<(TaskKey, TaskResult)>,
    /// The writes that wait for an admission webhook. Each returns whether it was applied.
    deferred_writes: JoinSet<bool>,
    /// The first object of each deferred write.
    deferred_keys: BTreeMap<state::Key, tokio::task::AbortHandle>,
    running: BTreeSet<TaskKey>,
    backoffs: BTreeMap<TaskKey, RetryState>,
    /// Backoff for all cloud requests, after throttling or an authentication failure.
    global_backoff: RetryState,
    /// The last attempted version of each effect, with the time of the attempt in Unix milliseconds.
    last_attempts: BTreeMap<String, (JournalEntry, i64)>,
    /// The request count at the start of the drift check that is in flight, if any.
    drift_check_start_count: Option<u64>,
    next_drift_check_ms: i64,
    next_members_poll_ms: i64,
    next_resync_ms: i64,
    revision: Revision,
}

impl CloudController {
    /// Creates the cloud controller for one leader term.
    ///
    /// # Errors
    /// Returns an error that names the invalid setting.
    pub fn new(
        settings: &CloudSettings,
        replica: Replica,
        term: Term,
        host: Arc<dyn CloudControllerDependencies>,
    ) -> Result<Self> {
        let leadership = replica.leadership();
        let calls = CloudApiClient::with_lease(move || leadership.borrow().leading == Some(term));
        Self::with_provider((crate::from_config(settings, calls.clone())?, calls), settings, replica, term, host)
    }

    pub(crate) fn with_provider(
        (provider, calls): (Arc<dyn CloudProvider>, Arc<CloudApiClient>),
        settings: &CloudSettings,
        replica: Replica,
        term: Term,
        host: Arc<dyn CloudControllerDependencies>,
    ) -> Result<Self> {
        let descriptor = crate::providers::find(&settings.provider)?;
        let observed = ObservedCloudState {
            cloud: settings.clone(),
            load_balancer_rules: descriptor.load_balancer_rules,
            has_instance_identity: descriptor.has_instance_identity(),
            ..ObservedCloudState::default()
        };
        Ok(Self {
            replica,
            term,
            host,
            provider,
            calls,
            observed,
            tasks: JoinSet::new(),
            deferred_writes: JoinSet::new(),
            deferred_keys: BTreeMap::new(),
            running: BTreeSet::new(),
            backoffs: BTreeMap::new(),
            global_backoff: RetryState::default(),
            last_attempts: BTreeMap::new(),
            drift_check_start_count: None,
            next_drift_check_ms: 0,
            next_members_poll_ms: 0,
            next_resync_ms: 0,
            revision: 0,
        })
    }

    /// Runs the controller until the future is dropped, which cancels all its requests. Pauses while the leader lease
    /// is expired.
    pub fn run(self) -> BoxFuture<'static, ()> {
        // With the box, the controller is compiled in this crate, which is optimized less than its caller.
        Box::pin(self.run_ticks())
    }

    async fn run_ticks(mut self) {
        loop {
            let began = tokio::time::Instant::now();
            if self.replica.leadership().borrow().leading == Some(self.term) {
                while let Some(ended) = self.tasks.try_join_next() {
                    self.handle_task_result(ended).await;
                }
                self.tick().await;
            }
            // Reconciliation takes longer in a larger cluster, so it runs less often there.
            tokio::time::sleep((began.elapsed() * 4).clamp(TICK_INTERVAL, 20 * TICK_INTERVAL)).await;
        }
    }

    /// Runs one tick, or only the journal if `plans` is false, and waits for all the tasks that this starts.
    #[cfg(test)]
    pub(crate) async fn step(&mut self, plans: bool) {
        if plans {
            self.tick().await
        } else {
            self.execute_journal(&self.replica.local_state(), self.host.context().now_ms())
        }
        while let Some(ended) = self.tasks.join_next().await {
            self.handle_task_result(ended).await;
        }
    }

    async fn tick(&mut self) {
        let state = self.replica.local_state();
        let now_ms = self.host.context().now_ms();
        let silent = self.host.unresponsive_nodes();
        let events = state.events_after(std::mem::replace(&mut self.revision, state.revision()));
        let has_changes = events.map_or(true, |mut events| events.any(|event| control::cloud::depends_on(event)))
            || !silent.keys().eq(self.observed.unresponsive_nodes.keys());
        self.observed.unresponsive_nodes = silent;
        if now_ms >= self.next_members_poll_ms {
            self.next_members_poll_ms = now_ms + MEMBERS_POLL_INTERVAL_MS;
            self.poll_members(&state);
        }
        if !has_changes && now_ms < self.next_resync_ms {
            return;
        }
        self.observed.ca_pin = self.host.join_token("").pin;
        for reconcile in RECONCILERS {
            let intents = reconcile(&self.replica.local_state(), &self.observed, &mut self.host.context());
            self.propose_or_defer(intents).await;
            tokio::task::yield_now().await;
        }
        let state = self.replica.local_state();
        if self.observed.listed_ms != 0 {
            self.host.set_pending_joins(boot::admitted_machines(&state, &self.observed)).await;
        }
        let list_ms = self.observed.listed_ms + self.observed.list_interval(&state).as_millis() as i64;
        if now_ms >= self.global_backoff.until_ms {
            self.poll_provider(&state, now_ms >= list_ms, now_ms);
            self.execute_journal(&state, now_ms);
        }
        let times = self.backoffs.values().map(|back_off| back_off.until_ms).chain([list_ms]);
        self.next_resync_ms = times.filter(|at_ms| *at_ms > now_ms).fold(now_ms + RESYNC_INTERVAL_MS, i64::min);
    }

    /// Admits and proposes the intents, and returns whether all were applied. A rejected or lost write is planned again
    /// later.
    async fn propose(&self, intents: Vec<WriteBatch>) -> bool {
        let admitted = admit(intents, self.replica.local_state(), self.host.context(), self.host.services()).await;
        propose_admitted(&self.replica, (self.term, self.host.context().now_ms()), admitted).await
    }

    /// Like [`Self::propose`], but leaves an intent that waits for an admission webhook to a task of its own. Until
    /// that ends, further intents for the same object are dropped.
    async fn propose_or_defer(&mut self, intents: Vec<WriteBatch>) {
        while let Some(ended) = self.deferred_writes.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "a write of the cloud controller panicked; will retry");
            }
        }
        self.deferred_keys.retain(|_, task| !task.is_finished());
        let state = self.replica.local_state();
        let mut cx = self.host.context();
        let mut ready = AdmittedBatches::default();
        let stamp = (self.term, cx.now_ms());
        for intent in intents {
            let key = intent.keys().next().cloned().unwrap_or_default();
            if self.deferred_keys.contains_key(&key) {
                continue;
            }
            let context = ReconcileContext { seed: cx.next_random(), ..cx.clone() };
            let mut admitting = Box::pin(admit(vec![intent], state.clone(), context, self.host.services()));
            if let Some(admitted) = admission::poll_once(&mut admitting) {
                ready.commands.extend(admitted.commands);
                ready.rejections.extend(admitted.rejections);
            } else if self.deferred_keys.len() < MAX_DEFERRED_WRITES {
                let replica = self.replica.clone();
                let write = async move { propose_admitted(&replica, stamp, admitting.await).await };
                self.deferred_keys.insert(key, self.deferred_writes.spawn(write));
            }
        }
        drop(state);
        propose_admitted(&self.replica, stamp, ready).await;
    }

    fn can_start(&self, task: &TaskKey, now_ms: i64) -> bool {
        !self.running.contains(task) && self.backoffs.get(task).is_none_or(|back_off| back_off.until_ms <= now_ms)
    }

    fn start(&mut self, task: TaskKey, work: impl Future<Output = TaskResult> + Send + 'static) {
        if self.running.insert(task.clone()) {
            self.tasks.spawn(async move { (task, work.await) });
        }
    }

    fn poll_members(&mut self, state: &State) {
        let host = self.host.clone();
        let dismissed = masters::member_to_remove(state, &self.observed).cloned();
        self.start(TaskKey::Members, async move {
            if let Some(member) = dismissed {
                host.remove_member(&member).await;
            }
            TaskResult::Members(host.members().await)
        });
    }

    fn poll_provider(&mut self, state: &State, lists: bool, now_ms: i64) {
        if lists && self.can_start(&TaskKey::List, now_ms) {
            let provider = self.provider.clone();
            let mut doubted = Vec::from_iter(self.observed.suspect_instance_ids(state));
            let mut cx = self.host.context();
            doubted.sort_by_cached_key(|_| cx.next_random());
            doubted.truncate(MAX_INSTANCE_LOOKUPS);
            self.start(TaskKey::List, async move {
                TaskResult::List(now_ms, doubted.clone(), provider.instances(&doubted).await)
            });
        }
        let types = BTreeSet::from_iter(
            CloudClusterSpec::from_state(state)
                .into_iter()
                .flat_map(|spec| spec.groups.into_values())
                .flat_map(|group| group.types),
        );
        self.observed.machine_types.retain(|name, _| types.contains(name));
        for name in types {
            let task = TaskKey::Shape(name.clone());
            let provider = self.provider.clone();
            if self.observed.machine_types.get(&name).is_none_or(Result::is_err) && self.can_start(&task, now_ms) {
                self.start(task, async move { TaskResult::Shape(name.clone(), provider.shape(&name).await) });
            }
        }
    }

    fn execute_journal(&mut self, state: &State, now_ms: i64) {
        let all = journal::all(state, "");
        metrics::gauge!("hactl_cloud_effects_open").set(
            all.values()
                .filter(|effect| matches!(effect.phase, CloudResourcePhase::Wanted | CloudResourcePhase::Unwanted))
                .count() as f64,
        );
        self.last_attempts.retain(|name, _| all.contains_key(name));
        // An effect whose desired state has changed is retried immediately.
        let is_same = |name| {
            all.get(name)
                .zip(self.last_attempts.get(name))
                .is_some_and(|(now, (then, _))| now.resource == then.resource && now.is_wanted() == then.is_wanted())
        };
        let changed = Vec::from_iter(
            self.backoffs.keys().filter(|task| matches!(task, TaskKey::Effect(name) if !is_same(name))).cloned(),
        );
        self.backoffs.retain(|task, _| !changed.contains(task));
        let age_ms = |name: &String| now_ms - self.last_attempts.get(name).map_or(0, |(_, at_ms)| *at_ms);
        let free = all.iter().filter(|(name, _)| self.can_start(&TaskKey::Effect((*name).clone()), now_ms));
        let (done, mut due): (Vec<_>, Vec<_>) = free.partition(|(_, effect)| effect.phase == CloudResourcePhase::Done);
        due.retain(|(_, effect)| {
            effect.phase != CloudResourcePhase::Removed || now_ms - effect.phase_ms >= journal::SETTLE_MS
        });
        due.sort_by_key(|(name, _)| -age_ms(name));
        due.truncate(if self.global_backoff.failures > 0 {
            1
        } else {
            MAX_CONCURRENT_EFFECTS.saturating_sub(self.running.len())
        });
        // A master's machine is created only once, and the instance list shows whether it exists. Load balancers are
        // checked more often, because they are few and matter most.
        let checked =
            done.into_iter().filter(|(_, effect)| !matches!(effect.resource, DesiredCloudResource::Machine(_)));
        let check = checked.max_by_key(|(name, effect)| {
            age_ms(name).min(now_ms - effect.phase_ms)
                * if matches!(effect.resource, DesiredCloudResource::Balancer(_)) { 8 } else { 1 }
        });
        if let Some(check) = check
            .filter(|_| self.drift_check_start_count.is_none() && now_ms >= self.next_drift_check_ms && due.is_empty())
        {
            self.drift_check_start_count = Some(self.calls.count());
            due.push(check);
        }
        for (name, effect) in due {
            self.last_attempts.insert(name.clone(), (effect.clone(), now_ms));
            self.start_effect(name.clone(), effect.clone());
        }
    }

    fn start_effect(&mut self, name: String, effect: JournalEntry) {
        let provider = self.provider.clone();
        let mut resource = effect.resource.clone();
        if let DesiredCloudResource::Machine(machine) | DesiredCloudResource::Pool(CloudInstancePool { machine, .. }) =
            &mut resource
        {
            machine.user_data =
                machine.user_data.replace(boot::TOKEN_PLACEHOLDER, &self.host.join_token(&name).to_string());
        }
        self.start(TaskKey::Effect(name.clone()), async move {
            let outcome = match effect.is_wanted() {
                true => provider.ensure(&name, &resource).await,
                false => provider.remove(&name, &resource).await.map(|()| CloudAssignedAttributes::default()),
            };
            TaskResult::Effect(name, effect.into(), outcome)
        });
    }

    async fn handle_task_result(&mut self, ended: std::result::Result<(TaskKey, TaskResult), tokio::task::JoinError>) {
        let (task, response) = match ended.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(ended) => ended,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_cancelled)) => return,
        };
        self.running.remove(&task);
        let state = self.replica.local_state();
        let mut cx = self.host.context();
        let error = match response {
            TaskResult::Members(members) => {
                if self.observed.record_members(members) {
                    self.next_resync_ms = 0;
                }
                return;
            }
            TaskResult::List(requested_ms, doubted, listed) => {
                self.observed.list_error = listed
                    .map(|listed| self.observed.record_instance_list(&state, requested_ms, doubted, listed))
                    .err();
                if self.observed.list_error.is_none() {
                    self.host.prune_joined_instances(self.observed.instances.keys().cloned().collect()).await;
                }
                self.observed.list_error.clone()
            }
            TaskResult::Shape(name, shape) => {
                self.observed.machine_types.entry(name).insert_entry(shape).get().clone().err()
            }
            TaskResult::Effect(name, effect, outcome) => self.record_outcome(&name, &effect, outcome, &cx).await,
        };
        self.next_resync_ms = 0;
        let Some(error) = error else {
            self.backoffs.remove(&task);
            self.global_backoff.failures /= 2;
            return;
        };
        if error.cause != CloudErrorKind::Pending {
            tracing::warn!(%error, "cloud API request failed; will retry");
            metrics::counter!("hactl_cloud_problems_total", "cause" => error.reason()).increment(1);
        }
        if matches!(error.cause, CloudErrorKind::Throttled | CloudErrorKind::Unauthenticated)
            && self.global_backoff.until_ms <= cx.now_ms()
        {
            self.global_backoff.fail(error.cause, &mut cx);
        }
        self.backoffs.entry(task).or_default().fail(error.cause, &mut cx);
    }

    async fn record_outcome(
        &mut self,
        name: &str,
        tried: &JournalEntry,
        outcome: Result<CloudAssignedAttributes>,
        cx: &ReconcileContext,
    ) -> Option<CloudError> {
        if let Some(before) = self.drift_check_start_count.take_if(|_| tried.phase == CloudResourcePhase::Done) {
            self.next_drift_check_ms =
                cx.now_ms() + (self.calls.count() - before).min(100) as i64 * DRIFT_CHECK_DELAY_MS_PER_CALL;
        } else if outcome.is_ok() {
            tracing::info!(kind = tried.resource.kind(), name, wanted = tried.is_wanted(), "cloud resource reconciled");
        }
        let is_written =
            self.propose(Vec::from_iter(journal::record(&self.replica.local_state(), name, tried, &outcome, cx))).await;
        outcome.err().or_else(|| {
            (!is_written).then(|| CloudErrorKind::Pending.with_message("failed to write the effect journal"))
        })
    }
}
