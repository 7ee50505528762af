//! Container images: pulling, registry credentials, garbage collection, image volumes and the built-in images.

pub(crate) mod builtin;
pub(crate) mod image_gc;
pub(crate) mod image_reference;
pub(crate) mod pull;
pub(crate) mod pull_records;
pub(crate) mod registry;
pub(crate) mod unpack;
