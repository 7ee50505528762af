//! The interface through which a master limits and observes the calls of admission webhooks. It needs a clock, which
//! this crate does not have.

use std::fmt;

use super::{AdmissionWebhookPhase, WebhookCallError};
use crate::admission::AdmissionOperation;
use crate::backend::Flow;

/// Identifies one webhook of a MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AdmissionWebhookId {
    /// The phase of the webhook, which is also the kind of its configuration.
    pub phase: AdmissionWebhookPhase,
    /// The name of the configuration.
    pub configuration: String,
    /// The name of the webhook within its configuration.
    pub name: String,
}

/// A call of an admission webhook that is about to start.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionWebhookCall<'a> {
    /// The webhook to call.
    pub webhook: &'a AdmissionWebhookId,
    /// The revision at which the webhook's configuration was last changed.
    pub revision: u64,
    /// The flow of the request that is admitted.
    pub flow: &'a Flow,
    /// Whether a failed call admits the request (`failurePolicy: Ignore`).
    pub fails_open: bool,
    /// The operation of the request that is admitted.
    pub operation: AdmissionOperation,
    /// Whether an API request waits for the call, and meanwhile counts towards the limit on concurrent requests.
    pub is_api_request: bool,
}

/// The result of a call of an admission webhook.
#[derive(Clone, Copy, Debug)]
pub enum WebhookCallOutcome<'a> {
    /// The webhook allowed the request.
    Allowed,
    /// The webhook denied the request with this HTTP status code.
    Denied(u16),
    /// The webhook gave no valid response.
    Failed(&'a WebhookCallError),
}

/// The permission to make one call of a webhook. It is dropped if the call is cancelled.
pub trait WebhookCallPermit: Send {
    /// Records the result of the call and releases the permit.
    fn finish(self: Box<Self>, outcome: WebhookCallOutcome<'_>);
}

/// Limits the API requests that wait for each admission webhook, and records the results of its calls for metrics and
/// the cluster status.
pub trait AdmissionWebhookMonitor: fmt::Debug + Send + Sync {
    /// Returns the permit for a call, or `None` if too many API requests of its flow wait for the webhook.
    fn try_acquire(&self, call: AdmissionWebhookCall<'_>) -> Option<Box<dyn WebhookCallPermit>>;
}
