//! Signer permissions for CertificateSigningRequests. Approving or signing a request also needs a permission on its
//! signer, by name or by domain.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use objects::Kind;
use objects::typed::{DecodeError, TypedJson as _};
use serde_json::Value;
use state::resource::CERTIFICATE_REQUESTS;

use crate::auth::authorizer::AuthorizationAttributes;
use crate::auth::csr::GROUP;
use crate::object::{conditions, resource_of};

/// Returns the verb (`approve` or `sign`) that a write needs on the request's signer, or `None` if it needs none.
pub fn required_verb(kind: &Kind, subresource: &str, new: &Value, old: &Value) -> Option<&'static str> {
    if resource_of(kind) != CERTIFICATE_REQUESTS {
        return None;
    }
    match subresource {
        "approval" => Some("approve"),
        "status" => match (signing_result(new), signing_result(old)) {
            (Ok(new), Ok(old)) if new == old => None,
            // A request that cannot be decoded may have been signed.
            _ => Some("sign"),
        },
        _ => None,
    }
}

/// Returns what only a signer may set: the certificate, and whether the request has a `Failed` condition.
fn signing_result(request: &Value) -> Result<(Vec<u8>, bool), DecodeError> {
    let status = CertificateSigningRequest::from_json(request)?.status.unwrap_or_default();
    let has_failed = conditions::find(&status.conditions, "Failed").is_some();
    Ok((status.certificate.unwrap_or_default().0, has_failed))
}

/// Returns the permissions for a verb on a signer, by its name and by its domain. Either one is enough.
pub fn sufficient_permissions(verb: &str, signer: &str) -> Vec<AuthorizationAttributes> {
    let ask = |name: String| AuthorizationAttributes {
        verb: verb.to_owned(),
        group: GROUP.to_owned(),
        resource: "signers".to_owned(),
        name,
        ..AuthorizationAttributes::default()
    };
    let domain = signer.split_once('/').map(|(domain, _)| format!("{domain}/*"));
    std::iter::once(signer.to_owned()).chain(domain).map(ask).collect()
}

#[cfg(test)]
mod tests {
    use objects::ServedKindSet;
    use serde_json::json;

    use super::*;

    #[test]
    fn approval_and_signing_need_a_signer_verb() {
        let kind = |group: &str, plural: &str| ServedKindSet::builtin().by_resource(group, plural).expect("a kind");
        let csr = kind(GROUP, "certificatesigningrequests");
        let old = json!({"status": {"conditions": [{"type": "Approved"}]}});
        let signed = json!({"status": {"certificate": "eA==", "conditions": [{"type": "Approved"}]}});
        let failed = json!({"status": {"conditions": [{"type": "Approved"}, {"type": "Failed"}]}});
        for (kind, subresource, new, expected) in [
            (csr, "approval", &old, Some("approve")),
            (csr, "status", &old, None),
            (csr, "status", &signed, Some("sign")),
            (csr, "status", &failed, Some("sign")),
            (csr, "status", &json!({"status": {"certificate": 1}}), Some("sign")),
            (csr, "", &signed, None),
            (kind("", "pods"), "status", &signed, None),
        ] {
            assert_eq!(required_verb(kind, subresource, new, &old), expected, "{kind:?} {subresource} {new}");
        }
    }

    #[test]
    fn a_signer_is_allowed_by_name_or_by_domain() {
        for (signer, names) in [("example.com/web", &["example.com/web", "example.com/*"][..]), ("odd", &["odd"])] {
            let checks = sufficient_permissions("approve", signer);
            assert_eq!(checks.iter().map(|check| check.name.as_str()).collect::<Vec<_>>(), names);
            assert!(checks.iter().all(|c| c.group == GROUP && c.resource == "signers" && c.verb == "approve"));
        }
    }
}
