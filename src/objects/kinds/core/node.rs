//! Node: a machine that runs pods.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use crate::kinds::{
    BuiltinKind, HeaderFields, KindStrategy, PROXY_VERBS, SubresourceDiscoveryInfo, TableColumn, TypeErasedKindCodec,
    table,
};
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names, quantity};

/// Node annotation: the time (RFC 3339) since which the pods of this failed node may be evicted.
pub const EVICTABLE_SINCE: &str = "hactl.io/given-up";
/// Node annotation: the time (RFC 3339) since which other nodes get no response from this node's pods.
pub const PODS_UNREACHABLE: &str = "hactl.io/pods-unreachable";
/// Node annotation and `NoSchedule` taint: the kubelet announced a restart. The annotation's value identifies that
/// kubelet process.
pub const RESTARTING: &str = "hactl.io/restarting";
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";
const ROLE_LABEL: &str = "kubernetes.io/role";

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Status", "string", 0, "The status of the node"),
    table::column("Roles", "string", 0, "The roles of the node"),
    table::AGE,
    table::column("Version", "string", 0, "Kubelet Version reported by the node."),
    table::column("Internal-IP", "string", 1, "List of addresses reachable to the node."),
    table::column("External-IP", "string", 1, "List of addresses reachable to the node."),
    table::column("OS-Image", "string", 1, "OS Image reported by the node from /etc/os-release."),
    table::column("Kernel-Version", "string", 1, "Kernel Version reported by the node from 'uname -r'."),
    table::column(
        "Container-Runtime",
        "string",
        1,
        "ContainerRuntime Version reported by the node through runtime remote API.",
    ),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Node",
    plural: "nodes",
    singular: "node",
    short_names: &["no"],
    namespaced: false,
    status: true,
    subresources: &[SubresourceDiscoveryInfo {
        name: "proxy",
        verbs: PROXY_VERBS,
        group: "",
        version: "v1",
        kind: "NodeProxyOptions",
    }],
    selectable_fields: &[node_fields::UNSCHEDULABLE],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: TypeErasedKindCodec::of::<Node>(),
        default,
        validate,
        fields,
        allocations: pod_cidr_allocations,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    let cidr = meta::text(object, &["spec", "podCIDR"]).to_owned();
    if !cidr.is_empty() && meta::list(object, &["spec", "podCIDRs"]).is_empty() {
        meta::set(object, &["spec", "podCIDRs"], json!([cidr]));
    }
    for field in ["capacity", "allocatable"] {
        if let Some(Value::Object(amounts)) = object.pointer_mut(&format!("/status/{field}")) {
            for amount in amounts.values_mut() {
                let text = quantity::canonical(amount.as_str().unwrap_or(""));
                *amount = text.into();
            }
        }
    }
}

fn validate(new: &JsonFieldPathAndValue<'_>, old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let mut seen = BTreeSet::new();
    for taint in spec.field("taints").items() {
        let (key, value, effect) = (taint.field("key"), taint.field("value"), taint.field("effect"));
        errors.extend(names::qualified_name(key.text()).into_iter().map(|message| key.invalid(message)));
        errors.extend(names::label_value(value.text()).into_iter().map(|message| value.invalid(message)));
        effect.one_of(&["NoSchedule", "PreferNoSchedule", "NoExecute"], true, errors);
        if !seen.insert((key.text(), effect.text())) {
            let mut error = taint.duplicate(taint.value.clone());
            error.message = "taints must be unique by key and effect pair".to_owned();
            errors.push(error);
        }
    }
    for cidr in spec.field("podCIDRs").items() {
        if cidr.text().parse::<ipnet::IpNet>().is_err() {
            errors.push(cidr.invalid("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"));
        }
    }
    for list in ["capacity", "allocatable"] {
        for (_, amount) in new.fields(&["status", list]).entries() {
            if let Err(error) = quantity::Quantity::parse(amount.text()) {
                errors.push(amount.invalid(error.to_string()));
            }
        }
    }
    let Some(old) = old.map(|old| old.field("spec")) else { return };
    for (field, message) in [
        ("podCIDR", "node updates may not change podCIDR except from \"\" to valid"),
        ("providerID", "node updates may not change providerID except from \"\" to valid"),
    ] {
        let (now, before) = (spec.field(field), old.field(field));
        if !before.is_empty() && before.value != now.value {
            errors.push(now.forbidden(message));
        }
    }
}

/// Returns the status of the node condition of type `kind`, or `""` if the node lacks it.
fn condition_status<'a>(object: &'a Value, kind: &str) -> &'a str {
    let conditions = meta::list(object, &["status", "conditions"]);
    conditions.iter().find(|c| meta::text(c, &["type"]) == kind).map_or("", |c| meta::text(c, &["status"]))
}

/// Keys of the header fields of a Node. They are stored, so they never change.
pub mod node_fields {
    /// `true` if the Node is cordoned, otherwise `false`.
    pub const UNSCHEDULABLE: &str = "spec.unschedulable";
    /// The cloud provider's identifier of the Node's machine.
    pub const PROVIDER_ID: &str = "spec.providerID";
    /// The Node's pod CIDR.
    pub const POD_CIDR: &str = "spec.podCIDR";
    /// The status of the Node's Ready condition: `true`, `false` or `unknown`.
    pub const READY: &str = "ready";
    /// The Node's taints as a JSON array.
    pub const TAINTS: &str = "taints";
    /// The time since which the Node's pods may be evicted, in milliseconds since the Unix epoch.
    pub const EVICTABLE_SINCE: &str = "given-up";
    /// The time since which the Node's pods are unreachable, in milliseconds since the Unix epoch.
    pub const PODS_UNREACHABLE_SINCE: &str = "pods-unreachable";
    /// The kubelet instance that announced its restart.
    pub const RESTARTING: &str = "restarting";
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    fields.insert(node_fields::UNSCHEDULABLE.into(), meta::flag(object, &["spec", "unschedulable"]).to_string());
    let ready = match condition_status(object, "Ready") {
        "True" => "true",
        "False" => "false",
        _ => "unknown",
    };
    fields.insert(node_fields::READY.into(), ready.into());
    fields.insert(node_fields::TAINTS.into(), meta::canonical(meta::list(object, &["spec", "taints"]).into()));
    for (field, annotation) in
        [(node_fields::EVICTABLE_SINCE, EVICTABLE_SINCE), (node_fields::PODS_UNREACHABLE_SINCE, PODS_UNREACHABLE)]
    {
        if let Some(since) = meta::time(object, &["metadata", "annotations", annotation]) {
            fields.insert(field.into(), since.as_millisecond().to_string());
        }
    }
    let restarting = meta::annotation(object, RESTARTING);
    if !restarting.is_empty() {
        fields.insert(node_fields::RESTARTING.into(), restarting.into());
    }
    if let Some(id) = meta::at(object, &["spec", "providerID"]).and_then(Value::as_str) {
        fields.insert(node_fields::PROVIDER_ID.into(), id.into());
    }
    fields.insert(node_fields::POD_CIDR.into(), meta::text(object, &["spec", "podCIDR"]).into());
}

fn pod_cidr_allocations(object: &Value) -> Vec<String> {
    match meta::text(object, &["spec", "podCIDR"]) {
        "" => Vec::new(),
        cidr => vec![format!("podcidr/{cidr}")],
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut status = vec![match condition_status(object, "Ready") {
        "" => "Unknown",
        "True" => "Ready",
        _ => "NotReady",
    }];
    if meta::flag(object, &["spec", "unschedulable"]) {
        status.push("SchedulingDisabled");
    }
    let mut roles: Vec<String> = Vec::new();
    for (key, value) in meta::labels(object) {
        match key.strip_prefix(ROLE_PREFIX) {
            Some(role) if !role.is_empty() => roles.push(role.to_owned()),
            None if key == ROLE_LABEL && !value.is_empty() => roles.push(value),
            _ => {}
        }
    }
    roles.sort();
    roles.dedup();
    let address = |kind: &str| {
        let all = meta::list(object, &["status", "addresses"]);
        let found = all.iter().find(|a| meta::text(a, &["type"]) == kind);
        table::or_none(found.map_or("", |a| meta::text(a, &["address"])).to_owned())
    };
    let info = |field: &str| match meta::text(object, &["status", "nodeInfo", field]) {
        "" => "<unknown>",
        text => text,
    };
    let kernel = match meta::text(object, &["status", "nodeInfo", "architecture"]) {
        "" => info("kernelVersion").into(),
        architecture => format!("{} ({architecture})", info("kernelVersion")).into(),
    };
    vec![
        table::name(object),
        status.join(",").into(),
        table::or_none(roles.join(",")),
        table::age(object, now),
        meta::text(object, &["status", "nodeInfo", "kubeletVersion"]).into(),
        address("InternalIP"),
        address("ExternalIP"),
        info("osImage").into(),
        kernel,
        info("containerRuntimeVersion").into(),
    ]
}
