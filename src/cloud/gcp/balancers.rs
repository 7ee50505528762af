//! Passthrough network load balancers: an address, the nodes of each zone as an endpoint group, and for each port a forwarding
//! rule with its backend service, health check and firewall rule. Packets reach a node with the balancer's address.

use std::collections::BTreeSet;

use control::cloud::model::{Balancer, Cause, Listener, Made, Options, Target};
use control::json::text;
use serde_json::{Value, json};

use super::rest::Drift;
use super::{Gcp, zone_of};
use crate::{Result, last};

impl Gcp {
    /// Who uses another comes before it. The first four are of one port.
    pub(super) fn parts_of_balancers(&self) -> [String; 6] {
        let [rules, services, checks, addresses] =
            ["forwardingRules", "backendServices", "healthChecks", "addresses"].map(|one| self.regional(one));
        [rules, services, checks, self.global("firewalls"), self.aggregated("networkEndpointGroups"), addresses]
    }

    pub(super) async fn ensure_balancer(
        &self,
        name: &str,
        Balancer { options, listeners, targets }: &Balancer,
    ) -> Result<Made> {
        let address = if options.address.is_empty() {
            self.reserve(name, options.internal).await?
        } else {
            options.address.clone()
        };
        // One that has become empty stays, and costs nothing.
        let groups = self.all(&self.aggregated("networkEndpointGroups"), name).await?;
        let zones = BTreeSet::from_iter(
            groups
                .iter()
                .map(|group| last(text(group, "zone")))
                .chain(targets.iter().map(|target| zone_of(&target.id))),
        );
        let mut backends = Vec::new();
        for zone in zones {
            backends.push(
                json!({"group": self.ensure_endpoints(name, zone, targets).await?, "balancingMode": "CONNECTION"}),
            );
        }
        let names = Vec::from_iter(listeners.iter().map(|listener| format!("{name}-{}", listener.name())));
        for (name, listener) in names.iter().zip(listeners) {
            self.ensure_port(name, listener, options, &address, &backends).await?;
        }
        for collection in &self.parts_of_balancers()[..4] {
            let mut stale = self.all(collection, name).await?;
            stale.retain(|one| names.iter().all(|name| one["name"] != *name));
            self.delete_each(stale).await?;
        }
        Ok(Made { address, ..Made::default() })
    }

    async fn reserve(&self, name: &str, internal: bool) -> Result<String> {
        let inner =
            json!({"addressType": "INTERNAL", "purpose": "SHARED_LOADBALANCER_VIP", "subnetwork": self.subnetwork()});
        let reserved = self
            .keep(&self.regional("addresses"), name, Drift::Leave, if internal { inner } else { json!({}) })
            .await?;
        reserved["address"]
            .as_str()
            .map(Into::into)
            .ok_or_else(|| Cause::Pending.because(format!("address {name} is being reserved")))
    }

    /// Returns the link of their group.
    async fn ensure_endpoints(&self, name: &str, zone: &str, targets: &[Target]) -> Result<String> {
        let group =
            json!({"networkEndpointType": "GCE_VM_IP", "network": self.network(), "subnetwork": self.subnetwork()});
        let group = self.keep(&self.zonal(zone, "networkEndpointGroups"), name, Drift::Leave, group).await?;
        let link = text(&group, "selfLink");
        let has = self.list("POST", &format!("{link}/listNetworkEndpoints"), "").await?;
        let has = BTreeSet::from_iter(
            has.iter().map(|one| (last(text(one, "networkEndpoint.instance")), text(one, "networkEndpoint.ipAddress"))),
        );
        let wanted = BTreeSet::from_iter(
            targets.iter().filter(|one| zone_of(&one.id) == zone).map(|one| (last(&one.id), one.address.as_str())),
        );
        for (verb, differing) in [("attach", &wanted - &has), ("detach", &has - &wanted)] {
            for some in
                Vec::from_iter(differing.iter().map(|(name, address)| json!({"instance": name, "ipAddress": address})))
                    .chunks(500)
            {
                self.change("POST", &format!("{link}/{verb}NetworkEndpoints"), json!({"networkEndpoints": some}))
                    .await?;
            }
        }
        Ok(link.into())
    }

    async fn ensure_port(
        &self,
        name: &str,
        listener: &Listener,
        options: &Options,
        address: &str,
        backends: &[Value],
    ) -> Result<()> {
        let [rules, services, checks, firewalls, ..] = self.parts_of_balancers();
        let (scheme, ports) = (if options.internal { "INTERNAL" } else { "EXTERNAL" }, [listener.port.to_string()]);
        let allowed = json!({"IPProtocol": listener.protocol.to_lowercase(), "ports": ports});
        let firewall = json!({"network": self.network(), "sourceRanges": listener.sources, "destinationRanges": [address], "allowed": [allowed]});

        let path = Some(&listener.health_path).filter(|path| !path.is_empty());
        let (kind, field) = if path.is_some() { ("HTTP", "httpHealthCheck") } else { ("TCP", "tcpHealthCheck") };
        let check = json!({"type": kind, field: {"port": listener.health_port, "requestPath": path}, "checkIntervalSec": listener.health_seconds, "timeoutSec": 4});
        let check = self.keep(&checks, name, Drift::Update, check).await?;
        let service = json!({
            "loadBalancingScheme": scheme,
            "protocol": listener.protocol,
            "healthChecks": [check["selfLink"]],
            "backends": backends,
            "sessionAffinity": if listener.sticky { "CLIENT_IP" } else { "NONE" },
            "network": options.internal.then(|| self.network()),
        });
        let service = self.keep(&services, name, Drift::Update, service).await?;
        let rule = json!({
            "loadBalancingScheme": scheme,
            "IPAddress": address, "IPProtocol": listener.protocol, "ports": ports,
            "backendService": service["selfLink"],
            "subnetwork": options.internal.then(|| self.subnetwork()),
            "allowGlobalAccess": options.internal.then_some(options.global),
        });
        self.keep(&rules, name, Drift::Replace, rule).await?;
        // Last: only now is it certain that the address is a balancer's, and no machine's.
        self.keep(&firewalls, name, Drift::Update, firewall).await.map(drop)
    }
}
