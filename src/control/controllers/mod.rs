//! The table of controllers. To add one: a file here and a row in [`ALL`].

pub mod benchttl;
mod bootstrap;
#[cfg(test)]
mod budget_tests;
mod certificatesigningrequest;
mod clusterroles;
mod cronjob;
mod daemonset;
mod deployment;
mod disruption;
mod endpoints;
mod endpointslice;
mod endpointslicemirroring;
mod eventttl;
mod fencing;
pub(crate) mod gc;
mod history;
mod ingress;
mod job;
pub mod loadbalancer;
mod namespace;
mod networkpolicy;
pub mod node;
mod nodecidr;
mod persistentvolume;
mod podgc;
pub(crate) mod provision;
mod rbacdefaults;
mod replicaset;
mod resourcequota;
mod restart;
mod startorder;
mod statefulset;
#[cfg(test)]
mod tests;
mod workload;
#[cfg(test)]
mod workload_tests;
mod zones;

use state::{Key, State};

use crate::Row;

/// Every controller, in the order a new leader looks at them first.
pub const ALL: &[Row] = &[
    bootstrap::ROW,
    rbacdefaults::ROW,
    clusterroles::ROW,
    nodecidr::ROW,
    node::ROW,
    replicaset::ROW,
    deployment::ROW,
    endpointslice::ROW,
    endpoints::ROW,
    endpointslicemirroring::ROW,
    resourcequota::ROW,
    namespace::ROW,
    gc::ROW,
    certificatesigningrequest::ROW,
    podgc::ROW,
    eventttl::ROW,
    benchttl::ROW,
    disruption::ROW,
    persistentvolume::ROW,
    loadbalancer::ROW,
    ingress::ROW,
    networkpolicy::ROW,
    zones::ROW,
    replicaset::OF_CONTROLLERS,
    statefulset::ROW,
    daemonset::ROW,
    job::ROW,
    cronjob::ROW,
    restart::ROW,
    fencing::ROW,
];

/// Every key of a resource.
fn keys_of(root: &State, group: &str, resource: &str) -> Vec<Key> {
    root.list(group, resource, None).map(|(key, _)| key.clone()).collect()
}
