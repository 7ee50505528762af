//! The Endpoints controller. For each Service with a selector, it publishes the backend pods in one Endpoints object of
//! the same name, for clients that do not read EndpointSlices. Counterpart of `pkg/controller/endpoint`.
//!
//! Users manage the Endpoints of Services without a selector, which the mirroring controller copies to EndpointSlices.
//! The bootstrap controller manages `default/kubernetes`.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use objects::meta;
use serde_json::{Value, json};
use state::{ChangeEvent, Key, Precondition, State};

use super::endpointslice::HEADLESS;
use crate::controllers::core::bootstrap;
use crate::controllers::keys_of;
use crate::network::backends::{self, ServiceBackend};
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
/// Annotation with the time at which the controller last changed the Endpoints object.
const LAST_CHANGE_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Maximum number of addresses in one Endpoints object.
const MAX_ADDRESSES: usize = 1000;
/// Size in bytes (about 100 addresses) above which updates to an Endpoints object are rate-limited. Each update
/// rewrites all addresses, so a rollout of a thousand pods would otherwise add 200 MB to the log and history.
const LARGE_BYTES: usize = 20_000;
const MIN_LARGE_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The controller that maintains the Endpoints of Services with a selector.
pub const CONTROLLER: Controller = Controller {
    name: "endpoints",
    watches: &[("", "services"), ("", "pods"), ("", "endpoints")],
    keys: |root, event: &ChangeEvent| match event.key.resource.as_str() {
        "pods" => backends::services_of_pod(root, event),
        _ => vec![sibling_key(&event.key, "services")],
    },
    reconcile,
    resync: |root| {
        let mut keys = keys_of(root, "", "services");
        // A Service may have been deleted while there was no leader.
        keys.extend(root.list("", "endpoints", None).map(|(key, _)| sibling_key(key, "services")));
        keys
    },
};

/// Returns the key with the same namespace and name in another core resource.
pub(crate) fn sibling_key(key: &Key, resource: &str) -> Key {
    Key::new("", resource, &key.namespace, &key.name)
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    if key.namespace == "default" && key.name == bootstrap::SERVICE {
        return plan;
    }
    let endpoints_key = sibling_key(key, "endpoints");
    let current = state.get(&endpoints_key);
    let Some(service) = state.get(key) else {
        let managed = current.filter(|endpoints| endpoints.header.labels.get(MANAGED_BY) == Some(MANAGER));
        plan.commands.extend(managed.and_then(|endpoints| emit::delete(&endpoints_key, endpoints, cx)));
        return plan;
    };
    let is_terminating = service.header.deletion_ms != 0;
    let service = record::parse(service);
    let Some(selector) = backends::selector_of(&service).filter(|_| !is_terminating) else { return plan };
    if let Some(current) = current
        && current.body.len() > LARGE_BYTES
        && let Some(left) = update_delay(&record::parse(current), cx)
    {
        plan.requeue_after(left);
        return plan;
    }

    let publish_all = json::flag(&service, "spec.publishNotReadyAddresses");
    let mut backends = backends::list_for_service(state, key, &service, &selector);
    backends.retain(|backend| publish_all || !backend.terminating);
    let portless = json::items(&service, "spec.ports").is_empty();
    let mut subsets = subsets(&backends, portless, publish_all);
    let truncated = truncate(&mut subsets);

    let mut endpoints = match current {
        Some(current) => record::parse(current),
        None => json!({ "metadata": { "name": key.name, "namespace": key.namespace } }),
    };
    json::set(&mut endpoints, "metadata.labels", labels(&service));
    let subsets: Vec<Value> = subsets.into_iter().filter_map(EndpointsSubset::into_json).collect();
    json::set(&mut endpoints, "subsets", if subsets.is_empty() { Value::Null } else { subsets.into() });
    if truncated {
        json::set_entry(&mut endpoints, "metadata.annotations", OVER_CAPACITY, "truncated".into());
    } else {
        json::remove_entry(&mut endpoints, "metadata.annotations", OVER_CAPACITY);
    }
    if current.is_some_and(|current| emit::update(&endpoints_key, current, &endpoints).is_none()) {
        return plan;
    }
    json::set_entry(&mut endpoints, "metadata.annotations", LAST_CHANGE_TIME, cx.micro_time().into());
    let command = match current {
        Some(current) => emit::update(&endpoints_key, current, &endpoints),
        None => emit::create(state, "", "endpoints", endpoints, cx).ok(),
    };
    if let Some(mut command) = command {
        command.preconditions.push(Precondition::uid(key.clone(), meta::uid(&service)));
        plan.commands.push(command);
    }
    plan
}

/// Returns the time until a large Endpoints object may be updated again, or `None` if it has elapsed or the clock was
/// set back.
fn update_delay(endpoints: &Value, cx: &ReconcileContext) -> Option<Duration> {
    let changed: Timestamp = meta::annotation(endpoints, LAST_CHANGE_TIME).parse().ok()?;
    let since_ms = u64::try_from(cx.now_ms() - changed.as_millisecond()).ok()?;
    MIN_LARGE_UPDATE_INTERVAL.checked_sub(Duration::from_millis(since_ms)).filter(|left| !left.is_zero())
}

fn labels(service: &Value) -> Value {
    let mut labels = json::at(service, "metadata.labels").as_object().cloned().unwrap_or_default();
    labels.insert(MANAGED_BY.to_owned(), MANAGER.into());
    if backends::is_headless(service) {
        labels.insert(HEADLESS.to_owned(), "".into());
    }
    Value::Object(labels)
}

/// One entry of an Endpoints object's `subsets`: a set of addresses and the ports that all of them serve.
#[derive(Debug, Default, PartialEq)]
struct EndpointsSubset {
    addresses: Vec<Value>,
    not_ready: Vec<Value>,
    ports: Vec<Value>,
}

impl EndpointsSubset {
    /// Converts the subset to JSON, or returns `None` if it has no addresses.
    fn into_json(self) -> Option<Value> {
        let Self { addresses, not_ready, ports } = self;
        if addresses.is_empty() && not_ready.is_empty() {
            return None;
        }
        let lists = [("addresses", addresses), ("notReadyAddresses", not_ready), ("ports", ports)];
        Some(
            lists
                .into_iter()
                .filter(|(_, list)| !list.is_empty())
                .map(|(name, list)| (name, Value::from(list)))
                .collect(),
        )
    }
}

/// Groups backends into as few subsets as possible: ports served by the same pods share a subset. `portless` means that
/// the Service has no ports.
fn subsets(backends: &[ServiceBackend<'_>], portless: bool, publish_all: bool) -> Vec<EndpointsSubset> {
    let mut order: Vec<&ServiceBackend<'_>> = backends.iter().collect();
    order.sort_unstable_by_key(|backend| (backend.address, backend.uid));
    // For each port, the indexes of the pods that serve it.
    let mut pods_by_port: BTreeMap<String, (Option<Value>, Vec<usize>)> = BTreeMap::new();
    for (at, backend) in order.iter().enumerate() {
        for port in backend.ports.iter().map(Some).chain(portless.then_some(None)) {
            let name = port.map(Value::to_string).unwrap_or_default();
            pods_by_port.entry(name).or_insert_with(|| (port.cloned(), Vec::new())).1.push(at);
        }
    }
    let mut subsets: BTreeMap<Vec<usize>, Vec<Value>> = BTreeMap::new();
    for (mut port, pod_indexes) in pods_by_port.into_values() {
        if let Some(port) = port.as_mut().filter(|port| json::text(port, "name").is_empty()) {
            json::remove(port, "name");
        }
        subsets.entry(pod_indexes).or_default().extend(port);
    }
    let fill = |(pod_indexes, ports): (Vec<usize>, Vec<Value>)| {
        let mut subset = EndpointsSubset { ports, ..EndpointsSubset::default() };
        for backend in pod_indexes.into_iter().map(|at| order[at]) {
            let mut address =
                json!({ "ip": backend.address, "nodeName": backend.node, "targetRef": backend.target_ref() });
            if !backend.hostname.is_empty() {
                address["hostname"] = backend.hostname.as_str().into();
            }
            let ready = publish_all || backend.ready;
            if ready { &mut subset.addresses } else { &mut subset.not_ready }.push(address);
        }
        subset
    };
    subsets.into_iter().map(fill).collect()
}

/// Truncates the subsets proportionally to `MAX_ADDRESSES` addresses in total, dropping addresses that are not ready
/// first. Returns whether any was dropped.
fn truncate(subsets: &mut [EndpointsSubset]) -> bool {
    let ready: usize = subsets.iter().map(|subset| subset.addresses.len()).sum();
    let not_ready: usize = subsets.iter().map(|subset| subset.not_ready.len()).sum();
    if ready + not_ready <= MAX_ADDRESSES {
        return false;
    }
    let (all, capacity) =
        if ready > MAX_ADDRESSES { (ready, MAX_ADDRESSES) } else { (not_ready, MAX_ADDRESSES - ready) };
    let mut left = capacity;
    for subset in subsets {
        let list = if ready > MAX_ADDRESSES {
            subset.not_ready.clear();
            &mut subset.addresses
        } else {
            &mut subset.not_ready
        };
        list.truncate((list.len() * capacity).div_ceil(all).min(left));
        left -= list.len();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{ControlHarness, pod};

    fn service(spec: Value) -> Value {
        let mut service = json!({
            "metadata": { "name": "web", "namespace": "default", "labels": { "team": "a" } },
            "spec": { "selector": { "on": "web" }, "ports": [{ "port": 80, "targetPort": 8080 }] },
        });
        for (field, value) in spec.as_object().into_iter().flatten() {
            json::set(&mut service, &format!("spec.{field}"), value.clone());
        }
        service
    }

    /// A pod behind the Service, with named ports.
    fn behind(name: &str, ports: &[(&str, i64)]) -> Value {
        let mut pod = pod(name, json!({}));
        pod["metadata"]["labels"] = json!({ "on": "web" });
        pod["spec"]["containers"][0]["ports"] =
            ports.iter().map(|(name, number)| json!({ "name": name, "containerPort": number })).collect();
        pod
    }

    fn web_endpoints_key() -> Key {
        Key::new("", "endpoints", "default", "web")
    }

    /// Formats each subset as `ready pods / other pods : ports`.
    fn describe_subsets(world: &ControlHarness) -> Vec<String> {
        let endpoints = world.object(&web_endpoints_key());
        let subsets = json::items(&endpoints, "subsets").iter().map(|subset| {
            let pods = |list: &str| -> Vec<&str> {
                json::items(subset, list).iter().map(|address| json::text(address, "targetRef.name")).collect()
            };
            let ports: Vec<String> = json::items(subset, "ports").iter().map(|port| port["port"].to_string()).collect();
            format!("{} / {} : {}", pods("addresses").join(" "), pods("notReadyAddresses").join(" "), ports.join(" "))
        });
        subsets.collect()
    }

    fn make_unready(world: &mut ControlHarness, name: &str) {
        let key = Key::new("", "pods", "default", name);
        let mut pod = world.object(&key);
        pod["status"]["conditions"] = json!([]);
        world.put(&pod, &key);
        world.settle();
    }

    #[test]
    fn endpoints_follow_the_pods_and_the_service() {
        let mut world = ControlHarness::with_nodes(1);
        let web = world.create("", "services", service(json!({})));
        world.settle_and_verify();
        assert_eq!(world.object(&web_endpoints_key()).get("subsets"), None, "seen, and empty");
        for name in ["a", "b", "c"] {
            world.create("", "pods", behind(name, &[]));
        }
        world.settle_and_verify();
        assert_eq!(describe_subsets(&world), ["a b c /  : 8080"]);
        let endpoints = world.object(&web_endpoints_key());
        assert_eq!(endpoints["metadata"]["labels"], json!({ "team": "a", MANAGED_BY: MANAGER }));
        let first = &endpoints["subsets"][0]["addresses"][0];
        assert_eq!((json::text(first, "nodeName"), json::text(first, "targetRef.kind")), ("node-1", "Pod"));
        assert_eq!(endpoints["subsets"][0]["ports"], json!([{ "port": 8080, "protocol": "TCP" }]), "no empty name");
        make_unready(&mut world, "b");
        assert_eq!(describe_subsets(&world), ["a c / b : 8080"]);

        // A terminating pod is omitted, unless `publishNotReadyAddresses` is set.
        world.dead_nodes.insert("node-1".into());
        world.delete(&Key::new("", "pods", "default", "a"));
        world.settle();
        assert_eq!(describe_subsets(&world), ["c / b : 8080"]);
        world.edit(&web, |web| web["spec"]["publishNotReadyAddresses"] = true.into());
        world.settle();
        assert_eq!(describe_subsets(&world), ["a b c /  : 8080"]);

        // Edits are reverted, and the Endpoints are deleted with their Service.
        world.edit(&web_endpoints_key(), |endpoints| endpoints["subsets"] = json!([]));
        world.settle();
        assert_eq!(describe_subsets(&world), ["a b c /  : 8080"]);
        let left = world.object(&web_endpoints_key());
        world.delete(&web);
        world.settle();
        assert!(world.state.get(&web_endpoints_key()).is_none());
        world.put(&left, &web_endpoints_key());
        assert!((CONTROLLER.resync)(&world.state).contains(&web), "it may have gone while nobody led");
        world.settle();
        assert!(world.state.get(&web_endpoints_key()).is_none());
    }

    #[test]
    fn ports_served_by_the_same_pods_share_a_subset() {
        let mut world = ControlHarness::with_nodes(1);
        let ports = json!([
            { "name": "http", "port": 80, "targetPort": "http" },
            { "name": "metrics", "port": 90, "targetPort": "metrics" },
            { "name": "fixed", "port": 443, "targetPort": 8443 },
        ]);
        world.create("", "services", service(json!({ "ports": ports })));
        world.create("", "pods", behind("a", &[("http", 8080), ("metrics", 9090)]));
        world.create("", "pods", behind("b", &[("http", 8080), ("metrics", 9090)]));
        world.create("", "pods", behind("c", &[("http", 8081)]));
        world.settle_and_verify();
        let mut subsets = describe_subsets(&world);
        subsets.sort_unstable();
        assert_eq!(subsets, ["a b /  : 8080 9090", "a b c /  : 8443", "c /  : 8081"]);
    }

    #[test]
    fn a_headless_service_needs_no_port_and_names_its_hosts() {
        let mut world = ControlHarness::with_nodes(1);
        world.create("", "services", service(json!({ "clusterIP": "None", "ports": [] })));
        let pod = world.create("", "pods", behind("a", &[]));
        let mut host = world.object(&pod);
        host["spec"]["hostname"] = "first".into();
        host["spec"]["subdomain"] = "web".into();
        world.put(&host, &pod);
        world.settle_and_verify();
        assert_eq!(describe_subsets(&world), ["a /  : "]);
        let endpoints = world.object(&web_endpoints_key());
        assert_eq!(json::text(&endpoints["subsets"][0]["addresses"][0], "hostname"), "first");
        assert_eq!(json::entry(&endpoints, "metadata.labels", HEADLESS), Some(""));
    }

    #[test]
    fn endpoints_of_a_service_without_selector_are_not_modified() {
        let mut world = ControlHarness::new();
        world.create("", "services", service(json!({ "selector": null })));
        let subsets = json!([{ "addresses": [{ "ip": "192.0.2.7" }], "ports": [{ "port": 5432, "protocol": "TCP" }] }]);
        world.create(
            "",
            "endpoints",
            json!({ "metadata": { "name": "web", "namespace": "default" }, "subsets": subsets }),
        );
        world.settle_and_verify();
        assert_eq!(world.object(&web_endpoints_key())["subsets"], subsets);
    }

    #[test]
    fn updates_of_large_endpoints_are_rate_limited() {
        const MANY: usize = 300;
        let mut world = ControlHarness::with_nodes(3);
        world.create("", "services", service(json!({})));
        for i in 0..=MANY {
            world.create("", "pods", behind(&format!("p{i:03}"), &[]));
        }
        world.settle();
        world.advance(MIN_LARGE_UPDATE_INTERVAL);
        let ready =
            |world: &ControlHarness| json::items(&world.object(&web_endpoints_key())["subsets"][0], "addresses").len();
        assert_eq!(ready(&world), MANY + 1);
        world.advance(MIN_LARGE_UPDATE_INTERVAL);
        make_unready(&mut world, "p000");
        assert_eq!(ready(&world), MANY, "the last change is long ago");
        make_unready(&mut world, "p001");
        assert_eq!(ready(&world), MANY, "not at once");
        world.advance(MIN_LARGE_UPDATE_INTERVAL);
        assert_eq!(ready(&world), MANY - 1, "but soon");
        world.settle_and_verify();
    }

    #[test]
    fn truncation_keeps_a_thousand_addresses_and_prefers_ready_ones() {
        let some = |count: usize| vec![Value::Null; count];
        for (before, after) in [
            (vec![(600, 400)], vec![(600, 400)]),
            (vec![(600, 500)], vec![(600, 400)]),
            (vec![(900, 10), (600, 10)], vec![(600, 0), (400, 0)]),
            (vec![(300, 300), (300, 500)], vec![(300, 150), (300, 250)]),
            (vec![(1, 0), (1, 0), (1001, 0)], vec![(1, 0), (1, 0), (998, 0)]),
        ] {
            let mut subsets: Vec<EndpointsSubset> = before
                .iter()
                .map(|(ready, not)| EndpointsSubset {
                    addresses: some(*ready),
                    not_ready: some(*not),
                    ports: Vec::new(),
                })
                .collect();
            let truncated = truncate(&mut subsets);
            let left: Vec<_> = subsets.iter().map(|subset| (subset.addresses.len(), subset.not_ready.len())).collect();
            assert_eq!((left, truncated), (after.clone(), before != after), "{before:?}");
        }
    }
}
