//! Translates a BackendTLSPolicy, and computes its status.
//!
//! The model keeps every target, even if the policy is invalid or loses a conflict. The edge picks the winner by the
//! same order, so a Service has no moment without TLS when the winner is deleted.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, ServiceSpec};
use objects::{meta, typed};
use routing::gateway::{AltName, BackendTlsPolicy, PolicyTarget, Validation};
use serde_json::{Value, json};
use state::resource::SERVICES;
use state::{Key, State};
use x509_parser::pem::Pem;

use super::fields::{Field, MAX_ITEMS};
use super::references::{self, Resolver};
use super::status::{ANCESTORS, Entry, Problem, Update, accepted, condition};
use super::types::BackendTlsPolicySpec;
use super::{GROUP, TLS_POLICIES};
use crate::object::json::items;
use crate::object::record;

const MAX_CA_REFERENCES: usize = 8;
const MAX_ALT_NAMES: usize = 5;
const MAX_URI_BYTES: usize = 253;
/// Maximum size of the `ca.crt` of all ConfigMaps of one policy, in bytes.
const MAX_CA_BYTES: usize = 512 << 10;
/// Maximum number of policies of one namespace whose conflicts are reported. Each of them reads the others.
const MAX_COMPARED: usize = 128;
/// Maximum size of those policies together, in bytes.
const MAX_COMPARED_BYTES: usize = 256 << 10;
/// The number of bytes in one line of PEM text.
const PEM_LINE_BYTES: usize = 48;

/// The model of a policy, and what its status is computed from.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Translation {
    /// The policy. `None`: it targets no Service.
    pub model: Option<BackendTlsPolicy>,
    /// The Services that it targets.
    pub services: BTreeSet<Key>,
    /// The keys on which the translation [depends](super).
    pub dependencies: BTreeSet<Key>,
    rejection: Option<Problem>,
    /// The first target or field that has no effect.
    note: Option<Problem>,
    unresolved: Option<Problem>,
}

/// Translates a policy.
pub fn translate(state: &State, policy: &Value) -> Translation {
    let mut resolver = Resolver::new(state, "BackendTLSPolicy", policy);
    let namespace = resolver.namespace;
    let spec = Field::spec(&policy["spec"]);
    let created_ms = super::created_ms(policy);

    let (ca_pem, unresolved) = ca_bundle(&mut resolver, &spec.at("validation.caCertificateRefs"));
    let validation = match (validation(&spec, ca_pem), &unresolved) {
        (Err(problem), _) => Err(problem.with_reason("Invalid")),
        (Ok(validation), Some(problem)) if validation.ca_pem.as_deref() == Some("") => {
            Err(problem.with_reason("NoValidCACertificate"))
        }
        (Ok(validation), _) => Ok(validation),
    };

    let targets = targets(spec.value);
    let taken = taken_targets(state, policy, created_ms);
    resolver.dependencies.insert(TLS_POLICIES.key(namespace, ""));
    let detached = targets.iter().filter_map(|target| check_target(&mut resolver, target, &taken).err());
    let detached = Vec::from_iter(detached);
    let loss = if detached.len() == targets.len() { detached.first() } else { None };
    let rejection = loss.or(validation.as_ref().err()).cloned();

    let mut note = detached.first().cloned();
    let options = spec.at("options");
    if note.is_none() && options.is_set() {
        note = Some(options.unsupported("has no effect, because hactl has no options"));
    }

    let services = targets.iter().map(|target| SERVICES.key(namespace, &target.service)).collect();
    let model = BackendTlsPolicy { created_ms, targets, validation: validation.ok() };
    let model = if model.targets.is_empty() { None } else { Some(model) };
    Translation { model, services, dependencies: resolver.dependencies, rejection, note, unresolved }
}

fn targets(spec: &Value) -> Vec<PolicyTarget> {
    let targets = items(spec, "targetRefs").iter().take(MAX_ITEMS).filter_map(|reference| {
        let service = references::target(reference, "", "Service", "")?.name;
        let port = reference["sectionName"].as_str().filter(|name| !name.is_empty());
        Some(PolicyTarget { service, port: port.map(str::to_owned) })
    });
    targets.collect()
}

/// Returns the targets of the policies that take precedence: the older ones, and then the first by name.
fn taken_targets(state: &State, policy: &Value, created_ms: i64) -> BTreeSet<PolicyTarget> {
    let name = meta::name(policy);
    let all = state.list(TLS_POLICIES, Some(meta::namespace(policy)));
    let compared = Vec::from_iter(references::within(MAX_COMPARED_BYTES, all.take(MAX_COMPARED)));
    if compared.iter().all(|(key, _)| key.name != name) {
        return BTreeSet::new();
    }

    let mut taken = BTreeSet::new();
    for (key, other) in compared {
        if (other.header.creation_ms, key.name.as_str()) < (created_ms, name) {
            taken.extend(references::spec::<Value>(other).iter().flat_map(targets));
        }
    }
    taken
}

fn check_target(
    resolver: &mut Resolver<'_>,
    target: &PolicyTarget,
    taken: &BTreeSet<PolicyTarget>,
) -> Result<(), Problem> {
    let service = &target.service;
    let problem =
        |reason, message: &str| Problem::new(reason, "spec.targetRefs", format!("the Service {service} {message}"));
    if taken.contains(target) {
        return Err(problem("Conflicted", "is the target of another policy, which takes precedence"));
    }

    let key = SERVICES.key(resolver.namespace, service);
    let spec = resolver.get(&key).and_then(references::spec::<ServiceSpec>);
    let spec = spec.ok_or_else(|| problem("TargetNotFound", "does not exist"))?;
    match &target.port {
        Some(name) if typed::items(&spec.ports).iter().all(|port| port.name != target.port) => {
            Err(problem("TargetNotFound", &format!("has no port named {name}")))
        }
        _ => Ok(()),
    }
}

fn validation(spec: &Field<'_>, ca_pem: String) -> Result<Validation, Problem> {
    let decoded: BackendTlsPolicySpec = spec.decode()?;
    spec.at("targetRefs").check_list(MAX_ITEMS)?;

    let field = spec.at("validation");
    let has_references = !field.at("caCertificateRefs").list(MAX_CA_REFERENCES)?.is_empty();
    let ca_pem = match (typed::text(&decoded.validation.well_known_ca_certificates), has_references) {
        ("", true) => Some(ca_pem),
        ("System", false) => None,
        _ => return Err(field.unsupported("must have either caCertificateRefs or wellKnownCACertificates: System")),
    };

    let alt_names = field.at("subjectAltNames").list(MAX_ALT_NAMES)?.iter().map(alt_name).collect::<Result<_, _>>()?;
    Ok(Validation { host: field.at("hostname").precise_host()?, ca_pem, alt_names })
}

fn alt_name(item: &Field<'_>) -> Result<AltName, Problem> {
    if item.value["type"] == "Hostname" {
        return item.at("hostname").host().map(AltName::Host);
    }

    let uri = item.at("uri");
    let is_valid = uri.text().contains(':') && uri.text().len() <= MAX_URI_BYTES;
    uri.require(is_valid, format_args!("must be an absolute URI of at most {MAX_URI_BYTES} bytes"))?;
    Ok(AltName::Uri(uri.text().to_owned()))
}

/// Returns the certificates of the valid references in PEM, and the problem of the first invalid one.
fn ca_bundle(resolver: &mut Resolver<'_>, list: &Field<'_>) -> (String, Option<Problem>) {
    let mut bundle = String::new();
    let mut unresolved = None;
    for reference in list.items(MAX_CA_REFERENCES) {
        match resolve_ca(resolver, &reference, MAX_CA_BYTES.saturating_sub(bundle.len())) {
            Ok(pem) => bundle.push_str(&pem),
            Err(problem) => unresolved = unresolved.or(Some(problem)),
        }
    }
    (bundle, unresolved)
}

fn resolve_ca(resolver: &mut Resolver<'_>, reference: &Field<'_>, max_bytes: usize) -> Result<String, Problem> {
    let key = references::target(reference.value, "", "ConfigMap", resolver.namespace);
    let key = key.filter(|key| key.namespace == resolver.namespace);
    let key = key.ok_or_else(|| reference.problem("InvalidKind", "must name a ConfigMap of the same namespace"))?;

    let name = &key.name;
    let invalid =
        |message: &str| reference.problem("InvalidCACertificateRef", format!("the ConfigMap {name} {message}"));
    let stored = resolver.get(&key).ok_or_else(|| invalid("does not exist"))?;
    let map = record::decode::<ConfigMap>(stored).map_err(|_| invalid("cannot be read"))?;
    let pem = map.data.as_ref().and_then(|data| data.get("ca.crt")).ok_or_else(|| invalid("has no key ca.crt"))?;
    if pem.len() > max_bytes {
        return Err(invalid(&format!("exceeds the policy's limit of {MAX_CA_BYTES} bytes of certificates")));
    }
    certificates(pem).ok_or_else(|| invalid("has no certificate, or a malformed one, in ca.crt"))
}

/// Returns only the certificates of PEM text, so that a private key beside them is not sent to the nodes.
fn certificates(pem: &str) -> Option<String> {
    let mut certificates = String::new();
    for block in Pem::iter_from_buffer(pem.as_bytes()) {
        let block = block.ok()?;
        if block.label == "CERTIFICATE" {
            block.parse_x509().ok()?;
            let lines = Vec::from_iter(block.contents.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line)));
            certificates += &format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
        }
    }
    if certificates.is_empty() { None } else { Some(certificates) }
}

impl Translation {
    /// Returns the new `status` of the policy, or `None` if it is up to date. `ancestors` are the Gateways of hactl
    /// with a route to one of [`Self::services`]. It does not read [`Self::model`].
    pub fn status(&self, policy: &Value, ancestors: &BTreeSet<Key>, now: Timestamp) -> Option<Value> {
        let entries = ancestors.iter().take(ANCESTORS.limit).map(|gateway| Entry {
            reference: json!({"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name}),
            conditions: vec![
                accepted(self.rejection.as_ref(), self.note.as_ref()),
                condition("ResolvedRefs", self.unresolved.as_ref()),
            ],
        });
        Update { object: policy, now }.entries(&ANCESTORS, entries.collect())
    }
}
