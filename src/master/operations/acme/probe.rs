//! Sends the authority's request in advance: to a public name before an order, and to the nodes before a validation.
//!
//! **Invariant:** a tenant controls a name and its redirects, so only the path of the challenge is ever requested, only
//! at the default ports, never from loopback or a metadata service, and no part of a response is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use http::{Request, Response, header};
use rpc::http_proxy::HttpProxyRules;
use rpc::web;
use tokio::sync::Semaphore;
use url::Url;

use super::transport;
use crate::network;
use crate::storage::acme::{self, Check, Destination};

const TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the check of a name, with its lookups and redirects.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REDIRECTS: usize = 4;
/// Maximum number of concurrent checks in the cluster, and for one certificate. Each lookup occupies a thread.
const MAX_CHECKS: usize = 32;
const MAX_CERTIFICATE_CHECKS: usize = 8;
/// The metadata services of Azure and Alibaba Cloud, which are not link-local.
const METADATA_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(100, 100, 100, 200)];

/// The result of a probe, from the best to the worst.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Served,
    /// This address does not respond to the master. The authority may still reach it.
    Unreachable(String),
    /// This address responds with something else.
    NotServed(String),
}

/// Requests challenges.
pub struct Prober {
    node_client: web::Client,
    name_client: web::Client,
    slots: Semaphore,
}

impl Default for Prober {
    /// Connects directly, because the error page of a proxy would look like another server.
    fn default() -> Self {
        Self::new(HttpProxyRules::default())
    }
}

impl Prober {
    /// Creates a prober. Like an authority, it accepts any certificate.
    pub fn new(proxies: HttpProxyRules) -> Self {
        let config =
            web::Config { proxies, trust: web::Trust::Any, keep_alive: false, ..web::Config::new(CHECK_TIMEOUT) };
        let name_client = web::Client::new(web::Config { address_filter: Some(may_be_site), ..config.clone() });
        Self { node_client: web::Client::new(config), name_client, slots: Semaphore::new(MAX_CHECKS) }
    }

    /// Runs checks by host, and returns the destinations that differ from the recorded ones.
    pub async fn changes(&self, checks: &BTreeMap<String, Check>) -> BTreeMap<String, Destination> {
        let mut results = BTreeMap::<String, Destination>::new();
        let hosts = Vec::from_iter(checks.keys().cloned());
        for batch in hosts.chunks(MAX_CERTIFICATE_CHECKS) {
            let requests = Vec::from_iter(batch.iter().map(|host| self.check(host, &checks[host].response)));
            let destinations = futures::future::join_all(requests).await;
            results.extend(batch.iter().cloned().zip(destinations));
        }
        results.retain(|host, destination| checks[host].destination != Some(*destination));
        results
    }

    async fn check(&self, host: &str, expected: &str) -> Destination {
        // The semaphore is never closed.
        let _slot = self.slots.acquire().await;
        match tokio::time::timeout(CHECK_TIMEOUT, self.name_serves(host, expected)).await {
            Ok(Ok(true)) => Destination::Cluster,
            Ok(Ok(false)) => Destination::Elsewhere,
            failure => {
                tracing::debug!(host, ?failure, "failed to check a name for ACME");
                Destination::Unreachable
            }
        }
    }

    async fn name_serves(&self, host: &str, expected: &str) -> Result<bool, web::Error> {
        // The query bypasses a response that a CDN has cached from the previous server.
        let url = format!("{}?{}", challenge_url(host, expected), rand::random::<u32>());
        let mut url = Url::parse(&url).map_err(invalid)?;
        for _ in 0..=MAX_REDIRECTS {
            let request = Request::get(url.as_str()).body(web::Body::default()).map_err(invalid)?;
            let response = self.name_client.send(request).await?;
            if !response.status().is_redirection() {
                return Ok(has_body(response, expected).await);
            }

            let location = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
            let Some(target) = location.and_then(|location| redirect(&url, location)) else { break };
            url = target;
        }
        Ok(false)
    }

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
        let url = challenge_url(address, key_authorization);
        let request = Request::get(url).header(header::HOST, host).body(web::Body::default()).map_err(invalid)?;
        let response = self.node_client.send(request).await?;
        Ok(has_body(response, key_authorization).await)
    }
}

/// Private addresses are allowed, because a site on a LAN has one.
fn may_be_site(address: IpAddr) -> bool {
    network::is_routable(address) && !METADATA_SERVERS.map(IpAddr::V4).contains(&address.to_canonical())
}

fn challenge_url(authority: &str, key_authorization: &str) -> String {
    format!("http://{authority}/.well-known/acme-challenge/{}", acme::token(key_authorization))
}

fn invalid(error: impl ToString) -> web::Error {
    web::Error::Invalid(error.to_string())
}

async fn has_body(response: Response<web::Body>, expected: &str) -> bool {
    transport::read_body(response.into_body(), expected.len()).await.is_ok_and(|body| body == expected)
}

/// Returns the target of a redirect from `url`, unless it changes more than the scheme and the name.
fn redirect(url: &Url, location: &str) -> Option<Url> {
    let mut target = url.join(location).ok()?;
    target.set_query(url.query());
    let is_site = matches!(target.scheme(), "http" | "https") && target.domain().is_some() && target.port().is_none();
    (is_site && target.path() == url.path()).then_some(target)
}

#[tokio::test]
async fn a_name_cannot_lead_to_loopback_or_a_metadata_service() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let host = format!("localhost:{}", listener.local_addr().unwrap().port());
    assert_eq!(Prober::default().check(&host, "token.check").await, Destination::Unreachable);
    assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);

    for address in ["0.0.0.0", "::1", "169.254.169.254", "fd00:ec2::254", "::ffff:168.63.129.16"] {
        assert!(!may_be_site(address.parse().unwrap()), "{address}");
    }
    assert!(may_be_site([10, 0, 0, 1].into()));
}

#[test]
fn a_redirect_may_change_only_the_scheme_and_the_name() {
    let url = Url::parse("http://a.test/token?1").unwrap();
    assert_eq!(redirect(&url, "https://b.test:443/token?x").unwrap().as_str(), "https://b.test/token?1");
    for location in ["/admin", "https://a.test:6443/token", "http://169.254.169.254/token", "ftp://a.test/token"] {
        assert_eq!(redirect(&url, location), None, "{location}");
    }
}
