//! VolumeAttachment: the request to attach a volume to a node, and the result that the driver's attacher reports.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use serde_json::{Value, json};

use super::volume::{csi_fields, volume_fields};
use super::{persistentvolume, sources};
use crate::kinds::core::pod::validate_csi_driver_name;
use crate::kinds::{BuiltinKind, HeaderFields, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, table};
use crate::{FieldErrors, FieldRef, meta, names};

const VOLUME_NAME: &[&str] = &["spec", "source", "persistentVolumeName"];
const MAX_METADATA_BYTES: usize = 256 << 10;
const MAX_ERROR_BYTES: usize = 1024;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Attacher",
        "string",
        0,
        "attacher indicates the name of the volume driver that handles this request.",
    ),
    table::column("PV", "string", 0, "persistentVolumeName represents the name of the persistent volume to attach."),
    table::column("Node", "string", 0, "nodeName represents the node that the volume should be attached to."),
    table::column("Attached", "boolean", 0, "attached indicates the volume is successfully attached."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: super::GROUP,
    kind: "VolumeAttachment",
    plural: "volumeattachments",
    singular: "volumeattachment",
    namespaced: false,
    status: true,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<VolumeAttachment>(),
        default: |object| object.pointer_mut("/spec/source/inlineVolumeSpec").into_iter().for_each(sources::default),
        validate,
        create: |object| meta::set(object, &["status"], json!({"attached": false})),
        update,
        fields,
        allocations,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

/// Returns the prefix of the allocations that the VolumeAttachments of a node hold.
pub fn node_attachments_prefix(node: &str) -> String {
    format!("node-attachment/{node}/")
}

/// Returns the prefix of the allocations that the VolumeAttachments of a PersistentVolume hold.
pub fn volume_attachments_prefix(volume: &str) -> String {
    format!("volume-attachment/{volume}/")
}

/// Returns allocations that end with the object's own name. They never conflict, and serve as an index.
fn allocations(object: &Value) -> Vec<String> {
    let node = node_attachments_prefix(meta::text(object, &["spec", "nodeName"]));
    let volume = volume_attachments_prefix(meta::text(object, VOLUME_NAME));
    vec![node + meta::name(object), volume + meta::name(object)]
}

fn update(new: &mut Value, old: &Value, target: UpdateTargetSubresource) {
    if target == UpdateTargetSubresource::Status {
        for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
            meta::copy(new, old, &["metadata", field]);
        }
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    const ONE_SOURCE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    let spec = new.field("spec");
    let attacher = spec.field("attacher");
    let source = spec.field("source");
    let volume = new.fields(VOLUME_NAME);
    let inline = source.field("inlineVolumeSpec");
    errors.extend(attacher.is_empty().then(|| attacher.required("")));
    match (volume.is_set(), inline.is_set()) {
        (false, false) => errors.push(source.required(ONE_SOURCE)),
        (true, true) => errors.push(source.forbidden(ONE_SOURCE)),
        (true, false) if volume.is_empty() => {
            errors.push(volume.required("must specify non empty persistentVolumeName"))
        }
        (true, false) => {}
        (false, true) => persistentvolume::validate_inline_spec(&inline, errors),
    }
    spec.field("nodeName").check(names::subdomain, errors);
    validate_status(&new.field("status"), errors);
    match old {
        Some(old) => errors.extend((*spec.value != old.value["spec"]).then(|| spec.invalid("field is immutable"))),
        None => {
            validate_csi_driver_name(&attacher, errors);
            if volume.is_set() {
                volume.check(names::subdomain, errors);
            }
        }
    }
}

fn validate_status(status: &FieldRef<'_>, errors: &mut FieldErrors) {
    let metadata = status.field("attachmentMetadata");
    if metadata.entries().map(|(key, value)| key.len() + value.text().len()).sum::<usize>() > MAX_METADATA_BYTES {
        errors.push(metadata.too_long(MAX_METADATA_BYTES));
    }
    for error in ["attachError", "detachError"].map(|field| status.field(field)) {
        let message = error.field("message");
        let code = error.field("errorCode");
        if message.text().len() > MAX_ERROR_BYTES {
            // Kubernetes names the limit of the metadata here.
            errors.push(message.too_long(MAX_METADATA_BYTES));
        }
        if code.int().is_some_and(i64::is_negative) {
            errors.push(code.invalid(format!("must be between 0 and {}, inclusive", i32::MAX)));
        }
    }
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    fields.insert(volume_fields::VOLUME.into(), meta::text(object, VOLUME_NAME).into());
    fields.insert(volume_fields::DRIVER.into(), meta::text(object, &["spec", "attacher"]).into());
    fields.insert(csi_fields::NODE.into(), meta::text(object, &["spec", "nodeName"]).into());
    if meta::flag(object, &["status", "attached"]) {
        fields.insert(csi_fields::ATTACHED.into(), "true".into());
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        table::name(object),
        meta::text(object, &["spec", "attacher"]).into(),
        meta::text(object, VOLUME_NAME).into(),
        meta::text(object, &["spec", "nodeName"]).into(),
        meta::flag(object, &["status", "attached"]).into(),
        table::age(object, now),
    ]
}
