//! The built-in signer `kubernetes.io/kube-apiserver-client`, which turns an approved CertificateSigningRequest into a
//! client certificate.
//!
//! [`crate::auth::rbac::signers`] decides who may approve a request. The keys belong to the [`ClientCertificateSigner`].

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;

use crate::auth::authorizer::MASTERS_GROUP;
use crate::object::json;

/// The API group of CertificateSigningRequests.
pub const GROUP: &str = "certificates.k8s.io";
/// The resource name of CertificateSigningRequests.
pub const CSR_RESOURCE: &str = "certificatesigningrequests";
/// The name of the only built-in signer. Other signers run as separate programs.
const SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const CLIENT_AUTH: &str = "client auth";

/// The user and groups that a certificate signing request asks to authenticate as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsrSubject {
    /// The user name, from the subject's common name (CN).
    pub user: String,
    /// The groups, from the subject's organizations (O).
    pub groups: Vec<String>,
}

/// The parameters for signing a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientCertificateParams<'a> {
    /// The PKCS #10 certificate signing request, in PEM format.
    pub request: &'a str,
    /// Whether the certificate gets the key usage `digital signature`.
    pub digital_signature: bool,
    /// Whether the certificate gets the key usage `key encipherment`.
    pub key_encipherment: bool,
    /// The requested lifetime of the certificate. `None` means the signer's maximum.
    pub lifetime: Option<Duration>,
}

/// Signs client certificates with the cluster's certificate authority for users.
pub trait ClientCertificateSigner: std::fmt::Debug + Send + Sync {
    /// Returns the subject of a PEM certificate signing request.
    ///
    /// # Errors
    /// Fails if the request is malformed or not signed by its own key.
    fn subject(&self, request: &str) -> Result<CsrSubject, String>;

    /// Issues a PEM certificate that is valid from `now`.
    ///
    /// # Errors
    /// Fails if the request is malformed or not signed by its own key.
    fn issue(&self, params: &ClientCertificateParams<'_>, now: Timestamp) -> Result<String, String>;
}

/// Returns the PEM request of a CertificateSigningRequest, or `None` if it is not for the built-in signer.
pub fn builtin_signer_request(object: &Value) -> Option<String> {
    (json::text(object, "spec.signerName") == SIGNER).then(|| {
        let pem = STANDARD.decode(json::text(object, "spec.request")).unwrap_or_default();
        String::from_utf8(pem).unwrap_or_default()
    })
}

/// Checks the subject of a request, so that an approved request can never grant `system:masters`.
///
/// # Errors
/// Fails if the request is malformed, has no user name, or asks for `system:masters`.
pub fn check_subject(request: &str, signer: &dyn ClientCertificateSigner) -> Result<(), String> {
    let subject = signer.subject(request).map_err(|reason| format!("failed to parse CSR: {reason}"))?;
    if subject.user.is_empty() {
        return Err("failed to parse CSR: the subject has no common name".to_owned());
    }
    if subject.groups.iter().any(|group| group == MASTERS_GROUP) {
        return Err(format!("use of {SIGNER} signer with {MASTERS_GROUP} group is not allowed"));
    }
    Ok(())
}

/// Validates a CertificateSigningRequest and issues its PEM certificate. `request` is the PEM request from its spec.
///
/// # Errors
/// Fails permanently for an invalid subject or invalid usages, or if signing fails.
pub fn issue_certificate(
    object: &Value,
    request: &str,
    signer: &dyn ClientCertificateSigner,
    now: Timestamp,
) -> Result<String, String> {
    check_subject(request, signer)?;
    let usages: Vec<&str> = json::items(object, "spec.usages").iter().filter_map(Value::as_str).collect();
    let has = |usage: &str| usages.contains(&usage);
    let (digital_signature, key_encipherment) = ("digital signature", "key encipherment");
    if let Some(other) = usages.iter().find(|usage| ![CLIENT_AUTH, digital_signature, key_encipherment].contains(usage))
    {
        return Err(format!("invalid usage for client certificate: {other}"));
    }
    if !has(CLIENT_AUTH) {
        return Err(format!("missing required usage for client certificate: {CLIENT_AUTH}"));
    }
    let params = ClientCertificateParams {
        request,
        digital_signature: has(digital_signature),
        key_encipherment: has(key_encipherment),
        lifetime: json::int(object, "spec.expirationSeconds")
            .and_then(|s| u64::try_from(s).ok())
            .map(Duration::from_secs),
    };
    signer.issue(&params, now)
}

/// Test helpers for certificate signing.
#[cfg(test)]
pub mod testing {
    use super::*;

    /// A fake signer that reads `user/group/group` as the request, and returns its parameters as the certificate.
    #[derive(Debug)]
    pub struct FakeCertificateSigner;

    impl ClientCertificateSigner for FakeCertificateSigner {
        fn subject(&self, request: &str) -> Result<CsrSubject, String> {
            let mut names = request.split('/').map(str::to_owned);
            let user = names.next().filter(|user| !user.is_empty()).ok_or("the subject has no common name")?;
            Ok(CsrSubject { user, groups: names.collect() })
        }

        fn issue(&self, params: &ClientCertificateParams<'_>, _now: Timestamp) -> Result<String, String> {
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
    use super::testing::{FakeCertificateSigner, signing_request};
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
            let mut object = signing_request("r", request, usages);
            if let Some(seconds) = seconds {
                object["spec"]["expirationSeconds"] = seconds.into();
            }
            let pem = super::builtin_signer_request(&object).expect("of the built-in signer");
            let created = issue_certificate(&object, &pem, &FakeCertificateSigner, Timestamp::UNIX_EPOCH);
            assert_eq!(created.as_deref().map_err(String::as_str), expected, "{request} {usages:?}");
        }
        assert_eq!(
            super::builtin_signer_request(&serde_json::json!({ "spec": { "signerName": "example.com/web" } })),
            None
        );
    }
}
