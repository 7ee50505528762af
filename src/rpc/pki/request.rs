//! Parses and signs certificate signing requests (CSRs) that external clients create.
//!
//! The subject and the key are copied from the request unchanged. The certificate is encoded here because `rcgen`
//! supports only one organization per subject, which would be one group per user, and infers a key's curve from its
//! signature.

use std::time::Duration;

use rcgen::{KeyPair, SigningKey, date_time_ymd};
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Name;
use yasna::models::{GeneralizedTime, ObjectIdentifier, UTCTime};
use yasna::{DERWriter, Tag};

use super::{PkiError, certificate_to_pem, inspect};

/// The subject of a certificate or signing request, which Kubernetes maps to a user and groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateSubject {
    /// The common name, which is the user name; empty if there is none.
    pub name: String,
    /// The organizations, which are the user's groups.
    pub organizations: Vec<String>,
}

impl CertificateSubject {
    pub(super) fn from_x509(name: &X509Name<'_>) -> Self {
        let common = name.iter_common_name().next().and_then(|name| name.as_str().ok());
        let organizations = name.iter_organization().filter_map(|group| group.as_str().ok());
        Self { name: common.unwrap_or_default().to_owned(), organizations: organizations.map(str::to_owned).collect() }
    }
}

/// The key usages of a user's certificate, in addition to client authentication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CertificateKeyUsages {
    /// Whether the certificate has the key usage `digital signature`.
    pub digital_signature: bool,
    /// Whether the certificate has the key usage `key encipherment`.
    pub key_encipherment: bool,
}

/// Returns the subject of a PEM certificate signing request.
///
/// # Errors
/// Fails if the request is malformed, is not signed by its own key, or does not have exactly one common name.
pub fn subject(pem: &str) -> Result<CertificateSubject, PkiError> {
    read(pem, |request| {
        let name = &request.certification_request_info.subject;
        // Programs disagree on whether the first or the last common name counts, so an approver could admit another
        // user than intended.
        if name.iter_common_name().count() != 1 {
            return Err(PkiError::malformed("the certificate signing request", "it must have one common name"));
        }
        Ok(CertificateSubject::from_x509(name))
    })
}

fn read<T>(pem: &str, read: impl FnOnce(&X509CertificationRequest<'_>) -> Result<T, PkiError>) -> Result<T, PkiError> {
    const WHAT: &str = "the certificate signing request";
    let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes());
    let der = der.map_err(|cause| PkiError::malformed(WHAT, cause))?;
    let (_, request) = X509CertificationRequest::from_der(&der).map_err(|cause| PkiError::malformed(WHAT, cause))?;
    request.verify_signature().map_err(|cause| PkiError::malformed(WHAT, cause))?;
    read(&request)
}

/// The parts of a certificate that the signer chooses, and not the request.
pub(super) struct CertificateSigningParams {
    /// The certificate's random serial number.
    pub serial: [u8; 16],
    /// Start of the validity period, in seconds since the Unix epoch.
    pub not_before: i64,
    /// End of the validity period, in seconds since the Unix epoch. It is capped at the CA's expiry.
    pub not_after: i64,
    /// The certificate's key usages.
    pub uses: CertificateKeyUsages,
}

/// Signs a client certificate for the request's subject with the given CA certificate and key, and returns it in PEM.
pub(super) fn sign(
    pem: &str,
    terms: &CertificateSigningParams,
    issuer_pem: &str,
    key: &KeyPair,
) -> Result<String, PkiError> {
    let issuer = &inspect::certificates(issuer_pem, "the issuer")?[0];
    let issuer = inspect::parse(issuer, "the issuer")?;
    let CertificateSigningParams { serial, not_before, not_after, uses } = terms;
    read(pem, |request| {
        let requested = &request.certification_request_info;
        let signed = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| {
                // Version 3.
                writer.next().write_tagged(Tag::context(0), |writer| writer.write_u8(2));
                writer.next().write_bigint_bytes(serial, true);
                write_algorithm(writer.next());
                writer.next().write_der(issuer.subject().as_raw());
                writer.next().write_sequence(|writer| {
                    write_time(writer.next(), *not_before);
                    write_time(writer.next(), (*not_after).min(issuer.validity().not_after.timestamp()));
                });
                writer.next().write_der(requested.subject.as_raw());
                writer.next().write_der(requested.subject_pki.raw);
                writer.next().write_tagged(Tag::context(3), |writer| write_extensions(writer, *uses));
            });
        });
        let signature = key.sign(&signed).map_err(|cause| PkiError::Issue(cause.to_string()))?;
        let certificate = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_der(&signed);
                write_algorithm(writer.next());
                writer.next().write_bitvec_bytes(&signature, signature.len() * 8);
            });
        });
        Ok(certificate_to_pem(&certificate))
    })
}

/// Writes the signature algorithm ECDSA with SHA-256, the only one that the cluster's CAs use.
fn write_algorithm(writer: DERWriter<'_>) {
    writer.write_sequence(|writer| write_oid(writer.next(), &[1, 2, 840, 10045, 4, 3, 2]));
}

fn write_oid(writer: DERWriter<'_>, oid: &[u64]) {
    writer.write_oid(&ObjectIdentifier::from_slice(oid));
}

fn write_time(writer: DERWriter<'_>, at: i64) {
    let at = date_time_ymd(1970, 1, 1) + Duration::from_secs(u64::try_from(at).unwrap_or(0));
    match UTCTime::from_datetime_opt(at) {
        Some(at) => writer.write_utctime(&at),
        // UTCTime cannot represent years from 2050 on.
        None => writer.write_generalized_time(&GeneralizedTime::from_datetime(at)),
    }
}

/// Writes the extensions: basic constraints (not a CA), key usage, and extended key usage for client authentication.
fn write_extensions(writer: DERWriter<'_>, uses: CertificateKeyUsages) {
    let extension = |writer: DERWriter<'_>, oid: &[u64], critical: bool, value: &[u8]| {
        writer.write_sequence(|writer| {
            write_oid(writer.next(), oid);
            if critical {
                writer.next().write_bool(true);
            }
            writer.next().write_bytes(value);
        });
    };
    writer.write_sequence(|writer| {
        let no_issuer = yasna::construct_der(|writer| writer.write_sequence(|_| ()));
        extension(writer.next(), &[2, 5, 29, 19], true, &no_issuer);
        // The usages are bits 0 and 2. DER ends a bit string at the last bit that is set.
        let (bits, length) = match uses {
            CertificateKeyUsages { digital_signature, key_encipherment: true } => {
                (0x20 | u8::from(digital_signature) << 7, 3)
            }
            CertificateKeyUsages { digital_signature: true, .. } => (0x80, 1),
            CertificateKeyUsages { .. } => (0, 0),
        };
        if length > 0 {
            let uses = yasna::construct_der(|writer| writer.write_bitvec_bytes(&[bits], length));
            extension(writer.next(), &[2, 5, 29, 15], true, &uses);
        }
        let client = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| write_oid(writer.next(), &[1, 3, 6, 1, 5, 5, 7, 3, 2]));
        });
        extension(writer.next(), &[2, 5, 29, 37], false, &client);
    });
}
