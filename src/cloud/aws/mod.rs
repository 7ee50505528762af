//! Cloud provider for Amazon Web Services.
//!
//! AWS list calls are eventually consistent. Every resource is therefore tagged in the request that creates it, and is
//! created with a client token or a name that AWS keeps unique. VPCs and internet gateways support neither, so the
//! provider waits until they are listed.

pub mod credentials;
mod descriptor;
mod disks;
mod identity;
mod load_balancers;
mod machines;
mod network;
mod query;

use std::sync::Arc;
use std::time::Duration;

use control::CloudSettings;
use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudErrorKind, CloudInstance, CloudInventory, DesiredCloudResource, MachineTypeInfo,
};
use control::object::json::{items, text};
use serde_json::{Value, json};
use tokio::sync::{Mutex, OnceCell};

use crate::environment::CloudEnvironmentVariables;
use crate::{
    CLUSTER_TAG, CloudApiClient, CloudProvider, Result, ignore_not_found, ignore_not_owned, not_owned_error,
    retry_transient,
};
use credentials::AwsCredentialCache;
pub use descriptor::DESCRIPTOR;
use query::EC2;

/// Maximum time to wait for a new AWS resource to appear in list responses.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of data volumes per instance. Most instance types have 28 attachments, of which the network interface
/// and the boot disk use two.
const MAX_ATTACHED_DISKS: u32 = 26;

/// The cloud provider for Amazon Web Services.
pub struct AwsProvider {
    settings: CloudSettings,
    calls: Arc<CloudApiClient>,
    environment: CloudEnvironmentVariables,
    credentials: AwsCredentialCache,
    /// Held while a free device name is chosen and a volume is attached with it.
    attach_lock: Mutex<()>,
    /// The id of the account that the credentials belong to.
    account: OnceCell<String>,
}

/// Describes how one type of EC2 resource is named in requests and responses.
struct Ec2ResourceType {
    /// The `ResourceType` in tag specifications, such as `security-group`.
    resource_type: &'static str,
    /// The noun in API action names, such as `SecurityGroup`.
    action_noun: &'static str,
    /// The field of a `Describe` response that holds the list of resources.
    list_field: &'static str,
    id_field: &'static str,
    /// The filter and the response field for the resource's name, if EC2 keeps names unique. Otherwise the name is a
    /// tag.
    name: Option<(&'static str, &'static str)>,
}

const VPC: Ec2ResourceType =
    Ec2ResourceType { resource_type: "vpc", action_noun: "Vpc", list_field: "vpcSet", id_field: "vpcId", name: None };
const SUBNET: Ec2ResourceType = Ec2ResourceType {
    resource_type: "subnet",
    action_noun: "Subnet",
    list_field: "subnetSet",
    id_field: "subnetId",
    name: None,
};
const VOLUME: Ec2ResourceType = Ec2ResourceType {
    resource_type: "volume",
    action_noun: "Volume",
    list_field: "volumeSet",
    id_field: "volumeId",
    name: None,
};
const GATEWAY: Ec2ResourceType = Ec2ResourceType {
    resource_type: "internet-gateway",
    action_noun: "InternetGateway",
    list_field: "internetGatewaySet",
    id_field: "internetGatewayId",
    name: None,
};
const SECURITY_GROUP: Ec2ResourceType = Ec2ResourceType {
    resource_type: "security-group",
    action_noun: "SecurityGroup",
    list_field: "securityGroupInfo",
    id_field: "groupId",
    name: Some(("group-name", "groupName")),
};
const LAUNCH_TEMPLATE: Ec2ResourceType = Ec2ResourceType {
    resource_type: "launch-template",
    action_noun: "LaunchTemplate",
    list_field: "launchTemplates",
    id_field: "launchTemplateId",
    name: Some(("launch-template-name", "launchTemplateName")),
};

/// Returns the value of a resource's tag, or an empty string if the tag is missing.
fn tag<'a>(resource_json: &'a Value, key: &str) -> &'a str {
    let find = |list, name, value| {
        items(resource_json, list).iter().find(|tag| text(tag, name) == key).map(|tag| text(tag, value))
    };
    find("tagSet", "key", "value").or_else(|| find("Tags", "Key", "Value")).unwrap_or_default()
}

fn number(resource_json: &Value, path: &str) -> u32 {
    text(resource_json, path).parse().unwrap_or(0)
}

fn filters(pairs: &[(&str, &str)]) -> Value {
    json!({"Filter": Vec::from_iter(pairs.iter().map(|(name, value)| json!({"Name": name, "Value": [value]})))})
}

/// Merges the top-level fields of two JSON objects. Those of `other` take precedence.
fn merged(mut one: Value, other: Value) -> Value {
    other.as_object().into_iter().flatten().for_each(|(name, field)| one[name] = field.clone());
    one
}

impl AwsProvider {
    /// Creates the AWS provider from the settings and the environment, without making any request.
    pub fn new(settings: &CloudSettings, calls: Arc<CloudApiClient>) -> Self {
        let environment = CloudEnvironmentVariables::load();
        if let Some(ca_bundle) = environment.aws_ca_bundle() {
            calls.trust_only(ca_bundle);
        }
        let credentials = AwsCredentialCache::new(&settings.region, environment.aws_ca_bundle());
        let (attaching, account) = Default::default();
        Self { settings: settings.clone(), calls, environment, credentials, attach_lock: attaching, account }
    }

    fn cluster(&self) -> &str {
        &self.settings.cluster
    }

    fn tags(&self, name: &str) -> Value {
        json!([{"Key": CLUSTER_TAG, "Value": self.cluster()}, {"Key": "Name", "Value": name}])
    }

    fn is_owned(&self, resource_json: &Value) -> bool {
        tag(resource_json, CLUSTER_TAG) == self.cluster()
    }

    /// Returns an error if a resource that was found by name is not tagged with this cluster's ID.
    fn check_owned(&self, resource_json: Option<Value>, word: &str, name: &str) -> Result<Option<Value>> {
        resource_json
            .map(|resource_json| {
                if self.is_owned(&resource_json) {
                    Ok(resource_json)
                } else {
                    Err(not_owned_error(format!("{word} {name}")))
                }
            })
            .transpose()
    }

    async fn describe(&self, kind: &Ec2ResourceType, filter: (&str, &str)) -> Result<Vec<Value>> {
        let mut all =
            self.list(EC2, &format!("Describe{}s", kind.action_noun), filters(&[filter]), kind.list_field).await?;
        all.sort_by(|one, other| text(one, kind.id_field).cmp(text(other, kind.id_field)));
        Ok(all)
    }

    async fn list_owned(&self, kind: &Ec2ResourceType) -> Result<Vec<Value>> {
        Ok(self
            .describe(kind, (&format!("tag:{CLUSTER_TAG}"), self.cluster()))
            .await?
            .into_iter()
            .filter(|one| self.is_owned(one))
            .collect())
    }

    async fn find(&self, kind: &Ec2ResourceType, name: &str) -> Result<Option<Value>> {
        let Some((filter, field)) = kind.name else {
            return Ok(self.describe(kind, ("tag:Name", name)).await?.into_iter().find(|one| self.is_owned(one)));
        };
        let named = self.describe(kind, (filter, name)).await?.into_iter().filter(|one| one[field] == name);
        self.check_owned(named.max_by_key(|one| self.is_owned(one)), kind.resource_type, name)
    }

    /// Returns the ID of a resource of the cluster's network, or an error if it does not exist.
    async fn require_id(&self, kind: &Ec2ResourceType, suffix: &str) -> Result<String> {
        let name = format!("{}{suffix}", self.cluster());
        let missing = || {
            CloudErrorKind::NotFound.with_message(format!(
                "there is no {} {name}; `hactl cloud up` recreates the network",
                kind.resource_type
            ))
        };
        Ok(text(&self.find(kind, &name).await?.ok_or_else(missing)?, kind.id_field).to_owned())
    }

    async fn find_or_create(&self, kind: &Ec2ResourceType, name: &str, mut parameters: Value) -> Result<Value> {
        if let Some(current) = self.find(kind, name).await? {
            return Ok(current);
        }
        parameters["TagSpecification"] = json!([{"ResourceType": kind.resource_type, "Tag": self.tags(name)}]);
        let unseen = match self.call(EC2, &format!("Create{}", kind.action_noun), parameters).await {
            Ok(_) => format!("{} {name} is not visible yet", kind.resource_type),
            Err(lost) if lost.cause == CloudErrorKind::Unavailable => lost.message,
            Err(refused) => return Err(refused),
        };
        retry_transient(VISIBILITY_TIMEOUT, || async {
            self.find(kind, name).await?.ok_or_else(|| CloudErrorKind::Pending.with_message(&unseen))
        })
        .await
    }

    async fn delete(&self, kind: &Ec2ResourceType, resource_json: &Value) -> Result<()> {
        let parameter = format!("{}{}", kind.id_field[..1].to_uppercase(), &kind.id_field[1..]);
        ignore_not_found(
            self.call(EC2, &format!("Delete{}", kind.action_noun), json!({parameter: resource_json[kind.id_field]}))
                .await,
        )
        .map(drop)
    }

    async fn delete_named(&self, kind: &Ec2ResourceType, name: &str) -> Result<()> {
        let Some(resource_json) = ignore_not_owned(self.find(kind, name).await)? else { return Ok(()) };
        self.delete(kind, &resource_json).await
    }
}

#[async_trait::async_trait]
impl CloudProvider for AwsProvider {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<CloudInstance>> {
        self.list_instances(doubted).await
    }

    async fn shape(&self, machine_type: &str) -> Result<MachineTypeInfo> {
        let desired = merged(filters(&[("instance-type", machine_type)]), json!({"LocationType": "availability-zone"}));
        let offers = self.list(EC2, "DescribeInstanceTypeOfferings", desired, "instanceTypeOfferingSet").await?;
        // Excludes AWS Local Zones, whose names are longer.
        let zones = offers
            .iter()
            .map(|offer| text(offer, "location").to_owned())
            .filter(|zone| zone.len() == self.settings.region.len() + 1);
        let zones = std::collections::BTreeSet::from_iter(zones);
        if zones.is_empty() {
            return Err(crate::unknown_machine_type_error(machine_type, &self.settings.region));
        }
        let found = &self.call(EC2, "DescribeInstanceTypes", json!({"InstanceType": [machine_type]})).await?["instanceTypeSet"]
            [0];
        let arm = items(found, "processorInfo.supportedArchitectures").iter().any(|one| one == "arm64");
        Ok(MachineTypeInfo {
            cores: number(found, "vCpuInfo.defaultVCpus"),
            memory_mib: number(found, "memoryInfo.sizeInMiB"),
            arm,
            disks: MAX_ATTACHED_DISKS,
            zones,
        })
    }

    async fn ensure(&self, name: &str, resource: &DesiredCloudResource) -> Result<CloudAssignedAttributes> {
        match resource {
            DesiredCloudResource::Machine(machine) => return self.ensure_machine(name, machine).await,
            DesiredCloudResource::Balancer(balancer) => return self.ensure_balancer(name, balancer).await,
            DesiredCloudResource::Disk(disk) => return self.ensure_disk(name, disk).await,
            DesiredCloudResource::Network(network) => self.ensure_network(network).await?,
            DesiredCloudResource::Pool(pool) => self.ensure_pool(name, pool).await?,
            DesiredCloudResource::Route(route) => self.ensure_route(route).await?,
        }
        Ok(CloudAssignedAttributes::default())
    }

    async fn remove(&self, name: &str, resource: &DesiredCloudResource) -> Result<()> {
        match resource {
            DesiredCloudResource::Network(_) => self.remove_everything().await,
            DesiredCloudResource::Machine(_) => self.terminate(|instance| instance.name == name).await,
            DesiredCloudResource::Pool(_) => self.remove_pool(name).await,
            DesiredCloudResource::Balancer(_) => self.remove_balancer(name).await,
            DesiredCloudResource::Route(route) => self.remove_route(route).await,
            DesiredCloudResource::Disk(disk) => self.remove_disk(name, disk).await,
        }
    }

    async fn inventory(&self) -> Result<CloudInventory> {
        let mut all = CloudInventory::new();
        for kind in [VPC, GATEWAY, SUBNET, SECURITY_GROUP, LAUNCH_TEMPLATE, VOLUME] {
            let names = self
                .list_owned(&kind)
                .await?
                .iter()
                .map(|one| format!("{} ({})", tag(one, "Name"), text(one, kind.id_field)))
                .collect();
            all.insert(kind.resource_type.replace("volume", "disk"), names);
        }
        all.insert("instance".into(), self.list_instances(&[]).await?.into_iter().map(|one| one.name).collect());
        all.insert("auto-scaling-group".into(), self.pools().await?);
        for (word, noun) in [("load-balancer", "LoadBalancer"), ("target-group", "TargetGroup")] {
            all.insert(word.into(), self.list_owned_elb_resources(noun, self.cluster()).await?.into_keys().collect());
        }
        for (word, noun) in [("role", "Role"), ("instance-profile", "InstanceProfile")] {
            all.insert(
                word.into(),
                ignore_not_owned(self.get_iam_resource(noun).await)?.map(|_| self.role_name()).into_iter().collect(),
            );
        }
        all.retain(|_, names| !names.is_empty());
        Ok(all)
    }
}
