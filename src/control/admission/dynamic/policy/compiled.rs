//! Policies and bindings in the form in which requests evaluate them.
//!
//! Rules and selectors are read at once, because every write asks for them. Expressions are compiled by the first
//! request that needs them, outside the lock of the cache.

use std::sync::OnceLock;

use objects::cel::{CompileError, Environment, Program, ResultType};
use objects::meta;
use serde_json::Value;

use super::parameters::{PolicyParameterKind, PolicyParameterReference};
use crate::admission::dynamic::AdmissionMatcher;

/// A compiled expression. One that another version of the master accepted may fail to compile; that counts as an error
/// of each evaluation.
pub(super) type PolicyExpression = Result<Program, CompileError>;

/// A ValidatingAdmissionPolicy or a MutatingAdmissionPolicy.
#[derive(Debug)]
pub(super) struct CompiledPolicy {
    pub name: String,
    pub matcher: AdmissionMatcher,
    pub param_kind: Option<PolicyParameterKind>,
    /// Whether `failurePolicy` is `Ignore`.
    pub ignores_errors: bool,
    /// Whether `reinvocationPolicy` is `IfNeeded`.
    pub is_reinvocable: bool,
    spec: Value,
    expressions: OnceLock<CompiledPolicyExpressions>,
}

/// The compiled expressions of a policy. The lists that its kind does not have are empty.
#[derive(Debug)]
pub(super) struct CompiledPolicyExpressions {
    pub match_conditions: Vec<PolicyExpression>,
    pub variables: Vec<(String, Program)>,
    pub validations: Vec<PolicyValidation>,
    /// The audit annotations as pairs of key and `valueExpression`.
    pub audit_annotations: Vec<(String, PolicyExpression)>,
    pub mutations: Vec<PolicyMutation>,
}

/// One item of a policy's `validations`.
#[derive(Debug)]
pub(super) struct PolicyValidation {
    pub expression: PolicyExpression,
    pub message_expression: Option<PolicyExpression>,
    /// The message to use if `message_expression` yields none.
    pub message: String,
    pub reason: Option<String>,
}

/// One item of a policy's `mutations`.
#[derive(Debug)]
pub(super) enum PolicyMutation {
    ApplyConfiguration(PolicyExpression),
    JsonPatch(PolicyExpression),
}

impl CompiledPolicy {
    pub fn new(policy: &Value) -> Self {
        let spec = &policy["spec"];
        Self {
            name: meta::name(policy).to_owned(),
            matcher: AdmissionMatcher::from_match_resources(&spec["matchConstraints"]),
            param_kind: PolicyParameterKind::of_policy(policy),
            ignores_errors: spec["failurePolicy"] == "Ignore",
            is_reinvocable: spec["reinvocationPolicy"] == "IfNeeded",
            spec: spec.clone(),
            expressions: OnceLock::new(),
        }
    }

    pub fn expressions(&self) -> &CompiledPolicyExpressions {
        self.expressions.get_or_init(|| self.compile())
    }

    fn compile(&self) -> CompiledPolicyExpressions {
        let items = |field| meta::list(&self.spec, &[field]).iter();
        let mut environment = Environment::admission();
        if self.param_kind.is_some() {
            environment = environment.with_params();
        }
        let match_conditions = items("matchConditions")
            .map(|condition| environment.compile(meta::text(condition, &["expression"]), ResultType::Bool))
            .collect();
        // A variable that does not compile is left out, so that only the expressions that use it fail.
        let variables = items("variables")
            .filter_map(|variable| {
                let name = meta::text(variable, &["name"]);
                Some((name.to_owned(), environment.compile_variable(name, meta::text(variable, &["expression"])).ok()?))
            })
            .collect();
        let for_messages = environment.clone().without_authorizer();
        let for_patches = environment.clone().with_patch_types();
        CompiledPolicyExpressions {
            match_conditions,
            variables,
            validations: items("validations")
                .map(|item| compile_validation(item, &environment, &for_messages))
                .collect(),
            audit_annotations: items("auditAnnotations")
                .map(|item| {
                    let value = environment.compile(meta::text(item, &["valueExpression"]), ResultType::StringOrNull);
                    (meta::text(item, &["key"]).to_owned(), value)
                })
                .collect(),
            mutations: items("mutations").map(|item| compile_mutation(item, &for_patches)).collect(),
        }
    }
}

fn compile_validation(validation: &Value, environment: &Environment, for_messages: &Environment) -> PolicyValidation {
    let text = |field| meta::text(validation, &[field]);
    PolicyValidation {
        expression: environment.compile(text("expression"), ResultType::Bool),
        message_expression: Some(text("messageExpression"))
            .filter(|source| !source.is_empty())
            .map(|source| for_messages.compile(source, ResultType::String)),
        message: match text("message").trim() {
            "" => format!("failed expression: {}", text("expression").trim()),
            message => message.to_owned(),
        },
        reason: validation["reason"].as_str().map(str::to_owned),
    }
}

fn compile_mutation(mutation: &Value, environment: &Environment) -> PolicyMutation {
    let compile = |field, result| environment.compile(meta::text(mutation, &[field, "expression"]), result);
    if mutation["patchType"] == "JSONPatch" {
        PolicyMutation::JsonPatch(compile("jsonPatch", ResultType::JsonPatch))
    } else {
        PolicyMutation::ApplyConfiguration(compile("applyConfiguration", ResultType::ApplyConfiguration))
    }
}

/// A ValidatingAdmissionPolicyBinding or a MutatingAdmissionPolicyBinding.
#[derive(Debug)]
pub(super) struct CompiledPolicyBinding {
    pub name: String,
    pub policy_name: String,
    pub matcher: AdmissionMatcher,
    pub param_ref: Option<PolicyParameterReference>,
    /// The `validationActions`: `Deny`, `Warn` or `Audit`.
    pub actions: Vec<String>,
}

impl CompiledPolicyBinding {
    pub fn new(binding: &Value) -> Self {
        let spec = &binding["spec"];
        let actions = meta::list(spec, &["validationActions"]).iter().filter_map(Value::as_str);
        Self {
            name: meta::name(binding).to_owned(),
            policy_name: meta::text(spec, &["policyName"]).to_owned(),
            matcher: AdmissionMatcher::from_match_resources(&spec["matchResources"]),
            param_ref: PolicyParameterReference::of_binding(binding),
            actions: actions.map(str::to_owned).collect(),
        }
    }
}
