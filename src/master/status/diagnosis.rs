//! Keeps the latest diagnosis of all applications, for the status and `/hactl/v1/applications`.
//!
//! **Invariant:** all clients share one diagnosis, which is made only on request and reused for longer if it is slow.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use apiserver::ResourceUsageSource;
use base::task;
use control::context::SecretEncryptor;
use control::diagnosis::{self, Certificate, Entry, FirstSeen, Observations, RequestRates};
use control::network::gateway;
use control::network::traffic::{self, PodTrafficRate};
use jiff::Timestamp;
use replica::Replica;
use state::resource::{INGRESSES, SERVICES};
use state::{Key, Resource, State};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::network::{FeedPublisher, FeedResults, SecretChecks};

/// A diagnosis is reused for this time, or for [`TTL_FACTOR`] times as long as it took if that is longer.
const MIN_TTL: Duration = Duration::from_secs(2);
const TTL_FACTOR: u32 = 10;
/// One slow diagnosis must not hide new failures for long.
const MAX_TTL: Duration = Duration::from_secs(30);
/// Request rates are averaged over this time. One report covers 3 s, in which a quiet site has no request.
const RATE_WINDOW: Duration = Duration::from_secs(30);
/// Time for which a diagnosis waits for the feed's compiler. If that lags, its last results are good enough.
const FEED_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that one diagnosis may spend on new private keys. The next one continues.
const MAX_KEY_CHECK_TIME: Duration = Duration::from_millis(200);

/// The latest diagnosis, and the sources of the next.
pub struct DiagnosisCache {
    replica: Replica,
    usages: Arc<dyn ResourceUsageSource>,
    feed: Arc<FeedPublisher>,
    encryptor: Arc<dyn SecretEncryptor>,
    cached: Arc<Mutex<Cached>>,
}

#[derive(Default)]
struct Cached {
    entries: Arc<[Entry]>,
    started: Option<Instant>,
    expires: Option<Instant>,
    samples: VecDeque<(Instant, RequestRates)>,
    secrets: SecretChecks,
    scan: SecretScan,
    first_seen: FirstSeen,
}

/// Checks Secrets in turn, so that some that keep changing cannot starve the others.
#[derive(Default)]
struct SecretScan {
    /// The Secrets that have failed their latest check.
    invalid: BTreeSet<Key>,
    last_checked: Option<Key>,
}

impl SecretScan {
    /// Checks at least one of `keys`, and more until `deadline`. The others keep their results.
    fn advance(&mut self, keys: BTreeSet<&Key>, deadline: Instant, is_valid: impl Fn(&Key) -> bool) {
        self.invalid.retain(|key| keys.contains(key));
        let mut keys = Vec::from_iter(keys);
        let checked = keys.partition_point(|key| Some(*key) <= self.last_checked.as_ref());
        keys.rotate_left(checked);

        for key in keys {
            if is_valid(key) {
                self.invalid.remove(key);
            } else {
                self.invalid.insert(key.clone());
            }
            if Instant::now() >= deadline {
                self.last_checked = Some(key.clone());
                return;
            }
        }
    }
}

impl DiagnosisCache {
    /// Creates an empty cache.
    pub fn new(
        replica: Replica,
        usages: Arc<dyn ResourceUsageSource>,
        feed: Arc<FeedPublisher>,
        encryptor: Arc<dyn SecretEncryptor>,
    ) -> Arc<Self> {
        Arc::new(Self { replica, usages, feed, encryptor, cached: Arc::default() })
    }

    /// Returns when the first certificate of an Ingress or Gateway expires, in Unix seconds.
    pub fn earliest_expiry(&self) -> Option<i64> {
        let results = self.feed.results();
        results.expiries.values().map(|validity| validity.not_after).min()
    }

    /// Returns the diagnosis and its age, after making a new one if it has expired.
    pub async fn get(&self) -> (Arc<[Entry]>, Duration) {
        let mut cached = self.cached.clone().lock_owned().await;
        if let Some(started) = cached.started
            && cached.expires.is_some_and(|expires| Instant::now() < expires)
        {
            return (cached.entries.clone(), started.elapsed());
        }

        let flows = self.observe_routes().await;
        let compiled = self.feed.results();
        let state = self.replica.local_state();
        let encryptor = self.encryptor.clone();
        // The work continues if its client leaves, so it holds the lock itself.
        task::blocking(move || {
            let started = Instant::now();
            let rates = cached.average(&flows, started);
            let certificates = cached.certificates(&state, &compiled, &*encryptor);
            let observations = Observations { rates, certificates, missing_hosts: compiled.missing_hosts() };
            let now = Timestamp::now();
            let mut entries = diagnosis::diagnose(&state, &observations, now.as_millisecond());
            cached.first_seen.begin_round(now.as_second());
            cached.first_seen.stamp_entries(&mut entries);

            cached.entries = entries.into();
            cached.expires = Some(Instant::now() + (started.elapsed() * TTL_FACTOR).clamp(MIN_TTL, MAX_TTL));
            cached.started = Some(started);
            (cached.entries.clone(), started.elapsed())
        })
        .await
    }

    /// Lets the feed's compiler catch up, and returns the current traffic. A cluster without routes needs neither.
    async fn observe_routes(&self) -> Vec<PodTrafficRate> {
        let state = self.replica.local_state();
        let exists = |resource: Resource<'_>| state.list(resource, None).next().is_some();
        if !exists(INGRESSES) && !exists(gateway::GATEWAYS) {
            return Vec::new();
        }

        let compiled = timeout(FEED_TIMEOUT, self.feed.wait_for(state.revision()));
        let (traffic, _) = tokio::join!(self.usages.traffic("", false), compiled);
        // Without a proxy's report, no Service has a request rate.
        traffic.unwrap_or_default().flows
    }
}

impl Cached {
    /// Describes the served TLS Secrets. Keys are checked here, because that would delay the feed.
    fn certificates(
        &mut self,
        state: &State,
        compiled: &FeedResults,
        encryptor: &dyn SecretEncryptor,
    ) -> BTreeMap<Key, Certificate> {
        let mut certificates = BTreeMap::new();
        for (key, validity) in &compiled.expiries {
            let parsed = Certificate::Parsed { not_before: validity.not_before, not_after: validity.not_after };
            certificates.insert(key.clone(), parsed);
        }

        self.secrets.prune(state);
        let deadline = Instant::now() + MAX_KEY_CHECK_TIME;
        let secrets = compiled.certificates.values().flat_map(|user| user.secrets.keys());
        self.scan.advance(secrets.collect(), deadline, |key| self.secrets.is_valid(state, key, Some(encryptor)));
        certificates.extend(self.scan.invalid.iter().map(|key| (key.clone(), Certificate::Invalid)));
        certificates
    }

    /// Adds a sample, and returns the mean rates of the Services that had requests within [`RATE_WINDOW`].
    fn average(&mut self, flows: &[PodTrafficRate], now: Instant) -> RequestRates {
        let mut sample = RequestRates::new();
        for flow in flows {
            let [requests, errors] = [traffic::REQUESTS, traffic::ERRORS]
                .map(|metric| traffic::measure(metric, [flow]).map_or(0.0, |milli| milli as f64 / 1000.0));
            if requests > 0.0 {
                let sum = sample.entry(SERVICES.key(&flow.namespace, &flow.service)).or_default();
                sum.requests += requests;
                sum.errors += errors;
            }
        }
        self.samples.retain(|(at, _)| now - *at < RATE_WINDOW);
        self.samples.push_back((now, sample));

        let count = self.samples.len() as f64;
        let mut means = RequestRates::new();
        for (service, rate) in self.samples.iter().flat_map(|(_, sample)| sample) {
            let mean = means.entry(service.clone()).or_default();
            mean.requests += rate.requests / count;
            mean.errors += rate.errors / count;
        }
        means
    }
}

#[cfg(test)]
mod tests {
    use state::resource::SECRETS;

    use super::*;

    #[test]
    fn a_scan_without_time_reaches_every_secret_and_keeps_its_results() {
        let keys = ["a", "b", "c"].map(|name| SECRETS.key("shop", name));
        let mut scan = SecretScan::default();
        for (is_valid, expected) in [(false, 1), (false, 2), (false, 3), (true, 2)] {
            scan.advance(keys.iter().collect(), Instant::now(), |_| is_valid);
            assert_eq!(scan.invalid.len(), expected);
        }
        scan.advance(BTreeSet::new(), Instant::now(), |_| false);
        assert!(scan.invalid.is_empty());
    }
}
