//! Azure Standard load balancers. A VM can be behind only one public and one internal load balancer, so each hactl load
//! balancer is a frontend of one of those, with its own address, backend pool, probes and rules. Packets reach a node
//! with the frontend address as their destination.

use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudErrorKind, CloudLoadBalancer, LoadBalancerListener, LoadBalancerSettings,
};
use control::object::json::{count, items, list, text};
use serde_json::{Value, json};

use super::AzureProvider;
use super::rest::has_failed;
use crate::{Result, ignore_not_owned, matches_desired};

const FRONTENDS: &str = "properties.frontendIPConfigurations";
const POOLS: &str = "properties.backendAddressPools";
const PARTS: [&str; 4] = [FRONTENDS, POOLS, "properties.probes", "properties.loadBalancingRules"];
const RULES: &str = "properties.securityRules";
/// Priorities of the security rules that hactl creates. Lower numbers are reserved for users.
const PRIORITIES: std::ops::Range<i64> = 500..4097;

fn protocol(name: &str) -> &'static str {
    if name == "UDP" { "Udp" } else { "Tcp" }
}

/// Returns an inbound allow rule for a network security group, without a priority.
pub fn allow_rule(name: &str, sources: &[String], (address, transport, port): (&str, &str, u16)) -> Value {
    // Azure does not accept `0.0.0.0/0` in a list of prefixes.
    let (field, sources) = if sources == ["0.0.0.0/0"] {
        ("sourceAddressPrefix", json!("*"))
    } else {
        ("sourceAddressPrefixes", json!(sources))
    };
    json!({"name": name, "properties": {
        "access": "Allow", "direction": "Inbound", "protocol": protocol(transport),
        field: sources, "sourcePortRange": "*",
        "destinationAddressPrefix": address, "destinationPortRange": port.to_string(),
    }})
}

/// Replaces the list items whose names start with `prefix` by the desired items. Returns whether the list changed.
fn replace(whole: &mut Value, path: &str, prefix: &str, mut desired: Vec<Value>) -> bool {
    let all = list(whole, path);
    let before = all.len();
    all.retain(|has| {
        !text(has, "name").starts_with(prefix)
            || desired.iter().position(|one| matches_desired(has, one)).map(|at| desired.remove(at)).is_some()
    });
    let changes = all.len() != before || !desired.is_empty();
    all.extend(desired);
    changes
}

impl AzureProvider {
    /// Returns the ID of the shared Azure load balancer that holds the named frontend.
    fn shared_balancer_id(&self, name: &str, options: &LoadBalancerSettings) -> String {
        let is_api = name == control::cloud::masters::api_name(&self.settings);
        let suffix = if is_api {
            "api"
        } else if options.internal {
            "internal"
        } else {
            "public"
        };
        format!("{}-{suffix}", self.singleton_id("Network/loadBalancers"))
    }

    pub(super) async fn set_firewall(&self, prefix: &str, desired: Vec<Value>) -> Result<()> {
        let id = self.singleton_id("Network/networkSecurityGroups");
        let mut group = self.require(&id).await?;
        if !replace(&mut group, RULES, prefix, desired) && !has_failed(&group) {
            return Ok(());
        }
        let taken = Vec::from_iter(items(&group, RULES).iter().map(|rule| count(rule, "properties.priority")));
        let new = list(&mut group, RULES).iter_mut().filter(|rule| rule["properties"]["priority"].is_null());
        new.zip(PRIORITIES.filter(|priority| !taken.contains(priority)))
            .for_each(|(rule, priority)| rule["properties"]["priority"] = priority.into());
        self.put(&id, group).await.map(drop)
    }

    /// Returns the properties of a load balancer frontend, and its address if it is public.
    async fn frontend(&self, name: &str, options: &LoadBalancerSettings) -> Result<(Value, Option<String>)> {
        let given = Some(&options.address).filter(|address| !address.is_empty());
        if options.internal {
            let method = if given.is_some() { "Static" } else { "Dynamic" };
            return Ok((
                json!({"subnet": self.subnet(), "privateIPAllocationMethod": method, "privateIPAddress": given}),
                None,
            ));
        }
        let id = self.id("Network/publicIPAddresses", name);
        let public = match given {
            Some(given) => {
                let found = self
                    .list(&self.id("Network/publicIPAddresses", ""))
                    .await?
                    .into_iter()
                    .find(|one| text(one, "properties.ipAddress") == given);
                found.ok_or_else(|| {
                    CloudErrorKind::Invalid
                        .with_message(format!("resource group {} has no public address {given}", self.settings.cluster))
                })?
            }
            None => match self.find(&id).await? {
                Some(current)
                    if text(&current, "properties.dnsSettings.domainNameLabel") == options.dns_label
                        && !has_failed(&current) =>
                {
                    current
                }
                _ => {
                    let dns = (!options.dns_label.is_empty()).then(|| json!({"domainNameLabel": options.dns_label}));
                    let properties = json!({"publicIPAllocationMethod": "Static", "dnsSettings": dns});
                    self.put(
                        &id,
                        json!({"sku": {"name": "Standard"}, "zones": ["1", "2", "3"], "properties": properties}),
                    )
                    .await?
                }
            },
        };
        Ok((json!({"publicIPAddress": {"id": public["id"]}}), Some(text(&public, "properties.ipAddress").into())))
    }

    /// Replaces the frontend, pool, probes and rules called `name` in a shared load balancer. Returns the load
    /// balancer, or `None` if it was deleted with its last frontend.
    async fn set_parts(&self, id: &str, name: &str, parts: [Vec<Value>; 4]) -> Result<Option<Value>> {
        let mut whole = self.find(id).await?.unwrap_or(json!({"sku": {"name": "Standard"}}));
        let changes = PARTS
            .iter()
            .zip(parts)
            .fold(has_failed(&whole), |changes, (path, desired)| replace(&mut whole, path, name, desired) | changes);
        match () {
            () if items(&whole, FRONTENDS).is_empty() => self.delete(id).await.map(|()| None),
            () if changes => self.put(id, whole).await.map(Some),
            () => Ok(Some(whole)),
        }
    }

    pub(super) async fn ensure_balancer(
        &self,
        name: &str,
        CloudLoadBalancer { options, listeners, targets }: &CloudLoadBalancer,
    ) -> Result<CloudAssignedAttributes> {
        let id = self.shared_balancer_id(name, options);
        let (frontend, public) = self.frontend(name, options).await?;
        let _one = self.network_lock.lock().await;
        let (probes, rules) = listeners.iter().map(|listener| probe_and_rule(&id, name, listener)).unzip();
        let parts = [vec![json!({"name": name, "properties": frontend})], vec![json!({"name": name})], probes, rules];
        let whole = self.set_parts(&id, name, parts).await?.unwrap_or_default();
        let private = items(&whole, FRONTENDS)
            .iter()
            .find(|one| one["name"] == name)
            .map(|one| text(one, "properties.privateIPAddress").into());
        let address = public
            .or(private)
            .filter(|address| !address.is_empty())
            .ok_or_else(|| CloudErrorKind::Pending.with_message(format!("{name} has no address yet")))?;
        let network = json!({"id": self.singleton_id("Network/virtualNetworks")});
        let members = Vec::from_iter(targets.iter().map(
            |one| json!({"name": one.address, "properties": {"ipAddress": one.address, "virtualNetwork": network}}),
        ));
        self.ensure_child(
            &format!("{id}/backendAddressPools/{name}"),
            json!({"properties": {"loadBalancerBackendAddresses": members}}),
        )
        .await?;
        let open = |one: &LoadBalancerListener| {
            allow_rule(
                &format!("{name}-{}", one.name()),
                &one.sources,
                (if one.service.is_empty() { "*" } else { &address }, &one.protocol, one.port),
            )
        };
        self.set_firewall(name, listeners.iter().map(open).collect()).await?;
        Ok(CloudAssignedAttributes { address, ..CloudAssignedAttributes::default() })
    }

    pub(super) async fn remove_balancer(&self, name: &str, balancer: &CloudLoadBalancer) -> Result<()> {
        let _one = self.network_lock.lock().await;
        ignore_not_owned(crate::ignore_not_found(self.set_firewall(name, Vec::new()).await))?;
        ignore_not_owned(
            self.set_parts(&self.shared_balancer_id(name, &balancer.options), name, Default::default()).await,
        )?;
        self.delete(&self.id("Network/publicIPAddresses", name)).await
    }
}

/// Returns the health probe and the load balancing rule for a listener.
fn probe_and_rule(balancer: &str, frontend: &str, listener: &LoadBalancerListener) -> (Value, Value) {
    let name = format!("{frontend}-{}", listener.name());
    let path = Some(&listener.health_path).filter(|path| !path.is_empty());
    let probe = json!({
        "protocol": if path.is_some() { "Http" } else { "Tcp" }, "port": listener.health_port, "requestPath": path,
        "intervalInSeconds": listener.health_seconds, "probeThreshold": 2,
    });
    let rule = json!({
        "frontendIPConfiguration": {"id": format!("{balancer}/frontendIPConfigurations/{frontend}")},
        "backendAddressPool": {"id": format!("{balancer}/backendAddressPools/{frontend}")},
        "probe": {"id": format!("{balancer}/probes/{name}")},
        "protocol": protocol(&listener.protocol), "frontendPort": listener.port, "backendPort": listener.port,
        "enableFloatingIP": !listener.service.is_empty(),
        "enableTcpReset": listener.protocol == "TCP",
        "disableOutboundSnat": true,
        "loadDistribution": if listener.sticky { "SourceIP" } else { "Default" },
        "idleTimeoutInMinutes": listener.idle_minutes.max(4),
    });
    (json!({"name": name, "properties": probe}), json!({"name": name, "properties": rule}))
}
