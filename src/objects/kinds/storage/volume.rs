//! Logic shared by PersistentVolumes and PersistentVolumeClaims: drivers, access modes, storage classes and sizes.

use serde_json::{Value, json};

use crate::{FieldErrors, JsonFieldPathAndValue, meta, names, quantity};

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
/// PersistentVolume label whose value is the UID of the node that must delete the volume's data.
pub const RECLAIM: &str = "hactl.io/reclaim";

/// Returns the entry in a Node's `status.volumesInUse` for the cloud disk of the PersistentVolume with this UID.
pub fn disk_in_use(uid: &str) -> String {
    format!("kubernetes.io/csi/{CLOUD_DRIVER}^{uid}")
}

/// Access modes and their abbreviations, in the order in which they are printed.
const ACCESS_MODES: &[(&str, &str)] =
    &[("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

pub(crate) fn default_mode(object: &mut Value) {
    meta::set_if_empty(object, &["spec", "volumeMode"], json!("Filesystem"));
}

/// Validates access modes, storage class and volume mode. `none` is the error detail for missing access modes.
pub(crate) fn validate(spec: &JsonFieldPathAndValue<'_>, none: &str, errors: &mut FieldErrors) {
    let modes = spec.field("accessModes");
    if modes.is_empty() {
        errors.push(modes.required(none));
    }
    for mode in modes.items() {
        if !ACCESS_MODES.iter().any(|(name, _)| *name == mode.text()) {
            let at = JsonFieldPathAndValue::new(modes.path.clone(), mode.value);
            errors.push(at.unsupported(&["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"]));
        }
    }
    let alone = modes.items().filter(|mode| mode.text() == "ReadWriteOncePod").count();
    if alone > 0 && alone < modes.len() {
        errors.push(modes.forbidden("may not use ReadWriteOncePod with other access modes"));
    }
    let class = spec.field("storageClassName");
    if !class.is_empty() {
        errors.extend(names::subdomain(class.text()).into_iter().map(|message| class.invalid(message)));
    }
    spec.field("volumeMode").one_of(&["Block", "Filesystem"], false, errors);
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
}

/// Adds the header fields that volume binding reads: `phase`, `class`, a claim's `volume`, and a volume's `claim`
/// (`namespace/name`).
pub(crate) fn fields(object: &Value, fields: &mut crate::kinds::HeaderFields) {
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
