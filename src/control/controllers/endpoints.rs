//! Endpoints of Services with a selector: the pods of its EndpointSlices once more, in one object of the Service's name, for
//! those who read nothing newer.
//!
//! Those of Services without selector are their author's, and [`super::endpointslicemirroring`] makes slices of them;
//! `default/kubernetes` is [`super::bootstrap`]'s.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use objects::meta;
use serde_json::{Value, json};
use state::{Event, Expect, Key, State};

use super::endpointslice::HEADLESS;
use super::{bootstrap, keys_of};
use crate::backends::{self, Backend};
use crate::{Context, Plan, Row, emit, json, record};

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
/// When a change was last written down.
const CHANGED: &str = "endpoints.kubernetes.io/last-change-trigger-time";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Addresses of one object.
const ADDRESSES_MAX: usize = 1000;
/// An object that is larger, some 100 addresses, is made and written at most so often: each change writes all of them, and a
/// rollout of a thousand pods would put 200 MB into log and history.
const LARGE_BYTES: usize = 20_000;
const PAUSE: Duration = Duration::from_secs(1);

pub const ROW: Row = Row {
    name: "endpoints",
    watches: &[("", "services"), ("", "pods"), ("", "endpoints")],
    keys: |root, event: &Event| match event.key.resource.as_str() {
        "pods" => backends::services_of_pod(root, event),
        _ => vec![named(&event.key, "services")],
    },
    plan,
    resync: |root| {
        let mut keys = keys_of(root, "", "services");
        // A Service may have gone while nobody led.
        keys.extend(root.list("", "endpoints", None).map(|(key, _)| named(key, "services")));
        keys
    },
};

/// The object of the same name in another resource.
pub(super) fn named(key: &Key, resource: &str) -> Key {
    Key::new("", resource, &key.namespace, &key.name)
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan::default();
    if key.namespace == "default" && key.name == bootstrap::SERVICE {
        return plan;
    }
    let place = named(key, "endpoints");
    let present = root.get(&place);
    let Some(service) = root.get(key) else {
        let own = present.filter(|endpoints| endpoints.header.labels.get(MANAGED_BY) == Some(MANAGER));
        plan.commands.extend(own.and_then(|endpoints| emit::delete(&place, endpoints, cx)));
        return plan;
    };
    let going = service.header.deletion_ms != 0;
    let service = record::parse(service);
    let Some(selector) = backends::selector_of(&service).filter(|_| !going) else { return plan };
    if let Some(present) = present
        && present.body.len() > LARGE_BYTES
        && let Some(left) = pause(&record::parse(present), cx)
    {
        plan.look_again(left);
        return plan;
    }

    let publish_all = json::flag(&service, "spec.publishNotReadyAddresses");
    let mut backends = backends::of(root, key, &service, &selector);
    backends.retain(|backend| publish_all || !backend.terminating);
    let portless = json::items(&service, "spec.ports").is_empty();
    let mut subsets = subsets(&backends, portless, publish_all);
    let truncated = truncate(&mut subsets);

    let mut endpoints = match present {
        Some(present) => record::parse(present),
        None => json!({ "metadata": { "name": key.name, "namespace": key.namespace } }),
    };
    json::set(&mut endpoints, "metadata.labels", labels(&service));
    let subsets: Vec<Value> = subsets.into_iter().filter_map(Subset::write).collect();
    json::set(&mut endpoints, "subsets", if subsets.is_empty() { Value::Null } else { subsets.into() });
    if truncated {
        json::set_entry(&mut endpoints, "metadata.annotations", OVER_CAPACITY, "truncated".into());
    } else {
        json::remove_entry(&mut endpoints, "metadata.annotations", OVER_CAPACITY);
    }
    if present.is_some_and(|present| emit::update(&place, present, &endpoints).is_none()) {
        return plan;
    }
    json::set_entry(&mut endpoints, "metadata.annotations", CHANGED, cx.micro_time().into());
    let command = match present {
        Some(present) => emit::update(&place, present, &endpoints),
        None => emit::create(root, "", "endpoints", endpoints, cx).ok(),
    };
    if let Some(mut command) = command {
        command.expects.push(Expect::uid(key.clone(), meta::uid(&service)));
        plan.commands.push(command);
    }
    plan
}

/// What is left of the pause after the last change; none where the clock was set back since.
fn pause(endpoints: &Value, cx: &Context) -> Option<Duration> {
    let changed: Timestamp = meta::annotation(endpoints, CHANGED).parse().ok()?;
    let since_ms = u64::try_from(cx.now_ms() - changed.as_millisecond()).ok()?;
    PAUSE.checked_sub(Duration::from_millis(since_ms)).filter(|left| !left.is_zero())
}

fn labels(service: &Value) -> Value {
    let mut labels = json::at(service, "metadata.labels").as_object().cloned().unwrap_or_default();
    labels.insert(MANAGED_BY.to_owned(), MANAGER.into());
    if backends::is_headless(service) {
        labels.insert(HEADLESS.to_owned(), "".into());
    }
    Value::Object(labels)
}

/// Some pods, and the ports that all of them answer at.
#[derive(Debug, Default, PartialEq)]
struct Subset {
    addresses: Vec<Value>,
    not_ready: Vec<Value>,
    ports: Vec<Value>,
}

impl Subset {
    /// `None` where no address is left.
    fn write(self) -> Option<Value> {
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

/// As few as say all: ports that the same pods answer at stand together. `portless`: the Service names no port.
fn subsets(backends: &[Backend<'_>], portless: bool, publish_all: bool) -> Vec<Subset> {
    let mut order: Vec<&Backend<'_>> = backends.iter().collect();
    order.sort_unstable_by_key(|backend| (backend.address, backend.uid));
    // By port, the places of the pods that answer at it.
    let mut offers: BTreeMap<String, (Option<Value>, Vec<usize>)> = BTreeMap::new();
    for (at, backend) in order.iter().enumerate() {
        for port in backend.ports.iter().map(Some).chain(portless.then_some(None)) {
            let name = port.map(Value::to_string).unwrap_or_default();
            offers.entry(name).or_insert_with(|| (port.cloned(), Vec::new())).1.push(at);
        }
    }
    let mut subsets: BTreeMap<Vec<usize>, Vec<Value>> = BTreeMap::new();
    for (mut port, offered_by) in offers.into_values() {
        if let Some(port) = port.as_mut().filter(|port| json::text(port, "name").is_empty()) {
            json::remove(port, "name");
        }
        subsets.entry(offered_by).or_default().extend(port);
    }
    let fill = |(offered_by, ports): (Vec<usize>, Vec<Value>)| {
        let mut subset = Subset { ports, ..Subset::default() };
        for backend in offered_by.into_iter().map(|at| order[at]) {
            let mut address =
                json!({ "ip": backend.address, "nodeName": backend.node, "targetRef": backend.reference() });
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

/// Leaves [`ADDRESSES_MAX`], of each subset its share, and of those that are not ready only what is left of it. Whether any had
/// to go.
fn truncate(subsets: &mut [Subset]) -> bool {
    let ready: usize = subsets.iter().map(|subset| subset.addresses.len()).sum();
    let not_ready: usize = subsets.iter().map(|subset| subset.not_ready.len()).sum();
    if ready + not_ready <= ADDRESSES_MAX {
        return false;
    }
    let (all, room) = if ready > ADDRESSES_MAX { (ready, ADDRESSES_MAX) } else { (not_ready, ADDRESSES_MAX - ready) };
    let mut left = room;
    for subset in subsets {
        let list = if ready > ADDRESSES_MAX {
            subset.not_ready.clear();
            &mut subset.addresses
        } else {
            &mut subset.not_ready
        };
        list.truncate((list.len() * room).div_ceil(all).min(left));
        left -= list.len();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{World, pod};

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

    fn place() -> Key {
        Key::new("", "endpoints", "default", "web")
    }

    /// `a b / c : 80` of each subset: the pods that are ready, the others, the ports.
    fn seen(world: &World) -> Vec<String> {
        let endpoints = world.object(&place());
        let subsets = json::items(&endpoints, "subsets").iter().map(|subset| {
            let pods = |list: &str| -> Vec<&str> {
                json::items(subset, list).iter().map(|address| json::text(address, "targetRef.name")).collect()
            };
            let ports: Vec<String> = json::items(subset, "ports").iter().map(|port| port["port"].to_string()).collect();
            format!("{} / {} : {}", pods("addresses").join(" "), pods("notReadyAddresses").join(" "), ports.join(" "))
        });
        subsets.collect()
    }

    fn fall_ill(world: &mut World, name: &str) {
        let key = Key::new("", "pods", "default", name);
        let mut pod = world.object(&key);
        pod["status"]["conditions"] = json!([]);
        world.put(&pod, &key);
        world.settle();
    }

    #[test]
    fn they_say_what_the_slices_say() {
        let mut world = World::with_nodes(1);
        let web = world.create("", "services", service(json!({})));
        world.settle_quietly();
        assert_eq!(world.object(&place()).get("subsets"), None, "seen, and empty");
        for name in ["a", "b", "c"] {
            world.create("", "pods", behind(name, &[]));
        }
        world.settle_quietly();
        assert_eq!(seen(&world), ["a b c /  : 8080"]);
        let endpoints = world.object(&place());
        assert_eq!(endpoints["metadata"]["labels"], json!({ "team": "a", MANAGED_BY: MANAGER }));
        let first = &endpoints["subsets"][0]["addresses"][0];
        assert_eq!((json::text(first, "nodeName"), json::text(first, "targetRef.kind")), ("node-1", "Pod"));
        assert_eq!(endpoints["subsets"][0]["ports"], json!([{ "port": 8080, "protocol": "TCP" }]), "no empty name");
        fall_ill(&mut world, "b");
        assert_eq!(seen(&world), ["a c / b : 8080"]);

        // One on its way out is gone from here, unless all are published.
        world.dead.insert("node-1".into());
        world.delete(&Key::new("", "pods", "default", "a"));
        world.settle();
        assert_eq!(seen(&world), ["c / b : 8080"]);
        world.edit(&web, |web| web["spec"]["publishNotReadyAddresses"] = true.into());
        world.settle();
        assert_eq!(seen(&world), ["a b c /  : 8080"]);

        // An edit is mended, and without its Service there are none.
        world.edit(&place(), |endpoints| endpoints["subsets"] = json!([]));
        world.settle();
        assert_eq!(seen(&world), ["a b c /  : 8080"]);
        let left = world.object(&place());
        world.delete(&web);
        world.settle();
        assert!(world.root.get(&place()).is_none());
        world.put(&left, &place());
        assert!((ROW.resync)(&world.root).contains(&web), "it may have gone while nobody led");
        world.settle();
        assert!(world.root.get(&place()).is_none());
    }

    #[test]
    fn ports_that_the_same_pods_answer_at_stand_together() {
        let mut world = World::with_nodes(1);
        let ports = json!([
            { "name": "http", "port": 80, "targetPort": "http" },
            { "name": "metrics", "port": 90, "targetPort": "metrics" },
            { "name": "fixed", "port": 443, "targetPort": 8443 },
        ]);
        world.create("", "services", service(json!({ "ports": ports })));
        world.create("", "pods", behind("a", &[("http", 8080), ("metrics", 9090)]));
        world.create("", "pods", behind("b", &[("http", 8080), ("metrics", 9090)]));
        world.create("", "pods", behind("c", &[("http", 8081)]));
        world.settle_quietly();
        let mut subsets = seen(&world);
        subsets.sort_unstable();
        assert_eq!(subsets, ["a b /  : 8080 9090", "a b c /  : 8443", "c /  : 8081"]);
    }

    #[test]
    fn a_headless_service_needs_no_port_and_names_its_hosts() {
        let mut world = World::with_nodes(1);
        world.create("", "services", service(json!({ "clusterIP": "None", "ports": [] })));
        let pod = world.create("", "pods", behind("a", &[]));
        let mut host = world.object(&pod);
        host["spec"]["hostname"] = "first".into();
        host["spec"]["subdomain"] = "web".into();
        world.put(&host, &pod);
        world.settle_quietly();
        assert_eq!(seen(&world), ["a /  : "]);
        let endpoints = world.object(&place());
        assert_eq!(json::text(&endpoints["subsets"][0]["addresses"][0], "hostname"), "first");
        assert_eq!(json::entry(&endpoints, "metadata.labels", HEADLESS), Some(""));
    }

    #[test]
    fn those_of_a_service_without_selector_are_left_alone() {
        let mut world = World::new();
        world.create("", "services", service(json!({ "selector": null })));
        let subsets = json!([{ "addresses": [{ "ip": "192.0.2.7" }], "ports": [{ "port": 5432, "protocol": "TCP" }] }]);
        world.create(
            "",
            "endpoints",
            json!({ "metadata": { "name": "web", "namespace": "default" }, "subsets": subsets }),
        );
        world.settle_quietly();
        assert_eq!(world.object(&place())["subsets"], subsets);
    }

    #[test]
    fn many_are_written_with_pauses() {
        const MANY: usize = 300;
        let mut world = World::with_nodes(3);
        world.create("", "services", service(json!({})));
        for i in 0..=MANY {
            world.create("", "pods", behind(&format!("p{i:03}"), &[]));
        }
        world.settle();
        world.advance(PAUSE);
        let ready = |world: &World| json::items(&world.object(&place())["subsets"][0], "addresses").len();
        assert_eq!(ready(&world), MANY + 1);
        world.advance(PAUSE);
        fall_ill(&mut world, "p000");
        assert_eq!(ready(&world), MANY, "the last change is long ago");
        fall_ill(&mut world, "p001");
        assert_eq!(ready(&world), MANY, "not at once");
        world.advance(PAUSE);
        assert_eq!(ready(&world), MANY - 1, "but soon");
        world.settle_quietly();
    }

    #[test]
    fn a_thousand_are_kept_those_that_are_ready_first() {
        let some = |count: usize| vec![Value::Null; count];
        for (before, after) in [
            (vec![(600, 400)], vec![(600, 400)]),
            (vec![(600, 500)], vec![(600, 400)]),
            (vec![(900, 10), (600, 10)], vec![(600, 0), (400, 0)]),
            (vec![(300, 300), (300, 500)], vec![(300, 150), (300, 250)]),
            (vec![(1, 0), (1, 0), (1001, 0)], vec![(1, 0), (1, 0), (998, 0)]),
        ] {
            let mut subsets: Vec<Subset> = before
                .iter()
                .map(|(ready, not)| Subset { addresses: some(*ready), not_ready: some(*not), ports: Vec::new() })
                .collect();
            let truncated = truncate(&mut subsets);
            let left: Vec<_> = subsets.iter().map(|subset| (subset.addresses.len(), subset.not_ready.len())).collect();
            assert_eq!((left, truncated), (after.clone(), before != after), "{before:?}");
        }
    }
}
