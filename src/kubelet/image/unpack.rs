//! Reads the files of an image: its `/etc/passwd`, and all of them for an image volume.
//!
//! A node unpacks an image volume once for all pods that mount it. Image garbage collection removes the files when no
//! pod mounts them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;

use crate::host::Host;
use crate::image::volume_dir;
use crate::runtime::{ContainerRuntimeServices, Error, ImageService, Result};
use crate::spec::container;
use crate::util::blocking;
use crate::volumes;

/// Maximum bytes that are read from an image's `/etc/passwd`. The runtime creates no container with more.
const MAX_PASSWD_BYTES: u64 = 3 << 20;
/// Maximum size of the archive of an image's `/etc/passwd`, in bytes. A larger file or directory at that path is an
/// error.
const MAX_PASSWD_ARCHIVE_BYTES: u64 = 16 << 20;
/// The archive of an image volume and its files each take at most this share of the free disk space.
const MAX_FREE_SPACE_PERCENT: u64 = 45;

/// Reads the files of images, and owns the unpacked files of image volumes.
pub struct ImageUnpacker {
    images: Arc<dyn ImageService>,
    host: Arc<dyn Host>,
    data_dir: PathBuf,
    name_prefix: String,
    added_paths: &'static [&'static str],
    /// Shared while an image volume is prepared or repaired, and exclusive while unused files are removed.
    in_use: tokio::sync::RwLock<()>,
    /// Held while the files of an image are unpacked.
    unpacking: tokio::sync::Mutex<()>,
    /// The directories that are used as they are, so that a failing repair does not delay every container start.
    unrepairable: Mutex<BTreeSet<PathBuf>>,
}

impl ImageUnpacker {
    /// Creates the unpacker. `name_prefix` starts the names of the node's containers.
    pub fn new(
        services: &ContainerRuntimeServices,
        host: Arc<dyn Host>,
        data_dir: PathBuf,
        name_prefix: String,
    ) -> Self {
        let images = services.images.clone();
        let added_paths = services.runtime.profile().added_paths;
        Self {
            images,
            host,
            data_dir,
            name_prefix,
            added_paths,
            in_use: tokio::sync::RwLock::default(),
            unpacking: tokio::sync::Mutex::default(),
            unrepairable: Mutex::default(),
        }
    }

    /// Returns whether the pod's image volume has been unpacked and linked.
    pub fn is_unpacked(&self, pod: &core::Pod, volume: &str) -> bool {
        fs::symlink_metadata(volumes::dir_for_pod(&self.data_dir, pod).volume(volume)).is_ok()
    }

    /// Removes the unpacked files that no pod mounts, unless an image is being unpacked: that may take long, and an
    /// eviction must not wait for it.
    pub async fn remove_unused(&self) {
        if let Ok(_turn) = self.in_use.try_write() {
            let data_dir = self.data_dir.clone();
            // Files that cannot be removed now are retried in the next run.
            let _ = blocking::call(move || drop_unpacked(&data_dir)).await;
        }
    }

    /// Exports `path` of the image, and passes the archive to `read` off the async threads. It fails if the archive has
    /// more than `max_bytes`.
    async fn read<T: Send + 'static>(
        &self,
        pod: &core::Pod,
        image: &str,
        path: &str,
        max_bytes: u64,
        read: impl FnOnce(BufReader<File>) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let request = container::image_export(&self.name_prefix, pod, image, path, max_bytes);
        // The temporary file has no name, so a crash leaves nothing behind.
        let data_dir = self.data_dir.clone();
        let spool = run_blocking(move || tempfile::tempfile_in(data_dir)).await?;
        let mut spool = self.images.export_image_path(&request, spool).await?;
        run_blocking(move || spool.rewind().and_then(|()| read(BufReader::new(spool)))).await
    }

    /// Returns the image's `/etc/passwd`, or an empty string if it has none.
    ///
    /// # Errors
    /// Fails if the file is too large or a call to the container runtime fails.
    pub async fn passwd(&self, pod: &core::Pod, image: &str) -> Result<String> {
        let text = self.read(pod, image, "/etc/passwd", MAX_PASSWD_ARCHIVE_BYTES, |tar| {
            let mut text = Vec::new();
            if let Some(file) = tar::Archive::new(tar).entries()?.next() {
                file?.take(MAX_PASSWD_BYTES).read_to_end(&mut text)?;
            }
            Ok(String::from_utf8_lossy(&text).into_owned())
        });
        match text.await {
            Err(Error::NotFound(_)) => Ok(String::new()),
            text => text,
        }
    }

    /// Unpacks the image with this ID and links it as the pod's volume. The volume keeps these files for the pod's
    /// lifetime.
    ///
    /// # Errors
    /// Fails if the image is too large or cannot be read or unpacked.
    pub async fn prepare_image_volume(&self, pod: &core::Pod, volume: &str, id: &str) -> Result<()> {
        let _in_use = self.in_use.read().await;
        let pod_dir = volumes::dir_for_pod(&self.data_dir, pod);
        // Another container of the pod mounts it too.
        if self.is_unpacked(pod, volume) {
            return Ok(());
        }
        let dir = volumes::images_dir(&self.data_dir).join(id.trim_start_matches("sha256:"));
        // Unpack one image at a time, because several pods may need the same one. That ends with a sync of the whole
        // file system, for which a pod whose image is already unpacked must not wait.
        let _turn = if dir.exists() { None } else { Some(self.unpacking.lock().await) };
        if !dir.exists() {
            let dir = dir.clone();
            let added_paths = self.added_paths;
            let install = move |tar| volume_dir::install(tar, &dir, added_paths);
            self.read(pod, id, "/.", self.max_archive_bytes(), install).await?;
        }
        // The image is present now, so a repair can succeed.
        self.unrepairable.lock().remove(&dir);

        let link = pod_dir.volume(volume);
        // Do not create the parent directory, so that a pod that was released meanwhile does not get a new one.
        run_blocking(move || match std::os::unix::fs::symlink(&dir, &link) {
            // It was linked for another container of the pod meanwhile.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        })
        .await
    }

    /// Returns the directory of a linked image volume if it may be damaged, unless its repair was abandoned.
    ///
    /// # Errors
    /// Fails if the link or the files cannot be read.
    pub async fn find_unverified(&self, pod: &core::Pod, volume: &str) -> Result<Option<PathBuf>> {
        let link = volumes::dir_for_pod(&self.data_dir, pod).volume(volume);
        let unrepairable = self.unrepairable.lock().clone();
        run_blocking(move || {
            let dir = fs::read_link(link)?;
            let is_abandoned = unrepairable.contains(&dir) && dir.exists();
            if is_abandoned || volume_dir::is_complete(&dir)? {
                return Ok(None);
            }
            Ok(Some(dir))
        })
        .await
    }

    /// Compares an unpacked directory with its image, and restores what is damaged. Pods may be using it.
    ///
    /// # Errors
    /// `NotFound` if the runtime no longer has the image. Also fails if it is too large or a file cannot be written.
    pub async fn repair(&self, pod: &core::Pod, dir: &Path) -> Result<()> {
        let _in_use = self.in_use.read().await;
        let _turn = self.unpacking.lock().await;
        // It may have been repaired for another container meanwhile.
        let checked = dir.to_owned();
        if run_blocking(move || volume_dir::is_complete(&checked)).await? {
            return Ok(());
        }

        let id = format!("sha256:{}", dir.file_name().unwrap_or_default().display());
        let dir = dir.to_owned();
        let added_paths = self.added_paths;
        let repair = move |tar| volume_dir::repair(tar, &dir, added_paths);
        self.read(pod, &id, "/.", self.max_archive_bytes(), repair).await
    }

    /// Accepts a directory as it is, until the kubelet restarts or a new pod mounts its image.
    pub fn abandon_repair(&self, dir: PathBuf) {
        self.unrepairable.lock().insert(dir);
    }

    fn max_archive_bytes(&self) -> u64 {
        self.host.stats(&self.data_dir).disk_free_bytes / 100 * MAX_FREE_SPACE_PERCENT
    }
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    blocking::call(work).await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(Error::reading_image)
}

/// Removes the unpacked files of image volumes that no pod mounts.
fn drop_unpacked(data_dir: &Path) -> std::io::Result<()> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let volumes =
        entries(&volumes::pods_dir(data_dir)).flat_map(|pod| entries(&pod.join("volumes")).collect::<Vec<_>>());
    let linked = volumes.filter_map(|volume| fs::read_link(volume).ok());
    let mounted: BTreeSet<_> = linked.flat_map(|dir| [volume_dir::marker(&dir), dir]).collect();
    for dir in entries(&volumes::images_dir(data_dir)).filter(|dir| !mounted.contains(dir)) {
        crate::util::tree::remove(&dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_of_images_stay_while_a_pod_mounts_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let images = volumes::images_dir(dir.path());
        let pod_dir = volumes::PodDir::new(dir.path(), "u");
        for path in [images.join("mounted"), images.join("left"), pod_dir.volume("other")] {
            fs::create_dir_all(path).expect("made");
        }
        symlink(images.join("mounted"), pod_dir.volume("v")).expect("linked");
        drop_unpacked(dir.path()).expect("removed");
        assert!(images.join("mounted").exists() && !images.join("left").exists());
    }
}
