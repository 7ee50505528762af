//! The read-only workload commands: `get`, `describe` and `why`.

pub(crate) mod describe;
pub(crate) mod get;
pub(crate) mod why;
