//! Defaults and validation of a PersistentVolume's volume source. Every source that Kubernetes has is validated as
//! there, although nodes mount only some of them.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use crate::kinds::core::pod::{validate_csi_driver_name, validate_no_backsteps, validate_shared_volume_source};
use crate::{FieldErrors, FieldRef, meta, names};

/// The volume sources in the order in which Kubernetes validates them, each with its required fields.
const SOURCES: &[(&str, &[&str])] = &[
    ("hostPath", &[]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("nfs", &[]),
    ("rbd", &["monitors", "image"]),
    ("quobyte", &[]),
    ("cephfs", &["monitors"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("cinder", &["volumeID"]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("local", &["path"]),
    ("storageos", &["volumeName"]),
    ("csi", &[]),
];

/// The defaults of string fields that are not pointers in Go: the source, the field and its value.
const DEFAULTS: &[(&str, &str, &str)] = &[
    ("iscsi", "iscsiInterface", "default"),
    ("rbd", "keyring", "/etc/ceph/keyring"),
    ("rbd", "pool", "rbd"),
    ("rbd", "user", "admin"),
    ("scaleIO", "fsType", "xfs"),
    ("scaleIO", "storageMode", "ThinProvisioned"),
];

/// The sources that no longer work in Kubernetes, each with its warning.
const REMOVED: &[(&str, &str)] = &[
    ("cephfs", "spec.cephfs: deprecated in v1.28, non-functional in v1.31+"),
    ("photonPersistentDisk", "spec.photonPersistentDisk: deprecated in v1.11, non-functional in v1.16+"),
    ("scaleIO", "spec.scaleIO: deprecated in v1.16, non-functional in v1.22+"),
    ("storageos", "spec.storageOS: deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "spec.glusterfs: deprecated in v1.25, non-functional in v1.26+"),
    ("rbd", "spec.rbd: deprecated in v1.28, non-functional in v1.31+"),
];
/// The sources that nodes mount.
const MOUNTABLE: &[&str] = &["csi", "hostPath", "local", "nfs"];
/// The sources that take the annotation with mount options.
const WITH_MOUNT_OPTIONS: &[&str] = &[
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cephfs",
    "cinder",
    "gcePersistentDisk",
    "glusterfs",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "quobyte",
    "rbd",
    "vsphereVolume",
];

static ISCSI_NAME: LazyLock<Regex> = LazyLock::new(|| {
    let iqn = r"iqn\.[0-9]{4}-[0-9]{2}\.[[:alnum:].-]+:[^,;*&$|\s]+";
    Regex::new(&format!("^(iqn(?s:.*){iqn}|{iqn}|eui.[[:alnum:]]{{16}}|naa.[[:alnum:]]{{32}})$"))
        .expect("the pattern is valid")
});

fn present(spec: &Value) -> impl Iterator<Item = &'static str> {
    SOURCES.iter().map(|(name, _)| *name).filter(move |name| spec[*name].is_object())
}

/// Fills in the defaults of the volume source in a PersistentVolume's spec.
pub(super) fn default(spec: &mut Value) {
    for (source, field, value) in DEFAULTS {
        if spec[*source].is_object() {
            meta::set_if_empty(spec, &[*source, *field], (*value).into());
        }
    }
    if spec["hostPath"].is_object() {
        meta::set_if_absent(spec, &["hostPath", "type"], "".into());
    }
    if spec["azureDisk"].is_object() {
        for (field, value) in [("cachingMode", "ReadWrite"), ("fsType", "ext4"), ("kind", "Shared")] {
            meta::set_if_absent(spec, &["azureDisk", field], value.into());
        }
        meta::set_if_absent(spec, &["azureDisk", "readOnly"], false.into());
    }
}

/// Returns whether two specs have the same volume source. The old one may predate some defaults, and may lack a CSI
/// volume's `controllerExpandSecretRef`.
pub(super) fn is_unchanged(new: &Value, old: &Value) -> bool {
    let mut old = old.clone();
    default(&mut old);
    if old["csi"].is_object() && old["csi"]["controllerExpandSecretRef"].is_null() {
        meta::copy(&mut old, new, &["csi", "controllerExpandSecretRef"]);
    }
    // Both specs are normalized, and an empty reference differs from an absent one.
    SOURCES.iter().all(|(name, _)| new[*name] == old[*name])
}

/// Returns whether a spec has a volume source that takes the annotation with mount options.
pub(super) fn takes_mount_options(spec: &Value) -> bool {
    present(spec).any(|name| WITH_MOUNT_OPTIONS.contains(&name))
}

/// Returns a warning for each volume source that no node can mount.
pub(super) fn warnings(spec: &Value) -> impl Iterator<Item = String> {
    present(spec).filter(|name| !MOUNTABLE.contains(name)).map(|name| {
        match REMOVED.iter().find(|(source, _)| *source == name) {
            Some((_, warning)) => (*warning).to_owned(),
            None => format!("spec.{name}: no node has a driver for this type of volume; use a CSI driver instead"),
        }
    })
}

/// Validates the volume source of a spec. `volume` is the name of the PersistentVolume.
pub(super) fn validate(spec: &FieldRef<'_>, volume: &str, errors: &mut FieldErrors) {
    let mut count = 0;
    for (name, required) in SOURCES.iter().filter(|(name, _)| spec.value[*name].is_object()) {
        count += 1;
        // Kubernetes accepts a flexVolume beside an earlier source, and reports two sources under other names.
        if count > 1 && *name != "flexVolume" {
            let at = spec.field(if *name == "cephfs" { "cephFS" } else { name });
            errors.push(at.forbidden("may not specify more than 1 volume type"));
            continue;
        }
        let path = spec.field(if *name == "gcePersistentDisk" { "persistentDisk" } else { name }).path;
        let source = FieldRef::new(path, &spec.value[*name]);
        require(&source, required, errors);
        validate_source(name, &source, volume, errors);
        if *name == "local" && !spec.field("nodeAffinity").is_set() {
            errors.push(spec.field("nodeAffinity").required("Local volume requires node affinity"));
        }
    }
    if count == 0 {
        errors.push(spec.required("must specify a volume type"));
    }
}

fn require(parent: &FieldRef<'_>, fields: &[&str], errors: &mut FieldErrors) {
    if parent.is_set() {
        errors.extend(
            fields.iter().map(|field| parent.field(field)).filter(|at| at.is_empty()).map(|at| at.required("")),
        );
    }
}

fn check_if_given(at: &FieldRef<'_>, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
    if !at.is_empty() {
        at.check(rule, errors);
    }
}

/// Validates a partition or logical unit number. The message names `first` as the lowest value.
fn validate_byte(at: &FieldRef<'_>, first: u8, errors: &mut FieldErrors) {
    if at.int().is_some_and(|number| !(0..=255).contains(&number)) {
        errors.push(at.invalid(format!("must be between {first} and 255, inclusive")));
    }
}

fn validate_source(name: &str, source: &FieldRef<'_>, volume: &str, errors: &mut FieldErrors) {
    match name {
        "hostPath" | "nfs" => validate_shared_volume_source(name, source, errors),
        "awsElasticBlockStore" | "gcePersistentDisk" => validate_byte(&source.field("partition"), 1, errors),
        "azureDisk" => validate_azure_disk(source, errors),
        "azureFile" => {
            let namespace = source.field("secretNamespace");
            errors.extend((namespace.value == "").then(|| namespace.required("")));
        }
        "cinder" => require(&source.field("secretRef"), &["name", "namespace"], errors),
        "csi" => validate_csi(source, errors),
        "fc" => validate_fibre_channel(source, errors),
        "flexVolume" => {
            for (key, at) in source.field("options").entries() {
                let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
                if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
                    errors.push(at.invalid_value(key, "kubernetes.io and k8s.io namespaces are reserved"));
                }
            }
        }
        "flocker" => validate_flocker(source, errors),
        "glusterfs" => {
            let namespace = source.field("endpointsNamespace");
            if namespace.value == "" {
                errors.push(namespace.invalid("if the endpointnamespace is set, it must be a valid namespace name"));
            }
            check_if_given(&namespace, names::label, errors);
        }
        "iscsi" => validate_iscsi(source, volume, errors),
        "local" => validate_no_backsteps(&source.field("path"), errors),
        "quobyte" => validate_quobyte(source, errors),
        "storageos" => {
            check_if_given(&source.field("volumeName"), names::label, errors);
            check_if_given(&source.field("volumeNamespace"), names::label, errors);
            require(&source.field("secretRef"), &["name", "namespace"], errors);
        }
        _ => {}
    }
}

fn validate_csi(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_csi_driver_name(&source.field("driver"), errors);
    require(source, &["volumeHandle"], errors);
    // Kubernetes does not validate `nodeStageSecretRef`.
    for field in
        ["controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"]
    {
        let secret = source.field(field);
        require(&secret, &["name"], errors);
        check_if_given(&secret.field("name"), names::subdomain, errors);
        require(&secret, &["namespace"], errors);
        check_if_given(&secret.field("namespace"), names::label, errors);
    }
}

fn validate_azure_disk(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for (field, values) in
        [("cachingMode", ["None", "ReadOnly", "ReadWrite"]), ("kind", ["Dedicated", "Managed", "Shared"])]
    {
        if source.field(field).is_set() {
            source.field(field).supported(&values, errors);
        }
    }
    let (prefix, form) = match source.value["kind"].as_str() {
        None => return,
        Some("Managed") => (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        Some(_) => ("https://", "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
    };
    let uri = source.field("diskURI");
    if !uri.text().starts_with(prefix) {
        errors.push(uri.unsupported(&[form]));
    }
}

fn validate_fibre_channel(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [targets, ids, lun] = ["targetWWNs", "wwids", "lun"].map(|field| source.field(field));
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => errors.push(targets.required("must specify either targetWWNs or wwids, but not both")),
        (false, false) => errors.push(targets.invalid("targetWWNs and wwids can not be specified simultaneously")),
        _ => {}
    }
    if !targets.is_empty() {
        errors.extend((!lun.is_set()).then(|| lun.required("lun is required if targetWWNs is specified")));
        validate_byte(&lun, 0, errors);
    }
}

fn validate_flocker(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = source.field("datasetName");
    match (name.is_empty(), source.field("datasetUUID").is_empty()) {
        (true, true) => errors.push(source.required("one of datasetName and datasetUUID is required")),
        (false, false) => errors
            .push(source.invalid_value("resource", "datasetName and datasetUUID can not be specified simultaneously")),
        _ => {}
    }
    if name.text().contains('/') {
        errors.push(name.invalid("must not contain '/'"));
    }
}

fn validate_iscsi(source: &FieldRef<'_>, volume: &str, errors: &mut FieldErrors) {
    let [portal, iqn, initiator, secret] =
        ["targetPortal", "iqn", "initiatorName", "secretRef"].map(|field| source.field(field));
    if initiator.is_set() && volume.len() + 1 + portal.text().len() > 64 {
        let message = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if \
                       iscsi.initiatorName is specified.";
        errors.push(source.field("targetportal").invalid_value(portal.text(), message));
    }
    if !iqn.is_empty() && !ISCSI_NAME.is_match(iqn.text()) {
        errors.push(iqn.invalid("must be valid format"));
    }
    validate_byte(&source.field("lun"), 0, errors);
    if (source.field("chapAuthDiscovery").bool() || source.field("chapAuthSession").bool()) && !secret.is_set() {
        errors.push(secret.required(""));
    }
    require(&secret, &["name"], errors);
    if initiator.is_set() && !ISCSI_NAME.is_match(initiator.text()) {
        errors.push(source.field("initiatorname").invalid_value(initiator.text(), "must be valid format"));
    }
}

fn validate_quobyte(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    const MESSAGE: &str = "must be a host:port pair or multiple pairs separated by commas";
    let registry = source.field("registry");
    let tenant = source.field("tenant");
    if registry.is_empty() {
        errors.push(registry.required(MESSAGE));
    } else if tenant.text().len() > 64 {
        errors.push(tenant.required("must be a UUID and may not exceed a length of 64 characters"));
    } else {
        let is_pair = |pair: &str| {
            pair.rsplit_once(':')
                .is_some_and(|(host, _)| !host.contains(':') || host.starts_with('[') && host.ends_with(']'))
        };
        errors.extend(registry.text().split(',').any(|pair| !is_pair(pair)).then(|| registry.invalid(MESSAGE)));
    }
    require(source, &["volume"], errors);
}
