//! The client of the machine's own instance metadata server. It needs no credentials.

use std::time::Duration;

use rpc::http_proxy::HttpProxyRules;
use rpc::web;

use crate::Result;
use crate::api_client::{self, unavailable};

/// URL of the instance metadata server, which is the same on AWS, Azure and Google Cloud.
const METADATA_SERVER_URL: &str = "http://169.254.169.254";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Creates a client of the metadata server that speaks the protocol `service`.
    pub(crate) fn new(service: &'static dyn CloudMetadataService) -> Self {
        let client =
            web::Client::new(web::Config { proxies: HttpProxyRules::default(), ..web::Config::new(REQUEST_TIMEOUT) });
        let server = service.server_override().unwrap_or_else(|| METADATA_SERVER_URL.to_owned());
        Self { service, server, client }
    }

    /// Returns a client of the metadata server at the base URL `server`.
    #[cfg(test)]
    pub(crate) fn with_server(service: &'static dyn CloudMetadataService, server: String) -> Self {
        let client = web::Client::new(web::Config::new(api_client::OPERATION_TIMEOUT));
        Self { service, server, client }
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

    /// Returns whether the cloud has announced that it is about to stop this instance.
    pub(crate) async fn has_termination_notice(&self) -> Result<bool> {
        self.service.has_termination_notice(self).await
    }
}
