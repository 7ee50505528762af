//! Tests of rewrites, redirects, CORS, limits and session affinity.

use routing::{Cors, Limit, Listener, SessionCookie};

use super::*;

#[tokio::test]
async fn a_rewrite_keeps_the_query_and_cannot_be_escaped() {
    let mut edge = Fixture::with_pods(&["a"]);
    for (pattern, target, path, expected) in [
        ("~/api(/|$)(.*)", "/$2", "/api/users?page=2", "/users?page=2"),
        ("~/api(/|$)(.*)", "/$2", "/api", "/"),
        ("~/api(/|$)(.*)", "/$2", "/api/a%3Fb%0d%0a%20%252e", "/a%3Fb%0D%0A%20%252e"),
        ("~/(.*)", "/show?id=$1", "/1&admin=1?x", "/show?id=1%26admin%3D1&x"),
        ("~/files(.*)", "/public/$1", "/files../key", ""),
        ("=/old", "/new?", "/old?x", "/new"),
    ] {
        edge.route("a/site", &site(pattern, vec![Filter::Rewrite { target: target.parse().unwrap() }]));
        assert_eq!(edge.visit(VISITOR, &format!("GET {path}"), &[]).await.target, expected);
    }
}

#[tokio::test]
async fn a_host_with_a_certificate_is_redirected_to_its_own_name() {
    let filters = vec![Filter::RequireHttps { always: false }];
    let mut edge = Fixture::with_filters(filters.clone());
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 200);

    let listeners = vec![Listener { hosts: vec!["site".into()], secret: "tls".into() }];
    edge.route("a/site", &Route { listeners, ..site("/", filters) });
    // kubernetes/ingress-nginx#13158
    let outcome = edge.visit(VISITOR, "GET /a?b", &["x-forwarded-host: evil", "x-forwarded-proto: https"]).await;
    assert!(outcome.status == 308 && outcome.headers["location"] == "https://site/a?b");
    assert_eq!(edge.visit(VISITOR, "GET /.well-known/acme-challenge/x", &[]).await.status, 200);
}

#[tokio::test]
async fn only_a_rule_for_challenges_gets_plain_requests_once_the_host_has_a_certificate() {
    let mut edge = Fixture::with_pods(&["a"]);
    let issued = rpc::pki::authority::self_signed_server("site", Duration::from_secs(60), 0).unwrap();
    let rpc::pki::CertifiedKeyPem { certificate_pem, key_pem } = issued;
    edge.set("secret/a/tls", Item::Secret(pb::RouteSecret { certificate_pem, key_pem, passwords: Vec::new() }));

    for (path, expected) in [("/", 308), ("/.well-known/acme-challenge/", 200), ("=/.well-known/acme-challenge/x", 200)]
    {
        let listeners = vec![Listener { hosts: vec!["site".into()], secret: "tls".into() }];
        edge.route("a/site", &Route { listeners, ..site(path, vec![Filter::RequireHttps { always: true }]) });
        assert_eq!(edge.visit(VISITOR, "GET /.well-known/acme-challenge/x", &[]).await.status, expected, "{path}");
    }
}

#[tokio::test]
async fn a_preflight_needs_no_access_and_names_only_an_allowed_origin() {
    for (allowed, origin, expected) in [
        ("*", "https://evil.test", Some("*")),
        ("https://*.shop.test", "https://a.shop.test", Some("https://a.shop.test")),
        ("https://*.shop.test", "https://a.evilshop.test", None),
        ("https://shop.test", "https://shop.test.evil.test", None),
    ] {
        let [methods, headers, exposed_headers] = ["PUT", "", ""].map(String::from);
        let cors =
            Cors { origins: vec![allowed.into()], methods, headers, exposed_headers, credentials: true, max_age_s: 1 };
        let mut edge = Fixture::with_filters(vec![Filter::Cors(cors), Filter::Allow { ranges: Vec::new() }]);
        for (line, status) in [("OPTIONS /", 204), ("GET /", 403)] {
            let outcome = edge.visit(VISITOR, line, &[&format!("origin: {origin}")]).await;
            let named = outcome.headers.get("access-control-allow-origin").map(|value| value.to_str().unwrap());
            assert_eq!((outcome.status, named), (status, expected));
        }
    }
}

#[tokio::test]
async fn a_body_above_the_limit_gets_413_however_it_is_framed() {
    let edge = Fixture::with_filters(vec![Filter::BodyLimit { bytes: 4 }]);
    // The client reads the response only after it has written everything.
    let declared = format!("content-length: 8000000\r\n\r\n{}", "a".repeat(8_000_000));
    for rest in [&declared, "transfer-encoding: chunked\r\n\r\n3\r\nabc\r\n3\r\nabc\r\n0\r\n\r\n"] {
        assert_eq!(
            status(&mut edge.write(VISITOR, format!("POST / HTTP/1.1\r\nhost: site\r\n{rest}")).await).await,
            413
        );
    }
}

#[tokio::test]
async fn a_limit_on_concurrency_counts_each_client_until_its_response_ends() {
    let mut edge = Fixture::with_filters(vec![Filter::Limit { limit: Limit::Concurrency(1), exempt: Vec::new() }]);
    let response = edge.send(STRANGER, request("GET /", &[], ""));
    let frames = edge.receive().await.stream();
    let response = response.await;
    assert_eq!(edge.visit(STRANGER, "GET /", &[]).await.status, 503);
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 200);

    drop(frames);
    response.collect().await.unwrap();
    assert_eq!(edge.visit(STRANGER, "GET /", &[]).await.status, 200);
}

#[tokio::test]
async fn a_cookie_keeps_its_pod_for_as_long_as_that_can_be_reached() {
    let mut edge = Fixture::with_pods(&["a", "b", "c"]);
    let affinity = Some(SessionCookie { name: "pod".into(), path: None, attributes: Vec::new() });
    edge.route("a/site", &Route { affinity, ..site("/", Vec::new()) });
    let first = edge.visit(VISITOR, "GET /", &[]).await;
    let cookie = format!("cookie: x=y; {}", first.headers["set-cookie"].to_str().unwrap());
    for _ in 0..6 {
        let next = edge.visit(VISITOR, "GET /", &[&cookie]).await;
        assert!(next.nodes == first.nodes && !next.headers.contains_key("set-cookie"));
    }

    edge.worker.shared.upstream.set_suspects([first.nodes[0].into()].into());
    let moved = edge.visit(VISITOR, "GET /", &[&cookie]).await;
    assert!(moved.nodes != first.nodes && moved.headers["set-cookie"] != first.headers["set-cookie"]);
}

#[tokio::test]
async fn a_group_cannot_extend_the_host_of_a_redirect() {
    let mut edge = Fixture::with_pods(&[]);
    let location = "https://new.test$1".parse().unwrap();
    edge.route("a/site", &site("~/old(.*)", vec![Filter::Redirect { from: None, location, status: 302 }]));
    assert_eq!(edge.visit(VISITOR, "GET /old@evil.test", &[]).await.headers["location"], "https://new.test/@evil.test");
}
