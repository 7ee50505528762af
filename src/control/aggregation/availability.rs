//! Computes the `Available` condition of an APIService, with the reasons and messages of Kubernetes.

use objects::meta;
use problem::{Code, Problem, Subject};
use serde_json::json;
use state::{Key, Record, State};

use super::{RemoteApiService, endpoints};
use crate::backend::{BackendError, ServiceReference};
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
                let object = endpoints::find_service(state, service).unwrap_or_default();
                let port = endpoints::port_name(&object, service).unwrap_or_default();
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
        let mut object = record::parse_or_skip(current)?;
        let status = if self.is_available { "True" } else { "False" };
        let old = json::condition(&object, "Available").filter(|old| old["status"] == status);
        let message = json::truncated(&self.message);
        if old.is_some_and(|old| old["reason"] == self.reason && old["message"] == message) {
            return None;
        }
        let since = old.map(|old| meta::text(old, &["lastTransitionTime"])).filter(|since| !since.is_empty());
        let since = since.map_or_else(|| cx.time(), str::to_owned);
        let condition = json!({
            "type": "Available", "status": status, "lastTransitionTime": since,
            "reason": self.reason, "message": message,
        });
        let conditions = json::list(&mut object, "status.conditions");
        conditions.retain(|other| other["type"] != "Available");
        conditions.insert(0, condition);
        write::update_status(key, current, &object, cx)
    }
}

/// Describes each aggregated API server whose `Available` condition is false, for `hactl cluster status`.
pub fn problems(state: &State) -> Vec<Problem> {
    let describe = |api: RemoteApiService| {
        let key = api.key();
        let path = api.path();
        let object = record::parse_or_skip(state.get(&key)?)?;
        let condition = json::condition(&object, "Available").filter(|condition| condition["status"] == "False")?;
        let [reason, message] = ["reason", "message"].map(|field| json::truncated(json::text(condition, field)));
        let name = &key.name;
        let problem = Problem::new(
            Code::APIServiceUnavailable,
            format!("the APIService {name} is not available, so requests for {path} fail ({reason}): {message}"),
            format!("Repair the Service that `kubectl get apiservice {name}` names, or delete an unused APIService"),
        );
        let since = json::time_ms(condition, "lastTransitionTime").map(|ms| ms / 1000);
        Some(Problem { since, ..problem.about(Subject::object("APIService", "", name)) })
    };
    RemoteApiService::all(state).into_iter().filter_map(describe).collect()
}
