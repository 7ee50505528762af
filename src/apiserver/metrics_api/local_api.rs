//! The table of API groups that the API server computes itself, instead of reading them from the store.

use serde_json::Value;

use crate::metrics_api::traffic::{self, TrafficGroup};
use crate::metrics_api::usage;

/// An API group with one version whose objects are computed for each request. In Kubernetes, an aggregated API server
/// such as metrics-server would serve it.
#[derive(Clone, Copy)]
pub enum VirtualGroup {
    /// The resource metrics API, `metrics.k8s.io`.
    ResourceMetrics,
    /// The custom metrics API or the external metrics API.
    Traffic(TrafficGroup),
}

impl VirtualGroup {
    /// All locally served APIs, in the order of discovery.
    pub const ALL: [Self; 3] =
        [Self::ResourceMetrics, Self::Traffic(traffic::CUSTOM), Self::Traffic(traffic::EXTERNAL)];

    /// Returns the API with this group and version, or `None` if there is none.
    pub fn find(group: &str, version: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|api| api.group_version() == (group, version))
    }

    /// Returns the API group and version.
    pub fn group_version(self) -> (&'static str, &'static str) {
        match self {
            Self::ResourceMetrics => (usage::GROUP, usage::VERSION),
            Self::Traffic(group) => (group.name, group.version),
        }
    }

    /// Returns the `APIResourceList` for legacy discovery.
    pub fn resource_list(self) -> Value {
        match self {
            Self::ResourceMetrics => usage::resource_list(),
            Self::Traffic(group) => group.resource_list(),
        }
    }

    /// Returns the group's entry for aggregated discovery.
    pub fn aggregated_group(self) -> Value {
        match self {
            Self::ResourceMetrics => usage::aggregated_group(),
            Self::Traffic(group) => group.aggregated(),
        }
    }
}
