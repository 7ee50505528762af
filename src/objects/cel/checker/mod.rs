//! One walk over a parsed expression that checks its types, estimates its cost, and rewrites it for the evaluator.
//!
//! The walk stops at the first error. It infers no type that is more exact than the one that Kubernetes infers, and no
//! larger size, so that it accepts whatever Kubernetes accepts. Upstream: the `checker` package of `cel-go`.

mod calls;
mod cost;
mod literals;
mod macros;

use std::collections::BTreeSet;
use std::sync::Arc;

use ::cel::IdedExpr;
use ::cel::common::ast::{CallExpr, Expr, LiteralValue};

use super::environment::{AUTHORIZER_VARIABLE, CLAIMS_VARIABLE, CompileError, Environment, REQUEST_RESOURCE_VARIABLE};
use super::library::{self, forms, node};
use super::syntax::{MAX_DEPTH, MaskedSource, SourceError, TOO_DEEP};
use super::types::{self, CelType, ValueDeclaration};

/// Maximum nesting of lists, maps and optionals in a type.
const MAX_TYPE_DEPTH: usize = 64;
/// The cost of one node that the evaluator handles without calling a function, such as `&&`, in ticks.
const LOGIC_TICKS: usize = 3;

const TYPE_NAMES: &str = "bool bytes double int uint string list map null_type type optional_type \
                          google.protobuf.Duration google.protobuf.Timestamp";

/// An expression that passed the checker.
pub(super) struct CheckedProgram {
    /// The rewritten expression.
    pub expression: IdedExpr,
    pub ty: CelType,
    /// Whether the expression is only a path to a declared variable or field.
    pub is_declared: bool,
    /// The estimated maximum cost, in cost units.
    pub cost: u64,
    /// The cost of the logical operators outside of macros, in ticks. No function charges for them.
    pub logic_ticks: usize,
    /// The depth of the syntax tree.
    pub depth: usize,
    /// The top-level variables that the expression uses.
    pub references: BTreeSet<&'static str>,
    /// The fields that the expression selects from the variable `claims`.
    pub selected_claims: Vec<String>,
}

/// Parses, checks and rewrites an expression.
pub(super) fn check(environment: &Environment, source: &str) -> Result<CheckedProgram, CompileError> {
    let invalid = |error: SourceError| CompileError::Invalid(error.render(source));
    let masked = MaskedSource::new(source).map_err(invalid)?;
    let parsed = masked.parse().map_err(invalid)?;
    let mut checker = ExpressionChecker {
        environment,
        masked: &masked,
        locals: Vec::new(),
        references: BTreeSet::new(),
        selected_claims: Vec::new(),
        logic_ticks: 0,
        depth: 0,
        max_depth: 0,
        is_in_format: false,
    };
    let root = checker.check(&parsed).map_err(|error| invalid(masked.error_at_node(error.node, &error.message)))?;
    Ok(CheckedProgram {
        is_declared: root.declaration.is_some(),
        expression: root.expression,
        ty: root.ty,
        cost: root.cost,
        logic_ticks: checker.logic_ticks,
        depth: checker.max_depth,
        references: checker.references,
        selected_claims: checker.selected_claims,
    })
}

/// An error at a node of the parsed expression.
struct TypeError {
    node: u64,
    message: String,
}

impl TypeError {
    fn new(node: u64, message: impl Into<String>) -> Self {
        Self { node, message: message.into() }
    }

    fn undeclared(node: u64, name: &str) -> Self {
        Self::new(node, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn mismatch(node: u64, expected: &CelType, found: &CelType) -> Self {
        Self::new(node, format!("expected type '{expected}' but found '{found}'"))
    }
}

/// The result of checking a node. It is boxed to keep the frames of the recursive walk small.
type CheckResult = Result<Box<CheckedNode>, TypeError>;

/// A rewritten node and what is known about it.
struct CheckedNode {
    expression: IdedExpr,
    ty: CelType,
    /// The estimated maximum cost, in cost units.
    cost: u64,
    /// The estimated maximum size of the value, in bytes or items; 0 if it is not known.
    size: u64,
    /// The declaration of the value, if the node is a path to a declared variable or field.
    declaration: Option<Arc<ValueDeclaration>>,
}

impl CheckedNode {
    fn computed(expression: IdedExpr, ty: CelType, cost: u64, size: u64) -> Box<Self> {
        Box::new(Self { expression, ty, cost, size, declaration: None })
    }

    fn declared(expression: IdedExpr, ty: CelType, cost: u64, declaration: Option<Arc<ValueDeclaration>>) -> Box<Self> {
        let size = declaration.as_ref().map_or(0, |declaration| declaration.max_size);
        Box::new(Self { expression, ty, cost, size, declaration })
    }

    /// Returns the declaration of the items or values of the node's list or map.
    fn element(&self) -> Option<Arc<ValueDeclaration>> {
        self.declaration.as_ref()?.element.clone()
    }
}

/// A variable of a macro.
struct LocalVariable<'a> {
    name: &'a str,
    ty: CelType,
    declaration: Option<Arc<ValueDeclaration>>,
}

struct ExpressionChecker<'a> {
    environment: &'a Environment,
    masked: &'a MaskedSource,
    locals: Vec<LocalVariable<'a>>,
    references: BTreeSet<&'static str>,
    selected_claims: Vec<String>,
    logic_ticks: usize,
    depth: usize,
    max_depth: usize,
    /// Whether the walk is inside the arguments of `format`, where a list may have items of different types.
    is_in_format: bool,
}

impl<'a> ExpressionChecker<'a> {
    fn check(&mut self, parsed: &'a IdedExpr) -> CheckResult {
        let id = parsed.id;
        if self.depth >= MAX_DEPTH {
            return Err(TypeError::new(id, TOO_DEEP));
        }
        self.depth += 1;
        self.max_depth = self.max_depth.max(self.depth);
        let checked = match &parsed.expr {
            Expr::Literal(literal) => Ok(self.scalar(literal)),
            Expr::Ident(name) => self.identifier(name).ok_or_else(|| TypeError::undeclared(id, name)),
            Expr::Select(select) if select.test => self.select(id, &select.operand, &select.field, forms::HAS),
            Expr::Select(select) => match self.qualified_identifier(parsed) {
                Some(checked) => Ok(checked),
                None => self.select(id, &select.operand, &select.field, forms::SELECT),
            },
            Expr::Call(call) => self.call(id, call),
            Expr::Comprehension(comprehension) => self.expanded_macro(id, comprehension),
            Expr::List(list) => self.list(list),
            Expr::Map(map) => self.map(&map.entries),
            Expr::Struct(initializer) => self.initializer(id, initializer),
            Expr::Unspecified => Err(TypeError::new(id, "Syntax error: malformed expression")),
        }?;
        self.depth -= 1;
        if checked.ty.is_deeper_than(MAX_TYPE_DEPTH) {
            return Err(TypeError::new(id, "type is nested too deeply, or has a container as a map key"));
        }
        Ok(checked)
    }

    /// Checks a node that must be a boolean.
    fn condition(&mut self, parsed: &'a IdedExpr) -> CheckResult {
        let checked = self.check(parsed)?;
        match checked.ty.join(&CelType::Bool) {
            Some(_) => Ok(checked),
            None => Err(TypeError::mismatch(parsed.id, &CelType::Bool, &checked.ty)),
        }
    }

    fn is_local(&self, name: &str) -> bool {
        self.locals.iter().any(|local| local.name == name)
    }

    /// Resolves the name of a variable or a type.
    fn identifier(&mut self, name: &str) -> Option<Box<CheckedNode>> {
        let variable = node(Expr::Ident(name.to_owned()));
        // The evaluator looks a variable up by comparing names in each enclosing scope.
        self.logic_ticks += name.len() / 16;
        if let Some(local) = self.locals.iter().rfind(|local| local.name == name) {
            return Some(CheckedNode::declared(variable, local.ty.clone(), 1, local.declaration.clone()));
        }
        if let Some((name, declaration)) = self.environment.declarations.get_key_value(name) {
            self.references.insert(if *name == REQUEST_RESOURCE_VARIABLE { AUTHORIZER_VARIABLE } else { *name });
            return Some(CheckedNode::declared(variable, declaration.ty.clone(), 1, Some(declaration.clone())));
        }
        let is_type =
            TYPE_NAMES.split(' ').chain(library::OPAQUE_TYPES.map(|names| names.1)).any(|known| known == name)
                || (self.environment.has_patch_types && CelType::initializer(name).is_some());
        is_type.then(|| CheckedNode::computed(call(forms::TYPE, vec![text(name)]), CelType::Type, 0, 0))
    }

    /// Resolves a selection that is one name with dots, such as `google.protobuf.Duration`.
    fn qualified_identifier(&mut self, parsed: &IdedExpr) -> Option<Box<CheckedNode>> {
        let mut parts = Vec::new();
        let mut current = parsed;
        while let Expr::Select(select) = &current.expr {
            parts.push(select.field.as_str());
            current = &select.operand;
        }
        match &current.expr {
            Expr::Ident(root) if !self.is_local(root) => parts.push(root),
            _ => return None,
        }
        parts.reverse();
        self.identifier(&parts.join("."))
    }

    /// Checks the selection of a field with one of the forms `SELECT`, `OPTIONAL_SELECT` and `HAS`.
    fn select(&mut self, id: u64, operand: &'a IdedExpr, field: &str, form: &str) -> CheckResult {
        if matches!(&operand.expr, Expr::Ident(name) if name == "variables" && !self.is_local(name)) {
            return self.policy_variable(id, field, form);
        }
        if matches!(&operand.expr, Expr::Ident(name) if name == CLAIMS_VARIABLE && !self.is_local(name)) {
            self.selected_claims.push(field.to_owned());
        }
        let operand = self.check(operand)?;
        select_field(id, *operand, field, form)
    }

    fn policy_variable(&mut self, id: u64, name: &str, form: &str) -> CheckResult {
        let variable = self.environment.variables.get(name).ok_or_else(|| undefined_field(id, name))?;
        self.references.extend(&variable.references);
        let value = call(forms::VARIABLE, vec![text(name)]);
        let (expression, ty) = match form {
            forms::SELECT => (value, variable.ty.clone()),
            forms::HAS => (boolean(true), CelType::Bool),
            _ => (call("optional.of", vec![value]), CelType::optional(variable.ty.clone())),
        };
        let declaration = variable.is_declared.then(|| Arc::new(ValueDeclaration::new(ty.clone())));
        Ok(CheckedNode::declared(expression, ty, 2, declaration))
    }
}

fn select_field(id: u64, operand: CheckedNode, field: &str, form: &str) -> CheckResult {
    let (container, is_optional) = match &operand.ty {
        CelType::Optional(inner) => (inner.as_ref(), true),
        other => (other, form == forms::OPTIONAL_SELECT),
    };
    let (ty, declaration) = match container {
        CelType::Object(object) if object.fields.is_some() => {
            let find = |name: &str| object.fields.as_ref()?.get(name);
            let declaration = types::unescape_field(field).and_then(|name| find(&name)).or_else(|| find(field));
            let declaration = declaration.ok_or_else(|| undefined_field(id, field))?;
            (declaration.ty.clone(), Some(declaration.clone()))
        }
        CelType::Map(_, value) => (CelType::clone(value), operand.element()),
        CelType::Dyn | CelType::Unresolved | CelType::Object(_) => {
            (CelType::Dyn, Some(Arc::new(ValueDeclaration::new(CelType::Dyn))))
        }
        other => return Err(TypeError::new(id, format!("type '{other}' does not support field selection"))),
    };
    let is_free = form == forms::HAS || !matches!(operand.ty, CelType::Object(_) | CelType::Map(..));
    let cost = operand.cost.saturating_add(u64::from(!is_free));
    // Kubernetes knows the size of a field only along a path of declared fields.
    let declaration = declaration.filter(|_| operand.declaration.is_some());
    let expression = call(form, vec![operand.expression, text(field)]);
    Ok(match form {
        forms::HAS => CheckedNode::computed(expression, CelType::Bool, cost, 1),
        _ if is_optional => CheckedNode::computed(expression, CelType::optional(ty), cost, 0),
        _ => CheckedNode::declared(expression, ty, cost, declaration),
    })
}

fn undefined_field(node: u64, name: &str) -> TypeError {
    TypeError::new(node, format!("undefined field '{name}'"))
}

/// Creates a call of a function or form of the library.
fn call(name: &str, args: Vec<IdedExpr>) -> IdedExpr {
    node(Expr::Call(CallExpr { func_name: library::evaluator_name(name), target: None, args }))
}

fn text(text: &str) -> IdedExpr {
    node(Expr::Literal(LiteralValue::String(text.into())))
}

fn boolean(flag: bool) -> IdedExpr {
    node(Expr::Literal(LiteralValue::Boolean(flag.into())))
}
