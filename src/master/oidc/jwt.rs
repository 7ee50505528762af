//! Verifies JSON Web Tokens with the keys of a JSON Web Key Set. `jsonwebtoken` checks the token, and `ring` supplies
//! its cryptography.
//!
//! **Invariant:** only public-key signatures are accepted: never `none` or an HMAC, and never a key that the token
//! itself contains or points to.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use control::auth::oidc::JwtIssuer;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

use crate::pki::signature_cache::VerifiedSignatureCache;

/// Maximum number of keys that are kept of one provider.
const MAX_KEYS: usize = 256;
/// Maximum number of keys that are tried for one token, which matters for a token without a key ID.
const MAX_KEYS_PER_TOKEN: usize = 8;
/// The time by which the provider's clock may be ahead, in seconds.
const NOT_BEFORE_LEEWAY_SECONDS: u64 = 60;

/// Verification only. The defaults of `jsonwebtoken` for the other operations would panic.
static RING_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| unsupported(),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils {
        rsa_pub_components_from_private_key: |_| unsupported(),
        rsa_pub_components_from_public_key: |_| unsupported(),
        ec_pub_components_from_private_key: |_, _| unsupported(),
        ed_pub_components_from_private_key: |_, _| unsupported(),
        compute_digest: |_, _| unsupported(),
    },
};

/// Static, because `jsonwebtoken` passes no context to a verifier.
static VERIFIED_SIGNATURES: LazyLock<VerifiedSignatureCache> = LazyLock::new(VerifiedSignatureCache::default);

fn unsupported<T>() -> Result<T, Error> {
    Err(ErrorKind::UnsupportedAlgorithm.into())
}

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl jsonwebtoken::signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), jsonwebtoken::signature::Error> {
        let rsa = |parameters: &'static signature::RsaParameters| match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signed).is_ok()
            }
            DecodingKeyKind::SecretOrDer(_) => false,
        };
        let ecdsa = |parameters: &'static signature::EcdsaVerificationAlgorithm| match self.key.kind() {
            DecodingKeyKind::SecretOrDer(point) => {
                UnparsedPublicKey::new(parameters, point).verify(message, signed).is_ok()
            }
            DecodingKeyKind::RsaModulusExponent { .. } => false,
        };
        let verify = || match self.algorithm {
            Algorithm::RS256 => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => ecdsa(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => ecdsa(&signature::ECDSA_P384_SHA384_FIXED),
            _ => false,
        };
        let (key, exponent): (&[u8], &[u8]) = match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => (&n[..], &e[..]),
            DecodingKeyKind::SecretOrDer(point) => (&point[..], &[]),
        };
        let algorithm = [self.algorithm as u8];
        let inputs = [algorithm.as_slice(), key, exponent, message, signed.as_slice()];
        let is_valid = VERIFIED_SIGNATURES.is_valid(&inputs, &verify);
        if is_valid { Ok(()) } else { Err(jsonwebtoken::signature::Error::new()) }
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

/// A provider's public key for signatures.
pub(super) struct VerificationKey {
    id: Option<String>,
    /// The only algorithm that may be used with the key, if the provider names one.
    algorithm: Option<Algorithm>,
    key: DecodingKey,
}

/// Returns the usable keys of a JSON Web Key Set. Others are skipped, as RFC 7517 recommends.
pub(super) fn parse_keys(keys: &[Value]) -> Vec<VerificationKey> {
    keys.iter().filter_map(parse_key).take(MAX_KEYS).collect()
}

fn parse_key(jwk: &Value) -> Option<VerificationKey> {
    if jwk["use"].as_str().is_some_and(|purpose| purpose != "sig") {
        return None;
    }
    // Some providers pad their Base64 or their numbers, although RFC 7518 forbids it.
    let text = |name: &str| jwk[name].as_str().map(|text| text.trim_end_matches('='));
    let number = |name: &str| {
        let bytes = URL_SAFE_NO_PAD.decode(text(name)?).ok()?;
        Some(Vec::from_iter(bytes.into_iter().skip_while(|byte| *byte == 0)))
    };
    let key = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
        ("RSA", _) => DecodingKey::from_rsa_raw_components(&number("n")?, &number("e")?),
        ("EC", Some("P-256" | "P-384")) => DecodingKey::from_ec_components(text("x")?, text("y")?).ok()?,
        _ => return None,
    };
    let algorithm = jwk["alg"].as_str().map(str::parse::<Algorithm>).transpose().ok()?;
    Some(VerificationKey { id: jwk["kid"].as_str().map(str::to_owned), algorithm, key })
}

/// The reason why a token failed verification.
#[derive(Debug, thiserror::Error)]
pub(super) enum JwtVerificationError {
    /// The provider may have a newer key.
    #[error("no known key of the issuer has signed the token")]
    UnknownKey,
    /// The key that the token names has not signed it.
    #[error("the signature is invalid")]
    InvalidSignature,
    #[error("the signature algorithm {0:?} is not supported")]
    UnsupportedAlgorithm(Algorithm),
    /// The token is malformed, or its issuer, audience or validity period is wrong.
    #[error("{0}")]
    Invalid(#[from] Error),
}

/// A token whose signature, issuer, audience and validity period are correct.
pub(super) struct VerifiedToken {
    pub claims: Value,
    /// The `exp` claim, in seconds since the Unix epoch.
    pub expires: i64,
}

/// Returns the `iss` claim of a token that is not verified yet, or `None` if the token has none or is no JWT.
pub(super) fn unverified_issuer(token: &str) -> Option<String> {
    let claims: Value = jsonwebtoken::dangerous::insecure_decode_claims(token).ok()?;
    claims["iss"].as_str().map(str::to_owned)
}

/// Verifies a token of `issuer` with one of `keys`, at the time of the system's clock.
pub(super) fn verify(
    token: &str,
    issuer: &JwtIssuer,
    keys: &[VerificationKey],
) -> Result<VerifiedToken, JwtVerificationError> {
    // This fails only if the provider is installed already.
    let _ = RING_PROVIDER.install_default();
    let header = jsonwebtoken::decode_header(token)?;
    if !matches!(header.alg.family(), AlgorithmFamily::Rsa | AlgorithmFamily::Ec) {
        return Err(JwtVerificationError::UnsupportedAlgorithm(header.alg));
    }
    let mut validation = Validation::new(header.alg);
    validation.set_required_spec_claims(&["iss", "aud", "exp"]);
    validation.set_issuer(&[&issuer.url]);
    validation.set_audience(&issuer.audiences);
    validation.validate_nbf = true;
    validation.leeway = NOT_BEFORE_LEEWAY_SECONDS;

    let candidates = keys.iter().filter(|key| {
        (header.kid.is_none() || key.id == header.kid)
            && key.key.family() == header.alg.family()
            && key.algorithm.is_none_or(|algorithm| algorithm == header.alg)
    });
    let mut failure = JwtVerificationError::UnknownKey;
    for candidate in candidates.take(MAX_KEYS_PER_TOKEN) {
        match jsonwebtoken::decode::<Value>(token, &candidate.key, &validation) {
            Ok(decoded) => {
                // The library applies its leeway to `exp` too, but Kubernetes allows none there.
                let expires = decoded.claims["exp"].as_f64().map_or(0, |seconds| seconds as i64);
                if expires <= jiff::Timestamp::now().as_second() {
                    return Err(Error::from(ErrorKind::ExpiredSignature).into());
                }
                return Ok(VerifiedToken { claims: decoded.claims, expires });
            }
            Err(error) if !matches!(error.kind(), ErrorKind::InvalidSignature) => return Err(error.into()),
            Err(_) if header.kid.is_some() => failure = JwtVerificationError::InvalidSignature,
            Err(_) => {}
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_claim_is_parsed_as_json_again() {
        let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let token = |claims: &Value| format!("{}.{}.AA", encode(&json!({"alg": "RS256"})), encode(claims));
        let claims = json!({"iss": "issuer"});
        assert_eq!(unverified_issuer(&token(&claims)).as_deref(), Some("issuer"));
        assert_eq!(unverified_issuer(&token(&json!({"$serde_json::private::RawValue": claims.to_string()}))), None);
    }
}
