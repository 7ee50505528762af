//! What a node is told about the images of one workload: which digests it runs, and whether to keep a spare copy.
//!
//! It is an object of the node's assignment, in the workload's namespace. Its name is the UID of the pods' controller.
//! A node gets it with a pod of that controller, and while it is asked for a spare copy.

use serde::{Deserialize, Serialize};

/// The resource of a [`WorkloadImages`] in an assignment.
pub const RESOURCE: &str = "workloadimages";
/// The label that tells the templates of a StatefulSet or DaemonSet apart.
pub const TEMPLATE_LABEL: &str = "controller-revision-hash";

/// The images that a workload runs. Built-in images, those without a digest and those with the pull policy `Never` are
/// left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadImages {
    /// A pod of the workload may use such an image if the node lacks its tag, or if the registry is unreachable. That
    /// is no right to a private image: the pod's credentials must have pulled it to this node.
    pub images: Vec<RunningImage>,
    /// The [`TEMPLATE_LABEL`] of the pod that ran them. A pod with another one is part of a rollout.
    pub template: Option<String>,
    /// The names of the pods' `imagePullSecrets`. They are assigned as `secrets` until the copy is [`CopyState::Held`].
    pub pull_secrets: Vec<String>,
    /// Set if this node is to keep the images although it may run no pod of the workload. It is what the masters
    /// believe; the node sends a `SpareCopy` write whenever it knows better.
    pub spare: Option<CopyState>,
}

/// One image of a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningImage {
    /// The reference as the pod's spec has it, such as `nginx:1`.
    pub name: String,
    /// The digest in that reference's repository, such as `sha256:0a…`. A spare copy is pulled by it.
    pub digest: String,
}

/// The state of a spare copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// The node has not reported yet.
    Wanted,
    /// The node has all images, and the workload's pods may use them.
    Held,
    /// A pull has failed, there is no room, or an image was removed. The node retries with a back-off, unless the
    /// masters ask another node instead.
    Failed,
}
