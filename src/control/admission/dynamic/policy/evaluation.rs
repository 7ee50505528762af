//! Evaluates the expressions of policies within their cost budgets.
//!
//! The budgets of Kubernetes apply to each invocation: one for its match conditions, one for its validations and
//! messages, one for its audit annotations and one for each mutation. Kubernetes limits their sum only by the timeout
//! of the request; here it is limited by [`MAX_PHASE_COST`], because evaluation has no clock.

use objects::cel::{Activation, CelValue, CompileError, CostBudget, EvaluationError};

use super::PolicyInvocation;
use super::compiled::PolicyExpression;
use crate::admission::dynamic::{DynamicAdmissionRequest, VersionedAdmissionAttributes};

/// Maximum cost of all policies in one phase of a write, in CEL cost units: five full budgets.
const MAX_PHASE_COST: u64 = 50_000_000;

/// The reason why an expression of a policy has no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum PolicyExpressionError {
    #[error("compilation error: {0}")]
    Compilation(CompileError),
    #[error("expression '{expression}' resulted in error: {error}")]
    Evaluation { expression: String, error: EvaluationError },
    /// The budget is used up, so no further expression that shares it is evaluated.
    #[error("{}", EvaluationError::BudgetExhausted)]
    BudgetExhausted,
}

/// Evaluates the policies of one phase of a write, and adds up their cost.
#[derive(Default)]
pub(super) struct PolicyEvaluator {
    cost: u64,
    /// Whether an expression was skipped because of [`MAX_PHASE_COST`]. No failure policy ignores this, or a request
    /// could bypass one policy by making others expensive.
    pub is_exhausted: bool,
}

impl PolicyInvocation {
    /// Returns the variables of the invocation's validations, audit annotations and mutations.
    pub(super) fn activation<'a>(
        &'a self,
        attributes: &VersionedAdmissionAttributes,
        request: &'a DynamicAdmissionRequest<'_>,
    ) -> Activation<'a> {
        condition_activation(self, attributes, request)
            .bind("namespaceObject", self.namespace.clone())
            .with_variables(&self.policy.expressions().variables)
    }
}

impl PolicyEvaluator {
    /// Evaluates one expression, and takes its cost from `budget`.
    pub fn evaluate(
        &mut self,
        expression: &PolicyExpression,
        activation: &Activation<'_>,
        budget: &mut CostBudget,
    ) -> Result<CelValue, PolicyExpressionError> {
        let program = expression.as_ref().map_err(|error| PolicyExpressionError::Compilation(error.clone()))?;
        if self.cost >= MAX_PHASE_COST {
            self.is_exhausted = true;
            return Err(PolicyExpressionError::BudgetExhausted);
        }
        let before = budget.remaining();
        let result = program.evaluate(activation, budget);
        // A constant costs nothing in CEL, but evaluating millions of them would.
        self.charge(before.saturating_sub(budget.remaining()).max(10));
        if result.is_err() {
            // The error quotes the expression.
            self.charge(program.source().len() as u64);
        }
        result.map_err(|error| match error {
            EvaluationError::BudgetExhausted => PolicyExpressionError::BudgetExhausted,
            error => PolicyExpressionError::Evaluation { expression: program.source().to_owned(), error },
        })
    }

    /// Adds work that is done outside of CEL to the cost of the phase.
    pub fn charge(&mut self, cost: u64) {
        self.cost = self.cost.saturating_add(cost);
    }

    /// Returns whether all match conditions of an invocation hold. One that is false outweighs the errors of others.
    pub fn conditions_hold(
        &mut self,
        invocation: &PolicyInvocation,
        attributes: &VersionedAdmissionAttributes,
        request: &DynamicAdmissionRequest<'_>,
    ) -> Result<bool, PolicyExpressionError> {
        let activation = condition_activation(invocation, attributes, request);
        let mut budget = CostBudget::for_match_conditions();
        let mut first_error = None;
        for condition in &invocation.policy.expressions().match_conditions {
            match self.evaluate(condition, &activation, &mut budget) {
                Ok(value) if value.as_bool() == Some(false) => return Ok(false),
                Ok(_) => {}
                Err(error @ PolicyExpressionError::BudgetExhausted) => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or(Ok(true), Err)
    }
}

/// Returns the variables of an invocation's match conditions. As in Kubernetes, their `namespaceObject` is null.
fn condition_activation<'a>(
    invocation: &PolicyInvocation,
    attributes: &VersionedAdmissionAttributes,
    request: &'a DynamicAdmissionRequest<'_>,
) -> Activation<'a> {
    attributes
        .bind(Activation::new())
        .bind("params", invocation.parameter.value.clone())
        .with_authorizer(request, request.request_resource())
}
