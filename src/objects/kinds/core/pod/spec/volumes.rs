//! Validation of the volumes of a pod spec.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::env::{validate_field_ref, validate_resource_field_ref};
use super::{require, validate_required};
use crate::kinds::storage::persistentvolumeclaim;
use crate::quantity::Quantity;
use crate::{FieldErrors, FieldRef, meta, names};

const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
/// Pod fields that a downward API volume may expose as files.
const FILE_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];
const MAX_FILE_MODE: i64 = 0o777;
/// Minimum lifetime of a projected ServiceAccount token, in seconds.
const MIN_TOKEN_SECONDS: i64 = 600;
const MAX_TOKEN_SECONDS: i64 = 1 << 32;
const MAX_DRIVER_NAME_BYTES: usize = 63;
/// The volume sources in the order in which Kubernetes looks for them, each with its required fields.
const SOURCES: &[(&str, &[&str])] = &[
    ("emptyDir", &[]),
    ("hostPath", &[]),
    ("gitRepo", &["repository"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("secret", &["secretName"]),
    ("nfs", &[]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("persistentVolumeClaim", &["claimName"]),
    ("rbd", &["monitors", "image"]),
    ("cinder", &["volumeID"]),
    ("cephfs", &["monitors"]),
    ("quobyte", &["registry", "volume"]),
    ("downwardAPI", &[]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("configMap", &["name"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("storageos", &["volumeName"]),
    ("projected", &[]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("csi", &[]),
    ("ephemeral", &[]),
    ("image", &[]),
];

/// Validates the volumes of the Pod `pod_name` or of a template, and returns the valid ones by name. Upstream:
/// `ValidateVolumes`.
pub(super) fn validate<'a>(
    volumes: &FieldRef<'a>,
    pod_name: Option<&str>,
    errors: &mut FieldErrors,
) -> BTreeMap<&'a str, &'a Value> {
    let all = meta::list(volumes.value, &[]);
    let ephemeral = all.iter().filter(|volume| volume.get("ephemeral").is_some());
    let ephemeral: BTreeSet<&str> = ephemeral.map(|volume| meta::text(volume, &["name"])).collect();
    let mut valid = BTreeMap::new();
    for volume in volumes.items() {
        let name = volume.field("name");
        let known_errors = errors.len();
        let mut given = SOURCES.iter().filter(|(kind, _)| meta::at(volume.value, &[*kind]).is_some());
        if let Some((kind, required)) = given.next() {
            validate_source(&volume, kind, required, pod_name, errors);
        }
        for (kind, _) in given {
            // These are the paths that Kubernetes reports.
            let reported = match *kind {
                "cephfs" => "cephFS",
                "downwardAPI" => "downwarAPI",
                other => other,
            };
            errors.push(volume.field(reported).forbidden("may not specify more than 1 volume type"));
        }
        validate_required(&name, names::label, errors);
        if valid.contains_key(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
        if errors.len() == known_errors {
            valid.insert(name.text(), volume.value);
        }
        let claim = volume.fields(&["persistentVolumeClaim", "claimName"]);
        let suffix = pod_name.and_then(|pod| claim.text().strip_prefix(pod)?.strip_prefix('-'));
        if suffix.is_some_and(|suffix| ephemeral.contains(suffix)) {
            errors.push(claim.invalid("must not reference a PVC that gets created for an ephemeral volume"));
        }
    }
    valid
}

fn validate_source(
    volume: &FieldRef<'_>,
    kind: &str,
    required: &[&str],
    pod_name: Option<&str>,
    errors: &mut FieldErrors,
) {
    let mut source = volume.field(if kind == "gcePersistentDisk" { "persistentDisk" } else { kind });
    source.value = volume.field(kind).value;
    required.iter().for_each(|field| require(&source.field(field), errors));
    validate_file_mode(&source.field("defaultMode"), errors);
    match kind {
        "emptyDir" => {
            let limit = source.field("sizeLimit");
            if Quantity::parse(limit.text()).is_ok_and(|limit| limit.is_negative()) {
                errors.push(limit.forbidden("SizeLimit field must be a valid resource quantity"));
            }
        }
        "hostPath" | "nfs" => validate_shared_volume_source(kind, &source, errors),
        "gitRepo" => validate_descending_path(&source.field("directory"), errors),
        "flocker" if source.field("datasetName").is_empty() && source.field("datasetUUID").is_empty() => {
            errors.push(source.required("one of datasetName and datasetUUID is required"));
        }
        "fc" if source.field("targetWWNs").is_empty() && source.field("wwids").is_empty() => {
            errors.push(source.field("targetWWNs").required("must specify either targetWWNs or wwids, but not both"));
        }
        "configMap" | "secret" => validate_key_items(&source, errors),
        "downwardAPI" => validate_downward_api_items(&source, errors),
        "projected" => validate_projections(&source, errors),
        "csi" => {
            validate_csi_driver_name(&source.field("driver"), errors);
            let secret = source.field("nodePublishSecretRef");
            if secret.is_set() {
                let name = secret.field("name");
                require(&name, errors);
                super::validate_optional(
                    &FieldRef::new(source.field("name").path, name.value),
                    names::subdomain,
                    errors,
                );
            }
        }
        "ephemeral" => {
            validate_claim_template(&source.field("volumeClaimTemplate"), errors);
            let name = volume.field("name");
            // A longer name of a pod is invalid by itself.
            if let Some(pod) = pod_name.filter(|pod| !name.is_empty() && names::subdomain(pod).is_empty()) {
                let claim = format!("{pod}-{}", name.text());
                let messages = names::subdomain(&claim).into_iter();
                errors.extend(messages.map(|message| name.invalid(format!("PVC name {claim:?}: {message}"))));
            }
        }
        "image" => {
            if pod_name.is_some() {
                require(&source.field("reference"), errors);
            }
            source.field("pullPolicy").one_of(&["Always", "IfNotPresent", "Never"], true, errors);
        }
        _ => {}
    }
}

/// Validates the `hostPath` or `nfs` source of a pod's volume or of a PersistentVolume.
pub(crate) fn validate_shared_volume_source(kind: &str, source: &FieldRef<'_>, errors: &mut FieldErrors) {
    let path = source.field("path");
    if kind == "nfs" {
        require(&source.field("server"), errors);
        require(&path, errors);
        errors.extend(
            (!path.text().starts_with('/')).then(|| path.invalid_value(path.text(), "must be an absolute path")),
        );
    } else if path.is_empty() {
        errors.push(path.required(""));
    } else {
        validate_no_backsteps(&path, errors);
        source.field("type").supported(HOST_PATH_TYPES, errors);
    }
}

/// Validates the name of a CSI driver. Upstream: `ValidateCSIDriverName`.
pub(crate) fn validate_csi_driver_name(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    require(name, errors);
    if name.text().len() > MAX_DRIVER_NAME_BYTES {
        errors.push(name.too_long(MAX_DRIVER_NAME_BYTES));
    }
    name.check(|text| names::subdomain(&text.to_lowercase()), errors);
}

/// Validates the claim template of an ephemeral volume, whose metadata may have only labels and annotations.
fn validate_claim_template(template: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !template.is_set() {
        return errors.push(template.required(""));
    }
    let metadata = template.field("metadata");
    names::check_annotations(&metadata.field("annotations"), errors);
    names::check_labels(&metadata.field("labels"), errors);
    for (field, at) in metadata.entries() {
        if !matches!(field, "annotations" | "labels") && !at.is_empty() {
            errors.push(metadata.field(if field == "uid" { "uID" } else { field }).forbidden("cannot be set"));
        }
    }
    persistentvolumeclaim::validate_spec(&template.field("spec"), errors);
}

/// Validates the sources of a projected volume. No two of them may list the same file.
fn validate_projections(projected: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut paths = BTreeSet::new();
    for entry in projected.field("sources").items() {
        let mut count = 0;
        for (kind, _) in entry.entries() {
            let source = entry.field(kind);
            match kind {
                "configMap" | "secret" => {
                    require(&source.field("name"), errors);
                    validate_key_items(&source, errors);
                }
                "downwardAPI" => validate_downward_api_items(&source, errors),
                "serviceAccountToken" => validate_token_projection(projected, &source, errors),
                // Kubernetes has the other sources only behind feature gates, and hactl rejects them as unsupported.
                _ => continue,
            }
            count += 1;
            for path in source.field("items").items().map(|item| item.field("path").text()) {
                if !path.is_empty() && !paths.insert(path) {
                    let shown = if kind == "downwardAPI" { path } else { source.field("name").text() };
                    errors.push(projected.invalid_value(shown, "conflicting duplicate paths"));
                }
            }
        }
        if count > 1 {
            errors.push(entry.forbidden("may not specify more than 1 volume type per source"));
        }
    }
}

fn validate_token_projection(projected: &FieldRef<'_>, source: &FieldRef<'_>, errors: &mut FieldErrors) {
    let seconds = source.field("expirationSeconds");
    match seconds.int().unwrap_or(0) {
        ..MIN_TOKEN_SECONDS => errors.push(seconds.invalid("may not specify a duration less than 10 minutes")),
        MIN_TOKEN_SECONDS..=MAX_TOKEN_SECONDS => {}
        _ => errors.push(seconds.invalid("may not specify a duration larger than 2^32 seconds")),
    }
    validate_file_path(&FieldRef::new(projected.field("path").path, source.field("path").value), errors);
}

/// Validates the key-to-path items of a ConfigMap or Secret volume.
fn validate_key_items(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in source.field("items").items() {
        require(&item.field("key"), errors);
        validate_file_path(&item.field("path"), errors);
        validate_file_mode(&item.field("mode"), errors);
    }
}

/// Validates the items of a downward API volume. Kubernetes reports their errors at the source.
fn validate_downward_api_items(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in source.field("items").items().map(|item| FieldRef::new(source.path.clone(), item.value)) {
        validate_file_path(&item.field("path"), errors);
        let field = item.field("fieldRef");
        let resource = item.field("resourceFieldRef");
        validate_field_ref(&field, FILE_FIELDS, errors);
        match (field.is_set(), resource.is_set()) {
            (true, true) => {
                let why = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(item.invalid_value("resource", why));
            }
            (false, false) => errors.push(item.required("one of fieldRef and resourceFieldRef is required")),
            _ => validate_resource_field_ref(&resource, true, errors),
        }
        validate_file_mode(&item.field("mode"), errors);
    }
}

/// Validates the path of a file in a volume. Names that begin with `..` are reserved for the kubelet's atomic updates.
fn validate_file_path(path: &FieldRef<'_>, errors: &mut FieldErrors) {
    require(path, errors);
    validate_descending_path(path, errors);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        errors.push(path.invalid("must not start with '..'"));
    }
}

/// Validates that a path is relative and contains no `..`. Upstream: `validateLocalDescendingPath`.
pub(crate) fn validate_descending_path(path: &FieldRef<'_>, errors: &mut FieldErrors) {
    if path.text().starts_with('/') {
        errors.push(path.invalid("must be a relative path"));
    }
    validate_no_backsteps(path, errors);
}

/// Validates that no element of a path is `..`.
pub(crate) fn validate_no_backsteps(path: &FieldRef<'_>, errors: &mut FieldErrors) {
    if path.text().split('/').any(|part| part == "..") {
        errors.push(path.invalid("must not contain '..'"));
    }
}

fn validate_file_mode(mode: &FieldRef<'_>, errors: &mut FieldErrors) {
    if mode.int().is_some_and(|mode| !(0..=MAX_FILE_MODE).contains(&mode)) {
        errors.push(mode.invalid("must be a number between 0 and 0777 (octal), both inclusive"));
    }
}
