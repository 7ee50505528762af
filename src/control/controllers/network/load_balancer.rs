//! Allocates addresses from the load balancer pool to Services of type LoadBalancer. The nodes decide among themselves
//! which of them announces an address.
//!
//! All Services are reconciled under one key, because two separate reconciliations could pick the same address. An
//! address written by another controller is left unchanged.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use objects::typed::{DecodeError, text};
use state::{Key, Record, State};

use crate::network::{self, Ipv4Ranges};
use crate::object::conditions::{self, StatusConditionFields};
use crate::object::header::ServiceHeader;
use crate::object::{event, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const COMPONENT: &str = "service-controller";
/// Condition type that marks a Service's address as allocated from the pool, so that it is removed when the pool no
/// longer contains it.
const ASSIGNED: &str = "hactl.io/AddressFromPool";

/// The controller that allocates load balancer addresses on bare metal.
pub const CONTROLLER: Controller = Controller {
    name: "loadbalancer",
    watches: &[("", "services")],
    keys: |_, event| {
        let is_relevant = event.old.iter().chain(&event.new).any(|one| is_load_balancer(one));
        if is_relevant { vec![Key::default()] } else { Vec::new() }
    },
    reconcile,
    resync: |_| vec![Key::default()],
};

/// The reason why a Service gets no address from the pool.
#[derive(Debug, thiserror::Error)]
enum AllocationError<'a> {
    #[error("there is no pool of addresses: set load-balancer-pool on the masters")]
    NoPool,
    #[error("every address of load-balancer-pool {0} is taken")]
    Exhausted(&'a Ipv4Ranges),
    #[error("spec.loadBalancerIP {0} is not in load-balancer-pool {1}")]
    OutsidePool(String, &'a Ipv4Ranges),
    #[error("spec.loadBalancerIP {0} is in use by another Service")]
    InUse(String),
}

fn is_load_balancer(service: &Record) -> bool {
    ServiceHeader::new(service).is_load_balancer()
}

fn address(service: &Service) -> &str {
    network::load_balancer_ingress(service).first().map_or("", |first| text(&first.ip))
}

fn reconcile(state: &State, _: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    if cx.settings.cloud.is_some() {
        return Ok(plan);
    }
    let pool = cx.settings.network.load_balancer_pool.clone();
    // Each Service is decoded twice, so that those of all namespaces are never in memory together.
    let mut taken = BTreeSet::new();
    let mut services = Vec::new();
    for (key, current) in state.list("", "services", None).filter(|(_, service)| is_load_balancer(service)) {
        let service: Service = record::decode(current)?;
        taken.insert(address(&service).to_owned());
        let is_foreign = !network::load_balancer_ingress(&service).is_empty() && !is_from_pool(&service);
        if network::uses_builtin_load_balancer(&service) && !is_foreign {
            let order = (network::requested_address(&service).is_empty(), current.header.creation_ms);
            services.push((order, (key, current)));
        }
    }
    services.sort_by_key(|(order, _)| *order);
    for (_, (key, current)) in services {
        if plan.writes.is_full() {
            break;
        }
        let mut service = record::read::<Service>(current)?;
        match choose_address(&service, &pool, &taken) {
            Ok(address) => {
                network::set_load_balancer_address(service.edit(), &address);
                let assigned =
                    StatusConditionFields { kind: ASSIGNED, status: "True", reason: "Assigned", message: &address };
                conditions::set(&mut service.edit().status.get_or_insert_default().conditions, &assigned, cx.now);
                taken.insert(address);
            }
            // Without a pool, Ingress traffic uses the nodes' own ports.
            Err(AllocationError::NoPool) if key.name == network::INGRESS_SERVICE => {}
            Err(error) => {
                let source = (COMPONENT, "AllocationFailed");
                plan.writes.extend(event::warn_once(state, service.raw(), source, &error.to_string(), cx));
                // A leader that has no pool configured does not remove addresses.
                if !pool.is_empty() {
                    network::clear_load_balancer_status(service.edit(), ASSIGNED);
                }
            }
        }
        plan.writes.extend(service.changed().and_then(|service| write::update_status(key, current, &service, cx)));
    }
    Ok(plan)
}

/// Returns whether the Service's load balancer address comes from the pool, so that a node must announce it.
pub fn is_from_pool(service: &Service) -> bool {
    network::uses_builtin_load_balancer(service)
        && service.status.as_ref().is_some_and(|status| conditions::find(&status.conditions, ASSIGNED).is_some())
}

fn choose_address<'a>(
    service: &Service,
    pool: &'a Ipv4Ranges,
    taken: &BTreeSet<String>,
) -> Result<String, AllocationError<'a>> {
    let current = address(service);
    match network::requested_address(service) {
        _ if pool.is_empty() => Err(AllocationError::NoPool),
        "" if pool.contains(current) => Ok(current.to_owned()),
        "" => {
            let free = pool.iter().map(|address| address.to_string()).find(|address| !taken.contains(address));
            free.ok_or(AllocationError::Exhausted(pool))
        }
        requested if !pool.contains(requested) => Err(AllocationError::OutsidePool(requested.into(), pool)),
        requested if requested != current && taken.contains(requested) => Err(AllocationError::InUse(requested.into())),
        requested => Ok(requested.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use objects::typed::TypedJson as _;
    use serde_json::json;

    use super::*;
    use crate::harness::ControllerTestHarness;

    fn address_of(world: &ControllerTestHarness, key: &Key) -> String {
        address(&Service::from_json(&world.object(key)).expect("a Service")).to_owned()
    }

    #[test]
    fn each_address_goes_to_one_service_and_then_to_the_next() {
        let mut world = ControllerTestHarness::new();
        world.settings.network.load_balancer_pool = "192.0.2.10-11".parse().expect("a pool");
        let services = [("a", ""), ("b", "192.0.2.10"), ("c", ""), ("d", "192.0.2.99")].map(|(name, requested)| {
            let spec = json!({"type": "LoadBalancer", "loadBalancerIP": requested, "ports": [{"port": 80}]});
            world.create("", "services", json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
        });
        world.settle_and_verify();
        let given = services.each_ref().map(|key| address_of(&world, key));
        assert_eq!(given, ["192.0.2.11", "192.0.2.10", "", ""]);
        assert!(
            world.events_about("c")[0].1.contains("is taken") && world.events_about("d")[0].1.contains("is not in")
        );
        world.remove(&services[0]);
        world.settle_and_verify();
        assert_eq!(address_of(&world, &services[2]), "192.0.2.11");
    }
}
