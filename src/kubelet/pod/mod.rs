//! The pod lifecycle: admission, the per-pod workers, hooks, probes and status.

pub(crate) mod admission;
pub(crate) mod checkpoint_writer;
pub(crate) mod hook;
pub(crate) mod manager;
pub(crate) mod probe;
pub(crate) mod quarantine;
pub(crate) mod static_pods;
pub(crate) mod status;
pub(crate) mod test_pod;
#[cfg(test)]
mod tests;
pub(crate) mod worker;
