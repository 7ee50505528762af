//! TLS for applications: the sites behind an Ingress, and connections to pods. Their certificates come from any tool,
//! so this accepts what Go and nginx accept, including X.509 version 1, which webpki cannot parse.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo, X509Certificate};

use super::{H2, HTTP1, fallback, provider};
use crate::pki::{CertifiedKeyPem, PkiError, inspect};

/// `rsa_pss_pss_sha256`, for which rustls has no name.
const RSA_PSS_PSS_SHA256: SignatureScheme = SignatureScheme::Unknown(0x0809);

/// The reason why a site's TLS Secret cannot be used. It has no parser's message, which could quote the key.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SiteError {
    /// The certificate is malformed.
    #[error("tls.crt is not a certificate in PEM format")]
    Certificate,
    /// The key is malformed or of an unsupported type.
    #[error("tls.key is not an unencrypted RSA, P-256, P-384, P-521 or Ed25519 key in PEM format")]
    Key,
    /// The two do not belong together.
    #[error("tls.key is not the key of the first certificate in tls.crt")]
    Mismatch,
    /// This build lacks TLS.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// The TLS server configuration of a site.
#[derive(Clone, Debug)]
pub struct Site {
    /// The configuration. It also allows TLS 1.2, which some browsers and devices need.
    pub config: Arc<ServerConfig>,
    /// Whether a handshake takes too long for a thread that serves requests.
    pub is_slow: bool,
    /// The names and wildcards of its certificate.
    names: Arc<[String]>,
}

impl Site {
    /// Returns whether its certificate is valid for `host`.
    pub fn has_name(&self, host: &str) -> bool {
        let domain = host.split_once('.').map_or("", |(_, domain)| domain);
        self.names.iter().any(|name| match name.strip_prefix("*.") {
            Some(wildcard) => wildcard.eq_ignore_ascii_case(domain),
            None => name.eq_ignore_ascii_case(host),
        })
    }
}

/// Parses the certificate chain and the key of a site.
///
/// # Errors
/// Fails if the certificate or the key is malformed, or if they do not match.
pub fn web_server(credential: &CertifiedKeyPem) -> Result<Site, SiteError> {
    let chain = inspect::certificates(&credential.certificate_pem, "").map_err(|_| SiteError::Certificate)?;
    let (_, leaf) = X509Certificate::from_der(&chain[0]).map_err(|_| SiteError::Certificate)?;

    let der = PrivateKeyDer::from_pem_slice(credential.key_pem.as_bytes()).map_err(|_| SiteError::Key)?;
    let fast_key = rustls::crypto::ring::sign::any_supported_type(&der);
    let is_slow = fast_key.is_err();
    let key: Arc<dyn SigningKey> = match fast_key {
        Ok(key) => key,
        Err(_) => Arc::new(fallback::Key::parse(&der).ok_or(SiteError::Key)?),
    };

    let public = key.public_key().ok_or(SiteError::Key)?;
    let (_, public) = SubjectPublicKeyInfo::from_der(&public).map_err(|_| SiteError::Key)?;
    if public.subject_public_key != leaf.public_key().subject_public_key {
        return Err(SiteError::Mismatch);
    }

    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))));
    config.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec(), b"http/1.0".to_vec()];
    // A certificate without readable names is still presented.
    let names = inspect::server_names(&credential.certificate_pem, "").unwrap_or_default();
    Ok(Site { config: Arc::new(config), is_slow, names: names.into() })
}

/// Returns a TLS client configuration for HTTP/1.1 to pods. It accepts any server certificate, as Kubernetes' probes
/// and proxies do.
///
/// # Errors
/// When this build lacks TLS.
pub fn pod_client() -> Result<Arc<ClientConfig>, PkiError> {
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.kx_groups.push(&fallback::Secp521r1);
    let mut schemes = provider.signature_verification_algorithms.supported_schemes();
    schemes.extend([SignatureScheme::ECDSA_NISTP521_SHA512, SignatureScheme::ED448, RSA_PSS_PSS_SHA256]);

    let mut config = ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .map_err(|cause| PkiError::Issue(cause.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer { schemes }))
        .with_no_client_auth();
    config.alpn_protocols = vec![HTTP1.to_vec()];
    Ok(Arc::new(config))
}

/// Accepts any server. It does not check the handshake's signature either, which proves nothing while the server may
/// choose any certificate.
#[derive(Debug)]
struct AnyServer {
    schemes: Vec<SignatureScheme>,
}

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}
