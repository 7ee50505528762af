//! Gives the shared workload logic access to the fields that the `k8s-openapi` structs of workloads have in common.

use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::batch::v1 as batch;
use k8s_openapi::api::core::v1::{self as core, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{Metadata, Resource};
use objects::selector::LabelSelector;
use objects::typed::TypedJson;

use crate::object::conditions::Condition;

/// An object with a spec and a status whose controller creates other objects from a template.
pub trait WorkloadApiObject: TypedJson + Resource + Metadata<Ty = ObjectMeta> {
    /// The struct of the workload's `spec`.
    type Spec;
    /// The struct of the workload's `status`.
    type Status: Clone + Default + PartialEq;

    /// Returns the workload's spec.
    fn spec(&self) -> Option<&Self::Spec>;
    /// Returns the workload's status.
    fn status(&self) -> Option<&Self::Status>;
    /// Replaces the workload's status.
    fn set_status(&mut self, status: Self::Status);
}

/// A workload with a pod template and a pod selector.
pub trait PodTemplateWorkload: WorkloadApiObject {
    /// The struct of the workload's status conditions.
    type Condition: Condition;

    /// Returns the selector of the workload's pods.
    fn selector(spec: &Self::Spec) -> LabelSelector;
    /// Returns the workload's pod template.
    fn template(spec: &Self::Spec) -> Option<&PodTemplateSpec>;
    /// Returns the time for which a pod must be ready to count as available, in seconds.
    fn min_ready_seconds(spec: &Self::Spec) -> Option<i32>;
    /// Returns the conditions in the workload's status.
    fn conditions(status: &mut Self::Status) -> &mut Option<Vec<Self::Condition>>;
}

// `(&field).into()` yields an `Option<&T>` whether or not the struct declares the field as optional.
macro_rules! workload {
    ($kind:ty, $spec:ty, $status:ty) => {
        impl WorkloadApiObject for $kind {
            type Spec = $spec;
            type Status = $status;

            fn spec(&self) -> Option<&$spec> {
                (&self.spec).into()
            }

            fn status(&self) -> Option<&$status> {
                self.status.as_ref()
            }

            fn set_status(&mut self, status: $status) {
                self.status = Some(status);
            }
        }
    };
    ($kind:ty, $spec:ty, $status:ty, $condition:ty) => {
        workload!($kind, $spec, $status, $condition, |spec| {
            selector: LabelSelector::from_typed(Some(&spec.selector)),
            min_ready_seconds: spec.min_ready_seconds,
        });
    };
    ($kind:ty, $spec:ty, $status:ty, $condition:ty, |$name:ident| {
        selector: $selector:expr,
        min_ready_seconds: $min_ready_seconds:expr,
    }) => {
        workload!($kind, $spec, $status);

        impl PodTemplateWorkload for $kind {
            type Condition = $condition;

            fn selector($name: &$spec) -> LabelSelector {
                $selector
            }

            fn template(spec: &$spec) -> Option<&PodTemplateSpec> {
                (&spec.template).into()
            }

            fn min_ready_seconds($name: &$spec) -> Option<i32> {
                $min_ready_seconds
            }

            fn conditions(status: &mut $status) -> &mut Option<Vec<$condition>> {
                &mut status.conditions
            }
        }
    };
}

workload!(apps::DaemonSet, apps::DaemonSetSpec, apps::DaemonSetStatus, apps::DaemonSetCondition);
workload!(apps::Deployment, apps::DeploymentSpec, apps::DeploymentStatus, apps::DeploymentCondition);
workload!(apps::ReplicaSet, apps::ReplicaSetSpec, apps::ReplicaSetStatus, apps::ReplicaSetCondition);
workload!(apps::StatefulSet, apps::StatefulSetSpec, apps::StatefulSetStatus, apps::StatefulSetCondition);
workload!(batch::CronJob, batch::CronJobSpec, batch::CronJobStatus);
workload!(batch::Job, batch::JobSpec, batch::JobStatus, batch::JobCondition, |_spec| {
    selector: LabelSelector::from_typed(_spec.selector.as_ref()),
    min_ready_seconds: None,
});
workload!(
    core::ReplicationController,
    core::ReplicationControllerSpec,
    core::ReplicationControllerStatus,
    core::ReplicationControllerCondition,
    |spec| {
        selector: LabelSelector::from_map(spec.selector.iter().flatten()),
        min_ready_seconds: spec.min_ready_seconds,
    }
);
