//! The desired machines of the cluster: `cloud.yaml` in the ConfigMap `kube-system/hactl-cloud`.
//! `docs/reference/cloud.md` describes each field.
//!
//! **Invariant:** while the spec is missing or invalid, it causes no machine to be created or drained.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::ConfigMap;
use objects::names;
use objects::typed::{self, DecodeError};
use serde::{Deserialize, Serialize};
use serde_json::json;
use state::{Key, Record, State};

use crate::cloud_resources::model::{CloudError, CloudErrorKind};
use crate::object::{record, reserved};

const FILE: &str = "cloud.yaml";
const MAX_GROUP_SIZE: u32 = 1000;

/// The reason why `cloud.yaml` cannot be used until an operator corrects it.
#[derive(Debug, thiserror::Error)]
pub enum CloudSpecError {
    /// The record of the ConfigMap is damaged.
    #[error("cloud.yaml: the ConfigMap {0}")]
    Damaged(#[from] DecodeError),
    /// The text is not YAML of the expected structure.
    #[error("cloud.yaml: {0}")]
    Syntax(#[from] serde_yaml::Error),
    /// A field has an invalid value.
    #[error("cloud.yaml: {field}: {requirement}")]
    InvalidField {
        /// The path of the field, such as `groups.web.max`.
        field: String,
        /// The rule that the value breaks.
        requirement: String,
    },
}

/// The desired masters and node groups of a cloud cluster, as stored in `cloud.yaml`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CloudClusterSpec {
    /// The availability zones over which machines are spread.
    pub zones: Vec<String>,
    /// CIDR ranges that may connect to the API's load balancer.
    pub api_from: Vec<String>,
    /// How new machines download hactl.
    pub install: CloudInitInstallFiles,
    /// The number and type of the masters.
    pub masters: MasterGroupSpec,
    /// The node groups, by name.
    pub groups: BTreeMap<String, NodeGroupSpec>,
    /// Whether new machines must prove their instance identity to join. Not every provider supports it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instance_identity: bool,
    /// Limits on the cloud resources that one namespace can cause to be created.
    #[serde(default, skip_serializing_if = "NamespaceCloudResourceLimits::is_default")]
    pub namespace_limits: NamespaceCloudResourceLimits,
}

/// Limits on the load balancers and disks that the Services and claims of one namespace can cause to be created.
/// Existing resources are never deleted to meet them.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NamespaceCloudResourceLimits {
    /// Maximum number of cloud load balancers per namespace.
    pub load_balancers: u64,
    /// Maximum number of cloud disks per namespace.
    pub disks: u64,
    /// Maximum total size of a namespace's cloud disks, in GiB.
    #[serde(rename = "diskGiB")]
    pub disk_gib: u64,
}

impl Default for NamespaceCloudResourceLimits {
    fn default() -> Self {
        Self { load_balancers: 50, disks: 1000, disk_gib: 100 * 1024 }
    }
}

impl NamespaceCloudResourceLimits {
    /// Returns the limits of the spec, or the defaults while there is no valid one.
    pub(super) fn from_state(state: &State) -> Self {
        CloudClusterSpec::from_state(state).map(|spec| spec.namespace_limits).unwrap_or_default()
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the error for an object that would take its namespace over the limit named `field`.
    pub(super) fn exceeded(field: &str, limit: u64) -> CloudError {
        CloudErrorKind::Invalid.with_message(format!(
            "the namespace would exceed its limit of {limit}, which is namespaceLimits.{field} in the ConfigMap \
             kube-system/hactl-cloud"
        ))
    }
}

/// The files that user data installs on a new cloud machine: the hactl binary and an optional SSH key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct CloudInitInstallFiles {
    /// URL from which new machines download the hactl binary.
    pub url: String,
    /// SHA-256 checksum of the hactl binary, in hex.
    pub sha256: String,
    /// SSH public key that may log in as root; empty for none.
    pub ssh_key: String,
}

/// The desired number, machine type and image of a cloud cluster's masters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MasterGroupSpec {
    /// Number of masters: 1, 3, 5 or 7.
    pub count: usize,
    /// The provider's machine type for the masters.
    #[serde(rename = "type")]
    pub machine_type: String,
    /// Machine image of the masters. If empty, the provider's Debian 12 is used.
    #[serde(default)]
    pub image: String,
}

/// An autoscaled group of cloud nodes with the same image, labels and taints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NodeGroupSpec {
    /// Machine types in order of preference. The first one that fits the pending pods and is available is used.
    pub types: Vec<String>,
    /// Machine image of the group's nodes. If empty, the provider's Debian 12 is used.
    pub image: String,
    /// Size of each node's boot disk, in GiB; at least 30.
    #[serde(rename = "diskGiB")]
    pub disk_gib: u32,
    /// Minimum number of nodes in the group.
    pub min: u32,
    /// Maximum number of nodes in the group. It is required, because any default would terminate machines or cost money
    /// if it were omitted by mistake.
    pub max: Option<u32>,
    /// Scaling priority of the group. A group with a higher priority scales up first and down last.
    pub priority: i32,
    /// Percentage of the group's machines that should be spot instances.
    pub spot_percent: u32,
    /// Time for which a node must be idle before it is removed, in seconds.
    pub idle_seconds: u32,
    /// Labels that are set on the group's nodes.
    pub labels: BTreeMap<String, String>,
    /// Keys and values of the NoSchedule taints that are set on the group's nodes.
    pub taints: BTreeMap<String, String>,
}

impl Default for NodeGroupSpec {
    fn default() -> Self {
        Self {
            types: Vec::new(),
            image: String::new(),
            disk_gib: 50,
            min: 0,
            max: None,
            priority: 0,
            spot_percent: 0,
            idle_seconds: 600,
            labels: BTreeMap::new(),
            taints: BTreeMap::new(),
        }
    }
}

impl NodeGroupSpec {
    pub(super) fn max(&self) -> u32 {
        self.max.unwrap_or(self.min)
    }
}

/// Returns the storage key of the ConfigMap `kube-system/hactl-cloud`.
pub fn key() -> Key {
    reserved::CLOUD.key()
}

impl CloudClusterSpec {
    /// Returns the cluster's cloud spec, or `None` if its ConfigMap is missing or invalid.
    pub fn from_state(state: &State) -> Option<Self> {
        state.get(&key()).and_then(|map| Self::from_record(map).ok())
    }

    /// Parses and validates the cloud spec in a stored ConfigMap. The status reconciler reports the error.
    pub(super) fn from_record(map: &Record) -> Result<Self, CloudSpecError> {
        let data = record::decode::<ConfigMap>(map)?.data.unwrap_or_default();
        let spec: Self = objects::yaml::from_str(data.get(FILE).map_or("", String::as_str))?;
        spec.validate().map(|()| spec)
    }

    /// Returns the ConfigMap that holds this spec.
    ///
    /// # Errors
    /// Fails if the spec cannot be written as YAML.
    pub fn config_map(&self) -> Result<ConfigMap, CloudSpecError> {
        let data = Some(BTreeMap::from([(FILE.to_owned(), serde_yaml::to_string(self)?)]));
        Ok(ConfigMap { metadata: typed::named(&key().namespace, &key().name), data, ..ConfigMap::default() })
    }

    /// Checks the values of all fields.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn validate(&self) -> Result<(), CloudSpecError> {
        let must = |holds: bool, field: &str, requirement: &str| {
            if holds {
                return Ok(());
            }
            Err(CloudSpecError::InvalidField { field: field.into(), requirement: requirement.into() })
        };
        let is_word = |text: &String| !text.is_empty() && names::label_value(text).is_empty();
        let CloudInitInstallFiles { url, sha256, ssh_key } = &self.install;
        must(!self.zones.is_empty() && self.zones.iter().all(is_word), "zones", "name at least one")?;
        let is_range = |text: &String| text.parse::<Ipv4Net>().is_ok_and(|range| range == range.trunc());
        must(
            !self.api_from.is_empty() && self.api_from.iter().all(is_range),
            "apiFrom",
            "write ranges such as 203.0.113.0/24",
        )?;
        must(
            url.starts_with("https://") || url.starts_with("http://"),
            "install.url",
            "must begin with https:// or http://",
        )?;
        must(
            sha256.len() == 64 && sha256.bytes().all(|digit| digit.is_ascii_hexdigit()),
            "install.sha256",
            "must be 64 hex digits",
        )?;
        must(ssh_key.lines().count() <= 1, "install.sshKey", "must be the one line of a public key")?;
        must([1, 3, 5, 7].contains(&self.masters.count), "masters.count", "must be 1, 3, 5 or 7")?;
        must(is_word(&self.masters.machine_type), "masters.type", "name a machine type")?;
        for (name, group) in &self.groups {
            let must = |holds, field: &str, rule: &str| must(holds, &format!("groups.{name}{field}"), rule);
            must(
                name.len() <= 15 && is_word(name) && names::subdomain(name).is_empty() && !name.contains('.'),
                "",
                "a name has up to 15 of a-z, 0-9 and -",
            )?;
            must(
                !group.types.is_empty() && group.types.iter().all(is_word),
                ".types",
                "name at least one machine type",
            )?;
            must(
                group.max.is_some_and(|max| (group.min..=MAX_GROUP_SIZE).contains(&max)),
                ".max",
                &format!("must be from min to {MAX_GROUP_SIZE}"),
            )?;
            must(group.spot_percent <= 100, ".spotPercent", "must be from 0 to 100")?;
            must(group.disk_gib >= 30, ".diskGiB", "must be at least 30")?;
            for (field, pairs) in [("labels", &group.labels), ("taints", &group.taints)] {
                for (key, value) in pairs {
                    let wrong = [names::qualified_name(key), names::label_value(value)].concat();
                    must(wrong.is_empty(), &format!(".{field}.{key}"), &wrong.join("; "))?;
                }
            }
        }
        Ok(())
    }

    /// Returns a hash of the fields that can only be changed by replacing a machine, for a node group or (with `None`)
    /// for the masters. The download URL is excluded, because a signed URL is renewed regularly.
    pub(super) fn revision(&self, group: Option<&NodeGroupSpec>) -> String {
        let own = match group {
            Some(group) => json!([group.image, group.disk_gib, group.labels, group.taints]),
            // Enabling instance identity replaces the masters, because a machine's service account is set at creation.
            None if self.instance_identity => json!([self.masters.image, self.masters.machine_type, "identity"]),
            None => json!([self.masters.image, self.masters.machine_type]),
        };
        super::digest(&json!([self.install.sha256, self.install.ssh_key, own]).to_string())
    }
}
