//! Keeps the latest diagnosis of all applications, for `/hactl/v1/applications`.
//!
//! **Invariant:** all clients share one diagnosis, which is made only on request and reused for longer if it is slow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use apiserver::ResourceUsageSource;
use base::task;
use control::diagnosis::{self, Entry, RequestRates};
use control::network::traffic::{self, PodTrafficRate};
use jiff::Timestamp;
use replica::Replica;
use state::Key;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// A diagnosis is reused for this time, or for [`TTL_FACTOR`] times as long as it took if that is longer.
const MIN_TTL: Duration = Duration::from_secs(2);
const TTL_FACTOR: u32 = 10;
/// One slow diagnosis must not hide new failures for long.
const MAX_TTL: Duration = Duration::from_secs(30);
/// Request rates are averaged over this time. One report covers 3 s, in which a quiet site has no request.
const RATE_WINDOW: Duration = Duration::from_secs(30);

/// The latest diagnosis.
#[derive(Default)]
pub struct DiagnosisCache(Arc<Mutex<Cached>>);

#[derive(Default)]
struct Cached {
    entries: Arc<[Entry]>,
    started: Option<Instant>,
    expires: Option<Instant>,
    samples: VecDeque<(Instant, RequestRates)>,
}

impl DiagnosisCache {
    /// Returns the diagnosis and its age, after making a new one if it has expired.
    pub async fn get(&self, replica: &Replica, usages: &dyn ResourceUsageSource) -> (Arc<[Entry]>, Duration) {
        let mut cached = self.0.clone().lock_owned().await;
        if let Some(started) = cached.started
            && cached.expires.is_some_and(|expires| Instant::now() < expires)
        {
            return (cached.entries.clone(), started.elapsed());
        }

        // Without a proxy's report, no Service has a request rate.
        let flows = usages.traffic("", false).await.unwrap_or_default().flows;
        let state = replica.local_state();
        // The work continues if its client leaves, so it holds the lock itself.
        task::blocking(move || {
            let started = Instant::now();
            let rates = cached.average(&flows, started);
            cached.entries = diagnosis::diagnose(&state, &rates, Timestamp::now().as_millisecond()).into();
            cached.expires = Some(Instant::now() + (started.elapsed() * TTL_FACTOR).clamp(MIN_TTL, MAX_TTL));
            cached.started = Some(started);
            (cached.entries.clone(), started.elapsed())
        })
        .await
    }
}

impl Cached {
    /// Adds a sample, and returns the mean rates of the Services that had requests within [`RATE_WINDOW`].
    fn average(&mut self, flows: &[PodTrafficRate], now: Instant) -> RequestRates {
        let mut sample = RequestRates::new();
        for flow in flows {
            let [requests, errors] = [traffic::REQUESTS, traffic::ERRORS]
                .map(|metric| traffic::measure(metric, [flow]).map_or(0.0, |milli| milli as f64 / 1000.0));
            if requests > 0.0 {
                let sum = sample.entry(Key::new("", "services", &flow.namespace, &flow.service)).or_default();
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
