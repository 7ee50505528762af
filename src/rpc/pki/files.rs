//! The layout of `<data-dir>/pki`: the trusted CA certificates, the machine's own certificates and keys, and on masters
//! the encrypted CA keys.
//!
//! ```text
//! peer-issuer.pem node-issuer.pem client-issuer.pem   the trusted CA certificates
//! peer.{pem,key}  api.{pem,key}  node.{pem,key}       this machine's certificates, by role
//! issuers.sealed  data-keys.sealed                    a master's CA keys and Secret keys, encrypted
//! seal.key                                            the key that decrypts them
//! next-issuers.sealed  previous-issuers.sealed        the new and the old CA keys, during a rotation
//! ```
//! The CA key determines which certificate of a bundle signs, so a crash between two writes leaves a consistent state.
//! Every file is written atomically (new file, sync, rename) with mode 0600.

use std::fs;
use std::path::{Path, PathBuf};

use super::encryption::FileEncryptionKey;
use super::grace::SkippedTime;
use super::{CaBundles, CertificateAuthorities, DataEncryptionKeys, PkiError, certificate_to_pem, inspect};

/// A certificate chain and its private key, both in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct CertifiedKeyPem {
    /// The certificate chain in PEM, leaf first.
    pub certificate_pem: String,
    /// The private key in PEM.
    pub key_pem: String,
}

impl std::fmt::Debug for CertifiedKeyPem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credential(key withheld)")
    }
}

/// File name, without extension, of a master's certificate for the peer port.
pub const PEER: &str = "peer";
/// File name, without extension, of a master's API server certificate.
pub const API: &str = "api";
/// File name, without extension, of a kubelet's client certificate.
pub const NODE: &str = "node";
/// The file that holds a master's [`SkippedTime`].
const SKIPPED_TIME: &str = "skipped-time.json";

const DATA_KEYS: &str = "data-keys.sealed";
const BUCKET_LOGIN: &str = "bucket-login.sealed";
const ISSUERS: &str = "issuers.sealed";
const SEAL_KEY: &str = "seal.key";
/// The last line of a private key in PEM.
const KEY_END: &str = "-----END PRIVATE KEY-----\n";

/// A generation of CAs that exists beside the signing one during a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaGeneration {
    /// The new CAs, which are already trusted and will sign later.
    Next,
    /// The old CAs, which are still trusted. They still sign API server certificates, because users may not know the
    /// new ones yet.
    Previous,
}

impl CaGeneration {
    fn file(self) -> &'static str {
        match self {
            CaGeneration::Next => "next-issuers.sealed",
            CaGeneration::Previous => "previous-issuers.sealed",
        }
    }
}

/// The directory `<data-dir>/pki`, which holds a machine's certificates and keys.
#[derive(Clone, Debug)]
pub struct PkiDir(PathBuf);

impl PkiDir {
    /// Returns the PKI directory inside `data_dir`, which need not exist yet.
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("pki"))
    }

    /// Returns the path of the PKI directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the trusted CA certificates.
    ///
    /// # Errors
    /// Fails if a file is missing, unreadable or damaged.
    pub fn bundles(&self) -> Result<CaBundles, PkiError> {
        Ok(CaBundles {
            peer: self.read_bundle("peer-issuer.pem")?,
            node: self.read_bundle("node-issuer.pem")?,
            client: self.read_bundle("client-issuer.pem")?,
        })
    }

    /// Reads CA certificates. Each has signed itself, so its signature serves as a checksum.
    fn read_bundle(&self, name: &str) -> Result<String, PkiError> {
        let bundle = self.read(name)?;
        let what = self.0.join(name).display().to_string();
        for certificate in inspect::certificates(&bundle, &what)? {
            let pem = certificate_to_pem(&certificate);
            if inspect::summarize(&pem, &pem, &what)?.issuer.is_empty() {
                return Err(PkiError::malformed(what, "its signature is wrong"));
            }
        }
        Ok(bundle)
    }

    /// Writes the trusted CA certificates.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_bundles(&self, bundles: &CaBundles) -> Result<(), PkiError> {
        self.write("peer-issuer.pem", bundles.peer.as_bytes())?;
        self.write("node-issuer.pem", bundles.node.as_bytes())?;
        self.write("client-issuer.pem", bundles.client.as_bytes())
    }

    /// Reads the certificate and key with this file name. If a crash has left two keys, returns that of the
    /// certificate.
    ///
    /// # Errors
    /// Fails if a file is missing or unreadable.
    pub fn credential(&self, name: &str) -> Result<CertifiedKeyPem, PkiError> {
        let certificate_pem = self.read(&format!("{name}.pem"))?;
        let keys_pem = self.read(&format!("{name}.key"))?;

        let keys = Vec::from_iter(keys_pem.split_inclusive(KEY_END));
        let key_pem = match keys.as_slice() {
            [new, _] if is_key_of(new, &certificate_pem) => (*new).to_owned(),
            [_, old] => (*old).to_owned(),
            _ => keys_pem.clone(),
        };
        Ok(CertifiedKeyPem { certificate_pem, key_pem })
    }

    /// Replaces a certificate and its key. The key file holds both keys meanwhile, so that [`Self::credential`] finds a
    /// matching pair after a crash at any point.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_credential(&self, name: &str, credential: &CertifiedKeyPem) -> Result<(), PkiError> {
        let key_file = format!("{name}.key");
        // An unreadable pair leaves nothing to preserve.
        let old_key = self.credential(name).map(|old| old.key_pem).unwrap_or_default();

        self.write(&key_file, format!("{}{old_key}", credential.key_pem).as_bytes())?;
        self.write(&format!("{name}.pem"), credential.certificate_pem.as_bytes())?;
        if old_key.is_empty() {
            return Ok(());
        }
        self.write(&key_file, credential.key_pem.as_bytes())
    }

    /// Writes the CA certificates, and the CA keys encrypted with this machine's own key.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_authorities(&self, issuers: &CertificateAuthorities) -> Result<(), PkiError> {
        let bundles = issuers.bundles();
        // Write both generations first, so that after a crash either set of keys has its certificates.
        if let Ok(before) = self.bundles() {
            self.write_bundles(&bundles.union(&before)?)?;
        }
        self.write_keys(ISSUERS, &issuers.keys_pem())?;
        self.write_bundles(&bundles)
    }

    /// Writes the CA keys of another generation during a rotation. `None` removes them.
    ///
    /// # Errors
    /// Fails if the file cannot be written or removed.
    pub fn write_rotation_keys(&self, which: CaGeneration, keys_pem: Option<&[String; 3]>) -> Result<(), PkiError> {
        if let Some(keys) = keys_pem {
            return self.write_keys(which.file(), keys);
        }
        let path = self.0.join(which.file());
        match fs::remove_file(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(PkiError::File { path, source }),
            _ => Ok(()),
        }
    }

    /// Reads the CA keys of another generation; `None` if there are none.
    ///
    /// # Errors
    /// Fails if the file cannot be read or decrypted.
    pub fn rotation_keys(&self, which: CaGeneration) -> Result<Option<[String; 3]>, PkiError> {
        match self.read_keys(which.file()) {
            Err(PkiError::File { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn write_keys(&self, name: &str, keys_pem: &[String; 3]) -> Result<(), PkiError> {
        let plain = serde_json::to_vec(keys_pem).map_err(|cause| PkiError::Issue(cause.to_string()))?;
        self.write(name, &self.encryption_key()?.encrypt(&plain)?)
    }

    fn read_keys(&self, name: &str) -> Result<[String; 3], PkiError> {
        let malformed = |cause| PkiError::malformed(self.0.join(name).display().to_string(), cause);
        serde_json::from_slice(&self.decrypt(name)?).map_err(malformed)
    }

    fn decrypt(&self, name: &str) -> Result<Vec<u8>, PkiError> {
        let path = self.0.join(name);
        let encrypted = fs::read(&path).map_err(|source| PkiError::File { path: path.clone(), source })?;
        let what = path.display().to_string();
        let plain = self.read_encryption_key()?.decrypt(&encrypted, &what);
        plain.map_err(|_| PkiError::Decryption { what, key: self.0.join(SEAL_KEY).display().to_string() })
    }

    fn read_encryption_key(&self) -> Result<FileEncryptionKey, PkiError> {
        let malformed = |_| PkiError::malformed(self.0.join(SEAL_KEY).display().to_string(), "expected 64 hex digits");
        FileEncryptionKey::parse(&self.read(SEAL_KEY)?).map_err(malformed)
    }

    /// Returns this machine's key for encrypting the other key files, and creates it on first use.
    fn encryption_key(&self) -> Result<FileEncryptionKey, PkiError> {
        match self.read_encryption_key() {
            Err(PkiError::File { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                FileEncryptionKey::load_or_create(&self.0.join(SEAL_KEY))
            }
            read => read,
        }
    }

    /// Replaces this machine's key for encrypting the other key files, if it is damaged. The caller must then write
    /// all of those again.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn repair_encryption_key(&self) -> Result<(), PkiError> {
        FileEncryptionKey::load_or_create(&self.0.join(SEAL_KEY)).map(drop)
    }

    /// Writes the data encryption keys for Secrets, encrypted with this machine's own key.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_data_keys(&self, keys: &DataEncryptionKeys) -> Result<(), PkiError> {
        self.write(DATA_KEYS, &self.encryption_key()?.encrypt(&keys.to_json()?)?)
    }

    /// Reads the data encryption keys for Secrets.
    ///
    /// # Errors
    /// Fails if the file is missing, or cannot be read or decrypted.
    pub fn data_keys(&self) -> Result<DataEncryptionKeys, PkiError> {
        DataEncryptionKeys::from_json(&self.decrypt(DATA_KEYS)?)
    }

    /// Keeps the login of the snapshots' bucket, encrypted with this machine's own key, or forgets it.
    ///
    /// # Errors
    /// Fails if the file cannot be written or removed.
    pub fn write_bucket_login(&self, login: Option<&[u8]>) -> Result<(), PkiError> {
        let Some(login) = login else {
            let path = self.0.join(BUCKET_LOGIN);
            return match fs::remove_file(&path) {
                Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(PkiError::File { path, source }),
                _ => Ok(()),
            };
        };
        self.write(BUCKET_LOGIN, &self.read_encryption_key()?.encrypt(login)?)
    }

    /// Reads what [`Self::write_bucket_login`] has kept.
    ///
    /// # Errors
    /// Fails if the file is missing, or cannot be read or decrypted.
    pub fn bucket_login(&self) -> Result<Vec<u8>, PkiError> {
        self.decrypt(BUCKET_LOGIN)
    }

    /// Reads the certificate authorities with their signing keys.
    ///
    /// # Errors
    /// Fails if a file is missing or cannot be decrypted, or if the keys and certificates do not match.
    pub fn authorities(&self) -> Result<CertificateAuthorities, PkiError> {
        CertificateAuthorities::from_parts(&self.bundles()?, &self.read_keys(ISSUERS)?)
    }

    /// Reads the time that this master has skipped, which is empty if it has never skipped any.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed.
    pub fn skipped_time(&self) -> Result<SkippedTime, PkiError> {
        match self.read(SKIPPED_TIME) {
            Err(PkiError::File { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                Ok(SkippedTime::default())
            }
            text => serde_json::from_str(&text?).map_err(|cause| PkiError::malformed(SKIPPED_TIME, cause)),
        }
    }

    /// Replaces the time that this master has skipped.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_skipped_time(&self, skipped: SkippedTime) -> Result<(), PkiError> {
        let json = serde_json::to_vec(&skipped).map_err(|cause| PkiError::Issue(cause.to_string()))?;
        self.write(SKIPPED_TIME, &json)
    }

    /// Reads a text file. Bytes that are not text are left to its parser to reject.
    fn read(&self, name: &str) -> Result<String, PkiError> {
        let path = self.0.join(name);
        let bytes = fs::read(&path).map_err(|source| PkiError::File { path, source })?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), PkiError> {
        let path = self.0.join(name);
        base::fs::replace_private(&path, bytes).map_err(|source| PkiError::File { path, source })
    }
}

/// Returns whether the first certificate in `certificate_pem` is that of the private key. False if either is malformed.
fn is_key_of(key_pem: &str, certificate_pem: &str) -> bool {
    const WHAT: &str = "the certificate";
    let Ok(key) = rcgen::KeyPair::from_pem(key_pem) else { return false };
    let Ok(chain) = inspect::certificates(certificate_pem, WHAT) else { return false };
    inspect::public_key(&chain[0], WHAT).is_ok_and(|public| public == key.public_key_raw())
}
