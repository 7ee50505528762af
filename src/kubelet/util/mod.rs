//! Helpers shared by the kubelet's tasks: blocking calls, panic isolation, concurrency limits and safe directory walks.

pub(crate) mod blocking;
pub(crate) mod containment;
pub(crate) mod json_text;
pub(crate) mod limiter;
pub(crate) mod redact;
pub mod tree;
