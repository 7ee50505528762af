//! The recovery key, to which snapshot files are encrypted. The cluster stores only the public key. The administrator
//! keeps the private key, in the format of `age-keygen`.

use std::str::FromStr;

use age::secrecy::ExposeSecret;
use age::x25519::{Identity, Recipient};

use crate::Error;

const PREFIX: &str = "AGE-SECRET-KEY-1";

/// The private age key that decrypts a cluster's snapshot files.
pub struct SnapshotRecoveryKey(pub(super) Identity);

impl SnapshotRecoveryKey {
    /// Generates a new random recovery key.
    pub fn generate() -> Self {
        Self(Identity::generate())
    }

    /// Parses a recovery key from a key file or a single line, skipping comments.
    ///
    /// # Errors
    /// Fails if the text contains no valid key. The error does not repeat the text.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let line = text.lines().map(str::trim).find(|line| line.starts_with(PREFIX));
        let line = line.ok_or_else(|| {
            Error::Invalid(format!(
                "not a recovery key: no line begins with {PREFIX}; use the key that `hactl cluster init` showed"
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
