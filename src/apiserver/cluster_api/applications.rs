//! The document of `/hactl/v1/applications`: the part of the diagnosis of all applications that one user may see.
//!
//! **Invariant:** an entry is shown or counted only if the user may list the objects from which it was derived.

use std::collections::BTreeMap;
use std::time::Duration;

use control::auth::authorizer::{AuthorizationAttributes, UserIdentity};
use control::diagnosis::{Entry, RequestRate, Severity, WORKLOAD_RESOURCES};
use control::network::gateway;
use serde::Serialize;

use crate::context::ApiServer;
use crate::request::query::QueryParams;

/// Maximum number of entries in one response.
const MAX_ITEMS: usize = 500;

/// The groups and resources that an entry reveals in addition to pods and Events, by the entry's resource. That of
/// a workload also reveals its own resource.
const REVEALED: [(&str, &[(&str, &str)]); 9] = [
    ("cronjobs", &[("batch", "jobs")]),
    ("services", &[("", "services")]),
    ("ingresses", &[("", "services"), ("networking.k8s.io", "ingresses")]),
    ("gateways", &[(gateway::GROUP, "gateways")]),
    ("httproutes", &[("", "services"), (gateway::GROUP, "httproutes")]),
    ("grpcroutes", &[("", "services"), (gateway::GROUP, "grpcroutes")]),
    ("tlsroutes", &[("", "services"), (gateway::GROUP, "tlsroutes")]),
    ("persistentvolumeclaims", &[("", "persistentvolumeclaims")]),
    ("horizontalpodautoscalers", &[("autoscaling", "horizontalpodautoscalers")]),
];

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
}

/// What one user may list.
struct Visibility<'a> {
    server: &'a ApiServer,
    user: &'a UserIdentity,
    /// The decisions so far, by namespace and resource.
    decisions: BTreeMap<(&'a str, &'a str), bool>,
}

impl<'a> Visibility<'a> {
    fn may_list(&mut self, namespace: &'a str, group: &str, resource: &'a str) -> bool {
        *self.decisions.entry((namespace, resource)).or_insert_with(|| {
            let attributes = AuthorizationAttributes {
                group: group.into(),
                namespace: namespace.into(),
                ..super::list_permission(resource)
            };
            self.server.check_permission(self.user, &attributes).is_ok()
        })
    }

    /// Returns whether the user may see the entries of a resource. The empty namespace stands for all.
    fn shows(&mut self, namespace: &'a str, resource: &str) -> bool {
        let own = REVEALED.iter().filter(|(of, _)| *of == resource).flat_map(|(_, revealed)| *revealed);
        let workload = WORKLOAD_RESOURCES.iter().filter(|(_, of)| *of == resource);
        let mut revealed = [("", "pods"), ("", "events")].iter().chain(own).chain(workload);
        revealed
            .all(|(group, resource)| self.may_list("", group, resource) || self.may_list(namespace, group, resource))
    }

    fn shows_workloads(&mut self, namespace: &'a str) -> bool {
        WORKLOAD_RESOURCES.iter().all(|(_, resource)| self.shows(namespace, resource))
    }

    /// Returns whether the user sees another entry that reports the same failure.
    fn is_covered(&mut self, entry: &'a Entry) -> bool {
        match entry.covered_by {
            Some("pods") => self.shows_workloads(&entry.namespace),
            Some(other) => self.shows(&entry.namespace, other),
            None => false,
        }
    }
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

    for entry in entries {
        let filters = [(namespace, &entry.namespace), (resource, &entry.resource), (name, &entry.name)];
        let is_selected = filters.iter().all(|(wanted, actual)| wanted.is_empty() || wanted == actual);
        if !is_selected || !visibility.shows(&entry.namespace, &entry.resource) {
            continue;
        }

        if entry.is_workload() {
            document.workloads += 1;
            document.failing_workloads += usize::from(entry.severity() == Some(Severity::Failing));
        } else if let Some(rate) = entry.traffic.filter(|_| entry.resource == "services") {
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
