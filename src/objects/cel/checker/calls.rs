//! Checks calls of functions and operators against their signatures.

use ::cel::IdedExpr;
use ::cel::common::ast::{CallExpr, Expr, LiteralValue, operators};

use super::{CheckResult, CheckedNode, ExpressionChecker, LOGIC_TICKS, TypeError, call, cost};
use crate::cel::library::{self, FunctionOverload, forms, node};
use crate::cel::pattern;
use crate::cel::types::CelType;

/// The types that the type parameters of a signature stand for.
type TypeBindings = [CelType; 2];

impl<'a> ExpressionChecker<'a> {
    pub(super) fn call(&mut self, id: u64, parsed: &'a CallExpr) -> CheckResult {
        if let (operators::OPT_SELECT, [operand, field]) = (parsed.func_name.as_str(), parsed.args.as_slice())
            && let Expr::Literal(LiteralValue::String(field)) = &field.expr
        {
            return self.select(id, operand, field.inner(), forms::OPTIONAL_SELECT);
        }
        if let Some(checked) = self.unexpanded_macro(id, parsed) {
            return checked;
        }
        let (name, receiver) = self.function_name(parsed);
        let is_logical = name == operators::LOGICAL_AND || name == operators::LOGICAL_OR;
        let was_in_format = self.is_in_format;
        self.is_in_format |= name == "format";
        let mut args = Vec::new();
        for arg in receiver.into_iter().chain(&parsed.args) {
            args.push(*if is_logical { self.condition(arg) } else { self.check(arg) }?);
        }
        self.is_in_format = was_in_format;
        let ty = if is_logical { CelType::Bool } else { self.result_type(id, &name, receiver.is_some(), &args)? };
        check_literal_argument(&name, parsed, &args)?;
        Ok(self.rewrite_call(name, ty, args))
    }

    /// Returns the name of the called function and its receiver. In `sets.contains(…)`, `sets` is part of the name.
    fn function_name(&self, parsed: &'a CallExpr) -> (String, Option<&'a IdedExpr>) {
        let name = parsed.func_name.trim_start_matches('.');
        if let Some(Expr::Ident(namespace)) = parsed.target.as_ref().map(|target| &target.expr) {
            let qualified = format!("{namespace}.{name}");
            if !self.overloads(&qualified).is_empty() {
                return (qualified, None);
            }
        }
        (name.to_owned(), parsed.target.as_deref())
    }

    fn overloads(&self, name: &str) -> &'static [FunctionOverload] {
        if name.starts_with("jsonpatch.") && !self.environment.has_patch_types { &[] } else { library::overloads(name) }
    }

    /// Returns the result type of the overloads that accept the arguments; `dyn` if they disagree.
    fn result_type(&self, id: u64, name: &str, is_method: bool, args: &[CheckedNode]) -> Result<CelType, TypeError> {
        let overloads = self.overloads(name);
        if overloads.is_empty() {
            return Err(TypeError::undeclared(id, name));
        }
        let candidates = overloads.iter().filter(|it| it.is_method == is_method && it.parameters.len() == args.len());
        let results = candidates.filter_map(|overload| {
            let mut bindings = [CelType::Unresolved, CelType::Unresolved];
            let mut pairs = overload.parameters.iter().zip(args);
            let accepts = pairs.all(|(parameter, arg)| bind(parameter, &arg.ty, &mut bindings));
            accepts.then(|| substitute(&overload.result, &bindings))
        });
        results.reduce(|a, b| a.join(&b).unwrap_or(CelType::Dyn)).ok_or_else(|| {
            let mut types: Vec<_> = args.iter().map(|arg| arg.ty.to_string()).collect();
            let receiver = if is_method { types.remove(0) + "." } else { String::new() };
            let signature = format!("{receiver}({})", types.join(", "));
            TypeError::new(id, format!("found no matching overload for '{name}' applied to '{signature}'"))
        })
    }

    fn rewrite_call(&mut self, name: String, ty: CelType, args: Vec<CheckedNode>) -> Box<CheckedNode> {
        let estimate = cost::estimate_call(&name, &ty, &args);
        let element = args.first().filter(|_| name == operators::INDEX).and_then(CheckedNode::element);
        let args = args.into_iter().map(|arg| arg.expression).collect();
        let expression = match name.as_str() {
            operators::LOGICAL_AND | operators::LOGICAL_OR | operators::LOGICAL_NOT | operators::CONDITIONAL => {
                self.logic_ticks += LOGIC_TICKS;
                node(Expr::Call(CallExpr { func_name: name, target: None, args }))
            }
            _ => call(&name, args),
        };
        match element {
            Some(_) => CheckedNode::declared(expression, ty, estimate.cost, element),
            None => CheckedNode::computed(expression, ty, estimate.cost, estimate.size),
        }
    }
}

/// Returns whether an argument of type `given` may be passed for `parameter`, and widens the bindings to cover it.
fn bind(parameter: &CelType, given: &CelType, bindings: &mut TypeBindings) -> bool {
    match (parameter, given) {
        (CelType::Parameter(index), _) => {
            let Some(joined) = bindings[*index].join(given) else { return false };
            bindings[*index] = joined;
            true
        }
        (CelType::List(inner), CelType::List(given)) | (CelType::Optional(inner), CelType::Optional(given)) => {
            bind(inner, given, bindings)
        }
        (CelType::Map(key, value), CelType::Map(given_key, given_value)) => {
            bind(key, given_key, bindings) && bind(value, given_value, bindings)
        }
        (CelType::List(inner) | CelType::Optional(inner), _) if given.is_dynamic() => bind(inner, given, bindings),
        (CelType::Map(key, value), _) if given.is_dynamic() => {
            bind(key, given, bindings) && bind(value, given, bindings)
        }
        _ => parameter.join(given).is_some(),
    }
}

fn substitute(ty: &CelType, bindings: &TypeBindings) -> CelType {
    match ty {
        CelType::Parameter(index) => bindings[*index].clone(),
        CelType::List(item) => CelType::list(substitute(item, bindings)),
        CelType::Optional(value) => CelType::optional(substitute(value, bindings)),
        other => other.clone(),
    }
}

/// Rejects a literal that is not a valid regular expression, duration or timestamp where one is needed.
fn check_literal_argument(name: &str, parsed: &CallExpr, args: &[CheckedNode]) -> Result<(), TypeError> {
    let (position, is_valid): (usize, fn(&str) -> bool) = match name {
        "matches" | "find" | "findAll" => (1, pattern::is_well_formed),
        "duration" => (0, |text| library::parse_duration(text).is_some()),
        "timestamp" => (0, |text| library::parse_timestamp(text).is_some()),
        _ => return Ok(()),
    };
    let literal = parsed.target.as_deref().into_iter().chain(&parsed.args).zip(args).nth(position);
    if let Some((parsed, checked)) = literal
        && let Expr::Literal(LiteralValue::String(text)) = &checked.expression.expr
        && !is_valid(text.inner())
    {
        return Err(TypeError::new(parsed.id, format!("invalid {name} argument")));
    }
    Ok(())
}
