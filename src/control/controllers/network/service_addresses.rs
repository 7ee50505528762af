//! Publishes the Service address range as the ServiceCIDR `kubernetes`, and each cluster IP as an IPAddress. Upstream:
//! `defaultservicecidr` and the IP allocator's repair loop.
//!
//! These objects only inform clients; allocation does not depend on them.
//!
//! **Invariant:** an IPAddress without the allocator's label is never changed or deleted.

use objects::ip::IpFamily;
use objects::typed::DecodeError;
use serde_json::{Value, json};
use state::resource::{IP_ADDRESSES, SERVICE_CIDRS, SERVICES};
use state::{ChangeEvent, Key, Record, State};

use crate::object::{json, record};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const DEFAULT_RANGE: &str = "kubernetes";
const MANAGED_BY: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");
/// The prefix of the allocation that a Service holds for its cluster IP.
const CLUSTER_IP: &str = "clusterip/";

/// The controller that keeps the default ServiceCIDR and the IPAddresses of Services.
pub const CONTROLLER: Controller = Controller {
    name: "service-addresses",
    watches: &[SERVICES, IP_ADDRESSES, SERVICE_CIDRS],
    keys: |_, event: &ChangeEvent| match event.key.resource.as_str() {
        "services" => event.old.iter().chain(&event.new).flat_map(|service| address_keys(service)).collect(),
        _ => vec![event.key.clone()],
    },
    reconcile,
    resync: |state| {
        let mut keys = crate::controllers::keys_of(state, IP_ADDRESSES);
        keys.extend(state.list(SERVICES, None).flat_map(|(_, service)| address_keys(service)));
        keys.push(SERVICE_CIDRS.key("", DEFAULT_RANGE));
        keys
    },
};

fn address_keys(service: &Record) -> impl Iterator<Item = Key> {
    let addresses = service.header.allocations.iter().filter_map(|held| held.strip_prefix(CLUSTER_IP));
    addresses.map(|address| IP_ADDRESSES.key("", address))
}

/// Returns whether this controller has created an IPAddress for a Service other than `parent`. An unreadable one stays.
fn is_outdated(address: &Record, parent: Option<&Value>) -> bool {
    if address.header.labels.get(MANAGED_BY.0) != Some(MANAGED_BY.1) {
        return false;
    }
    let Some(address) = record::parse_or_skip(address) else { return false };
    json::at(&address, "spec.parentRef") != parent.unwrap_or(&Value::Null)
}

/// Creates the default ServiceCIDR, or appends a range that was added to the cluster. It never removes one.
fn publish_ranges(
    state: &State,
    key: &Key,
    plan: &mut ReconcilePlan,
    cx: &mut ReconcileContext,
) -> Result<(), DecodeError> {
    let cidrs: Vec<Value> = cx.settings.service_cidr.iter().map(|range| range.trunc().to_string().into()).collect();
    let Some(current) = state.get(key) else {
        let ready = json!({
            "type": "Ready", "status": "True", "reason": "", "message": "Kubernetes Service CIDR is ready",
            "lastTransitionTime": cx.time(),
        });
        let spec = json!({"cidrs": cidrs});
        let range = json!({"metadata": {"name": DEFAULT_RANGE}, "spec": spec, "status": {"conditions": [ready]}});
        plan.create(SERVICE_CIDRS, range, cx);
        return Ok(());
    };

    let mut range = record::parse(current)?;
    let published = json::items(&range, "spec.cidrs");
    if published.len() < cidrs.len() && cidrs.starts_with(published) {
        json::set(&mut range, "spec.cidrs", cidrs.into());
        plan.update(key, current, &range, cx);
    }
    Ok(())
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    if key.resource == SERVICE_CIDRS.name {
        if key.name == DEFAULT_RANGE {
            publish_ranges(state, key, &mut plan, cx)?;
        }
        return Ok(plan);
    }
    let holder = state.allocation_holder(&format!("{CLUSTER_IP}{}", key.name));
    let parent =
        holder.map(|service| json!({"resource": "services", "namespace": service.namespace, "name": service.name}));
    match (state.get(key), parent) {
        // The parent is immutable, so an address that another Service has taken over is created again.
        (Some(current), parent) if is_outdated(current, parent.as_ref()) => plan.delete(key, current, cx),
        (None, Some(parent)) => {
            let family = key.name.parse().map_or(IpFamily::V4, IpFamily::of);
            let labels = json!({MANAGED_BY.0: MANAGED_BY.1, "ipaddress.kubernetes.io/ip-family": family.name()});
            let address = json!({"metadata": {"name": key.name, "labels": labels}, "spec": {"parentRef": parent}});
            plan.create(IP_ADDRESSES, address, cx);
        }
        _ => {}
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::ControllerTestHarness;

    #[test]
    fn the_range_and_the_addresses_of_services_are_published() {
        let mut world = ControllerTestHarness::new();
        world.become_leader();
        world.settle_and_verify();
        let range = world.object(&SERVICE_CIDRS.key("", DEFAULT_RANGE));
        assert_eq!(range["spec"]["cidrs"], json!([world.settings.service_cidr.to_string()]));
        assert_eq!(range["status"]["conditions"][0]["status"], "True");

        let spec = json!({"parentRef": {"resource": "others", "name": "a"}});
        let foreign = world.create(IP_ADDRESSES, json!({"metadata": {"name": "10.96.0.78"}, "spec": spec}));
        let address = IP_ADDRESSES.key("", "10.96.0.77");
        let mut previous = None;
        for name in [Some("a"), Some("b"), None] {
            if let Some(service) = previous.take() {
                world.remove(&service);
            }
            if let Some(name) = name {
                let spec = json!({"clusterIP": "10.96.0.77", "ports": [{"port": 80}]});
                let service = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
                previous = Some(world.create(SERVICES, service));
            }
            world.settle_and_verify();
            let parent = world
                .state
                .get(&address)
                .map(|one| record::parse(one).expect("readable")["spec"]["parentRef"]["name"].clone());
            assert_eq!(parent, name.map(Into::into));
        }
        assert!(world.state.get(&foreign).is_some());
    }

    #[test]
    fn an_added_family_is_published_and_never_withdrawn() {
        let mut world = ControllerTestHarness::new();
        world.become_leader();
        world.settle_and_verify();
        let single_stack = world.settings.service_cidr;
        let dual_stack = "10.96.0.0/16,fd00::/112".parse().expect("ranges");
        world.settings.service_cidr = dual_stack;
        let spec = json!({"clusterIP": "FD00:0::77", "ports": [{"port": 80}]});
        world.create(SERVICES, json!({"metadata": {"namespace": "default", "name": "a"}, "spec": spec}));

        for ranges in [dual_stack, single_stack] {
            world.settings.service_cidr = ranges;
            world.become_leader();
            world.settle_and_verify();
            let range = world.object(&SERVICE_CIDRS.key("", DEFAULT_RANGE));
            assert_eq!(range["spec"]["cidrs"], json!(["10.96.0.0/16", "fd00::/112"]));
            let address = world.object(&IP_ADDRESSES.key("", "fd00::77"));
            assert_eq!(address["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"], "IPv6");
        }
    }
}
