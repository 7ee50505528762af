//! Tests of Gateway API in the feed: references, ownership of hosts, budgets and unreadable objects.

use base64::Engine as _;
use control::network::gateway::{CLASSES, GATEWAYS, GRANTS, HTTP_ROUTES, TLS_POLICIES};
use control::object::json;
use control::registry::definition_status;
use routing::gateway::{ListenerProtocol, RouteSet};
use state::Resource;
use state::resource::{CRDS, INGRESSES, NAMESPACES, SECRETS, SERVICES};

use super::*;

pub fn key(resource: Resource<'_>, name: &str) -> Key {
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    resource.key(namespace, name)
}

/// Returns a Gateway that admits all namespaces. It has an HTTP listener for each host; "" is any host.
pub fn listeners(hosts: &[&str]) -> Value {
    let all = hosts.iter().enumerate().map(|(index, host)| {
        let allowed = json!({"namespaces": {"from": "All"}});
        let mut listener =
            json!({"name": format!("l{index}"), "port": 80, "protocol": "HTTP", "allowedRoutes": allowed});
        if !host.is_empty() {
            listener["hostname"] = (*host).into();
        }
        listener
    });
    json!({"spec": {"gatewayClassName": "hactl", "listeners": Value::from_iter(all)}})
}

pub fn with_certificate(mut gateway: Value, namespace: &str, name: &str) -> Value {
    for listener in json::list(&mut gateway, "spec.listeners") {
        listener["protocol"] = "HTTPS".into();
        listener["tls"] = json!({"certificateRefs": [{"namespace": namespace, "name": name}]});
    }
    gateway
}

/// Returns a route from a Gateway to the Service `web`.
pub fn route(parent: &str, hosts: &[&str]) -> Value {
    let Key { namespace, name, .. } = key(GATEWAYS, parent);
    let rules = json!([{"backendRefs": [{"name": "web", "port": 80}]}]);
    json!({"spec": {"parentRefs": [{"namespace": namespace, "name": name}], "hostnames": hosts, "rules": rules}})
}

pub fn grant(namespace: &str) -> Value {
    let from =
        ["Gateway", "HTTPRoute"].map(|kind| json!({"group": gateway::GROUP, "kind": kind, "namespace": namespace}));
    let to = ["Secret", "Service"].map(|kind| json!({"group": "", "kind": kind}));
    json!({"spec": {"from": from, "to": to}})
}

pub fn tls_policy(service: &str, config_map: &str) -> Value {
    let reference = |kind: &str, name: &str| json!([{"group": "", "kind": kind, "name": name}]);
    let validation = json!({"hostname": "web.example", "caCertificateRefs": reference("ConfigMap", config_map)});
    json!({"spec": {"targetRefs": reference("Service", service), "validation": validation}})
}

pub fn certificate() -> rpc::pki::CertifiedKeyPem {
    rpc::pki::authority::self_signed_server("web.example", Duration::from_secs(3600), 1 << 30).expect("a certificate")
}

pub fn tls_secret() -> Value {
    let pair = certificate();
    let encode = |pem: &str| base64::prelude::BASE64_STANDARD.encode(pem);
    json!({"data": {"tls.crt": encode(&pair.certificate_pem), "tls.key": encode(&pair.key_pem)}})
}

/// Returns a Service that names a Gateway as its controller.
pub fn owned_service(gateway: &str) -> Value {
    let owners = json!([{"uid": format!("gateways/{gateway}"), "controller": true}]);
    json!({"metadata": {"ownerReferences": owners}, "spec": {"ports": [{"port": 80}]}})
}

impl Fixture {
    /// Returns a cluster with the classes `hactl` and `other`, and the Service `b/web`.
    pub fn with_gateway_api() -> Self {
        let mut cluster = Self::new();
        for mut definition in gateway::crds::definitions().expect("definitions") {
            cluster.cx().kinds.by_resource(CRDS.group, CRDS.name).expect("a kind").default(&mut definition);
            definition_status::update(&mut definition, None, &cluster.root, Default::default());
            cluster.store(CRDS, definition);
        }

        cluster.put(CLASSES, "hactl", json!({"spec": {"controllerName": gateway::CONTROLLER}}));
        cluster.put(CLASSES, "other", json!({"spec": {"controllerName": "example.com/other"}}));
        cluster.store(SERVICES, named("b/web", json!({"spec": {"ports": [{"port": 80}]}})));
        cluster
    }

    /// Creates or replaces an object of Gateway API as the API does.
    pub fn put(&mut self, resource: Resource<'_>, name: &str, object: Value) {
        self.admit_object(resource, named(name, object));
    }

    /// Writes all statuses as the leader does, and checks that nothing remains to be written.
    pub fn write_statuses(&mut self) {
        for is_first_round in [true, false] {
            for key in Vec::from_iter(self.compiler.results.statuses.keys().cloned()) {
                let cx = self.cx();
                let status = self.compiler.results.statuses.get(&key);
                let Some(write) = status.and_then(|status| status.write(&self.root, &key, &cx)) else { continue };
                assert!(is_first_round, "{key} is written again");
                for op in admission::admit_now(write, &self.root, &cx, &Default::default()).expect("admitted").ops {
                    self.apply(op);
                }
            }
        }
    }

    pub fn status(&mut self, resource: Resource<'_>, name: &str) -> Value {
        self.write_statuses();
        record::parse(self.root.get(&key(resource, name)).expect("stored")).expect("readable")["status"].take()
    }

    fn route_set(&self, name: &str) -> RouteSet {
        match self.item(&format!("httproute/{name}")) {
            Some(Item::RouteSet(item)) => rpc::routes::decode_route_set(&item),
            _ => RouteSet::default(),
        }
    }

    fn host_grant(&self, name: &str) -> Value {
        match self.item(&format!("host/{name}")) {
            Some(Item::Host(item)) => json!(rpc::routes::decode_grant(&item)),
            _ => Value::Null,
        }
    }

    fn serves(&self, route: &str) -> bool {
        !self.route_set(route).attachments.is_empty()
    }

    fn open_listeners(&self, name: &str) -> usize {
        let Some(Item::Gateway(item)) = self.item(&format!("gateway/{name}")) else { panic!("{name} is missing") };
        let listeners = rpc::routes::decode_gateway(&item).listeners;
        listeners.iter().filter(|listener| listener.protocol != ListenerProtocol::Closed).count()
    }
}

#[test]
fn grants_and_namespace_labels_take_effect_at_once() {
    let mut cluster = Fixture::with_gateway_api();
    let mut front = with_certificate(listeners(&[""]), "b", "tls");
    let allowed = json!({"from": "Selector", "selector": {"matchLabels": {"web": "yes"}}});
    front["spec"]["listeners"][0]["allowedRoutes"]["namespaces"] = allowed;
    let mut shop = route("a/front", &[]);
    shop["spec"]["rules"][0]["backendRefs"][0]["namespace"] = "b".into();
    cluster.put(GATEWAYS, "a/front", front);
    cluster.put(HTTP_ROUTES, "a/shop", shop);
    cluster.store(SECRETS, named("b/tls", tls_secret()));
    cluster.store(NAMESPACES, named("a", json!({"metadata": {"labels": {"web": "yes"}}})));

    let granted =
        |cluster: &Fixture| (cluster.route_set("a/shop").services().count(), cluster.item("secret/b/tls").is_some());
    cluster.put(GRANTS, "b/all", grant("a"));
    assert_eq!(granted(&cluster), (1, true));
    cluster.apply(StoreTransactionOp::delete(key(GRANTS, "b/all")));
    assert_eq!(granted(&cluster), (0, false));

    assert!(cluster.serves("a/shop"));
    cluster.store(NAMESPACES, named("a", json!({})));
    assert!(!cluster.serves("a/shop"));
}

#[test]
fn a_listener_needs_a_matching_key_and_a_host_of_its_own() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.admit("b/shop", rules(&[("shop.example", "/")]));
    cluster.put(GATEWAYS, "a/front", with_certificate(listeners(&["own.example", "shop.example"]), "a", "tls"));
    let secret = SECRETS.key("a", "tls");
    let hosts = &cluster.compiler.results.certificates[&key(GATEWAYS, "a/front")].secrets[&secret];
    assert_eq!(Vec::from_iter(hosts), ["own.example"]);

    let mut mismatched = tls_secret();
    mismatched["data"]["tls.key"] = tls_secret()["data"]["tls.key"].take();
    for (data, open) in [(tls_secret(), 1), (mismatched, 0)] {
        cluster.store(SECRETS, named("a/tls", data));
        assert_eq!((cluster.open_listeners("a/front"), cluster.compiler.results.expiries.len()), (open, open));
    }
}

#[test]
fn only_the_service_of_a_served_gateway_leads_to_the_edge() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    let names = ["a/gateway-front", "a/forged", "b/gateway-front"];
    for name in names {
        cluster.store(SERVICES, named(name, owned_service("a/front")));
    }
    let builtin = |cluster: &Fixture| {
        let items = names.map(|name| cluster.item(&format!("service/{name}")));
        items.map(|item| matches!(item, Some(Item::Service(service)) if service.builtin() == pb::Builtin::Gateway))
    };
    assert_eq!(builtin(&cluster), [true, false, false]);
    cluster.put(CLASSES, "hactl", json!({"spec": {"controllerName": "example.com/other"}}));
    assert_eq!(builtin(&cluster), [false; 3]);
}

#[test]
fn an_old_route_takes_no_host_by_an_edit_a_forged_record_or_a_change_of_class() {
    let mut cluster = Fixture::with_gateway_api();
    let mut foreign = listeners(&["shop.example"]);
    foreign["spec"]["gatewayClassName"] = "other".into();
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    cluster.put(HTTP_ROUTES, "a/edited", route("a/front", &["own.example"]));
    cluster.put(GATEWAYS, "a/moved", listeners(&["shop.example"]));
    cluster.put(HTTP_ROUTES, "a/dormant", route("a/moved", &["shop.example"]));
    cluster.put(GATEWAYS, "a/moved", foreign);
    cluster.write_statuses();
    cluster.admit("b/shop", rules(&[("shop.example", "/")]));

    let mut forged = route("a/front", &["shop.example"]);
    forged["metadata"]["annotations"] = json!({private::CLAIMS: r#"{"shop.example":1}"#});
    cluster.put(HTTP_ROUTES, "a/edited", forged);
    cluster.put(GATEWAYS, "a/moved", listeners(&["shop.example"]));
    for _ in 0..2 {
        assert_eq!(["a/edited", "a/dormant"].map(|name| cluster.serves(name)), [false; 2]);
        assert_eq!((cluster.routes("b/shop").len(), cluster.open_listeners("a/moved")), (1, 0));
        cluster.write_statuses();
    }
}

#[test]
fn a_namespace_keeps_its_host_from_an_ingress_to_a_route_and_while_the_gateway_is_replaced() {
    let mut cluster = Fixture::with_gateway_api();
    for name in ["b/shop", "c/waiting"] {
        cluster.admit(name, rules(&[("shop.example", "/")]));
    }
    let mut shop = route("a/front", &["shop.example"]);
    cluster.put(HTTP_ROUTES, "b/shop", shop.clone());
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    for deleted in [INGRESSES.key("b", "shop"), key(GATEWAYS, "a/front")] {
        cluster.write_statuses();
        cluster.apply(StoreTransactionOp::delete(deleted));
        assert!(cluster.routes("c/waiting").is_empty());
    }

    cluster.write_statuses();
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    assert!(cluster.serves("b/shop"));
    shop["metadata"]["annotations"] = json!({SHARE_ANNOTATION: "c"});
    cluster.put(HTTP_ROUTES, "b/shop", shop);
    assert_eq!(cluster.routes("c/waiting").len(), 1);
}

#[test]
fn a_listener_and_its_routes_share_their_hosts_only_with_each_other() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&["*.example.com"]));
    cluster.put(GATEWAYS, "c/own", listeners(&[""]));
    cluster.put(HTTP_ROUTES, "b/shop", route("a/front", &["shop.example.com"]));
    cluster.put(GATEWAYS, "a/front", listeners(&["*.example.com", "shop.example.com"]));
    assert!(cluster.serves("b/shop"));
    assert_eq!(cluster.open_listeners("a/front"), 2);

    for (parent, host, is_served) in [
        ("a/front", "shop.example.com", false),
        ("a/front", "x.y.example.com", true),
        ("c/own", "x.y.example.com", false),
        ("c/own", "*.y.example.com", false),
    ] {
        cluster.put(HTTP_ROUTES, "c/blog", route(parent, &[host]));
        assert_eq!(cluster.serves("c/blog"), is_served, "{host} on {parent}");
    }
}

#[test]
fn the_wildcard_of_an_ingress_does_not_grow_into_an_earlier_host() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.admit("a/wild", rules(&[("*.example.com", "/")]));
    cluster.admit("b/early", rules(&[("x.y.example.com", "/")]));
    cluster.put(GATEWAYS, "a/front", listeners(&["*.example.com"]));
    cluster.admit("b/late", rules(&[("z.y.example.com", "/")]));
    assert_eq!(["b/early", "b/late"].map(|name| cluster.routes(name).len()), [1, 0]);
}

#[test]
fn a_rejected_claim_never_takes_a_host_that_was_granted_later() {
    const HOST: &str = "shop.example.com";
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&["*.example.com"]));
    cluster.put(GATEWAYS, "c/own", listeners(&[""]));
    cluster.admit("c/waiting", rules(&[(HOST, "/"), ("*.example.com", "/")]));
    cluster.put(HTTP_ROUTES, "c/old", route("c/own", &[HOST]));
    cluster.put(HTTP_ROUTES, "b/shop", route("a/front", &[HOST]));
    cluster.write_statuses();

    for name in ["c/new", "c/old"] {
        cluster.put(HTTP_ROUTES, name, route("a/front", &[HOST]));
        assert_eq!(["b/shop", name].map(|name| cluster.serves(name)), [true, false], "{name}");
    }
    cluster.apply(StoreTransactionOp::delete(key(GATEWAYS, "a/front")));
    assert_eq!(cluster.routes("c/waiting"), ["*.example.com/"]);
}

#[test]
fn the_wildcard_of_a_top_level_domain_blocks_no_site() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&["*.com"]));
    cluster.admit("b/shop", rules(&[("shop.example.com", "/")]));
    assert_eq!(cluster.routes("b/shop").len(), 1);
}

#[test]
fn a_namespace_that_a_listener_admits_may_use_its_host_on_the_other_listeners() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&["", "shop.example"]));
    let routes = [("b/redirect", "l0"), ("b/shop", "l1"), ("c/redirect", "l0")];
    for (name, listener) in routes {
        let mut object = route("a/front", &["shop.example"]);
        object["spec"]["parentRefs"][0]["sectionName"] = listener.into();
        cluster.put(HTTP_ROUTES, name, object);
    }
    assert_eq!(routes.map(|(name, _)| cluster.serves(name)), [true, true, false]);
}

#[test]
fn deleting_the_builtin_class_changes_no_item() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    cluster.put(HTTP_ROUTES, "b/shop", route("a/front", &["shop.example"]));
    let before = cluster.compiler.items.digest;
    cluster.apply(StoreTransactionOp::delete(key(CLASSES, "hactl")));
    assert!(cluster.serves("b/shop"));
    assert_eq!(cluster.compiler.items.digest, before);
}

#[test]
fn no_route_copies_an_overlong_listener_name() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(HTTP_ROUTES, "b/shop", route("a/front", &[]));
    for (length, is_served) in [(253, true), (254, false)] {
        let mut front = listeners(&[""]);
        front["spec"]["listeners"][0]["name"] = "x".repeat(length).into();
        cluster.put(GATEWAYS, "a/front", front);
        assert_eq!(cluster.serves("b/shop"), is_served);
    }
}

#[test]
fn routes_pay_for_listeners_times_hosts_times_matches_from_the_budget_of_ingresses() {
    let mut cluster = Fixture::with_gateway_api();
    let mut front = listeners(&[""; 60]);
    for (listener, port) in json::list(&mut front, "spec.listeners").iter_mut().zip(1..) {
        listener["port"] = json!(port);
    }
    cluster.put(GATEWAYS, "a/front", front);
    cluster.admit("b/large", rules(&vec![("large.example", "/"); 3000]));

    let mut wide = route("a/front", &[]);
    wide["spec"]["hostnames"] = (0..16).map(|index| format!("h{index}.example")).collect();
    wide["spec"]["rules"][0]["matches"] =
        (0..64).map(|index| json!({"path": {"value": format!("/{index}")}})).collect();
    cluster.put(HTTP_ROUTES, "b/wide", wide);
    assert!(!cluster.serves("b/wide"));
    assert_eq!(cluster.status(HTTP_ROUTES, "b/wide")["parents"][0]["conditions"][0]["reason"], "LimitExceeded");
    assert_eq!(cluster.warnings(), ["b/wide NetworkLimitExceeded"]);

    cluster.apply(StoreTransactionOp::delete(INGRESSES.key("b", "large")));
    assert!(cluster.serves("b/wide"));
}

#[test]
fn a_quarantined_tls_policy_closes_the_services_of_its_namespace() {
    let mut cluster = Fixture::with_gateway_api();
    objects::quarantine::load(&"backendtlspolicies/b/fatal  b\n".repeat(2));
    cluster.put(TLS_POLICIES, "b/fatal", tls_policy("web", "ca"));
    cluster.store(SERVICES, named("b/later", json!({})));

    let Some(Item::BackendTlsPolicy(item)) = cluster.item("backendtlspolicy/b/fatal") else { panic!("it is missing") };
    let policy = rpc::routes::decode_tls_policy(&item);
    assert_eq!((policy.targets.len(), policy.validation), (2, None));
}

#[test]
fn a_problem_of_a_node_becomes_an_event_of_its_route() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(HTTP_ROUTES, "b/shop", route("a/front", &[]));
    let problem = pb::ProxyWarning { about: "httproute/b/shop".into(), ..Default::default() };
    let event = problem_event(&cluster.root, "node-1", &problem, &mut cluster.cx()).expect("an Event");
    assert!(event.keys().all(|key| key.namespace == "b" && key.name.starts_with("shop.")));
}

#[test]
fn further_routes_parse_no_gateway_grant_or_service_again() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    cluster.put(GRANTS, "b/all", grant("a"));
    let cache = gateway::cache::Cache::default();
    for name in ["a/one", "a/two"] {
        let mut object = named(name, route("a/front", &[]));
        object["spec"]["rules"][0]["backendRefs"][0]["namespace"] = "b".into();
        let cached = gateway::route::translate_cached(&cluster.root, &cache, gateway::RouteKind::Http, &object);
        assert_eq!(cached, gateway::route::translate(&cluster.root, gateway::RouteKind::Http, &object));
        assert_eq!(cache.misses(), 6, "Gateway, class, listener, grants, granted names and Service");
    }
}

#[test]
fn an_edit_of_a_gateway_translates_no_route_beyond_the_estimated_budget() {
    let mut cluster = Fixture::with_gateway_api();
    let mut large = route("a/front", &[]);
    large["spec"]["padding"] = vec!["RegularExpression"; 3000].into();
    for index in 0..5 {
        cluster.put(HTTP_ROUTES, &format!("b/r{index}"), large.clone());
    }
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    let routes = cluster.compiler.results.statuses.iter().filter(|(key, _)| key.resource == HTTP_ROUTES.name);
    assert_eq!(routes.filter(|(_, status)| status.compiled_at == cluster.root.revision()).count(), 2);

    cluster.apply(StoreTransactionOp::delete(key(HTTP_ROUTES, "b/r0")));
    assert_eq!(["b/r2", "b/r3"].map(|name| cluster.serves(name)), [true, false]);
    assert_eq!(cluster.compiler.items, FeedCompiler::new(&cluster.root, Arc::default(), None).items);
}

#[test]
fn tiny_tls_policies_pay_for_their_tls_configurations() {
    let mut cluster = Fixture::with_gateway_api();
    let mut policy = tls_policy("web", "");
    policy["spec"]["validation"] = json!({"hostname": "web.example", "wellKnownCACertificates": "System"});
    for index in 0..1024 {
        let put = cluster.encode(TLS_POLICIES, named(&format!("b/p{index}"), policy.clone()));
        let entry = RaftEntryId { term: 1, index: cluster.root.applied().index + 1 };
        cluster.root.apply(entry, &Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() });
    }
    cluster.compiler.update(&cluster.root);
    let policies = cluster.compiler.results.statuses.iter().filter(|(key, _)| key.resource == TLS_POLICIES.name);
    let admitted = policies.filter(|(_, status)| status.is_admitted).count();
    assert!((990..1024).contains(&admitted), "{admitted}");
}

#[test]
fn a_listeners_host_is_granted_only_to_the_routes_that_it_admits() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&["", "shop.example", "*.example.com"]));
    for (name, listener) in [("b/shop", "l1"), ("c/any", "l0"), ("c/wild", "l2")] {
        let mut object = route("a/front", &[]);
        object["spec"]["parentRefs"][0]["sectionName"] = listener.into();
        cluster.put(HTTP_ROUTES, name, object);
    }
    for (name, admitted) in [("shop.example", "b"), ("*.example.com", "c"), ("**.example.com", "c")] {
        assert_eq!(cluster.host_grant(name), json!({"namespaces": ["a"], "gateways": {"a/front": [admitted]}}));
    }

    cluster.apply(StoreTransactionOp::delete(key(HTTP_ROUTES, "b/shop")));
    assert_eq!(cluster.host_grant("shop.example"), json!({"namespaces": ["a"], "gateways": {}}));
    cluster.apply(StoreTransactionOp::delete(key(GATEWAYS, "a/front")));
    assert!(cluster.host_grant("shop.example").is_null());
}

#[test]
fn a_listener_grants_no_host_of_another_namespace() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.admit("b/shop", rules(&[("shop.example", "/")]));
    cluster.put(GATEWAYS, "c/own", listeners(&["shop.example"]));
    cluster.put(HTTP_ROUTES, "c/any", route("c/own", &[]));
    cluster.put(HTTP_ROUTES, "c/named", route("c/own", &["shop.example"]));
    assert_eq!(cluster.host_grant("shop.example"), json!({"namespaces": ["b"], "gateways": {}}));
}
