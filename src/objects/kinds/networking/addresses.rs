//! ServiceCIDR and IPAddress: the range of Service addresses, and the addresses in use.
//!
//! Both only report what the masters do. Addresses are allocated from the setting `service-cluster-ip-range`, and the
//! state machine keeps them unique.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use serde_json::{Value, json};

use crate::kinds::validation::address;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, table};
use crate::{FieldErrors, FieldRef, meta, names};

pub(crate) const SERVICE_CIDR: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "ServiceCIDR",
    plural: "servicecidrs",
    singular: "servicecidr",
    namespaced: false,
    status: true,
    columns: &[
        table::NAME,
        table::column("CIDRs", "string", 0, "The IP blocks from which Services get their cluster IPs."),
        table::AGE,
    ],
    strategy: KindStrategy {
        typed: KindCodec::of::<ServiceCIDR>(),
        validate: validate_service_cidr,
        warnings: |_, _| {
            vec!["a ServiceCIDR has no effect: cluster IPs come from the setting service-cluster-ip-range".into()]
        },
        row: |object, now| {
            let cidrs = Vec::from_iter(meta::list(object, &["spec", "cidrs"]).iter().filter_map(Value::as_str));
            vec![table::name(object), cidrs.join(",").into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

pub(crate) const IP_ADDRESS: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "IPAddress",
    plural: "ipaddresses",
    singular: "ipaddress",
    short_names: &["ip"],
    namespaced: false,
    columns: &[table::NAME, table::column("ParentRef", "string", 0, "The object that the address is attached to.")],
    strategy: KindStrategy {
        typed: KindCodec::of::<IPAddress>(),
        validate_name: validate_address_name,
        validate: validate_ip_address,
        warnings: |_, _| vec!["an IPAddress has no effect: only a Service reserves a cluster IP".into()],
        row: |object, _| vec![table::name(object), parent_cell(object).into()],
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate_service_cidr(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let cidrs = new.fields(&["spec", "cidrs"]);
    if let Some(before) = old.map(|old| old.fields(&["spec", "cidrs"])) {
        // A second IP family may be added.
        let is_extended = (before.len(), cidrs.len()) == (1, 2);
        if before.len() != cidrs.len() && !is_extended {
            return errors.push(cidrs.invalid("field is immutable"));
        }
        cidrs.items().zip(before.items()).for_each(|(cidr, before)| cidr.immutable(&before, errors));
        if !is_extended {
            return;
        }
    }
    match cidrs.len() {
        0 => return errors.push(cidrs.required("at least one CIDR required")),
        1 | 2 => {}
        _ => return errors.push(cidrs.invalid_value(json!({"CIDRs": cidrs.value}), "may only hold up to 2 values")),
    }
    let mut families = Vec::new();
    for cidr in cidrs.items() {
        let known = errors.len();
        let Some(network) = address::validate_cidr(&cidr, &BTreeSet::new(), errors) else { continue };
        if errors.len() == known && network.to_string() != cidr.text() {
            errors.push(cidr.invalid(format!("must be in canonical form (\"{network}\")")));
        }
        families.push(matches!(network, IpNet::V4(_)));
    }
    if matches!(families[..], [first, second] if first == second) {
        let message = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errors.push(cidrs.invalid(message));
    }
}

fn validate_address_name(name: &str) -> Vec<String> {
    match (address::ip_problem(name), name.parse::<IpAddr>()) {
        (Some(problem), _) => vec![problem.to_owned()],
        (None, Ok(ip)) if ip.to_string() != name => vec![format!("must be in canonical form (\"{ip}\")")],
        _ => Vec::new(),
    }
}

fn validate_ip_address(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let parent = new.fields(&["spec", "parentRef"]);
    validate_parent(&parent, errors);
    if let Some(old) = old {
        parent.immutable(&old.fields(&["spec", "parentRef"]), errors);
    }
}

fn validate_parent(parent: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !parent.is_set() {
        return errors.push(parent.required(""));
    }
    for name in ["group", "resource", "name", "namespace"] {
        let field = parent.field(name);
        match name {
            "resource" | "name" if field.is_empty() => errors.push(field.required("")),
            _ if field.is_empty() => {}
            "group" => field.check(names::subdomain, errors),
            _ => field.check(names::path_segment, errors),
        }
    }
}

/// Formats the parent of an IPAddress as `resource.group/namespace/name`.
fn parent_cell(object: &Value) -> String {
    let Some(parent) = meta::at(object, &["spec", "parentRef"]) else { return "<none>".into() };
    let [group, resource, namespace, name] =
        ["group", "resource", "namespace", "name"].map(|field| meta::text(parent, &[field]));
    let resource =
        if group.is_empty() { resource.to_lowercase() } else { format!("{resource}.{group}").to_lowercase() };
    if namespace.is_empty() { format!("{resource}/{name}") } else { format!("{resource}/{namespace}/{name}") }
}
