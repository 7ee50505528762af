//! The built-in controllers, grouped by area. To add one, create a file in the matching folder and add an entry to
//! [`ALL`].

pub(crate) mod apps;
pub(crate) mod auth;
pub(crate) mod batch;
pub mod core;
pub mod network;
pub mod node;
mod range_set;
pub(crate) mod storage;
#[cfg(test)]
mod tests;

use state::{Key, Resource, State};

use crate::Controller;

/// All controllers, in the order in which a new leader first runs them.
pub const ALL: &[Controller] = &[
    core::bootstrap::CONTROLLER,
    auth::rbac_defaults::CONTROLLER,
    auth::cluster_role_aggregation::CONTROLLER,
    node::node_ipam::CONTROLLER,
    node::node_lifecycle::CONTROLLER,
    apps::replicaset::CONTROLLER,
    apps::deployment::CONTROLLER,
    network::endpointslice::CONTROLLER,
    network::endpoints::CONTROLLER,
    network::endpointslice_mirroring::CONTROLLER,
    core::resource_quota::CONTROLLER,
    core::namespace::CONTROLLER,
    core::garbage_collector::CONTROLLER,
    auth::csr_signing::CONTROLLER,
    core::pod_gc::CONTROLLER,
    core::event_ttl::CONTROLLER,
    core::bench_ttl::CONTROLLER,
    core::disruption::CONTROLLER,
    storage::persistent_volume::CONTROLLER,
    network::load_balancer::CONTROLLER,
    network::published_ports::CONTROLLER,
    network::ingress::CONTROLLER,
    network::network_policy::CONTROLLER,
    node::eviction_limiter::CONTROLLER,
    apps::replicaset::REPLICATION_CONTROLLER,
    apps::statefulset::CONTROLLER,
    apps::daemonset::CONTROLLER,
    batch::job::CONTROLLER,
    batch::cronjob::CONTROLLER,
    apps::restart_on_change::CONTROLLER,
    node::fencing::CONTROLLER,
    auth::extension_authentication::CONTROLLER,
    core::api_service_registration::CONTROLLER,
    core::custom_resource_definition::CONTROLLER,
    core::admission_policy_status::CONTROLLER,
    storage::ephemeral::CONTROLLER,
    storage::attach_detach::CONTROLLER,
    storage::attributes_class::CONTROLLER,
    network::service_addresses::CONTROLLER,
    network::gateway_class::CONTROLLER,
    network::gateway::CONTROLLER,
    node::master_label::CONTROLLER,
];

/// Returns the keys of all objects of a resource.
fn keys_of(state: &State, resource: Resource<'_>) -> Vec<Key> {
    state.list(resource, None).map(|(key, _)| key.clone()).collect()
}
