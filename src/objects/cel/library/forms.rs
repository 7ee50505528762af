//! The functions that decide themselves which of their arguments are evaluated, and how often: macros, selections and
//! literals of containers. Only the checker creates calls of them.
//!
//! The evaluator's own comprehensions are not used. They copy their result at every step, have only one variable, and
//! stop at an error that a later item would absorb.

use std::collections::BTreeMap;

use ::cel::common::ast::{Expr, LiteralValue};
use ::cel::objects::Key;
use ::cel::{Context, ExecutionError, IdedExpr, ResolveResult, Value};

use super::conversions::TypeValue;
use super::operators::{self, ElementAccess};
use super::{ActivationRequest, authorizer, export, resolve};
use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::value::{
    self, BYTES_PER_TICK, ITEM_TICKS, ListValue, MapOrigin, MapValue, OptionalValue, byte_length, downcast,
    limit_depth, operand,
};

/// `(operand, 'field')`: `a.b`, `a.?b` and `has(a.b)`.
pub(in crate::cel) const SELECT: &str = "@select";
pub(in crate::cel) const OPTIONAL_SELECT: &str = "@optionalSelect";
pub(in crate::cel) const HAS: &str = "@has";
/// `('name')`: the value of a policy's variable, and the type with a name.
pub(in crate::cel) const VARIABLE: &str = "@variable";
pub(in crate::cel) const TYPE: &str = "@type";
/// `(item, …)`: a list.
pub(in crate::cel) const LIST: &str = "@list";
/// `('type name', key, value, …)`: an initializer, or a map if the type name is empty.
pub(in crate::cel) const MAP: &str = "@map";
/// `(optional)`: marks an item of a list, or a value of a map, that is left out if it is empty.
pub(in crate::cel) const OPTIONAL_ENTRY: &str = "@optionalEntry";

type FormCall = fn(&str, &[IdedExpr], &Context<'_>) -> ResolveResult;

/// The forms by name. They take the place of a library's function with the same name.
pub(super) const FORMS: [(&str, FormCall); 19] = [
    (SELECT, select),
    (OPTIONAL_SELECT, select),
    (HAS, select),
    (VARIABLE, named_value),
    (TYPE, named_value),
    (LIST, list),
    (MAP, map),
    ("all", quantify),
    ("exists", quantify),
    ("existsOne", exists_one),
    ("transformList", transform_list),
    ("sortBy", transform_list),
    ("transformMap", transform_map),
    ("transformMapEntry", transform_map),
    ("optMap", map_optional),
    ("optFlatMap", map_optional),
    ("or", alternative),
    ("orValue", alternative),
    ("check", check),
];

fn text(expression: &IdedExpr) -> &str {
    match &expression.expr {
        Expr::Literal(LiteralValue::String(text)) => text.inner(),
        _ => "",
    }
}

fn resolve_bool(expression: &IdedExpr, scope: &Context<'_>) -> Result<bool, ExecutionError> {
    match resolve(expression, scope)? {
        Value::Bool(flag) => Ok(flag),
        _ => Err(ExecutionError::NoSuchOverload),
    }
}

fn select(form: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let [container, field] = args else { return Err(ExecutionError::NoSuchOverload) };
    let access = match form {
        SELECT => ElementAccess::Required,
        HAS => ElementAccess::Presence,
        _ => ElementAccess::Optional,
    };
    let field = text(field);
    charge(field.len() / 4)?;
    operators::access(&resolve(container, scope)?, access, |container| {
        let found = downcast::<MapValue>(container).and_then(|map| map.field(field));
        Ok(found.cloned().ok_or_else(|| format!("no such key: {field}")))
    })
}

fn named_value(form: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let name = args.first().map_or("", text);
    if form == TYPE {
        charge(name.len())?;
        return Ok(value::opaque(TypeValue(name.to_owned())));
    }
    ActivationRequest::Variable(name).send(scope)
}

/// Evaluates an item of a list or a value of a map; `None` if it is left out.
fn resolve_entry(expression: &IdedExpr, scope: &Context<'_>) -> Result<Option<Value>, ExecutionError> {
    charge(ITEM_TICKS)?;
    if let Expr::Call(call) = &expression.expr
        && let [optional] = call.args.as_slice()
        && call.func_name.ends_with(OPTIONAL_ENTRY)
    {
        return Ok(operand::<OptionalValue>(&resolve(optional, scope)?)?.value.clone());
    }
    resolve(expression, scope).map(Some)
}

fn list(_: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    charge(2 * UNIT)?;
    let mut items = Vec::new();
    for item in args {
        items.extend(resolve_entry(item, scope)?);
    }
    limit_depth(value::list(items))
}

fn map(_: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let [name, pairs @ ..] = args else { return Err(ExecutionError::NoSuchOverload) };
    charge(10 * UNIT + text(name).len())?;
    let mut entries = BTreeMap::new();
    for [key, entry] in pairs.as_chunks::<2>().0 {
        let key = map_key(resolve(key, scope)?)?;
        entries.extend(resolve_entry(entry, scope)?.map(|entry| (key, entry)));
    }
    let origin = if text(name).is_empty() { MapOrigin::Map } else { MapOrigin::Initializer(text(name).to_owned()) };
    limit_depth(value::map(entries, origin))
}

fn map_key(key: Value) -> Result<Key, ExecutionError> {
    charge(UNIT + byte_length(&key) / BYTES_PER_TICK)?;
    key.try_into().map_err(|key: Value| failure(format!("unsupported map key type: {}", value::type_name(&key))))
}

/// The arguments of a macro that iterates: `(range, ticks per step, 'first', 'second', filter, body)`. The name of
/// the second variable is empty if there is only one.
struct Comprehension<'a> {
    range: Value,
    step_ticks: usize,
    first: &'a str,
    second: &'a str,
    filter: &'a IdedExpr,
    body: &'a IdedExpr,
}

impl<'a> Comprehension<'a> {
    fn new(args: &'a [IdedExpr], scope: &Context<'_>) -> Result<Self, ExecutionError> {
        let [range, ticks, first, second, filter, body] = args else { return Err(ExecutionError::NoSuchOverload) };
        let Expr::Literal(LiteralValue::UInt(ticks)) = &ticks.expr else { return Err(ExecutionError::NoSuchOverload) };
        let first = text(first);
        let second = text(second);
        let step_ticks = 3 * UNIT + *ticks.inner() as usize + (first.len() + second.len()) / 4;
        Ok(Self { range: resolve(range, scope)?, step_ticks, first, second, filter, body })
    }

    /// Calls `step` with the index or key of each item that passes the filter, the value of the first variable, and the
    /// value of the body. Stops when `step` returns false.
    fn run(
        &self,
        scope: &Context<'_>,
        step: &mut dyn FnMut(Value, Value, ResolveResult) -> Result<bool, ExecutionError>,
    ) -> Result<(), ExecutionError> {
        let list = downcast::<ListValue>(&self.range);
        let items: Box<dyn Iterator<Item = (Value, &Value)> + '_> = match list {
            Some(list) => Box::new((0..).map(Value::Int).zip(&list.items)),
            None => Box::new(operand::<MapValue>(&self.range)?.entries.iter().map(|(key, item)| (key.into(), item))),
        };
        let mut scope = scope.new_inner_scope();
        for (key, item) in items {
            charge(self.step_ticks)?;
            let first = if list.is_some() && self.second.is_empty() { item.clone() } else { key.clone() };
            scope.add_variable_from_value(self.first, export(first.clone()));
            if !self.second.is_empty() {
                scope.add_variable_from_value(self.second, export(item.clone()));
            }
            if resolve_bool(self.filter, &scope)? && !step(key, first, resolve(self.body, &scope))? {
                break;
            }
        }
        Ok(())
    }
}

/// `all` and `exists`. As with `&&` and `||`, an item that decides the result absorbs the errors of the others.
fn quantify(form: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let decisive = form == "exists";
    let mut result = Ok(Value::Bool(!decisive));
    Comprehension::new(args, scope)?.run(scope, &mut |_, _, body| {
        match body {
            Ok(Value::Bool(flag)) if flag == decisive => {
                result = Ok(Value::Bool(decisive));
                return Ok(false);
            }
            Ok(Value::Bool(_)) => {}
            other if result.is_ok() => result = other.and(Err(ExecutionError::NoSuchOverload)),
            _ => {}
        }
        Ok(true)
    })?;
    result
}

fn exists_one(_: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let mut count = 0;
    Comprehension::new(args, scope)?.run(scope, &mut |_, _, body| {
        let Value::Bool(flag) = body? else { return Err(ExecutionError::NoSuchOverload) };
        count += usize::from(flag);
        Ok(true)
    })?;
    Ok(Value::Bool(count == 1))
}

/// `map`, `filter` and `transformList`, and `sortBy`, which orders the items by the values of its body.
fn transform_list(form: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let mut pairs = Vec::new();
    Comprehension::new(args, scope)?.run(scope, &mut |_, item, body| {
        charge(2 * ITEM_TICKS)?;
        pairs.push((body?, item));
        Ok(true)
    })?;
    if form == "sortBy" {
        return super::lists::sort_by_key(pairs);
    }
    limit_depth(value::list(pairs.into_iter().map(|(body, _)| body).collect()))
}

fn transform_map(form: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    charge(10 * UNIT)?;
    let mut entries = BTreeMap::new();
    let mut insert = |key: Value, entry: Value| -> Result<(), ExecutionError> {
        let key = map_key(key)?;
        if entries.insert(key.clone(), entry).is_some() {
            charge(byte_length(&Value::from(&key)))?;
            return Err(failure(format!("insert failed: key {key} already exists")));
        }
        Ok(())
    };
    Comprehension::new(args, scope)?.run(scope, &mut |key, _, body| {
        let body = body?;
        if form == "transformMap" {
            insert(key, body)?;
        } else {
            let mut added = operand::<MapValue>(&body)?.entries.iter();
            added.try_for_each(|(key, entry)| insert(key.into(), entry.clone()))?;
        }
        Ok(true)
    })?;
    limit_depth(value::map(entries, MapOrigin::Map))
}

/// `optMap` and `optFlatMap`: `(optional, 'variable', body)`.
fn map_optional(form: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let [optional, variable, body] = args else { return Err(ExecutionError::NoSuchOverload) };
    let optional = resolve(optional, scope)?;
    let Some(present) = operand::<OptionalValue>(&optional)?.value.clone() else { return Ok(optional) };
    charge(text(variable).len() / 4)?;
    let mut scope = scope.new_inner_scope();
    scope.add_variable_from_value(text(variable), export(present));
    let result = resolve(body, &scope)?;
    if form == "optMap" { limit_depth(value::optional(Some(result))) } else { Ok(result) }
}

/// `or` and `orValue`, which evaluate their argument only if the optional is empty.
fn alternative(form: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let [optional, alternative] = args else { return Err(ExecutionError::NoSuchOverload) };
    let optional = resolve(optional, scope)?;
    match operand::<OptionalValue>(&optional)?.value.clone() {
        Some(present) => Ok(if form == "or" { optional } else { present }),
        None => resolve(alternative, scope),
    }
}

/// The authorizer's `check`, which needs the scope to reach the activation.
fn check(_: &str, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    let [builder, verb] = args else { return Err(ExecutionError::NoSuchOverload) };
    let check = authorizer::encode_check(&resolve(builder, scope)?, &resolve(verb, scope)?)?;
    ActivationRequest::Authorization(&check).send(scope)
}
