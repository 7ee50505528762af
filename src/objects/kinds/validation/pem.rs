//! Checks of the certificates, signing requests and keys that objects hold as base64 of PEM text.
//!
//! Error messages never quote the input, which may be a private key.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use x509_parser::certificate::X509Certificate;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;

/// Sizes of the RSA keys whose signatures can be verified, in bits.
const VERIFIABLE_RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;
/// Maximum size of a private key that is searched for a public key, in bytes. An 8192-bit RSA key has 4,700.
const MAX_KEY_BYTES: usize = 16 * 1024;
/// Minimum size of the private part of an elliptic curve key, in bytes.
const MIN_SCALAR_BYTES: usize = 32;

/// The reason why PEM data is not what its field requires. The messages are those of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PemError {
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NotARequest,
    #[error("x509: malformed certificate request")]
    MalformedRequest,
    #[error("x509: signature verification failure")]
    WrongSignature,
    #[error("must contain at least one CERTIFICATE PEM block")]
    NoCertificate,
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    OtherBlock(String),
    #[error("x509: malformed certificate")]
    MalformedCertificate,
    #[error("failed to find any PEM data in {0} input")]
    NoData(&'static str),
    #[error("failed to find certificate PEM data in certificate input; PEM inputs may have been switched")]
    NoCertificateInPair,
    #[error("failed to find PEM block with type ending in \"PRIVATE KEY\" in key input")]
    NoKeyInPair,
    #[error("private key does not match public key")]
    KeyMismatch,
}

/// Returns the PEM blocks in base64 text, up to the first malformed one.
fn blocks(encoded: &str) -> Vec<Pem> {
    // Text that is not base64 holds no block.
    let bytes = STANDARD.decode(encoded).unwrap_or_default();
    Pem::iter_from_buffer(&bytes).map_while(Result::ok).collect()
}

/// Checks that a PKCS #10 request is well formed and signed by its own key. A signature whose algorithm is not
/// supported is left to the signer. Upstream: `validateCSR`.
pub(crate) fn check_signing_request(encoded: &str) -> Result<(), PemError> {
    let blocks = blocks(encoded);
    let block = blocks.first().filter(|block| block.label == "CERTIFICATE REQUEST").ok_or(PemError::NotARequest)?;
    let (_, request) = X509CertificationRequest::from_der(&block.contents).map_err(|_| PemError::MalformedRequest)?;
    let key = request.certification_request_info.subject_pki.parsed();
    let is_verifiable = !matches!(key, Ok(PublicKey::RSA(ref key)) if !VERIFIABLE_RSA_BITS.contains(&key.key_size()));
    if is_verifiable && matches!(request.verify_signature(), Err(X509Error::SignatureVerificationError)) {
        return Err(PemError::WrongSignature);
    }
    Ok(())
}

/// Checks that the data is a chain of one or more certificates. Upstream: `validateCertificate`.
pub(crate) fn check_certificates(encoded: &str) -> Result<(), PemError> {
    let blocks = blocks(encoded);
    for block in &blocks {
        if block.label != "CERTIFICATE" {
            return Err(PemError::OtherBlock(block.label.clone()));
        }
        X509Certificate::from_der(&block.contents).map_err(|_| PemError::MalformedCertificate)?;
    }
    if blocks.is_empty() { Err(PemError::NoCertificate) } else { Ok(()) }
}

/// Checks that a certificate and a private key belong together, by looking for the public key in the private one. Keys
/// that do not contain their public key pass. Upstream: `tls.X509KeyPair`.
pub(crate) fn check_key_pair(certificate: &str, key: &str) -> Result<(), PemError> {
    let certificates = blocks(certificate);
    let keys = blocks(key);
    let missing = |blocks: &[Pem], input, other| if blocks.is_empty() { PemError::NoData(input) } else { other };
    let leaf = certificates.iter().find(|block| block.label == "CERTIFICATE");
    let leaf = leaf.ok_or_else(|| missing(&certificates, "certificate", PemError::NoCertificateInPair))?;
    let key = keys.iter().find(|block| block.label.ends_with("PRIVATE KEY"));
    let key = &key.ok_or_else(|| missing(&keys, "key", PemError::NoKeyInPair))?.contents;
    let (_, leaf) = X509Certificate::from_der(&leaf.contents).map_err(|_| PemError::MalformedCertificate)?;
    let lacks = |public: &[u8]| {
        key.len() <= MAX_KEY_BYTES && !public.is_empty() && !key.windows(public.len()).any(|part| part == public)
    };
    let is_mismatch = match leaf.public_key().parsed() {
        Ok(PublicKey::RSA(public)) => lacks(public.modulus),
        Ok(PublicKey::EC(point)) => key.len() >= point.data().len() + MIN_SCALAR_BYTES && lacks(point.data()),
        _ => false,
    };
    if is_mismatch { Err(PemError::KeyMismatch) } else { Ok(()) }
}
