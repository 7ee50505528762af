//! Instances, and pools as Auto Scaling groups of one launch template.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudErrorKind, CloudInstance, CloudInstancePool, CloudMachineSpec,
};
use control::object::json::{items, text};
use serde_json::{Value, json};

use super::query::{EC2, SCALING};
use super::{AwsProvider, LAUNCH_TEMPLATE, SECURITY_GROUP, SUBNET, filters, merged, number, tag};
use crate::{CLUSTER_TAG, POOL_TAG, Result, ignore_not_owned, last_segment};

/// The account that publishes Debian's images.
const DEBIAN_ACCOUNT_ID: &str = "136693071363";

pub(super) fn parse_instance(found: &Value) -> CloudInstance {
    let id = text(found, "instanceId");
    let zone = text(found, "placement.availabilityZone");
    let state = text(found, "instanceState.name");
    CloudInstance {
        id: format!("aws:///{zone}/{id}"),
        name: Some(tag(found, "hactl-master")).filter(|name| !name.is_empty()).unwrap_or(id).into(),
        pool: tag(found, POOL_TAG).into(),
        zone: zone.into(),
        machine_type: text(found, "instanceType").into(),
        address: text(found, "privateIpAddress").into(),
        public_address: text(found, "ipAddress").into(),
        stopping: !matches!(state, "pending" | "running"),
        stopped: state == "stopped",
    }
}

impl AwsProvider {
    /// Lists the EC2 instances that match a filter, excluding terminated ones.
    pub(super) async fn describe_instances(&self, filter: &str, values: &[&str]) -> Result<Vec<Value>> {
        let desired = json!({"Filter": [{"Name": filter, "Value": values}], "MaxResults": 1000});
        let reservations = self.list(EC2, "DescribeInstances", desired, "reservationSet").await?;
        Ok(reservations
            .iter()
            .flat_map(|one| items(one, "instancesSet"))
            .filter(|one| text(one, "instanceState.name") != "terminated")
            .cloned()
            .collect())
    }

    pub(super) async fn list_instances(&self, doubted: &[String]) -> Result<Vec<CloudInstance>> {
        let mut all = self.describe_instances(&format!("tag:{CLUSTER_TAG}"), &[self.cluster()]).await?;
        // An instance that is missing from the list may only have lost its tags.
        let missing = Vec::from_iter(
            doubted.iter().map(|id| last_segment(id)).filter(|id| all.iter().all(|one| one["instanceId"] != *id)),
        );
        if !missing.is_empty() {
            all.extend(self.describe_instances("instance-id", &missing).await?);
        }
        Ok(all.iter().map(parse_instance).collect())
    }

    /// Returns the parameters common to `RunInstances` and launch templates. `role` is the key of the tag that marks
    /// the instance as a master or pool member.
    async fn launch_parameters(&self, machine: &CloudMachineSpec, name: &str, role: &str) -> Result<Value> {
        let desired = match machine.image.as_str() {
            "" => merged(filters(&[("name", "debian-12-amd64-2*")]), json!({"Owner": [DEBIAN_ACCOUNT_ID]})),
            id => filters(&[("image-id", id)]),
        };
        let images = self.list(EC2, "DescribeImages", desired, "imagesSet").await?;
        let image = images.iter().max_by_key(|image| text(image, "creationDate"));
        let image = image.ok_or_else(|| {
            CloudErrorKind::Invalid
                .with_message(format!("region {} has no image {:?}", self.settings.region, machine.image))
        })?;
        let tags = [(CLUSTER_TAG, self.cluster()), ("Name", name), (role, name)]
            .map(|(key, value)| json!({"Key": key, "Value": value}));
        let disk = json!({"VolumeSize": machine.disk_gib, "VolumeType": "gp3", "Encrypted": true, "DeleteOnTermination": true});
        Ok(json!({
            "ImageId": image["imageId"],
            "InstanceType": machine.machine_type,
            "UserData": BASE64_STANDARD.encode(&machine.user_data),
            "SecurityGroupId": [self.require_id(&SECURITY_GROUP, "-machines").await?],
            "BlockDeviceMapping": [{"DeviceName": image["rootDeviceName"], "Ebs": disk}],
            "MetadataOptions": {"HttpTokens": "required", "HttpPutResponseHopLimit": 1},
            "InstanceMarketOptions": {"MarketType": machine.spot.then_some("spot")},
            "TagSpecification": [{"ResourceType": "instance", "Tag": tags}],
        }))
    }

    pub(super) async fn ensure_machine(
        &self,
        name: &str,
        machine: &CloudMachineSpec,
    ) -> Result<CloudAssignedAttributes> {
        if let Some(current) = self.list_instances(&[]).await?.into_iter().find(|one| one.name == name) {
            return Ok(CloudAssignedAttributes { id: current.id, ..CloudAssignedAttributes::default() });
        }
        let subnet = self.require_id(&SUBNET, &format!("-{}", machine.zone)).await?;
        let once = json!({"ClientToken": name, "MinCount": 1, "MaxCount": 1, "SubnetId": subnet, "IamInstanceProfile": {"Name": self.role_name()}});
        let made = self
            .call(EC2, "RunInstances", merged(self.launch_parameters(machine, name, "hactl-master").await?, once))
            .await?;
        Ok(CloudAssignedAttributes {
            id: parse_instance(&made["instancesSet"][0]).id,
            ..CloudAssignedAttributes::default()
        })
    }

    /// Terminates the selected instances. Returns a `Pending` error until they are gone.
    pub(super) async fn terminate(&self, chosen: impl Fn(&CloudInstance) -> bool) -> Result<()> {
        let all = self.list_instances(&[]).await?;
        let ids = Vec::from_iter(all.iter().filter(|one| chosen(one)).map(|one| last_segment(&one.id)));
        if ids.is_empty() {
            return Ok(());
        }
        self.call(EC2, "TerminateInstances", json!({"InstanceId": ids})).await?;
        Err(CloudErrorKind::Pending.with_message("instances are shutting down"))
    }

    pub(super) async fn pools(&self) -> Result<BTreeSet<String>> {
        let tagged = json!({"Filters": [{"Name": format!("tag:{CLUSTER_TAG}"), "Values": [self.cluster()]}]});
        let all = self.list(SCALING, "DescribeAutoScalingGroups", tagged, "AutoScalingGroups").await?;
        Ok(all.iter().filter(|one| self.is_owned(one)).map(|one| text(one, "AutoScalingGroupName").into()).collect())
    }

    async fn pool(&self, name: &str) -> Result<Option<Value>> {
        let mut found = self
            .list(SCALING, "DescribeAutoScalingGroups", json!({"AutoScalingGroupNames": [name]}), "AutoScalingGroups")
            .await?;
        match self.check_owned(found.pop(), "Auto Scaling group", name)? {
            Some(group) if !text(&group, "Status").is_empty() => {
                Err(CloudErrorKind::Pending.with_message(format!("{name} is being deleted")))
            }
            group => Ok(group),
        }
    }

    pub(super) async fn ensure_pool(&self, name: &str, pool: &CloudInstancePool) -> Result<()> {
        let group = self.pool(name).await?;
        if pool.size > 0 && self.find(&LAUNCH_TEMPLATE, name).await?.is_none() {
            let desired = json!({"LaunchTemplateName": name, "LaunchTemplateData": self.launch_parameters(&pool.machine, name, POOL_TAG).await?});
            self.find_or_create(&LAUNCH_TEMPLATE, name, desired).await?;
        }
        let Some(group) = group else { return if pool.size > 0 { self.create_pool(name, pool).await } else { Ok(()) } };
        let mut desired = number(&group, "DesiredCapacity");
        let mut staying = 0;
        for member in
            items(&group, "Instances").iter().filter(|one| !text(one, "LifecycleState").starts_with("Terminat"))
        {
            if pool.to_terminate.iter().any(|id| member["InstanceId"] == last_segment(id)) {
                let ended = json!({"InstanceId": member["InstanceId"], "ShouldDecrementDesiredCapacity": desired > 0});
                self.call(SCALING, "TerminateInstanceInAutoScalingGroup", ended).await?;
                desired = desired.saturating_sub(1);
            } else {
                staying += 1;
            }
        }
        if desired != pool.size.max(staying) {
            self.call(
                SCALING,
                "SetDesiredCapacity",
                json!({"AutoScalingGroupName": name, "DesiredCapacity": pool.size.max(staying)}),
            )
            .await?;
        } else if staying < desired {
            let latest = &self
                .call(SCALING, "DescribeScalingActivities", json!({"AutoScalingGroupName": name, "MaxRecords": 1}))
                .await?["Activities"][0];
            if latest["StatusCode"] == "Failed" {
                return Err(CloudErrorKind::QuotaExceeded.with_message(text(latest, "StatusMessage")));
            }
        }
        Ok(())
    }

    async fn create_pool(&self, name: &str, pool: &CloudInstancePool) -> Result<()> {
        let tags = [(CLUSTER_TAG, self.cluster()), (POOL_TAG, name)]
            .map(|(key, value)| json!({"Key": key, "Value": value, "PropagateAtLaunch": true}));
        let group = json!({
            "AutoScalingGroupName": name,
            "LaunchTemplate": {"LaunchTemplateName": name, "Version": "1"},
            "VPCZoneIdentifier": self.require_id(&SUBNET, &format!("-{}", pool.machine.zone)).await?,
            "MinSize": 0, "MaxSize": 2000, "DesiredCapacity": pool.size,
            "NewInstancesProtectedFromScaleIn": true,
            "Tags": tags,
        });
        self.call(SCALING, "CreateAutoScalingGroup", group).await.map(drop)
    }

    pub(super) async fn remove_pool(&self, name: &str) -> Result<()> {
        if ignore_not_owned(self.pool(name).await)?.is_some() {
            self.call(SCALING, "DeleteAutoScalingGroup", json!({"AutoScalingGroupName": name, "ForceDelete": true}))
                .await?;
        }
        self.terminate(|instance| instance.pool == name).await?;
        self.delete_named(&LAUNCH_TEMPLATE, name).await
    }
}
