//! Fetches a pod's ServiceAccount tokens before its volumes are created, and renews them in the background.
//!
//! **Invariant:** a pod that has its tokens never waits for a master. An expired token stays in place until a new one
//! arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use base::backoff::Backoff;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::error::ActionError;
use super::{DesiredState, PodWorker};
use crate::client::tokens::{self, CachedToken};
use crate::plan::PodGoal;
use crate::spec::podspec;

/// Time for which a pod's first token request is retried while the masters elect a leader or catch up. The pod waits
/// meanwhile.
const INITIAL_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval after a successful renewal, and the initial limit of the back-off after a failed one.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

type TokenRenewalResult = Result<BTreeMap<String, CachedToken>, ActionError>;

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
}

fn until(at: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO)
}

impl PodWorker {
    /// Fetches the pod's tokens that have never been issued.
    pub(super) async fn fetch_tokens(&mut self, pod: &core::Pod) -> Result<(), ActionError> {
        let (mut missing, _) = tokens::due(pod, &self.checkpoint.tokens, self.epoch(), Timestamp::now(), None);
        missing.retain(|desired| !self.checkpoint.tokens.contains_key(&desired.key()));
        if !missing.is_empty() {
            let fresh = self.context.tokens.fetch(pod, &missing, INITIAL_FETCH_TIMEOUT).await?;
            self.store_tokens(fresh);
        }
        Ok(())
    }

    /// Starts renewing the tokens that are due. Returns the delay until the next renewal.
    pub(super) fn renew_tokens(&mut self, desired: &DesiredState) -> Option<Duration> {
        let pod = desired.pod.as_ref().filter(|_| desired.desired_state == PodGoal::Run && !self.state.finished)?;
        if self.renewal.request.is_some() {
            return None;
        }
        let now = Timestamp::now();
        let master_now = self.context.store.master_clock.now();
        let (mut due, next) = tokens::due(pod, &self.checkpoint.tokens, self.epoch(), now, master_now);
        if self.checkpoint.address.is_none() {
            // The sandbox has not been created yet. Its creation fetches the missing tokens.
            due.retain(|desired| self.checkpoint.tokens.contains_key(&desired.key()));
        }
        if due.is_empty() {
            return next.map(|at| until(at, now));
        }
        if let Some(retry_at) = self.renewal.not_before.filter(|retry_at| *retry_at > Instant::now()) {
            return Some(retry_at.saturating_duration_since(Instant::now()));
        }
        let context = self.context.clone();
        let pod = pod.clone();
        self.renewal.request = Some(AbortOnDropHandle::new(base::task::spawn("token-renewal", async move {
            Ok(context.tokens.fetch(&pod, &due, Duration::ZERO).await?)
        })));
        None
    }

    pub(super) async fn handle_renewal_result(&mut self, response: TokenRenewalResult) {
        let pod = self.desired.borrow().pod.clone();
        let Some(pod) = pod.filter(|_| !self.state.finished) else { return };
        let done = match response {
            Ok(fresh) => {
                self.store_tokens(fresh);
                self.refresh_volumes(&pod).await.map_err(ActionError::from)
            }
            Err(reason) => Err(reason),
        };

        let delay = match done {
            // Also delay after a success, so that a wrong clock cannot cause a busy loop.
            Ok(()) => {
                self.renewal.backoff = None;
                MIN_RENEWAL_INTERVAL
            }
            Err(reason) => {
                tracing::warn!(pod = podspec::name(&pod), %reason, "failed to renew the pod's ServiceAccount tokens");
                let initial = || Backoff::new(MIN_RENEWAL_INTERVAL, MAX_RETRY_DELAY).with_seed(rand::random());
                self.renewal.backoff.get_or_insert_with(initial).next_delay()
            }
        };
        self.renewal.not_before = Some(Instant::now() + delay);
    }

    fn epoch(&self) -> u64 {
        self.context.store.position().0
    }

    fn store_tokens(&mut self, mut fresh: BTreeMap<String, CachedToken>) {
        let epoch = self.epoch();
        fresh.values_mut().for_each(|token| token.epoch = epoch);
        self.checkpoint.tokens.extend(fresh);
        self.context.store.set_pod_checkpoint(&self.uid, self.checkpoint.clone());
    }
}
