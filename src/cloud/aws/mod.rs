//! Amazon Web Services.
//!
//! Its lists lag behind its writes. So everything is tagged in the call that makes it, and is made under a name that AWS keeps
//! unique or with a client token. A VPC and its gateway have neither, and are waited for until they show.

mod balancers;
pub mod credentials;
mod disks;
mod identity;
mod machines;
mod network;
mod query;

use std::sync::Arc;
use std::time::Duration;

use control::cloud::Settings;
use control::cloud::model::{Cause, Instance, Inventory, Made, Resource, Shape};
use control::json::{items, text};
use serde_json::{Value, json};
use tokio::sync::{Mutex, OnceCell};

use crate::environment::Environment;
use crate::{CLUSTER_TAG, Calls, Provider, Result, found, not_ours, own, patiently};
use credentials::CredentialCache;
use query::EC2;

/// For something new to show in lists.
const SHOWS_WITHIN: Duration = Duration::from_secs(20);

/// Of the 28 attachments of most types, the interface and the own disk take two.
const DISKS_MAX: u32 = 26;

pub struct Aws {
    settings: Settings,
    calls: Arc<Calls>,
    environment: Environment,
    credentials: CredentialCache,
    /// While a free device name is chosen and taken.
    attaching: Mutex<()>,
    /// The id of the account that the credentials belong to.
    account: OnceCell<String>,
}

/// One of EC2's.
struct Kind {
    /// As in tags.
    word: &'static str,
    /// As in actions.
    noun: &'static str,
    /// The fields of an answer with the list, and with the id.
    list: &'static str,
    id: &'static str,
    /// Filter and field of the name, where that is unique; else it is a tag.
    name: Option<(&'static str, &'static str)>,
}

const VPC: Kind = Kind { word: "vpc", noun: "Vpc", list: "vpcSet", id: "vpcId", name: None };
const SUBNET: Kind = Kind { word: "subnet", noun: "Subnet", list: "subnetSet", id: "subnetId", name: None };
const VOLUME: Kind = Kind { word: "volume", noun: "Volume", list: "volumeSet", id: "volumeId", name: None };
const GATEWAY: Kind = Kind {
    word: "internet-gateway",
    noun: "InternetGateway",
    list: "internetGatewaySet",
    id: "internetGatewayId",
    name: None,
};
const FIREWALL: Kind = Kind {
    word: "security-group",
    noun: "SecurityGroup",
    list: "securityGroupInfo",
    id: "groupId",
    name: Some(("group-name", "groupName")),
};
const TEMPLATE: Kind = Kind {
    word: "launch-template",
    noun: "LaunchTemplate",
    list: "launchTemplates",
    id: "launchTemplateId",
    name: Some(("launch-template-name", "launchTemplateName")),
};

/// "" where it has none.
fn tag<'a>(thing: &'a Value, key: &str) -> &'a str {
    let find =
        |list, name, value| items(thing, list).iter().find(|tag| text(tag, name) == key).map(|tag| text(tag, value));
    find("tagSet", "key", "value").or_else(|| find("Tags", "Key", "Value")).unwrap_or_default()
}

fn number(thing: &Value, path: &str) -> u32 {
    text(thing, path).parse().unwrap_or(0)
}

fn filters(pairs: &[(&str, &str)]) -> Value {
    json!({"Filter": Vec::from_iter(pairs.iter().map(|(name, value)| json!({"Name": name, "Value": [value]})))})
}

/// The fields of both.
fn merged(mut one: Value, other: Value) -> Value {
    other.as_object().into_iter().flatten().for_each(|(name, field)| one[name] = field.clone());
    one
}

impl Aws {
    pub fn new(settings: &Settings, calls: Arc<Calls>) -> Self {
        let environment = Environment::load();
        if let Some(ca_bundle) = environment.aws_ca_bundle() {
            calls.trust_only(ca_bundle);
        }
        let credentials = CredentialCache::new(&settings.region, environment.aws_ca_bundle());
        let (attaching, account) = Default::default();
        Self { settings: settings.clone(), calls, environment, credentials, attaching, account }
    }

    fn cluster(&self) -> &str {
        &self.settings.cluster
    }

    fn tags(&self, name: &str) -> Value {
        json!([{"Key": CLUSTER_TAG, "Value": self.cluster()}, {"Key": "Name", "Value": name}])
    }

    fn is_ours(&self, thing: &Value) -> bool {
        tag(thing, CLUSTER_TAG) == self.cluster()
    }

    /// Of what was found by its name.
    fn if_ours(&self, thing: Option<Value>, word: &str, name: &str) -> Result<Option<Value>> {
        thing
            .map(|thing| if self.is_ours(&thing) { Ok(thing) } else { Err(not_ours(format!("{word} {name}"))) })
            .transpose()
    }

    async fn describe(&self, kind: &Kind, filter: (&str, &str)) -> Result<Vec<Value>> {
        let mut all = self.list(EC2, &format!("Describe{}s", kind.noun), filters(&[filter]), kind.list).await?;
        all.sort_by(|one, other| text(one, kind.id).cmp(text(other, kind.id)));
        Ok(all)
    }

    async fn all(&self, kind: &Kind) -> Result<Vec<Value>> {
        Ok(self
            .describe(kind, (&format!("tag:{CLUSTER_TAG}"), self.cluster()))
            .await?
            .into_iter()
            .filter(|one| self.is_ours(one))
            .collect())
    }

    async fn find(&self, kind: &Kind, name: &str) -> Result<Option<Value>> {
        let Some((filter, field)) = kind.name else {
            return Ok(self.describe(kind, ("tag:Name", name)).await?.into_iter().find(|one| self.is_ours(one)));
        };
        let named = self.describe(kind, (filter, name)).await?.into_iter().filter(|one| one[field] == name);
        self.if_ours(named.max_by_key(|one| self.is_ours(one)), kind.word, name)
    }

    /// The id of a part of the network.
    async fn need(&self, kind: &Kind, suffix: &str) -> Result<String> {
        let name = format!("{}{suffix}", self.cluster());
        let missing = || {
            Cause::NotFound
                .because(format!("there is no {} {name}; `hactl cloud up` makes the network again", kind.word))
        };
        Ok(text(&self.find(kind, &name).await?.ok_or_else(missing)?, kind.id).to_owned())
    }

    async fn find_or_make(&self, kind: &Kind, name: &str, mut parameters: Value) -> Result<Value> {
        if let Some(present) = self.find(kind, name).await? {
            return Ok(present);
        }
        parameters["TagSpecification"] = json!([{"ResourceType": kind.word, "Tag": self.tags(name)}]);
        let unseen = match self.call(EC2, &format!("Create{}", kind.noun), parameters).await {
            Ok(_) => format!("{} {name} does not show yet", kind.word),
            Err(lost) if lost.cause == Cause::Unavailable => lost.message,
            Err(refused) => return Err(refused),
        };
        patiently(SHOWS_WITHIN, || async {
            self.find(kind, name).await?.ok_or_else(|| Cause::Pending.because(&unseen))
        })
        .await
    }

    async fn delete(&self, kind: &Kind, thing: &Value) -> Result<()> {
        let parameter = format!("{}{}", kind.id[..1].to_uppercase(), &kind.id[1..]);
        found(self.call(EC2, &format!("Delete{}", kind.noun), json!({parameter: thing[kind.id]})).await).map(drop)
    }

    async fn delete_named(&self, kind: &Kind, name: &str) -> Result<()> {
        let Some(thing) = own(self.find(kind, name).await)? else { return Ok(()) };
        self.delete(kind, &thing).await
    }
}

#[async_trait::async_trait]
impl Provider for Aws {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<Instance>> {
        self.list_instances(doubted).await
    }

    async fn shape(&self, machine_type: &str) -> Result<Shape> {
        let wanted = merged(filters(&[("instance-type", machine_type)]), json!({"LocationType": "availability-zone"}));
        let offers = self.list(EC2, "DescribeInstanceTypeOfferings", wanted, "instanceTypeOfferingSet").await?;
        // Not local zones, whose names are longer.
        let zones = offers
            .iter()
            .map(|offer| text(offer, "location").to_owned())
            .filter(|zone| zone.len() == self.settings.region.len() + 1);
        let zones = std::collections::BTreeSet::from_iter(zones);
        if zones.is_empty() {
            return Err(crate::unknown_type(machine_type, &self.settings.region));
        }
        let found = &self.call(EC2, "DescribeInstanceTypes", json!({"InstanceType": [machine_type]})).await?["instanceTypeSet"]
            [0];
        let arm = items(found, "processorInfo.supportedArchitectures").iter().any(|one| one == "arm64");
        Ok(Shape {
            cores: number(found, "vCpuInfo.defaultVCpus"),
            memory_mib: number(found, "memoryInfo.sizeInMiB"),
            arm,
            disks: DISKS_MAX,
            zones,
        })
    }

    async fn ensure(&self, name: &str, resource: &Resource) -> Result<Made> {
        match resource {
            Resource::Machine(machine) => return self.ensure_machine(name, machine).await,
            Resource::Balancer(balancer) => return self.ensure_balancer(name, balancer).await,
            Resource::Disk(disk) => return self.ensure_disk(name, disk).await,
            Resource::Network(network) => self.ensure_network(network).await?,
            Resource::Pool(pool) => self.ensure_pool(name, pool).await?,
            Resource::Route(route) => self.ensure_route(route).await?,
        }
        Ok(Made::default())
    }

    async fn remove(&self, name: &str, resource: &Resource) -> Result<()> {
        match resource {
            Resource::Network(_) => self.remove_everything().await,
            Resource::Machine(_) => self.terminate(|instance| instance.name == name).await,
            Resource::Pool(_) => self.remove_pool(name).await,
            Resource::Balancer(_) => self.remove_balancer(name).await,
            Resource::Route(route) => self.remove_route(route).await,
            Resource::Disk(disk) => self.remove_disk(name, disk).await,
        }
    }

    async fn inventory(&self) -> Result<Inventory> {
        let mut all = Inventory::new();
        for kind in [VPC, GATEWAY, SUBNET, FIREWALL, TEMPLATE, VOLUME] {
            let names = self
                .all(&kind)
                .await?
                .iter()
                .map(|one| format!("{} ({})", tag(one, "Name"), text(one, kind.id)))
                .collect();
            all.insert(kind.word.replace("volume", "disk"), names);
        }
        all.insert("instance".into(), self.list_instances(&[]).await?.into_iter().map(|one| one.name).collect());
        all.insert("auto-scaling-group".into(), self.pools().await?);
        for (word, noun) in [("load-balancer", "LoadBalancer"), ("target-group", "TargetGroup")] {
            all.insert(word.into(), self.balancing(noun, self.cluster()).await?.into_keys().collect());
        }
        for (word, noun) in [("role", "Role"), ("instance-profile", "InstanceProfile")] {
            all.insert(word.into(), own(self.identity(noun).await)?.map(|_| self.role()).into_iter().collect());
        }
        all.retain(|_, names| !names.is_empty());
        Ok(all)
    }
}
