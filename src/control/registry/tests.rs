//! Tests of the derived registry, of name conflicts and of conversion.

use std::sync::Arc;

use objects::{ServedKindSet, example_definition, meta};
use serde_json::{Value, json};
use state::Key;
use state::resource::CRDS;

use super::conversion;
use crate::admission::poll_once;
use crate::backend::{BackendError, FakeWebhookClient};
use crate::harness::ControllerTestHarness;

const GROUP: &str = "example.com";

fn define(world: &mut ControllerTestHarness, definition: Value) -> Key {
    let key = world.create(CRDS, definition);
    world.settle();
    key
}

fn kinds(world: &ControllerTestHarness) -> Arc<ServedKindSet> {
    world.services.kind_registry.kinds(&world.state)
}

fn condition(world: &ControllerTestHarness, key: &Key, kind: &str) -> String {
    let definition = world.object(key);
    let found = meta::list(&definition, &["status", "conditions"]).iter().find(|condition| condition["type"] == kind);
    ["status", "reason", "message"].map(|field| meta::text(found.expect("a condition"), &[field])).join(": ")
}

#[test]
fn the_registry_follows_the_state_and_reuses_what_is_unchanged() {
    let mut world = ControllerTestHarness::new();
    let empty = world.state.clone();
    let widgets = define(&mut world, example_definition(GROUP, "Widget", "widgets"));
    let first = kinds(&world);
    assert!(first.by_version(GROUP, "v1", "widgets").is_some() && first.by_version(GROUP, "v2", "widgets").is_none());
    assert!(world.services.kind_registry.kinds(&empty).by_kind(GROUP, "Widget").is_none());

    world.edit(&widgets, |definition| definition["metadata"]["labels"] = json!({"a": "b"}));
    assert!(Arc::ptr_eq(&first, &kinds(&world)), "a label changes no kind");

    define(&mut world, example_definition(GROUP, "Gadget", "gadgets"));
    let resource = |kinds: &ServedKindSet| kinds.custom_resource(GROUP, "widgets").expect("served").clone();
    assert!(Arc::ptr_eq(&resource(&first), &resource(&kinds(&world))));

    world.edit(&widgets, |definition| definition["spec"]["names"]["shortNames"] = json!(["w"]));
    world.settle();
    let old = resource(&first);
    let new = resource(&kinds(&world));
    assert_eq!(new.storage().short_names, ["w"]);
    assert_eq!((old.fingerprint == new.fingerprint, old.schema_hash("v1")), (false, new.schema_hash("v1")));
}

#[test]
fn a_definition_waits_for_a_name_that_is_in_use() {
    for (field, name, expected) in [
        ("kind", json!("Widget"), "KindConflict: \"Widget\" is already in use"),
        ("listKind", json!("WidgetList"), "ListKindConflict: \"WidgetList\" is already in use"),
        ("singular", json!("widgets"), "SingularConflict: \"widgets\" is already in use"),
        (
            "shortNames",
            json!(["widget", "g", "widgets"]),
            "ShortNamesConflict: [\"widget\" is already in use, \"widgets\" is already in use]",
        ),
    ] {
        let mut world = ControllerTestHarness::new();
        let widgets = define(&mut world, example_definition(GROUP, "Widget", "widgets"));
        let mut clashing = example_definition(GROUP, "Gadget", "gadgets");
        clashing["spec"]["names"]["listKind"] = "GadgetList".into();
        clashing["spec"]["names"]["singular"] = "gadget".into();
        clashing["spec"]["names"][field] = name;
        let gadgets = define(&mut world, clashing);
        assert_eq!(condition(&world, &gadgets, "NamesAccepted"), format!("False: {expected}"));
        assert_eq!(condition(&world, &gadgets, "Established"), "False: NotAccepted: not all names are accepted");
        assert!(kinds(&world).by_resource(GROUP, "gadgets").is_none());
        world.delete(&widgets);
        world.settle_and_verify();
        assert_eq!(condition(&world, &gadgets, "NamesAccepted"), "True: NoConflicts: no conflicts found");
        assert!(kinds(&world).by_resource(GROUP, "gadgets").is_some());
    }
}

#[test]
fn no_kind_is_served_in_a_group_of_internal_records() {
    let mut world = ControllerTestHarness::new();
    define(&mut world, example_definition("hactl.io", "Member", "members"));
    assert!(kinds(&world).by_resource("hactl.io", "members").is_none());
}

#[test]
fn a_scale_target_is_found_in_its_api_group() {
    let mut world = ControllerTestHarness::new();
    let mut definition = example_definition(GROUP, "Deployment", "deployments");
    let scale = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
    definition["spec"]["versions"][0]["subresources"] = json!({"scale": scale});
    define(&mut world, definition);
    let kinds = kinds(&world);
    for (api_version, kind, group) in [
        ("apps/v1", "Deployment", Some("apps")),
        ("example.com/v1", "Deployment", Some(GROUP)),
        ("", "Deployment", Some("apps")),
        ("v1", "ReplicationController", Some("")),
        ("example.org/v1", "Deployment", None),
        ("apps/v1", "DaemonSet", None),
    ] {
        assert_eq!(kinds.scale_target(api_version, kind).map(|kind| kind.group.as_str()), group, "{api_version}");
    }
}

/// Converts one Widget to `v2` through a webhook whose correct response is changed by `edit`.
fn convert_with(edit: fn(&mut Value)) -> Result<Value, conversion::ConversionError> {
    let mut world = ControllerTestHarness::new();
    let mut definition = example_definition(GROUP, "Widget", "widgets");
    let v1 = definition["spec"]["versions"][0].clone();
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}});
    definition["spec"]["versions"] = json!([v1, {"name": "v2", "served": true, "storage": false, "schema": schema}]);
    let webhook = json!({"clientConfig": {"url": "https://convert.example"}, "conversionReviewVersions": ["v1"]});
    definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    define(&mut world, definition);
    world.services.webhook_client = Some(Arc::new(FakeWebhookClient::new(move |_, review| {
        let mut object = review["request"]["objects"][0].clone();
        object["apiVersion"] = review["request"]["desiredAPIVersion"].clone();
        object["size"] = object["count"].clone();
        let response =
            json!({"uid": review["request"]["uid"], "result": {"status": "Success"}, "convertedObjects": [object]});
        let mut review = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
        edit(&mut review);
        Some(if review.is_null() { Err(BackendError::Timeout) } else { Ok(review) })
    })));
    let metadata = json!({"name": "a", "namespace": "default", "uid": "u"});
    let mut objects = [json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata, "count": 3})];
    let resource = kinds(&world).custom_resource(GROUP, "widgets").expect("served").clone();
    let flow = crate::backend::Flow::of_control_plane("default", "widgets");
    poll_once(conversion::convert(world.services.webhook_client.as_deref(), &flow, &resource, &mut objects, "v2"))
        .expect("no wait")?;
    Ok(objects[0].take())
}

fn converted(review: &mut Value) -> &mut Value {
    &mut review["response"]["convertedObjects"][0]
}

#[test]
fn a_conversion_webhook_changes_no_metadata_but_labels_and_annotations() {
    let object = convert_with(|review| {
        converted(review)["metadata"]["labels"] = json!({"a": "b"});
        converted(review)["metadata"]["finalizers"] = json!(["example.com/a"]);
    });
    let metadata = json!({"name": "a", "namespace": "default", "uid": "u", "labels": {"a": "b"}});
    let expected = json!({"apiVersion": "example.com/v2", "kind": "Widget", "metadata": metadata, "size": 3});
    assert_eq!(object.expect("converted"), expected);
}

#[test]
fn a_bad_response_of_a_conversion_webhook_is_an_error() {
    type ReviewEdit = fn(&mut Value);
    let cases: [(ReviewEdit, &str); 10] = [
        (|review| *review = Value::Null, "failed: Post \"https://convert.example?timeout=30s\": context deadline"),
        (|review| *review = "garbage".into(), "failed: expected value"),
        (|review| *review = json!([]), "failed: expected webhook response of"),
        (|review| review["response"]["uid"] = "x".into(), "failed: expected response.uid="),
        (|review| review["response"]["result"] = json!({"status": "Failure", "message": "no"}), "failed: no"),
        (|review| review["response"]["convertedObjects"] = json!([]), "returned 0 objects, expected 1"),
        (|review| *converted(review) = 1.into(), "returned invalid object: invalid groupVersion"),
        (|review| converted(review)["metadata"]["name"] = "b".into(), "returned invalid object: must have"),
        (|review| converted(review)["metadata"]["labels"] = json!({"a": 1}), "returned invalid metadata"),
        (|review| converted(review)["metadata"]["labels"] = json!({"a b": "c"}), "returned invalid metadata"),
    ];
    for (edit, expected) in cases {
        let error = convert_with(edit).expect_err(expected).to_string();
        assert!(
            error.starts_with(&format!("conversion webhook for example.com/v1, Kind=Widget {expected}")),
            "{error}"
        );
    }
}
