//! Which machines the cluster shall have: `cloud.yaml` of the ConfigMap `kube-system/hactl-cloud`. docs/cloud.md tells each field.
//!
//! **Invariant:** while it is missing or wrong, no machine is asked for or drained on its account.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;
use objects::names;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use state::{Key, State};

use super::model::{Cause, Problem};
use crate::{json, network, record};

const FILE: &str = "cloud.yaml";
const MACHINES_MAX: u32 = 1000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Spec {
    pub zones: Vec<String>,
    pub api_from: Vec<String>,
    pub install: Install,
    pub masters: Masters,
    pub groups: BTreeMap<String, Group>,
    /// New machines must prove their identity to join. It is off in clusters from earlier versions, whose machines may
    /// install a program that cannot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instance_identity: bool,
    #[serde(default, skip_serializing_if = "NamespaceLimits::is_default")]
    pub namespace_limits: NamespaceLimits,
}

/// The most that the Services and claims of one namespace can make the cluster buy. Nothing is removed to meet it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NamespaceLimits {
    pub load_balancers: u64,
    pub disks: u64,
    #[serde(rename = "diskGiB")]
    pub disk_gib: u64,
}

impl Default for NamespaceLimits {
    fn default() -> Self {
        Self { load_balancers: 50, disks: 1000, disk_gib: 100 * 1024 }
    }
}

impl NamespaceLimits {
    /// Returns the limits of the spec, or the defaults while there is no valid one.
    pub(super) fn of(root: &State) -> Self {
        Spec::of(root).map(|spec| spec.namespace_limits).unwrap_or_default()
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the problem of an object that would take its namespace beyond the limit in `field`.
    pub(super) fn exceeded(field: &str, limit: u64) -> Problem {
        Cause::Invalid.because(format!(
            "the namespace would exceed its limit of {limit}, which is namespaceLimits.{field} in the ConfigMap \
             kube-system/hactl-cloud"
        ))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Install {
    pub url: String,
    pub sha256: String,
    pub ssh_key: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Masters {
    pub count: usize,
    #[serde(rename = "type")]
    pub machine_type: String,
    #[serde(default)]
    pub image: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Group {
    /// The first that fits and can be had.
    pub types: Vec<String>,
    pub image: String,
    #[serde(rename = "diskGiB")]
    pub disk_gib: u32,
    pub min: u32,
    /// Must be said: left out by mistake, any default would end machines or cost money.
    pub max: Option<u32>,
    /// The higher grows first and shrinks last.
    pub priority: i32,
    pub spot_percent: u32,
    pub idle_seconds: u32,
    pub labels: BTreeMap<String, String>,
    /// Of the effect NoSchedule.
    pub taints: BTreeMap<String, String>,
}

impl Default for Group {
    fn default() -> Self {
        let (types, image, labels, taints) = Default::default();
        Self {
            types,
            image,
            disk_gib: 50,
            min: 0,
            max: None,
            priority: 0,
            spot_percent: 0,
            idle_seconds: 600,
            labels,
            taints,
        }
    }
}

impl Group {
    pub(super) fn max(&self) -> u32 {
        self.max.unwrap_or(self.min)
    }
}

pub fn key() -> Key {
    Key::new("", "configmaps", network::SYSTEM, "hactl-cloud")
}

impl Spec {
    /// Where there is a good one.
    pub fn of(root: &State) -> Option<Self> {
        Self::read(&record::parse(root.get(&key())?)).ok()
    }

    /// # Errors
    /// Names the field of the ConfigMap.
    pub fn read(map: &Value) -> Result<Self, String> {
        let spec = serde_yaml::from_str::<Self>(json::entry(map, "data", FILE).unwrap_or_default())
            .map_err(|error| error.to_string());
        spec.and_then(|spec| spec.check().map(|()| spec)).map_err(|why| format!("{FILE}: {why}"))
    }

    pub fn config_map(&self) -> Value {
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"namespace": key().namespace, "name": key().name},
            "data": {FILE: serde_yaml::to_string(self).ok()},
        })
    }

    fn check(&self) -> Result<(), String> {
        let must = |holds: bool, what: &str| if holds { Ok(()) } else { Err(what.to_owned()) };
        let is_word = |text: &String| !text.is_empty() && names::label_value(text).is_empty();
        let Install { url, sha256, ssh_key } = &self.install;
        must(!self.zones.is_empty() && self.zones.iter().all(is_word), "zones: name at least one")?;
        let is_range = |text: &String| text.parse::<Ipv4Net>().is_ok_and(|range| range == range.trunc());
        must(
            !self.api_from.is_empty() && self.api_from.iter().all(is_range),
            "apiFrom: write ranges such as 203.0.113.0/24",
        )?;
        must(
            url.starts_with("https://") || url.starts_with("http://"),
            "install.url: must begin with https:// or http://",
        )?;
        must(
            sha256.len() == 64 && sha256.bytes().all(|digit| digit.is_ascii_hexdigit()),
            "install.sha256: must be 64 hex digits",
        )?;
        must(ssh_key.lines().count() <= 1, "install.sshKey: must be the one line of a public key")?;
        must([1, 3, 5, 7].contains(&self.masters.count), "masters.count: must be 1, 3, 5 or 7")?;
        must(is_word(&self.masters.machine_type), "masters.type: name a machine type")?;
        for (name, group) in &self.groups {
            let must = |holds, what: &str| must(holds, &format!("groups.{name}{what}"));
            must(
                name.len() <= 15 && is_word(name) && names::subdomain(name).is_empty() && !name.contains('.'),
                ": a name has up to 15 of a-z, 0-9 and -",
            )?;
            must(!group.types.is_empty() && group.types.iter().all(is_word), ".types: name at least one machine type")?;
            must(
                group.max.is_some_and(|max| (group.min..=MACHINES_MAX).contains(&max)),
                &format!(".max: must be from min to {MACHINES_MAX}"),
            )?;
            must(group.spot_percent <= 100, ".spotPercent: must be from 0 to 100")?;
            must(group.disk_gib >= 30, ".diskGiB: must be at least 30")?;
            for (field, pairs) in [("labels", &group.labels), ("taints", &group.taints)] {
                for (key, value) in pairs {
                    let wrong = [names::qualified_name(key), names::label_value(value)].concat();
                    must(wrong.is_empty(), &format!(".{field}.{key}: {}", wrong.join("; ")))?;
                }
            }
        }
        Ok(())
    }

    /// Of what only a new machine can have otherwise; without a group, of the masters. Where the program is fetched from is none
    /// of it: a signed URL is renewed.
    pub(super) fn revision(&self, group: Option<&Group>) -> String {
        let own = match group {
            Some(group) => json!([group.image, group.disk_gib, group.labels, group.taints]),
            // Masters are replaced for it, since a machine's service account is set when it is made.
            None if self.instance_identity => json!([self.masters.image, self.masters.machine_type, "identity"]),
            None => json!([self.masters.image, self.masters.machine_type]),
        };
        super::digest(&json!([self.install.sha256, self.install.ssh_key, own]).to_string())
    }
}
