//! Controllers for Service endpoints, load balancer addresses, Ingresses, Gateways and NetworkPolicies.

pub(crate) mod endpoints;
pub(crate) mod endpointslice;
pub(crate) mod endpointslice_mirroring;
pub mod gateway;
pub(crate) mod gateway_class;
pub(crate) mod ingress;
pub mod load_balancer;
pub(crate) mod network_policy;
pub mod published_ports;
pub(crate) mod service_addresses;
mod settled_slices;
