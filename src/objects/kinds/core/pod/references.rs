//! Finds the objects that a pod references. Its node may read them, and they are sent to the node with the pod.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{FieldRef, meta};

/// The names of the Secrets, ConfigMaps and PersistentVolumeClaims a pod uses, and of its RuntimeClass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodReferences {
    /// Names of the Secrets used by volumes, environment variables and `imagePullSecrets`.
    pub secrets: BTreeSet<String>,
    /// Names of the ConfigMaps used by volumes and environment variables.
    pub config_maps: BTreeSet<String>,
    /// Names of the PersistentVolumeClaims used by volumes, including those of generic ephemeral volumes.
    pub claims: BTreeSet<String>,
    /// Names of the CSI drivers of inline volumes.
    pub csi_drivers: BTreeSet<String>,
    /// Name of the pod's RuntimeClass, if it has one.
    pub runtime_class: Option<String>,
}

/// Collects the objects that a pod references in its volumes, environment, image pull secrets and `runtimeClassName`.
pub fn pod_references(pod: &Value) -> PodReferences {
    let mut found = PodReferences { claims: claims(pod), ..PodReferences::default() };
    let spec = FieldRef::root(pod).field("spec");
    for volume in spec.field("volumes").items() {
        found.add_secret(&volume.fields(&["secret", "secretName"]));
        found.add_config_map(&volume.fields(&["configMap", "name"]));
        found.add_secret(&volume.fields(&["csi", "nodePublishSecretRef", "name"]));
        found.csi_drivers.extend(volume.value["csi"]["driver"].as_str().map(str::to_owned));
        for source in volume.fields(&["projected", "sources"]).items() {
            found.add_secret(&source.fields(&["secret", "name"]));
            found.add_config_map(&source.fields(&["configMap", "name"]));
        }
    }
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for container in spec.field(list).items() {
            for source in container.field("envFrom").items() {
                found.add_secret(&source.fields(&["secretRef", "name"]));
                found.add_config_map(&source.fields(&["configMapRef", "name"]));
            }
            for variable in container.field("env").items() {
                found.add_secret(&variable.fields(&["valueFrom", "secretKeyRef", "name"]));
                found.add_config_map(&variable.fields(&["valueFrom", "configMapKeyRef", "name"]));
            }
        }
    }
    for secret in spec.field("imagePullSecrets").items() {
        found.add_secret(&secret.field("name"));
    }
    let class = spec.field("runtimeClassName").text();
    found.runtime_class = Some(class.to_owned()).filter(|class| !class.is_empty());
    found
}

pub(super) fn claims(pod: &Value) -> BTreeSet<String> {
    let volumes = meta::list(pod, &["spec", "volumes"]).iter();
    let names = volumes.map(|volume| match meta::at(volume, &["ephemeral"]) {
        Some(_) => format!("{}-{}", meta::name(pod), meta::text(volume, &["name"])),
        None => meta::text(volume, &["persistentVolumeClaim", "claimName"]).to_owned(),
    });
    names.filter(|name| !name.is_empty()).collect()
}

impl PodReferences {
    fn add_secret(&mut self, name: &FieldRef<'_>) {
        if !name.text().is_empty() {
            self.secrets.insert(name.text().to_owned());
        }
    }

    fn add_config_map(&mut self, name: &FieldRef<'_>) {
        if !name.text().is_empty() {
            self.config_maps.insert(name.text().to_owned());
        }
    }
}
