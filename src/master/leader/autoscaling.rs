//! The autoscaler's loop: gathers what all nodes told their masters, while there is a HorizontalPodAutoscaler.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use apiserver::UsageQuery;
use control::autoscaler::{AUTOSCALERS, Autoscaler, Samples};
use futures::StreamExt as _;
use replica::Term;
use state::{Command, Key};
use tokio::time::Instant;

use super::Leader;
use super::containment::{PanicBackoff, aside, guarded, panic_event};

/// As often as proxies tell.
const EVERY: Duration = Duration::from_secs(3);
const AT_ONCE: usize = 16;
/// A target whose pods come and go is written all the time.
const TRIES: usize = 3;
/// The time that the autoscalers of one namespace may take in one round. The others are left to a later round.
const NAMESPACE_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Evaluator {
    autoscaler: Autoscaler,
    backoff: PanicBackoff,
    /// The time spent in this round, by namespace.
    spent: BTreeMap<String, Duration>,
}

impl Evaluator {
    /// Evaluates one HorizontalPodAutoscaler. After a panic the command is the Event about it.
    fn evaluate(&mut self, leader: &Leader, key: &Key, samples: &Samples) -> Option<Command> {
        let (started, spent) = (Instant::now(), self.spent.entry(key.namespace.clone()).or_default());
        if *spent >= NAMESPACE_TIME_MAX || self.backoff.is_waiting(key, started) {
            return None;
        }
        let (root, mut context) = (leader.replica.root(), leader.context());
        let command = aside(|| guarded("autoscaler", key, || self.autoscaler.plan(&root, key, samples, &mut context)));
        *spent += started.elapsed();
        command.unwrap_or_else(|| {
            self.backoff.record(key.clone(), started);
            panic_event(&root, key, "horizontal-pod-autoscaler", &mut context)
        })
    }
}

/// Until it is dropped.
pub async fn run(leader: Leader, term: Term) {
    let evaluator = std::sync::Mutex::new(Evaluator::default());
    let evaluator = || evaluator.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    for round in 0u64.. {
        tokio::time::sleep(EVERY).await;
        let root = leader.replica.root();
        evaluator().autoscaler.tidy(&root);
        evaluator().spent.clear();
        let mut keys = Vec::from_iter(root.list(AUTOSCALERS.0, AUTOSCALERS.1, None).map(|(key, _)| key.clone()));
        // Another order in each round, so that a namespace that runs out of time does not always leave out the same
        // ones.
        keys.sort_by_cached_key(|key| control::json::fnv32(format!("{round} {key}").as_bytes()));
        let measured =
            keys.iter().filter(|key| root.get(key).is_some_and(|one| control::emit::field(one, "usage") != "false"));
        let namespaces = measured.map(|key| key.namespace.clone()).collect();
        if keys.is_empty() {
            continue;
        }
        let (leader, samples) = (&leader, &gather(&leader, namespaces).await);
        let scale = |key: Key| async move {
            for _ in 0..TRIES {
                tokio::task::yield_now().await;
                let Some(command) = evaluator().evaluate(leader, &key, samples) else { return };
                // What failed otherwise is planned again in the next round.
                if !leader.propose(term, command).await.is_ok_and(|outcome| outcome.refusal.is_some()) {
                    return;
                }
            }
        };
        futures::stream::iter(keys).for_each_concurrent(AT_ONCE, scale).await;
    }
}

/// All traffic, and what the pods of these namespaces use.
async fn gather(leader: &Leader, namespaces: BTreeSet<String>) -> Samples {
    let only = namespaces.first().filter(|_| namespaces.len() == 1).cloned();
    let query = UsageQuery { pods: true, namespace: only.unwrap_or_default() };
    let usages = async { if namespaces.is_empty() { Vec::new() } else { leader.usages.usages(&query).await } };
    let (nodes, flows) = tokio::join!(usages, leader.usages.traffic(""));
    let pods =
        nodes.into_iter().flat_map(|node| node.pods).filter(|pod| namespaces.contains(&pod.namespace)).map(|pod| {
            let containers = pod
                .containers
                .into_iter()
                .map(|(name, used)| (name, [used.cpu_nanos as f64 / 1e6, used.memory_bytes as f64 * 1e3]));
            (pod.uid, containers.collect())
        });
    let traffic = flows.map(|flows| {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        flows.into_iter().for_each(|flow| all.entry(flow.namespace.clone()).or_default().push(flow));
        all
    });
    Samples { usage: pods.collect(), traffic }
}
