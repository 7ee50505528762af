use serde_json::{Value, json};
use state::resource::{NETWORK_POLICIES, SERVICES};

use super::dialects::NGINX;
use super::*;
use crate::harness::ControllerTestHarness;

const PAGE: &str = include_str!("../../../../docs/reference/ingress-annotations.md");

/// Every honoured annotation with a value, except those that exclude one of these.
const HONOURED: &str = "
    affinity=cookie affinity-mode=persistent session-cookie-name=pod session-cookie-path=/ session-cookie-domain=a.test
    session-cookie-max-age=60 session-cookie-expires=60 session-cookie-samesite=Lax session-cookie-secure=true
    allowlist-source-range=10.0.0.0/8 whitelist-source-range=10.0.0.1 denylist-source-range=::1 satisfy=all
    auth-type=basic auth-secret=default/users auth-secret-type=auth-file auth-realm=Staff
    auth-url=https://$host/oauth2/auth auth-method=GET auth-response-headers=X-User auth-request-redirect=$uri
    auth-signin=https://$host/oauth2/start auth-signin-redirect-param=next
    ssl-redirect=true force-ssl-redirect=true app-root=/app permanent-redirect=/a permanent-redirect-code=308
    temporal-redirect=/b temporal-redirect-code=307 use-regex=true rewrite-target=/$2 upstream-vhost=inner
    x-forwarded-prefix=/api backend-protocol=GRPCS proxy-body-size=8M enable-access-log=true
    proxy-connect-timeout=1 proxy-read-timeout=2 proxy-send-timeout=3s
    limit-rps=2 limit-rpm=30 limit-connections=4 limit-burst-multiplier=3 limit-allowlist=10.0.0.1
    enable-cors=true cors-allow-origin=https://a.test cors-allow-methods=PUT cors-allow-headers=X-A
    cors-expose-headers=X-B cors-allow-credentials=false cors-max-age=5";

/// Returns an Ingress with one path. `annotations` are `name=value`, where a name without a prefix is ingress-nginx's.
fn ingress(path: &str, annotations: &str) -> Ingress {
    let annotations = annotations.split_whitespace().map(|pair| match pair.split_once('=').unwrap() {
        (key, value) if key.contains('/') => (key.to_owned(), value),
        (name, value) => (format!("{NGINX}/{name}"), value),
    });
    let metadata = json!({"namespace": "default", "annotations": Value::from_iter(annotations)});
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = json!({"path": path, "pathType": "ImplementationSpecific", "backend": backend});
    let spec = json!({"rules": [{"host": "a.test", "http": {"paths": [path]}}], "tls": [{"secretName": "tls"}]});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

fn translated(path: &str, annotations: &str) -> Translation {
    translate(&State::default(), &ingress(path, annotations))
}

/// Returns the names in the first column of the tables in a section of the reference page.
fn documented(heading: &str) -> Vec<&'static str> {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let cells = section.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

#[test]
fn the_honoured_annotations_give_the_golden_route() {
    let Translation { route, errors, warnings } = translated("/api(/|$)(.*)", HONOURED);
    assert_eq!([errors, warnings].concat(), [""; 0]);
    let golden: Value = serde_json::from_str(include_str!("../../../../tests/golden/route.json")).unwrap();
    assert!(json!(route) == golden, "{}", json!(route));
}

#[test]
fn the_reference_page_is_true() {
    let honoured = HONOURED.split_whitespace().filter_map(|pair| pair.split('=').next()).chain(["limit-whitelist"]);
    assert_eq!(BTreeSet::from_iter(documented("Honoured")), honoured.collect());

    for (heading, expected) in [("Closing", [1, 0]), ("Ignored", [0, 1])] {
        assert!(!documented(heading).is_empty());
        for name in documented(heading) {
            let Translation { errors, warnings, .. } = translated("/", &format!("{name}=internal"));
            assert_eq!([errors.len(), warnings.len()], expected, "{name}");
        }
    }
}

#[test]
fn a_mistake_in_a_protection_closes_the_route_and_names_the_annotation() {
    for annotations in [
        "auth-type=digest auth-secret=users",
        "auth-secret=other/users auth-type=basic",
        "auth-secret=users",
        "auth-signin=https://login.test",
        "auth-url=",
        "auth-url=login/auth",
        "auth-url=http://localhost/",
        "auth-url=http://$http_x_server/",
        "auth-url=http://a.test$1/",
        "auth-url=http://a.test@b.test/",
        "auth-response-headers=Content-Length auth-url=http://a.test",
        "whitelist-source-range=10.0.0.0/33",
        "whitelist-source-range=",
        "white-list-source-ranges=10.0.0.1",
        "denylist-source-range=everyone",
        "rewrite-target=/$arg_x",
        "backend-protocol=FCGI",
    ] {
        let Translation { route, errors, .. } = translated("/", annotations);
        assert!(matches!(route.filters[..], [Filter::Closed { .. }]) && route.rules.len() == 1, "{annotations}");
        assert!(errors[0].contains(annotations.split('=').next().unwrap()), "{errors:?}");
    }
}

#[test]
fn what_protects_nothing_leaves_the_route_open() {
    for (annotations, expected_warnings) in [
        ("cert-manager.io/cluster-issuer=a helm.sh/resource-policy=keep example.com/author=a", 0),
        ("whitelist-source-range=0.0.0.0/0,::/0 proxy-body-size=0", 0),
        ("ssl-passthrough=false traefik.ingress.kubernetes.io/router.entrypoints=web,websecure", 1),
        ("proxy-body-size=8MB limit-rps=many cors-max-age=1", 3),
    ] {
        let Translation { route, warnings, .. } = translated("/", annotations);
        assert_eq!((route.filters, warnings.len()), (Vec::new(), expected_warnings), "{annotations}");
    }
    assert!(translated("/", "canary=true").route.rules.is_empty());
}

#[test]
fn a_protected_route_covers_what_its_path_means_in_its_own_controller() {
    for (path, annotations, request) in [
        ("/admin", "whitelist-source-range=10.0.0.1", "/admin.php"),
        ("/admin/*", "alb.ingress.kubernetes.io/auth-type=oidc", "/admin/users"),
        ("/my%20café", "whitelist-source-range=10.0.0.1", "/my café/a"),
        ("/secret/.*", "whitelist-source-range=10.0.0.1", "/secret/a"),
        ("/(?!public)", "use-regex=true", "/admin"),
        ("/~/admin/(.*)", "konghq.com/plugins=login", "/admin/users"),
    ] {
        let route = translated(path, annotations).route;
        let PathMatch::Regex(text) = &route.rules[0].path else { panic!("{route:?}") };
        assert!(route.is_protected() && Pattern::new(text).unwrap().captures(request.as_bytes()).is_some(), "{text}");
    }
}

#[test]
fn no_spelling_gets_around_the_claim_of_a_path() {
    for path in [
        PathMatch::Prefix("/%41pp".into()),
        PathMatch::Regex("/APP(/|$)(.*)".into()),
        PathMatch::Regex("/[a]pp/x".into()),
    ] {
        assert_eq!(names::route_name("", &path), "/app");
    }
}

#[test]
fn an_auth_url_reaches_only_the_services_that_the_tenants_pods_can() {
    let namespace = |name| json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}}]);
    let enter = |labels, rule| ("kube-public", json!({"podSelector": {"matchLabels": labels}, "ingress": [rule]}));
    let leave = |rule| ("default", json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]}));
    let only_edge = json!({"from": namespace("kube-system")});
    for ((home, spec), is_served) in [
        (enter(json!({}), only_edge.clone()), false),
        (enter(json!({"unknown": "label"}), only_edge.clone()), false),
        (enter(json!({"app": "other"}), only_edge), true),
        (enter(json!({}), json!({"from": [{"podSelector": {}}]})), false),
        (enter(json!({"app": "login"}), json!({"from": namespace("default"), "ports": [{"port": 4180}]})), true),
        (enter(json!({}), json!({"ports": [{"port": 80}]})), false),
        (leave(json!({"to": namespace("kube-public")})), true),
        (leave(json!({"ports": [{"port": 53}]})), false),
    ] {
        let mut world = ControllerTestHarness::new();
        let service = json!({"selector": {"app": "login"}, "ports": [{"port": 80, "targetPort": 4180}]});
        world.create(SERVICES, json!({"metadata": {"namespace": "kube-public", "name": "login"}, "spec": service}));
        world.create(NETWORK_POLICIES, json!({"metadata": {"namespace": home, "name": "a"}, "spec": spec}));

        let service =
            translate(&world.state, &ingress("/", "auth-url=http://login.kube-public.svc.cluster.local/auth"));
        assert_eq!(service.errors.is_empty(), is_served, "{spec}");
        let outside = json!(translate(&world.state, &ingress("/", "auth-url=https://a.test")).route.filters[0]);
        assert_eq!(outside["server"]["Host"]["egress"] == json!([]), home == "default");
    }
}

#[test]
fn what_traefik_serves_only_over_https_is_redirected() {
    for (names, redirects, expected_warnings) in [
        ("router.entrypoints=websecure", true, 0),
        ("router.entrypoints=internal,websecure router.tls=false", true, 0),
        ("router.entrypoints=web,websecure router.tls=True", true, 0),
        ("frontend-entry-points=https", true, 0),
        ("router.tls.certresolver=default", true, 1),
        ("router.tls.domains.0.main=a.test", true, 1),
        ("router.entrypoints=web router.tls=false", false, 0),
    ] {
        let annotations = Vec::from_iter(names.split(' ').map(|name| format!("traefik.ingress.kubernetes.io/{name}")));
        let Translation { route, warnings, .. } = translated("/", &annotations.join(" "));
        assert_eq!(
            route.filters,
            Vec::from_iter(redirects.then_some(Filter::RequireHttps { always: true })),
            "{names}"
        );
        assert_eq!(warnings.len(), expected_warnings, "{names}");
    }
}

#[test]
fn a_site_that_relies_on_traefiks_own_certificate_gets_a_warning() {
    let mut site = ingress("/", "traefik.ingress.kubernetes.io/router.tls=true");
    site.spec.as_mut().unwrap().tls = None;
    assert!(translate(&State::default(), &site).warnings[0].contains("spec.tls names no Secret"));
}

#[test]
fn a_tls_entry_without_a_secret_gets_a_warning_only_in_traefiks_class() {
    let without_secret = json!([{"hosts": ["a.test"]}]);
    for (class, tls, expected) in [
        ("traefik", without_secret.clone(), 1),
        ("traefik", json!([{"secretName": "tls"}]), 0),
        ("traefik", json!([]), 0),
        ("hactl", without_secret, 0),
    ] {
        let spec = json!({"ingressClassName": class, "tls": tls});
        let site: Ingress = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        assert_eq!(translate(&State::default(), &site).warnings.len(), expected, "{spec}");
    }
}
