//! Tests of address lists and of basic and external authentication.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use routing::{AuthServer, ExternalAuth};

use super::*;

/// Hashes of the password `example`, from OpenSSL and libcrypt.
const HASHES: [&str; 7] = [
    "$apr1$Oxcm2EiN$Fh5cIm6AbZiBFcBw.1aen.",
    "$5$abc$UW/od6h62fXdwKQU2ZptX12rkzOzjLcUO3N372QGmID",
    "$6$3POIqAsYmPDLMrGD$MkR7EfrLob1BC0/Sf/Z3cgj1nD6DbhKbyXI94hCw4hR1XSyeP1Ae7FBBLOA0B4hm6OMQQ4lna6dMx55etcYEa0",
    "$2y$04$abcdefghijklmnopqrstuuw84ri8rZhg76MlXdEfW3l8WxMZx6diS",
    "{SHA}w0mcJylzCn+AfvuGdqkty2+KP48=",
    "{SSHA}L/CXvcUnCXI61hR/LnBivWf+lgNzYWx0",
    "{PLAIN}example",
];

fn external(server: AuthServer, host: Option<&str>) -> Filter {
    Filter::ExternalAuth(ExternalAuth {
        server,
        tls: false,
        host: host.map(Into::into),
        port: 80,
        target: "/oauth2/auth".parse().unwrap(),
        method: "GET".into(),
        redirect: "$request_uri".parse().unwrap(),
        sign_in: Some("https://$host/start?rd=$escaped_request_uri".parse().unwrap()),
        response_headers: vec!["x-user".into(), "x-groups".into()],
    })
}

#[tokio::test]
async fn lists_go_by_the_real_address_and_a_closed_route_admits_nobody() {
    let ranges = |client| vec![format!("127.0.0.{client}/32").parse().unwrap()];
    let missing_secret = Filter::BasicAuth { secret: "missing".into(), realm: String::new() };
    for (filters, expected) in [
        (vec![Filter::Allow { ranges: ranges(VISITOR) }], [200, 403]),
        (vec![Filter::Deny { ranges: ranges(STRANGER) }], [200, 403]),
        (vec![Filter::SkipAuth { ranges: ranges(VISITOR) }, missing_secret], [200, 503]),
        (vec![Filter::Closed { reason: String::new() }], [503, 503]),
        (vec![Filter::Unknown], [503, 503]),
    ] {
        let mut edge = Fixture::with_pods(&["a"]);
        edge.route("a/admin", &site("/admin", filters));
        for (client, status) in [VISITOR, STRANGER].into_iter().zip(expected) {
            assert_eq!(edge.visit(client, "GET /admin", &["x-forwarded-for: 127.0.0.10"]).await.status, status);
        }
    }
}

#[tokio::test]
async fn only_the_current_password_of_a_known_user_passes() {
    let mut edge = Fixture::with_filters(vec![Filter::BasicAuth { secret: "users".into(), realm: "Staff".into() }]);
    for (hash, right) in HASHES.map(|hash| (hash, 200)).into_iter().chain([("{PLAIN}changed", 401), ("{SHA}", 401)]) {
        let passwords = vec![pb::PasswordHash { user: "ann".into(), hash: hash.into() }];
        edge.set("secret/a/users", Item::Secret(pb::RouteSecret { passwords, ..Default::default() }));
        for (credentials, status) in [("ann:example", right), ("ann:wrong", 401), ("ann:", 401), ("bob:example", 401)] {
            let header = format!("authorization: Basic {}", BASE64_STANDARD.encode(credentials));
            let outcome = edge.visit(VISITOR, "GET /", &[&header]).await;
            assert_eq!(outcome.status, status, "{credentials} with {hash}");
            assert!(!outcome.forwarded.contains_key("authorization"));
        }
    }
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.headers["www-authenticate"], r#"Basic realm="Staff""#);
}

#[tokio::test]
async fn only_success_of_the_authentication_server_admits_and_it_alone_names_the_user() {
    let mut edge =
        Fixture::with_filters(vec![external(AuthServer::Service("sso/login".into()), Some("login.sso.svc"))]);
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 500);
    edge.service("sso/login", &["login"]);

    for (verdict, expected) in [(202, 200), (401, 302), (403, 403), (302, 500), (404, 500), (500, 500)] {
        let headers = ["cookie: ticket", "x-user: forged", "x_user: forged", "x-groups: forged", "connection: x-user"];
        let response = edge.send(VISITOR, request("POST /a?b=c", &headers, "order"));
        let mut check = edge.receive().await;
        assert_eq!(
            ["x-original-url", "cookie"].map(|name| check.header(name).unwrap()),
            ["http://site/a?b=c", "ticket"]
        );
        assert!(check.node == "login" && check.body().await.is_empty());
        check.respond(verdict, &["x-user: ann", "set-cookie: renewed"]);

        if expected == 200 {
            let mut received = edge.receive().await;
            assert_eq!(["x-user", "x_user", "x-groups"].map(|name| received.header(name)), [Some("ann"), None, None]);
            assert_eq!(received.body().await, "order");
            received.respond(200, &[]);
        }
        let response = response.await;
        assert!(response.status() == expected && response.headers()["set-cookie"] == "renewed");
        if expected == 302 {
            assert_eq!(response.headers()["location"], "https://site/start?rd=%2Fa%3Fb%3Dc");
        }
    }
}

#[tokio::test]
async fn a_url_on_the_sites_own_host_needs_an_open_route() {
    let mut edge = Fixture::with_filters(vec![external(AuthServer::Host { egress: None }, None)]);
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 500, "the application must not vouch for itself");

    edge.service("a/login", &["login"]);
    edge.route("a/login", &Route { rules: vec![rule("site", "/oauth2", "login")], ..Route::default() });
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.nodes, ["login", "a"]);
}

#[tokio::test]
async fn a_url_reaches_neither_the_node_nor_a_tenant_that_has_claimed_its_host() {
    for (host, problem) in [("127.0.0.1", "no public address"), ("login.test", "failed to resolve")] {
        let mut edge = Fixture::with_filters(vec![external(AuthServer::Host { egress: None }, Some(host))]);
        edge.service("thief/login", &["thief"]);
        edge.route("thief/login", &Route { rules: vec![rule("login.test", "/", "login")], ..Route::default() });
        let outcome = edge.visit(VISITOR, "GET /", &[]).await;
        assert!(outcome.status == 500 && outcome.nodes.is_empty());
        assert!(edge.problems().contains(problem));
    }
}

#[tokio::test]
async fn no_ingress_answers_for_a_url_at_a_gateways_address() {
    let host = "192.0.2.1";
    let mut edge = Fixture::with_filters(vec![external(AuthServer::Host { egress: None }, Some(host))]);
    edge.listeners(Vec::new());
    edge.set(
        "service/infra/main",
        Item::Service(pb::Service { balanced_ips: vec![host.into()], ..edge.gateway_service() }),
    );
    edge.service("thief/login", &["thief"]);
    edge.route("thief/login", &Route { rules: vec![rule(host, "/", "login")], ..Route::default() });
    let outcome = edge.visit(VISITOR, "GET /", &[]).await;
    assert!(outcome.status == 500 && outcome.nodes.is_empty());
    assert!(edge.problems().contains("is served by a Gateway"));
}
