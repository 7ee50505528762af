//! Checks the macros that bind variables, such as `all` and `optMap`, and rewrites them to forms of the library.
//!
//! The parser expands the standard macros to comprehensions, and leaves the others as calls of methods.

use ::cel::IdedExpr;
use ::cel::common::ast::{CallExpr, ComprehensionExpr, Expr, LiteralValue, operators};

use super::cost::sum;
use super::literals::{LIST_COST, MAP_COST};
use super::{CheckResult, CheckedNode, ExpressionChecker, LocalVariable, TypeError, boolean, call, text};
use crate::cel::library::node;
use crate::cel::types::CelType;

/// A macro that iterates over a list or a map.
struct IterationMacro<'a> {
    /// The name of the library's form.
    form: &'a str,
    range: &'a IdedExpr,
    first: &'a str,
    /// The name of the second variable; empty if there is only one.
    second: &'a str,
    filter: Option<&'a IdedExpr>,
    body: &'a IdedExpr,
}

impl<'a> IterationMacro<'a> {
    /// Recovers the macro from which the parser made a comprehension. `map` and `filter` become `transformList`.
    fn from_comprehension(comprehension: &'a ComprehensionExpr) -> Option<Self> {
        let Expr::Call(step) = &comprehension.loop_step.expr else { return None };
        let appended_item = |addition: &'a CallExpr| match &addition.args.get(1)?.expr {
            Expr::List(list) => list.elements.first(),
            _ => None,
        };
        let (form, filter, body) = match (step.func_name.as_str(), step.args.as_slice()) {
            (operators::LOGICAL_AND, [_, body]) => ("all", None, body),
            (operators::LOGICAL_OR, [_, body]) => ("exists", None, body),
            (operators::ADD, _) => ("transformList", None, appended_item(step)?),
            (operators::CONDITIONAL, [condition, IdedExpr { expr: Expr::Call(addition), .. }, _]) => {
                match appended_item(addition) {
                    Some(body) => ("transformList", Some(condition), body),
                    None => ("existsOne", None, condition),
                }
            }
            _ => return None,
        };
        Some(Self { form, range: &comprehension.iter_range, first: &comprehension.iter_var, second: "", filter, body })
    }
}

/// Returns the name that a macro's argument declares.
fn variable_name(argument: &IdedExpr) -> Result<&str, TypeError> {
    match &argument.expr {
        Expr::Ident(name) => Ok(name),
        _ => Err(TypeError::new(argument.id, "argument must be a simple name")),
    }
}

impl<'a> ExpressionChecker<'a> {
    pub(super) fn expanded_macro(&mut self, id: u64, comprehension: &'a ComprehensionExpr) -> CheckResult {
        let iteration = IterationMacro::from_comprehension(comprehension);
        self.iteration(&iteration.ok_or_else(|| TypeError::new(id, "unsupported comprehension"))?)
    }

    /// Checks a call if it is a macro that the parser does not know, and returns `None` otherwise.
    pub(super) fn unexpanded_macro(&mut self, id: u64, parsed: &'a CallExpr) -> Option<CheckResult> {
        let range = parsed.target.as_deref()?;
        let name = parsed.func_name.as_str();
        let (first, second, filter, body) = match (name, parsed.args.as_slice()) {
            ("optMap" | "optFlatMap", [variable, body]) => {
                return Some(self.optional_macro(id, name, range, variable, body));
            }
            ("sortBy", [first, body]) => (first, None, None, body),
            ("all" | "exists" | "existsOne" | "exists_one", [first, second, body]) => (first, Some(second), None, body),
            ("transformList" | "transformMap" | "transformMapEntry", [first, second, filter @ .., body])
                if filter.len() <= 1 =>
            {
                (first, Some(second), filter.first(), body)
            }
            _ => return None,
        };
        let names = variable_name(first).and_then(|first| Ok((first, second.map_or(Ok(""), variable_name)?)));
        Some(names.and_then(|(first, second)| {
            if first == second {
                return Err(TypeError::new(id, format!("duplicate variable name: {first}")));
            }
            let form = if name == "exists_one" { "existsOne" } else { name };
            self.iteration(&IterationMacro { form, range, first, second, filter, body })
        }))
    }

    fn iteration(&mut self, iteration: &IterationMacro<'a>) -> CheckResult {
        let range = self.check(iteration.range)?;
        let outer_locals = self.locals.len();
        let outer_ticks = std::mem::take(&mut self.logic_ticks);
        let key_type = self.declare_iteration_variables(iteration, &range)?;
        let filter = match iteration.filter {
            Some(filter) => self.condition(filter)?,
            None => CheckedNode::computed(boolean(true), CelType::Bool, 0, 1),
        };
        let is_predicate = matches!(iteration.form, "all" | "exists" | "existsOne");
        let body = if is_predicate { self.condition(iteration.body) } else { self.check(iteration.body) }?;
        self.locals.truncate(outer_locals);
        let step_ticks = std::mem::replace(&mut self.logic_ticks, outer_ticks);
        rewrite_iteration(iteration, key_type, step_ticks, [range, filter, body])
    }

    /// Declares the variables of a macro, and returns the type of its range's keys or indexes.
    fn declare_iteration_variables(
        &mut self,
        iteration: &IterationMacro<'a>,
        range: &CheckedNode,
    ) -> Result<CelType, TypeError> {
        let (key, item) = match &range.ty {
            CelType::List(item) => (CelType::Int, CelType::clone(item)),
            CelType::Map(key, value) if iteration.form != "sortBy" => (CelType::clone(key), CelType::clone(value)),
            other if other.is_dynamic() => (CelType::Dyn, CelType::Dyn),
            other => {
                let reason = "cannot be range of a comprehension (must be list, map, or dynamic)";
                return Err(TypeError::new(iteration.range.id, format!("expression of type '{other}' {reason}")));
            }
        };
        let binds_only_item = iteration.second.is_empty() && matches!(range.ty, CelType::List(_));
        if binds_only_item {
            self.locals.push(LocalVariable { name: iteration.first, ty: item, declaration: range.element() });
        } else {
            self.locals.push(LocalVariable { name: iteration.first, ty: key.clone(), declaration: None });
            self.locals.push(LocalVariable { name: iteration.second, ty: item, declaration: range.element() });
        }
        Ok(key)
    }

    fn optional_macro(
        &mut self,
        id: u64,
        form: &str,
        optional: &'a IdedExpr,
        variable: &'a IdedExpr,
        body: &'a IdedExpr,
    ) -> CheckResult {
        let name = variable_name(variable)?;
        let optional = self.check(optional)?;
        let any_optional = CelType::optional(CelType::Unresolved);
        let ty = match &optional.ty {
            CelType::Optional(inner) => CelType::clone(inner),
            other if other.is_dynamic() => CelType::Dyn,
            other => return Err(TypeError::mismatch(id, &any_optional, other)),
        };
        self.locals.push(LocalVariable { name, ty, declaration: None });
        let body = self.check(body)?;
        self.locals.pop();
        let ty = match form {
            "optMap" => CelType::optional(body.ty.clone()),
            _ => body.ty.join(&any_optional).ok_or_else(|| TypeError::mismatch(id, &any_optional, &body.ty))?,
        };
        let cost = sum([optional.cost, body.cost, 1]);
        Ok(CheckedNode::computed(call(form, vec![optional.expression, text(name), body.expression]), ty, cost, 0))
    }
}

/// Creates the call of a macro's form from its checked range, filter and body.
fn rewrite_iteration(
    iteration: &IterationMacro<'_>,
    key_type: CelType,
    step_ticks: usize,
    [range, filter, body]: [Box<CheckedNode>; 3],
) -> CheckResult {
    // The costs, once and for each item, are those of the comprehension to which Kubernetes expands the macro.
    let (ty, fixed_cost, step_cost) = match iteration.form {
        "all" => (CelType::Bool, 1, 3),
        "exists" => (CelType::Bool, 1, 4),
        "existsOne" => (CelType::Bool, 2, 2),
        "transformList" => (CelType::list(body.ty.clone()), LIST_COST + 1, LIST_COST + 2),
        "sortBy" => (range.ty.clone(), LIST_COST + 1, LIST_COST + 2),
        "transformMap" => (CelType::map(key_type, body.ty.clone()), MAP_COST + 1, 3),
        _ => {
            let any_map = CelType::map(CelType::Unresolved, CelType::Unresolved);
            let ty =
                body.ty.join(&any_map).ok_or_else(|| TypeError::mismatch(iteration.body.id, &any_map, &body.ty))?;
            (ty, MAP_COST + 1, 2)
        }
    };
    let cost = sum([range.cost, fixed_cost, range.size.saturating_mul(sum([step_cost, filter.cost, body.cost]))]);
    let size = if matches!(ty, CelType::Bool) { 1 } else { range.size };
    let ticks = node(Expr::Literal(LiteralValue::UInt((step_ticks as u64).into())));
    let first = text(iteration.first);
    let second = text(iteration.second);
    let args = vec![range.expression, ticks, first, second, filter.expression, body.expression];
    Ok(CheckedNode::computed(call(iteration.form, args), ty, cost, size))
}
