//! The document of `/hactl/v1/applications`: the part of the diagnosis of all applications that one user may see.
//!
//! **Invariant:** an entry is shown or counted only if the user may list the objects from which it was derived.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::auth::authorizer::{AuthorizationAttributes, UserIdentity};
use control::diagnosis::{self, Entry, FirstSeen, RequestRate, WORKLOAD_RESOURCES};
use control::network::gateway;
use control::what_if::WhatIfReport;
use problem::{Problem, Severity, Subject};
use serde::Serialize;
use state::resource::{AUTOSCALERS, CLAIMS, EVENTS, INGRESSES, JOBS, NODES, PODS, SERVICES};
use state::{Key, Resource};

use super::backend::SubjectFilter;
use super::why;
use crate::context::ApiServer;
use crate::request::query::QueryParams;

/// Maximum number of entries in one response.
const MAX_ITEMS: usize = 500;

/// The resources that an entry reveals in addition to pods and Events, by the entry's resource. That of
/// a workload also reveals its own resource.
const REVEALED: [(&str, &[Resource<'static>]); 9] = [
    ("cronjobs", &[JOBS]),
    ("services", &[SERVICES]),
    ("ingresses", &[SERVICES, INGRESSES]),
    ("gateways", &[gateway::GATEWAYS]),
    ("httproutes", &[SERVICES, gateway::HTTP_ROUTES]),
    ("grpcroutes", &[SERVICES, gateway::GRPC_ROUTES]),
    ("tlsroutes", &[SERVICES, gateway::TLS_ROUTES]),
    ("persistentvolumeclaims", &[CLAIMS]),
    ("horizontalpodautoscalers", &[AUTOSCALERS]),
];

/// Iterates over the resources that a user must be able to list to see the diagnosis of `resource`.
pub(super) fn revealed_by(resource: &str) -> impl Iterator<Item = Resource<'static>> {
    let own = REVEALED.into_iter().filter(move |(of, _)| *of == resource).flat_map(|(_, revealed)| revealed).copied();
    let itself = WORKLOAD_RESOURCES.into_iter().chain([NODES]).filter(move |of| of.name == resource);
    [PODS, EVENTS].into_iter().chain(own).chain(itself)
}

/// See `docs/reference/cluster-api.md`.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Document {
    complete: bool,
    age_seconds: u64,
    workloads: usize,
    failing_workloads: usize,
    traffic: RequestRate,
    items: Vec<Entry>,
    omitted: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    problems: Option<Vec<Problem>>,
}

/// What one user may list.
pub(super) struct Visibility<'a> {
    server: &'a ApiServer,
    user: &'a UserIdentity,
    /// The decisions so far, by namespace and resource.
    decisions: BTreeMap<(String, Resource<'static>), bool>,
}

impl Visibility<'_> {
    fn may_list(&mut self, namespace: &str, resource: Resource<'static>) -> bool {
        *self.decisions.entry((namespace.to_owned(), resource)).or_insert_with(|| {
            let attributes =
                AuthorizationAttributes { namespace: namespace.into(), ..super::list_permission(resource) };
            self.server.check_permission(self.user, &attributes).is_ok()
        })
    }

    /// Returns whether the user may see the entries of a resource. The empty namespace stands for all.
    pub fn shows(&mut self, namespace: &str, resource: &str) -> bool {
        revealed_by(resource).all(|resource| self.may_list("", resource) || self.may_list(namespace, resource))
    }

    fn shows_workloads(&mut self, namespace: &str) -> bool {
        WORKLOAD_RESOURCES.iter().all(|resource| self.shows(namespace, resource.name))
    }

    /// Returns whether the user sees another entry that reports the same failure.
    fn is_covered(&mut self, entry: &Entry) -> bool {
        match entry.covered_by {
            Some("pods") => self.shows_workloads(&entry.namespace),
            Some(other) => self.shows(&entry.namespace, other),
            None => false,
        }
    }
}

/// Returns the filter that gives the status the same permissions as this document.
pub(super) fn subject_filter(server: Arc<ApiServer>, user: UserIdentity) -> SubjectFilter {
    Box::new(move |subjects: &mut BTreeSet<Subject>| {
        let mut visibility = Visibility { server: &server, user: &user, decisions: BTreeMap::new() };
        // A kind that is not diagnosed needs only the permissions that all kinds need.
        subjects.retain(|one| visibility.shows(&one.namespace, diagnosis::resource_of(one).unwrap_or("pods")));
    })
}

/// Removes the sites whose Ingress, route or Service the user may not list.
pub(super) fn redact_sites(server: &ApiServer, user: &UserIdentity, report: &mut WhatIfReport) {
    let mut visibility = Visibility { server, user, decisions: BTreeMap::new() };
    report.redact_sites(|subject| {
        let Some(resource) = diagnosis::resource_of(subject) else { return false };
        let Some(group) = diagnosis::group_of(resource) else { return false };
        let resource = Resource::new(group, resource);
        visibility.may_list("", resource) || visibility.may_list(&subject.namespace, resource)
    });
}

/// Returns the key if the parameters name one object. Only a node has no namespace.
fn single_object(namespace: &str, resource: &str, name: &str) -> Option<Key> {
    let group = diagnosis::group_of(resource)?;
    let is_complete = !name.is_empty() && namespace.is_empty() == (resource == "nodes");
    is_complete.then(|| Resource::new(group, resource).key(namespace, name))
}

/// Selects the entries for a request. The cost is proportional to the number of all entries.
pub(super) fn document(
    server: &ApiServer,
    user: &UserIdentity,
    query: &QueryParams,
    entries: &[Entry],
    age: Duration,
) -> Document {
    let [namespace, resource, name] = ["namespace", "resource", "name"].map(|parameter| query.get(parameter));
    let mut visibility = Visibility { server, user, decisions: BTreeMap::new() };
    let complete = visibility.shows_workloads(namespace)
        && REVEALED.iter().all(|(resource, _)| visibility.shows(namespace, resource));
    let mut document = Document { complete, age_seconds: age.as_secs(), ..Document::default() };

    let mut on_demand;
    let mut selected = Vec::from_iter(entries.iter().filter(|entry| {
        let filters = [(namespace, &entry.namespace), (resource, &entry.resource), (name, &entry.name)];
        filters.iter().all(|(wanted, actual)| wanted.is_empty() || wanted == actual)
    }));
    if let Some(key) = single_object(namespace, resource, name) {
        let state = server.config.replica.local_state();
        let mut first_seen = FirstSeen::from_entries(entries, (server.config.now)().as_second());
        if selected.is_empty() && resource != "nodes" && visibility.shows(namespace, resource) {
            on_demand = diagnosis::diagnose_object(&state, &key, (server.config.now)().as_millisecond());
            first_seen.stamp_entries(std::slice::from_mut(&mut on_demand));
            selected.push(&on_demand);
        }
        let mut problems = why::problems(&mut visibility, &state, &key, selected.first().copied(), entries);
        if visibility.shows(namespace, resource) {
            first_seen.stamp(&mut problems);
        }
        document.problems = Some(problems);
    }

    for entry in selected {
        if !visibility.shows(&entry.namespace, &entry.resource) {
            continue;
        }

        if entry.is_workload() {
            document.workloads += 1;
            document.failing_workloads += usize::from(entry.severity() >= Some(Severity::Degraded));
        } else if entry.resource == "services"
            && let Some(rate) = entry.traffic
        {
            document.traffic.requests += rate.requests;
            document.traffic.errors += rate.errors;
        }

        let is_listed = if namespace.is_empty() {
            entry.cause.is_some() && !visibility.is_covered(entry)
        } else {
            entry.cause.is_some() || !entry.is_workload()
        };
        if is_listed && document.items.len() < MAX_ITEMS {
            let mut item = entry.clone();
            if name.is_empty() || namespace.is_empty() {
                item.chains.truncate(1);
            }
            document.items.push(item);
        } else if is_listed {
            document.omitted += 1;
        }
    }
    document
}
