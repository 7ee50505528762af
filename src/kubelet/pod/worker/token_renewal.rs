//! Fetches a pod's ServiceAccount tokens before its volumes are created, and renews them in the background.
//!
//! **Invariant:** a pod that has its tokens never waits for a master. An expired token stays in place until a new one
//! arrives.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::PodWorkerContext;
use super::error::ActionError;
use super::facts::PodFacts;
use crate::client::tokens::{self, CachedToken};
use crate::store::Store;
use crate::store::checkpoint::PodCheckpoint;

/// Time for which a pod's first token request is retried while the masters elect a leader or catch up. The pod waits
/// meanwhile.
const INITIAL_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval after a successful renewal, and the initial limit of the back-off after a failed one.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The renewed tokens, by expiration and audience.
pub type TokenRenewalResult = Result<BTreeMap<String, CachedToken>, ActionError>;

/// The in-flight renewal of a pod's ServiceAccount tokens, and the back-off before the next one.
#[derive(Default)]
pub struct TokenRenewal {
    request: Option<AbortOnDropHandle<TokenRenewalResult>>,
    not_before: Option<Instant>,
    /// Present while renewals fail.
    backoff: Option<Backoff>,
}

impl TokenRenewal {
    /// Waits for the result of the in-flight renewal. Never completes if there is none.
    pub async fn result(&mut self) -> TokenRenewalResult {
        let Some(request) = &mut self.request else { return std::future::pending().await };
        let response = request.await.unwrap_or_else(|error| Err(error.into()));
        self.request = None;
        response
    }

    /// Starts renewing the tokens that are due. Returns the delay until the next renewal.
    pub fn start_due(
        &mut self,
        context: &Arc<PodWorkerContext>,
        checkpoint: &PodCheckpoint,
        pod: &Arc<core::Pod>,
    ) -> Option<Duration> {
        if self.request.is_some() {
            return None;
        }
        let now = Timestamp::now();
        let master_now = context.store.master_clock.now();
        let key_id = context.store.token_key_id.borrow().clone();
        let (mut due, next) = tokens::due(pod, &checkpoint.tokens, epoch(&context.store), &key_id, now, master_now);
        if checkpoint.address.is_none() {
            // The sandbox has not been created yet. Its creation fetches the missing tokens.
            due.retain(|desired| checkpoint.tokens.contains_key(&desired.key()));
        }
        if due.is_empty() {
            return next.map(|at| until(at, now));
        }
        if let Some(retry_at) = self.not_before.filter(|retry_at| *retry_at > Instant::now()) {
            return Some(retry_at.saturating_duration_since(Instant::now()));
        }
        let context = context.clone();
        let pod = pod.clone();
        self.request = Some(AbortOnDropHandle::new(base::task::spawn("token-renewal", async move {
            Ok(context.tokens.fetch(&pod, &due, Duration::ZERO).await?)
        })));
        None
    }

    /// Delays the next renewal even after a success, so that a wrong clock cannot cause a busy loop.
    pub fn record_success(&mut self) {
        self.backoff = None;
        self.not_before = Some(Instant::now() + MIN_RENEWAL_INTERVAL);
    }

    /// Delays the next renewal by the back-off.
    pub fn record_failure(&mut self) {
        let initial = || Backoff::new(MIN_RENEWAL_INTERVAL, MAX_RETRY_DELAY).with_seed(rand::random());
        let delay = self.backoff.get_or_insert_with(initial).next_delay();
        self.not_before = Some(Instant::now() + delay);
    }
}

/// Fetches the pod's tokens that have never been issued.
pub async fn fetch_missing(
    context: &PodWorkerContext,
    facts: &mut PodFacts,
    pod: &core::Pod,
) -> Result<(), ActionError> {
    let held = &facts.checkpoint.tokens;
    let (mut missing, _) = tokens::due(pod, held, epoch(&context.store), "", Timestamp::now(), None);
    missing.retain(|desired| !held.contains_key(&desired.key()));
    if !missing.is_empty() {
        let fresh = context.tokens.fetch(pod, &missing, INITIAL_FETCH_TIMEOUT).await?;
        save(&context.store, facts, fresh);
    }
    Ok(())
}

/// Saves tokens that were just issued in the checkpoint, from which the pod's volumes read them.
pub fn save(store: &Store, facts: &mut PodFacts, mut fresh: BTreeMap<String, CachedToken>) {
    let epoch = epoch(store);
    fresh.values_mut().for_each(|token| token.epoch = epoch);
    facts.checkpoint.tokens.extend(fresh);
    facts.save(store);
}

fn epoch(store: &Store) -> u64 {
    store.position().0
}

fn until(at: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO)
}
