//! Evaluates ValidatingAdmissionPolicies, and turns failed validations into a denial, warnings and audit annotations.

use std::collections::BTreeMap;

use objects::cel::{Activation, CostBudget};
use serde_json::{Value, json};

use super::compiled::PolicyValidation;
use super::evaluation::{PolicyEvaluator, PolicyExpressionError};
use super::{PolicyDenial, PolicyInvocation, denied_status, object_name};
use crate::admission::dynamic::{DynamicAdmissionRequest, VersionedAdmissionAttributes};
use crate::admission::{AdmissionError, AdmissionOutput};

/// The audit annotation that lists the failed validations of bindings with the action `Audit`.
const FAILURES_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";
/// Maximum size of the result of a `messageExpression`, in bytes. A longer one is not used.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
/// Maximum size of the result of a `valueExpression`, in bytes. A longer one is truncated.
const MAX_ANNOTATION_VALUE_BYTES: usize = 10 * 1024;
/// Maximum number of warnings, of audited failures and of audit annotation values of one request, each.
const MAX_REPORTED_ITEMS: usize = 100;

/// Evaluates all invocations, so that every warning and audit annotation is recorded, and returns the first denial.
pub(super) async fn dispatch(
    invocations: Vec<Result<PolicyInvocation, PolicyDenial>>,
    request: &mut DynamicAdmissionRequest<'_>,
) -> Result<(), AdmissionError> {
    let mut evaluator = PolicyEvaluator::default();
    let mut report = PolicyValidationReport::default();
    for invocation in invocations {
        let invocation = match invocation {
            Ok(invocation) => invocation,
            Err(denial) => {
                report.deny(denial);
                continue;
            }
        };
        match request.versioned(&invocation.version).await {
            Ok(attributes) => evaluate(&invocation, &attributes, request, &mut evaluator, &mut report),
            Err(error) if error.is_overloaded() => return Err(error),
            Err(_) if invocation.policy.ignores_errors => {}
            Err(error) => {
                let message = format!("failed to configure binding: failed to convert object version: {error}");
                report.deny(invocation.denial(message, None));
            }
        }
        if evaluator.is_exhausted && invocation.policy.ignores_errors {
            report.add_failure(&invocation, 0, &PolicyExpressionError::BudgetExhausted.to_string(), None);
        }
    }
    report.finish(&mut request.diagnostics).map_or(Ok(()), |denial| Err(denial_error(denial, request)))
}

fn evaluate(
    invocation: &PolicyInvocation,
    attributes: &VersionedAdmissionAttributes,
    request: &DynamicAdmissionRequest<'_>,
    evaluator: &mut PolicyEvaluator,
    report: &mut PolicyValidationReport,
) {
    match evaluator.conditions_hold(invocation, attributes, request) {
        Ok(true) => {}
        Ok(false) => return,
        Err(error) => return report.add_error(invocation, 0, &error),
    }
    let expressions = invocation.policy.expressions();
    let activation = invocation.activation(attributes, request);
    let mut budget = CostBudget::per_request();
    for (index, validation) in expressions.validations.iter().enumerate() {
        match evaluator.evaluate(&validation.expression, &activation, &mut budget) {
            Ok(value) if value.as_bool() == Some(true) => {}
            Ok(_) => {
                let message = failure_message(validation, &activation, evaluator, &mut budget);
                evaluator.charge(message.len() as u64);
                report.add_failure(invocation, index, &message, validation.reason.as_deref());
            }
            Err(error @ PolicyExpressionError::BudgetExhausted) => return report.add_error(invocation, index, &error),
            Err(error) => report.add_error(invocation, index, &error),
        }
    }
    let mut budget = CostBudget::per_request();
    for (key, expression) in &expressions.audit_annotations {
        match evaluator.evaluate(expression, &activation, &mut budget) {
            Ok(value) => report.add_annotation(invocation, key, value.as_str().unwrap_or("").trim()),
            Err(error @ PolicyExpressionError::BudgetExhausted) => return report.add_error(invocation, 0, &error),
            Err(_) if invocation.policy.ignores_errors => {}
            // As in Kubernetes, this denies the request whatever the binding's actions are.
            Err(error) => report.deny(invocation.denial(error.to_string(), None)),
        }
    }
}

/// Returns the result of a failed validation's `messageExpression` if it is one line of text, or else its `message`.
fn failure_message(
    validation: &PolicyValidation,
    activation: &Activation<'_>,
    evaluator: &mut PolicyEvaluator,
    budget: &mut CostBudget,
) -> String {
    let expression = validation.message_expression.as_ref();
    let result = expression.and_then(|expression| evaluator.evaluate(expression, activation, budget).ok());
    let message = result.as_ref().and_then(|result| result.as_str()).unwrap_or("").trim();
    if message.is_empty() || message.len() > MAX_MESSAGE_BYTES || message.contains('\n') {
        return validation.message.clone();
    }
    message.to_owned()
}

/// The combined result of all validating policies for one request.
#[derive(Default)]
struct PolicyValidationReport {
    first_denial: Option<PolicyDenial>,
    warnings: Vec<String>,
    audited_failures: Vec<Value>,
    /// The distinct values of each audit annotation. There are several if bindings or parameters differ.
    annotations: BTreeMap<String, Vec<String>>,
    annotation_values: usize,
}

impl PolicyValidationReport {
    fn deny(&mut self, denial: PolicyDenial) {
        self.first_denial.get_or_insert(denial);
    }

    /// Treats an error as a failed validation, unless the failure policy is `Ignore`.
    fn add_error(&mut self, invocation: &PolicyInvocation, index: usize, error: &PolicyExpressionError) {
        if !invocation.policy.ignores_errors {
            self.add_failure(invocation, index, &error.to_string(), None);
        }
    }

    /// Carries out the binding's `validationActions` for the failed validation at `index`.
    fn add_failure(&mut self, invocation: &PolicyInvocation, index: usize, message: &str, reason: Option<&str>) {
        let policy = &invocation.policy.name;
        let binding = &invocation.binding.name;
        let actions = &invocation.binding.actions;
        for action in actions {
            match action.as_str() {
                "Deny" if self.first_denial.is_none() => {
                    self.deny(invocation.denial(message.to_owned(), reason.map(str::to_owned)));
                }
                "Warn" if self.warnings.len() < MAX_REPORTED_ITEMS => self.warnings.push(format!(
                    "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{binding}': {message}"
                )),
                "Audit" if self.audited_failures.len() < MAX_REPORTED_ITEMS => self.audited_failures.push(json!({
                    "message": message, "policy": policy, "binding": binding,
                    "expressionIndex": index, "validationActions": actions,
                })),
                _ => {}
            }
        }
    }

    fn add_annotation(&mut self, invocation: &PolicyInvocation, key: &str, value: &str) {
        if value.is_empty() || self.annotation_values >= MAX_REPORTED_ITEMS {
            return;
        }
        let value = &value[..value.floor_char_boundary(MAX_ANNOTATION_VALUE_BYTES)];
        let values = self.annotations.entry(format!("{}/{key}", invocation.policy.name)).or_default();
        if !values.iter().any(|known| known == value) {
            values.push(value.to_owned());
            self.annotation_values += 1;
        }
    }

    /// Moves the warnings and audit annotations to `diagnostics`, and returns the first denial.
    fn finish(self, diagnostics: &mut AdmissionOutput) -> Option<PolicyDenial> {
        diagnostics.warnings.extend(self.warnings);
        let annotations = &mut diagnostics.audit_annotations;
        annotations.extend(self.annotations.into_iter().map(|(key, values)| (key, values.join(", "))));
        if !self.audited_failures.is_empty() {
            annotations.push((FAILURES_ANNOTATION.to_owned(), Value::from(self.audited_failures).to_string()));
        }
        self.first_denial
    }
}

fn denial_error(denial: PolicyDenial, request: &DynamicAdmissionRequest<'_>) -> AdmissionError {
    let binding = denial.binding.map(|binding| format!(" with binding '{binding}'")).unwrap_or_default();
    let cause = format!("ValidatingAdmissionPolicy '{}'{binding} denied request: {}", denial.policy, denial.message);
    let reason = denial.reason.as_deref().unwrap_or("Invalid");
    let code = match reason {
        "Forbidden" => 403,
        "RequestEntityTooLarge" => 413,
        _ => 422,
    };
    let message =
        format!("{} {:?} is forbidden: {cause}", request.target.kind.qualified_plural(), object_name(request));
    denied_status(request, (code, reason), message, &[cause])
}
