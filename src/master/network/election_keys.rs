//! Derives the keys that sign the messages of the elections for floating addresses.
//!
//! They follow the active encryption key, so all masters agree on them, nothing is stored, and they rotate with it.

use control::context::SecretEncryptor;

/// Returns the nodes' key for the addresses of Services; empty if this master lacks the encryption key.
pub fn for_services(encryptor: Option<&dyn SecretEncryptor>) -> String {
    derive(encryptor, "election of Service addresses")
}

/// Like [`for_services`], for `virtual-ip`. No node gets this key.
pub fn for_virtual_ip(encryptor: Option<&dyn SecretEncryptor>) -> String {
    derive(encryptor, "election of virtual-ip")
}

/// Encryption is deterministic, so the hash of a ciphertext that is never stored is a key.
fn derive(encryptor: Option<&dyn SecretEncryptor>, purpose: &str) -> String {
    let Some(encryptor) = encryptor else { return String::new() };
    match encryptor.encrypt(purpose, purpose.as_bytes()) {
        Ok(Some((_, ciphertext))) => rpc::pki::fingerprint(&ciphertext),
        Ok(None) => String::new(),
        Err(error) => {
            tracing::debug!(%error, purpose, "failed to derive a key");
            String::new()
        }
    }
}
