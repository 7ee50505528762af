//! The validation rules of custom resources (`x-kubernetes-validations`), and their evaluation on an object. Upstream:
//! `apiextensions-apiserver/pkg/apiserver/schema/cel`.
//!
//! An object is converted to CEL values once, at the topmost field that has a rule. The rules below share that value.

mod declaration;
mod definition;
mod rule;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use ::cel::Value;
use serde_json::Value as Json;

use self::rule::{KEYWORD, OLD_SELF, SELF, ValidationRule};
use super::types::ValueDeclaration;
use super::value::{self, ListSemantics, ListValue, MapValue, downcast};
use super::{Activation, CelValue, CostBudget, EvaluationError};
use crate::crd::json_equal;
use crate::crd::path::FieldPath;
use crate::{FieldError, FieldErrorType, FieldErrors, meta};

pub(super) use declaration::declare;
pub use definition::validate_schema_rules;

/// Maximum length of the result of a `messageExpression`, in bytes.
const MAX_MESSAGE_BYTES: usize = 5 << 10;
/// How Kubernetes prints the path of the whole object.
const ROOT_PATH: &str = "<nil>";

/// The validation rules of one version of a CustomResourceDefinition. Upstream: `cel.Validator`.
#[derive(Debug)]
pub struct SchemaRules {
    root: RuleNode,
    /// Whether a rule may take long even on a small object, because it has several comprehensions that may be nested.
    pub may_be_slow: bool,
}

/// Returns whether a part of a schema has a rule or message expression with more than one comprehension macro.
fn has_several_comprehensions(schema: &Json) -> bool {
    const MACROS: [&str; 6] = ["all", "exists", "exists_one", "existsOne", "map", "filter"];
    let is_macro = |before_call: &&str| {
        let name = before_call.trim_end().rsplit(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
        MACROS.contains(&name) || name.starts_with("transform") || name == "sortBy"
    };
    match schema {
        Json::Object(members) => members.iter().any(|(name, value)| match (name.as_str(), value) {
            ("rule" | "messageExpression", Json::String(text)) => text.split('(').filter(is_macro).count() > 1,
            _ => has_several_comprehensions(value),
        }),
        Json::Array(items) => items.iter().any(has_several_comprehensions),
        _ => false,
    }
}

impl SchemaRules {
    /// Collects the rules of an `openAPIV3Schema`; `None` if it has none. A rule is compiled when an object first
    /// reaches it. If it does not compile, it fails every such object.
    pub fn compile(open_api_v3_schema: &Json) -> Option<SchemaRules> {
        let root = RuleNode::new(open_api_v3_schema, None, true)?;
        Some(Self { root, may_be_slow: has_several_comprehensions(open_api_v3_schema) })
    }

    /// Evaluates the rules on a whole object, which is pruned and defaulted. `old` is the stored object of an update.
    ///
    /// `errors` must hold the errors of the schema's other checks. If one of them means that the object may be larger
    /// than the cost estimate assumed, or have other types, no rule is evaluated. A rule that does not use `oldSelf`
    /// may fail for a value that the update leaves unchanged (ratcheting).
    pub fn validate(&self, new: &Json, old: Option<&Json>, errors: &mut FieldErrors) {
        use FieldErrorType::{Invalid, NotSupported, Required, TooLong, TooMany, TypeInvalid};
        if errors.iter().any(|error| matches!(error.reason, NotSupported | Required | TooLong | TooMany | TypeInvalid))
        {
            let message = "some validation rules were not checked because the object was invalid; correct the existing \
                           errors to complete validation";
            return errors.push(FieldError::new(ROOT_PATH, Invalid, message).with_value(Json::Null));
        }
        let mut run = RuleEvaluation { budget: CostBudget::per_request(), errors, is_stopped: false, ratchets: true };
        run.visit(&self.root, &FieldPath::Root(""), ObjectField::new(new), old.map(ObjectField::new), None);
    }
}

/// A part of a schema that has rules, or has them below it.
#[derive(Debug)]
struct RuleNode {
    /// The schema's `type`, which errors show in place of the value.
    type_name: String,
    rules: Vec<ValidationRule>,
    /// `None` if neither this node nor one above it has rules.
    declaration: Option<Arc<ValueDeclaration>>,
    /// Whether the declaration is part of the parent's, so that the parent's CEL value contains this node's.
    is_declared_by_parent: bool,
    properties: BTreeMap<String, RuleNode>,
    /// The node of a list's items or a map's values.
    element: Option<Box<RuleNode>>,
    list_semantics: ListSemantics,
}

impl RuleNode {
    /// Returns `None` if there is no rule in or below `schema`. `inherited` is its part of the parent's declaration.
    fn new(schema: &Json, inherited: Option<&Arc<ValueDeclaration>>, is_root: bool) -> Option<Self> {
        let listed = meta::list(schema, &[KEYWORD]);
        let declaration = inherited.cloned().or_else(|| (!listed.is_empty()).then(|| declare(schema, is_root)));
        let child = |name: &str, schema: &Json| {
            Self::new(schema, declaration.as_ref().and_then(|declaration| declaration.child(name)), false)
        };
        let properties: BTreeMap<_, _> = declaration::properties(schema)
            .filter_map(|(name, schema)| child(name, schema).map(|node| (name.clone(), node)))
            .collect();
        let element = declaration::element(schema).and_then(|schema| child("", schema)).map(Box::new);
        if listed.is_empty() && properties.is_empty() && element.is_none() {
            return None;
        }
        let rules = listed.iter().filter_map(|rule| Some(ValidationRule::new(rule, schema, declaration.clone()?)));
        let rules = rules.collect();
        let type_name = meta::text(schema, &["type"]).to_owned();
        let list_semantics = declaration::list_semantics(schema);
        let is_declared_by_parent = inherited.is_some();
        Some(Self { type_name, rules, declaration, is_declared_by_parent, properties, element, list_semantics })
    }
}

/// A part of an object, with its CEL value if a rule has needed that or the value of a parent.
#[derive(Clone)]
struct ObjectField<'a> {
    json: &'a Json,
    converted: Option<Value>,
}

impl<'a> ObjectField<'a> {
    fn new(json: &'a Json) -> Self {
        Self { json, converted: None }
    }

    fn field(&self, name: &str) -> Option<Self> {
        let converted = self.converted.as_ref().and_then(downcast::<MapValue>).and_then(|map| map.get(name));
        Some(Self { json: self.json.get(name)?, converted: converted.cloned() })
    }

    fn item(&self, index: usize) -> Option<Self> {
        let converted = self.converted.as_ref().and_then(downcast::<ListValue>).and_then(|list| list.items.get(index));
        Some(Self { json: self.json.get(index)?, converted: converted.cloned() })
    }

    fn value(&mut self, declaration: &ValueDeclaration) -> Value {
        self.converted.get_or_insert_with(|| declaration::convert(self.json, declaration)).clone()
    }
}

/// A new value and the old value that corresponds to it. They are compared at most once, and only if a rule fails.
struct CorrelatedValues<'a> {
    new: &'a Json,
    old: &'a Json,
    is_unchanged: OnceCell<bool>,
}

/// The state of evaluating the rules on one object.
struct RuleEvaluation<'a> {
    budget: CostBudget,
    errors: &'a mut FieldErrors,
    /// Whether a cost limit was exceeded, after which no rule is evaluated.
    is_stopped: bool,
    /// Whether rules may fail for unchanged values.
    ratchets: bool,
}

impl RuleEvaluation<'_> {
    /// Evaluates the rules in and below `node`. `parent` is the nearest enclosing value that has an old one.
    fn visit(
        &mut self,
        node: &RuleNode,
        path: &FieldPath<'_>,
        mut new: ObjectField<'_>,
        old: Option<ObjectField<'_>>,
        parent: Option<&CorrelatedValues<'_>>,
    ) {
        if new.json.is_null() || self.is_stopped || self.errors.is_full() {
            return;
        }
        let mut old = old.filter(|old| !old.json.is_null());
        if !node.is_declared_by_parent {
            (new, old) = (ObjectField::new(new.json), old.map(|old| ObjectField::new(old.json)));
        }
        let own =
            old.as_ref().map(|old| CorrelatedValues { new: new.json, old: old.json, is_unchanged: OnceCell::new() });
        let nearest = own.as_ref().or(parent);
        let has_old = old.is_some();
        for rule in node.rules.iter().filter(|rule| has_old || rule.optional_old_self || !rule.is_transition_rule()) {
            let Some(declaration) = node.declaration.as_deref().filter(|_| !self.is_stopped) else { break };
            let mut old_value = || old.as_mut().map(|old| old.value(declaration));
            let check = RuleCheck { rule, path, type_name: &node.type_name, nearest };
            self.evaluate(&check, new.value(declaration), &mut old_value);
        }
        match (new.json, &node.element) {
            (Json::Array(_), Some(element)) => self.visit_items(node, element, path, &new, old.as_ref(), nearest),
            (Json::Object(fields), element) => {
                for name in fields.keys() {
                    let (child, path) = match (node.properties.get(name), element) {
                        (Some(property), _) => (property, path.field(name)),
                        (None, Some(element)) => (element.as_ref(), path.key(name)),
                        (None, None) => continue,
                    };
                    let Some(field) = new.field(name) else { continue };
                    self.visit(child, &path, field, old.as_ref().and_then(|old| old.field(name)), nearest);
                }
            }
            _ => {}
        }
    }

    /// Visits the items of a list. Only an item of a map list has an old value: the item with the same keys.
    fn visit_items(
        &mut self,
        list: &RuleNode,
        element: &RuleNode,
        path: &FieldPath<'_>,
        new: &ObjectField<'_>,
        old: Option<&ObjectField<'_>>,
        nearest: Option<&CorrelatedValues<'_>>,
    ) {
        let identity = |item: &Json| match &list.list_semantics {
            ListSemantics::Map(keys) => Some(keys.iter().map(|key| item[key].to_string()).collect::<Vec<_>>()),
            ListSemantics::Atomic | ListSemantics::Set => None,
        };
        let old_items = old.and_then(|old| old.json.as_array()).map_or(&[][..], Vec::as_slice);
        let old_indexes: BTreeMap<_, _> =
            old_items.iter().enumerate().rev().map_while(|(index, item)| Some((identity(item)?, index))).collect();
        for (index, item) in (0..).map_while(|index| new.item(index)).enumerate() {
            let old_item = old.and_then(|old| old.item(*old_indexes.get(&identity(item.json)?)?));
            self.visit(element, &path.index(index), item, old_item, nearest);
        }
    }

    fn evaluate(&mut self, check: &RuleCheck<'_>, new: Value, old: &mut dyn FnMut() -> Option<Value>) {
        let rule = check.rule;
        let program = match rule.program() {
            Ok(program) => program,
            Err(error) => {
                return self.errors.push(check.error(format!("rule compile error: {}", rule::describe(error))));
            }
        };
        let mut bind_old = |activation: Activation<'static>| match old() {
            old if rule.optional_old_self => Some(activation.bind(OLD_SELF, CelValue(value::optional(old)))),
            old => old.map(|old| activation.bind(OLD_SELF, CelValue(old))),
        };
        let without_old = || Activation::new().bind(SELF, CelValue(new.clone()));
        let activation = if rule.is_transition_rule() { bind_old(without_old()) } else { Some(without_old()) };
        let Some(activation) = activation else { return };
        let message = match program.evaluate(&activation, &mut self.budget) {
            Ok(result) if result.as_bool() == Some(true) => return,
            Ok(_) => {
                // The message may use `oldSelf` even if the rule does not.
                let uses_old = matches!(rule.message_program(), Some(Ok(message)) if message.references(OLD_SELF));
                let with_old = if uses_old { bind_old(without_old()) } else { None };
                return self.report_failure(check, with_old.as_ref().unwrap_or(&activation));
            }
            Err(EvaluationError::Failed(error)) if error.starts_with("no such overload") => format!(
                "'{error}': call arguments did not match a supported operator, function or macro signature \
                 for rule: {}",
                rule.name()
            ),
            Err(EvaluationError::Failed(error)) => format!("{error} evaluating rule: {}", rule.name()),
            Err(error) => {
                self.is_stopped = true;
                match error {
                    EvaluationError::BudgetExhausted => error.to_string(),
                    _ => format!("'{error}': {CALL_COST_MESSAGE} rule: {}", rule.name()),
                }
            }
        };
        self.errors.push(check.error(message));
    }

    /// Reports a rule that evaluated to false, unless it is ratcheted.
    fn report_failure(&mut self, check: &RuleCheck<'_>, activation: &Activation<'_>) {
        let rule = check.rule;
        let is_unchanged = |it: &CorrelatedValues<'_>| *it.is_unchanged.get_or_init(|| json_equal(it.new, it.old));
        if self.ratchets && !rule.is_transition_rule() && check.nearest.is_some_and(is_unchanged) {
            return;
        }
        let mut message =
            if rule.message.is_empty() { format!("failed rule: {}", rule.name()) } else { rule.message.clone() };
        if let Some(Ok(program)) = rule.message_program() {
            match program.evaluate(activation, &mut self.budget) {
                Ok(result) => {
                    let text = result.as_str().unwrap_or_default().trim();
                    if !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !has_line_break(text) {
                        message = text.to_owned();
                    }
                }
                // As in Kubernetes, the fixed message takes the place of one that fails.
                Err(EvaluationError::Failed(_)) => {}
                Err(EvaluationError::CostLimitExceeded) => {
                    self.is_stopped = true;
                    message = format!("{CALL_COST_MESSAGE} messageExpression: {:?}", program.source());
                }
                Err(EvaluationError::BudgetExhausted) => {
                    self.is_stopped = true;
                    message = "messageExpression evaluation failed due to running out of cost budget, no further \
                               validation rules will be run"
                        .to_owned();
                }
            }
        }
        let reason = if self.is_stopped { FieldErrorType::Invalid } else { rule.reason };
        let message = if reason == FieldErrorType::Duplicate { String::new() } else { message };
        let path = if rule.field_path.is_empty() { *check.path } else { check.path.field(&rule.field_path) };
        self.errors.push(FieldError { reason, ..RuleCheck { path: &path, ..*check }.error(message) });
    }
}

const CALL_COST_MESSAGE: &str = "no further validation rules will be run due to call cost exceeds limit for";

/// One rule at one place in an object.
#[derive(Clone, Copy)]
struct RuleCheck<'a> {
    rule: &'a ValidationRule,
    path: &'a FieldPath<'a>,
    type_name: &'a str,
    /// The nearest value, at or above this place, that has an old one.
    nearest: Option<&'a CorrelatedValues<'a>>,
}

impl RuleCheck<'_> {
    fn error(&self, message: String) -> FieldError {
        let field = if self.path.is_empty() { ROOT_PATH.to_owned() } else { self.path.to_string() };
        FieldError::new(field, FieldErrorType::Invalid, message).with_value(self.type_name.into())
    }
}

fn has_line_break(text: &str) -> bool {
    text.contains(['\n', '\r'])
}
