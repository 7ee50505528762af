//! Limits the concurrent calls of each admission webhook, and records their results for metrics and `cluster status`.
//!
//! A request that waits for a webhook holds a permit for concurrent requests, or a place in a controller's queue. Two
//! rules keep a webhook that hangs from using them up. Only a bounded number of API requests wait for one webhook.
//! After several timeouts in a row, only a few calls at a time still reach the webhook, and the others fail at once.
//!
//! **Invariant:** a call is skipped under `failurePolicy: Ignore` only while the webhook's last calls have timed out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use control::admission::dynamic::{
    AdmissionWebhookCall, AdmissionWebhookId, AdmissionWebhookMonitor, AdmissionWebhookPhase, WebhookCallError,
    WebhookCallOutcome, WebhookCallPermit, WebhookPermitError,
};
use control::backend::BackendError;
use state::State;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Maximum number of concurrent calls of one webhook. Further calls wait in the order of their arrival.
const MAX_CONCURRENT_CALLS: usize = 64;
/// Maximum number of API requests that call one webhook or wait to call it. Further requests get 429.
const MAX_API_REQUESTS: usize = 128;
/// Number of timeouts in a row after which a webhook counts as unresponsive.
const UNRESPONSIVE_TIMEOUTS: u32 = 3;
/// Maximum number of concurrent calls of an unresponsive webhook.
const MAX_PROBE_CALLS: usize = 4;
/// A call that its caller cancels after this time counts as a timeout.
const ABANDONED_CALL_DURATION: Duration = Duration::from_secs(10);
/// Time for which a failure is reported, and an unused webhook remembered, after its last call.
const RETENTION: Duration = Duration::from_secs(600);
/// Length at which the error in a reported problem is truncated, in bytes.
const MAX_ERROR_BYTES: usize = 512;

/// The call limits and the health of the admission webhooks that this master has called.
#[derive(Debug, Default)]
pub struct AdmissionWebhookTracker(Mutex<BTreeMap<AdmissionWebhookId, Arc<TrackedWebhook>>>);

#[derive(Debug)]
struct TrackedWebhook {
    id: AdmissionWebhookId,
    calls: Arc<Semaphore>,
    api_requests: Arc<Semaphore>,
    probes: Arc<Semaphore>,
    health: Mutex<WebhookHealth>,
}

/// The results of the latest calls of one revision of a webhook's configuration.
#[derive(Debug)]
struct WebhookHealth {
    revision: u64,
    fails_open: bool,
    last_used: Instant,
    consecutive_timeouts: u32,
    consecutive_failures: u64,
    last_error: String,
}

/// One call in progress.
struct TrackedWebhookCall {
    webhook: Arc<TrackedWebhook>,
    revision: u64,
    operation: &'static str,
    fails_open: bool,
    /// The start of the call, or `None` once its result is recorded.
    started: Option<Instant>,
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every value behind these locks is valid after each single assignment.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl WebhookHealth {
    fn new(call: &AdmissionWebhookCall<'_>) -> Self {
        Self {
            revision: call.revision,
            fails_open: call.fails_open,
            last_used: Instant::now(),
            consecutive_timeouts: 0,
            consecutive_failures: 0,
            last_error: String::new(),
        }
    }
}

impl AdmissionWebhookTracker {
    /// Describes each webhook whose last call from this master failed, unless its configuration has changed since.
    pub fn problems(&self, state: &State) -> Vec<String> {
        let describe = |webhook: &Arc<TrackedWebhook>| {
            let (health, id) = (lock(&webhook.health), &webhook.id);
            let is_current = state.get(&id.configuration_key()).is_some_and(|one| one.revision == health.revision);
            let effect = if health.fails_open { "are admitted without it" } else { "are rejected" };
            (is_current && health.consecutive_failures > 0 && health.last_used.elapsed() < RETENTION).then(|| {
                format!(
                    "cannot call the admission webhook {} of {}/{}, so the writes that it matches {effect} (failed \
                     calls in a row: {}): {}",
                    id.name,
                    id.phase.resource(),
                    id.configuration,
                    health.consecutive_failures,
                    health.last_error
                )
            })
        };
        lock(&self.0).values().filter_map(describe).collect()
    }

    fn track(&self, call: &AdmissionWebhookCall<'_>) -> Arc<TrackedWebhook> {
        let mut webhooks = lock(&self.0);
        if let Some(webhook) = webhooks.get(call.webhook) {
            let mut health = lock(&webhook.health);
            if call.revision > health.revision {
                *health = WebhookHealth::new(call);
            }
            health.last_used = Instant::now();
            return webhook.clone();
        }
        webhooks.retain(|_, webhook| lock(&webhook.health).last_used.elapsed() < RETENTION);
        let [calls, api_requests, probes] =
            [MAX_CONCURRENT_CALLS, MAX_API_REQUESTS, MAX_PROBE_CALLS].map(|permits| Arc::new(Semaphore::new(permits)));
        let health = Mutex::new(WebhookHealth::new(call));
        let webhook = Arc::new(TrackedWebhook { id: call.webhook.clone(), calls, api_requests, probes, health });
        webhooks.insert(call.webhook.clone(), webhook.clone());
        webhook
    }
}

impl TrackedWebhook {
    fn is_unresponsive(&self) -> bool {
        lock(&self.health).consecutive_timeouts >= UNRESPONSIVE_TIMEOUTS
    }

    /// Returns the permits that a call holds until it ends.
    async fn permits(
        &self,
        call: &AdmissionWebhookCall<'_>,
    ) -> Result<[Option<OwnedSemaphorePermit>; 2], WebhookPermitError> {
        if !self.is_unresponsive() {
            let request = call.is_api_request.then(|| self.api_requests.clone().try_acquire_owned()).transpose();
            let request = request.map_err(|_| WebhookPermitError::Overloaded)?;
            let permit = tokio::time::timeout(call.timeout, self.calls.clone().acquire_owned()).await;
            // The calls that this one has waited for may have timed out.
            if !self.is_unresponsive() {
                let permit = permit.ok().and_then(Result::ok).ok_or(WebhookPermitError::Overloaded)?;
                return Ok([request, Some(permit)]);
            }
        }
        let probe = self.probes.clone().try_acquire_owned().map_err(|_| WebhookPermitError::Unresponsive)?;
        Ok([Some(probe), None])
    }

    fn labels(&self) -> Vec<metrics::Label> {
        let phase = if self.id.phase == AdmissionWebhookPhase::Mutating { "admit" } else { "validating" };
        vec![metrics::Label::new("name", self.id.name.clone()), metrics::Label::new("type", phase)]
    }

    fn count_fail_open(&self) {
        metrics::counter!("apiserver_admission_webhook_fail_open_count", self.labels()).increment(1);
    }

    fn count_rejection(&self, operation: &'static str, error_type: &'static str, code: u16) {
        let mut labels = self.labels();
        labels.push(metrics::Label::new("operation", operation));
        labels.push(metrics::Label::new("error_type", error_type));
        // As in Kubernetes, larger codes are truncated to bound the number of series.
        labels.push(metrics::Label::new("rejection_code", code.min(600).to_string()));
        metrics::counter!("apiserver_admission_webhook_rejection_count", labels).increment(1);
    }
}

#[async_trait::async_trait]
impl AdmissionWebhookMonitor for AdmissionWebhookTracker {
    async fn acquire(&self, call: AdmissionWebhookCall<'_>) -> Result<Box<dyn WebhookCallPermit>, WebhookPermitError> {
        let (webhook, operation) = (self.track(&call), call.operation.as_str());
        let permits = webhook.permits(&call).await.inspect_err(|error| {
            metrics::counter!("hactl_admission_webhook_skipped_calls_total", webhook.labels()).increment(1);
            match error {
                WebhookPermitError::Unresponsive if call.fails_open => webhook.count_fail_open(),
                WebhookPermitError::Unresponsive => webhook.count_rejection(operation, "calling_webhook_error", 500),
                WebhookPermitError::Overloaded => webhook.count_rejection(operation, "calling_webhook_error", 429),
            }
        })?;
        let (revision, fails_open, started) = (call.revision, call.fails_open, Some(Instant::now()));
        Ok(Box::new(TrackedWebhookCall { webhook, revision, operation, fails_open, started, _permits: permits }))
    }
}

impl TrackedWebhookCall {
    /// Updates the webhook's health with a success, or with an error and whether it is a timeout.
    fn record_health(&self, failure: Option<(String, bool)>) {
        let (mut health, name) = (lock(&self.webhook.health), &self.webhook.id.name);
        if health.revision != self.revision {
            return;
        }
        let Some((mut error, is_timeout)) = failure else {
            if std::mem::take(&mut health.consecutive_failures) > 0 {
                tracing::info!(webhook = name, "the admission webhook responds again");
            }
            health.consecutive_timeouts = 0;
            return;
        };
        error.truncate(error.floor_char_boundary(MAX_ERROR_BYTES));
        if health.consecutive_failures == 0 {
            tracing::warn!(webhook = name, error, fails_open = self.fails_open, "failed calling an admission webhook");
        }
        health.consecutive_failures += 1;
        health.consecutive_timeouts = if is_timeout { health.consecutive_timeouts.saturating_add(1) } else { 0 };
        health.last_error = error;
    }
}

/// Describes a failure without the text of the response, which can repeat the admitted object and thus a Secret.
fn describe_failure(error: &WebhookCallError) -> String {
    match error {
        WebhookCallError::Status(code) => format!("it responded with the status code {code}"),
        WebhookCallError::Undecodable(_) | WebhookCallError::UndecodablePatch(_) => {
            "its response cannot be decoded".to_owned()
        }
        other => other.to_string(),
    }
}

impl WebhookCallPermit for TrackedWebhookCall {
    fn finish(mut self: Box<Self>, outcome: WebhookCallOutcome<'_>) {
        let elapsed = self.started.take().map(|started| started.elapsed()).unwrap_or_default();
        let (code, is_rejected, failure) = match outcome {
            WebhookCallOutcome::Allowed => (200, false, None),
            WebhookCallOutcome::Denied(code) => (code.min(600), true, None),
            WebhookCallOutcome::Failed(error) => {
                let is_timeout = matches!(error, WebhookCallError::Request { error: BackendError::Timeout, .. });
                (500, !self.fails_open, Some((describe_failure(error), is_timeout)))
            }
        };
        match (&failure, is_rejected) {
            (None, false) => {}
            (None, true) => self.webhook.count_rejection(self.operation, "no_error", code),
            (Some(_), true) => self.webhook.count_rejection(self.operation, "calling_webhook_error", code),
            (Some(_), false) => self.webhook.count_fail_open(),
        }
        self.record_health(failure);
        let mut labels = self.webhook.labels();
        labels.push(metrics::Label::new("operation", self.operation));
        labels.push(metrics::Label::new("rejected", is_rejected.to_string()));
        metrics::histogram!("apiserver_admission_webhook_admission_duration_seconds", labels.clone())
            .record(elapsed.as_secs_f64());
        labels.push(metrics::Label::new("code", code.to_string()));
        metrics::counter!("apiserver_admission_webhook_request_total", labels).increment(1);
    }
}

impl Drop for TrackedWebhookCall {
    fn drop(&mut self) {
        if self.started.is_some_and(|started| started.elapsed() >= ABANDONED_CALL_DURATION) {
            self.record_health(Some(("it did not respond before the request was cancelled".to_owned(), true)));
        }
    }
}

#[cfg(test)]
mod tests {
    use control::admission::AdmissionOperation;
    use futures::FutureExt as _;

    use super::*;
    use crate::test_webhooks;

    fn call(webhook: &AdmissionWebhookId, revision: u64) -> AdmissionWebhookCall<'_> {
        let (timeout, operation) = (Duration::from_secs(10), AdmissionOperation::Create);
        AdmissionWebhookCall { webhook, revision, timeout, fails_open: true, operation, is_api_request: true }
    }

    fn id(name: &str) -> AdmissionWebhookId {
        AdmissionWebhookId { phase: AdmissionWebhookPhase::Mutating, configuration: "pods".into(), name: name.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_webhook_that_times_out_is_only_probed_and_is_reported_until_it_responds() {
        let (tracker, webhook, mut state) = (AdmissionWebhookTracker::default(), id("a.b.c"), State::default());
        state.apply(state::RaftEntryId { term: 1, index: 1 }, &test_webhooks::configurations());
        let call = call(&webhook, state.get(&webhook.configuration_key()).expect("stored").revision);
        let timeout = WebhookCallError::Request { url: "https://a".into(), error: BackendError::Timeout };
        for _ in 0..UNRESPONSIVE_TIMEOUTS {
            tracker.acquire(call).await.expect("a permit").finish(WebhookCallOutcome::Failed(&timeout));
        }
        let problems = tracker.problems(&state);
        assert!(problems[0].contains("a.b.c of mutatingwebhookconfigurations/pods"), "{problems:?}");
        assert!(tracker.problems(&State::default()).is_empty(), "a deleted webhook is no problem");

        let mut probes = Vec::new();
        for _ in 0..MAX_PROBE_CALLS {
            probes.push(tracker.acquire(call).await.expect("a probe"));
        }
        assert_eq!(tracker.acquire(call).await.err(), Some(WebhookPermitError::Unresponsive));
        probes.pop().expect("a probe").finish(WebhookCallOutcome::Denied(403));
        assert!(tracker.problems(&state).is_empty());
        for _ in 0..MAX_CONCURRENT_CALLS {
            probes.push(tracker.acquire(call).await.expect("a permit"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_bounded_number_of_requests_wait_for_one_webhook() {
        let (tracker, slow, other) = (AdmissionWebhookTracker::default(), id("slow.b.c"), id("other.b.c"));
        let (mut permits, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..MAX_API_REQUESTS {
            let mut acquiring = tokio::task::unconstrained(tracker.acquire(call(&slow, 1))).boxed();
            match (&mut acquiring).now_or_never() {
                Some(permit) => permits.push(permit.expect("a permit")),
                None => waiting.push(acquiring),
            }
        }
        assert_eq!(permits.len(), MAX_CONCURRENT_CALLS);
        assert_eq!(tracker.acquire(call(&slow, 1)).await.err(), Some(WebhookPermitError::Overloaded));
        assert!(tracker.acquire(call(&other, 1)).await.is_ok());
        permits.pop().expect("a permit").finish(WebhookCallOutcome::Allowed);
        assert!(waiting.remove(0).await.is_ok());
    }
}
