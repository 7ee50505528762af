//! The cloud agent on a node. It reads the instance's name and termination notices from the metadata server, and
//! responds to load balancer health checks until a notice arrives. It needs no credentials.

use std::sync::Arc;
use std::time::Duration;

use base::command::Command;
use control::cloud::model::HEALTH_PORT;
use rpc::http_proxy::HttpProxyRules;
use rpc::web;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::Result;
use crate::api_client::{self, unavailable};

/// URL of the instance metadata server, which is the same on AWS, Azure and Google Cloud.
const METADATA_SERVER_URL: &str = "http://169.254.169.254";
/// Interval between polls for a termination notice. The shortest notice period of any provider is 30 s.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const NFT_TIMEOUT: Duration = Duration::from_secs(60);
/// nftables commands that block pods from reading user data and the instance identity. Port 53 stays open because
/// Google's DNS resolver has the same address.
const BLOCK_METADATA_RULES: &str = "add table ip hactl-metadata; \
    add chain ip hactl-metadata pods { type filter hook forward priority -10; }; \
    flush table ip hactl-metadata; \
    add rule ip hactl-metadata pods ip daddr { 169.254.169.254, 168.63.129.16 } tcp dport != 53 reject";

/// The protocol of one cloud provider's instance metadata server.
#[async_trait::async_trait]
pub(crate) trait CloudMetadataService: Send + Sync {
    /// Returns the base URL that an environment variable sets in place of the usual one.
    fn server_override(&self) -> Option<String> {
        None
    }
    /// Returns the name and value of the header that authorizes one request.
    async fn header(&self, metadata: &CloudMetadataClient) -> Result<(&'static str, String)>;
    /// Returns the path at which the server has the instance's name.
    fn name_path(&self) -> &'static str;
    /// Returns whether the cloud has announced that it is about to stop this instance.
    async fn has_termination_notice(&self, metadata: &CloudMetadataClient) -> Result<bool>;
}

/// Client for the instance metadata server of the local machine.
pub struct CloudMetadataClient {
    service: &'static dyn CloudMetadataService,
    /// The base URL of the metadata server.
    server: String,
    client: web::Client,
}

/// Converts the name of an instance to a Node name, which can contain neither capitals nor `_`.
pub(crate) fn node_name(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

impl CloudMetadataClient {
    /// Creates a client for the provider's metadata server, or returns `None` if hactl knows of none.
    pub fn for_provider(provider: &str) -> Option<Self> {
        let descriptor = crate::providers::ALL.iter().find(|descriptor| descriptor.name == provider);
        let service = descriptor?.metadata?;
        let client =
            web::Client::new(web::Config { proxies: HttpProxyRules::default(), ..web::Config::new(POLL_INTERVAL) });
        let server = service.server_override().unwrap_or_else(|| METADATA_SERVER_URL.to_owned());
        Some(Self { service, server, client })
    }

    /// Returns a client of the metadata server at the base URL `server`.
    #[cfg(test)]
    pub(crate) fn with_server(provider: &str, server: String) -> Self {
        let client = web::Client::new(web::Config::new(api_client::OPERATION_TIMEOUT));
        Self { service: crate::providers::find(provider).unwrap().metadata.unwrap(), server, client }
    }

    /// Starts a request to the metadata server, without the header that authorizes it.
    pub(crate) fn request(&self, method: http::Method, path: &str) -> http::request::Builder {
        http::Request::builder().method(method).uri(format!("{}/{path}", self.server))
    }

    /// Sends a request to the metadata server and returns the body of the response.
    pub(crate) async fn fetch_text(&self, request: http::request::Builder) -> Result<String> {
        String::from_utf8(api_client::fetch(&self.client, request).await?).map_err(unavailable)
    }

    /// Returns the text that the metadata server has at `path`.
    pub(crate) async fn get(&self, path: &str) -> Result<String> {
        let (header, value) = self.service.header(self).await?;
        self.fetch_text(self.request(http::Method::GET, path).header(header, value)).await
    }

    /// Returns the name of this machine as it appears in `CloudInstance::name`.
    ///
    /// # Errors
    /// Fails if the request to the metadata server fails.
    pub async fn name(&self) -> Result<String> {
        Ok(node_name(&self.instance_name().await?))
    }

    /// Returns this machine's name as the provider spells it.
    pub(crate) async fn instance_name(&self) -> Result<String> {
        self.get(self.service.name_path()).await
    }
}

/// Runs the agent until the future is dropped. Notifies `interrupted` repeatedly while a termination notice is present.
pub async fn run(provider: String, interrupted: Arc<Notify>) {
    if let Err(error) = Command::new("nft", NFT_TIMEOUT).arg(BLOCK_METADATA_RULES).run().await {
        tracing::error!(%error, "failed to block pod access to the metadata server");
    }
    let metadata = CloudMetadataClient::for_provider(&provider);
    let wait_for_notice = async || {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(metadata) = &metadata else { continue };
            match metadata.service.has_termination_notice(metadata).await {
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
