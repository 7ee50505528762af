//! A master's side of API extensions that run as servers: the HTTPS client for webhooks and aggregated API servers, the
//! front-proxy certificates, and the availability of APIServices.

pub(crate) mod availability;
pub(crate) mod client;
mod connector;
mod failover;
pub(crate) mod front_proxy;
#[cfg(test)]
mod tests;
