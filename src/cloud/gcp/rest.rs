//! Compute Engine's REST API: all its resources are named by their maker, and are made, changed and deleted alike.

use control::cloud::model::{Cause, Problem};
use control::json::{items, text};
use serde_json::Value;

use super::Gcp;
use crate::calls::{OPERATION_MAX, cause_of, sentence};
use crate::environment::{Environment, GCP_ENDPOINT};
use crate::{CLUSTER_TAG, Result, covers, found, last, not_ours, own, patiently};

/// By a part of the reason or code, without case and `_`; the first that fits.
const CAUSES: &[(Cause, &[&str])] = &[
    (Cause::Throttled, &["ratelimit", "rateexceeded"]),
    (Cause::QuotaExceeded, &["quota", "exhausted", "limitexceeded"]),
    (Cause::NotFound, &["notfound"]),
    (Cause::Pending, &["notready", "inuse", "alreadyexists", "conditionnotmet"]),
    (Cause::PermissionDenied, &["permission", "accessdenied"]),
];

/// What is done with one that differs.
#[derive(Clone, Copy, PartialEq)]
pub enum Drift {
    Leave,
    Update,
    Replace,
}

/// Of an answer, an operation or an attempt of an instance group.
pub fn problem(status: u16, error: &Value) -> Problem {
    let first = &error["errors"][0];
    // The IAM APIs give a status in place of the list. Theirs for throttling would read as an exceeded quota.
    let status_name = if first.is_null() && status != 429 { text(error, "status") } else { "" };
    let code = format!("{}{}{status_name}", text(first, "reason"), text(first, "code")).to_lowercase().replace('_', "");
    let cause = CAUSES
        .iter()
        .find(|(_, parts)| parts.iter().any(|part| code.contains(part)))
        .map_or(cause_of(status), |(cause, _)| *cause);
    cause.because(
        first["message"].as_str().or(error["message"].as_str()).map_or(format!("Google answers {status}"), Into::into),
    )
}

/// Of a link: `projects/…`.
pub fn path(link: &str) -> &str {
    link.find("projects/").map_or(link, |at| &link[at..])
}

impl Gcp {
    /// By Application Default Credentials.
    async fn token(&self) -> Result<String> {
        let none = |error: &dyn std::error::Error| {
            Cause::Unauthenticated.because(format!("no credentials of Google Cloud: {}", sentence(error)))
        };
        let mut kept = self.credentials.lock().await;
        // Those that fail are looked for anew.
        let credentials = match kept.take() {
            Some(credentials) => credentials,
            None => google_cloud_auth::credentials::Builder::default()
                .build_access_token_credentials()
                .map_err(|error| none(&error))?,
        };
        let token = tokio::time::timeout(std::time::Duration::from_secs(30), credentials.access_token())
            .await
            .map_err(|error| none(&error))?;
        let token = token.map_err(|error| none(&error))?.token;
        *kept = Some(credentials);
        Ok(token)
    }

    async fn call(&self, method: &str, link: &str, body: Value) -> Result<Value> {
        let environment = Environment::of(std::env::var(GCP_ENDPOINT).map(|url| (GCP_ENDPOINT, url)));
        let endpoint = match self.settings.endpoint.as_str() {
            "" => environment.endpoint("gcp").unwrap_or("https://compute.googleapis.com"),
            given => given,
        };
        self.call_url(method, format!("{endpoint}/compute/v1/{}", path(link)), body).await
    }

    pub(super) async fn call_url(&self, method: &str, url: String, body: Value) -> Result<Value> {
        let request = http::Request::builder().method(method).uri(url);
        let answer = self
            .calls
            .send_json(request, &self.token().await?, body, |status, said| problem(status, &said["error"]))
            .await;
        if answer.as_ref().is_err_and(|problem| problem.cause == Cause::Unauthenticated) {
            *self.credentials.lock().await = None;
        }
        Ok(answer?.1)
    }

    pub(super) async fn get(&self, link: &str) -> Result<Option<Value>> {
        found(self.call("GET", link, Value::Null).await)
    }

    /// Waits for its operation.
    pub(super) async fn change(&self, method: &str, link: &str, body: Value) -> Result<()> {
        let begun = self.call(method, link, body).await?;
        let ended = patiently(OPERATION_MAX, || async {
            let operation = self.call("GET", text(&begun, "selfLink"), Value::Null).await?;
            if operation["status"] == "DONE" {
                Ok(operation)
            } else {
                Err(Cause::Pending.because(format!("{method} {link} is under way")))
            }
        });
        let ended = ended.await?;
        let status = ended["httpErrorStatusCode"].as_u64().and_then(|status| status.try_into().ok()).unwrap_or(500);
        ended.get("error").map_or(Ok(()), |error| Err(problem(status, error)))
    }

    /// Of all pages, and of an aggregated list of all places in the region.
    pub(super) async fn list(&self, method: &str, link: &str, filter: &str) -> Result<Vec<Value>> {
        let (mut all, mut next) = (Vec::new(), String::new());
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
                    .flat_map(|(_, found)| items(found, last(link)))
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

    /// The description of ours: not every kind has labels.
    pub(super) fn mark(&self) -> String {
        format!("{CLUSTER_TAG}={}", self.settings.cluster)
    }

    /// Ours whose names begin so.
    pub(super) async fn all(&self, collection: &str, prefix: &str) -> Result<Vec<Value>> {
        let all = self.list("GET", collection, &format!("name eq \"{prefix}.*\"")).await?;
        Ok(all.into_iter().filter(|one| one["description"] == self.mark()).collect())
    }

    pub(super) async fn find(&self, link: &str) -> Result<Option<Value>> {
        self.get(link)
            .await?
            .map(|one| if one["description"] == self.mark() { Ok(one) } else { Err(not_ours(path(link))) })
            .transpose()
    }

    /// Returns it as Google has it.
    pub(super) async fn keep(&self, collection: &str, name: &str, drift: Drift, mut wanted: Value) -> Result<Value> {
        let link = format!("{collection}/{name}");
        (wanted["name"], wanted["description"]) = (name.into(), self.mark().into());
        match self.find(&link).await? {
            Some(present) if drift == Drift::Leave || covers(&present, &wanted) => return Ok(present),
            Some(present) if drift == Drift::Update => {
                wanted["fingerprint"] = present["fingerprint"].clone();
                self.change("PUT", &link, wanted).await?;
            }
            present => {
                self.delete_each(Vec::from_iter(present)).await?;
                self.change("POST", collection, wanted).await?;
            }
        }
        self.find(&link).await?.ok_or_else(|| Cause::Pending.because(format!("{link} does not show yet")))
    }

    pub(super) async fn delete_each(&self, all: Vec<Value>) -> Result<()> {
        for some in all.chunks(16) {
            let ends = Vec::from_iter(some.iter().map(|one| self.change("DELETE", text(one, "selfLink"), Value::Null)));
            futures::future::join_all(ends).await.into_iter().try_for_each(|ended| found(ended).map(drop))?;
        }
        Ok(())
    }

    pub(super) async fn delete(&self, collection: &str, name: &str) -> Result<()> {
        self.delete_each(Vec::from_iter(own(self.find(&format!("{collection}/{name}")).await)?)).await
    }
}
