//! Applies MutatingAdmissionPolicies. Each mutation sees the object as the previous one left it, with defaults.

use objects::apply::{self, ApplyMutationError, ApplySchemaType};
use objects::cel::{CostBudget, EvaluationError};
use objects::patch::{self, JsonPatchOutcome, PatchError};
use objects::{FieldError, Kind, NonStorageApiVersion};
use serde_json::Value;

use super::compiled::PolicyMutation;
use super::evaluation::{PolicyEvaluator, PolicyExpressionError};
use super::{PolicyDenial, PolicyInvocation, denied_status};
use crate::admission::AdmissionError;
use crate::admission::dynamic::{DynamicAdmissionRequest, VersionedAdmissionAttributes};
use crate::object::json;
use crate::object::write::json_bytes;

/// Maximum number of failed mutations that a response lists.
const MAX_CAUSES: usize = 20;

/// The reason why one mutation cannot be applied.
#[derive(Debug, thiserror::Error)]
enum PolicyMutationError {
    #[error(transparent)]
    Expression(#[from] PolicyExpressionError),
    #[error("failed to convert object version: {0}")]
    Conversion(AdmissionError),
    #[error("type mismatch: {0}")]
    TypeMismatch(EvaluationError),
    #[error("error applying patch: failed to convert patch object to typed object: .{0}: field not declared in schema")]
    UndeclaredField(String),
    #[error("error applying patch: failed to convert patch object to typed object: {}", .0.message)]
    WrongFieldType(FieldError),
    #[error("error applying patch: {0}")]
    Merge(#[from] ApplyMutationError),
    #[error("JSON Patch: {0}")]
    JsonPatch(String),
    /// The patched object is not of its kind. As in Kubernetes, this fails the request whatever the failure policy is.
    #[error(transparent)]
    Undecodable(AdmissionError),
}

/// Applies the mutations of all invocations in order. A mutation that fails is skipped, and denies the request at the
/// end unless its failure policy is `Ignore`.
pub(super) async fn dispatch(
    invocations: Vec<Result<PolicyInvocation, PolicyDenial>>,
    request: &mut DynamicAdmissionRequest<'_>,
) -> Result<(), AdmissionError> {
    let mut evaluator = PolicyEvaluator::default();
    let mut denials = Vec::new();
    for invocation in invocations {
        match invocation {
            Ok(invocation) => {
                let errors = invoke(&invocation, request, &mut evaluator).await?;
                let errors = errors.iter().filter(|_| !invocation.policy.ignores_errors || evaluator.is_exhausted);
                denials.extend(errors.map(|error| invocation.denial(error.to_string(), Some("Invalid".to_owned()))));
            }
            Err(denial) => denials.push(denial),
        }
        denials.truncate(MAX_CAUSES);
    }
    let Some(first) = denials.first() else { return Ok(()) };
    let causes: Vec<String> = denials.iter().map(denial_message).collect();
    Err(denied_status(request, (403, first.reason.as_deref().unwrap_or("Forbidden")), denial_message(first), &causes))
}

fn denial_message(PolicyDenial { policy, binding, message, .. }: &PolicyDenial) -> String {
    match binding {
        Some(binding) => format!("policy '{policy}' with binding '{binding}' denied request: {message}"),
        None => format!("policy {policy:?} denied request: {message}"),
    }
}

/// Applies the mutations of one invocation if its match conditions hold, and returns the errors of those that failed.
async fn invoke(
    invocation: &PolicyInvocation,
    request: &mut DynamicAdmissionRequest<'_>,
    evaluator: &mut PolicyEvaluator,
) -> Result<Vec<PolicyMutationError>, AdmissionError> {
    let id = format!("policy/{}/{}", invocation.binding.name, invocation.parameter.name);
    if !request.should_invoke(&id) {
        return Ok(Vec::new());
    }
    let applies = match request.versioned(&invocation.version).await {
        Ok(attributes) => {
            evaluator.conditions_hold(invocation, &attributes, request).map_err(PolicyMutationError::from)
        }
        Err(error) if error.is_overloaded() => return Err(error),
        Err(error) => Err(PolicyMutationError::Conversion(error)),
    };
    match applies {
        Ok(true) => {}
        Ok(false) => return Ok(Vec::new()),
        Err(error) => return Ok(vec![error]),
    }
    let mut errors = Vec::new();
    for mutation in &invocation.policy.expressions().mutations {
        let mutated = match request.versioned(&invocation.version).await {
            Ok(attributes) => mutate(mutation, invocation, &attributes, request, evaluator),
            Err(error) if error.is_overloaded() => return Err(error),
            Err(error) => Err(PolicyMutationError::Conversion(error)),
        };
        match mutated {
            Ok(Some(mutated)) => {
                request.set_object(&invocation.version, mutated).await?;
            }
            Ok(None) => {}
            Err(PolicyMutationError::Undecodable(error)) => return Err(error),
            Err(error) => errors.push(error),
        }
    }
    if invocation.policy.is_reinvocable {
        request.record_invocation(&id);
    }
    Ok(errors)
}

/// Evaluates one mutation and returns the patched object, or `None` if nothing changes.
fn mutate(
    mutation: &PolicyMutation,
    invocation: &PolicyInvocation,
    attributes: &VersionedAdmissionAttributes,
    request: &DynamicAdmissionRequest<'_>,
    evaluator: &mut PolicyEvaluator,
) -> Result<Option<Value>, PolicyMutationError> {
    let (PolicyMutation::ApplyConfiguration(expression) | PolicyMutation::JsonPatch(expression)) = mutation;
    let activation = invocation.activation(attributes, request);
    let patch = evaluator.evaluate(expression, &activation, &mut CostBudget::per_request())?;
    let patch = patch.to_json().map_err(PolicyMutationError::TypeMismatch)?;
    let object = &attributes.object;
    let schema = MutatedObjectSchema::of(invocation, request);
    // Copying, decoding and defaulting take time in proportion to the object's size.
    evaluator.charge(json_bytes(object) + json_bytes(&patch));
    let mutated = match mutation {
        PolicyMutation::ApplyConfiguration(_) => merge(object, patch, schema)?,
        PolicyMutation::JsonPatch(_) => apply_json_patch(object, &patch, schema)?,
    };
    Ok(Some(mutated).filter(|mutated| mutated != object))
}

/// The source of the fields and merge rules of an object in the version in which a policy sees it.
#[derive(Clone, Copy)]
enum MutatedObjectSchema<'a> {
    Kind(&'a Kind),
    NonStorageApiVersion(&'static NonStorageApiVersion),
    /// The object of a subresource, such as a Scale. Its fields are checked when the request takes it back.
    Subresource,
}

impl<'a> MutatedObjectSchema<'a> {
    fn of(invocation: &PolicyInvocation, request: &'a DynamicAdmissionRequest<'_>) -> Self {
        let version = &invocation.version;
        match request.kinds.by_version(&version.group, &version.version, &request.target.kind.plural) {
            Some((kind, served)) if !request.is_subresource_object() => {
                served.map_or(Self::Kind(kind), Self::NonStorageApiVersion)
            }
            _ => Self::Subresource,
        }
    }

    /// Returns the path of the first field of a complete or partial object that the schema does not have.
    fn unknown_field(self, object: &Value) -> Result<Option<String>, FieldError> {
        let unknown = match self {
            Self::Kind(kind) => kind.decode(&mut object.clone())?,
            Self::NonStorageApiVersion(served) => served.decode(&mut object.clone())?,
            Self::Subresource => Vec::new(),
        };
        Ok(unknown.into_iter().next())
    }
}

fn merge(
    object: &Value,
    mut configuration: Value,
    schema: MutatedObjectSchema<'_>,
) -> Result<Value, PolicyMutationError> {
    for field in ["apiVersion", "kind"] {
        json::copy(&mut configuration, object, field);
    }
    if let Some(field) = schema.unknown_field(&configuration).map_err(PolicyMutationError::WrongFieldType)? {
        return Err(PolicyMutationError::UndeclaredField(field));
    }
    let schema = match schema {
        MutatedObjectSchema::Kind(kind) => ApplySchemaType::for_kind(kind),
        _ => ApplySchemaType::of(json::text(object, "apiVersion"), json::text(object, "kind")),
    };
    Ok(apply::merge_mutation(schema, object, &configuration)?)
}

fn apply_json_patch(
    object: &Value,
    patch: &Value,
    schema: MutatedObjectSchema<'_>,
) -> Result<Value, PolicyMutationError> {
    let mut patched = object.clone();
    match patch::conditional_json_patch(&mut patched, patch) {
        Ok(JsonPatchOutcome::Applied) => {}
        Ok(JsonPatchOutcome::TestFailed(_)) => return Ok(patched),
        Err(PatchError::Failed(reason)) => return Err(PolicyMutationError::JsonPatch(reason)),
        Err(error) => return Err(PolicyMutationError::JsonPatch(error.to_string())),
    }
    // The unknown fields of a custom object are pruned instead.
    if matches!(schema, MutatedObjectSchema::Kind(kind) if kind.is_custom()) {
        return Ok(patched);
    }
    let reason = match schema.unknown_field(&patched) {
        Ok(None) => return Ok(patched),
        Ok(Some(field)) => format!("strict decoding error: unknown field {field:?}"),
        Err(error) => error.message,
    };
    Err(PolicyMutationError::Undecodable(AdmissionError::Internal(reason)))
}
