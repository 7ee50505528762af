//! Parses a Service's load balancer configuration from its spec and from the annotations that are customary on each
//! cloud. Each provider lists its annotations in its [`LoadBalancerCapabilities`].
//!
//! **Invariant:** an annotation that looks like a supported one but is not understood is an error. A misspelled
//! `internal` must not create a public load balancer.

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use objects::typed::{items, text};

use super::load_balancers::MAX_PORTS;
use crate::cloud_resources::model::{HEALTH_PORT, LoadBalancerListener, LoadBalancerSettings};

/// Maximum edit distance from a known annotation name at which a name counts as a misspelling.
const MAX_TYPO_DISTANCE: usize = 3;
/// Maximum number of annotations on a LoadBalancer Service, because each is compared with all known names in every
/// reconcile.
const MAX_ANNOTATIONS: usize = 256;
/// Maximum length of an annotation value that is passed to the cloud provider, in bytes.
const MAX_VALUE_BYTES: usize = 1024;
/// Maximum number of source ranges of one Service, after overlapping ones are merged.
const MAX_SOURCE_RANGES: usize = 1000;
/// The annotation prefix that is reserved for load balancers on every provider.
const COMMON_PREFIX: &str = "hactl.io/load-balancer";
/// The annotations that every provider supports.
const COMMON_ANNOTATIONS: &[(&str, AnnotationKind)] = &[
    ("hactl.io/load-balancer-name", AnnotationKind::SharedName),
    ("hactl.io/load-balancer-internal", AnnotationKind::Internal(BOOLEANS)),
    ("service.beta.kubernetes.io/load-balancer-source-ranges", AnnotationKind::SourceRanges),
];
const BOOLEANS: [&str; 2] = ["true", "false"];

/// The Service annotations that one cloud provider supports, and the limits of its load balancers.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadBalancerCapabilities {
    /// The provider's own annotations, by name.
    pub annotations: &'static [(&'static str, AnnotationKind)],
    /// The annotation prefixes under which an unknown name is an error.
    pub reserved_prefixes: &'static [&'static str],
    /// Whether the provider's load balancers send traffic to node ports, so that every port needs one.
    pub needs_node_ports: bool,
    /// Whether a port number can have only one listener, even if the protocols differ.
    pub has_one_listener_per_port: bool,
    /// The explanation for users, if a load balancer cannot have a requested IP address.
    pub no_fixed_address_reason: Option<&'static str>,
}

impl LoadBalancerCapabilities {
    /// The rules of a provider that has no annotations or limits of its own.
    pub const COMMON: Self = Self {
        annotations: &[],
        reserved_prefixes: &[],
        needs_node_ports: false,
        has_one_listener_per_port: false,
        no_fixed_address_reason: None,
    };
}

/// The property of a load balancer that a Service annotation sets, with the syntax of its value. Keywords are compared
/// without regard to case.
#[derive(Clone, Copy, Debug)]
pub enum AnnotationKind {
    /// The name under which Services of one namespace share a load balancer.
    SharedName,
    /// The first keyword makes the load balancer internal, the second public. If annotations disagree, internal wins.
    Internal([&'static str; 2]),
    /// The comma-separated CIDR ranges that may connect, unless `spec.loadBalancerSourceRanges` is set.
    SourceRanges,
    /// The type of the load balancer, as one of three keywords.
    Type {
        /// The keyword for an application (HTTP) load balancer.
        application: &'static str,
        /// The keyword for a network load balancer.
        network: &'static str,
        /// The keyword for a network load balancer that is internal unless another annotation makes it public.
        internal_by_default: &'static str,
    },
    /// One of these keywords, all of which describe what the load balancer does anyway.
    OneOf(&'static [&'static str]),
    /// The ID of the cloud certificate with which the load balancer terminates TLS.
    Certificate,
    /// The comma-separated names or numbers of the ports on which TLS is terminated; `*` means all.
    TlsPorts,
    /// The value `*` enables the PROXY protocol.
    ProxyProtocol,
    /// A boolean that says whether traffic may cross zones.
    CrossZone,
    /// A boolean that says whether an internal load balancer is reachable from other regions.
    GlobalAccess,
    /// The HTTP path of the health check.
    HealthPath,
    /// The interval between health checks, from 5 to 300 seconds.
    HealthInterval,
    /// A reserved IP address, like `spec.loadBalancerIP`.
    Address,
    /// The idle timeout of connections, in minutes.
    IdleMinutes {
        /// The smallest allowed value.
        min: u32,
        /// The largest allowed value.
        max: u32,
    },
    /// The DNS label of the load balancer's public address.
    DnsLabel,
}

/// The reason why a Service gets no load balancer until its owner changes it.
#[derive(Debug, thiserror::Error)]
pub enum LoadBalancerSpecError {
    /// The value of a supported annotation is invalid.
    #[error("annotation {name}: {value:?} {problem}")]
    InvalidSettingValue {
        /// The name of the annotation.
        name: &'static str,
        /// The first 100 bytes of its value.
        value: String,
        /// The rule that the value breaks.
        problem: ValueError,
    },
    /// The name of an annotation (first) is close to a supported one (second).
    #[error("annotation {0}: is not known; did you mean {1}?")]
    Misspelled(String, &'static str),
    /// The name of an annotation has a reserved prefix but is not supported.
    #[error("annotation {0}: is not supported by hactl; docs/reference/cloud.md lists them")]
    UnsupportedAnnotation(String),
    /// The annotation that lists TLS ports (first) names a port (second) that the Service lacks.
    #[error("annotation {0}: there is no port {1}")]
    UnknownTlsPort(&'static str, String),
    /// The Service has too many annotations.
    #[error("metadata.annotations: a Service with a load balancer has at most {}", MAX_ANNOTATIONS)]
    TooManyAnnotations,
    /// The load balancer would have too many ports.
    #[error("spec.ports: a load balancer has at most {} ports", MAX_PORTS)]
    TooManyPorts,
    /// The Service has too many source ranges.
    #[error("spec.loadBalancerSourceRanges: a load balancer has at most {} ranges", MAX_SOURCE_RANGES)]
    TooManySourceRanges,
    /// A source range is malformed.
    #[error("spec.loadBalancerSourceRanges: {0:?} is not an IPv4 range")]
    InvalidSourceRange(String),
    /// A field of the spec (first) has a value that the load balancer cannot support, for a reason (second).
    #[error("{0}: {1}")]
    UnsupportedField(&'static str, &'static str),
}

/// The rule that the value of a load balancer annotation breaks.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    /// The value is none of these keywords.
    #[error("must be {}", .0.join(" or "))]
    NotOneOf(Vec<&'static str>),
    /// The value is not a number within these inclusive limits.
    #[error("must be from {0} to {1}")]
    OutOfRange(u32, u32),
    /// The value is not an absolute path.
    #[error("must begin with /")]
    RelativePath,
    /// The value lists too many ports.
    #[error("must name at most {} ports", MAX_PORTS)]
    TooManyPorts,
    /// The value is too long or has characters that are not sent to a provider.
    #[error("must have at most {} printable ASCII characters and no spaces", MAX_VALUE_BYTES)]
    NotPrintable,
}

/// The load balancer that one Service requests through its spec and annotations.
#[derive(Default)]
pub struct LoadBalancerSpec {
    /// Name of a shared load balancer. Services of one namespace with the same non-empty name share it.
    pub shared_name: String,
    /// Options that apply to the whole load balancer.
    pub options: LoadBalancerSettings,
    /// One listener for each port of the Service.
    pub listeners: Vec<LoadBalancerListener>,
}

#[derive(Default)]
struct AnnotationParser {
    spec: LoadBalancerSpec,
    listener_template: LoadBalancerListener,
    /// Names or numbers of the ports on which TLS is terminated; all ports if empty.
    tls_ports: Vec<String>,
    /// The name of the annotation that set `tls_ports`.
    tls_ports_annotation: &'static str,
    /// Whether the load balancer is internal unless an annotation says otherwise.
    is_internal_by_default: bool,
    has_scheme: bool,
}

/// Checks text that is stored in the journal, once for each port, and sent to the provider.
fn printable(value: &str) -> Result<String, ValueError> {
    let is_printable = value.len() <= MAX_VALUE_BYTES && value.bytes().all(|byte| byte.is_ascii_graphic());
    if is_printable { Ok(value.to_owned()) } else { Err(ValueError::NotPrintable) }
}

/// Returns whether a value is the first of the keywords, provided that it is one of them.
fn is_first_choice(value: &str, keywords: &[&'static str]) -> Result<bool, ValueError> {
    let found = keywords.iter().position(|keyword| keyword.eq_ignore_ascii_case(value));
    found.map(|index| index == 0).ok_or_else(|| ValueError::NotOneOf(keywords.to_vec()))
}

fn number(value: &str, min: u32, max: u32) -> Result<u32, ValueError> {
    value.parse().ok().filter(|number| (min..=max).contains(number)).ok_or(ValueError::OutOfRange(min, max))
}

fn list(value: &str) -> Vec<String> {
    value.split_terminator(',').map(|one| one.trim().to_owned()).collect()
}

impl AnnotationParser {
    fn read(&mut self, rules: &LoadBalancerCapabilities, name: &str, value: &str) -> Result<(), LoadBalancerSpecError> {
        let distance_to = |known: &str| match name.len().abs_diff(known.len()) {
            0..=MAX_TYPO_DISTANCE => strsim::levenshtein(name, known),
            too_far => too_far,
        };
        let known = COMMON_ANNOTATIONS.iter().chain(rules.annotations);
        let nearest = known.map(|&(known, meaning)| (distance_to(known), known, meaning)).min_by_key(|one| one.0);
        let is_reserved = rules.reserved_prefixes.iter().chain([&COMMON_PREFIX]).any(|prefix| name.starts_with(prefix));
        match nearest {
            Some((0, name, meaning)) => self.apply(name, meaning, value).map_err(|problem| {
                let value = value[..value.floor_char_boundary(100)].to_owned();
                LoadBalancerSpecError::InvalidSettingValue { name, value, problem }
            }),
            Some((1..=MAX_TYPO_DISTANCE, known, _)) => Err(LoadBalancerSpecError::Misspelled(name.into(), known)),
            _ if is_reserved => Err(LoadBalancerSpecError::UnsupportedAnnotation(name.into())),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, name: &'static str, meaning: AnnotationKind, value: &str) -> Result<(), ValueError> {
        let options = &mut self.spec.options;
        let listener = &mut self.listener_template;
        match meaning {
            AnnotationKind::SharedName => self.spec.shared_name = value.into(),
            AnnotationKind::Internal(keywords) => {
                options.internal |= is_first_choice(value, &keywords)?;
                self.has_scheme = true;
            }
            AnnotationKind::SourceRanges => listener.sources = list(value),
            AnnotationKind::Type { application, network, internal_by_default } => {
                options.application = is_first_choice(value, &[application, network, internal_by_default])?;
                self.is_internal_by_default = value.eq_ignore_ascii_case(internal_by_default);
            }
            AnnotationKind::OneOf(keywords) => return is_first_choice(value, keywords).map(drop),
            AnnotationKind::Certificate => listener.certificate = printable(value)?,
            AnnotationKind::TlsPorts => {
                self.tls_ports = list(value);
                self.tls_ports_annotation = name;
                if self.tls_ports.len() > MAX_PORTS {
                    return Err(ValueError::TooManyPorts);
                }
            }
            AnnotationKind::ProxyProtocol => listener.proxy_protocol = is_first_choice(value, &["*"])?,
            AnnotationKind::CrossZone => options.zonal = !is_first_choice(value, &BOOLEANS)?,
            AnnotationKind::GlobalAccess => options.global = is_first_choice(value, &BOOLEANS)?,
            AnnotationKind::HealthPath if !value.starts_with('/') => {
                return Err(ValueError::RelativePath);
            }
            AnnotationKind::HealthPath => listener.health_path = printable(value)?,
            AnnotationKind::HealthInterval => listener.health_seconds = number(value, 5, 300)?,
            AnnotationKind::Address => options.address = value.into(),
            AnnotationKind::IdleMinutes { min, max } => listener.idle_minutes = number(value, min, max)?,
            AnnotationKind::DnsLabel => options.dns_label = printable(value)?,
        }
        Ok(())
    }

    fn listener(&self, spec: &ServiceSpec, port: &ServicePort) -> LoadBalancerListener {
        let number = |port: Option<i32>| port.and_then(|port| u16::try_from(port).ok()).unwrap_or(0);
        let mut one = LoadBalancerListener {
            protocol: text(&port.protocol).into(),
            port: number(Some(port.port)),
            node_port: number(port.node_port),
            ..self.listener_template.clone()
        };
        (one.health_port, one.health_path) = match number(spec.health_check_node_port) {
            0 if one.protocol == "TCP" && !one.health_path.is_empty() => (one.node_port, one.health_path),
            // Health checks also send the PROXY header, so an HTTP check could only be answered by the pods.
            _ if one.proxy_protocol => (one.node_port, String::new()),
            0 if self.spec.options.application => (one.node_port, "/".into()),
            0 => (HEALTH_PORT, String::new()),
            local => (local, "/healthz".into()),
        };
        let has_tls = self.tls_ports.is_empty() || self.tls_ports.iter().any(|entry| names_port(entry, port));
        if one.protocol != "TCP" || !has_tls {
            one.certificate.clear();
        }
        one
    }
}

fn names_port(entry: &str, port: &ServicePort) -> bool {
    entry == "*" || entry == text(&port.name) || entry.parse() == Ok(port.port)
}

/// Parses and validates the load balancer that a Service requests from a provider with these rules.
///
/// # Errors
/// Names the first invalid annotation or field.
pub fn parse_service(
    rules: &LoadBalancerCapabilities,
    service: &Service,
) -> Result<LoadBalancerSpec, LoadBalancerSpecError> {
    let no_spec = ServiceSpec::default();
    let metadata = &service.metadata;
    let mut parser = AnnotationParser::default();
    let spec = service.spec.as_ref().unwrap_or(&no_spec);
    parser.spec.options.address = text(&spec.load_balancer_ip).into();
    parser.listener_template.service = format!("{}/{}", text(&metadata.namespace), text(&metadata.name));
    parser.listener_template.health_seconds = 5;
    parser.listener_template.sticky = text(&spec.session_affinity) == "ClientIP";
    let ports = items(&spec.ports);
    if metadata.annotations.as_ref().is_some_and(|annotations| annotations.len() > MAX_ANNOTATIONS) {
        return Err(LoadBalancerSpecError::TooManyAnnotations);
    }
    if ports.len() > MAX_PORTS {
        return Err(LoadBalancerSpecError::TooManyPorts);
    }
    for (name, value) in metadata.annotations.iter().flatten() {
        parser.read(rules, name, value)?;
    }
    parser.spec.options.internal |= parser.is_internal_by_default && !parser.has_scheme;
    parser.listener_template.sources = sources(spec, &parser.listener_template.sources)?;
    if parser.listener_template.sources.len() > MAX_SOURCE_RANGES {
        return Err(LoadBalancerSpecError::TooManySourceRanges);
    }
    if let Some(unknown) = parser.tls_ports.iter().find(|entry| !ports.iter().any(|port| names_port(entry, port))) {
        return Err(LoadBalancerSpecError::UnknownTlsPort(parser.tls_ports_annotation, unknown.clone()));
    }
    parser.spec.listeners = ports.iter().map(|port| parser.listener(spec, port)).collect();
    match unsupported_field(rules, &parser.spec) {
        Some((field, reason)) => Err(LoadBalancerSpecError::UnsupportedField(field, reason)),
        None => Ok(parser.spec),
    }
}

/// Returns the first field of the Service that the load balancer cannot support, with the reason.
fn unsupported_field(
    rules: &LoadBalancerCapabilities,
    spec: &LoadBalancerSpec,
) -> Option<(&'static str, &'static str)> {
    let LoadBalancerSpec { options, listeners, .. } = spec;
    if listeners.iter().any(|one| one.protocol == "SCTP") {
        Some(("spec.ports", "cloud load balancers do not support SCTP"))
    } else if listeners.iter().any(|one| one.health_port == 0 || one.node_port == 0 && rules.needs_node_ports) {
        Some(("spec.allocateLoadBalancerNodePorts", "this load balancer needs node ports"))
    } else if options.application && listeners.iter().any(|one| one.protocol != "TCP" || one.proxy_protocol) {
        Some(("spec.ports", "an application load balancer carries neither UDP nor the PROXY protocol"))
    } else if options.address.is_empty() {
        None
    } else {
        let malformed = options.address.parse::<std::net::Ipv4Addr>().is_err().then_some("is not an IPv4 address");
        rules.no_fixed_address_reason.or(malformed).map(|reason| ("spec.loadBalancerIP", reason))
    }
}

fn sources(spec: &ServiceSpec, annotated: &[String]) -> Result<Vec<String>, LoadBalancerSpecError> {
    let entries = match (items(&spec.load_balancer_source_ranges), annotated) {
        ([], []) => return Ok(vec!["0.0.0.0/0".into()]),
        ([], entries) | (entries, _) => entries,
    };
    let parse =
        |entry: &String| entry.trim().parse().map_err(|_| LoadBalancerSpecError::InvalidSourceRange(entry.clone()));
    let ranges: Vec<Ipv4Net> = entries.iter().map(parse).collect::<Result<_, _>>()?;
    // Some providers reject overlapping ranges.
    Ok(Ipv4Net::aggregate(&ranges).iter().map(Ipv4Net::to_string).collect())
}
