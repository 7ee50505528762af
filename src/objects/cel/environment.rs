//! The variables that an expression may use, and its compilation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use serde_json::Value;

use super::checker::{self, CheckedProgram};
use super::library::{AUTHORIZER, RESOURCE_CHECK};
use super::program::Program;
use super::rules;
use super::types::{CelType, JSON_PATCH, ValueDeclaration};

/// The variable that holds the authorizer, and the one that holds a check of the requested resource.
pub(super) const AUTHORIZER_VARIABLE: &str = "authorizer";
pub(super) const REQUEST_RESOURCE_VARIABLE: &str = "authorizer.requestResource";
/// The variable that holds the claims of a JSON Web Token.
pub(super) const CLAIMS_VARIABLE: &str = "claims";

/// The type that the result of a CEL expression must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultType {
    /// Any type.
    Any,
    /// A boolean.
    Bool,
    /// A string.
    String,
    /// A string or `null`.
    StringOrNull,
    /// An `Object{…}` initializer.
    ApplyConfiguration,
    /// A list of `JSONPatch{…}` initializers.
    JsonPatch,
}

impl ResultType {
    /// Returns the accepted types, and their description in an error.
    fn accepted(self) -> (Vec<CelType>, &'static str) {
        match self {
            Self::Any => (vec![CelType::Dyn], "any"),
            Self::Bool => (vec![CelType::Bool], "bool"),
            Self::String => (vec![CelType::String], "string"),
            Self::StringOrNull => (vec![CelType::String, CelType::Null], "one of [string null_type]"),
            Self::ApplyConfiguration => (Vec::from_iter(CelType::initializer("Object")), "Object"),
            Self::JsonPatch => (Vec::from_iter(CelType::initializer(JSON_PATCH).map(CelType::list)), "list(JSONPatch)"),
        }
    }
}

/// The reason why a CEL expression is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// The expression has a syntax or type error. The text shows its position.
    #[error("compilation failed: {0}")]
    Invalid(String),
    /// The expression is valid, but its result has the wrong type.
    #[error("must evaluate to {expected} but got {actual}")]
    WrongResultType {
        /// The required type.
        expected: &'static str,
        /// The type of the expression.
        actual: String,
    },
}

/// A variable of an admission policy, as the CEL type checker sees it.
#[derive(Clone, Debug)]
pub(super) struct PolicyVariable {
    pub ty: CelType,
    /// Whether the variable's expression is only a path to a declared variable or field.
    pub is_declared: bool,
    /// The top-level names that the variable's expression uses.
    pub references: BTreeSet<&'static str>,
}

/// The variables and types that a CEL expression may use. Upstream: `environment.EnvSet`.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    pub(super) declarations: BTreeMap<&'static str, Arc<ValueDeclaration>>,
    pub(super) variables: BTreeMap<String, PolicyVariable>,
    pub(super) has_patch_types: bool,
}

impl Environment {
    /// Returns the environment of admission expressions: `object`, `oldObject`, `request`, `namespaceObject` and
    /// `authorizer`.
    pub fn admission() -> Self {
        static ADMISSION: LazyLock<Environment> = LazyLock::new(|| {
            Environment::default()
                .declare("object", CelType::Dyn)
                .declare("oldObject", CelType::Dyn)
                .declare("request", request_type())
                .declare("namespaceObject", namespace_type())
                .declare(AUTHORIZER_VARIABLE, CelType::Opaque(AUTHORIZER))
                .declare(REQUEST_RESOURCE_VARIABLE, CelType::Opaque(RESOURCE_CHECK))
        });
        ADMISSION.clone()
    }

    /// Returns the environment of the selectors of dynamic resource allocation, whose only variable is `device`.
    pub fn device_selector() -> Self {
        Self::default().declare("device", CelType::Dyn)
    }

    /// Returns the environment of the claim mappings and claim validation rules of an AuthenticationConfiguration,
    /// whose only variable is `claims`.
    pub fn token_claims() -> Self {
        Self::default().declare(CLAIMS_VARIABLE, CelType::Dyn)
    }

    /// Returns the environment of the user validation rules of an AuthenticationConfiguration, whose only variable is
    /// `user`.
    pub fn user_info() -> Self {
        Self::default().declare("user", user_info_type())
    }

    /// Adds the variable `params` to the environment.
    pub fn with_params(self) -> Self {
        self.declare("params", CelType::Dyn)
    }

    /// Removes the variable `authorizer` from the environment, as for a `messageExpression`.
    pub fn without_authorizer(mut self) -> Self {
        self.declarations.retain(|name, _| !name.starts_with(AUTHORIZER_VARIABLE));
        self
    }

    /// Adds the initializers `Object{…}` and `JSONPatch{…}` and the function `jsonpatch.escapeKey` to the environment.
    pub fn with_patch_types(self) -> Self {
        Self { has_patch_types: true, ..self }
    }

    /// Gives `object` and `oldObject` the type of an OpenAPI schema, and declares `params` with another, if given.
    /// Expressions that are compiled in this environment are checked against the schemas, but must not be evaluated.
    pub fn with_schemas(mut self, object: &Value, params: Option<&Value>) -> Self {
        let object = rules::declare(object, true);
        self.declarations.extend([("object", object.clone()), ("oldObject", object)]);
        self.declarations.extend(params.map(|params| ("params", rules::declare(params, true))));
        self
    }

    pub(super) fn declare(mut self, name: &'static str, ty: CelType) -> Self {
        self.declarations.insert(name, Arc::new(ValueDeclaration::new(ty)));
        self
    }

    /// Compiles the expression of a policy's variable, and declares `variables.<name>` for later expressions.
    ///
    /// # Errors
    /// Fails if the expression is invalid. The variable is then declared with an unknown type.
    pub fn compile_variable(&mut self, name: &str, source: &str) -> Result<Program, CompileError> {
        let checked = checker::check(self, source);
        let variable = match &checked {
            Ok(checked) => PolicyVariable {
                ty: checked.ty.for_variable(),
                is_declared: checked.is_declared,
                references: checked.references.clone(),
            },
            Err(_) => PolicyVariable { ty: CelType::Dyn, is_declared: false, references: BTreeSet::new() },
        };
        self.variables.insert(name.to_owned(), variable);
        Ok(Program::new(source, checked?))
    }

    /// Parses an expression and checks its types.
    ///
    /// # Errors
    /// Fails if the expression is invalid or its result cannot have the type `result`.
    pub fn compile(&self, source: &str, result: ResultType) -> Result<Program, CompileError> {
        let checked = checker::check(self, source)?;
        let (accepted, expected) = result.accepted();
        if result != ResultType::Any && !has_result_type(&checked, &accepted) {
            return Err(CompileError::WrongResultType { expected, actual: checked.ty.to_string() });
        }
        Ok(Program::new(source, checked))
    }
}

/// Kubernetes rejects every result of type `dyn`. Here, that is done only for a field that is declared as `dyn`,
/// because Kubernetes may infer a more exact type for other expressions.
fn has_result_type(checked: &CheckedProgram, accepted: &[CelType]) -> bool {
    !(checked.is_declared && checked.ty.is_dynamic()) && accepted.iter().any(|ty| ty.join(&checked.ty).is_some())
}

/// Returns an object type with string fields, whose names are separated by spaces, and the fields `others`.
fn object_type(name: &str, strings: &'static str, others: Vec<(&'static str, CelType)>) -> CelType {
    CelType::object(name, strings.split_whitespace().map(|field| (field, CelType::String)).chain(others))
}

fn user_info_type() -> CelType {
    let strings = CelType::list(CelType::String);
    let fields = vec![("groups", strings.clone()), ("extra", CelType::map(CelType::String, strings))];
    object_type("kubernetes.UserInfo", "username uid", fields)
}

fn request_type() -> CelType {
    let kind = object_type("kubernetes.GroupVersionKind", "group version kind", vec![]);
    let resource = object_type("kubernetes.GroupVersionResource", "group version resource", vec![]);
    let fields = vec![
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", user_info_type()),
        ("dryRun", CelType::Bool),
        ("options", CelType::Dyn),
    ];
    object_type("kubernetes.AdmissionRequest", "subResource requestSubResource name namespace operation", fields)
}

fn namespace_type() -> CelType {
    let strings = CelType::list(CelType::String);
    let labels = CelType::map(CelType::String, CelType::String);
    let metadata = vec![
        ("labels", labels.clone()),
        ("annotations", labels),
        ("finalizers", strings.clone()),
        ("generation", CelType::Int),
        ("deletionGracePeriodSeconds", CelType::Int),
        ("creationTimestamp", CelType::Dyn),
        ("deletionTimestamp", CelType::Dyn),
    ];
    let names = "name generateName namespace UID uid resourceVersion";
    let time = vec![("lastTransitionTime", CelType::Dyn)];
    let conditions = CelType::list(object_type("kubernetes.NamespaceCondition", "type status reason message", time));
    let fields = [
        ("metadata", object_type("kubernetes.NamespaceMetadata", names, metadata)),
        ("spec", CelType::object("kubernetes.NamespaceSpec", [("finalizers", strings)])),
        ("status", object_type("kubernetes.NamespaceStatus", "phase", vec![("conditions", conditions)])),
    ];
    CelType::object("kubernetes.Namespace", fields)
}
