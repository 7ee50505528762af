//! The leader task that probes aggregated API servers and writes the `Available` condition of their APIServices.
//!
//! **Invariant:** each APIService has at most one check in progress, and a server that hangs delays no other check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::aggregation::RemoteApiService;
use control::aggregation::availability::ApiServiceAvailability;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use replica::Term;
use state::Key;
use tokio::time::{Instant, MissedTickBehavior};

use crate::leader::LeaderContext;

/// Interval at which the Services of all APIServices are checked.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the probes of an available server.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between the probes of a server that has endpoints and is not available.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of probes in a row that must fail before a server is unavailable.
const PROBE_ATTEMPTS: usize = 3;
/// Maximum number of checks in progress.
const MAX_CONCURRENT_CHECKS: usize = 256;

/// The most recent check of one APIService.
enum AvailabilityCheck {
    InProgress,
    /// The check of this revision of the APIService ended at this time.
    Finished(u64, Instant),
}

/// Keeps the `Available` condition of all aggregated API servers up to date, until the future is dropped.
pub async fn run(leader: Arc<LeaderContext>, term: Term) {
    let mut latest: BTreeMap<Key, AvailabilityCheck> = BTreeMap::new();
    let mut checks = FuturesUnordered::new();
    let mut ticks = tokio::time::interval(SYNC_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some((key, revision)) = checks.next() => {
                latest.insert(key, AvailabilityCheck::Finished(revision, Instant::now()));
                continue;
            }
            _ = ticks.tick() => {}
        }
        let state = leader.replica.local_state();
        latest.retain(|key, check| matches!(check, AvailabilityCheck::InProgress) || state.get(key).is_some());
        for api in RemoteApiService::all(&state) {
            let broken = ApiServiceAvailability::from_service(&state, &api.service);
            let interval = if api.is_available && broken.is_none() { PROBE_INTERVAL } else { RETRY_INTERVAL };
            let is_due = match latest.get(&api.key()) {
                Some(AvailabilityCheck::InProgress) => false,
                Some(AvailabilityCheck::Finished(revision, at)) => {
                    *revision != api.revision || at.elapsed() >= interval
                }
                None => true,
            };
            if is_due && checks.len() < MAX_CONCURRENT_CHECKS {
                latest.insert(api.key(), AvailabilityCheck::InProgress);
                checks.push(check(&leader, term, api, broken));
            }
        }
    }
}

/// Probes a server unless its Service is `broken`, and stores the result. Returns the key and the checked revision.
async fn check(
    leader: &LeaderContext,
    term: Term,
    api: RemoteApiService,
    broken: Option<ApiServiceAvailability>,
) -> (Key, u64) {
    let availability = match broken {
        Some(broken) => broken,
        None => probe(leader, &api).await,
    };
    let key = api.key();
    let current = leader.replica.local_state().get(&key).filter(|current| current.revision == api.revision).cloned();
    let intent = current.and_then(|current| availability.write(&key, &current, &leader.context()));
    if let Some(intent) = intent {
        let available = availability.is_available;
        let reason = &availability.message;
        tracing::info!(apiservice = key.name, available, reason, "the availability of an APIService changed");
        if api.is_available && !available {
            let labels = [("name", key.name.to_string()), ("reason", availability.reason.to_owned())];
            let register = || metrics::counter!("aggregator_unavailable_apiservice_total", &labels);
            apiserver::OBJECT_METRICS.with_owner(&key, &key.name, register).increment(1);
        }
        // A write that fails is repeated by the next check.
        leader.write_all(term, "apiservice-availability", vec![intent]).await;
    }
    (key, api.revision)
}

async fn probe(leader: &LeaderContext, api: &RemoteApiService) -> ApiServiceAvailability {
    let path = api.path();
    let mut result = Ok(());
    for _ in 0..PROBE_ATTEMPTS {
        result = apiserver::get_aggregated(&*leader.aggregation, api, &path, PROBE_TIMEOUT).await.map(drop);
        if result.is_ok() {
            break;
        }
    }
    ApiServiceAvailability::from_probe(api, result)
}
