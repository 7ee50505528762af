//! The files of an image, read through a container that is made of it and never runs: any engine can do that, whatever its storage.
//!
//! A node unpacks an image once, for all pods that mount it. Not here: pulling it (`pull`), and removing what no pod mounts any more
//! (`sweep`).

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::{Component, Path, PathBuf};

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;

use crate::runtime::{Error, Result};
use crate::shared::Shared;
use crate::volumes::{self, Home};
use crate::{blocking, podspec};

/// An `/etc/passwd` that is longer is cut off.
const PASSWD_BYTES_MAX: u64 = 1 << 20;
/// A larger file or directory at `/etc/passwd` is an error.
const PASSWD_ARCHIVE_BYTES_MAX: u64 = 16 << 20;
/// The archive of an image volume and its files each take at most this share of the free disk space.
const FREE_SPACE_PERCENT_MAX: u64 = 45;
/// What engines put into every container: empty, or a link.
const ADDED: &[&str] = &[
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
    shared: &Shared,
    pod: &core::Pod,
    image: &str,
    path: &str,
    bytes_max: u64,
    read: impl FnOnce(BufReader<File>) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let runtime = &shared.runtime;
    let id = runtime.create(&podspec::reader(&shared.hash, pod, image)).await?;
    let got = async {
        let mut files = runtime.files(&id, path).await?;
        // It has no name, so that nothing of it stays after a crash.
        let mut kept = tempfile::tempfile_in(&shared.data_dir).map_err(told)?;
        let mut bytes: u64 = 0;
        while let Some(part) = files.next().await.transpose()? {
            bytes += part.len() as u64;
            if bytes > bytes_max {
                return Err(Error::Refused(format!("{path} in the image exceeds the limit of {bytes_max} bytes")));
            }
            kept = in_turn(move || kept.write_all(&part).map(|()| kept)).await?;
        }
        in_turn(move || kept.rewind().and_then(|()| read(BufReader::new(kept)))).await
    };
    let got = got.await;
    // One that stays goes with its pod.
    if let Err(error) = runtime.remove(&id).await {
        tracing::debug!(%error, "a container that was only read stays for now");
    }
    got
}

fn told(error: io::Error) -> Error {
    Error::Refused(format!("reading the files of an image: {error}"))
}

async fn in_turn<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    blocking::call(work).await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(told)
}

/// The image's `/etc/passwd`; empty where it has none.
pub async fn passwd(shared: &Shared, pod: &core::Pod, image: &str) -> Result<String> {
    let text = read(shared, pod, image, "/etc/passwd", PASSWD_ARCHIVE_BYTES_MAX, |tar| {
        let mut text = Vec::new();
        if let Some(file) = tar::Archive::new(tar).entries()?.next() {
            file?.take(PASSWD_BYTES_MAX).read_to_end(&mut text)?;
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    });
    match text.await {
        Err(Error::NotFound(_)) => Ok(String::new()),
        text => text,
    }
}

/// Makes the files of the image with this id the pod's volume, which they stay.
pub async fn volume(shared: &Shared, pod: &core::Pod, volume: &str, id: &str) -> Result<()> {
    // One at a time: several pods may want the same.
    let _turn = shared.unpacking.lock().await;
    let home = volumes::home(&shared.data_dir, pod);
    // Another container of the pod mounts it too.
    if is_there(&home, volume) {
        return Ok(());
    }
    let dir = volumes::images_dir(&shared.data_dir).join(id.trim_start_matches("sha256:"));
    if !dir.exists() {
        let (new, place) = (dir.with_extension("new"), dir.clone());
        let bytes_max = shared.sources.host.figures(&shared.data_dir).disk_free_bytes / 100 * FREE_SPACE_PERCENT_MAX;
        let install = move |tar| unpack(tar, &new).and_then(|()| fs::rename(&new, &place));
        read(shared, pod, id, "/.", bytes_max, install).await?;
    }
    let link = home.volume(volume);
    // No directory is made for it: a pod that was released meanwhile gets none anew.
    in_turn(move || std::os::unix::fs::symlink(&dir, &link)).await
}

fn unpack(tar: impl Read, to: &Path) -> io::Result<()> {
    // What a crash left.
    crate::tree::remove(to)?;
    fs::create_dir_all(to)?;
    let mut archive = tar::Archive::new(tar);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    for file in archive.entries()? {
        let mut file = file?;
        let path: PathBuf = file.path()?.components().filter(|part| *part != Component::CurDir).collect();
        let added = ADDED.iter().any(|added| path == Path::new(added)) && file.size() == 0;
        // Paths and links that lead elsewhere are refused by the archive itself.
        if !added && !path.as_os_str().is_empty() {
            file.unpack_in(to)?;
        }
    }
    Ok(())
}

/// Whether the volume has its files.
pub fn is_there(home: &Home, volume: &str) -> bool {
    fs::symlink_metadata(home.volume(volume)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_engines_add_is_left_out() {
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
