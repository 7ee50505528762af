//! The keys that a master cannot make again: those of the CAs, and those for Secrets. If their files are damaged, it
//! gets them from another master by joining again, or from a snapshot file.
//!
//! **Invariant:** a snapshot replaces the CAs, or the keys for Secrets, only if they cannot be read.

use std::path::{Path, PathBuf};

use rpc::pki::files::{self, CaGeneration};
use rpc::pki::{CaBundles, CertificateAuthorities, DataEncryptionKeys, PkiDir, PkiError, summarize, unix_now};
use state::State;

use super::trust::{CaKeySet, read_cas};
use crate::Error;
use crate::snapshot::{self, SnapshotManifest};
use crate::storage::records;

const RETIRED_CAS: &str = "the cluster rotated its issuers after this snapshot was saved. With the previous ones, \
    revoked credentials would be valid again, and the other machines would have to leave and join again. Use a later \
    snapshot, or `hactl cluster replace`. If neither is possible, add --yes, and then run `hactl cluster certs \
    rotate-issuers`. Nothing was changed";

/// Checks that the keys of the master in `data_dir` can be read. Blocks.
///
/// # Errors
/// [`Error::Keys`], which names the file and the ways to get its contents back.
pub fn check(data_dir: &Path) -> Result<(), Error> {
    let dir = PkiDir::new(data_dir);
    let Err(cause) = read_cas(&dir).and_then(|_| dir.data_keys()) else { return Ok(()) };
    let snapshot = newest_snapshot(data_dir).unwrap_or_else(|| "FILE".into());
    Err(Error::Keys { cause: Box::new(cause), data_dir: data_dir.to_owned(), snapshot })
}

fn newest_snapshot(data_dir: &Path) -> Option<PathBuf> {
    let entries = std::fs::read_dir(data_dir.join(snapshot::DEFAULT_DIR)).ok()?.flatten();
    let files = entries.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "snapshot"));
    let dated = files.filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())));
    dated.max().map(|(_, path)| path)
}

/// All keys of a master that it cannot make again.
pub struct MasterKeys {
    pub(crate) cas: CaKeySet,
    pub(crate) data_keys: DataEncryptionKeys,
}

impl MasterKeys {
    /// Reads the keys of the master in `data_dir`. Blocks.
    ///
    /// # Errors
    /// Fails if a file is missing or damaged.
    pub fn read(data_dir: &Path) -> Result<Self, PkiError> {
        let dir = PkiDir::new(data_dir);
        let issuers = dir.authorities()?;
        let next = dir.rotation_keys(CaGeneration::Next)?;
        let previous = dir.rotation_keys(CaGeneration::Previous)?;
        let cas = CaKeySet { bundles: issuers.bundles(), keys: issuers.keys_pem(), next, previous };
        Ok(Self { cas, data_keys: dir.data_keys()? })
    }

    /// Returns the keys in a snapshot.
    ///
    /// # Errors
    /// Fails if they are malformed.
    pub fn from_manifest(manifest: &SnapshotManifest) -> Result<Self, Error> {
        let issuers = authorities(manifest)?;
        let cas = CaKeySet { bundles: issuers.bundles(), keys: issuers.keys_pem(), next: None, previous: None };
        Ok(Self { cas, data_keys: DataEncryptionKeys::from_json(&manifest.data_keys)? })
    }

    /// Returns the CAs that sign.
    ///
    /// # Errors
    /// Fails if their keys and certificates do not match.
    pub fn issuers(&self) -> Result<CertificateAuthorities, PkiError> {
        CertificateAuthorities::from_parts(&self.cas.bundles, &self.cas.keys)
    }
}

/// Writes all of a master's keys over whatever `dir` holds, damaged or not. It can be repeated. Blocks.
pub(crate) fn write(dir: &PkiDir, cas: &CaKeySet, data_keys: &DataEncryptionKeys) -> Result<(), PkiError> {
    let issuers = CertificateAuthorities::from_parts(&cas.bundles, &cas.keys)?;
    dir.repair_encryption_key()?;
    dir.write_authorities(&issuers)?;
    dir.write_rotation_keys(CaGeneration::Next, cas.next.as_ref())?;
    dir.write_rotation_keys(CaGeneration::Previous, cas.previous.as_ref())?;
    dir.write_data_keys(data_keys)
}

/// Replaces the unreadable keys of a stopped master with those in the `manifest` of a snapshot of its cluster. `state`
/// is that of its database, if it can be read. Returns a directory with copies of the previous files. Blocks.
///
/// # Errors
/// Fails, and changes nothing, if the Secrets in `state` need a later key, or if the cluster has replaced the
/// snapshot's CAs and `allows_retired_cas` is false. Fails if a file cannot be written.
pub fn restore(
    data_dir: &Path,
    manifest: &SnapshotManifest,
    state: Option<&State>,
    allows_retired_cas: bool,
) -> Result<PathBuf, Error> {
    let dir = PkiDir::new(data_dir);
    let issuers = match dir.authorities() {
        Ok(own) => own,
        Err(_) => {
            let saved = authorities(manifest)?;
            if !allows_retired_cas && are_retired(&saved, &dir, state)? {
                return Err(Error::Invalid(RETIRED_CAS.to_owned()));
            }
            saved
        }
    };
    let data_keys = dir.data_keys().or_else(|_| DataEncryptionKeys::from_json(&manifest.data_keys))?;
    if let Some(active) = state.and_then(records::active_key)
        && !data_keys.contains(&active)
    {
        return Err(Error::Invalid(format!(
            "the Secrets in the database are encrypted with the key {active}, which is newer than this snapshot. Use a \
             later snapshot; if there is none, restore all of this one, without --keys-only. Nothing was changed"
        )));
    }

    let bundles = issuers.bundles();
    let usable = |generation| {
        let keys = dir.rotation_keys(generation).ok()??;
        CertificateAuthorities::from_parts(&bundles, &keys).ok()?;
        Some(keys)
    };
    let next = usable(CaGeneration::Next);
    let previous = usable(CaGeneration::Previous);
    let cas = CaKeySet { bundles, keys: issuers.keys_pem(), next, previous };

    let copies = data_dir.join(format!("replaced-keys-{}", unix_now()));
    copy_readable_files(dir.path(), &copies)?;
    write(&dir, &cas, &data_keys)?;
    Ok(copies)
}

/// Returns whether the database, or a certificate that is left in `dir`, shows that other CAs than `saved` sign now.
fn are_retired(saved: &CertificateAuthorities, dir: &PkiDir, state: Option<&State>) -> Result<bool, PkiError> {
    let signing = saved.signing_certificates();
    if let Some((_, signs_with)) = state.and_then(records::active_cas) {
        return Ok(signs_with != signing.pin()?);
    }
    let own = dir.credential(files::PEER).and_then(|own| summarize(&own.certificate_pem, &signing.peer, files::PEER));
    Ok(own.is_ok_and(|own| own.issuer.is_empty()))
}

/// Returns the CAs in a snapshot.
///
/// # Errors
/// Fails if their keys are malformed, or belong to other certificates.
pub(crate) fn authorities(manifest: &SnapshotManifest) -> Result<CertificateAuthorities, Error> {
    let bundles = CaBundles {
        peer: manifest.peer_issuer_pem.clone(),
        node: manifest.node_issuer_pem.clone(),
        client: manifest.client_issuer_pem.clone(),
    };
    let keys: [String; 3] = serde_json::from_slice(&manifest.master_secrets)
        .map_err(|cause| Error::Invalid(format!("the CA keys in the snapshot are invalid: {cause}")))?;
    Ok(CertificateAuthorities::from_parts(&bundles, &keys)?)
}

/// Copies the files of `from`, which may be lost, into the new directory `to`.
fn copy_readable_files(from: &Path, to: &Path) -> Result<(), Error> {
    base::fs::create_dirs(to, 0o700).map_err(|source| Error::File { path: to.to_owned(), source })?;
    for entry in std::fs::read_dir(from).into_iter().flatten().flatten() {
        let Ok(bytes) = std::fs::read(entry.path()) else { continue };
        let path = to.join(entry.file_name());
        base::fs::replace_private(&path, bytes).map_err(|source| Error::File { path, source })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 6] =
        ["seal.key", "issuers.sealed", "data-keys.sealed", "peer-issuer.pem", "node-issuer.pem", "client-issuer.pem"];

    /// Writes new keys into `data_dir`, and returns the manifest of a snapshot with them.
    fn create(data_dir: &Path) -> SnapshotManifest {
        let issuers = CertificateAuthorities::create("c1", &Default::default(), unix_now()).expect("CAs");
        let data_keys = DataEncryptionKeys::generate().expect("a key");
        let cas = CaKeySet { bundles: issuers.bundles(), keys: issuers.keys_pem(), next: None, previous: None };
        write(&PkiDir::new(data_dir), &cas, &data_keys).expect("written");
        SnapshotManifest {
            peer_issuer_pem: cas.bundles.peer,
            node_issuer_pem: cas.bundles.node,
            client_issuer_pem: cas.bundles.client,
            master_secrets: serde_json::to_vec(&cas.keys).expect("JSON"),
            data_keys: data_keys.to_json().expect("JSON"),
            ..SnapshotManifest::default()
        }
    }

    #[test]
    fn every_damaged_file_is_noticed_and_restored() {
        let data_dir = tempfile::tempdir().expect("dir");
        let dir = PkiDir::new(data_dir.path());
        let manifest = create(data_dir.path());
        let issuers = dir.authorities().expect("intact").keys_pem();
        let data_keys = dir.data_keys().expect("intact");

        for name in FILES {
            for damage in ["remove", "empty", "zero", "garble", "change one character"] {
                let path = dir.path().join(name);
                let mut bytes = std::fs::read(&path).expect("read");
                let middle = bytes.len() / 2;
                match damage {
                    "empty" => bytes.clear(),
                    "zero" => bytes.fill(0),
                    "garble" => bytes.fill(0xff),
                    _ => bytes[middle] = if bytes[middle] == b'1' { b'2' } else { b'1' },
                }
                std::fs::write(&path, bytes).expect("write");
                if damage == "remove" {
                    std::fs::remove_file(&path).expect("remove");
                }

                let error = check(data_dir.path()).expect_err(name);
                assert!(error.needs_repair() && error.to_string().contains(name), "{damage} {name}: {error}");
                restore(data_dir.path(), &manifest, None, false).expect(name);
                check(data_dir.path()).expect(name);
                assert_eq!(dir.authorities().expect(name).keys_pem(), issuers, "{damage} {name}");
                assert_eq!(dir.data_keys().expect(name), data_keys, "{damage} {name}");
            }
        }
    }

    #[test]
    fn an_older_snapshot_replaces_no_readable_key() {
        let data_dir = tempfile::tempdir().expect("dir");
        let dir = PkiDir::new(data_dir.path());
        let older = create(data_dir.path());
        create(data_dir.path());
        let issuers = dir.authorities().expect("intact").keys_pem();
        let data_keys = dir.data_keys().expect("intact");

        std::fs::write(dir.path().join("previous-issuers.sealed"), "damaged").expect("write");
        check(data_dir.path()).expect_err("damaged");
        let previous = restore(data_dir.path(), &older, None, false).expect("restored");

        check(data_dir.path()).expect("intact");
        assert_eq!(dir.authorities().expect("intact").keys_pem(), issuers);
        assert_eq!(dir.data_keys().expect("intact"), data_keys);
        assert_eq!(std::fs::read(previous.join("previous-issuers.sealed")).expect("kept"), b"damaged");
    }

    #[test]
    fn retired_cas_return_only_on_request() {
        let data_dir = tempfile::tempdir().expect("dir");
        let dir = PkiDir::new(data_dir.path());
        let older = create(data_dir.path());
        create(data_dir.path());
        let subject = rpc::pki::PeerSubject { cluster_id: "c1".to_owned(), epoch: 1, member: 1 };
        let issuers = dir.authorities().expect("intact");
        let peer = crate::pki::local_certificates::issue_peer(&issuers, &subject, &Default::default(), unix_now());
        dir.write_credential(files::PEER, &peer.expect("issued")).expect("written");
        std::fs::write(dir.path().join("node-issuer.pem"), "").expect("write");

        assert_eq!(restore(data_dir.path(), &older, None, false).expect_err("retired").to_string(), RETIRED_CAS);
        check(data_dir.path()).expect_err("unchanged");
        restore(data_dir.path(), &older, None, true).expect("restored");
        assert_eq!(dir.bundles().expect("intact").node, older.node_issuer_pem);
    }
}
