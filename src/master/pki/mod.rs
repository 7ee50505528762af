//! Certificates and keys: the CAs, ServiceAccount token signing and encryption at rest.

pub(crate) mod csr_signer;
pub(crate) mod epoch_proof;
pub mod key_files;
pub(crate) mod keyring;
pub(crate) mod local_certificates;
pub(crate) mod rotation_state;
pub(crate) mod signature_cache;
pub(crate) mod token_signing;
pub(crate) mod trust;
