//! Tests of the validation of an `AuthenticationConfiguration`, and of the mapping of claims.

use objects::meta;
use serde_json::{Value, json};

use super::{JwtAuthenticator, parse_authentication_config};

const HEADER: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";

/// Returns a file with one valid authenticator, in which `value` replaces the field with the dotted `path`.
fn file(path: &str, value: Value) -> String {
    let mut jwt = json!({
        "issuer": {"url": "https://id.example.com/", "audiences": ["hactl"]},
        "claimMappings": {"username": {"claim": "email", "prefix": ""}, "groups": {"claim": "groups", "prefix": ""}},
    });
    meta::set(&mut jwt, &Vec::from_iter(path.split('.')), value);
    format!("{HEADER}jwt: [{jwt}]")
}

fn authenticator(text: &str) -> JwtAuthenticator {
    parse_authentication_config(text).expect(text).remove(0)
}

#[test]
fn invalid_fields_are_named() {
    let extra = |key: &str| json!([{"key": key, "valueExpression": "'a'"}]);
    let username = "claimMappings.username";
    let claim_rules = "claimValidationRules";
    for (path, value, expected) in [
        ("issuer.URL", json!("x"), "jwt[0].issuer.URL: Forbidden: unknown field"),
        ("issuer.audiences", json!("hactl"), "jwt[0].issuer.audiences: Invalid value: must be a list"),
        ("issuer.url", json!(""), "jwt[0].issuer.url: Required value"),
        ("issuer.url", json!("http://a"), "jwt[0].issuer.url: Invalid value: \"http://a\": URL scheme must be https"),
        ("issuer.url", json!("https://u@a"), "must not contain a username or password"),
        ("issuer.url", json!("https://a?b"), "must not contain a query"),
        ("issuer.url", json!(crate::auth::tokens::ISSUER), "must not overlap with disallowed issuers"),
        ("issuer.discoveryURL", json!("https://id.example.com"), "discoveryURL must be different from URL"),
        ("issuer.audiences", json!([]), "at least one jwt[0].issuer.audiences is required"),
        ("issuer.audiences", json!(["a", "b"]), "audienceMatchPolicy must be MatchAny for multiple audiences"),
        ("issuer.egressSelectorType", json!("cluster"), "jwt[0].issuer.egressSelectorType: Forbidden"),
        (username, json!({}), "jwt[0].claimMappings.username: Required value: claim or expression is required"),
        (username, json!({"claim": "sub"}), "username.prefix: Required value"),
        (username, json!({"claim": "sub", "expression": "'a'"}), "can't both be set"),
        (username, json!({"expression": "'a'", "prefix": ""}), "may not be specified when expression is set"),
        (username, json!({"expression": "user.uid"}), "undeclared reference to 'user'"),
        (username, json!({"expression": "claims.?email.orValue('')"}), "claims.email_verified must be used"),
        ("claimMappings.extra", extra("a"), "extra[0].key: Invalid value: \"a\": must be a domain-prefixed path"),
        ("claimMappings.extra", extra("a.io/B"), "must be lowercase"),
        ("claimMappings.extra", extra("authentication.kubernetes.io/node-name"), "reserved for Kubernetes use"),
        (claim_rules, json!([{"claim": "a"}, {"claim": "a"}]), "claimValidationRules[1].claim: Duplicate value"),
        (claim_rules, json!([{"claim": "a", "message": "b"}]), "may not be specified when claim is set"),
        (claim_rules, json!([{"expression": "claims.admin"}]), "must evaluate to bool"),
        ("userValidationRules", json!([{"expression": "user.name == ''"}]), "undefined field 'name'"),
        ("userValidationRules", json!([{}]), "jwt[0].userValidationRules[0].expression: Required value"),
    ] {
        let error = parse_authentication_config(&file(path, value)).expect_err(expected).to_string();
        assert!(error.contains(expected), "{path}: {error}");
    }
    let issuer = "{issuer: {url: 'https://a'}}";
    for (text, expected) in [
        (String::new(), "apiVersion: Required value"),
        (format!("{HEADER}jwt: []\njwt: []"), "duplicate entry"),
        (format!("{HEADER}jwt: [{issuer}, {issuer}]"), "jwt[1].issuer.url: Duplicate value"),
        (format!("{HEADER}anonymous: {{enabled: false}}"), "anonymous: Forbidden"),
    ] {
        let error = parse_authentication_config(&text).expect_err(expected).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(parse_authentication_config(&format!("{HEADER}anonymous: {{enabled: true}}")).expect("valid").is_empty());
}

#[test]
fn expressions_map_and_validate_claims() {
    let jwt = r#"
jwt:
- issuer: {url: "https://id.example.com/", audiences: [a, b], audienceMatchPolicy: MatchAny}
  claimValidationRules:
  - {claim: hd, requiredValue: example.com}
  - {expression: "claims.?email_verified.orValue(true) == true", message: unverified}
  - {expression: "claims.exp - claims.nbf <= 86400"}
  claimMappings:
    username: {expression: "claims.email + ':external'"}
    groups: {expression: "claims.roles.split(',')"}
    uid: {claim: sub}
    extra:
    - {key: example.com/tenant, valueExpression: claims.tenant}
    - {key: example.com/absent, valueExpression: "claims.?absent.orValue('')"}
  userValidationRules:
  - {expression: "user.groups.all(group, group != 'banned')", message: banned}
"#;
    let authenticator = authenticator(&format!("{HEADER}{jwt}"));
    assert_eq!(authenticator.issuer.discovery_url, "https://id.example.com/.well-known/openid-configuration");
    let claims = json!({
        "hd": "example.com", "email": "a@example.com", "roles": "dev,,ops", "sub": "1", "tenant": "t", "jti": "j",
        "nbf": 100, "exp": 200,
    });
    let user = authenticator.map_claims(&claims).expect("valid");
    assert_eq!((user.name.as_str(), user.uid.as_str()), ("a@example.com:external", "1"));
    assert_eq!(user.groups, ["dev", "ops", "system:authenticated"]);
    let extra = json!({"authentication.kubernetes.io/credential-id": ["JTI=j"], "example.com/tenant": ["t"]});
    assert_eq!(json!(user.extra), extra);
    for (claim, value, expected) in [
        ("hd", json!("example.org"), "required claim hd value does not match"),
        ("email_verified", json!(false), "failed: unverified"),
        ("exp", json!("soon"), "resulted in error"),
        ("roles", json!("dev,banned"), "failed: banned"),
        ("sub", json!(1), "parse uid claim"),
        ("tenant", json!([1]), "must be a string or a list of strings"),
    ] {
        let mut claims = claims.clone();
        claims[claim] = value;
        let error = authenticator.map_claims(&claims).expect_err(claim).to_string();
        assert!(error.contains(expected), "{claim}: {error}");
    }
}

#[test]
fn claims_cannot_name_a_trusted_identity() {
    let plain = authenticator(&file("claimMappings.uid", json!({})));
    for (claims, expected) in [
        (json!({"email": "system:node:n1"}), "reserved"),
        (json!({"email": "system:serviceaccount:kube-system:default"}), "reserved"),
        (json!({"email": "a", "groups": "system:masters"}), "reserved"),
        (json!({"email": "a", "groups": [" system:masters"]}), "white space"),
        (json!({"email": "a\nb"}), "control character"),
        (json!({"email": ""}), "empty username"),
        (json!({}), "claim not present"),
        (json!({"email": "a", "email_verified": false}), "email not verified"),
        (json!({"email": "a", "email_verified": "true"}), "email not verified"),
        (json!({"email": "a", "_claim_names": {"groups": "source"}}), "distributed claim"),
    ] {
        let error = plain.map_claims(&claims).expect_err(expected).to_string();
        assert!(error.contains(expected), "{claims}: {error}");
    }
    let prefixed = authenticator(&file("claimMappings.groups.prefix", json!("oidc:")));
    let user = prefixed.map_claims(&json!({"email": "a", "groups": "system:masters"})).expect("valid");
    assert_eq!(user.groups, ["oidc:system:masters", "system:authenticated"]);
}
