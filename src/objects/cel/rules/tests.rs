use serde_json::{Value, json};

use super::{SchemaRules, validate_schema_rules};
use crate::{FieldErrors, FieldRef};

/// Returns `schema` with one rule.
fn with_rule(mut schema: Value, rule: &str) -> Value {
    schema["x-kubernetes-validations"] = json!([{"rule": rule}]);
    schema
}

fn root(spec: &Value) -> Value {
    json!({"type": "object", "properties": {"spec": spec}})
}

fn definition_errors(spec: &Value, old: &[&Value]) -> Vec<String> {
    let mut errors = FieldErrors::default();
    validate_schema_rules(&FieldRef::new("schema", &root(spec)), old, &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

fn object_errors(spec: &Value, new: Value, old: Option<Value>) -> Vec<String> {
    assert_eq!(definition_errors(spec, &[]), [""; 0]);
    let rules = SchemaRules::compile(&root(spec)).expect("rules");
    let mut errors = FieldErrors::default();
    rules.validate(&json!({"spec": new}), old.map(|old| json!({"spec": old})).as_ref(), &mut errors);
    errors.iter().map(|error| format!("{}: {}", error.field, error.message)).collect()
}

fn keyed_list(value: Value) -> Value {
    let item = json!({"type": "object", "properties": {"k": {"type": "string"}, "v": value}});
    json!({
        "type": "array", "maxItems": 9, "items": item,
        "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
    })
}

#[test]
fn values_have_the_types_of_their_schema() {
    let text = |format: &str| json!({"type": "string", "format": format});
    let set = json!({"type": "array", "maxItems": 9, "x-kubernetes-list-type": "set", "items": {"type": "integer"}});
    let fields = json!({"type": "object", "properties": {"a.b/c-d__e": text(""), "if": text(""), "none": text("")}});
    let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true});
    for (schema, value, rule) in [
        (json!({"type": "number"}), json!(1), "self / 2.0 == 0.5"),
        (json!({"x-kubernetes-int-or-string": true}), json!("5%"), "type(self) == string && self != 5"),
        (text("byte"), json!("YQ=="), "self == b'a'"),
        (text("date"), json!("2001-02-03"), "self == timestamp('2001-02-03T00:00:00Z')"),
        (text("duration"), json!("1h"), "self == duration('60m')"),
        (set, json!([1, 2]), "self == [2, 1] && self != [2, 3] && (self + [2, 3]).size() == 3"),
        (keyed_list(text("")), json!([{"k": "a"}, {"k": "b"}]), "self == [self[1], self[0]] && self + self == self"),
        (
            fields,
            json!({"a.b/c-d__e": "x", "if": "x", "none": null}),
            "self.a__dot__b__slash__c__dash__d__underscores__e == self.__if__ && !has(self.none)",
        ),
        (embedded, json!({"kind": "Pod", "metadata": {"name": "a"}}), "self.kind + self.metadata.name == 'Poda'"),
    ] {
        assert_eq!(object_errors(&with_rule(schema, rule), value, None), [""; 0], "{rule}");
    }
}

#[test]
fn unchanged_values_are_ratcheted_except_for_transition_rules() {
    let positive = with_rule(json!({"type": "integer"}), "self > 0");
    let keyed = with_rule(keyed_list(positive.clone()), "true");
    let old = json!([{"k": "a", "v": 0}]);
    let errors = object_errors(&keyed, json!([{"k": "b", "v": 0}, {"k": "a", "v": 0}]), Some(old));
    assert_eq!(errors, ["spec[0].v: failed rule: self > 0"]);

    let atomic = json!({"type": "array", "items": positive});
    assert_eq!(object_errors(&atomic, json!([0]), Some(json!([0]))), [""; 0]);
    assert_eq!(object_errors(&atomic, json!([0, 1]), Some(json!([0]))), ["spec[0]: failed rule: self > 0"]);

    let growing = with_rule(json!({"type": "integer"}), "self > oldSelf");
    assert_eq!(object_errors(&growing, json!(1), None), [""; 0]);
    assert_eq!(object_errors(&growing, json!(1), Some(json!(1))), ["spec: failed rule: self > oldSelf"]);
}

#[test]
fn a_failure_is_reported_at_its_field_path_with_its_message() {
    let rules = json!([
        {"rule": "false", "fieldPath": "['a.b']", "messageExpression": "'was ' + oldSelf.a"},
        {"rule": "false", "fieldPath": ".a", "messageExpression": "'two\\nlines'", "message": " fixed "},
    ]);
    let map = json!({"type": "object", "additionalProperties": {"type": "string"}, "x-kubernetes-validations": rules});
    let errors = object_errors(&map, json!({}), Some(json!({"a": "x"})));
    assert_eq!(errors, ["spec.[a.b]: was x", "spec.[a]: fixed"]);
}

#[test]
fn the_estimated_cost_is_that_of_kubernetes() {
    // The largest lists for which Kubernetes accepts the rule.
    for (max_length, max_items) in [(16, 909_090), (63, 333_333), (253, 94_339), (1024, 24_154)] {
        let spec = |max_items: u64| {
            let list =
                json!({"type": "array", "maxItems": max_items, "items": {"type": "string", "maxLength": max_length}});
            with_rule(list, "self.all(x, x.contains('gpu'))")
        };
        assert_eq!(definition_errors(&spec(max_items), &[]), [""; 0]);
        let expensive = spec(max_items + 1);
        assert!(
            definition_errors(&expensive, &[])[0].contains("estimated rule cost exceeds budget by factor of 1.0000")
        );
        assert_eq!(definition_errors(&expensive, &[&root(&expensive)]), [""; 0]);
    }
    let strings = json!({"type": "array", "items": {"type": "string"}});
    let spec = with_rule(strings, "self.exists_one(x, x == 'a') && self.map(x, x).size() > 0");
    assert!(definition_errors(&spec, &[])[0].contains("by factor of 1.8x"));
}
