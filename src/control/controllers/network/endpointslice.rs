//! The EndpointSlice controller, which publishes the backend pods of each Service with a selector, with their
//! readiness. Counterpart of `pkg/controller/endpointslice`.
//!
//! Users manage the slices of Services without a selector, and the bootstrap controller those of `default/kubernetes`.
//! The proxy turns slices into forwarding rules.
//!
//! **Invariant:** an endpoint never moves to another slice, so a change to one pod writes one slice per IP family.
//! Only those slices and their pods are read; see `settled_slices`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use md5::{Digest as _, Md5};
use objects::ip::{IpFamily, PerFamily};
use objects::meta;
use objects::typed::{self, DecodeError, TypedJson as _, items, text};
use state::resource::{ENDPOINT_SLICES, NODES, PODS, SERVICES};
use state::{ChangeEvent, Key, Precondition, Record, Resource, State};

use super::endpoints::set_last_change_time;
use super::settled_slices::{ServiceVersion, SettledSlices};
use crate::controllers::keys_of;
use crate::index_cache::PodIndexReader;
use crate::network::backends::{self, ServiceBackendPort};
use crate::network::{SERVICE_NAME, service_families};
use crate::node::placement;
use crate::object::{event, query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch};

/// Maximum number of endpoints that the controller puts into one slice.
pub(super) const MAX_ENDPOINTS_PER_SLICE: usize = 100;
/// The label with the name of the controller that manages an EndpointSlice.
pub(crate) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslice-controller.k8s.io";

/// The controller that maintains the EndpointSlices of Services with a selector.
pub const CONTROLLER: Controller = Controller {
    name: "endpointslice",
    watches: &[SERVICES, PODS, NODES, ENDPOINT_SLICES],
    keys,
    reconcile,
    resync: |state| keys_of(state, SERVICES),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match Resource::of(&event.key) {
        SERVICES => vec![event.key.clone()],
        ENDPOINT_SLICES => owner_keys(state, event, SERVICES),
        NODES if query::changes(event, zone_of) => {
            let pods = state.on_node(&event.key.name).filter_map(|key| Some((key, &**state.get(key)?)));
            let services =
                pods.flat_map(|(key, pod)| backends::services_selecting(state, &key.namespace, [Some(pod), None]));
            Vec::from_iter(BTreeSet::from_iter(services))
        }
        NODES => Vec::new(),
        _ => backends::services_of_pod(state, event),
    }
}

/// Returns the availability zone of a Node.
pub(super) fn zone_of(node: &Record) -> Option<&str> {
    node.header.labels.get(placement::ZONE)
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key).filter(|service| service.header.deletion_ms == 0) else { return Ok(plan) };
    let service = record::read::<Service>(current)?;
    let slices = owned_slices(state, &current.header.uid, MANAGER);
    // As in Kubernetes, a Service whose selector is removed keeps its slices, which are then the user's.
    let Some(selector) = backends::selector_of(&service) else { return Ok(plan) };
    let mut labels = backends::inherited_labels(&service);
    labels.extend([(SERVICE_NAME.into(), key.name.clone()), (MANAGED_BY.into(), MANAGER.into())]);
    let limit = backends::max_backends(backends::ports_of(&service).len());
    let families = service_families(&service);
    let version = ServiceVersion { revision: current.revision, selector, families: families.clone() };
    let sources = EndpointSliceSources { state, key, service: &service, labels: &labels, slices: &slices, families };
    // Which pods are within a limit depends on all of them, so no slice of such a Service is settled.
    let assignments = PodIndexReader::new(state, key, cx)
        .read::<PerFamily<SettledSlices>, _>(version, |indexes, _| sources.assign_all(indexes, limit == usize::MAX))?;
    if assignments.iter().any(|assignment| assignment.backend_count >= limit) {
        let message = format!("spec.ports has so many items that at most {limit} pods become endpoints");
        plan.writes.extend(event::warn_once(state, service.raw(), (CONTROLLER.name, "LimitExceeded"), &message, cx));
    }
    for assignment in assignments {
        sources.sync(assignment, &mut plan, cx)?;
    }
    Ok(plan)
}

/// The objects from which the slices of one Service are derived.
struct EndpointSliceSources<'a> {
    state: &'a State,
    key: &'a Key,
    service: &'a Service,
    /// The labels that every slice should have.
    labels: &'a BTreeMap<String, String>,
    slices: &'a [(&'a Key, &'a Arc<Record>)],
    /// The Service's families, the primary one first.
    families: Vec<IpFamily>,
}

/// The distribution of a Service's open pods over its open slices, in one family.
struct EndpointAssignment<'a> {
    family: IpFamily,
    groups: BTreeMap<Vec<ServiceBackendPort>, PortGroup<'a>>,
    /// The slices whose ports no pod has.
    obsolete: Vec<(&'a Key, &'a Arc<Record>)>,
    /// The slices of families that the Service does not have. Only the primary family's assignment lists them.
    unused: Vec<(&'a Key, &'a Arc<Record>)>,
    /// The number of open pods that are backends.
    backend_count: usize,
    /// Whether a settled slice has been reopened, which this assignment does not include yet.
    is_incomplete: bool,
}

impl<'a> EndpointSliceSources<'a> {
    /// Plans the writes that make the stored slices match an assignment.
    fn sync(
        &self,
        assignment: EndpointAssignment<'_>,
        plan: &mut ReconcilePlan,
        cx: &mut ReconcileContext,
    ) -> Result<(), DecodeError> {
        let EndpointAssignment { family, groups, mut obsolete, unused, .. } = assignment;
        for (ports, group) in groups {
            for endpoints in group.sync_existing(self.labels, plan, cx)? {
                if plan.writes.is_full() {
                    return Ok(());
                }
                let mut slice = new_slice(family.name(), &ports, endpoints);
                slice.metadata.labels = Some(self.labels.clone());
                // Reusing an obsolete slice takes one write instead of two.
                if let Some((key, record)) = obsolete.pop() {
                    plan.writes.extend(update_slice(key, record, slice, cx)?);
                } else {
                    set_last_change_time(&mut slice.metadata, Some(cx.micro_time()));
                    plan.writes.push(create_slice(self.key, typed::controller_reference(self.service), slice, cx));
                }
            }
        }
        plan.writes.extend(obsolete.into_iter().chain(unused).map(|(key, slice)| write::remove(key, slice)));
        Ok(())
    }

    /// Returns the result of [`Self::assign`] for each of the Service's families.
    fn assign_all(
        &self,
        indexes: &mut PerFamily<SettledSlices>,
        settles: bool,
    ) -> Result<Vec<EndpointAssignment<'a>>, DecodeError> {
        indexes.values_mut().for_each(|index| index.reopen_changed(self.state, self.slices));

        let mut assignments = Vec::new();
        for &family in &self.families {
            let mut slices = self.slices.to_vec();
            slices.retain(|(key, _)| {
                indexes.iter().all(|(other, index)| other == family || !index.is_settled(&key.name))
            });
            let index = indexes.slot(family).get_or_insert_default();
            assignments.push(self.assign(family, &slices, index, settles)?);
        }
        Ok(assignments)
    }

    /// Assigns the open pods to slices, after reopening the slices that this may change. If `settles` is set, then
    /// settles the slices that are correct.
    fn assign(
        &self,
        family: IpFamily,
        slices: &[(&'a Key, &'a Arc<Record>)],
        index: &mut SettledSlices,
        settles: bool,
    ) -> Result<EndpointAssignment<'a>, DecodeError> {
        let mut assignment = self.assign_open_pods(family, slices, index)?;
        for (ports, group) in &assignment.groups {
            assignment.is_incomplete |= index.reopen_room_for(ports, group.unassigned.len());
        }
        // A reopened slice lists only its own pods, so a second pass finds nothing more to reopen.
        if assignment.is_incomplete {
            assignment = self.assign_open_pods(family, slices, index)?;
        }
        if !settles {
            return Ok(assignment);
        }

        for (ports, group) in &assignment.groups {
            for slice in group.slices.iter().filter(|slice| slice.is_current && !slice.endpoints.is_empty()) {
                index.settle(&slice.key.name, slice.record.revision, ports, &slice.endpoints);
            }
        }
        Ok(assignment)
    }

    fn assign_open_pods(
        &self,
        family: IpFamily,
        slices: &[(&'a Key, &'a Arc<Record>)],
        index: &mut SettledSlices,
    ) -> Result<EndpointAssignment<'a>, DecodeError> {
        let mut groups =
            groups_by_ports(self.state, self.key, self.service, family, &index.open_pods(&self.key.namespace));
        let backend_count = groups.values().map(|group| group.unassigned.len()).sum();
        for ports in index.settled_ports() {
            groups.entry(ports.to_vec()).or_default().has_settled_slices = true;
        }
        if groups.is_empty() {
            // A placeholder slice without ports and endpoints shows that the Service has been reconciled.
            groups.insert(Vec::new(), PortGroup::default());
        }
        let open = Vec::from_iter(slices.iter().copied().filter(|(key, _)| !index.is_settled(&key.name)));
        let mut obsolete = Vec::new();
        let mut unused = Vec::new();
        let mut is_incomplete = false;
        // Only one slice at a time is kept decoded, because a Service can own any number of them.
        for (key, record) in open {
            let slice: EndpointSlice = record::decode(record)?;
            if slice.address_type != family.name() {
                if family == self.families[0] && self.families.iter().all(|own| slice.address_type != own.name()) {
                    unused.push((key, record));
                }
                continue;
            }
            let ports = Vec::from_iter(items(&slice.ports).iter().map(backend_port));
            let Some(group) = groups.get_mut(&ports) else {
                obsolete.push((key, record));
                continue;
            };
            let mut endpoints = Vec::new();
            for uid in items(&slice.endpoints).iter().filter_map(|one| one.target_ref.as_ref()?.uid.as_deref()) {
                endpoints.extend(group.unassigned.remove(uid));
                // Of two slices that list a pod, the first keeps it.
                is_incomplete |= index.reopen_slice_of(uid);
            }
            let is_current =
                items(&slice.endpoints) == endpoints && slice.metadata.labels.as_ref() == Some(self.labels);
            group.slices.push(ExistingEndpointSlice { key, record, endpoints, is_current });
        }
        Ok(EndpointAssignment { family, groups, obsolete, unused, backend_count, is_incomplete })
    }
}

/// Returns the intent to give a stored slice the labels and endpoints of `desired`, and its ports unless they are
/// `None`.
fn update_slice(
    key: &Key,
    current: &Record,
    desired: EndpointSlice,
    cx: &ReconcileContext,
) -> Result<Option<WriteBatch>, DecodeError> {
    fn readiness(slice: &EndpointSlice) -> BTreeSet<(Option<&str>, Option<bool>)> {
        BTreeSet::from_iter(items(&slice.endpoints).iter().map(|endpoint| {
            let uid = endpoint.target_ref.as_ref().and_then(|pod| pod.uid.as_deref());
            (uid, endpoint.conditions.as_ref().and_then(|conditions| conditions.serving))
        }))
    }
    let mut stored = record::read::<EndpointSlice>(current)?;
    let is_timed = !readiness(&desired).is_subset(&readiness(&stored));
    let slice = stored.edit();
    slice.endpoints = desired.endpoints;
    slice.metadata.labels = desired.metadata.labels;
    if desired.ports.is_some() {
        slice.ports = desired.ports;
    }
    let changed_at = if is_timed { Some(cx.micro_time()) } else { None };
    set_last_change_time(&mut slice.metadata, changed_at);
    Ok(write::update_spec(key, current, &mut stored.to_json(), cx))
}

/// The endpoints and stored slices of a Service that have the same ports.
#[derive(Default)]
struct PortGroup<'a> {
    /// The desired endpoints that are in no stored slice, by pod UID.
    unassigned: BTreeMap<String, Endpoint>,
    slices: Vec<ExistingEndpointSlice<'a>>,
    /// Whether there are further slices, which have endpoints and need no change.
    has_settled_slices: bool,
}

/// A stored slice with the desired endpoints of the pods that it lists.
struct ExistingEndpointSlice<'a> {
    key: &'a Key,
    record: &'a Record,
    endpoints: Vec<Endpoint>,
    /// Whether the stored slice has exactly these endpoints and the desired labels.
    is_current: bool,
}

impl PortGroup<'_> {
    /// Fills the free capacity of the stored slices with unassigned endpoints, updates the slices that change, and
    /// deletes empty ones. Returns the endpoints of each slice that must be created.
    fn sync_existing(
        self,
        labels: &BTreeMap<String, String>,
        plan: &mut ReconcilePlan,
        cx: &ReconcileContext,
    ) -> Result<Vec<Vec<Endpoint>>, DecodeError> {
        let is_placeholder = !self.has_settled_slices
            && self.unassigned.is_empty()
            && self.slices.iter().all(|slice| slice.endpoints.is_empty());
        if is_placeholder && self.slices.is_empty() {
            return Ok(vec![Vec::new()]);
        }
        let mut unassigned = Vec::from_iter(self.unassigned.into_values());
        unassigned.sort_by_cached_key(|endpoint| endpoint.target_ref.as_ref().and_then(|pod| pod.name.clone()));
        let mut unassigned = unassigned.into_iter();
        for (index, existing) in self.slices.into_iter().enumerate() {
            if plan.writes.is_full() {
                return Ok(Vec::new());
            }
            let ExistingEndpointSlice { key, record, mut endpoints, is_current } = existing;
            let kept = endpoints.len();
            endpoints.extend(unassigned.by_ref().take(MAX_ENDPOINTS_PER_SLICE.saturating_sub(kept)));
            if endpoints.is_empty() && !(is_placeholder && index == 0) {
                plan.writes.push(write::remove(key, record));
            } else if !is_current || endpoints.len() > kept {
                let mut slice = EndpointSlice { endpoints: Some(endpoints), ..EndpointSlice::default() };
                slice.metadata.labels = Some(labels.clone());
                plan.writes.extend(update_slice(key, record, slice, cx)?);
            }
        }
        Ok(unassigned.as_slice().chunks(MAX_ENDPOINTS_PER_SLICE).map(<[Endpoint]>::to_vec).collect())
    }
}

/// Returns the endpoints of these pods grouped by their resolved ports, because a named port may differ between pods.
fn groups_by_ports<'a>(
    state: &'a State,
    key: &Key,
    service: &Service,
    family: IpFamily,
    pods: &[Key],
) -> BTreeMap<Vec<ServiceBackendPort>, PortGroup<'a>> {
    let publish_all = backends::publishes_not_ready(service);
    let distribution = traffic_distribution(service);
    let mut groups = BTreeMap::<_, PortGroup<'a>>::new();
    let pods = pods.iter().filter_map(|pod| Some((pod, state.get(pod)?)));
    for backend in backends::from_pods(key, service, family, pods.collect()) {
        let is_ready = publish_all || (backend.ready && !backend.terminating);
        let zone = state.get(&Key::node(backend.node)).and_then(|node| zone_of(node));
        let endpoint = Endpoint {
            addresses: vec![backend.address.clone()],
            zone: zone.map(str::to_owned),
            hints: if is_ready { hints(distribution, backend.node, zone) } else { None },
            conditions: Some(EndpointConditions {
                ready: Some(is_ready),
                serving: Some(backend.ready),
                terminating: Some(backend.terminating),
            }),
            node_name: Some(backend.node.into()),
            target_ref: Some(backend.target_ref()),
            hostname: backend.hostname,
            ..Endpoint::default()
        };
        groups.entry(backend.ports).or_default().unassigned.insert(backend.uid.to_owned(), endpoint);
    }
    groups.into_iter().map(|(ports, group)| (sorted_ports(ports), group)).collect()
}

/// Orders the ports of a slice as Kubernetes does: by the MD5 hash of their Go representation. Upstream:
/// `portsInOrder`.
pub(super) fn sorted_ports(mut ports: Vec<ServiceBackendPort>) -> Vec<ServiceBackendPort> {
    ports.sort_by_cached_key(|ServiceBackendPort { name, protocol, port, app_protocol }| {
        let fields = format!("Name:(*string){name} Protocol:(*v1.Protocol){protocol} Port:(*int32){port}");
        let app_protocol = app_protocol.as_deref().unwrap_or("<nil>");
        Md5::digest(format!("(v1.EndpointPort){{{fields} AppProtocol:(*string){app_protocol}}}")).to_vec()
    });
    ports
}

/// Returns a Service's `spec.trafficDistribution`, unless an annotation for topology-aware routing overrides it.
fn traffic_distribution(service: &Service) -> &str {
    let annotations = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
    let mode = annotations.into_iter().find_map(|name| typed::annotation(&service.metadata, name));
    if matches!(mode, Some("Auto" | "auto")) {
        return "";
    }
    service.spec.as_ref().map_or("", |spec| text(&spec.traffic_distribution))
}

/// Returns the hints of a ready endpoint for a traffic distribution. Upstream: `trafficdist.ReconcileHints`.
fn hints(distribution: &str, node: &str, zone: Option<&str>) -> Option<EndpointHints> {
    let for_nodes = match distribution {
        "PreferSameNode" => Some(vec![ForNode { name: node.to_owned() }]),
        "PreferSameZone" | "PreferClose" => None,
        _ => return None,
    };
    let for_zones = zone.map(|zone| vec![ForZone { name: zone.to_owned() }]);
    if for_nodes.is_none() && for_zones.is_none() {
        return None;
    }
    Some(EndpointHints { for_nodes, for_zones })
}

/// Converts a port of a stored EndpointSlice to the form in which ports are compared.
fn backend_port(port: &EndpointPort) -> ServiceBackendPort {
    ServiceBackendPort {
        name: text(&port.name).into(),
        protocol: text(&port.protocol).into(),
        port: port.port.unwrap_or(0),
        app_protocol: port.app_protocol.clone(),
    }
}

/// Builds an EndpointSlice without metadata. Its ports always have a name, even if it is empty.
pub(crate) fn new_slice(address_type: &str, ports: &[ServiceBackendPort], endpoints: Vec<Endpoint>) -> EndpointSlice {
    let ports = ports.iter().cloned().map(|ServiceBackendPort { name, protocol, port, app_protocol }| EndpointPort {
        name: Some(name),
        protocol: Some(protocol),
        port: Some(port),
        app_protocol,
    });
    EndpointSlice {
        address_type: address_type.into(),
        endpoints: Some(endpoints),
        ports: Some(ports.collect()),
        ..EndpointSlice::default()
    }
}

/// Returns the EndpointSlices of an owner that have the given `managed-by` label.
pub(crate) fn owned_slices<'a>(state: &'a State, owner: &'a str, manager: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    query::dependents(state, owner, ENDPOINT_SLICES)
        .filter(|(_, slice)| slice.header.labels.get(MANAGED_BY) == Some(manager))
        .collect()
}

/// Returns the keys of a changed slice's old and new controller, if they are of the given resource.
pub(crate) fn owner_keys(state: &State, event: &ChangeEvent, resource: Resource<'_>) -> Vec<Key> {
    let owners = event.old.iter().chain(&event.new).filter_map(|slice| state.by_uid(query::controller_of(slice)?));
    owners.filter(|key| Resource::of(key) == resource).cloned().collect()
}

/// Returns the intent that creates an EndpointSlice with a generated name, provided that its owner still exists.
pub(crate) fn create_slice(
    owner_key: &Key,
    owner: OwnerReference,
    mut slice: EndpointSlice,
    cx: &mut ReconcileContext,
) -> WriteBatch {
    let base = format!("{}-", owner_key.name);
    let owner_exists = Precondition::uid(owner_key.clone(), &owner.uid);
    slice.metadata.name = Some(meta::generated_name(&base, cx.next_random()));
    slice.metadata.generate_name = Some(base);
    slice.metadata.namespace = Some(owner_key.namespace.clone());
    slice.metadata.owner_references = Some(vec![owner]);
    write::create(ENDPOINT_SLICES, slice.to_json(), cx).require(owner_exists)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use state::resource::DEPLOYMENTS;

    use super::*;
    use crate::harness::{ControllerTestHarness, deployment, pod};
    use crate::object::json;

    fn service(port: Value) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": "web", "namespace": "default" },
            "spec": { "selector": { "app": "web" }, "ports": [port] },
        })
    }

    /// An endpoint's pod name and its `ready` and `terminating` conditions.
    type EndpointSummary = (String, bool, bool);

    /// The ports and endpoints of each slice of `web`.
    fn slices(world: &ControllerTestHarness) -> Vec<(Value, Vec<EndpointSummary>)> {
        let read = |endpoint: &Value| {
            let is = |name: &str| endpoint["conditions"][name] == true;
            (json::text(endpoint, "targetRef.name").to_owned(), is("ready"), is("terminating"))
        };
        world
            .list(ENDPOINT_SLICES, "default")
            .into_iter()
            .filter(|(_, slice)| json::entry(slice, "metadata.labels", SERVICE_NAME) == Some("web"))
            .map(|(_, slice)| {
                let ports = json::items(&slice, "ports").iter().map(|port| port["port"].clone()).collect();
                (ports, json::items(&slice, "endpoints").iter().map(read).collect())
            })
            .collect()
    }

    #[test]
    fn endpoints_follow_the_pods() {
        let mut world = ControllerTestHarness::with_nodes(2);
        world.create(SERVICES, service(json!({ "port": 80, "targetPort": 8080 })));
        world.settle();
        assert_eq!(slices(&world), [(json!([]), vec![])], "seen, and empty");
        let web = world.create(DEPLOYMENTS, deployment("web", 2));
        world.settle_and_verify();
        let (ports, endpoints) = slices(&world).remove(0);
        assert_eq!(ports, json!([8080]));
        assert!(endpoints.len() == 2 && endpoints.iter().all(|(_, ready, terminating)| *ready && !terminating));
        // A terminating pod is still listed, but is no longer ready.
        let going = world.pods().remove(0).0;
        world.delete(&going);
        while let Some(item) = world.queued().first().cloned() {
            world.reconcile(&item);
        }
        assert!(slices(&world)[0].1.contains(&(going.name, false, true)), "{:?}", slices(&world));
        world.settle_and_verify();
        world.delete(&web);
        world.settle_and_verify();
        assert!(slices(&world)[0].1.is_empty());
        world.delete(&SERVICES.key("default", "web"));
        world.settle_and_verify();
        assert!(slices(&world).is_empty());
    }

    #[test]
    fn endpoints_have_the_zone_of_their_node_and_hints() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let web = world.create(SERVICES, service(json!({ "port": 80 })));
        world.create(PODS, pod("web", json!({})));
        world.settle();
        world.change(&Key::node("node-1"), "metadata.labels", json!({ placement::ZONE: "a" }));
        let zones = json!([{ "name": "a" }]);
        let nodes = json!([{ "name": "node-1" }]);
        for (distribution, hints) in [
            (Value::Null, Value::Null),
            ("PreferSameZone".into(), json!({ "forZones": zones })),
            ("PreferSameNode".into(), json!({ "forNodes": nodes, "forZones": zones })),
        ] {
            world.change(&web, "spec.trafficDistribution", distribution);
            let (_, slice) = world.list(ENDPOINT_SLICES, "default").pop().expect("a slice");
            assert_eq!((&slice["endpoints"][0]["zone"], &slice["endpoints"][0]["hints"]), (&json!("a"), &hints));
            world.settle_and_verify();
        }
    }

    #[test]
    fn an_address_that_the_api_rejects_is_not_published() {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.create(SERVICES, service(json!({ "port": 80 })));
        let key = world.create(PODS, pod("web", json!({})));
        world.settle();
        for (address, endpoints) in [("127.0.0.1", 0), ("169.254.169.254", 0), ("192.0.2.1", 1)] {
            world.put(&crate::harness::with(world.object(&key), "status.podIP", json!(address)), &key);
            world.settle();
            assert_eq!(slices(&world)[0].1.len(), endpoints, "{address}");
        }
    }

    #[test]
    fn a_pod_that_is_not_ready_is_published_where_that_is_asked_for() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let web = world.create(SERVICES, service(json!({ "port": 80 })));
        let key = world.create(PODS, pod("web", json!({})));
        world.settle();
        world.put(&crate::harness::with(world.object(&key), "status.conditions", json!([])), &key);
        for asks in [false, true] {
            world.change(&web, "spec.publishNotReadyAddresses", asks.into());
            assert_eq!(slices(&world)[0].1, [("web".into(), asks, false)]);
        }
    }

    /// A selector can match a label with an empty value, which operators use to mark the primary of a database.
    #[test]
    fn a_label_may_be_empty() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let mut primary = service(json!({ "port": 80 }));
        primary["spec"]["selector"] = json!({ "primary": "" });
        world.create(SERVICES, primary);
        world.settle();
        let mut one = pod("one", json!({}));
        one["metadata"]["labels"] = json!({ "primary": "" });
        world.create(PODS, one);
        world.settle_and_verify();
        assert_eq!(slices(&world)[0].1, [("one".to_owned(), true, false)]);
    }

    #[test]
    fn named_ports_and_many_endpoints() {
        let mut world = ControllerTestHarness::with_nodes(3);
        world.create(SERVICES, service(json!({ "port": 80, "targetPort": "http" })));
        let with_port = |name: &str, number: i64| {
            let mut pod = pod(name, json!({}));
            pod["metadata"]["labels"] = json!({ "app": "web" });
            pod["spec"]["containers"][0]["ports"] = json!([{ "name": "http", "containerPort": number }]);
            pod
        };
        for i in 0..120 {
            world.create(PODS, with_port(&format!("a{i}"), 8080));
        }
        let mut beside = with_port("b", 9090);
        let ports = beside["spec"]["containers"][0]["ports"].take();
        beside["spec"]["initContainers"] =
            json!([{ "name": "side", "image": "i", "restartPolicy": "Always", "ports": ports }]);
        world.create(PODS, beside);
        world.settle_and_verify();
        let mut sizes: Vec<(String, usize)> =
            slices(&world).into_iter().map(|(ports, endpoints)| (ports.to_string(), endpoints.len())).collect();
        sizes.sort();
        assert_eq!(sizes, [("[8080]".into(), 20), ("[8080]".into(), 100), ("[9090]".into(), 1)]);
    }
}
