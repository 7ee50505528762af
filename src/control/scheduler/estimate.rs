//! Estimates where the replacements of very many evicted pods would be placed. It runs the filters and scores on the
//! cache alone, which is far cheaper than creating and binding the pods. It neither preempts nor checks volumes.

use state::{Key, Record, State};

use super::cache::EquivalenceCache;
use super::pod::{PodBeingScheduled, UnschedulablePodError};
use super::{Scheduler, scores};

/// Maximum number of placed pods of earlier workloads that a workload's affinity and spread constraints see. Without a
/// limit, the cost would be quadratic.
const MAX_ASSUMED_PODS: usize = 1000;

/// The pods of one workload that are evicted. They are alike, so the first stands for all.
pub type EvictedReplicas<'a> = Vec<(&'a Key, &'a Record)>;

impl Scheduler {
    /// Places a replacement for each pod, workload by workload. Returns for each workload the nodes of the replacements
    /// that fit, or `None` if it belongs to another scheduler.
    pub(crate) fn estimate_replacements(
        mut self,
        state: &State,
        workloads: &[EvictedReplicas<'_>],
    ) -> Vec<Option<Vec<String>>> {
        self.sync_cache(state);
        self.cache.assumed_lost.extend(workloads.iter().flatten().map(|(key, _)| (*key).clone()));
        self.cache.shared = EquivalenceCache::default();
        workloads.iter().map(|replicas| self.place_replicas(state, replicas)).collect()
    }

    fn place_replicas(&mut self, state: &State, replicas: &[(&Key, &Record)]) -> Option<Vec<String>> {
        let &(key, current) = replicas.first()?;
        let mut nodes = Vec::new();
        self.cache.limit_assumed(MAX_ASSUMED_PODS);
        let mut pod = match PodBeingScheduled::from_record(state, &mut self.cache, key, current) {
            Ok(pod) => pod,
            Err(UnschedulablePodError::OtherScheduler) => return None,
            Err(_) => return Some(nodes),
        };
        // The evicted pod still holds its claims, and those of the other replicas differ.
        pod.claims.clear();
        while nodes.len() < replicas.len() {
            let fits = self.find_feasible_nodes(&pod);
            let Some(node) = scores::best(&pod, &self.cache, &fits) else { break };
            self.cache.assume(state, node, pod.info.clone());
            nodes.push(self.cache.nodes[node].name.clone());
        }
        Some(nodes)
    }
}
