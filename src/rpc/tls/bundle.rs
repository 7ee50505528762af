//! Verifies servers against a CA bundle, as Go does: a certificate that is itself in the bundle needs no chain, and may
//! be a CA.

use std::sync::Arc;
use std::time::Duration;

use routing::gateway::AltName;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::{pod_client, provider, system_roots};
use crate::pki::{PkiError, inspect};

/// Trusted certificates. Clones share them.
#[derive(Clone, Debug)]
pub struct CaBundle {
    /// The certificates that a server may present as its own.
    pinned: Arc<[CertificateDer<'static>]>,
    roots: Arc<RootCertStore>,
}

impl CaBundle {
    /// Parses certificates in PEM format.
    ///
    /// # Errors
    /// Fails if the text is malformed or has no usable certificate.
    pub fn from_pem(pem: &str) -> Result<Self, PkiError> {
        Self::new(inspect::certificates(pem, "the CA bundle")?, "the CA bundle")
    }

    /// Reads the root certificates of this machine. Blocks.
    ///
    /// # Errors
    /// Fails if the machine has none.
    pub fn system() -> Result<Self, PkiError> {
        Ok(Self::from_roots(system_roots()?.into()))
    }

    pub(super) fn new(certificates: Vec<CertificateDer<'static>>, what: &str) -> Result<Self, PkiError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        if roots.is_empty() {
            return Err(PkiError::malformed(what, "it holds no usable certificate"));
        }
        Ok(Self { pinned: certificates.into(), roots: roots.into() })
    }

    pub(super) fn from_roots(roots: Arc<RootCertStore>) -> Self {
        Self { pinned: Arc::default(), roots }
    }

    /// Returns a client configuration for HTTP/1.1, with its own session cache. If there are `alt_names`, a server's
    /// certificate must have one of them instead of the server name.
    ///
    /// # Errors
    /// When this build lacks TLS.
    pub fn client(&self, alt_names: &[AltName]) -> Result<ClientConfig, PkiError> {
        let verifier = Verifier { alt_names: alt_names.to_vec(), ..Verifier::new(self.clone()) };
        let mut config = Arc::unwrap_or_clone(pod_client()?);
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        Ok(config)
    }
}

#[derive(Debug)]
pub(super) struct Verifier {
    bundle: CaBundle,
    algorithms: WebPkiSupportedAlgorithms,
    alt_names: Vec<AltName>,
    ignores_dates: bool,
}

impl Verifier {
    fn new(bundle: CaBundle) -> Self {
        let algorithms = provider().signature_verification_algorithms;
        Self { bundle, algorithms, alt_names: Vec::new(), ignores_dates: false }
    }

    /// Verifies a certificate as of the start of its validity, and not of the current time.
    pub(super) fn ignoring_dates(bundle: CaBundle) -> Self {
        Self { ignores_dates: true, ..Self::new(bundle) }
    }
}

fn has_alt_name(leaf: &CertificateDer<'_>, parsed: &ParsedCertificate<'_>, wanted: &AltName) -> bool {
    let literal = match wanted {
        AltName::Uri(uri) => GeneralName::URI(uri),
        AltName::Host(host) => match ServerName::try_from(host.as_str()) {
            Ok(name) => return verify_server_name(parsed, &name).is_ok(),
            // The certificate must have the same wildcard.
            Err(_) => GeneralName::DNSName(host),
        },
    };
    let Ok((_, certificate)) = X509Certificate::from_der(leaf) else { return false };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    names.value.general_names.contains(&literal)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let start = self.ignores_dates.then(|| u64::try_from(inspect::validity(leaf)?.not_before).ok()).flatten();
        let now = start.map_or(now, |start| UnixTime::since_unix_epoch(Duration::from_secs(start)));
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);

        let parsed = ParsedCertificate::try_from(leaf)?;
        let CaBundle { pinned, roots } = &self.bundle;
        let is_pinned = pinned.iter().any(|pinned| pinned[..] == leaf[..]);
        if !(is_pinned && inspect::validity(leaf).is_some_and(|validity| validity.is_valid_at(seconds))) {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)?;
        }

        if self.alt_names.is_empty() {
            verify_server_name(&parsed, name)?;
        } else if !self.alt_names.iter().any(|wanted| has_alt_name(leaf, &parsed, wanted)) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
