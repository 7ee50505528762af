//! Certificates and keys: the CAs and their rotation, ServiceAccount token signing and encryption at rest.

pub(crate) mod ca_rotation;
pub(crate) mod csr_signer;
pub(crate) mod encryption_keys;
pub(crate) mod keyring;
pub(crate) mod local_certificates;
pub(crate) mod rotation;
pub(crate) mod rotation_state;
pub(crate) mod signature_cache;
pub(crate) mod token_secrets;
pub(crate) mod token_signing;
pub(crate) mod trust;
