//! Controllers for cluster bootstrap, namespaces, garbage collection, quotas and disruption budgets.

pub(crate) mod admission_policy_status;
pub(crate) mod api_service_registration;
pub mod bench_ttl;
pub(crate) mod bootstrap;
pub(crate) mod custom_resource_definition;
pub(crate) mod disruption;
pub(crate) mod event_ttl;
pub(crate) mod garbage_collector;
pub(crate) mod namespace;
pub(crate) mod pod_gc;
pub(crate) mod resource_quota;
