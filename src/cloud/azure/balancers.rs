//! Standard load balancers. A machine can stand behind only one public and one internal one, so each of our balancers is a
//! frontend of those, with its own address, pool, probes and rules. Packets reach a node with that address.

use control::cloud::model::{Balancer, Cause, Listener, Made, Options};
use control::json::{count, items, list, text};
use serde_json::{Value, json};

use super::Azure;
use super::rest::has_failed;
use crate::{Result, covers, own};

const FRONTENDS: &str = "properties.frontendIPConfigurations";
const POOLS: &str = "properties.backendAddressPools";
const PARTS: [&str; 4] = [FRONTENDS, POOLS, "properties.probes", "properties.loadBalancingRules"];
const RULES: &str = "properties.securityRules";
/// Those before are left to people.
const PRIORITIES: std::ops::Range<i64> = 500..4097;

fn protocol(name: &str) -> &'static str {
    if name == "UDP" { "Udp" } else { "Tcp" }
}

/// A rule of the firewall, but for its priority.
pub fn allow(name: &str, sources: &[String], (address, transport, port): (&str, &str, u16)) -> Value {
    // A list may not hold the range of everybody.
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

/// Makes those of a list whose names begin so the wanted ones; returns whether that changes anything.
fn replace(whole: &mut Value, path: &str, prefix: &str, mut wanted: Vec<Value>) -> bool {
    let all = list(whole, path);
    let before = all.len();
    all.retain(|has| {
        !text(has, "name").starts_with(prefix)
            || wanted.iter().position(|one| covers(has, one)).map(|at| wanted.remove(at)).is_some()
    });
    let changes = all.len() != before || !wanted.is_empty();
    all.extend(wanted);
    changes
}

impl Azure {
    /// The id of the one that this is a frontend of.
    fn shared(&self, name: &str, options: &Options) -> String {
        let is_api = name == control::cloud::masters::api_name(&self.settings);
        let suffix = if is_api {
            "api"
        } else if options.internal {
            "internal"
        } else {
            "public"
        };
        format!("{}-{suffix}", self.the("Network/loadBalancers"))
    }

    pub(super) async fn set_firewall(&self, prefix: &str, wanted: Vec<Value>) -> Result<()> {
        let id = self.the("Network/networkSecurityGroups");
        let mut group = self.need(&id).await?;
        if !replace(&mut group, RULES, prefix, wanted) && !has_failed(&group) {
            return Ok(());
        }
        let taken = Vec::from_iter(items(&group, RULES).iter().map(|rule| count(rule, "properties.priority")));
        let new = list(&mut group, RULES).iter_mut().filter(|rule| rule["properties"]["priority"].is_null());
        new.zip(PRIORITIES.filter(|priority| !taken.contains(priority)))
            .for_each(|(rule, priority)| rule["properties"]["priority"] = priority.into());
        self.put(&id, group).await.map(drop)
    }

    /// The properties of the frontend, and its address if it is public.
    async fn frontend(&self, name: &str, options: &Options) -> Result<(Value, Option<String>)> {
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
                    Cause::Invalid
                        .because(format!("resource group {} has no public address {given}", self.settings.cluster))
                })?
            }
            None => match self.find(&id).await? {
                Some(present)
                    if text(&present, "properties.dnsSettings.domainNameLabel") == options.dns_label
                        && !has_failed(&present) =>
                {
                    present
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

    /// Returns the whole, unless it has gone with its last frontend.
    async fn set_parts(&self, id: &str, name: &str, parts: [Vec<Value>; 4]) -> Result<Option<Value>> {
        let mut whole = self.find(id).await?.unwrap_or(json!({"sku": {"name": "Standard"}}));
        let changes = PARTS
            .iter()
            .zip(parts)
            .fold(has_failed(&whole), |changes, (path, wanted)| replace(&mut whole, path, name, wanted) | changes);
        match () {
            () if items(&whole, FRONTENDS).is_empty() => self.delete(id).await.map(|()| None),
            () if changes => self.put(id, whole).await.map(Some),
            () => Ok(Some(whole)),
        }
    }

    pub(super) async fn ensure_balancer(
        &self,
        name: &str,
        Balancer { options, listeners, targets }: &Balancer,
    ) -> Result<Made> {
        let (id, (frontend, public)) = (self.shared(name, options), self.frontend(name, options).await?);
        let _one = self.networking.lock().await;
        let (probes, rules) = listeners.iter().map(|listener| port(&id, name, listener)).unzip();
        let parts = [vec![json!({"name": name, "properties": frontend})], vec![json!({"name": name})], probes, rules];
        let whole = self.set_parts(&id, name, parts).await?.unwrap_or_default();
        let private = items(&whole, FRONTENDS)
            .iter()
            .find(|one| one["name"] == name)
            .map(|one| text(one, "properties.privateIPAddress").into());
        let address = public
            .or(private)
            .filter(|address| !address.is_empty())
            .ok_or_else(|| Cause::Pending.because(format!("{name} has no address yet")))?;
        let network = json!({"id": self.the("Network/virtualNetworks")});
        let members = Vec::from_iter(targets.iter().map(
            |one| json!({"name": one.address, "properties": {"ipAddress": one.address, "virtualNetwork": network}}),
        ));
        self.keep_part(
            &format!("{id}/backendAddressPools/{name}"),
            json!({"properties": {"loadBalancerBackendAddresses": members}}),
        )
        .await?;
        let open = |one: &Listener| {
            allow(
                &format!("{name}-{}", one.name()),
                &one.sources,
                (if one.service.is_empty() { "*" } else { &address }, &one.protocol, one.port),
            )
        };
        self.set_firewall(name, listeners.iter().map(open).collect()).await?;
        Ok(Made { address, ..Made::default() })
    }

    pub(super) async fn remove_balancer(&self, name: &str, balancer: &Balancer) -> Result<()> {
        let _one = self.networking.lock().await;
        own(crate::found(self.set_firewall(name, Vec::new()).await))?;
        own(self.set_parts(&self.shared(name, &balancer.options), name, Default::default()).await)?;
        self.delete(&self.id("Network/publicIPAddresses", name)).await
    }
}

/// Its probe and its rule.
fn port(balancer: &str, frontend: &str, listener: &Listener) -> (Value, Value) {
    let (name, path) =
        (format!("{frontend}-{}", listener.name()), Some(&listener.health_path).filter(|path| !path.is_empty()));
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
