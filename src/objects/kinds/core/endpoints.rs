//! Endpoints: all backend addresses of a Service in one object. Superseded by EndpointSlice.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Endpoints;
use serde_json::{Value, json};

use crate::kinds::validation::{address, status};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Endpoints", "string", 0, "The set of all endpoints is the union of all subsets."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Endpoints",
    plural: "endpoints",
    singular: "endpoints",
    short_names: &["ep"],
    create_on_update: true,
    deprecated: "v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Endpoints>(),
        default,
        validate: |new, old, errors| status::ratchet(new, old, errors, validate),
        warnings,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    for subset in meta::list_mut(object, &["subsets"]) {
        for port in meta::list_mut(subset, &["ports"]) {
            meta::set_if_empty(port, &["protocol"], json!("TCP"));
        }
    }
}

fn validate(new: &FieldRef<'_>, errors: &mut FieldErrors) {
    for subset in new.field("subsets").items() {
        let lists = [subset.field("addresses"), subset.field("notReadyAddresses")];
        if lists.iter().all(FieldRef::is_empty) {
            errors.push(subset.required("must specify `addresses` or `notReadyAddresses`"));
        }
        for at in lists.iter().flat_map(FieldRef::items) {
            validate_address(&at, errors);
        }
        let ports = subset.field("ports");
        for port in ports.items() {
            validate_port(&port, ports.len() > 1, errors);
        }
    }
}

fn validate_address(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    address::validate_endpoint_ip(&at.field("ip"), errors);
    let hostname = at.field("hostname");
    let node = at.field("nodeName");
    if !hostname.is_empty() {
        hostname.check(names::label, errors);
    }
    if node.is_set() {
        node.check(names::subdomain, errors);
    }
}

fn validate_port(port: &FieldRef<'_>, must_be_named: bool, errors: &mut FieldErrors) {
    let name = port.field("name");
    let application = port.field("appProtocol");
    if !name.is_empty() {
        name.check(names::label, errors);
    } else if must_be_named {
        errors.push(name.required(""));
    }
    port.field("port").port(errors);
    port.field("protocol").one_of(&["SCTP", "TCP", "UDP"], true, errors);
    if application.is_set() {
        application.check(names::qualified_name, errors);
    }
}

fn warnings(new: &Value, _old: Option<&Value>) -> Vec<String> {
    let subsets = FieldRef::root(new).field("subsets").items();
    let lists = subsets.flat_map(|subset| [subset.field("addresses"), subset.field("notReadyAddresses")]);
    lists.flat_map(|list| list.items()).filter_map(|at| address::ip_warning(&at.field("ip"))).collect()
}

/// Returns `ip:port` for every ready address, with IPv6 addresses in brackets.
fn ready_endpoints(object: &Value) -> Vec<String> {
    let mut points = Vec::new();
    for subset in meta::list(object, &["subsets"]) {
        let ips: Vec<&str> = meta::list(subset, &["addresses"]).iter().map(|one| meta::text(one, &["ip"])).collect();
        let ports = meta::list(subset, &["ports"]);
        if ports.is_empty() {
            points.extend(ips.iter().map(|ip| (*ip).to_owned()));
        }
        for port in ports {
            let port = meta::int(port, &["port"]).unwrap_or(0);
            points.extend(
                ips.iter().map(|ip| if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }),
            );
        }
    }
    points
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let points = match meta::list(object, &["subsets"]) {
        [] => "<none>".to_owned(),
        _ => table::truncated_list(&ready_endpoints(object)),
    };
    vec![table::name(object), points.into(), table::age(object, now)]
}
