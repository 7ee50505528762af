//! CSIDriver: describes how the cluster interacts with one CSI volume driver.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::CSIDriver;
use serde_json::{Value, json};

use super::volume::csi_fields;
use crate::kinds::annotations::IO_FENCE;
use crate::kinds::{BuiltinKind, HeaderFields, KindCodec, KindStrategy, TableColumn, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("AttachRequired", "boolean", 0, "attachRequired indicates that volumes need an attach operation."),
    table::column("PodInfoOnMount", "boolean", 0, "podInfoOnMount indicates that mounts need pod information."),
    table::column("StorageCapacity", "boolean", 0, "storageCapacity indicates that scheduling considers capacity."),
    table::column("TokenRequests", "string", 0, "tokenRequests lists the service account tokens that mounts need."),
    table::column("RequiresRepublish", "boolean", 0, "requiresRepublish indicates periodic NodePublishVolume calls."),
    table::column("Modes", "string", 0, "volumeLifecycleModes defines what kind of volumes the driver supports."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: super::GROUP,
    kind: "CSIDriver",
    plural: "csidrivers",
    singular: "csidriver",
    namespaced: false,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<CSIDriver>(),
        default,
        validate,
        // In Kubernetes, a CSIDriver has a generation only after its spec has changed.
        create: |object| drop(meta::remove(object, &["metadata", "generation"])),
        generation: Some(spec_changed),
        fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    meta::set_if_absent(object, &["spec", "attachRequired"], true.into());
    for field in ["podInfoOnMount", "requiresRepublish", "seLinuxMount", "storageCapacity"] {
        meta::set_if_absent(object, &["spec", field], false.into());
    }
    meta::set_if_absent(object, &["spec", "fsGroupPolicy"], "ReadWriteOnceWithFSType".into());
    meta::set_if_empty(object, &["spec", "volumeLifecycleModes"], json!(["Persistent"]));
    // Kubernetes drops this field, because its feature gate is off.
    meta::remove(object, &["spec", "preventPodSchedulingIfMissing"]);
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    new.fields(&["metadata", "annotations"]).key(IO_FENCE).one_of(&["detach", "node", "none"], false, errors);
    let spec = new.field("spec");
    spec.field("fsGroupPolicy").supported(&["File", "None", "ReadWriteOnceWithFSType"], errors);
    let period = spec.field("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|seconds| seconds < 10) {
        errors.push(period.invalid("must be greater than or equal to 10 seconds"));
    }
    let requests = spec.field("tokenRequests");
    let mut audiences = BTreeSet::new();
    for request in requests.items() {
        let audience = request.field("audience");
        let lifetime = request.field("expirationSeconds");
        match lifetime.int() {
            _ if !audiences.insert(audience.text()) => errors.push(audience.duplicate(audience.text())),
            Some(..600) => errors.push(lifetime.invalid("may not specify a duration less than 10 minutes")),
            Some(seconds) if seconds > 1 << 32 => {
                errors.push(lifetime.invalid("may not specify a duration larger than 2^32 seconds"));
            }
            _ => {}
        }
    }
    let modes = spec.field("volumeLifecycleModes");
    for mode in modes.items() {
        FieldRef::new(modes.path.clone(), mode.value).supported(&["Persistent", "Ephemeral"], errors);
    }
    let in_secrets = spec.field("serviceAccountTokenInSecrets");
    if in_secrets.is_set() && requests.is_empty() {
        errors.push(in_secrets.invalid("serviceAccountTokenInSecrets is set but no tokenRequests are specified"));
    }
    if let Some(old) = old {
        // Kubernetes misspells the field in this error.
        let attaches = FieldRef::new("spec.attachedRequired", &spec.value["attachRequired"]);
        attaches.immutable(&old.fields(&["spec", "attachRequired"]), errors);
        modes.immutable(&old.fields(&["spec", "volumeLifecycleModes"]), errors);
    }
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    if object["spec"]["attachRequired"] == false {
        fields.insert(csi_fields::SKIPS_ATTACH.into(), "true".into());
    }
    if meta::flag(object, &["spec", "storageCapacity"]) {
        fields.insert(csi_fields::REPORTS_CAPACITY.into(), "true".into());
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &object["spec"];
    let requests = meta::list(spec, &["tokenRequests"]);
    let audiences = Vec::from_iter(requests.iter().map(|request| meta::text(request, &["audience"])));
    let modes = Vec::from_iter(meta::list(spec, &["volumeLifecycleModes"]).iter().filter_map(Value::as_str));
    vec![
        table::name(object),
        (spec["attachRequired"] != false).into(),
        meta::flag(spec, &["podInfoOnMount"]).into(),
        meta::flag(spec, &["storageCapacity"]).into(),
        if requests.is_empty() { "<unset>".into() } else { audiences.join(",").into() },
        meta::flag(spec, &["requiresRepublish"]).into(),
        table::or_none(modes.join(",")),
        table::age(object, now),
    ]
}
