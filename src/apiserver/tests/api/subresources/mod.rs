//! Tests of the pod subresources and the proxy.

pub(crate) mod ephemeral_containers;
pub(crate) mod eviction;
pub(crate) mod resize;
pub(crate) mod streams;
