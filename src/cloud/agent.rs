//! The cloud agent on a node. It reads the instance's name and termination notices from the metadata server, and
//! responds to load balancer health checks until a notice arrives. It needs no credentials.

use std::sync::Arc;
use std::time::Duration;

use control::cloud::model::{CloudErrorKind, HEALTH_PORT};
use control::object::json;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::api_client::{self, unavailable};
use crate::{Result, ignore_not_found};

/// URL of the instance metadata server, which is the same on AWS, Azure and Google Cloud.
const METADATA_SERVER_URL: &str = "http://169.254.169.254";
/// Interval between polls for a termination notice. The shortest notice period of any provider is 30 s.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// An Azure scheduled event counts as a termination notice this many seconds before it starts. Equal to the notice
/// period of AWS.
const NOTICE_PERIOD_SECONDS: i64 = 120;
/// nftables commands that block pods from reading user data and the instance identity. Port 53 stays open because
/// Google's DNS resolver has the same address.
const BLOCK_METADATA_RULES: &str = "add table ip hactl-metadata; add chain ip hactl-metadata pods { type filter hook forward priority -10; }; \
    flush table ip hactl-metadata; add rule ip hactl-metadata pods ip daddr { 169.254.169.254, 168.63.129.16 } tcp dport != 53 reject";

/// Client for the instance metadata server of the local machine.
pub struct MetadataClient {
    provider: String,
    /// The base URL of the metadata server.
    server: String,
    client: reqwest::Client,
}

/// Converts the name of an Azure VM to a Node name. The names of scale set VMs contain `_`, which Node names cannot.
pub(crate) fn node_name(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

/// Returns whether an Azure scheduled event is about to stop the VM. Events may be announced a week ahead, and one that
/// has started has no time. `Freeze` events last only seconds and are ignored.
fn is_imminent(event: &serde_json::Value, now: jiff::Timestamp) -> bool {
    let begins =
        jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(json::text(event, "NotBefore")).unwrap_or(now);
    event["EventType"] != "Freeze" && begins.as_second() - now.as_second() <= NOTICE_PERIOD_SECONDS
}

impl MetadataClient {
    /// Creates a client for the provider's metadata server, or returns `None` if hactl knows of none.
    ///
    /// # Errors
    /// Fails if the root certificates cannot be loaded.
    pub async fn for_provider(provider: &str) -> Result<Option<Self>> {
        let client = api_client::client(reqwest::Client::builder().no_proxy().timeout(POLL_INTERVAL), None).await?;
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let server = match provider {
            "aws" => variable("AWS_EC2_METADATA_SERVICE_ENDPOINT").map(|url| url.trim_end_matches('/').to_owned()),
            "gcp" => variable("GCE_METADATA_HOST").map(|host| format!("http://{host}")),
            _ => None,
        };
        let server = server.unwrap_or_else(|| METADATA_SERVER_URL.to_owned());
        Ok(["aws", "azure", "gcp"].contains(&provider).then(|| Self { provider: provider.into(), server, client }))
    }

    /// Returns a client of the metadata server at the base URL `server`.
    #[cfg(test)]
    pub(crate) fn with_server(provider: &str, server: String, client: reqwest::Client) -> Self {
        Self { provider: provider.into(), server, client }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<String> {
        let (header, value) = match self.provider.as_str() {
            "aws" => {
                let session = self
                    .client
                    .put(format!("{}/latest/api/token", self.server))
                    .header("x-aws-ec2-metadata-token-ttl-seconds", "60");
                ("x-aws-ec2-metadata-token", fetch_text(session).await?)
            }
            "azure" => ("metadata", "true".into()),
            _ => ("metadata-flavor", "Google".into()),
        };
        fetch_text(self.client.get(format!("{}/{path}", self.server)).header(header, value)).await
    }

    /// Returns the name of this machine as it appears in `Instance::name`.
    ///
    /// # Errors
    /// Fails if the request to the metadata server fails.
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

    async fn has_termination_notice(&self) -> Result<bool> {
        Ok(match self.provider.as_str() {
            "aws" => ignore_not_found(self.get("latest/meta-data/spot/instance-action").await)?.is_some(),
            "azure" => {
                let document =
                    serde_json::from_str(&self.get("metadata/scheduledevents?api-version=2020-07-01").await?)
                        .map_err(unavailable)?;
                // The response also lists events of neighbouring VMs.
                let imminent =
                    json::items(&document, "Events").iter().filter(|event| is_imminent(event, jiff::Timestamp::now()));
                let names = Vec::from_iter(
                    imminent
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

async fn fetch_text(request: reqwest::RequestBuilder) -> Result<String> {
    match request.send().await.map_err(unavailable)? {
        response if response.status() == 404 => {
            Err(CloudErrorKind::NotFound.with_message(format!("there is no {}", response.url())))
        }
        response => response.error_for_status().map_err(unavailable)?.text().await.map_err(unavailable),
    }
}

/// Runs the agent until the future is dropped. Notifies `interrupted` repeatedly while a termination notice is present.
pub async fn run(provider: String, interrupted: Arc<Notify>) {
    let nft_output = tokio::process::Command::new("nft").arg(BLOCK_METADATA_RULES).output().await;
    if !nft_output.as_ref().is_ok_and(|output| output.status.success()) {
        tracing::error!(?nft_output, "failed to block pod access to the metadata server");
    }
    let metadata = MetadataClient::for_provider(&provider)
        .await
        .inspect_err(|error| tracing::error!(%error, "failed to read termination notices from instance metadata"))
        .ok()
        .flatten();
    let wait_for_notice = async || {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(metadata) = &metadata else { continue };
            match metadata.has_termination_notice().await {
                Ok(true) => return interrupted.notify_waiters(),
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "request to the metadata server failed"),
            }
        }
    };
    loop {
        tokio::select! {
            () = wait_for_notice() => tracing::warn!("received a termination notice for this instance"),
            () = serve_health_checks() => {}
        }
        while tokio::time::timeout(3 * POLL_INTERVAL, wait_for_notice()).await.is_ok() {}
    }
}

/// Accepts TCP health checks from load balancers. Returns only if listening fails.
async fn serve_health_checks() {
    match TcpListener::bind(("0.0.0.0", HEALTH_PORT)).await {
        Ok(listener) => while listener.accept().await.is_ok() {},
        Err(error) => tracing::warn!(%error, port = HEALTH_PORT, "failed to listen for load balancer health checks"),
    }
}

#[test]
fn only_imminent_scheduled_events_are_termination_notices() {
    let events = [
        ("Preempt", "Mon, 19 Sep 2016 18:30:30 GMT"),
        ("Reboot", ""),
        ("Redeploy", "Mon, 26 Sep 2016 18:30:00 GMT"),
        ("Freeze", ""),
    ];
    let now = "2016-09-19T18:30:00Z".parse().unwrap();
    let imminent = events.map(|(kind, at)| is_imminent(&serde_json::json!({"EventType": kind, "NotBefore": at}), now));
    assert_eq!(imminent, [true, true, false, false]);
}
