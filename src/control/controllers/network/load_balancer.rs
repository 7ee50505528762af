//! Allocates addresses from the load balancer pool to Services of type LoadBalancer. The nodes decide among themselves
//! which of them announces an address.
//!
//! All Services are reconciled under one key, because two separate reconciliations could pick the same address. An
//! address written by another controller is left unchanged.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use state::{Key, Record, State};

use crate::network::{self, Ipv4Ranges};
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

const COMPONENT: &str = "service-controller";
const STATUS: &str = "status.loadBalancer.ingress";
/// Condition type that marks a Service's address as allocated from the pool, so that it is removed when the pool no
/// longer contains it.
const ASSIGNED: &str = "hactl.io/AddressFromPool";

/// The controller that allocates load balancer addresses on bare metal.
pub const CONTROLLER: Controller = Controller {
    name: "loadbalancer",
    watches: &[("", "services")],
    keys: |_, event| {
        Vec::from_iter(event.old.iter().chain(&event.new).any(|one| is_load_balancer(one)).then(Key::default))
    },
    reconcile,
    resync: |_| vec![Key::default()],
};

fn is_load_balancer(service: &Record) -> bool {
    emit::field(service, "spec.type") == "LoadBalancer"
}

fn address(service: &Value) -> &str {
    json::items(service, STATUS).first().map_or("", |first| json::text(first, "ip"))
}

fn reconcile(state: &State, _: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    if cx.settings.cloud.is_some() {
        return plan;
    }
    let pool = cx.settings.network.load_balancer_pool.clone();
    let services = state.list("", "services", None).filter(|(_, service)| is_load_balancer(service));
    // Each Service is parsed twice, so that those of all namespaces are never in memory together.
    let mut taken = BTreeSet::new();
    let mut services = Vec::from_iter(services.map(|(key, current)| {
        let service = record::parse(current);
        taken.insert(address(&service).to_owned());
        ((json::text(&service, "spec.loadBalancerIP").is_empty(), current.header.creation_ms), (key, current))
    }));
    services.sort_by_key(|(order, _)| *order);
    for (_, (key, current)) in services {
        if plan.commands.is_full() {
            break;
        }
        let mut service = record::parse(current);
        let is_foreign = !json::items(&service, STATUS).is_empty() && json::condition(&service, ASSIGNED).is_none();
        if is_foreign || !network::uses_builtin_load_balancer(&service) {
            continue;
        }
        match choose_address(&service, &pool, &taken) {
            Ok(address) => {
                json::set(&mut service, STATUS, json!([{"ip": address, "ipMode": "VIP"}]));
                let assigned =
                    json::ConditionSpec { kind: ASSIGNED, status: "True", reason: "Assigned", message: &address };
                json::set_condition(&mut service, &assigned, "", &cx.time());
                taken.insert(address);
            }
            // Without a pool, Ingress traffic uses the nodes' own ports.
            Err(_) if pool.is_empty() && key.name == network::INGRESS_SERVICE => continue,
            Err(why) => {
                plan.commands.extend(emit::warn_once(state, &service, (COMPONENT, "AllocationFailed"), &why, cx));
                // A leader that has no pool configured does not remove addresses.
                if !pool.is_empty() {
                    json::remove(&mut service, STATUS);
                    json::remove_condition(&mut service, ASSIGNED);
                }
            }
        }
        plan.commands.extend(emit::update(key, current, &service));
    }
    plan
}

/// Returns whether the Service's load balancer address comes from the pool, so that a node must announce it.
pub fn is_from_pool(service: &Value) -> bool {
    network::uses_builtin_load_balancer(service) && json::condition(service, ASSIGNED).is_some()
}

fn choose_address(service: &Value, pool: &Ipv4Ranges, taken: &BTreeSet<String>) -> Result<String, String> {
    let current = address(service);
    match json::text(service, "spec.loadBalancerIP") {
        _ if pool.is_empty() => Err("there is no pool of addresses: set load-balancer-pool on the masters".into()),
        "" if pool.contains(current) => Ok(current.to_owned()),
        "" => {
            let free = pool.iter().map(|address| address.to_string()).find(|address| !taken.contains(address));
            free.ok_or_else(|| format!("every address of load-balancer-pool {pool} is taken"))
        }
        requested if !pool.contains(requested) => {
            Err(format!("spec.loadBalancerIP {requested} is not in load-balancer-pool {pool}"))
        }
        requested if requested != current && taken.contains(requested) => {
            Err(format!("spec.loadBalancerIP {requested} is in use by another Service"))
        }
        requested => Ok(requested.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::ControlHarness;

    #[test]
    fn each_address_goes_to_one_service_and_then_to_the_next() {
        let mut world = ControlHarness::new();
        world.settings.network.load_balancer_pool = "192.0.2.10-11".parse().expect("a pool");
        let services = [("a", ""), ("b", "192.0.2.10"), ("c", ""), ("d", "192.0.2.99")].map(|(name, requested)| {
            let spec = json!({"type": "LoadBalancer", "loadBalancerIP": requested, "ports": [{"port": 80}]});
            world.create("", "services", json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
        });
        world.settle_and_verify();
        let given = services.each_ref().map(|key| address(&world.object(key)).to_owned());
        assert_eq!(given, ["192.0.2.11", "192.0.2.10", "", ""]);
        assert!(
            world.events_about("c")[0].1.contains("is taken") && world.events_about("d")[0].1.contains("is not in")
        );
        world.remove(&services[0]);
        world.settle_and_verify();
        assert_eq!(address(&world.object(&services[2])), "192.0.2.11");
    }
}
