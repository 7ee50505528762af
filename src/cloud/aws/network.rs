//! The VPC with a public subnet in each zone, its routes and security groups, and the role of the masters.

use std::collections::BTreeSet;

use control::cloud_resources::model::{CloudErrorKind, CloudNetwork, PodCidrRoute};
use control::object::json::{items, text};
use serde_json::{Value, json};

use super::query::{EC2, IAM};
use super::{AwsProvider, GATEWAY, LAUNCH_TEMPLATE, SECURITY_GROUP, SUBNET, VOLUME, VPC, filters, merged};
use crate::{Result, ignore_not_found, ignore_not_owned, last_segment};

/// An inbound rule of a security group: protocol (`-1` for all), first port, last port, and a source CIDR or security
/// group ID.
pub type SecurityGroupRule = [String; 4];

impl AwsProvider {
    pub(super) async fn ensure_network(&self, network: &CloudNetwork) -> Result<()> {
        let cluster = self.cluster();
        self.ensure_role().await?;
        let vpc = self.find_or_create(&VPC, cluster, json!({"CidrBlock": network.cidr})).await?;
        let vpc = text(&vpc, VPC.id_field);
        let gateway = self.find_or_create(&GATEWAY, cluster, json!({})).await?;
        if items(&gateway, "attachmentSet").is_empty() {
            self.call(
                EC2,
                "AttachInternetGateway",
                json!({"InternetGatewayId": gateway[GATEWAY.id_field], "VpcId": vpc}),
            )
            .await?;
        }
        if let (route_key, None) = self.route("0.0.0.0/0").await? {
            // AWS creates the route table with the VPC. It needs the tag, because the masters may modify only tagged
            // resources.
            self.call(EC2, "CreateTags", json!({"ResourceId": [route_key["RouteTableId"]], "Tag": self.tags(cluster)}))
                .await?;
            self.call(EC2, "CreateRoute", merged(route_key, json!({"GatewayId": gateway[GATEWAY.id_field]}))).await?;
        }
        let ranges = network.cidr.parse::<ipnet::Ipv4Net>().ok().and_then(|all| all.subnets(all.prefix_len() + 3).ok());
        for (zone, range) in network.zones.iter().zip(ranges.ok_or_else(|| {
            CloudErrorKind::Invalid.with_message(format!("{} is too small for subnets", network.cidr))
        })?) {
            let desired = json!({"VpcId": vpc, "AvailabilityZone": zone, "CidrBlock": range.to_string()});
            let subnet = self.find_or_create(&SUBNET, &format!("{cluster}-{zone}"), desired).await?;
            if subnet["mapPublicIpOnLaunch"] != "true" {
                self.call(
                    EC2,
                    "ModifySubnetAttribute",
                    json!({"SubnetId": subnet[SUBNET.id_field], "MapPublicIpOnLaunch": {"Value": true}}),
                )
                .await?;
            }
        }
        // Every load balancer is in this security group in addition to its own, so the machines' rules never change.
        let balancers = self.ensure_security_group(&format!("{cluster}-balancers"), vpc, BTreeSet::new()).await?;
        let inside = [&network.cidr, &network.pod_cidr, &balancers].map(|source| ["-1", "", "", source]);
        let rules = network
            .ssh_from
            .iter()
            .map(|source| ["tcp", "22", "22", source])
            .chain(inside)
            .map(|rule| rule.map(String::from))
            .collect();
        self.ensure_security_group(&format!("{cluster}-machines"), vpc, rules).await.map(drop)
    }

    /// Ensures a security group with exactly these inbound rules and returns its ID.
    pub(super) async fn ensure_security_group(
        &self,
        name: &str,
        vpc: &str,
        desired: BTreeSet<SecurityGroupRule>,
    ) -> Result<String> {
        let group = self
            .find_or_create(
                &SECURITY_GROUP,
                name,
                json!({"GroupName": name, "GroupDescription": "Kept by hactl", "VpcId": vpc}),
            )
            .await?;
        let mut actual = BTreeSet::new();
        for rule in items(&group, "ipPermissions") {
            let ranges = items(rule, "ipRanges").iter().map(|range| text(range, "cidrIp"));
            let sources = ranges.chain(items(rule, "groups").iter().map(|group| text(group, "groupId")));
            actual.extend(sources.map(|source| {
                [text(rule, "ipProtocol"), text(rule, "fromPort"), text(rule, "toPort"), source].map(String::from)
            }));
        }
        for (action, rules) in
            [("AuthorizeSecurityGroupIngress", &desired - &actual), ("RevokeSecurityGroupIngress", &actual - &desired)]
        {
            if !rules.is_empty() {
                self.call(EC2, action, json!({"GroupId": group[SECURITY_GROUP.id_field], "IpPermissions": Vec::from_iter(rules.iter().map(permission))})).await?;
            }
        }
        Ok(text(&group, SECURITY_GROUP.id_field).into())
    }

    /// Returns the request parameters that identify a route in the VPC's main route table, and the route if it exists.
    async fn route(&self, cidr: &str) -> Result<(Value, Option<Value>)> {
        let main = filters(&[("vpc-id", &self.require_id(&VPC, "").await?), ("association.main", "true")]);
        let table = &self.call(EC2, "DescribeRouteTables", main).await?["routeTableSet"][0];
        let route = items(table, "routeSet").iter().find(|route| route["destinationCidrBlock"] == cidr);
        Ok((json!({"RouteTableId": table["routeTableId"], "DestinationCidrBlock": cidr}), route.cloned()))
    }

    pub(super) async fn ensure_route(&self, route: &PodCidrRoute) -> Result<()> {
        let (route_key, current) = self.route(&route.cidr).await?;
        let instance = last_segment(&route.target.id);
        let action = match current {
            Some(current) if current["instanceId"] == instance => return Ok(()),
            Some(current) if !targets_instance(&current) => {
                return Err(crate::not_owned_error(format!("a route of {}", route.cidr)));
            }
            Some(_) => "ReplaceRoute",
            None => "CreateRoute",
        };
        self.call(EC2, "ModifyInstanceAttribute", json!({"InstanceId": instance, "SourceDestCheck": {"Value": false}}))
            .await?;
        self.call(EC2, action, merged(route_key, json!({"InstanceId": instance}))).await.map(drop)
    }

    pub(super) async fn remove_route(&self, route: &PodCidrRoute) -> Result<()> {
        match ignore_not_found(self.route(&route.cidr).await)? {
            Some((route_key, Some(current))) if targets_instance(&current) => {
                ignore_not_found(self.call(EC2, "DeleteRoute", route_key).await).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Returns the name of the masters' IAM role and instance profile.
    pub(super) fn role_name(&self) -> String {
        format!("{}-masters", self.cluster())
    }

    /// Reads the IAM `Role` or `InstanceProfile` of the masters.
    pub(super) async fn get_iam_resource(&self, noun: &str) -> Result<Option<Value>> {
        let response = ignore_not_found(
            self.call(IAM, &format!("Get{noun}"), json!({format!("{noun}Name"): self.role_name()})).await,
        )?;
        self.check_owned(response.map(|response| response[noun].clone()), noun, &self.role_name())
    }

    async fn ensure_role(&self) -> Result<()> {
        let name = self.role_name();
        if self.get_iam_resource("Role").await?.is_none() {
            let machines =
                json!({"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"});
            let trust = json!({"Version": "2012-10-17", "Statement": [machines]}).to_string();
            self.call(
                IAM,
                "CreateRole",
                json!({"RoleName": name, "AssumeRolePolicyDocument": trust, "Tags": self.tags(&name)}),
            )
            .await?;
        }
        let policy = include_str!("../../../deploy/aws-masters.json").replace("@cluster@", self.cluster());
        self.call(IAM, "PutRolePolicy", json!({"RoleName": name, "PolicyName": "hactl", "PolicyDocument": policy}))
            .await?;
        let profile = match self.get_iam_resource("InstanceProfile").await? {
            Some(profile) => profile,
            None => {
                self.call(IAM, "CreateInstanceProfile", json!({"InstanceProfileName": name, "Tags": self.tags(&name)}))
                    .await?
            }
        };
        if items(&profile, "Roles").is_empty() {
            self.call(IAM, "AddRoleToInstanceProfile", json!({"InstanceProfileName": name, "RoleName": name})).await?;
        }
        Ok(())
    }

    async fn remove_role(&self) -> Result<()> {
        let name = self.role_name();
        if let Some(profile) = ignore_not_owned(self.get_iam_resource("InstanceProfile").await)? {
            for role in items(&profile, "Roles") {
                self.call(
                    IAM,
                    "RemoveRoleFromInstanceProfile",
                    json!({"InstanceProfileName": name, "RoleName": role["RoleName"]}),
                )
                .await?;
            }
            ignore_not_found(self.call(IAM, "DeleteInstanceProfile", json!({"InstanceProfileName": name})).await)?;
        }
        if ignore_not_owned(self.get_iam_resource("Role").await)?.is_some() {
            ignore_not_found(
                self.call(IAM, "DeleteRolePolicy", json!({"RoleName": name, "PolicyName": "hactl"})).await,
            )?;
            ignore_not_found(self.call(IAM, "DeleteRole", json!({"RoleName": name})).await)?;
        }
        Ok(())
    }

    pub(super) async fn remove_everything(&self) -> Result<()> {
        self.terminate(|instance| instance.pool.is_empty()).await?;
        self.delete_elb_resources("LoadBalancer", self.cluster()).await?;
        futures::future::join_all(self.pools().await?.iter().map(|name| self.remove_pool(name)))
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        self.terminate(|_| true).await?;
        self.delete_elb_resources("TargetGroup", self.cluster()).await?;
        // This security group refers to another one, so it must be deleted first.
        self.delete_named(&SECURITY_GROUP, &format!("{}-machines", self.cluster())).await?;
        for gateway in self.list_owned(&GATEWAY).await? {
            for attachment in items(&gateway, "attachmentSet") {
                self.call(
                    EC2,
                    "DetachInternetGateway",
                    json!({"InternetGatewayId": gateway[GATEWAY.id_field], "VpcId": attachment["vpcId"]}),
                )
                .await?;
            }
        }
        for kind in [VOLUME, LAUNCH_TEMPLATE, SECURITY_GROUP, SUBNET, GATEWAY, VPC] {
            for resource_json in self.list_owned(&kind).await? {
                self.delete(&kind, &resource_json).await?;
            }
        }
        self.remove_role().await
    }
}

/// Returns whether a route targets an instance, running or not. Routes have no tags, so such a route for a node's CIDR
/// in the cluster's table counts as owned by the cluster.
fn targets_instance(route: &Value) -> bool {
    ["instanceId", "networkInterfaceId"].iter().any(|field| !text(route, field).is_empty())
}

fn permission([protocol, first, last, source]: &SecurityGroupRule) -> Value {
    let [first, last] = [first, last].map(|port| Some(port).filter(|port| !port.is_empty()));
    let (list, field) = if source.contains('/') { ("IpRanges", "CidrIp") } else { ("Groups", "GroupId") };
    json!({"IpProtocol": protocol, "FromPort": first, "ToPort": last, list: [{field: source}]})
}
