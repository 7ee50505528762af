//! Policies and bindings in the form in which requests evaluate them.
//!
//! Rules and selectors are read at once, because every write asks for them. Expressions are compiled by the first
//! request that needs them, outside the lock of the cache.

use std::sync::OnceLock;

use objects::cel::{CompileError, Environment, Program, ResultType};
use objects::meta;
use objects::typed::{DecodeError, items, text};
use serde_json::Value;

use super::parameters::{PolicyParameterKind, PolicyParameterReference};
use crate::admission::dynamic::AdmissionMatcher;
use crate::admission::dynamic::config::{
    self, BindingSpec, Expression, MatchResources, Mutation, PolicySpec, Validation,
};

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
    spec: PolicySpec,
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
    pub fn new(policy: &Value) -> Result<Self, DecodeError> {
        let spec: PolicySpec = config::spec(policy)?;
        Ok(Self {
            name: meta::name(policy).to_owned(),
            matcher: AdmissionMatcher::from_match_resources(
                spec.match_constraints.as_ref().unwrap_or(&MatchResources::default()),
            ),
            param_kind: spec.param_kind.as_ref().map(PolicyParameterKind::new),
            ignores_errors: text(&spec.failure_policy) == "Ignore",
            is_reinvocable: text(&spec.reinvocation_policy) == "IfNeeded",
            spec,
            expressions: OnceLock::new(),
        })
    }

    pub fn expressions(&self) -> &CompiledPolicyExpressions {
        self.expressions.get_or_init(|| self.compile())
    }

    fn compile(&self) -> CompiledPolicyExpressions {
        let spec = &self.spec;
        let mut environment = Environment::admission();
        if self.param_kind.is_some() {
            environment = environment.with_params();
        }

        let mut match_conditions = Vec::new();
        for condition in items(&spec.match_conditions) {
            match_conditions.push(environment.compile(text(&condition.expression), ResultType::Bool));
        }

        let mut variables = Vec::new();
        for variable in items(&spec.variables) {
            let name = text(&variable.name);
            // A variable that does not compile is left out, so that only the expressions that use it fail.
            if let Ok(program) = environment.compile_variable(name, text(&variable.expression)) {
                variables.push((name.to_owned(), program));
            }
        }

        let mut audit_annotations = Vec::new();
        for annotation in items(&spec.audit_annotations) {
            let value = environment.compile(text(&annotation.value_expression), ResultType::StringOrNull);
            audit_annotations.push((text(&annotation.key).to_owned(), value));
        }

        let for_messages = environment.clone().without_authorizer();
        let validations =
            items(&spec.validations).iter().map(|item| compile_validation(item, &environment, &for_messages)).collect();
        let for_patches = environment.with_patch_types();
        let mutations = items(&spec.mutations).iter().map(|item| compile_mutation(item, &for_patches)).collect();
        CompiledPolicyExpressions { match_conditions, variables, validations, audit_annotations, mutations }
    }
}

fn compile_validation(
    validation: &Validation,
    environment: &Environment,
    for_messages: &Environment,
) -> PolicyValidation {
    let expression = text(&validation.expression);
    PolicyValidation {
        expression: environment.compile(expression, ResultType::Bool),
        message_expression: match text(&validation.message_expression) {
            "" => None,
            source => Some(for_messages.compile(source, ResultType::String)),
        },
        message: match text(&validation.message).trim() {
            "" => format!("failed expression: {}", expression.trim()),
            message => message.to_owned(),
        },
        reason: validation.reason.clone(),
    }
}

fn compile_mutation(mutation: &Mutation, environment: &Environment) -> PolicyMutation {
    let compile = |patch: &Option<Expression>, result: ResultType| {
        let source = patch.as_ref().map_or("", |patch| text(&patch.expression));
        environment.compile(source, result)
    };
    if text(&mutation.patch_type) == "JSONPatch" {
        PolicyMutation::JsonPatch(compile(&mutation.json_patch, ResultType::JsonPatch))
    } else {
        PolicyMutation::ApplyConfiguration(compile(&mutation.apply_configuration, ResultType::ApplyConfiguration))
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
    pub fn new(binding: &Value) -> Result<Self, DecodeError> {
        let spec: BindingSpec = config::spec(binding)?;
        Ok(Self {
            name: meta::name(binding).to_owned(),
            policy_name: spec.policy_name.unwrap_or_default(),
            matcher: AdmissionMatcher::from_match_resources(&spec.match_resources.unwrap_or_default()),
            param_ref: spec.param_ref.map(PolicyParameterReference::new),
            actions: spec.validation_actions.unwrap_or_default(),
        })
    }
}
