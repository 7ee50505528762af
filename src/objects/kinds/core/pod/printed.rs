//! The fields of a pod that its Table row shows, borrowed from its JSON. All other fields are skipped.

use std::borrow::Cow;
use std::ops::Deref;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

/// A field for which null means the zero value, as in Go.
#[derive(Default)]
pub(super) struct Nullable<T>(T);

impl<'de, T: Deserialize<'de> + Default> Deserialize<'de> for Nullable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Option::deserialize(deserializer)?.unwrap_or_default()))
    }
}

impl<T> Deref for Nullable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// A string that is borrowed unless it contains escapes.
#[derive(Default, Deserialize)]
pub(super) struct Borrowed<'a>(#[serde(borrow)] Cow<'a, str>);

impl Borrowed<'_> {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

type Text<'a> = Nullable<Borrowed<'a>>;
type List<T> = Nullable<Vec<T>>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Pod<'a> {
    pub metadata: Nullable<Metadata<'a>>,
    pub spec: Nullable<Spec<'a>>,
    pub status: Nullable<Status<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Metadata<'a> {
    pub name: Text<'a>,
    pub creation_timestamp: Text<'a>,
    pub deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Spec<'a> {
    pub containers: List<IgnoredAny>,
    pub init_containers: List<Container<'a>>,
    pub node_name: Text<'a>,
    pub readiness_gates: List<ReadinessGate<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Container<'a> {
    pub name: Text<'a>,
    pub restart_policy: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct ReadinessGate<'a> {
    pub condition_type: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Status<'a> {
    pub phase: Text<'a>,
    pub reason: Text<'a>,
    pub conditions: List<Condition<'a>>,
    pub container_statuses: List<ContainerStatus<'a>>,
    pub init_container_statuses: List<ContainerStatus<'a>>,
    pub nominated_node_name: Text<'a>,
    #[serde(rename = "podIP")]
    pub pod_ip: Text<'a>,
    #[serde(rename = "podIPs")]
    pub pod_ips: List<PodIp<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct PodIp<'a> {
    pub ip: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Condition<'a> {
    #[serde(rename = "type")]
    pub condition_type: Text<'a>,
    pub status: Text<'a>,
    pub reason: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct ContainerStatus<'a> {
    pub name: Text<'a>,
    pub ready: Nullable<bool>,
    pub started: Nullable<bool>,
    pub restart_count: Nullable<i64>,
    pub state: Nullable<ContainerState<'a>>,
    pub last_state: Nullable<ContainerState<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct ContainerState<'a> {
    pub waiting: Nullable<Waiting<'a>>,
    pub running: Option<IgnoredAny>,
    pub terminated: Option<Terminated<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Waiting<'a> {
    pub reason: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound = "'de: 'a")]
pub(super) struct Terminated<'a> {
    pub reason: Text<'a>,
    pub exit_code: Nullable<i64>,
    pub signal: Nullable<i64>,
    pub finished_at: Text<'a>,
}
