//! NetworkPolicy: the ingress and egress traffic allowed for the selected pods. Pods that no policy selects allow all
//! traffic.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};

use crate::kinds::apps::template;
use crate::kinds::validation::address;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta, names, selector};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Pod-Selector",
        "string",
        0,
        "podSelector selects the pods to which this NetworkPolicy object applies.",
    ),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "NetworkPolicy",
    plural: "networkpolicies",
    singular: "networkpolicy",
    short_names: &["netpol"],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<NetworkPolicy>(),
        default,
        validate,
        warnings: |new, _| cidrs(&FieldRef::root(new)).iter().filter_map(address::cidr_warning).collect(),
        generation: Some(spec_changed),
        fields: |object, fields| template::add_selector_field(object, &["spec", "podSelector", "matchLabels"], fields),
        row: |object, now| {
            let pods = table::selector(object, &["spec", "podSelector"]);
            vec![table::name(object), pods, table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    for direction in ["ingress", "egress"] {
        for rule in meta::list_mut(object, &["spec", direction]) {
            for port in meta::list_mut(rule, &["ports"]) {
                meta::set_if_absent(port, &["protocol"], json!("TCP"));
            }
        }
    }
    let has_egress = !meta::list(object, &["spec", "egress"]).is_empty();
    let types = if has_egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
    meta::set_if_empty(object, &["spec", "policyTypes"], types);
}

/// The rule list of each traffic direction, and the field of a rule that lists its peers.
const DIRECTIONS: [(&str, &str); 2] = [("ingress", "from"), ("egress", "to")];

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    selector::validate(&spec.field("podSelector"), errors);
    let known: BTreeSet<&str> = old.into_iter().flat_map(cidrs).map(|at| at.text()).collect();
    for (direction, peers) in DIRECTIONS {
        for rule in spec.field(direction).items() {
            for at in rule.field("ports").items() {
                validate_port(&at, errors);
            }
            for at in rule.field(peers).items() {
                validate_peer(&at, &known, errors);
            }
        }
    }
    let types = spec.field("policyTypes");
    if types.len() > 2 {
        return errors.push(types.invalid("may not specify more than two policyTypes"));
    }
    for kind in types.items() {
        kind.supported(&["Ingress", "Egress"], errors);
    }
}

fn validate_port(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if at.field("protocol").is_set() {
        at.field("protocol").supported(&["TCP", "UDP", "SCTP"], errors);
    }
    let port = at.field("port");
    let end = at.field("endPort");
    let number = |at: &FieldRef<'_>| at.int().unwrap_or(0);
    match port.value {
        Value::Null if end.is_set() => errors.push(end.invalid("may not be specified when `port` is not specified")),
        Value::Null => {}
        Value::String(name) => {
            errors.extend(names::port_name(name).into_iter().map(|message| port.invalid(message)));
            if end.is_set() {
                errors.push(end.invalid("may not be specified when `port` is non-numeric"));
            }
        }
        _ => {
            errors.extend(names::port(number(&port)).into_iter().map(|message| port.invalid(message)));
            if end.is_set() {
                errors.extend(names::port(number(&end)).into_iter().map(|message| end.invalid(message)));
                if number(&end) < number(&port) {
                    errors.push(end.invalid("must be greater than or equal to `port`"));
                }
            }
        }
    }
}

/// Returns every CIDR in the policy's `ipBlock` peers.
fn cidrs<'a>(policy: &FieldRef<'a>) -> Vec<FieldRef<'a>> {
    let rules = |(direction, peers)| {
        let rules = policy.fields(&["spec", direction]).items();
        rules.flat_map(move |rule| rule.field(peers).items()).map(|peer| peer.field("ipBlock"))
    };
    let blocks = DIRECTIONS.into_iter().flat_map(rules).filter(FieldRef::is_set);
    blocks.flat_map(|block| std::iter::once(block.field("cidr")).chain(block.field("except").items())).collect()
}

/// Validates a NetworkPolicy peer, which has either pod and namespace selectors or an `ipBlock`.
fn validate_peer(at: &FieldRef<'_>, known: &BTreeSet<&str>, errors: &mut FieldErrors) {
    let block = at.field("ipBlock");
    let selectors: Vec<FieldRef<'_>> =
        ["podSelector", "namespaceSelector"].iter().map(|field| at.field(field)).filter(FieldRef::is_set).collect();
    match (selectors.is_empty(), block.is_set()) {
        (true, false) => errors.push(at.required("must specify a peer")),
        (false, true) => errors.push(at.forbidden("may not specify both ipBlock and another peer")),
        _ => {}
    }
    for at in selectors {
        selector::validate(&at, errors);
    }
    if block.is_set() {
        validate_ip_block(&block, known, errors);
    }
}

fn validate_ip_block(block: &FieldRef<'_>, known: &BTreeSet<&str>, errors: &mut FieldErrors) {
    let cidr = block.field("cidr");
    if cidr.is_empty() {
        errors.push(cidr.required(""));
        return;
    }
    let Some(whole) = address::validate_cidr(&cidr, known, errors) else { return };
    for at in block.field("except").items() {
        let Some(part) = address::validate_cidr(&at, known, errors) else { continue };
        if !whole.contains(&part.network()) || part.prefix_len() <= whole.prefix_len() {
            errors.push(at.invalid("must be a strict subset of `cidr`"));
        }
    }
}
