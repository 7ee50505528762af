//! Deletes finished pods beyond a cluster-wide limit, starting with the oldest in the namespaces that have the most.
//! The node lifecycle controller removes the pods of deleted nodes. Counterpart of `pkg/controller/podgc`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use objects::typed::DecodeError;
use state::resource::{NAMESPACES, PODS};
use state::{ChangeEvent, Key, Record, State};

use crate::object::header::PodHeader;
use crate::object::write;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// Maximum number of finished pods kept so that users can read their logs and status, like
/// `--terminated-pod-gc-threshold`.
const MAX_FINISHED_PODS: usize = 1000;
/// Interval between checks of the number of finished pods.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The controller that deletes surplus finished pods.
pub const CONTROLLER: Controller = Controller {
    name: "podgc",
    watches: &[NAMESPACES],
    keys: |_, _: &ChangeEvent| Vec::new(),
    reconcile,
    resync: |_| vec![singleton_key()],
};

fn singleton_key() -> Key {
    PODS.key("", "")
}

fn reconcile(state: &State, _key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan { requeue_after: Some(RESYNC_INTERVAL), ..ReconcilePlan::default() };
    let mut finished: Vec<(&Key, &Record)> = state
        .list(PODS, None)
        .filter(|(_, pod)| {
            PodHeader::new(pod).is_finished() && pod.header.deletion_ms == 0 && !PodHeader::new(pod).is_tracked_by_job()
        })
        .map(|(key, pod)| (key, &**pod))
        .collect();
    if finished.len() <= MAX_FINISHED_PODS {
        return Ok(plan);
    }
    finished.sort_by_key(|(key, pod)| Reverse((pod.header.creation_ms, *key)));
    // Ranked within their namespace, so that one tenant's failures do not push out the logs of another.
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut ranked = Vec::from_iter(finished.into_iter().map(|(key, pod)| {
        let newer = counts.entry(&key.namespace).or_default();
        *newer += 1;
        (*newer, (key, pod))
    }));
    ranked.sort_by_key(|(rank, _)| *rank);
    plan.writes
        .extend(ranked.drain(MAX_FINISHED_PODS..).rev().filter_map(|(_, (key, pod))| write::delete(key, pod, cx)));
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{ControllerTestHarness, pod};

    #[test]
    fn the_oldest_finished_pods_are_deleted() {
        let mut world = ControllerTestHarness::new();
        for i in 0..MAX_FINISHED_PODS + 3 {
            let key = world.create(PODS, pod(&format!("p{i:04}"), json!({})));
            let mut pod = world.object(&key);
            pod["status"]["phase"] = "Succeeded".into();
            world.put(&pod, &key);
        }
        world.advance(RESYNC_INTERVAL);
        let left = world.list(PODS, "default");
        assert_eq!((left.len(), left[0].0.name.as_str()), (MAX_FINISHED_PODS, "p0003"));
    }
}
