//! Google Cloud passthrough network load balancers. Each has an address, a network endpoint group per zone, and for
//! each port a forwarding rule, backend service, health check and firewall rule. Packets reach a node with the load
//! balancer's address as their destination.

use std::collections::BTreeSet;

use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudErrorKind, CloudLoadBalancer, LoadBalancerListener, LoadBalancerSettings,
    TargetInstance,
};
use control::object::json::text;
use serde_json::{Value, json};

use super::rest::DriftPolicy;
use super::{GcpProvider, zone_of};
use crate::{Result, last_segment};

impl GcpProvider {
    /// Returns the collections that hold the parts of load balancers, in deletion order. The first four have one
    /// resource per port.
    pub(super) fn balancer_collections(&self) -> [String; 6] {
        let [rules, services, checks, addresses] =
            ["forwardingRules", "backendServices", "healthChecks", "addresses"].map(|one| self.regional(one));
        [rules, services, checks, self.global("firewalls"), self.aggregated("networkEndpointGroups"), addresses]
    }

    pub(super) async fn ensure_balancer(
        &self,
        name: &str,
        CloudLoadBalancer { options, listeners, targets }: &CloudLoadBalancer,
    ) -> Result<CloudAssignedAttributes> {
        let address = if options.address.is_empty() {
            self.reserve_address(name, options.internal).await?
        } else {
            options.address.clone()
        };
        // An endpoint group that has become empty is kept; it costs nothing.
        let groups = self.list_owned(&self.aggregated("networkEndpointGroups"), name).await?;
        let zones = BTreeSet::from_iter(
            groups
                .iter()
                .map(|group| last_segment(text(group, "zone")))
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
        for collection in &self.balancer_collections()[..4] {
            let mut stale = self.list_owned(collection, name).await?;
            stale.retain(|one| names.iter().all(|name| one["name"] != *name));
            self.delete_each(stale).await?;
        }
        Ok(CloudAssignedAttributes { address, ..CloudAssignedAttributes::default() })
    }

    async fn reserve_address(&self, name: &str, internal: bool) -> Result<String> {
        let inner =
            json!({"addressType": "INTERNAL", "purpose": "SHARED_LOADBALANCER_VIP", "subnetwork": self.subnetwork()});
        let reserved = self
            .ensure_resource(
                &self.regional("addresses"),
                name,
                DriftPolicy::Leave,
                if internal { inner } else { json!({}) },
            )
            .await?;
        reserved["address"]
            .as_str()
            .map(Into::into)
            .ok_or_else(|| CloudErrorKind::Pending.with_message(format!("address {name} is being reserved")))
    }

    /// Ensures the network endpoint group for the targets in one zone and returns its URL.
    async fn ensure_endpoints(&self, name: &str, zone: &str, targets: &[TargetInstance]) -> Result<String> {
        let group =
            json!({"networkEndpointType": "GCE_VM_IP", "network": self.network(), "subnetwork": self.subnetwork()});
        let group =
            self.ensure_resource(&self.zonal(zone, "networkEndpointGroups"), name, DriftPolicy::Leave, group).await?;
        let link = text(&group, "selfLink");
        let actual = self.list("POST", &format!("{link}/listNetworkEndpoints"), "").await?;
        let actual =
            BTreeSet::from_iter(actual.iter().map(|one| {
                (last_segment(text(one, "networkEndpoint.instance")), text(one, "networkEndpoint.ipAddress"))
            }));
        let desired = BTreeSet::from_iter(
            targets
                .iter()
                .filter(|one| zone_of(&one.id) == zone)
                .map(|one| (last_segment(&one.id), one.address.as_str())),
        );
        for (verb, differing) in [("attach", &desired - &actual), ("detach", &actual - &desired)] {
            for some in
                Vec::from_iter(differing.iter().map(|(name, address)| json!({"instance": name, "ipAddress": address})))
                    .chunks(500)
            {
                self.send_and_wait(
                    "POST",
                    &format!("{link}/{verb}NetworkEndpoints"),
                    json!({"networkEndpoints": some}),
                )
                .await?;
            }
        }
        Ok(link.into())
    }

    async fn ensure_port(
        &self,
        name: &str,
        listener: &LoadBalancerListener,
        options: &LoadBalancerSettings,
        address: &str,
        backends: &[Value],
    ) -> Result<()> {
        let [rules, services, checks, firewalls, ..] = self.balancer_collections();
        let scheme = if options.internal { "INTERNAL" } else { "EXTERNAL" };
        let ports = [listener.port.to_string()];
        let allowed = json!({"IPProtocol": listener.protocol.to_lowercase(), "ports": ports});
        let firewall = json!({"network": self.network(), "sourceRanges": listener.sources, "destinationRanges": [address], "allowed": [allowed]});

        let path = Some(&listener.health_path).filter(|path| !path.is_empty());
        let (kind, field) = if path.is_some() { ("HTTP", "httpHealthCheck") } else { ("TCP", "tcpHealthCheck") };
        let check = json!({"type": kind, field: {"port": listener.health_port, "requestPath": path}, "checkIntervalSec": listener.health_seconds, "timeoutSec": 4});
        let check = self.ensure_resource(&checks, name, DriftPolicy::Update, check).await?;
        let service = json!({
            "loadBalancingScheme": scheme,
            "protocol": listener.protocol,
            "healthChecks": [check["selfLink"]],
            "backends": backends,
            "sessionAffinity": if listener.sticky { "CLIENT_IP" } else { "NONE" },
            "network": options.internal.then(|| self.network()),
        });
        let service = self.ensure_resource(&services, name, DriftPolicy::Update, service).await?;
        let rule = json!({
            "loadBalancingScheme": scheme,
            "IPAddress": address, "IPProtocol": listener.protocol, "ports": ports,
            "backendService": service["selfLink"],
            "subnetwork": options.internal.then(|| self.subnetwork()),
            "allowGlobalAccess": options.internal.then_some(options.global),
        });
        self.ensure_resource(&rules, name, DriftPolicy::Replace, rule).await?;
        // The firewall rule comes last, because only now is the address known to belong to a load balancer and not to
        // an instance.
        self.ensure_resource(&firewalls, name, DriftPolicy::Update, firewall).await.map(drop)
    }
}
