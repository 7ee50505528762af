//! The resource, custom and external metrics APIs, which are served from node reports instead of the store.

pub(crate) mod local_api;
pub(crate) mod resource_metrics;
pub(crate) mod traffic;
pub(crate) mod traffic_metrics;
pub(crate) mod usage;
