//! ValidatingAdmissionPolicies and MutatingAdmissionPolicies: admission rules in CEL that run inside the master.
//!
//! ```text
//! policy × binding × parameter ─▶ invocation ─▶ match conditions ─▶ validations or mutations
//! ```
//!
//! Policies, bindings and parameters are read from the state against which the write is admitted, so there is no
//! informer that could lag behind. An expression is compiled once for each revision of its policy.
//!
//! **Invariant:** no policy applies to policies and bindings, so a wrong one can always be repaired.

mod compiled;
mod evaluation;
mod mutating;
mod parameters;
#[cfg(test)]
mod tests;
mod validating;

use std::collections::BTreeMap;
use std::sync::Arc;

use objects::cel::CelValue;
use objects::typed::DecodeError;
use serde_json::{Value, json};
use state::resource::{
    CRDS, MUTATING_POLICIES, MUTATING_POLICY_BINDINGS, VALIDATING_POLICIES, VALIDATING_POLICY_BINDINGS,
};
use state::{Key, Resource, State};

use super::{AdmissionTarget, CompiledObjectCache, DynamicAdmissionRequest, GroupVersion};
use crate::admission::{AdmissionError, AdmissionStatus};
use crate::object::{json, quarantine, resource_of};
use compiled::{CompiledPolicy, CompiledPolicyBinding};
use parameters::{PolicyParameter, PolicyParameterLoader};
pub(crate) use parameters::{PolicyParameterKind, authorize_parameters};

/// The resources of all policies and bindings.
pub(super) const RESOURCES: [Resource<'static>; 4] =
    [MUTATING_POLICIES, MUTATING_POLICY_BINDINGS, VALIDATING_POLICIES, VALIDATING_POLICY_BINDINGS];

/// Maximum number of combinations of policy, binding and parameter that one phase of a write evaluates.
const MAX_INVOCATIONS: usize = 10_000;

/// The compiled admission policies and bindings of a cluster.
#[derive(Debug)]
pub(crate) struct AdmissionPolicies {
    mutating: CompiledPolicyCache,
    validating: CompiledPolicyCache,
}

impl Default for AdmissionPolicies {
    fn default() -> Self {
        Self {
            mutating: CompiledPolicyCache::new(MUTATING_POLICIES, MUTATING_POLICY_BINDINGS),
            validating: CompiledPolicyCache::new(VALIDATING_POLICIES, VALIDATING_POLICY_BINDINGS),
        }
    }
}

impl AdmissionPolicies {
    /// Returns whether the rules of a policy that has a binding cover such writes. It compiles no expression.
    pub(crate) fn may_match(&self, target: &AdmissionTarget<'_>, state: &State) -> bool {
        [&self.mutating, &self.validating]
            .iter()
            .any(|cache| !cache.candidates(target, state).is_ok_and(|found| found.is_empty()))
    }

    /// Applies the matching MutatingAdmissionPolicies to the request's object, in the order of their names.
    ///
    /// # Errors
    /// Fails if a policy whose failure policy is `Fail` cannot be applied, or if the result cannot be decoded.
    pub(crate) async fn mutate(&self, request: &mut DynamicAdmissionRequest<'_>) -> Result<(), AdmissionError> {
        if request.object().is_none() {
            return Ok(());
        }
        let invocations = self.mutating.invocations(request).await.map_err(AdmissionError::unreadable)?;
        mutating::dispatch(invocations, request).await
    }

    /// Evaluates the matching ValidatingAdmissionPolicies, and adds their warnings and audit annotations to the
    /// request.
    ///
    /// # Errors
    /// Returns the first denial.
    pub(crate) async fn validate(&self, request: &mut DynamicAdmissionRequest<'_>) -> Result<(), AdmissionError> {
        let invocations = self.validating.invocations(request).await.map_err(AdmissionError::unreadable)?;
        validating::dispatch(invocations, request).await
    }
}

/// The compiled policies and bindings of one phase, mutating or validating.
#[derive(Debug)]
struct CompiledPolicyCache {
    policy_resource: Resource<'static>,
    binding_resource: Resource<'static>,
    policies: CompiledObjectCache<CompiledPolicy>,
    bindings: CompiledObjectCache<CompiledPolicyBinding>,
}

/// A policy together with the bindings that name it.
type PolicyWithBindings = (Arc<CompiledPolicy>, Vec<Arc<CompiledPolicyBinding>>);

/// One evaluation of a policy: for one of its bindings, with one parameter. Upstream: `generic.PolicyInvocation`.
struct PolicyInvocation {
    policy: Arc<CompiledPolicy>,
    binding: Arc<CompiledPolicyBinding>,
    /// The API version in which the policy sees the object.
    version: GroupVersion,
    parameter: PolicyParameter,
    /// The request's Namespace, or null for a cluster-scoped object.
    namespace: CelValue,
}

/// A policy's rejection of a request.
struct PolicyDenial {
    policy: String,
    /// The name of the binding, or `None` if the policy itself is misconfigured.
    binding: Option<String>,
    message: String,
    /// The `reason` of the response, or `None` for the default of the phase.
    reason: Option<String>,
}

impl PolicyInvocation {
    fn denial(&self, message: String, reason: Option<String>) -> PolicyDenial {
        PolicyDenial { policy: self.policy.name.clone(), binding: Some(self.binding.name.clone()), message, reason }
    }
}

impl CompiledPolicyCache {
    fn new(policy_resource: Resource<'static>, binding_resource: Resource<'static>) -> Self {
        let policies = CompiledObjectCache::default();
        let bindings = CompiledObjectCache::default();
        Self { policy_resource, binding_resource, policies, bindings }
    }

    /// Returns the policies whose rules cover such writes and that have a binding, in the order of their names.
    fn candidates(&self, target: &AdmissionTarget<'_>, state: &State) -> Result<Vec<PolicyWithBindings>, DecodeError> {
        if is_exempt(target) {
            return Ok(Vec::new());
        }
        let mut policies = self.policies.list(state, self.policy_resource, CompiledPolicy::new)?;
        policies.retain(|policy| policy.matcher.may_match(target));
        if policies.is_empty() {
            return Ok(Vec::new());
        }
        let bindings = self.bindings.list(state, self.binding_resource, CompiledPolicyBinding::new)?;
        let mut by_policy: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for binding in &bindings {
            by_policy.entry(&binding.policy_name).or_default().push(binding.clone());
        }
        let bound =
            policies.into_iter().filter_map(|policy| by_policy.remove(policy.name.as_str()).map(|of| (policy, of)));
        Ok(bound.collect())
    }

    /// Returns the invocations that match a request. A misconfigured policy or binding yields a denial in its place,
    /// unless the failure policy is `Ignore`. One that needs an unreadable object or exceeds a limit always does.
    async fn invocations(
        &self,
        request: &DynamicAdmissionRequest<'_>,
    ) -> Result<Vec<Result<PolicyInvocation, PolicyDenial>>, DecodeError> {
        let mut found = Vec::new();
        let mut loader = PolicyParameterLoader::default();
        let mut parsed_namespace = None;
        for (policy, bindings) in self.candidates(&request.target, request.state)? {
            let denial = |binding: Option<&CompiledPolicyBinding>, error: &dyn std::fmt::Display| {
                let part = if binding.is_some() { "binding" } else { "policy" };
                let binding = binding.map(|binding| binding.name.clone());
                let message = format!("failed to configure {part}: {error}");
                Err(PolicyDenial { policy: policy.name.clone(), binding, message, reason: None })
            };
            let misconfigured = |binding: Option<&CompiledPolicyBinding>, error: &dyn std::fmt::Display| {
                (!policy.ignores_errors).then(|| denial(binding, error))
            };
            let version = match policy.matcher.matches(request) {
                Ok(Some(version)) => version,
                Ok(None) => continue,
                Err(error) => {
                    found.extend(misconfigured(None, &error));
                    continue;
                }
            };
            // The policy may read `namespaceObject`.
            if let Err(error) = quarantine::check(request.state, &Key::namespace(&request.namespace)) {
                found.push(denial(None, &error));
                continue;
            }
            let kind = match policy.param_kind.as_ref().map(|kind| kind.resolve(&request.kinds)).transpose() {
                Ok(kind) => kind,
                Err(error) => {
                    // A quarantined definition serves no kind.
                    match quarantine::check_all(request.state, CRDS, "") {
                        Ok(()) => found.extend(misconfigured(None, &error)),
                        Err(error) => found.push(denial(None, &error)),
                    }
                    continue;
                }
            };
            for binding in bindings {
                let limit = MAX_INVOCATIONS.saturating_sub(found.len());
                match loader.parameters(kind.as_ref(), &binding, request, limit).await {
                    Ok(parameters) => {
                        for parameter in parameters {
                            let namespace =
                                parsed_namespace.get_or_insert_with(|| namespace_variable(request)).clone()?;
                            found.push(Ok(PolicyInvocation {
                                policy: policy.clone(),
                                binding: binding.clone(),
                                version: version.clone(),
                                parameter,
                                namespace,
                            }));
                        }
                    }
                    Err(error) if error.is_unreadable() || error.is_limit() => {
                        found.push(denial(Some(&*binding), &error))
                    }
                    Err(error) => found.extend(misconfigured(Some(&*binding), &error)),
                }
            }
        }
        Ok(found)
    }
}

/// Returns the CEL variable `namespaceObject` of a request.
fn namespace_variable(request: &DynamicAdmissionRequest<'_>) -> Result<CelValue, DecodeError> {
    Ok(request.namespace_object()?.map_or_else(CelValue::null, |namespace| CelValue::from_json(&namespace)))
}

/// Returns whether a request is for a policy or a binding, which no policy sees.
pub(super) fn is_exempt(target: &AdmissionTarget<'_>) -> bool {
    RESOURCES.contains(&resource_of(target.kind))
}

/// Returns the name by which a response refers to the request's object. Upstream: `admission.extractResourceName`.
fn object_name<'a>(request: &'a DynamicAdmissionRequest<'_>) -> &'a str {
    let prefix = request.object().map_or("", |object| json::text(object, "metadata.generateName"));
    [request.name.as_str(), prefix].into_iter().find(|name| !name.is_empty()).unwrap_or("Unknown")
}

/// Builds the response to a request that policies have denied for the given causes.
fn denied_status(
    request: &DynamicAdmissionRequest<'_>,
    (code, reason): (u16, &str),
    message: String,
    causes: &[String],
) -> AdmissionError {
    let kind = request.target.kind;
    let causes: Vec<Value> = causes.iter().map(|cause| json!({"message": cause})).collect();
    let mut details = json!({"name": object_name(request), "kind": kind.plural, "causes": causes});
    if !kind.group.is_empty() {
        json::set(&mut details, "group", kind.group.as_str().into());
    }
    AdmissionError::Status(Box::new(AdmissionStatus {
        code,
        reason: reason.to_owned(),
        message,
        details: Some(details),
    }))
}
