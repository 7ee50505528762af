//! Tests of tenant isolation in the network feed: budgets, ownership of Ingress hosts, and extreme objects.

mod gateways;
mod incremental;
mod statuses;

use control::Services;
use control::admission::{self, AdmissionOperation};
use control::network::INGRESS_CONTROLLER;
use control::network::claims::SHARE_ANNOTATION;
use control::object::private;
use prost::Message as _;
use rpc::pb::feed_item::Item;
use serde_json::{Value, json};
use state::resource::{
    CONFIG_MAPS, ENDPOINT_SLICES, INGRESS_CLASSES, INGRESSES, NAMESPACES, NETWORK_POLICIES, NODES, PODS, SERVICES,
};
use state::{Command, RaftEntryId, Resource, StoreTransactionOp};

use super::*;
use crate::leader::catch_panic;

/// A cluster state with a network feed compiler that follows it.
struct Fixture {
    root: State,
    compiler: FeedCompiler,
    settings: Arc<Settings>,
}

fn named(name: &str, mut object: Value) -> Value {
    let (namespace, short) = name.split_once('/').unwrap_or(("", name));
    object["metadata"]["namespace"] = namespace.into();
    object["metadata"]["name"] = short.into();
    object
}

fn rules(routes: &[(&str, &str)]) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let rule = |(host, path)| json!({"host": host, "http": {"paths": [{"path": path, "backend": backend}]}});
    json!({"spec": {"ingressClassName": "hactl", "rules": Value::from_iter(routes.iter().copied().map(rule))}})
}

impl Fixture {
    fn new() -> Self {
        let state = State::default();
        let mut cluster =
            Self { compiler: FeedCompiler::new(&state, Arc::default(), None), root: state, settings: Arc::default() };
        for namespace in ["a", "b", "c", "default"] {
            cluster.store(NAMESPACES, named(namespace, json!({})));
        }
        cluster.store(INGRESS_CLASSES, named("hactl", json!({"spec": {"controller": INGRESS_CONTROLLER}})));
        cluster
    }

    fn apply(&mut self, op: StoreTransactionOp) {
        let entry = RaftEntryId { term: 1, index: self.root.applied().index + 1 };
        let applied = self.root.apply(entry, &Command { ops: vec![op], ..Command::default() });
        assert_eq!(applied.outcome.rejection, None);
        self.compiler.update(&self.root);
    }

    fn cx(&self) -> ReconcileContext {
        Services::default().context(&self.root, Default::default(), self.root.revision(), self.settings.clone())
    }

    /// Writes an object without admission.
    fn store(&mut self, resource: Resource<'_>, object: Value) {
        let mut put = self.encode(resource, object);
        private::hide(&mut put);
        self.apply(StoreTransactionOp::put(put));
    }

    fn encode(&self, resource: Resource<'_>, mut object: Value) -> state::PutObjectOp {
        object["metadata"]["generation"] = (self.root.revision() + 1).into();
        object["metadata"]["uid"] =
            format!("{}/{}/{}", resource.name, objects::meta::namespace(&object), objects::meta::name(&object)).into();
        record::put(self.cx().kinds.by_resource(resource.group, resource.name).expect("a kind"), &object)
            .expect("complete")
    }

    /// Creates or replaces an Ingress as the API does.
    fn admit(&mut self, name: &str, ingress: Value) {
        self.admit_object(INGRESSES, named(name, ingress));
    }

    fn admit_object(&mut self, resource: Resource<'_>, mut object: Value) {
        let kinds = self.cx().kinds;
        let kind = kinds.by_resource(resource.group, resource.name).expect("a kind");
        let key = record::key(kind, objects::meta::namespace(&object), objects::meta::name(&object));
        let old = self.root.get(&key).map(|old| record::parse(old).expect("readable"));
        let mut request = admission::AdmissionRequest {
            kind,
            subresource: "",
            operation: if old.is_some() { AdmissionOperation::Update } else { AdmissionOperation::Create },
            object: &mut object,
            old: old.as_ref(),
            user: &Default::default(),
            now: Default::default(),
            seed: 0,
            settings: &Default::default(),
            services: &Default::default(),
        };
        admission::mutate(&mut request, &self.root).expect("admitted");
        self.store(resource, object);
    }

    fn item(&self, key: &str) -> Option<Item> {
        pb::FeedItem::decode(self.compiler.items.by_key.get(key)?.clone()).expect("an item").item
    }

    fn ingress(&self, name: &str) -> routing::Route {
        let Some(Item::Ingress(ingress)) = self.item(&format!("ingress/{name}")) else { panic!("{name} is missing") };
        rpc::routes::decode_ingress(&ingress)
    }

    fn routes(&self, name: &str) -> Vec<String> {
        let rules = self.ingress(name).rules.into_iter().filter(|rule| rule.path != routing::PathMatch::Default);
        rules.map(|rule| format!("{}{}", rule.host, rule.path.text())).collect()
    }

    /// Returns the number of ingress rules of a policy.
    fn allowed(&self, name: &str) -> usize {
        let Some(Item::Policy(policy)) = self.item(&format!("policy/{name}")) else { panic!("{name} is missing") };
        policy.ingress.expect("it isolates").rules.len()
    }

    /// Takes the warnings, and checks that a master that starts now would compile the same items.
    fn warnings(&mut self) -> Vec<String> {
        assert_eq!(self.compiler.items.digest, FeedCompiler::new(&self.root, Arc::default(), None).items.digest);
        let all = std::mem::take(&mut self.compiler.warnings).into_values().flatten();
        let mut all = Vec::from_iter(all.map(|one| format!("{}/{} {}", one.key.namespace, one.key.name, one.reason)));
        all.dedup();
        all
    }
}

#[test]
fn a_host_stays_with_the_namespace_that_claimed_it_first() {
    for route in [("shop.example", "/"), ("shop.example", "/login"), ("x.wild.example", "/"), ("", "/app/login")] {
        let mut cluster = Fixture::new();
        cluster.admit("a/old", rules(&[("own.example", "/")]));
        cluster.admit("b/shop", rules(&[("shop.example", "/"), ("*.wild.example", "/"), ("", "/app")]));
        let mut takeover = rules(&[("own.example", "/"), ("", "/other"), route]);
        takeover["metadata"]["annotations"] = json!({private::CLAIMS: r#"{"*":0}"#, SHARE_ANNOTATION: "*"});
        takeover["spec"]["tls"] = json!([{"hosts": ["shop.example"], "secretName": "s"}]);
        cluster.admit("a/old", takeover);
        assert_eq!(cluster.routes("a/old"), ["own.example/", "/other"], "{route:?}");
        assert_eq!((cluster.ingress("a/old").listeners.len(), cluster.routes("b/shop").len()), (0, 3));
        assert_eq!(cluster.warnings(), ["a/old HostAlreadyClaimed"]);
    }
}

#[test]
fn a_host_passes_on_only_when_its_namespace_shares_or_releases_it() {
    let mut cluster = Fixture::new();
    let shop = rules(&[("shop.example", "/")]);
    let mut other_class = shop.clone();
    other_class["spec"]["ingressClassName"] = "nginx".into();
    cluster.admit("c/shop", other_class);
    for name in ["b/first", "a/shop", "c/shop", "b/second"] {
        cluster.admit(name, shop.clone());
    }
    let served = |cluster: &Fixture| ["a/shop", "c/shop"].map(|name| cluster.routes(name).len());
    cluster.apply(StoreTransactionOp::delete(INGRESSES.key("b", "first")));
    assert_eq!((served(&cluster), cluster.routes("b/second").len()), ([0, 0], 1));
    let mut shared = shop;
    shared["metadata"]["annotations"] = json!({SHARE_ANNOTATION: "x, c"});
    cluster.admit("b/second", shared);
    assert_eq!(served(&cluster), [0, 1]);
    cluster.apply(StoreTransactionOp::delete(INGRESSES.key("b", "second")));
    assert_eq!(served(&cluster), [1, 0]);
    cluster.warnings();
}

#[test]
fn an_unrecorded_claim_is_served_and_the_record_of_an_unclaimed_host_gains_nothing() {
    let mut cluster = Fixture::new();
    let mut forged = rules(&[("own.example", "/")]);
    forged["metadata"]["annotations"] = json!({private::CLAIMS: r#"{"shop.example":0}"#});
    cluster.store(INGRESSES, named("c/old", forged));
    for (name, path) in [("a/shop", "/"), ("b/shop", "/blog")] {
        cluster.store(INGRESSES, named(name, rules(&[("shop.example", path)])));
    }
    cluster.admit("b/shop", rules(&[("shop.example", "/blog")]));
    cluster.admit("c/old", rules(&[("shop.example", "/")]));
    assert_eq!(["a/shop", "b/shop", "c/old"].map(|name| cluster.routes(name).len()), [1, 1, 0]);
}

#[test]
fn a_later_wildcard_certificate_and_default_backend_serve_only_their_own_hosts() {
    let mut cluster = Fixture::new();
    for namespace in ["a", "b"] {
        let mut ingress = rules(&[(&format!("{namespace}.example"), "/")]);
        ingress["spec"]["tls"] = json!([{"hosts": ["*.example"], "secretName": "s"}]);
        ingress["spec"]["defaultBackend"] = json!({"service": {"name": "web"}});
        cluster.admit(&format!("{namespace}/site"), ingress);
    }
    for (name, host, is_limited) in [("a/site", "*.example", false), ("b/site", "b.example", true)] {
        let ingress = cluster.ingress(name);
        assert_eq!(ingress.listeners, [routing::Listener { hosts: vec![host.into()], secret: "s".into() }]);
        let defaults = Vec::from_iter(ingress.rules.iter().filter(|rule| rule.path == routing::PathMatch::Default));
        assert!(!defaults.is_empty());
        assert_eq!(defaults.iter().all(|rule| !rule.host.is_empty()), is_limited);
    }
    assert!(cluster.warnings().is_empty());
}

#[test]
fn a_policy_over_budget_allows_nothing_and_affects_no_other() {
    let mut cluster = Fixture::new();
    let env = Value::from_iter((0..10_000).map(|index| json!({"name": format!("V{index}"), "value": "x"})));
    let container = json!({"env": env, "ports": [{"name": "p7", "containerPort": 80}]});
    let pod = json!({"spec": {"containers": [container]}, "status": {"podIP": "10.0.0.1"}});
    cluster.store(PODS, named("a/wide", pod));
    let policy = |name: &str, rule| named(name, json!({"spec": {"policyTypes": ["Ingress"], "ingress": [rule]}}));
    let ports =
        |count| json!({"ports": Value::from_iter((0..count).map(|index| json!({"port": format!("p{index}")})))});
    let peers = |first: u32| {
        let peer = |index| json!({"namespaceSelector": {"matchLabels": {"team": format!("t{index}")}}});
        json!({"from": Value::from_iter((first..first + 200).map(peer))})
    };
    for (name, rule, allowed) in [
        ("a/huge", ports(10_000), 0),
        ("a/large", ports(1000), 1),
        ("a/first", peers(0), 1),
        ("a/same", peers(0), 1),
        ("a/more", peers(200), 0),
        ("b/more", peers(200), 1),
    ] {
        cluster.store(NETWORK_POLICIES, policy(name, rule));
        assert_eq!(cluster.allowed(name), allowed, "{name}");
    }
    assert_eq!(cluster.warnings(), ["a/huge PolicyTooLarge", "a/more PolicyTooLarge"]);
    assert!(matches!(cluster.item("pod/a/wide"), Some(Item::Pod(peer)) if peer.groups.len() == 1));
    for name in ["first", "same"] {
        cluster.apply(StoreTransactionOp::delete(NETWORK_POLICIES.key("a", name)));
    }
    assert_eq!(cluster.allowed("a/more"), 1);
}

#[test]
fn the_newest_services_of_a_namespace_over_budget_are_left_out() {
    let mut cluster = Fixture::new();
    let ports = Value::from_iter((1..=60).map(|port| json!({"port": port})));
    let affinity = json!({"clientIP": {"timeoutSeconds": 1}});
    let endpoints = Value::from_iter((1..=100).map(|last| json!({"addresses": [format!("10.0.0.{last}")]})));
    let names = ["a/s5", "a/s4", "a/s3", "a/s2", "a/s1", "b/s1"];
    for (name, last) in names.into_iter().zip(5..) {
        let address = format!("10.96.0.{last}");
        let spec = json!({"clusterIPs": [address], "ports": ports, "sessionAffinityConfig": affinity});
        cluster.store(SERVICES, named(name, json!({"spec": spec})));
        let metadata = json!({"labels": {"kubernetes.io/service-name": &name[2..]}});
        let slice = named(name, json!({"metadata": metadata, "endpoints": endpoints}));
        cluster.store(ENDPOINT_SLICES, slice);
    }
    let served = |cluster: &Fixture| names.map(|name| cluster.item(&format!("service/{name}")).is_some());
    assert_eq!(served(&cluster), [true, true, true, true, false, true]);
    assert_eq!(cluster.warnings(), ["a/s1 NetworkLimitExceeded"]);
    cluster.apply(StoreTransactionOp::delete(ENDPOINT_SLICES.key("a", "s5")));
    assert_eq!(served(&cluster), [true; 6]);
}

#[test]
fn endpoints_lead_neither_to_the_node_itself_nor_into_a_metric() {
    let addresses = ["127.0.0.1", "::ffff:127.0.0.1", "::1", "169.254.169.254", "0.0.0.0", "10.0.0.1"];
    let endpoints = addresses.map(|address| json!({"addresses": [address], "targetRef": {"name": "a\"} 1\n"}}));
    let slice = items::slice(&named("a/s", json!({"endpoints": endpoints})), &Settings::default());
    assert_eq!(slice.endpoints, [pb::Endpoint { address: "10.0.0.1".into(), ready: true, ..Default::default() }]);
}

#[test]
fn only_the_pods_of_the_dns_service_have_a_fallback() {
    for (name, selector, expected) in [
        ("kube-system/kube-dns", json!({}), (pb::Builtin::Dns, false)),
        ("kube-system/kube-dns", json!({"app": "dns"}), (pb::Builtin::None, true)),
        ("kube-system/hactl-ingress", json!({"app": "firewall"}), (pb::Builtin::None, false)),
        ("a/kube-dns", json!({"app": "dns"}), (pb::Builtin::None, false)),
    ] {
        let item = items::service(&named(name, json!({"spec": {"selector": selector}})), false);
        assert_eq!((item.builtin(), item.has_dns_fallback), expected, "{name} {selector}");
    }
}

#[test]
fn port_80_leads_to_the_pods_of_a_service_only_if_it_was_granted_to_it_alone() {
    for (reason, expected) in [("Granted", false), ("Exclusive", true)] {
        let condition = json!({
            "type": "hactl.io/PortsOnNodes", "status": "True", "reason": reason, "message": "80/TCP",
            "lastTransitionTime": "2020-01-01T00:00:00Z",
        });
        let spec = json!({"type": "LoadBalancer", "selector": {"a": "b"}, "ports": [{"port": 80, "protocol": "TCP"}]});
        let service =
            json!({"apiVersion": "v1", "kind": "Service", "spec": spec, "status": {"conditions": [condition]}});
        assert_eq!(items::service(&named("a/web", service), false).ports[0].is_published, expected, "{reason}");
    }
}

#[test]
fn nodes_get_the_real_address_of_a_master_on_loopback() {
    let metadata = json!({"labels": {"kubernetes.io/service-name": "kubernetes"}});
    let slice = json!({"metadata": metadata, "endpoints": [{"addresses": ["10.96.0.1"]}]});
    for (name, expected) in [("default/s", "127.0.0.1"), ("a/s", "10.96.0.1")] {
        assert_eq!(items::slice(&named(name, slice.clone()), &Settings::default()).endpoints[0].address, expected);
    }
}

#[test]
fn a_panic_fails_one_object() {
    assert_eq!(catch_panic("network", Key::default(), || -> u8 { panic!("a fault") }), None);
}

#[test]
fn extreme_objects_compile_to_bounded_items_and_rules() {
    let resources = ["nodes", "pods", "services", "endpointslices", "networkpolicies", "ingresses", "secrets"];
    for seed in objects::extreme::seeds(0..4) {
        let mut cluster = Fixture::new();
        for extreme in objects::extreme::scene_of(seed, &resources) {
            let mut object = extreme.object.clone();
            if extreme.kind.plural == "ingresses" {
                object["spec"]["ingressClassName"] = "hactl".into();
            }
            let before = cluster.compiler.items.clone();
            let entry = cluster.root.applied().index + 1;
            let ops = vec![StoreTransactionOp::put(record::put(extreme.kind, &object).expect("complete"))];
            // Another object may hold the same address.
            cluster.root.apply(RaftEntryId { term: 1, index: entry }, &Command { ops, ..Command::default() });
            cluster.compiler.update(&cluster.root);
            let bytes: usize = cluster.compiler.items.diff_from(&before).iter().map(|entry| entry.item.len()).sum();
            assert!(bytes <= 4 << 20, "{bytes} bytes for {extreme}");
        }
        assert!(!cluster.warnings().iter().any(|warning| warning.ends_with("InternalError")), "seed {seed}");
        let entries = cluster.compiler.items.diff_from(&FeedSnapshot::default());
        let script = proxy::bench::rules_for(pb::FeedUpdate { entries, full: true, ..Default::default() }, "default");
        assert!(script.expect("no rule panics").len() <= 32 << 20, "seed {seed}");
    }
}

#[test]
fn a_quarantined_policy_isolates_its_whole_namespace() {
    let mut cluster = Fixture::new();
    objects::quarantine::load(&"networkpolicies/a/fatal  a\n".repeat(2));
    let spec = json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"], "ingress": [{}]});
    cluster.store(NETWORK_POLICIES, named("a/fatal", json!({"spec": spec})));

    let nothing = Some(pb::PolicyRules::default());
    let isolating = pb::Policy { selector: String::new(), ingress: nothing.clone(), egress: nothing };
    assert_eq!(cluster.item("policy/a/fatal"), Some(Item::Policy(isolating)));
}

#[test]
fn an_auth_url_follows_the_service_and_the_policies_of_its_server() {
    let mut cluster = Fixture::new();
    let mut ingress = rules(&[("shop.example", "/")]);
    ingress["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/auth-url": "http://login.b.svc/"});
    let is_closed =
        |cluster: &Fixture| matches!(cluster.ingress("a/shop").filters[..], [routing::Filter::Closed { .. }]);
    cluster.admit("a/shop", ingress);
    assert!(is_closed(&cluster));

    let service = json!({"spec": {"selector": {"app": "login"}, "ports": [{"port": 80}]}});
    cluster.store(SERVICES, named("b/login", service));
    assert!(!is_closed(&cluster));
    cluster.store(NETWORK_POLICIES, named("b/deny", json!({"spec": {"policyTypes": ["Ingress"]}})));
    assert!(is_closed(&cluster));
    assert_eq!(cluster.warnings(), ["a/shop NotServed"]);
}

#[test]
fn only_password_hashes_of_a_secret_reach_the_nodes() {
    // The values are `{SHA}x` and `token`.
    let secret = items::secret(&json!({"data": {"ann": "e1NIQX14", "api-key": "dG9rZW4="}}));
    assert_eq!(secret.passwords, [pb::PasswordHash { user: "ann".into(), hash: "{SHA}x".into() }, Default::default()]);
}

#[test]
fn egress_rules_see_dns_as_pods_of_kube_system() {
    let dns = json!({"matchLabels": {"k8s-app": "kube-dns"}});
    let expression = |operator| json!({"matchExpressions": [{"key": "k8s-app", "operator": operator}]});
    let system = json!({"matchLabels": {"tier": "system"}});
    for (namespace, peer, expected) in [
        ("a", json!({"namespaceSelector": {}}), true),
        ("a", json!({"namespaceSelector": system, "podSelector": dns}), true),
        ("a", json!({"namespaceSelector": {"matchLabels": {"tier": "web"}}, "podSelector": dns}), false),
        ("a", json!({"namespaceSelector": {}, "podSelector": expression("Exists")}), true),
        ("a", json!({"namespaceSelector": {}, "podSelector": expression("DoesNotExist")}), false),
        ("a", json!({"podSelector": dns}), false),
        ("kube-system", json!({"podSelector": dns}), true),
        ("kube-system", json!({"podSelector": {}}), true),
    ] {
        let mut cluster = Fixture::new();
        let rule = json!({"to": [peer], "ports": [{"port": "dns", "protocol": "UDP"}]});
        let policy = json!({"spec": {"policyTypes": ["Egress"], "egress": [rule]}});
        cluster.store(NAMESPACES, named("kube-system", json!({})));
        cluster.store(NETWORK_POLICIES, named(&format!("{namespace}/dns"), policy));
        cluster.store(NAMESPACES, named("kube-system", json!({"metadata": {"labels": {"tier": "system"}}})));

        let Some(Item::Policy(policy)) = cluster.item(&format!("policy/{namespace}/dns")) else { panic!("no policy") };
        let rule = &policy.egress.expect("it isolates").rules[0];
        assert_eq!(rule.dns, expected, "{peer} in {namespace}");
        assert_eq!(rule.ports[0].group, Some(0xfafc_cc20_be3a_abbc), "nodes know the port by this ID");
    }
}

#[test]
fn only_the_valid_dns_records_of_kube_system_are_served() {
    let names = |cluster: &Fixture| {
        let Some(Item::Cluster(item)) = cluster.item("cluster") else { panic!("the item is missing") };
        Vec::from_iter(item.dns_records.into_iter().map(|record| record.name))
    };
    let mut cluster = Fixture::new();
    cluster.store(NAMESPACES, named("kube-system", json!({})));
    for (name, hosts) in [("kube-system/hactl-dns", "wrong\n10.0.0.5 nas git"), ("a/hactl-dns", "10.0.0.6 bank")] {
        cluster.store(CONFIG_MAPS, named(name, json!({"data": {"hosts": hosts}})));
    }
    assert_eq!(names(&cluster), ["git", "nas"]);
    assert_eq!(cluster.warnings(), ["kube-system/hactl-dns InvalidDNSRecords"]);

    cluster.apply(StoreTransactionOp::delete(CONFIG_MAPS.key("kube-system", "hactl-dns")));
    assert!(names(&cluster).is_empty());
}

#[tokio::test(start_paused = true)]
async fn only_a_change_soon_after_an_update_waits() {
    for (changed_ms, sent_ms) in [(10, 100), (150, 150)] {
        let (sender, mut compiled) = watch::channel(CompiledFeed::default());
        let start = Instant::now();
        let change = async {
            tokio::time::sleep(Duration::from_millis(changed_ms)).await;
            sender.send_modify(|_| {});
        };
        tokio::join!(next_change(&mut compiled, Duration::from_millis(100)), change);
        assert_eq!(start.elapsed(), Duration::from_millis(sent_ms));
    }
}

#[test]
fn nodes_and_policy_peers_have_both_families() {
    let mut cluster = Fixture::new();
    let addresses = ["2001:db8::1", "192.0.2.1"].map(|address| json!({"type": "InternalIP", "address": address}));
    let spec = json!({"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24", "fd00::/64"]});
    cluster.store(NODES, named("n1", json!({"spec": spec, "status": {"addresses": addresses}})));
    let Some(Item::Node(node)) = cluster.item("node/n1") else { panic!("the node is missing") };
    assert_eq!([node.address, node.secondary_address], ["2001:db8::1", "192.0.2.1"]);
    assert_eq!([node.subnet, node.secondary_subnet], ["10.244.0.0/24", "fd00::/64"]);

    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]});
    cluster.store(NETWORK_POLICIES, named("a/all", json!({"spec": spec})));
    let status = json!({"podIP": "10.244.0.2", "podIPs": [{"ip": "10.244.0.2"}, {"ip": "fd00::2"}]});
    cluster.store(PODS, named("a/web", json!({"status": status})));
    let Some(Item::Pod(peer)) = cluster.item("pod/a/web") else { panic!("the pod is missing") };
    assert_eq!(peer.addresses, ["10.244.0.2", "fd00::2"]);
}

#[test]
fn the_feed_has_the_ipv6_ranges_that_were_added() {
    let mut cluster = Fixture::new();
    let settings = Arc::make_mut(&mut cluster.settings);
    settings.cluster_cidr.secondary = "fd00:244::/56".parse().ok();
    settings.service_cidr.secondary = "fd00:96::/112".parse().ok();
    cluster.compiler.set_settings(&cluster.root, cluster.settings.clone());

    let Some(Item::Cluster(network)) = cluster.item("cluster") else { panic!("the item is missing") };
    assert_eq!(network.secondary_pods, "fd00:244::/56");
    assert_eq!(network.secondary_services, "fd00:96::/112");
}

#[test]
fn the_endpoint_limit_of_a_service_applies_to_each_family() {
    let mut cluster = Fixture::new();
    // This many ports leave room for 100 endpoints.
    let ports = Value::from_iter((1..=1000).map(|port| json!({"port": port})));
    let spec = json!({"clusterIPs": ["10.96.0.9", "fd00:96::9"], "ports": ports});
    cluster.store(SERVICES, named("a/web", json!({"spec": spec})));

    let metadata = json!({"labels": {"kubernetes.io/service-name": "web"}});
    for (name, prefix, fits) in [("a/x", "10.0.0.", true), ("a/y", "fd00::", true), ("a/z", "fd01::", false)] {
        let endpoints = Value::from_iter((1..=51).map(|index| json!({"addresses": [format!("{prefix}{index}")]})));
        let slice = named(name, json!({"metadata": metadata, "endpoints": endpoints}));
        cluster.store(ENDPOINT_SLICES, slice);
        assert_eq!(cluster.warnings().is_empty(), fits, "{name}");
    }
}

#[test]
fn no_ipv6_endpoint_leads_to_a_metadata_service() {
    let addresses = ["fd00:ec2::254", "FD00:EC2:0::23", "fd20:ce::254", "::ffff:169.254.169.254", "fd00::1"];
    let endpoints = addresses.map(|address| json!({"addresses": [address]}));
    let slice = crate::network::items::slice(&json!({"endpoints": endpoints}), &Settings::default());
    assert_eq!(Vec::from_iter(slice.endpoints.into_iter().map(|endpoint| endpoint.address)), ["fd00::1"]);
}

#[test]
fn changed_settings_reach_the_feed_as_if_it_had_started_with_them() {
    let mut cluster = Fixture::new();
    let before = cluster.compiler.items.digest;
    Arc::make_mut(&mut cluster.settings).network.access_log = true;
    assert!(!cluster.compiler.has_settings(&cluster.settings));

    cluster.compiler.set_settings(&cluster.root, cluster.settings.clone());
    assert_ne!(cluster.compiler.items.digest, before);
    assert_eq!(cluster.compiler.items.digest, FeedCompiler::new(&cluster.root, cluster.settings, None).items.digest);
}
