//! The cost limits of evaluations, and their errors.
//!
//! The evaluator passes no state to the functions that it calls, so the meter of the running evaluation is local to the
//! thread. Only [`CostBudget::spend`] starts an evaluation, and it sets the whole meter.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use ::cel::ExecutionError;

use super::pattern::CompiledPattern;

/// The number of ticks in one of Kubernetes' cost units. Reading one byte of a string costs one tick.
pub(super) const UNIT: usize = 10;
/// Maximum cost of one expression, in ticks. Upstream: `PerCallLimit`.
const EXPRESSION_LIMIT_TICKS: i64 = 1_000_000 * UNIT as i64;
/// Maximum sum of the depths of an expression and of the variables that are being evaluated for it. Bounds the stack.
const MAX_TOTAL_DEPTH: usize = 300;

/// The regular expressions whose compilation a budget has paid for, by their source.
pub(super) type PaidPatterns = BTreeMap<String, Arc<CompiledPattern>>;

/// The remaining cost budget of the running evaluation. A negative number of ticks means that the limit is exceeded.
#[derive(Clone, Copy)]
struct CostMeter {
    expression_ticks: i64,
    budget_ticks: i64,
    depth: usize,
}

thread_local! {
    static METER: Cell<CostMeter> = const { Cell::new(CostMeter { expression_ticks: 0, budget_ticks: 0, depth: 0 }) };
    static PATTERNS: RefCell<PaidPatterns> = const { RefCell::new(BTreeMap::new()) };
}

/// The reason why a CEL expression has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    /// The expression is wrong for its input, for example because it selects a field that is absent.
    #[error("{0}")]
    Failed(String),
    /// The expression exceeded the cost limit of one expression.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimitExceeded,
    /// The expressions of the request exceeded their common budget. The caller must evaluate no more of them.
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    BudgetExhausted,
}

/// The cost that a group of CEL expressions may still incur, in Kubernetes' cost units.
#[derive(Debug)]
pub struct CostBudget {
    ticks: i64,
    patterns: PaidPatterns,
}

impl CostBudget {
    /// Creates the budget of one custom object or one policy binding. Upstream: `RuntimeCELCostBudget`.
    pub fn per_request() -> Self {
        Self::new(10_000_000)
    }

    /// Creates the budget of one list of match conditions. Upstream: `RuntimeCELCostBudgetMatchConditions`.
    pub fn for_match_conditions() -> Self {
        Self::new(2_500_000)
    }

    pub(super) fn new(units: i64) -> Self {
        Self { ticks: units * UNIT as i64, patterns: BTreeMap::new() }
    }

    /// Returns the number of cost units that are left in the budget.
    pub fn remaining(&self) -> u64 {
        self.ticks.max(0).unsigned_abs() / UNIT as u64
    }

    /// Runs `work` as one expression, and subtracts what it charges from the budget.
    pub(super) fn spend<T>(&mut self, work: impl FnOnce() -> Result<T, ExecutionError>) -> Result<T, EvaluationError> {
        METER.set(CostMeter { expression_ticks: EXPRESSION_LIMIT_TICKS, budget_ticks: self.ticks, depth: 0 });
        PATTERNS.set(std::mem::take(&mut self.patterns));
        // The libraries panic on some inputs, such as when they sort a list that contains NaN.
        let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(failure("internal error")));
        self.patterns = PATTERNS.take();
        let meter = METER.get();
        self.ticks = meter.budget_ticks;
        // The meter decides, because `||` and `&&` may have absorbed the error of a failed charge.
        if meter.budget_ticks < 0 {
            Err(EvaluationError::BudgetExhausted)
        } else if meter.expression_ticks < 0 {
            Err(EvaluationError::CostLimitExceeded)
        } else {
            result.map_err(|error| EvaluationError::Failed(describe(error)))
        }
    }
}

/// Charges the running evaluation for work that it is about to do. Once a charge has failed, all later ones fail.
pub(super) fn charge(ticks: usize) -> Result<(), ExecutionError> {
    let mut meter = METER.get();
    // Work that is refused is not done, so it takes no more from the budget than the expression had left.
    let ticks = i64::try_from(ticks).unwrap_or(i64::MAX).min(meter.expression_ticks + 1);
    meter.expression_ticks -= ticks;
    meter.budget_ticks = (meter.budget_ticks - ticks).max(-1);
    METER.set(meter);
    if meter.expression_ticks < 0 || meter.budget_ticks < 0 {
        return Err(failure(EvaluationError::CostLimitExceeded.to_string()));
    }
    Ok(())
}

/// Runs `work`, the evaluation of a policy variable, with its own cost limit but the budget of the running evaluation.
pub(super) fn with_own_limit<T>(work: impl FnOnce() -> Result<T, ExecutionError>) -> Result<T, ExecutionError> {
    let outer = METER.get();
    METER.set(CostMeter { expression_ticks: EXPRESSION_LIMIT_TICKS, ..outer });
    let result = work();
    let result = charge(0).and(result);
    METER.set(CostMeter { budget_ticks: METER.get().budget_ticks, ..outer });
    result
}

/// Accounts for the stack that an expression of the given depth needs, until its evaluation ends.
pub(super) fn reserve_depth(depth: usize) -> Result<(), ExecutionError> {
    let mut meter = METER.get();
    meter.depth += depth;
    METER.set(meter);
    if meter.depth > MAX_TOTAL_DEPTH { Err(failure("variables are nested too deeply")) } else { Ok(()) }
}

/// Gives access to the regular expressions that the budget of the running evaluation has paid for.
pub(super) fn with_paid_patterns<T>(access: impl FnOnce(&mut PaidPatterns) -> T) -> T {
    PATTERNS.with_borrow_mut(access)
}

/// Creates an evaluation error with exactly this message.
pub(super) fn failure(message: impl Into<String>) -> ExecutionError {
    ExecutionError::FunctionError { function: String::new(), message: message.into() }
}

/// Returns Kubernetes' wording of an evaluation error.
pub(super) fn describe(error: ExecutionError) -> String {
    match error {
        ExecutionError::FunctionError { message, .. } => message,
        ExecutionError::DivisionByZero(_) => "division by zero".to_owned(),
        ExecutionError::RemainderByZero(_) => "modulus by zero".to_owned(),
        ExecutionError::Overflow(_, ::cel::Value::UInt(_), _) => "unsigned integer overflow".to_owned(),
        ExecutionError::Overflow(_, ::cel::Value::Timestamp(_), _) => "timestamp overflow".to_owned(),
        ExecutionError::Overflow(..) => "integer overflow".to_owned(),
        // The other errors are about operands of the wrong type. Their texts show the operands, which may be secret.
        _ => "no such overload".to_owned(),
    }
}
