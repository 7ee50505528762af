//! Kinds of the `apps` API group, and the pod template logic that all workloads share.

pub(crate) mod controllerrevision;
pub(crate) mod daemonset;
pub(crate) mod deployment;
pub(crate) mod replicaset;
pub(crate) mod statefulset;
pub(crate) mod template;
pub mod workload;
