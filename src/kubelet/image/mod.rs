//! Container images: pulling, registry credentials, garbage collection, image volumes and the built-in images.

pub(crate) mod builtin;
pub(crate) mod gc;
pub(crate) mod pull;
pub(crate) mod pull_records;
pub(crate) mod reference;
pub(crate) mod registry;
pub(crate) mod unpack;
mod volume_dir;
