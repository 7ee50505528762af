//! Signs and verifies ServiceAccount tokens as compact JSON Web Signatures (RFC 7515), with ES256 and a key ID.
//!
//! `ring` does the cryptography. Only one algorithm is supported and a token cannot choose another, which rules out the
//! known algorithm confusion attacks on JWTs.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{PkiError, fingerprint};

/// The only JWS algorithm that is supported: ECDSA with P-256 and SHA-256.
pub const ALGORITHM: &str = "ES256";
const ID_LEN: usize = 32;
/// Length of an uncompressed P-256 point, in bytes: the tag 4, then x and y.
const POINT_LEN: usize = 65;

#[derive(Serialize, Deserialize)]
struct JwsHeader {
    alg: String,
    kid: String,
}

/// A private key that signs ServiceAccount tokens.
pub struct TokenSigningKey {
    pair: EcdsaKeyPair,
    public: TokenVerificationKey,
}

/// A public key that verifies the signatures of ServiceAccount tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenVerificationKey {
    id: String,
    point: Vec<u8>,
}

impl TokenSigningKey {
    /// Generates a signing key and returns it as PKCS#8.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<Vec<u8>, PkiError> {
        let made = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        made.map(|document| document.as_ref().to_vec()).map_err(|_| PkiError::Issue("failed to generate a key".into()))
    }

    /// Parses a signing key from PKCS#8.
    ///
    /// # Errors
    /// Fails if the bytes are not a P-256 key.
    pub fn parse(pkcs8: &[u8]) -> Result<Self, PkiError> {
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &SystemRandom::new())
            .map_err(|cause| PkiError::malformed("the key that signs tokens", cause))?;
        let public = TokenVerificationKey::parse(pair.public_key().as_ref())?;
        Ok(Self { pair, public })
    }

    /// Returns the public key that verifies this key's signatures.
    pub fn public(&self) -> &TokenVerificationKey {
        &self.public
    }

    /// Signs `payload` and returns the token in compact form.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn sign(&self, payload: &[u8]) -> Result<String, PkiError> {
        let header = JwsHeader { alg: ALGORITHM.to_owned(), kid: self.public.id.clone() };
        let header = serde_json::to_vec(&header).map_err(|cause| PkiError::Issue(cause.to_string()))?;
        let message = format!("{}.{}", BASE64.encode(header), BASE64.encode(payload));
        let signature = self.pair.sign(&SystemRandom::new(), message.as_bytes());
        let signature = signature.map_err(|_| PkiError::Issue("signing failed".into()))?;
        Ok(format!("{message}.{}", BASE64.encode(signature)))
    }
}

impl TokenVerificationKey {
    /// Parses a public key from an uncompressed P-256 point.
    ///
    /// # Errors
    /// Fails if the bytes do not have that form.
    pub fn parse(point: &[u8]) -> Result<Self, PkiError> {
        if point.len() != POINT_LEN || point[0] != 4 {
            return Err(PkiError::malformed("the public key of tokens", "no uncompressed point of P-256"));
        }
        let mut id = fingerprint(point);
        id.truncate(ID_LEN);
        Ok(Self { id, point: point.to_vec() })
    }

    /// Returns the key ID, which tokens carry in their `kid` header.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the public key as an uncompressed P-256 point.
    pub fn point(&self) -> &[u8] {
        &self.point
    }

    /// Returns the public key as a JSON Web Key (RFC 7517).
    pub fn jwk(&self) -> Value {
        let (x, y) = self.point[1..].split_at(POINT_LEN / 2);
        json!({
            "use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": ALGORITHM, "x": BASE64.encode(x), "y": BASE64.encode(y),
        })
    }
}

/// Returns the payload of `token` if one of `keys` has signed it.
pub fn verify(token: &str, keys: &[TokenVerificationKey]) -> Option<Vec<u8>> {
    let (message, signature) = token.rsplit_once('.')?;
    let header = header(message)?;
    let key = keys.iter().find(|key| header.alg == ALGORITHM && key.id == header.kid)?;
    let signature = BASE64.decode(signature).ok()?;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &key.point).verify(message.as_bytes(), &signature).ok()?;
    unverified_payload(token)
}

fn header(token: &str) -> Option<JwsHeader> {
    let (encoded, _) = token.split_once('.')?;
    serde_json::from_slice(&BASE64.decode(encoded).ok()?).ok()
}

/// Returns the ID of the key that `token` names as its signer, without checking the signature.
pub fn unverified_key_id(token: &str) -> Option<String> {
    header(token).map(|header| header.kid)
}

/// Returns the payload of `token` without checking its signature, for a token that [`verify`] has accepted before.
pub fn unverified_payload(token: &str) -> Option<Vec<u8>> {
    let (message, _) = token.rsplit_once('.')?;
    BASE64.decode(message.split_once('.')?.1).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> TokenSigningKey {
        TokenSigningKey::parse(&TokenSigningKey::generate().expect("randomness")).expect("a key")
    }

    #[test]
    fn only_tokens_signed_by_a_known_key_verify() {
        let own = key();
        let other = key();
        let keys = [other.public().clone(), own.public().clone()];
        let token = own.sign(b"{\"sub\":\"a\"}").expect("signed");
        assert_eq!(verify(&token, &keys).as_deref(), Some(&b"{\"sub\":\"a\"}"[..]));
        assert_eq!(verify(&token, &keys[..1]), None, "an unknown key");
        let parts: Vec<&str> = token.split('.').collect();
        let payload = BASE64.encode(b"{\"sub\":\"b\"}");
        let header = |alg: &str, kid: &str| BASE64.encode(json!({"alg": alg, "kid": kid}).to_string());
        for forged in [
            format!("{}.{payload}.{}", parts[0], parts[2]),
            format!("{}.{}.{}", header("none", own.public().id()), parts[1], parts[2]),
            format!("{}.{}.", header("none", own.public().id()), parts[1]),
            format!("{}.{}.{}", header(ALGORITHM, other.public().id()), parts[1], parts[2]),
            format!("{token}.{}", parts[2]),
            format!("{}.{}", parts[0], parts[1]),
            String::new(),
        ] {
            assert_eq!(verify(&forged, &keys), None, "{forged}");
        }
    }

    #[test]
    fn the_example_signature_of_rfc_7515_verifies() {
        // RFC 7515, appendix A.3: the key, the signed text and its signature; only the header is not of our form.
        let decode = |text: &str| BASE64.decode(text).expect("base64url");
        let x = decode("f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU");
        let y = decode("x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0");
        let key = TokenVerificationKey::parse(&[&[4][..], &x, &y].concat()).expect("a point");
        assert_eq!(
            (key.jwk()["x"].clone(), key.jwk()["y"].clone()),
            (json!(BASE64.encode(x)), json!(BASE64.encode(y)))
        );
        let message = "eyJhbGciOiJFUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
        let signature =
            decode("DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q");
        let known = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key.point());
        known.verify(message.as_bytes(), &signature).expect("the RFC's signature");
    }
}
