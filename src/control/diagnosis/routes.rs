//! Follows requests from the host of an Ingress to the port of a pod, and finds the link at which they end.
//!
//! ```text
//! Host ─▶ Class ─▶ Secret ─▶ Service ─▶ Pods ─▶ Port
//! ```
//!
//! Routes are translated, and hosts assigned, by the code that configures the proxies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use k8s_openapi::api::core::v1::{ContainerPort, Pod, Service, ServicePort};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::selector::LabelSelector;
use objects::typed::{self, items, text};
use routing::{PathMatch, Port, Route, Rule};
use state::{Key, Record};

use super::Severity::{Failing, Waiting, Warning};
use super::budget::{Budget, not_diagnosed};
use super::workloads::Workloads;
use super::{Cause, Cluster, Entry, Evidence, Link, RequestRate, RequestRates, gateways, pods, unreadable, worst};
use crate::controllers::network::endpointslice;
use crate::network::gateway::RouteKind;
use crate::network::hosts::{Claimant, HostClaims, ResolvedIngress};
use crate::network::ingress::{self, Translation};
use crate::network::{self, GROUP, backends};
use crate::object::header::PodHeader;
use crate::object::{query, record};

/// Maximum number of chains in one entry.
const MAX_CHAINS: usize = 50;
/// Maximum number of a Service's pods whose ports are read. Each is of another controller.
const MAX_SAMPLED_PODS: usize = 4;
/// Maximum number of ports that a message lists.
const MAX_LISTED_PORTS: usize = 8;
/// The share of failed requests from which a Service gets a warning, and from which it is failing.
const WARNING_ERROR_SHARE: f64 = 0.05;
const FAILING_ERROR_SHARE: f64 = 0.5;
/// Time for which a refused connection counts if no request follows it.
const REFUSAL_TTL_MS: i64 = 300_000;
/// The reason of a Service whose pods are reported with their workload.
const NO_READY_POD: &str = "NoReadyPod";
/// What the budget is charged for the links of one rule or port, and for compiling one regular expression.
pub(super) const CHAIN_COST: usize = 2048;
const PATTERN_COST: usize = 16_384;
/// What the budget is charged for a pod of a Service, in addition to its labels.
const SELECTION_COST: usize = 64;
/// What the budget is charged for comparing one label of a pod template.
const COMPARISON_COST: usize = 8;

/// The ports that pods declare, by the pod's UID. All Services that select a pod share them.
type PortCache<'a> = BTreeMap<&'a str, Rc<[ContainerPort]>>;
/// All Services by their key.
pub(super) type Backends<'a> = BTreeMap<&'a Key, Backend<'a>>;

pub(super) fn diagnose(cluster: &Cluster<'_>, workloads: &Workloads<'_>, rates: &RequestRates) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut services = BTreeMap::new();
    let mut ports = PortCache::new();
    for (key, stored) in cluster.list("", "services") {
        if !cluster.budget.spend(key, stored.body.len()) {
            entries.push(not_diagnosed(key));
            continue;
        }
        let Ok(service) = record::decode(stored) else {
            entries.push(Entry::new(key, "", Some(unreadable())));
            continue;
        };
        services.insert(key, Backend::new(cluster, workloads, &mut ports, key, service, rates.get(key).copied()));
    }

    let mut hosts = HostClaims::default();
    let mut sites = Vec::new();
    for (key, stored) in cluster.list(GROUP, "ingresses") {
        let Ok(ingress) = record::decode::<Ingress>(stored) else {
            entries.push(Entry::new(key, "", Some(unreadable())));
            continue;
        };
        let (route, errors) = translate(cluster, key, stored, &ingress);
        let mut rejection = None;
        if network::is_builtin_ingress(cluster.state, &ingress) {
            hosts.set(key, Some(Claimant::of_ingress(&ingress, stored.created)));
            rejection = errors.first().map(|error| Failing.because("RouteRejected", error));
        }
        let events = cluster.events(key, stored, &["NotServed", "BackendFailed"]);
        let uses_acme = typed::annotation(&ingress.metadata, network::ACME_ANNOTATION) == Some("true");
        sites.push(Site { cluster, key, class: class_link(cluster, &ingress), route, rejection, events, uses_acme });
    }

    if !sites.is_empty() {
        gateways::add_claims(cluster, &mut hosts);
    }
    hosts.resolve();
    for site in sites {
        let resolved = hosts.resolve_ingress(site.key, &site.route);
        entries.push(cluster.budget.entry(site.key, 0, || site.entry(&services, resolved.as_ref())));
    }

    entries.extend(gateways::diagnose(cluster, &services));

    let reported = Reported::new(&entries);
    for (key, backend) in services {
        let mut entry = cluster.budget.entry(key, 0, || backend.entry());
        entry.covered_by = entry.covered_by.or(reported.covering(&entry));
        entries.push(entry);
    }
    entries
}

/// What the entries of Ingresses and routes report. The values are the resources of those entries.
#[derive(Default)]
struct Reported {
    /// By namespace and message of the cause.
    causes: BTreeMap<(String, String), &'static str>,
    /// By namespace and name of a Service in a chain.
    services: BTreeMap<(String, String), &'static str>,
}

impl Reported {
    fn new(entries: &[Entry]) -> Self {
        let mut reported = Self::default();
        for resource in RouteKind::ALL.into_iter().map(|kind| kind.resource()).chain(["ingresses"]) {
            for entry in entries.iter().filter(|entry| entry.resource == resource) {
                let Some(cause) = &entry.cause else { continue };
                reported.causes.insert((entry.namespace.clone(), cause.message.clone()), resource);

                let services = entry.chains.iter().flatten().filter(|link| link.kind == "Service");
                for (name, _) in services.filter_map(|link| link.text.split_once(':')) {
                    reported.services.insert((entry.namespace.clone(), name.to_owned()), resource);
                }
            }
        }
        reported
    }

    /// Returns the resource of an entry that reports the failure of this Service.
    fn covering(&self, service: &Entry) -> Option<&'static str> {
        let cause = service.cause.as_ref()?;
        if cause.reason == "ServerErrors" {
            return self.services.get(&(service.namespace.clone(), service.name.clone())).copied();
        }
        self.causes.get(&(service.namespace.clone(), cause.message.clone())).copied()
    }
}

/// Sums the rates of some Services. Returns `None` if there are none.
pub(super) fn total_traffic(rates: BTreeMap<&Key, RequestRate>) -> Option<RequestRate> {
    rates
        .into_values()
        .reduce(|sum, rate| RequestRate { requests: sum.requests + rate.requests, errors: sum.errors + rate.errors })
}

/// Returns the route and the errors of an Ingress. Without budget the route is empty, but the Ingress still claims its
/// hosts, so that the conflicts of other namespaces are found.
fn translate(cluster: &Cluster<'_>, key: &Key, stored: &Record, ingress: &Ingress) -> (Route, Vec<String>) {
    if !cluster.budget.spend(key, stored.body.len()) {
        return (Route::default(), Vec::new());
    }

    let Translation { route, errors, .. } = ingress::translate(cluster.state, ingress);
    // A rejected route no longer shows which of its paths were compiled.
    let patterns = route.rules.iter().filter(|rule| !errors.is_empty() || matches!(rule.path, PathMatch::Regex(_)));
    cluster.budget.spend(key, patterns.count() * PATTERN_COST);
    (route, errors)
}

/// Returns the active pods that a Service selects.
fn selected_pods<'a>(cluster: &Cluster<'a>, key: &'a Key, selector: &LabelSelector) -> Vec<(&'a Key, &'a Record)> {
    let candidates = query::candidates(cluster.state, ("", "pods"), &key.namespace, selector);
    let cost = |pod: &Record| pod.header.labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
    let affordable =
        candidates.into_iter().take_while(|(_, pod)| cluster.budget.spend(key, SELECTION_COST + cost(pod)));
    let selected = affordable.filter(|(_, pod)| query::is_selected(selector, pod) && PodHeader::new(pod).is_active());
    selected.map(|(key, pod)| (key, &**pod)).collect()
}

pub(super) fn causes(chain: &[Link]) -> impl Iterator<Item = Cause> {
    chain.iter().filter_map(|link| link.cause.clone())
}

/// Builds an entry. A fault of the object itself is preferred to one that a workload reports too.
pub(super) fn entry_of(key: &Key, summary: String, mut chains: Vec<Vec<Link>>, found: Vec<Cause>) -> Entry {
    chains.sort_by_cached_key(|chain| Reverse(causes(chain).map(|cause| cause.severity).max()));
    chains.truncate(MAX_CHAINS);

    let (inherited, own): (Vec<_>, Vec<_>) = found.into_iter().partition(|cause| cause.reason == NO_READY_POD);
    let covered_by = own.is_empty().then_some("pods");
    Entry { chains, covered_by, ..Entry::new(key, summary, worst(own).or_else(|| worst(inherited))) }
}

/// A Service with its pods.
pub(super) struct Backend<'a> {
    budget: &'a Budget,
    pub key: &'a Key,
    service: Service,
    pods: Link,
    ready_addresses: BTreeSet<&'a str>,
    /// The ports that the Ready pods declare.
    declared: Vec<Rc<[ContainerPort]>>,
    pub traffic: Option<RequestRate>,
}

impl<'a> Backend<'a> {
    fn new(
        cluster: &'a Cluster<'a>,
        workloads: &Workloads<'_>,
        ports: &mut PortCache<'a>,
        key: &'a Key,
        service: Service,
        traffic: Option<RequestRate>,
    ) -> Self {
        let pods = Link::new("Pods", "no selector", None);
        let budget = &cluster.budget;
        let mut backend =
            Self { budget, key, service, pods, ready_addresses: BTreeSet::new(), declared: Vec::new(), traffic };
        let Some(selector) = backends::selector_of(&backend.service) else {
            let selector = LabelSelector::from_map([(&endpointslice::SERVICE_NAME.to_owned(), &key.name)]);
            let slices = (endpointslice::GROUP, "endpointslices");
            if query::selected(cluster.state, slices, &key.namespace, &selector).is_empty() {
                let message = format!("Service {} has neither a selector nor endpoints", key.name);
                backend.pods.cause = Some(Failing.because("NoEndpoints", message));
            }
            return backend;
        };

        let selected = selected_pods(cluster, key, &selector);
        let ready = Vec::from_iter(selected.iter().map(|(_, pod)| *pod).filter(|pod| PodHeader::new(pod).is_ready()));
        let cause = match selected.first() {
            None => Some(explain_empty_selection(budget, workloads, key, &selector)),
            Some((pod_key, pod)) if ready.is_empty() => {
                pods::cause(cluster, pod_key, pod).map(|cause| no_ready_pod(key, cause))
            }
            Some(_) => backend.check_family(ready.iter().map(|pod| PodHeader::new(pod))),
        };

        backend.pods = Link::new("Pods", format!("{} of {} Ready", ready.len(), selected.len()), cause);
        backend.ready_addresses = ready.iter().flat_map(|pod| PodHeader::new(pod).addresses()).collect();
        backend.declared = declared_ports(budget, ports, key, &ready);
        backend
    }

    /// Returns a cause if all Ready pods have addresses only outside the Service's primary family.
    fn check_family<'p>(&self, mut ready: impl Iterator<Item = PodHeader<'p>>) -> Option<Cause> {
        let family = network::service_families(&self.service)[0];
        if ready.any(|pod| pod.pod_ip().is_empty() || pod.address_in(family).is_some()) {
            return None;
        }
        let message = format!("Service {} uses {family}, but no Ready pod has an {family} address", self.key.name);
        Some(Failing.because("NoEndpoints", message))
    }

    /// Returns the links from one port of the Service on. `refusals` are Events about refused connections.
    fn chain(&self, port: &ServicePort, refusals: &[&Evidence]) -> Vec<Link> {
        let declared_count = self.declared.iter().map(|ports| ports.len()).sum::<usize>();
        if !self.budget.spend(self.key, CHAIN_COST + declared_count) {
            return Vec::new();
        }

        let service = Link::new("Service", format!("{}:{}", self.key.name, port.port), None);
        let mut chain = vec![service, self.pods.clone()];
        if self.pods.cause.is_none() {
            let target = match &port.target_port {
                Some(IntOrString::String(name)) => name.clone(),
                Some(IntOrString::Int(number)) => number.to_string(),
                None => port.port.to_string(),
            };
            let cause = self.check_target(&target, refusals).or_else(|| self.check_errors());
            chain.push(Link::new("Port", target, cause));
        }
        chain
    }

    /// `target` is the number or the name of a port of the pods.
    fn check_target(&self, target: &str, refusals: &[&Evidence]) -> Option<Cause> {
        if self.ready_addresses.is_empty() {
            return None;
        }

        let number = target.parse::<i32>().ok();
        let all = || self.declared.iter().flat_map(|ports| ports.iter());
        let declared = all().find(|one| Some(one.container_port) == number || text(&one.name) == target);
        let describe = |port: &ContainerPort| match &port.name {
            Some(name) => format!("{} ({name})", port.container_port),
            None => port.container_port.to_string(),
        };
        let others = BTreeSet::from_iter(all().take(MAX_LISTED_PORTS).map(describe));
        let others = if others.is_empty() { "no port".into() } else { Vec::from_iter(others).join(", ") };
        let sends = format!("Service {} sends to targetPort {target}", self.key.name);
        let mismatch = format!("{sends}, but its pods declare {others}");
        let Some(number) = number.or(declared.map(|port| port.container_port)) else {
            return Some(Failing.because("WrongTargetPort", mismatch));
        };
        if self.traffic.is_some_and(|rate| rate.errors < rate.requests) {
            return None;
        }

        let suffix = format!(":{number}: Connection refused");
        let mut refused = refusals.iter().filter_map(|event| event.message.split_once(&suffix)?.0.rsplit(' ').next());
        let is_refused = refused.any(|address| self.ready_addresses.contains(address.trim_matches(['[', ']'])));
        if declared.is_none() && all().next().is_some() {
            // A program may listen on a port that its pod does not declare.
            if !is_refused && self.traffic.is_none() {
                return Some(Warning.because("UndeclaredPort", mismatch));
            }
            return Some(Failing.because("WrongTargetPort", mismatch));
        }
        is_refused.then(|| Failing.because("WrongTargetPort", format!("{sends}, on which its pods refuse connections")))
    }

    fn check_errors(&self) -> Option<Cause> {
        let share =
            self.traffic.map(|rate| rate.errors / rate.requests).filter(|share| *share >= WARNING_ERROR_SHARE)?;
        let severity = if share >= FAILING_ERROR_SHARE { Failing } else { Warning };
        let message = format!("{:.0}% of the requests to Service {} get a 5xx status", share * 100.0, self.key.name);
        Some(severity.because("ServerErrors", message))
    }

    fn entry(&self) -> Entry {
        let ports = backends::ports_of(&self.service);
        // Something other than pods may serve a Service without a selector.
        let ports = if backends::selector_of(&self.service).is_some() { ports } else { &[] };
        let chains = Vec::from_iter(ports.iter().take(MAX_CHAINS).map(|port| self.chain(port, &[])));

        // Charts often add a port for an optional feature, so one port that works is enough.
        let per_port = chains.iter().map(|chain| worst(causes(chain)));
        let mut found = per_port.collect::<Option<Vec<_>>>().unwrap_or_default();
        // Only an Ingress or route shows that a Service must have pods. One for standby replicas may have none.
        found.retain(|cause| cause.reason != "ScaledToZero");
        for cause in found.iter_mut().filter(|cause| cause.reason == "NoMatchingPod") {
            cause.severity = Warning;
        }

        let spec = self.service.spec.clone().unwrap_or_default();
        let address = match network::load_balancer_ingress(&self.service).first() {
            Some(balancer) => balancer.ip.as_ref().or(balancer.hostname.as_ref()),
            None if text(&spec.type_) == "LoadBalancer" => None,
            None => spec.external_name.as_ref().or(spec.cluster_ip.as_ref()),
        };
        if address.is_none() && !chains.is_empty() {
            found.push(Warning.because("NoAddress", "No load balancer has given this Service an address"));
        }
        let address = address.map_or("without an address", String::as_str);
        let summary = format!("{} {address}, {}", text(&spec.type_), self.pods.text);
        Entry { traffic: self.traffic, ..entry_of(self.key, summary, chains, found) }
    }
}

fn declared_ports<'a>(
    budget: &Budget,
    cache: &mut PortCache<'a>,
    service: &Key,
    pods: &[&'a Record],
) -> Vec<Rc<[ContainerPort]>> {
    let mut owners = BTreeSet::new();
    let samples = pods.iter().filter(|pod| query::controller_of(pod).is_none_or(|owner| owners.insert(owner)));
    let ports = samples.take(MAX_SAMPLED_PODS).map(|&pod| {
        let read = || if budget.spend(service, pod.body.len()) { container_ports(pod) } else { Rc::default() };
        Rc::clone(cache.entry(&pod.header.uid).or_insert_with(read))
    });
    ports.collect()
}

/// As for the endpoint controllers, a damaged pod has no ports.
fn container_ports(pod: &Record) -> Rc<[ContainerPort]> {
    let specs = record::decode::<Pod>(pod).ok().and_then(|pod| pod.spec).into_iter();
    let containers = specs.flat_map(|spec| spec.containers.into_iter().chain(spec.init_containers.unwrap_or_default()));
    containers.flat_map(|container| container.ports.unwrap_or_default()).collect()
}

fn no_ready_pod(service: &Key, cause: Cause) -> Cause {
    let severity = if cause.severity == Waiting { Waiting } else { Failing };
    let message = format!("Service {} has no Ready pod. {}", service.name, cause.message);
    Cause { severity, reason: NO_READY_POD, message, ..cause }
}

fn explain_empty_selection(
    budget: &Budget,
    workloads: &Workloads<'_>,
    service: &Key,
    selector: &LabelSelector,
) -> Cause {
    let templates = workloads.templates.get(service.namespace.as_str()).into_iter().flatten();
    let mut templates = templates.take_while(|_| budget.spend(service, selector.requirements.len() * COMPARISON_COST));
    let Some(template) = templates.find(|template| selector.matches(&template.labels)) else {
        let message = format!("The selector {selector} of Service {} matches no pod", service.name);
        return Failing.because("NoMatchingPod", message);
    };

    match &workloads.entries[template.entry].cause {
        Some(cause) if cause.pod.is_some() => no_ready_pod(service, cause.clone()),
        // The reader of a Service may have no permission for the workload's conditions.
        Some(cause) => no_ready_pod(service, cause.severity.because(cause.reason, "Its workload has no pods")),
        None => Warning.because("ScaledToZero", format!("The workload behind Service {} wants no pods", service.name)),
    }
}

/// Returns the cause for a missing TLS Secret of an object of `kind` that asks for automatic certificates.
pub(super) fn not_issued(kind: &str, secret: &str) -> Cause {
    let advice = format!("see the Events of this {kind}, such as CertificateFailed or CertificateNotOrdered");
    Failing.because("CertificateNotIssued", format!("ACME has not yet issued Secret {secret}; {advice}"))
}

fn class_link(cluster: &Cluster<'_>, ingress: &Ingress) -> Link {
    let class = network::ingress_class(ingress);
    let exists = class.is_some_and(|name| cluster.state.get(&Key::new(GROUP, "ingressclasses", "", name)).is_some());
    // Other controllers may serve an Ingress that has no class, or only the annotation, without an IngressClass.
    let balancer = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let is_adopted = balancer.is_some_and(|balancer| !items(&balancer.ingress).is_empty())
        && ingress.spec.as_ref().is_some_and(|spec| spec.ingress_class_name.is_none());

    let problem =
        class.map_or("It has no ingressClassName".into(), |name| format!("IngressClass {name} does not exist"));
    let cause = Failing.because("MissingClass", format!("{problem}, so nothing serves this Ingress"));
    Link::new("Class", class.unwrap_or("none"), (!exists && !is_adopted).then_some(cause))
}

/// An Ingress with its translation.
struct Site<'a> {
    cluster: &'a Cluster<'a>,
    key: &'a Key,
    class: Link,
    route: Route,
    rejection: Option<Cause>,
    events: Vec<Evidence>,
    uses_acme: bool,
}

impl Site<'_> {
    /// `resolved` is `None` for an Ingress of another controller.
    fn entry(&self, services: &Backends<'_>, resolved: Option<&ResolvedIngress>) -> Entry {
        let conflict = resolved.and_then(|one| one.conflict.as_ref()).map(|why| Failing.because("HostConflict", why));
        let served = resolved.iter().flat_map(|one| &one.route.rules).map(|rule| (&rule.host, rule.path.text()));
        let served = BTreeSet::from_iter(served);
        let mut certificates = BTreeMap::new();
        for listener in self.route.listeners.iter().filter(|listener| !listener.secret.is_empty()) {
            certificates.extend(listener.hosts.iter().map(|host| (host.as_str(), &listener.secret)));
            if listener.hosts.is_empty() {
                certificates.insert("", &listener.secret);
            }
        }

        let mut chains = Vec::new();
        let mut rates = BTreeMap::new();
        for rule in self.route.rules.iter().take_while(|_| self.cluster.budget.spend(self.key, CHAIN_COST)) {
            let lost = conflict.clone().filter(|_| !served.contains(&(&rule.host, rule.path.text())));
            let path = if rule.path == PathMatch::Default { " (default)" } else { rule.path.text() };
            let host = Link::new("Host", format!("{}{path}", host_of(rule)), self.rejection.clone().or(lost));
            let mut chain = vec![host, self.class.clone()];

            let wildcard = rule.host.split_once('.').map(|(_, domain)| format!("*.{domain}")).unwrap_or_default();
            let secret = [rule.host.as_str(), &wildcard, ""].into_iter().find_map(|host| certificates.get(host));
            chain.extend(secret.map(|name| Link::new("Secret", name, self.check_secret(name))));

            let Some(target) = &rule.backend else { continue };
            let backend = services.get(&Key::new("", "services", &self.key.namespace, &target.service));
            // Another controller may support a backend that is not a Service, or is an ExternalName.
            let is_external =
                backend.and_then(|backend| backend.service.spec.as_ref()?.external_name.as_ref()).is_some();
            if resolved.is_some() || !(is_external || target.service.is_empty()) {
                chain.extend(self.sender().backend_links(target, backend));
            }
            rates.extend(backend.and_then(|backend| Some((backend.key, backend.traffic?))));
            chains.push(chain);
        }

        let mut found = Vec::from_iter(chains.iter().flat_map(|chain| causes(chain)).chain(self.rejection.clone()));
        found.extend(self.route.secrets().filter(|name| !name.is_empty()).filter_map(|name| self.check_secret(name)));
        let hosts = Vec::from_iter(BTreeSet::from_iter(self.route.rules.iter().map(host_of)));
        Entry { traffic: total_traffic(rates), ..entry_of(self.key, hosts.join(", "), chains, found) }
    }

    fn sender(&self) -> Sender<'_> {
        Sender { cluster: self.cluster, key: self.key, events: &self.events }
    }

    /// Only proxies read a Secret's content, so their Event about its current version tells whether it is usable.
    fn check_secret(&self, name: &str) -> Option<Cause> {
        let Some(secret) = self.cluster.state.get(&Key::new("", "secrets", &self.key.namespace, name)) else {
            let mut listeners = self.route.listeners.iter().take_while(|_| self.cluster.budget.spend(self.key, 1));
            if self.uses_acme && listeners.any(|listener| listener.secret == name) {
                return Some(not_issued("Ingress", name));
            }
            return Some(Failing.because("MissingSecret", format!("Secret {name} does not exist")));
        };

        let complaint = format!("Secret {name:?} cannot be used");
        let sender = self.sender();
        let current = sender.search_events().filter(|event| event.revision > secret.revision);
        let relevant = current.filter(|event| event.message.contains(&complaint));
        let mut problems = relevant.flat_map(|event| event.message.split("; "));
        let problem = problems.find(|problem| problem.contains(&complaint) && !problem.ends_with("it is missing"))?;
        Some(Failing.because("InvalidSecret", problem))
    }
}

/// An Ingress or route, with the Events that the proxies have recorded about it.
pub(super) struct Sender<'a> {
    pub cluster: &'a Cluster<'a>,
    pub key: &'a Key,
    pub events: &'a [Evidence],
}

impl Sender<'_> {
    /// Iterates over the Events, and charges for a search of each.
    fn search_events(&self) -> impl Iterator<Item = &Evidence> {
        self.events.iter().take_while(|event| self.cluster.budget.spend(self.key, event.message.len()))
    }

    /// Returns the links from `target` on. `backend` is its Service, if that exists.
    pub fn backend_links(&self, target: &routing::Backend, backend: Option<&Backend<'_>>) -> Vec<Link> {
        let routing::Backend { service, port } = target;
        let broken = |reason, message: String| {
            vec![Link::new("Service", format!("{service}:{port}"), Some(Failing.because(reason, message)))]
        };
        if service.is_empty() {
            return broken("MissingService", "The backend is not a Service".into());
        }
        let Some(backend) = backend else {
            return broken("MissingService", format!("Service {service} does not exist"));
        };

        let ports = backends::ports_of(&backend.service);
        self.cluster.budget.spend(self.key, ports.len());
        let found = ports.iter().find(|one| match port {
            Port::Number(number) => one.port.unsigned_abs() == *number,
            Port::Name(name) => text(&one.name) == name,
        });
        let Some(found) = found else {
            let others = Vec::from_iter(ports.iter().take(MAX_LISTED_PORTS).map(|one| one.port.to_string()));
            let others = if others.is_empty() { "none".into() } else { others.join(", ") };
            return broken("MissingPort", format!("Service {service} has no port {port}; it has {others}"));
        };

        let is_recent = |event: &Evidence| self.cluster.elapsed_ms(event.last_seen_ms) < REFUSAL_TTL_MS;
        let refusals = self.search_events().filter(|event| backend.traffic.is_some() || is_recent(event));
        backend.chain(found, &Vec::from_iter(refusals))
    }
}

fn host_of(rule: &Rule) -> &str {
    if rule.host.is_empty() { "*" } else { &rule.host }
}
