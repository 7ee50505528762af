//! The pod lifecycle: admission, planning, the per-pod workers, probes, status and the checkpoint.

pub(crate) mod admission;
pub(crate) mod allocation;
pub(crate) mod checkpoint;
pub(crate) mod checkpoint_writer;
pub(crate) mod eviction;
pub(crate) mod history;
pub(crate) mod hook;
pub(crate) mod manager;
pub(crate) mod plan;
pub(crate) mod pod_failure;
pub(crate) mod probe;
pub(crate) mod quarantine;
pub(crate) mod static_pods;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod withheld;
pub(crate) mod worker;
