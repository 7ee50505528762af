//! Loads an administrator's archive into the container runtime, for `hactl image import`.
//!
//! The archive passes through as a stream. Its images get no pull record, so every pod may use them, and they are not
//! collected: there may be no registry to get them from again.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use rpc::machine::{ByteStream, IMPORT_TIMEOUT, local_architecture};

use crate::config::EvictionThresholds;
use crate::runtime::{Error, ImageService, Result, select};
use crate::util::blocking;

/// The estimated disk space for each byte of an archive. The runtime stores the layers, and then unpacks them.
const SPACE_FACTOR: u64 = 3;
/// Timeout for each chunk of an archive.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Loads an archive of `size` bytes into the runtime at `endpoint`, and returns its images as `name:tag`.
///
/// # Errors
/// Fails if the archive would cause disk pressure, is incomplete or invalid, has no tagged image, or has one for
/// another architecture. Images that were loaded stay.
pub fn import_images(
    endpoint: &str,
    thresholds: EvictionThresholds,
    size: u64,
    archive: ByteStream,
) -> BoxFuture<'static, Result<Vec<String>>> {
    // Images belong to no cluster or node.
    let services = select::connect(endpoint, "", "");
    Box::pin(async move {
        let root = services.runtime.version().await?.root_dir;
        match blocking::call(move || rustix::fs::statvfs(root.as_str())).await {
            Ok(Ok(disk)) => {
                let reserve = thresholds.disk_bytes(disk.f_blocks.saturating_mul(disk.f_frsize));
                check_space(size, disk.f_bavail.saturating_mul(disk.f_frsize), reserve)?;
            }
            // A kubelet in a container may not see the runtime's disk.
            Ok(Err(error)) => tracing::warn!(%error, "cannot read the free space for imported images"),
            Err(panic) => return Err(Error::Rejected(panic.to_string())),
        }

        let names = services.images.load_image(exactly(size, archive), IMPORT_TIMEOUT).await?;
        tracing::info!(?names, "imported images");
        verify(&*services.images, &names).await?;
        Ok(names)
    })
}

fn check_space(size: u64, free: u64, reserve: u64) -> Result<()> {
    let needed = size.saturating_mul(SPACE_FACTOR).saturating_add(reserve);
    if free >= needed {
        return Ok(());
    }
    Err(Error::Rejected(format!(
        "its disk has {} MiB free, and needs {} MiB to unpack the archive without evicting pods",
        free >> 20,
        needed.div_ceil(1 << 20)
    )))
}

/// Passes the archive on, and fails if it stalls or does not have `size` bytes. A cancelled upload may simply end.
fn exactly(size: u64, archive: ByteStream) -> BoxStream<'static, io::Result<Bytes>> {
    let chunks = stream::try_unfold((archive, size), |(mut archive, left)| async move {
        let next = tokio::time::timeout(CHUNK_TIMEOUT, archive.try_next()).await?;
        match next.map_err(io::Error::other)? {
            None if left == 0 => Ok(None),
            Some(data) if data.len() as u64 <= left => {
                let left = left - data.len() as u64;
                Ok(Some((data, (archive, left))))
            }
            _ => Err(io::Error::other("the archive does not have the announced size")),
        }
    });
    chunks.boxed()
}

/// Checks that pods can name and run what the runtime says it has loaded.
async fn verify(images: &dyn ImageService, names: &[String]) -> Result<()> {
    if names.is_empty() {
        return Err(Error::Rejected("the archive has no tagged image; save the image as NAME:TAG".to_owned()));
    }
    let own = local_architecture();
    for name in names {
        let image = images.image_status(name).await?;
        let image = image.ok_or_else(|| Error::NotFound(format!("{name} is missing after it was loaded")))?;
        if !image.architecture.is_empty() && image.architecture != own {
            let other = image.architecture;
            let message = format!("{name} was loaded, but is for {other}; build it with `--platform linux/{own}`");
            return Err(Error::Rejected(message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_must_fit_above_the_eviction_threshold() {
        assert!(check_space(100, 1300, 1000).is_ok());
        assert!(check_space(100, 1299, 1000).is_err());
        assert!(check_space(u64::MAX, 1300, 1000).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_complete_archive_ends_without_an_error() {
        for (size, is_complete) in [(5, false), (6, true), (7, false)] {
            let archive: ByteStream = stream::repeat(Ok(Bytes::from_static(b"abc"))).take(2).boxed();
            assert_eq!(exactly(size, archive).try_collect::<Vec<_>>().await.is_ok(), is_complete, "{size}");
        }
        assert!(exactly(1, stream::pending().boxed()).try_next().await.is_err());
    }
}
