//! The keys that encrypt Secrets at rest, with AES-256-GCM and a deterministic nonce.
//!
//! The nonce is the start of an HMAC over the context and the plaintext, under a separate key. The same plaintext in
//! the same context gives the same bytes, so rewriting an object changes nothing and no randomness is needed. Two
//! different plaintexts share a nonce only by a 96-bit collision. Equal blobs reveal only that a Secret did not change.
//!
//! A blob is `1 ‖ nonce (12 bytes) ‖ ciphertext and tag`.

use std::collections::BTreeMap;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use super::{PkiError, fingerprint};

const VERSION: u8 = 1;
const ID_LEN: usize = 12;

/// The data encryption keys for Secrets, by ID, with the ID of the active key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct DataEncryptionKeys {
    keys: BTreeMap<String, [u8; 32]>,
    active: String,
}

impl std::fmt::Debug for DataEncryptionKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DataKeys({:?}, keys withheld)", self.ids().collect::<Vec<_>>())
    }
}

#[derive(Serialize, Deserialize)]
struct StoredKeys {
    active: String,
    /// The hex-encoded keys, by ID.
    keys: BTreeMap<String, String>,
}

impl DataEncryptionKeys {
    /// Creates a key set with one random key, which is active.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<Self, PkiError> {
        let mut keys = Self::default();
        keys.active = keys.add_random_key()?;
        Ok(keys)
    }

    /// Adds a random key without activating it, and returns its ID.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn add_random_key(&mut self) -> Result<String, PkiError> {
        let mut key = [0; 32];
        SystemRandom::new().fill(&mut key).map_err(|_| PkiError::Issue("the random number generator failed".into()))?;
        let mut id = fingerprint(&key);
        id.truncate(ID_LEN);
        self.keys.insert(id.clone(), key);
        Ok(id)
    }

    /// Returns the IDs of all keys, in sorted order.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.keys.keys().map(String::as_str)
    }

    /// Returns true if the set has the key with this ID.
    pub fn contains(&self, id: &str) -> bool {
        self.keys.contains_key(id)
    }

    /// Returns the ID of the key to encrypt with unless the cluster state names another; empty if there are no keys.
    pub fn active(&self) -> &str {
        &self.active
    }

    /// Makes the key with this ID the active one. An unknown ID is ignored.
    pub fn activate(&mut self, id: &str) {
        if self.contains(id) {
            id.clone_into(&mut self.active);
        }
    }

    /// Adds the keys of `other` that this set lacks.
    pub fn merge(&mut self, other: &Self) {
        for (id, key) in &other.keys {
            self.keys.entry(id.clone()).or_insert(*key);
        }
    }

    /// Removes all keys except the one with this ID, and activates it. An unknown ID is ignored.
    pub fn keep_only(&mut self, id: &str) {
        if self.contains(id) {
            self.keys.retain(|known, _| known == id);
            id.clone_into(&mut self.active);
        }
    }

    /// Serializes the keys, unencrypted, as JSON.
    ///
    /// # Errors
    /// Does not fail in practice.
    pub fn to_json(&self) -> Result<Vec<u8>, PkiError> {
        let keys = self.keys.iter().map(|(id, key)| (id.clone(), hex::encode(key))).collect();
        let written = StoredKeys { active: self.active.clone(), keys };
        serde_json::to_vec(&written).map_err(|cause| PkiError::Issue(cause.to_string()))
    }

    /// Parses keys that [`Self::to_json`] has serialized.
    ///
    /// # Errors
    /// Fails if the JSON or a key is malformed.
    pub fn from_json(bytes: &[u8]) -> Result<Self, PkiError> {
        let malformed = |cause: &dyn std::fmt::Display| PkiError::malformed("the keys for Secrets", cause);
        let written: StoredKeys = serde_json::from_slice(bytes).map_err(|cause| malformed(&cause))?;
        let mut keys = BTreeMap::new();
        for (id, text) in written.keys {
            let mut key = [0; 32];
            hex::decode_to_slice(&text, &mut key).map_err(|cause| malformed(&cause))?;
            keys.insert(id, key);
        }
        Ok(Self { keys, active: written.active })
    }

    /// Encrypts `plain` with the key `id`. `aad` identifies the object, and is needed again to decrypt.
    ///
    /// # Errors
    /// Fails if the key is not in this set.
    pub fn encrypt(&self, id: &str, aad: &str, plain: &[u8]) -> Result<Vec<u8>, PkiError> {
        let key = self.key(id)?;
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &derive_subkey(key, b"nonce")));
        context.update(&(aad.len() as u64).to_be_bytes());
        context.update(aad.as_bytes());
        context.update(plain);
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&context.sign().as_ref()[..NONCE_LEN]);
        let mut body = plain.to_vec();
        cipher(key)?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(aad.as_bytes()), &mut body)
            .map_err(|_| PkiError::Issue("encryption failed".into()))?;
        let mut blob = vec![VERSION];
        blob.extend_from_slice(&nonce);
        blob.append(&mut body);
        Ok(blob)
    }

    /// Decrypts a blob with the key `id`.
    ///
    /// # Errors
    /// Fails if the key is not in this set, or if the blob is corrupt or was encrypted with another `aad`.
    pub fn decrypt(&self, id: &str, aad: &str, blob: &[u8]) -> Result<Vec<u8>, PkiError> {
        let key = self.key(id)?;
        let wrong = || PkiError::Decryption { what: aad.to_owned(), key: format!("data key {id}") };
        let (version, rest) = blob.split_first().ok_or_else(wrong)?;
        if *version != VERSION || rest.len() < NONCE_LEN {
            return Err(wrong());
        }
        let (nonce, body) = rest.split_at(NONCE_LEN);
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| wrong())?;
        let mut body = body.to_vec();
        let plain = cipher(key)?.open_in_place(nonce, Aad::from(aad.as_bytes()), &mut body).map_err(|_| wrong())?;
        Ok(plain.to_vec())
    }

    fn key(&self, id: &str) -> Result<&[u8; 32], PkiError> {
        self.keys.get(id).ok_or_else(|| {
            PkiError::Issue(format!(
                "the data key {id} is not on this machine; it gets it from the leader while both run"
            ))
        })
    }
}

/// Derives an independent subkey for one purpose: the nonce or the cipher.
fn derive_subkey(key: &[u8; 32], what: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &[b"hactl data key ", what].concat());
    out.copy_from_slice(&tag.as_ref()[..32]);
    out
}

fn cipher(key: &[u8; 32]) -> Result<LessSafeKey, PkiError> {
    let key = UnboundKey::new(&AES_256_GCM, &derive_subkey(key, b"cipher"));
    Ok(LessSafeKey::new(key.map_err(|_| PkiError::Issue("invalid data key".into()))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_is_deterministic_and_bound_to_its_context() {
        let mut keys = DataEncryptionKeys::generate().expect("randomness");
        let id = keys.active().to_owned();
        let blob = keys.encrypt(&id, "a", b"secret").expect("seals");
        assert_eq!(blob, keys.encrypt(&id, "a", b"secret").expect("seals"));
        assert_ne!(blob, keys.encrypt(&id, "b", b"secret").expect("seals"));
        assert!(!blob.windows(6).any(|part| part == b"secret"));
        assert_eq!(keys.decrypt(&id, "a", &blob).expect("opens"), b"secret");
        assert!(keys.decrypt(&id, "b", &blob).is_err());
        for at in 0..blob.len() {
            let mut damaged = blob.clone();
            damaged[at] ^= 1;
            assert!(keys.decrypt(&id, "a", &damaged).is_err(), "byte {at}");
        }
        let second = keys.add_random_key().expect("randomness");
        assert!(keys.decrypt(&second, "a", &blob).is_err());
        keys.keep_only(&second);
        assert_eq!(keys.active(), second);
        assert!(keys.decrypt(&id, "a", &blob).is_err());
    }

    #[test]
    fn keys_round_trip_through_disk_and_never_appear_in_clear() {
        let dir = tempfile::tempdir().expect("dir");
        let dir = super::super::PkiDir::new(dir.path());
        dir.data_keys().expect_err("a lost file must not turn the encryption off");
        let keys = DataEncryptionKeys::generate().expect("randomness");
        dir.write_data_keys(&keys).expect("written");
        assert_eq!(dir.data_keys().expect("read"), keys);
        let hex = hex::encode(keys.keys.values().next().expect("one"));
        let written = std::fs::read(dir.path().join("data-keys.sealed")).expect("file");
        assert!(!String::from_utf8_lossy(&written).contains(&hex) && !format!("{keys:?}").contains(&hex));
    }

    #[test]
    fn the_encrypted_format_matches_the_golden_bytes() {
        // The bytes of the first version: this must never change.
        let json = format!(r#"{{"active":"k","keys":{{"k":"{}"}}}}"#, "07".repeat(32));
        let keys = DataEncryptionKeys::from_json(json.as_bytes()).expect("keys");
        let blob = keys.encrypt("k", "secret/b/a/u", b"{\"data\":{}}").expect("seals");
        assert_eq!(hex::encode(&blob), GOLDEN);
    }

    const GOLDEN: &str = "01d0bf6413ddac0b094ed390522907f728a7353da59b440bea48bfa88de039f0b650e10f33c22e8b";
}
