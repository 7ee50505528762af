//! Checks the user files of an image, once for all its containers.
//!
//! The layers of `overlay2` show within microseconds that an ordinary image is harmless. Docker is asked about any
//! other, through a container without mounts that is never started.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use bollard::container::PathStatResponse;
use bollard::models::DriverData;
use bollard::query_parameters::{ContainerArchiveInfoOptions, DownloadFromContainerOptions};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::content::Counts;
use super::{Defect, MAX_BYTES, PATHS, SMALL_BYTES, UserFileError, file_size};
use crate::runtime::docker::DockerRuntime;
use crate::runtime::{ContainerConfig, Error, Result, RuntimeService, label};
use crate::util::blocking;

/// Maximum number of images whose results are kept.
const MAX_RESULTS: usize = 1024;
/// The bits of Go's `FileMode` for a symbolic link, a device, a FIFO, a socket and an irregular file.
const GO_MODE_SPECIAL: u32 = (1 << 27) | (1 << 26) | (1 << 25) | (1 << 24) | (1 << 19);
/// The bit of Go's `FileMode` for a directory.
const GO_MODE_DIR: u32 = 1 << 31;

/// The result for one image. It is empty until a check has completed.
type ImageCheck = OnceCell<Option<UserFileError>>;

/// The results of the checks, by image ID.
#[derive(Default)]
pub struct ImageChecks(Mutex<BTreeMap<String, Arc<ImageCheck>>>);

impl ImageChecks {
    fn get(&self, image_id: &str) -> Arc<ImageCheck> {
        let mut results = self.0.lock();
        if results.len() >= MAX_RESULTS {
            results.clear();
        }
        results.entry(image_id.to_owned()).or_default().clone()
    }
}

impl DockerRuntime {
    /// Checks that Docker can safely start `spec`. `storage` is from the inspection of its image.
    ///
    /// # Errors
    /// `Rejected` names the file that the image must not have. Also fails if a call to Docker does.
    pub(in crate::runtime::docker) async fn check_image(
        &self,
        spec: &ContainerConfig,
        storage: Option<DriverData>,
    ) -> Result<()> {
        let check = async {
            let is_harmless = blocking::call(move || storage.is_some_and(|storage| has_harmless_layers(&storage)));
            if is_harmless.await.unwrap_or(false) {
                return Ok(None);
            }
            self.examine_image(spec).await
        };
        let result = self.image_checks.get(spec.image_id.as_ref().unwrap_or(&spec.image));
        match result.get_or_try_init(|| check).await? {
            Some(error) => Err(Error::Rejected(format!("the image's {error}"))),
            None => Ok(()),
        }
    }

    /// Asks Docker about the files. The container of `spec` would not do, because its mounts can hide them.
    async fn examine_image(&self, spec: &ContainerConfig) -> Result<Option<UserFileError>> {
        let mut labels = spec.labels.clone();
        labels.retain(|name, _| [label::POD_UID, label::POD_NAME, label::POD_NAMESPACE].contains(&name.as_str()));
        labels.insert(label::CONTAINER.to_owned(), label::FILES.to_owned());
        let reader = ContainerConfig {
            name: format!("{}_FILES_{:08x}", spec.name, rand::random::<u32>()),
            image: spec.image.clone(),
            image_id: spec.image_id.clone(),
            labels,
            entrypoint: Some(vec!["/none".to_owned()]),
            ..ContainerConfig::default()
        };

        let id = self.create_container(&reader).await?;
        let found = self.find_defect(&id).await;
        self.remove_reader(&id).await;
        found
    }

    async fn find_defect(&self, id: &str) -> Result<Option<UserFileError>> {
        for path in PATHS {
            if let Some(defect) = self.defect_of(id, path).await? {
                return Ok(Some(UserFileError { path, defect }));
            }
        }
        // The files of a container that was pruned meanwhile would seem to be absent.
        self.client_for(id).await?.inspect_container(id, None).await.map_err(|e| self.error(e))?;
        Ok(None)
    }

    async fn defect_of(&self, id: &str, path: &str) -> Result<Option<Defect>> {
        let Some(mut stat) = self.stat(id, path).await? else { return Ok(None) };
        // Docker reports the end of a chain of links, and replaces the bytes in it that are not UTF-8.
        if stat.link_target.contains(char::REPLACEMENT_CHARACTER) {
            return Ok(Some(Defect::Link));
        }
        let mut path = path.to_owned();
        if !stat.link_target.is_empty() {
            path.clone_from(&stat.link_target);
            let Some(target) = self.stat(id, &path).await? else { return Ok(None) };
            stat = target;
        }

        if stat.file_mode & GO_MODE_SPECIAL != 0 {
            return Ok(Some(Defect::Special));
        }
        if stat.file_mode & GO_MODE_DIR != 0 || stat.size.unsigned_abs() <= SMALL_BYTES {
            return Ok(None);
        }
        if stat.size.unsigned_abs() > MAX_BYTES {
            return Ok(Some(Defect::TooLarge));
        }
        self.defect_of_content(id, path).await
    }

    /// Counts the archive of a file as it arrives. Its header can only add to the counts.
    async fn defect_of_content(&self, id: &str, path: String) -> Result<Option<Defect>> {
        let options = DownloadFromContainerOptions { path };
        let mut parts = self.client_for(id).await?.download_from_container(id, Some(options)).boxed();
        let mut counts = Counts::default();
        while let Some(part) = parts.next().await {
            if let Err(defect) = counts.add(&part.map_err(|e| self.error(e))?) {
                return Ok(Some(defect));
            }
        }
        Ok(None)
    }

    async fn stat(&self, id: &str, path: &str) -> Result<Option<PathStatResponse>> {
        let options = ContainerArchiveInfoOptions { path: path.to_owned() };
        let response = self.client_for(id).await?.get_container_archive_info(id, Some(options)).await;
        match response.map_err(|e| self.error(e)) {
            Ok(stat) => Ok(Some(stat)),
            Err(Error::NotFound(_)) => Ok(None),
            // The response to a HEAD request has no message.
            Err(Error::Rejected(_)) => Err(Error::Rejected(format!("Docker cannot resolve {path:?} in the image"))),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether this process sees all layers of an image, and each has at most a small file at either path. How they
/// combine then does not matter. Blocks.
pub(super) fn has_harmless_layers(storage: &DriverData) -> bool {
    let Some(top) = storage.data.get("UpperDir") else { return false };
    let lower = storage.data.get("LowerDir").into_iter().flat_map(|layers| layers.split(':'));
    let mut layers = lower.chain([top.as_str()]);
    storage.name == "overlay2" && layers.all(is_harmless_layer)
}

fn is_harmless_layer(layer: &str) -> bool {
    let mut paths = ["/etc"].into_iter().chain(PATHS);
    Path::new(layer).is_dir() && paths.all(|path| is_harmless_entry(&format!("{layer}{path}")))
}

fn is_harmless_entry(path: &str) -> bool {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) => return error.kind() == ErrorKind::NotFound,
    };
    // With this attribute, the overlay continues at another path of the layers below.
    let is_redirected = rustix::fs::lgetxattr(path, "trusted.overlay.redirect", &mut [0_u8; 0][..]).is_ok();
    !is_redirected && file_size(&metadata).is_ok_and(|bytes| bytes <= SMALL_BYTES)
}
