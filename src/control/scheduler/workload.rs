//! The fields of a controller of pods that decide whether and where it replaces one, for any built-in kind.

use serde::Deserialize;
use state::Record;

use crate::object::record;

/// A view of a ReplicaSet, ReplicationController, StatefulSet, DaemonSet or Job.
#[derive(Deserialize)]
pub(crate) struct WorkloadView {
    spec: Option<Spec>,
}

#[derive(Deserialize)]
struct Spec {
    replicas: Option<i64>,
    template: Option<Template>,
}

#[derive(Deserialize)]
struct Template {
    spec: Option<PodSpec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodSpec {
    node_name: Option<String>,
}

impl WorkloadView {
    /// Reads a stored workload. Returns `None` if it is unreadable.
    pub fn read(stored: &Record) -> Option<Self> {
        record::typed(stored)
    }

    /// Returns whether `spec.replicas` is 0. A DaemonSet or a Job has no such field.
    pub fn is_scaled_to_zero(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.replicas == Some(0))
    }

    /// Returns the node that the pod template names, if it does not leave the choice to the scheduler.
    pub fn node_name(&self) -> Option<&str> {
        let template = self.spec.as_ref()?.template.as_ref()?;
        template.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_view_reads_the_replicas_and_the_node_name() {
        for (spec, is_scaled_to_zero, node_name) in [
            (json!({"replicas": 0, "template": {"spec": {"nodeName": "a"}}}), true, Some("a")),
            (json!({"replicas": 1, "template": {"spec": {"nodeName": ""}}}), false, None),
            (json!({"replicas": null, "template": null}), false, None),
        ] {
            let text = json!({"spec": spec}).to_string();
            let view: WorkloadView = serde_json::from_slice(text.as_bytes()).expect("a workload");
            assert_eq!((view.is_scaled_to_zero(), view.node_name()), (is_scaled_to_zero, node_name), "{spec}");
        }
    }
}
