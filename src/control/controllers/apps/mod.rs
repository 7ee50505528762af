//! Controllers for long-running workloads: Deployments, ReplicaSets, StatefulSets and DaemonSets, with the logic that
//! all workloads share.

pub(crate) mod claimed_pods;
pub(crate) mod daemonset;
mod daemonset_nodes;
pub(crate) mod deployment;
pub(crate) mod history;
pub(crate) mod kinds;
pub(crate) mod replicaset;
mod replicaset_pods;
pub(crate) mod restart_on_change;
mod stand_ins;
pub(crate) mod start_order;
pub(crate) mod statefulset;
mod statefulset_pods;
mod statefulset_recreation;
pub(crate) mod template_hash;
#[cfg(test)]
mod tests;
pub(crate) mod workload;
