//! The estimated cost of calls, with the formulas of Kubernetes. Upstream: `library.CostEstimator`.
//!
//! Kubernetes treats a size that it does not know as unlimited, and here it is 0. An estimate is therefore never higher
//! than that of Kubernetes, and equal to it if the expression uses only declared values and literals.

use ::cel::common::ast::{Expr, LiteralValue, operators};

use super::CheckedNode;
use crate::cel::types::CelType;

/// The estimated maximum cost of a call and its arguments, and the estimated maximum size of its result.
pub(super) struct CallEstimate {
    pub cost: u64,
    pub size: u64,
}

/// Returns the cost of reading a string of the given size.
fn traversal(size: u64) -> u64 {
    size.div_ceil(10)
}

/// Adds costs or sizes, without overflow.
pub(super) fn sum(parts: impl IntoIterator<Item = u64>) -> u64 {
    parts.into_iter().fold(0, u64::saturating_add)
}

/// Estimates a call whose result has the type `result`. The receiver of a method is the first argument.
pub(super) fn estimate_call(name: &str, result: &CelType, args: &[CheckedNode]) -> CallEstimate {
    if let (operators::CONDITIONAL, [condition, yes, no]) = (name, args) {
        let is_dynamic = result.is_dynamic();
        let size = if is_dynamic { yes.size.min(no.size) } else { yes.size.max(no.size) };
        return CallEstimate { cost: condition.cost.saturating_add(yes.cost.max(no.cost)), size };
    }
    let (cost, size) = own_cost_and_size(name, result, args);
    let is_scalar = matches!(
        result,
        CelType::Bool | CelType::Int | CelType::Uint | CelType::Double | CelType::Duration | CelType::Timestamp
    );
    CallEstimate { cost: sum(args.iter().map(|arg| arg.cost).chain([cost])), size: if is_scalar { 1 } else { size } }
}

fn own_cost_and_size(name: &str, result: &CelType, args: &[CheckedNode]) -> (u64, u64) {
    let size_of = |index: usize| args.get(index).map_or(0, |arg| arg.size);
    let first = size_of(0);
    let second = size_of(1);
    let is_text = |ty: &CelType| matches!(ty, CelType::String | CelType::Bytes);
    let is_list = |index: usize| args.get(index).is_some_and(|arg| matches!(arg.ty, CelType::List(_)));
    let item = args.first().and_then(CheckedNode::element).filter(|item| is_text(&item.ty));
    let item_size = item.map_or(0, |item| item.max_size);
    match name {
        operators::LOGICAL_AND | operators::LOGICAL_OR => (0, 0),
        operators::EQUALS | operators::NOT_EQUALS => (traversal(first.min(second)), 0),
        "_<_" | "_<=_" | "_>_" | "_>=_" if args.iter().any(|arg| is_text(&arg.ty)) => (traversal(first.min(second)), 0),
        operators::ADD if is_text(result) => (traversal(sum([first, second])), sum([first, second])),
        operators::ADD => (1, sum([first, second])),
        operators::IN if is_list(1) => (second, 0),
        "contains" => (traversal(first).saturating_mul(traversal(second)), 0),
        "startsWith" | "endsWith" => (traversal(second), 0),
        "matches" | "find" | "findAll" => (traversal(sum([first, 1])).saturating_mul(second.div_ceil(4)), first),
        "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf" if is_list(0) => {
            (first.saturating_mul(1 + traversal(item_size)), 0)
        }
        "lowerAscii" | "upperAscii" | "substring" | "trim" | "strings.quote" => (traversal(first), first),
        "indexOf" | "lastIndexOf" | "format" | "url" | "quantity" | "isQuantity" | "semver" | "isSemver" | "cidr"
        | "isCIDR" | "isIP" | "ip" => (traversal(first), 0),
        "ip.isCanonical" => (first.div_ceil(5), 0),
        "replace" => (first.div_ceil(5), first.min(first.saturating_mul(size_of(2)))),
        "split" => match args.get(2).map(|limit| &limit.expression.expr) {
            Some(Expr::Literal(LiteralValue::Int(limit))) => (first.div_ceil(5), limit.inner().unsigned_abs()),
            _ => (first.div_ceil(5), first),
        },
        "join" => {
            let size = sum([first.saturating_mul(item_size), first.saturating_sub(1).saturating_mul(second)]);
            (traversal(size), size)
        }
        "validate" => (traversal(second).saturating_mul(32), 0),
        "sets.contains" | "sets.intersects" => (sum([1, first.saturating_mul(second)]), 0),
        "sets.equivalent" => (sum([1, first.saturating_mul(second).saturating_mul(2)]), 0),
        "dyn" => (1, first),
        _ => (1, 0),
    }
}
