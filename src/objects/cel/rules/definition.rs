//! Validates the rules in the schema of a CustomResourceDefinition: their fields, their expressions, their estimated
//! cost, and the default values to which they apply.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::declaration::{self, MAX_REQUEST_BYTES};
use super::rule::{self, KEYWORD, REASONS, ValidationRule};
use super::{ObjectField, RuleEvaluation, RuleNode, has_line_break};
use crate::cel::value::ListSemantics;
use crate::cel::{CompileError, CostBudget};
use crate::crd::path::FieldPath;
use crate::{FieldErrorType, FieldErrors, FieldRef, meta};

/// Maximum estimated cost of one expression over a whole object, and of all expressions of a schema, in cost units.
const EXPRESSION_COST_LIMIT: u64 = 10_000_000;
const SCHEMA_COST_LIMIT: u64 = 100_000_000;
/// Maximum number of expressions that are named if a schema exceeds its limit.
const MAX_COST_CONTRIBUTORS: usize = 4;

/// Validates the `x-kubernetes-validations` of an `openAPIV3Schema` that is structural and otherwise valid.
///
/// `old` holds the schemas of the stored definition. An expression in them may exceed the cost limit of one
/// expression, so that a stored definition can always be updated.
pub fn validate_schema_rules(schema: &FieldRef<'_>, old: &[&Value], errors: &mut FieldErrors) {
    let Some(node) = RuleNode::new(schema.value, None, true) else { return };
    let path = FieldPath::Root(&schema.path);
    let root =
        SchemaPosition { node: &node, schema: schema.value, path: &path, cardinality: Some(1), atomic_list: None };
    let before = errors.len();
    root.walk(&mut |position| validate_fields(position, errors));
    if errors.len() > before {
        return;
    }
    let mut costs = SchemaCosts::default();
    old.iter().for_each(|schema| collect_expressions(schema, &mut costs.stored_expressions));
    root.walk(&mut |position| validate_expressions(position, &mut costs, errors));
    costs.validate_total(schema, errors);
    if errors.len() == before {
        let mut run = RuleEvaluation { budget: CostBudget::per_request(), errors, is_stopped: false, ratchets: false };
        root.walk(&mut |position| validate_default(position, &mut run));
    }
}

/// A part of a schema that has rules, or has them below it.
#[derive(Clone, Copy)]
struct SchemaPosition<'a> {
    node: &'a RuleNode,
    schema: &'a Value,
    path: &'a FieldPath<'a>,
    /// The maximum number of values at this position in one object; `None` if the schema sets no limit.
    cardinality: Option<u64>,
    /// The outermost enclosing list whose items cannot be matched with old items.
    atomic_list: Option<&'a FieldPath<'a>>,
}

impl SchemaPosition<'_> {
    /// Calls `visit` for the positions below this one, and then for this one.
    fn walk(&self, visit: &mut dyn FnMut(&SchemaPosition<'_>)) {
        let properties = self.path.field("properties");
        for (name, node) in &self.node.properties {
            let schema = &self.schema["properties"][name];
            SchemaPosition { node, schema, path: &properties.key(name), ..*self }.walk(visit);
        }
        if let Some((node, schema)) = self.node.element.as_deref().zip(declaration::element(self.schema)) {
            let is_list = self.node.type_name == "array";
            let (keyword, limit) =
                if is_list { ("items", "maxItems") } else { ("additionalProperties", "maxProperties") };
            let count = declaration::limit(self.schema, limit);
            let cardinality = self.cardinality.zip(count).map(|(outer, count)| outer.saturating_mul(count));
            let is_atomic = is_list && !matches!(self.node.list_semantics, ListSemantics::Map(_));
            let atomic_list = self.atomic_list.or(is_atomic.then_some(self.path));
            SchemaPosition { node, schema, path: &self.path.field(keyword), cardinality, atomic_list }.walk(visit);
        }
        if !self.node.rules.is_empty() || self.schema.get("default").is_some() {
            visit(self);
        }
    }

    /// Returns the entries of `x-kubernetes-validations` at this position.
    fn listed_rules(&self) -> impl Iterator<Item = FieldRef<'_>> {
        self.path.at(self.schema).field(KEYWORD).items()
    }
}

fn validate_fields(position: &SchemaPosition<'_>, errors: &mut FieldErrors) {
    let is_blank = |field: &FieldRef<'_>| !field.text().is_empty() && field.text().trim().is_empty();
    for listed in position.listed_rules() {
        let [rule, message, expression, reason, field_path] =
            ["rule", "message", "messageExpression", "reason", "fieldPath"].map(|name| listed.field(name));
        if rule.text().trim().is_empty() {
            errors.push(rule.required("rule is not specified"));
        } else if is_blank(&message) {
            errors.push(message.invalid("must be non-empty if specified"));
        } else if has_line_break(message.text().trim()) {
            errors.push(message.invalid("must not contain line breaks"));
        } else if has_line_break(rule.text().trim()) && message.text().is_empty() {
            errors.push(message.required("message must be specified if rule contains line breaks"));
        }
        if is_blank(&expression) {
            errors.push(expression.required("messageExpression must be non-empty if specified"));
        }
        let reasons = REASONS.map(FieldErrorType::cause);
        if reason.is_set() && !reasons.contains(&reason.text()) {
            errors.push(reason.unsupported(&reasons));
        }
        if is_blank(&field_path) {
            errors.push(field_path.invalid("must be non-empty if specified"));
        }
        if has_line_break(field_path.text()) {
            errors.push(field_path.invalid("must not contain line breaks"));
        }
        if rule::resolve_field_path(field_path.text(), position.schema).is_none() {
            errors.push(field_path.invalid("must be a valid path"));
        }
    }
}

fn validate_expressions(position: &SchemaPosition<'_>, costs: &mut SchemaCosts<'_>, errors: &mut FieldErrors) {
    // Without a limit in the schema, as many values as fit into a request may be at this position.
    let min_bytes = position.node.declaration.as_ref().map_or(1, |declaration| declaration.min_json_bytes);
    let cardinality = position.cardinality.unwrap_or(MAX_REQUEST_BYTES / (min_bytes + 1));
    for (rule, listed) in position.node.rules.iter().zip(position.listed_rules()) {
        if errors.is_full() {
            return;
        }
        let source = listed.field("rule");
        let message = listed.field("messageExpression");
        match rule.program() {
            Ok(program) => costs.add(&source, "rule", program.estimated_cost().saturating_mul(cardinality), errors),
            Err(error) => {
                errors.push(source.invalid_value(shown_rule(listed.value), rule::describe(error)));
                continue;
            }
        }
        match rule.message_program() {
            None => {}
            Some(Ok(program)) => costs.add(&message, "messageExpression", program.estimated_cost(), errors),
            Some(Err(error)) => {
                let detail = match error {
                    CompileError::Invalid(_) => format!("messageExpression {error}"),
                    CompileError::WrongResultType { .. } => "messageExpression must evaluate to a string".to_owned(),
                };
                errors.push(message.invalid_value(shown_rule(listed.value), detail));
            }
        }
        validate_old_self(rule, &listed, position, errors);
    }
}

fn validate_old_self(
    rule: &ValidationRule,
    at: &FieldRef<'_>,
    position: &SchemaPosition<'_>,
    errors: &mut FieldErrors,
) {
    let optional = at.field("optionalOldSelf");
    if let Some(list) = position.atomic_list.filter(|_| rule.is_transition_rule()) {
        let message = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {list}");
        errors.push(at.field("rule").invalid(message));
    } else if optional.is_set() && !rule.is_transition_rule() {
        errors.push(optional.invalid("may not be set if oldSelf is not used in rule"));
    }
}

/// Returns a rule as Kubernetes shows it in an error.
fn shown_rule(rule: &Value) -> Value {
    let text = |name: &str| meta::text(rule, &[name]);
    json!({
        "Rule": text("rule"), "Message": text("message"), "MessageExpression": text("messageExpression"),
        "Reason": rule["reason"], "FieldPath": text("fieldPath"), "OptionalOldSelf": rule["optionalOldSelf"],
    })
}

/// A default must satisfy the rules both as an unchanged value and as a new one.
fn validate_default(position: &SchemaPosition<'_>, run: &mut RuleEvaluation<'_>) {
    let default = ObjectField::new(&position.schema["default"]);
    let path = position.path.field("default");
    let before = run.errors.len();
    run.visit(position.node, &path, default.clone(), Some(default.clone()), None);
    if run.errors.len() == before {
        run.visit(position.node, &path, default, None, None);
    }
}

fn collect_expressions<'a>(schema: &'a Value, found: &mut BTreeSet<&'a str>) {
    for rule in meta::list(schema, &[KEYWORD]) {
        found.extend(["rule", "messageExpression"].map(|name| meta::text(rule, &[name])));
    }
    let children = declaration::properties(schema).map(|(_, child)| child).chain(declaration::element(schema));
    children.for_each(|child| collect_expressions(child, found));
}

/// The estimated costs of the expressions of one schema.
#[derive(Default)]
struct SchemaCosts<'a> {
    stored_expressions: BTreeSet<&'a str>,
    total: u64,
    /// The costs and paths of the most expensive expressions, in descending order.
    contributors: Vec<(u64, String)>,
}

impl SchemaCosts<'_> {
    /// Adds the cost of the expression in the field `name` of a rule.
    fn add(&mut self, expression: &FieldRef<'_>, name: &str, cost: u64, errors: &mut FieldErrors) {
        if cost > EXPRESSION_COST_LIMIT && !self.stored_expressions.contains(expression.text()) {
            errors.push(expression.forbidden(cost_message(
                &format!("estimated {name} cost"),
                cost,
                EXPRESSION_COST_LIMIT,
            )));
        }
        self.total = self.total.saturating_add(cost);
        if cost >= SCHEMA_COST_LIMIT / 100 {
            let rank = self.contributors.partition_point(|(other, _)| *other >= cost);
            self.contributors.insert(rank, (cost, expression.path.clone()));
            self.contributors.truncate(MAX_COST_CONTRIBUTORS);
        }
    }

    fn validate_total(&self, schema: &FieldRef<'_>, errors: &mut FieldErrors) {
        if self.total <= SCHEMA_COST_LIMIT {
            return;
        }
        for (_, path) in &self.contributors {
            let message = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            errors.push(FieldPath::Root(path).forbidden(message));
        }
        let subject = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        errors.push(schema.forbidden(cost_message(subject, self.total, SCHEMA_COST_LIMIT)));
    }
}

fn cost_message(subject: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };
    format!(
        "{subject} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, maxProperties, \
         and maxLength where arrays, maps, and strings are declared)"
    )
}
