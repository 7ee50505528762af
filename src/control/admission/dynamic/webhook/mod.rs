//! Calls the admission webhooks of the stored MutatingWebhookConfigurations and ValidatingWebhookConfigurations.
//!
//! Mutating webhooks are called one after another, in the order of their configurations' names. Validating webhooks are
//! called concurrently, and the first rejection in that order is returned. Only webhooks without side effects on a dry
//! run can be configured, so a dry run calls them all.
//!
//! **Invariant:** `failurePolicy: Ignore` skips a webhook only if this request's own call has failed. A limit that
//! Kubernetes does not have rejects the request, because a client can reach such a limit on purpose.

mod monitor;
mod review;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use objects::typed::{items, text};
use objects::{meta, names, patch};
use problem::truncate;
use serde_json::{Value, json};
use state::resource::{MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS};
use state::{Key, Resource, State};

use super::config::{self, Webhook};
use super::{
    AdmissionMatcher, AdmissionTarget, CompiledObjectCache, DynamicAdmissionRequest, GROUP, GroupVersion,
    MatchConditions, VersionedAdmissionAttributes,
};
use crate::admission::{AdmissionError, AdmissionOutput, AdmissionStatus};
use crate::backend::{BackendError, WebhookClientConfig, WebhookRequest};
pub use monitor::{
    AdmissionWebhookCall, AdmissionWebhookId, AdmissionWebhookMonitor, WebhookCallOutcome, WebhookCallPermit,
};
pub use review::AdmissionResponseError;
use review::{AdmissionResponse, AdmissionReviewVersion};

/// Maximum size of a webhook's response, in bytes. It has room for a base64 patch that replaces the largest object.
const MAX_RESPONSE_BYTES: usize = 3 << 20;
/// Maximum number of warnings, and of audit annotations, that are taken from one response.
const MAX_DIAGNOSTICS_PER_RESPONSE: usize = 64;
/// Length at which a warning, an audit annotation or the description of a failed call is truncated, in bytes.
const MAX_TEXT_BYTES: usize = 4096;
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// The point of the write path at which a webhook is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AdmissionWebhookPhase {
    /// After the mutating plugins and policies.
    Mutating,
    /// After validation and the validating plugins and policies.
    Validating,
}

impl AdmissionWebhookPhase {
    /// Returns the resource of the configurations whose webhooks are called in this phase.
    pub fn resource(self) -> Resource<'static> {
        match self {
            Self::Mutating => MUTATING_WEBHOOKS,
            Self::Validating => VALIDATING_WEBHOOKS,
        }
    }
}

impl AdmissionWebhookId {
    /// Returns the storage key of the webhook's configuration.
    pub fn configuration_key(&self) -> Key {
        self.phase.resource().key("", &self.configuration)
    }
}

/// The reason why a call of an admission webhook gave no valid response. Upstream: `ErrCallingWebhook`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WebhookCallError {
    /// The webhook was not called, because too many calls are in progress.
    #[error("{}", BackendError::Overloaded)]
    Overloaded,
    /// The HTTP request failed.
    #[error("failed to call webhook: Post {url:?}: {error}")]
    Request {
        /// The URL that was requested.
        url: String,
        /// The failure of the request.
        error: BackendError,
    },
    /// The webhook responded with this HTTP status code. Its body is left out, because it can repeat the object.
    #[error("failed to call webhook: {}", describe_status(*.0))]
    Status(u16),
    /// The body is not an AdmissionReview in JSON.
    #[error("failed to call webhook: the response cannot be decoded: {0}")]
    Undecodable(String),
    /// The AdmissionReview is not a valid response to the request.
    #[error("received invalid webhook response: {0}")]
    InvalidResponse(#[from] AdmissionResponseError),
    /// The patch is not a JSON list.
    #[error("received undecodable patch in webhook response: {0}")]
    UndecodablePatch(String),
    /// The patch is not a JSON Patch.
    #[error("unsupported patch type {0:?}")]
    UnsupportedPatchType(String),
}

impl WebhookCallError {
    /// Returns whether `failurePolicy: Ignore` admits the request. A response that is too large may be a denial that
    /// quotes the client's object.
    pub fn is_ignorable(&self) -> bool {
        !matches!(self, Self::Overloaded | Self::Request { error: BackendError::ResponseTooLarge(_), .. })
    }
}

impl AdmissionError {
    /// Returns the 429 for a request for which a webhook was not called.
    pub(super) fn overloaded(message: String) -> Self {
        let details = Some(json!({"retryAfterSeconds": 1}));
        Self::Status(Box::new(AdmissionStatus { code: 429, reason: "TooManyRequests".to_owned(), message, details }))
    }

    /// Returns whether this is a 429, which no failure policy ignores.
    pub(super) fn is_overloaded(&self) -> bool {
        matches!(self, Self::Status(status) if status.code == 429)
    }
}

/// Describes an HTTP status code as Kubernetes' `NewGenericServerResponse` does.
fn describe_status(code: u16) -> String {
    match code {
        400 => "the server rejected our request for an unknown reason".into(),
        404 => "the server could not find the requested resource".into(),
        503 => "the server is currently unable to handle the request".into(),
        500.. => "an error on the server (\"unknown\") has prevented the request from succeeding".into(),
        _ => format!("the server responded with the status code {code} but did not return more information"),
    }
}

/// One compiled webhook of a configuration.
struct AdmissionWebhook {
    id: AdmissionWebhookId,
    /// The revision of the configuration.
    revision: u64,
    client_config: WebhookClientConfig,
    matcher: AdmissionMatcher,
    conditions: MatchConditions,
    review_version: AdmissionReviewVersion,
    timeout: Duration,
    /// Whether the `failurePolicy` is `Ignore`.
    fails_open: bool,
    /// Whether the `reinvocationPolicy` is `IfNeeded`.
    is_reinvocable: bool,
}

/// A webhook's view of a request that it matches.
struct AdmissionWebhookMatch {
    version: GroupVersion,
    attributes: Arc<VersionedAdmissionAttributes>,
}

/// The admission webhooks of a cluster.
#[derive(Debug, Default)]
pub(super) struct AdmissionWebhooks {
    mutating: CompiledObjectCache<Vec<AdmissionWebhook>>,
    validating: CompiledObjectCache<Vec<AdmissionWebhook>>,
    /// The number of calls so far, which makes the UID of each AdmissionReview unique.
    calls: AtomicU64,
}

impl AdmissionWebhooks {
    /// Returns the webhooks of each configuration of a phase, or none if the target is exempt from webhooks.
    fn configurations(
        &self,
        phase: AdmissionWebhookPhase,
        target: &AdmissionTarget<'_>,
        state: &State,
    ) -> Result<Vec<Arc<Vec<AdmissionWebhook>>>, AdmissionError> {
        if target.kind.group == GROUP {
            return Ok(Vec::new());
        }
        let cache = if phase == AdmissionWebhookPhase::Mutating { &self.mutating } else { &self.validating };
        let configurations = cache.list(state, phase.resource(), |configuration| {
            let webhooks = config::webhooks(configuration)?;
            Ok(webhooks.iter().map(|webhook| AdmissionWebhook::compile(phase, configuration, webhook)).collect())
        });
        configurations.map_err(AdmissionError::unreadable)
    }

    /// Returns whether the rules of any webhook may select such a request.
    pub fn may_match(&self, target: &AdmissionTarget<'_>, state: &State) -> bool {
        [AdmissionWebhookPhase::Mutating, AdmissionWebhookPhase::Validating].into_iter().any(|phase| {
            let Ok(configurations) = self.configurations(phase, target, state) else { return true };
            flatten(&configurations).iter().any(|webhook| webhook.matcher.may_match(target))
        })
    }

    /// Calls the mutating webhooks that are due in this pass, and applies their patches.
    pub async fn mutate(&self, request: &mut DynamicAdmissionRequest<'_>) -> Result<(), AdmissionError> {
        let configurations = self.configurations(AdmissionWebhookPhase::Mutating, &request.target, request.state)?;
        for (index, webhook) in flatten(&configurations).into_iter().enumerate() {
            let AdmissionWebhookId { configuration, name, .. } = &webhook.id;
            if !webhook.matcher.may_match(&request.target) {
                continue;
            }
            let id = format!("webhook/{configuration}/{name}");
            if !request.should_invoke(&id) {
                continue;
            }
            let Some(matched) = webhook.matches(request).await? else { continue };
            let result = webhook.call(request, &matched.attributes, &self.next_uid(request)).await;
            let suffix = format!("mutation.webhook.admission.k8s.io/round_{}_index_{index}", request.round());
            let is_mutated = match webhook.accept(result, &suffix, &mut request.diagnostics)? {
                Some(patch) => webhook.apply_patch(request, &matched, &patch).await?,
                None => false,
            };
            let annotation = json!({"configuration": configuration, "webhook": name, "mutated": is_mutated});
            request.diagnostics.audit_annotations.push((suffix, annotation.to_string()));
            if webhook.is_reinvocable {
                request.record_invocation(&id);
            }
        }
        Ok(())
    }

    /// Calls the matching validating webhooks concurrently.
    pub async fn validate(&self, request: &mut DynamicAdmissionRequest<'_>) -> Result<(), AdmissionError> {
        let configurations = self.configurations(AdmissionWebhookPhase::Validating, &request.target, request.state)?;
        let mut matching = Vec::new();
        for webhook in flatten(&configurations) {
            if let Some(matched) = webhook.matches(request).await? {
                matching.push((webhook, matched.attributes, self.next_uid(request)));
            }
        }
        let mut calls = Vec::new();
        for (webhook, attributes, uid) in &matching {
            calls.push(webhook.call(request, attributes, uid));
        }
        let results = futures::future::join_all(calls).await;
        let mut first_rejection = None;
        for (index, ((webhook, ..), result)) in matching.iter().zip(results).enumerate() {
            let suffix = format!("validating.webhook.admission.k8s.io/round_0_index_{index}");
            first_rejection = first_rejection.or(webhook.accept(result, &suffix, &mut request.diagnostics).err());
        }
        first_rejection.map_or(Ok(()), Err)
    }

    fn next_uid(&self, request: &DynamicAdmissionRequest<'_>) -> String {
        let calls = self.calls.fetch_add(1, Ordering::Relaxed);
        meta::uuid(request.seed ^ calls, request.seed.wrapping_add(calls))
    }
}

fn flatten(configurations: &[Arc<Vec<AdmissionWebhook>>]) -> Vec<&AdmissionWebhook> {
    configurations.iter().flat_map(|webhooks| webhooks.iter()).collect()
}

impl AdmissionWebhook {
    fn compile(phase: AdmissionWebhookPhase, configuration: &Value, webhook: &Webhook) -> Self {
        let name = text(&webhook.name).to_owned();
        let timeout_seconds = webhook.timeout_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        Self {
            id: AdmissionWebhookId { phase, configuration: meta::name(configuration).to_owned(), name },
            // A stored object always has a numeric resourceVersion.
            revision: meta::resource_version(configuration).parse().unwrap_or_default(),
            client_config: WebhookClientConfig::from_json(webhook.client_config.as_ref().unwrap_or(&Value::Null)),
            matcher: AdmissionMatcher::from_webhook(webhook),
            conditions: MatchConditions::compile(items(&webhook.match_conditions)),
            review_version: AdmissionReviewVersion::negotiate(items(&webhook.admission_review_versions)),
            timeout: Duration::from_secs(timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS)),
            fails_open: text(&webhook.failure_policy) == "Ignore",
            is_reinvocable: text(&webhook.reinvocation_policy) == "IfNeeded",
        }
    }

    /// Checks the rules, selectors and match conditions. Upstream: `ShouldCallHook`.
    async fn matches(
        &self,
        request: &mut DynamicAdmissionRequest<'_>,
    ) -> Result<Option<AdmissionWebhookMatch>, AdmissionError> {
        let Some(version) = self.matcher.matches(request)? else { return Ok(None) };
        let attributes = request.versioned(&version).await?;
        match self.conditions.evaluate(request, &attributes) {
            Ok(true) => Ok(Some(AdmissionWebhookMatch { version, attributes })),
            Err(error) if !self.fails_open => Err(AdmissionError::Forbidden(error.to_string())),
            Ok(false) | Err(_) => Ok(None),
        }
    }

    /// Makes one call within the limits of the monitor, and reports its result there.
    async fn call(
        &self,
        request: &DynamicAdmissionRequest<'_>,
        attributes: &VersionedAdmissionAttributes,
        uid: &str,
    ) -> Result<AdmissionResponse, WebhookCallError> {
        let flow = &request.flow();
        let call = AdmissionWebhookCall {
            webhook: &self.id,
            revision: self.revision,
            flow,
            fails_open: self.fails_open,
            operation: request.target.operation,
            is_api_request: request.is_api_request(),
        };
        let permit = match &request.services.webhook_monitor {
            Some(monitor) => Some(monitor.try_acquire(call).ok_or(WebhookCallError::Overloaded)?),
            None => None,
        };
        let post = WebhookRequest {
            config: &self.client_config,
            flow,
            body: self.review_version.encode_request(uid, attributes),
            timeout: self.timeout,
            max_response_bytes: MAX_RESPONSE_BYTES,
        };
        let body = match &request.services.webhook_client {
            Some(client) => client.post(post).await,
            None => Err(BackendError::Connection("this process cannot call webhooks".into())),
        };
        let result = body
            .map_err(|error| match error {
                BackendError::Overloaded => WebhookCallError::Overloaded,
                BackendError::Status { code, .. } => WebhookCallError::Status(code),
                error => WebhookCallError::Request { url: self.client_config.url(self.timeout), error },
            })
            .and_then(|body| self.review_version.decode_response(&body, uid, &self.id.name, self.id.phase));
        if let Some(permit) = permit {
            permit.finish(match &result {
                Ok(AdmissionResponse { denial: Some(denial), .. }) => WebhookCallOutcome::Denied(denial.code),
                Ok(_) => WebhookCallOutcome::Allowed,
                Err(error) => WebhookCallOutcome::Failed(error),
            });
        }
        result
    }

    /// Applies the failure policy to the result of a call, and records its warnings and audit annotations. Returns the
    /// patch, if there is one. `suffix` is the end of the key of the audit annotation for a call that fails open.
    fn accept(
        &self,
        result: Result<AdmissionResponse, WebhookCallError>,
        suffix: &str,
        diagnostics: &mut AdmissionOutput,
    ) -> Result<Option<Value>, AdmissionError> {
        diagnostics.is_webhook_rejection |= match &result {
            Ok(response) => response.denial.is_some(),
            Err(_) => !self.fails_open,
        };

        let name = &self.id.name;
        let response = match result {
            Ok(response) => response,
            Err(error @ WebhookCallError::Overloaded) => {
                return Err(AdmissionError::overloaded(format!("failed calling webhook {name:?}: {error}")));
            }
            Err(error) if self.fails_open && error.is_ignorable() => {
                diagnostics.audit_annotations.push((format!("failed-open.{suffix}"), name.clone()));
                return Ok(None);
            }
            Err(error) => {
                let message = format!("failed calling webhook {name:?}: {error}");
                return Err(AdmissionError::Internal(truncate(message, MAX_TEXT_BYTES)));
            }
        };
        let warnings = response.warnings.into_iter().take(MAX_DIAGNOSTICS_PER_RESPONSE);
        diagnostics.warnings.extend(warnings.map(|warning| truncate(warning, MAX_TEXT_BYTES)));
        let annotations = response.audit_annotations.into_iter().take(MAX_DIAGNOSTICS_PER_RESPONSE);
        let annotations = annotations.map(|(key, value)| (format!("{name}/{key}"), truncate(value, MAX_TEXT_BYTES)));
        // As in Kubernetes, an annotation with an invalid key is left out and does not fail the request.
        diagnostics.audit_annotations.extend(annotations.filter(|(key, _)| names::qualified_name(key).is_empty()));
        response.denial.map_or(Ok(response.patch), |denial| Err(AdmissionError::Status(Box::new(denial))))
    }

    /// Applies a webhook's patch, and returns whether it changed the object. As in Kubernetes, a patch that does not
    /// apply fails the request whatever the failure policy is.
    async fn apply_patch(
        &self,
        request: &mut DynamicAdmissionRequest<'_>,
        matched: &AdmissionWebhookMatch,
        operations: &Value,
    ) -> Result<bool, AdmissionError> {
        let name = &self.id.name;
        if request.object().is_none() {
            return Err(AdmissionError::Internal(format!(
                "admission webhook {name:?} attempted to modify the object, which is not supported for this operation"
            )));
        }
        let mut object = matched.attributes.object.clone();
        patch::json_patch(&mut object, operations).map_err(|error| {
            let reason = match error {
                patch::PatchError::Failed(reason) => reason,
                other => other.to_string(),
            };
            let message = format!("the patch of admission webhook {name:?} failed: {reason}");
            AdmissionError::Internal(truncate(message, MAX_TEXT_BYTES))
        })?;
        request.set_object(&matched.version, object).await
    }
}
