//! Kubernetes API clients for the workloads, one connection per master, and the classification of their responses for
//! the history.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use http::{Method, Request};
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::history::{ClientRequest, ObservedRevision, Outcome, Recorder};
use super::targets::TargetMachine;
use crate::SeededRng;

/// Timeout for a request, after which its outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay after a failed request, so that an unavailable cluster is not flooded.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A Kubernetes API client that is bound to one master.
#[derive(Clone)]
pub struct ApiClient {
    pub master: String,
    client: kube::Client,
}

/// A failed API request, classified by whether it may have taken effect.
#[derive(Clone, Debug)]
pub enum ApiRequestError {
    /// The request was rejected because of the current state: status 404, 409, 410 or 422.
    Rejected(u16, String),
    /// The request certainly had no effect.
    Failed(String),
    /// The request may or may not have taken effect.
    Unknown(String),
}

impl ApiRequestError {
    /// Converts the error into the outcome that is recorded in the history.
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Rejected(code, message) => Outcome::Rejected(format!("{code} {message}")),
            Self::Failed(message) => Outcome::Failed(message),
            Self::Unknown(message) => Outcome::Unknown(message),
        }
    }
}

impl std::fmt::Display for ApiRequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Rejected(code, message) => write!(f, "rejected with {code}: {message}"),
            Self::Failed(message) => write!(f, "failed: {message}"),
            Self::Unknown(message) => write!(f, "unknown outcome: {message}"),
        }
    }
}

impl std::error::Error for ApiRequestError {}

impl ApiClient {
    async fn open(kubeconfig: &Kubeconfig, master: &TargetMachine) -> Result<Self> {
        let mut config =
            kube::Config::from_custom_kubeconfig(kubeconfig.clone(), &KubeConfigOptions::default()).await?;
        config.cluster_url = master.api.parse().with_context(|| format!("{} is no URL", master.api))?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.default_retry = false;
        Ok(Self { master: master.name.clone(), client: kube::Client::try_from(config)? })
    }

    /// Returns the underlying kube client.
    pub fn client(&self) -> kube::Client {
        self.client.clone()
    }

    /// Sends a GET request and returns the JSON response.
    pub async fn get(&self, path: &str) -> Result<Value, ApiRequestError> {
        self.request(Method::GET, path, None).await
    }

    /// Sends a GET request with the timeout `limit` and returns the response as text.
    pub async fn text(&self, path: &str, limit: Duration) -> Result<String, ApiRequestError> {
        let request =
            Request::get(path).body(Vec::new()).map_err(|error| ApiRequestError::Failed(error.to_string()))?;
        match tokio::time::timeout(limit, self.client.request_text(request)).await {
            Ok(response) => response.map_err(classify_error),
            Err(_) => Err(ApiRequestError::Unknown(format!("no response within {limit:?}"))),
        }
    }

    /// Sends one request and returns the JSON response. The body of a PATCH is a JSON patch.
    pub async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, ApiRequestError> {
        self.request_as(None, method, path, body).await
    }

    /// Sends one request, impersonating `user` if one is given.
    pub async fn request_as(
        &self,
        user: Option<&str>,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiRequestError> {
        let kind = if method == Method::PATCH { "application/json-patch+json" } else { "application/json" };
        let body = body.map(Value::to_string).unwrap_or_default().into_bytes();
        let request = Request::builder().method(method).uri(path).header("content-type", kind);
        let request =
            user.into_iter().fold(request, |request, user| request.header("impersonate-user", user)).body(body);
        let request = request.map_err(|error| ApiRequestError::Failed(error.to_string()))?;
        match tokio::time::timeout(REQUEST_TIMEOUT, self.client.request::<Value>(request)).await {
            Ok(response) => response.map_err(classify_error),
            Err(_) => Err(ApiRequestError::Unknown(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))),
        }
    }
}

/// Classifies a client error by its HTTP status or, without a response, by whether the request can have reached the
/// server.
fn classify_error(error: kube::Error) -> ApiRequestError {
    let kube::Error::Api(status) = &error else {
        return if was_never_sent(&error) {
            ApiRequestError::Failed(base::error::chain(&error))
        } else {
            ApiRequestError::Unknown(base::error::chain(&error))
        };
    };
    let message = format!("{}: {}", status.reason, status.message);
    match status.code {
        404 | 409 | 410 | 422 => ApiRequestError::Rejected(status.code, message),
        // The API promises that a 503 was not written to any log; the checkers verify that.
        400..=499 | 503 | 507 => ApiRequestError::Failed(format!("{} {message}", status.code)),
        _ => ApiRequestError::Unknown(format!("{} {message}", status.code)),
    }
}

/// Returns whether the connection was refused, so that the request was never sent.
fn was_never_sent(error: &kube::Error) -> bool {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<std::io::Error>()
            && error.kind() == std::io::ErrorKind::ConnectionRefused
        {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The API clients for all masters of a cluster, in the masters' order.
#[derive(Clone)]
pub struct ApiClients(pub Arc<Vec<ApiClient>>);

impl ApiClients {
    /// Creates one API client per master from a kubeconfig.
    ///
    /// # Errors
    /// Fails if the kubeconfig cannot be read or is invalid.
    pub async fn open(kubeconfig: &std::path::Path, masters: &[TargetMachine]) -> Result<Self> {
        let read = Kubeconfig::read_from(kubeconfig)
            .with_context(|| format!("cannot use the kubeconfig {}", kubeconfig.display()))?;
        let mut master_clients = Vec::new();
        for master in masters {
            master_clients.push(ApiClient::open(&read, master).await?);
        }
        Ok(Self(Arc::new(master_clients)))
    }

    /// Returns the client for the named master.
    pub fn for_master(&self, master: &str) -> Option<&ApiClient> {
        self.0.iter().find(|master_client| master_client.master == master)
    }
}

/// One client of a workload. It uses one master until a request fails, then moves to the next, and records every
/// operation.
pub struct WorkloadClient {
    pub name: String,
    pub workload: &'static str,
    pub namespace: String,
    pub random: SeededRng,
    /// Index of this client, unique within its workload.
    pub number: usize,
    pub history: Arc<Recorder>,
    pub stop: CancellationToken,
    /// Factor by which the pauses between requests are multiplied.
    pub pace: u64,
    master_clients: ApiClients,
    master_index: usize,
    /// Whether the client stays with its master even after failures.
    pinned: bool,
    unique_count: u64,
}

/// Returns the `resourceVersion` of an object, or 0 if it has none.
pub fn revision(object: &Value) -> ObservedRevision {
    object["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).unwrap_or_default()
}

impl WorkloadClient {
    /// Creates client `number` of a workload. Clients with different numbers start on different masters.
    pub fn new(
        workload: &'static str,
        number: usize,
        namespace: String,
        master_clients: ApiClients,
        history: Arc<Recorder>,
        random: SeededRng,
        stop: CancellationToken,
    ) -> Self {
        let name = format!("{workload}-{number}");
        Self {
            name,
            workload,
            namespace,
            random,
            number,
            history,
            stop,
            pace: 1,
            master_clients,
            master_index: number,
            pinned: false,
            unique_count: 0,
        }
    }

    /// Returns a copy of this client that uses only the master with the given index.
    pub fn pinned_to(&self, master: usize) -> Self {
        Self {
            name: format!(
                "{}-at-{}",
                self.workload,
                self.master_clients.0[master % self.master_clients.0.len()].master
            ),
            workload: self.workload,
            namespace: self.namespace.clone(),
            random: SeededRng::new(master as u64),
            number: self.number,
            history: self.history.clone(),
            stop: self.stop.clone(),
            pace: self.pace,
            master_clients: self.master_clients.clone(),
            master_index: master,
            pinned: true,
            unique_count: 0,
        }
    }

    /// Returns the API client of the master in use.
    pub fn master_client(&self) -> &ApiClient {
        &self.master_clients.0[self.master_index % self.master_clients.0.len()]
    }

    /// Returns the number of masters.
    pub fn masters(&self) -> usize {
        self.master_clients.0.len()
    }

    /// Returns whether the workload has been told to stop.
    pub fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Returns a number that is unique across all operations of the workload.
    pub fn unique(&mut self) -> u64 {
        self.unique_count += 1;
        self.unique_count * 1000 + self.number as u64
    }

    /// Returns the API path of an object in the run's namespace, or of the collection if `name` is empty.
    pub fn path(&self, resource: &str, name: &str) -> String {
        let prefix = match resource {
            "leases" => "/apis/coordination.k8s.io/v1",
            "deployments" | "statefulsets" | "daemonsets" => "/apis/apps/v1",
            "jobs" => "/apis/batch/v1",
            _ => "/api/v1",
        };
        let path = format!("{prefix}/namespaces/{}/{resource}", self.namespace);
        if name.is_empty() { path } else { format!("{path}/{name}") }
    }

    /// Sleeps for a random time between two requests, or until the workload is stopped.
    pub async fn pause(&mut self, low_ms: u64, high_ms: u64) {
        let time = Duration::from_millis(self.random.between(low_ms, high_ms).saturating_mul(self.pace));
        tokio::select! { () = tokio::time::sleep(time) => {}, () = self.stop.cancelled() => {} }
    }

    /// Pins the client to its current master, even after failures.
    pub fn pin(&mut self) {
        self.pinned = true;
    }

    /// Switches to the next master, unless the client is pinned.
    pub fn switch_master(&mut self) {
        if !self.pinned {
            self.master_index += 1;
        }
    }

    /// Switches to the next master after a failure, and waits briefly.
    pub async fn fail_over(&mut self) {
        self.switch_master();
        tokio::time::sleep(RETRY_DELAY).await;
    }

    /// Sends a request and records it in the history. `interpret` converts a successful response into an outcome.
    pub async fn call(
        &mut self,
        object: &str,
        call: ClientRequest,
        request: (Method, String, Option<Value>),
        interpret: impl FnOnce(&Value) -> Outcome,
    ) -> (Outcome, Value) {
        let is_read = call == ClientRequest::Read;
        self.call_with(object, call, request, |response| match response {
            Ok(value) => interpret(value),
            // A 404 is a valid result for a read.
            Err(ApiRequestError::Rejected(404, _)) if is_read => Outcome::Value(None, 0),
            Err(error) => error.clone().outcome(),
        })
        .await
    }

    /// Like [`Self::call`], but `interpret` also converts errors.
    pub async fn call_with(
        &mut self,
        object: &str,
        call: ClientRequest,
        request: (Method, String, Option<Value>),
        interpret: impl FnOnce(&Result<Value, ApiRequestError>) -> Outcome,
    ) -> (Outcome, Value) {
        let master_client = self.master_client().clone();
        let number = self.history.begin(self.workload, &self.name, &master_client.master, object, call);
        let (method, path, body) = request;
        let response = master_client.request(method, &path, body.as_ref()).await;
        let outcome = interpret(&response);
        let value = response.unwrap_or(Value::Null);
        self.history.end(number, outcome.clone());
        if matches!(outcome, Outcome::Failed(_) | Outcome::Unknown(_)) {
            self.fail_over().await;
        }
        (outcome, value)
    }

    /// Sends a write request and records it with the resulting revision.
    pub async fn write(
        &mut self,
        object: &str,
        call: ClientRequest,
        request: (Method, String, Option<Value>),
    ) -> Outcome {
        self.call(object, call, request, |response| Outcome::Done(revision(response))).await.0
    }

    /// Reads one object and records the value that `value` extracts. Also returns the object, for a following
    /// conditional write.
    pub async fn read(
        &mut self,
        object: &str,
        path: String,
        value: impl FnOnce(&Value) -> Option<String>,
    ) -> (Outcome, Value) {
        self.call(object, ClientRequest::Read, (Method::GET, path, None), |response| {
            Outcome::Value(value(response), revision(response))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api(code: u16) -> ApiRequestError {
        let status = kube::core::Status { code, reason: "R".into(), message: "m".into(), ..Default::default() };
        classify_error(kube::Error::Api(Box::new(status)))
    }

    #[test]
    fn errors_count_as_failed_only_if_they_certainly_had_no_effect() {
        assert!(matches!(api(409), ApiRequestError::Rejected(409, _)));
        assert!(matches!(api(422), ApiRequestError::Rejected(422, _)));
        assert!(matches!(api(503), ApiRequestError::Failed(_)));
        assert!(matches!(api(429), ApiRequestError::Failed(_)));
        assert!(matches!(api(504), ApiRequestError::Unknown(_)));
        assert!(matches!(api(500), ApiRequestError::Unknown(_)));
        let rejected = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        assert!(matches!(classify_error(kube::Error::Service(rejected.into())), ApiRequestError::Failed(_)));
        let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        assert!(matches!(classify_error(kube::Error::Service(reset.into())), ApiRequestError::Unknown(_)));
    }
}
