//! A client of the API port that knows all masters: it dials any, and moves on when one fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use rustls::ClientConfig;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::channel::Target;
use crate::dial::{ATTEMPT_DELAY, first_success_with_retries};
use crate::tls::Live;
use crate::transport::{CONNECT_TIMEOUT, Tcp, Transport};

/// A connection is given up when a ping is not answered within this.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The head start of the other masters over one that answered badly, which would otherwise win again if it is the nearest.
const AVOIDED_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
#[error("no master can be reached: {}", .0.join("; "))]
pub struct Unreachable(pub Vec<String>);

/// Cheap to clone; clones share the addresses and the place in them.
#[derive(Clone)]
pub struct Masters {
    transport: Arc<dyn Transport>,
    tls: Live<ClientConfig>,
    addresses: Arc<ArcSwap<Vec<String>>>,
    next: Arc<AtomicUsize>,
    /// Whether the master before `next` answered badly.
    avoids_last: Arc<AtomicBool>,
    keep_alive: Duration,
}

impl Masters {
    /// `addresses` are host:port of API ports; `tls` is a [`crate::tls::api_client`].
    pub fn new(addresses: Vec<String>, tls: Arc<ClientConfig>) -> Self {
        Self::over(Arc::new(Tcp), addresses, tls)
    }

    pub fn over(transport: Arc<dyn Transport>, addresses: Vec<String>, tls: Arc<ClientConfig>) -> Self {
        let addresses = Arc::new(ArcSwap::from_pointee(addresses));
        Self {
            transport,
            tls: tls.into(),
            addresses,
            next: Arc::default(),
            avoids_last: Arc::default(),
            keep_alive: KEEP_ALIVE,
        }
    }

    /// A client that shares the addresses but has its own place in them, chosen at random. Its connections are given up when
    /// a ping is not answered within `keep_alive`.
    pub fn independent(&self, keep_alive: Duration) -> Self {
        let next = Arc::new(AtomicUsize::new(rand::random::<u8>().into()));
        Self { next, avoids_last: Arc::default(), keep_alive, ..self.clone() }
    }

    /// How connections are made from now on.
    pub fn set_tls(&self, tls: Arc<ClientConfig>) {
        self.tls.replace(tls);
    }

    pub fn addresses(&self) -> Arc<Vec<String>> {
        self.addresses.load_full()
    }

    /// What the masters say they are; an empty list changes nothing.
    pub fn set_addresses(&self, addresses: Vec<String>) {
        if !addresses.is_empty() {
            // The present one stays the present one, or moving on could lead back to it.
            let old = self.addresses();
            let present = old.get(self.next.load(Ordering::Relaxed) % old.len().max(1));
            if let Some(place) = addresses.iter().position(|address| Some(address) == present) {
                self.next.store(place, Ordering::Relaxed);
            }
            self.addresses.store(Arc::new(addresses));
        }
    }

    /// Begins with another master next time: the present one answers, but badly.
    pub fn move_on(&self) {
        self.next.fetch_add(1, Ordering::Relaxed);
        self.avoids_last.store(true, Ordering::Relaxed);
    }

    /// Connects to the first master that takes it, beginning where the last call ended well.
    /// The attempts overlap: see [`crate::dial`].
    ///
    /// # Errors
    /// Names every master with its reason.
    pub async fn connect(&self) -> Result<(String, Channel), Unreachable> {
        let addresses = self.addresses();
        if addresses.is_empty() {
            return Err(Unreachable(vec!["no address is known".to_owned()]));
        }
        let (place, count) = (self.next.load(Ordering::Relaxed), addresses.len());
        let avoided = self.avoids_last.load(Ordering::Relaxed).then_some(count - 1);
        let delay = move |index: usize| if Some(index) == avoided { AVOIDED_DELAY } else { ATTEMPT_DELAY };
        let addresses: &[String] = &addresses;
        let attempt = move |index: usize| self.connect_to(&addresses[(place + index) % count]);
        match first_success_with_retries(count, attempt, delay).await {
            Ok((index, channel)) => {
                // Unless another call moved on already.
                if self.next.compare_exchange(place, place + index, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
                    self.avoids_last.store(false, Ordering::Relaxed);
                }
                Ok((addresses[(place + index) % count].clone(), channel))
            }
            Err(errors) => Err(Unreachable(errors.iter().map(ToString::to_string).collect())),
        }
    }

    /// Connects to one given master.
    ///
    /// # Errors
    /// The connection's or the handshake's, with the address.
    pub async fn connect_to(&self, address: &str) -> std::io::Result<Channel> {
        let target = Target {
            transport: self.transport.clone(),
            tls: self.tls.clone(),
            address: address.to_owned(),
            name: crate::tls::API_NAME.to_owned(),
            connect_limit: CONNECT_TIMEOUT,
            keep_alive: self.keep_alive,
            bulk: false,
            severed: CancellationToken::new(),
        };
        target.connect().await
    }
}

/// Posts JSON to the Kubernetes API, which a master serves on the port of its calls: status code and body.
///
/// # Errors
/// When the connection broke before the answer was complete.
pub async fn post(channel: Channel, path: &str, json: Vec<u8>) -> Result<(http::StatusCode, Bytes), String> {
    let body = tonic::body::Body::new(Full::new(Bytes::from(json)));
    let request = http::Request::post(path).header(http::header::CONTENT_TYPE, "application/json").body(body);
    let answer =
        channel.oneshot(request.map_err(|error| error.to_string())?).await.map_err(|error| error.to_string())?;
    let (head, body) = answer.into_parts();
    let body = body.collect().await.map_err(|status| status.message().to_owned())?;
    Ok((head.status, body.to_bytes()))
}
