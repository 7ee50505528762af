//! Translates a Gateway and its listeners, and computes its status.
//!
//! **Invariant:** a listener's problem affects only itself and the listeners with which it conflicts. Its port stays
//! in the Service, so that the Gateway keeps its address while a certificate is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use objects::ip::PerFamily;
use objects::meta;
use objects::selector::LabelSelector;
use routing::gateway::{self as model, ListenerProtocol};
use routing::host;
use serde_json::{Value, json};
use state::{Key, State};

use super::cache::Cache;
use super::fields::{Field, MAX_ITEMS};
use super::references::{self, Resolver};
use super::status::{Problem, Update, accepted, condition};
use super::types::{GatewayAddress, ListenerSpec};
use super::{GROUP, RouteKind, class, service_name, views};
use crate::network::{load_balancer, load_balancer_ingress};
use crate::object::json::{items, text};
use crate::object::query;

/// Maximum number of listeners that are read in one Gateway.
pub const MAX_LISTENERS: usize = 64;
/// Maximum length of a listener's name, in bytes. Every attached route has a copy of it.
const MAX_NAME_BYTES: usize = 253;
/// Maximum number of certificates of one listener.
const MAX_CERTIFICATES: usize = 64;

/// The model of a Gateway, and what its status is computed from.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Translation {
    /// The Gateway, which has no listeners if it is rejected as a whole. `None`: its class is not hactl's.
    pub model: Option<model::Gateway>,
    /// The ports of its Service. Without any, it needs no Service.
    pub ports: BTreeSet<u16>,
    /// The last address of each family in `spec.addresses`.
    pub addresses: PerFamily<IpAddr>,
    /// The keys on which the translation [depends](super).
    pub dependencies: BTreeSet<Key>,
    is_builtin: bool,
    requested: Vec<IpAddr>,
    rejection: Option<Problem>,
    /// The fields that have no effect.
    ignored: Vec<Problem>,
    listeners: Vec<ListenerStatus>,
}

/// What only other objects tell about a Gateway.
#[derive(Clone, Copy, Debug)]
pub struct Observed<'a> {
    /// The Service that it owns.
    pub service: Option<&'a Service>,
    /// The number of accepted routes, by listener name.
    pub attached_routes: &'a BTreeMap<String, usize>,
    /// The host names of its listeners that belong to another namespace.
    pub lost_hosts: &'a BTreeSet<String>,
    /// The explanation, if it exceeds the limits of its namespace.
    pub over_limit: Option<&'a str>,
}

/// The first certificate reference of an HTTPS listener.
#[derive(Clone, Debug, PartialEq)]
pub struct Certificate {
    /// The listener's host: a name, a wildcard, or empty for any host.
    pub host: String,
    /// The Secret. It may be missing, or in another namespace that does not permit its use.
    pub secret: Key,
}

/// An entry of `spec.listeners` as it is written, valid or not. A field that is absent or has the wrong type is empty.
pub struct DeclaredListener<'a> {
    /// Its name, which may be repeated in the Gateway.
    pub name: &'a str,
    /// Its host name or wildcard.
    pub hostname: &'a str,
    /// Its port number.
    pub port: Option<u64>,
    /// Its protocol, such as `HTTPS`.
    pub protocol: &'a str,
    /// Its TLS settings.
    pub tls: views::Tls<'a>,
}

/// Iterates over all entries of a Gateway's `spec.listeners`, even beyond [`MAX_LISTENERS`].
pub fn declared(gateway: &Value) -> impl Iterator<Item = DeclaredListener<'_>> {
    items(gateway, "spec.listeners").iter().map(|entry| DeclaredListener {
        name: text(entry, "name"),
        hostname: text(entry, "hostname"),
        port: entry["port"].as_u64(),
        protocol: text(entry, "protocol"),
        tls: views::Tls(&entry["tls"]),
    })
}

/// Returns the valid host names of a Gateway's listeners, each once.
pub fn hostnames(gateway: &Value) -> Vec<String> {
    let hosts = Listener::all(gateway).into_iter().filter_map(|listener| listener.host.ok());
    Vec::from_iter(BTreeSet::from_iter(hosts.filter(|host| !host.is_empty())))
}

/// Returns the certificates that a Gateway's listeners name.
pub fn certificates(gateway: &Value) -> Vec<Certificate> {
    let certificate = |listener: Listener<'_>| {
        let reference = items(listener.field.value, "tls.certificateRefs").first()?;
        let secret = references::target(reference, "", "Secret", meta::namespace(gateway))?;
        Some(Certificate { host: listener.host.ok()?, secret })
    };
    Listener::all(gateway).into_iter().filter(Listener::is_https).filter_map(certificate).collect()
}

/// Translates a Gateway. `is_valid_secret` tells whether a Secret holds a certificate and its key. It is called only
/// for Secrets that exist and that the Gateway may use.
pub fn translate(state: &State, gateway: &Value, is_valid_secret: &dyn Fn(&Key) -> bool) -> Translation {
    translate_cached(state, &Cache::default(), gateway, is_valid_secret)
}

/// Like [`translate`], for one of many objects of the same state.
pub fn translate_cached(
    state: &State,
    cache: &Cache,
    gateway: &Value,
    is_valid_secret: &dyn Fn(&Key) -> bool,
) -> Translation {
    let mut resolver = Resolver::new(state, "Gateway", gateway).with_cache(cache);
    let spec = Field::spec(&gateway["spec"]);
    let Some(class) = resolver.builtin_class(gateway) else {
        return Translation { dependencies: resolver.dependencies, ..Translation::default() };
    };

    let listeners = Listener::all(gateway);
    let (requested, rejection) = match check(&spec, &class, &listeners).and_then(|()| requested_addresses(&spec)) {
        Ok(requested) => (requested, None),
        Err(problem) => (Vec::new(), Some(problem)),
    };

    let mut served = Vec::new();
    let mut statuses = Vec::new();
    for listener in &listeners {
        let secrets = listener.secrets(&mut resolver, is_valid_secret);
        let status = listener.status(&spec, &listeners, &secrets);
        if rejection.is_none() {
            served.extend(listener.model(&status, secrets.into_iter().flatten().collect()));
        }
        statuses.push(status);
    }

    Translation {
        ports: served.iter().map(|listener| listener.port).collect(),
        model: Some(model::Gateway {
            created_ms: super::created_ms(gateway),
            service: service_name(meta::name(gateway)),
            listeners: served,
        }),
        addresses: requested.iter().rev().copied().collect(),
        dependencies: resolver.dependencies,
        is_builtin: true,
        requested,
        rejection,
        ignored: ignored_fields(&spec, &listeners),
        listeners: statuses,
    }
}

/// Checks the fields that concern all listeners.
fn check(spec: &Field<'_>, class: &Value, listeners: &[Listener<'_>]) -> Result<(), Problem> {
    if class::rejection(class).is_some() {
        return Err(spec.at("gatewayClassName").problem("InvalidParameters", "the GatewayClass is not accepted"));
    }

    let parameters = spec.at("infrastructure.parametersRef");
    if parameters.is_set() {
        return Err(parameters.problem("InvalidParameters", "hactl takes no parameters"));
    }

    if listeners.is_empty() || listeners.len() != items(spec.value, "listeners").len() {
        let message =
            format!("must have 1 to {MAX_LISTENERS} items with distinct names of 1 to {MAX_NAME_BYTES} bytes");
        return Err(spec.at("listeners").problem("ListenersNotValid", message));
    }
    Ok(())
}

fn requested_addresses(spec: &Field<'_>) -> Result<Vec<IpAddr>, Problem> {
    let unsupported = |problem| Problem { reason: "UnsupportedAddress", ..problem };
    let mut requested = Vec::new();
    for item in spec.at("addresses").list(MAX_ITEMS).map_err(unsupported)? {
        requested.extend(requested_address(&item).map_err(unsupported)?);
    }
    Ok(requested)
}

fn requested_address(item: &Field<'_>) -> Result<Option<IpAddr>, Problem> {
    let address: GatewayAddress = item.decode()?;
    item.at("type").require(address.r#type.is_none_or(|kind| kind == "IPAddress"), "must be IPAddress")?;
    let Some(value) = address.value.filter(|value| !value.is_empty()) else { return Ok(None) };
    value.parse().map(Some).map_err(|_| item.at("value").unsupported("must be an IP address"))
}

/// Returns the unsupported fields whose absence gives no client more access.
fn ignored_fields(spec: &Field<'_>, listeners: &[Listener<'_>]) -> Vec<Problem> {
    let paths = ["allowedListeners.namespaces.from", "defaultScope", "tls.backend", "backendTLS"];
    let options = listeners.iter().map(|listener| listener.field.at("tls.options"));
    let fields = paths.into_iter().map(|path| spec.at(path)).chain(options);
    let used = fields.filter(|field| field.is_set() && field.text() != "None" && *field.value != json!({}));
    used.map(|field| field.unsupported("has no effect, because hactl does not support it")).collect()
}

/// An entry of `spec.listeners`.
pub(super) struct Listener<'a> {
    /// Its name, which is unique in the Gateway.
    pub name: &'a str,
    /// Its host, which is empty for any host.
    pub host: Result<String, Problem>,
    port: Result<u16, Problem>,
    protocol: Result<ListenerProtocol, Problem>,
    field: Field<'a>,
}

impl<'a> Listener<'a> {
    /// Reads the listeners of a Gateway, except those whose name is missing, too long or repeated.
    pub fn all(gateway: &'a Value) -> Vec<Self> {
        let mut names = BTreeSet::from([""]);
        let fields = Field::spec(&gateway["spec"]).at("listeners").items(MAX_LISTENERS);
        let mut all = Vec::from_iter(fields.into_iter().map(Self::new));
        all.retain(|listener| listener.name.len() <= MAX_NAME_BYTES && names.insert(listener.name));
        all
    }

    fn new(field: Field<'a>) -> Self {
        let is_passthrough = text(field.value, "tls.mode") == "Passthrough";
        let protocol = match (text(field.value, "protocol"), is_passthrough) {
            ("HTTP", _) => Ok(ListenerProtocol::Http),
            ("HTTPS", false) => Ok(ListenerProtocol::Https),
            ("TLS", true) => Ok(ListenerProtocol::Passthrough),
            ("HTTPS" | "TLS", _) => Ok(ListenerProtocol::Closed),
            _ => Err(field.at("protocol").problem("UnsupportedProtocol", "must be HTTP, HTTPS or TLS")),
        };
        Self {
            name: text(field.value, "name"),
            host: field.at("hostname").optional(Field::host).map(Option::unwrap_or_default),
            port: field.at("port").port().map_err(|problem| Problem { reason: "PortUnavailable", ..problem }),
            protocol,
            field,
        }
    }

    /// Returns whether the listener has the `sectionName` and the `port` of a parent reference.
    pub fn is_named_by(&self, reference: &Value) -> bool {
        let agrees = |wanted: &Value, own: &str| wanted.is_null() || *wanted == self.field.value[own];
        agrees(&reference["sectionName"], "name") && agrees(&reference["port"], "port")
    }

    /// Returns whether `allowedRoutes` admits the route of `resolver`. `gateway` is the listener's own.
    pub fn admits(&self, resolver: &mut Resolver<'_>, kind: RouteKind, gateway: &Key) -> bool {
        // A cached result depends on the labels too.
        if self.field.value["allowedRoutes"]["namespaces"]["selector"].is_object() {
            resolver.dependencies.insert(Key::namespace(resolver.namespace));
        }
        let variant = format!("{}/{}/{}", kind.kind(), resolver.namespace, self.name);
        let cache = resolver.cache.clone();
        *cache.get(gateway, &variant, || (self.allows(resolver, kind, &gateway.namespace), variant.len()))
    }

    fn allows(&self, resolver: &mut Resolver<'_>, kind: RouteKind, namespace: &str) -> bool {
        if !self.kinds().contains(&kind) {
            return false;
        }

        let namespaces = &self.field.value["allowedRoutes"]["namespaces"];
        match text(namespaces, "from") {
            "" | "Same" => resolver.namespace == namespace,
            "All" => true,
            "Selector" if namespaces["selector"].is_object() => {
                let selector = LabelSelector::from_stored(&namespaces["selector"]);
                let own = Key::namespace(resolver.namespace);
                resolver.get(&own).is_some_and(|record| query::is_selected(&selector, record))
            }
            _ => false,
        }
    }

    fn is_http(&self) -> bool {
        self.protocol == Ok(ListenerProtocol::Http)
    }

    fn is_https(&self) -> bool {
        self.protocol == Ok(ListenerProtocol::Https)
    }

    /// Returns the kinds of routes that suit its protocol and that it allows.
    fn kinds(&self) -> Vec<RouteKind> {
        let mut kinds = match self.protocol {
            Ok(ListenerProtocol::Http | ListenerProtocol::Https) => vec![RouteKind::Http, RouteKind::Grpc],
            Ok(ListenerProtocol::Passthrough) => vec![RouteKind::Tls],
            _ => Vec::new(),
        };
        let allowed = items(self.field.value, "allowedRoutes.kinds");
        kinds.retain(|kind| allowed.is_empty() || allowed.iter().any(|entry| names_kind(entry, *kind)));
        kinds
    }

    /// Returns the Secret of each certificate reference, as `NAMESPACE/NAME`, or why it cannot be used.
    fn secrets(&self, resolver: &mut Resolver<'_>, is_valid: &dyn Fn(&Key) -> bool) -> Vec<Result<String, Problem>> {
        if !self.is_https() {
            return Vec::new();
        }

        let list = self.field.at("tls.certificateRefs");
        let references = list.items(MAX_CERTIFICATES);
        if references.is_empty() {
            return vec![Err(list.problem("InvalidCertificateRef", "is required for HTTPS"))];
        }
        references.iter().map(|reference| resolve_secret(resolver, reference, is_valid)).collect()
    }

    fn check(&self, spec: &Field<'_>) -> Result<(), Problem> {
        let protocol = self.protocol.clone()?;
        let port = self.port.clone()?;
        self.host.clone()?;
        let decoded: ListenerSpec = self.field.decode()?;

        let tls = self.field.at("tls");
        match protocol {
            ListenerProtocol::Http => tls.require(decoded.tls.is_none(), "must not be set for HTTP"),
            ListenerProtocol::Https => {
                tls.at("certificateRefs").check_list(MAX_CERTIFICATES)?;
                check_frontend(&spec.at("tls.frontend"), port)
            }
            ListenerProtocol::Passthrough => Ok(()),
            ListenerProtocol::Closed => {
                Err(tls.at("mode").unsupported("must be Terminate for HTTPS, and Passthrough for TLS"))
            }
        }
    }

    /// Returns whether `other` is another listener that would get connections to the same port.
    fn shares_port(&self, other: &Self) -> bool {
        self.name != other.name && self.port == other.port && self.protocol.is_ok() && other.protocol.is_ok()
    }

    fn conflict(&self, other: &Self) -> Option<Problem> {
        if self.is_http() != other.is_http() {
            let message = format!("the listener {} has another protocol on this port", other.name);
            return Some(self.field.problem("ProtocolConflict", message));
        }
        if self.host != other.host {
            return None;
        }
        let message = format!("the listener {} has the same port and host name", other.name);
        Some(self.field.problem("HostnameConflict", message))
    }

    fn overlap(&self, other: &Self) -> Option<Problem> {
        if !self.is_https() || !other.is_https() {
            return None;
        }
        host::intersect(self.host.as_ref().ok()?, other.host.as_ref().ok()?)?;
        let message = format!("overlaps the listener {}; requests on the wrong connection get 421", other.name);
        Some(self.field.at("hostname").problem("OverlappingHostnames", message))
    }

    fn status(&self, spec: &Field<'_>, all: &[Self], secrets: &[Result<String, Problem>]) -> ListenerStatus {
        let kinds = self.kinds();
        let entries = self.field.at("allowedRoutes.kinds").items(MAX_ITEMS);
        let bad_kind = entries.iter().find(|entry| !kinds.iter().any(|kind| names_kind(entry.value, *kind)));
        let bad_kind = bad_kind.map(|entry| entry.problem("InvalidRouteKinds", "this listener cannot serve the kind"));
        let bad_secret = secrets.iter().find_map(|secret| secret.clone().err());

        let neighbours = Vec::from_iter(all.iter().filter(|other| self.shares_port(other)));
        ListenerStatus {
            name: self.name.to_owned(),
            host: self.host.clone().ok(),
            is_usable: !kinds.is_empty() && (!self.is_https() || secrets.iter().any(Result::is_ok)),
            kinds,
            invalid: self.check(spec).err(),
            conflict: neighbours.iter().find_map(|other| self.conflict(other)),
            overlap: neighbours.iter().find_map(|other| self.overlap(other)),
            unresolved: bad_secret.or(bad_kind),
        }
    }

    /// Returns `None` if no connection can be meant for the listener.
    fn model(&self, status: &ListenerStatus, secrets: Vec<String>) -> Option<model::Listener> {
        let protocol = self.protocol.clone().ok()?;
        let is_open = status.is_usable && status.rejection().is_none();
        Some(model::Listener {
            name: self.name.to_owned(),
            port: self.port.clone().ok()?,
            host: self.host.clone().ok()?,
            protocol: if is_open { protocol } else { ListenerProtocol::Closed },
            secrets: if is_open { secrets } else { Vec::new() },
        })
    }
}

fn names_kind(entry: &Value, kind: RouteKind) -> bool {
    entry["kind"] == kind.kind() && entry["group"].as_str().is_none_or(|group| group == GROUP)
}

/// Fails if `spec.tls.frontend` asks for client certificates on `port`.
fn check_frontend(frontend: &Field<'_>, port: u16) -> Result<(), Problem> {
    let overrides = frontend.at("perPort").list(MAX_LISTENERS)?;
    let validation = match overrides.iter().find(|item| item.value["port"] == port) {
        Some(item) => item.at("tls.validation"),
        None => frontend.at("default.validation"),
    };
    validation.require(!validation.is_set(), "hactl does not validate client certificates")
}

fn resolve_secret(
    resolver: &mut Resolver<'_>,
    reference: &Field<'_>,
    is_valid: &dyn Fn(&Key) -> bool,
) -> Result<String, Problem> {
    let invalid = |message: &str| reference.problem("InvalidCertificateRef", message);
    let key = references::target(reference.value, "", "Secret", resolver.namespace);
    let key = key.ok_or_else(|| invalid("must name a Secret"))?;
    resolver.check_grant("Secret", &key, &reference.path)?;

    let secret = format!("{}/{}", key.namespace, key.name);
    match resolver.get(&key) {
        Some(_) if is_valid(&key) => Ok(secret),
        Some(_) => Err(invalid(&format!("the Secret {secret} has no valid tls.crt and tls.key"))),
        None => Err(invalid(&format!("the Secret {secret} does not exist"))),
    }
}

/// What the translation has found out about a listener.
#[derive(Clone, Debug, PartialEq)]
struct ListenerStatus {
    name: String,
    host: Option<String>,
    kinds: Vec<RouteKind>,
    /// Whether enough of its references are resolved to serve it.
    is_usable: bool,
    invalid: Option<Problem>,
    conflict: Option<Problem>,
    overlap: Option<Problem>,
    unresolved: Option<Problem>,
}

impl ListenerStatus {
    fn rejection(&self) -> Option<&Problem> {
        self.invalid.as_ref().or(self.conflict.as_ref())
    }

    fn with_lost_hosts(&self, lost_hosts: &BTreeSet<String>) -> Self {
        let lost = self.host.as_deref().filter(|host| lost_hosts.contains(*host)).map(Problem::lost_host);
        Self { conflict: self.conflict.clone().or(lost), ..self.clone() }
    }

    /// Returns its entry of `status.listeners`. `pending` is why the Gateway gets no connections.
    fn render(&self, update: &Update<'_>, observed: &Observed<'_>, pending: Option<&Problem>) -> Value {
        let unusable = if self.is_usable { None } else { self.unresolved.as_ref() };
        let unprogrammed = match self.rejection().or(unusable) {
            Some(problem) => Some(problem.with_reason("Invalid")),
            None => pending.map(|problem| problem.with_reason("Pending")),
        };
        let mut conditions = vec![
            condition("Accepted", self.rejection()),
            condition("Programmed", unprogrammed.as_ref()),
            condition("ResolvedRefs", self.unresolved.as_ref()),
        ];
        conditions.extend(self.conflict.as_ref().map(|problem| problem.raise("Conflicted")));
        conditions.extend(self.overlap.as_ref().map(|problem| problem.raise("OverlappingTLSConfig")));

        let stored = items(update.object, "status.listeners").iter().find(|stored| stored["name"] == self.name);
        let kinds = Vec::from_iter(self.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind.kind()})));
        json!({
            "name": self.name,
            "supportedKinds": kinds,
            "attachedRoutes": observed.attached_routes.get(&self.name).copied().unwrap_or(0),
            "conditions": update.conditions(stored.unwrap_or(&Value::Null), &conditions),
        })
    }
}

impl Translation {
    /// Returns the new `status` of the Gateway, or `None` if it is up to date or has another controller. It does not
    /// read [`Self::model`].
    pub fn status(&self, gateway: &Value, observed: &Observed<'_>, now: Timestamp) -> Option<Value> {
        if !self.is_builtin {
            return None;
        }

        let listeners = Vec::from_iter(self.listeners.iter().map(|one| one.with_lost_hosts(observed.lost_hosts)));
        let not_valid = invalid_listeners(&listeners);
        let mut rejection = self.rejection.clone().or(observed.over_limit.map(Problem::over_limit));
        if listeners.iter().all(|listener| listener.rejection().is_some()) {
            rejection = rejection.or(not_valid.clone());
        }
        let acceptance = match (&rejection, &not_valid) {
            (None, Some(problem)) => problem.raise("Accepted"),
            _ => accepted(rejection.as_ref(), self.ignored.first()),
        };

        let addresses = observed.service.map(addresses).unwrap_or_default();
        let unprogrammed = match &rejection {
            Some(problem) => Some(problem.with_reason("Invalid")),
            None => self.check_addresses(observed.service, &addresses).err(),
        };
        let is_reachable = rejection.is_none() && !addresses.is_empty();
        let pending = if is_reachable { None } else { unprogrammed.as_ref() };

        let update = Update { object: gateway, now };
        let conditions = [acceptance, condition("Programmed", unprogrammed.as_ref())];
        update.finish([
            ("addresses", addresses.into()),
            ("conditions", update.conditions(&gateway["status"], &conditions)),
            ("listeners", listeners.iter().map(|listener| listener.render(&update, observed, pending)).collect()),
        ])
    }

    fn check_addresses(&self, service: Option<&Service>, assigned: &[Value]) -> Result<(), Problem> {
        let not_assigned = |message| Problem { reason: "AddressNotAssigned", message };
        let Some(service) = service else {
            return Err(not_assigned("its Service does not exist yet; see the Events of the Gateway".into()));
        };

        let name = objects::typed::text(&service.metadata.name);
        let advice = format!("see the setting load-balancer-pool and the Events of the Service {name}");
        // Which of several addresses are unusable is known only when one has been assigned.
        if assigned.is_empty() && self.requested.len() != 1 {
            return Err(not_assigned(format!("no address is assigned; {advice}")));
        }

        if load_balancer::has_node_addresses(service) {
            let served = load_balancer::served_ports(service);
            if let Some(port) = self.ports.iter().find(|port| served.iter().all(|one| one.number != **port)) {
                return Err(not_assigned(format!("the nodes do not serve port {port}; {advice}")));
            }
        }

        let is_assigned = |address: IpAddr| assigned.iter().any(|one| text(one, "value").parse() == Ok(address));
        let Some(missing) = self.requested.iter().find(|address| !is_assigned(**address)) else { return Ok(()) };
        let message = format!("{missing} is not assigned; a Gateway gets one pool address per IP family; {advice}");
        Err(Problem::new("AddressNotUsable", "spec.addresses", message))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.rejection.iter().map(|problem| problem.warning("Gateway")));
        let rejections = self.listeners.iter().filter_map(ListenerStatus::rejection);
        warnings.extend(rejections.map(|problem| problem.warning("listener")));
        warnings.extend(self.ignored.iter().map(|problem| problem.message.clone()));
        warnings
    }
}

fn invalid_listeners(listeners: &[ListenerStatus]) -> Option<Problem> {
    let first = listeners.iter().find_map(ListenerStatus::rejection)?;
    let rejected = listeners.iter().filter(|listener| listener.rejection().is_some());
    let names = Vec::from_iter(rejected.map(|listener| listener.name.as_str())).join(", ");
    let message = format!("these listeners are not accepted: {names}; {}", first.message);
    Some(Problem { reason: "ListenersNotValid", message })
}

/// Returns the entries of `status.addresses` for the load balancer of a Service.
fn addresses(service: &Service) -> Vec<Value> {
    let entries = load_balancer_ingress(service).iter().filter_map(|point| match (&point.ip, &point.hostname) {
        (Some(address), _) => Some(json!({"type": "IPAddress", "value": address})),
        (None, Some(name)) => Some(json!({"type": "Hostname", "value": name})),
        (None, None) => None,
    });
    entries.take(MAX_ITEMS).collect()
}
