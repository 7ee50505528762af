//! Reads the files of an image through a container that is created but never started, which works with any storage
//! driver.
//!
//! A node unpacks an image volume once for all pods that mount it. Image garbage collection removes the files when no
//! pod mounts them.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::{Component, Path, PathBuf};

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;

use crate::context::KubeletContext;
use crate::runtime::{Error, Result};
use crate::spec::podspec;
use crate::util::blocking;
use crate::volumes::{self, PodDir};

/// Maximum bytes that are read from an image's `/etc/passwd`. The rest is ignored.
const MAX_PASSWD_BYTES: u64 = 1 << 20;
/// Maximum size of the archive of an image's `/etc/passwd`, in bytes. A larger file or directory at that path is an
/// error.
const MAX_PASSWD_ARCHIVE_BYTES: u64 = 16 << 20;
/// The archive of an image volume and its files each take at most this share of the free disk space.
const MAX_FREE_SPACE_PERCENT: u64 = 45;
/// Empty files, directories and links that the container runtime adds to every container.
const RUNTIME_ADDED_PATHS: &[&str] = &[
    ".dockerenv",
    "dev",
    "dev/console",
    "dev/pts",
    "dev/shm",
    "etc/hostname",
    "etc/hosts",
    "etc/mtab",
    "etc/resolv.conf",
    "proc",
    "sys",
];

/// Reads the archive of `path` in the image, off the async threads. It fails if the archive has more than `bytes_max`:
/// a sparse file is small in an image, and has its whole length in the archive.
async fn read<T: Send + 'static>(
    shared: &KubeletContext,
    pod: &core::Pod,
    image: &str,
    path: &str,
    bytes_max: u64,
    read: impl FnOnce(BufReader<File>) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let runtime = &shared.runtime;
    let id = runtime.create(&podspec::image_reader_config(&shared.name_prefix, pod, image)).await?;
    let got = async {
        let mut files = runtime.archive_path(&id, path).await?;
        // The temporary file has no name, so a crash leaves nothing behind.
        let mut spool = tempfile::tempfile_in(&shared.data_dir).map_err(read_error)?;
        let mut bytes: u64 = 0;
        while let Some(part) = files.next().await.transpose()? {
            bytes += part.len() as u64;
            if bytes > bytes_max {
                return Err(Error::Rejected(format!("{path} in the image exceeds the limit of {bytes_max} bytes")));
            }
            spool = run_blocking(move || spool.write_all(&part).map(|()| spool)).await?;
        }
        run_blocking(move || spool.rewind().and_then(|()| read(BufReader::new(spool)))).await
    };
    let got = got.await;
    // A container that cannot be removed now is removed with its pod.
    if let Err(error) = runtime.remove(&id).await {
        tracing::debug!(%error, "failed to remove the temporary container for reading an image");
    }
    got
}

fn read_error(error: io::Error) -> Error {
    Error::Rejected(format!("reading the files of an image: {error}"))
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    blocking::call(work).await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(read_error)
}

/// Returns the image's `/etc/passwd`, or an empty string if it has none.
///
/// # Errors
/// Fails if the file is too large or a call to the container runtime fails.
pub async fn passwd(shared: &KubeletContext, pod: &core::Pod, image: &str) -> Result<String> {
    let text = read(shared, pod, image, "/etc/passwd", MAX_PASSWD_ARCHIVE_BYTES, |tar| {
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
pub async fn prepare_image_volume(shared: &KubeletContext, pod: &core::Pod, volume: &str, id: &str) -> Result<()> {
    // Unpack one image at a time, because several pods may need the same one.
    let _turn = shared.unpacking.lock().await;
    let pod_dir = volumes::dir_for_pod(&shared.data_dir, pod);
    // Another container of the pod mounts it too.
    if is_unpacked(&pod_dir, volume) {
        return Ok(());
    }
    let dir = volumes::images_dir(&shared.data_dir).join(id.trim_start_matches("sha256:"));
    if !dir.exists() {
        let (new, place) = (dir.with_extension("new"), dir.clone());
        let bytes_max = shared.sources.host.stats(&shared.data_dir).disk_free_bytes / 100 * MAX_FREE_SPACE_PERCENT;
        let install = move |tar| unpack(tar, &new).and_then(|()| fs::rename(&new, &place));
        read(shared, pod, id, "/.", bytes_max, install).await?;
    }
    let link = pod_dir.volume(volume);
    // Do not create the parent directory, so that a pod that was released meanwhile does not get a new one.
    run_blocking(move || std::os::unix::fs::symlink(&dir, &link)).await
}

fn unpack(tar: impl Read, to: &Path) -> io::Result<()> {
    // Remove any leftovers of a crash.
    crate::util::tree::remove(to)?;
    fs::create_dir_all(to)?;
    let mut archive = tar::Archive::new(tar);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    for file in archive.entries()? {
        let mut file = file?;
        let path: PathBuf = file.path()?.components().filter(|part| *part != Component::CurDir).collect();
        let added = RUNTIME_ADDED_PATHS.iter().any(|added| path == Path::new(added)) && file.size() == 0;
        // The tar crate rejects paths and links that lead outside the directory.
        if !added && !path.as_os_str().is_empty() {
            file.unpack_in(to)?;
        }
    }
    Ok(())
}

/// Returns whether the pod's image volume has been unpacked and linked.
pub fn is_unpacked(pod_dir: &PodDir, volume: &str) -> bool {
    fs::symlink_metadata(pod_dir.volume(volume)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_added_by_the_runtime_are_not_unpacked() {
        let mut tar = tar::Builder::new(Vec::new());
        let mut add = |name: &str, kind: tar::EntryType, bytes: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(bytes.len() as u64);
            header.set_mode(0o750);
            header.set_uid(5);
            header.set_gid(6);
            tar.append_data(&mut header, name, bytes).expect("added");
        };
        let (file, dir) = (tar::EntryType::Regular, tar::EntryType::Directory);
        for name in ["./", "./dev/", "./dev/pts/", "./proc/", "./etc/", "./models/"] {
            add(name, dir, b"");
        }
        add("./.dockerenv", file, b"");
        add("./dev/console", file, b"");
        add("./etc/hosts", file, b"own");
        add("./etc/hostname", file, b"");
        add("./models/small", file, b"model");
        let dir = tempfile::tempdir().expect("a directory");
        let to = dir.path().join("image");
        unpack(tar.into_inner().expect("a tar").as_slice(), &to).expect("unpacked");
        let names = |at: &Path| -> Vec<String> {
            let mut names: Vec<_> = fs::read_dir(at)
                .expect("there")
                .flatten()
                .map(|e| e.file_name().to_string_lossy().into_owned())
                .collect();
            names.sort();
            names
        };
        assert_eq!(names(&to), ["etc", "models"]);
        assert_eq!(names(&to.join("etc")), ["hosts"]);
        let meta = fs::metadata(to.join("models/small")).expect("there");
        use std::os::unix::fs::MetadataExt;
        assert_eq!((meta.mode() & 0o7777, meta.uid(), meta.gid(), meta.len()), (0o750, 5, 6, 5));
    }
}
