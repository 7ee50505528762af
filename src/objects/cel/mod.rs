//! The Common Expression Language (CEL) as Kubernetes uses it: in the validation rules of CustomResourceDefinitions,
//! in match conditions and in admission policies. Upstream: `k8s.io/apiserver/pkg/cel`.
//!
//! The `cel` crate parses and evaluates expressions, and `kube-cel` supplies many of Kubernetes' functions. They have
//! no type checker and no cost limit, they copy a value whenever it is selected, and their maps have a random order.
//! This module wraps them:
//!
//! ```text
//! source ─▶ syntax ─────────▶ checker ───────────────────────▶ Program ─▶ evaluator of `cel` ─▶ library
//!           limits nesting,   checks types, estimates the cost,                                 charges the budget
//!           calls the parser  rewrites operations to calls
//! ```
//!
//! **Invariants:** the time, memory and stack of an evaluation are bounded, and its result and its cost depend only on
//! its inputs. Where a type or a size is in doubt, the checker accepts the expression and the budget bounds it.

mod budget;
mod checker;
mod environment;
mod grammar;
mod library;
mod pattern;
mod program;
mod rules;
mod syntax;
#[cfg(test)]
mod tests;
mod types;
mod value;

pub use budget::{CostBudget, EvaluationError};
pub use environment::{CompileError, Environment, ResultType};
pub use library::{AuthorizationCheck, AuthorizationDecision, Authorizer};
pub(crate) use pattern::{CompiledPattern, compile_cached};
pub use program::{Activation, Program};
pub use rules::{SchemaRules, validate_schema_rules};
pub use syntax::is_identifier;
pub use value::CelValue;
