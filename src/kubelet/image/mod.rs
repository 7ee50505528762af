//! Container images: pulling, importing, spare copies, garbage collection and image volumes.

mod credentials;
pub(crate) mod gc;
pub(crate) mod import;
pub(crate) mod manager;
mod node_logins;
mod providers;
pub(crate) mod puller;
pub(crate) mod spare;
pub(crate) mod unpack;
mod volume_dir;
