//! Says which files and certificates a change of the cluster's settings deletes or replaces, and rejects a
//! `store-quota` that the objects already exceed.

use settings::Settings;

/// Returns why the setting cannot be changed while the objects take `used_bytes` of a quota of `enforced_bytes`.
pub(super) fn quota_conflict(used_bytes: u64, enforced_bytes: u64, old: &Settings, new: &Settings) -> Option<String> {
    let quota = new.store_quota?;
    let is_lower = quota != 0 && (enforced_bytes == 0 || quota < enforced_bytes);
    if new.store_quota == old.store_quota || !is_lower || quota >= used_bytes {
        return None;
    }
    Some(format!("the objects already take {used_bytes} bytes"))
}

pub(super) fn warnings(old: &Settings, new: &Settings) -> Vec<String> {
    let mut warnings = Vec::new();
    let kept = new.snapshots_kept();
    // The files in a former destination stay.
    if kept < old.snapshots_kept() && (new.snapshot_dir == old.snapshot_dir || new.snapshot_retention.is_some()) {
        let dir = new.snapshot_dir.as_deref().unwrap_or("auto-snapshots in the masters' data dirs");
        warnings.push(format!(
            "snapshot-retention: the next automatic snapshot deletes all but the newest {kept} in {dir}"
        ));
    }

    let keeps_less = new.audit_log_maxbackup < old.audit_log_maxbackup || new.audit_log_maxsize < old.audit_log_maxsize;
    if keeps_less && let Some(path) = &new.audit_log_path {
        warnings.push(format!(
            "the rotation of {} now deletes the events that do not fit into it and {} more files of {} bytes",
            path.display(),
            new.audit_log_maxbackup,
            new.audit_log_maxsize
        ));
    }

    let removed = Vec::from_iter(old.tls_san.iter().filter(|name| !new.tls_san.contains(name)).map(String::as_str));
    if !removed.is_empty() {
        warnings.push(format!("tls-san: the API's certificate no longer covers {}", removed.join(", ")));
    }

    if old.acme_directory.is_some() && old.acme_accept_terms {
        if new.acme_directory.is_none() || !new.acme_accept_terms {
            warnings.push("acme-directory: automatic certificates stay, and are no longer renewed".to_owned());
        } else if new.acme_directory != old.acme_directory {
            warnings.push("acme-directory: all automatic certificates are replaced".to_owned());
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_retention_warns() {
        let keeping = |count| Settings { snapshot_retention: Some(count), ..Settings::default() };
        assert!(warnings(&keeping(2), &keeping(9)).is_empty());
        assert!(warnings(&keeping(9), &Settings::default())[0].contains("all but the newest 5"));
    }

    #[test]
    fn the_quota_cannot_fall_below_what_is_stored() {
        let quota = |bytes| Settings { store_quota: Some(bytes), ..Settings::default() };
        assert!(quota_conflict(100, 200, &Settings::default(), &quota(99)).is_some());
        assert!(quota_conflict(100, 200, &quota(200), &Settings::default()).is_none());
        for (old, new, is_rejected) in [(200, 99, true), (0, 99, true), (200, 150, false), (90, 95, false)] {
            assert_eq!(quota_conflict(100, old, &quota(old), &quota(new)).is_some(), is_rejected, "{old} to {new}");
        }
    }
}
