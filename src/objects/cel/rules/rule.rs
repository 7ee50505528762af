//! One entry of `x-kubernetes-validations`, and its compilation.

use std::sync::{Arc, OnceLock};

use serde_json::Value;

use crate::cel::types::{CelType, ValueDeclaration};
use crate::cel::{CompileError, Environment, Program, ResultType};
use crate::{FieldErrorType, meta};

/// The keyword under which a schema lists its rules.
pub(super) const KEYWORD: &str = "x-kubernetes-validations";
/// The variables that hold the new and the old value.
pub(super) const SELF: &str = "self";
pub(super) const OLD_SELF: &str = "oldSelf";

/// The values of a rule's `reason`, and the errors that they select.
pub(super) const REASONS: [FieldErrorType; 4] =
    [FieldErrorType::Duplicate, FieldErrorType::Forbidden, FieldErrorType::Invalid, FieldErrorType::Required];

/// A validation rule of a schema. Its expressions are compiled when they are first needed.
#[derive(Debug)]
pub(super) struct ValidationRule {
    pub source: String,
    /// The message, without surrounding white space; may be empty.
    pub message: String,
    message_source: String,
    pub reason: FieldErrorType,
    /// The field at which a failure is reported, relative to the rule's value; may be empty.
    pub field_path: String,
    /// Whether the rule also runs if there is no old value. `oldSelf` is then an optional.
    pub optional_old_self: bool,
    declaration: Arc<ValueDeclaration>,
    program: OnceLock<Result<Program, CompileError>>,
    message_program: OnceLock<Result<Program, CompileError>>,
}

impl ValidationRule {
    /// Reads a rule of `schema`, whose values have the given declaration.
    pub(super) fn new(rule: &Value, schema: &Value, declaration: Arc<ValueDeclaration>) -> Self {
        let text = |name: &str| meta::text(rule, &[name]).to_owned();
        Self {
            source: text("rule"),
            message: text("message").trim().to_owned(),
            message_source: text("messageExpression"),
            reason: REASONS.into_iter().find(|it| rule["reason"] == it.cause()).unwrap_or(FieldErrorType::Invalid),
            field_path: resolve_field_path(&text("fieldPath"), schema).unwrap_or_default(),
            optional_old_self: rule["optionalOldSelf"] == true,
            declaration,
            program: OnceLock::new(),
            message_program: OnceLock::new(),
        }
    }

    pub(super) fn program(&self) -> &Result<Program, CompileError> {
        self.program.get_or_init(|| self.environment().compile(&self.source, ResultType::Bool))
    }

    /// Returns the compiled `messageExpression`; `None` if the rule has none.
    pub(super) fn message_program(&self) -> Option<&Result<Program, CompileError>> {
        let compile = || self.environment().compile(&self.message_source, ResultType::String);
        (!self.message_source.is_empty()).then(|| self.message_program.get_or_init(compile))
    }

    /// Returns whether the rule compares the new value with the old one.
    pub(super) fn is_transition_rule(&self) -> bool {
        self.program().as_ref().is_ok_and(|program| program.references(OLD_SELF))
    }

    /// Returns the text that identifies the rule in an error.
    pub(super) fn name(&self) -> &str {
        if self.message.is_empty() { self.source.trim() } else { &self.message }
    }

    fn environment(&self) -> Environment {
        let mut environment = Environment::default();
        environment.declarations.extend([SELF, OLD_SELF].map(|name| (name, self.declaration.clone())));
        if self.optional_old_self {
            return environment.declare(OLD_SELF, CelType::optional(self.declaration.ty.clone()));
        }
        environment
    }
}

/// Returns the message for a rule that does not compile.
pub(super) fn describe(error: &CompileError) -> String {
    match error {
        CompileError::Invalid(_) => error.to_string(),
        CompileError::WrongResultType { .. } => "cel expression must evaluate to a bool".to_owned(),
    }
}

/// Converts a rule's `fieldPath`, such as `.labels['a.b']`, to the form that errors use: `labels[a.b]`. Returns `None`
/// if it is malformed or names no field of `schema`. Upstream: `ValidFieldPath`.
pub(super) fn resolve_field_path(json_path: &str, mut schema: &Value) -> Option<String> {
    let mut resolved = String::new();
    let mut rest = json_path;
    while !rest.is_empty() {
        let name;
        (name, rest) = match rest.strip_prefix('.') {
            Some(after) => {
                let (name, after) = after.split_at(after.find(['.', '[', ']']).unwrap_or(after.len()));
                (Some(name.to_owned()).filter(|name| !name.is_empty())?, after)
            }
            None => read_quoted_name(rest.strip_prefix("['")?)?,
        };
        if let Some(properties) = schema.get("properties") {
            schema = properties.get(&name)?;
            resolved.extend([if resolved.is_empty() { "" } else { "." }, name.as_str()]);
        } else {
            schema = schema.get("additionalProperties")?;
            resolved.extend(["[", name.as_str(), "]"]);
        }
    }
    Some(resolved)
}

/// Reads a name up to `']`, and returns it with the text that follows.
fn read_quoted_name(text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    let mut chars = text.chars();
    loop {
        name.push(match chars.next()? {
            '\'' => return Some((name, chars.as_str().strip_prefix(']')?)),
            '\\' => match chars.next()? {
                literal @ ('\'' | '\\') => literal,
                letter => char::from(7 + "abtnvfr".find(letter)? as u8),
            },
            other => other,
        });
    }
}
