//! Calls this master's API server in process, so that manifests pass admission and the audit log like any request.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use http::{Method, Request, StatusCode, header};
use objects::meta;
use serde_json::{Value, json};
use tower::ServiceExt as _;

/// The user in the audit log and in admission requests.
const USER: &str = "system:hactl:manifests";
/// The field manager, and the source of Events.
const FIELD_MANAGER: &str = "hactl-manifests";
const EVENT_NAMESPACE: &str = "kube-system";
/// Timeout for one request, including its admission webhooks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The error of a request to the API server.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiRequestError {
    /// The API server responded with an error. `names_field` is set if that comes from the validation of a field.
    #[error("{message}")]
    Status { code: StatusCode, message: String, names_field: bool },
    #[error("cannot build the request: {0}")]
    Request(#[from] http::Error),
    #[error("cannot read the response: {0}")]
    Response(#[from] axum::Error),
    #[error("no response within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
}

/// A client of the API server's router, with an administrator's rights.
pub(super) struct LoopbackClient(pub axum::Router);

impl LoopbackClient {
    /// Returns the JSON of the object at `path`.
    pub async fn get(&self, path: &str) -> Result<Bytes, ApiRequestError> {
        self.send(Method::GET, path, Bytes::new()).await
    }

    /// Applies a configuration, taking over fields from other managers, and returns the JSON of the resulting object.
    pub async fn apply(&self, path: &str, json: &Bytes, is_dry_run: bool) -> Result<Bytes, ApiRequestError> {
        let dry_run = if is_dry_run { "&dryRun=All" } else { "" };
        let uri = format!("{path}?fieldManager={FIELD_MANAGER}&force=true&fieldValidation=Strict{dry_run}");
        self.send(Method::PATCH, &uri, json.clone()).await
    }

    /// Records a warning about the manifest `file`.
    pub async fn record_event(&self, file: &str, message: &str, now: jiff::Timestamp) -> Result<(), ApiRequestError> {
        let time = meta::format_time(now);
        let event = json!({
            "metadata": { "generateName": "manifest-" },
            "involvedObject": { "kind": "Manifest", "namespace": EVENT_NAMESPACE, "name": file },
            "type": "Warning", "reason": "ApplyManifestFailed", "message": message,
            "source": { "component": FIELD_MANAGER }, "firstTimestamp": time, "lastTimestamp": time, "count": 1,
        });
        let path = format!("/api/v1/namespaces/{EVENT_NAMESPACE}/events");
        self.send(Method::POST, &path, event.to_string().into()).await.map(drop)
    }

    async fn send(&self, method: Method, uri: &str, body: Bytes) -> Result<Bytes, ApiRequestError> {
        let content_type = if method == Method::PATCH { "application/apply-patch+yaml" } else { "application/json" };
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_LENGTH, body.len())
            .header(header::USER_AGENT, FIELD_MANAGER)
            .extension(UserIdentity::authenticated(USER, vec![MASTERS_GROUP.to_owned()]))
            .body(Body::from(body))?;
        let router = self.0.clone();
        let exchange = Box::pin(async move {
            let Ok(response) = router.oneshot(request).await;
            (response.status(), axum::body::to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await)
        });
        let (code, body) =
            tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.map_err(|_| ApiRequestError::Timeout)?;
        let body = body?;
        if code.is_success() {
            return Ok(body);
        }
        // A body that is no Status leaves only the code to report.
        let status: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = status["message"].as_str().map_or_else(|| code.to_string(), str::to_owned);
        let causes = meta::list(&status, &["details", "causes"]);
        let names_field = causes.iter().any(|cause| !meta::text(cause, &["field"]).is_empty());
        Err(ApiRequestError::Status { code, message, names_field })
    }
}
