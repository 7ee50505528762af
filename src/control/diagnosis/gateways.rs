//! Diagnoses the Gateways and routes of Gateway API, whichever controller serves them.
//!
//! ```text
//! Host ─▶ Gateway ─▶ Service ─▶ Pods ─▶ Port
//! ```
//!
//! The stored status conditions tell whether an object is served. A Gateway or Service of another namespace is named,
//! but its problems appear only upstream.

use std::cell::Cell;
use std::collections::BTreeMap;

use objects::meta;
use problem::Code;
use problem::Severity::{Degraded, Outage, Warning};
use routing::Port;
use serde_json::Value;
use state::resource::{SECRETS, SERVICES};
use state::{Key, Record, Resource};

use super::report::truncated;
use super::routes::{Backends, CHAIN_COST, Sender, are_equal, causes, entry_of, total_traffic};
use super::{CONTROLLER_GRACE_MS, Cause, Cluster, Entry, Link, Target, certificates, kinds, or_unreadable, worst};
use crate::network::ACME_ANNOTATION;
use crate::network::gateway::cache::Cache;
use crate::network::gateway::views::{Gateway, Reference, Route, Status};
use crate::network::gateway::{CLASS, CLASSES, GATEWAYS, GRANTS, RouteKind, class_name, listeners, route};
use crate::network::hosts::{Claimant, HostClaims};
use crate::object::conditions::ConditionStatus;
use crate::object::record;

/// The limit of the specification for a route's parents.
const MAX_PARENTS: usize = 32;

/// The faults of each Gateway that the status of its routes does not show.
type Faults<'a> = BTreeMap<&'a Key, Vec<Fault>>;

/// A missing class or a bad certificate.
struct Fault {
    /// The name of the affected listener, or empty for all.
    listener: String,
    /// The listener's host or wildcard, or empty for all.
    host: String,
    cause: Cause,
}

impl Fault {
    /// Returns whether it concerns a route through one of its parents.
    fn affects(&self, route: Route<'_>, parent: Reference<'_>) -> bool {
        let section = parent.section_name();
        let covers =
            |host: &str| self.host.strip_prefix('*').map_or(self.host == host, |domain| host.ends_with(domain));
        (self.listener.is_empty() || section.is_empty() || section == self.listener)
            && (self.host.is_empty() || route.hostname_count() == 0 || route.hostnames().any(covers))
    }
}

pub(super) fn diagnose(cluster: &Cluster<'_>, services: &Backends<'_>) -> Vec<Entry> {
    let mut entries = Vec::new();
    let cache = Cache::default();
    let mut faults = Faults::new();
    let resources = [GATEWAYS].into_iter().chain(RouteKind::ALL.into_iter().map(|kind| kind.resource()));
    for (key, stored) in resources.flat_map(|resource| cluster.list(resource)) {
        let diagnose = |object| {
            let inspection = Inspection { cluster, key, stored, object };
            if key.resource != GATEWAYS.name {
                return inspection.route_entry(services, &faults, &cache);
            }
            let found = inspection.faults();
            let entry = inspection.gateway_entry(&found);
            faults.insert(key, found);
            entry
        };
        let parse = || or_unreadable(key, record::parse(stored).map(diagnose));
        entries.push(cluster.budget.entry(key, stored.body.len(), parse));
    }
    entries
}

/// Adds the claims of hactl's Gateways and routes, to which an Ingress can lose a host.
pub(super) fn add_claims(cluster: &Cluster<'_>, hosts: &mut HostClaims) {
    let resources = RouteKind::ALL.into_iter().map(|kind| kind.resource()).chain([GATEWAYS]);
    let cache = Cache::default();
    for (key, stored) in resources.flat_map(|resource| cluster.list(resource)) {
        hosts.set(key, read_claimant(cluster, &cache, key, stored));
    }
}

/// An object that is unreadable or over the budget claims nothing. Its own entry reports that.
fn read_claimant(cluster: &Cluster<'_>, cache: &Cache, key: &Key, stored: &Record) -> Option<Claimant> {
    let object = record::parse_or_skip(stored)?;
    let Some(kind) = RouteKind::from_resource(Resource::of(key)) else {
        return Claimant::of_gateway_api(cluster.state, cache, key, &object);
    };

    let parents = route::parents(&object);
    let cost: usize = parents.iter().filter_map(|parent| cluster.state.get(parent)).map(|one| one.body.len()).sum();
    if !cluster.budget.spend(key, cost) {
        return None;
    }
    let mut claimant = Claimant::of_gateway_api(cluster.state, cache, key, &object)?;
    claimant.attach(cluster.state, cache, &route::attachments(cluster.state, kind, &object));
    Some(claimant)
}

/// A Gateway or a route.
struct Inspection<'a> {
    cluster: &'a Cluster<'a>,
    key: &'a Key,
    stored: &'a Record,
    object: Value,
}

impl Inspection<'_> {
    fn gateway_entry(&self, faults: &[Fault]) -> Entry {
        let class = class_name(&self.object);
        let gateway = Gateway(&self.object);
        let mut found = Vec::from_iter(faults.iter().map(|fault| fault.cause.clone()));

        // A listener's reason is more precise than the Gateway's.
        for (name, status) in gateway.listener_statuses() {
            found.extend(self.condition_cause(status, &format!("Listener {name}: ")));
        }
        found.extend(self.condition_cause(gateway.status(), ""));
        if gateway.status().conditions().all(|condition| condition.status() == Some(ConditionStatus::Unknown)) {
            found.push(self.pending(&format!("The controller of GatewayClass {class} has not accepted this Gateway")));
        }

        // The conditions report the Secret as missing while ACME issues it for a new Gateway.
        if found.iter().any(|cause| cause.problem.code == Code::CertificateNotIssued) {
            found.truncate(faults.len());
        }

        let address = gateway.first_address().unwrap_or("without an address");
        Entry::new(self.key, format!("Class {class}, {address}"), worst(found))
    }

    fn faults(&self) -> Vec<Fault> {
        let class = class_name(&self.object);
        if self.cluster.state.get(&CLASSES.key("", class)).is_none() {
            let message = format!("GatewayClass {class} does not exist, so nothing serves this Gateway");
            let command = kinds::patch_spec(self.key, &format!(r#""gatewayClassName":"{CLASS}""#));
            let remedy = format!("Install its controller, or use the built-in one: {command}");
            let cause = Cause::new(Code::MissingClass, message, remedy).about(self.key);
            return vec![Fault { listener: String::new(), host: String::new(), cause }];
        }

        let mut faults = Vec::new();
        for listener in listeners::declared(&self.object).filter(|listener| !listener.tls.is_passthrough()) {
            let references = listener.tls.certificates();
            let affordable = references.take_while(|_| self.cluster.budget.spend(self.key, CHAIN_COST));
            let Some(mut cause) = worst(affordable.filter_map(|one| self.certificate_cause(one))) else { continue };
            let name = listener.name;
            let host = listener.hostname;
            let site = if host.is_empty() { format!("Listener {name}") } else { host.to_owned() };
            cause.problem.message = truncated(&format!("{site}: {}", cause.problem.message));
            faults.push(Fault { listener: name.to_owned(), host: host.to_owned(), cause: cause.about(self.key) });
        }
        faults
    }

    fn certificate_cause(&self, reference: Reference<'_>) -> Option<Cause> {
        if !matches!(reference.kind(), "" | "Secret") {
            return None;
        }
        let secret = SECRETS.key(self.namespace_of(reference), reference.name());
        let is_local = self.is_local(reference);
        let uses_acme = is_local && meta::annotation(&self.object, ACME_ANNOTATION) == "true";
        let cause = certificates::cause(self.cluster, self.key, self.stored, &secret, uses_acme)?;
        if is_local || self.is_granted(&secret) { Some(cause) } else { None }
    }

    /// Returns whether a Secret of another namespace exists, and a ReferenceGrant lets this Gateway use it.
    fn is_granted(&self, secret: &Key) -> bool {
        let grants = self.cluster.state.list(GRANTS, Some(&secret.namespace));
        let cost = self.stored.body.len() + grants.map(|(_, grant)| grant.body.len()).sum::<usize>();
        if !self.cluster.budget.spend(self.key, cost) {
            return false;
        }

        let is_used = Cell::new(false);
        listeners::translate(self.cluster.state, &self.object, &|used: &Key| {
            is_used.set(is_used.get() || used == secret);
            true
        });
        is_used.get()
    }

    fn route_entry(&self, services: &Backends<'_>, faults: &Faults<'_>, cache: &Cache) -> Entry {
        let route = Route(&self.object);
        let mut names = Vec::from_iter(route.hostnames().map(str::to_owned));
        if names.is_empty() {
            names.push("*".to_owned());
        }
        let hosts = names.join(", ");
        let parents = self.parents_link(faults);
        let events = self.cluster.events(self.key, self.stored, &[routing::BACKEND_REFUSED]);
        let references = route.rules().flat_map(|rule| rule.backends());
        let has_one_backend = are_equal(references);
        let sender = Sender { cluster: self.cluster, key: self.key, refusal: events.first(), has_one_backend };
        let is_affordable = || self.cluster.budget.spend(self.key, CHAIN_COST + hosts.len());

        let mut chains = Vec::new();
        let mut targets = Vec::new();
        let mut rates = BTreeMap::new();
        for rule in route.rules().take_while(|_| is_affordable()) {
            let host = Link::new("Host", format!("{hosts}{}", rule.first_path()), None);
            let start = vec![host, parents.clone()];
            // The backend of a finished canary release has the weight 0, and usually no pods.
            let backends = Vec::from_iter(rule.backends().filter(|backend| backend.weight() != Some(0)));
            if backends.is_empty() {
                chains.push(start.clone());
            }

            for reference in backends.into_iter().take_while(|_| is_affordable()) {
                if reference.is_service() {
                    let service = SERVICES.key(self.namespace_of(reference), reference.name());
                    targets.push(Target { hosts: names.clone(), service });
                }

                let mut chain = start.clone();
                if let Some(target) = self.local_service(reference) {
                    let backend = services.get(&SERVICES.key(&self.key.namespace, &target.service));
                    chain.extend(sender.backend_links(&target, backend));
                    rates.extend(backend.and_then(|backend| Some((backend.key, backend.traffic?))));
                } else {
                    let cause = self.foreign_service_cause(reference, services, cache);
                    chain.push(Link::new("Backend", self.display_name(reference), cause));
                }
                chains.push(chain);
            }
        }

        let mut found = Vec::from_iter(chains.iter().flat_map(|chain| causes(chain)).chain(parents.cause.clone()));
        // The link of a missing Service has a better remedy than the condition that reports it.
        found.sort_by_key(|cause| cause.problem.code == Code::MissingService && Some(cause) == parents.cause.as_ref());
        Entry { traffic: total_traffic(rates), targets, ..entry_of(self.key, hosts, chains, found) }
    }

    /// Returns a cause if a `backendRef` names a Service of another namespace that is granted, but has no ready
    /// endpoint. The route's conditions report a missing grant, Service or port.
    fn foreign_service_cause(&self, reference: Reference<'_>, services: &Backends<'_>, cache: &Cache) -> Option<Cause> {
        if !reference.is_service() || self.is_local(reference) {
            return None;
        }
        let service = SERVICES.key(self.namespace_of(reference), reference.name());
        let origin = services.get(&service)?.endpoints_cause()?;
        let kind = RouteKind::from_resource(Resource::of(self.key))?;
        if !route::may_use(self.cluster.state, cache, kind, &self.object, &service) {
            return None;
        }

        // The origin's code, time, pod and log would reveal more of the other namespace.
        let message = format!("Service {} has no ready endpoint", self.display_name(reference));
        let remedy = format!("Have its owner repair it, as `hactl why {}` advises", kinds::arguments(&service));
        let cause = Cause::new(Code::NoEndpoints, message, remedy).with_severity(origin.problem.severity);
        let short_messages = origin.short_messages.clone();
        Some(Cause { upstream: origin.problems(), short_messages, nodes: origin.nodes.clone(), ..cause })
    }

    /// Returns one link for all parents of the route, with the worst of their causes.
    fn parents_link(&self, faults: &Faults<'_>) -> Link {
        let parents = Route(&self.object).parents().take(MAX_PARENTS);
        let names = Vec::from_iter(parents.clone().map(|parent| self.display_name(parent)));
        if names.is_empty() {
            let cause = self.missing_gateway("It has no parentRefs, so no Gateway serves it").with_severity(Warning);
            return Link::new("Gateway", "none", Some(cause));
        }
        Link::new("Gateway", names.join(", "), worst(parents.filter_map(|parent| self.parent_cause(parent, faults))))
    }

    fn missing_gateway(&self, message: &str) -> Cause {
        let parents = Vec::from_iter(Route(&self.object).parents().take(2));
        let command = match parents[..] {
            [only] if self.is_local(only) => kinds::patch_spec(self.key, r#""parentRefs":[{"name":"GATEWAY"}]"#),
            _ => kinds::edit(self.key),
        };
        let remedy = format!("Create the Gateway, or name another: {command}. `kubectl get gateways -A` lists them");
        Cause::new(Code::MissingGateway, message, remedy)
    }

    fn parent_cause(&self, parent: Reference<'_>, faults: &Faults<'_>) -> Option<Cause> {
        let name = self.display_name(parent);
        let is_gateway = matches!(parent.kind(), "" | "Gateway");
        let gateway = GATEWAYS.key(self.namespace_of(parent), parent.name());
        let route = Route(&self.object);
        let known = faults.get(&gateway).into_iter().flatten();
        let fault = known
            .take_while(|_| self.cluster.budget.spend(self.key, 1 + route.hostname_count()))
            .find(|fault| is_gateway && fault.cause.problem.severity == Outage && fault.affects(route, parent));
        let inherited = fault.map(|Fault { cause, .. }| {
            let remedy = format!("Repair the Gateway, as `hactl why {}` advises", kinds::arguments(&gateway));
            Cause::new(cause.problem.code, format!("Gateway {name} cannot serve it"), remedy).caused_by(cause)
        });
        if inherited.is_some() && self.is_local(parent) {
            return inherited;
        }

        let reported = route.parent_statuses().take(MAX_PARENTS).find(|&(reported, _)| {
            self.namespace_of(reported) == self.namespace_of(parent) && reported.names_same_listeners(parent)
        });
        if let Some((_, status)) = reported {
            return self.condition_cause(status, &format!("Gateway {name}: ")).or(inherited);
        }
        // A service mesh need not report a status.
        if parent.kind() == "Service" {
            return None;
        }

        let pending = self.pending(&format!("No controller has accepted this route for {name}; check that it exists"));
        if is_gateway && self.cluster.state.get(&gateway).is_none() {
            let missing = self.missing_gateway(&format!("Gateway {name} does not exist"));
            return Some(if self.is_local(parent) { missing } else { pending.caused_by(&missing.about(&gateway)) });
        }
        Some(match fault {
            Some(fault) => pending.caused_by(&fault.cause),
            None => pending,
        })
    }

    /// Returns the worst problem in `status.conditions`, with `prefix` before its message.
    fn condition_cause(&self, status: Status<'_>, prefix: &str) -> Option<Cause> {
        let problems = [
            ("Accepted", ConditionStatus::False, Outage),
            ("Conflicted", ConditionStatus::True, Outage),
            ("ResolvedRefs", ConditionStatus::False, Outage),
            ("PartiallyInvalid", ConditionStatus::True, Degraded),
            ("Programmed", ConditionStatus::False, Outage),
        ];
        worst(problems.into_iter().filter_map(|(kind, value, severity)| {
            let found = status.conditions().find(|one| one.kind() == kind && one.status() == Some(value))?;
            let message = format!("{prefix}{} ({})", found.message(), found.reason());
            if found.observed_generation().is_some_and(|observed| observed < meta::generation(&self.object)) {
                return Some(Cause::new(Code::Starting, "The controller has not yet seen the latest change", ""));
            }

            let correct = format!("Correct what the message names: {}", kinds::edit(self.key));
            let mut cause = match found.reason() {
                "Pending" => return Some(self.pending(&message)),
                "BackendNotFound" => Cause::new(Code::MissingService, message, correct),
                "InvalidCertificateRef" => Cause::new(Code::InvalidSecret, message, correct),
                "RefNotPermitted" => {
                    let remedy = "Create a ReferenceGrant in the namespace of the target: `kubectl apply -f FILE`";
                    Cause::new(Code::NotAccepted, message, remedy)
                }
                _ => Cause::new(Code::NotAccepted, message, correct),
            };
            cause.problem.since = found.since_ms().map(|since_ms| since_ms / 1000);
            Some(cause.with_severity(severity))
        }))
    }

    fn pending(&self, message: &str) -> Cause {
        let is_late = self.cluster.elapsed_ms(self.stored.header.creation_ms) > CONTROLLER_GRACE_MS;
        let remedy =
            format!("Check that the controller of the class runs, or correct the spec: {}", kinds::edit(self.key));
        Cause::new(if is_late { Code::NotAccepted } else { Code::Starting }, message, remedy)
    }

    /// Returns the target of a `backendRef` if it is a Service of the route's namespace.
    fn local_service(&self, reference: Reference<'_>) -> Option<routing::Backend> {
        if !reference.is_service() || !self.is_local(reference) {
            return None;
        }
        let port = Port::Number(reference.port()?.try_into().ok()?);
        Some(routing::Backend { service: reference.name().to_owned(), port })
    }

    fn namespace_of<'a>(&'a self, reference: Reference<'a>) -> &'a str {
        reference.namespace().unwrap_or(&self.key.namespace)
    }

    fn is_local(&self, reference: Reference<'_>) -> bool {
        self.namespace_of(reference) == self.key.namespace
    }

    fn display_name(&self, reference: Reference<'_>) -> String {
        let name = reference.name();
        if self.is_local(reference) { name.to_owned() } else { format!("{}/{name}", self.namespace_of(reference)) }
    }
}
