//! What a Service asks of its load balancer, in the annotations that are usual on each cloud.
//!
//! **Invariant:** one that looks like ours and is not understood is an error: a misspelt `internal` must not make a public one.

use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use objects::meta;
use serde_json::Value;

use super::model::{HEALTH_PORT, Listener, Options};
use super::services::PORTS_MAX;
use crate::json;

/// So few letters from a known one, a name is a misspelling.
const TYPO_MAX: usize = 3;
/// The number of annotations of a Service with a load balancer. Each is compared with all known names in every round.
const ANNOTATIONS_MAX: usize = 256;
/// The length of an annotation's value that is passed on to the provider.
const VALUE_BYTES_MAX: usize = 1024;
/// The number of source ranges of one Service, after overlapping ones are merged.
const SOURCES_MAX: usize = 1000;
/// All that begin so are meant for that cloud's load balancers.
const PREFIXES: &[(&str, &str)] = &[
    ("aws", "service.beta.kubernetes.io/aws-"),
    ("azure", "service.beta.kubernetes.io/azure-"),
    ("", "hactl.io/load-balancer"),
];

#[derive(Default)]
pub struct Wish {
    /// Services of a namespace that say the same share one.
    pub shared: String,
    pub options: Options,
    pub listeners: Vec<Listener>,
}

#[derive(Default)]
struct Said {
    wish: Wish,
    every: Listener,
    /// Names or numbers; none: all.
    tls_ports: Vec<String>,
    /// Written for the AWS Load Balancer Controller, whose balancers are internal unless a Service says which it wants.
    is_of_controller: bool,
    has_scheme: bool,
}

type Reader = fn(&mut Said, &str) -> Result<(), String>;

/// Provider ("": each), name, meaning.
#[rustfmt::skip]
const ALL: &[(&str, &str, Reader)] = &[
    ("", "hactl.io/load-balancer-name", |said, text| set(&mut said.wish.shared, text.into())),
    ("", "hactl.io/load-balancer-internal", |said, text| internal(said, flag(text)?)),
    ("", "service.beta.kubernetes.io/load-balancer-source-ranges", |said, text| set(&mut said.every.sources, list(text))),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-internal", |said, text| internal(said, flag(text)?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-scheme",
        |said, text| internal(said, is_first(text, &["internal", "internet-facing"])?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-type",
        aws_type),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-nlb-target-type", |_, text| is_first(text, &["instance"]).map(drop)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-backend-protocol", |_, text| is_first(text, &["tcp", "http"]).map(drop)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-ssl-cert",
        |said, text| set(&mut said.every.certificate, printable(text)?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-ssl-ports", |said, text| tls_ports(said, text)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-proxy-protocol",
        |said, text| set(&mut said.every.proxy_protocol, is_first(text, &["*"])?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-cross-zone-load-balancing-enabled",
        |said, text| set(&mut said.wish.options.zonal, !flag(text)?)),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-healthcheck-path", health_path),
    ("aws", "service.beta.kubernetes.io/aws-load-balancer-healthcheck-interval", health_seconds),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-internal", |said, text| internal(said, flag(text)?)),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-ipv4", |said, text| set(&mut said.wish.options.address, text.into())),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-health-probe-request-path", health_path),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-health-probe-interval", health_seconds),
    ("azure", "service.beta.kubernetes.io/azure-load-balancer-tcp-idle-timeout",
        |said, text| set(&mut said.every.idle_minutes, number(text, 4..=100)?)),
    ("azure", "service.beta.kubernetes.io/azure-dns-label-name",
        |said, text| set(&mut said.wish.options.dns_label, printable(text)?)),
    ("gcp", "networking.gke.io/load-balancer-type", |said, text| internal(said, is_first(text, &["Internal", "External"])?)),
    ("gcp", "cloud.google.com/load-balancer-type", |said, text| internal(said, is_first(text, &["Internal", "External"])?)),
    ("gcp", "networking.gke.io/internal-load-balancer-allow-global-access",
        |said, text| set(&mut said.wish.options.global, flag(text)?)),
    ("gcp", "cloud.google.com/l4-rbs", |_, text| is_first(text, &["enabled"]).map(drop)),
];

fn set<T>(field: &mut T, value: T) -> Result<(), String> {
    *field = value;
    Ok(())
}

/// Where two disagree, the careful one counts.
fn internal(said: &mut Said, internal: bool) -> Result<(), String> {
    said.wish.options.internal |= internal;
    set(&mut said.has_scheme, true)
}

fn aws_type(said: &mut Said, text: &str) -> Result<(), String> {
    said.is_of_controller = text.eq_ignore_ascii_case("external");
    set(&mut said.wish.options.application, is_first(text, &["alb", "nlb", "external"])?)
}

fn health_path(said: &mut Said, text: &str) -> Result<(), String> {
    if !text.starts_with('/') {
        return Err("must begin with /".into());
    }
    set(&mut said.every.health_path, printable(text)?)
}

fn tls_ports(said: &mut Said, text: &str) -> Result<(), String> {
    said.tls_ports = list(text);
    if said.tls_ports.len() > PORTS_MAX { Err(format!("must name at most {PORTS_MAX} ports")) } else { Ok(()) }
}

/// Checks text that is stored in the journal, once for each port, and sent to the provider.
fn printable(text: &str) -> Result<String, String> {
    if text.len() > VALUE_BYTES_MAX || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("must have at most {VALUE_BYTES_MAX} printable ASCII characters and no spaces"));
    }
    Ok(text.to_owned())
}

fn health_seconds(said: &mut Said, text: &str) -> Result<(), String> {
    set(&mut said.every.health_seconds, number(text, 5..=300)?)
}

fn is_first(text: &str, words: &[&str]) -> Result<bool, String> {
    let found = words.iter().position(|word| word.eq_ignore_ascii_case(text));
    found.map(|at| at == 0).ok_or_else(|| format!("must be {}", words.join(" or ")))
}

fn flag(text: &str) -> Result<bool, String> {
    is_first(text, &["true", "false"])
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

impl Said {
    fn read(&mut self, provider: &str, name: &str, text: &str) -> Result<(), String> {
        let is_here = |of: &str| of.is_empty() || of == provider;
        let distance_to = |known: &str| match name.len().abs_diff(known.len()) {
            0..=TYPO_MAX => strsim::levenshtein(name, known),
            too_far => too_far,
        };
        let Some((distance, (of, nearest, read))) =
            ALL.iter().map(|row| (distance_to(row.1), row)).min_by_key(|one| one.0)
        else {
            return Ok(());
        };
        match distance {
            0 if is_here(of) => {
                read(self, text).map_err(|why| format!("{:?} {why}", &text[..text.floor_char_boundary(100)]))
            }
            1..=TYPO_MAX if is_here(of) => Err(format!("is not known; did you mean {nearest}?")),
            _ if PREFIXES.iter().any(|(of, prefix)| is_here(of) && name.starts_with(prefix)) => {
                Err("is none that hactl honours; docs/cloud.md lists them".into())
            }
            _ => Ok(()),
        }
    }

    fn listener(&self, service: &Value, port: &Value) -> Listener {
        let number = |value, path| u16::try_from(json::count(value, path)).unwrap_or(0);
        let mut one = Listener {
            protocol: json::text(port, "protocol").into(),
            port: number(port, "port"),
            node_port: number(port, "nodePort"),
            ..self.every.clone()
        };
        (one.health_port, one.health_path) = match number(service, "spec.healthCheckNodePort") {
            0 if one.protocol == "TCP" && !one.health_path.is_empty() => (one.node_port, one.health_path),
            // Its checks begin with the PROXY header too, and those of HTTP can only ask the pods.
            _ if one.proxy_protocol => (one.node_port, String::new()),
            0 if self.wish.options.application => (one.node_port, "/".into()),
            0 => (HEALTH_PORT, String::new()),
            local => (local, "/healthz".into()),
        };
        if one.protocol != "TCP"
            || !self.tls_ports.is_empty() && !self.tls_ports.iter().any(|said| names_port(said, port))
        {
            one.certificate.clear();
        }
        one
    }
}

fn names_port(said: &str, port: &Value) -> bool {
    said == "*" || said == json::text(port, "name") || said.parse().ok() == json::int(port, "port")
}

/// # Errors
/// Names the annotation or field.
pub fn wish(provider: &str, service: &Value) -> Result<Wish, String> {
    let (spec, mut said) = (&service["spec"], Said::default());
    said.wish.options.address = json::text(spec, "loadBalancerIP").into();
    said.every.service = format!("{}/{}", meta::namespace(service), meta::name(service));
    (said.every.health_seconds, said.every.sticky) = (5, spec["sessionAffinity"] == "ClientIP");
    let (annotations, ports) = (meta::strings(service, &["metadata", "annotations"]), json::items(spec, "ports"));
    if annotations.len() > ANNOTATIONS_MAX {
        return Err(format!("metadata.annotations: a Service with a load balancer has at most {ANNOTATIONS_MAX}"));
    }
    if ports.len() > PORTS_MAX {
        return Err(format!("spec.ports: a load balancer has at most {PORTS_MAX} ports"));
    }
    for (name, text) in annotations {
        said.read(provider, &name, &text).map_err(|why| format!("annotation {name}: {why}"))?;
    }
    said.wish.options.internal |= said.is_of_controller && !said.has_scheme;
    said.every.sources = sources(spec, &said.every.sources)?;
    if said.every.sources.len() > SOURCES_MAX {
        return Err(format!("spec.loadBalancerSourceRanges: a load balancer has at most {SOURCES_MAX} ranges"));
    }
    if let Some(none) = said.tls_ports.iter().find(|one| !ports.iter().any(|port| names_port(one, port))) {
        return Err(format!(
            "annotation service.beta.kubernetes.io/aws-load-balancer-ssl-ports: there is no port {none}"
        ));
    }
    said.wish.listeners = ports.iter().map(|port| said.listener(service, port)).collect();
    let Wish { options, listeners, .. } = &said.wish;
    let wrong = match () {
        () if listeners.iter().any(|one| one.protocol == "SCTP") => "spec.ports: no cloud balances SCTP",
        () if listeners.iter().any(|one| one.health_port == 0 || one.node_port == 0 && provider == "aws") => {
            "spec.allocateLoadBalancerNodePorts: this load balancer needs node ports"
        }
        () if options.application && listeners.iter().any(|one| one.protocol != "TCP" || one.proxy_protocol) => {
            "spec.ports: an application load balancer carries neither UDP nor the PROXY protocol"
        }
        () if !options.address.is_empty() && provider == "aws" => {
            "spec.loadBalancerIP: a load balancer of AWS has a name, and no one address"
        }
        () if !options.address.is_empty() && options.address.parse::<std::net::Ipv4Addr>().is_err() => {
            "spec.loadBalancerIP: is no IPv4 address"
        }
        () => return Ok(said.wish),
    };
    Err(wrong.into())
}

fn sources(spec: &Value, annotated: &[String]) -> Result<Vec<String>, String> {
    let mut all = Vec::from_iter(json::items(spec, "loadBalancerSourceRanges").iter().filter_map(Value::as_str));
    if all.is_empty() {
        all.extend(annotated.iter().map(String::as_str).chain(annotated.is_empty().then_some("0.0.0.0/0")));
    }
    let ranges = all.into_iter().map(|text| {
        text.trim().parse().map_err(|_| format!("spec.loadBalancerSourceRanges: {text:?} is no IPv4 range"))
    });
    // Azure refuses those that overlap.
    Ok(Ipv4Net::aggregate(&ranges.collect::<Result<_, _>>()?).iter().map(Ipv4Net::to_string).collect())
}
