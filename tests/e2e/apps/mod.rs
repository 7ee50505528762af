//! Tests of applications: workload controllers, autoscaling and typical manifests.

pub(crate) mod deployment;
pub(crate) mod field_managers;
pub(crate) mod samples;
pub(crate) mod workloads;
