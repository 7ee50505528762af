//! Dynamic admission control: the admission webhooks and admission policies that are configured by stored objects.
//!
//! ```text
//! mutate:    policies ─▶ webhooks, one after another ─▶ (once more, for those that ask for reinvocation)
//! validate:  policies ─▶ webhooks, concurrently
//! ```
//!
//! The configuration is read from the state that a write is admitted against, so it applies as soon as it is stored.
//!
//! **Invariant:** no webhook sees the objects that configure dynamic admission, and no policy sees policies or their
//! bindings, so a broken webhook or policy can always be changed or deleted.

mod cache;
mod conditions;
mod config;
mod matching;
pub(crate) mod policy;
mod request;
#[cfg(test)]
mod tests;
mod versions;
mod webhook;

use objects::quarantine::Quarantined;
use state::State;

use super::AdmissionError;
use crate::auth::authorizer::RequestAuthorizer;
use crate::object::quarantine;
use cache::CompiledObjectCache;
pub use conditions::MatchConditionError;
use conditions::MatchConditions;
use matching::AdmissionMatcher;
pub use request::{
    AdmissionRequestOptions, AdmissionTarget, DynamicAdmissionRequest, DynamicAdmissionSubject,
    VersionedAdmissionAttributes,
};
pub use versions::GroupVersion;
pub use webhook::{
    AdmissionResponseError, AdmissionWebhookCall, AdmissionWebhookId, AdmissionWebhookMonitor, AdmissionWebhookPhase,
    WebhookCallError, WebhookCallOutcome, WebhookCallPermit,
};

/// The API group of webhook configurations, admission policies and their bindings.
pub const GROUP: &str = "admissionregistration.k8s.io";

/// The compiled webhook configurations and policies of a cluster. All copies of its services share one.
#[derive(Debug, Default)]
pub struct DynamicAdmission {
    policies: policy::AdmissionPolicies,
    webhooks: webhook::AdmissionWebhooks,
    /// Serves the `authorizer` of CEL expressions, and the built-in plugins.
    pub(super) authorizer: RequestAuthorizer,
    is_disabled: bool,
    skips_policies: bool,
}

/// Fails if a webhook configuration, policy or binding is quarantined and can apply to such a request. Its rules and
/// its failure policy are unknown, so it rejects whatever it might have rejected.
fn check_quarantine(target: &AdmissionTarget<'_>, state: &State) -> Result<(), Quarantined> {
    if policy::is_exempt(target) {
        return Ok(());
    }
    for resource in policy::RESOURCES {
        quarantine::check_all(state, resource, "")?;
    }

    if target.kind.group == GROUP {
        return Ok(());
    }
    for phase in [AdmissionWebhookPhase::Mutating, AdmissionWebhookPhase::Validating] {
        quarantine::check_all(state, phase.resource(), "")?;
    }
    Ok(())
}

impl DynamicAdmission {
    /// Returns a value with which no webhook or policy matches any write.
    pub(crate) fn disabled() -> Self {
        Self { is_disabled: true, ..Self::default() }
    }

    /// Returns a value with which webhooks are called, but no policy is evaluated.
    pub(crate) fn without_policies() -> Self {
        Self { skips_policies: true, ..Self::default() }
    }

    /// Returns whether the rules of any webhook or policy may select such a request. It is asked for every write, whose
    /// object is parsed and copied only if it returns true.
    pub fn may_match(&self, target: &AdmissionTarget<'_>, state: &State) -> bool {
        !self.is_disabled
            && (self.webhooks.may_match(target, state)
                || (!self.skips_policies && self.policies.may_match(target, state))
                || check_quarantine(target, state).is_err())
    }

    /// Runs one pass of the mutating policies and webhooks, and returns whether it changed the object.
    pub(super) async fn mutate(&self, request: &mut DynamicAdmissionRequest<'_>) -> Result<bool, AdmissionError> {
        let before = request.changes();
        if !self.skips_policies {
            self.policies.mutate(request).await?;
        }
        self.webhooks.mutate(request).await?;
        request.begin_reinvocation();
        Ok(request.changes() != before)
    }

    /// Runs the validating policies and webhooks.
    pub(super) async fn validate(&self, request: &mut DynamicAdmissionRequest<'_>) -> Result<(), AdmissionError> {
        if !self.skips_policies {
            self.policies.validate(request).await?;
        }
        self.webhooks.validate(request).await?;
        // This comes last, because a policy or webhook may have been quarantined, and skipped, during this request.
        Ok(check_quarantine(&request.target, request.state)?)
    }

    /// Runs both phases for a request to which no built-in stage applies, such as a Binding, an Eviction or an `exec`.
    /// The caller asks [`Self::may_match`] first.
    ///
    /// # Errors
    /// Returns the first rejection by a policy or webhook.
    pub async fn admit(&self, request: &mut DynamicAdmissionRequest<'_>) -> Result<(), AdmissionError> {
        if self.mutate(request).await? {
            self.mutate(request).await?;
        }
        self.validate(request).await
    }
}
