//! Stands in for the admission webhooks in a simulation. A call fails while the webhook's Service has no endpoint, and
//! otherwise admits the object unchanged. Admission itself applies the rules, selectors and failure policies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Service;
use objects::selector::LabelSelector;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use state::resource::SERVICES;
use state::{Key, Record, State};

use super::services;
use crate::Services;
use crate::admission::dynamic::{AdmissionWebhookPhase, DynamicAdmission};
use crate::backend::{BackendError, WebhookAddress, WebhookClient, WebhookClientConfig, WebhookRequest};
use crate::network::backends;
use crate::object::header::ServiceHeader;
use crate::object::{query, record};

/// A Service without endpoints that serves a webhook with `failurePolicy: Fail`.
#[derive(Debug)]
struct Outage {
    /// Selects the pods whose start ends the outage.
    selector: Option<LabelSelector>,
    was_called: bool,
}

/// The webhooks of a cluster in which nodes have failed.
#[derive(Debug)]
pub struct SimulatedWebhooks {
    outages: Mutex<BTreeMap<Key, Outage>>,
}

/// The fields that are read from a mutating or validating webhook configuration.
#[derive(Deserialize)]
struct Configuration {
    webhooks: Option<Vec<Webhook>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Webhook {
    failure_policy: Option<String>,
    #[serde(default)]
    client_config: Value,
}

fn service_of(config: &WebhookClientConfig) -> Option<Key> {
    let WebhookAddress::Service { service, .. } = &config.address else { return None };
    Some(SERVICES.key(service.namespace.as_str(), service.name.as_str()))
}

/// Returns the Services of the webhooks whose failure rejects a write.
fn required_services(state: &State) -> BTreeSet<Key> {
    let mut required = BTreeSet::new();
    for phase in [AdmissionWebhookPhase::Mutating, AdmissionWebhookPhase::Validating] {
        for (_, stored) in state.list(phase.resource(), None) {
            // An unreadable configuration has its own line in the cluster status.
            let Some(configuration) = record::typed::<Configuration>(stored) else { continue };
            for webhook in configuration.webhooks.unwrap_or_default() {
                if webhook.failure_policy.as_deref() != Some("Ignore") {
                    required.extend(service_of(&WebhookClientConfig::from_json(&webhook.client_config)));
                }
            }
        }
    }
    required
}

impl SimulatedWebhooks {
    /// Finds the webhooks that have no endpoint without the failed nodes.
    pub fn new(state: &State, failed: &BTreeSet<&str>) -> Self {
        let mut outages = BTreeMap::new();
        for key in required_services(state) {
            let service = state.get(&key);
            let is_external = service.is_some_and(|one| ServiceHeader::new(one).service_type() == "ExternalName");
            if is_external || services::has_survivor(state, failed, &key) {
                continue;
            }

            // A damaged Service gets no endpoints.
            let selector = service.and_then(|one| backends::selector_of(&record::decode_or_skip::<Service>(one)?));
            outages.insert(key, Outage { selector, was_called: false });
        }
        Self { outages: Mutex::new(outages) }
    }

    /// Returns a copy of `real` that evaluates no policy, and neither calls nor reports on a real admission webhook.
    pub fn services(self: &Arc<Self>, real: &Services) -> Services {
        if self.outages.lock().is_empty() {
            return real.without_dynamic_admission();
        }
        Services {
            dynamic_admission: Arc::new(DynamicAdmission::without_policies()),
            webhook_client: Some(self.clone()),
            webhook_monitor: None,
            ..real.clone()
        }
    }

    /// Ends the outages of the Services that select a pod that has become ready.
    pub fn pod_started(&self, key: &Key, pod: &Record) {
        self.outages.lock().retain(|service, outage| {
            let is_selected = outage.selector.as_ref().is_some_and(|selector| query::is_selected(selector, pod));
            service.namespace != key.namespace || !is_selected
        });
    }

    /// Returns a note for each Service that the failover has called, and that has not recovered.
    pub fn notes(&self) -> Vec<String> {
        let outages = self.outages.lock();
        let called = outages.iter().filter(|(_, outage)| outage.was_called);
        let notes = called.map(|(Key { namespace, name, .. }, _)| {
            format!(
                "The failover calls an admission webhook of Service {namespace}/{name}, which has no endpoint left. \
                 Run it on several machines, or exempt its own pods with a namespaceSelector."
            )
        });
        notes.collect()
    }
}

#[async_trait::async_trait]
impl WebhookClient for SimulatedWebhooks {
    async fn post(&self, request: WebhookRequest<'_>) -> Result<Bytes, BackendError> {
        if let Some(service) = service_of(request.config)
            && let Some(outage) = self.outages.lock().get_mut(&service)
        {
            outage.was_called = true;
            return Err(BackendError::NoEndpoints(service.name));
        }

        let review: Value = serde_json::from_slice(&request.body)
            .map_err(|error| BackendError::Status { code: 400, body: error.to_string() })?;
        let response = json!({"uid": review["request"]["uid"], "allowed": true});
        let body = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
        Ok(body.to_string().into())
    }
}
