//! Logic shared by PersistentVolumes and PersistentVolumeClaims: drivers, access modes, storage classes and sizes.

use serde_json::Value;

use crate::{FieldErrors, FieldRef, meta, names, quantity};

/// Provisioner and `csi.driver` name of volumes that are directories in a node's data directory. `volumeHandle` is the
/// directory name.
pub const LOCAL_DRIVER: &str = "local.hactl.io";
/// Provisioner and `csi.driver` name of Docker volumes. In `volumeAttributes`, `driver` names the Docker volume driver
/// and the other keys are its options.
pub const DOCKER_DRIVER: &str = "docker.hactl.io";
/// Provisioner and `csi.driver` name of cloud disks. `volumeHandle` is the cloud provider's disk ID.
pub const CLOUD_DRIVER: &str = "disk.hactl.io";
/// PersistentVolume annotation of an attached cloud disk: the node and the candidate device paths, separated by spaces.
pub const ATTACHED: &str = "hactl.io/attached";
/// Annotation with the node that the scheduler selected, set on a claim and on the volume provisioned for it.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Claim annotation by which an external resizer says that nodes have no part in the volume's expansion.
pub const NODE_EXPANSION_NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";
/// PersistentVolume annotation that records that its node has created the volume, and must not create it again.
pub const VOLUME_CREATED: &str = "hactl.io/created";
/// PersistentVolume label whose value is the UID of the node that must delete the volume's data.
pub const RECLAIM: &str = "hactl.io/reclaim";

/// Returns the entry in a Node's `status.volumesInUse` for the cloud disk of the PersistentVolume with this UID.
pub fn disk_in_use(uid: &str) -> String {
    format!("kubernetes.io/csi/{CLOUD_DRIVER}^{uid}")
}

/// Access modes and their abbreviations, in the order in which they are printed.
const ACCESS_MODES: &[(&str, &str)] =
    &[("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];
/// The legacy annotation that names the StorageClass of a volume or claim.
pub(super) const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Validates a spec's access modes. `none` is the error detail for missing access modes.
pub(super) fn validate_access_modes(spec: &FieldRef<'_>, none: &str, errors: &mut FieldErrors) {
    const SUPPORTED: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
    let modes = spec.field("accessModes");
    if modes.is_empty() {
        errors.push(modes.required(none));
    }
    for mode in modes.items() {
        FieldRef::new(modes.path.clone(), mode.value).supported(SUPPORTED, errors);
    }
    let has = |mode: &str| meta::list(modes.value, &[]).iter().any(|one| one == mode);
    if has("ReadWriteOncePod") && SUPPORTED.iter().filter(|mode| has(mode)).count() > 1 {
        errors.push(modes.forbidden("may not use ReadWriteOncePod with other access modes"));
    }
}

/// Validates a spec's `storageClassName` and `volumeMode`.
pub(super) fn validate_class_and_mode(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let class = spec.field("storageClassName");
    let mode = spec.field("volumeMode");
    if !class.is_empty() {
        class.check(names::subdomain, errors);
    }
    if mode.is_set() {
        mode.supported(&["Block", "Filesystem"], errors);
    }
}

/// Validates that an update keeps a spec's `volumeMode`, which Kubernetes reports without its parent field.
pub(super) fn validate_mode_unchanged(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    FieldRef::new("volumeMode", &new.value["volumeMode"]).immutable(&old.field("volumeMode"), errors);
}

/// Validates that a size is not negative. Upstream: `validateBasicResource`.
pub(super) fn validate_size(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    let bytes = quantity::value(at.text());
    if bytes < 0 {
        errors.push(at.invalid_value(bytes, "must be a valid resource quantity"));
    }
}

/// Returns the warning for a volume or claim that names its class in the legacy annotation.
pub(super) fn class_warning(object: &Value) -> Option<String> {
    let advice = "deprecated since v1.8; use \"storageClassName\" attribute instead";
    meta::at(object, &["metadata", "annotations", CLASS_ANNOTATION])
        .map(|_| format!("metadata.annotations[{CLASS_ANNOTATION}]: {advice}"))
}

/// Keys of the header fields of the CSI kinds. They are stored, so they never change. A flag is absent if it is false.
pub mod csi_fields {
    /// The flag of a CSIDriver whose volumes need no VolumeAttachment.
    pub const SKIPS_ATTACH: &str = "skips-attach";
    /// The flag of a CSIDriver that publishes CSIStorageCapacity objects.
    pub const REPORTS_CAPACITY: &str = "reports-capacity";
    /// The prefix of a CSINode's fields, one per driver, that hold the maximum number of the driver's volumes.
    pub const LIMIT_PREFIX: &str = "max-volumes/";
    /// The size of the largest volume that a CSIStorageCapacity allows, in bytes.
    pub const MAX_VOLUME_BYTES: &str = "max-volume-bytes";
    /// A VolumeAttachment's `spec.nodeName`.
    pub const NODE: &str = "node";
    /// The flag of a VolumeAttachment that is attached.
    pub const ATTACHED: &str = "attached";
}

/// Keys of the header fields of a PersistentVolume or PersistentVolumeClaim. They are stored, so they never change.
pub mod volume_fields {
    /// The phase of the volume or claim.
    pub const PHASE: &str = "phase";
    /// The name of the StorageClass of the volume or claim.
    pub const CLASS: &str = "class";
    /// A claim's `spec.volumeName`.
    pub const VOLUME: &str = "volume";
    /// A volume's `spec.claimRef` as `namespace/name`.
    pub const CLAIM: &str = "claim";
    /// A volume's `spec.csi.driver`, or a VolumeAttachment's `spec.attacher`.
    pub const DRIVER: &str = "driver";
    /// The VolumeAttributesClasses that a volume or claim uses, separated by commas.
    pub const ATTRIBUTES_CLASSES: &str = "attributes-classes";
}

/// Adds the [`volume_fields`] of a volume or claim.
pub(crate) fn fields(object: &Value, fields: &mut crate::kinds::HeaderFields) {
    if let Some(driver) = object["spec"]["csi"]["driver"].as_str() {
        fields.insert(volume_fields::DRIVER.into(), driver.into());
    }
    let classes = [
        meta::text(object, &["spec", "volumeAttributesClassName"]),
        meta::text(object, &["status", "currentVolumeAttributesClassName"]),
        meta::text(object, &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"]),
    ];
    if classes.iter().any(|class| !class.is_empty()) {
        fields.insert(volume_fields::ATTRIBUTES_CLASSES.into(), classes.join(","));
    }
    fields.insert(volume_fields::PHASE.into(), meta::text(object, &["status", "phase"]).into());
    fields.insert(volume_fields::CLASS.into(), class(object).into());
    if let Some(Value::String(volume)) = meta::at(object, &["spec", "volumeName"]) {
        fields.insert(volume_fields::VOLUME.into(), volume.clone());
    }
    if let Some(claim) = meta::at(object, &["spec", "claimRef"]) {
        fields.insert(
            volume_fields::CLAIM.into(),
            format!("{}/{}", meta::text(claim, &["namespace"]), meta::text(claim, &["name"])),
        );
    }
}

/// Formats the access modes at `path` in abbreviated form, such as `RWO,ROX`.
pub(crate) fn access_modes(object: &Value, path: &[&str]) -> String {
    let modes = meta::list(object, path);
    let letters: Vec<&str> = ACCESS_MODES
        .iter()
        .filter(|(name, _)| modes.iter().any(|mode| mode == name))
        .map(|(_, letters)| *letters)
        .collect();
    letters.join(",")
}

/// Returns the StorageClass name of a volume or claim. The legacy beta annotation takes precedence over the field.
pub fn class(object: &Value) -> &str {
    match meta::annotation(object, CLASS_ANNOTATION) {
        "" => meta::text(object, &["spec", "storageClassName"]),
        annotation => annotation,
    }
}

pub(crate) fn phase(object: &Value) -> &str {
    if meta::is_deleting(object) { "Terminating" } else { meta::text(object, &["status", "phase"]) }
}

/// Returns the quantity at `path` in canonical form, or `0` if there is none.
pub(crate) fn size(object: &Value, path: &[&str]) -> String {
    match meta::text(object, path) {
        "" => "0".to_owned(),
        size => quantity::canonical(size),
    }
}
