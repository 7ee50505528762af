//! The read-only workload commands: `get`, `describe`, `events`, `top` and `why`.

pub(crate) mod describe;
pub(crate) mod events;
pub(crate) mod get;
pub(crate) mod top;
pub(crate) mod why;
