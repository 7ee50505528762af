//! Diagnoses the Gateways and routes of Gateway API, whichever controller serves them.
//!
//! ```text
//! Host ─▶ Gateway ─▶ Service ─▶ Pods ─▶ Port
//! ```
//!
//! The stored status conditions tell whether an object is served. A Gateway or Service of another namespace is named,
//! but not diagnosed. Objects are read as JSON, because their definitions may be of any release.

use std::collections::BTreeMap;

use objects::meta;
use routing::Port;
use serde_json::Value;
use state::{Key, Record};

use super::Severity::{Failing, Waiting, Warning};
use super::routes::{Backends, CHAIN_COST, Sender, causes, entry_of, not_issued, total_traffic};
use super::{CONTROLLER_GRACE_MS, Cause, Cluster, Entry, Link, or_unreadable, worst};
use crate::network::ACME_ANNOTATION;
use crate::network::gateway::cache::Cache;
use crate::network::gateway::{CLASSES, GATEWAYS, GROUP, RouteKind, listeners, route};
use crate::network::hosts::{Claimant, HostClaims};
use crate::object::json::{int, items, text};
use crate::object::record;

/// The limit of the specification for a route's parents.
const MAX_PARENTS: usize = 32;

pub(super) fn diagnose(cluster: &Cluster<'_>, services: &Backends<'_>) -> Vec<Entry> {
    let resources = RouteKind::ALL.into_iter().map(|kind| kind.resource()).chain([GATEWAYS]);
    let entries = resources.flat_map(|resource| cluster.list(GROUP, resource)).map(|(key, stored)| {
        let diagnose = |object| {
            let subject = Subject { cluster, key, stored, object };
            if key.resource == GATEWAYS { subject.gateway_entry() } else { subject.route_entry(services) }
        };
        cluster.budget.entry(key, stored.body.len(), || or_unreadable(key, record::parse(stored).map(diagnose)))
    });
    entries.collect()
}

/// Adds the claims of hactl's Gateways and routes, to which an Ingress can lose a host.
pub(super) fn add_claims(cluster: &Cluster<'_>, hosts: &mut HostClaims) {
    let resources = RouteKind::ALL.into_iter().map(|kind| kind.resource()).chain([GATEWAYS]);
    for (key, stored) in resources.flat_map(|resource| cluster.list(GROUP, resource)) {
        hosts.set(key, read_claimant(cluster, key, stored));
    }
}

/// An object that is unreadable or over the budget claims nothing. Its own entry reports that.
fn read_claimant(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Claimant> {
    let object = record::parse(stored).ok()?;
    let cache = Cache::default();
    let Some(kind) = RouteKind::from_resource(&key.resource) else {
        return Claimant::of_gateway_api(cluster.state, &cache, key, &object);
    };

    let parents = route::parents(&object);
    let cost: usize = parents.iter().filter_map(|parent| cluster.state.get(parent)).map(|one| one.body.len()).sum();
    if !cluster.budget.spend(key, cost) {
        return None;
    }
    let mut claimant = Claimant::of_gateway_api(cluster.state, &cache, key, &object)?;
    claimant.attach(cluster.state, &cache, &route::attachments(cluster.state, kind, &object));
    Some(claimant)
}

/// A Gateway or a route.
struct Subject<'a> {
    cluster: &'a Cluster<'a>,
    key: &'a Key,
    stored: &'a Record,
    object: Value,
}

impl Subject<'_> {
    fn gateway_entry(&self) -> Entry {
        let class = text(&self.object, "spec.gatewayClassName");
        let status = &self.object["status"];
        let mut found = Vec::new();
        if self.cluster.state.get(&Key::new(GROUP, CLASSES, "", class)).is_none() {
            let message = format!("GatewayClass {class} does not exist, so nothing serves this Gateway");
            found.push(Failing.because("MissingClass", message));
        }

        found.extend(self.acme_cause());
        // A listener's reason is more precise than the Gateway's.
        for listener in items(status, "listeners") {
            found.extend(self.condition_cause(listener, &format!("Listener {}: ", text(listener, "name"))));
        }
        found.extend(self.condition_cause(status, ""));
        if items(status, "conditions").iter().all(|condition| condition["status"] == "Unknown") {
            found.push(self.pending(&format!("The controller of GatewayClass {class} has not accepted this Gateway")));
        }

        let address = status["addresses"][0]["value"].as_str().unwrap_or("without an address");
        Entry::new(self.key, format!("Class {class}, {address}"), worst(found))
    }

    fn acme_cause(&self) -> Option<Cause> {
        if meta::annotation(&self.object, ACME_ANNOTATION) != "true" {
            return None;
        }
        let mut secrets = listeners::certificates(&self.object).into_iter().map(|certificate| certificate.secret);
        let missing =
            secrets.find(|key| key.namespace == self.key.namespace && self.cluster.state.get(key).is_none())?;
        Some(not_issued("Gateway", &missing.name))
    }

    fn route_entry(&self, services: &Backends<'_>) -> Entry {
        let hosts = Vec::from_iter(items(&self.object, "spec.hostnames").iter().filter_map(Value::as_str));
        let hosts = if hosts.is_empty() { "*".to_owned() } else { hosts.join(", ") };
        let parents = self.parents_link();
        let events = self.cluster.events(self.key, self.stored, &["BackendFailed"]);
        let sender = Sender { cluster: self.cluster, key: self.key, events: &events };
        let is_affordable = || self.cluster.budget.spend(self.key, CHAIN_COST + hosts.len());

        let mut chains = Vec::new();
        let mut rates = BTreeMap::new();
        for rule in items(&self.object, "spec.rules").iter().take_while(|_| is_affordable()) {
            let host = Link::new("Host", format!("{hosts}{}", text(&rule["matches"][0], "path.value")), None);
            let start = vec![host, parents.clone()];
            // The backend of a finished canary release has the weight 0, and usually no pods.
            let backends = Vec::from_iter(items(rule, "backendRefs").iter().filter(|one| one["weight"] != 0));
            if backends.is_empty() {
                chains.push(start.clone());
            }

            for reference in backends.into_iter().take_while(|_| is_affordable()) {
                let mut chain = start.clone();
                if let Some(target) = self.local_service(reference) {
                    let backend = services.get(&Key::new("", "services", &self.key.namespace, &target.service));
                    chain.extend(sender.backend_links(&target, backend));
                    rates.extend(backend.and_then(|backend| Some((backend.key, backend.traffic?))));
                } else {
                    chain.push(Link::new("Backend", self.display_name(reference), None));
                }
                chains.push(chain);
            }
        }

        let found = Vec::from_iter(chains.iter().flat_map(|chain| causes(chain)).chain(parents.cause));
        Entry { traffic: total_traffic(rates), ..entry_of(self.key, hosts, chains, found) }
    }

    /// Returns one link for all parents of the route, with the worst of their causes.
    fn parents_link(&self) -> Link {
        let parents = items(&self.object, "spec.parentRefs").iter().take(MAX_PARENTS);
        let names = Vec::from_iter(parents.clone().map(|parent| self.display_name(parent)));
        if names.is_empty() {
            let cause = Warning.because("NoParent", "It has no parentRefs, so no Gateway serves it");
            return Link::new("Gateway", "none", Some(cause));
        }
        Link::new("Gateway", names.join(", "), worst(parents.filter_map(|parent| self.parent_cause(parent))))
    }

    fn parent_cause(&self, parent: &Value) -> Option<Cause> {
        let name = self.display_name(parent);
        let status = items(&self.object, "status.parents").iter().take(MAX_PARENTS).find(|status| {
            let reported = &status["parentRef"];
            self.namespace_of(reported) == self.namespace_of(parent)
                && ["name", "sectionName", "port"].into_iter().all(|field| reported[field] == parent[field])
        });
        if let Some(status) = status {
            return self.condition_cause(status, &format!("Gateway {name}: "));
        }
        // A service mesh need not report a status.
        if parent["kind"] == "Service" {
            return None;
        }

        let is_local = matches!(text(parent, "kind"), "" | "Gateway") && self.is_local(parent);
        if is_local && self.cluster.state.get(&Key::new(GROUP, GATEWAYS, &self.key.namespace, &name)).is_none() {
            return Some(Failing.because("MissingGateway", format!("Gateway {name} does not exist")));
        }
        Some(self.pending(&format!("No controller has accepted this route for {name}; check that it exists")))
    }

    /// Returns the worst problem in `status.conditions`, with `prefix` before its message.
    fn condition_cause(&self, status: &Value, prefix: &str) -> Option<Cause> {
        let problems = [
            ("Accepted", "False", "NotAccepted"),
            ("Conflicted", "True", "NotAccepted"),
            ("ResolvedRefs", "False", "InvalidReference"),
            ("PartiallyInvalid", "True", "PartiallyInvalid"),
            ("Programmed", "False", "NotProgrammed"),
        ];
        worst(problems.into_iter().filter_map(|(type_, value, reason)| {
            let found =
                items(status, "conditions").iter().find(|one| one["type"] == type_ && one["status"] == value)?;
            let message = format!("{prefix}{} ({})", text(found, "message"), text(found, "reason"));
            if int(found, "observedGeneration").is_some_and(|observed| observed < meta::generation(&self.object)) {
                return Some(Waiting.because("Pending", "The controller has not yet seen the latest change"));
            }
            Some(if found["reason"] == "Pending" { self.pending(&message) } else { Failing.because(reason, message) })
        }))
    }

    fn pending(&self, message: &str) -> Cause {
        let is_late = self.cluster.elapsed_ms(self.stored.header.creation_ms) > CONTROLLER_GRACE_MS;
        let severity = if is_late { Failing } else { Waiting };
        severity.because("Pending", message)
    }

    /// Returns the target of a `backendRef` if it is a Service of the route's namespace.
    fn local_service(&self, reference: &Value) -> Option<routing::Backend> {
        let is_service = text(reference, "group").is_empty() && matches!(text(reference, "kind"), "" | "Service");
        if !is_service || !self.is_local(reference) {
            return None;
        }
        let port = Port::Number(int(reference, "port")?.try_into().ok()?);
        Some(routing::Backend { service: text(reference, "name").to_owned(), port })
    }

    fn namespace_of<'a>(&'a self, reference: &'a Value) -> &'a str {
        reference["namespace"].as_str().unwrap_or(&self.key.namespace)
    }

    fn is_local(&self, reference: &Value) -> bool {
        self.namespace_of(reference) == self.key.namespace
    }

    fn display_name(&self, reference: &Value) -> String {
        let name = text(reference, "name");
        if self.is_local(reference) { name.to_owned() } else { format!("{}/{name}", self.namespace_of(reference)) }
    }
}
