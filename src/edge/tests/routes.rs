//! Tests of matching: hosts, paths, their spellings, and the separation of tenants.

use super::*;

fn route(created_ms: i64, rules: &[(&str, &str, &str)]) -> Route {
    Route {
        created_ms,
        rules: rules.iter().map(|(host, path, service)| rule(host, path, service)).collect(),
        ..Route::default()
    }
}

/// Each case is a host with a path, and the expected Service or status.
#[track_caller]
fn check(edge: &Fixture, cases: &[(&str, &str)]) {
    let table = edge.worker.shared.table.load();
    for (url, expected) in cases {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let found =
            table.find(host, path).map_or_else(|reply| reply.status.as_str().into(), |rule| rule.service.clone());
        assert_eq!(found, *expected, "{url}");
    }
}

#[tokio::test]
async fn hosts_and_paths_match_as_kubernetes_documents() {
    let mut edge = Fixture::with_pods(&[]);
    let rules = [
        ("a.b", "/", "root"),
        ("a.b", "/foo/", "prefix"),
        ("a.b", "=/foo", "exact"),
        ("*.b", "/w", "wild"),
        ("", "/any", "any"),
    ];
    edge.route("n/older", &route(1, &rules));
    edge.route("a/newer", &route(2, &[("a.b", "/", "newer")]));
    check(
        &edge,
        &[("a.b/foo", "n/exact"), ("a.b/foo/", "n/prefix"), ("a.b/foo/bar", "n/prefix"), ("a.b/foobar", "n/root")],
    );
    check(&edge, &[("c.b/w", "n/wild"), ("d.c.b/w", "404"), ("b/w", "404"), ("c.b/any/x", "n/any")]);
    assert_eq!(edge.problems(), "the rule a.b/ is already used by an older Ingress");

    edge.set("ingress/n/older", None);
    check(&edge, &[("a.b/foo", "a/newer"), ("c.b/w", "404")]);
}

#[tokio::test]
async fn a_path_of_one_tenant_never_reaches_another() {
    let mut edge = Fixture::with_pods(&[]);
    for (name, owner) in [("shop.b", "shop"), ("*.c", "shop"), ("*.b", "thief")] {
        edge.grant(name, owner, &[]);
    }
    edge.route("shop/web", &route(2, &[("shop.b", "/cart", "web"), ("*.c", "/cart", "web"), ("", "/app", "web")]));
    edge.route("thief/all", &route(1, &[("*.b", "/", "wildcard"), ("", "/", "any"), ("", "~/(app|very-long)", "any")]));
    edge.route("shop/pay", &route(2, &[("", "~/api/pay(/|$)(.*)", "web")]));
    edge.route("thief/api", &route(1, &[("", "/%61%70%69", "any")]));
    check(&edge, &[("other/api/pay/x", "shop/web")]);
    edge.route("kube-system/acme", &route(3, &[("", "/.well-known", "solver")]));
    check(&edge, &[("shop.b/login", "404"), ("shop.c/login", "404"), ("shop.b/.well-known/x", "kube-system/solver")]);
    check(&edge, &[("other.b/login", "thief/wildcard"), ("other/login", "thief/any"), ("other/app", "shop/web")]);
}

#[tokio::test]
async fn no_spelling_of_a_protected_path_reaches_an_open_route() {
    let mut edge = Fixture::with_pods(&[]);
    edge.route("a/gate", &Route { filters: vec![Filter::Unknown], ..route(1, &[("site", "/admin", "gate")]) });
    edge.route("a/assets", &route(1, &[("site", "/admin/assets", "web")]));

    let table = edge.worker.shared.table.load();
    for before in
        ["/", "//", "/./", "/%2f", "/%2e/", "/x/../", "/x/..;/", "/;x/", "/;x%2Fy/", "/\\", "/admin/assets/%2e%2e/../"]
    {
        for name in ["admin", "%61dmin", "ADMIN", "%41dmin"] {
            for after in ["", "/", "%2fx", ";x/y", "%3bx", "\\x", "%5Cx", "%00", "/assets%2fx", "//assets", "/assets;x"]
            {
                let path = format!("{before}{name}{after}");
                assert!(!table.find("site", &path).is_ok_and(|rule| rule.service == "a/web"), "{path}");
            }
        }
    }
    for path in ["/administrator", "/group%2Fname", "/a//b", "/a;jsessionid=1", "/a..b", "/admin/assets/A%20b"] {
        check(&edge, &[(&format!("site{path}"), "a/web")]);
    }
}

#[tokio::test]
async fn the_longest_path_wins_and_patterns_have_a_limited_cost() {
    let mut edge = Fixture::with_pods(&[]);
    edge.route("a/api", &route(1, &[("site", "~/v[0-9]+/", "version"), ("site", "/v1/long/prefix", "long")]));
    edge.route("a/slow", &route(1, &[("site", "~/slow/(.*a){100}b", "slow")]));
    let costly = format!("site/slow/{}", "a".repeat(8000));
    check(
        &edge,
        &[("site/V2/x", "a/version"), ("site/v1/long/prefix", "a/long"), ("site/v/", "a/web"), (&costly, "414")],
    );
}

#[tokio::test]
async fn a_long_but_broad_pattern_does_not_serve_a_protected_path() {
    let mut edge = Fixture::with_pods(&[]);
    edge.route("a/all", &route(1, &[("site", "~/?(.*)", "all")]));
    edge.route("a/gate", &Route { filters: vec![Filter::Unknown], ..route(2, &[("site", "/api", "gate")]) });
    check(&edge, &[("site/api/x", "a/gate"), ("site/API/x", "400"), ("site/x", "a/all")]);

    let filters = vec![Filter::Closed { reason: String::new() }];
    edge.route("a/gate", &Route { filters, ..route(2, &[("site", "~/.*", "gate")]) });
    edge.route("a/all", &route(1, &[("site", "~/(.*)", "all")]));
    check(&edge, &[("site/x", "a/gate")]);
}

#[tokio::test]
async fn case_and_a_final_slash_do_not_get_around_a_protection() {
    let mut edge = Fixture::with_pods(&[]);
    let protected = |rules| Route { filters: vec![Filter::Unknown], ..route(1, rules) };
    edge.route("a/gate", &protected(&[("site", "/Manage", "gate"), ("site", "=/metrics", "gate")]));
    edge.route("a/strict", &protected(&[("site", "~/.*/settings", "strict")]));
    check(&edge, &[("site/Manage/a", "a/gate"), ("site/manage/a", "400"), ("site/Manage/settings", "a/strict")]);
    check(&edge, &[("site/metrics", "a/gate"), ("site/metrics/", "400"), ("site/metrics/a", "a/web")]);
}

#[tokio::test]
async fn slow_patterns_use_up_only_the_time_of_their_namespace() {
    let mut edge = Fixture::with_pods(&[]);
    for namespace in ["a", "b"] {
        edge.route(&format!("{namespace}/slow"), &route(1, &[(namespace, "~/(.*)(.*)(?:.*){25}", "slow")]));
    }
    let path = format!("/{}", "a".repeat(7000));
    let table = edge.worker.shared.table.load();
    assert!((0..2000).any(|_| table.find("a", &path).is_err_and(|reply| reply.status == 503)));
    check(&edge, &[("a/short", "a/slow"), (&format!("b{path}"), "b/slow")]);
}

#[tokio::test]
async fn a_claimed_host_without_an_ingress_reaches_no_other_tenant() {
    let mut edge = Fixture::with_pods(&[]);
    let mut all = route(1, &[("", "/", "default"), ("*.b", "/", "wildcard")]);
    all.rules[0].path = PathMatch::Default;
    edge.route("thief/all", &all);
    for (name, owner) in [("shop.b", "shop"), ("*.b", "thief"), ("*.c", "shop"), ("**.d.e", "shop")] {
        edge.grant(name, owner, &[]);
    }
    check(&edge, &[("shop.b/", "404"), ("x.c/", "404"), ("x.y.d.e/", "404")]);
    check(&edge, &[("x.y.c/", "thief/default"), ("d.e/", "thief/default")]);

    edge.set("host/shop.b", None);
    check(&edge, &[("shop.b/", "thief/wildcard")]);
}

#[tokio::test]
async fn a_named_host_without_a_grant_reaches_no_other_tenant() {
    let mut edge = Fixture::with_pods(&[]);
    edge.route("shop/web", &route(2, &[("shop.b", "/cart", "web")]));
    edge.route("thief/all", &route(1, &[("", "/", "any")]));
    check(&edge, &[("shop.b/cart", "shop/web"), ("shop.b/login", "404"), ("free.b/login", "thief/any")]);
}
