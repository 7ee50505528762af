//! Encrypts local files at rest with AES-256-GCM, under a key that is stored in its own file, outside the databases.
//!
//! An encrypted blob is `1 ‖ nonce (12 bytes) ‖ ciphertext and tag`.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use super::PkiError;

const VERSION: u8 = 1;

/// A machine's 256-bit AES key for encrypting files at rest, such as CA keys and checkpoints.
#[derive(Clone)]
pub struct FileEncryptionKey([u8; 32]);

impl FileEncryptionKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<Self, PkiError> {
        let mut key = [0; 32];
        SystemRandom::new().fill(&mut key).map_err(|_| no_randomness())?;
        Ok(Self(key))
    }

    /// Parses a key from hex.
    ///
    /// # Errors
    /// Fails if `text` is not 64 hex digits.
    pub fn parse(text: &str) -> Result<Self, PkiError> {
        let mut key = [0; 32];
        hex::decode_to_slice(text.trim(), &mut key)
            .map_err(|cause| PkiError::malformed("the encryption key", cause))?;
        Ok(Self(key))
    }

    /// Reads the key from `path`. If the file is missing or holds no key, generates and writes another, with which
    /// earlier data cannot be decrypted. Blocks.
    ///
    /// # Errors
    /// When the file cannot be read or written.
    pub fn load_or_create(path: &std::path::Path) -> Result<Self, PkiError> {
        let file_error = |source| PkiError::File { path: path.to_owned(), source };
        let stored = match std::fs::read(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(file_error)?,
        };
        if let Ok(key) = Self::parse(&String::from_utf8_lossy(&stored)) {
            return Ok(key);
        }

        let key = Self::generate()?;
        base::fs::replace_private(path, key.to_hex()).map_err(file_error)?;
        Ok(key)
    }

    /// Returns the key as 64 hex digits, the form in which it is stored.
    pub fn to_hex(&self) -> String {
        hex::encode(self.0)
    }

    /// Encrypts `plain` with a random nonce.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, PkiError> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| no_randomness())?;
        let mut body = plain.to_vec();
        self.cipher()?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from([VERSION]), &mut body)
            .map_err(|_| PkiError::Issue("encryption failed".into()))?;
        let mut encrypted = vec![VERSION];
        encrypted.extend_from_slice(&nonce);
        encrypted.extend_from_slice(&body);
        Ok(encrypted)
    }

    /// Decrypts a blob. `what` names it in the error.
    ///
    /// # Errors
    /// [`PkiError::Decryption`] if the blob is corrupt or was encrypted with another key.
    pub fn decrypt(&self, encrypted: &[u8], what: &str) -> Result<Vec<u8>, PkiError> {
        let wrong = || PkiError::Decryption { what: what.to_owned(), key: "this machine's encryption key".to_owned() };
        let (version, rest) = encrypted.split_first().ok_or_else(wrong)?;
        if *version != VERSION || rest.len() < NONCE_LEN {
            return Err(wrong());
        }
        let (nonce, body) = rest.split_at(NONCE_LEN);
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| wrong())?;
        let mut body = body.to_vec();
        let plain = self.cipher()?.open_in_place(nonce, Aad::from([VERSION]), &mut body).map_err(|_| wrong())?;
        Ok(plain.to_vec())
    }

    fn cipher(&self) -> Result<LessSafeKey, PkiError> {
        let key =
            UnboundKey::new(&AES_256_GCM, &self.0).map_err(|_| PkiError::Issue("invalid encryption key".into()))?;
        Ok(LessSafeKey::new(key))
    }
}

fn no_randomness() -> PkiError {
    PkiError::Issue("the random number generator failed".into())
}
