//! The VPC with a public subnet in each zone, its routes and security groups, and the role of the masters.

use std::collections::BTreeSet;

use control::cloud::model::{Cause, Network, Route};
use control::json::{items, text};
use serde_json::{Value, json};

use super::query::{EC2, IAM};
use super::{Aws, FIREWALL, GATEWAY, SUBNET, TEMPLATE, VOLUME, VPC, filters, merged};
use crate::{Result, found, last, own};

/// Who may come in: protocol (`-1`: all), first and last port, and a CIDR or another group's id.
pub type Rule = [String; 4];

impl Aws {
    pub(super) async fn ensure_network(&self, network: &Network) -> Result<()> {
        let cluster = self.cluster();
        self.ensure_role().await?;
        let vpc = self.find_or_make(&VPC, cluster, json!({"CidrBlock": network.cidr})).await?;
        let (vpc, gateway) = (text(&vpc, VPC.id), self.find_or_make(&GATEWAY, cluster, json!({})).await?);
        if items(&gateway, "attachmentSet").is_empty() {
            self.call(EC2, "AttachInternetGateway", json!({"InternetGatewayId": gateway[GATEWAY.id], "VpcId": vpc}))
                .await?;
        }
        if let (place, None) = self.route("0.0.0.0/0").await? {
            // It came with the VPC, and the masters may change only what is tagged.
            self.call(EC2, "CreateTags", json!({"ResourceId": [place["RouteTableId"]], "Tag": self.tags(cluster)}))
                .await?;
            self.call(EC2, "CreateRoute", merged(place, json!({"GatewayId": gateway[GATEWAY.id]}))).await?;
        }
        let ranges = network.cidr.parse::<ipnet::Ipv4Net>().ok().and_then(|all| all.subnets(all.prefix_len() + 3).ok());
        for (zone, range) in network
            .zones
            .iter()
            .zip(ranges.ok_or_else(|| Cause::Invalid.because(format!("{} has no room for subnets", network.cidr)))?)
        {
            let wanted = json!({"VpcId": vpc, "AvailabilityZone": zone, "CidrBlock": range.to_string()});
            let subnet = self.find_or_make(&SUBNET, &format!("{cluster}-{zone}"), wanted).await?;
            if subnet["mapPublicIpOnLaunch"] != "true" {
                self.call(
                    EC2,
                    "ModifySubnetAttribute",
                    json!({"SubnetId": subnet[SUBNET.id], "MapPublicIpOnLaunch": {"Value": true}}),
                )
                .await?;
            }
        }
        // Every load balancer is in it beside its own, so the machines' rules never change.
        let balancers = self.ensure_firewall(&format!("{cluster}-balancers"), vpc, BTreeSet::new()).await?;
        let inside = [&network.cidr, &network.pod_cidr, &balancers].map(|source| ["-1", "", "", source]);
        let rules = network
            .ssh_from
            .iter()
            .map(|source| ["tcp", "22", "22", source])
            .chain(inside)
            .map(|rule| rule.map(String::from))
            .collect();
        self.ensure_firewall(&format!("{cluster}-machines"), vpc, rules).await.map(drop)
    }

    /// Returns its id.
    pub(super) async fn ensure_firewall(&self, name: &str, vpc: &str, wanted: BTreeSet<Rule>) -> Result<String> {
        let group = self
            .find_or_make(
                &FIREWALL,
                name,
                json!({"GroupName": name, "GroupDescription": "Kept by hactl", "VpcId": vpc}),
            )
            .await?;
        let mut has = BTreeSet::new();
        for rule in items(&group, "ipPermissions") {
            let ranges = items(rule, "ipRanges").iter().map(|range| text(range, "cidrIp"));
            let sources = ranges.chain(items(rule, "groups").iter().map(|group| text(group, "groupId")));
            has.extend(sources.map(|source| {
                [text(rule, "ipProtocol"), text(rule, "fromPort"), text(rule, "toPort"), source].map(String::from)
            }));
        }
        for (action, rules) in
            [("AuthorizeSecurityGroupIngress", &wanted - &has), ("RevokeSecurityGroupIngress", &has - &wanted)]
        {
            if !rules.is_empty() {
                self.call(EC2, action, json!({"GroupId": group[FIREWALL.id], "IpPermissions": Vec::from_iter(rules.iter().map(permission))})).await?;
            }
        }
        Ok(text(&group, FIREWALL.id).into())
    }

    /// The parameters that name it in the VPC's main table, and the route if it is there.
    async fn route(&self, cidr: &str) -> Result<(Value, Option<Value>)> {
        let main = filters(&[("vpc-id", &self.need(&VPC, "").await?), ("association.main", "true")]);
        let table = &self.call(EC2, "DescribeRouteTables", main).await?["routeTableSet"][0];
        let route = items(table, "routeSet").iter().find(|route| route["destinationCidrBlock"] == cidr);
        Ok((json!({"RouteTableId": table["routeTableId"], "DestinationCidrBlock": cidr}), route.cloned()))
    }

    pub(super) async fn ensure_route(&self, route: &Route) -> Result<()> {
        let ((place, present), instance) = (self.route(&route.cidr).await?, last(&route.target.id));
        let action = match present {
            Some(present) if present["instanceId"] == instance => return Ok(()),
            Some(present) if !is_to_machine(&present) => {
                return Err(crate::not_ours(format!("a route of {}", route.cidr)));
            }
            Some(_) => "ReplaceRoute",
            None => "CreateRoute",
        };
        self.call(EC2, "ModifyInstanceAttribute", json!({"InstanceId": instance, "SourceDestCheck": {"Value": false}}))
            .await?;
        self.call(EC2, action, merged(place, json!({"InstanceId": instance}))).await.map(drop)
    }

    pub(super) async fn remove_route(&self, route: &Route) -> Result<()> {
        match found(self.route(&route.cidr).await)? {
            Some((place, Some(present))) if is_to_machine(&present) => {
                found(self.call(EC2, "DeleteRoute", place).await).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// And of its instance profile.
    pub(super) fn role(&self) -> String {
        format!("{}-masters", self.cluster())
    }

    /// The `Role` or `InstanceProfile` of the masters.
    pub(super) async fn identity(&self, noun: &str) -> Result<Option<Value>> {
        let answer = found(self.call(IAM, &format!("Get{noun}"), json!({format!("{noun}Name"): self.role()})).await)?;
        self.if_ours(answer.map(|answer| answer[noun].clone()), noun, &self.role())
    }

    async fn ensure_role(&self) -> Result<()> {
        let name = self.role();
        if self.identity("Role").await?.is_none() {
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
        let profile = match self.identity("InstanceProfile").await? {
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
        let name = self.role();
        if let Some(profile) = own(self.identity("InstanceProfile").await)? {
            for role in items(&profile, "Roles") {
                self.call(
                    IAM,
                    "RemoveRoleFromInstanceProfile",
                    json!({"InstanceProfileName": name, "RoleName": role["RoleName"]}),
                )
                .await?;
            }
            found(self.call(IAM, "DeleteInstanceProfile", json!({"InstanceProfileName": name})).await)?;
        }
        if own(self.identity("Role").await)?.is_some() {
            found(self.call(IAM, "DeleteRolePolicy", json!({"RoleName": name, "PolicyName": "hactl"})).await)?;
            found(self.call(IAM, "DeleteRole", json!({"RoleName": name})).await)?;
        }
        Ok(())
    }

    pub(super) async fn remove_everything(&self) -> Result<()> {
        self.terminate(|instance| instance.pool.is_empty()).await?;
        self.delete_balancing("LoadBalancer", self.cluster()).await?;
        futures::future::join_all(self.pools().await?.iter().map(|name| self.remove_pool(name)))
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        self.terminate(|_| true).await?;
        self.delete_balancing("TargetGroup", self.cluster()).await?;
        // It names another.
        self.delete_named(&FIREWALL, &format!("{}-machines", self.cluster())).await?;
        for gateway in self.all(&GATEWAY).await? {
            for attachment in items(&gateway, "attachmentSet") {
                self.call(
                    EC2,
                    "DetachInternetGateway",
                    json!({"InternetGatewayId": gateway[GATEWAY.id], "VpcId": attachment["vpcId"]}),
                )
                .await?;
            }
        }
        for kind in [VOLUME, TEMPLATE, FIREWALL, SUBNET, GATEWAY, VPC] {
            for thing in self.all(&kind).await? {
                self.delete(&kind, &thing).await?;
            }
        }
        self.remove_role().await
    }
}

/// Routes carry no tags. In the cluster's own table, one of a node's range to a machine, living or not, is ours.
fn is_to_machine(route: &Value) -> bool {
    ["instanceId", "networkInterfaceId"].iter().any(|field| !text(route, field).is_empty())
}

fn permission([protocol, first, last, source]: &Rule) -> Value {
    let [first, last] = [first, last].map(|port| Some(port).filter(|port| !port.is_empty()));
    let (list, field) = if source.contains('/') { ("IpRanges", "CidrIp") } else { ("Groups", "GroupId") };
    json!({"IpProtocol": protocol, "FromPort": first, "ToPort": last, list: [{field: source}]})
}
