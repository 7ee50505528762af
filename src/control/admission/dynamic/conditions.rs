//! Evaluates the CEL `matchConditions` of a webhook, and provides the `authorizer` of all admission expressions.

use objects::cel::{
    Activation, AuthorizationCheck, AuthorizationDecision, Authorizer, CompileError, CostBudget, Environment,
    EvaluationError, Program, ResultType,
};
use objects::selector::FieldSelector;
use objects::typed::text;

use super::config::Expression;
use super::{DynamicAdmissionRequest, VersionedAdmissionAttributes};
use crate::auth::authorizer::{AuthorizationAttributes, UserIdentity, service_account_username};

/// The reason why it is unknown whether a request satisfies a list of match conditions.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum MatchConditionError {
    /// A stored expression does not compile.
    #[error("compilation error: {0}")]
    Compile(CompileError),
    /// An expression failed or exceeded its cost limit.
    #[error("expression '{expression}' resulted in error: {error}")]
    Evaluation {
        /// The source of the expression.
        expression: String,
        /// The failure of its evaluation.
        error: EvaluationError,
    },
    /// The expressions together exceeded their cost budget.
    #[error("{}", EvaluationError::BudgetExhausted)]
    BudgetExhausted,
}

/// The compiled `matchConditions` of one webhook. Upstream: `matchconditions.Matcher`.
#[derive(Debug, Default)]
pub struct MatchConditions(Vec<Result<Program, CompileError>>);

impl MatchConditions {
    /// Compiles a list of `MatchCondition`s. An expression that does not compile fails the requests that reach it.
    pub fn compile(conditions: &[Expression]) -> Self {
        let sources = conditions.iter().map(|condition| text(&condition.expression));
        Self(sources.map(|source| Environment::admission().compile(source, ResultType::Bool)).collect())
    }

    /// Returns whether a request satisfies all conditions.
    ///
    /// # Errors
    /// Returns the first failure of an expression, unless another expression is false.
    pub fn evaluate(
        &self,
        request: &DynamicAdmissionRequest<'_>,
        attributes: &VersionedAdmissionAttributes,
    ) -> Result<bool, MatchConditionError> {
        if self.0.is_empty() {
            return Ok(true);
        }
        let activation = attributes.bind(Activation::new()).with_authorizer(request, request.request_resource());
        let mut budget = CostBudget::for_match_conditions();
        let mut failure = None;
        for program in &self.0 {
            let error = match program {
                Err(error) => MatchConditionError::Compile(error.clone()),
                Ok(program) => match program.evaluate_bool(&activation, &mut budget) {
                    Ok(true) => continue,
                    Ok(false) => return Ok(false),
                    Err(EvaluationError::BudgetExhausted) => return Err(MatchConditionError::BudgetExhausted),
                    Err(error) => MatchConditionError::Evaluation { expression: program.source().to_owned(), error },
                },
            };
            failure.get_or_insert(error);
        }
        failure.map_or(Ok(true), Err)
    }
}

impl Authorizer for DynamicAdmissionRequest<'_> {
    fn authorize(&self, check: &AuthorizationCheck) -> AuthorizationDecision {
        let account = check.service_account.as_ref().map(|(namespace, name)| UserIdentity {
            name: service_account_username(namespace, name),
            groups: vec!["system:serviceaccounts".into(), format!("system:serviceaccounts:{namespace}")],
            ..UserIdentity::default()
        });
        let attributes = AuthorizationAttributes {
            verb: check.verb.clone(),
            group: check.group.clone(),
            resource: check.resource.clone(),
            subresource: check.subresource.clone(),
            namespace: check.namespace.clone(),
            name: check.name.clone(),
            path: check.path.clone().unwrap_or_default(),
            // A selector only narrows a request, so a malformed one is safe to leave out.
            fields: FieldSelector::parse(&check.field_selector).unwrap_or_default(),
        };
        let decision = self.authorizer().decide(account.as_ref().unwrap_or(self.user), &attributes, self.state);
        AuthorizationDecision { allowed: decision.allowed, reason: decision.reason, error: None }
    }
}
