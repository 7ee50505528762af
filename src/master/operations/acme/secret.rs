//! Reads and builds the TLS Secret of an automatic certificate. Pure.
//!
//! **Invariant:** a Secret is hactl's only while an annotation has the digest of its name and its certificate. Whoever
//! replaces the certificate thereby takes the Secret over, even if the annotations stay. Only an annotation on the
//! Secret itself hands it over to hactl, and the first certificate that hactl stores removes that annotation.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use control::network::ACME_ANNOTATION;
use control::object::json;
use objects::meta;
use rpc::pki::inspect::{self, CertificateValidity};
use rpc::pki::{CertifiedKeyPem, PkiError};
use serde_json::{Value, json};
use state::Key;

const DIGEST_ANNOTATION: &str = "hactl.io/acme-digest";
const DIRECTORY_ANNOTATION: &str = "hactl.io/acme-directory";
const CERT_MANAGER_ANNOTATION: &str = "cert-manager.io/certificate-name";

/// A certificate that hactl has obtained or is to replace.
pub struct Certificate {
    /// The chain, leaf first.
    pub pem: String,
    pub hosts: BTreeSet<String>,
    pub validity: CertificateValidity,
    /// The ID of the directory that issued it. Empty if hactl did not obtain it.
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

    /// Returns whether it is valid for `host`, by name or by a wildcard.
    pub fn covers(&self, host: &str) -> bool {
        inspect::covers(&self.hosts, host)
    }
}

/// The reason why hactl must not write an existing Secret.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Unmanaged {
    #[error("hactl did not write its certificate; to have it replaced, annotate the Secret with hactl.io/acme=true")]
    Foreign,
    #[error("cert-manager manages it; if it is only a copy, annotate the Secret with hactl.io/acme=true")]
    CertManager,
    #[error("it is immutable or terminating, so its certificate is not renewed")]
    Immutable,
    #[error("tls.crt is not a certificate; delete the Secret to get an automatic one")]
    Malformed,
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
    let is_handed_over = meta::annotation(secret, ACME_ANNOTATION) == "true";
    let is_own = meta::annotation(secret, DIGEST_ANNOTATION) == digest(secret);
    if !is_handed_over && !meta::annotation(secret, CERT_MANAGER_ANNOTATION).is_empty() {
        return Err(Unmanaged::CertManager);
    }
    if !is_handed_over && !is_own {
        return Err(Unmanaged::Foreign);
    }
    if secret["immutable"] == true || meta::is_deleting(secret) {
        return Err(Unmanaged::Immutable);
    }

    let encoded = json::entry(secret, "data", "tls.crt").unwrap_or_default();
    let pem = BASE64_STANDARD.decode(encoded).map_err(|_| Unmanaged::Malformed)?;
    let directory = if is_own { meta::annotation(secret, DIRECTORY_ANNOTATION) } else { "" };
    Certificate::parse(&String::from_utf8_lossy(&pem), directory).map_err(|_| Unmanaged::Malformed)
}

/// Returns a TLS Secret without data. It has no owner, so that recreating an Ingress costs no order.
pub fn empty(key: &Key) -> Value {
    let metadata = json!({"namespace": key.namespace, "name": key.name});
    json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": metadata})
}

/// Puts a certificate from the directory with this ID into a Secret, and completes a handover. The rest is kept.
pub fn fill(secret: &mut Value, issued: &CertifiedKeyPem, directory: &str) {
    json::set_entry(secret, "data", "tls.crt", BASE64_STANDARD.encode(&issued.certificate_pem).into());
    json::set_entry(secret, "data", "tls.key", BASE64_STANDARD.encode(&issued.key_pem).into());

    if let Some(annotations) = secret.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.retain(|name, _| ![ACME_ANNOTATION, CERT_MANAGER_ANNOTATION].contains(&name.as_str()));
    }
    let digest = digest(secret);
    json::set_entry(secret, "metadata.annotations", DIGEST_ANNOTATION, digest.into());
    json::set_entry(secret, "metadata.annotations", DIRECTORY_ANNOTATION, directory.into());
}
