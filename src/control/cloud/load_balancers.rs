//! Manages cloud load balancers for Services of type LoadBalancer, like Kubernetes' service controller.
//!
//! **Invariant:** a Service gets its finalizer before a load balancer is requested for it, and keeps it until the cloud
//! has none of its ports. A Service with an invalid configuration keeps its existing load balancer.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use objects::typed::{TypedApiObject, text};
use state::resource::{NODES, SERVICES};
use state::{Key, Record, State};

use super::spec::NamespaceCloudResourceLimits;
use super::{
    COMPONENT, ObservedCloudState, annotations, digest, has_finalizer, masters, nodes, read_or_warn, scale_down, warn,
};
use crate::cloud_resources::journal::{self, CloudResourcePhase, JournalEntry};
use crate::cloud_resources::model::{
    CloudError, CloudErrorKind, CloudLoadBalancer, DesiredCloudResource, LoadBalancerListener, LoadBalancerSettings,
    TargetInstance,
};
use crate::controllers::network::gateway::gateway_of;
use crate::network::node_addresses::EXCLUDED_LABEL;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::event::{self, EventType};
use crate::object::header::ServiceHeader;
use crate::object::write;
use crate::{ReconcileContext, WriteBatch, network};

const FINALIZER: &str = "hactl.io/load-balancer-cleanup";
const READY: &str = "LoadBalancerReady";
/// Maximum number of target nodes of one load balancer. A subset is enough, because each node forwards traffic to all
/// pods.
const MAX_TARGETS: usize = 250;
/// Maximum number of ports of one load balancer, also a shared one. Providers bill by the port.
pub(super) const MAX_PORTS: usize = 250;

pub(super) fn is_managed(service: &Record) -> bool {
    ServiceHeader::new(service).is_load_balancer() || has_finalizer(service, FINALIZER)
}

struct LoadBalancerPlanner<'a> {
    observed: &'a ObservedCloudState,
    /// The journal entry of the API's load balancer.
    api: Option<JournalEntry>,
    known: BTreeMap<String, JournalEntry>,
    desired: BTreeMap<String, CloudLoadBalancer>,
    /// The names of the load balancers that each namespace has in the cloud, or is about to get.
    by_namespace: BTreeMap<String, BTreeSet<String>>,
    limits: NamespaceCloudResourceLimits,
}

fn by_namespace(known: &BTreeMap<String, JournalEntry>) -> BTreeMap<String, BTreeSet<String>> {
    let mut names = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, effect) in known.iter().filter(|(_, effect)| effect.phase != CloudResourcePhase::Removed) {
        if let Some((namespace, _)) = balancer(effect).and_then(|one| one.listeners.first()?.service.split_once('/')) {
            names.entry(namespace.to_owned()).or_default().insert(name.clone());
        }
    }
    names
}

pub(super) fn reconcile(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    let mut known = journal::all(state, "load balancer");
    let api = known.remove(&masters::api_name(&observed.cloud));
    let by_namespace = by_namespace(&known);
    let limits = NamespaceCloudResourceLimits::from_state(state);
    let mut all = LoadBalancerPlanner { observed, api, known, desired: BTreeMap::new(), by_namespace, limits };
    let mut writes = Vec::new();
    let mut services = Vec::new();
    let mut served = Vec::new();
    for (key, current) in state.list(SERVICES, None).filter(|(_, service)| is_managed(service)) {
        match read_or_warn::<Service>(state, current, &mut writes, cx) {
            Some(service) => services.push((key, current, service)),
            None => all.keep_listeners(key),
        }
    }
    // Services that already have a load balancer go first, so that they keep their ports against newer ones.
    services.sort_by_key(|(_, current, service)| {
        (network::load_balancer_ingress(service).is_empty(), current.header.creation_ms)
    });
    for (key, current, mut service) in services {
        if current.header.deletion_ms != 0 || !network::uses_builtin_load_balancer(&service) {
            writes.extend(all.release(state, (key, current), service, cx));
        } else if has_finalizer(current, FINALIZER) {
            served.push((key, current, all.add_service(&service).inspect_err(|_| all.keep_listeners(key)), service));
        } else {
            // Someone may have replaced all of its finalizers.
            all.keep_listeners(key);
            service.edit().metadata.finalizers.get_or_insert_default().push(FINALIZER.into());
            writes.extend(write::update(key, current, &service.to_json(), cx));
        }
    }
    writes.extend(
        all.known
            .keys()
            .filter(|name| !all.desired.contains_key(*name))
            .filter_map(|name| journal::mark_for_deletion(state, name, cx)),
    );
    for (name, mut balancer) in all.desired {
        balancer.listeners.sort_by_key(LoadBalancerListener::name);
        balancer.targets = targets(state, observed, &balancer, all.known.get(&name).and_then(self::balancer));
        if let Some(changed) = journal::ensure(state, &name, DesiredCloudResource::Balancer(balancer), cx) {
            writes.push(changed);
            all.known.remove(&name);
        }
    }
    for (key, current, name, service) in served {
        writes.extend(update_status(state, (key, current), service, name.map(|name| all.known.get(&name)), cx));
    }
    writes
}

fn balancer(effect: &JournalEntry) -> Option<&CloudLoadBalancer> {
    if let DesiredCloudResource::Balancer(balancer) = &effect.resource { Some(balancer) } else { None }
}

fn belongs_to(listener: &LoadBalancerListener, key: &Key) -> bool {
    listener.service.split_once('/') == Some((&key.namespace, &key.name))
}

impl LoadBalancerPlanner<'_> {
    /// Adds a Service's ports to its desired load balancer, and returns that load balancer's name.
    fn add_service(&mut self, service: &Service) -> Result<String, CloudError> {
        let cloud = &self.observed.cloud;
        let rules = &self.observed.load_balancer_rules;
        let namespace = text(&service.metadata.namespace);
        let mut requested =
            annotations::parse_service(rules, service).map_err(|why| CloudErrorKind::Invalid.with_message(why))?;
        let owner = if requested.shared_name.is_empty() {
            text(&service.metadata.uid).into()
        } else {
            format!("{namespace}/{}", requested.shared_name)
        };
        let LoadBalancerSettings { internal, application, .. } = requested.options;
        let name = |address: &str| {
            format!("{}-{}", cloud.cluster, digest(&format!("{owner} {internal} {application} {address}")))
        };
        // A Service that requests the address that it was already assigned keeps its load balancer.
        if self.known.get(&name("")).is_some_and(|effect| effect.outputs.address == requested.options.address) {
            requested.options.address.clear();
        }
        let address = &requested.options.address;
        let was_given = |effect: &&JournalEntry| balancer(effect).is_some_and(|one| one.options.address.is_empty());
        if !address.is_empty()
            && self.known.values().chain(&self.api).filter(was_given).any(|other| other.outputs.address == *address)
        {
            return Err(CloudErrorKind::Invalid
                .with_message(format!("spec.loadBalancerIP: {address} was given to another load balancer")));
        }
        let name = name(address);
        let mut balancer = self
            .desired
            .get(&name)
            .cloned()
            .unwrap_or(CloudLoadBalancer { options: requested.options.clone(), ..CloudLoadBalancer::default() });
        if balancer.options != requested.options
            && let Some(first) = balancer.listeners.first()
        {
            return Err(CloudErrorKind::Invalid.with_message(format!(
                "its annotations differ from those of {}, whose load balancer it shares",
                first.service
            )));
        }
        if balancer.listeners.len() + requested.listeners.len() > MAX_PORTS {
            return Err(CloudErrorKind::Invalid.with_message(annotations::LoadBalancerSpecError::TooManyPorts));
        }
        for new in requested.listeners {
            let clashes = |other: &&LoadBalancerListener| {
                other.port == new.port && (other.protocol == new.protocol || rules.has_one_listener_per_port)
            };
            if let Some(other) = balancer.listeners.iter().find(clashes) {
                return Err(CloudErrorKind::Invalid.with_message(format!(
                    "spec.ports: the load balancer has {} for {} already",
                    other.name(),
                    other.service
                )));
            }
            balancer.listeners.push(new);
        }
        let owned = self.by_namespace.entry(namespace.to_owned()).or_default();
        if !owned.contains(&name) && owned.len() as u64 >= self.limits.load_balancers {
            return Err(NamespaceCloudResourceLimits::exceeded("loadBalancers", self.limits.load_balancers));
        }
        owned.insert(name.clone());
        self.desired.insert(name.clone(), balancer);
        Ok(name)
    }

    /// Keeps a Service's existing listeners unchanged in the desired load balancers.
    fn keep_listeners(&mut self, key: &Key) {
        for (name, existing) in self
            .known
            .iter()
            .filter(|(_, effect)| effect.is_wanted())
            .filter_map(|(name, one)| Some((name, balancer(one)?)))
        {
            for listener in existing.listeners.iter().filter(|listener| belongs_to(listener, key)) {
                let kept = self
                    .desired
                    .entry(name.clone())
                    .or_insert(CloudLoadBalancer { options: existing.options.clone(), ..CloudLoadBalancer::default() });
                if kept.listeners.iter().all(|other| other.name() != listener.name()) {
                    kept.listeners.push(listener.clone());
                }
            }
        }
    }

    fn release(
        &self,
        state: &State,
        (key, current): (&Key, &Record),
        mut service: TypedApiObject<Service>,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        let published = network::load_balancer_ingress(&service);
        let holds = |effect: &&JournalEntry| match effect.phase {
            CloudResourcePhase::Removed => false,
            // A shared load balancer has not dropped this Service's ports yet.
            CloudResourcePhase::Wanted if published == [network::ingress_point(&effect.outputs.address)] => true,
            _ => balancer(effect).is_some_and(|one| one.listeners.iter().any(|listener| belongs_to(listener, key))),
        };
        if let Some(effect) = self.known.values().find(holds) {
            return warn(state, service.raw(), effect.failure()?, cx);
        }
        let dropped = write::remove_finalizer(key, current, FINALIZER, cx)?;
        network::clear_load_balancer_status(service.edit(), READY);
        service.changed().and_then(|service| write::update_status(key, current, &service, cx)).or(Some(dropped))
    }
}

/// Returns whether only the nodes with a pod of its Service can serve a listener. A Gateway's Service has the policy
/// `Local` too, but every node serves it, and passes its health check until the machine is gone.
fn needs_local_pods(state: &State, listener: &LoadBalancerListener) -> bool {
    let is_local = listener.health_port != listener.node_port && !listener.health_path.is_empty();
    let (namespace, name) = listener.service.split_once('/').unwrap_or_default();
    is_local && gateway_of(state, &SERVICES.key(namespace, name)).is_none()
}

/// Returns the target instances of a load balancer. Node readiness is left to the load balancer's health checks.
fn targets(
    state: &State,
    observed: &ObservedCloudState,
    wanted: &CloudLoadBalancer,
    existing: Option<&CloudLoadBalancer>,
) -> Vec<TargetInstance> {
    let is_local = wanted.listeners.iter().any(|listener| needs_local_pods(state, listener));
    let open = state.list(NODES, None).filter(|(_, node)| {
        !node.header.labels.contains_key(EXCLUDED_LABEL) && (is_local || !scale_down::is_draining(node))
    });
    let targets = open.filter_map(|(key, node)| match observed.instance(&key.name) {
        Some(instance) => (!instance.stopping && !instance.address.is_empty()).then(|| instance.target()),
        None => existing?.targets.iter().find(|target| target.id == nodes::instance_id(node)).cloned(),
    });
    let mut targets = Vec::from_iter(targets);
    targets.sort_by_cached_key(|target| digest(&target.id));
    targets.truncate(if is_local { usize::MAX } else { MAX_TARGETS });
    targets
}

/// Updates a Service's status from its load balancer's journal entry, and records an Event. The entry is `None` while
/// the journal is being changed.
fn update_status(
    state: &State,
    (key, current): (&Key, &Record),
    mut service: TypedApiObject<Service>,
    effect: Result<Option<&JournalEntry>, CloudError>,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let effect = effect.and_then(|effect| effect.and_then(JournalEntry::failure).cloned().map_or(Ok(effect), Err));
    let has_condition =
        service.status.as_ref().is_some_and(|status| conditions::find(&status.conditions, READY).is_some());
    let (status, reason, message) = match &effect {
        Err(problem) => (ConditionStatus::False, problem.reason(), problem.to_string()),
        Ok(Some(effect)) if effect.phase == CloudResourcePhase::Done => {
            network::set_load_balancer_address(service.edit(), &effect.outputs.address);
            (
                ConditionStatus::True,
                "EnsuredLoadBalancer".into(),
                format!("The load balancer is at {}", effect.outputs.address),
            )
        }
        Ok(_) if has_condition => return None,
        Ok(_) => (ConditionStatus::False, "EnsuringLoadBalancer".into(), "The load balancer is being created".into()),
    };
    let ready = StatusConditionFields { kind: READY, status, reason: &reason, message: &message };
    conditions::set(&mut service.edit().status.get_or_insert_default().conditions, &ready, cx.now);
    let changed = write::update_status(key, current, &service.changed()?, cx)?;
    let event_type = if effect.is_ok() { EventType::Normal } else { EventType::Warning };
    let spec = event::EventSpec { component: COMPONENT, event_type, reason: &reason, message: &message };
    Some(changed.and(event::record_event(state, service.raw(), &spec, cx)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{ControllerTestHarness, named};
    use crate::network::gateway::{CLASS, GATEWAYS};

    #[test]
    fn a_gateway_needs_no_local_pods_and_so_leaves_a_draining_node() {
        let mut world = ControllerTestHarness::new();
        world.enable_gateway_api();
        let spec = json!({"gatewayClassName": CLASS, "listeners": [{"name": "web", "port": 80, "protocol": "HTTP"}]});
        let gateway = world.create(GATEWAYS, named("web", spec));
        world.settle();

        let local = LoadBalancerListener { health_port: 30000, health_path: "/healthz".into(), ..Default::default() };
        for (name, expected) in [("gateway-web", false), ("web", true)] {
            let listener = LoadBalancerListener { service: format!("{}/{name}", gateway.namespace), ..local.clone() };
            assert_eq!(needs_local_pods(&world.state, &listener), expected, "{name}");
        }
    }
}
