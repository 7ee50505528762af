//! What a node does because it is a cloud's machine: it asks the metadata server who it is and whether it is about to be taken
//! away, and answers the health checks of load balancers until then. It needs no credentials.

use std::sync::Arc;
use std::time::Duration;

use control::cloud::model::{Cause, HEALTH_PORT};
use control::json;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::calls::{self, unavailable};
use crate::{Result, found};

/// The same on all three.
const SERVER: &str = "http://169.254.169.254";
/// The shortest notice is 30 s.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// The notice that AWS gives.
const IMMINENT_S: i64 = 120;
/// Keeps pods from the user data and the instance identity. Port 53 stays open: Google's resolver is there.
const KEEP_PODS_OUT: &str = "add table ip hactl-metadata; add chain ip hactl-metadata pods { type filter hook forward priority -10; }; \
    flush table ip hactl-metadata; add rule ip hactl-metadata pods ip daddr { 169.254.169.254, 168.63.129.16 } tcp dport != 53 reject";

pub struct Metadata {
    provider: String,
    /// The base URL of the metadata server.
    server: String,
    client: reqwest::Client,
}

/// Of an Azure machine: those of scale sets have a `_`.
pub(crate) fn node_name(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

/// Of one of Azure's scheduled events, which may be told a week ahead; one that has begun names no time. A freeze lasts seconds.
fn is_imminent(event: &serde_json::Value, now: jiff::Timestamp) -> bool {
    let begins =
        jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(json::text(event, "NotBefore")).unwrap_or(now);
    event["EventType"] != "Freeze" && begins.as_second() - now.as_second() <= IMMINENT_S
}

impl Metadata {
    /// `None` for a provider whose machines have none that hactl knows.
    ///
    /// # Errors
    /// Without root certificates.
    pub async fn of(provider: &str) -> Result<Option<Self>> {
        let client = calls::client(reqwest::Client::builder().no_proxy().timeout(ASK_EVERY), None).await?;
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let server = match provider {
            "aws" => variable("AWS_EC2_METADATA_SERVICE_ENDPOINT").map(|url| url.trim_end_matches('/').to_owned()),
            "gcp" => variable("GCE_METADATA_HOST").map(|host| format!("http://{host}")),
            _ => None,
        };
        let server = server.unwrap_or_else(|| SERVER.to_owned());
        Ok(["aws", "azure", "gcp"].contains(&provider).then(|| Self { provider: provider.into(), server, client }))
    }

    /// Returns a client of the metadata server at the base URL `server`.
    #[cfg(test)]
    pub(crate) fn at(provider: &str, server: String, client: reqwest::Client) -> Self {
        Self { provider: provider.into(), server, client }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<String> {
        let (header, value) = match self.provider.as_str() {
            "aws" => {
                let session = self
                    .client
                    .put(format!("{}/latest/api/token", self.server))
                    .header("x-aws-ec2-metadata-token-ttl-seconds", "60");
                ("x-aws-ec2-metadata-token", text(session).await?)
            }
            "azure" => ("metadata", "true".into()),
            _ => ("metadata-flavor", "Google".into()),
        };
        text(self.client.get(format!("{}/{path}", self.server)).header(header, value)).await
    }

    /// This machine's `Instance::name`.
    ///
    /// # Errors
    /// When the server does not say.
    pub async fn name(&self) -> Result<String> {
        Ok(node_name(&self.instance_name().await?))
    }

    /// Returns this machine's name as the provider spells it.
    pub(crate) async fn instance_name(&self) -> Result<String> {
        let path = match self.provider.as_str() {
            "aws" => "latest/meta-data/instance-id",
            "azure" => "metadata/instance/compute/name?api-version=2021-02-01&format=text",
            _ => "computeMetadata/v1/instance/name",
        };
        self.get(path).await
    }

    async fn has_notice(&self) -> Result<bool> {
        Ok(match self.provider.as_str() {
            "aws" => found(self.get("latest/meta-data/spot/instance-action").await)?.is_some(),
            "azure" => {
                let said = serde_json::from_str(&self.get("metadata/scheduledevents?api-version=2020-07-01").await?)
                    .map_err(unavailable)?;
                // It tells of its neighbours too.
                let grave =
                    json::items(&said, "Events").iter().filter(|event| is_imminent(event, jiff::Timestamp::now()));
                let names = Vec::from_iter(
                    grave
                        .flat_map(|event| json::items(event, "Resources"))
                        .filter_map(|name| name.as_str())
                        .map(node_name),
                );
                !names.is_empty() && names.contains(&self.name().await?)
            }
            _ => self.get("computeMetadata/v1/instance/preempted").await? == "TRUE",
        })
    }
}

async fn text(request: reqwest::RequestBuilder) -> Result<String> {
    match request.send().await.map_err(unavailable)? {
        answer if answer.status() == 404 => Err(Cause::NotFound.because(format!("there is no {}", answer.url()))),
        answer => answer.error_for_status().map_err(unavailable)?.text().await.map_err(unavailable),
    }
}

/// Until it is dropped. `interrupted` is told again and again while there is a notice.
pub async fn run(provider: String, interrupted: Arc<Notify>) {
    let closed = tokio::process::Command::new("nft").arg(KEEP_PODS_OUT).output().await;
    if !closed.as_ref().is_ok_and(|output| output.status.success()) {
        tracing::error!(?closed, "pods can reach the metadata server");
    }
    let metadata = Metadata::of(&provider)
        .await
        .inspect_err(|problem| tracing::error!(%problem, "notices of the cloud are not heard"))
        .ok()
        .flatten();
    let noticed = async || {
        loop {
            tokio::time::sleep(ASK_EVERY).await;
            let Some(metadata) = &metadata else { continue };
            match metadata.has_notice().await {
                Ok(true) => return interrupted.notify_waiters(),
                Ok(false) => {}
                Err(problem) => tracing::debug!(%problem, "the metadata server does not answer"),
            }
        }
    };
    loop {
        tokio::select! {
            () = noticed() => tracing::warn!("the cloud is about to take this machine away"),
            () = look_healthy() => {}
        }
        while tokio::time::timeout(3 * ASK_EVERY, noticed()).await.is_ok() {}
    }
}

/// Returns when it cannot.
async fn look_healthy() {
    match TcpListener::bind(("0.0.0.0", HEALTH_PORT)).await {
        Ok(listener) => while listener.accept().await.is_ok() {},
        Err(error) => tracing::warn!(%error, port = HEALTH_PORT, "load balancers take this node for dead"),
    }
}

#[test]
fn only_what_is_about_to_happen_ends_pods() {
    let events = [
        ("Preempt", "Mon, 19 Sep 2016 18:30:30 GMT"),
        ("Reboot", ""),
        ("Redeploy", "Mon, 26 Sep 2016 18:30:00 GMT"),
        ("Freeze", ""),
    ];
    let now = "2016-09-19T18:30:00Z".parse().unwrap();
    let judged = events.map(|(kind, at)| is_imminent(&serde_json::json!({"EventType": kind, "NotBefore": at}), now));
    assert_eq!(judged, [true, true, false, false]);
}
