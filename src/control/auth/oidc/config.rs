//! Parses and validates an `AuthenticationConfiguration`, and compiles its expressions. Upstream:
//! `ValidateAuthenticationConfiguration`.
//!
//! **Invariant:** every field of an accepted file has its effect; an unknown or unsupported field is an error.

use std::collections::BTreeSet;

use objects::cel::{Environment, Program, ResultType};
use objects::{FieldError, FieldErrorType, FieldErrors, FieldRef, names};
use serde_json::Value;

use super::claims::{ClaimMapping, JwtAuthenticator, ValidationRule};
use crate::auth::tokens;

const API_VERSIONS: [&str; 2] = ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1"];
/// Maximum number of JWT authenticators, as in Kubernetes.
const MAX_AUTHENTICATORS: usize = 64;
const BOTH_SET: &str = "claim and expression can't both be set";
const NEITHER_SET: &str = "claim or expression is required";

/// The reason why an `AuthenticationConfiguration` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AuthenticationConfigError {
    /// The text is not one YAML or JSON document, or it has a key twice.
    #[error("{0}")]
    Syntax(String),
    /// These fields are unknown or invalid.
    #[error("{}", objects::aggregate(.0))]
    Invalid(Vec<FieldError>),
}

/// An OpenID Connect provider, and the audiences for which its tokens are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtIssuer {
    /// The `iss` claim of the provider's tokens.
    pub url: String,
    /// The URL of the discovery document, which is derived from `url` unless the file sets it.
    pub discovery_url: String,
    /// The PEM certificates that verify the provider's server. Empty means the machine's root certificates.
    pub certificate_authority: String,
    /// A token's `aud` claim must contain one of these.
    pub audiences: Vec<String>,
}

/// The JSON type that a field must have, if it is present.
enum FieldShape {
    Text,
    Bool,
    List(&'static FieldShape),
    /// An object with string fields, whose names are separated by spaces, and with other fields.
    Object(&'static str, &'static [(&'static str, FieldShape)]),
}

const PREFIXED_MAPPING: FieldShape = FieldShape::Object("claim prefix expression", &[]);
const CLAIM_MAPPINGS: FieldShape = FieldShape::Object(
    "",
    &[
        ("username", PREFIXED_MAPPING),
        ("groups", PREFIXED_MAPPING),
        ("uid", FieldShape::Object("claim expression", &[])),
        ("extra", FieldShape::List(&FieldShape::Object("key valueExpression", &[]))),
    ],
);
const ISSUER: FieldShape = FieldShape::Object(
    "url discoveryURL certificateAuthority audienceMatchPolicy egressSelectorType",
    &[("audiences", FieldShape::List(&FieldShape::Text))],
);
const AUTHENTICATOR: FieldShape = FieldShape::Object(
    "",
    &[
        ("issuer", ISSUER),
        ("claimValidationRules", FieldShape::List(&FieldShape::Object("claim requiredValue expression message", &[]))),
        ("claimMappings", CLAIM_MAPPINGS),
        ("userValidationRules", FieldShape::List(&FieldShape::Object("expression message", &[]))),
    ],
);
const ANONYMOUS: FieldShape = FieldShape::Object(
    "",
    &[("enabled", FieldShape::Bool), ("conditions", FieldShape::List(&FieldShape::Object("path", &[])))],
);
const CONFIGURATION: FieldShape =
    FieldShape::Object("apiVersion kind", &[("jwt", FieldShape::List(&AUTHENTICATOR)), ("anonymous", ANONYMOUS)]);

/// Parses an `AuthenticationConfiguration` in YAML or JSON, and returns its JWT authenticators in the order of the
/// file. The caller checks the certificates in `certificateAuthority`.
///
/// # Errors
/// Fails with all unknown fields and wrong types, or else with all invalid values.
pub fn parse_authentication_config(text: &str) -> Result<Vec<JwtAuthenticator>, AuthenticationConfigError> {
    // Unlike the JSON value, the YAML value rejects a repeated key, which would silently drop rules.
    let yaml: serde_yaml::Value =
        objects::yaml::from_str(text).map_err(|error| AuthenticationConfigError::Syntax(error.to_string()))?;
    let json = serde_json::to_value(yaml).map_err(|error| AuthenticationConfigError::Syntax(error.to_string()))?;
    let root = FieldRef::root(&json);
    let mut errors = FieldErrors::default();
    check_shape(&root, &CONFIGURATION, &mut errors);
    let authenticators = if errors.is_empty() { compile_configuration(&root, &mut errors) } else { Vec::new() };
    if errors.is_empty() { Ok(authenticators) } else { Err(AuthenticationConfigError::Invalid(errors.into_vec())) }
}

fn check_shape(at: &FieldRef<'_>, shape: &FieldShape, errors: &mut FieldErrors) {
    let expected = match (shape, at.value) {
        (_, Value::Null) | (FieldShape::Text, Value::String(_)) | (FieldShape::Bool, Value::Bool(_)) => return,
        (FieldShape::List(item), Value::Array(_)) => return at.items().for_each(|at| check_shape(&at, item, errors)),
        (FieldShape::Object(strings, others), Value::Object(fields)) => {
            for name in fields.keys() {
                let field = at.field(name);
                match others.iter().find(|(known, _)| known == name) {
                    Some((_, shape)) => check_shape(&field, shape, errors),
                    None if strings.split_whitespace().any(|known| known == name) => {
                        check_shape(&field, &FieldShape::Text, errors);
                    }
                    None => errors.push(field.forbidden("unknown field")),
                }
            }
            return;
        }
        (FieldShape::Text, _) => "must be a string",
        (FieldShape::Bool, _) => "must be a boolean",
        (FieldShape::List(_), _) => "must be a list",
        (FieldShape::Object(..), _) => "must be an object",
    };
    // The value is left out, because a wrong path may name a file with a secret.
    errors.push(at.error(FieldErrorType::TypeInvalid, expected));
}

fn compile_configuration(root: &FieldRef<'_>, errors: &mut FieldErrors) -> Vec<JwtAuthenticator> {
    root.field("apiVersion").one_of(&API_VERSIONS, true, errors);
    root.field("kind").one_of(&["AuthenticationConfiguration"], true, errors);
    let anonymous = root.field("anonymous");
    if anonymous.is_set() && !(anonymous.field("enabled").bool() && anonymous.field("conditions").is_empty()) {
        errors.push(anonymous.forbidden("hactl supports only `enabled: true` without conditions"));
    }
    let jwt = root.field("jwt");
    jwt.max_items(MAX_AUTHENTICATORS, errors);
    let mut urls = BTreeSet::new();
    let mut discovery_urls = BTreeSet::new();
    let mut authenticators = Vec::new();
    for at in jwt.items().take(MAX_AUTHENTICATORS) {
        authenticators.push(compile_authenticator(&at, errors));
        check_unique(&at.fields(&["issuer", "url"]), &mut urls, errors);
        check_unique(&at.fields(&["issuer", "discoveryURL"]), &mut discovery_urls, errors);
    }
    authenticators
}

/// Reports a string that is in `seen` already. An empty string is ignored.
fn check_unique<'a>(at: &FieldRef<'a>, seen: &mut BTreeSet<&'a str>, errors: &mut FieldErrors) {
    if !at.text().is_empty() && !seen.insert(at.text()) {
        errors.push(at.duplicate(at.text()));
    }
}

/// The result is incomplete if an error is reported.
fn compile_authenticator(at: &FieldRef<'_>, errors: &mut FieldErrors) -> JwtAuthenticator {
    let issuer = validate_issuer(&at.field("issuer"), errors);
    let (required_claims, claim_rules) = compile_claim_rules(&at.field("claimValidationRules"), errors);
    let mappings = at.field("claimMappings");
    let username = compile_mapping(&mappings.field("username"), true, errors);
    if mappings.fields(&["username", "claim"]).is_empty() && mappings.fields(&["username", "expression"]).is_empty() {
        errors.push(mappings.field("username").required(NEITHER_SET));
    }
    let groups = compile_mapping(&mappings.field("groups"), true, errors);
    let uid = compile_mapping(&mappings.field("uid"), false, errors);
    let extra = compile_extra(&mappings.field("extra"), errors);
    if let ClaimMapping::Expression(program) = &username
        && program.selects_claim("email")
    {
        let others = extra.iter().map(|(_, program)| program).chain(claim_rules.iter().map(|rule| &rule.program));
        if !others.chain([program]).any(|program| program.selects_claim("email_verified")) {
            errors.push(mappings.fields(&["username", "expression"]).invalid(
                "claims.email_verified must be used in claimMappings.username.expression or \
                 claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is \
                 used in claimMappings.username.expression",
            ));
        }
    }
    let mut user_rules = Vec::new();
    let mut seen = BTreeSet::new();
    for rule in at.field("userValidationRules").items() {
        check_unique(&rule.field("expression"), &mut seen, errors);
        user_rules.extend(compile_rule(&rule, &Environment::user_info(), errors));
    }
    JwtAuthenticator { issuer, required_claims, claim_rules, username, groups, uid, extra, user_rules }
}

fn validate_issuer(at: &FieldRef<'_>, errors: &mut FieldErrors) -> JwtIssuer {
    let url = at.field("url");
    let discovery = at.field("discoveryURL");
    match url.text() {
        "" => errors.push(url.required("")),
        tokens::ISSUER => {
            errors.push(url.invalid(format!("URL must not overlap with disallowed issuers: [{}]", tokens::ISSUER)));
        }
        _ => url.check(https_url, errors),
    }
    let base = url.text().trim_end_matches('/');
    let discovery_url = if discovery.is_empty() {
        format!("{base}/.well-known/openid-configuration")
    } else {
        if discovery.text().trim_end_matches('/') == base {
            errors.push(discovery.invalid("discoveryURL must be different from URL"));
        }
        discovery.check(https_url, errors);
        discovery.text().to_owned()
    };

    let audiences = at.field("audiences");
    let policy = at.field("audienceMatchPolicy");
    let mut seen = BTreeSet::new();
    for audience in audiences.items() {
        if audience.is_empty() {
            errors.push(audience.required(""));
        }
        check_unique(&audience, &mut seen, errors);
    }
    match (audiences.len(), policy.text()) {
        (0, _) => errors.push(audiences.required(format!("at least one {} is required", audiences.path))),
        (_, "MatchAny") | (1, "") => {}
        (1, _) => errors.push(policy.invalid("audienceMatchPolicy must be empty or MatchAny for single audience")),
        (_, other) => {
            errors.push(policy.invalid_value(other, "audienceMatchPolicy must be MatchAny for multiple audiences"));
        }
    }
    let egress = at.field("egressSelectorType");
    if !egress.is_empty() {
        errors.push(egress.forbidden("hactl has no egress selector; a master connects to the issuer itself"));
    }
    JwtIssuer {
        url: url.text().to_owned(),
        discovery_url,
        certificate_authority: at.field("certificateAuthority").text().to_owned(),
        audiences: audiences.items().map(|audience| audience.text().to_owned()).collect(),
    }
}

/// Returns the reasons why a text is not the URL of an issuer or of a discovery document.
fn https_url(text: &str) -> Vec<String> {
    let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once("://").unwrap_or(("", rest));
    let authority = rest.split('/').next().unwrap_or_default();
    let checks = [
        (!scheme.eq_ignore_ascii_case("https"), "URL scheme must be https"),
        (authority.is_empty(), "URL must contain a host"),
        (authority.contains('@'), "URL must not contain a username or password"),
        (!query.is_empty(), "URL must not contain a query"),
        (!fragment.is_empty(), "URL must not contain a fragment"),
        (text.contains(|c: char| c.is_whitespace() || c.is_control()), "URL must not contain white space"),
    ];
    checks.into_iter().filter(|(fails, _)| *fails).map(|(_, message)| message.to_owned()).collect()
}

/// Returns the claims that must have a given value, and the rules that are expressions.
fn compile_claim_rules(rules: &FieldRef<'_>, errors: &mut FieldErrors) -> (Vec<(String, String)>, Vec<ValidationRule>) {
    let mut required_claims = Vec::new();
    let mut compiled = Vec::new();
    let mut claims = BTreeSet::new();
    let mut expressions = BTreeSet::new();
    for rule in rules.items() {
        let [claim, value, expression, message] =
            ["claim", "requiredValue", "expression", "message"].map(|name| rule.field(name));
        match (claim.text(), expression.text()) {
            ("", "") => errors.push(rule.required(NEITHER_SET)),
            (name, "") => {
                if !message.is_empty() {
                    errors.push(message.invalid("may not be specified when claim is set"));
                }
                check_unique(&claim, &mut claims, errors);
                required_claims.push((name.to_owned(), value.text().to_owned()));
            }
            ("", _) => {
                if !value.is_empty() {
                    errors.push(value.invalid("may not be specified when expression is set"));
                }
                check_unique(&expression, &mut expressions, errors);
                compiled.extend(compile_rule(&rule, &Environment::token_claims(), errors));
            }
            (name, _) => errors.push(rule.invalid_value(name, BOTH_SET)),
        }
    }
    (required_claims, compiled)
}

fn compile_rule(rule: &FieldRef<'_>, environment: &Environment, errors: &mut FieldErrors) -> Option<ValidationRule> {
    let program = compile(&rule.field("expression"), environment, ResultType::Bool, errors)?;
    Some(ValidationRule { program, message: rule.field("message").text().to_owned() })
}

fn compile_mapping(at: &FieldRef<'_>, has_prefix: bool, errors: &mut FieldErrors) -> ClaimMapping {
    let prefix = at.field("prefix");
    let expression = at.field("expression");
    match (at.field("claim").text(), expression.text()) {
        ("", "") => ClaimMapping::Unset,
        (claim, "") => {
            if has_prefix && !prefix.is_set() {
                errors.push(prefix.required(
                    "prefix is required when claim is set. It can be set to an empty string to disable prefixing",
                ));
            }
            ClaimMapping::Claim { name: claim.to_owned(), prefix: prefix.text().to_owned() }
        }
        ("", _) => {
            if prefix.is_set() {
                errors.push(prefix.invalid("may not be specified when expression is set"));
            }
            compile(&expression, &Environment::token_claims(), ResultType::Any, errors)
                .map_or(ClaimMapping::Unset, ClaimMapping::Expression)
        }
        _ => {
            errors.push(at.invalid_value("", BOTH_SET));
            ClaimMapping::Unset
        }
    }
}

fn compile_extra(mappings: &FieldRef<'_>, errors: &mut FieldErrors) -> Vec<(String, Program)> {
    let mut extra = Vec::new();
    let mut seen = BTreeSet::new();
    for mapping in mappings.items() {
        let key = mapping.field("key");
        match key.text() {
            "" => errors.push(key.required("")),
            _ => key.check(names::domain_path, errors),
        }
        if key.text().contains(char::is_uppercase) {
            errors.push(key.invalid("must be lowercase"));
        }
        let domain = format!(".{}", key.text().split_once('/').unwrap_or_default().0);
        if domain.ends_with(".k8s.io") || domain.ends_with(".kubernetes.io") {
            errors.push(key.invalid("k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use"));
        }
        check_unique(&key, &mut seen, errors);
        let program = compile(&mapping.field("valueExpression"), &Environment::token_claims(), ResultType::Any, errors);
        extra.extend(program.map(|program| (key.text().to_owned(), program)));
    }
    extra
}

fn compile(
    at: &FieldRef<'_>,
    environment: &Environment,
    result: ResultType,
    errors: &mut FieldErrors,
) -> Option<Program> {
    if at.is_empty() {
        errors.push(at.required(""));
        return None;
    }
    environment.compile(at.text(), result).map_err(|error| errors.push(at.invalid(error.to_string()))).ok()
}
