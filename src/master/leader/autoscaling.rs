//! The autoscaler's loop: gathers what all nodes told their masters, while there is a HorizontalPodAutoscaler.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use apiserver::UsageQuery;
use control::autoscaler::{AUTOSCALERS, Autoscaler, Samples};
use futures::StreamExt as _;
use replica::Term;
use state::Key;

use super::{Leader, guarded};

/// As often as proxies tell.
const EVERY: Duration = Duration::from_secs(3);
const AT_ONCE: usize = 16;
/// A target whose pods come and go is written all the time.
const TRIES: usize = 3;

/// Until it is dropped.
pub async fn run(leader: Leader, term: Term) {
    let autoscaler = std::sync::Mutex::new(Autoscaler::default());
    let autoscaler = || autoscaler.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    loop {
        tokio::time::sleep(EVERY).await;
        let root = leader.replica.root();
        autoscaler().tidy(&root);
        let keys = Vec::from_iter(root.list(AUTOSCALERS.0, AUTOSCALERS.1, None).map(|(key, _)| key.clone()));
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
                let plan = || autoscaler().plan(&leader.replica.root(), &key, samples, &mut leader.context());
                let Some(command) = guarded("autoscaler", &key, plan).flatten() else { return };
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
