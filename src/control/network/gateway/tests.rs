//! Tests of the translators. Objects are stored without validation or defaults, as a lax CRD would store them.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use routing::gateway::{AltName, ListenerProtocol};
use routing::{Condition, Filter, HeaderEdits, PathEdit, PathMatch, Route, UrlRedirect, ValueMatch};
use serde_json::json;
use state::Resource;
use state::resource::{CONFIG_MAPS, NAMESPACES, SECRETS, SERVICES};

use super::*;
use crate::harness::{ControllerTestHarness, with};
use crate::object::json::{items, text};

const PAGE: &str = include_str!("../../../../docs/reference/gateway-api.md");
const NOW: Timestamp = Timestamp::constant(1_000, 0);
const LATER: Timestamp = Timestamp::constant(2_000, 0);
const HTTP: &str = "{name: http, port: 80, protocol: HTTP}";
const ADDRESS: &str = "192.0.2.10";
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\n\
    MIIBbTCCAROgAwIBAgIUGizF3uhbURpbLsVmdn36qUNCvMgwCgYIKoZIzj0EAwIw\n\
    DDEKMAgGA1UEAwwBYTAeFw0yNjEyMjYxOTQzMDRaFw0yNzAxMjUxOTQzMDRaMAwx\n\
    CjAIBgNVBAMMAWEwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAR+CxS+VwLjR2wD\n\
    TCRUebVrabnYE2/0wCOvy9UZDDSgQDwBToKka8o9ePakWeToFcdhdqejtAFblrSp\n\
    tesjOM0Do1MwUTAdBgNVHQ4EFgQUJ/T381YKqcpqRvOqzA6i6zMzobwwHwYDVR0j\n\
    BBgwFoAUJ/T381YKqcpqRvOqzA6i6zMzobwwDwYDVR0TAQH/BAUwAwEB/zAKBggq\n\
    hkjOPQQDAgNIADBFAiBawqt2U4iI0cx29nDBnbKvfdL3Y+ElAG6W5Yk8juxj3AIh\n\
    AIstvxX4BZ7jYrmpieIKKYgcXzsvnXMzlovQtajRSaYH\n\
    -----END CERTIFICATE-----\n";

static NO_HOSTS: BTreeSet<String> = BTreeSet::new();

fn yaml(text: &str) -> Value {
    serde_yaml::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// Returns an object named `NAMESPACE/NAME`. `spec` is the inside of a YAML flow mapping.
fn object(name: &str, spec: &str) -> Value {
    let (namespace, name) = name.split_once('/').unwrap();
    let metadata = json!({"namespace": namespace, "name": name, "generation": 3, "creationTimestamp": NOW.to_string()});
    json!({"apiVersion": format!("{GROUP}/v1"), "metadata": metadata, "spec": yaml(&format!("{{{spec}}}"))})
}

fn gateway(listeners: &str) -> Value {
    object("default/main", &format!("gatewayClassName: hactl, listeners: [{listeners}]"))
}

fn route(rules: &str) -> Value {
    object("default/app", &format!("parentRefs: [{{name: main}}], rules: [{rules}]"))
}

fn https(reference: &str) -> String {
    format!("{{name: https, port: 443, protocol: HTTPS, tls: {{certificateRefs: [{reference}]}}}}")
}

/// Returns the conditions that report something, as `Type=Reason` if they are true and `!Type=Reason` otherwise.
fn findings(status: &Value) -> String {
    assert!(!items(status, "conditions").is_empty(), "{status}");
    let notable = items(status, "conditions").iter().filter(|one| one["type"] != one["reason"]);
    let words = notable.map(|one| {
        let sign = if one["status"] == "True" { "" } else { "!" };
        format!("{sign}{}={}", text(one, "type"), text(one, "reason"))
    });
    Vec::from_iter(words).join(" ")
}

/// Returns the next status of `object`, after checking that no further write would follow.
fn settled(object: &Value, status: impl Fn(&Value, Timestamp) -> Option<Value>) -> Value {
    let next = status(object, NOW).expect("a change");
    assert_eq!(status(&with(object.clone(), "status", next.clone()), LATER), None);
    next
}

struct World(ControllerTestHarness);

impl World {
    /// Returns a cluster with the Gateway `main`, and with a Service and Secrets in `default` and in `kube-public`.
    fn new() -> Self {
        let mut world = Self(ControllerTestHarness::new());
        world.0.enable_gateway_api();
        world.put(CLASSES, &object("/hactl", &format!("controllerName: {CONTROLLER}")));
        world.put(CLASSES, &object("/other", "controllerName: example.com/other"));
        let passthrough = "{name: tls, port: 443, protocol: TLS, tls: {mode: Passthrough}}";
        world.put(GATEWAYS, &gateway(&format!("{HTTP}, {passthrough}")));

        let ports = "ports: [{name: web, port: 80, appProtocol: HTTPS}, {name: dns, port: 53, protocol: UDP}, \
                     {name: raw, port: 81, appProtocol: kubernetes.io/raw}]";
        for namespace in ["default", "kube-public"] {
            world.put(SERVICES, &object(&format!("{namespace}/web"), ports));
            for name in ["valid", "malformed"] {
                world.put(SECRETS, &json!({"metadata": {"namespace": namespace, "name": name}}));
            }
        }
        world
    }

    fn put(&mut self, resource: Resource<'_>, object: &Value) {
        let key = resource.key(text(object, "metadata.namespace"), text(object, "metadata.name"));
        let uid = self.0.state.get(&key).map_or_else(|| key.to_string(), |stored| stored.header.uid.clone());
        self.0.put(&with(object.clone(), "metadata.uid", uid.into()), &key);
    }

    fn gateway(&self, gateway: &Value) -> listeners::Translation {
        listeners::translate(&self.0.state, gateway, &|secret| secret.name == "valid")
    }

    fn protocols(&self, gateway: &Value) -> Vec<ListenerProtocol> {
        self.gateway(gateway).model.unwrap().listeners.iter().map(|listener| listener.protocol).collect()
    }

    fn gateway_status(&self, gateway: &Value, address: Option<&str>) -> Value {
        let mut service = Default::default();
        if let Some(address) = address {
            crate::network::set_load_balancer_address(&mut service, address);
        }
        let observed = listeners::Observed {
            service: Some(&service),
            attached_routes: &BTreeMap::from([("http".into(), 2)]),
            lost_hosts: &BTreeSet::from(["lost.test".into()]),
            over_limit: None,
        };
        settled(gateway, |gateway, now| self.gateway(gateway).status(gateway, &observed, now))
    }

    fn route(&self, route: &Value) -> route::Translation {
        route::translate(&self.0.state, RouteKind::Http, route)
    }

    fn rule(&self, kind: RouteKind, rule: &str) -> Route {
        route::translate(&self.0.state, kind, &route(rule)).model.unwrap().routes.remove(0)
    }

    fn route_status(&self, route: &Value) -> Value {
        let observed = route::Observed { lost_hosts: &BTreeSet::from(["lost.test".into()]), over_limit: None };
        settled(route, |route, now| self.route(route).status(route, &observed, now))
    }

    fn route_findings(&self, route: &Value) -> String {
        findings(&self.route_status(route)["parents"][0])
    }

    fn policy_findings(&self, policy: &Value) -> String {
        let translation = backend_tls::translate(&self.0.state, policy);
        let ancestors = BTreeSet::from([GATEWAYS.key("default", "main")]);
        findings(&settled(policy, |policy, now| translation.status(policy, &ancestors, now))["ancestors"][0])
    }
}

fn is_closed(route: &Route) -> bool {
    matches!(route.filters[..], [Filter::Invalid { .. }]) && route.backends.is_empty()
}

#[test]
fn the_features_are_sorted_and_are_the_documented_ones() {
    let table = PAGE.split("\n\n").find(|block| block.starts_with("| Area | Features |")).unwrap();
    let documented = BTreeSet::from_iter(table.split('`').skip(1).step_by(2));
    assert_eq!(Vec::from_iter(documented), class::FEATURES);
}

#[test]
fn a_class_lists_its_features_only_if_the_crd_keeps_them() {
    let mut world = World::new();
    let ours = object("/hactl", &format!("controllerName: {CONTROLLER}"));
    let status = |world: &World, class: &Value| settled(class, |class, now| class::status(&world.0.state, class, now));
    assert_eq!(status(&world, &ours)["supportedFeatures"][0], json!({"name": "BackendTLSPolicy"}));
    let parameterized = with(ours.clone(), "spec.parametersRef.name", json!("a"));
    assert_eq!(findings(&status(&world, &parameterized)), "!Accepted=InvalidParameters");
    assert_eq!(class::status(&world.0.state, &object("/other", "controllerName: a/b"), NOW), None);

    let mut definition = world.0.object(&class::definition());
    for version in definition["spec"]["versions"].as_array_mut().unwrap() {
        version["schema"]["openAPIV3Schema"]["properties"]["status"] = json!({"type": "object"});
    }
    world.0.put(&definition, &class::definition());
    assert_eq!(status(&world, &ours)["supportedFeatures"], Value::Null);
}

#[test]
fn service_names_are_distinct_labels() {
    let gateways = ["a-b".into(), "a.b".into(), "1".into(), "a".repeat(252), "a".repeat(253)];
    let names = BTreeSet::from(gateways.map(|name| service_name(&name)));
    assert_eq!(names.len(), 5);
    assert!(names.contains("gateway-a-b"));
    assert!(names.iter().all(|name| objects::names::dns1035_label(name).is_empty()));
}

#[test]
fn an_unusable_certificate_closes_only_its_listener() {
    let world = World::new();
    for (reference, reason) in [
        ("", "InvalidCertificateRef"),
        ("{name: missing}", "InvalidCertificateRef"),
        ("{name: malformed}", "InvalidCertificateRef"),
        ("{name: valid, kind: ConfigMap}", "InvalidCertificateRef"),
        ("{name: valid, group: example.com}", "InvalidCertificateRef"),
        ("{name: valid, namespace: kube-public}", "RefNotPermitted"),
        ("{name: missing, namespace: kube-public}", "RefNotPermitted"),
    ] {
        let gateway = gateway(&format!("{HTTP}, {}", https(reference)));
        assert_eq!(world.protocols(&gateway), [ListenerProtocol::Http, ListenerProtocol::Closed]);
        assert_eq!(world.gateway(&gateway).ports, [80, 443].into());

        let status = world.gateway_status(&gateway, Some(ADDRESS));
        assert_eq!([findings(&status), findings(&status["listeners"][0])], ["", ""]);
        assert_eq!(findings(&status["listeners"][1]), format!("!Programmed=Invalid !ResolvedRefs={reason}"));
        assert_eq!(status["listeners"][0]["attachedRoutes"], 2);
    }

    let partial = world.gateway(&gateway(&https("{name: missing}, {name: valid}")));
    assert_eq!(partial.model.unwrap().listeners[0].secrets, ["default/valid"]);
    assert!(partial.dependencies.contains(&SECRETS.key("default", "missing")));
}

#[test]
fn a_rejected_listener_affects_only_those_with_which_it_conflicts() {
    use ListenerProtocol::{Closed, Http};

    let world = World::new();
    for (second, reason, protocols) in [
        ("port: 80, protocol: UDP", "UnsupportedProtocol", &[Http][..]),
        ("port: 65616, protocol: HTTP", "PortUnavailable", &[Http]),
        ("port: 80, protocol: HTTP, hostname: 'a.*.test'", "UnsupportedValue", &[Http]),
        ("port: 443, protocol: TLS, tls: {mode: Terminate}", "UnsupportedValue", &[Http, Closed]),
        ("port: 81, protocol: HTTP, filters: [{type: Auth}]", "UnsupportedValue", &[Http, Closed]),
        ("port: 80, protocol: HTTP", "HostnameConflict", &[Closed, Closed]),
        ("port: 80, protocol: HTTPS, hostname: a.test", "ProtocolConflict", &[Closed, Closed]),
        ("port: 80, protocol: HTTP, hostname: lost.test", "HostnameConflict", &[Http, Http]),
    ] {
        let gateway = gateway(&format!("{HTTP}, {{name: second, {second}}}"));
        assert_eq!(world.protocols(&gateway), protocols, "{second}");

        let status = world.gateway_status(&gateway, Some(ADDRESS));
        let listener = findings(&status["listeners"][1]);
        assert!(listener.starts_with(&format!("!Accepted={reason} !Programmed=Invalid")), "{second}: {listener}");
        assert_eq!(listener.contains("Conflicted="), reason.ends_with("Conflict"));
        assert_eq!(status["conditions"][0]["reason"], "ListenersNotValid");
        assert_eq!(status["conditions"][0]["status"] == "True", protocols[0] == Http);
    }
}

#[test]
fn client_certificates_close_the_listeners_that_ask_for_them() {
    let world = World::new();
    let mut gateway = gateway(&https("{name: valid}"));
    for (frontend, expected) in [
        ("{default: {validation: {}}}", ListenerProtocol::Closed),
        ("{default: {validation: {}}, perPort: [{port: 443, tls: {}}]}", ListenerProtocol::Https),
        ("{default: {}, perPort: [{port: 443, tls: {validation: {}}}]}", ListenerProtocol::Closed),
        ("{default: {}, perPort: [{port: 444, tls: {validation: {}}}]}", ListenerProtocol::Https),
    ] {
        assert_eq!(world.protocols(&with(gateway.clone(), "spec.tls.frontend", yaml(frontend))), [expected]);
    }

    // The experimental channel had this form before v1.4.
    gateway["spec"]["listeners"][0]["tls"]["frontendValidation"] = json!({});
    assert_eq!(world.protocols(&gateway), [ListenerProtocol::Closed]);
    assert!(warnings(&world.0.state, GATEWAYS, &gateway)[0].contains("spec.listeners[0].tls.frontendValidation: "));
}

#[test]
fn supported_kinds_are_those_that_the_protocol_can_serve() {
    let world = World::new();
    for (protocol, allowed, expected) in [
        ("HTTP", "", "HTTPRoute GRPCRoute"),
        ("HTTP", "{kind: TLSRoute}", ""),
        ("HTTP", "{kind: HTTPRoute}, {kind: GRPCRoute, group: example.com}", "HTTPRoute"),
        ("TLS, tls: {mode: Passthrough}", "{kind: TCPRoute}, {kind: TLSRoute}", "TLSRoute"),
        ("TLS, tls: {mode: Terminate}", "{kind: TLSRoute}", ""),
    ] {
        let listener = format!("{{name: a, port: 1, protocol: {protocol}, allowedRoutes: {{kinds: [{allowed}]}}}}");
        let status = &world.gateway_status(&gateway(&listener), Some(ADDRESS))["listeners"][0];
        let kinds = Vec::from_iter(expected.split_whitespace().map(|kind| json!({"group": GROUP, "kind": kind})));
        assert_eq!(status["supportedKinds"], json!(kinds));
        assert_eq!(findings(status).contains("!ResolvedRefs=InvalidRouteKinds"), !allowed.is_empty());
    }
}

#[test]
fn a_gateway_is_programmed_when_it_has_every_address_that_it_asks_for() {
    let world = World::new();
    for (requested, assigned, expected) in [
        ("[]", None, "!Programmed=AddressNotAssigned"),
        ("[{type: IPAddress}]", Some(ADDRESS), ""),
        ("[{value: 192.0.2.10}]", Some(ADDRESS), ""),
        ("[{value: 203.0.113.1}]", None, "!Programmed=AddressNotUsable"),
        ("[{value: 203.0.113.1}, {value: 192.0.2.10}]", Some(ADDRESS), "!Programmed=AddressNotUsable"),
        ("[{type: Hostname, value: a.test}]", None, "!Accepted=UnsupportedAddress !Programmed=Invalid"),
    ] {
        let gateway = with(gateway(HTTP), "spec.addresses", yaml(requested));
        assert_eq!(findings(&world.gateway_status(&gateway, assigned)), expected, "{requested}");
    }

    let status = world.gateway_status(&gateway(HTTP), Some("lb.test"));
    assert_eq!(status["addresses"], yaml("[{type: Hostname, value: lb.test}]"));
    assert_eq!(world.gateway_status(&with(gateway(HTTP), "status", status), None)["addresses"], json!([]));
}

#[test]
fn the_objects_of_another_controller_are_left_alone() {
    let mut world = World::new();
    let foreign = with(gateway("{name: a, port: 1, protocol: UDP}"), "spec.gatewayClassName", json!("other"));
    world.put(GATEWAYS, &foreign);
    assert_eq!(world.gateway(&foreign).model, None);
    assert!(warnings(&world.0.state, GATEWAYS, &foreign).is_empty());

    let route = route("{filters: [{type: ExtensionRef}], backendRefs: [{name: web, port: 80}]}");
    let translation = world.route(&route);
    assert_eq!(translation.status(&route, &route::Observed { lost_hosts: &NO_HOSTS, over_limit: None }, NOW), None);
    assert_eq!(translation.dependencies, [GATEWAYS.key("default", "main"), CLASSES.key("", "other")].into());
    assert!(warnings(&world.0.state, HTTP_ROUTES, &route).is_empty());
}

#[test]
fn a_route_attaches_by_name_port_kind_and_host() {
    let mut world = World::new();
    let listeners = "{name: exact, port: 80, protocol: HTTP, hostname: a.test}, \
                     {name: wild, port: 443, protocol: HTTPS, hostname: '*.b.test'}, \
                     {name: tls, port: 444, protocol: TLS, tls: {mode: Passthrough}}";
    world.put(GATEWAYS, &gateway(listeners));
    for (parent, hosts, attached, expected) in [
        ("", "", "exact= wild=", ""),
        ("", "a.test, x.y.b.test, c.test", "exact=a.test wild=x.y.b.test", ""),
        ("port: 80", "'*.test'", "exact=*.test", ""),
        ("sectionName: wild", "", "wild=", ""),
        ("sectionName: wild, port: 80", "", "", "!Accepted=NoMatchingParent"),
        ("sectionName: tls", "", "", "!Accepted=NotAllowedByListeners"),
        ("", "b.test", "", "!Accepted=NoMatchingListenerHostname"),
        ("", "'', '*', A.test", "", "!Accepted=NoMatchingListenerHostname"),
    ] {
        let route = object("default/app", &format!("parentRefs: [{{name: main, {parent}}}], hostnames: [{hosts}]"));
        let attachments = world.route(&route).model.unwrap_or_default().attachments;
        let words = Vec::from_iter(attachments.iter().map(|one| format!("{}={}", one.listener, one.hosts.join(","))));
        assert_eq!([words.join(" "), world.route_findings(&route)], [attached, expected], "{parent} {hosts}");
        assert_eq!(world.route(&route).listeners.len(), words.len());
    }
}

#[test]
fn a_listener_admits_other_namespaces_only_if_it_says_so() {
    let mut world = World::new();
    world.put(NAMESPACES, &with(object("/team", ""), "metadata.labels", json!({"tier": "web"})));
    let route = object("team/app", "parentRefs: [{name: main, namespace: default}]");
    for (namespaces, is_admitted) in [
        ("{}", false),
        ("{from: All}", true),
        ("{from: Later}", false),
        ("{from: Selector}", false),
        ("{from: Selector, selector: {matchExpressions: [{key: tier, operator: Like}]}}", false),
        ("{from: Selector, selector: {matchLabels: {tier: db}}}", false),
        ("{from: Selector, selector: {matchLabels: {tier: web}}}", true),
    ] {
        let listener = format!("{{name: a, port: 80, protocol: HTTP, allowedRoutes: {{namespaces: {namespaces}}}}}");
        world.put(GATEWAYS, &gateway(&listener));
        let translation = world.route(&route);
        assert_eq!(translation.model.is_some(), is_admitted, "{namespaces}");
        assert_eq!(translation.dependencies.contains(&Key::namespace("team")), namespaces.contains("selector"));
    }
}

#[test]
fn an_invalid_backend_keeps_its_share() {
    let mut world = World::new();
    world.put(SERVICES, &object("default/alias", "type: ExternalName, ports: [{port: 80}]"));
    for (reference, reason) in [
        ("name: missing, port: 80", "BackendNotFound"),
        ("name: web, port: 82", "BackendNotFound"),
        ("name: web, port: 53", "UnsupportedProtocol"),
        ("name: web, port: 81", "UnsupportedProtocol"),
        ("name: web, kind: Bucket", "InvalidKind"),
        ("name: web", "UnsupportedValue"),
        ("name: alias, port: 80", "UnsupportedValue"),
        ("name: missing, port: 80, namespace: kube-public", "RefNotPermitted"),
    ] {
        let rule = format!("{{backendRefs: [{{name: web, port: 80}}, {{weight: 9, {reference}}}]}}");
        let backends = world.rule(RouteKind::Http, &rule).backends;
        let shares = Vec::from_iter(backends.iter().map(|backend| (backend.weight, backend.target.is_some())));
        assert_eq!(shares, [(1, true), (9, false)], "{reference}");
        assert_eq!(world.route_findings(&route(&rule)), format!("!ResolvedRefs={reason}"));
    }
}

#[test]
fn a_grant_must_match_in_every_field() {
    let mut world = World::new();
    let route = route("{backendRefs: [{name: web, namespace: kube-public, port: 80}]}");
    let from = format!("from: [{{group: {GROUP}, kind: HTTPRoute, namespace: default}}]");
    let grant = format!("{from}, to: [{{group: '', kind: Service, name: web}}]");
    world.put(GRANTS, &object("default/misplaced", &grant));
    for (old, new, is_permitted) in [
        ("web", "web", true),
        (", name: web", "", true),
        ("web", "other", false),
        ("Service", "Secret", false),
        ("''", "example.com", false),
        ("default", "team", false),
        ("HTTPRoute", "GRPCRoute", false),
        (GROUP, "example.com", false),
    ] {
        world.put(GRANTS, &object("kube-public/grant", &grant.replace(old, new)));
        let translation = world.route(&route);
        assert_eq!(translation.model.unwrap().services().eq(["kube-public/web"]), is_permitted, "{old}: {new}");
        assert!(translation.dependencies.contains(&GRANTS.key("kube-public", "")));
    }
}

#[test]
fn matches_filters_and_timeouts_get_their_defaults() {
    let rule = "{
        matches: [{method: PUT, headers: [{name: X-A, value: a}, {name: x-a, value: b}],
                   queryParams: [{name: Q, type: RegularExpression, value: a+}]}],
        timeouts: {request: 1m500ms, backendRequest: 0s},
        filters: [
            {type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: X-B, value: $host}], remove: [X-C]}},
            {type: RequestRedirect,
             requestRedirect: {scheme: https, path: {type: ReplacePrefixMatch, replacePrefixMatch: ''}}},
            {type: CORS, cors: {allowOrigins: ['https://*.A.test:443'], allowMethods: [GET, PUT]}}]}";
    let route = World::new().rule(RouteKind::Http, rule);

    let header = Condition::Header("x-a".into(), ValueMatch::Exact("a".into()));
    let query = Condition::Query("Q".into(), ValueMatch::Regex("a+".into()));
    assert_eq!(route.rules[0].path, PathMatch::Prefix("/".into()));
    assert_eq!(route.rules[0].conditions, [Condition::Method("PUT".into()), header, query]);
    assert_eq!([route.timeouts.request_ms, route.timeouts.backend_ms], [Some(60_500), Some(0)]);
    assert_eq!(route.created_ms, NOW.as_millisecond());

    let edits = HeaderEdits { remove: vec!["x-c".into()], set: vec![("x-b".into(), "$host".into())], add: Vec::new() };
    let path = Some(PathEdit::Prefix("/".into()));
    let redirect = UrlRedirect { scheme: Some("https".into()), host: None, port: None, path, status: 302 };
    assert_eq!(route.filters[..2], [Filter::ResponseHeaders(edits), Filter::RedirectUrl(redirect)]);
    let Filter::GatewayCors(cors) = &route.filters[2] else { panic!("{route:?}") };
    assert_eq!([&cors.origins[0], &cors.methods], ["https://*.a.test", "GET, PUT"]);
    assert_eq!(cors.max_age_s, 5);
}

#[test]
fn grpc_and_tls_rules_become_paths() {
    let world = World::new();
    for (method, expected) in [
        ("{}", PathMatch::Prefix("/".into())),
        ("{service: .a.B, method: C}", PathMatch::Exact("/a.B/C".into())),
        ("{service: a.B}", PathMatch::Prefix("/a.B".into())),
        ("{method: C}", PathMatch::FullRegex("/[^/]+/C".into())),
        ("{type: RegularExpression, service: '^a|b$'}", PathMatch::FullRegex("/(?:a|b)/[^/]+".into())),
    ] {
        let route = world.rule(RouteKind::Grpc, &format!("{{matches: [{{method: {method}}}]}}"));
        assert_eq!(route.rules[0].path, expected);
        assert!(!is_closed(&route));
    }

    let route = world.rule(RouteKind::Tls, "{backendRefs: [{name: web, port: 81}]}");
    assert_eq!(route.rules[0].path, PathMatch::Default);
    assert!(route.backends[0].target.is_some());
}

#[test]
fn a_rule_that_cannot_be_honoured_is_closed_and_keeps_its_matches() {
    let world = World::new();
    let headers = |edit| format!("filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {{{edit}}}}}]");
    let rewrite = |edit| format!("filters: [{{type: URLRewrite, urlRewrite: {{{edit}}}}}]");
    for (fields, field) in [
        ("filters: [{type: ExternalAuth, externalAuth: {}}]".into(), "filters[0].type"),
        ("filters: [{type: RequestMirror}]".into(), "filters[0].type"),
        ("filters: {type: CORS}".into(), "filters"),
        ("filters: [{type: CORS}]".into(), "cors"),
        ("filters: [{type: CORS, cors: {denyOrigins: [a]}}]".into(), "cors.denyOrigins"),
        ("filters: [{type: CORS, cors: {allowOrigins: ['https://*a.test']}}]".into(), "allowOrigins[0]"),
        ("filters: [{type: CORS, cors: {}}, {type: CORS, cors: {}}]".into(), "filters[1]"),
        ("filters: [{type: RequestRedirect, requestRedirect: {statusCode: 200}}]".into(), "statusCode"),
        ("backendRefs: [{name: web, port: 80, filters: [{type: ExternalAuth}]}]".into(), "filters[0].type"),
        ("backendRefs: [{name: web, port: 80, weight: -1}]".into(), "weight"),
        ("timeouts: {request: 1.5s}".into(), "request"),
        ("sessionPersistence: {}".into(), "sessionPersistence"),
        (headers(r#"set: [{name: a, value: "b\r\nc: d"}]"#), "set[0].value"),
        (headers("add: [{name: Transfer_Encoding, value: chunked}]"), "add[0].name"),
        (headers("set: [{name: ':path', value: /}]"), "set[0].name"),
        (headers("remove: [Content-Length]"), "remove[0]"),
        (rewrite("hostname: a.test/b"), "hostname"),
        (rewrite("path: {type: ReplaceFullPath, replaceFullPath: '/ HTTP/1.1'}"), "replaceFullPath"),
        (rewrite("path: {type: ReplaceFullPath, replaceFullPath: '/100%'}"), "replaceFullPath"),
        (rewrite("path: {type: ReplaceFullPath, replaceFullPath: '/../a'}"), "replaceFullPath"),
        (rewrite("path: {type: ReplacePrefixMatch, replacePrefixMatch: /}"), "path"),
    ] {
        let rule = format!("{{matches: [{{path: {{type: Exact, value: /admin}}}}], {fields}}}");
        let partial = route(&format!("{rule}, {{}}"));
        let routes = world.route(&partial).model.unwrap().routes;
        assert!(is_closed(&routes[0]) && !is_closed(&routes[1]), "{fields}");
        assert_eq!(routes[0].rules[0].path, PathMatch::Exact("/admin".into()));
        assert_eq!(world.route_findings(&partial), "PartiallyInvalid=UnsupportedValue");
        let warning = warnings(&world.0.state, HTTP_ROUTES, &partial).concat();
        assert!(warning.contains("spec.rules[0].") && warning.contains(&format!(".{field}: ")), "{warning}");

        assert!(is_closed(&world.rule(RouteKind::Http, &rule)));
        assert!(world.route_findings(&route(&rule)).starts_with("!Accepted="));
        assert!(world.route(&route(&rule)).listeners.is_empty());
    }
}

#[test]
fn a_match_that_cannot_be_evaluated_is_widened() {
    let rule = "{matches: [{path: {type: RegularExpression, value: '^/admin/(?!public)'},
                            headers: [{name: a, type: Prefix, value: b}], cookies: []}]}";
    let route = World::new().rule(RouteKind::Http, rule);
    assert!(is_closed(&route));
    assert_eq!(route.rules[0].path, PathMatch::FullRegex("/admin/.*".into()));
    assert_eq!(route.rules[0].conditions, [Condition::Header("a".into(), ValueMatch::Regex(".*".into()))]);
}

#[test]
fn an_oversized_route_is_closed_and_its_model_is_limited() {
    let rule = format!("{{matches: [{}]}},", "{},".repeat(50));
    let routes = World::new().route(&route(&rule.repeat(17))).model.unwrap().routes;
    assert!(routes.iter().all(is_closed));
    assert_eq!([routes.len(), routes.iter().map(|route| route.rules.len()).sum()], [16, 128]);
}

#[test]
fn lost_hosts_and_limits_show_in_a_routes_status() {
    let world = World::new();
    let named = |hosts| with(route("{}"), "spec.hostnames", yaml(hosts));
    assert_eq!(world.route_findings(&named("[lost.test]")), "!Accepted=HostnameConflict");

    let partial = named("[lost.test, a.test]");
    assert_eq!(world.route_findings(&partial), "");
    assert!(world.route_status(&partial).to_string().contains("lost.test is not served"));

    let observed = route::Observed { lost_hosts: &NO_HOSTS, over_limit: Some("too many routes") };
    let status = world.route(&partial).status(&partial, &observed, NOW).unwrap();
    assert_eq!(findings(&status["parents"][0]), "!Accepted=LimitExceeded");
}

#[test]
fn a_status_keeps_what_others_wrote_and_drops_what_is_stale() {
    let world = World::new();
    let stored = |kind: &str| {
        let condition = yaml("{status: 'True', reason: Old, message: '', lastTransitionTime: '1970-01-01T00:00:01Z'}");
        with(condition, "type", kind.into())
    };
    let entry = |controller: &str, name: &str| {
        let conditions = ["example.com/Audited", "PartiallyInvalid", "Accepted"].map(stored);
        let reference = json!({"group": GROUP, "kind": "Gateway", "name": name});
        json!({"controllerName": controller, "parentRef": reference, "conditions": conditions})
    };
    let foreign = entry("example.com/other", "main");
    let parents = json!([entry(CONTROLLER, "deleted"), entry(CONTROLLER, "main"), foreign]);
    let route = with(route("{}"), "status.parents", parents);

    let status = world.route_status(&route);
    let [ours, theirs] = items(&status, "parents") else { panic!("{status}") };
    assert_eq!([theirs, &ours["conditions"][0]], [&foreign, &stored("example.com/Audited")]);
    assert_eq!(findings(ours), "example.com/Audited=Old");
    assert_eq!(ours["conditions"][1]["lastTransitionTime"], "1970-01-01T00:00:01Z");
    assert_eq!(ours["conditions"][1]["observedGeneration"], 3);

    assert_eq!(world.route_status(&with(route, "spec.parentRefs", json!([])))["parents"], json!([foreign]));
}

fn policy(name: &str, target: &str, trust: &str) -> Value {
    let targets = format!("targetRefs: [{{group: '', kind: Service, name: web, {target}}}]");
    object(&format!("default/{name}"), &format!("{targets}, validation: {{hostname: a.test, {trust}}}"))
}

#[test]
fn an_invalid_policy_closes_its_targets() {
    let mut world = World::new();
    let with_key = format!("{}{CERTIFICATE}", CERTIFICATE.replace("CERTIFICATE", "PRIVATE KEY"));
    for (name, pem) in [("ca", with_key), ("empty", String::new()), ("damaged", CERTIFICATE.replace("MIIB", "AAAA"))] {
        let map = json!({"metadata": {"namespace": "default", "name": name}, "data": {"ca.crt": pem}});
        world.put(CONFIG_MAPS, &map);
    }

    let trust = |kind: &str, name: &str| format!("caCertificateRefs: [{{group: '', kind: {kind}, name: {name}}}]");
    let unresolved = "!Accepted=NoValidCACertificate !ResolvedRefs=InvalidCACertificateRef";
    for (trust, expected) in [
        (trust("ConfigMap", "missing"), unresolved),
        (trust("ConfigMap", "empty"), unresolved),
        (trust("ConfigMap", "damaged"), unresolved),
        (trust("Secret", "ca"), "!Accepted=NoValidCACertificate !ResolvedRefs=InvalidKind"),
        (String::new(), "!Accepted=Invalid"),
        ("wellKnownCACertificates: Other".into(), "!Accepted=Invalid"),
        ("wellKnownCACertificates: System, pins: [a]".into(), "!Accepted=Invalid"),
    ] {
        let policy = policy("a", "", &trust);
        let model = backend_tls::translate(&world.0.state, &policy).model.unwrap();
        assert_eq!((model.targets.len(), model.validation), (1, None), "{trust}");
        assert_eq!(world.policy_findings(&policy), expected, "{trust}");
    }

    let names = "subjectAltNames: [{type: URI, uri: 'spiffe://a/b'}, {type: Hostname, hostname: b.test}]";
    let valid = policy("a", "", &format!("{}, {names}", trust("ConfigMap", "ca")));
    let validation = backend_tls::translate(&world.0.state, &valid).model.unwrap().validation.unwrap();
    assert_eq!(validation.ca_pem.as_deref(), Some(CERTIFICATE));
    assert_eq!(validation.alt_names, [AltName::Uri("spiffe://a/b".into()), AltName::Host("b.test".into())]);
}

#[test]
fn of_policies_for_one_target_the_older_and_then_the_first_by_name_wins() {
    let mut world = World::new();
    let system = |name, target| policy(name, target, "wellKnownCACertificates: System");
    let cases = [
        (with(system("a", ""), "metadata.creationTimestamp", LATER.to_string().into()), "!Accepted=Conflicted"),
        (system("b", ""), ""),
        (system("c", ""), "!Accepted=Conflicted"),
        (system("d", "sectionName: web"), ""),
        (system("e", "sectionName: missing"), "!Accepted=TargetNotFound"),
    ];
    for (policy, _) in &cases {
        world.put(TLS_POLICIES, policy);
    }
    for (policy, expected) in cases {
        assert_eq!(world.policy_findings(&policy), expected, "{policy}");
    }
}

#[test]
fn a_missing_class_or_gateway_is_named_in_a_warning() {
    let mut world = World::new();
    let orphan = object("default/app", "parentRefs: [{name: absent}, {group: '', kind: Service, name: mesh}]");
    let expected = "the route is not attached: Gateway default/absent does not exist";
    assert_eq!(warnings(&world.0.state, HTTP_ROUTES, &orphan), [expected]);

    let copied = with(gateway(HTTP), "spec.gatewayClassName", json!("traefik"));
    assert!(warnings(&world.0.state, GATEWAYS, &copied)[0].contains("GatewayClass traefik does not exist"));
    world.put(GATEWAYS, &copied);
    assert!(warnings(&world.0.state, HTTP_ROUTES, &route("{}"))[0].contains("names a GatewayClass"));
}
