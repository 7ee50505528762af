//! EndpointSlice: a subset of the backend addresses of a Service.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::Value;

use crate::kinds::validation::{address, status};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

const MAX_ENDPOINTS: usize = 1000;
const MAX_ADDRESSES: usize = 100;
const MAX_PORTS: usize = 20_000;
/// Maximum number of zones, and of nodes, in the hints of one endpoint.
const MAX_HINTS: usize = 8;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "AddressType",
        "string",
        0,
        "addressType specifies the type of address carried by this EndpointSlice.",
    ),
    table::column(
        "Ports",
        "string",
        0,
        "ports specifies the list of network ports exposed by each endpoint in this slice.",
    ),
    table::column("Endpoints", "string", 0, "endpoints is a list of unique endpoints in this slice."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "discovery.k8s.io",
    kind: "EndpointSlice",
    plural: "endpointslices",
    singular: "endpointslice",
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<EndpointSlice>(),
        default,
        validate,
        warnings: |new, old| match meta::text(new, &["addressType"]) {
            "FQDN" if old.is_none() => vec!["spec.addressType: FQDN endpoints are deprecated".to_owned()],
            _ => Vec::new(),
        },
        create: drop_topology,
        update: |new, _, _| drop_topology(new),
        generation: Some(|new, old| {
            ["addressType", "endpoints", "ports"].iter().any(|field| new.get(*field) != old.get(*field))
                || meta::labels(new) != meta::labels(old)
        }),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    let Some(Value::Array(ports)) = object.get_mut("ports") else { return };
    for port in ports {
        for (field, value) in [("name", ""), ("protocol", "TCP")] {
            if meta::at(port, &[field]).is_none() {
                meta::set(port, &[field], value.into());
            }
        }
    }
}

/// Drops `deprecatedTopology`, which cannot be written in this API version.
fn drop_topology(object: &mut Value) {
    for endpoint in meta::list_mut(object, &["endpoints"]) {
        meta::remove(endpoint, &["deprecatedTopology"]);
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let kind = new.field("addressType");
    let endpoints = new.field("endpoints");
    kind.one_of(&["FQDN", "IPv4", "IPv6"], true, errors);
    status::ratchet(new, old, errors, |slice, errors| validate_ports(&slice.field("ports"), errors));
    if old.is_none_or(|old| old.field("endpoints").value != endpoints.value) {
        endpoints.max_items(MAX_ENDPOINTS, errors);
        for endpoint in endpoints.items().filter(|_| endpoints.len() <= MAX_ENDPOINTS) {
            validate_endpoint(&endpoint, kind.text(), errors);
        }
    }
    if let Some(old) = old {
        kind.immutable(&old.field("addressType"), errors);
    }
}

/// Validates the ports of a slice. As in Kubernetes, their numbers may be out of range.
fn validate_ports(ports: &FieldRef<'_>, errors: &mut FieldErrors) {
    ports.max_items(MAX_PORTS, errors);
    let mut seen = BTreeSet::new();
    for port in ports.items().filter(|_| ports.len() <= MAX_PORTS) {
        let name = port.field("name");
        let application = port.field("appProtocol");
        if !name.is_empty() {
            name.check(names::label, errors);
        }
        if !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
        port.field("protocol").supported(&["SCTP", "TCP", "UDP"], errors);
        if application.is_set() {
            application.check(names::qualified_name, errors);
        }
    }
}

fn validate_endpoint(endpoint: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) {
    let [addresses, node, hostname] = ["addresses", "nodeName", "hostname"].map(|field| endpoint.field(field));
    if addresses.is_empty() {
        errors.push(addresses.required("must contain at least 1 address"));
    }
    addresses.max_items(MAX_ADDRESSES, errors);
    for at in addresses.items() {
        match kind {
            "FQDN" if at.is_empty() => errors.push(at.required("")),
            "FQDN" => at.check(names::fully_qualified_domain, errors),
            "IPv4" | "IPv6" => validate_address(&at, &addresses, kind, errors),
            _ => {}
        }
    }
    if node.is_set() {
        node.check(names::subdomain, errors);
    }
    if hostname.is_set() {
        hostname.check(names::label, errors);
    }
    validate_hints(&endpoint.fields(&["hints", "forZones"]), names::label_value, errors);
    validate_hints(&endpoint.fields(&["hints", "forNodes"]), names::subdomain, errors);
}

/// Validates the item `at` of the list `addresses` in a slice of the IP family `kind`.
fn validate_address(at: &FieldRef<'_>, addresses: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) {
    if let (None, Some(ip)) = (address::ip_problem(at.text()), address::parse_ip(at.text())) {
        if kind == "IPv6" && ip.to_string() != at.text() {
            return errors.push(at.invalid(format!("must be in canonical form (\"{ip}\")")));
        }
        if ip.is_ipv6() != (kind == "IPv6") {
            errors.push(addresses.invalid_value(at.text(), format!("must be an {kind} address")));
        }
    }
    address::validate_endpoint_ip(at, errors);
}

fn validate_hints(hints: &FieldRef<'_>, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
    hints.max_items(MAX_HINTS, errors);
    let mut seen = BTreeSet::new();
    for name in hints.items().filter(|_| hints.len() <= MAX_HINTS).map(|hint| hint.field("name")) {
        if !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
        name.check(rule, errors);
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let ports = meta::list(object, &["ports"]).iter().map(|port| match meta::int(port, &["port"]) {
        Some(number) => number.to_string(),
        None => meta::at(port, &["name"]).and_then(Value::as_str).unwrap_or("*").to_owned(),
    });
    let addresses = meta::list(object, &["endpoints"])
        .iter()
        .flat_map(|endpoint| meta::list(endpoint, &["addresses"]))
        .filter_map(|address| address.as_str().map(str::to_owned));
    vec![
        table::name(object),
        meta::text(object, &["addressType"]).into(),
        list_or_unset(ports.collect()).into(),
        list_or_unset(addresses.collect()).into(),
        table::age(object, now),
    ]
}

fn list_or_unset(all: Vec<String>) -> String {
    if all.is_empty() { "<unset>".to_owned() } else { table::truncated_list(&all) }
}
