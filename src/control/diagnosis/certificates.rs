//! Finds the TLS Secrets of Ingresses and Gateways that are missing, invalid, expired or about to expire.

use jiff::Timestamp;
use problem::{Code, Severity};
use state::{Key, Record};

use super::{CONTROLLER_GRACE_MS, Cause, Cluster, kinds};
use crate::network::ACME_ANNOTATION;

/// A certificate is about to expire in the last sixth of its lifetime, but for no longer than this. An automatic one is
/// reported in its last quarter, when its renewal is overdue.
const MAX_WARNING_S: i64 = 14 * 24 * 3600;

/// What a master has found in a TLS Secret that hactl serves.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Certificate {
    /// It lacks a certificate or the matching key.
    Invalid,
    /// It has a certificate with this validity period.
    Parsed {
        /// The start, in Unix seconds.
        not_before: i64,
        /// The end, in Unix seconds.
        not_after: i64,
    },
}

/// Explains an Ingress that asks for HTTPS and names no Secret. It is a notice, because another one may have the
/// certificate.
pub(super) fn unnamed_secret(ingress: &Key) -> Cause {
    let message = "It asks for HTTPS but names no Secret, so handshakes fail unless another Ingress has a certificate";
    let remedy = format!(
        "Set secretName in spec.tls, and add the annotation {ACME_ANNOTATION}=true for an automatic certificate: {}",
        kinds::edit(ingress)
    );
    Cause::new(Code::InvalidSecret, message, remedy).with_severity(Severity::Notice)
}

/// Returns what is wrong with the TLS Secret of the Ingress or Gateway `user`, whose record is `stored`.
pub(super) fn cause(
    cluster: &Cluster<'_>,
    user: &Key,
    stored: &Record,
    secret: &Key,
    uses_acme: bool,
) -> Option<Cause> {
    let namespace = &secret.namespace;
    let name = kinds::word(&secret.name);
    let create = format!("kubectl create secret tls {name} -n {namespace} --cert=CERT_FILE --key=KEY_FILE");
    let repair_acme = format!(
        "Correct what the Events CertificateFailed or CertificateNotOrdered report in `kubectl describe {}`",
        kinds::arguments(user)
    );
    if cluster.state.get(secret).is_none() {
        if !uses_acme {
            let message = format!("Secret {name} does not exist");
            let remedy = format!(
                "Create it: `{create}`. For an automatic certificate, add the annotation {ACME_ANNOTATION}=true \
                 instead, and remove those of cert-manager"
            );
            return Some(Cause::new(Code::InvalidSecret, message, remedy));
        }
        let message = format!("ACME has not yet issued Secret {name}");
        let is_late = cluster.elapsed_ms(stored.header.creation_ms) > CONTROLLER_GRACE_MS;
        let severity = if is_late { Severity::Outage } else { Severity::Notice };
        return Some(Cause::new(Code::CertificateNotIssued, message, repair_acme).with_severity(severity));
    }

    let replace = format!("Replace the certificate: `{create} --dry-run=client -o yaml | kubectl apply -f -`");
    let remedy = if uses_acme { repair_acme } else { replace };
    let Certificate::Parsed { not_before, not_after } = *cluster.observations.certificates.get(secret)? else {
        let message = format!(
            "Secret {name:?} cannot be used: tls.crt and tls.key are not a certificate and its key in PEM format"
        );
        return Some(Cause::new(Code::InvalidSecret, message, remedy));
    };

    let lifetime_s = (not_after - not_before).max(0);
    let warning_s = if uses_acme { lifetime_s / 4 } else { MAX_WARNING_S.min(lifetime_s / 6) };
    let due = not_after - warning_s;
    let (code, condition, since) = match cluster.now_ms / 1000 {
        now if now >= not_after => (Code::CertificateExpired, "has expired", not_after),
        now if now >= due && uses_acme => (Code::CertificateExpiring, "has not been renewed and will expire", due),
        now if now >= due => (Code::CertificateExpiring, "is about to expire", due),
        _ if uses_acme => {
            let host = cluster.observations.missing_hosts.get(&(user.clone(), secret.clone()))?;
            let message = format!("ACME has not issued a certificate for {host} in Secret {name}");
            // The Secret's other hosts are served.
            return Some(Cause::new(Code::CertificateNotIssued, message, remedy).with_severity(Severity::Warning));
        }
        _ => return None,
    };
    let end = Timestamp::from_second(not_after).map_or_else(|_| not_after.to_string(), |end| end.to_string());
    let message = format!("The certificate {condition} (Secret {namespace}/{name} at {end})");
    Some(Cause::new(code, message, remedy).since_ms(since.saturating_mul(1000)))
}
