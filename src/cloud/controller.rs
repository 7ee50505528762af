//! The loop of one term: looks at the cloud, proposes what `control::cloud` plans, and carries the journal out.
//!
//! **Invariant:** an effect is started only from a root that holds it, and never beside another of its name. What is kept here says
//! only when to call next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::Context;
use control::cloud::boot::{self, Awaited};
use control::cloud::journal::{self, Effect, Phase};
use control::cloud::masters::{self, Member};
use control::cloud::model::{Cause, Instance, Made, Pool, Problem, Resource, Shape};
use control::cloud::spec::Spec;
use control::cloud::{ROWS, Seen, Settings};
use futures::StreamExt as _;
use replica::{Replica, Term};
use state::{Command, Revision, State};
use tokio::task::JoinSet;

use crate::{Calls, Provider, Result};

const TURN: Duration = Duration::from_millis(250);
/// The rows look so often without a cause: that is when pods that fit nowhere are noticed.
const ROUND_MS: i64 = 5_000;
const MEMBERS_EVERY_MS: i64 = 2_000;
const EFFECTS_AT_ONCE: usize = 16;
const PROPOSALS_AT_ONCE: usize = 64;
/// Asked for by their ids with one list.
const DOUBTED_MAX: usize = 20;
/// What is done is checked in turns, with a pause of this for each call that it took: 300 calls an hour, whatever there is.
const CHECK_MS_PER_CALL: i64 = 12_000;

/// What the controller needs of the master it runs in.
#[async_trait::async_trait]
pub trait Host: Send + Sync {
    /// Its time never jumps.
    fn context(&self) -> Context;
    /// See [`Seen::silent`].
    fn silent(&self) -> BTreeMap<String, Duration>;
    async fn members(&self) -> Vec<Member>;
    /// Takes a master out; one that leads hands over instead.
    async fn dismiss(&self, member: &Member);
    /// The join token of a pool or machine: the same on all masters.
    fn token(&self, owner: &str) -> rpc::token::Token;
    /// Makes these of them hold, and no other.
    async fn admit(&self, awaited: BTreeMap<String, Awaited>);
    /// Deletes the records of instances that once joined and have since ended. `listed` names those that exist.
    async fn prune_joined_instances(&self, listed: BTreeSet<String>);
}

/// No two of one are under way.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    List,
    Members,
    Shape(String),
    Effect(String),
}

enum Answer {
    /// When it was asked for, and with which doubts.
    List(i64, Vec<String>, Result<Vec<Instance>>),
    Members(Vec<Member>),
    Shape(String, Result<Shape>),
    Effect(String, Box<Effect>, Result<Made>),
}

#[derive(Clone, Copy, Default)]
struct BackOff {
    failures: u32,
    until_ms: i64,
}

impl BackOff {
    fn fail(&mut self, cause: Cause, cx: &mut Context) {
        let (first_ms, most_ms) =
            if cause == Cause::Pending && self.failures < 30 { (1_000, 15_000) } else { (2_000, 300_000) };
        let pause_ms = i64::min(first_ms << self.failures.min(10), most_ms);
        *self = Self {
            failures: self.failures + 1,
            until_ms: cx.now_ms() + pause_ms - pause_ms * (cx.draw() % 20) as i64 / 100,
        };
    }
}

pub struct Controller {
    replica: Replica,
    term: Term,
    host: Arc<dyn Host>,
    provider: Arc<dyn Provider>,
    calls: Arc<Calls>,
    seen: Seen,
    tasks: JoinSet<(Task, Answer)>,
    running: BTreeSet<Task>,
    back_offs: BTreeMap<Task, BackOff>,
    /// Of all calls, for what concerns all: throttling and credentials.
    pause: BackOff,
    /// Each effect as it was tried last, and when.
    tried: BTreeMap<String, (Effect, i64)>,
    /// The count of calls when the check began that is under way.
    checking: Option<u64>,
    check_ms: i64,
    members_ms: i64,
    round_ms: i64,
    revision: Revision,
}

impl Controller {
    /// # Errors
    /// Names the setting that is wrong.
    pub fn new(settings: &Settings, replica: Replica, term: Term, host: Arc<dyn Host>) -> Result<Self> {
        let leadership = replica.leadership();
        let calls = Calls::under(move || leadership.borrow().leading == Some(term));
        Ok(Self::with((crate::from_config(settings, calls.clone())?, calls), settings, replica, term, host))
    }

    pub(crate) fn with(
        (provider, calls): (Arc<dyn Provider>, Arc<Calls>),
        settings: &Settings,
        replica: Replica,
        term: Term,
        host: Arc<dyn Host>,
    ) -> Self {
        let seen = Seen { cloud: settings.clone(), ..Seen::default() };
        let (tasks, running, back_offs, pause, tried, checking, check_ms, members_ms, round_ms, revision) =
            Default::default();
        Self {
            replica,
            term,
            host,
            provider,
            calls,
            seen,
            tasks,
            running,
            back_offs,
            pause,
            tried,
            checking,
            check_ms,
            members_ms,
            round_ms,
            revision,
        }
    }

    /// Until it is dropped, which ends all its calls. Rests while the lease has lapsed.
    pub async fn run(mut self) {
        loop {
            let began = tokio::time::Instant::now();
            if self.replica.leadership().borrow().leading == Some(self.term) {
                while let Some(ended) = self.tasks.try_join_next() {
                    self.take(ended).await;
                }
                self.turn().await;
            }
            // A round costs more in a larger cluster, and so comes less often.
            tokio::time::sleep((began.elapsed() * 4).clamp(TURN, 20 * TURN)).await;
        }
    }

    /// One turn, or without `plans` the journal alone, and all answers to it.
    #[cfg(test)]
    pub(crate) async fn step(&mut self, plans: bool) {
        if plans {
            self.turn().await
        } else {
            self.carry_out(&self.replica.root(), self.host.context().now_ms())
        }
        while let Some(ended) = self.tasks.join_next().await {
            self.take(ended).await;
        }
    }

    async fn turn(&mut self) {
        let (root, now_ms, silent) = (self.replica.root(), self.host.context().now_ms(), self.host.silent());
        let events = root.events_after(std::mem::replace(&mut self.revision, root.revision()));
        let is_stirred = events.map_or(true, |mut events| events.any(|event| control::cloud::depends_on(event)))
            || !silent.keys().eq(self.seen.silent.keys());
        self.seen.silent = silent;
        if now_ms >= self.members_ms {
            self.members_ms = now_ms + MEMBERS_EVERY_MS;
            self.ask_members(&root);
        }
        if !is_stirred && now_ms < self.round_ms {
            return;
        }
        self.seen.pin = self.host.token("").pin;
        for row in ROWS {
            self.propose(row(&self.replica.root(), &self.seen, &mut self.host.context())).await;
            tokio::task::yield_now().await;
        }
        let root = self.replica.root();
        if self.seen.listed_ms != 0 {
            self.host.admit(boot::awaited(&root, &self.seen)).await;
        }
        let list_ms = self.seen.listed_ms + self.seen.list_every(&root).as_millis() as i64;
        if now_ms >= self.pause.until_ms {
            self.look(&root, now_ms >= list_ms, now_ms);
            self.carry_out(&root, now_ms);
        }
        let times = self.back_offs.values().map(|back_off| back_off.until_ms).chain([list_ms]);
        self.round_ms = times.filter(|at_ms| *at_ms > now_ms).fold(now_ms + ROUND_MS, i64::min);
    }

    /// Whatever is refused or lost is planned again.
    async fn propose(&self, commands: Vec<Command>) -> bool {
        let (term, time_ms) = (self.term, self.host.context().now_ms());
        let proposals = futures::stream::iter(commands)
            .map(|command| self.replica.propose_as_leader(term, Command { time_ms, system: true, ..command }));
        let outcomes: Vec<_> = proposals.buffered(PROPOSALS_AT_ONCE).collect().await;
        outcomes.iter().all(|outcome| outcome.as_ref().is_ok_and(|outcome| outcome.refusal.is_none()))
    }

    fn is_free(&self, task: &Task, now_ms: i64) -> bool {
        !self.running.contains(task) && self.back_offs.get(task).is_none_or(|back_off| back_off.until_ms <= now_ms)
    }

    fn start(&mut self, task: Task, work: impl Future<Output = Answer> + Send + 'static) {
        if self.running.insert(task.clone()) {
            self.tasks.spawn(async move { (task, work.await) });
        }
    }

    fn ask_members(&mut self, root: &State) {
        let (host, dismissed) = (self.host.clone(), masters::dismissed(root, &self.seen).cloned());
        self.start(Task::Members, async move {
            if let Some(member) = dismissed {
                host.dismiss(&member).await;
            }
            Answer::Members(host.members().await)
        });
    }

    fn look(&mut self, root: &State, lists: bool, now_ms: i64) {
        if lists && self.is_free(&Task::List, now_ms) {
            let (provider, mut doubted, mut cx) =
                (self.provider.clone(), Vec::from_iter(self.seen.doubted(root)), self.host.context());
            doubted.sort_by_cached_key(|_| cx.draw());
            doubted.truncate(DOUBTED_MAX);
            self.start(
                Task::List,
                async move { Answer::List(now_ms, doubted.clone(), provider.instances(&doubted).await) },
            );
        }
        let types = BTreeSet::from_iter(
            Spec::of(root).into_iter().flat_map(|spec| spec.groups.into_values()).flat_map(|group| group.types),
        );
        self.seen.shapes.retain(|name, _| types.contains(name));
        for name in types {
            let (task, provider) = (Task::Shape(name.clone()), self.provider.clone());
            if self.seen.shapes.get(&name).is_none_or(Result::is_err) && self.is_free(&task, now_ms) {
                self.start(task, async move { Answer::Shape(name.clone(), provider.shape(&name).await) });
            }
        }
    }

    fn carry_out(&mut self, root: &State, now_ms: i64) {
        let all = journal::all(root, "");
        metrics::gauge!("hactl_cloud_effects_open")
            .set(all.values().filter(|effect| matches!(effect.phase, Phase::Wanted | Phase::Unwanted)).count() as f64);
        self.tried.retain(|name, _| all.contains_key(name));
        // What is wanted otherwise now is tried at once.
        let is_same = |name| {
            all.get(name)
                .zip(self.tried.get(name))
                .is_some_and(|(now, (then, _))| now.resource == then.resource && now.is_wanted() == then.is_wanted())
        };
        let changed = Vec::from_iter(
            self.back_offs.keys().filter(|task| matches!(task, Task::Effect(name) if !is_same(name))).cloned(),
        );
        self.back_offs.retain(|task, _| !changed.contains(task));
        let age_ms = |name: &String| now_ms - self.tried.get(name).map_or(0, |(_, at_ms)| *at_ms);
        let free = all.iter().filter(|(name, _)| self.is_free(&Task::Effect((*name).clone()), now_ms));
        let (done, mut due): (Vec<_>, Vec<_>) = free.partition(|(_, effect)| effect.phase == Phase::Done);
        due.retain(|(_, effect)| effect.phase != Phase::Removed || now_ms - effect.phase_ms >= journal::SETTLE_MS);
        due.sort_by_key(|(name, _)| -age_ms(name));
        due.truncate(if self.pause.failures > 0 { 1 } else { EFFECTS_AT_ONCE.saturating_sub(self.running.len()) });
        // A master's machine is made once: whether it is there the list says. Load balancers are few, and matter most.
        let checked = done.into_iter().filter(|(_, effect)| !matches!(effect.resource, Resource::Machine(_)));
        let check = checked.max_by_key(|(name, effect)| {
            age_ms(name).min(now_ms - effect.phase_ms)
                * if matches!(effect.resource, Resource::Balancer(_)) { 8 } else { 1 }
        });
        if let Some(check) = check.filter(|_| self.checking.is_none() && now_ms >= self.check_ms && due.is_empty()) {
            self.checking = Some(self.calls.count());
            due.push(check);
        }
        for (name, effect) in due {
            self.tried.insert(name.clone(), (effect.clone(), now_ms));
            self.start_effect(name.clone(), effect.clone());
        }
    }

    fn start_effect(&mut self, name: String, effect: Effect) {
        let (provider, mut resource) = (self.provider.clone(), effect.resource.clone());
        if let Resource::Machine(machine) | Resource::Pool(Pool { machine, .. }) = &mut resource {
            machine.user_data = machine.user_data.replace(boot::TOKEN, &self.host.token(&name).to_string());
        }
        self.start(Task::Effect(name.clone()), async move {
            let outcome = match effect.is_wanted() {
                true => provider.ensure(&name, &resource).await,
                false => provider.remove(&name, &resource).await.map(|()| Made::default()),
            };
            Answer::Effect(name, effect.into(), outcome)
        });
    }

    async fn take(&mut self, ended: std::result::Result<(Task, Answer), tokio::task::JoinError>) {
        let (task, answer) = match ended.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(ended) => ended,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_cancelled)) => return,
        };
        self.running.remove(&task);
        let (root, mut cx) = (self.replica.root(), self.host.context());
        let problem = match answer {
            Answer::Members(members) => {
                if self.seen.take_members(members) {
                    self.round_ms = 0;
                }
                return;
            }
            Answer::List(asked_ms, doubted, listed) => {
                self.seen.problem = listed.map(|listed| self.seen.take_list(&root, asked_ms, doubted, listed)).err();
                if self.seen.problem.is_none() {
                    self.host.prune_joined_instances(self.seen.instances.keys().cloned().collect()).await;
                }
                self.seen.problem.clone()
            }
            Answer::Shape(name, shape) => self.seen.shapes.entry(name).insert_entry(shape).get().clone().err(),
            Answer::Effect(name, effect, outcome) => self.record(&name, &effect, outcome, &cx).await,
        };
        self.round_ms = 0;
        let Some(problem) = problem else {
            self.back_offs.remove(&task);
            self.pause.failures /= 2;
            return;
        };
        if problem.cause != Cause::Pending {
            tracing::warn!(%problem, "a call to the cloud failed; it is made again later");
            metrics::counter!("hactl_cloud_problems_total", "cause" => problem.reason()).increment(1);
        }
        if matches!(problem.cause, Cause::Throttled | Cause::Unauthenticated) && self.pause.until_ms <= cx.now_ms() {
            self.pause.fail(problem.cause, &mut cx);
        }
        self.back_offs.entry(task).or_default().fail(problem.cause, &mut cx);
    }

    async fn record(&mut self, name: &str, tried: &Effect, outcome: Result<Made>, cx: &Context) -> Option<Problem> {
        if let Some(before) = self.checking.take_if(|_| tried.phase == Phase::Done) {
            self.check_ms = cx.now_ms() + (self.calls.count() - before).min(100) as i64 * CHECK_MS_PER_CALL;
        } else if outcome.is_ok() {
            tracing::info!(
                kind = tried.resource.kind(),
                name,
                wanted = tried.is_wanted(),
                "the cloud has it as the journal says"
            );
        }
        let is_written =
            self.propose(Vec::from_iter(journal::record(&self.replica.root(), name, tried, &outcome, cx))).await;
        outcome.err().or_else(|| (!is_written).then(|| Cause::Pending.because("the journal cannot be written")))
    }
}
