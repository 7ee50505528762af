//! Client for the Compute Engine REST API, in which the caller names every resource and all types are created, updated
//! and deleted in the same way.

use control::cloud_resources::model::{CloudError, CloudErrorKind};
use control::object::json::{items, text};
use serde_json::Value;

use super::GcpProvider;
use super::descriptor::{ENDPOINT_VARIABLE, location_defaults};
use crate::api_client::{OPERATION_TIMEOUT, classify_status};
use crate::environment::CloudEnvironmentVariables;
use crate::{
    CLUSTER_TAG, Result, ignore_not_found, ignore_not_owned, last_segment, matches_desired, not_owned_error,
    retry_transient,
};

/// Classifies Google Cloud errors by substrings of the reason or code, ignoring case and underscores. The first match
/// wins.
const CAUSES: &[(CloudErrorKind, &[&str])] = &[
    (CloudErrorKind::Throttled, &["ratelimit", "rateexceeded"]),
    (CloudErrorKind::QuotaExceeded, &["quota", "exhausted", "limitexceeded"]),
    (CloudErrorKind::NotFound, &["notfound"]),
    (CloudErrorKind::Pending, &["notready", "inuse", "alreadyexists", "conditionnotmet"]),
    (CloudErrorKind::PermissionDenied, &["permission", "accessdenied"]),
];

/// How to handle an existing Compute Engine resource that differs from the desired one.
#[derive(Clone, Copy, PartialEq)]
pub enum DriftPolicy {
    /// Leave the existing resource unchanged.
    Leave,
    /// Update the existing resource in place.
    Update,
    /// Delete the existing resource and create it again.
    Replace,
}

/// Parses the error in a response, in an operation, or in an instance group's last attempt to create an instance.
pub fn parse_error(status: u16, error: &Value) -> CloudError {
    let first = &error["errors"][0];
    // The IAM APIs give a status in place of the list. Theirs for throttling would read as an exceeded quota.
    let status_name = if first.is_null() && status != 429 { text(error, "status") } else { "" };
    let code = format!("{}{}{status_name}", text(first, "reason"), text(first, "code")).to_lowercase().replace('_', "");
    let cause = CAUSES
        .iter()
        .find(|(_, parts)| parts.iter().any(|part| code.contains(part)))
        .map_or(classify_status(status), |(cause, _)| *cause);
    cause.with_message(
        first["message"]
            .as_str()
            .or(error["message"].as_str())
            .map_or(format!("Google Cloud returned {status}"), Into::into),
    )
}

/// Returns the part of a resource URL that starts with `projects/`.
pub fn resource_path(link: &str) -> &str {
    link.find("projects/").map_or(link, |at| &link[at..])
}

impl GcpProvider {
    /// Returns an access token from Application Default Credentials.
    async fn token(&self) -> Result<String> {
        let none = |error: &dyn std::error::Error| {
            CloudErrorKind::Unauthenticated.with_message(format!(
                "failed to load Google Cloud credentials: {}",
                base::error::chain(error).replace('\n', " ")
            ))
        };
        let mut cached = self.credentials.lock().await;
        // Credentials that fail are not put back, so the next call looks them up again.
        let credentials = match cached.take() {
            Some(credentials) => credentials,
            None => google_cloud_auth::credentials::Builder::default()
                .build_access_token_credentials()
                .map_err(|error| none(&error))?,
        };
        let token = tokio::time::timeout(std::time::Duration::from_secs(30), credentials.access_token())
            .await
            .map_err(|error| none(&error))?;
        let token = token.map_err(|error| none(&error))?.token;
        *cached = Some(credentials);
        Ok(token)
    }

    async fn call(&self, method: &str, link: &str, body: Value) -> Result<Value> {
        let environment = CloudEnvironmentVariables::from_variables(
            std::env::var(ENDPOINT_VARIABLE).map(|url| (ENDPOINT_VARIABLE, url)),
        );
        let endpoint = match self.settings.endpoint.as_str() {
            "" => location_defaults(&environment).endpoint.unwrap_or("https://compute.googleapis.com"),
            given => given,
        };
        self.call_url(method, format!("{endpoint}/compute/v1/{}", resource_path(link)), body).await
    }

    pub(super) async fn call_url(&self, method: &str, url: String, body: Value) -> Result<Value> {
        let request = http::Request::builder().method(method).uri(url);
        let response = self
            .calls
            .send_json(request, &self.token().await?, body, |status, payload| parse_error(status, &payload["error"]))
            .await;
        if response.as_ref().is_err_and(|error| error.cause == CloudErrorKind::Unauthenticated) {
            *self.credentials.lock().await = None;
        }
        Ok(response?.1)
    }

    pub(super) async fn get(&self, link: &str) -> Result<Option<Value>> {
        ignore_not_found(self.call("GET", link, Value::Null).await)
    }

    /// Sends a modifying request and waits for its operation to finish.
    pub(super) async fn send_and_wait(&self, method: &str, link: &str, body: Value) -> Result<()> {
        let begun = self.call(method, link, body).await?;
        let ended = retry_transient(OPERATION_TIMEOUT, || async {
            let operation = self.call("GET", text(&begun, "selfLink"), Value::Null).await?;
            if operation["status"] == "DONE" {
                Ok(operation)
            } else {
                Err(CloudErrorKind::Pending.with_message(format!("{method} {link} is in progress")))
            }
        });
        let ended = ended.await?;
        let status = ended["httpErrorStatusCode"].as_u64().and_then(|status| status.try_into().ok()).unwrap_or(500);
        ended.get("error").map_or(Ok(()), |error| Err(parse_error(status, error)))
    }

    /// Lists all pages of a collection. For an aggregated list, returns the items of all zones of the region.
    pub(super) async fn list(&self, method: &str, link: &str, filter: &str) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        let mut next = String::new();
        loop {
            let pairs = [("filter", filter), ("pageToken", &next)].into_iter().filter(|(_, value)| !value.is_empty());
            let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
            let page = self.call(method, &format!("{link}?{query}"), Value::Null).await?;
            let places = page["items"]
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(place, _)| place.starts_with(&format!("zones/{}-", self.settings.region)));
            all.extend(
                places
                    .flat_map(|(_, found)| items(found, last_segment(link)))
                    .chain(items(&page, "items"))
                    .chain(items(&page, "managedInstances"))
                    .cloned(),
            );
            next = text(&page, "nextPageToken").into();
            if next.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Returns the description that marks a resource as owned by this cluster. Labels are not used, because some
    /// resource types have none.
    pub(super) fn owner_marker(&self) -> String {
        format!("{CLUSTER_TAG}={}", self.settings.cluster)
    }

    /// Lists the cluster's resources in a collection whose names start with `prefix`.
    pub(super) async fn list_owned(&self, collection: &str, prefix: &str) -> Result<Vec<Value>> {
        let all = self.list("GET", collection, &format!("name eq \"{prefix}.*\"")).await?;
        Ok(all.into_iter().filter(|one| one["description"] == self.owner_marker()).collect())
    }

    pub(super) async fn find(&self, link: &str) -> Result<Option<Value>> {
        self.get(link)
            .await?
            .map(|one| {
                if one["description"] == self.owner_marker() {
                    Ok(one)
                } else {
                    Err(not_owned_error(resource_path(link)))
                }
            })
            .transpose()
    }

    /// Creates a resource, or handles an existing one according to `drift`. Returns the resource as stored by Google.
    pub(super) async fn ensure_resource(
        &self,
        collection: &str,
        name: &str,
        drift: DriftPolicy,
        mut desired: Value,
    ) -> Result<Value> {
        let link = format!("{collection}/{name}");
        (desired["name"], desired["description"]) = (name.into(), self.owner_marker().into());
        match self.find(&link).await? {
            Some(current) if drift == DriftPolicy::Leave || matches_desired(&current, &desired) => {
                return Ok(current);
            }
            Some(current) if drift == DriftPolicy::Update => {
                desired["fingerprint"] = current["fingerprint"].clone();
                self.send_and_wait("PUT", &link, desired).await?;
            }
            current => {
                self.delete_each(Vec::from_iter(current)).await?;
                self.send_and_wait("POST", collection, desired).await?;
            }
        }
        self.find(&link)
            .await?
            .ok_or_else(|| CloudErrorKind::Pending.with_message(format!("{link} is not visible yet")))
    }

    pub(super) async fn delete_each(&self, all: Vec<Value>) -> Result<()> {
        for some in all.chunks(16) {
            let ends =
                Vec::from_iter(some.iter().map(|one| self.send_and_wait("DELETE", text(one, "selfLink"), Value::Null)));
            futures::future::join_all(ends)
                .await
                .into_iter()
                .try_for_each(|ended| ignore_not_found(ended).map(drop))?;
        }
        Ok(())
    }

    pub(super) async fn delete(&self, collection: &str, name: &str) -> Result<()> {
        self.delete_each(Vec::from_iter(ignore_not_owned(self.find(&format!("{collection}/{name}")).await)?)).await
    }
}
