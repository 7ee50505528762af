//! Creates the objects that every cluster has: four namespaces, two PriorityClasses, an IngressClass, a StorageClass,
//! the DNS Service, and the Service `kubernetes` with the masters as its endpoints. Every namespace also gets the
//! ServiceAccount `default` and the ConfigMap `kube-root-ca.crt`.
//!
//! Missing objects are recreated. Edits to the ConfigMap's data and to the masters' endpoints are reverted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    ConfigMap, EndpointAddress, EndpointSubset, Endpoints, Namespace, Service, ServiceAccount, ServicePort, ServiceSpec,
};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use k8s_openapi::api::networking::v1::{IngressClass, IngressClassSpec};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::ip::IpFamily;
use objects::kinds::SYSTEM_PRIORITIES;
use objects::typed::{self, DecodeError, TypedJson as _, named};
use state::resource::{
    CONFIG_MAPS, ENDPOINT_SLICES, ENDPOINTS, INGRESS_CLASSES, NAMESPACES, PRIORITY_CLASSES, SERVICE_ACCOUNTS, SERVICES,
    STORAGE_CLASSES,
};
use state::{ChangeEvent, Key, Resource, State};

use crate::controllers::network::endpoints::endpoint_port;
use crate::controllers::network::endpointslice::{self, MANAGED_BY};
use crate::controllers::network::endpointslice_mirroring::SKIP_MIRROR;
use crate::network::backends::{self, ServiceBackendPort};
use crate::network::{self, SERVICE_NAME};
use crate::object::{record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, storage};

const SYSTEM_NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
const ROOT_CA: &str = "kube-root-ca.crt";
const DESCRIPTION: &str = "kubernetes.io/description";
const ROOT_CA_DESCRIPTION: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using \
    internal endpoints such as the internal service IP or kubernetes.default.svc. No other usage is guaranteed across \
    distributions of Kubernetes clusters.";
/// The name of the Service in the namespace `default` that leads to the API.
pub(crate) const SERVICE: &str = "kubernetes";
/// The Services in `kube-system` that have every family of the cluster.
const DUAL_STACK_SERVICES: [&str; 2] = [network::DNS_SERVICE, network::INGRESS_SERVICE];
/// Interval at which the endpoints of the Service `kubernetes` are compared with the masters' addresses, which are not
/// in the state and cannot be watched.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The controller that creates the cluster's default namespaces, classes, Services and per-namespace objects.
pub const CONTROLLER: Controller = Controller {
    name: "bootstrap",
    watches: &[
        NAMESPACES,
        SERVICES,
        SERVICE_ACCOUNTS,
        CONFIG_MAPS,
        ENDPOINTS,
        ENDPOINT_SLICES,
        PRIORITY_CLASSES,
        INGRESS_CLASSES,
        STORAGE_CLASSES,
    ],
    keys,
    reconcile,
    resync: |state| {
        let mut keys = vec![Key::namespace("")];
        keys.extend(crate::controllers::keys_of(state, NAMESPACES));
        keys.extend(DUAL_STACK_SERVICES.map(|name| SERVICES.key(network::SYSTEM_NAMESPACE, name)));
        keys
    },
};

fn keys(_state: &State, event: &ChangeEvent) -> Vec<Key> {
    let key = &event.key;
    match Resource::of(key) {
        NAMESPACES if event.new.is_none() && SYSTEM_NAMESPACES.contains(&key.name.as_str()) => vec![Key::namespace("")],
        SERVICES if key.namespace == network::SYSTEM_NAMESPACE && DUAL_STACK_SERVICES.contains(&key.name.as_str()) => {
            vec![Key::namespace(network::SYSTEM_NAMESPACE), key.clone()]
        }
        PRIORITY_CLASSES | INGRESS_CLASSES | STORAGE_CLASSES if event.new.is_none() => vec![Key::namespace("")],
        NAMESPACES => vec![key.clone()],
        SERVICE_ACCOUNTS if key.name == "default" => vec![Key::namespace(&key.namespace)],
        CONFIG_MAPS if key.name == ROOT_CA => vec![Key::namespace(&key.namespace)],
        SERVICES | ENDPOINTS | ENDPOINT_SLICES if key.namespace == "default" && key.name.starts_with(SERVICE) => {
            vec![Key::namespace("default")]
        }
        _ => Vec::new(),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    if key.resource == "services" {
        return sync_families(state, key, cx);
    }

    let mut plan = ReconcilePlan::default();
    if key.name.is_empty() {
        for name in SYSTEM_NAMESPACES.into_iter().filter(|name| state.get(&Key::namespace(*name)).is_none()) {
            plan.create(NAMESPACES, Namespace { metadata: named("", name), ..Default::default() }.to_json(), cx);
        }
        ensure_priority_classes(state, cx, &mut plan);
        ensure_default_classes(state, cx, &mut plan);
        return Ok(plan);
    }
    if state.get(key).is_none_or(|namespace| namespace.header.deletion_ms != 0) {
        return Ok(plan);
    }
    if state.get(&SERVICE_ACCOUNTS.key(&key.name, "default")).is_none() {
        let account = ServiceAccount { metadata: named(&key.name, "default"), ..ServiceAccount::default() };
        plan.create(SERVICE_ACCOUNTS, account.to_json(), cx);
    }
    ensure_root_ca(state, &key.name, cx, &mut plan)?;
    if key.name == network::SYSTEM_NAMESPACE {
        ensure_dns_service(state, cx, &mut plan);
    }
    if key.name == "default" {
        ensure_api_service(state, cx, &mut plan);
        sync_api_endpoints(state, cx, &mut plan)?;
        plan.requeue_after(RESYNC_INTERVAL);
    }
    Ok(plan)
}

/// Gives a built-in Service both families. It has a plan of its own, so that a rejection delays nothing else.
fn sync_families(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let service_cidr = cx.settings.service_cidr;
    if service_cidr.secondary.is_none() {
        return Ok(plan);
    }

    let Some(current) = state.get(key) else { return Ok(plan) };
    let mut service = record::read::<Service>(current)?;
    // With a selector or an external name, it leads to the operator's own servers.
    let has_address = service.spec.as_ref().is_some_and(|spec| spec.cluster_ip.is_some());
    if has_address && backends::selector_of(&service).is_none() {
        network::prefer_dual_stack(service.edit(), service_cidr);
    }
    plan.writes.extend(service.changed().and_then(|service| write::update(key, current, &service, cx)));
    Ok(plan)
}

/// Creates the PriorityClasses for system-critical pods if they are missing.
fn ensure_priority_classes(state: &State, cx: &mut ReconcileContext, plan: &mut ReconcilePlan) {
    for (name, value) in SYSTEM_PRIORITIES {
        if state.get(&PRIORITY_CLASSES.key("", *name)).is_some() {
            continue;
        }
        let condition = match *name {
            "system-node-critical" => "must not be moved from their current node",
            _ => "must run in the cluster, but can be moved to another node if necessary",
        };
        let class = PriorityClass {
            metadata: named("", name),
            value: Some(typed::int32(*value)),
            description: Some(format!("Used for system critical pods that {condition}.")),
            ..PriorityClass::default()
        };
        plan.create(PRIORITY_CLASSES, class.to_json(), cx);
    }
}

/// Creates a default IngressClass and StorageClass, each only if no class of that kind exists. A user who adds another
/// class can therefore delete the default. The built-in StorageClass is deleted if its setting turns it off.
fn ensure_default_classes(state: &State, cx: &mut ReconcileContext, plan: &mut ReconcilePlan) {
    if state.list(INGRESS_CLASSES, None).next().is_none() {
        let spec = IngressClassSpec { controller: Some(network::INGRESS_CONTROLLER.into()), parameters: None };
        let mut class = IngressClass { metadata: named("", network::INGRESS_CLASS), spec: Some(spec) };
        typed::set_annotation(&mut class.metadata, "ingressclass.kubernetes.io/is-default-class", "true");
        plan.create(INGRESS_CLASSES, class.to_json(), cx);
    }
    let (name, provisioner) = storage::builtin_class(&cx.settings);
    if !cx.settings.builtin_storage_class {
        // Its volumes stay usable, because they name their driver themselves.
        let key = STORAGE_CLASSES.key("", name);
        if let Some(class) = state.get(&key)
            && record::decode_or_skip::<StorageClass>(class).is_some_and(|class| class.provisioner == provisioner)
        {
            plan.delete(&key, class, cx);
        }
    } else if state.list(STORAGE_CLASSES, None).next().is_none() {
        let mut class = StorageClass {
            metadata: named("", name),
            provisioner: provisioner.into(),
            volume_binding_mode: Some("WaitForFirstConsumer".into()),
            allow_volume_expansion: Some(true),
            ..StorageClass::default()
        };
        typed::set_annotation(&mut class.metadata, "storageclass.kubernetes.io/is-default-class", "true");
        plan.create(STORAGE_CLASSES, class.to_json(), cx);
    }
}

fn service_port(name: &str, protocol: &str, port: i32) -> ServicePort {
    ServicePort { name: Some(name.into()), protocol: Some(protocol.into()), port, ..ServicePort::default() }
}

/// Creates the DNS Service, at the conventional tenth address of the Service CIDR if that is free.
fn ensure_dns_service(state: &State, cx: &mut ReconcileContext, plan: &mut ReconcilePlan) {
    if state.get(&SERVICES.key(network::SYSTEM_NAMESPACE, network::DNS_SERVICE)).is_some() {
        return;
    }
    let tenth = cx.settings.service_cidr.dns_address().map(|address| address.to_string());
    let spec = ServiceSpec {
        cluster_ip: tenth.filter(|address| state.allocation_holder(&format!("clusterip/{address}")).is_none()),
        ports: Some(vec![service_port("dns", "UDP", 53), service_port("dns-tcp", "TCP", 53)]),
        ..ServiceSpec::default()
    };
    let mut metadata = named(network::SYSTEM_NAMESPACE, network::DNS_SERVICE);
    typed::set_label(&mut metadata, "k8s-app", "kube-dns");
    plan.create(SERVICES, Service { metadata, spec: Some(spec), status: None }.to_json(), cx);
}

fn ensure_root_ca(
    state: &State,
    namespace: &str,
    cx: &mut ReconcileContext,
    plan: &mut ReconcilePlan,
) -> Result<(), DecodeError> {
    if cx.settings.root_ca_pem.is_empty() {
        return Ok(());
    }
    // Some clients read only the first certificate.
    let bundle = format!("{}{}", cx.settings.root_ca_pem, cx.settings.node_ca_pem);
    let data = Some(BTreeMap::from([("ca.crt".to_owned(), bundle)]));
    let key = CONFIG_MAPS.key(namespace, ROOT_CA);
    if let Some(current) = state.get(&key) {
        let mut map = record::read::<ConfigMap>(current)?;
        map.edit().data = data;
        if typed::annotation(&map.metadata, DESCRIPTION).is_none_or(str::is_empty) {
            typed::set_annotation(&mut map.edit().metadata, DESCRIPTION, ROOT_CA_DESCRIPTION);
        }
        plan.writes.extend(map.changed().and_then(|map| write::update(&key, current, &map, cx)));
    } else {
        let mut map = ConfigMap { metadata: named(namespace, ROOT_CA), data, ..ConfigMap::default() };
        typed::set_annotation(&mut map.metadata, DESCRIPTION, ROOT_CA_DESCRIPTION);
        plan.create(CONFIG_MAPS, map.to_json(), cx);
    }
    Ok(())
}

fn ensure_api_service(state: &State, cx: &mut ReconcileContext, plan: &mut ReconcilePlan) {
    if state.get(&SERVICES.key("default", SERVICE)).is_some() {
        return;
    }
    let Some(address) = cx.settings.service_cidr.primary.hosts().next() else { return };
    let target_port = Some(IntOrString::Int(cx.settings.masters.first().map_or(6443, SocketAddr::port).into()));
    let spec = ServiceSpec {
        type_: Some("ClusterIP".into()),
        cluster_ip: Some(address.to_string()),
        cluster_ips: Some(vec![address.to_string()]),
        ports: Some(vec![ServicePort { target_port, ..service_port("https", "TCP", 443) }]),
        ..ServiceSpec::default()
    };
    let mut metadata = named("default", SERVICE);
    typed::set_label(&mut metadata, "component", "apiserver");
    typed::set_label(&mut metadata, "provider", "kubernetes");
    plan.create(SERVICES, Service { metadata, spec: Some(spec), status: None }.to_json(), cx);
}

/// The masters' IP addresses and readiness by family and API port. Masters on one machine have different ports.
type AddressesByPort = BTreeMap<(IpFamily, u16), BTreeMap<String, bool>>;

/// Publishes the masters' addresses as one Endpoints object and one EndpointSlice per family and port. The Service has
/// only IPv4, but the nodes forward its connections to masters of either family.
fn sync_api_endpoints(state: &State, cx: &mut ReconcileContext, plan: &mut ReconcilePlan) -> Result<(), DecodeError> {
    let mut by_port = AddressesByPort::new();
    for master in &cx.settings.masters {
        let is_ready = !cx.settings.unready_masters.contains(master);
        let address = network::api_endpoints::published_address(cx.settings.service_cidr, master.ip());
        by_port.entry((IpFamily::of(address), master.port())).or_default().insert(address.to_string(), is_ready);
    }
    if by_port.is_empty() {
        return Ok(());
    }
    sync_endpoints_object(state, &by_port, cx, plan)?;

    let mut desired = BTreeMap::new();
    for ((family, port), addresses) in by_port {
        let name = if desired.is_empty() {
            SERVICE.to_owned()
        } else {
            match family {
                IpFamily::V4 => format!("{SERVICE}-{port}"),
                IpFamily::V6 => format!("{SERVICE}-ipv6-{port}"),
            }
        };
        let endpoints = addresses.into_iter().map(|(address, is_ready)| Endpoint {
            addresses: vec![address],
            conditions: Some(EndpointConditions { ready: Some(is_ready), ..EndpointConditions::default() }),
            ..Endpoint::default()
        });
        desired.insert(name, endpointslice::new_slice(family.name(), &[api_port(port)], endpoints.collect()));
    }

    for (key, slice) in state.list(ENDPOINT_SLICES, Some("default")) {
        let labels = &slice.header.labels;
        let is_ours = labels.get(SERVICE_NAME) == Some(SERVICE) && !labels.contains_key(MANAGED_BY);
        if is_ours && !desired.contains_key(&key.name) {
            plan.writes.push(write::remove(key, slice));
        }
    }
    for (name, mut slice) in desired {
        let key = ENDPOINT_SLICES.key("default", &name);
        if let Some(current) = state.get(&key) {
            let mut stored = record::read::<EndpointSlice>(current)?;
            stored.edit().endpoints = slice.endpoints;
            stored.edit().address_type = slice.address_type;
            stored.edit().ports = slice.ports;
            if let Some(mut object) = stored.changed() {
                plan.writes.extend(write::update_spec(&key, current, &mut object, cx));
            }
        } else {
            slice.metadata = named("default", &name);
            typed::set_label(&mut slice.metadata, SERVICE_NAME, SERVICE);
            plan.create(ENDPOINT_SLICES, slice.to_json(), cx);
        }
    }
    Ok(())
}

fn sync_endpoints_object(
    state: &State,
    by_port: &AddressesByPort,
    cx: &mut ReconcileContext,
    plan: &mut ReconcilePlan,
) -> Result<(), DecodeError> {
    let addresses = |ips: &BTreeMap<String, bool>, wanted: bool| {
        let ips = ips.iter().filter(|(_, is_ready)| **is_ready == wanted);
        let addresses = Vec::from_iter(ips.map(|(ip, _)| EndpointAddress { ip: ip.clone(), ..Default::default() }));
        if addresses.is_empty() { None } else { Some(addresses) }
    };
    let mut subsets = Vec::new();
    for (&(_, port), ips) in by_port {
        subsets.push(EndpointSubset {
            addresses: addresses(ips, true),
            ports: Some(vec![endpoint_port(api_port(port))]),
            not_ready_addresses: addresses(ips, false),
        });
    }

    let key = ENDPOINTS.key("default", SERVICE);
    if let Some(current) = state.get(&key) {
        let mut endpoints = record::read::<Endpoints>(current)?;
        endpoints.edit().subsets = Some(subsets);
        plan.writes.extend(endpoints.changed().and_then(|endpoints| write::update(&key, current, &endpoints, cx)));
    } else {
        let mut endpoints = Endpoints { metadata: named("default", SERVICE), subsets: Some(subsets) };
        typed::set_label(&mut endpoints.metadata, SKIP_MIRROR, "true");
        plan.create(ENDPOINTS, endpoints.to_json(), cx);
    }
    Ok(())
}

fn api_port(port: u16) -> ServiceBackendPort {
    ServiceBackendPort { name: "https".into(), protocol: "TCP".into(), port: port.into(), app_protocol: None }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::ControllerTestHarness;
    use crate::object::json;

    #[test]
    fn default_objects_are_created_and_restored() {
        let mut world = ControllerTestHarness::new();
        world.settings.root_ca_pem = "API\n".into();
        world.settings.node_ca_pem = "NODES\n".into();
        world.become_leader();
        world.settle_and_verify();
        for name in SYSTEM_NAMESPACES {
            assert!(world.state.get(&Key::namespace(name)).is_some(), "{name}");
            assert!(world.state.get(&SERVICE_ACCOUNTS.key(name, "default")).is_some(), "{name}");
        }
        let service = world.object(&SERVICES.key("default", SERVICE));
        assert_eq!(json::text(&service, "spec.clusterIP"), "10.96.0.1");
        for (name, value) in SYSTEM_PRIORITIES {
            let class = PRIORITY_CLASSES.key("", *name);
            assert_eq!(world.object(&class)["value"], json!(value));
            world.remove(&class);
        }
        // Edits are reverted and deleted objects are recreated.
        let map = CONFIG_MAPS.key("kube-public", ROOT_CA);
        world.edit(&map, |map| map["data"]["ca.crt"] = "forged".into());
        world.remove(&SERVICE_ACCOUNTS.key("default", "default"));
        world.settle_and_verify();
        assert_eq!(json::entry(&world.object(&map), "data", "ca.crt"), Some("API\nNODES\n"));
        assert!(world.state.get(&SERVICE_ACCOUNTS.key("default", "default")).is_some());
        assert_eq!(world.state.list(PRIORITY_CLASSES, None).count(), SYSTEM_PRIORITIES.len());
    }

    #[test]
    fn a_master_that_cannot_serve_stays_listed_as_not_ready() {
        let mut world = ControllerTestHarness::new();
        world.settings.masters = vec![([127, 0, 0, 1], 6443).into(), ([127, 0, 0, 1], 7443).into()];
        world.settings.unready_masters = vec![([127, 0, 0, 1], 7443).into()];
        world.advance(Duration::from_secs(20));

        let endpoints = world.object(&ENDPOINTS.key("default", SERVICE));
        assert_eq!(endpoints["subsets"][1]["notReadyAddresses"][0]["ip"], "10.96.0.1");
        assert!(endpoints["subsets"][1]["addresses"].is_null());
        for (name, is_ready) in [(SERVICE, true), ("kubernetes-7443", false)] {
            let slice = world.object(&ENDPOINT_SLICES.key("default", name));
            assert_eq!(slice["endpoints"][0]["conditions"]["ready"], is_ready);
        }
        world.assert_converged();
    }

    #[test]
    fn the_endpoints_follow_the_masters() {
        let mut world = ControllerTestHarness::new();
        world.settings.masters =
            vec![([192, 0, 2, 1], 6443).into(), ([192, 0, 2, 2], 6443).into(), ([192, 0, 2, 2], 7443).into()];
        world.advance(Duration::from_secs(20));
        let slices: Vec<(String, usize)> = world
            .list(ENDPOINT_SLICES, "default")
            .iter()
            .map(|(key, slice)| (key.name.clone(), json::items(slice, "endpoints").len()))
            .collect();
        assert_eq!(slices, [("kubernetes".into(), 2), ("kubernetes-7443".into(), 1)]);
        let endpoints = world.object(&ENDPOINTS.key("default", SERVICE));
        let counts: Vec<usize> =
            json::items(&endpoints, "subsets").iter().map(|subset| json::items(subset, "addresses").len()).collect();
        assert_eq!(counts, [2, 1]);
        // All masters of a cluster on one machine.
        world.settings.masters = vec![([127, 0, 0, 1], 6443).into()];
        world.remove(&ENDPOINT_SLICES.key("default", SERVICE));
        world.advance(Duration::from_secs(20));
        assert_eq!(world.list(ENDPOINT_SLICES, "default").len(), 1);
        world.assert_converged();
    }
}
