//! The built-in signer `kubernetes.io/kube-apiserver-client`, which turns an approved CertificateSigningRequest into a
//! client certificate.
//!
//! [`crate::auth::rbac::signers`] decides who may approve a request. The keys belong to the
//! [`ClientCertificateSigner`].

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequestSpec;
use objects::typed::items;

use crate::auth::authorizer::MASTERS_GROUP;
use crate::context::{ClientCertificateParams, ClientCertificateSigner, SignerError};

/// The API group of CertificateSigningRequests.
pub const GROUP: &str = "certificates.k8s.io";
/// The name of the only built-in signer. Other signers run as separate programs.
const SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const CLIENT_AUTH: &str = "client auth";

/// The reason why the built-in signer does not issue a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CsrError {
    /// The request is malformed or not signed by its own key.
    #[error("failed to parse CSR: {0}")]
    Malformed(SignerError),
    /// The subject names no user.
    #[error("failed to parse CSR: the subject has no common name")]
    MissingCommonName,
    /// The subject asks for the group `system:masters`.
    #[error("use of {} signer with {} group is not allowed", SIGNER, MASTERS_GROUP)]
    MastersGroup,
    /// The request asks for this usage, which a client certificate may not have.
    #[error("invalid usage for client certificate: {0}")]
    InvalidUsage(String),
    /// The request does not ask for the usage `client auth`.
    #[error("missing required usage for client certificate: {}", CLIENT_AUTH)]
    MissingClientAuth,
    /// The signer failed to sign a valid request.
    #[error(transparent)]
    Signing(SignerError),
}

/// Returns the PEM request of a CertificateSigningRequest, or `None` if it is not for the built-in signer.
pub fn builtin_signer_request(spec: &CertificateSigningRequestSpec) -> Option<&str> {
    // Bytes that are not text are as malformed as an empty request.
    (spec.signer_name == SIGNER).then(|| str::from_utf8(&spec.request.0).unwrap_or_default())
}

/// Checks the subject of a request, so that an approved request can never grant `system:masters`.
///
/// # Errors
/// Fails if the request is malformed, has no user name, or asks for `system:masters`.
pub fn check_subject(request: &str, signer: &dyn ClientCertificateSigner) -> Result<(), CsrError> {
    let subject = signer.subject(request).map_err(CsrError::Malformed)?;
    if subject.user.is_empty() {
        return Err(CsrError::MissingCommonName);
    }
    if subject.groups.iter().any(|group| group == MASTERS_GROUP) {
        return Err(CsrError::MastersGroup);
    }
    Ok(())
}

/// Validates a CertificateSigningRequest and issues its PEM certificate. `request` is the PEM request from its spec.
///
/// # Errors
/// Fails permanently for an invalid subject or invalid usages, or if signing fails.
pub fn issue_certificate(
    spec: &CertificateSigningRequestSpec,
    request: &str,
    signer: &dyn ClientCertificateSigner,
    now: Timestamp,
) -> Result<String, CsrError> {
    check_subject(request, signer)?;
    let has = |usage: &str| items(&spec.usages).iter().any(|one| one == usage);
    let digital_signature = "digital signature";
    let key_encipherment = "key encipherment";
    let allowed = [CLIENT_AUTH, digital_signature, key_encipherment];
    if let Some(other) = items(&spec.usages).iter().find(|usage| !allowed.contains(&usage.as_str())) {
        return Err(CsrError::InvalidUsage(other.clone()));
    }
    if !has(CLIENT_AUTH) {
        return Err(CsrError::MissingClientAuth);
    }
    let params = ClientCertificateParams {
        request,
        digital_signature: has(digital_signature),
        key_encipherment: has(key_encipherment),
        lifetime: spec.expiration_seconds.and_then(|seconds| u64::try_from(seconds).ok()).map(Duration::from_secs),
    };
    signer.issue(&params, now).map_err(CsrError::Signing)
}

/// Test helpers for certificate signing.
#[cfg(test)]
pub mod testing {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::Value;

    use super::*;
    use crate::context::CsrSubject;

    /// A fake signer that reads `user/group/group` as the request, and returns its parameters as the certificate.
    #[derive(Debug)]
    pub struct FakeCertificateSigner;

    impl ClientCertificateSigner for FakeCertificateSigner {
        fn subject(&self, request: &str) -> Result<CsrSubject, SignerError> {
            let mut names = request.split('/').map(str::to_owned);
            let user = names.next().filter(|user| !user.is_empty()).ok_or("the subject has no common name")?;
            Ok(CsrSubject { user, groups: names.collect() })
        }

        fn issue(&self, params: &ClientCertificateParams<'_>, _now: Timestamp) -> Result<String, SignerError> {
            let lifetime = params.lifetime.map_or(0, |lifetime| lifetime.as_secs());
            let uses = (params.digital_signature, params.key_encipherment);
            Ok(format!("{} for {lifetime} s, {uses:?}", params.request))
        }
    }

    /// Builds a CertificateSigningRequest for the built-in signer.
    pub fn signing_request(name: &str, request: &str, usages: &[&str]) -> Value {
        serde_json::json!({
            "metadata": { "name": name },
            "spec": { "signerName": SIGNER, "request": STANDARD.encode(request), "usages": usages },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::testing::FakeCertificateSigner;
    use super::*;

    #[test]
    fn only_valid_client_requests_are_signed() {
        for (request, usages, seconds, expected) in [
            ("jane/dev", &["client auth"][..], None, Ok("jane/dev for 0 s, (false, false)")),
            ("jane", &["digital signature", "client auth"], Some(600), Ok("jane for 600 s, (true, false)")),
            ("jane", &["key encipherment", "client auth"], Some(-1), Ok("jane for 0 s, (false, true)")),
            ("jane", &["digital signature"], None, Err("missing required usage for client certificate: client auth")),
            ("jane", &["client auth", "server auth"], None, Err("invalid usage for client certificate: server auth")),
            (
                "jane/dev/system:masters",
                &["client auth"],
                None,
                Err("use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed"),
            ),
            ("", &["client auth"], None, Err("failed to parse CSR: the subject has no common name")),
        ] {
            let spec = CertificateSigningRequestSpec {
                signer_name: SIGNER.into(),
                request: k8s_openapi::ByteString(request.into()),
                usages: Some(usages.iter().map(|usage| (*usage).to_owned()).collect()),
                expiration_seconds: seconds,
                ..CertificateSigningRequestSpec::default()
            };
            let pem = builtin_signer_request(&spec).expect("of the built-in signer");
            let created = issue_certificate(&spec, pem, &FakeCertificateSigner, Timestamp::UNIX_EPOCH);
            let created = created.map_err(|error| error.to_string());
            assert_eq!(created.as_deref().map_err(String::as_str), expected, "{request} {usages:?}");
        }
        let other = CertificateSigningRequestSpec { signer_name: "example.com/web".into(), ..Default::default() };
        assert_eq!(builtin_signer_request(&other), None);
    }
}
