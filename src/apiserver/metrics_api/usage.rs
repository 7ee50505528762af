//! The resource metrics API `metrics.k8s.io`: its data types, the trait that supplies them, and its discovery entries.
//!
//! Metrics objects are not stored. They are built from the latest samples for each response.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

/// The name of the resource metrics API group.
pub const GROUP: &str = "metrics.k8s.io";
/// The served version of the resource metrics API.
pub const VERSION: &str = "v1beta1";
const VERBS: &[&str] = &["get", "list"];

/// The recent average CPU and memory usage of a node or container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuMemoryUsage {
    /// CPU usage in nanocores (billionths of a core).
    pub cpu_nanos: u64,
    /// Memory usage in bytes.
    pub memory_bytes: u64,
}

/// One sample of the resource usage of a node and its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeUsageSample {
    /// The name of the node.
    pub node: String,
    /// The UID of the Node, so that a new Node with the same name does not inherit this sample.
    pub uid: String,
    /// The time at which the sample was taken.
    pub timestamp: Timestamp,
    /// The interval over which CPU usage was measured.
    pub window: Duration,
    /// The resource usage of the whole node.
    pub usage: CpuMemoryUsage,
    /// The resource usage of the node's pods, if the query asked for it.
    pub pods: Vec<PodUsageSample>,
}

/// One sample of the resource usage of a pod's containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodUsageSample {
    /// The namespace of the pod.
    pub namespace: String,
    /// The name of the pod.
    pub name: String,
    /// The UID of the pod, which distinguishes it from an earlier pod with the same name.
    pub uid: String,
    /// The name and resource usage of each container.
    pub containers: Vec<(String, CpuMemoryUsage)>,
}

/// Selects which resource usage samples a `ResourceUsageSource` returns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsageQuery {
    /// Whether to include the usage of each node's pods.
    pub pods: bool,
    /// Restricts the pods to this namespace. Empty means all namespaces.
    pub namespace: String,
}

/// Provides the resource usage and traffic statistics that nodes have reported to the masters.
#[async_trait::async_trait]
pub trait ResourceUsageSource: Send + Sync + 'static {
    /// Returns the latest sample of every node that reported recently, in any order. Samples that are not available
    /// quickly are left out.
    async fn usages(&self, query: &ResourceUsageQuery) -> Vec<NodeUsageSample>;

    /// Returns the recent traffic to the Services of a namespace (empty for all namespaces), or `None` if no proxy has
    /// reported. `reads_bytes` makes the proxies count bytes for the next minutes.
    async fn traffic(
        &self,
        _namespace: &str,
        _reads_bytes: bool,
    ) -> Option<control::network::traffic::ClusterTrafficRates> {
        None
    }
}

/// A usage source without any nodes.
#[async_trait::async_trait]
impl ResourceUsageSource for () {
    async fn usages(&self, _: &ResourceUsageQuery) -> Vec<NodeUsageSample> {
        Vec::new()
    }
}

/// A resource of the `metrics.k8s.io` API group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsApiResource {
    /// The `nodes` resource, of kind `NodeMetrics`.
    Nodes,
    /// The `pods` resource, of kind `PodMetrics`.
    Pods,
}

impl MetricsApiResource {
    /// All resources of the `metrics.k8s.io` group.
    pub const ALL: [Self; 2] = [Self::Nodes, Self::Pods];

    /// Returns the plural resource name used in URLs.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Nodes => "nodes",
            Self::Pods => "pods",
        }
    }

    /// Returns the kind of the resource's objects.
    pub fn kind(self) -> &'static str {
        match self {
            Self::Nodes => "NodeMetrics",
            Self::Pods => "PodMetrics",
        }
    }

    /// Returns whether the resource's objects belong to a namespace.
    pub fn namespaced(self) -> bool {
        self == Self::Pods
    }
}

/// Returns the `APIResourceList` of `metrics.k8s.io` for legacy discovery.
pub fn resource_list() -> Value {
    let entry = |resource: MetricsApiResource| {
        json!({
            "name": resource.plural(), "singularName": "", "namespaced": resource.namespaced(),
            "kind": resource.kind(), "verbs": VERBS,
        })
    };
    json!({
        "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": format!("{GROUP}/{VERSION}"),
        "resources": MetricsApiResource::ALL.map(entry),
    })
}

/// Returns the entry of `metrics.k8s.io` for aggregated discovery.
pub fn aggregated_group() -> Value {
    let entry = |resource: MetricsApiResource| {
        json!({
            "resource": resource.plural(),
            "responseKind": {"group": GROUP, "version": VERSION, "kind": resource.kind()},
            "scope": if resource.namespaced() { "Namespaced" } else { "Cluster" },
            "singularResource": "",
            "verbs": VERBS,
        })
    };
    let version = json!({"version": VERSION, "resources": MetricsApiResource::ALL.map(entry), "freshness": "Current"});
    json!({"metadata": {"name": GROUP}, "versions": [version]})
}
