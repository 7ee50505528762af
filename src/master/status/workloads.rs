//! Counts the workloads that lack Ready pods. They are no problem of the cluster, because any user can create one.

use control::object::record;
use rpc::pb;
use serde::Deserialize;
use state::State;

/// Maximum number of workloads that the status names.
const MAX_EXAMPLES: usize = 3;

/// The pod counts of a Deployment, StatefulSet or DaemonSet. The API omits those that are 0.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Workload {
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
struct Spec {
    replicas: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    desired_number_scheduled: i64,
    #[serde(alias = "numberReady")]
    ready_replicas: i64,
}

impl Workload {
    fn is_ready(&self) -> bool {
        self.status.ready_replicas >= self.spec.replicas.unwrap_or(self.status.desired_number_scheduled)
    }
}

/// Counts the workloads that are not being deleted. One that cannot be read counts as not ready. Blocks.
pub fn count(state: &State) -> pb::WorkloadCounts {
    let mut counts = pb::WorkloadCounts::default();
    for resource in ["deployments", "statefulsets", "daemonsets"] {
        for (key, stored) in state.list("apps", resource, None).filter(|(_, stored)| stored.header.deletion_ms == 0) {
            counts.total += 1;
            if record::typed::<Workload>(stored).is_some_and(|workload| workload.is_ready()) {
                continue;
            }

            counts.not_ready += 1;
            if counts.examples.len() < MAX_EXAMPLES {
                counts.examples.push(format!("{resource}/{}/{}", key.namespace, key.name));
            }
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_workload_is_ready_with_all_its_pods() {
        for (object, is_ready) in [
            (json!({"spec": {"replicas": 0}}), true),
            (json!({"spec": {"replicas": 1}, "status": {}}), false),
            (json!({"spec": {"replicas": 2}, "status": {"readyReplicas": 3}}), true),
            (json!({"spec": {}, "status": {"desiredNumberScheduled": 2, "numberReady": 1}}), false),
            (json!({"spec": {}, "status": {"desiredNumberScheduled": 2, "numberReady": 2}}), true),
        ] {
            assert_eq!(Workload::deserialize(&object).expect("a workload").is_ready(), is_ready, "{object}");
        }
    }
}
