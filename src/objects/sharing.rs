//! The rule by which pods share a PersistentVolumeClaim. The masters apply it between nodes, and the kubelet on one.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::typed::items;

/// Which pods may use a PersistentVolumeClaim at the same time, according to its access modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharingMode {
    /// `ReadWriteOncePod`.
    OnePod,
    /// `ReadWriteOnce`: the pods of one node.
    OneNode,
    /// `ReadWriteMany` or `ReadOnlyMany`.
    Any,
}

impl SharingMode {
    /// Derives the sharing rule from a claim's `spec.accessModes`.
    pub fn from_claim(claim: &PersistentVolumeClaim) -> Self {
        let has = |mode: &str| claim.spec.iter().flat_map(|spec| items(&spec.access_modes)).any(|one| one == mode);
        match () {
            () if has("ReadWriteOncePod") => Self::OnePod,
            () if has("ReadWriteOnce") && !has("ReadWriteMany") => Self::OneNode,
            () => Self::Any,
        }
    }

    /// Returns whether a pod may use the claim on `node` while another pod uses it on the node `holder`.
    pub fn allows(self, holder: &str, node: &str) -> bool {
        self == Self::Any || (self == Self::OneNode && holder == node)
    }
}
