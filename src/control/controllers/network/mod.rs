//! Controllers for Service endpoints, load balancer addresses, Ingresses and NetworkPolicies.

pub(crate) mod endpoints;
pub(crate) mod endpointslice;
pub(crate) mod endpointslice_mirroring;
pub(crate) mod ingress;
pub mod load_balancer;
pub(crate) mod network_policy;
pub(crate) mod service_addresses;
mod settled_slices;
