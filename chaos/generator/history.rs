//! What runners observe, and the record of a run.

use serde_json::Value;

/// The cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observation {
    /// The applications' running containers on all machines, including those that are cut off or frozen.
    pub instances: Vec<Instance>,
    /// `None` if no master serves.
    pub api: Option<ApiView>,
}

/// A running container of an application, as seen on its machine and not through hactl.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Instance {
    /// The name of the machine.
    pub machine: String,
    /// The name of the pod.
    pub pod: String,
    /// The uid of the pod.
    pub uid: String,
    /// Whether it has finished starting. The oracle itself accounts for faults that keep clients from it.
    pub is_serving: bool,
    /// Identifies the data in its volume, such as a random token that it writes if it finds none. `None` if it has no
    /// volume or does not serve yet.
    pub data: Option<String>,
}

/// What the API says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApiView {
    /// The pods in [`super::NAMESPACE`].
    pub pods: Vec<PodView>,
    /// All Nodes.
    pub nodes: Vec<NodeView>,
}

/// The relevant parts of a Pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodView {
    pub(super) name: String,
}

impl PodView {
    /// Reads a Pod.
    pub fn new(pod: &Value) -> Self {
        Self { name: pod["metadata"]["name"].to_string() }
    }
}

/// The relevant parts of a Node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeView {
    pub(super) name: String,
}

impl NodeView {
    /// Reads a Node.
    pub fn new(node: &Value) -> Self {
        Self { name: node["metadata"]["name"].to_string() }
    }
}
