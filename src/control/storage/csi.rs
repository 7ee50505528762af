//! Rules for the volumes of CSI drivers: their names, their VolumeAttachments, and the objects that their nodes need.
//!
//! hactl's own drivers use the `csi` volume source too, but have no driver process, so nothing here applies to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use objects::kinds::{CLOUD_DRIVER, node_attachments_prefix, volume_attachments_prefix};
use objects::typed::{DecodeError, items, text};
use serde_json::Value;
use state::resource::{CSI_DRIVERS, SECRETS, VOLUME_ATTACHMENTS};
use state::{Key, Record, State};

use crate::object::header::{CsiDriverHeader, PodHeader, VolumeHeader};
use crate::object::{json, record};

/// The annotation of a Node whose volumes the attach/detach controller manages.
pub const CONTROLLER_MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

/// Returns whether a driver or provisioner runs outside hactl.
pub fn is_external(driver: &str) -> bool {
    !super::is_builtin_provisioner(driver) && driver != CLOUD_DRIVER
}

/// Returns whether a PersistentVolume is that of an external CSI driver, without decoding it.
pub(crate) fn has_external_driver(volume: &Record) -> bool {
    let driver = VolumeHeader::new(volume).driver();
    !driver.is_empty() && is_external(driver)
}

/// A PersistentVolume of an external CSI driver.
#[derive(Clone, Debug)]
pub struct CsiVolume {
    /// The name of the driver.
    pub driver: String,
    /// The driver's ID of the volume.
    pub handle: String,
    /// The UID in the volume's `claimRef`.
    pub claim_uid: String,
    /// Whether the access modes allow attaching the volume to several nodes.
    pub allows_multi_attach: bool,
    /// The Secrets for the driver's calls on a node. Those for its controller are left out.
    pub node_secrets: Vec<Key>,
}

impl CsiVolume {
    /// Reads a PersistentVolume, and returns `None` if it is not of an external CSI driver.
    ///
    /// # Errors
    /// Fails if the record is damaged.
    pub fn from_record(volume: &Record) -> Result<Option<Self>, DecodeError> {
        if !has_external_driver(volume) {
            return Ok(None);
        }
        let volume = record::decode::<PersistentVolume>(volume)?;
        let Some(spec) = &volume.spec else { return Ok(None) };
        Ok(spec.csi.as_ref().filter(|csi| is_external(&csi.driver)).map(|csi| {
            let secrets = [&csi.node_stage_secret_ref, &csi.node_publish_secret_ref, &csi.node_expand_secret_ref];
            let secrets = secrets.into_iter().flatten().filter(|secret| !text(&secret.namespace).is_empty());
            Self {
                driver: csi.driver.clone(),
                handle: csi.volume_handle.clone(),
                claim_uid: super::bound_uid(&volume).to_owned(),
                allows_multi_attach: items(&spec.access_modes).iter().any(|mode| mode.ends_with("Many")),
                node_secrets: secrets.map(|secret| SECRETS.key(text(&secret.namespace), text(&secret.name))).collect(),
            }
        }))
    }

    /// Returns the volume's name in a Node's `status.volumesInUse` and `status.volumesAttached`.
    pub fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver, self.handle)
    }

    /// Returns the key of the volume's VolumeAttachment to a node. Upstream: `getAttachmentName`.
    pub fn attachment_key(&self, node: &str) -> Key {
        let text = format!("{}{}{node}", self.handle, self.driver);
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        VOLUME_ATTACHMENTS.key("", format!("csi-{}", hex::encode(digest.as_ref())))
    }

    /// Returns whether the volume must be attached before it is mounted, which is so unless its CSIDriver says no.
    pub fn requires_attach(&self, state: &State) -> bool {
        state
            .get(&CSI_DRIVERS.key("", &self.driver))
            .is_none_or(|driver| CsiDriverHeader::new(driver).requires_attach())
    }
}

/// Returns the VolumeAttachments of a node.
pub(crate) fn attachments_of_node<'a>(state: &'a State, node: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    state.allocation_holders(&node_attachments_prefix(node))
}

/// Returns the VolumeAttachments of a PersistentVolume.
pub(crate) fn attachments_of_volume<'a>(state: &'a State, volume: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    state.allocation_holders(&volume_attachments_prefix(volume))
}

/// Returns the error that the driver reports for a VolumeAttachment: that of the detachment if it is being deleted, and
/// otherwise that of the attachment. It is empty if there is none.
///
/// # Errors
/// Fails if the VolumeAttachment is unreadable.
pub(crate) fn attachment_error(attachment: &Record) -> Result<String, DecodeError> {
    let status = record::decode::<VolumeAttachment>(attachment)?.status.unwrap_or_default();
    let error = if attachment.header.deletion_ms == 0 { status.attach_error } else { status.detach_error };
    Ok(error.and_then(|error| error.message).unwrap_or_default())
}

fn volumes_of_pods(state: &State, node: &str, is_selected: fn(&Record) -> bool) -> BTreeSet<Key> {
    let pods = state.on_node(node).filter_map(|key| Some((key, state.get(key)?)));
    let claims = pods.filter(|(_, pod)| is_selected(pod)).flat_map(|(key, pod)| super::claims_of(&key.namespace, pod));
    claims.filter_map(|claim| super::volume_of(state.get(&claim)?)).collect()
}

/// Returns whether a pod keeps its volumes attached, which it does until it has finished or is fenced.
pub(crate) fn holds_volumes(pod: &Record) -> bool {
    !PodHeader::new(pod).is_finished() && !PodHeader::new(pod).is_fenced()
}

/// Returns the PersistentVolumes that the pods of a node keep attached.
pub(crate) fn volumes_on_node(state: &State, node: &str) -> BTreeSet<Key> {
    volumes_of_pods(state, node, holds_volumes)
}

/// Returns the PersistentVolumes of the fenced pods of a node.
pub(crate) fn fenced_volumes(state: &State, node: &str) -> BTreeSet<Key> {
    volumes_of_pods(state, node, |pod| PodHeader::new(pod).is_fenced())
}

/// Returns the `status.volumesInUse` of a parsed Node.
pub fn volumes_in_use(node: &Value) -> impl Iterator<Item = &str> {
    json::items(node, "status.volumesInUse").iter().filter_map(Value::as_str)
}
