//! Issues the certificates of this master and of the node on its machine directly, because a master holds the CA keys.

use rpc::pki::{
    ApiServerSubject, CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem, NodeSubject, PeerSubject,
    PkiError, signing_request,
};

/// Generates a key and issues a peer certificate for it. `now` is in Unix seconds.
pub fn issue_peer(
    issuers: &CertificateAuthorities,
    name: &PeerSubject,
    lifetimes: &CertificateLifetimes,
    now: i64,
) -> Result<CertifiedKeyPem, PkiError> {
    let (key_pem, csr) = signing_request()?;
    Ok(CertifiedKeyPem { certificate_pem: issuers.issue_peer(&csr, name, lifetimes.peer, now)?, key_pem })
}

/// Generates a key and issues an API serving certificate for it. `now` is in Unix seconds.
pub fn issue_api(
    issuers: &CertificateAuthorities,
    name: &ApiServerSubject,
    lifetimes: &CertificateLifetimes,
    now: i64,
) -> Result<CertifiedKeyPem, PkiError> {
    let (key_pem, csr) = signing_request()?;
    Ok(CertifiedKeyPem { certificate_pem: issuers.issue_api(&csr, name, lifetimes.api, now)?, key_pem })
}

/// Generates a key and issues a node certificate for it. `now` is in Unix seconds.
pub fn issue_node(
    issuers: &CertificateAuthorities,
    name: &NodeSubject,
    lifetimes: &CertificateLifetimes,
    now: i64,
) -> Result<CertifiedKeyPem, PkiError> {
    let (key_pem, csr) = signing_request()?;
    Ok(CertifiedKeyPem { certificate_pem: issuers.issue_node(&csr, name, lifetimes.node, now)?, key_pem })
}
