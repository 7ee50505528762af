//! Signs user certificates with the client CA, for the CertificateSigningRequest controller and admission.

use std::time::Duration;

use control::context::{ClientCertificateParams, ClientCertificateSigner, CsrSubject, SignerError};
use jiff::Timestamp;
use rpc::pki::request::{self, CertificateKeyUsages};

use crate::pki::trust::CertificateManager;

/// Minimum lifetime of a signed user certificate, as for `spec.expirationSeconds` in Kubernetes.
const MIN_CERTIFICATE_TTL: Duration = Duration::from_secs(600);

impl ClientCertificateSigner for CertificateManager {
    fn subject(&self, request: &str) -> Result<CsrSubject, SignerError> {
        let subject = request::subject(request)?;
        Ok(CsrSubject { user: subject.name, groups: subject.organizations })
    }

    fn issue(&self, order: &ClientCertificateParams<'_>, now: Timestamp) -> Result<String, SignerError> {
        let max_ttl = self.max_user_certificate_ttl();
        let ttl = order.lifetime.map_or(max_ttl, |ttl| ttl.max(MIN_CERTIFICATE_TTL).min(max_ttl));
        let uses = CertificateKeyUsages {
            digital_signature: order.digital_signature,
            key_encipherment: order.key_encipherment,
        };
        // A leader with a wrong clock is about to step down, and an error would fail the request permanently.
        let now = if self.clocks.check_signing().is_ok() { now } else { self.clocks.now() };
        let signed = self.signing_cas().issue_requested(order.request, uses, ttl, now.as_second());
        Ok(signed?)
    }
}
