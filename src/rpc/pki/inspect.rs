//! Parses certificates: the contents of a PEM bundle, validity periods and identities.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::request::CertificateSubject;
use super::{CaBundles, CaPurpose, PkiError};
use crate::identity::AuthenticatedCertIdentity;

/// Certificates are back-dated by this many seconds, so that a machine whose clock is behind accepts them. A
/// certificate with a shorter lifetime is back-dated by that lifetime.
pub(super) const BACK_DATED_S: i64 = 3600;

/// The validity period of a certificate, from which its renewal time follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateValidity {
    /// Start of the validity period, in seconds since the Unix epoch.
    pub not_before: i64,
    /// End of the validity period, in seconds since the Unix epoch.
    pub not_after: i64,
}

impl CertificateValidity {
    /// Returns the Unix time at which the certificate was issued, which is later than its back-dated start.
    pub fn issued(&self) -> i64 {
        self.not_before + ((self.not_after - self.not_before) / 2).min(BACK_DATED_S)
    }

    /// Returns the Unix time at which the certificate should be renewed: at two thirds of its lifetime.
    pub fn renew_at(&self) -> i64 {
        self.issued() + (self.not_after - self.issued()) * 2 / 3
    }

    /// Returns true if the certificate should be renewed now. That includes one that is not valid yet, because it was
    /// issued while the clock was ahead.
    pub fn needs_renewal(&self, now: i64) -> bool {
        now < self.not_before || now >= self.renew_at()
    }

    /// Returns true if the renewal is overdue: less than a quarter of the certificate's lifetime is left.
    pub fn is_renewal_overdue(&self, now: i64) -> bool {
        (self.not_after - now) * 4 < self.not_after - self.issued()
    }

    /// Returns true if the certificate has expired at the Unix time `now`.
    pub fn is_expired(&self, now: i64) -> bool {
        now >= self.not_after
    }

    /// Returns true if the certificate is valid at the Unix time `now`.
    pub fn is_valid_at(&self, now: i64) -> bool {
        now >= self.not_before && !self.is_expired(now)
    }
}

/// Parses the certificates of a PEM bundle. `what` names the bundle in errors.
///
/// # Errors
/// Fails if the bundle is malformed or holds no certificate.
pub fn certificates(pem: &str, what: &str) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let all = all.map_err(|cause| PkiError::malformed(what, cause))?;
    if all.is_empty() {
        return Err(PkiError::malformed(what, "no certificate in it"));
    }
    Ok(all)
}

/// Returns the validity period of the first certificate of a PEM bundle.
///
/// # Errors
/// Fails if the certificate is malformed.
pub fn expiry(pem: &str, what: &str) -> Result<CertificateValidity, PkiError> {
    let chain = certificates(pem, what)?;
    Ok(validity_period(&parse(&chain[0], what)?))
}

/// The details of a certificate that status output shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The certificate's validity period.
    pub expiry: CertificateValidity,
    /// The serial number, in lower-case hex.
    pub serial: String,
    /// The short fingerprint of the CA that signed the certificate; empty if none of the given CAs did.
    pub issuer: String,
}

/// Summarizes the first certificate of `pem`. `issuers` is the bundle of possible CAs, and `what` names the certificate
/// in errors.
///
/// # Errors
/// Fails if a certificate is malformed.
pub fn summarize(pem: &str, issuers: &str, what: &str) -> Result<CertificateSummary, PkiError> {
    let chain = certificates(pem, what)?;
    let certificate = parse(&chain[0], what)?;
    let issuers = certificates(issuers, "the issuer")?;
    let signed = issuers.iter().find(|issuer| signed_by(&certificate, issuer));
    Ok(CertificateSummary {
        expiry: expiry(pem, what)?,
        serial: hex::encode(certificate.raw_serial()),
        issuer: signed.map(|issuer| short_fingerprint(issuer)).unwrap_or_default(),
    })
}

/// Returns the DNS names and IP addresses among the subject alternative names of the first certificate of `pem`, in
/// their order.
///
/// # Errors
/// When the certificate is malformed.
pub fn server_names(pem: &str, what: &str) -> Result<Vec<String>, PkiError> {
    let chain = certificates(pem, what)?;
    let certificate = parse(&chain[0], what)?;
    let extension = certificate.subject_alternative_name().map_err(|cause| PkiError::malformed(what, cause))?;
    let names = extension.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(std::net::IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(std::net::IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    });
    let names: Vec<String> = names.collect();
    Ok(names)
}

/// Returns whether a certificate with these [`server_names`] is valid for `host`, by name or by a wildcard.
pub fn covers(names: &std::collections::BTreeSet<String>, host: &str) -> bool {
    names.contains(host) || host.split_once('.').is_some_and(|(_, domain)| names.contains(&format!("*.{domain}")))
}

/// Returns the shortened SHA-256 fingerprint by which a CA certificate is displayed.
pub fn short_fingerprint(certificate: &[u8]) -> String {
    let mut text = super::fingerprint(certificate);
    text.truncate(FINGERPRINT_CHARS);
    text
}

const FINGERPRINT_CHARS: usize = 16;

/// Returns the validity period of a DER certificate, or `None` if it is malformed.
pub fn validity(certificate: &[u8]) -> Option<CertificateValidity> {
    parse(certificate, "the certificate").ok().map(|certificate| validity_period(&certificate))
}

/// Returns the expiry time of a DER certificate, in seconds since the Unix epoch.
pub fn expires_at(certificate: &[u8]) -> Option<i64> {
    validity(certificate).map(|validity| validity.not_after)
}

fn validity_period(certificate: &X509Certificate<'_>) -> CertificateValidity {
    let validity = certificate.validity();
    CertificateValidity { not_before: validity.not_before.timestamp(), not_after: validity.not_after.timestamp() }
}

fn signed_by(certificate: &X509Certificate<'_>, issuer: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(issuer).is_ok_and(|(_, issuer)| {
        issuer.subject().as_raw() == certificate.issuer().as_raw()
            && certificate.verify_signature(Some(issuer.public_key())).is_ok()
    })
}

/// Returns the raw public key of a DER certificate.
pub(super) fn public_key(der: &[u8], what: &str) -> Result<Vec<u8>, PkiError> {
    Ok(parse(der, what)?.public_key().subject_public_key.data.to_vec())
}

/// Returns the identity in `leaf`, according to the role of the CA that signed it. Returns `None` if none of these CAs
/// did, or if it names no identity. The TLS stack must already have verified validity and key usage.
pub fn identity(
    leaf: &[u8],
    bundles: &[(CaPurpose, Vec<CertificateDer<'static>>)],
) -> Option<AuthenticatedCertIdentity> {
    let certificate = parse(leaf, "the peer's certificate").ok()?;
    let (role, _) = bundles.iter().find(|(_, issuers)| issuers.iter().any(|issuer| signed_by(&certificate, issuer)))?;
    match role {
        CaPurpose::Peer => peer(&certificate),
        CaPurpose::Node => node(&certificate),
        CaPurpose::Client => user(&certificate),
    }
}

/// Returns the identity in the first certificate of `pem`, if a CA of `bundles` signed it.
///
/// # Errors
/// Fails if a certificate is malformed.
pub fn identity_of_pem(pem: &str, bundles: &CaBundles) -> Result<Option<AuthenticatedCertIdentity>, PkiError> {
    let chain = certificates(pem, "the certificate")?;
    let mut roots = Vec::new();
    for role in CaPurpose::ALL {
        roots.push((role, certificates(bundles.for_role(role), role.name())?));
    }
    Ok(identity(&chain[0], &roots))
}

pub(super) fn parse<'a>(der: &'a [u8], what: &str) -> Result<X509Certificate<'a>, PkiError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|cause| PkiError::malformed(what, cause))?;
    Ok(certificate)
}

fn peer(certificate: &X509Certificate<'_>) -> Option<AuthenticatedCertIdentity> {
    let path = hactl_uri(certificate)?;
    match path.as_slice() {
        [cluster_id, "member", member, "epoch", epoch] => Some(AuthenticatedCertIdentity::Peer {
            cluster_id: (*cluster_id).to_owned(),
            epoch: epoch.parse().ok()?,
            member: member.parse().ok()?,
        }),
        _ => None,
    }
}

fn node(certificate: &X509Certificate<'_>) -> Option<AuthenticatedCertIdentity> {
    let path = hactl_uri(certificate)?;
    match path.as_slice() {
        [cluster_id, "node", name, uid] => Some(AuthenticatedCertIdentity::Node {
            cluster_id: (*cluster_id).to_owned(),
            name: (*name).to_owned(),
            uid: (*uid).to_owned(),
        }),
        _ => None,
    }
}

fn user(certificate: &X509Certificate<'_>) -> Option<AuthenticatedCertIdentity> {
    let CertificateSubject { name, organizations: groups } = CertificateSubject::from_x509(certificate.subject());
    (!name.is_empty()).then_some(AuthenticatedCertIdentity::User { name, groups })
}

/// Returns the path segments of the certificate's `hactl://` URI, if it has exactly one.
fn hactl_uri<'a>(certificate: &'a X509Certificate<'_>) -> Option<Vec<&'a str>> {
    let names = certificate.subject_alternative_name().ok()??;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix("hactl://"),
        _ => None,
    });
    let uri = uris.next()?;
    uris.next().is_none().then(|| uri.split('/').collect())
}
