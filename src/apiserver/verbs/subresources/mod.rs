//! Handlers for subresources with their own behaviour, such as `log`, `exec`, `proxy`, `eviction` and `token`.

mod admission;
pub(crate) mod log;
pub(crate) mod pods;
pub(crate) mod proxy;
mod proxy_links;
pub(crate) mod streams;
pub(crate) mod target;
pub(crate) mod token;
