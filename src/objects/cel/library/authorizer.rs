//! Kubernetes' library for authorization checks: `authorizer.group('apps').resource('deployments').check('get')`.

use ::cel::objects::Opaque;
use ::cel::{ExecutionError, ResolveResult, Value};
use serde::{Deserialize, Serialize};

use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::value::{downcast, opaque, operand};
use crate::names;

pub(in crate::cel) const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
pub(super) const PATH_CHECK: &str = "kubernetes.authorization.PathCheck";
pub(super) const GROUP_CHECK: &str = "kubernetes.authorization.GroupCheck";
pub(in crate::cel) const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";
pub(super) const DECISION: &str = "kubernetes.authorization.Decision";

/// The cost of one check, in ticks. As in Kubernetes, it allows two checks in an expression.
const CHECK_TICKS: usize = 350_000 * UNIT;

pub(super) const SIGNATURES: &[&str] = &[
    ".serviceAccount authorizer string string -> authorizer",
    ".path authorizer string -> pathCheck",
    ".group authorizer string -> groupCheck",
    ".resource groupCheck string -> resourceCheck",
    ".subresource|.namespace|.name|.fieldSelector|.labelSelector resourceCheck string -> resourceCheck",
    ".check pathCheck string -> decision",
    ".check resourceCheck string -> decision",
    ".allowed|.errored decision -> bool",
    ".reason|.error decision -> string",
];

/// Decides the authorization checks of CEL expressions.
pub trait Authorizer: Sync {
    /// Returns whether the user of the request, or the ServiceAccount that the check names, may do what it describes.
    fn authorize(&self, check: &AuthorizationCheck) -> AuthorizationDecision;
}

/// An action that a CEL expression asks the [`Authorizer`] about. Upstream: `authorizer.Attributes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorizationCheck {
    /// The namespace and the name of the ServiceAccount that acts; `None` for the user of the request.
    pub service_account: Option<(String, String)>,
    /// The URL path of an action that is not on a resource; `None` for an action on a resource.
    pub path: Option<String>,
    /// The verb of the action, such as `get`.
    pub verb: String,
    /// The API group of the resource; empty for the core group.
    pub group: String,
    /// The plural name of the resource.
    pub resource: String,
    /// The subresource; empty for the resource itself.
    pub subresource: String,
    /// The namespace of the object; empty for all namespaces and for cluster-scoped resources.
    pub namespace: String,
    /// The name of the object; empty for all objects.
    pub name: String,
    /// The field selector that limits the action; may be empty or malformed.
    pub field_selector: String,
    /// The label selector that limits the action; may be empty or malformed.
    pub label_selector: String,
}

/// The [`Authorizer`]'s response to an [`AuthorizationCheck`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorizationDecision {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The explanation of the decision; may be empty.
    pub reason: String,
    /// The error that occurred while the check was decided, if any.
    pub error: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
struct DecisionValue(AuthorizationDecision);

impl Opaque for DecisionValue {
    fn runtime_type_name(&self) -> &str {
        DECISION
    }
}

/// A check that an expression is building. Its type name says which methods may follow.
#[derive(Debug, Eq)]
struct CheckBuilder {
    type_name: &'static str,
    check: AuthorizationCheck,
    /// The length of all texts that were set, in bytes.
    text_bytes: usize,
}

impl PartialEq for CheckBuilder {
    fn eq(&self, other: &Self) -> bool {
        charge(self.text_bytes).is_ok() && self.check == other.check
    }
}

impl Opaque for CheckBuilder {
    fn runtime_type_name(&self) -> &str {
        self.type_name
    }
}

/// Returns the value of the variable `authorizer`.
pub(in crate::cel) fn authorizer_value() -> Value {
    opaque(CheckBuilder { type_name: AUTHORIZER, check: AuthorizationCheck::default(), text_bytes: 0 })
}

/// Returns the value of the variable `authorizer.requestResource`.
pub(in crate::cel) fn resource_check_value(check: AuthorizationCheck) -> Value {
    opaque(CheckBuilder { type_name: RESOURCE_CHECK, check, text_bytes: 0 })
}

pub(super) fn call(name: &str, args: &[Value]) -> ResolveResult {
    let [receiver, rest @ ..] = args else { return Err(ExecutionError::NoSuchOverload) };
    match (name, downcast::<DecisionValue>(receiver).map(|decision| &decision.0)) {
        ("allowed", Some(decision)) => Ok(decision.allowed.into()),
        ("errored", Some(decision)) => Ok(decision.error.is_some().into()),
        ("reason", Some(decision)) => charge(decision.reason.len()).map(|()| decision.reason.as_str().into()),
        ("error", Some(decision)) => {
            let error = decision.error.as_deref().unwrap_or_default();
            charge(error.len()).map(|()| error.into())
        }
        _ => build(name, operand(receiver)?, rest),
    }
}

fn build(method: &str, builder: &CheckBuilder, args: &[Value]) -> ResolveResult {
    let [Value::String(text), rest @ ..] = args else { return Err(ExecutionError::NoSuchOverload) };
    let text_bytes = builder.text_bytes + text.len();
    charge(5 * UNIT + text_bytes)?;
    let mut check = builder.check.clone();
    let mut type_name = builder.type_name;
    let text = text.to_string();
    match (builder.type_name, method, rest) {
        (AUTHORIZER, "serviceAccount", [Value::String(name)]) => {
            charge(name.len())?;
            if !names::subdomain(name).is_empty() {
                return Err(failure("Invalid service account name"));
            }
            if !names::label(&text).is_empty() {
                return Err(failure("Invalid service account namespace"));
            }
            check.service_account = Some((text, name.to_string()));
        }
        (_, "path" | "resource", _) if text.trim().is_empty() => {
            return Err(failure(format!("{method} must not be empty")));
        }
        (AUTHORIZER, "path", _) => (type_name, check.path) = (PATH_CHECK, Some(text)),
        (AUTHORIZER, "group", _) => (type_name, check.group) = (GROUP_CHECK, text),
        (GROUP_CHECK, "resource", _) => (type_name, check.resource) = (RESOURCE_CHECK, text),
        (RESOURCE_CHECK, "subresource", _) => check.subresource = text,
        (RESOURCE_CHECK, "namespace", _) => check.namespace = text,
        (RESOURCE_CHECK, "name", _) => check.name = text,
        (RESOURCE_CHECK, "fieldSelector", _) => check.field_selector = text,
        (RESOURCE_CHECK, "labelSelector", _) => check.label_selector = text,
        _ => return Err(ExecutionError::NoSuchOverload),
    }
    Ok(opaque(CheckBuilder { type_name, check, text_bytes }))
}

/// Charges for `builder.check(verb)` and returns the check as JSON, for [`authorize`].
pub(super) fn encode_check(builder: &Value, verb: &Value) -> Result<String, ExecutionError> {
    let builder = operand::<CheckBuilder>(builder)?;
    let (PATH_CHECK | RESOURCE_CHECK, Value::String(verb)) = (builder.type_name, verb) else {
        return Err(ExecutionError::NoSuchOverload);
    };
    charge(CHECK_TICKS + builder.text_bytes + verb.len())?;
    let check = AuthorizationCheck { verb: verb.to_string(), ..builder.check.clone() };
    serde_json::to_string(&check).map_err(|error| failure(error.to_string()))
}

/// Decides a check that [`encode_check`] encoded.
pub(in crate::cel) fn authorize(authorizer: Option<&dyn Authorizer>, check: &str) -> ResolveResult {
    let check: AuthorizationCheck = serde_json::from_str(check).map_err(|error| failure(error.to_string()))?;
    Ok(opaque(DecisionValue(authorizer.ok_or(ExecutionError::NoSuchOverload)?.authorize(&check))))
}
