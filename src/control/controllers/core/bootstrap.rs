//! Creates the objects that every cluster has: four namespaces, two PriorityClasses, an IngressClass, a StorageClass,
//! the DNS Service, and the Service `kubernetes` with the masters as its endpoints. Every namespace also gets the
//! ServiceAccount `default` and the ConfigMap `kube-root-ca.crt`.
//!
//! Missing objects are recreated. Edits to the ConfigMap's data and to the masters' endpoints are reverted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use objects::kinds::SYSTEM_PRIORITIES;
use serde_json::{Value, json};
use state::{ChangeEvent, Command, Key, State};

use crate::budget::CommandList;
use crate::controllers::network::endpointslice::{MANAGED_BY, SERVICE_NAME};
use crate::controllers::network::endpointslice_mirroring::SKIP_MIRROR;
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext, network};

const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
const ROOT_CA: &str = "kube-root-ca.crt";
pub(crate) const SERVICE: &str = "kubernetes";
const PRIORITIES: (&str, &str) = ("scheduling.k8s.io", "priorityclasses");
/// Interval at which the endpoints of the Service `kubernetes` are compared with the masters' addresses, which are not
/// in the state and cannot be watched.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The controller that creates the cluster's default namespaces, classes, Services and per-namespace objects.
pub const CONTROLLER: Controller = Controller {
    name: "bootstrap",
    watches: &[
        ("", "namespaces"),
        ("", "services"),
        ("", "serviceaccounts"),
        ("", "configmaps"),
        ("", "endpoints"),
        ("discovery.k8s.io", "endpointslices"),
        PRIORITIES,
        (network::GROUP, "ingressclasses"),
        crate::storage::CLASSES,
    ],
    keys,
    reconcile,
    resync: |root| {
        let mut keys = vec![Key::namespace("")];
        keys.extend(crate::controllers::keys_of(root, "", "namespaces"));
        keys
    },
};

fn keys(_root: &State, event: &ChangeEvent) -> Vec<Key> {
    let key = &event.key;
    match key.resource.as_str() {
        "namespaces" if event.new.is_none() && NAMESPACES.contains(&key.name.as_str()) => vec![Key::namespace("")],
        "services" if key.name == network::DNS_SERVICE => vec![Key::namespace(network::SYSTEM_NAMESPACE)],
        "priorityclasses" | "ingressclasses" | "storageclasses" if event.new.is_none() => vec![Key::namespace("")],
        "namespaces" => vec![key.clone()],
        "serviceaccounts" if key.name == "default" => vec![Key::namespace(&key.namespace)],
        "configmaps" if key.name == ROOT_CA => vec![Key::namespace(&key.namespace)],
        "services" | "endpoints" | "endpointslices" if key.namespace == "default" && key.name.starts_with(SERVICE) => {
            vec![Key::namespace("default")]
        }
        _ => Vec::new(),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    if key.name.is_empty() {
        for name in NAMESPACES.iter().filter(|name| state.get(&Key::namespace(**name)).is_none()) {
            let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
            plan.commands.extend(emit::create(state, "", "namespaces", namespace, cx));
        }
        ensure_priority_classes(state, cx, &mut plan.commands);
        ensure_default_classes(state, cx, &mut plan.commands);
        return plan;
    }
    let Some(_) = state.get(key).filter(|namespace| namespace.header.deletion_ms == 0) else { return plan };
    ensure_service_account(state, &key.name, cx, &mut plan.commands);
    ensure_root_ca(state, &key.name, cx, &mut plan.commands);
    if key.name == network::SYSTEM_NAMESPACE {
        ensure_dns_service(state, cx, &mut plan.commands);
    }
    if key.name == "default" {
        ensure_api_service(state, cx, &mut plan.commands);
        sync_api_endpoints(state, cx, &mut plan.commands);
        plan.requeue_after(RESYNC_INTERVAL);
    }
    plan
}

/// Creates the PriorityClasses for system-critical pods if they are missing.
fn ensure_priority_classes(state: &State, cx: &mut ReconcileContext, out: &mut CommandList) {
    for (name, value) in SYSTEM_PRIORITIES {
        if state.get(&Key::new(PRIORITIES.0, PRIORITIES.1, "", *name)).is_some() {
            continue;
        }
        let description = match *name {
            "system-node-critical" => "Used for system critical pods that must not be moved from their current node.",
            _ => {
                "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary."
            }
        };
        let class = json!({
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": { "name": name },
            "value": value,
            "description": description,
        });
        out.extend(emit::create(state, PRIORITIES.0, PRIORITIES.1, class, cx));
    }
}

/// Creates a default IngressClass and StorageClass, each only if no class of that kind exists. A user who adds another
/// class can therefore delete the default.
fn ensure_default_classes(state: &State, cx: &mut ReconcileContext, out: &mut CommandList) {
    let ingress = json!({
        "metadata": { "name": "hactl", "annotations": { "ingressclass.kubernetes.io/is-default-class": "true" } },
        "spec": { "controller": network::INGRESS_CONTROLLER },
    });
    let (name, provisioner) = match cx.settings.cloud {
        Some(_) => ("disk", objects::kinds::CLOUD_DRIVER),
        None => ("local-path", objects::kinds::LOCAL_DRIVER),
    };
    let storage = json!({
        "metadata": { "name": name, "annotations": { "storageclass.kubernetes.io/is-default-class": "true" } },
        "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
    });
    for ((group, resource), class) in
        [((network::GROUP, "ingressclasses"), ingress), (crate::storage::CLASSES, storage)]
    {
        if state.list(group, resource, None).next().is_none() {
            out.extend(emit::create(state, group, resource, class, cx));
        }
    }
}

/// Creates the DNS Service, at the conventional tenth address of the Service CIDR if that is free.
fn ensure_dns_service(state: &State, cx: &mut ReconcileContext, out: &mut CommandList) {
    if state.get(&Key::new("", "services", network::SYSTEM_NAMESPACE, network::DNS_SERVICE)).is_some() {
        return;
    }
    let tenth = cx.settings.service_cidr.hosts().nth(9).map(|address| address.to_string());
    let service = json!({
        "metadata": { "name": network::DNS_SERVICE, "namespace": network::SYSTEM_NAMESPACE, "labels": { "k8s-app": "kube-dns" } },
        "spec": {
            "clusterIP": tenth.filter(|address| state.allocation_holder(&format!("clusterip/{address}")).is_none()),
            "ports": [{ "name": "dns", "protocol": "UDP", "port": 53 }, { "name": "dns-tcp", "port": 53 }],
        },
    });
    out.extend(emit::create(state, "", "services", service, cx));
}

fn ensure_service_account(state: &State, namespace: &str, cx: &mut ReconcileContext, out: &mut CommandList) {
    if state.get(&Key::new("", "serviceaccounts", namespace, "default")).is_none() {
        let account = json!({
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": { "name": "default", "namespace": namespace },
        });
        out.extend(emit::create(state, "", "serviceaccounts", account, cx));
    }
}

fn ensure_root_ca(state: &State, namespace: &str, cx: &mut ReconcileContext, out: &mut CommandList) {
    if cx.settings.root_ca_pem.is_empty() {
        return;
    }
    let data = json!({ "ca.crt": cx.settings.root_ca_pem });
    let key = Key::new("", "configmaps", namespace, ROOT_CA);
    match state.get(&key) {
        Some(current) => {
            let mut map = record::parse(current);
            json::set(&mut map, "data", data);
            out.extend(emit::update(&key, current, &map));
        }
        None => {
            let map = json!({
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": {
                    "name": ROOT_CA,
                    "namespace": namespace,
                    "annotations": {
                        "kubernetes.io/description": "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as the internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes clusters.",
                    },
                },
                "data": data,
            });
            out.extend(emit::create(state, "", "configmaps", map, cx));
        }
    }
}

fn ensure_api_service(state: &State, cx: &mut ReconcileContext, out: &mut CommandList) {
    if state.get(&Key::new("", "services", "default", SERVICE)).is_some() {
        return;
    }
    let Some(address) = cx.settings.service_cidr.hosts().next() else { return };
    let target = cx.settings.masters.first().map_or(6443, SocketAddr::port);
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": SERVICE,
            "namespace": "default",
            "labels": { "component": "apiserver", "provider": "kubernetes" },
        },
        "spec": {
            "clusterIP": address.to_string(),
            "clusterIPs": [address.to_string()],
            "ports": [{ "name": "https", "protocol": "TCP", "port": 443, "targetPort": target }],
            "type": "ClusterIP",
        },
    });
    out.extend(emit::create(state, "", "services", service, cx));
}

/// The masters' IP addresses by API port. Ports differ when several masters run on one machine.
type MasterAddressesByPort = BTreeMap<u16, BTreeSet<String>>;

/// Publishes the masters' addresses as one Endpoints object and one EndpointSlice per port.
fn sync_api_endpoints(state: &State, cx: &mut ReconcileContext, out: &mut CommandList) {
    let mut by_port = MasterAddressesByPort::new();
    for master in &cx.settings.masters {
        by_port.entry(master.port()).or_default().insert(master.ip().to_string());
    }
    if by_port.is_empty() {
        return;
    }
    out.extend(sync_endpoints_object(state, &by_port, cx));
    let mut desired: BTreeMap<String, (u16, BTreeSet<String>)> = BTreeMap::new();
    for (i, (port, addresses)) in by_port.into_iter().enumerate() {
        let name = if i == 0 { SERVICE.to_owned() } else { format!("{SERVICE}-{port}") };
        desired.insert(name, (port, addresses));
    }
    for (key, slice) in state.list("discovery.k8s.io", "endpointslices", Some("default")) {
        let ours = slice.header.labels.get(SERVICE_NAME).is_some_and(|name| name == SERVICE)
            && !slice.header.labels.contains_key(MANAGED_BY);
        if ours && !desired.contains_key(&key.name) {
            out.push(emit::remove(key, slice));
        }
    }
    for (name, (port, addresses)) in desired {
        let endpoints: Vec<Value> = addresses
            .iter()
            .map(|address| json!({ "addresses": [address], "conditions": { "ready": true } }))
            .collect();
        let ports = ports(port);
        let key = Key::new("discovery.k8s.io", "endpointslices", "default", &name);
        match state.get(&key) {
            Some(current) => {
                let mut slice = record::parse(current);
                json::set(&mut slice, "endpoints", endpoints.into());
                json::set(&mut slice, "ports", ports);
                out.extend(emit::update_spec(&key, current, &mut slice));
            }
            None => {
                let slice = json!({
                    "apiVersion": "discovery.k8s.io/v1",
                    "kind": "EndpointSlice",
                    "metadata": { "name": name, "namespace": "default", "labels": { SERVICE_NAME: SERVICE } },
                    "addressType": "IPv4",
                    "endpoints": endpoints,
                    "ports": ports,
                });
                out.extend(emit::create(state, "discovery.k8s.io", "endpointslices", slice, cx));
            }
        }
    }
}

fn sync_endpoints_object(state: &State, by_port: &MasterAddressesByPort, cx: &mut ReconcileContext) -> Option<Command> {
    let key = Key::new("", "endpoints", "default", SERVICE);
    let subset = |(port, ips): (&u16, &BTreeSet<String>)| {
        let addresses: Vec<Value> = ips.iter().map(|ip| json!({ "ip": ip })).collect();
        json!({ "addresses": addresses, "ports": ports(*port) })
    };
    let subsets: Value = by_port.iter().map(subset).collect();
    match state.get(&key) {
        Some(current) => {
            let mut endpoints = record::parse(current);
            json::set(&mut endpoints, "subsets", subsets);
            emit::update(&key, current, &endpoints)
        }
        None => {
            let metadata = json!({ "name": SERVICE, "namespace": "default", "labels": { SKIP_MIRROR: "true" } });
            emit::create(state, "", "endpoints", json!({ "metadata": metadata, "subsets": subsets }), cx).ok()
        }
    }
}

fn ports(port: u16) -> Value {
    json!([{ "name": "https", "port": port, "protocol": "TCP" }])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::harness::ControlHarness;

    #[test]
    fn default_objects_are_created_and_restored() {
        let mut world = ControlHarness::new();
        world.settings.root_ca_pem = "PEM".into();
        world.become_leader();
        world.settle_and_verify();
        for name in NAMESPACES {
            assert!(world.state.get(&Key::namespace(name)).is_some(), "{name}");
            assert!(world.state.get(&Key::new("", "serviceaccounts", name, "default")).is_some(), "{name}");
        }
        let service = world.object(&Key::new("", "services", "default", SERVICE));
        assert_eq!(json::text(&service, "spec.clusterIP"), "10.96.0.1");
        for (name, value) in SYSTEM_PRIORITIES {
            let class = Key::new(PRIORITIES.0, PRIORITIES.1, "", *name);
            assert_eq!(world.object(&class)["value"], json!(value));
            world.remove(&class);
        }
        // Edits are reverted and deleted objects are recreated.
        let map = Key::new("", "configmaps", "kube-public", ROOT_CA);
        world.edit(&map, |map| map["data"]["ca.crt"] = "forged".into());
        world.remove(&Key::new("", "serviceaccounts", "default", "default"));
        world.settle_and_verify();
        assert_eq!(json::entry(&world.object(&map), "data", "ca.crt"), Some("PEM"));
        assert!(world.state.get(&Key::new("", "serviceaccounts", "default", "default")).is_some());
        assert_eq!(world.state.list(PRIORITIES.0, PRIORITIES.1, None).count(), SYSTEM_PRIORITIES.len());
    }

    #[test]
    fn the_endpoints_follow_the_masters() {
        let mut world = ControlHarness::new();
        world.settings.masters =
            vec![([192, 0, 2, 1], 6443).into(), ([192, 0, 2, 2], 6443).into(), ([192, 0, 2, 2], 7443).into()];
        world.advance(Duration::from_secs(20));
        let slices: Vec<(String, usize)> = world
            .list("discovery.k8s.io", "endpointslices", "default")
            .iter()
            .map(|(key, slice)| (key.name.clone(), json::items(slice, "endpoints").len()))
            .collect();
        assert_eq!(slices, [("kubernetes".into(), 2), ("kubernetes-7443".into(), 1)]);
        let endpoints = world.object(&Key::new("", "endpoints", "default", SERVICE));
        let counts: Vec<usize> =
            json::items(&endpoints, "subsets").iter().map(|subset| json::items(subset, "addresses").len()).collect();
        assert_eq!(counts, [2, 1]);
        // All masters of a cluster on one machine.
        world.settings.masters = vec![([127, 0, 0, 1], 6443).into()];
        world.remove(&Key::new("discovery.k8s.io", "endpointslices", "default", SERVICE));
        world.advance(Duration::from_secs(20));
        assert_eq!(world.list("discovery.k8s.io", "endpointslices", "default").len(), 1);
        world.assert_converged();
    }
}
