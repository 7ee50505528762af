//! Service: a stable address for the pods that a selector matches. Cluster IPs and node ports are allocated during
//! admission.

mod validate;

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use crate::kinds::apps::template;
use crate::kinds::validation::{address, status};
use crate::kinds::{
    BuiltinKind, HeaderFields, KindCodec, KindStrategy, PROXY_VERBS, SubresourceDiscoveryInfo, TableColumn,
    UpdateTargetSubresource, table,
};
use crate::quota::ObjectQuotaUsage;
use crate::{FieldRef, meta, names};

pub use validate::validate_cluster_ips;

const DEFAULT_AFFINITY_TIMEOUT_SECONDS: i64 = 10_800;
const TOPOLOGY_MODE_ANNOTATION: &str = "service.kubernetes.io/topology-mode";
/// The deprecated name of [`TOPOLOGY_MODE_ANNOTATION`].
const TOPOLOGY_HINTS_ANNOTATION: &str = "service.kubernetes.io/topology-aware-hints";

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Type", "string", 0, "type determines how the Service is exposed."),
    table::column("Cluster-IP", "string", 0, "clusterIP is the IP address of the service."),
    table::column(
        "External-IP",
        "string",
        0,
        "externalIPs is a list of IP addresses for which nodes in the cluster will also accept traffic for this service.",
    ),
    table::column("Port(s)", "string", 0, "The list of ports that are exposed by this service."),
    table::AGE,
    table::column(
        "Selector",
        "string",
        1,
        "Route service traffic to pods with label keys and values matching this selector.",
    ),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Service",
    plural: "services",
    singular: "service",
    short_names: &["svc"],
    categories: &["all"],
    status: true,
    subresources: &[SubresourceDiscoveryInfo {
        name: "proxy",
        verbs: PROXY_VERBS,
        group: "",
        version: "v1",
        kind: "ServiceProxyOptions",
    }],
    create_on_update: true,
    selectable_fields: &[service_fields::CLUSTER_IP, service_fields::TYPE],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Service>(),
        validate_name: names::label,
        default,
        validate: validate::validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::report_new(new, old, errors, validate::validate_status);
            }
        },
        warnings,
        create: |object| meta::set(object, &["status"], json!({"loadBalancer": {}})),
        update,
        fields,
        allocations: allocated_addresses,
        quota_usage: add_quota_usage,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn service_type(service: &Value) -> &str {
    meta::text(service, &["spec", "type"])
}

/// Returns whether the Service is reachable on addresses other than its cluster IP.
fn is_externally_accessible(service: &Value) -> bool {
    match service_type(service) {
        "NodePort" | "LoadBalancer" => true,
        "ClusterIP" => !meta::list(service, &["spec", "externalIPs"]).is_empty(),
        _ => false,
    }
}

/// Returns whether the Service needs a `healthCheckNodePort`, on which load balancers probe each node for local
/// endpoints.
fn needs_health_check(service: &Value) -> bool {
    service_type(service) == "LoadBalancer" && meta::text(service, &["spec", "externalTrafficPolicy"]) == "Local"
}

fn default(object: &mut Value) {
    let set_empty = |object: &mut Value, field: &str, value: Value| {
        if meta::at(object, &["spec", field]).is_none_or(meta::is_empty) {
            meta::set(object, &["spec", field], value);
        }
    };
    set_empty(object, "type", "ClusterIP".into());
    set_empty(object, "sessionAffinity", "None".into());
    if meta::text(object, &["spec", "sessionAffinity"]) == "ClientIP" {
        let path = ["spec", "sessionAffinityConfig", "clientIP", "timeoutSeconds"];
        if meta::at(object, &path).is_none() {
            meta::set(object, &path, DEFAULT_AFFINITY_TIMEOUT_SECONDS.into());
        }
    } else if meta::text(object, &["spec", "sessionAffinity"]) == "None" {
        meta::remove(object, &["spec", "sessionAffinityConfig"]);
    }
    let kind = service_type(object).to_owned();
    let internal_policy = ["spec", "internalTrafficPolicy"];
    if kind != "ExternalName" {
        meta::set_if_absent(object, &internal_policy, "Cluster".into());
    } else if matches!(meta::text(object, &internal_policy), "Cluster" | "Local") {
        // Validation rejects any other value.
        meta::remove(object, &internal_policy);
    }
    for ingress in meta::list_mut(object, &["status", "loadBalancer", "ingress"]) {
        if kind == "LoadBalancer" && !meta::text(ingress, &["ip"]).is_empty() {
            meta::set_if_absent(ingress, &["ipMode"], "VIP".into());
        }
    }
    if is_externally_accessible(object) {
        set_empty(object, "externalTrafficPolicy", "Cluster".into());
    }
    if kind == "LoadBalancer" && meta::at(object, &["spec", "allocateLoadBalancerNodePorts"]).is_none() {
        meta::set(object, &["spec", "allocateLoadBalancerNodePorts"], true.into());
    }
    let Some(Value::Array(ports)) = object.pointer_mut("/spec/ports") else { return };
    for port in ports {
        if meta::text(port, &["protocol"]).is_empty() {
            meta::set(port, &["protocol"], "TCP".into());
        }
        if meta::at(port, &["targetPort"]).is_none_or(meta::is_empty) {
            let number = meta::at(port, &["port"]).cloned().unwrap_or(json!(0));
            meta::set(port, &["targetPort"], number);
        }
    }
}

/// Upstream: `GetWarningsForService`.
fn warnings(new: &Value, _old: Option<&Value>) -> Vec<String> {
    let spec = FieldRef::root(new).field("spec");
    let has = |field: &str| !spec.field(field).is_empty();
    let is_headless = spec.field("clusterIP").text() == "None";
    let is_external = service_type(new) == "ExternalName";
    let mut warnings = Vec::new();
    if meta::at(new, &["metadata", "annotations", TOPOLOGY_HINTS_ANNOTATION]).is_some() {
        warnings.push(format!(
            "annotation {TOPOLOGY_HINTS_ANNOTATION} is deprecated, please use {TOPOLOGY_MODE_ANNOTATION} instead"
        ));
    }
    warnings.extend(spec.field("clusterIPs").items().filter_map(|ip| address::ip_warning(&ip)));
    for (field, is_set) in [
        ("loadBalancerIP", has("loadBalancerIP")),
        ("externalIPs", has("externalIPs")),
        ("SessionAffinity", spec.field("sessionAffinity").text() == "ClientIP"),
    ] {
        if is_headless && is_set {
            warnings.push(format!("spec.{field} is ignored for headless services"));
        }
    }
    let addresses = spec.field("externalIPs").items().chain([spec.field("loadBalancerIP")]);
    warnings.extend(addresses.filter_map(|ip| address::ip_warning(&ip)));
    warnings.extend(spec.field("loadBalancerSourceRanges").items().filter_map(|cidr| address::cidr_warning(&cidr)));
    if is_external && has("externalIPs") {
        warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".to_owned());
    }
    if !is_external && has("externalName") {
        warnings.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".to_owned());
    }
    warnings
}

/// Adds the Service's quota usage of load balancers and node ports, including ports that are not allocated yet.
fn add_quota_usage(service: &Value, uses: &mut ObjectQuotaUsage) {
    let ports = meta::list(service, &["spec", "ports"]);
    let allocates =
        meta::at(service, &["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool).unwrap_or(true);
    let has_node_port = |port: &&Value| meta::int(port, &["nodePort"]).is_some_and(|number| number != 0);
    let node_ports = match service_type(service) {
        "NodePort" => ports.len(),
        "LoadBalancer" if allocates => ports.len(),
        "LoadBalancer" => ports.iter().filter(has_node_port).count(),
        _ => 0,
    };
    uses.add("services.nodeports", node_ports as u64);
    uses.add("services.loadbalancers", u64::from(service_type(service) == "LoadBalancer"));
}

/// When a Service's type changes, drops the fields that only the old type used, unless the client changed them too.
fn update(new: &mut Value, old: &Value, part: UpdateTargetSubresource) {
    if part != UpdateTargetSubresource::Main {
        return;
    }
    let is_load_balancer = |service: &Value| service_type(service) == "LoadBalancer";
    let has_cluster_ip = |service: &Value| service_type(service) != "ExternalName";
    let mut dropped: Vec<&str> = Vec::new();
    // The health check port comes first, because it depends on the traffic policy, which may be dropped too.
    for (has, fields) in [
        (&needs_health_check as &dyn Fn(&Value) -> bool, &["healthCheckNodePort"][..]),
        (&is_externally_accessible, &["externalTrafficPolicy"]),
        (&is_load_balancer, &["allocateLoadBalancerNodePorts", "loadBalancerClass"]),
        (&has_cluster_ip, &["internalTrafficPolicy"]),
    ] {
        if has(old) && !has(new) {
            dropped.extend(fields);
        }
    }
    for field in dropped {
        if meta::at(new, &["spec", field]) == meta::at(old, &["spec", field]) {
            meta::remove(new, &["spec", field]);
        }
    }
    if is_load_balancer(old) && !is_load_balancer(new) {
        meta::set(new, &["status", "loadBalancer"], json!({}));
    }
}

/// Keys of the header fields of a Service. They are stored, so they never change.
pub mod service_fields {
    /// The Service's primary cluster IP.
    pub const CLUSTER_IP: &str = "spec.clusterIP";
    /// The Service's type.
    pub const TYPE: &str = "spec.type";
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    fields.insert(service_fields::CLUSTER_IP.into(), meta::text(object, &["spec", "clusterIP"]).into());
    fields.insert(service_fields::TYPE.into(), meta::text(object, &["spec", "type"]).into());
    if meta::at(object, &["spec", "selector"]).is_some_and(|selector| !meta::is_empty(selector)) {
        template::add_selector_field(object, &["spec", "selector"], fields);
    }
}

fn allocated_addresses(object: &Value) -> Vec<String> {
    let mut allocations = Vec::new();
    // Parsing gives all spellings of an IPv6 address the same allocation.
    for ip in validate::cluster_ips(object).into_iter().filter_map(|ip| ip.parse::<IpAddr>().ok()) {
        allocations.push(format!("clusterip/{ip}"));
    }
    for port in meta::list(object, &["spec", "ports"]) {
        if let Some(number) = meta::int(port, &["nodePort"]).filter(|n| *n != 0) {
            let protocol = match meta::text(port, &["protocol"]) {
                "" => "TCP",
                protocol => protocol,
            };
            allocations.push(format!("nodeport/{protocol}/{number}"));
        }
    }
    if let Some(number) = meta::int(object, &["spec", "healthCheckNodePort"]).filter(|n| *n != 0) {
        allocations.push(format!("nodeport/TCP/{number}"));
    }
    allocations
}

fn external_ips(object: &Value) -> String {
    let strings = |path: &[&str]| -> Vec<String> {
        meta::list(object, path).iter().filter_map(|v| v.as_str().map(str::to_owned)).collect()
    };
    let given = strings(&["spec", "externalIPs"]).join(",");
    match service_type(object) {
        "ExternalName" => meta::text(object, &["spec", "externalName"]).to_owned(),
        "LoadBalancer" => {
            let all: Vec<String> =
                [table::load_balancer_addresses(object), given].into_iter().filter(|text| !text.is_empty()).collect();
            if all.is_empty() { "<pending>".to_owned() } else { all.join(",") }
        }
        _ if given.is_empty() => "<none>".to_owned(),
        _ => given,
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let ports: Vec<String> = meta::list(object, &["spec", "ports"])
        .iter()
        .map(|port| {
            let number = meta::int(port, &["port"]).unwrap_or(0);
            let protocol = meta::text(port, &["protocol"]);
            match meta::int(port, &["nodePort"]).unwrap_or(0) {
                0 => format!("{number}/{protocol}"),
                node_port => format!("{number}:{node_port}/{protocol}"),
            }
        })
        .collect();
    vec![
        table::name(object),
        service_type(object).into(),
        table::or_none(meta::text(object, &["spec", "clusterIP"]).to_owned()),
        external_ips(object).into(),
        table::or_none(ports.join(",")),
        table::age(object, now),
        table::pairs(object, &["spec", "selector"]),
    ]
}
