//! Container images: pulling, garbage collection and image volumes.

pub(crate) mod gc;
pub(crate) mod pull;
pub(crate) mod unpack;
mod volume_dir;
