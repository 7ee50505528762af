//! The path that Ingresses, Gateways and routes share.
//!
//! ```text
//! translate ─▶ admit_candidate: budget, claims, Secrets ─▶ (all changed objects) ─▶ publish: lost hosts, item, results
//! ```

use std::collections::{BTreeMap, BTreeSet};

use control::network::hosts::{self, Claimant, ResolvedIngress};
use control::network::{self, ingress};
use control::object::record;
use k8s_openapi::api::networking::v1::Ingress;
use routing::Route;
use routing::gateway::{Gateway, ListenerProtocol, RouteSet};
use rpc::pb::feed_item::Item;
use state::resource::SECRETS;
use state::{Key, Record, Revision, State};

use super::model::Model;
use super::{FeedCompiler, byte_charge};
use crate::network::budget::FeedCost;
use crate::network::desired_status::{DesiredStatus, Translation};
use crate::network::keys;
use crate::network::results::CertificateUser;

/// The cost of a claim and its grant, in addition to the name, in bytes.
const GRANT_BYTES: usize = 128;

/// A translated object that has yet to be charged to its namespace.
pub(super) struct Candidate<'a> {
    pub record: &'a Record,
    /// `None` for an object that only holds claims, such as a route that no listener admits.
    pub model: Option<Model>,
    pub claimant: Option<Claimant>,
    /// The TLS Secrets of its own namespace that it names, with their hosts.
    pub certificates: BTreeMap<Key, BTreeSet<String>>,
}

/// An object within the budget of its namespace.
pub(super) struct Served {
    revision: Revision,
    model: Model,
    certificates: BTreeMap<Key, BTreeSet<String>>,
}

impl Candidate<'_> {
    fn charge(&self) -> FeedCost {
        let names = self.claimant.iter().flat_map(Claimant::names);
        let grants: usize = names.map(|name| name.len() + GRANT_BYTES).sum();
        let mut charge = byte_charge(self.record, self.model.as_ref().map_or(0, Model::cost) + grants);
        if self.model.as_ref().is_some_and(Model::has_priority) {
            charge.created = 0;
        }
        charge
    }
}

fn ingress_certificates(namespace: &str, route: &Route) -> BTreeMap<Key, BTreeSet<String>> {
    let mut certificates = BTreeMap::<Key, BTreeSet<String>>::new();
    for listener in route.listeners.iter().filter(|listener| !listener.secret.is_empty()) {
        let secret = SECRETS.key(namespace, &listener.secret);
        certificates.entry(secret).or_default().extend(listener.hosts.iter().cloned());
    }
    certificates
}

fn close_listeners(mut gateway: Gateway, lost: &BTreeSet<String>) -> Gateway {
    for listener in gateway.listeners.iter_mut().filter(|listener| lost.contains(&listener.host)) {
        listener.protocol = ListenerProtocol::Closed;
        listener.secrets.clear();
    }
    gateway
}

/// Returns `None` if no attachment has a host left.
fn remove_hosts(mut set: RouteSet, lost: &BTreeSet<String>) -> Option<RouteSet> {
    set.attachments.retain_mut(|attachment| {
        attachment.hosts.retain(|host| !lost.contains(host));
        !attachment.hosts.is_empty()
    });
    (!set.attachments.is_empty()).then_some(set)
}

impl FeedCompiler {
    pub(super) fn compile_ingress(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        // A damaged Ingress gets no routes. The Ingress controller reports it.
        let object = current.and_then(|current| record::decode::<Ingress>(current).ok());
        let object = object.filter(|ingress| network::is_builtin_ingress(state, ingress));
        self.dependencies.set(key, object.iter().flat_map(ingress::dependencies).collect());

        let candidate = current.zip(object).map(|(record, ingress)| {
            let route = self.translate_ingress(state, key, &ingress);
            Candidate {
                record,
                claimant: Some(Claimant::of_ingress(&ingress, record.created)),
                certificates: ingress_certificates(&key.namespace, &route),
                model: Some(Model::Ingress(route.into())),
            }
        });
        self.admit_candidate(state, key, candidate);
    }

    fn translate_ingress(&mut self, state: &State, key: &Key, ingress: &Ingress) -> Route {
        let ingress::Translation { route, errors, warnings } = ingress::translate(state, ingress);
        if !errors.is_empty() {
            self.warn(key, "NotServed", errors.join("; "));
        } else if !warnings.is_empty() {
            self.warn(key, "AnnotationIgnored", warnings.join("; "));
        }
        route
    }

    /// Replaces or removes an object, whose item [`Self::publish`] then sets. Returns whether it fits the budget.
    pub(super) fn admit_candidate(&mut self, state: &State, key: &Key, candidate: Option<Candidate<'_>>) -> bool {
        let candidate = candidate.filter(|candidate| candidate.model.is_some() || candidate.claimant.is_some());
        let is_admitted = self.admit(key, candidate.as_ref().map(Candidate::charge));
        let mut candidate = candidate.filter(|_| is_admitted);
        self.hosts.set(key, candidate.as_mut().and_then(|candidate| candidate.claimant.take()));

        let mut secrets = BTreeSet::new();
        self.served.remove(key);
        if let Some(Candidate { record, model: Some(model), certificates, .. }) = candidate {
            secrets = model.secrets(&key.namespace);
            self.served.insert(key.clone(), Served { revision: record.revision, model, certificates });
        }
        self.set_secrets(state, key, secrets);
        self.unpublished.insert(key.clone());
        is_admitted
    }

    /// Resolves the ownership of hosts, and updates the items and results of the objects that have changed.
    pub(super) fn publish(&mut self, state: &State) {
        let mut changed = std::mem::take(&mut self.unpublished);
        changed.extend(self.hosts.resolve());
        for (name, grant) in self.hosts.take_changed_grants() {
            self.items.set(&format!("host/{name}"), grant.map(rpc::routes::encode_grant));
        }
        for key in changed {
            let item = self.resolve_item(&key);
            if let Some(item_key) = keys::of_object(&key) {
                self.items.set(&item_key, item);
            }
            match self.certificate_user(&key) {
                Some(user) => self.results.certificates.insert(key.clone(), user),
                None => self.results.certificates.remove(&key),
            };
            if key.group == network::GROUP {
                self.set_ingress_status(&key);
            }
            self.outdated_statuses.insert(key);
        }
        self.update_statuses(state);
    }

    /// Lists an Ingress for the status writer while it has overtaken claims.
    fn set_ingress_status(&mut self, key: &Key) {
        self.results.statuses.remove(key);
        if let Some(&Served { revision, .. }) = self.served.get(key)
            && !self.hosts.overtaken(key).is_empty()
        {
            let status = DesiredStatus { revision, translation: Translation::Ingress, ..DesiredStatus::default() };
            self.results.statuses.insert(key.clone(), status);
        }
    }

    fn resolve_item(&mut self, key: &Key) -> Option<Item> {
        let lost = self.hosts.lost_hosts(key);
        let mut message = lost.first().map(|host| hosts::conflict_message(host));
        let mut routes = None;
        let item = match self.served.get(key).map(|served| &served.model) {
            Some(Model::Ingress(route)) => {
                let ResolvedIngress { route, conflict } = self.hosts.resolve_ingress(key, route)?;
                message = conflict;
                Some(rpc::routes::encode_ingress(&route))
            }
            Some(Model::Gateway(gateway)) => {
                Some(rpc::routes::encode_gateway(&close_listeners(gateway.clone(), &lost)))
            }
            Some(Model::Routes(set)) => {
                routes = remove_hosts(set.clone(), &lost);
                routes.as_ref().map(rpc::routes::encode_route_set)
            }
            None => None,
        };

        self.index_routes(key, &routes.unwrap_or_default());
        if let Some(message) = message {
            self.warn(key, "HostAlreadyClaimed", message);
        }
        item
    }

    fn certificate_user(&self, key: &Key) -> Option<CertificateUser> {
        let served = self.served.get(key).filter(|served| !served.certificates.is_empty())?;
        let mut secrets = served.certificates.clone();
        for hosts in secrets.values_mut() {
            hosts.retain(|host| !host.is_empty() && !self.hosts.has_lost_certificate(key, host));
        }
        Some(CertificateUser { revision: served.revision, secrets })
    }
}
