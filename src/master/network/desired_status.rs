//! The status of a Gateway API object as the feed's compiler has determined it, and the write that stores it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::network::claims::{self, Claims};
use control::network::gateway::{backend_tls, class, listeners, route};
use control::object::{record, write};
use control::{ReconcileContext, WriteBatch};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;
use state::{Key, Record, Revision, State};

use super::budget;

/// The translation from which an object's item was made, without its model and dependencies.
#[derive(Clone, Default)]
pub(super) enum Translation {
    #[default]
    Class,
    Gateway(Arc<listeners::Translation>),
    Route(Arc<route::Translation>),
    TlsPolicy(Arc<backend_tls::Translation>),
    /// An Ingress with overtaken claims. Its controller writes its status.
    Ingress,
}

/// Everything that the status of one version of an object depends on, except the time.
#[derive(Clone, Default)]
pub struct DesiredStatus {
    /// The store revision at which it was last updated, which identifies it.
    pub(super) compiled_at: Revision,
    /// The revision of the object.
    pub(super) revision: Revision,
    pub(super) translation: Translation,
    /// Whether the object fits the budget of its namespace.
    pub(super) is_admitted: bool,
    pub(super) lost_hosts: BTreeSet<String>,
    /// The claims to [postpone](claims::postpone).
    pub(super) overtaken: Claims,
    /// For a Gateway, the number of routes of each listener.
    pub(super) attached_routes: BTreeMap<String, usize>,
    /// For a Gateway, its Service.
    pub(super) service: Option<Arc<Record>>,
    /// For a policy, the Gateways with a route to one of its targets.
    pub(super) ancestors: BTreeSet<Key>,
}

impl PartialEq for DesiredStatus {
    fn eq(&self, other: &Self) -> bool {
        self.compiled_at == other.compiled_at
    }
}

impl DesiredStatus {
    /// Returns the intent to update the status and the record of claims of the object `key`. Returns `None` if both are
    /// up to date, or if the object has changed, for which the compiler will have another result.
    pub(super) fn write(&self, state: &State, key: &Key, cx: &ReconcileContext) -> Option<WriteBatch> {
        let current = state.get(key).filter(|current| current.revision == self.revision)?;
        // The compiler has parsed this version.
        let stored = record::parse(current).ok()?;
        let kind = cx.kinds.version_of(cx.kinds.by_resource(&key.group, &key.resource)?, &stored);

        let mut object = stored.clone();
        if let Some(status) = self.status(state, key, &stored, cx.now) {
            // The API server passes the record on as it is, so it must fit the schema of its version.
            let mut coerced = stored.clone();
            coerced["status"] = status;
            kind.coerce(&mut coerced, true);
            objects::meta::copy(&mut object, &coerced, &["status"]);
        }

        if matches!(self.translation, Translation::Gateway(_) | Translation::Route(_)) {
            // An object over the limit holds no host, and must not take one back later.
            let claims =
                if self.is_admitted { claims::record_for_gateway_api(state, key, &stored) } else { Claims::new() };
            claims::set_record(&mut object, &claims);
        }
        if !self.overtaken.is_empty() {
            claims::postpone(&mut object, &self.overtaken, state);
        }

        if object == stored {
            return None;
        }
        write::update_status(key, current, &object, cx)
    }

    /// Returns the new `status` of the object, or `None` if it is up to date.
    pub(super) fn status(&self, state: &State, key: &Key, object: &Value, now: Timestamp) -> Option<Value> {
        let rejection = (!self.is_admitted).then(|| budget::rejection_message(&key.resource));
        let over_limit = rejection.as_deref();
        let Self { lost_hosts, attached_routes, ancestors, .. } = self;
        match &self.translation {
            Translation::Class => class::status(state, object, now),
            Translation::Gateway(gateway) => {
                // An unreadable Service is not served. The Gateway's controller reports it.
                let service = self.service.as_ref().and_then(|service| record::decode::<Service>(service).ok());
                let observed =
                    listeners::Observed { service: service.as_ref(), attached_routes, lost_hosts, over_limit };
                gateway.status(object, &observed, now)
            }
            Translation::Route(route) => route.status(object, &route::Observed { lost_hosts, over_limit }, now),
            Translation::TlsPolicy(policy) => policy.status(object, ancestors, now),
            Translation::Ingress => None,
        }
    }
}
