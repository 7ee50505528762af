//! Table tests of custom objects: pruning, defaulting, validation, ratcheting, server-side apply and Table rows.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::apply::{self, FieldManagerContext};
use crate::{Kind, UpdateTargetSubresource, meta, patch};

fn parse(versions: Value, previous: Option<&CustomResourceDefinition>) -> Arc<CustomResourceDefinition> {
    let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "Widgets"});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": names, "versions": versions});
    let json = json!({"metadata": {"name": "widgets.example.com", "uid": "u", "generation": 1}, "spec": spec});
    Arc::new(CustomResourceDefinition::parse(move || json.to_string(), previous).expect("a definition"))
}

/// Returns a kind whose objects have the given properties, and whose version has the given extra fields.
fn kind_with(properties: Value, mut version: Value) -> Kind {
    version["name"] = "v1".into();
    version["schema"] = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
    let definition = parse(json!([version]), None);
    Kind::from_definition(&definition, &definition.names, "v1").expect("a version")
}

/// Returns a kind whose only field, `x`, has the given schema.
fn kind_of(schema: &Value) -> Kind {
    kind_with(json!({"x": schema}), json!({}))
}

fn widget(x: &Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "x": x})
}

fn texts(errors: Vec<crate::FieldError>) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn object_of(properties: Value) -> Value {
    json!({"type": "object", "properties": properties})
}

fn map_list(properties: Value) -> Value {
    json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        "items": object_of(properties)})
}

fn embedded() -> Value {
    json!({"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": {"type": "string"}}})
}

#[test]
fn schemas_are_compiled_once_and_only_when_needed() {
    let versions = json!([{"name": "v1", "schema": {"openAPIV3Schema": {"type": "object", "description": "text"}}}]);
    let definition = parse(versions.clone(), None);
    let kind = Kind::from_definition(&definition, &definition.names, "v1").expect("a version");
    assert_eq!((kind.list_kind().as_str(), kind.columns().len(), kind.is_compiled()), ("Widgets", 2, false));
    assert!(kind.structural_schema().is_some());
    assert!(parse(versions, Some(&definition)).is_compiled());
    assert_eq!(definition.openapi_schemas().expect("schemas")[0]["description"], "text");
    assert!(size_of::<StructuralSchema>() <= 64);
}

#[test]
fn objects_are_pruned_and_defaulted() {
    let text = json!({"type": "string"});
    let defaulted = json!({"type": "string", "default": "d"});
    let preserving = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
        "properties": {"known": {"type": "object"}}});
    let nested = json!({"type": "object", "default": {}, "properties": {"b": defaulted}});
    let nulls = json!({"a": text, "b": defaulted, "c": {"type": "string", "nullable": true, "default": "d"}});
    for (schema, given, expected, unknown) in [
        (object_of(json!({"a": text})), json!({"a": "1", "b": 2}), json!({"a": "1"}), "x.b"),
        (json!({"type": "array", "items": {"type": "object"}}), json!([{"a": 1}]), json!([{}]), "x[0].a"),
        (
            preserving,
            json!({"any": [{"a": null}], "known": {"a": 1}}),
            json!({"any": [{"a": null}], "known": {}}),
            "x.known.a",
        ),
        (json!({"type": "object", "additionalProperties": defaulted}), json!({"k": null}), json!({"k": "d"}), ""),
        (object_of(nulls), json!({"a": null, "b": null, "c": null}), json!({"b": "d", "c": null}), ""),
        (object_of(json!({"a": nested})), json!({}), json!({"a": {"b": "d"}}), ""),
        (json!({"type": "integer"}), json!(2.0), json!(2), ""),
        (
            embedded(),
            json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": "a", "b": 1}, "c": 1}),
            json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": "a"}}),
            "x.c x.metadata.b",
        ),
    ] {
        let kind = kind_of(&schema);
        let mut object = widget(&given);
        assert_eq!(kind.decode(&mut object).expect("well formed").join(" "), unknown, "{schema}");
        kind.default(&mut object);
        assert_eq!(object, widget(&expected), "{schema}");
    }
    let error = kind_of(&embedded()).decode(&mut widget(&json!({"kind": 1}))).expect_err("a malformed kind");
    assert!(error.message.ends_with("as a Widget: x.kind: Invalid value: 1: must be a string"), "{error}");
}

#[test]
fn validation_errors_have_the_text_of_kubernetes() {
    let invalid = |value: &str, rule: &str| format!("x: Invalid value: {value}: x in body {rule}");
    let set = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}});
    let either = json!([{"required": ["a"]}, {"required": ["b"]}]);
    let whole = |message: &str| format!(r#"<nil>: Invalid value: "": {message}"#);
    for (schema, value, expected) in [
        (json!({"type": "number"}), json!(1), String::new()),
        (json!({"type": "integer"}), json!(1.5), invalid(r#""number""#, r#"must be of type integer: "number""#)),
        (
            json!({"x-kubernetes-int-or-string": true}),
            json!(true),
            invalid(r#""boolean""#, r#"must be of type integer,string: "boolean""#),
        ),
        (json!({"minimum": 2}), json!(1), invalid("1", "should be greater than or equal to 2")),
        (json!({"maximum": 1.5, "exclusiveMaximum": true}), json!(1.5), invalid("1.5", "should be less than 1.5")),
        (json!({"multipleOf": 0.1}), json!(0.3), String::new()),
        (json!({"multipleOf": 2}), json!(3), invalid("3", "should be a multiple of 2")),
        (
            json!({"type": "integer", "format": "int32"}),
            json!(1_i64 << 31),
            whole("Checked value must be of type integer with format int32 in x"),
        ),
        (json!({"maxLength": 2}), json!("éé"), String::new()),
        (json!({"maxLength": 2, "pattern": "b"}), json!("aaa"), "x: Too long: may not be more than 2 bytes".into()),
        (json!({"minLength": 2}), json!("a"), invalid(r#""a""#, "should be at least 2 chars long")),
        (json!({"pattern": "^b"}), json!("a"), invalid(r#""a""#, "should match '^b'")),
        (json!({"format": "date-time"}), json!("a"), invalid(r#""a""#, r#"must be of type date-time: "a""#)),
        (json!({"enum": ["a", 1]}), json!("b"), r#"x: Unsupported value: "b": supported values: "a", "1""#.into()),
        (json!({"minItems": 2}), json!([1]), invalid("1", "should have at least 2 items")),
        (json!({"maxProperties": 1}), json!({"a": 1, "b": 1}), "x: Too many: 2: must have at most 1 item".into()),
        (json!({"required": ["a"]}), json!({}), "x.a: Required value".into()),
        (json!({"oneOf": either}), json!({"a": 1}), String::new()),
        (
            json!({"oneOf": either}),
            json!({"a": 1, "b": 1}),
            whole(r#""x" must validate one and only one schema (oneOf). Found 2 valid alternatives"#),
        ),
        (
            json!({"anyOf": either}),
            json!({}),
            whole(r#""x" must validate at least one schema (anyOf); x.a: Required value"#),
        ),
        (json!({"not": {"enum": [1]}}), json!(1), whole(r#""x" must not validate the schema (not)"#)),
        (set, json!(["a", "a", "a"]), r#"x[1]: Duplicate value: "a""#.into()),
        (map_list(json!({})), json!([{"name": 1}, {"name": 1}]), r#"x[1]: Duplicate value: {"name":1}"#.into()),
        (
            embedded(),
            json!({"kind": "A", "metadata": {"name": "a/b"}}),
            r#"x.apiVersion: Required value; x.metadata.name: Invalid value: "a/b": may not contain '/'"#.into(),
        ),
    ] {
        assert_eq!(texts(kind_of(&schema).validate(&widget(&value), None)), expected, "{schema}");
    }
}

#[test]
fn unchanged_values_are_ratcheted() {
    let small = json!({"type": "integer", "maximum": 1});
    let fields = object_of(json!({"a": small, "b": small}));
    let list = json!({"type": "array", "items": small});
    let keyed = map_list(json!({"a": small}));
    for (schema, old, new, is_valid) in [
        (&fields, json!({"a": 5}), json!({"a": 5, "b": 1}), true),
        (&fields, json!({"a": 5}), json!({"a": 4}), false),
        (&list, json!([5]), json!([5]), true),
        (&list, json!([5]), json!([5, 1]), false),
        (&keyed, json!([{"name": "n", "a": 5}]), json!([{"name": "m"}, {"name": "n", "a": 5}]), true),
        (&keyed, json!([{"name": "n", "a": 5}]), json!([{"name": "m", "a": 5}]), false),
        (&keyed, json!([{"name": "n"}, {"name": "n"}]), json!([{"name": "m"}, {"name": "m"}]), true),
    ] {
        let errors = kind_of(schema).validate_update(&widget(&new), &widget(&old), UpdateTargetSubresource::Main);
        assert_eq!(errors.is_empty(), is_valid, "{old} to {new}: {errors:?}");
    }
}

#[test]
fn subresources_change_and_validate_only_their_fields() {
    let part = object_of(json!({"size": {"type": "integer", "maximum": 9}}));
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    let kind =
        kind_with(json!({"spec": part, "status": part}), json!({"subresources": {"status": {}, "scale": scale}}));
    let old = json!({"metadata": {"name": "a", "generation": 1}, "spec": {"size": 1}});
    let mut new = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"size": -1}, "status": {"size": 10}});
    kind.prepare_update(&mut new, &old, UpdateTargetSubresource::Status);
    assert_eq!((&new["metadata"], &new["spec"]), (&old["metadata"], &old["spec"]));
    assert_eq!(
        texts(kind.validate_update(&new, &old, UpdateTargetSubresource::Status)),
        "status.size: Invalid value: 10: size in body should be less than or equal to 9"
    );
    let negative = json!({"metadata": {"name": "a", "finalizers": ["plain"]}, "spec": {"size": -1}});
    assert_eq!(
        texts(kind.validate(&negative, None)),
        ".spec.size: Invalid value: -1: should be a non-negative integer"
    );
    assert_eq!((kind.warnings(&negative, None).len(), kind.warnings(&negative, Some(&negative)).len()), (1, 0));
}

#[test]
fn defaulting_and_validation_have_budgets() {
    let large = object_of(json!({"a": {"type": "string", "default": "a".repeat(1 << 20)}}));
    let mut object = widget(&json!(vec![json!({}); 10_000]));
    kind_of(&json!({"type": "array", "items": large})).default(&mut object);
    assert!(meta::list(&object, &["x"]).iter().filter(|item| !meta::is_empty(item)).count() <= 8);

    let schema = json!({"type": "array", "items": {"enum": (0..20_000).collect::<Vec<_>>()}});
    let errors = texts(kind_of(&schema).validate(&widget(&json!(vec![0; 1000])), None));
    assert!(errors.ends_with("exceeds its cost limit"), "{errors}");
}

#[test]
fn server_side_apply_follows_the_schema() {
    let text = json!({"type": "string", "nullable": true});
    let set = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}});
    let map = json!({"type": "object", "additionalProperties": text});
    let mut atomic = map.clone();
    patch::merge(&mut atomic, &json!({"x-kubernetes-map-type": "atomic"})).expect("an object");
    for (schema, first, second, merged) in [
        (set, json!(["a"]), json!(["b"]), Some(json!(["a", "b"]))),
        (map_list(json!({})), json!([{"name": 1}]), json!([{"name": 2}]), Some(json!([{"name": 1}, {"name": 2}]))),
        (map, json!({"a": null}), json!({"b": "2"}), Some(json!({"a": null, "b": "2"}))),
        (atomic, json!({"a": "1"}), json!({"b": "2"}), None),
        (json!({"type": "array", "items": text}), json!(["a"]), json!(["b"]), None),
    ] {
        let kind = kind_of(&schema);
        let by = |manager| FieldManagerContext::new(&kind, manager, "", Timestamp::UNIX_EPOCH);
        let live = apply::apply(None, &widget(&first), &by("first"), false).expect("no owners");
        let result = apply::apply(Some(&live), &widget(&second), &by("second"), false);
        assert_eq!(result.ok().map(|object| object["x"].clone()), merged, "{schema}");
    }
}

#[test]
fn printer_columns_show_the_first_match() {
    let conditions =
        json!([{"type": "Synced", "status": "False", "n": 1}, {"type": "Ready", "status": "True", "n": 2}]);
    let object = widget(&json!({"conditions": conditions, "a.b": 1.5, "list": ["a"], "at": "1970-01-01T00:00:00Z"}));
    for (cell_type, path, expected) in [
        ("string", r#".x.conditions[?(@.type=="Ready")].status"#, json!("True")),
        ("string", ".x.conditions[?(@.type != 'Synced')].type", json!("Ready")),
        ("string", ".x.conditions[?(@.n>1)].type", json!("Ready")),
        ("string", ".x.conditions[*].type", json!("Synced")),
        ("integer", ".x.conditions[-1].n", json!(2)),
        ("integer", ".x.conditions[1:].n", json!(2)),
        ("string", ".x.conditions[2].n", json!(null)),
        ("string", "..type", json!("Synced")),
        ("string", ".x['list']", json!(r#"["a"]"#)),
        ("number", r".x.a\.b", json!(1.5)),
        ("boolean", ".x.at", json!(null)),
        ("date", ".x.at", json!("5m")),
        ("date", ".x.list[0]", json!("<invalid>")),
    ] {
        let columns = json!([{"name": "C", "type": cell_type, "jsonPath": path}]);
        let kind = kind_with(json!({}), json!({"additionalPrinterColumns": columns}));
        assert_eq!(kind.row(&object, Timestamp::constant(300, 0)), [json!("a"), expected], "{path}");
    }
}

#[test]
fn selectable_fields_are_read_as_text() {
    let kind = kind_with(json!({}), json!({"selectableFields": [{"jsonPath": ".x.a"}, {"jsonPath": ".x.b"}]}));
    let values = kind.selectable_values(&widget(&json!({"a": 1})));
    assert_eq!([&values["x.a"], &values["x.b"], &values["metadata.name"]], ["1", "", "a"]);
}

#[test]
fn formats_are_checked() {
    for (format, valid, invalid) in [
        ("bsonobjectid", "507f1f77bcf86cd799439011", "507f"),
        ("byte", "YQ==", "YQ"),
        ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
        ("creditcard", "4111-1111-1111-1111", "4111-1111-1111-1112"),
        ("date", "2024-02-29", "2026-02-29"),
        ("date-time", "2026-01-02T03:04:05.6+01:00", "2026-01-02T24:04:05Z"),
        ("duration", "3 days", "soon"),
        ("email", "A <a@example.com>", "a@"),
        ("hexcolor", "#fff", "#ffff"),
        ("hostname", "a-b.example.com", "a.b1"),
        ("ipv4", "10.0.0.01", "10.0.0.256"),
        ("ipv6", "fd00::1", "10.0.0.1"),
        ("isbn", "0321751043", "0321751044"),
        ("isbn13", "978-0321751041", "0321751043"),
        ("k8s-short-name", "a-b", "a.b"),
        ("mac", "00:00:5e:00:53:01", "00:00:5e"),
        ("rgbcolor", "rgb(0, 1, 255)", "rgb(0,1,256)"),
        ("ssn", "111-11-1111", "111-11"),
        ("uri", "https://example.com:443/a?b", "example"),
        ("uuid4", "025b0d74-00a2-4048-bf57-227c5111bb34", "025b0d74-00a2-3048-bf57-227c5111bb34"),
    ] {
        assert!(formats::is_valid(format, valid) && !formats::is_valid(format, invalid), "{format}");
    }
    assert_eq!(["-1.5s", "1m1ms", "0"].map(formats::parse_duration), [-1_500_000_000, 60_001_000_000, 0].map(Some));
}

#[test]
fn a_deprecation_warning_names_the_preferred_version() {
    let order = ["v10", "v2", "v1", "v2beta1", "v1beta2", "v1beta1", "v3alpha1", "a", "b"];
    assert!(order.windows(2).all(|pair| compare_versions(pair[0], pair[1]).is_gt()));
    let versions = json!([{"name": "v1", "deprecated": true}, {"name": "v2", "served": true}, {"name": "v3"}]);
    let definition = parse(versions, None);
    let warning = |version| Kind::from_definition(&definition, &definition.names, version)?.deprecation();
    assert_eq!(warning("v1").as_deref(), Some("example.com/v1 Widget is deprecated; use example.com/v2 Widget"));
    assert_eq!(warning("v2"), None);
}
