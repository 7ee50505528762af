//! Compiled expressions, and the inputs with which they are evaluated.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use ::cel::context::VariableResolver;
use ::cel::{ResolveResult, Value};
use parking_lot::Mutex;

use super::budget::{self, CostBudget, EvaluationError, UNIT, charge, failure};
use super::checker::CheckedProgram;
use super::environment::{AUTHORIZER_VARIABLE, REQUEST_RESOURCE_VARIABLE};
use super::library::{self, ActivationRequest, AuthorizationCheck, Authorizer};
use super::value::CelValue;

/// The stack that the evaluation of a variable needs besides its expression, in levels of an expression.
const EVALUATION_DEPTH: usize = 3;

/// A compiled CEL expression. It is cheap to clone.
#[derive(Clone)]
pub struct Program {
    source: Arc<str>,
    checked: Arc<CheckedProgram>,
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Program").field(&self.source).finish()
    }
}

impl Program {
    pub(super) fn new(source: &str, checked: CheckedProgram) -> Self {
        Self { source: source.into(), checked: Arc::new(checked) }
    }

    /// Returns the text of the expression.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns whether the expression, or a policy variable that it uses, mentions a top-level name like `params`.
    pub fn references(&self, name: &str) -> bool {
        self.checked.references.contains(name)
    }

    /// Returns whether the expression contains `claims.<name>` or `claims.?<name>`.
    pub fn selects_claim(&self, name: &str) -> bool {
        self.checked.selected_claims.iter().any(|claim| claim == name)
    }

    /// Returns the estimated maximum cost of the expression, in cost units.
    pub(super) fn estimated_cost(&self) -> u64 {
        self.checked.cost
    }

    /// Evaluates the expression and subtracts its cost from `budget`.
    ///
    /// # Errors
    /// Fails if the expression fails, costs more than 1,000,000 units, or exhausts the budget.
    pub fn evaluate(&self, activation: &Activation<'_>, budget: &mut CostBudget) -> Result<CelValue, EvaluationError> {
        budget.spend(|| self.run(activation)).map(CelValue)
    }

    /// Evaluates an expression whose result must be a boolean.
    ///
    /// # Errors
    /// Fails as [`Self::evaluate`] does, or if the result has another type.
    pub fn evaluate_bool(&self, activation: &Activation<'_>, budget: &mut CostBudget) -> Result<bool, EvaluationError> {
        let result = self.evaluate(activation, budget)?;
        let wrong_type = || EvaluationError::Failed(format!("must evaluate to bool but got {}", result.type_name()));
        result.as_bool().ok_or_else(wrong_type)
    }

    fn run(&self, activation: &Activation<'_>) -> ResolveResult {
        charge(UNIT + self.checked.logic_ticks)?;
        budget::reserve_depth(self.checked.depth + EVALUATION_DEPTH)?;
        let mut scope = library::new_scope();
        scope.set_variable_resolver(activation);
        library::resolve(&self.checked.expression, &scope)
    }
}

/// The values of the variables with which CEL expressions are evaluated. A variable that is not bound is `null`.
#[derive(Default)]
pub struct Activation<'a> {
    bindings: Vec<(&'static str, Value)>,
    variables: &'a [(String, Program)],
    /// The results of the policy variables that were used so far, by name.
    results: Mutex<BTreeMap<&'a str, ResolveResult>>,
    authorizer: Option<&'a dyn Authorizer>,
}

impl fmt::Debug for Activation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.bindings.iter().map(|(name, _)| name)).finish()
    }
}

impl<'a> Activation<'a> {
    /// Creates an activation without variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Binds a top-level variable such as `object`, in place of any earlier value.
    pub fn bind(mut self, name: &'static str, value: CelValue) -> Self {
        self.bindings.retain(|(bound, _)| *bound != name);
        self.bindings.push((name, library::export(value.0)));
        Self { results: Mutex::default(), ..self }
    }

    /// Sets the variables of a policy. Each is evaluated when it is first used, and only once.
    pub fn with_variables(self, variables: &'a [(String, Program)]) -> Self {
        Self { variables, results: Mutex::default(), ..self }
    }

    /// Binds `authorizer`. The checks of `authorizer.requestResource` start from `request_resource`.
    pub fn with_authorizer(self, authorizer: &'a dyn Authorizer, request_resource: AuthorizationCheck) -> Self {
        Self { authorizer: Some(authorizer), ..self }
            .bind(AUTHORIZER_VARIABLE, CelValue(library::authorizer_value()))
            .bind(REQUEST_RESOURCE_VARIABLE, CelValue(library::resource_check_value(request_resource)))
    }

    fn variable(&self, name: &str) -> ResolveResult {
        let results = || self.results.lock();
        if let Some(result) = results().get(name) {
            return result.clone();
        }
        charge(self.variables.len())?;
        let Some((name, program)) = self.variables.iter().find(|(known, _)| known == name) else {
            return Err(failure(format!("composited variable {name:?} fails to compile")));
        };
        let result = budget::with_own_limit(|| program.run(self)).map_err(|error| {
            failure(format!("composited variable {name:?} fails to evaluate: {}", budget::describe(error)))
        });
        // An exhausted budget says nothing about the variable, so that result is not kept.
        charge(0)?;
        results().insert(name.as_str(), result.clone());
        result
    }
}

impl VariableResolver for Activation<'_> {
    fn resolve(&self, name: &str) -> Option<Value> {
        Some(match ActivationRequest::from_name(name) {
            Some(ActivationRequest::Variable(name)) => ActivationRequest::response(self.variable(name)),
            Some(ActivationRequest::Authorization(check)) => {
                ActivationRequest::response(library::authorize(self.authorizer, check))
            }
            None => {
                self.bindings.iter().find(|(bound, _)| *bound == name).map_or(Value::Null, |(_, value)| value.clone())
            }
        })
    }
}
