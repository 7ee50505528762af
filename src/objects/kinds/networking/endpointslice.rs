//! EndpointSlice: a subset of the backend addresses of a Service.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::Value;

use crate::kinds::{BuiltinKind, KindStrategy, TableColumn, TypeErasedKindCodec, table};
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

const MAX_ENDPOINTS: usize = 1000;
const MAX_ADDRESSES: usize = 100;
const MAX_PORTS: usize = 100;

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
        typed: TypeErasedKindCodec::of::<EndpointSlice>(),
        default,
        validate,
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

fn validate(new: &JsonFieldPathAndValue<'_>, old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let kind = new.field("addressType");
    kind.one_of(&["FQDN", "IPv4", "IPv6"], true, errors);
    let endpoints = new.field("endpoints");
    endpoints.max_items(MAX_ENDPOINTS, errors);
    for endpoint in endpoints.items() {
        let addresses = endpoint.field("addresses");
        if addresses.is_empty() {
            errors.push(addresses.required("must contain at least 1 address"));
        }
        addresses.max_items(MAX_ADDRESSES, errors);
        for address in addresses.items() {
            check_address(kind.text(), &address, errors);
        }
        let hostname = endpoint.field("hostname");
        if !hostname.is_empty() {
            errors.extend(names::label(hostname.text()).into_iter().map(|message| hostname.invalid(message)));
        }
    }
    let ports = new.field("ports");
    ports.max_items(MAX_PORTS, errors);
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.field("name");
        if !name.is_empty() {
            errors.extend(names::label(name.text()).into_iter().map(|message| name.invalid(message)));
        }
        if !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
        port.field("protocol").one_of(&["SCTP", "TCP", "UDP"], true, errors);
        let number = port.field("port");
        if let Some(n) = number.int() {
            errors.extend(names::port(n).into_iter().map(|message| number.invalid(message)));
        }
    }
    if let Some(old) = old {
        kind.immutable(&old.field("addressType"), errors);
    }
}

fn check_address(kind: &str, address: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let text = address.text();
    let good = match kind {
        "IPv4" => text
            .parse::<std::net::Ipv4Addr>()
            .is_ok_and(|ip| !ip.is_unspecified() && !ip.is_loopback() && !ip.is_link_local() && !ip.is_multicast()),
        "IPv6" => text.parse::<std::net::Ipv6Addr>().is_ok(),
        _ => names::subdomain(text).is_empty(),
    };
    if !good {
        errors.push(address.invalid(format!("must be a valid {kind} address")));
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
