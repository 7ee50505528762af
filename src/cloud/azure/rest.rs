//! Client for Azure Resource Manager. Every resource is written, read and deleted at its ID, and a long-running
//! operation returns a URL to poll.

use std::sync::Arc;
use std::time::Duration;

use azure_core::credentials::{AccessToken, TokenCredential};
use azure_core::http::{ClientOptions, Transport};
use azure_identity::{
    ClientSecretCredential, ClientSecretCredentialOptions, DeveloperToolsCredential, ManagedIdentityCredential,
    ManagedIdentityCredentialOptions, UserAssignedId, WorkloadIdentityCredential,
};
use control::cloud_resources::model::{CloudError, CloudErrorKind};
use control::object::json::{items, text};
use rpc::web;
use serde_json::Value;

use super::AzureProvider;
use super::transport::WebTransport;
use crate::api_client::{OPERATION_TIMEOUT, classify_status};
use crate::{
    CLUSTER_TAG, Result, ignore_not_found, ignore_not_owned, last_segment, matches_desired, not_owned_error,
    retry_transient,
};

const PUBLIC_ENDPOINT: &str = "https://management.azure.com";
const TOKEN_TIMEOUT: Duration = Duration::from_secs(20);
const RENEW_BEFORE_SECONDS: i64 = 120;

/// Azure API versions by substring of the resource path. The first match wins.
const VERSIONS: &[(&str, &str)] = &[
    ("Microsoft.Authorization", "2022-04-01"),
    ("Microsoft.ManagedIdentity", "2023-01-31"),
    ("Microsoft.Network", "2026-05-01"),
    ("Microsoft.Compute/skus", "2021-07-01"),
    ("Microsoft.Compute/disks", "2026-03-02"),
    ("Microsoft.Compute", "2026-04-01"),
    ("", "2025-04-01"),
];

fn parse_error(status: u16, error: &Value) -> CloudError {
    let code = text(error, "code");
    let message = text(error, "message");
    let has = |parts: &[&str]| parts.iter().any(|part| code.contains(part));
    let cause = match code {
        "NotFound"
        | "ResourceNotFound"
        | "ResourceGroupNotFound"
        | "ParentResourceNotFound"
        | "RoleAssignmentNotFound" => CloudErrorKind::NotFound,
        "SubscriptionNotFound" | "MissingSubscriptionRegistration" | "ScopeLocked" | "DnsRecordInUse" => {
            CloudErrorKind::Invalid
        }
        _ if status == 429 => CloudErrorKind::Throttled,
        _ if has(&["Quota", "LimitReached", "Allocation", "SkuNotAvailable"]) || message.contains("quota") => {
            CloudErrorKind::QuotaExceeded
        }
        _ if has(&[
            "InUse",
            "InProgress",
            "CannotBeDeleted",
            "NotProvisioned",
            "PrincipalNotFound",
            "Retryable",
            "Preempted",
            "Being",
        ]) =>
        {
            CloudErrorKind::Pending
        }
        "OperationNotAllowed" => CloudErrorKind::Invalid,
        _ if has(&["Internal"]) => CloudErrorKind::Unavailable,
        _ => classify_status(status),
    };
    cause.with_message(if code.is_empty() { format!("Azure returned {status}") } else { format!("{code}: {message}") })
}

/// Returns the Azure credential sources to try: a client secret or workload identity if the environment configures one,
/// otherwise the `az` login and then the managed identity.
fn credential_sources() -> azure_core::Result<Vec<Arc<dyn TokenCredential>>> {
    let client = WebTransport(web::Client::new(web::Config::new(TOKEN_TIMEOUT)));
    let client_options = ClientOptions { transport: Some(Transport::new(Arc::new(client))), ..Default::default() };
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let managed = Some(ManagedIdentityCredentialOptions {
        user_assigned_id: variable("AZURE_CLIENT_ID").map(UserAssignedId::ClientId),
        client_options: client_options.clone(),
    });
    let variables = [
        "AZURE_TENANT_ID",
        "AZURE_CLIENT_ID",
        "AZURE_CLIENT_SECRET",
        "AZURE_FEDERATED_TOKEN_FILE",
        "IDENTITY_ENDPOINT",
    ];
    Ok(match variables.map(variable) {
        [Some(tenant), Some(client), Some(secret), ..] => {
            vec![ClientSecretCredential::new(
                &tenant,
                client,
                secret.into(),
                Some(ClientSecretCredentialOptions { client_options }),
            )?]
        }
        [.., Some(_), _] => vec![WorkloadIdentityCredential::new(None)?],
        [.., Some(_)] => vec![ManagedIdentityCredential::new(managed)?],
        _ => vec![DeveloperToolsCredential::new(None)?, ManagedIdentityCredential::new(managed)?],
    })
}

async fn fetch_token() -> Result<AccessToken> {
    let mut failures = Vec::new();
    for source in credential_sources()
        .map_err(|error| CloudErrorKind::Unauthenticated.with_message(base::error::chain(&error).replace('\n', " ")))?
    {
        match tokio::time::timeout(TOKEN_TIMEOUT, source.get_token(&[&format!("{PUBLIC_ENDPOINT}/.default")], None))
            .await
        {
            Ok(Ok(token)) => return Ok(token),
            Ok(Err(error)) => failures.push(error.to_string().replace('\n', " ")),
            Err(_) => failures.push("timed out".into()),
        }
    }
    Err(CloudErrorKind::Unauthenticated
        .with_message(format!("failed to load Azure credentials: {}", failures.join("; "))))
}

impl AzureProvider {
    async fn token(&self) -> Result<String> {
        let mut cached = self.token.lock().await;
        let token = match cached
            .take()
            .filter(|cached| cached.expires_on.unix_timestamp() > rpc::pki::unix_now() + RENEW_BEFORE_SECONDS)
        {
            Some(token) => token,
            None => fetch_token().await?,
        };
        Ok(cached.insert(token).token.secret().to_owned())
    }

    /// Sends a request to Azure Resource Manager. `id` may be a URL from a response; the request and its token still go
    /// to the configured endpoint. An `etag` in the body makes the write conditional.
    async fn call(&self, method: &str, id: &str, body: Value) -> Result<(http::HeaderMap, Value)> {
        let endpoint = if self.settings.endpoint.is_empty() { PUBLIC_ENDPOINT } else { &self.settings.endpoint };
        let mut url = format!("{endpoint}/subscriptions/{}", id.split_once("/subscriptions/").unwrap_or_default().1);
        if let Some((_, version)) =
            VERSIONS.iter().find(|(part, _)| id.contains(part)).filter(|_| !id.contains("api-version="))
        {
            url = format!("{url}{}api-version={version}", if id.contains('?') { '&' } else { '?' });
        }
        let request = http::Request::builder().method(method).uri(url);
        let request = body["etag"].as_str().into_iter().fold(request, |request, etag| request.header("if-match", etag));
        let response = self
            .calls
            .send_json(request, &self.token().await?, body, |status, payload| parse_error(status, &payload["error"]))
            .await;
        if response.as_ref().is_err_and(|error| error.cause == CloudErrorKind::Unauthenticated) {
            *self.token.lock().await = None;
        }
        response
    }

    pub(super) async fn get(&self, id: &str) -> Result<Option<Value>> {
        Ok(ignore_not_found(self.call("GET", id, Value::Null).await)?.map(|(_, body)| body))
    }

    /// Lists all pages of a collection. The list is empty if the resource group does not exist.
    pub(super) async fn list(&self, collection: &str) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        let mut next = collection.to_owned();
        while !next.is_empty() {
            let page = self.get(&next).await?.unwrap_or_default();
            all.extend_from_slice(items(&page, "value"));
            next = text(&page, "nextLink").into();
        }
        Ok(all)
    }

    /// Sends a modifying request and waits for the operation to finish.
    pub(super) async fn send_and_wait(&self, method: &str, id: &str, body: Value) -> Result<()> {
        let (headers, _) = self.call(method, id, body).await?;
        let Some(link) = ["azure-asyncoperation", "location"].iter().find_map(|name| headers.get(*name)?.to_str().ok())
        else {
            return Ok(());
        };
        let ended = retry_transient(OPERATION_TIMEOUT, || async {
            let (headers, payload) = self.call("GET", link, Value::Null).await?;
            match text(&payload, "status") {
                "Failed" | "Canceled" => Ok(Err(parse_error(400, &payload["error"]))),
                "Succeeded" => Ok(Ok(())),
                "" if !headers.contains_key("location") => Ok(Ok(())),
                _ => Err(CloudErrorKind::Pending.with_message(format!("{method} {} is in progress", last_segment(id)))),
            }
        });
        ended.await?
    }

    pub(super) fn is_owned(&self, resource_json: &Value) -> bool {
        resource_json["tags"][CLUSTER_TAG] == self.settings.cluster
    }

    /// Reads a resource. Fails if the cluster does not own it or an operation on it is in progress.
    pub(super) async fn find(&self, id: &str) -> Result<Option<Value>> {
        let Some(resource_json) = self.get(id).await? else { return Ok(None) };
        match text(&resource_json, "properties.provisioningState") {
            _ if !self.is_owned(&resource_json) => Err(not_owned_error(id)),
            state @ ("Creating" | "Updating" | "Deleting") => {
                Err(CloudErrorKind::Pending.with_message(format!("{} is {state}", last_segment(id))))
            }
            _ => Ok(Some(resource_json)),
        }
    }

    /// Reads a resource of the cluster's network, and fails if it does not exist.
    pub(super) async fn require(&self, id: &str) -> Result<Value> {
        self.find(id).await?.ok_or_else(|| {
            CloudErrorKind::NotFound.with_message(format!("there is no {id}; `hactl cloud up` recreates the network"))
        })
    }

    /// Writes a resource with the cluster's tag and region, and returns it as stored by Azure.
    pub(super) async fn put(&self, id: &str, mut resource_json: Value) -> Result<Value> {
        resource_json["location"] = self.settings.region.as_str().into();
        resource_json["tags"][CLUSTER_TAG] = self.settings.cluster.as_str().into();
        self.send_and_wait("PUT", id, resource_json).await?;
        self.find(id)
            .await?
            .ok_or_else(|| CloudErrorKind::Pending.with_message(format!("{} is not visible yet", last_segment(id))))
    }

    /// Creates a resource unless it exists. An existing one is left unchanged, because a PUT would remove whatever was
    /// added to it since.
    pub(super) async fn find_or_create(&self, id: &str, new: Value) -> Result<Value> {
        match self.find(id).await? {
            Some(current) => Ok(current),
            None => self.put(id, new).await,
        }
    }

    /// Ensures a child resource, which has no tags, of a resource that the cluster owns.
    pub(super) async fn ensure_child(&self, id: &str, desired: Value) -> Result<()> {
        let current = self.get(id).await?.filter(|current| matches_desired(current, &desired) && !has_failed(current));
        if current.is_some() { Ok(()) } else { self.send_and_wait("PUT", id, desired).await }
    }

    pub(super) async fn delete(&self, id: &str) -> Result<()> {
        if ignore_not_owned(self.find(id).await)?.is_some() {
            ignore_not_found(self.send_and_wait("DELETE", id, Value::Null).await).map(drop)
        } else {
            Ok(())
        }
    }
}

/// Returns whether the last operation on an Azure resource failed. The resource then shows a change that has not taken
/// effect.
pub fn has_failed(resource_json: &Value) -> bool {
    text(resource_json, "properties.provisioningState") == "Failed"
}
