//! Parses a Service's load balancer configuration from its spec and from the annotations that are customary on each
//! cloud.
//!
//! **Invariant:** an annotation that looks like a supported one but is not understood is an error. A misspelled
//! `internal` must not create a public load balancer.

use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use objects::meta;
use serde_json::Value;

use super::load_balancers::MAX_PORTS;
use super::model::{HEALTH_PORT, LoadBalancerListener, LoadBalancerOptions};
use crate::object::json;

/// Maximum edit distance from a known annotation name at which a name counts as a misspelling.
const MAX_TYPO_DISTANCE: usize = 3;
/// Maximum number of annotations on a LoadBalancer Service, because each is compared with all known names in every
/// reconcile.
const MAX_ANNOTATIONS: usize = 256;
/// Maximum length of an annotation value that is passed to the cloud provider, in bytes.
const MAX_VALUE_BYTES: usize = 1024;
/// Maximum number of source ranges of one Service, after overlapping ones are merged.
const MAX_SOURCE_RANGES: usize = 1000;
/// Annotation prefixes that are reserved for load balancers, by cloud provider ("" for all providers).
const PREFIXES: &[(&str, &str)] = &[
    ("aws", "service.beta.kubernetes.io/aws-"),
    ("azure", "service.beta.kubernetes.io/azure-"),
    ("", "hactl.io/load-balancer"),
];

/// The load balancer that one Service requests through its spec and annotations.
#[derive(Default)]
pub struct LoadBalancerSpec {
    /// Name of a shared load balancer. Services of one namespace with the same non-empty name share it.
    pub shared_name: String,
    /// Options that apply to the whole load balancer.
    pub options: LoadBalancerOptions,
    /// One listener for each port of the Service.
    pub listeners: Vec<LoadBalancerListener>,
}

#[derive(Default)]
struct AnnotationParser {
    spec: LoadBalancerSpec,
    listener_template: LoadBalancerListener,
    /// Names or numbers of the ports on which TLS is terminated; all ports if empty.
    tls_ports: Vec<String>,
    /// Whether the annotations are written for the AWS Load Balancer Controller, whose load balancers are internal
    /// unless the Service sets a scheme.
    targets_aws_controller: bool,
    has_scheme: bool,
}

type AnnotationHandler = fn(&mut AnnotationParser, &str) -> Result<(), String>;

/// The supported annotations: cloud provider ("" for all), annotation name, and the handler that applies its value.
#[rustfmt::skip]
const ANNOTATIONS: &[(&str, &str, AnnotationHandler)] = &[
    ("", "hactl.io/load-balancer-name", |said, text| set(&mut said.spec.shared_name, text.into())),
    ("", "hactl.io/load-balancer-internal", |said, text| internal(said, flag(text)?)),
    ("", "service.beta.kubernetes.io/load-balancer-source-ranges", |said, text| set(&mut said.listener_template.sources, list(text))),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-internal", |said, text| internal(said, flag(text)?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-scheme",
        |said, text| internal(said, is_first_choice(text, &["internal", "internet-facing"])?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-type",
        aws_type),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-nlb-target-type", |_, text| is_first_choice(text, &["instance"]).map(drop)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-backend-protocol", |_, text| is_first_choice(text, &["tcp", "http"]).map(drop)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-ssl-cert",
        |said, text| set(&mut said.listener_template.certificate, printable(text)?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-ssl-ports", |said, text| tls_ports(said, text)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-proxy-protocol",
        |said, text| set(&mut said.listener_template.proxy_protocol, is_first_choice(text, &["*"])?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-cross-zone-load-balancing-enabled",
        |said, text| set(&mut said.spec.options.zonal, !flag(text)?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-healthcheck-path", health_path),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-healthcheck-interval", health_seconds),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-internal", |said, text| internal(said, flag(text)?)),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-ipv4", |said, text| set(&mut said.spec.options.address, text.into())),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-health-probe-request-path", health_path),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-health-probe-interval", health_seconds),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-tcp-idle-timeout",
        |said, text| set(&mut said.listener_template.idle_minutes, number(text, 4..=100)?)),
    ("azure", "service.beta.kubernetes.io/azure-dns-label-name",
        |said, text| set(&mut said.spec.options.dns_label, printable(text)?)),
    ("gcp", "networking.gke.io/load-balancer-type", |said, text| internal(said, is_first_choice(text, &["Internal", "External"])?)),
    ("gcp", "cloud.google.com/load-balancer-type", |said, text| internal(said, is_first_choice(text, &["Internal", "External"])?)),
    ("gcp", "networking.gke.io/internal-load-balancer-allow-global-access",
        |said, text| set(&mut said.spec.options.global, flag(text)?)),
    ("gcp", "cloud.google.com/l4-rbs", |_, text| is_first_choice(text, &["enabled"]).map(drop)),
];

fn set<T>(field: &mut T, value: T) -> Result<(), String> {
    *field = value;
    Ok(())
}

/// Records whether the load balancer is internal. If two annotations disagree, internal wins as the safer choice.
fn internal(parser: &mut AnnotationParser, internal: bool) -> Result<(), String> {
    parser.spec.options.internal |= internal;
    set(&mut parser.has_scheme, true)
}

fn aws_type(parser: &mut AnnotationParser, text: &str) -> Result<(), String> {
    parser.targets_aws_controller = text.eq_ignore_ascii_case("external");
    set(&mut parser.spec.options.application, is_first_choice(text, &["alb", "nlb", "external"])?)
}

fn health_path(parser: &mut AnnotationParser, text: &str) -> Result<(), String> {
    if !text.starts_with('/') {
        return Err("must begin with /".into());
    }
    set(&mut parser.listener_template.health_path, printable(text)?)
}

fn tls_ports(parser: &mut AnnotationParser, text: &str) -> Result<(), String> {
    parser.tls_ports = list(text);
    if parser.tls_ports.len() > MAX_PORTS { Err(format!("must name at most {MAX_PORTS} ports")) } else { Ok(()) }
}

/// Checks text that is stored in the journal, once for each port, and sent to the provider.
fn printable(text: &str) -> Result<String, String> {
    if text.len() > MAX_VALUE_BYTES || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("must have at most {MAX_VALUE_BYTES} printable ASCII characters and no spaces"));
    }
    Ok(text.to_owned())
}

fn health_seconds(parser: &mut AnnotationParser, text: &str) -> Result<(), String> {
    set(&mut parser.listener_template.health_seconds, number(text, 5..=300)?)
}

fn is_first_choice(text: &str, words: &[&str]) -> Result<bool, String> {
    let found = words.iter().position(|word| word.eq_ignore_ascii_case(text));
    found.map(|at| at == 0).ok_or_else(|| format!("must be {}", words.join(" or ")))
}

fn flag(text: &str) -> Result<bool, String> {
    is_first_choice(text, &["true", "false"])
}

fn number(text: &str, range: RangeInclusive<u32>) -> Result<u32, String> {
    text.parse()
        .ok()
        .filter(|number| range.contains(number))
        .ok_or_else(|| format!("must be from {} to {}", range.start(), range.end()))
}

fn list(text: &str) -> Vec<String> {
    text.split_terminator(',').map(|one| one.trim().to_owned()).collect()
}

impl AnnotationParser {
    fn read(&mut self, provider: &str, name: &str, text: &str) -> Result<(), String> {
        let is_here = |provider_name: &str| provider_name.is_empty() || provider_name == provider;
        let distance_to = |known: &str| match name.len().abs_diff(known.len()) {
            0..=MAX_TYPO_DISTANCE => strsim::levenshtein(name, known),
            too_far => too_far,
        };
        let Some((distance, (provider_name, nearest, read))) =
            ANNOTATIONS.iter().map(|entry| (distance_to(entry.1), entry)).min_by_key(|one| one.0)
        else {
            return Ok(());
        };
        match distance {
            0 if is_here(provider_name) => {
                read(self, text).map_err(|why| format!("{:?} {why}", &text[..text.floor_char_boundary(100)]))
            }
            1..=MAX_TYPO_DISTANCE if is_here(provider_name) => Err(format!("is not known; did you mean {nearest}?")),
            _ if PREFIXES.iter().any(|(provider_name, prefix)| is_here(provider_name) && name.starts_with(prefix)) => {
                Err("is not supported by hactl; docs/cloud.md lists them".into())
            }
            _ => Ok(()),
        }
    }

    fn listener(&self, service: &Value, port: &Value) -> LoadBalancerListener {
        let number = |value, path| u16::try_from(json::count(value, path)).unwrap_or(0);
        let mut one = LoadBalancerListener {
            protocol: json::text(port, "protocol").into(),
            port: number(port, "port"),
            node_port: number(port, "nodePort"),
            ..self.listener_template.clone()
        };
        (one.health_port, one.health_path) = match number(service, "spec.healthCheckNodePort") {
            0 if one.protocol == "TCP" && !one.health_path.is_empty() => (one.node_port, one.health_path),
            // Health checks also send the PROXY header, so an HTTP check could only be answered by the pods.
            _ if one.proxy_protocol => (one.node_port, String::new()),
            0 if self.spec.options.application => (one.node_port, "/".into()),
            0 => (HEALTH_PORT, String::new()),
            local => (local, "/healthz".into()),
        };
        if one.protocol != "TCP"
            || !self.tls_ports.is_empty() && !self.tls_ports.iter().any(|parser| names_port(parser, port))
        {
            one.certificate.clear();
        }
        one
    }
}

fn names_port(parser: &str, port: &Value) -> bool {
    parser == "*" || parser == json::text(port, "name") || parser.parse().ok() == json::int(port, "port")
}

/// Parses and validates the load balancer that a Service requests from `provider`.
///
/// # Errors
/// Returns a message that names the invalid annotation or field.
pub fn parse_service(provider: &str, service: &Value) -> Result<LoadBalancerSpec, String> {
    let (spec, mut parser) = (&service["spec"], AnnotationParser::default());
    parser.spec.options.address = json::text(spec, "loadBalancerIP").into();
    parser.listener_template.service = format!("{}/{}", meta::namespace(service), meta::name(service));
    (parser.listener_template.health_seconds, parser.listener_template.sticky) =
        (5, spec["sessionAffinity"] == "ClientIP");
    let (annotations, ports) = (meta::strings(service, &["metadata", "annotations"]), json::items(spec, "ports"));
    if annotations.len() > MAX_ANNOTATIONS {
        return Err(format!("metadata.annotations: a Service with a load balancer has at most {MAX_ANNOTATIONS}"));
    }
    if ports.len() > MAX_PORTS {
        return Err(format!("spec.ports: a load balancer has at most {MAX_PORTS} ports"));
    }
    for (name, text) in annotations {
        parser.read(provider, &name, &text).map_err(|why| format!("annotation {name}: {why}"))?;
    }
    parser.spec.options.internal |= parser.targets_aws_controller && !parser.has_scheme;
    parser.listener_template.sources = sources(spec, &parser.listener_template.sources)?;
    if parser.listener_template.sources.len() > MAX_SOURCE_RANGES {
        return Err(format!("spec.loadBalancerSourceRanges: a load balancer has at most {MAX_SOURCE_RANGES} ranges"));
    }
    if let Some(none) = parser.tls_ports.iter().find(|one| !ports.iter().any(|port| names_port(one, port))) {
        return Err(format!(
            "annotation service.beta.kubernetes.io/aws-load-balancer-ssl-ports: there is no port {none}"
        ));
    }
    parser.spec.listeners = ports.iter().map(|port| parser.listener(service, port)).collect();
    let LoadBalancerSpec { options, listeners, .. } = &parser.spec;
    let wrong = match () {
        () if listeners.iter().any(|one| one.protocol == "SCTP") => {
            "spec.ports: cloud load balancers do not support SCTP"
        }
        () if listeners.iter().any(|one| one.health_port == 0 || one.node_port == 0 && provider == "aws") => {
            "spec.allocateLoadBalancerNodePorts: this load balancer needs node ports"
        }
        () if options.application && listeners.iter().any(|one| one.protocol != "TCP" || one.proxy_protocol) => {
            "spec.ports: an application load balancer carries neither UDP nor the PROXY protocol"
        }
        () if !options.address.is_empty() && provider == "aws" => {
            "spec.loadBalancerIP: an AWS load balancer has a DNS name, not a fixed address"
        }
        () if !options.address.is_empty() && options.address.parse::<std::net::Ipv4Addr>().is_err() => {
            "spec.loadBalancerIP: is not an IPv4 address"
        }
        () => return Ok(parser.spec),
    };
    Err(wrong.into())
}

fn sources(spec: &Value, annotated: &[String]) -> Result<Vec<String>, String> {
    let mut all = Vec::from_iter(json::items(spec, "loadBalancerSourceRanges").iter().filter_map(Value::as_str));
    if all.is_empty() {
        all.extend(annotated.iter().map(String::as_str).chain(annotated.is_empty().then_some("0.0.0.0/0")));
    }
    let ranges = all.into_iter().map(|text| {
        text.trim().parse().map_err(|_| format!("spec.loadBalancerSourceRanges: {text:?} is not an IPv4 range"))
    });
    // Azure rejects overlapping ranges.
    Ok(Ipv4Net::aggregate(&ranges.collect::<Result<_, _>>()?).iter().map(Ipv4Net::to_string).collect())
}
