//! Allocates addresses from the load balancer pool to Services of type LoadBalancer. The nodes decide among themselves
//! which of them announces an address.
//!
//! All Services are reconciled under one key, because two separate reconciliations could pick the same address. An
//! address written by another controller is left unchanged.
//!
//! **Invariant:** a Service never loses its address because another Service was created or edited.

mod sharing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use k8s_openapi::api::core::v1::Service;
use objects::typed::{self, DecodeError, text};
use state::{Key, Record, State};

use crate::network::{self, Ipv4Ranges};
use crate::object::conditions::{self, StatusConditionFields};
use crate::object::header::ServiceHeader;
use crate::object::{event, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};
use sharing::{Conflict, Usage};

/// The component and the reason of the Event about a request that cannot be met.
const FAILED: (&str, &str) = ("service-controller", "AllocationFailed");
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
    #[error("the annotation loadBalancerIPs must have exactly one IPv4 address, from load-balancer-pool {0}")]
    Annotation(&'a Ipv4Ranges),
    #[error("the annotation loadBalancerIPs differs from spec.loadBalancerIP")]
    Ambiguous,
    #[error("the requested address {0} is in use by another Service: {1}")]
    InUse(String, Conflict),
}

/// The addresses that Services have.
#[derive(Default)]
struct Allocations(BTreeMap<String, Usage>);

impl Allocations {
    fn check(&self, address: &str, usage: &Usage) -> Result<(), Conflict> {
        self.0.get(address).map_or(Ok(()), |others| others.check(usage))
    }

    fn add(&mut self, address: &str, usage: Usage) {
        match self.0.get_mut(address) {
            Some(others) => others.add(usage),
            None => drop(self.0.insert(address.to_owned(), usage)),
        }
    }

    /// Allocates an address to a Service that has none, or cannot keep its own.
    fn allocate<'a>(&mut self, service: &Service, pool: &'a Ipv4Ranges) -> Result<String, AllocationError<'a>> {
        if pool.is_empty() {
            return Err(AllocationError::NoPool);
        }

        let usage = Usage::of(service);
        let namespace = text(&service.metadata.namespace);
        let address = match requested_address(service, pool)? {
            Some(requested) => requested.to_owned(),
            None => self.choose(namespace, &usage, pool).ok_or(AllocationError::Exhausted(pool))?,
        };
        self.check(&address, &usage).map_err(|conflict| AllocationError::InUse(address.clone(), conflict))?;
        self.add(&address, usage);
        Ok(address)
    }

    /// Returns an address to share within the namespace, or else a free one. Tenants that install the same chart have
    /// the same key, and must not share by accident.
    fn choose(&self, namespace: &str, usage: &Usage, pool: &Ipv4Ranges) -> Option<String> {
        let shared = self.0.iter().find(|(address, others)| {
            others.check(usage).is_ok() && others.includes_namespace(namespace) && pool.contains(address)
        });
        let free = || pool.iter().map(|address| address.to_string()).find(|address| !self.0.contains_key(address));
        shared.map(|(address, _)| address.clone()).or_else(free)
    }
}

/// A Service that has an address in its status.
struct Holder<'a> {
    key: &'a Key,
    address: String,
    usage: Usage,
    /// Whether the address is from the pool, and `spec.loadBalancerIP` names no other one.
    wants_to_stay: bool,
}

/// Returns an annotation of MetalLB under its current or its former prefix, unless it is empty.
fn metallb_annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let value = |prefix| typed::annotation(&service.metadata, &format!("{prefix}/{name}"));
    ["metallb.io", "metallb.universe.tf"].into_iter().filter_map(value).find(|value| !value.is_empty())
}

/// Returns the address of the pool that a Service requests, by its spec or by MetalLB's annotation.
fn requested_address<'s, 'p>(
    service: &'s Service,
    pool: &'p Ipv4Ranges,
) -> Result<Option<&'s str>, AllocationError<'p>> {
    let field = network::requested_address(service);
    let Some(list) = metallb_annotation(service, "loadBalancerIPs") else {
        return match field {
            "" => Ok(None),
            _ if pool.contains(field) => Ok(Some(field)),
            _ => Err(AllocationError::OutsidePool(field.into(), pool)),
        };
    };

    // Manifests for dual-stack clusters also list an IPv6 address.
    let addresses = list.split(',').map(str::trim).filter(|address| address.parse::<Ipv6Addr>().is_err());
    match Vec::from_iter(addresses)[..] {
        [address] if !field.is_empty() && address != field => Err(AllocationError::Ambiguous),
        [address] if pool.contains(address) => Ok(Some(address)),
        _ => Err(AllocationError::Annotation(pool)),
    }
}

fn wants_to_stay(service: &Service, pool: &Ipv4Ranges) -> bool {
    let current = address(service);
    // Earlier versions ignored the annotation, so it takes a working address away only when it can be met.
    let requested = network::requested_address(service);
    is_from_pool(service) && pool.contains(current) && (requested.is_empty() || requested == current)
}

/// Returns the addresses in use, and the Services that keep theirs. Of two in conflict, the earlier holder does.
fn current_allocations<'a>(holders: impl Iterator<Item = Holder<'a>>) -> (Allocations, BTreeSet<&'a Key>) {
    let mut allocations = Allocations::default();
    let mut staying = BTreeSet::new();
    let mut others = Vec::new();
    for holder in holders {
        if holder.wants_to_stay && allocations.check(&holder.address, &holder.usage).is_ok() {
            allocations.add(&holder.address, holder.usage);
            staying.insert(holder.key);
        } else {
            others.push(holder);
        }
    }

    // An address is in use until it has left the status, and that write may fail.
    for holder in others {
        allocations.add(&holder.address, holder.usage);
    }
    (allocations, staying)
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
    let mut holders = BTreeMap::new();
    let mut services = Vec::new();
    for (key, current) in state.list("", "services", None).filter(|(_, service)| is_load_balancer(service)) {
        let service: Service = record::decode(current)?;
        if !address(&service).is_empty() {
            let holder = Holder {
                key,
                address: address(&service).to_owned(),
                usage: if is_from_pool(&service) { Usage::of(&service) } else { Usage::default() },
                wants_to_stay: wants_to_stay(&service, &pool),
            };
            holders.insert((is_sharing_unchecked(&service), current.created, key), holder);
        }
        let is_foreign = !network::load_balancer_ingress(&service).is_empty() && !is_from_pool(&service);
        if network::uses_builtin_load_balancer(&service) && !is_foreign {
            let order = (matches!(requested_address(&service, &pool), Ok(None)), current.created);
            services.push((order, (key, current)));
        }
    }

    let (mut allocations, staying) = current_allocations(holders.into_values());
    services.sort_by_key(|(order, _)| *order);
    for (_, (key, current)) in services {
        if plan.writes.is_full() {
            break;
        }
        let mut service = record::read::<Service>(current)?;
        let allocated = if staying.contains(key) {
            let held = address(&service).to_owned();
            let moved = match requested_address(&service, &pool) {
                Ok(Some(requested)) if requested != held => allocations.allocate(&service, &pool),
                other => other.map(|_| held.clone()),
            };
            if let Err(error) = &moved {
                plan.writes.extend(event::warn_once(state, service.raw(), FAILED, &error.to_string(), cx));
            }
            Ok(moved.unwrap_or(held))
        } else {
            allocations.allocate(&service, &pool)
        };
        match allocated {
            Ok(address) => {
                network::set_load_balancer_address(service.edit(), &address);
                let message = Usage::of(&service).condition_message(&address);
                let assigned =
                    StatusConditionFields { kind: ASSIGNED, status: "True", reason: "Assigned", message: &message };
                conditions::set(&mut service.edit().status.get_or_insert_default().conditions, &assigned, cx.now);
            }
            // Without a pool, Ingress traffic uses the nodes' own ports.
            Err(AllocationError::NoPool) if key.name == network::INGRESS_SERVICE => {}
            Err(error) => {
                plan.writes.extend(event::warn_once(state, service.raw(), FAILED, &error.to_string(), cx));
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

/// Returns whether the Service's sharing key, ports or backends have changed since its address was confirmed.
pub fn is_sharing_unchecked(service: &Service) -> bool {
    let assigned = service.status.as_ref().and_then(|status| conditions::find(&status.conditions, ASSIGNED));
    assigned.is_some_and(|assigned| assigned.message != Usage::of(service).condition_message(address(service)))
}
