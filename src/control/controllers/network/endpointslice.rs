//! The EndpointSlice controller, which publishes the backend pods of each Service with a selector, with their
//! readiness. Counterpart of `pkg/controller/endpointslice`.
//!
//! Users manage the slices of Services without a selector, and the bootstrap controller those of `default/kubernetes`.
//! The proxy turns slices into forwarding rules.
//!
//! **Invariant:** an endpoint never moves to another slice, so a change to one pod writes one slice.

use std::collections::BTreeMap;
use std::sync::Arc;

use objects::{meta, selector::LabelSelector};
use serde_json::{Value, json};
use state::{ChangeEvent, Command, Key, Precondition, Record, State};

use crate::budget::CommandList;
use crate::network::backends;
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

use crate::controllers::keys_of;

pub(crate) const GROUP: &str = "discovery.k8s.io";
const MAX_ENDPOINTS_PER_SLICE: usize = 100;
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
pub(crate) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
pub(crate) const HEADLESS: &str = "service.kubernetes.io/headless";
const MANAGER: &str = "endpointslice-controller.k8s.io";

/// The controller that maintains the EndpointSlices of Services with a selector.
pub const CONTROLLER: Controller = Controller {
    name: "endpointslice",
    watches: &[("", "services"), ("", "pods"), (GROUP, "endpointslices")],
    keys,
    reconcile,
    resync: |root| keys_of(root, "", "services"),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match event.key.resource.as_str() {
        "services" => vec![event.key.clone()],
        "endpointslices" => owner_keys(state, event, "services"),
        _ => backends::services_of_pod(state, event),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    let Some(current) = state.get(key) else { return plan };
    if current.header.deletion_ms != 0 {
        return plan;
    }
    let service = record::parse(current);
    let slices = owned_slices(state, &current.header.uid, MANAGER);
    let Some(selector) = backends::selector_of(&service) else {
        plan.commands.extend(slices.into_iter().map(|(key, slice)| emit::remove(key, slice)));
        return plan;
    };

    if !current.header.fields.contains_key("selector") {
        // The Service was written by a version without the header field that indexes Services by selector.
        plan.commands.extend(emit::update(key, current, &service));
    }
    let mut groups = endpoints_by_ports(state, key, &service, &selector);
    if groups.is_empty() {
        // An empty placeholder slice shows that the Service has been reconciled.
        let ports = slices.first().map_or(json!([]), |(_, slice)| json::at(&record::parse(slice), "ports").clone());
        groups.insert(String::new(), (ports, EndpointsByPodUid::new()));
    }
    let limit = backends::max_backends(&service);
    if groups.values().map(|(_, endpoints)| endpoints.len()).sum::<usize>() >= limit {
        let message = format!("spec.ports has so many items that at most {limit} pods become endpoints");
        plan.commands.extend(emit::warn_once(state, &service, (CONTROLLER.name, "LimitExceeded"), &message, cx));
    }
    let mut by_ports = BTreeMap::<String, Vec<ExistingSlice<'_>>>::new();
    for (key, record) in slices {
        let slice = record::parse(record);
        let pods = json::items(&slice, "endpoints").iter().map(|one| json::text(one, "targetRef.uid").to_owned());
        by_ports.entry(canonical(&slice["ports"])).or_default().push(ExistingSlice {
            key,
            record,
            pods: pods.collect(),
        });
    }
    for (ports, desired) in groups.into_values() {
        let same = by_ports.remove(&canonical(&ports)).unwrap_or_default();
        sync_slices((key, &service), &ports, same, desired, state, cx, &mut plan.commands);
    }
    plan.commands.extend(by_ports.into_values().flatten().map(|slice| emit::remove(slice.key, slice.record)));
    plan
}

/// A stored slice. Only one at a time is kept parsed, because a Service can own any number of them.
struct ExistingSlice<'a> {
    key: &'a Key,
    record: &'a Record,
    /// The pod uids of its endpoints, in order.
    pods: Vec<String>,
}

fn canonical(ports: &Value) -> String {
    let mut text = String::new();
    json::canonical(ports, &mut text);
    text
}

/// Returns the EndpointSlices of an owner that have the given `managed-by` label.
pub(crate) fn owned_slices<'a>(state: &'a State, owner: &'a str, manager: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    emit::dependents(state, owner, "endpointslices")
        .filter(|(_, slice)| slice.header.labels.get(MANAGED_BY) == Some(manager))
        .collect()
}

/// Returns the keys of a changed slice's old and new controller, if they are of the given resource.
pub(crate) fn owner_keys(state: &State, event: &ChangeEvent, resource: &str) -> Vec<Key> {
    [&event.old, &event.new]
        .into_iter()
        .flatten()
        .filter_map(|slice| state.by_uid(emit::controller_of(slice)?))
        .filter(|key| key.resource == resource)
        .cloned()
        .collect()
}

/// The endpoints of a Service by pod UID.
type EndpointsByPodUid = BTreeMap<String, Value>;

/// Returns a Service's endpoints grouped by their resolved ports, because a named port may differ between pods.
fn endpoints_by_ports(
    state: &State,
    key: &Key,
    service: &Value,
    selector: &LabelSelector,
) -> BTreeMap<String, (Value, EndpointsByPodUid)> {
    let publish_all = json::flag(service, "spec.publishNotReadyAddresses");
    let mut groups: BTreeMap<String, (Value, EndpointsByPodUid)> = BTreeMap::new();
    for backend in backends::list_for_service(state, key, service, selector) {
        let mut endpoint = json!({
            "addresses": [backend.address],
            "conditions": {
                "ready": publish_all || (backend.ready && !backend.terminating),
                "serving": backend.ready,
                "terminating": backend.terminating,
            },
            "nodeName": backend.node,
            "targetRef": backend.target_ref(),
        });
        if !backend.hostname.is_empty() {
            endpoint["hostname"] = backend.hostname.into();
        }
        let ports = Value::from(backend.ports);
        let group = groups.entry(ports.to_string()).or_insert_with(|| (ports, EndpointsByPodUid::new()));
        group.1.insert(backend.uid.to_owned(), endpoint);
    }
    groups
}

/// Distributes endpoints over slices: keeps existing endpoints in their slices, fills free capacity with new ones,
/// creates slices for the rest, and deletes empty slices.
fn sync_slices(
    (key, service): (&Key, &Value),
    ports: &Value,
    current: Vec<ExistingSlice<'_>>,
    mut desired: EndpointsByPodUid,
    state: &State,
    cx: &mut ReconcileContext,
    commands: &mut CommandList,
) {
    let mut kept: Vec<_> = current
        .into_iter()
        .map(|slice| {
            let endpoints: Vec<Value> = slice.pods.iter().filter_map(|uid| desired.remove(uid)).collect();
            (slice, endpoints)
        })
        .collect();
    let mut rest: Vec<Value> = desired.into_values().collect();
    rest.sort_by(|a, b| json::text(a, "targetRef.name").cmp(json::text(b, "targetRef.name")));
    let mut rest = rest.into_iter();
    for (_, endpoints) in &mut kept {
        let capacity = MAX_ENDPOINTS_PER_SLICE.saturating_sub(endpoints.len());
        endpoints.extend(rest.by_ref().take(capacity));
    }
    let more: Vec<Value> = rest.collect();
    let none_wanted = more.is_empty() && kept.iter().all(|(_, endpoints)| endpoints.is_empty());
    let mut chunks: Vec<Vec<Value>> = more.chunks(MAX_ENDPOINTS_PER_SLICE).map(<[Value]>::to_vec).collect();
    if none_wanted && kept.is_empty() {
        chunks.push(Vec::new());
    }

    for (i, (ExistingSlice { key: slice_key, record, .. }, endpoints)) in kept.into_iter().enumerate() {
        if commands.is_full() {
            return;
        }
        if endpoints.is_empty() && !(none_wanted && i == 0) {
            commands.push(emit::remove(slice_key, record));
            continue;
        }
        let mut slice = record::parse(record);
        json::set(&mut slice, "endpoints", endpoints.into());
        json::set(&mut slice, "metadata.labels", labels(key, service));
        commands.extend(emit::update_spec(slice_key, record, &mut slice));
    }
    let creations = chunks.into_iter().filter_map(|endpoints| {
        let labels = labels(key, service);
        let slice = json!({
            "metadata": { "labels": labels }, "addressType": "IPv4", "endpoints": endpoints, "ports": ports,
        });
        create_slice((key, service), slice, state, cx)
    });
    commands.extend(creations);
}

fn labels(key: &Key, service: &Value) -> Value {
    let mut labels = json::at(service, "metadata.labels").as_object().cloned().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), key.name.clone().into());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.into());
    if backends::is_headless(service) {
        labels.insert(HEADLESS.to_owned(), "".into());
    }
    Value::Object(labels)
}

/// Returns the command that creates an EndpointSlice with a generated name and an owner reference.
pub(crate) fn create_slice(
    (owner_key, owner): (&Key, &Value),
    mut slice: Value,
    state: &State,
    cx: &mut ReconcileContext,
) -> Option<Command> {
    let base = format!("{}-", owner_key.name);
    json::set(&mut slice, "metadata.name", meta::generated_name(&base, cx.next_random()).into());
    json::set(&mut slice, "metadata.generateName", base.into());
    json::set(&mut slice, "metadata.namespace", owner_key.namespace.as_str().into());
    json::set(&mut slice, "metadata.ownerReferences", json!([meta::owner_reference(owner)]));
    let mut command = emit::create(state, GROUP, "endpointslices", slice, cx).ok()?;
    command.preconditions.push(Precondition::uid(owner_key.clone(), meta::uid(owner)));
    Some(command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{ControlHarness, deployment, pod};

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
    fn slices(world: &ControlHarness) -> Vec<(Value, Vec<EndpointSummary>)> {
        let read = |endpoint: &Value| {
            let is = |name: &str| json::flag(endpoint, &format!("conditions.{name}"));
            (json::text(endpoint, "targetRef.name").to_owned(), is("ready"), is("terminating"))
        };
        world
            .list(GROUP, "endpointslices", "default")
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
        let mut world = ControlHarness::with_nodes(2);
        world.create("", "services", service(json!({ "port": 80, "targetPort": 8080 })));
        world.settle();
        assert_eq!(slices(&world), [(json!([]), vec![])], "seen, and empty");
        let web = world.create("apps", "deployments", deployment("web", 2));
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
        world.delete(&Key::new("", "services", "default", "web"));
        world.settle_and_verify();
        assert!(slices(&world).is_empty());
    }

    #[test]
    fn an_address_that_the_api_rejects_is_not_published() {
        let mut world = ControlHarness::with_nodes(1);
        world.create("", "services", service(json!({ "port": 80 })));
        let key = world.create("", "pods", pod("web", json!({})));
        world.settle();
        for (address, endpoints) in [("127.0.0.1", 0), ("169.254.169.254", 0), ("192.0.2.1", 1)] {
            world.put(&crate::harness::with(world.object(&key), "status.podIP", json!(address)), &key);
            world.settle();
            assert_eq!(slices(&world)[0].1.len(), endpoints, "{address}");
        }
    }

    #[test]
    fn a_pod_that_is_not_ready_is_published_where_that_is_asked_for() {
        let mut world = ControlHarness::with_nodes(1);
        let web = world.create("", "services", service(json!({ "port": 80 })));
        let key = world.create("", "pods", pod("web", json!({})));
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
        let mut world = ControlHarness::with_nodes(1);
        let mut primary = service(json!({ "port": 80 }));
        primary["spec"]["selector"] = json!({ "primary": "" });
        world.create("", "services", primary);
        world.settle();
        let mut one = pod("one", json!({}));
        one["metadata"]["labels"] = json!({ "primary": "" });
        world.create("", "pods", one);
        world.settle_and_verify();
        assert_eq!(slices(&world)[0].1, [("one".to_owned(), true, false)]);
    }

    #[test]
    fn named_ports_and_many_endpoints() {
        let mut world = ControlHarness::with_nodes(3);
        world.create("", "services", service(json!({ "port": 80, "targetPort": "http" })));
        let with_port = |name: &str, number: i64| {
            let mut pod = pod(name, json!({}));
            pod["metadata"]["labels"] = json!({ "app": "web" });
            pod["spec"]["containers"][0]["ports"] = json!([{ "name": "http", "containerPort": number }]);
            pod
        };
        for i in 0..120 {
            world.create("", "pods", with_port(&format!("a{i}"), 8080));
        }
        let mut beside = with_port("b", 9090);
        let ports = beside["spec"]["containers"][0]["ports"].take();
        beside["spec"]["initContainers"] =
            json!([{ "name": "side", "image": "i", "restartPolicy": "Always", "ports": ports }]);
        world.create("", "pods", beside);
        world.settle_and_verify();
        let mut sizes: Vec<(String, usize)> =
            slices(&world).into_iter().map(|(ports, endpoints)| (ports.to_string(), endpoints.len())).collect();
        sizes.sort();
        assert_eq!(sizes, [("[8080]".into(), 20), ("[8080]".into(), 100), ("[9090]".into(), 1)]);
    }
}
