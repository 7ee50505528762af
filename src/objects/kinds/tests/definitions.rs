//! Tests of the CustomResourceDefinition kind: decoding, defaults, and the validation of its spec and schemas.

use serde_json::{Value, json};

use super::{check_defaults, check_rejected, check_updates, created, merge, object};

const CRDS: &str = "customresourcedefinitions";

fn version(extra: Value) -> Value {
    let mut version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    merge(&mut version, extra);
    version
}

fn with_version(extra: Value) -> Value {
    json!({"spec": {"versions": [version(extra)]}})
}

fn with_root(schema: Value) -> Value {
    with_version(json!({"schema": {"openAPIV3Schema": schema}}))
}

#[test]
fn definitions_are_defaulted_and_normalized() {
    let service =
        json!({"clientConfig": {"service": {"namespace": "n", "name": "s"}}, "conversionReviewVersions": ["v1"]});
    let number = json!({"type": "number", "minimum": 0.0, "nullable": false, "description": "", "required": []});
    check_defaults(&[
        (CRDS, json!({}), "/spec/names/listKind", json!("WidgetList")),
        (CRDS, json!({}), "/spec/conversion", json!({"strategy": "None"})),
        (CRDS, json!({"status": {"storedVersions": ["v0"]}}), "/status/storedVersions", json!(["v1"])),
        (
            CRDS,
            json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": service}}}),
            "/spec/conversion/webhook/clientConfig/service/port",
            json!(443),
        ),
        (
            CRDS,
            with_root(json!({"properties": {"limits": number}})),
            "/spec/versions/0/schema/openAPIV3Schema/properties/limits",
            json!({"type": "number", "minimum": 0}),
        ),
    ]);
}

#[test]
fn decoding_reaches_into_schemas() {
    const ROOT: &str = "spec.versions[0].schema.openAPIV3Schema";
    let (kind, mut unknown) = object(CRDS, with_root(json!({"properties": {"a": {"items": {"typo": 1}}}})));
    assert_eq!(kind.decode(&mut unknown), Ok(vec![format!("{ROOT}.properties.a.items.typo")]));
    let (kind, mut mistyped) = object(CRDS, with_root(json!({"additionalProperties": "yes"})));
    assert_eq!(kind.decode(&mut mistyped).map_err(|error| error.field), Err(format!("{ROOT}.additionalProperties")));

    let deep = (0..110).fold(json!({"type": "string"}), |items, _| json!({"type": "array", "items": items}));
    let (kind, deepest) = object(CRDS, with_root(json!({"properties": {"a": deep}})));
    assert_eq!(created(kind, deepest).1, [""; 0]);
}

#[test]
fn invalid_specs_are_rejected() {
    let group = |group: &str| json!({"spec": {"group": group}});
    let versions = |versions: Value| json!({"spec": {"versions": versions}});
    let untyped = json!({"name": "v2", "storage": false, "schema": {"openAPIV3Schema": {"type": null}}});
    let scale = json!({"scale": {"specReplicasPath": ".size", "statusReplicasPath": ".status.size"}});
    let cases = [
        (json!({"metadata": {"name": "x"}}), "metadata.name: Invalid value: \"x\": must be spec.names.plural"),
        (group("apps"), "spec.group: Invalid value: \"apps\": should be a domain with at least one dot"),
        (group("hactl.io"), "spec.group: Invalid value: \"hactl.io\": is reserved"),
        (group("a.k8s.io"), "metadata.annotations[api-approved.kubernetes.io]: Required value: protected groups"),
        (
            json!({"spec": {"group": "networking.k8s.io", "names": {"plural": "ingresses"}}}),
            "spec.names.plural: Invalid value: \"ingresses\": is the name of a built-in resource",
        ),
        (json!({"spec": {"scope": "Global"}}), "spec.scope: Unsupported value"),
        (json!({"spec": {"names": {"kind": "A_B"}}}), "spec.names.kind: Invalid value: \"A_B\": may have mixed case"),
        (json!({"spec": {"preserveUnknownFields": true}}), "spec.preserveUnknownFields: Invalid value: true"),
        (json!({"spec": {"conversion": {"strategy": "Webhook"}}}), "spec.conversion.webhookClientConfig: Required"),
        (with_version(json!({"storage": false})), "spec.versions: Invalid value"),
        (with_version(json!({"schema": null})), "spec.versions[0].schema.openAPIV3Schema: Required value"),
        (with_version(json!({"deprecationWarning": "a"})), "spec.versions[0].deprecationWarning: Invalid value"),
        (with_version(json!({"subresources": scale})), "spec.subresources.scale.specReplicasPath: Invalid value"),
        (
            with_version(json!({"additionalPrinterColumns": [{"name": "A", "type": "string", "jsonPath": "a"}]})),
            "spec.additionalPrinterColumns[0].JSONPath: Invalid value",
        ),
        (
            with_version(json!({"selectableFields": [{"jsonPath": ".a"}]})),
            "spec.selectableFields[0].jsonPath: Invalid value: \".a\": is an invalid path: does not refer to a valid",
        ),
        (versions(json!([version(json!({})), version(untyped)])), "spec.versions[1].schema.openAPIV3Schema.type: Req"),
        (
            with_root(json!({"anyOf": [{"properties": {"a": {}}}]})),
            "spec.validation.openAPIV3Schema.properties[a]: Req",
        ),
        (
            with_root(json!({"properties": {"metadata": {"type": "object", "required": ["name"]}}})),
            "spec.validation.openAPIV3Schema.properties[metadata]: Forbidden: must not specify anything other",
        ),
    ];
    check_rejected(&cases.map(|(extra, expected)| (CRDS, extra, expected)));
}

#[test]
fn schemas_must_be_structural() {
    let text = json!({"type": "string"});
    let keyed = |items: Value| {
        json!({"type": "array", "items": items,
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a"]})
    };
    let embedded = |name: Value| {
        let metadata = json!({"type": "object", "properties": {"name": {"type": "string", "default": name}}});
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"metadata": metadata}})
    };
    for (schema, expected) in [
        (json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}), ""),
        (json!({"x-kubernetes-preserve-unknown-fields": true}), ""),
        (keyed(json!({"type": "object", "required": ["a"], "properties": {"a": text}})), ""),
        (embedded(json!("a")), ""),
        (json!({}), ".type: Required value: must not be empty for specified object fields"),
        (json!({"type": "text"}), ".type: Unsupported value: \"text\""),
        (json!({"type": "array"}), ".items: Required value: must be specified"),
        (
            json!({"type": "array", "items": [text]}),
            ".items: Forbidden: items must be a schema object and not an array",
        ),
        (json!({"type": "array", "items": text, "uniqueItems": true}), ".uniqueItems: Forbidden"),
        (json!({"$ref": "a"}), ".$ref: Forbidden: $ref is not supported"),
        (
            json!({"type": "string", "pattern": "("}),
            ".pattern: Invalid value: \"(\": must be a valid regular expression",
        ),
        (json!({"type": "string", "oneOf": [text]}), ".oneOf[0].type: Forbidden: must be empty to be structural"),
        (json!({"type": "string", "x-kubernetes-list-type": "set"}), ".type: Invalid value: \"string\": must be array"),
        (keyed(json!({"type": "object", "properties": {"a": text}})), ".items.properties[a].default: Required value"),
        (
            json!({"type": "string", "default": 1}),
            ".default: Invalid value: \"integer\":  in body must be of type string",
        ),
        (json!({"type": "object", "default": {"a": 1}}), ".default: Invalid value: {\"a\":1}: must not have unknown"),
        (
            embedded(json!("a/b")),
            ".properties[metadata].properties[name].default: Invalid value: \"a/b\": must result in",
        ),
    ] {
        let (kind, definition) = object(CRDS, with_root(json!({"properties": {"x": schema}})));
        let errors = created(kind, definition).1;
        let prefix = format!("spec.validation.openAPIV3Schema.properties[x]{expected}");
        assert_eq!(errors.len(), usize::from(!expected.is_empty()), "{schema}: {errors:#?}");
        assert!(errors.iter().all(|error| error.starts_with(&prefix)), "{schema}: {errors:#?}");
    }
}

#[test]
fn updates_keep_the_identity_and_the_stored_versions() {
    let status =
        json!({"status": {"conditions": [{"type": "Established", "status": "True"}], "storedVersions": ["v1"]}});
    let second = json!({"spec": {"versions": [version(json!({"storage": false})), version(json!({"name": "v2"}))]}});
    check_updates(&[
        (CRDS, status.clone(), second, ""),
        (CRDS, status.clone(), with_version(json!({"name": "v2"})), "status.storedVersions[0]: Invalid value: \"v1\""),
        (
            CRDS,
            status,
            json!({"spec": {"scope": "Cluster"}}),
            "spec.scope: Invalid value: \"Cluster\": field is immutable",
        ),
        (CRDS, json!({}), json!({"spec": {"scope": "Cluster"}}), ""),
        (CRDS, json!({}), json!({"metadata": {"finalizers": [crate::crd::CLEANUP_FINALIZER]}}), ""),
    ]);
}

#[test]
fn an_unrecognized_format_is_reported_once() {
    let properties = json!({"a": {"type": "integer", "format": "int32"}, "b": {"type": "string", "format": "url"}});
    let (kind, definition) = object(CRDS, with_root(json!({"properties": properties})));
    assert_eq!(kind.warnings(&definition, None), ["unrecognized format \"url\""]);
    assert_eq!(kind.warnings(&definition, Some(&definition)), [""; 0]);
}
