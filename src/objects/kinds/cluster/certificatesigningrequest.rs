//! CertificateSigningRequest: a request for a certificate from a signer, which an approver approves or denies.
//!
//! `Kind::prepare_create` drops the `username`, `uid`, `groups` and `extra` that the client sent, and the caller
//! fills them in from the authenticated user. The spec is immutable after creation.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use serde_json::{Value, json};

use crate::kinds::{
    BuiltinKind, HeaderFields, KindStrategy, SubresourceDiscoveryInfo, TableColumn, TypeErasedKindCodec,
    UpdateTargetSubresource, table,
};
use crate::{FieldErrorType, FieldErrors, JsonFieldPathAndValue, meta, names};

const MIN_EXPIRATION_SECONDS: i64 = 600;
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE REQUEST-----";
const PEM_END: &str = "-----END CERTIFICATE REQUEST-----";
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
        typed: TypeErasedKindCodec::of::<CertificateSigningRequest>(),
        validate,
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

/// Keeps the spec unchanged, and prevents a `/status` update from changing the approval conditions.
fn update(new: &mut Value, old: &Value, part: UpdateTargetSubresource) {
    let decides = |condition: &Value| APPROVAL_CONDITIONS.contains(&meta::text(condition, &["type"]));
    match part {
        UpdateTargetSubresource::Status => {
            let mut conditions: Vec<Value> =
                meta::list(old, &["status", "conditions"]).iter().filter(|one| decides(one)).cloned().collect();
            let given = meta::list(new, &["status", "conditions"]);
            conditions.extend(given.iter().filter(|one| !decides(one)).cloned());
            if !conditions.is_empty() {
                meta::set(new, &["status", "conditions"], conditions.into());
            }
        }
        _ => meta::copy(new, old, &["spec"]),
    }
}

fn validate(new: &JsonFieldPathAndValue<'_>, old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    if old.is_none() {
        validate_spec(&new.field("spec"), errors);
    }
    let conditions = new.fields(&["status", "conditions"]);
    let mut seen = BTreeSet::new();
    for condition in conditions.items() {
        let (kind, status) = (condition.field("type"), condition.field("status"));
        if kind.is_empty() {
            errors.push(kind.required(""));
        } else if !seen.insert(kind.text()) {
            errors.push(kind.duplicate(kind.text()));
        }
        match kind.text() {
            "Approved" | "Denied" | "Failed" => status.one_of(&["True"], true, errors),
            _ => status.one_of(&["False", "True", "Unknown"], true, errors),
        }
    }
    if APPROVAL_CONDITIONS.iter().all(|kind| seen.contains(kind)) {
        errors.push(conditions.invalid("Approved and Denied conditions are mutually exclusive"));
    }
    if let Some(old) = old {
        validate_status_transition(new, old, errors);
    }
}

/// Validates that an update removes no Approved, Denied or Failed condition and does not change an issued certificate.
fn validate_status_transition(
    new: &JsonFieldPathAndValue<'_>,
    old: &JsonFieldPathAndValue<'_>,
    errors: &mut FieldErrors,
) {
    let conditions = new.fields(&["status", "conditions"]);
    let current: BTreeSet<&str> = conditions.items().map(|one| one.field("type").text()).collect();
    for before in old.fields(&["status", "conditions"]).items() {
        let kind = before.field("type").text();
        if matches!(kind, "Approved" | "Denied" | "Failed") && !current.contains(kind) {
            errors.push(conditions.forbidden(format!("updates may not remove a condition of type {kind:?}")));
        }
    }
    let certificate = new.fields(&["status", "certificate"]);
    let issued = old.fields(&["status", "certificate"]);
    if !issued.is_empty() && issued.value != certificate.value {
        errors.push(certificate.forbidden("updates may not change an issued certificate"));
    }
}

fn validate_spec(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let request = spec.field("request");
    validate_pem(&request, errors);
    let usages = spec.field("usages");
    if usages.is_empty() {
        errors.push(usages.required(""));
    }
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        usage.one_of(USAGES, true, errors);
        if !seen.insert(usage.text()) {
            errors.push(usage.error(FieldErrorType::Duplicate, "").with_value(usage.text().into()));
        }
    }
    validate_signer_name(&spec.field("signerName"), errors);
    let expiration = spec.field("expirationSeconds");
    if expiration.int().is_some_and(|n| n < MIN_EXPIRATION_SECONDS) {
        errors.push(expiration.invalid("may not specify a duration less than 600 seconds (10 minutes)"));
    }
}

/// Validates that the request is a PEM block with DER content. The signer validates the content itself.
fn validate_pem(request: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let pem = STANDARD.decode(request.text()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let block =
        pem.as_deref().and_then(|text| text.split_once(PEM_BEGIN)).and_then(|(_, rest)| rest.split_once(PEM_END));
    let Some((body, _)) = block else {
        return errors.push(request.invalid("PEM block type must be CERTIFICATE REQUEST"));
    };
    let der: String = body.split_whitespace().collect();
    match STANDARD.decode(der) {
        // 0x30 is the DER tag of a SEQUENCE.
        Ok(bytes) if bytes.first() == Some(&0x30) => {}
        _ => errors.push(request.invalid("the PEM block holds no certificate request")),
    }
}

/// Validates a signer name of the form `example.com/signer`.
fn validate_signer_name(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if at.is_empty() {
        errors.push(at.required(""));
        return;
    }
    if at.text() == "kubernetes.io/legacy-unknown" {
        errors.push(at.invalid("the legacy signerName is not allowed via this API version"));
    }
    let [domain, path] = at.text().split('/').collect::<Vec<_>>()[..] else {
        errors.push(at.invalid("must be a fully qualified domain and path of the form 'example.com/signer-name'"));
        return;
    };
    let messages = names::subdomain(domain).into_iter().chain(names::subdomain(path));
    errors.extend(messages.map(|message| at.invalid(message)));
    if !domain.contains('.') {
        errors.push(at.invalid("should be a domain with at least two segments separated by dots"));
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
