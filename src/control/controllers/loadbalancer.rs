//! Addresses out of the pool for Services of type LoadBalancer. Which node holds one, the nodes settle among themselves.
//!
//! All Services are one key: two planned apart would ask for the same address. An address that another controller wrote stays.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use state::{Key, Record, State};

use crate::network::{self, Ranges};
use crate::{Context, Plan, Row, emit, json, record};

const COMPONENT: &str = "service-controller";
const STATUS: &str = "status.loadBalancer.ingress";
/// Marks an address as the pool's, so that it goes when the pool has it no more.
const ASSIGNED: &str = "hactl.io/AddressFromPool";

pub const ROW: Row = Row {
    name: "loadbalancer",
    watches: &[("", "services")],
    keys: |_, event| Vec::from_iter(event.old.iter().chain(&event.new).any(|one| is_balanced(one)).then(Key::default)),
    plan,
    resync: |_| vec![Key::default()],
};

fn is_balanced(service: &Record) -> bool {
    emit::field(service, "spec.type") == "LoadBalancer"
}

fn address(service: &Value) -> &str {
    json::items(service, STATUS).first().map_or("", |first| json::text(first, "ip"))
}

fn plan(root: &State, _: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan::default();
    if cx.settings.cloud.is_some() {
        return plan;
    }
    let pool = cx.settings.network.pool.clone();
    let services = root.list("", "services", None).filter(|(_, service)| is_balanced(service));
    // Each Service is parsed twice, so that those of all namespaces are never in memory together.
    let mut taken = BTreeSet::new();
    let mut services = Vec::from_iter(services.map(|(key, present)| {
        let service = record::parse(present);
        taken.insert(address(&service).to_owned());
        ((json::text(&service, "spec.loadBalancerIP").is_empty(), present.header.creation_ms), (key, present))
    }));
    services.sort_by_key(|(order, _)| *order);
    for (_, (key, present)) in services {
        if plan.commands.is_full() {
            break;
        }
        let mut service = record::parse(present);
        let anothers = !json::items(&service, STATUS).is_empty() && json::condition(&service, ASSIGNED).is_none();
        if anothers || !network::is_balanced_here(&service) {
            continue;
        }
        match choose(&service, &pool, &taken) {
            Ok(address) => {
                json::set(&mut service, STATUS, json!([{"ip": address, "ipMode": "VIP"}]));
                let assigned =
                    json::Condition { kind: ASSIGNED, status: "True", reason: "Assigned", message: &address };
                json::set_condition(&mut service, &assigned, "", &cx.time());
                taken.insert(address);
            }
            // It has the nodes' own ports then.
            Err(_) if pool.is_empty() && key.name == network::INGRESS_SERVICE => continue,
            Err(why) => {
                plan.commands.extend(emit::warn_once(root, &service, (COMPONENT, "AllocationFailed"), &why, cx));
                // A leader that was not told of the pool takes nothing away.
                if !pool.is_empty() {
                    json::remove(&mut service, STATUS);
                    json::drop_condition(&mut service, ASSIGNED);
                }
            }
        }
        plan.commands.extend(emit::update(key, present, &service));
    }
    plan
}

/// Whether the Service's address is one that nodes hold.
pub fn is_from_pool(service: &Value) -> bool {
    network::is_balanced_here(service) && json::condition(service, ASSIGNED).is_some()
}

fn choose(service: &Value, pool: &Ranges, taken: &BTreeSet<String>) -> Result<String, String> {
    let present = address(service);
    match json::text(service, "spec.loadBalancerIP") {
        _ if pool.is_empty() => Err("there is no pool of addresses: set load-balancer-pool on the masters".into()),
        "" if pool.contains(present) => Ok(present.to_owned()),
        "" => {
            let free = pool.iter().map(|address| address.to_string()).find(|address| !taken.contains(address));
            free.ok_or_else(|| format!("every address of load-balancer-pool {pool} is taken"))
        }
        asked if !pool.contains(asked) => {
            Err(format!("spec.loadBalancerIP {asked} is not in load-balancer-pool {pool}"))
        }
        asked if asked != present && taken.contains(asked) => {
            Err(format!("spec.loadBalancerIP {asked} is another Service's"))
        }
        asked => Ok(asked.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::World;

    #[test]
    fn each_address_goes_to_one_service_and_then_to_the_next() {
        let mut world = World::new();
        world.settings.network.pool = "192.0.2.10-11".parse().expect("a pool");
        let services = [("a", ""), ("b", "192.0.2.10"), ("c", ""), ("d", "192.0.2.99")].map(|(name, asked)| {
            let spec = json!({"type": "LoadBalancer", "loadBalancerIP": asked, "ports": [{"port": 80}]});
            world.create("", "services", json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
        });
        world.settle_quietly();
        let given = services.each_ref().map(|key| address(&world.object(key)).to_owned());
        assert_eq!(given, ["192.0.2.11", "192.0.2.10", "", ""]);
        assert!(world.said("c")[0].1.contains("is taken") && world.said("d")[0].1.contains("is not in"));
        world.remove(&services[0]);
        world.settle_quietly();
        assert_eq!(address(&world.object(&services[2])), "192.0.2.11");
    }
}
