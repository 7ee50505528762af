//! Allocates addresses from the load balancer pool to Services of type LoadBalancer. The nodes decide among themselves
//! which of them announces an address.
//!
//! All Services are reconciled under one key, because two separate reconciliations could pick the same address. An
//! address written by another controller is left unchanged.
//!
//! **Invariant:** a Service never loses its address because another Service was created or edited, or because the pool
//! has changed. Each of its IP families gets an address independently, so a failure in one never affects the other.

mod sharing;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use objects::ip::{IpFamily, PerFamily};
use objects::typed::{DecodeError, text};
use state::resource::SERVICES;
use state::{Key, Record, State};

use crate::index_cache::{IndexChange, IndexScope, PodIndex, PodIndexReader};
use crate::network::address_request::{RequestError, requested_address, requested_by_spec};
use crate::network::load_balancer::{ASSIGNED, has_node_addresses, is_foreign, is_from_pool};
use crate::network::{self, IpRanges, gateway, node_addresses};
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::ServiceHeader;
use crate::object::{event, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};
use sharing::{Conflict, Usage};

/// The component and the reason of the Event about a request that cannot be met.
pub(crate) const FAILED: (&str, &str) = ("service-controller", "AllocationFailed");

/// The controller that allocates load balancer addresses on bare metal.
pub const CONTROLLER: Controller = Controller {
    name: "loadbalancer",
    watches: &[SERVICES],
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
    #[error("the requested address {0} belongs to a node")]
    Node(IpAddr),
    #[error("load-balancer-pool has no {0} addresses")]
    NoFamily(IpFamily),
    #[error("every {0} address of load-balancer-pool {1} is taken")]
    Exhausted(IpFamily, &'a IpRanges),
    #[error("{0}")]
    Request(RequestError<'a>),
    #[error("the requested address {0} is in use by another Service: {1}")]
    InUse(IpAddr, Conflict),
}

/// The addresses that Services have.
#[derive(Default)]
struct Allocations {
    held: BTreeMap<IpAddr, Usage>,
    /// The addresses that Services ask for, which are not chosen for others.
    requested: BTreeSet<IpAddr>,
}

impl Allocations {
    fn check(&self, address: IpAddr, usage: &Usage) -> Result<(), Conflict> {
        self.held.get(&address).map_or(Ok(()), |others| others.check(usage))
    }

    fn add(&mut self, address: IpAddr, usage: Usage) {
        match self.held.get_mut(&address) {
            Some(others) => others.add(usage),
            None => drop(self.held.insert(address, usage)),
        }
    }

    /// Returns a Service's address in one family: the one that it may keep, unless it requests another, or a new one.
    fn allocate<'a>(
        &mut self,
        service: &Service,
        family: IpFamily,
        kept: Option<IpAddr>,
        pool: &'a IpRanges,
        is_node: &dyn Fn(IpAddr) -> bool,
    ) -> Result<IpAddr, AllocationError<'a>> {
        let requested = requested_address(service, family, pool).map_err(AllocationError::Request)?;
        if let Some(kept) = kept.filter(|kept| requested.is_none_or(|requested| requested == *kept)) {
            return Ok(kept);
        }
        if !pool.has_family(family) {
            return Err(AllocationError::NoFamily(family));
        }

        let usage = Usage::of(service);
        let chosen =
            requested.or_else(|| self.choose(text(&service.metadata.namespace), &usage, family, pool, is_node));
        let address = chosen.ok_or(AllocationError::Exhausted(family, pool))?;
        if is_node(address) {
            return Err(AllocationError::Node(address));
        }
        self.check(address, &usage).map_err(|conflict| AllocationError::InUse(address, conflict))?;
        self.add(address, usage);
        Ok(address)
    }

    /// Returns an address to share within the namespace, or else a free one. Tenants that install the same chart have
    /// the same key, and must not share by accident.
    fn choose(
        &self,
        namespace: &str,
        usage: &Usage,
        family: IpFamily,
        pool: &IpRanges,
        is_node: &dyn Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let shareable =
            self.held.iter().filter(|(_, others)| others.check(usage).is_ok() && others.includes_namespace(namespace));
        let is_usable = |address: &IpAddr| IpFamily::of(*address) == family && pool.overlaps((*address).into());
        // The search passes only addresses that are in use, however large the pool is.
        let is_free = |address: &IpAddr| {
            !self.held.contains_key(address) && !self.requested.contains(address) && !is_node(*address)
        };
        shareable.map(|(address, _)| *address).find(is_usable).or_else(|| pool.addresses(family).find(is_free))
    }
}

/// A Service that may get addresses from the pool.
struct Candidate<'a> {
    key: &'a Key,
    current: &'a Record,
    /// Whether it requests no specific address. Such Services are served last.
    takes_any: bool,
}

/// A Service with one of the addresses in its status.
struct Holder<'a> {
    key: &'a Key,
    address: IpAddr,
    usage: Usage,
    /// Whether the address is from the pool, and `spec.loadBalancerIP` names no other one.
    wants_to_stay: bool,
}

fn wants_to_stay(service: &Service, current: IpAddr) -> bool {
    let family = IpFamily::of(current);
    // The annotation takes a working address away only when it can be met.
    let is_wanted =
        requested_by_spec(service, family).is_none_or(|requested| requested.parse::<IpAddr>() == Ok(current));
    is_from_pool(service) && is_wanted
}

/// The addresses that Services may keep, by Service and family.
type KeptAddresses<'a> = BTreeMap<(&'a Key, IpFamily), IpAddr>;

/// Returns the addresses in use, and the Services that keep theirs. Of two in conflict, the earlier holder does.
fn current_allocations<'a>(holders: impl Iterator<Item = Holder<'a>>) -> (Allocations, KeptAddresses<'a>) {
    let mut allocations = Allocations::default();
    let mut staying = BTreeMap::new();
    let mut others = Vec::new();
    for holder in holders {
        if holder.wants_to_stay && allocations.check(holder.address, &holder.usage).is_ok() {
            allocations.add(holder.address, holder.usage);
            staying.insert((holder.key, IpFamily::of(holder.address)), holder.address);
        } else {
            others.push(holder);
        }
    }

    // An address is in use until it has left the status, and that write may fail.
    for holder in others {
        allocations.add(holder.address, holder.usage);
    }
    (allocations, staying)
}

fn is_load_balancer(service: &Record) -> bool {
    ServiceHeader::new(service).is_load_balancer()
}

fn address(service: &Service) -> &str {
    network::load_balancer_ingress(service).first().map_or("", |first| text(&first.ip))
}

/// The number of Services that may have an address from a pool.
#[derive(Default)]
struct PoolUsers(usize);

impl PodIndex for PoolUsers {
    type Inputs = ();
    const SCOPE: IndexScope = IndexScope::ServicesAnd(gateway::GATEWAYS);

    fn scan<'a>(_: &'a (), state: &'a State, _: &'a str) -> Vec<(&'a Key, &'a Arc<Record>)> {
        state.list(SERVICES, None).collect()
    }

    fn apply(&mut self, _: &(), key: &Key, stored: &Arc<Record>, change: IndexChange) -> bool {
        let is_service = key.resource == "services";
        if is_service && is_load_balancer(stored) {
            change.count_if(&mut self.0, std::str::from_utf8(&stored.body).is_ok_and(|body| body.contains(ASSIGNED)));
        }
        is_service
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    if cx.settings.cloud.is_some() {
        return Ok(plan);
    }
    let pool = cx.settings.network.load_balancer_pool.clone();
    if pool.is_empty() && PodIndexReader::new(state, key, cx).read::<PoolUsers, _>((), |users, _| users.0 == 0) {
        return Ok(plan);
    }

    // Each Service is decoded twice, so that those of all namespaces are never in memory together.
    let mut holders = BTreeMap::new();
    let mut candidates = Vec::new();
    let mut requested = BTreeSet::new();
    for (key, current) in state.load_balancers() {
        let service: Service = record::decode(current)?;
        let published = network::load_balancer_ingress(&service).iter();
        let held = PerFamily::<IpAddr>::from_iter(published.filter_map(|point| text(&point.ip).parse::<IpAddr>().ok()));
        for &address in held.values() {
            let holder = Holder {
                key,
                address,
                usage: if is_from_pool(&service) { Usage::of(&service) } else { Usage::default() },
                wants_to_stay: wants_to_stay(&service, address),
            };
            holders.insert((is_sharing_unchecked(&service), current.created, key, address), holder);
        }
        if network::uses_builtin_load_balancer(&service) && !is_foreign(&service) {
            let mut takes_any = true;
            for family in network::service_families(&service) {
                match requested_address(&service, family, &pool) {
                    Ok(None) => {}
                    Ok(Some(address)) => {
                        requested.insert(address);
                        takes_any = false;
                    }
                    Err(_) => takes_any = false,
                }
            }
            candidates.push(Candidate { key, current, takes_any });
        }
    }

    let (mut allocations, staying) = current_allocations(holders.into_values());
    allocations.requested = requested;
    // A node may have joined with an address of the pool.
    let nodes = LazyCell::new(|| node_addresses::owners(state));
    let is_node = |address: IpAddr| nodes.contains_key(&address);
    candidates.sort_by_key(|candidate| (candidate.takes_any, candidate.current.created));
    for Candidate { key, current, .. } in candidates {
        if plan.writes.is_full() {
            break;
        }
        let mut service = record::read::<Service>(current)?;
        let mut errors = Vec::new();
        // Otherwise the Service is published at the nodes' addresses.
        if !pool.is_empty() || is_from_pool(&service) {
            let mut addresses = Vec::new();
            for family in network::service_families(&service) {
                let kept = staying.get(&(key, family)).copied();
                let allocated = allocations.allocate(&service, family, kept, &pool, &is_node);
                addresses.extend(allocated.as_ref().ok().copied().or(kept));
                errors.extend(allocated.err());
            }
            errors.retain(|error| addresses.is_empty() || !is_tolerated(&service, error));
            // Until the pool has an address for it, a Service that the nodes serve keeps theirs, and its DNS records.
            let stays_on_nodes = addresses.is_empty() && !is_from_pool(&service) && has_node_addresses(&service);
            if !stays_on_nodes {
                publish(service.edit(), &addresses, cx);
            }
        }

        // Both families may fail alike.
        for message in BTreeSet::from_iter(errors.iter().map(ToString::to_string)) {
            plan.writes.extend(event::warn_once(state, service.raw(), FAILED, &message, cx));
        }
        plan.writes.extend(service.changed().and_then(|service| write::update_status(key, current, &service, cx)));
    }
    Ok(plan)
}

/// Returns whether the error only says that the pool lacks a family that the Service can do without.
fn is_tolerated(service: &Service, error: &AllocationError<'_>) -> bool {
    matches!(error, AllocationError::NoFamily(_))
        && service.spec.as_ref().is_some_and(|spec| text(&spec.ip_family_policy) == "PreferDualStack")
}

/// Replaces the addresses in a Service's status, and the condition that says that they are from the pool.
fn publish(service: &mut Service, addresses: &[IpAddr], cx: &ReconcileContext) {
    let Some(first) = addresses.first() else { return network::clear_load_balancer_status(service, ASSIGNED) };
    let message = Usage::of(service).condition_message(&first.to_string());
    let assigned =
        StatusConditionFields { kind: ASSIGNED, status: ConditionStatus::True, reason: "Assigned", message: &message };
    let points = addresses.iter().map(|address| network::ingress_point(&address.to_string()));

    let status = service.status.get_or_insert_default();
    status.load_balancer.get_or_insert_default().ingress = Some(points.collect());
    conditions::set(&mut status.conditions, &assigned, cx.now);
}

/// Returns whether the Service's sharing key, ports or backends have changed since its address was confirmed.
pub fn is_sharing_unchecked(service: &Service) -> bool {
    let assigned = service.status.as_ref().and_then(|status| conditions::find(&status.conditions, ASSIGNED));
    assigned.is_some_and(|assigned| assigned.message != Usage::of(service).condition_message(address(service)))
}
