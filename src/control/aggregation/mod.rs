//! API aggregation: which server an APIService names, whether that server is available, and how it recognizes a master.
//! Counterpart of `kube-aggregator`.
//!
//! The API server proxies the requests, and the `master` crate holds the connections and probes the servers.
//!
//! **Invariant:** a built-in API group is never routed to an aggregated API server, whatever is stored.

pub mod availability;
pub mod endpoints;

use bytes::Bytes;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use objects::kinds::{api_service_fields, is_builtin_group};
use serde::Deserialize;
use state::resource::API_SERVICES;
use state::{Key, Record, Resource, State};

use crate::backend::{DEFAULT_SERVICE_PORT, ServiceReference};
use crate::object::{conditions, record};

/// Group and resource name of the internal record that holds the front-proxy certificates.
pub const FRONT_PROXY: Resource<'static> = Resource::new("hactl.io", "frontproxy");
/// The common name in the client certificate that masters present to aggregated API servers.
pub const FRONT_PROXY_CLIENT_NAME: &str = "front-proxy-client";

/// The header that tells an aggregated API server the name of the user.
pub const USER_HEADER: &str = "X-Remote-User";
/// The header that tells an aggregated API server the UID of the user.
pub const UID_HEADER: &str = "X-Remote-Uid";
/// The header that tells an aggregated API server one group of the user.
pub const GROUP_HEADER: &str = "X-Remote-Group";
/// The prefix of the headers that tell an aggregated API server the extra attributes of the user.
pub const EXTRA_HEADER_PREFIX: &str = "X-Remote-Extra-";

/// The type of the condition that tells whether requests are proxied to an APIService's server.
const AVAILABLE: &str = "Available";
/// The API groups that masters serve themselves unless an available APIService replaces them: the resource metrics, the
/// custom metrics and the external metrics.
pub(crate) const METRICS_GROUPS: [&str; 3] = ["metrics.k8s.io", "custom.metrics.k8s.io", "external.metrics.k8s.io"];
/// The versions in which servers offer the metrics APIs, most preferred first.
const METRICS_VERSIONS: [&str; 3] = ["v1beta2", "v1beta1", "v1"];

/// An APIService that names a Service, and so an aggregated API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteApiService {
    /// The API group that the server serves.
    pub group: String,
    /// The API version that the server serves.
    pub version: String,
    /// The Service in front of the server.
    pub service: ServiceReference,
    /// The PEM certificates that verify the server. If empty, the machine's trusted roots do.
    pub ca_bundle: Bytes,
    /// Whether the server's certificate is accepted without verification.
    pub insecure_skip_tls_verify: bool,
    /// The position of the group in discovery; higher comes first.
    pub group_priority: i64,
    /// The position of the version within its group in discovery; higher comes first.
    pub version_priority: i64,
    /// Whether the `Available` condition is true.
    pub is_available: bool,
    /// The revision of the stored APIService.
    pub revision: u64,
}

impl RemoteApiService {
    /// Reads a stored APIService, or returns `None` if it is unreadable or its API is served locally.
    fn from_record(record: &Record) -> Option<Self> {
        record.header.fields.get(api_service_fields::SERVICE)?;
        let APIService { spec, status, .. } = record::decode_or_skip(record)?;
        let spec = spec?;
        let group = spec.group.unwrap_or_default();
        if is_builtin_group(&group) {
            return None;
        }

        let service = spec.service?;
        Some(Self {
            group,
            version: spec.version.unwrap_or_default(),
            service: ServiceReference {
                namespace: service.namespace.unwrap_or_default(),
                name: service.name.unwrap_or_default(),
                port: service.port.and_then(|port| u16::try_from(port).ok()).unwrap_or(DEFAULT_SERVICE_PORT),
            },
            ca_bundle: spec.ca_bundle.unwrap_or_default().0.into(),
            insecure_skip_tls_verify: spec.insecure_skip_tls_verify == Some(true),
            group_priority: spec.group_priority_minimum.into(),
            version_priority: spec.version_priority.into(),
            is_available: status.is_some_and(|status| conditions::is_true(&status.conditions, AVAILABLE)),
            revision: record.revision,
        })
    }

    /// Returns the aggregated API server of a group and version, or `None` if it has none.
    pub fn find(state: &State, group: &str, version: &str) -> Option<Self> {
        if is_builtin_group(group) {
            return None;
        }
        // A version with a dot would spell the name of another group's APIService.
        Self::from_record(state.get(&api_service_key(group, version))?).filter(|service| service.group == group)
    }

    /// Returns all aggregated API servers, in the order of their names.
    pub fn all(state: &State) -> Vec<Self> {
        state.list(API_SERVICES, None).filter_map(|(_, record)| Self::from_record(record)).collect()
    }

    /// Returns the installed server of a metrics API group, preferably an available one. While it is available, it
    /// replaces the built-in one in all versions.
    pub fn for_metrics_group(state: &State, group: &str) -> Option<Self> {
        let installed = METRICS_VERSIONS.iter().filter_map(|version| Self::find(state, group, version));
        installed.min_by_key(|api| !api.is_available)
    }

    /// Returns whether requests and discovery lead to this server. An unavailable one gives way to a built-in API.
    pub fn is_routed(&self) -> bool {
        self.is_available || !METRICS_GROUPS.contains(&self.group.as_str())
    }

    /// Returns the storage key of the APIService.
    pub fn key(&self) -> Key {
        api_service_key(&self.group, &self.version)
    }

    /// Returns the URL path of the API, such as `/apis/metrics.k8s.io/v1beta1`.
    pub fn path(&self) -> String {
        format!("/apis/{}/{}", self.group, self.version)
    }
}

/// Returns the storage key of the APIService for a group and version.
pub fn api_service_key(group: &str, version: &str) -> Key {
    API_SERVICES.key("", format!("{version}.{group}"))
}

/// Returns the storage key of the internal record that holds the front-proxy certificates.
pub fn front_proxy_key() -> Key {
    FRONT_PROXY.key("", "certificates")
}

/// The public part of the front-proxy record, which the `master` crate writes.
#[derive(Deserialize)]
struct FrontProxy {
    spec: FrontProxySpec,
}

#[derive(Deserialize)]
struct FrontProxySpec {
    ca_certificate: String,
}

/// Returns the PEM certificate of the front-proxy CA, or `None` if its record is missing or unreadable.
pub fn front_proxy_ca(state: &State) -> Option<String> {
    let front_proxy: FrontProxy = record::typed(state.get(&front_proxy_key())?)?;
    Some(front_proxy.spec.ca_certificate)
}

/// Returns the `groupPriorityMinimum` and `versionPriority` that Kubernetes gives to a locally served API.
pub fn local_priorities(group: &str, version: &str) -> (i64, i64) {
    match (group, version) {
        ("" | "apiregistration.k8s.io", _) => (18_000, 1),
        ("apps", _) => (17_800, 15),
        ("events.k8s.io", _) => (17_750, 15),
        ("authentication.k8s.io", _) => (17_700, 15),
        ("authorization.k8s.io", _) => (17_600, 15),
        ("autoscaling", "v2") => (17_500, 30),
        ("autoscaling", _) => (17_500, 15),
        ("batch", _) => (17_400, 15),
        ("certificates.k8s.io", _) => (17_300, 15),
        ("networking.k8s.io", _) => (17_200, 15),
        ("policy", _) => (17_100, 15),
        ("rbac.authorization.k8s.io", _) => (17_000, 15),
        ("storage.k8s.io", _) => (16_800, 15),
        ("apiextensions.k8s.io" | "admissionregistration.k8s.io", _) => (16_700, 15),
        ("scheduling.k8s.io", _) => (16_600, 15),
        ("coordination.k8s.io", _) => (16_500, 15),
        ("node.k8s.io", _) => (16_300, 15),
        ("resource.k8s.io", _) => (16_200, 21),
        ("discovery.k8s.io", _) => (16_200, 15),
        ("flowcontrol.apiserver.k8s.io", _) => (16_100, 21),
        _ => (1000, 100),
    }
}
