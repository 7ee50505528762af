//! Ingress: routes HTTP hosts and paths to Services. An ingress controller of the user's choice implements it.

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use crate::kinds::validation::{address, status};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta, names};

/// Legacy annotation that names the IngressClass, superseded by `spec.ingressClassName`.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const MAX_PRINTED_HOSTS: usize = 3;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Class",
        "string",
        0,
        "The name of the IngressClass resource that should be used for additional configuration",
    ),
    table::column("Hosts", "string", 0, "Hosts that incoming requests are matched against before the ingress rule"),
    table::column("Address", "string", 0, "Address is a list containing ingress points for the load-balancer"),
    table::column("Ports", "string", 0, "Ports of TLS configurations that open"),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "Ingress",
    plural: "ingresses",
    singular: "ingress",
    short_names: &["ing"],
    status: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Ingress>(),
        validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::report_new(new, old, errors, |ingress, errors| {
                    for at in ingress.fields(&["status", "loadBalancer", "ingress"]).items() {
                        status::validate_load_balancer_address(&at, errors);
                    }
                });
            }
        },
        warnings,
        create: |object| meta::set(object, &["status"], json!({"loadBalancer": {}})),
        generation: Some(spec_changed),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let rules = spec.field("rules");
    let backend = spec.field("defaultBackend");
    let class = spec.field("ingressClassName");
    if rules.is_empty() && !backend.is_set() {
        errors.push(spec.invalid("either `defaultBackend` or `rules` must be specified"));
    }
    if backend.is_set() {
        validate_backend(&backend, errors);
    }
    for at in rules.items() {
        validate_rule(&at, errors);
    }
    for tls in spec.field("tls").items() {
        for at in tls.field("hosts").items() {
            validate_host(&at, errors);
        }
        let secret = tls.field("secretName");
        if !secret.is_empty() {
            secret.check(names::subdomain, errors);
        }
    }
    if class.is_set() {
        errors.extend(names::subdomain(class.text()).into_iter().map(|message| class.invalid(message)));
    }
    let annotation = new.fields(&["metadata", "annotations", CLASS_ANNOTATION]);
    if old.is_none() && annotation.is_set() && class.is_set() && annotation.value != class.value {
        let at = FieldRef::new(format!("annotations.{CLASS_ANNOTATION}"), annotation.value);
        errors.push(at.invalid("must match `ingressClassName` when both are specified"));
    }
}

fn validate_rule(rule: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = rule.field("host");
    if !name.is_empty() {
        if address::parse_ip(name.text()).is_some() {
            errors.push(name.invalid("must be a DNS name, not an IP address"));
        }
        validate_host(&name, errors);
    }
    let http = rule.field("http");
    if !http.is_set() {
        return;
    }
    let paths = http.field("paths");
    if paths.is_empty() {
        errors.push(paths.required(""));
    }
    for at in paths.items() {
        if at.field("pathType").is_set() {
            validate_path(&at, errors);
            validate_backend(&at.field("backend"), errors);
        } else {
            errors.push(at.field("pathType").required("pathType must be specified"));
        }
    }
}

fn validate_host(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    let check = if at.text().contains('*') { names::wildcard_subdomain } else { names::subdomain };
    errors.extend(check(at.text()).into_iter().map(|message| at.invalid(message)));
}

fn validate_path(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    let kind = at.field("pathType");
    let path = at.field("path");
    let text = path.text();
    match kind.text() {
        "ImplementationSpecific" => {
            if !text.is_empty() && !text.starts_with('/') {
                errors.push(path.invalid("must be an absolute path"));
            }
        }
        "Exact" | "Prefix" => {
            if !text.starts_with('/') {
                errors.push(path.invalid("must be an absolute path"));
            }
            for sequence in ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|sequence| text.contains(**sequence)) {
                errors.push(path.invalid(format!("must not contain '{sequence}'")));
            }
            for suffix in ["/..", "/."].iter().filter(|suffix| text.ends_with(**suffix)) {
                errors.push(path.invalid(format!("cannot end with '{suffix}'")));
            }
        }
        _ => errors.push(kind.unsupported(&["Exact", "ImplementationSpecific", "Prefix"])),
    }
}

/// Validates an Ingress backend, which is either a Service port or a reference to another resource.
fn validate_backend(backend: &FieldRef<'_>, errors: &mut FieldErrors) {
    let service = backend.field("service");
    let resource = backend.field("resource");
    match (service.is_set(), resource.is_set()) {
        (true, true) => errors.push(backend.invalid_value("", "cannot set both resource and service backends")),
        (false, false) => errors.push(backend.invalid_value("", "resource or service backend is required")),
        (false, true) => validate_typed_reference(&resource, errors),
        (true, false) => {
            let name = service.field("name");
            if name.is_empty() {
                errors.push(name.required(""));
            } else {
                errors.extend(names::label(name.text()).into_iter().map(|message| name.invalid(message)));
            }
            validate_backend_port(backend, &service.field("port"), errors);
        }
    }
}

/// Validates a `TypedLocalObjectReference`. Upstream: `validateIngressTypedLocalObjectReference`.
pub(super) fn validate_typed_reference(reference: &FieldRef<'_>, errors: &mut FieldErrors) {
    let group = reference.field("apiGroup");
    if group.is_set() {
        group.check(names::subdomain, errors);
    }
    for at in ["kind", "name"].map(|field| reference.field(field)) {
        if at.is_empty() {
            errors.push(at.required(""));
        }
        at.check(names::path_segment, errors);
    }
}

fn validate_backend_port(backend: &FieldRef<'_>, port: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = port.field("name");
    let number = port.field("number");
    match (name.is_empty(), number.is_empty()) {
        (false, false) => errors.push(backend.invalid_value("", "cannot set both port name & port number")),
        (true, true) => errors.push(backend.required("port name or number is required")),
        (false, true) => {
            errors.extend(names::port_name(name.text()).into_iter().map(|message| name.invalid(message)));
        }
        (true, false) => {
            let given = number.int().unwrap_or(0);
            errors.extend(names::port(given).into_iter().map(|message| number.invalid(message)));
        }
    }
}

fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let has = |path: &[&str]| meta::at(new, path).is_some();
    if old.is_some() || !has(&["metadata", "annotations", CLASS_ANNOTATION]) || has(&["spec", "ingressClassName"]) {
        return Vec::new();
    }
    vec![format!("annotation {CLASS_ANNOTATION:?} is deprecated, please use 'spec.ingressClassName' instead")]
}

fn hosts_cell(object: &Value) -> String {
    let rules = meta::list(object, &["spec", "rules"]);
    let named = rules.iter().map(|rule| meta::text(rule, &["host"])).filter(|host| !host.is_empty());
    let shown: Vec<&str> = named.take(MAX_PRINTED_HOSTS).collect();
    match shown.join(",") {
        none if none.is_empty() => "*".to_owned(),
        some if rules.len() > MAX_PRINTED_HOSTS && shown.len() == MAX_PRINTED_HOSTS => {
            format!("{some} + {} more...", rules.len() - MAX_PRINTED_HOSTS)
        }
        some => some,
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let secured = !meta::list(object, &["spec", "tls"]).is_empty();
    vec![
        table::name(object),
        table::text_or(object, &["spec", "ingressClassName"], "<none>"),
        hosts_cell(object).into(),
        table::load_balancer_addresses(object).into(),
        if secured { "80, 443" } else { "80" }.into(),
        table::age(object, now),
    ]
}
