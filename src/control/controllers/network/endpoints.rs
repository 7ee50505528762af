//! The Endpoints controller. For each Service with a selector, it publishes the backend pods in one Endpoints object of
//! the same name, for clients that do not read EndpointSlices. Counterpart of `pkg/controller/endpoint`.
//!
//! Users manage the Endpoints of Services without a selector, which the mirroring controller copies to EndpointSlices.
//! The bootstrap controller manages `default/kubernetes`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use md5::{Digest as _, Md5};
use objects::selector::LabelSelector;
use objects::typed::{self, DecodeError, PartialObjectMetadata, TypedJson as _, items, text};
use state::resource::{ENDPOINTS, PODS, SERVICES};
use state::{ChangeEvent, Key, Precondition, Resource, State};

use crate::controllers::core::bootstrap;
use crate::controllers::keys_of;
use crate::network::backends::{self, ServiceBackendPort, ServiceEndpointPod};
use crate::object::{query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
/// Annotation with the time of the last change, if that was the creation or a change of a pod's readiness.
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
    watches: &[SERVICES, PODS, ENDPOINTS],
    keys: |state, event: &ChangeEvent| match event.key.resource.as_str() {
        "pods" => backends::services_of_pod(state, event),
        _ => vec![sibling_key(&event.key, SERVICES)],
    },
    reconcile,
    resync: |state| {
        let mut keys = keys_of(state, SERVICES);
        // A Service may have been deleted while there was no leader.
        keys.extend(state.list(ENDPOINTS, None).map(|(key, _)| sibling_key(key, SERVICES)));
        keys
    },
};

/// Returns the key with the same namespace and name in another resource.
pub(crate) fn sibling_key(key: &Key, resource: Resource<'_>) -> Key {
    resource.key(&key.namespace, &key.name)
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    if key.namespace == "default" && key.name == bootstrap::SERVICE {
        return Ok(plan);
    }
    let endpoints_key = sibling_key(key, ENDPOINTS);
    let current = state.get(&endpoints_key);
    let Some(service) = state.get(key) else {
        // Endpoints that a user wrote also go with their Service, but may be created before it.
        if let Some(endpoints) = current {
            let is_managed = endpoints.header.labels.get(MANAGED_BY) == Some(MANAGER);
            if is_managed || query::deleted_after(state, key, endpoints.revision).is_some() {
                plan.writes.extend(write::delete(&endpoints_key, endpoints, cx));
            }
        }
        return Ok(plan);
    };
    let header = &service.header;
    let service = record::decode::<Service>(service)?;
    if header.deletion_ms != 0 {
        return Ok(plan);
    }
    let Some(selector) = backends::selector_of(&service) else { return Ok(plan) };
    if let Some(current) = current
        && current.body.len() > LARGE_BYTES
        && let Some(left) = update_delay(&record::decode::<PartialObjectMetadata>(current)?.metadata, cx)
    {
        plan.requeue_after(left);
        return Ok(plan);
    }

    let desired = DesiredEndpoints::new(state, key, &service, &selector);
    let intent = match current {
        Some(current) => {
            let mut endpoints = record::read::<Endpoints>(current)?;
            if desired.matches(&endpoints) {
                return Ok(plan);
            }
            // The rate limit of a large object needs the time of every change.
            let is_timed = current.body.len() > LARGE_BYTES
                || !readiness(&desired.subsets).is_subset(&readiness(&endpoints.subsets));
            let changed_at = if is_timed { Some(cx.micro_time()) } else { None };
            desired.apply(endpoints.edit(), changed_at);
            write::update(&endpoints_key, current, &endpoints.to_json(), cx)
        }
        None => {
            let mut endpoints = Endpoints { metadata: typed::named(&key.namespace, &key.name), subsets: None };
            desired.apply(&mut endpoints, Some(cx.micro_time()));
            Some(write::create(ENDPOINTS, endpoints.to_json(), cx))
        }
    };
    plan.writes.extend(intent.map(|intent| intent.require(Precondition::uid(key.clone(), &header.uid))));
    Ok(plan)
}

/// The content that the Endpoints of a Service should have.
struct DesiredEndpoints {
    subsets: Option<Vec<EndpointSubset>>,
    labels: BTreeMap<String, String>,
    /// The value of the annotation [`OVER_CAPACITY`].
    over_capacity: Option<&'static str>,
}

impl DesiredEndpoints {
    fn new(state: &State, key: &Key, service: &Service, selector: &LabelSelector) -> Self {
        let publish_all = backends::publishes_not_ready(service);
        let mut backends = backends::list_for_service(state, key, service, selector);
        backends.retain(|backend| publish_all || !backend.terminating);

        let mut groups = subsets(&backends, backends::ports_of(service).is_empty(), publish_all);
        let over_capacity = if truncate(&mut groups) { Some("truncated") } else { None };
        let subsets = non_empty(groups.into_iter().filter_map(EndpointsSubsetAddresses::into_subset).collect());

        let mut labels = backends::inherited_labels(service);
        labels.insert(MANAGED_BY.into(), MANAGER.into());
        Self { subsets, labels, over_capacity }
    }

    fn matches(&self, endpoints: &Endpoints) -> bool {
        endpoints.subsets == self.subsets
            && endpoints.metadata.labels.as_ref() == Some(&self.labels)
            && typed::annotation(&endpoints.metadata, OVER_CAPACITY) == self.over_capacity
    }

    fn apply(self, endpoints: &mut Endpoints, changed_at: Option<String>) {
        endpoints.subsets = self.subsets;
        endpoints.metadata.labels = Some(self.labels);
        set_last_change_time(&mut endpoints.metadata, changed_at);
        match self.over_capacity {
            Some(value) => typed::set_annotation(&mut endpoints.metadata, OVER_CAPACITY, value),
            None => typed::remove_annotation(&mut endpoints.metadata, OVER_CAPACITY),
        }
    }
}

/// Sets the annotation with the time of the last change of an Endpoints object or EndpointSlice, or removes it.
pub(super) fn set_last_change_time(metadata: &mut ObjectMeta, time: Option<String>) {
    match time {
        Some(time) => typed::set_annotation(metadata, LAST_CHANGE_TIME, time),
        None => typed::remove_annotation(metadata, LAST_CHANGE_TIME),
    }
}

/// Returns the UID of each pod in the subsets, and whether it is listed as ready.
fn readiness(subsets: &Option<Vec<EndpointSubset>>) -> BTreeSet<(&str, bool)> {
    let mut pods = BTreeSet::new();
    for subset in items(subsets) {
        for (addresses, is_ready) in [(&subset.addresses, true), (&subset.not_ready_addresses, false)] {
            let targets = items(addresses).iter().filter_map(|address| address.target_ref.as_ref());
            pods.extend(targets.map(|pod| (text(&pod.uid), is_ready)));
        }
    }
    pods
}

/// Returns the key by which Kubernetes orders the ports of a subset: the MD5 hash of the port's Go representation.
/// Clients that take the first port thus get the same one. Upstream: `portsByHash`.
fn port_order(EndpointPort { name, port, protocol, app_protocol }: &EndpointPort) -> Vec<u8> {
    let name = text(name);
    let protocol = text(protocol);
    let app_protocol = app_protocol.as_deref().unwrap_or("<nil>");
    let fields = format!("Name:(string){name} Port:(int32){port} Protocol:(v1.Protocol){protocol}");
    Md5::digest(format!("(v1.EndpointPort){{{fields} AppProtocol:(*string){app_protocol}}}")).to_vec()
}

/// Returns the time until a large Endpoints object may be updated again, or `None` if it has elapsed or the clock was
/// set back.
fn update_delay(endpoints: &ObjectMeta, cx: &ReconcileContext) -> Option<Duration> {
    let changed: Timestamp = typed::annotation(endpoints, LAST_CHANGE_TIME)?.parse().ok()?;
    let since_ms = u64::try_from(cx.now_ms() - changed.as_millisecond()).ok()?;
    MIN_LARGE_UPDATE_INTERVAL.checked_sub(Duration::from_millis(since_ms)).filter(|left| !left.is_zero())
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    if list.is_empty() { None } else { Some(list) }
}

/// A set of addresses and the ports that all of them serve, which becomes one entry of `subsets`.
#[derive(Default)]
struct EndpointsSubsetAddresses {
    addresses: Vec<EndpointAddress>,
    not_ready: Vec<EndpointAddress>,
    ports: Vec<EndpointPort>,
}

impl EndpointsSubsetAddresses {
    /// Converts the group to a subset, or returns `None` if it has no addresses.
    fn into_subset(self) -> Option<EndpointSubset> {
        if self.addresses.is_empty() && self.not_ready.is_empty() {
            return None;
        }
        Some(EndpointSubset {
            addresses: non_empty(self.addresses),
            not_ready_addresses: non_empty(self.not_ready),
            ports: non_empty(self.ports),
        })
    }
}

/// Converts a backend's port to a port of an Endpoints object, which omits an empty name.
pub(crate) fn endpoint_port(
    ServiceBackendPort { name, protocol, port, app_protocol }: ServiceBackendPort,
) -> EndpointPort {
    let name = if name.is_empty() { None } else { Some(name) };
    EndpointPort { name, protocol: Some(protocol), port, app_protocol }
}

/// Groups backends into as few subsets as possible: ports served by the same pods share a subset. `portless` means that
/// the Service has no ports.
fn subsets(backends: &[ServiceEndpointPod<'_>], portless: bool, publish_all: bool) -> Vec<EndpointsSubsetAddresses> {
    let mut order: Vec<&ServiceEndpointPod<'_>> = backends.iter().collect();
    order.sort_unstable_by_key(|&backend| (backend.address.as_str(), backend.uid));
    // For each port, the indexes of the pods that serve it.
    let mut pods_by_port = BTreeMap::<Option<&ServiceBackendPort>, Vec<usize>>::new();
    for (index, backend) in order.iter().enumerate() {
        for port in &backend.ports {
            pods_by_port.entry(Some(port)).or_default().push(index);
        }
        if portless {
            pods_by_port.entry(None).or_default().push(index);
        }
    }
    let mut ports_by_pods = BTreeMap::<Vec<usize>, Vec<EndpointPort>>::new();
    for (port, pod_indexes) in pods_by_port {
        ports_by_pods.entry(pod_indexes).or_default().extend(port.cloned().map(endpoint_port));
    }

    let mut groups = Vec::new();
    for (pod_indexes, mut ports) in ports_by_pods {
        ports.sort_by_cached_key(port_order);
        let mut group = EndpointsSubsetAddresses { ports, ..EndpointsSubsetAddresses::default() };
        for backend in pod_indexes.into_iter().map(|index| order[index]) {
            let list = if publish_all || backend.ready { &mut group.addresses } else { &mut group.not_ready };
            list.push(EndpointAddress {
                ip: backend.address.clone(),
                hostname: backend.hostname.clone(),
                node_name: Some(backend.node.into()),
                target_ref: Some(backend.target_ref()),
            });
        }
        groups.push(group);
    }
    groups
}

/// Truncates the subsets proportionally to `MAX_ADDRESSES` addresses in total, dropping addresses that are not ready
/// first. Returns whether any was dropped.
fn truncate(subsets: &mut [EndpointsSubsetAddresses]) -> bool {
    let ready: usize = subsets.iter().map(|subset| subset.addresses.len()).sum();
    let not_ready: usize = subsets.iter().map(|subset| subset.not_ready.len()).sum();
    if ready + not_ready <= MAX_ADDRESSES {
        return false;
    }

    let drops_ready = ready > MAX_ADDRESSES;
    let all = if drops_ready { ready } else { not_ready };
    let capacity = if drops_ready { MAX_ADDRESSES } else { MAX_ADDRESSES - ready };
    let mut left = capacity;
    for subset in subsets {
        let list = if drops_ready {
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
    use serde_json::{Value, json};

    use super::*;
    use crate::harness::{ControllerTestHarness, pod};
    use crate::network::backends::HEADLESS;
    use crate::object::json;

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
        ENDPOINTS.key("default", "web")
    }

    /// Formats each subset as `ready pods / other pods : ports`.
    fn describe_subsets(world: &ControllerTestHarness) -> Vec<String> {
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

    fn make_unready(world: &mut ControllerTestHarness, name: &str) {
        let key = PODS.key("default", name);
        let mut pod = world.object(&key);
        pod["status"]["conditions"] = json!([]);
        world.put(&pod, &key);
        world.settle();
    }

    #[test]
    fn endpoints_follow_the_pods_and_the_service() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let web = world.create(SERVICES, service(json!({})));
        world.settle_and_verify();
        assert_eq!(world.object(&web_endpoints_key()).get("subsets"), None, "seen, and empty");
        for name in ["a", "b", "c"] {
            world.create(PODS, behind(name, &[]));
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
        world.delete(&PODS.key("default", "a"));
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
        let mut world = ControllerTestHarness::with_nodes(1);
        let ports = json!([
            { "name": "http", "port": 80, "targetPort": "http" },
            { "name": "metrics", "port": 90, "targetPort": "metrics" },
            { "name": "fixed", "port": 443, "targetPort": 8443 },
        ]);
        world.create(SERVICES, service(json!({ "ports": ports })));
        world.create(PODS, behind("a", &[("http", 8080), ("metrics", 9090)]));
        world.create(PODS, behind("b", &[("http", 8080), ("metrics", 9090)]));
        world.create(PODS, behind("c", &[("http", 8081)]));
        world.settle_and_verify();
        let mut subsets = describe_subsets(&world);
        subsets.sort_unstable();
        assert_eq!(subsets, ["a b /  : 9090 8080", "a b c /  : 8443", "c /  : 8081"]);
    }

    #[test]
    fn a_headless_service_needs_no_port_and_names_its_hosts() {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.create(SERVICES, service(json!({ "clusterIP": "None", "ports": [] })));
        let pod = world.create(PODS, behind("a", &[]));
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
        let mut world = ControllerTestHarness::new();
        let web = world.create(SERVICES, service(json!({ "selector": null })));
        let subsets = json!([{ "addresses": [{ "ip": "192.0.2.7" }], "ports": [{ "port": 5432, "protocol": "TCP" }] }]);
        world.create(ENDPOINTS, json!({ "metadata": { "name": "web", "namespace": "default" }, "subsets": subsets }));
        world.settle_and_verify();
        assert_eq!(world.object(&web_endpoints_key())["subsets"], subsets);
        world.edit(&web_endpoints_key(), |endpoints| endpoints["subsets"] = json!([]));
        world.settle();
        world.delete(&web);
        world.settle_and_verify();
        assert!(world.state.get(&web_endpoints_key()).is_none(), "they go with their Service");
    }

    #[test]
    fn updates_of_large_endpoints_are_rate_limited() {
        const MANY: usize = 300;
        let mut world = ControllerTestHarness::with_nodes(3);
        world.create(SERVICES, service(json!({})));
        for i in 0..=MANY {
            world.create(PODS, behind(&format!("p{i:03}"), &[]));
        }
        world.settle();
        world.advance(MIN_LARGE_UPDATE_INTERVAL);
        let ready = |world: &ControllerTestHarness| {
            json::items(&world.object(&web_endpoints_key())["subsets"][0], "addresses").len()
        };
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
        let some = |count: usize| vec![EndpointAddress::default(); count];
        for (before, after) in [
            (vec![(600, 400)], vec![(600, 400)]),
            (vec![(600, 500)], vec![(600, 400)]),
            (vec![(900, 10), (600, 10)], vec![(600, 0), (400, 0)]),
            (vec![(300, 300), (300, 500)], vec![(300, 150), (300, 250)]),
            (vec![(1, 0), (1, 0), (1001, 0)], vec![(1, 0), (1, 0), (998, 0)]),
        ] {
            let mut subsets: Vec<EndpointsSubsetAddresses> = before
                .iter()
                .map(|(ready, not)| EndpointsSubsetAddresses {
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
