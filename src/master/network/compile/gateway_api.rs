//! Compiles the objects of Gateway API, and collects what their statuses say about other objects.
//!
//! An object of another implementation gets no item. Its desired status only removes the entries of hactl.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use control::controllers::network::gateway::{service_key, service_of};
use control::network::gateway::{CLASSES, GATEWAYS, RouteKind, TLS_POLICIES, backend_tls, class, listeners, route};
use control::network::hosts::Claimant;
use control::object::{json, private, record};
use routing::gateway::{BackendTlsPolicy, PolicyTarget, RouteSet};
use serde_json::Value;
use state::resource::SERVICES;
use state::{Key, Record, Resource, State};

use super::model::{Model, qualified_key};
use super::routes::Candidate;
use super::{FeedCompiler, byte_charge, item_key};
use crate::network::budget::{self, FeedCost};
use crate::network::desired_status::{DesiredStatus, Translation};

/// This many bytes of a route's JSON are estimated to cost one byte of the feed.
const JSON_BYTES_PER_BYTE: usize = 4;
/// The estimated cost of a regular expression, in bytes.
const PATTERN_ESTIMATE_BYTES: usize = 512;
/// The cost of the TLS configurations that the edge builds for a valid policy, in bytes.
const TLS_CLIENT_BYTES: usize = 16 << 10;

/// A readable object.
#[derive(Clone, Copy)]
struct Source<'a> {
    key: &'a Key,
    record: &'a Record,
    object: &'a Value,
}

fn own_certificates(Source { key, object, .. }: Source<'_>) -> BTreeMap<Key, BTreeSet<String>> {
    let mut certificates = BTreeMap::<Key, BTreeSet<String>>::new();
    for certificate in listeners::certificates(object) {
        if certificate.secret.namespace == key.namespace {
            certificates.entry(certificate.secret).or_default().insert(certificate.host);
        }
    }
    certificates
}

/// Returns a low estimate of a route's cost that depends on no other object, or `None` if the route is unreadable.
fn estimate(stored: &Record) -> Option<FeedCost> {
    let mut object = record::parse(stored).ok()?;
    // What the leader writes must not count, or its write could reverse the decision that has caused it.
    object.as_object_mut()?.remove("status");
    object.get_mut("metadata")?.as_object_mut()?.remove("resourceVersion");
    json::set_entry(&mut object, "metadata.annotations", private::CLAIMS, "".into());

    let text = object.to_string();
    let patterns = text.matches(r#""RegularExpression""#).count();
    Some(byte_charge(stored, text.len() / JSON_BYTES_PER_BYTE + patterns * PATTERN_ESTIMATE_BYTES))
}

impl FeedCompiler {
    /// Updates the estimated cost of the object `key`, if it is a route.
    pub(super) fn estimate_route(&mut self, state: &State, key: &Key) {
        if RouteKind::from_resource(Resource::of(key)).is_some() {
            self.estimates.charge(key, state.get(key).and_then(|stored| estimate(stored)));
        }
    }

    /// Leaves out a route without translating it. No change of what it refers to causes any work for it.
    fn skip_route(&mut self, state: &State, source: Source<'_>) {
        self.dependencies.set(source.key, BTreeSet::new());
        self.admit_candidate(state, source.key, None);
        self.warn(source.key, "NetworkLimitExceeded", budget::rejection_message(&source.key.resource));
        self.set_status(source, Translation::Route(Arc::default()), false);
    }

    pub(super) fn compile_gateway_api(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        let object = current.and_then(|current| record::parse(current).ok());
        let source = current.zip(object.as_ref()).map(|(record, object)| Source { key, record, object });
        self.results.statuses.remove(key);
        if source.is_none() {
            self.dependencies.set(key, BTreeSet::new());
        }

        match (Resource::of(key), source) {
            (CLASSES, Some(source)) => {
                self.dependencies.set(key, [class::definition()].into());
                self.set_status(source, Translation::Class, true);
            }
            (GATEWAYS, Some(source)) => self.compile_gateway(state, source),
            (TLS_POLICIES, Some(source)) => self.compile_tls_policy(state, source),
            (TLS_POLICIES, None) => self.remove_tls_policy(state, key),
            (_, Some(source)) if self.estimates.is_rejected(key) => self.skip_route(state, source),
            (resource, Some(source)) => {
                if let Some(kind) = RouteKind::from_resource(resource) {
                    self.compile_route(state, kind, source);
                }
            }
            (_, None) => {
                self.admit_candidate(state, key, None);
            }
        }

        if key.resource == GATEWAYS.name {
            self.compile(state, &service_key(key));
        }
    }

    fn compile_gateway(&mut self, state: &State, source: Source<'_>) {
        let Source { key, record, object } = source;
        let is_valid = |secret: &Key| self.secret_checks.is_valid(state, secret, self.encryptor.as_deref());
        let mut translation = listeners::translate_cached(state, &self.cache, object, &is_valid);
        translation.dependencies.insert(service_key(key));
        self.dependencies.set(key, take(&mut translation.dependencies));

        let has_listeners = translation.model.as_ref().is_some_and(|model| !model.listeners.is_empty());
        let candidate = Candidate {
            record,
            model: translation.model.take().map(Model::Gateway),
            claimant: Claimant::of_gateway_api(state, &self.cache, key, object),
            certificates: if has_listeners { own_certificates(source) } else { BTreeMap::new() },
        };
        let is_admitted = self.admit_candidate(state, key, Some(candidate));
        self.set_status(source, Translation::Gateway(Arc::new(translation)), is_admitted);
    }

    fn compile_route(&mut self, state: &State, kind: RouteKind, source: Source<'_>) {
        let Source { key, record, object } = source;
        let mut translation = route::translate_cached(state, &self.cache, kind, object);
        self.dependencies.set(key, take(&mut translation.dependencies));

        let mut claimant = Claimant::of_gateway_api(state, &self.cache, key, object);
        if let Some(model) = &translation.model {
            // A route without host names claims nothing, but its listeners share theirs with it.
            claimant.get_or_insert_default().attach(state, &self.cache, &model.attachments);
        }
        let model = translation.model.take().map(Model::Routes);
        let candidate = Candidate { record, model, claimant, certificates: BTreeMap::new() };
        let is_admitted = self.admit_candidate(state, key, Some(candidate));
        if !is_admitted {
            // They can be far larger than the route, and only the budget limits them.
            translation.listeners.clear();
        }
        self.set_status(source, Translation::Route(Arc::new(translation)), is_admitted);
    }

    fn compile_tls_policy(&mut self, state: &State, source: Source<'_>) {
        let Source { key, record, object } = source;
        let mut translation = backend_tls::translate(state, object);
        translation.dependencies.extend(translation.services.iter().cloned());
        self.dependencies.set(key, take(&mut translation.dependencies));

        let mut model = translation.model.take().unwrap_or_default();
        let client_bytes = if model.validation.is_some() { TLS_CLIENT_BYTES } else { 0 };
        let charge = byte_charge(record, rpc::routes::encode_tls_policy(&model).encoded_len() + client_bytes);
        let is_admitted = self.admit(key, Some(charge));
        // Without the item, its targets would get plain text.
        if !is_admitted {
            model.validation = None;
        }
        self.set_tls_policy(key, &model);
        self.set_status(source, Translation::TlsPolicy(Arc::new(translation)), is_admitted);
    }

    /// Removes a policy. If it exists but is unreadable, any Service of its namespace may be its target, so those
    /// without another policy are closed.
    fn remove_tls_policy(&mut self, state: &State, key: &Key) {
        let mut targets = Vec::new();
        if state.get(key).is_some() {
            self.dependencies.set(key, [SERVICES.key(&key.namespace, "")].into());
            let services = state.list(SERVICES, Some(&key.namespace));
            targets.extend(services.map(|(service, _)| PolicyTarget { service: service.name.clone(), port: None }));
        }
        self.admit(key, None);
        self.set_tls_policy(key, &BackendTlsPolicy { created_ms: i64::MAX, targets, validation: None });
    }

    fn set_tls_policy(&mut self, key: &Key, model: &BackendTlsPolicy) {
        let item = (!model.targets.is_empty()).then(|| rpc::routes::encode_tls_policy(model));
        self.items.set(&item_key("backendtlspolicy", key), item);
    }

    fn set_status(&mut self, source: Source<'_>, translation: Translation, is_admitted: bool) {
        let revision = source.record.revision;
        let status = DesiredStatus { revision, translation, is_admitted, ..DesiredStatus::default() };
        self.results.statuses.insert(source.key.clone(), status);
        self.outdated_statuses.insert(source.key.clone());
    }

    /// Records the listeners and backends with which the route `key` is served.
    pub(super) fn index_routes(&mut self, key: &Key, set: &RouteSet) {
        let attachments = set.attachments.iter();
        let mut listeners =
            BTreeSet::from_iter(attachments.map(|one| (qualified_key(GATEWAYS, &one.gateway), one.listener.clone())));

        let mut backends = BTreeSet::new();
        for gateway in BTreeSet::from_iter(listeners.iter().map(|(gateway, _)| gateway)) {
            backends.extend(set.services().map(|service| (qualified_key(SERVICES, service), gateway.clone())));
        }
        for pair in self.backends.set(key, backends) {
            if self.backends.users(&pair).all(|route| route == key) {
                let policies = self.dependencies.users(&pair.0).filter(|user| user.resource == TLS_POLICIES.name);
                self.outdated_statuses.extend(policies.cloned());
            }
        }

        // A route whose rules are all closed is served, but does not count as attached.
        if let Some(DesiredStatus { translation: Translation::Route(route), .. }) = self.results.statuses.get(key) {
            listeners.retain(|listener| route.listeners.contains(listener));
        }
        let changed = self.attachments.set(key, listeners);
        self.outdated_statuses.extend(changed.into_iter().map(|(gateway, _)| gateway));
    }

    /// Fills in the parts of the outdated statuses that depend on other objects.
    pub(super) fn update_statuses(&mut self, state: &State) {
        for key in take(&mut self.outdated_statuses) {
            let Some(status) = self.results.statuses.get_mut(&key) else { continue };
            status.compiled_at = state.revision();
            status.lost_hosts = self.hosts.lost_hosts(&key);
            status.overtaken = self.hosts.overtaken(&key);
            match &status.translation {
                Translation::Gateway(_) => {
                    status.attached_routes = self.attachments.counts(&key);
                    status.service = service_of(state, &key).map(|(_, service)| service.clone());
                }
                Translation::TlsPolicy(policy) => {
                    let gateways = policy.services.iter().flat_map(|service| self.backends.counts(service).into_keys());
                    status.ancestors = gateways.collect();
                }
                Translation::Class | Translation::Route(_) | Translation::Ingress => {}
            }
        }
    }
}
