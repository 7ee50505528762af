//! The keys that Go and OpenSSL support but ring does not: P-521, and RSA outside 2048 to 4096 bits. They serve only
//! applications, never hactl's own connections. An operation takes up to 100 times as long as one of ring.

use std::sync::Arc;

use p521::ecdh::EphemeralSecret;
use p521::ecdsa::signature::Signer as _;
use p521::elliptic_curve::Generate as _;
use rsa::pkcs1::DecodeRsaPrivateKey as _;
use rsa::pkcs8::{DecodePrivateKey as _, EncodePublicKey as _};
use rsa::sha2::Sha256;
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};

/// Maximum size of an encoded key, in bytes. It admits RSA with 8192 bits, which is also Go's limit.
const MAX_KEY_BYTES: usize = 4800;

/// A private key. Neither library prints it.
#[derive(Clone, Debug)]
pub enum Key {
    /// ECDSA on P-521.
    P521(Arc<p521::ecdsa::SigningKey>),
    /// RSA.
    Rsa(Arc<rsa::PrivateKey>),
}

impl Key {
    /// Parses a key. Returns `None` if it is malformed or of another type.
    pub fn parse(key: &PrivateKeyDer<'_>) -> Option<Self> {
        let der = key.secret_der();
        if der.len() > MAX_KEY_BYTES {
            return None;
        }

        if let Some(key) =
            p521::SecretKey::from_pkcs8_der(der).ok().or_else(|| p521::SecretKey::from_sec1_der(der).ok())
        {
            return Some(Self::P521(Arc::new(key.into())));
        }
        let key = rsa::PrivateKey::from_pkcs8_der(der).ok().or_else(|| rsa::PrivateKey::from_pkcs1_der(der).ok())?;
        Some(Self::Rsa(Arc::new(key)))
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let supported: &[_] = match self {
            Self::P521(_) => &[SignatureScheme::ECDSA_NISTP521_SHA512],
            Self::Rsa(_) => &[SignatureScheme::RSA_PSS_SHA256, SignatureScheme::RSA_PKCS1_SHA256],
        };
        let scheme = *supported.iter().find(|scheme| offered.contains(scheme))?;
        Some(Box::new(KeySigner { key: self.clone(), scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let encoded = match self {
            Self::P521(key) => key.verifying_key().to_public_key_der(),
            Self::Rsa(key) => rsa::PublicKey::from(&**key).to_public_key_der(),
        };
        Some(encoded.ok()?.into_vec().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self {
            Self::P521(_) => SignatureAlgorithm::ECDSA,
            Self::Rsa(_) => SignatureAlgorithm::RSA,
        }
    }
}

#[derive(Debug)]
struct KeySigner {
    key: Key,
    scheme: SignatureScheme,
}

impl Signer for KeySigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = match &self.key {
            Key::P521(key) => key.try_sign(message).ok().map(|der: p521::ecdsa::DerSignature| der.as_bytes().into()),
            Key::Rsa(key) if self.scheme == SignatureScheme::RSA_PSS_SHA256 => key.pss_sign::<Sha256>(message).ok(),
            Key::Rsa(key) => key.pkcs1v15_sign::<Sha256>(message).ok(),
        };
        signature.ok_or_else(|| Error::General("failed to sign the handshake".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

/// Key exchange on P-521. With TLS 1.2, a server may use a P-521 certificate only if the client offers this group.
#[derive(Debug)]
pub struct Secp521r1;

impl SupportedKxGroup for Secp521r1 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = EphemeralSecret::try_generate().map_err(|_| Error::FailedToGetRandomBytes)?;
        Ok(Box::new(KeyExchange { public: secret.public_key().into(), secret }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct KeyExchange {
    secret: EphemeralSecret,
    public: p521::Sec1Point,
}

impl ActiveKeyExchange for KeyExchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let peer = p521::PublicKey::from_sec1_bytes(peer).map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
        Ok(self.secret.diffie_hellman(&peer).raw_secret_bytes().as_slice().into())
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
