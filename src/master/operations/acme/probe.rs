//! Checks that the nodes serve a challenge, before the authority is asked to validate it.
//!
//! It connects to the addresses in the object's status. It never resolves the host or follows a redirect: a tenant
//! controls both, and the public address is often unreachable from inside.

use std::collections::BTreeSet;
use std::time::Duration;

use http::{Request, header};
use rpc::web;

use super::transport;
use crate::storage::acme;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a probe, from the best to the worst.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Served,
    /// This address does not respond to the master. The authority may still reach it.
    Unreachable(String),
    /// This address responds with something else.
    NotServed(String),
}

/// Sends the authority's request to the nodes.
pub struct Prober(web::Client);

impl Default for Prober {
    fn default() -> Self {
        let config = web::Config { proxies: Default::default(), keep_alive: false, ..web::Config::new(TIMEOUT) };
        Self(web::Client::new(config))
    }
}

impl Prober {
    /// Probes all addresses concurrently, and returns the worst outcome.
    pub async fn probe(&self, addresses: &BTreeSet<String>, host: &str, key_authorization: &str) -> Outcome {
        let probes = addresses.iter().map(|address| async move {
            match tokio::time::timeout(TIMEOUT, self.serves(address, host, key_authorization)).await {
                Ok(Ok(true)) => Outcome::Served,
                Ok(Ok(false)) => Outcome::NotServed(address.clone()),
                failure => {
                    tracing::debug!(address, ?failure, "failed to probe an ACME challenge");
                    Outcome::Unreachable(address.clone())
                }
            }
        });
        futures::future::join_all(probes).await.into_iter().max().unwrap_or(Outcome::Served)
    }

    async fn serves(&self, address: &str, host: &str, key_authorization: &str) -> Result<bool, web::Error> {
        let url = format!("http://{address}/.well-known/acme-challenge/{}", acme::token(key_authorization));
        let request = Request::get(url).header(header::HOST, host).body(web::Body::default());
        let response = self.0.send(request.map_err(|error| web::Error::Invalid(error.to_string()))?).await?;
        let body = transport::read_body(response.into_body(), key_authorization.len()).await;
        Ok(body.is_ok_and(|body| body == key_authorization))
    }
}
