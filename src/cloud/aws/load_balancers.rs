//! AWS network and application load balancers. Each has a security group for the allowed sources, and for each port a
//! listener and a target group of node ports.

use std::collections::{BTreeMap, BTreeSet};

use control::cloud::digest;
use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudErrorKind, CloudLoadBalancer, LoadBalancerListener,
};
use control::object::json::{items, text};
use serde_json::{Value, json};

use super::query::ELB;
use super::{AwsProvider, SECURITY_GROUP, SUBNET, VPC, merged, number};
use crate::{Result, ignore_not_found, last_segment, matches_desired, not_owned_error};

/// Load balancers or target groups by name, each with a flag that tells whether this cluster owns it.
type ResourcesByName = BTreeMap<String, (Value, bool)>;

/// Removes the named resource from `all` and returns it. Fails if it has another owner, because creating a resource
/// with that name would return the existing one.
fn take_owned(all: &mut ResourcesByName, word: &str, name: &str) -> Result<Option<Value>> {
    all.remove(name)
        .map(
            |(resource_json, is_ours)| {
                if is_ours { Ok(resource_json) } else { Err(not_owned_error(format!("{word} {name}"))) }
            },
        )
        .transpose()
}

impl AwsProvider {
    /// Lists every `LoadBalancer` or `TargetGroup` whose name starts with `prefix`.
    async fn list_elb_resources(&self, noun: &str, prefix: &str) -> Result<ResourcesByName> {
        let name = format!("{noun}Name");
        let arn = format!("{noun}Arn");
        let mut all = self.list(ELB, &format!("Describe{noun}s"), json!({}), &format!("{noun}s")).await?;
        all.retain(|one| text(one, &name).starts_with(prefix));
        let mut named = ResourcesByName::new();
        for some in all.chunks(20) {
            let arns = json!({"ResourceArns": Vec::from_iter(some.iter().map(|one| &one[&arn]))});
            let tags = ignore_not_found(self.list(ELB, "DescribeTags", arns, "TagDescriptions").await)?;
            let tags =
                tags.ok_or_else(|| CloudErrorKind::Pending.with_message(format!("a {noun} is being deleted")))?;
            let is_ours = |one: &Value| tags.iter().any(|tags| tags["ResourceArn"] == one[&arn] && self.is_owned(tags));
            named.extend(some.iter().map(|one| (text(one, &name).into(), (one.clone(), is_ours(one)))));
        }
        Ok(named)
    }

    /// Lists the load balancers or target groups of this cluster whose names start with `prefix`.
    pub(super) async fn list_owned_elb_resources(&self, noun: &str, prefix: &str) -> Result<ResourcesByName> {
        Ok(self.list_elb_resources(noun, prefix).await?.into_iter().filter(|(_, (_, is_ours))| *is_ours).collect())
    }

    pub(super) async fn delete_elb_resources(&self, noun: &str, prefix: &str) -> Result<()> {
        self.delete_each(
            noun,
            self.list_owned_elb_resources(noun, prefix).await?.into_values().map(|(one, _)| one).collect(),
        )
        .await
    }

    async fn delete_each(&self, noun: &str, all: Vec<Value>) -> Result<()> {
        let arn = &format!("{noun}Arn");
        for one in all {
            ignore_not_found(self.call(ELB, &format!("Delete{noun}"), json!({arn: one[arn]})).await)?;
        }
        Ok(())
    }

    /// Returns the name prefix for a load balancer's target groups, whose names are limited to 32 characters.
    fn group_prefix(&self, balancer: &str) -> String {
        format!("{}-{}", self.cluster(), &digest(balancer)[..8])
    }

    pub(super) async fn ensure_balancer(
        &self,
        name: &str,
        desired: &CloudLoadBalancer,
    ) -> Result<CloudAssignedAttributes> {
        let balancer = self.ensure_balancer_resource(name, desired).await?;
        let own = json!({"LoadBalancerArn": balancer["LoadBalancerArn"]});
        let mut groups = self.list_elb_resources("TargetGroup", &self.group_prefix(name)).await?;
        let mut listeners = self.list(ELB, "DescribeListeners", own.clone(), "Listeners").await?;
        for listener in &desired.listeners {
            let (inner, secure) =
                if desired.options.application { ("HTTP", "HTTPS") } else { (listener.protocol.as_str(), "TLS") };
            let group = self.ensure_target_group(&balancer, desired, (listener, inner), &mut groups).await?;
            let is_secure = !listener.certificate.is_empty();
            let desired_listener = json!({
                "Port": listener.port.to_string(),
                "Protocol": if is_secure { secure } else { inner },
                "Certificates": is_secure.then(|| json!([{"CertificateArn": listener.certificate}])),
                "SslPolicy": is_secure.then_some("ELBSecurityPolicy-TLS13-1-2-2021-06"),
                "DefaultActions": [{"Type": "forward", "TargetGroupArn": group}],
            });
            match listeners
                .iter()
                .position(|one| number(one, "Port") == u32::from(listener.port))
                .map(|at| listeners.swap_remove(at))
            {
                Some(current) if matches_desired(&current, &desired_listener) => continue,
                Some(current) => {
                    self.call(
                        ELB,
                        "ModifyListener",
                        merged(desired_listener, json!({"ListenerArn": current["ListenerArn"]})),
                    )
                    .await?
                }
                None => self.call(ELB, "CreateListener", merged(desired_listener, own.clone())).await?,
            };
        }
        self.delete_each("Listener", listeners).await?;
        self.delete_each(
            "TargetGroup",
            groups.into_values().filter_map(|(group, is_ours)| is_ours.then_some(group)).collect(),
        )
        .await?;
        Ok(CloudAssignedAttributes { address: text(&balancer, "DNSName").into(), ..CloudAssignedAttributes::default() })
    }

    /// Ensures the load balancer and its security group, without listeners and target groups.
    async fn ensure_balancer_resource(
        &self,
        name: &str,
        CloudLoadBalancer { options, listeners, .. }: &CloudLoadBalancer,
    ) -> Result<Value> {
        let current = take_owned(&mut self.list_elb_resources("LoadBalancer", name).await?, "load balancer", name)?;
        let rules = listeners.iter().flat_map(|one| {
            one.sources
                .iter()
                .map(|source| [one.protocol.to_lowercase(), one.port.to_string(), one.port.to_string(), source.clone()])
        });
        let rules = rules.collect();
        let firewall = self.ensure_security_group(name, &self.require_id(&VPC, "").await?, rules).await?;
        let balancer = match current {
            Some(current) => current,
            None => {
                let subnets = self.list_owned(&SUBNET).await?;
                let shared = self.require_id(&SECURITY_GROUP, "-balancers").await?;
                let new = json!({
                    "Name": name,
                    "Type": if options.application { "application" } else { "network" },
                    "Scheme": if options.internal { "internal" } else { "internet-facing" },
                    "Subnets": Vec::from_iter(subnets.iter().map(|subnet| &subnet[SUBNET.id_field])),
                    "SecurityGroups": [firewall, shared],
                    "Tags": self.tags(name),
                });
                self.call(ELB, "CreateLoadBalancer", new).await?["LoadBalancers"][0].clone()
            }
        };
        if !options.application {
            self.set_attributes(
                "LoadBalancer",
                &balancer,
                &[("load_balancing.cross_zone.enabled", (!options.zonal).to_string())],
            )
            .await?;
        }
        Ok(balancer)
    }

    /// Ensures the target group of a listener, removes it from `groups`, and returns its ARN.
    async fn ensure_target_group(
        &self,
        balancer: &Value,
        desired: &CloudLoadBalancer,
        (listener, protocol): (&LoadBalancerListener, &str),
        groups: &mut ResourcesByName,
    ) -> Result<Value> {
        let path = Some(&listener.health_path).filter(|path| !path.is_empty());
        let fixed = digest(&format!("{} {} {}", listener.name(), listener.node_port, path.is_some()));
        let name = format!("{}{}", self.group_prefix(text(balancer, "LoadBalancerName")), &fixed[..6]);
        let health = json!({
            "HealthCheckProtocol": if path.is_some() { "HTTP" } else { "TCP" },
            "HealthCheckPort": listener.health_port.to_string(),
            "HealthCheckPath": path,
            "HealthCheckIntervalSeconds": listener.health_seconds.to_string(),
            "HealthCheckTimeoutSeconds": "4", "HealthyThresholdCount": "2", "UnhealthyThresholdCount": "2",
        });
        let group = match take_owned(groups, "target group", &name)? {
            Some(group) if matches_desired(&group, &health) => group,
            Some(group) => self
                .call(ELB, "ModifyTargetGroup", merged(health, json!({"TargetGroupArn": group["TargetGroupArn"]})))
                .await
                .map(|_| group)?,
            None => {
                let new = json!({"Name": name, "Protocol": protocol, "Port": listener.node_port, "VpcId": balancer["VpcId"], "Tags": self.tags(&name)});
                self.call(ELB, "CreateTargetGroup", merged(new, health)).await?["TargetGroups"][0].clone()
            }
        };
        let mut attributes = vec![("stickiness.enabled", listener.sticky.to_string())];
        attributes
            .push(("stickiness.type", if desired.options.application { "lb_cookie" } else { "source_ip" }.into()));
        attributes.extend(
            (!desired.options.application).then(|| ("proxy_protocol_v2.enabled", listener.proxy_protocol.to_string())),
        );
        self.set_attributes("TargetGroup", &group, &attributes).await?;
        self.set_targets(
            &group["TargetGroupArn"],
            desired.targets.iter().map(|target| last_segment(&target.id)).collect(),
        )
        .await?;
        Ok(group["TargetGroupArn"].clone())
    }

    async fn set_targets(&self, group: &Value, desired: BTreeSet<&str>) -> Result<()> {
        let health = self
            .list(ELB, "DescribeTargetHealth", json!({"TargetGroupArn": group}), "TargetHealthDescriptions")
            .await?;
        let actual = BTreeSet::from_iter(
            health.iter().filter(|one| text(one, "TargetHealth.State") != "draining").map(|one| text(one, "Target.Id")),
        );
        for (action, ids) in [("RegisterTargets", &desired - &actual), ("DeregisterTargets", &actual - &desired)] {
            for targets in Vec::from_iter(ids.iter().map(|id| json!({"Id": id}))).chunks(200) {
                self.call(ELB, action, json!({"TargetGroupArn": group, "Targets": targets})).await?;
            }
        }
        Ok(())
    }

    async fn set_attributes(&self, noun: &str, resource_json: &Value, desired: &[(&str, String)]) -> Result<()> {
        let arn = &format!("{noun}Arn");
        let actual = self.call(ELB, &format!("Describe{noun}Attributes"), json!({arn: resource_json[arn]})).await?;
        let desired = Vec::from_iter(desired.iter().map(|(key, value)| json!({"Key": key, "Value": value})));
        if !desired.iter().all(|one| items(&actual, "Attributes").contains(one)) {
            self.call(ELB, &format!("Modify{noun}Attributes"), json!({arn: resource_json[arn], "Attributes": desired}))
                .await?;
        }
        Ok(())
    }

    pub(super) async fn remove_balancer(&self, name: &str) -> Result<()> {
        self.delete_elb_resources("LoadBalancer", name).await?;
        self.delete_elb_resources("TargetGroup", &self.group_prefix(name)).await?;
        self.delete_named(&SECURITY_GROUP, name).await
    }
}
