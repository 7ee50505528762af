//! Limits the API requests that wait for each admission webhook, and records the results of its calls for metrics and
//! `cluster status`.
//!
//! A request that waits for a webhook holds a permit for concurrent requests, and a webhook that hangs must not use
//! those up. The calls themselves are limited in `aggregation::client`.
//!
//! **Invariant:** the result of one call never decides another. There is no circuit breaker, because whoever can make a
//! webhook time out on one object could then bypass it or close it for all objects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::limit::{Limiter, Permit};
use control::admission::dynamic::{
    AdmissionWebhookCall, AdmissionWebhookId, AdmissionWebhookMonitor, AdmissionWebhookPhase, WebhookCallError,
    WebhookCallOutcome, WebhookCallPermit,
};
use parking_lot::{Mutex, MutexGuard};
use problem::{Code, Problem, Severity, Subject};
use state::State;
use tokio::time::Instant;

/// Number of API requests of each flow that may wait for one webhook, whatever other flows do.
const REQUESTS_PER_FLOW: usize = 16;
/// Maximum number of further API requests that wait for one webhook, of all flows. More get 429.
const MAX_SHARED_REQUESTS: usize = 112;
/// A call that its caller cancels after this time is reported as a failure.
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
    api_requests: Limiter,
    shared_api_requests: Limiter,
    health: Mutex<WebhookHealth>,
}

/// The results of the latest calls of one revision of a webhook's configuration.
#[derive(Debug)]
struct WebhookHealth {
    revision: u64,
    fails_open: bool,
    last_used: Instant,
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
    _permit: Option<Permit>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every value behind these locks is valid after each single assignment.
    mutex.lock()
}

impl WebhookHealth {
    fn new(call: &AdmissionWebhookCall<'_>) -> Self {
        Self {
            revision: call.revision,
            fails_open: call.fails_open,
            last_used: Instant::now(),
            consecutive_failures: 0,
            last_error: String::new(),
        }
    }

    /// Describes the failing calls. The message follows the master's name.
    fn problem(&self, id: &AdmissionWebhookId) -> Problem {
        let configuration = format!("{}/{}", id.phase.resource().name, id.configuration);
        let effect = if self.fails_open { "are admitted without it" } else { "are rejected" };
        let message = format!(
            "cannot call the admission webhook {} of {configuration}, so the writes that it matches {effect} (failed \
             calls in a row: {}): {}",
            id.name, self.consecutive_failures, self.last_error
        );
        let remedy = format!("Repair the webhook's server, or correct its entry with `kubectl edit {configuration}`");
        let kind = match id.phase {
            AdmissionWebhookPhase::Mutating => "MutatingWebhookConfiguration",
            AdmissionWebhookPhase::Validating => "ValidatingWebhookConfiguration",
        };
        let subject = Subject::object(kind, "", &id.configuration);
        let problem = Problem::new(Code::WebhookFailing, message, remedy).about(subject);
        if self.fails_open { problem.with_severity(Severity::Warning) } else { problem }
    }
}

impl AdmissionWebhookTracker {
    /// Describes each webhook whose last call from this master failed, unless its configuration has changed since.
    pub fn problems(&self, state: &State) -> Vec<Problem> {
        let describe = |webhook: &Arc<TrackedWebhook>| {
            let health = lock(&webhook.health);
            let id = &webhook.id;
            let is_current = state.get(&id.configuration_key()).is_some_and(|one| one.revision == health.revision);
            let is_failing = health.consecutive_failures > 0 && health.last_used.elapsed() < RETENTION;
            (is_current && is_failing).then(|| health.problem(id))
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
        let webhook = Arc::new(TrackedWebhook {
            id: call.webhook.clone(),
            api_requests: Limiter::per_key(REQUESTS_PER_FLOW),
            shared_api_requests: Limiter::per_key(MAX_SHARED_REQUESTS),
            health: Mutex::new(WebhookHealth::new(call)),
        });
        webhooks.insert(call.webhook.clone(), webhook.clone());
        webhook
    }
}

impl TrackedWebhook {
    fn labels(&self) -> Vec<metrics::Label> {
        let phase = if self.id.phase == AdmissionWebhookPhase::Mutating { "admit" } else { "validating" };
        vec![metrics::Label::new("name", self.id.name.clone()), metrics::Label::new("type", phase)]
    }

    /// Calls `create`, which registers a series that ends with the webhook's configuration.
    fn register<T>(&self, create: impl FnOnce() -> T) -> T {
        apiserver::OBJECT_METRICS.with_owner(&self.id.configuration_key(), &self.id.name, create)
    }

    fn count_fail_open(&self) {
        self.register(|| metrics::counter!("apiserver_admission_webhook_fail_open_count", self.labels())).increment(1);
    }

    fn count_overload(&self, operation: &'static str) {
        self.register(|| metrics::counter!("hactl_admission_webhook_skipped_calls_total", self.labels())).increment(1);
        self.count_rejection(operation, "calling_webhook_error", 429);
    }

    fn count_rejection(&self, operation: &'static str, error_type: &'static str, code: u16) {
        let mut labels = self.labels();
        labels.push(metrics::Label::new("operation", operation));
        labels.push(metrics::Label::new("error_type", error_type));
        // As in Kubernetes, larger codes are truncated to bound the number of series.
        labels.push(metrics::Label::new("rejection_code", code.min(600).to_string()));
        self.register(|| metrics::counter!("apiserver_admission_webhook_rejection_count", labels)).increment(1);
    }
}

impl AdmissionWebhookMonitor for AdmissionWebhookTracker {
    fn try_acquire(&self, call: AdmissionWebhookCall<'_>) -> Option<Box<dyn WebhookCallPermit>> {
        let webhook = self.track(&call);
        let operation = call.operation.as_str();

        let mut permit = None;
        if call.is_api_request {
            let own = webhook.api_requests.try_acquire(call.flow.as_str());
            let Ok(acquired) = own.or_else(|_| webhook.shared_api_requests.try_acquire("")) else {
                webhook.count_overload(operation);
                return None;
            };
            permit = Some(acquired);
        }

        Some(Box::new(TrackedWebhookCall {
            webhook,
            revision: call.revision,
            operation,
            fails_open: call.fails_open,
            started: Some(Instant::now()),
            _permit: permit,
        }))
    }
}

impl TrackedWebhookCall {
    /// Updates the webhook's health with a success or an error.
    fn record_health(&self, failure: Option<String>) {
        let mut health = lock(&self.webhook.health);
        let name = &self.webhook.id.name;
        if health.revision != self.revision {
            return;
        }
        let Some(error) = failure else {
            if std::mem::take(&mut health.consecutive_failures) > 0 {
                tracing::info!(webhook = name, "the admission webhook responds again");
            }
            return;
        };
        let error = problem::truncate(error, MAX_ERROR_BYTES);
        if health.consecutive_failures == 0 {
            tracing::warn!(webhook = name, error, fails_open = self.fails_open, "failed calling an admission webhook");
        }
        health.consecutive_failures += 1;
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
            WebhookCallOutcome::Failed(WebhookCallError::Overloaded) => {
                return self.webhook.count_overload(self.operation);
            }
            WebhookCallOutcome::Failed(error) => {
                (500, !(self.fails_open && error.is_ignorable()), Some(describe_failure(error)))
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
        self.webhook
            .register(|| metrics::histogram!("apiserver_admission_webhook_admission_duration_seconds", labels.clone()))
            .record(elapsed.as_secs_f64());
        labels.push(metrics::Label::new("code", code.to_string()));
        self.webhook.register(|| metrics::counter!("apiserver_admission_webhook_request_total", labels)).increment(1);
    }
}

impl Drop for TrackedWebhookCall {
    fn drop(&mut self) {
        if self.started.is_some_and(|started| started.elapsed() >= ABANDONED_CALL_DURATION) {
            self.record_health(Some("it did not respond before the request was cancelled".to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use control::admission::AdmissionOperation;
    use control::auth::authorizer::UserIdentity;
    use control::backend::{BackendError, Flow};

    use super::*;
    use crate::test_webhooks;

    fn call<'a>(webhook: &'a AdmissionWebhookId, revision: u64, flow: &'a Flow) -> AdmissionWebhookCall<'a> {
        let operation = AdmissionOperation::Create;
        AdmissionWebhookCall { webhook, revision, flow, fails_open: true, operation, is_api_request: true }
    }

    fn flow(user: &str, namespace: &str) -> Flow {
        Flow::of_user(&UserIdentity::authenticated(user, Vec::new()), namespace)
    }

    fn id(name: &str) -> AdmissionWebhookId {
        AdmissionWebhookId { phase: AdmissionWebhookPhase::Mutating, configuration: "pods".into(), name: name.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_webhook_that_times_out_is_still_called_and_is_reported_until_it_responds() {
        let tracker = AdmissionWebhookTracker::default();
        let webhook = id("a.b.c");
        let mut state = State::default();
        state.apply(state::RaftEntryId { term: 1, index: 1 }, &test_webhooks::configurations());
        let flow = flow("jane", "a");
        let call = call(&webhook, state.get(&webhook.configuration_key()).expect("stored").revision, &flow);
        let timeout = WebhookCallError::Request { url: "https://a".into(), error: BackendError::Timeout };
        for _ in 0..100 {
            tracker.try_acquire(call).expect("a permit").finish(WebhookCallOutcome::Failed(&timeout));
        }
        let problems = tracker.problems(&state);
        assert_eq!(problems[0].code, Code::WebhookFailing);
        assert!(problems[0].message.contains("a.b.c of mutatingwebhookconfigurations/pods"), "{problems:?}");
        assert!(tracker.problems(&State::default()).is_empty(), "a deleted webhook is no problem");

        let mut permits = Vec::from_iter((0..100).map(|_| tracker.try_acquire(call).expect("a permit")));
        permits.pop().expect("a permit").finish(WebhookCallOutcome::Denied(403));
        permits.pop().expect("a permit").finish(WebhookCallOutcome::Failed(&WebhookCallError::Overloaded));
        assert!(tracker.problems(&state).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_bounded_number_of_requests_wait_for_one_webhook_and_other_flows_keep_their_share() {
        let tracker = AdmissionWebhookTracker::default();
        let acquire = |webhook: &str, flow: Flow| tracker.try_acquire(call(&id(webhook), 1, &flow));
        let account = |number: usize| format!("system:serviceaccount:a:{number}");

        let mut permits = Vec::from_iter((0..1000).filter_map(|number| acquire("slow", flow(&account(number), "a"))));
        assert_eq!(permits.len(), 128);
        assert!(acquire("other", flow(&account(0), "a")).is_some());
        for other in [flow("jane", "a"), flow("jane", ""), flow(&account(0), "b")] {
            assert!(acquire("slow", other).is_some());
        }

        permits.pop().expect("a permit").finish(WebhookCallOutcome::Allowed);
        assert!(acquire("slow", flow(&account(0), "a")).is_some());
    }
}
