//! The recovery key, to which snapshot files are encrypted. The administrator keeps the private key, in the format of
//! `age-keygen`. The cluster stores the public key and an [`AuthenticationKey`], neither of which decrypts anything.
//! A file is also encrypted to the [`MasterKey`], so that an intact master needs no recovery key.
#![expect(deprecated, reason = "a post-quantum key would be a new snapshot format, and need a recent `age-keygen`")]

use std::path::Path;
use std::str::FromStr;

use age::secrecy::ExposeSecret;
use age::x25519::{Identity, Recipient};
use ring::hmac;
use rpc::pki::PkiDir;
use rpc::pki::files::CaGeneration;
use serde::{Deserialize, Serialize};

use crate::Error;

/// The context of the derivation of an [`AuthenticationKey`]. It is part of the snapshot format.
const AUTHENTICATION_CONTEXT: &[u8] = b"hactl snapshot authentication v1";
/// The same for a [`MasterKey`].
const MASTER_KEY_CONTEXT: &[u8] = b"hactl snapshot master key v1";

/// The private age key that decrypts a cluster's snapshot files.
pub struct SnapshotRecoveryKey(pub(super) Identity);

impl SnapshotRecoveryKey {
    /// The text with which every recovery key begins.
    pub const PREFIX: &str = "AGE-SECRET-KEY-1";

    /// Generates a new random recovery key.
    pub fn generate() -> Self {
        Self(Identity::generate())
    }

    /// Parses a recovery key from a key file or a single line, skipping comments.
    ///
    /// # Errors
    /// Fails if the text contains no valid key. The error does not repeat the text.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let line = text.lines().map(str::trim).find(|line| line.starts_with(Self::PREFIX));
        let line = line.ok_or_else(|| {
            Error::Invalid(format!(
                "not a recovery key: no line begins with {}; use the key that `hactl cluster init` showed",
                Self::PREFIX
            ))
        })?;
        let identity = Identity::from_str(line)
            .map_err(|_| Error::Invalid("the recovery key is damaged; copy the whole line".into()))?;
        Ok(Self(identity))
    }

    /// Returns the private key as text, to be shown once or written to a file that only its owner can read.
    pub fn secret(&self) -> String {
        self.0.to_string().expose_secret().to_owned()
    }

    /// Returns the public key, which age calls the recipient.
    pub fn recipient(&self) -> String {
        self.0.to_public().to_string()
    }

    /// Derives the key with which the cluster authenticates its snapshots: HKDF-Extract (RFC 5869) with SHA-256,
    /// of the private key's upper-case text.
    pub fn authentication_key(&self) -> AuthenticationKey {
        let salt = hmac::Key::new(hmac::HMAC_SHA256, AUTHENTICATION_CONTEXT);
        let derived = hmac::sign(&salt, self.0.to_string().expose_secret().as_bytes());
        let mut key = AuthenticationKey([0; 32]);
        key.0.copy_from_slice(derived.as_ref());
        key
    }

    /// Returns the contents of a recovery key file: a comment, the public key and the private key.
    pub fn file(&self) -> String {
        format!(
            "# hactl recovery key: opens this cluster's snapshots. Keep it secret, and away from the masters.\n# public key: {}\n{}\n",
            self.recipient(),
            self.secret()
        )
    }
}

impl std::fmt::Debug for SnapshotRecoveryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SnapshotRecoveryKey({}, secret withheld)", self.recipient())
    }
}

/// The age keys with which a master opens the snapshots that its cluster has saved under its present CAs.
///
/// Each is derived from the private keys of the CAs, so it tells a thief of those nothing new, and ends with their
/// rotation. Its public key is as secret, and an age file does not show it. A file that opens is therefore authentic.
pub struct MasterKey(pub(super) Vec<Identity>);

impl MasterKey {
    /// Reads the keys of the master in `data_dir`. Returns `None` if it has no readable CAs. Blocks.
    pub fn read(data_dir: &Path) -> Option<Self> {
        let dir = PkiDir::new(data_dir);
        let signing = dir.authorities().ok()?.keys_pem();
        let previous = dir.rotation_keys(CaGeneration::Previous).ok().flatten();
        let secrets = std::iter::once(signing).chain(previous).filter_map(|keys| serde_json::to_vec(&keys).ok());
        Some(Self(secrets.map(|secrets| Self::derive(&secrets)).collect()))
    }

    /// Derives a key from the `master_secrets` of a snapshot's manifest: HKDF-Extract (RFC 5869) with SHA-256.
    pub(super) fn derive(master_secrets: &[u8]) -> Identity {
        let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, MASTER_KEY_CONTEXT), master_secrets);
        let prefix = bech32::Hrp::parse_unchecked("age-secret-key-");
        let text = bech32::encode_upper::<bech32::Bech32>(prefix, secret.as_ref()).expect("32 bytes fit");
        Identity::from_str(&text).expect("any 32 bytes are an X25519 key")
    }
}

/// The secret HMAC-SHA256 key that a cluster shares with the holder of its recovery key.
#[derive(Clone, Serialize, Deserialize)]
pub struct AuthenticationKey([u8; 32]);

impl AuthenticationKey {
    /// Parses the result of [`Self::to_bytes`].
    ///
    /// # Errors
    /// Fails unless there are 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        bytes.try_into().map(Self).map_err(|_| Error::Invalid("authentication_key: must have 32 bytes".into()))
    }

    /// Returns the secret, to be sent to a master.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), message).as_ref().to_vec()
    }

    pub(super) fn verifies(&self, message: &[u8], tag: &[u8]) -> bool {
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), message, tag).is_ok()
    }
}

impl std::fmt::Debug for AuthenticationKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthenticationKey(secret withheld)")
    }
}

/// Parses a public recovery key.
///
/// # Errors
/// Fails if the text is not an age public key.
pub(crate) fn recipient(text: &str) -> Result<Recipient, Error> {
    Recipient::from_str(text)
        .map_err(|_| Error::Invalid(format!("{text:?} is not a public recovery key; one begins with `age1`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_round_trips_through_its_file_and_is_not_logged() {
        let key = SnapshotRecoveryKey::generate();
        let again = SnapshotRecoveryKey::parse(&key.file()).expect("its own file");
        assert_eq!(again.recipient(), key.recipient());
        assert!(recipient(&key.recipient()).is_ok());
        assert!(!format!("{key:?}").contains(&key.secret()));
        for wrong in ["", "age1abc", "AGE-SECRET-KEY-1NONSENSE"] {
            assert!(SnapshotRecoveryKey::parse(wrong).is_err(), "{wrong}");
        }
    }
}
