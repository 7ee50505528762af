//! Downloads release files over HTTP or HTTPS, through the proxy of the environment.
//!
//! **Invariant:** the user name, password and query of a URL appear in no message.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use reqwest::{StatusCode, Url};
use rpc::http_proxy::HttpProxyRules;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::binary::mebibytes;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time without any data after which a download fails.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for one whole download.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Returns the URL for a message.
pub fn display(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
}

/// A response with the status 200 whose body has not been read yet.
pub struct Download {
    name: String,
    response: reqwest::Response,
}

impl Download {
    /// Requests `url`, and follows redirects except from HTTPS to HTTP. Returns `None` if the server has no such file.
    ///
    /// # Errors
    /// Fails if the server cannot be reached, or responds with another error.
    pub async fn open(url: &Url) -> Result<Option<Self>> {
        let name = display(url);
        let failed = || format!("cannot download {name}");
        let rules = HttpProxyRules::from_env();
        rules.proxy_for(&name.parse().with_context(failed)?).with_context(failed)?;
        let proxy = reqwest::Proxy::custom(move |url| {
            Some(rules.proxy_for(&display(url).parse().ok()?).ok()??.url_with_credentials())
        });
        let tls = base::task::blocking(rpc::tls::web_client).await.with_context(failed)?;
        let client = reqwest::Client::builder()
            .proxy(proxy)
            .tls_backend_preconfigured(tls)
            .https_only(url.scheme() == "https")
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .timeout(DOWNLOAD_TIMEOUT)
            .user_agent(concat!("hactl/", env!("CARGO_PKG_VERSION")))
            .build()?;
        let response =
            client.get(url.clone()).send().await.map_err(reqwest::Error::without_url).with_context(failed)?;
        match response.status() {
            StatusCode::OK => Ok(Some(Self { name, response })),
            StatusCode::NOT_FOUND => Ok(None),
            status => bail!("{}: the server responded with {status}", failed()),
        }
    }

    /// Writes the body to `output`, and calls `show` with the number of bytes that were received so far.
    ///
    /// # Errors
    /// Fails if the body is incomplete or larger than `max_bytes`, or cannot be written.
    pub async fn write_to(
        mut self,
        output: &mut (dyn AsyncWrite + Send + Unpin),
        max_bytes: u64,
        show: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        let name = &self.name;
        let too_large = || format!("{name} is larger than the limit of {}", mebibytes(max_bytes));
        let unwritable = |error: std::io::Error| {
            let directory = std::env::temp_dir();
            anyhow!("cannot store {name} in {}: {error}; free some space there, or set TMPDIR", directory.display())
        };
        ensure!(self.response.content_length().is_none_or(|length| length <= max_bytes), too_large());
        let mut received = 0;
        loop {
            let chunk = self.response.chunk().await.map_err(reqwest::Error::without_url);
            let truncated = || format!("the download of {name} is truncated after {received} bytes; try again");
            let Some(chunk) = chunk.with_context(truncated)? else { return output.flush().await.map_err(unwritable) };
            received += chunk.len() as u64;
            ensure!(received <= max_bytes, too_large());
            output.write_all(&chunk).await.map_err(unwritable)?;
            show(received);
        }
    }
}
