//! Network and application load balancers: a security group for the sources, and for each port a listener and a target group of
//! the nodes' ports.

use std::collections::{BTreeMap, BTreeSet};

use control::cloud::digest;
use control::cloud::model::{Balancer, Cause, Listener, Made};
use control::json::{items, text};
use serde_json::{Value, json};

use super::query::ELB;
use super::{Aws, FIREWALL, SUBNET, VPC, merged, number};
use crate::{Result, covers, found, last, not_ours};

/// Each with whether it is ours.
type Named = BTreeMap<String, (Value, bool)>;

/// Making one whose name is taken would hand us that one.
fn take(all: &mut Named, word: &str, name: &str) -> Result<Option<Value>> {
    all.remove(name)
        .map(|(thing, is_ours)| if is_ours { Ok(thing) } else { Err(not_ours(format!("{word} {name}"))) })
        .transpose()
}

impl Aws {
    /// Every `LoadBalancer` or `TargetGroup` whose name begins so.
    async fn named(&self, noun: &str, prefix: &str) -> Result<Named> {
        let (name, arn) = (format!("{noun}Name"), format!("{noun}Arn"));
        let mut all = self.list(ELB, &format!("Describe{noun}s"), json!({}), &format!("{noun}s")).await?;
        all.retain(|one| text(one, &name).starts_with(prefix));
        let mut named = Named::new();
        for some in all.chunks(20) {
            let arns = json!({"ResourceArns": Vec::from_iter(some.iter().map(|one| &one[&arn]))});
            let tags = found(self.list(ELB, "DescribeTags", arns, "TagDescriptions").await)?;
            let tags = tags.ok_or_else(|| Cause::Pending.because(format!("a {noun} is being deleted")))?;
            let is_ours = |one: &Value| tags.iter().any(|tags| tags["ResourceArn"] == one[&arn] && self.is_ours(tags));
            named.extend(some.iter().map(|one| (text(one, &name).into(), (one.clone(), is_ours(one)))));
        }
        Ok(named)
    }

    /// Ours of them.
    pub(super) async fn balancing(&self, noun: &str, prefix: &str) -> Result<Named> {
        Ok(self.named(noun, prefix).await?.into_iter().filter(|(_, (_, is_ours))| *is_ours).collect())
    }

    pub(super) async fn delete_balancing(&self, noun: &str, prefix: &str) -> Result<()> {
        self.delete_each(noun, self.balancing(noun, prefix).await?.into_values().map(|(one, _)| one).collect()).await
    }

    async fn delete_each(&self, noun: &str, all: Vec<Value>) -> Result<()> {
        let arn = &format!("{noun}Arn");
        for one in all {
            found(self.call(ELB, &format!("Delete{noun}"), json!({arn: one[arn]})).await)?;
        }
        Ok(())
    }

    /// Of a balancer's target groups, whose names have 32 letters at most.
    fn group_prefix(&self, balancer: &str) -> String {
        format!("{}-{}", self.cluster(), &digest(balancer)[..8])
    }

    pub(super) async fn ensure_balancer(&self, name: &str, wanted: &Balancer) -> Result<Made> {
        let balancer = self.ensure_front(name, wanted).await?;
        let own = json!({"LoadBalancerArn": balancer["LoadBalancerArn"]});
        let mut groups = self.named("TargetGroup", &self.group_prefix(name)).await?;
        let mut listeners = self.list(ELB, "DescribeListeners", own.clone(), "Listeners").await?;
        for listener in &wanted.listeners {
            let (inner, secure) =
                if wanted.options.application { ("HTTP", "HTTPS") } else { (listener.protocol.as_str(), "TLS") };
            let group = self.ensure_group(&balancer, wanted, (listener, inner), &mut groups).await?;
            let is_secure = !listener.certificate.is_empty();
            let should = json!({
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
                Some(present) if covers(&present, &should) => continue,
                Some(present) => {
                    self.call(ELB, "ModifyListener", merged(should, json!({"ListenerArn": present["ListenerArn"]})))
                        .await?
                }
                None => self.call(ELB, "CreateListener", merged(should, own.clone())).await?,
            };
        }
        self.delete_each("Listener", listeners).await?;
        self.delete_each(
            "TargetGroup",
            groups.into_values().filter_map(|(group, is_ours)| is_ours.then_some(group)).collect(),
        )
        .await?;
        Ok(Made { address: text(&balancer, "DNSName").into(), ..Made::default() })
    }

    /// The balancer itself, behind its firewall.
    async fn ensure_front(&self, name: &str, Balancer { options, listeners, .. }: &Balancer) -> Result<Value> {
        let present = take(&mut self.named("LoadBalancer", name).await?, "load balancer", name)?;
        let rules = listeners.iter().flat_map(|one| {
            one.sources
                .iter()
                .map(|source| [one.protocol.to_lowercase(), one.port.to_string(), one.port.to_string(), source.clone()])
        });
        let rules = rules.collect();
        let firewall = self.ensure_firewall(name, &self.need(&VPC, "").await?, rules).await?;
        let balancer = match present {
            Some(present) => present,
            None => {
                let (subnets, shared) = (self.all(&SUBNET).await?, self.need(&FIREWALL, "-balancers").await?);
                let new = json!({
                    "Name": name,
                    "Type": if options.application { "application" } else { "network" },
                    "Scheme": if options.internal { "internal" } else { "internet-facing" },
                    "Subnets": Vec::from_iter(subnets.iter().map(|subnet| &subnet[SUBNET.id])),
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

    /// Takes it out of `groups`, and returns its ARN.
    async fn ensure_group(
        &self,
        balancer: &Value,
        wanted: &Balancer,
        (listener, protocol): (&Listener, &str),
        groups: &mut Named,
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
        let group = match take(groups, "target group", &name)? {
            Some(group) if covers(&group, &health) => group,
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
        attributes.push(("stickiness.type", if wanted.options.application { "lb_cookie" } else { "source_ip" }.into()));
        attributes.extend(
            (!wanted.options.application).then(|| ("proxy_protocol_v2.enabled", listener.proxy_protocol.to_string())),
        );
        self.set_attributes("TargetGroup", &group, &attributes).await?;
        self.set_targets(&group["TargetGroupArn"], wanted.targets.iter().map(|target| last(&target.id)).collect())
            .await?;
        Ok(group["TargetGroupArn"].clone())
    }

    async fn set_targets(&self, group: &Value, wanted: BTreeSet<&str>) -> Result<()> {
        let health = self
            .list(ELB, "DescribeTargetHealth", json!({"TargetGroupArn": group}), "TargetHealthDescriptions")
            .await?;
        let has = BTreeSet::from_iter(
            health.iter().filter(|one| text(one, "TargetHealth.State") != "draining").map(|one| text(one, "Target.Id")),
        );
        for (action, ids) in [("RegisterTargets", &wanted - &has), ("DeregisterTargets", &has - &wanted)] {
            for targets in Vec::from_iter(ids.iter().map(|id| json!({"Id": id}))).chunks(200) {
                self.call(ELB, action, json!({"TargetGroupArn": group, "Targets": targets})).await?;
            }
        }
        Ok(())
    }

    async fn set_attributes(&self, noun: &str, thing: &Value, wanted: &[(&str, String)]) -> Result<()> {
        let arn = &format!("{noun}Arn");
        let has = self.call(ELB, &format!("Describe{noun}Attributes"), json!({arn: thing[arn]})).await?;
        let wanted = Vec::from_iter(wanted.iter().map(|(key, value)| json!({"Key": key, "Value": value})));
        if !wanted.iter().all(|one| items(&has, "Attributes").contains(one)) {
            self.call(ELB, &format!("Modify{noun}Attributes"), json!({arn: thing[arn], "Attributes": wanted})).await?;
        }
        Ok(())
    }

    pub(super) async fn remove_balancer(&self, name: &str) -> Result<()> {
        self.delete_balancing("LoadBalancer", name).await?;
        self.delete_balancing("TargetGroup", &self.group_prefix(name)).await?;
        self.delete_named(&FIREWALL, name).await
    }
}
