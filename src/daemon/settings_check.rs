//! Validates a settings file as the next start would, without changing anything or asking a master.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::config::check_master_settings;
use crate::error::{DataDirError, Error, Result};
use crate::installation::Installation;
use crate::settings::{Conflict, SettingFlags};

/// Checks `file`, or else the default file, together with what `data_dir` records. Without an installation, the file
/// is checked as that of a first master. Returns the values that the cluster overrides. Blocks.
///
/// # Errors
/// Fails if the file or the data directory cannot be read, or a setting would prevent the start.
pub fn check_file(file: Option<PathBuf>, data_dir: &Path) -> Result<Vec<Conflict>> {
    let (recorded, is_master) = match Installation::load(data_dir) {
        Ok(installation) => (installation.settings, installation.master.is_some()),
        Err(Error::DataDir(DataDirError::NotInstalled(_))) => (BTreeMap::new(), true),
        Err(error) => return Err(error),
    };

    let settings = SettingFlags::with_file(file).resolve_in(data_dir, &recorded)?;
    if is_master {
        check_master_settings(data_dir, &settings)?;
    }
    Ok(settings.conflicts(&settings.cluster()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_would_prevent_the_start_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("new.yaml");
        let check = || check_file(Some(file.clone()), &dir.path().join("data"));
        assert!(check().is_err(), "the file is missing");

        for (text, expected) in [
            ("max-pods: 20\nsnapshot-interval: 6", "new.yaml:2"),
            ("max-pod: 20", "new.yaml:1"),
            ("log: consensus=loud", "consensus=loud"),
        ] {
            std::fs::write(&file, text).expect("written");
            let error = base::error::chain(&check().expect_err(text));
            assert!(error.contains(expected), "{error}");
        }

        std::fs::write(&file, "snapshot-interval: 6h").expect("written");
        assert!(check().expect("valid").is_empty());
    }
}
