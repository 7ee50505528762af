//! Outgoing connections through an HTTP or SOCKS5 proxy, chosen by `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
//!
//! The rules are those of Go's `http.ProxyFromEnvironment`, so that hactl uses a proxy exactly when kubectl does. Connections
//! between the machines of a cluster, to pods and to Docker do not use this module.
//!
//! **Invariant:** a proxy's credentials appear in no error and no log.

mod connector;
mod rules;

pub use connector::{FallbackTransport, HttpProxyConnector};
pub use rules::{HttpProxyRules, HttpProxyScheme, HttpProxyServer, InvalidProxyUrl};
