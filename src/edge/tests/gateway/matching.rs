//! Tests of listener isolation, precedence, the ownership of hosts, and ambiguous paths.

use routing::ValueMatch::{Exact, Regex};

use super::*;

/// Returns the name of the route that gets a request, or else the status.
fn find(edge: &Fixture, host: &str, line: &str, headers: &[&str]) -> String {
    let table = edge.worker.shared.table.load();
    let frontend = table.gateways.frontend(edge.gateway).unwrap();
    match table.gateways.find(&frontend, host, &request(line, headers, ()).into_parts().0) {
        Ok(rule) => rule.route.key.rsplit('/').next().unwrap().into(),
        Err(reply) => reply.status.as_str().into(),
    }
}

#[tokio::test]
async fn the_path_decides_first_and_then_the_method_the_headers_the_query_and_the_age() {
    let mut edge = Fixture::with_gateway(&[]);
    let header = |name: &str, value| Condition::Header(name.into(), value);
    for (name, route) in [
        ("newer", Route { created_ms: 1, ..catch_all() }),
        ("root", catch_all()),
        ("second", catch_all()),
        ("query", route("/", vec![Condition::Query("q".into(), Exact("a b".into()))])),
        ("header", route("/", vec![header("x", Regex("[0-9]+".into()))])),
        ("headers", route("/", vec![header("x", Exact("1".into())), header("y", Exact("a,b".into()))])),
        ("method", route("/", vec![Condition::Method("PUT".into())])),
        ("prefix", route("/api/", Vec::new())),
        ("pattern", route("~/api/v[0-9]", Vec::new())),
        ("anywhere", route("~/[^/]+/Get", Vec::new())),
        ("exact", route("=/api/v1", Vec::new())),
    ] {
        edge.attach(&format!("httproute/a/{name}"), "", "", route);
    }
    for (line, headers, expected) in [
        ("GET /apis", &[][..], "root"),
        ("GET /API", &["x: 1a"], "root"),
        ("GET /?q=c&q=a%20b", &[], "root"),
        ("GET /?p&%71=a%20b&q=c", &[], "query"),
        ("GET /?q=a%20b", &["x: 1", "y: a"], "header"),
        ("GET /", &["x: 1", "y: a", "y: b"], "headers"),
        ("PUT /", &["x: 1", "y: a,b"], "method"),
        ("PUT /api", &[], "prefix"),
        ("GET /api/v1/", &[], "prefix"),
        ("GET /api/V2", &[], "prefix"),
        ("GET /api/Get", &[], "prefix"),
        ("GET /shop/Get", &[], "anywhere"),
        ("GET /api/v2", &[], "pattern"),
        ("GET /api/v1", &[], "exact"),
    ] {
        assert_eq!(find(&edge, "site", line, headers), expected, "{line} {headers:?}");
    }
    edge.set("httproute/a/root", None);
    assert_eq!(find(&edge, "site", "GET /", &[]), "second");
}

#[tokio::test]
async fn a_host_stays_with_its_listener_and_its_tenant() {
    let mut edge = Fixture::with_gateway(&[]);
    let secure = Listener { name: "https".into(), port: 443, ..listener("", Https) };
    edge.listeners(vec![
        listener("", Http),
        listener("*.test", Http),
        listener("own.test", Http),
        listener("closed.test", Closed),
        secure,
    ]);
    for (name, listener, host, path) in [
        ("b/any", "", "", "/"),
        ("b/wildcard", "*.test", "*.test", "/"),
        ("a/shop", "*.test", "shop.test", "/shop"),
        ("a/secure", "https", "secure.test", "/"),
        ("a/own", "own.test", "", "/own"),
        ("infra/shared", "*.test", "", "/shared"),
    ] {
        edge.attach(&format!("httproute/{name}"), listener, host, route(path, Vec::new()));
    }
    edge.grant("shop.test", "a", &[]);
    edge.grant("secure.test", "a", &[]);
    edge.grant("own.test", "infra", &["a"]);
    for (host, line, expected) in [
        ("test", "GET /", "any"),
        ("x.y.test", "GET /", "wildcard"),
        ("shop.test", "GET /shop", "shop"),
        ("shop.test", "GET /shared", "shared"),
        ("shop.test", "GET /", "404"),
        ("secure.test", "GET /", "404"),
        ("own.test", "GET /own", "own"),
        ("own.test", "GET /shared", "404"),
        ("closed.test", "GET /", "404"),
    ] {
        assert_eq!(find(&edge, host, line, &[]), expected, "{host} {line}");
    }
}

#[tokio::test]
async fn no_spelling_takes_a_path_around_an_invalid_rule() {
    let mut edge = Fixture::with_gateway(&["a"]);
    edge.serve(catch_all());
    let filters = vec![Filter::Invalid { reason: String::new() }];
    edge.attach("httproute/a/admin", "", "site", Route { filters, ..route("/admin", Vec::new()) });
    for (paths, expected) in
        [("/admin /%61dmin/x", 500), ("/ADMIN //admin /admin;x /admin%2Fx /x/../admin", 400), ("/admins", 200)]
    {
        for path in paths.split(' ') {
            assert_eq!(edge.visit(VISITOR, &format!("GET {path}"), &[]).await.status, expected, "{path}");
        }
    }
}

#[tokio::test]
async fn conditions_see_the_headers_that_the_pod_would_get() {
    let mut edge = Fixture::with_gateway(&["a"]);
    for (name, value, expected) in [("x-forwarded-proto", "https", 404), ("upgrade", "websocket", 200)] {
        edge.serve(route("/", vec![Condition::Header(name.into(), Exact(value.into()))]));
        assert_eq!(edge.visit(VISITOR, "GET /", &[&format!("{name}: {value}")]).await.status, expected);
    }
}

#[tokio::test]
async fn a_long_search_needs_the_time_of_its_namespace() {
    for (value, count) in [(Exact("1".into()), 3000), (Regex("[0-9]{20}".into()), 100)] {
        let mut edge = Fixture::with_gateway(&[]);
        let slow = route("/slow", vec![Condition::Header("x".into(), value)]);
        edge.attach("httproute/a/slow", "", "site", Route { rules: vec![slow.rules[0].clone(); count], ..catch_all() });
        edge.serve(catch_all());
        assert_eq!(find(&edge, "site", "GET /slow", &["x: "]), "site");

        let table = edge.worker.shared.table.load_full();
        let frontend = table.gateways.frontend(edge.gateway).unwrap();
        let head = request("GET /", &[], ()).into_parts().0;
        let Ok(found) = table.gateways.find(&frontend, "site", &head) else { panic!("no rule matches") };
        *found.route.account.matching_until.lock() += Duration::from_secs(3600);
        assert_eq!(find(&edge, "site", "GET /slow", &["x: "]), "503");
        assert_eq!(find(&edge, "site", "GET /", &["x: "]), "site");
    }
}

#[tokio::test]
async fn a_route_without_a_host_serves_a_claimed_one_only_with_a_grant() {
    let mut edge = Fixture::with_gateway(&[]);
    edge.attach("httproute/infra/redirect", "", "", catch_all());
    edge.attach("httproute/b/guest", "", "", route("/login", Vec::new()));
    for (owner, admitted, expected) in [("infra", "a", "redirect"), ("infra", "b", "guest"), ("b", "a", "guest")] {
        edge.grant("shop.test", owner, &[admitted]);
        assert_eq!(find(&edge, "shop.test", "GET /login", &[]), expected);
        assert_eq!(find(&edge, "free.test", "GET /login", &[]), "guest");
    }
}

#[tokio::test]
async fn a_tls_route_without_a_host_gets_no_connection_for_a_claimed_one() {
    let mut edge = Fixture::with_gateway(&[]);
    edge.attach("tlsroute/b/guest", "", "", catch_all());
    edge.grant("shop.test", "a", &[]);

    let table = edge.worker.shared.table.load_full();
    let mut frontend = table.gateways.frontend(edge.gateway).unwrap();
    for (name, is_served) in [("shop.test", false), ("free.test", true)] {
        frontend.server_name = name.into();
        assert_eq!(table.gateways.find_passthrough(&frontend, &listener("", Passthrough)).is_some(), is_served);
    }
}
