//! Networking kinds: Ingress, IngressClass, NetworkPolicy and EndpointSlice.

pub(crate) mod addresses;
pub(crate) mod endpointslice;
pub(crate) mod ingress;
pub(crate) mod ingressclass;
pub(crate) mod networkpolicy;
