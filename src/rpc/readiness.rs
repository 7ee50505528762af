//! Probes `/readyz` of the masters, and decides which of them clients should avoid.
//!
//! Time is counted in rounds, so that a pause of this process is not blamed on a master.
//!
//! **Invariant:** a failure counts only while another master is ready. An election, a lost quorum and slowness that all
//! masters share therefore move no client (compare k3s-io/k3s#10240).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use http::StatusCode;
use http_body_util::BodyExt as _;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::client::{FailoverClient, MastersUnreachable};
use crate::pki::PkiError;
use crate::transport::CONNECT_TIMEOUT;

/// The duration of one round of probes.
pub const ROUND: Duration = Duration::from_secs(1);
/// A master is avoided after this many failed rounds. Its clients must have moved within 10 s, the default
/// `RenewDeadline` of client-go's leader election.
const MAX_FAILED_ROUNDS: u32 = 4;
/// The same limit for a master that responds. It has waited a few seconds itself before it reports a failure.
const MAX_UNREADY_ROUNDS: u32 = 3;
/// How long [`connect_to_ready`] waits for the first master's readiness, and then for that of the others.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the probes have shown of one master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The response in the last round, or `None` if there was none.
    pub status: Option<StatusCode>,
    /// The rounds since this master last passed in which another one was ready.
    pub failed_rounds: u32,
    /// The latest of `failed_rounds` that had no response at all.
    pub silent_rounds: u32,
}

impl Health {
    /// Returns whether the master was ready in the last round.
    pub fn is_ready(self) -> bool {
        self.status == Some(StatusCode::OK)
    }

    /// Returns whether the last round failed. A master that denies anonymous probes is neither failing nor ready.
    pub fn is_failing(self) -> bool {
        self.status.is_none_or(|status| status.is_server_error())
    }

    /// Returns whether clients should leave the master.
    pub fn is_avoided(self) -> bool {
        let limit = if self.silent_rounds == 0 { MAX_UNREADY_ROUNDS } else { MAX_FAILED_ROUNDS };
        self.failed_rounds >= limit
    }

    fn finish_round(&mut self, is_any_ready: bool) {
        let step = u32::from(is_any_ready);
        self.failed_rounds = if self.is_failing() { self.failed_rounds.saturating_add(step) } else { 0 };
        self.silent_rounds = if self.status.is_none() { self.silent_rounds.saturating_add(step) } else { 0 };
    }
}

/// Probes masters over one lasting connection each.
///
/// It sends no credentials and verifies no certificate, so it needs no keys and no correct clock. Whoever can forge a
/// response can drop the clients' packets as well.
pub struct Prober {
    client: FailoverClient,
    targets: BTreeMap<String, Target>,
}

#[derive(Default)]
struct Target {
    health: Health,
    channel: Option<Channel>,
    /// A probe may take several rounds on a slow link.
    unfinished: Option<BoxFuture<'static, Option<(Channel, StatusCode)>>>,
}

impl Prober {
    /// Creates a prober without connections.
    ///
    /// # Errors
    /// Fails if this build lacks TLS 1.3.
    pub fn new() -> Result<Self, PkiError> {
        let client = FailoverClient::new(Vec::new(), crate::tls::unverified_client()?);
        Ok(Self { client, targets: BTreeMap::new() })
    }

    /// Probes `addresses` (`host:port`) for one [`ROUND`], and returns their health. It forgets all other masters.
    ///
    /// A master passes its own address and readiness as `local`, and is not probed.
    pub async fn round(&mut self, addresses: &[String], local: Option<(String, bool)>) -> BTreeMap<String, Health> {
        let end = Instant::now() + ROUND;
        self.targets.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.targets.entry(address.clone()).or_default();
        }

        let mut probes = Vec::new();
        for (address, target) in &mut self.targets {
            match &local {
                Some((own, true)) if own == address => target.health.status = Some(StatusCode::OK),
                Some((own, false)) if own == address => target.health.status = Some(StatusCode::SERVICE_UNAVAILABLE),
                _ => probes.push(target.probe_until(self.client.clone(), address.clone(), end).boxed()),
            }
        }
        join_all(probes).await;
        sleep_until(end).await;

        let is_any_ready = self.targets.values().any(|target| target.health.is_ready());
        self.targets.values_mut().for_each(|target| target.health.finish_round(is_any_ready));
        self.targets.iter().map(|(address, target)| (address.clone(), target.health)).collect()
    }
}

impl Target {
    async fn probe_until(&mut self, client: FailoverClient, address: String, end: Instant) {
        let mut running = match self.unfinished.take() {
            Some(running) => running,
            None => probe(client, address, self.channel.take()).boxed(),
        };

        self.health.status = None;
        let result = timeout_at(end, &mut running).await;
        match result {
            Ok(Some((channel, status))) => {
                self.channel = Some(channel);
                self.health.status = Some(status);
            }
            Ok(None) => {}
            Err(_) => self.unfinished = Some(running),
        }
    }
}

/// Requests `/readyz` over `channel` or a new connection. Returns `None` if there is no response.
async fn probe(client: FailoverClient, address: String, channel: Option<Channel>) -> Option<(Channel, StatusCode)> {
    // A master closes an anonymous connection after some requests, which is no failure.
    if let Some(channel) = channel
        && let Ok(Some(status)) = timeout(CONNECT_TIMEOUT, readyz(channel.clone())).await
    {
        return Some((channel, status));
    }

    let channel = client.connect_to(&address).await.ok()?;
    let status = timeout(CONNECT_TIMEOUT, readyz(channel.clone())).await.ok()??;
    Some((channel, status))
}

async fn readyz(channel: Channel) -> Option<StatusCode> {
    let request = http::Request::get("/readyz").body(tonic::body::Body::empty()).ok()?;
    let (head, mut body) = channel.oneshot(request).await.ok()?.into_parts();
    // An unread body would reset the stream, and servers limit the number of resets.
    while let Some(Ok(_)) = body.frame().await {}
    Some(head.status)
}

/// Connects like [`FailoverClient::connect`], but passes over a master that is not ready if another one is.
///
/// # Errors
/// Fails if no master accepts the connection.
pub async fn connect_to_ready(client: &FailoverClient) -> Result<(String, Channel), MastersUnreachable> {
    let (first, channel) = client.connect().await?;
    let mut others = Vec::new();
    for address in client.addresses().iter().filter(|address| **address != first) {
        let address = address.clone();
        let probed = probe(client.clone(), address.clone(), None).map(move |response| match response {
            Some((channel, status)) if status.is_success() => Ok((address, channel)),
            _ => Err(()),
        });
        others.push(probed.boxed());
    }
    if others.is_empty() {
        return Ok((first, channel));
    }

    let status = timeout(CHOICE_TIMEOUT, readyz(channel.clone())).await.ok().flatten();
    if status.is_none_or(|status| status.is_server_error())
        && let Ok(Ok((ready, _))) = timeout(CHOICE_TIMEOUT, futures::future::select_ok(others)).await
    {
        return Ok(ready);
    }
    Ok((first, channel))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_failure_beside_a_ready_master_is_avoided() {
        // One letter per round: ready, unready, silent, denied, or no master is ready.
        for (rounds, expected) in [
            ("uu", false),
            ("uuu", true),
            ("uuus", true),
            ("suss", true),
            ("sssrsss", false),
            ("uuuur", false),
            ("dddddd", false),
            ("nnnnnnnnu", false),
            ("ssssnn", true),
        ] {
            let mut health = Health::default();
            for round in rounds.chars() {
                health.status = match round {
                    'r' => Some(StatusCode::OK),
                    'd' => Some(StatusCode::FORBIDDEN),
                    's' => None,
                    _ => Some(StatusCode::INTERNAL_SERVER_ERROR),
                };
                health.finish_round(round != 'n');
            }
            assert_eq!(health.is_avoided(), expected, "{rounds}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_master_that_only_accepts_connections_is_avoided_once_another_is_ready() {
        let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addresses = ["local".to_owned(), frozen.local_addr().expect("bound").to_string()];
        let mut prober = Prober::new().expect("a prober");

        for is_ready in [false, true] {
            let mut health = BTreeMap::new();
            for _ in 0..MAX_FAILED_ROUNDS {
                health = prober.round(&addresses, Some(("local".to_owned(), is_ready))).await;
            }
            assert!(!health["local"].is_avoided());
            assert_eq!(health[&addresses[1]].is_avoided(), is_ready);
        }
    }
}
