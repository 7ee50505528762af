//! Helpers shared by the kubelet's tasks: blocking calls, messages, concurrency limits and safe directory walks.

pub(crate) mod address;
pub(crate) mod blocking;
pub(crate) mod cgroupfs;
pub(crate) mod go_json;
pub(crate) mod json_text;
pub(crate) mod limiter;
pub(crate) mod message;
pub(crate) mod mountinfo;
pub(crate) mod redact;
pub(crate) mod stream_limiter;
pub mod tree;
