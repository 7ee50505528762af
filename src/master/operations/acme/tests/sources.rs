//! Tests of what annotated objects ask for.

use control::network::{ACME_ANNOTATION, gateway};
use control::object::json::set;
use serde_json::{Value, json};
use state::resource::SECRETS;

use super::hosts;
use crate::operations::acme::requests::{OwnedHosts, Requests, Source};

fn object() -> Value {
    json!({
        "metadata": {"namespace": "shop", "name": "web", "annotations": {ACME_ANNOTATION: "true"}},
        "spec": {"listeners": [{"name": "http", "protocol": "HTTP", "port": 80}]},
        "status": {"addresses": [{"value": "192.0.2.1"}]},
    })
}

fn owned(namespace: &str, names: &str) -> OwnedHosts {
    [(SECRETS.key(namespace, "site"), hosts(names))].into()
}

/// Checks the number of hosts that can be ordered, and the warning.
#[track_caller]
fn check(object: &Value, owned: Option<&OwnedHosts>, expected_hosts: usize, expected_warning: &str) {
    let key = gateway::GATEWAYS.key("shop", "web");
    let sources = Source::read(&key, 1, object, owned).map(|source| (key, source));
    let requests = Requests::merge(&sources.into_iter().collect());

    let warning = String::from_iter(requests.warnings.into_values());
    assert!(warning.contains(expected_warning) && warning.is_empty() == expected_warning.is_empty(), "{warning}");
    assert_eq!(requests.by_secret.values().map(|request| request.reachable.len()).sum::<usize>(), expected_hosts);
}

#[test]
fn only_owned_exact_hosts_in_the_own_namespace_are_ordered() {
    check(&object(), Some(&owned("shop", "a.test b.test")), 2, "");
    check(&object(), Some(&owned("shop", "a.test *.a.test")), 1, "*.a.test needs a DNS-01 challenge");
    check(&object(), Some(&owned("shop", "192.0.2.1 a/b")), 0, "is not a DNS name");
    check(&object(), Some(&owned("shop", "")), 0, "no host that this namespace owns");
    check(&object(), Some(&owned("other", "a.test")), 0, "has no host with a Secret");
    check(&object(), None, 0, "ACME is off");

    let many = String::from_iter((0..101).map(|number| format!("h{number}.test ")));
    check(&object(), Some(&owned("shop", &many)), 100, "at most 100");
}

#[test]
fn an_object_that_cannot_be_validated_says_why() {
    for (path, value, warning) in [
        ("spec.listeners", json!([]), "needs an HTTP listener on port 80"),
        ("status.addresses", json!([]), "has no address"),
        ("status.addresses", json!([{"value": "192.0.2.1:6443/path"}]), "has no address"),
        ("metadata.annotations", json!({ACME_ANNOTATION: "yes"}), "must be"),
        ("metadata.annotations", json!({ACME_ANNOTATION: "false"}), ""),
        ("metadata.annotations", json!({ACME_ANNOTATION: "true", "cert-manager.io/issuer": "a"}), "to cert-manager"),
    ] {
        let mut object = object();
        set(&mut object, path, value);
        check(&object, Some(&owned("shop", "a.test")), 0, warning);
    }
}

#[test]
fn no_certificate_is_ordered_for_a_reserved_secret() {
    let key = gateway::GATEWAYS.key("kube-system", "web");
    let owned = OwnedHosts::from([(SECRETS.key("kube-system", "hactl-snapshot-s3"), hosts("a.test"))]);
    let sources = Source::read(&key, 1, &object(), Some(&owned)).map(|source| (key, source));

    let requests = Requests::merge(&sources.into_iter().collect());

    assert!(requests.by_secret.is_empty());
    assert!(String::from_iter(requests.warnings.into_values()).contains("is reserved"));
}
