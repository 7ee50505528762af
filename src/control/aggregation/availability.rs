//! Computes the `Available` condition of an APIService, with the reasons and messages of Kubernetes.

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceCondition};
use objects::typed::{self, text};
use problem::{Code, Problem, Subject};
use state::{Key, Record, State};

use super::{AVAILABLE, RemoteApiService, endpoints};
use crate::backend::{BackendError, ServiceReference};
use crate::object::conditions::{self, Condition as _, ConditionStatus, StatusConditionFields};
use crate::object::{json, record, write};
use crate::{ReconcileContext, WriteBatch};

/// The `Available` condition of an APIService, without its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiServiceAvailability {
    /// Whether requests are proxied to the server.
    pub is_available: bool,
    /// The condition's reason, such as `MissingEndpoints`.
    pub reason: &'static str,
    /// The condition's message.
    pub message: String,
}

impl ApiServiceAvailability {
    /// Returns the condition of an APIService that names no Service.
    pub fn local() -> Self {
        Self { is_available: true, reason: "Local", message: "Local APIServices are always available".to_owned() }
    }

    /// Returns the condition of an APIService whose Service leads nowhere, or `None` if the server must be probed.
    pub fn from_service(state: &State, service: &ServiceReference) -> Option<Self> {
        let ServiceReference { namespace, name, port } = service;
        let subject = format!("service/{name} in {namespace:?}");
        let (reason, message) = match endpoints::resolve(state, service).err()? {
            BackendError::ServiceNotFound(_) => ("ServiceNotFound", format!("{subject} is not present")),
            BackendError::PortNotFound { .. } => {
                ("ServicePortError", format!("{subject} is not listening on port {port}"))
            }
            _ if !endpoints::has_slices(state, service) => {
                ("EndpointsNotFound", format!("cannot find endpointslices for {subject}"))
            }
            _ => {
                let spec = endpoints::service_spec(state, service).unwrap_or_default();
                let port = endpoints::port_name(&spec, service.port).unwrap_or_default();
                ("MissingEndpoints", format!("endpointslices for {subject} have no addresses with port name {port:?}"))
            }
        };
        Some(Self { is_available: false, reason, message })
    }

    /// Returns the condition for the result of a request for the server's discovery document.
    pub fn from_probe(api: &RemoteApiService, result: Result<(), BackendError>) -> Self {
        let url = format!("https://{}:{}{}", api.service.server_name(), api.service.port, api.path());
        let cause = match result {
            Ok(()) => return Self { is_available: true, reason: "Passed", message: "all checks passed".to_owned() },
            Err(BackendError::Status { code, .. }) => format!("bad status from {url}: {code}"),
            Err(error) => format!("Get {url:?}: {error}"),
        };
        let message = format!("failing or missing response from {url}: {cause}");
        Self { is_available: false, reason: "FailedDiscoveryCheck", message }
    }

    /// Returns the intent to store this condition in an APIService, or `None` if it is stored already or the
    /// APIService is unreadable.
    pub fn write(&self, key: &Key, current: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
        let mut api_service = record::read_or_skip::<APIService>(current)?;
        let desired = StatusConditionFields {
            kind: AVAILABLE,
            status: self.is_available.into(),
            reason: self.reason,
            message: json::truncated(&self.message),
        };
        let old = available_condition(&api_service).filter(|old| old.status() == Some(desired.status));
        if old.is_some_and(|old| old.spec() == desired) {
            return None;
        }

        let since = old.and_then(|old| old.last_transition_time.clone()).unwrap_or_else(|| typed::time(cx.now));
        let status = api_service.edit().status.get_or_insert_default();
        conditions::remove(&mut status.conditions, AVAILABLE);
        status.conditions.get_or_insert_default().insert(0, APIServiceCondition::new(&desired, since));
        write::update_status(key, current, &api_service.to_json(), cx)
    }
}

fn available_condition(api_service: &APIService) -> Option<&APIServiceCondition> {
    conditions::find(&api_service.status.as_ref()?.conditions, AVAILABLE)
}

/// Describes each aggregated API server whose `Available` condition is false, for `hactl cluster status`.
pub fn problems(state: &State) -> Vec<Problem> {
    RemoteApiService::all(state).iter().filter_map(|api| unavailability(state, api)).collect()
}

fn unavailability(state: &State, api: &RemoteApiService) -> Option<Problem> {
    let key = api.key();
    let api_service: APIService = record::decode_or_skip(state.get(&key)?)?;
    let condition = available_condition(&api_service)?;
    if condition.status() != Some(ConditionStatus::False) {
        return None;
    }

    let name = &key.name;
    let effect = if api.is_routed() { format!(", so requests for {} fail", api.path()) } else { String::new() };
    let reason = json::truncated(text(&condition.reason));
    let message = json::truncated(text(&condition.message));
    let problem = Problem::new(
        Code::APIServiceUnavailable,
        format!("the APIService {name} is not available{effect} ({reason}): {message}"),
        format!("Repair the Service that `kubectl get apiservice {name}` names, or delete an unused APIService"),
    );
    let since = typed::time_ms(&condition.last_transition_time).map(|ms| ms / 1000);
    Some(Problem { since, ..problem.about(Subject::object("APIService", "", name)) })
}
