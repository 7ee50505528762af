//! CertificateSigningRequest: a request for a certificate from a signer, which an approver approves or denies.
//!
//! `Kind::prepare_create` drops the `username`, `uid`, `groups` and `extra` that the client sent, and the caller
//! fills them in from the authenticated user. The spec is immutable after creation.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use serde_json::{Value, json};

use crate::kinds::validation::{pem, status};
use crate::kinds::{
    BuiltinKind, HeaderFields, KindCodec, KindStrategy, SubresourceDiscoveryInfo, TableColumn, UpdateTargetSubresource,
    table,
};
use crate::{FieldErrors, FieldRef, meta, names};

const MIN_EXPIRATION_SECONDS: i64 = 600;
const MAX_SIGNER_DOMAIN_BYTES: usize = 253;
/// Maximum size of a signer name: a domain, a slash, and a namespace and a name with a dot between them.
const MAX_SIGNER_NAME_BYTES: usize = 571;
/// Condition types that only the `/approval` subresource may change.
const APPROVAL_CONDITIONS: &[&str] = &["Approved", "Denied"];

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::AGE,
    table::column("SignerName", "string", 0, "signerName indicates the requested signer, and is a qualified name."),
    table::column(
        "Requestor",
        "string",
        0,
        "username contains the name of the user that created the CertificateSigningRequest.",
    ),
    table::column(
        "RequestedDuration",
        "string",
        0,
        "expirationSeconds is the requested duration of validity of the issued certificate.",
    ),
    table::column("Condition", "string", 0, "conditions applied to the request."),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "certificates.k8s.io",
    kind: "CertificateSigningRequest",
    plural: "certificatesigningrequests",
    singular: "certificatesigningrequest",
    short_names: &["csr"],
    namespaced: false,
    status: true,
    subresources: &[SubresourceDiscoveryInfo {
        name: "approval",
        verbs: &["get", "patch", "update"],
        group: "certificates.k8s.io",
        version: "v1",
        kind: "CertificateSigningRequest",
    }],
    selectable_fields: &["spec.signerName"],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<CertificateSigningRequest>(),
        validate_name: names::path_segment,
        validate,
        validate_update,
        create,
        records_requester: true,
        update,
        fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn create(object: &mut Value) {
    meta::set(object, &["status"], json!({}));
    for field in ["username", "uid", "groups", "extra"] {
        meta::remove(object, &["spec", field]);
    }
}

/// Keeps the spec unchanged. `/approval` changes only the conditions of the status, and `/status` does not change the
/// approval conditions.
fn update(new: &mut Value, old: &Value, part: UpdateTargetSubresource) {
    meta::copy(new, old, &["spec"]);
    match part {
        UpdateTargetSubresource::Approval => meta::copy(new, old, &["status", "certificate"]),
        UpdateTargetSubresource::Status => {
            // Validation rejects an added or a removed condition.
            for kind in APPROVAL_CONDITIONS {
                let given = meta::list_mut(new, &["status", "conditions"]).iter_mut();
                let given = given.filter(|condition| meta::text(condition, &["type"]) == *kind);
                for (condition, stored) in given.zip(conditions_of(old, kind)) {
                    condition.clone_from(stored);
                }
            }
        }
        _ => {}
    }
}

fn conditions_of<'a>(request: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    meta::list(request, &["status", "conditions"]).iter().filter(move |one| meta::text(one, &["type"]) == kind)
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let Some(old) = old else { return validate_spec(&new.field("spec"), errors) };
    status::report_new(new, old, errors, validate_conditions);
    let [certificate, issued] = [new, old].map(|request| request.fields(&["status", "certificate"]));
    let is_changed = certificate.text() != issued.text();
    if is_changed
        && !certificate.is_empty()
        && let Err(error) = pem::check_certificates(certificate.text())
    {
        errors.push(certificate.invalid_value("<certificate data>", error.to_string()));
    }
    for kind in ["Approved", "Denied", "Failed"] {
        if conditions_of(new.value, kind).count() < conditions_of(old.value, kind).count() {
            let message = format!("updates may not remove a condition of type {kind:?}");
            errors.push(new.fields(&["status", "conditions"]).forbidden(message));
        }
    }
    if is_changed && !issued.is_empty() {
        errors.push(certificate.forbidden("updates may not modify existing certificate content"));
    }
}

/// Validates that only `/approval` approves or denies a request.
fn validate_update(new: &FieldRef<'_>, old: &FieldRef<'_>, target: UpdateTargetSubresource, errors: &mut FieldErrors) {
    for kind in APPROVAL_CONDITIONS.iter().filter(|_| target != UpdateTargetSubresource::Approval) {
        if conditions_of(new.value, kind).count() > conditions_of(old.value, kind).count() {
            let message = format!("updates may not add a condition of type {kind:?}");
            errors.push(new.fields(&["status", "conditions"]).forbidden(message));
        }
    }
}

fn validate_conditions(request: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for condition in request.fields(&["status", "conditions"]).items() {
        let kind = condition.field("type");
        let status = condition.field("status");
        if kind.is_empty() {
            errors.push(kind.required(""));
        }
        match kind.text() {
            "Approved" | "Denied" | "Failed" => status.one_of(&["True"], true, errors),
            _ => status.one_of(&["False", "True", "Unknown"], true, errors),
        }
        let is_first = seen.insert(kind.text());
        if APPROVAL_CONDITIONS.contains(&kind.text()) && APPROVAL_CONDITIONS.iter().all(|kind| seen.contains(kind)) {
            errors.push(kind.invalid("Approved and Denied conditions are mutually exclusive"));
        }
        if !is_first {
            errors.push(kind.duplicate(kind.text()));
        }
    }
}

fn validate_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let request = spec.field("request");
    if let Err(error) = pem::check_signing_request(request.text()) {
        errors.push(request.invalid(error.to_string()));
    }
    let usages = spec.field("usages");
    if usages.is_empty() {
        errors.push(usages.required(""));
    }
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        usage.supported(USAGES, errors);
        if !seen.insert(usage.text()) {
            errors.push(usage.duplicate(usage.text()));
        }
    }
    validate_signer_name(&spec.field("signerName"), errors);
    let expiration = spec.field("expirationSeconds");
    if expiration.int().is_some_and(|n| n < MIN_EXPIRATION_SECONDS) {
        errors.push(expiration.invalid("may not specify a duration less than 600 seconds (10 minutes)"));
    }
}

/// Validates a signer name of the form `example.com/signer`. Upstream: `ValidateSignerName`.
fn validate_signer_name(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if at.is_empty() {
        return errors.push(at.required(""));
    }
    if at.text() == "kubernetes.io/legacy-unknown" {
        return errors.push(at.invalid("the legacy signerName is not allowed via this API version"));
    }
    let Some((domain, path)) = at.text().split_once('/').filter(|(_, path)| !path.contains('/')) else {
        return errors
            .push(at.invalid("must be a fully qualified domain and path of the form 'example.com/signer-name'"));
    };
    if domain.len() > MAX_SIGNER_DOMAIN_BYTES {
        errors.push(at.too_long(MAX_SIGNER_DOMAIN_BYTES));
    }
    for (part, rule) in [(domain, names::label as fn(&str) -> Vec<String>), (path, names::subdomain)] {
        let first = part.split('.').map(|label| (label, rule(label))).find(|(_, messages)| !messages.is_empty());
        if let Some((label, messages)) = first {
            errors.extend(
                messages.iter().map(|why| at.invalid_value(part, format!("validating label {label:?}: {why}"))),
            );
        }
    }
    if !domain.contains('.') {
        errors.push(at.invalid_value(domain, "should be a domain with at least two segments separated by dots"));
    }
    if at.text().len() > MAX_SIGNER_NAME_BYTES {
        errors.push(at.too_long(MAX_SIGNER_NAME_BYTES));
    }
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    fields.insert("spec.signerName".into(), meta::text(object, &["spec", "signerName"]).into());
}

fn condition_cell(object: &Value) -> String {
    let conditions = meta::list(object, &["status", "conditions"]);
    let has = |kind: &str| conditions.iter().any(|one| meta::text(one, &["type"]) == kind);
    let mut text = match (has("Denied"), has("Approved")) {
        (true, _) => "Denied",
        (false, true) => "Approved",
        (false, false) => "Pending",
    }
    .to_owned();
    if has("Failed") {
        text.push_str(",Failed");
    }
    if !meta::text(object, &["status", "certificate"]).is_empty() {
        text.push_str(",Issued");
    }
    text
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let duration = match meta::int(object, &["spec", "expirationSeconds"]) {
        Some(seconds) => table::human_duration(seconds),
        None => "<none>".to_owned(),
    };
    vec![
        table::name(object),
        table::age(object, now),
        table::text_or(object, &["spec", "signerName"], "<none>"),
        meta::text(object, &["spec", "username"]).into(),
        duration.into(),
        condition_cell(object).into(),
    ]
}
