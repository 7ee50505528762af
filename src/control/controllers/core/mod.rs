//! Controllers for cluster bootstrap, namespaces, garbage collection, quotas and disruption budgets.

pub mod bench_ttl;
pub(crate) mod bootstrap;
pub(crate) mod disruption;
pub(crate) mod event_ttl;
pub(crate) mod garbage_collector;
pub(crate) mod namespace;
pub(crate) mod pod_gc;
pub(crate) mod resource_quota;
