//! Downloads release files over HTTP or HTTPS, through the proxy of the environment.
//!
//! **Invariant:** the user name, password and query of a URL appear in no message.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::TryStreamExt;
use http::{StatusCode, header};
use http_body_util::BodyExt;
use rpc::web;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;
use url::Url;

use super::binary::mebibytes;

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
    response: http::Response<web::Body>,
}

impl Download {
    /// Requests `url`, and follows redirects except from HTTPS to HTTP. Returns `None` if the server has no such file.
    ///
    /// # Errors
    /// Fails if the server cannot be reached, or responds with another error.
    pub async fn open(url: &Url) -> Result<Option<Self>> {
        let name = display(url);
        let failed = || format!("cannot download {name}");
        let client =
            web::Client::new(web::Config { https_only: url.scheme() == "https", ..web::Config::new(READ_TIMEOUT) });
        let response = client.download(url).await.with_context(failed)?;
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
        self,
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

        if let Some(length) = self.response.headers().get(header::CONTENT_LENGTH)
            && let Ok(length) = String::from_utf8_lossy(length.as_bytes()).parse::<u64>()
        {
            ensure!(length <= max_bytes, too_large());
        }

        let deadline = Instant::now() + DOWNLOAD_TIMEOUT;
        let mut chunks = self.response.into_body().into_data_stream();
        let mut received = 0;
        loop {
            let chunk =
                tokio::time::timeout_at(deadline, chunks.try_next()).await.unwrap_or_else(|late| Err(late.into()));
            let truncated = || format!("the download of {name} is truncated after {received} bytes; try again");
            let Some(chunk) = chunk.with_context(truncated)? else { return output.flush().await.map_err(unwritable) };
            received += chunk.len() as u64;
            ensure!(received <= max_bytes, too_large());
            output.write_all(&chunk).await.map_err(unwritable)?;
            show(received);
        }
    }
}
