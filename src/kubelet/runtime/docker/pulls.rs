//! Pulls an image through Docker, with limits on what a registry can make the pull cost.
//!
//! Docker downloads three layers at a time for the whole engine, in the order of the requests. A registry that sends
//! slowly therefore blocks the pulls of every namespace. When all downloads stall, the oldest one, which holds the
//! slots, is cancelled.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptions;
use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::DockerRuntime;
use crate::runtime::{Error, PullProgressCallback, RegistryCredentials, Result};

/// A pull is aborted if Docker reports no progress for this long.
const PULL_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const PULL_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// A download has stalled if it takes longer than [`STALL_TIMEOUT`] for this many bytes.
const MIN_PROGRESS_BYTES: u64 = 256 << 10;
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A later download counts as blocked after this long without progress.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of layers in a pulled image. Docker cannot run an image with more than 125 anyway.
const MAX_LAYERS: usize = 256;

/// Tracks the progress of the image pulls that are downloading layers, to detect one that blocks the others.
#[derive(Default)]
pub struct ImageDownloadTracker {
    /// The time of each download's last progress, in the order in which they began.
    last_progress: Mutex<BTreeMap<u64, Instant>>,
    next_id: AtomicU64,
}

/// The registration of one pull in the `ImageDownloadTracker`, removed on drop.
struct ImageDownloadHandle<'a> {
    downloads: &'a ImageDownloadTracker,
    id: u64,
    /// The bytes received at the last progress.
    bytes: u64,
}

impl ImageDownloadTracker {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.last_progress.lock()
    }

    fn begin(&self) -> ImageDownloadHandle<'_> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.lock().insert(id, Instant::now());
        ImageDownloadHandle { downloads: self, id, bytes: 0 }
    }
}

impl ImageDownloadHandle<'_> {
    fn record(&mut self, bytes: u64) {
        if bytes.saturating_sub(self.bytes) >= MIN_PROGRESS_BYTES {
            self.bytes = bytes;
            self.downloads.lock().insert(self.id, Instant::now());
        }
    }

    /// Returns whether this download must end because it blocks later ones. Those then get a new [`STALL_TIMEOUT`].
    fn must_yield(&self) -> bool {
        let mut all = self.downloads.lock();
        let is_oldest_and_stalled =
            all.first_key_value().is_some_and(|(id, at)| *id == self.id && at.elapsed() >= STALL_TIMEOUT);
        let blocks = is_oldest_and_stalled && all.len() > 1 && all.values().all(|at| at.elapsed() >= BLOCKED_TIMEOUT);
        if blocks {
            all.values_mut().for_each(|at| *at = Instant::now());
        }
        blocks
    }
}

impl Drop for ImageDownloadHandle<'_> {
    fn drop(&mut self) {
        self.downloads.lock().remove(&self.id);
    }
}

/// The download progress of one image layer, in bytes as the registry reports them.
#[derive(Default)]
struct LayerDownloadProgress {
    received: u64,
    size: u64,
    is_downloading: bool,
}

impl LayerDownloadProgress {
    fn update(&mut self, step: &CreateImageInfo) {
        let status = step.status.as_deref().unwrap_or_default();
        self.is_downloading =
            matches!(status, "Pulling fs layer" | "Waiting" | "Downloading") || status.starts_with("Retrying");
        if let Some(detail) = step.progress_detail.as_ref().filter(|_| status == "Downloading") {
            [self.received, self.size] = [detail.current, detail.total].map(|bytes| bytes.unwrap_or(0).unsigned_abs());
        } else if !self.is_downloading {
            self.received = self.size;
        }
    }
}

impl DockerRuntime {
    /// Pulls `name`. Docker ends the pull when this future is dropped, because that closes the connection.
    pub(super) async fn download(
        &self,
        name: &str,
        credentials: Option<RegistryCredentials>,
        on_progress: PullProgressCallback<'_>,
    ) -> Result<()> {
        let client = self.client_for(name).await?;
        // A digest or tag in the name goes through; without either Docker would pull every tag.
        let tagged = name.contains('@') || name.rsplit('/').next().is_some_and(|last| last.contains(':'));
        let options = CreateImageOptions {
            from_image: Some(name.to_owned()),
            tag: (!tagged).then(|| "latest".to_owned()),
            ..Default::default()
        };
        let credentials = credentials.map(docker_credentials);
        let mut steps = Box::pin(client.create_image(Some(options), None, credentials));
        let mut layers: BTreeMap<String, LayerDownloadProgress> = BTreeMap::new();
        let mut download: Option<ImageDownloadHandle<'_>> = None;
        let began = Instant::now();
        let mut last_step = Instant::now();
        loop {
            if let Ok(step) = tokio::time::timeout(CHECK_INTERVAL, steps.next()).await {
                let Some(step) = step else { return Ok(()) };
                let step = step.map_err(|error| explain(name, self.error(error)))?;
                last_step = Instant::now();
                layers.entry(step.id.clone().unwrap_or_default()).or_default().update(&step);
                let total =
                    |bytes: fn(&LayerDownloadProgress) -> u64| layers.values().map(bytes).fold(0, u64::saturating_add);
                let received = total(|layer| layer.received);
                on_progress(received, total(|layer| layer.size));
                if layers.values().any(|layer| layer.is_downloading) {
                    download.get_or_insert_with(|| self.downloads.begin()).record(received);
                } else {
                    download = None;
                }
            }
            let reason = if layers.len() > MAX_LAYERS {
                format!("the image has more than the limit of {MAX_LAYERS} layers")
            } else if last_step.elapsed() > PULL_IDLE_TIMEOUT {
                format!("the pull made no progress for {} s and was aborted", PULL_IDLE_TIMEOUT.as_secs())
            } else if began.elapsed() > PULL_TIMEOUT {
                format!("the pull took longer than the limit of {} s", PULL_TIMEOUT.as_secs())
            } else if download.as_ref().is_some_and(ImageDownloadHandle::must_yield) {
                format!("the download stalled for {} s while other pulls were waiting", STALL_TIMEOUT.as_secs())
            } else {
                continue;
            };
            return Err(Error::Rejected(reason));
        }
    }
}

/// Converts credentials for Docker's API.
pub(super) fn docker_credentials(credentials: RegistryCredentials) -> bollard::auth::DockerCredentials {
    bollard::auth::DockerCredentials {
        username: Some(credentials.username),
        password: Some(credentials.password),
        serveraddress: Some(credentials.server),
        ..Default::default()
    }
}

/// Removes the query of each URL in a message. That of a registry's redirect can hold a signature for a private layer.
fn without_queries(message: &str) -> String {
    let is_separator = |character: char| character == '"' || character.is_whitespace();
    let mut result = String::new();
    for word in message.split_inclusive(is_separator) {
        match word.split_once('?') {
            Some((url, query)) if url.contains("://") => {
                result.push_str(url);
                result.extend(query.matches(is_separator));
            }
            _ => result.push_str(word),
        }
    }
    result
}

/// Prepares a pull error for the pod's owner: removes a quoted response body and the queries of URLs, and adds advice
/// if Docker's configuration is the cause.
pub(super) fn explain(image: &str, mut error: Error) -> Error {
    let (Error::Rejected(message) | Error::NotFound(message)) = &mut error else { return error };
    *message = without_queries(message);
    let repository = crate::runtime::images::registry::repository(image);
    let registry = repository.split('/').next().unwrap_or_default();
    // A registry's redirect or token realm makes Docker request any URL from the node's network, and quote the
    // response.
    if let Some((start, _)) = message.split_once(" response body") {
        return Error::Rejected(format!("{start} response body"));
    }
    let advice = if message.contains("certificate signed by unknown authority") {
        format!(
            "add the registry's CA certificate to the cluster setting `registries`, \
             or put it at /etc/docker/certs.d/{registry}/ca.crt on every node"
        )
    } else if message.contains("server gave HTTP response to HTTPS client") {
        format!(
            "serve the registry with TLS, or add {registry:?} to insecure-registries \
             in /etc/docker/daemon.json on every node"
        )
    } else {
        return error;
    };
    Error::Rejected(format!("{message}: {advice}"))
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_download_yields_only_when_it_blocks_another() {
        let downloads = ImageDownloadTracker::default();
        let mut slow = downloads.begin();
        advance(STALL_TIMEOUT).await;
        assert!(!slow.must_yield(), "nobody waits");
        let mut second = downloads.begin();
        let third = downloads.begin();
        advance(STALL_TIMEOUT).await;
        second.record(MIN_PROGRESS_BYTES);
        assert!(!slow.must_yield(), "another download has a slot");
        advance(STALL_TIMEOUT).await;
        slow.record(MIN_PROGRESS_BYTES - 1);
        assert!(!second.must_yield() && !third.must_yield() && slow.must_yield());
        drop(slow);
        assert!(!second.must_yield(), "it has not had its turn yet");
    }

    #[test]
    fn a_response_body_is_not_shown() {
        let error = Error::Rejected("error parsing HTTP 404 response body: invalid character: \"private\"".to_owned());
        assert_eq!(explain("a", error).to_string(), "error parsing HTTP 404 response body");
    }

    #[test]
    fn the_signature_of_a_url_is_not_shown() {
        let error = Error::Rejected(r#"Get "https://example.com/layer?sig=private": EOF; is it up?"#.to_owned());
        assert_eq!(explain("a", error).to_string(), r#"Get "https://example.com/layer": EOF; is it up?"#);
    }
}
