//! Typed views of record headers, through which controllers read many objects without parsing their bodies.
//!
//! A view is a reference to a [`Record`] and costs nothing to create. The keys of the fields are defined in
//! `objects::kinds`, beside the code that writes them. A view does not check the record's kind.
//!
//! Optional fields are left out of a header. Accessors that return text return `""` for them.

/// Defines a view type that wraps a reference to a record.
macro_rules! header_view {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy)]
        pub struct $name<'a>(&'a state::Record);

        impl<'a> $name<'a> {
            /// Creates the view of a record's header.
            pub fn new(record: &'a state::Record) -> Self {
                Self(record)
            }
        }
    };
}

mod csi;
mod node;
mod pod;
#[cfg(test)]
mod tests;

use std::str::FromStr;

use objects::kinds::apps::workload::{AUTO_ROLLBACK, RESTART_ON_CHANGE, START_AFTER};
use objects::kinds::{
    autoscaler_fields, event_fields, job_fields, lease_fields, metadata_fields, priority_class_fields, secret_fields,
    service_fields, volume_fields,
};
use state::{Record, namespace_quota};

pub use csi::{AttachmentHeader, CsiDriverHeader, CsiNodeHeader, StorageCapacityHeader};
pub use node::{NodeHeader, NodeReadiness};
pub use pod::{JOB_TRACKING_FINALIZER, PodHeader, PodPhase};

fn text<'a>(record: &'a Record, key: &str) -> &'a str {
    record.header.fields.get(key).unwrap_or("")
}

fn non_empty<'a>(record: &'a Record, key: &str) -> Option<&'a str> {
    record.header.fields.get(key).filter(|value| !value.is_empty())
}

fn is_true(record: &Record, key: &str) -> bool {
    text(record, key) == "true"
}

/// Parses a field. A value that does not parse, which only a user's annotation can be, counts as missing.
fn parsed<T: FromStr>(record: &Record, key: &str) -> Option<T> {
    record.header.fields.get(key).and_then(|value| value.parse().ok())
}

header_view! {
    /// The header of an object of any kind.
    ObjectHeader
}

impl<'a> ObjectHeader<'a> {
    /// Returns the object's name.
    pub fn name(self) -> &'a str {
        text(self.0, metadata_fields::NAME)
    }

    /// Returns the object's namespace, which is empty if the object is cluster-scoped.
    pub fn namespace(self) -> &'a str {
        text(self.0, metadata_fields::NAMESPACE)
    }

    /// Returns the tags by which scoped ResourceQuotas select the object, separated by commas.
    pub fn quota_scope_tags(self) -> &'a str {
        text(self.0, namespace_quota::SCOPE_TAGS_FIELD)
    }
}

header_view! {
    /// The header of a Service.
    ServiceHeader
}

impl<'a> ServiceHeader<'a> {
    /// Returns the Service's `spec.type`, such as `NodePort`.
    pub fn service_type(self) -> &'a str {
        text(self.0, service_fields::TYPE)
    }

    /// Returns whether the Service's type is LoadBalancer.
    pub fn is_load_balancer(self) -> bool {
        self.service_type() == "LoadBalancer"
    }
}

header_view! {
    /// The header of a Deployment, StatefulSet, DaemonSet or other workload.
    WorkloadHeader
}

impl<'a> WorkloadHeader<'a> {
    /// Returns the workload's `hactl.io/start-after` annotation, such as `deployment/db,job/migrate`.
    pub fn start_after(self) -> &'a str {
        text(self.0, START_AFTER)
    }

    /// Returns whether a change to a referenced ConfigMap or Secret restarts the workload's pods.
    pub fn restarts_on_change(self) -> bool {
        is_true(self.0, RESTART_ON_CHANGE)
    }

    /// Returns whether a failed rollout of the Deployment is rolled back automatically.
    pub fn has_auto_rollback(self) -> bool {
        is_true(self.0, AUTO_ROLLBACK)
    }
}

/// The terminal condition of a finished Job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobOutcome {
    /// The Job's Complete condition is true.
    Complete,
    /// The Job's Failed condition is true.
    Failed,
}

impl JobOutcome {
    /// Returns the type of the Job condition that reports this outcome.
    pub fn condition_type(self) -> &'static str {
        match self {
            Self::Complete => "Complete",
            Self::Failed => "Failed",
        }
    }
}

header_view! {
    /// The header of a Job.
    JobHeader
}

impl JobHeader<'_> {
    /// Returns how the Job finished, or `None` if it has not.
    pub fn outcome(self) -> Option<JobOutcome> {
        let finished = text(self.0, job_fields::FINISHED);
        [JobOutcome::Complete, JobOutcome::Failed].into_iter().find(|outcome| outcome.condition_type() == finished)
    }

    /// Returns whether the Job has completed or failed.
    pub fn is_finished(self) -> bool {
        self.outcome().is_some()
    }
}

header_view! {
    /// The header of a PersistentVolumeClaim.
    ClaimHeader
}

impl<'a> ClaimHeader<'a> {
    /// Returns whether the claim's phase is Pending.
    pub fn is_pending(self) -> bool {
        text(self.0, volume_fields::PHASE) == "Pending"
    }

    /// Returns whether the claim's phase is Bound.
    pub fn is_bound(self) -> bool {
        text(self.0, volume_fields::PHASE) == "Bound"
    }

    /// Returns the name of the claim's StorageClass.
    pub fn storage_class(self) -> &'a str {
        text(self.0, volume_fields::CLASS)
    }

    /// Returns the claim's `spec.volumeName`.
    pub fn volume_name(self) -> &'a str {
        text(self.0, volume_fields::VOLUME)
    }
}

header_view! {
    /// The header of a PersistentVolume.
    VolumeHeader
}

impl<'a> VolumeHeader<'a> {
    /// Returns the name of the volume's StorageClass.
    pub fn storage_class(self) -> &'a str {
        text(self.0, volume_fields::CLASS)
    }

    /// Returns the volume's `spec.csi.driver`.
    pub fn driver(self) -> &'a str {
        text(self.0, volume_fields::DRIVER)
    }

    /// Iterates over the VolumeAttributesClasses that the volume uses. It also reads the header of a claim.
    pub fn attributes_classes(self) -> impl Iterator<Item = &'a str> {
        text(self.0, volume_fields::ATTRIBUTES_CLASSES).split(',').filter(|name| !name.is_empty())
    }

    /// Returns the namespace and name in the volume's `spec.claimRef`, if it has one.
    pub fn claim(self) -> Option<(&'a str, &'a str)> {
        text(self.0, volume_fields::CLAIM).split_once('/')
    }
}

header_view! {
    /// The header of a Secret.
    SecretHeader
}

impl<'a> SecretHeader<'a> {
    /// Returns the Secret's type, such as `kubernetes.io/tls`.
    pub fn secret_type(self) -> &'a str {
        text(self.0, secret_fields::TYPE)
    }
}

header_view! {
    /// The header of an Event.
    EventHeader
}

impl<'a> EventHeader<'a> {
    /// Returns the Event's reason.
    pub fn reason(self) -> &'a str {
        text(self.0, event_fields::REASON)
    }
}

header_view! {
    /// The header of a Lease.
    LeaseHeader
}

impl LeaseHeader<'_> {
    /// Returns the Lease's `renewTime` in milliseconds since the Unix epoch, if it has one.
    pub fn renewed_ms(self) -> Option<i64> {
        parsed(self.0, lease_fields::RENEWED)
    }
}

header_view! {
    /// The header of a PriorityClass.
    PriorityClassHeader
}

impl PriorityClassHeader<'_> {
    /// Returns the class's `globalDefault`.
    pub fn is_global_default(self) -> bool {
        is_true(self.0, priority_class_fields::GLOBAL_DEFAULT)
    }
}

header_view! {
    /// The header of a HorizontalPodAutoscaler.
    AutoscalerHeader
}

impl<'a> AutoscalerHeader<'a> {
    /// Returns the kind and name of the autoscaler's scale target.
    pub fn target(self) -> Option<(&'a str, &'a str)> {
        text(self.0, autoscaler_fields::TARGET).split_once('/')
    }

    /// Returns whether the autoscaler needs the CPU or memory usage of pods.
    pub fn uses_resource_metrics(self) -> bool {
        is_true(self.0, autoscaler_fields::USES_RESOURCE_METRICS)
    }
}
