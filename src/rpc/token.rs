//! Join tokens, of the form `hactl-<id>.<secret>.<pin>`. The ID selects the stored token, and the secret authenticates
//! it. The pin is the hash of the CA certificates, which the joining machine verifies before it sends the secret. Only
//! a hash of the secret is stored.

use ring::rand::{SecureRandom, SystemRandom};

use crate::pki::fingerprint;

const PREFIX: &str = "hactl-";
const ID_LEN: usize = 8;
const SECRET_LEN: usize = 32;
const PIN_LEN: usize = 64;

/// A token with which a machine joins the cluster, like kubeadm's bootstrap token combined with its CA hash.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The public ID under which the token is stored: 8 hex digits.
    pub id: String,
    /// The secret that authenticates the joining machine: 32 hex digits.
    pub secret: String,
    /// The SHA-256 hash of the cluster's CA certificates, in hex.
    pub pin: String,
}

/// The error for a join token that cannot be parsed or generated, with the reason.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a join token: {0}; copy the whole of what `hactl cluster token create` printed")]
pub struct InvalidJoinToken(&'static str);

impl JoinToken {
    /// Generates a random join token with this CA pin.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate(pin: &str) -> Result<Self, InvalidJoinToken> {
        let mut bytes = [0u8; (ID_LEN + SECRET_LEN) / 2];
        SystemRandom::new().fill(&mut bytes).map_err(|_| InvalidJoinToken("the random number generator failed"))?;
        let text = hex::encode(bytes);
        let (id, secret) = text.split_at(ID_LEN);
        Ok(Self { id: id.to_owned(), secret: secret.to_owned(), pin: pin.to_owned() })
    }

    /// Derives a join token from the secret `key` and a purpose. Everyone who has the key gets the same token, so it
    /// need not be stored.
    pub fn derive(key: &str, purpose: &str, pin: String) -> Self {
        let text = hmac_hex(key, &format!("hactl join token of {purpose}"));
        Self { id: text[..ID_LEN].into(), secret: text[ID_LEN..][..SECRET_LEN].into(), pin }
    }

    /// Parses a join token.
    ///
    /// # Errors
    /// Fails if the text is malformed. The error does not contain the text.
    pub fn parse(text: &str) -> Result<Self, InvalidJoinToken> {
        let body = text.trim().strip_prefix(PREFIX).ok_or(InvalidJoinToken("it does not begin with `hactl-`"))?;
        let parts: Vec<&str> = body.split('.').collect();
        let [id, secret, pin] = parts.as_slice() else {
            return Err(InvalidJoinToken("it does not have three parts"));
        };
        let hex = |part: &str, len| part.len() == len && part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if !hex(id, ID_LEN) || !hex(secret, SECRET_LEN) || !hex(pin, PIN_LEN) {
            return Err(InvalidJoinToken("a part has the wrong length or letters"));
        }
        Ok(Self { id: (*id).to_owned(), secret: (*secret).to_owned(), pin: (*pin).to_owned() })
    }

    /// Returns the hash of the token's secret, which is the form that the cluster stores.
    pub fn hashed(&self) -> String {
        hash(&self.id, &self.secret)
    }
}

/// Returns the HMAC-SHA-256 of `text`, in hex.
pub(crate) fn hmac_hex(key: &str, text: &str) -> String {
    hex::encode(ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key.as_bytes()), text.as_bytes()))
}

/// Returns the stored form of a join token's secret. The secret has 128 random bits, so one round of SHA-256 is enough.
pub fn hash(id: &str, secret: &str) -> String {
    fingerprint(format!("hactl join token {id} {secret}").as_bytes())
}

impl std::fmt::Display for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PREFIX}{}.{}.{}", self.id, self.secret, self.pin)
    }
}

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({}, secret withheld)", self.id)
    }
}
