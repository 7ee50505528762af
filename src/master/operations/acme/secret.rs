//! Reads and builds the TLS Secret of an automatic certificate. Pure.
//!
//! **Invariant:** a Secret is hactl's only while an annotation has the digest of its name and its certificate. Whoever
//! replaces the certificate thereby takes the Secret over, even if the annotations stay.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use control::object::json;
use objects::meta;
use rpc::pki::inspect::{self, CertificateValidity};
use rpc::pki::{CertifiedKeyPem, PkiError};
use serde_json::{Value, json};
use state::Key;

const DIGEST_ANNOTATION: &str = "hactl.io/acme-digest";
const DIRECTORY_ANNOTATION: &str = "hactl.io/acme-directory";
const CERT_MANAGER_ANNOTATION: &str = "cert-manager.io/certificate-name";

/// A certificate that hactl has obtained.
pub struct Certificate {
    /// The chain, leaf first.
    pub pem: String,
    pub hosts: BTreeSet<String>,
    pub validity: CertificateValidity,
    /// The ID of the directory that issued it.
    pub directory: String,
}

impl Certificate {
    /// Parses a chain from the directory with this ID.
    ///
    /// # Errors
    /// Fails if the chain is malformed.
    pub fn parse(pem: &str, directory: &str) -> Result<Self, PkiError> {
        let hosts = BTreeSet::from_iter(inspect::server_names(pem, "the certificate")?);
        let validity = inspect::expiry(pem, "the certificate")?;
        Ok(Self { pem: pem.into(), hosts, validity, directory: directory.into() })
    }
}

/// The reason why hactl must not write an existing Secret.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Unmanaged {
    #[error("hactl did not write its certificate, and leaves it alone; delete it to get an automatic certificate")]
    Foreign,
    #[error("cert-manager manages it, so hactl leaves it alone")]
    CertManager,
    #[error("it is immutable or terminating, so its certificate is not renewed")]
    Immutable,
}

fn digest(secret: &Value) -> String {
    let certificate = json::entry(secret, "data", "tls.crt").unwrap_or_default();
    rpc::pki::fingerprint(format!("{}/{}/{certificate}", meta::namespace(secret), meta::name(secret)).as_bytes())
}

/// Returns the certificate of a decrypted Secret.
///
/// # Errors
/// Fails if hactl must not write the Secret.
pub fn certificate(secret: &Value) -> Result<Certificate, Unmanaged> {
    if !meta::annotation(secret, CERT_MANAGER_ANNOTATION).is_empty() {
        return Err(Unmanaged::CertManager);
    }
    if meta::annotation(secret, DIGEST_ANNOTATION) != digest(secret) {
        return Err(Unmanaged::Foreign);
    }
    if secret["immutable"] == true || meta::is_deleting(secret) {
        return Err(Unmanaged::Immutable);
    }

    let encoded = json::entry(secret, "data", "tls.crt").unwrap_or_default();
    let pem = BASE64_STANDARD.decode(encoded).map_err(|_| Unmanaged::Foreign)?;
    let directory = meta::annotation(secret, DIRECTORY_ANNOTATION);
    Certificate::parse(&String::from_utf8_lossy(&pem), directory).map_err(|_| Unmanaged::Foreign)
}

/// Returns a TLS Secret without data. It has no owner, so that recreating an Ingress costs no order.
pub fn empty(key: &Key) -> Value {
    let metadata = json!({"namespace": key.namespace, "name": key.name});
    json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": metadata})
}

/// Puts a certificate from the directory with this ID into a Secret, and keeps everything else.
pub fn fill(secret: &mut Value, issued: &CertifiedKeyPem, directory: &str) {
    json::set_entry(secret, "data", "tls.crt", BASE64_STANDARD.encode(&issued.certificate_pem).into());
    json::set_entry(secret, "data", "tls.key", BASE64_STANDARD.encode(&issued.key_pem).into());

    let digest = digest(secret);
    json::set_entry(secret, "metadata.annotations", DIGEST_ANNOTATION, digest.into());
    json::set_entry(secret, "metadata.annotations", DIRECTORY_ANNOTATION, directory.into());
}
