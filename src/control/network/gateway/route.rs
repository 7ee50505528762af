//! Attaches an HTTPRoute, a GRPCRoute or a TLSRoute to the listeners that admit it, and computes its status.
//!
//! Attachment does not depend on the health of a listener, so a route is accepted before its certificate exists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use objects::meta;
use routing::gateway::{Attachment, RouteSet};
use routing::{Route, host};
use serde_json::{Value, json};
use state::{Key, State};

use super::cache::Cache;
use super::fields::{Field, MAX_ITEMS};
use super::listeners::Listener;
use super::references::{self, Resolver};
use super::status::{Entry, PARENTS, Problem, Update, accepted, condition};
use super::{GROUP, RouteKind, rules};
use crate::object::json::items;

/// The model of a route, and what its status is computed from.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Translation {
    /// The route, before conflicts with other namespaces are resolved. `None`: no listener of hactl admits it.
    pub model: Option<RouteSet>,
    /// The Gateways and listener names whose `attachedRoutes` count the route. It is empty if all rules are closed.
    pub listeners: BTreeSet<(Key, String)>,
    /// The backend Services that exist and may be used. It is empty without a model.
    pub services: BTreeSet<Key>,
    /// The keys on which the translation [depends](super).
    pub dependencies: BTreeSet<Key>,
    parents: Vec<Parent>,
    /// Why no rule is served.
    rejection: Option<Problem>,
    /// Why single rules are closed.
    invalid: Vec<Problem>,
    unresolved: Option<Problem>,
}

/// What only the comparison with other objects tells about a route.
#[derive(Clone, Copy, Debug)]
pub struct Observed<'a> {
    /// Its host names that belong to another namespace.
    pub lost_hosts: &'a BTreeSet<String>,
    /// The explanation, if it exceeds the limits of its namespace.
    pub over_limit: Option<&'a str>,
}

/// An entry of `spec.parentRefs` that names a Gateway of hactl.
#[derive(Clone, Debug, PartialEq)]
struct Parent {
    reference: Value,
    /// The route's host names that the parent serves, or why it does not admit the route.
    hosts: Result<BTreeSet<String>, Problem>,
}

/// The route's host names, by Gateway and listener name.
type Attachments = BTreeMap<(Key, String), Vec<String>>;

/// Returns the valid names of a route's `spec.hostnames`.
pub fn hostnames(route: &Value) -> Vec<String> {
    let names = Field::spec(&route["spec"]).at("hostnames").items(MAX_ITEMS);
    names.iter().filter_map(|name| name.host().ok()).collect()
}

/// Returns the Gateways that a route names, of any class.
pub fn parents(route: &Value) -> BTreeSet<Key> {
    let namespace = meta::namespace(route);
    let all = items(route, "spec.parentRefs").iter().take(PARENTS.limit);
    all.filter_map(|reference| references::target(reference, GROUP, "Gateway", namespace)).collect()
}

/// Returns the Services that a route names, even those that it may not use.
pub fn backends(route: &Value) -> BTreeSet<Key> {
    let namespace = meta::namespace(route);
    let rules = items(route, "spec.rules").iter().take(MAX_ITEMS);
    let all = rules.flat_map(|rule| items(rule, "backendRefs").iter().take(MAX_ITEMS));
    all.filter_map(|reference| references::target(reference, "", "Service", namespace)).collect()
}

/// Returns whether `service` is in the namespace of a route, or a ReferenceGrant lets the route use it.
pub fn may_use(state: &State, cache: &Cache, kind: RouteKind, route: &Value, service: &Key) -> bool {
    Resolver::new(state, kind.kind(), route).with_cache(cache).check_grant("Service", service, "").is_ok()
}

/// Returns whether a route names a Gateway of hactl, whether or not that admits it.
pub fn is_builtin(state: &State, cache: &Cache, route: &Value) -> bool {
    let mut resolver = Resolver::new(state, "", route).with_cache(cache);
    parents(route).iter().any(|gateway| builtin_gateway(&mut resolver, gateway).is_some())
}

fn builtin_gateway(resolver: &mut Resolver<'_>, key: &Key) -> Option<Arc<Value>> {
    let gateway = resolver.object(key)?;
    resolver.builtin_class(&gateway)?;
    Some(gateway)
}

/// Translates a route of `kind`. Its rules are read only if it names a Gateway of hactl.
pub fn translate(state: &State, kind: RouteKind, route: &Value) -> Translation {
    translate_cached(state, &Cache::default(), kind, route)
}

/// Like [`translate`], for one of many objects of the same state.
pub fn translate_cached(state: &State, cache: &Cache, kind: RouteKind, route: &Value) -> Translation {
    let mut resolver = Resolver::new(state, kind.kind(), route).with_cache(cache);
    let (parents, attachments) = attach(&mut resolver, kind, route);
    if parents.is_empty() {
        return Translation { dependencies: resolver.dependencies, ..Translation::default() };
    }

    let spec = Field::spec(&route["spec"]);
    let mut rejection = check(&spec, kind).err();
    let rules = rules::translate(&mut resolver, kind, &spec.at("rules"), rejection.as_ref());
    if rejection.is_none() && rules.invalid.len() == rules.routes.len() {
        rejection = rules.invalid.first().cloned();
    }

    let listeners = if rejection.is_none() { attachments.keys().cloned().collect() } else { BTreeSet::new() };
    let is_attached = !attachments.is_empty();
    Translation {
        listeners,
        model: if is_attached { Some(model(route, attachments, rules.routes)) } else { None },
        services: if is_attached { rules.services } else { BTreeSet::new() },
        dependencies: resolver.dependencies,
        parents,
        rejection,
        invalid: rules.invalid,
        unresolved: rules.unresolved,
    }
}

/// Returns the listeners that admit a route, without reading its rules.
pub fn attachments(state: &State, kind: RouteKind, route: &Value) -> Vec<Attachment> {
    let (_, attachments) = attach(&mut Resolver::new(state, kind.kind(), route), kind, route);
    model(route, attachments, Vec::new()).attachments
}

fn model(route: &Value, attachments: Attachments, routes: Vec<Route>) -> RouteSet {
    let created_ms = super::created_ms(route);
    let attachments = attachments.into_iter().map(|((gateway, listener), hosts)| Attachment {
        gateway: format!("{}/{}", gateway.namespace, gateway.name),
        listener,
        hosts,
    });
    let routes = routes.into_iter().map(|route| Route { created_ms, ..route });
    RouteSet { attachments: attachments.collect(), routes: routes.collect() }
}

/// Checks the fields that concern all rules.
fn check(spec: &Field<'_>, kind: RouteKind) -> Result<(), Problem> {
    for name in spec.at("hostnames").list(MAX_ITEMS)? {
        name.host()?;
    }
    spec.at("parentRefs").check_list(PARENTS.limit)?;
    spec.at("rules").check_list(if kind == RouteKind::Tls { 1 } else { MAX_ITEMS })
}

fn attach(resolver: &mut Resolver<'_>, kind: RouteKind, route: &Value) -> (Vec<Parent>, Attachments) {
    let spec = Field::spec(&route["spec"]);
    let mut hosts = BTreeSet::from_iter(hostnames(route));
    // A route whose names are all malformed must not serve every host.
    let declared = spec.at("hostnames");
    if !declared.is_set() || declared.value.as_array().is_some_and(Vec::is_empty) {
        hosts.insert(String::new());
    }

    let mut parents = Vec::<Parent>::new();
    let mut attachments = Attachments::new();
    for field in spec.at("parentRefs").items(PARENTS.limit) {
        let Some(key) = references::target(field.value, GROUP, "Gateway", resolver.namespace) else { continue };
        let Some(gateway) = builtin_gateway(resolver, &key) else {
            continue;
        };
        let reference = status_reference(field.value);
        if parents.iter().any(|parent| parent.reference == reference) {
            continue;
        }

        let admits = |listener: &Listener<'_>| listener.admits(resolver, kind, &key);
        let selected = select(&field, Listener::all(&gateway), admits, &hosts);
        for (listener, hosts) in selected.iter().flatten() {
            attachments.insert((key.clone(), listener.clone()), hosts.clone());
        }
        parents.push(Parent { reference, hosts: selected.map(|all| all.into_values().flatten().collect()) });
    }
    (parents, attachments)
}

/// Returns the listeners that a parent reference selects, by name, each with those of `hosts` that it serves.
fn select<'a>(
    reference: &Field<'_>,
    mut listeners: Vec<Listener<'a>>,
    admits: impl FnMut(&Listener<'a>) -> bool,
    hosts: &BTreeSet<String>,
) -> Result<BTreeMap<String, Vec<String>>, Problem> {
    listeners.retain(|listener| listener.is_named_by(reference.value));
    if listeners.is_empty() {
        return Err(reference.problem("NoMatchingParent", "the Gateway has no listener with this name and port"));
    }

    listeners.retain(admits);
    if listeners.is_empty() {
        let message = "no listener allows routes of this kind from this namespace; see its allowedRoutes";
        return Err(reference.problem("NotAllowedByListeners", message));
    }

    let mut selected = BTreeMap::new();
    for listener in listeners {
        let Ok(own) = &listener.host else { continue };
        let common = Vec::from_iter(hosts.iter().filter(|name| host::intersect(own, name).is_some()).cloned());
        if !common.is_empty() {
            selected.insert(listener.name.to_owned(), common);
        }
    }
    if selected.is_empty() {
        return Err(reference.problem("NoMatchingListenerHostname", "no listener serves any of spec.hostnames"));
    }
    Ok(selected)
}

/// Returns a parent reference with the defaults that the CRD would add to the status.
fn status_reference(given: &Value) -> Value {
    let mut reference = json!({"group": GROUP, "kind": "Gateway"});
    for member in ["namespace", "name", "sectionName", "port"] {
        if !given[member].is_null() {
            reference[member] = given[member].clone();
        }
    }
    reference
}

impl Parent {
    /// Returns the problem of its first lost host, and whether all of its hosts are lost.
    fn conflict(&self, lost: &BTreeSet<String>) -> Option<(Problem, bool)> {
        let hosts = self.hosts.as_ref().ok()?;
        Some((Problem::lost_host(hosts.intersection(lost).next()?), hosts.is_subset(lost)))
    }
}

impl Translation {
    /// Returns the new `status` of the route, or `None` if it is up to date. It does not read [`Self::model`].
    pub fn status(&self, route: &Value, observed: &Observed<'_>, now: Timestamp) -> Option<Value> {
        let over_limit = observed.over_limit.map(Problem::over_limit);
        let conflicts = Vec::from_iter(self.parents.iter().map(|parent| parent.conflict(observed.lost_hosts)));
        let messages = Vec::from_iter(self.invalid.iter().map(|problem| problem.message.as_str()));
        // Gateway API prescribes the first two words.
        let message = format!("Dropped Rule, whose requests get the status 500: {}", messages.join("; "));
        let dropped = Problem { reason: "UnsupportedValue", message };

        let mut entries = Vec::new();
        for (parent, conflict) in self.parents.iter().zip(&conflicts) {
            let note = conflict.as_ref().map(|(problem, _)| problem);
            let loss = if matches!(conflict, Some((_, true))) { note } else { None };
            let rejection = parent.hosts.as_ref().err().or(self.rejection.as_ref()).or(over_limit.as_ref()).or(loss);

            let mut conditions = vec![accepted(rejection, note), condition("ResolvedRefs", self.unresolved.as_ref())];
            if rejection.is_none() && !self.invalid.is_empty() {
                conditions.push(dropped.raise("PartiallyInvalid"));
            }
            entries.push(Entry { reference: parent.reference.clone(), conditions });
        }
        Update { object: route, now }.entries(&PARENTS, entries)
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let detached = self.parents.iter().filter_map(|parent| parent.hosts.as_ref().err());
        let mut warnings =
            Vec::from_iter(detached.map(|problem| format!("the route is not attached: {}", problem.message)));
        match &self.rejection {
            Some(problem) => warnings.push(problem.warning("route")),
            None => warnings.extend(self.invalid.iter().map(|problem| problem.warning("rule"))),
        }
        warnings
    }
}
