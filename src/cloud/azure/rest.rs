//! Azure Resource Manager: every resource is put, read and deleted at its id, and a slow change names where its end is told.

use std::sync::Arc;
use std::time::Duration;

use azure_core::credentials::{AccessToken, TokenCredential};
use azure_core::http::{ClientOptions, Transport};
use azure_identity::{
    ClientSecretCredential, ClientSecretCredentialOptions, DeveloperToolsCredential, ManagedIdentityCredential,
    ManagedIdentityCredentialOptions, UserAssignedId, WorkloadIdentityCredential,
};
use control::cloud::model::{Cause, Problem};
use control::json::{items, text};
use serde_json::Value;

use super::Azure;
use crate::calls::{self, OPERATION_MAX, cause_of, sentence};
use crate::{CLUSTER_TAG, Result, covers, found, last, not_ours, own, patiently};

const PUBLIC: &str = "https://management.azure.com";
const TOKEN_MAX: Duration = Duration::from_secs(20);
const RENEW_BEFORE_S: i64 = 120;

/// By a part of the path; the first that fits.
const VERSIONS: &[(&str, &str)] = &[
    ("Microsoft.Authorization", "2022-04-01"),
    ("Microsoft.ManagedIdentity", "2023-01-31"),
    ("Microsoft.Network", "2026-05-01"),
    ("Microsoft.Compute/skus", "2021-07-01"),
    ("Microsoft.Compute/disks", "2026-03-02"),
    ("Microsoft.Compute", "2026-04-01"),
    ("", "2025-04-01"),
];

fn problem(status: u16, error: &Value) -> Problem {
    let (code, message) = (text(error, "code"), text(error, "message"));
    let has = |parts: &[&str]| parts.iter().any(|part| code.contains(part));
    let cause = match code {
        "NotFound"
        | "ResourceNotFound"
        | "ResourceGroupNotFound"
        | "ParentResourceNotFound"
        | "RoleAssignmentNotFound" => Cause::NotFound,
        "SubscriptionNotFound" | "MissingSubscriptionRegistration" | "ScopeLocked" | "DnsRecordInUse" => Cause::Invalid,
        _ if status == 429 => Cause::Throttled,
        _ if has(&["Quota", "LimitReached", "Allocation", "SkuNotAvailable"]) || message.contains("quota") => {
            Cause::QuotaExceeded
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
            Cause::Pending
        }
        "OperationNotAllowed" => Cause::Invalid,
        _ if has(&["Internal"]) => Cause::Unavailable,
        _ => cause_of(status),
    };
    cause.because(if code.is_empty() { format!("Azure answers {status}") } else { format!("{code}: {message}") })
}

/// A client secret or a workload identity where the environment names one; else the login of `az`, then the machine's identity.
fn sources(client: reqwest::Client) -> azure_core::Result<Vec<Arc<dyn TokenCredential>>> {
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
    // The library's own client would send requests for the machine's identity to `HTTP_PROXY`.
    let client = calls::client(calls::with_proxy_from_env(reqwest::Client::builder()), None).await?;
    for source in sources(client).map_err(|error| Cause::Unauthenticated.because(sentence(&error)))? {
        match tokio::time::timeout(TOKEN_MAX, source.get_token(&[&format!("{PUBLIC}/.default")], None)).await {
            Ok(Ok(token)) => return Ok(token),
            Ok(Err(error)) => failures.push(error.to_string().replace('\n', " ")),
            Err(_) => failures.push("no answer".into()),
        }
    }
    Err(Cause::Unauthenticated.because(format!("no credentials of Azure: {}", failures.join("; "))))
}

impl Azure {
    async fn token(&self) -> Result<String> {
        let mut kept = self.token.lock().await;
        let token =
            match kept.take().filter(|kept| kept.expires_on.unix_timestamp() > rpc::pki::unix_now() + RENEW_BEFORE_S) {
                Some(token) => token,
                None => fetch_token().await?,
            };
        Ok(kept.insert(token).token.secret().to_owned())
    }

    /// `id` may be a link that Azure gave: the token goes to our endpoint all the same. A body that was read is put only if unchanged.
    async fn call(&self, method: &str, id: &str, body: Value) -> Result<(http::HeaderMap, Value)> {
        let endpoint = if self.settings.endpoint.is_empty() { PUBLIC } else { &self.settings.endpoint };
        let mut url = format!("{endpoint}/subscriptions/{}", id.split_once("/subscriptions/").unwrap_or_default().1);
        if let Some((_, version)) =
            VERSIONS.iter().find(|(part, _)| id.contains(part)).filter(|_| !id.contains("api-version="))
        {
            url = format!("{url}{}api-version={version}", if id.contains('?') { '&' } else { '?' });
        }
        let request = http::Request::builder().method(method).uri(url);
        let request = body["etag"].as_str().into_iter().fold(request, |request, etag| request.header("if-match", etag));
        let answer = self
            .calls
            .send_json(request, &self.token().await?, body, |status, said| problem(status, &said["error"]))
            .await;
        if answer.as_ref().is_err_and(|problem| problem.cause == Cause::Unauthenticated) {
            *self.token.lock().await = None;
        }
        answer
    }

    pub(super) async fn get(&self, id: &str) -> Result<Option<Value>> {
        Ok(found(self.call("GET", id, Value::Null).await)?.map(|(_, body)| body))
    }

    /// Of all pages; none where the resource group is not there.
    pub(super) async fn list(&self, collection: &str) -> Result<Vec<Value>> {
        let (mut all, mut next) = (Vec::new(), collection.to_owned());
        while !next.is_empty() {
            let page = self.get(&next).await?.unwrap_or_default();
            all.extend_from_slice(items(&page, "value"));
            next = text(&page, "nextLink").into();
        }
        Ok(all)
    }

    /// Waits for its end.
    pub(super) async fn change(&self, method: &str, id: &str, body: Value) -> Result<()> {
        let (headers, _) = self.call(method, id, body).await?;
        let Some(link) = ["azure-asyncoperation", "location"].iter().find_map(|name| headers.get(*name)?.to_str().ok())
        else {
            return Ok(());
        };
        let ended = patiently(OPERATION_MAX, || async {
            let (headers, said) = self.call("GET", link, Value::Null).await?;
            match text(&said, "status") {
                "Failed" | "Canceled" => Ok(Err(problem(400, &said["error"]))),
                "Succeeded" => Ok(Ok(())),
                "" if !headers.contains_key("location") => Ok(Ok(())),
                _ => Err(Cause::Pending.because(format!("{method} {} is under way", last(id)))),
            }
        });
        ended.await?
    }

    pub(super) fn is_ours(&self, thing: &Value) -> bool {
        thing["tags"][CLUSTER_TAG] == self.settings.cluster
    }

    /// Ours, and at rest.
    pub(super) async fn find(&self, id: &str) -> Result<Option<Value>> {
        let Some(thing) = self.get(id).await? else { return Ok(None) };
        match text(&thing, "properties.provisioningState") {
            _ if !self.is_ours(&thing) => Err(not_ours(id)),
            state @ ("Creating" | "Updating" | "Deleting") => {
                Err(Cause::Pending.because(format!("{} is {state}", last(id))))
            }
            _ => Ok(Some(thing)),
        }
    }

    /// A part of the network.
    pub(super) async fn need(&self, id: &str) -> Result<Value> {
        self.find(id).await?.ok_or_else(|| {
            Cause::NotFound.because(format!("there is no {id}; `hactl cloud up` makes the network again"))
        })
    }

    /// Tagged, in the region; returns it as Azure has it.
    pub(super) async fn put(&self, id: &str, mut thing: Value) -> Result<Value> {
        thing["location"] = self.settings.region.as_str().into();
        thing["tags"][CLUSTER_TAG] = self.settings.cluster.as_str().into();
        self.change("PUT", id, thing).await?;
        self.find(id).await?.ok_or_else(|| Cause::Pending.because(format!("{} does not show yet", last(id))))
    }

    /// One that is there is left as it is: a PUT would take from it what was added since.
    pub(super) async fn find_or_make(&self, id: &str, new: Value) -> Result<Value> {
        match self.find(id).await? {
            Some(present) => Ok(present),
            None => self.put(id, new).await,
        }
    }

    /// A part of something of ours, which has no tags.
    pub(super) async fn keep_part(&self, id: &str, wanted: Value) -> Result<()> {
        let present = self.get(id).await?.filter(|present| covers(present, &wanted) && !has_failed(present));
        if present.is_some() { Ok(()) } else { self.change("PUT", id, wanted).await }
    }

    pub(super) async fn delete(&self, id: &str) -> Result<()> {
        if own(self.find(id).await)?.is_some() {
            found(self.change("DELETE", id, Value::Null).await).map(drop)
        } else {
            Ok(())
        }
    }
}

/// Whether its last change shows in it, and has not happened.
pub fn has_failed(thing: &Value) -> bool {
    text(thing, "properties.provisioningState") == "Failed"
}
