//! The functions that expressions call: their signatures for the checker, and their implementations for the evaluator.
//!
//! The checker rewrites every operation other than `&&`, `||`, `!` and `?:` to a call of one of these functions, which
//! charges for its work before it does it. A function is delegated to `cel` or `kube-cel` if theirs behaves like
//! Kubernetes'. The tables of functions are built once per process.

mod authorizer;
mod conversions;
mod format;
pub(super) mod forms;
mod kubernetes;
mod lists;
mod operators;
mod strings;
mod url;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use ::cel::common::ast::{CallExpr, Expr};
use ::cel::objects::Opaque;
use ::cel::{Context, ExecutionError, FunctionContext, IdedExpr, ResolveResult, Value};
use kube_cel::KubeCelExt;

use super::budget::{self, UNIT, charge, failure};
use super::types::CelType;
use super::value::{self, ITEM_TICKS, ListValue, byte_length, downcast, opaque};

pub(super) use authorizer::{AUTHORIZER, RESOURCE_CHECK, authorize, authorizer_value, resource_check_value};
pub use authorizer::{AuthorizationCheck, AuthorizationDecision, Authorizer};
pub(super) use conversions::{parse_duration, parse_timestamp};

/// Maximum length of a string or bytes value that the evaluator may copy, in bytes.
const MAX_COPIED_BYTES: usize = 256;

/// Calls the function with the given name. The receiver of a method is the first argument. Returns `NoSuchOverload` if
/// the library has no such function for these arguments.
type LibraryCall = fn(&str, &[Value]) -> ResolveResult;
type EvaluatorFunction = Box<dyn Fn(&mut FunctionContext<'_, '_>) -> ResolveResult + Send + Sync>;

/// The signatures and the implementation of each library.
///
/// A signature is `names parameters -> result`. Names are separated by `|`, and that of a method starts with a dot.
/// `A` and `B` are type parameters, and the arguments of a type follow it after colons: `map:string:list:A`.
const LIBRARIES: [(&[&str], LibraryCall); 8] = [
    (operators::SIGNATURES, operators::call),
    (strings::SIGNATURES, strings::call),
    (lists::SIGNATURES, lists::call),
    (conversions::SIGNATURES, conversions::call),
    (format::SIGNATURES, format::call),
    (kubernetes::SIGNATURES, kubernetes::call),
    (url::SIGNATURES, url::call),
    (authorizer::SIGNATURES, authorizer::call),
];

/// The short names of opaque types in signatures, and their names in CEL.
pub(super) const OPAQUE_TYPES: [(&str, &str); 11] = [
    ("quantity", kubernetes::QUANTITY),
    ("ip", "net.IP"),
    ("cidr", "net.CIDR"),
    ("semver", "kubernetes.Semver"),
    ("format", kubernetes::NAMED_FORMAT),
    ("url", url::URL),
    ("authorizer", AUTHORIZER),
    ("pathCheck", authorizer::PATH_CHECK),
    ("groupCheck", authorizer::GROUP_CHECK),
    ("resourceCheck", RESOURCE_CHECK),
    ("decision", authorizer::DECISION),
];

/// One signature of a function.
pub(super) struct FunctionOverload {
    pub is_method: bool,
    /// The types of the parameters, starting with the receiver of a method.
    pub parameters: Vec<CelType>,
    pub result: CelType,
}

/// The overloads of one function name, and the indexes in [`LIBRARIES`] that implement them.
#[derive(Default)]
struct FunctionDeclaration {
    overloads: Vec<FunctionOverload>,
    libraries: Vec<usize>,
}

static FUNCTIONS: LazyLock<BTreeMap<&'static str, FunctionDeclaration>> = LazyLock::new(|| {
    let mut functions = BTreeMap::<&str, FunctionDeclaration>::new();
    for (library, (signatures, _)) in LIBRARIES.into_iter().enumerate() {
        for signature in signatures {
            let mut words = signature.split(' ').filter(|word| *word != "->");
            let names = words.next().unwrap_or_default();
            let mut parameters: Vec<_> = words.map(|word| parse_type(&mut word.split(':'))).collect();
            let result = parameters.pop().unwrap_or(CelType::Dyn);
            for name in names.split('|') {
                let function = functions.entry(name.trim_start_matches('.')).or_default();
                let parameters = parameters.clone();
                let result = result.clone();
                function.overloads.push(FunctionOverload { is_method: name.starts_with('.'), parameters, result });
                function.libraries.push(library);
                function.libraries.dedup();
            }
        }
    }
    functions
});

fn parse_type(parts: &mut std::str::Split<'_, char>) -> CelType {
    match parts.next().unwrap_or_default() {
        "A" => CelType::Parameter(0),
        "B" => CelType::Parameter(1),
        "unresolved" => CelType::Unresolved,
        "bool" => CelType::Bool,
        "int" => CelType::Int,
        "uint" => CelType::Uint,
        "double" => CelType::Double,
        "string" => CelType::String,
        "bytes" => CelType::Bytes,
        "duration" => CelType::Duration,
        "timestamp" => CelType::Timestamp,
        "type" => CelType::Type,
        "list" => CelType::list(parse_type(parts)),
        "optional" => CelType::optional(parse_type(parts)),
        "map" => CelType::map(parse_type(parts), parse_type(parts)),
        name => {
            OPAQUE_TYPES.iter().find(|known| known.0 == name).map_or(CelType::Dyn, |known| CelType::Opaque(known.1))
        }
    }
}

/// Returns the signatures of the function `name`; none if there is no such function.
pub(super) fn overloads(name: &str) -> &'static [FunctionOverload] {
    FUNCTIONS.get(name).map_or(&[], |function| function.overloads.as_slice())
}

/// Returns the name under which the evaluator knows a function. The prefix keeps it from treating operators itself.
pub(super) fn evaluator_name(name: &str) -> String {
    format!("#{name}")
}

/// Returns a scope without variables in which rewritten expressions can be evaluated.
pub(super) fn new_scope<'a>() -> Context<'a> {
    static ROOT: LazyLock<Context<'static>> = LazyLock::new(|| {
        let mut root = Context::empty();
        let mut add = |name: &str, function: EvaluatorFunction| {
            root.add_function::<EvaluatorFunction, EvaluatorFunction>(&evaluator_name(name), function);
        };
        for (&name, function) in FUNCTIONS.iter() {
            add(name, Box::new(move |call| finish(call_function(name, function, call.args, call.ptx))));
        }
        for (name, form) in forms::FORMS {
            add(name, Box::new(move |call| finish(charge(UNIT).and_then(|()| form(name, call.args, call.ptx)))));
        }
        root
    });
    ROOT.new_inner_scope()
}

fn call_function(name: &str, function: &FunctionDeclaration, args: &[IdedExpr], scope: &Context<'_>) -> ResolveResult {
    charge(UNIT)?;
    let mut values = Vec::with_capacity(args.len());
    for arg in args {
        values.push(resolve(arg, scope)?);
    }
    for library in &function.libraries {
        match LIBRARIES[*library].1(name, &values) {
            Err(ExecutionError::NoSuchOverload) => {}
            result => return result,
        }
    }
    Err(ExecutionError::NoSuchOverload)
}

fn finish(result: ResolveResult) -> ResolveResult {
    result.map(export)
}

/// A long string or bytes value in a form that the evaluator passes by reference.
#[derive(Debug, PartialEq, Eq)]
struct SharedText(Value);

impl Opaque for SharedText {
    fn runtime_type_name(&self) -> &str {
        "text"
    }
}

/// Prepares a value for the evaluator. [`resolve`] undoes this.
pub(super) fn export(value: Value) -> Value {
    if byte_length(&value) > MAX_COPIED_BYTES { opaque(SharedText(value)) } else { value }
}

/// Evaluates an expression with the evaluator.
pub(super) fn resolve(expression: &IdedExpr, scope: &Context<'_>) -> ResolveResult {
    let value = Value::resolve(expression, scope)?;
    charge(byte_length(&value) / 4)?;
    Ok(downcast::<SharedText>(&value).map(|shared| shared.0.clone()).unwrap_or(value))
}

/// Creates a node of a syntax tree.
pub(super) fn node(expr: Expr) -> IdedExpr {
    IdedExpr { id: 0, expr }
}

/// A question that a function asks the activation. A function can reach the activation only by looking up a variable,
/// so the question is encoded as a name that no variable can have.
pub(super) enum ActivationRequest<'a> {
    /// Asks for the value of a policy's variable.
    Variable(&'a str),
    /// Asks for the decision on an [`AuthorizationCheck`], which is given as JSON.
    Authorization(&'a str),
}

/// The error with which the activation responds to an [`ActivationRequest`].
#[derive(Debug, PartialEq, Eq)]
struct ActivationFailure(String);

impl Opaque for ActivationFailure {
    fn runtime_type_name(&self) -> &str {
        "error"
    }
}

impl<'a> ActivationRequest<'a> {
    /// Decodes the name of a variable; `None` if it is an ordinary name.
    pub(super) fn from_name(name: &'a str) -> Option<Self> {
        name.strip_prefix('$').map(Self::Variable).or_else(|| name.strip_prefix('?').map(Self::Authorization))
    }

    /// Encodes the activation's response as the value of a variable.
    pub(super) fn response(result: ResolveResult) -> Value {
        result.map_or_else(|error| opaque(ActivationFailure(budget::describe(error))), export)
    }

    fn send(self, scope: &Context<'_>) -> ResolveResult {
        let name = match self {
            Self::Variable(name) => format!("${name}"),
            Self::Authorization(check) => format!("?{check}"),
        };
        charge(name.len())?;
        let response = resolve(&node(Expr::Ident(name)), scope)?;
        if let Some(ActivationFailure(message)) = downcast(&response) {
            charge(message.len())?;
            return Err(failure(message.as_str()));
        }
        Ok(response)
    }
}

/// Returns the cost of reading a string, or the items of a list but not what they contain, in ticks.
fn traversal_ticks(value: &Value) -> usize {
    match downcast::<ListValue>(value) {
        Some(list) => list.items.iter().map(|item| ITEM_TICKS + byte_length(item)).sum(),
        None => byte_length(value),
    }
}

/// Calls a global function of `cel` or `kube-cel`, and charges for one traversal of its arguments.
fn delegate(name: &str, args: &[Value]) -> ResolveResult {
    delegate_call(name, args, false)
}

/// Calls a method of `cel` or `kube-cel` on the first argument, and charges for one traversal of all arguments.
fn delegate_method(name: &str, args: &[Value]) -> ResolveResult {
    delegate_call(name, args, true)
}

fn delegate_call(name: &str, args: &[Value], is_method: bool) -> ResolveResult {
    static UPSTREAM: LazyLock<Context<'static>> = LazyLock::new(|| Context::default().with_all());
    let mut scope = UPSTREAM.new_inner_scope();
    let mut names = Vec::new();
    for (name, arg) in ["a", "b", "c", "d"].into_iter().zip(args) {
        charge(traversal_ticks(arg))?;
        let list = downcast::<ListValue>(arg).map(|list| Value::List(Arc::new(list.items.clone())));
        scope.add_variable_from_value(name, list.unwrap_or_else(|| arg.clone()));
        names.push(node(Expr::Ident(name.to_owned())));
    }
    let target = (is_method && !names.is_empty()).then(|| Box::new(names.remove(0)));
    match scope.resolve(&node(Expr::Call(CallExpr { func_name: name.to_owned(), target, args: names })))? {
        Value::List(items) => Ok(value::list(Arc::unwrap_or_clone(items))),
        other => Ok(other),
    }
}
