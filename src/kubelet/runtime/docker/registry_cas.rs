//! Installs the certificate authorities of registries for Docker, which reads every `HOST/*.crt` at each pull.
//!
//! **Invariant:** only files with this node's own name are written or removed.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use parking_lot::Mutex;

/// Docker's directory with one subdirectory for each registry.
pub(super) const DIR: &str = "/etc/docker/certs.d";

/// Makes the files called `name` below `dir` equal to `cas`, which has PEM by host. Blocks.
pub(super) fn sync(dir: &Path, name: &str, cas: &BTreeMap<String, String>) -> io::Result<()> {
    static LOCK: Mutex<()> = Mutex::new(());
    let _turn = LOCK.lock();

    for (host, ca) in cas {
        let file = dir.join(host).join(name);
        if !std::fs::read_to_string(&file).is_ok_and(|installed| installed == *ca) {
            base::fs::create_dirs(&dir.join(host), 0o755)?;
            base::fs::replace(&file, ca, 0o644)?;
        }
    }

    let entries = match std::fs::read_dir(dir) {
        // This node has written nothing there.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let file = entry.path().join(name);
        // A user's link may lead to the directory of another host.
        if entry.file_type()?.is_dir() && !cas.contains_key(&*entry.file_name().to_string_lossy()) && file.exists() {
            std::fs::remove_file(file)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_others_stay() {
        let dir = tempfile::tempdir().expect("a directory");
        let cas = |text: &str| BTreeMap::from([("r:5000".to_owned(), text.to_owned())]);
        let read = |name: &str| std::fs::read_to_string(dir.path().join("r:5000").join(name)).ok();
        for (name, text) in [("ca.crt", "theirs"), ("own.crt", "first"), ("own.crt", "second")] {
            sync(dir.path(), name, &cas(text)).expect("written");
            assert_eq!(read(name).as_deref(), Some(text));
        }

        sync(dir.path(), "own.crt", &BTreeMap::new()).expect("removed");
        assert_eq!(read("own.crt"), None);
        assert_eq!(read("ca.crt").as_deref(), Some("theirs"));
    }
}
