//! The API server's part of API aggregation: the proxy to aggregated API servers, and the cache of their discovery and
//! OpenAPI documents. `control::aggregation` decides which server an API has.

pub(crate) mod documents;
pub(crate) mod limiter;
pub(crate) mod proxy;
pub(crate) mod transport;
