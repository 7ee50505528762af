//! Limits the rate and the concurrency of each client of a route. Each node counts on its own, as each replica of
//! ingress-nginx does.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use routing::Limit;
use tokio::time::Instant;

use crate::budget::client_key;
use crate::reply::LocalReply;

/// Maximum number of remembered clients. A further one replaces a random one.
const MAX_CLIENTS: usize = 200_000;

struct Usage {
    /// The time until which its earlier requests have used up the rate (the generic cell rate algorithm).
    busy_until: Instant,
    /// Each request in flight holds a clone.
    slots: Arc<()>,
}

/// The usage of each client, by a hash of its route, limit and address.
#[derive(Default)]
pub struct Limiter {
    hasher: RandomState,
    clients: Mutex<BTreeMap<u64, Usage>>,
}

impl Limiter {
    /// Counts a request. For a limit on concurrency it returns a token that the request must hold.
    ///
    /// # Errors
    /// 503, which is ingress-nginx's default, if the client has reached the limit.
    pub fn admit(&self, route: &str, limit: Limit, client: IpAddr) -> Result<Option<Arc<()>>, LocalReply> {
        let key = self.hasher.hash_one((route, limit, client_key(client)));
        let now = Instant::now();
        let mut clients = self.clients.lock();
        if clients.len() >= MAX_CLIENTS && !clients.contains_key(&key) {
            let neighbour = clients.range(key..).chain(clients.iter()).next().map_or(key, |(other, _)| *other);
            clients.remove(&neighbour);
        }
        let usage = clients.entry(key).or_insert_with(|| Usage { busy_until: now, slots: Arc::default() });

        let exceeded =
            Err(LocalReply::new(StatusCode::SERVICE_UNAVAILABLE, "this client exceeds a limit of the route"));
        match limit {
            Limit::Concurrency(count) if Arc::strong_count(&usage.slots) > count as usize => exceeded,
            Limit::Concurrency(_) => Ok(Some(usage.slots.clone())),
            Limit::Rate { per_minute, burst } => {
                let interval = Duration::from_secs(60) / per_minute.max(1);
                if usage.busy_until.duration_since(now) > interval * burst {
                    return exceeded;
                }
                usage.busy_until = usage.busy_until.max(now) + interval;
                Ok(None)
            }
        }
    }

    /// Forgets the clients that use nothing.
    pub fn expire(&self) {
        let now = Instant::now();
        self.clients.lock().retain(|_, usage| usage.busy_until > now || Arc::strong_count(&usage.slots) > 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_gets_its_burst_and_then_its_rate() {
    let limiter = Limiter::default();
    let limit = Limit::Rate { per_minute: 120, burst: 10 };
    let admitted =
        |client: &str| (0..99).filter(|_| limiter.admit("a", limit, client.parse().unwrap()).is_ok()).count();
    assert_eq!(["2001:db8::1", "2001:db8::2", "192.0.2.1"].map(admitted), [11, 0, 11]);

    tokio::time::advance(Duration::from_secs(1)).await;
    limiter.expire();
    assert_eq!(admitted("192.0.2.1"), 2);
}
