//! A short hash for names and identifiers on which machines must agree.

/// Returns the first 8 bytes of the SHA-256 hash of `text`, which are the same on every machine.
pub fn digest(text: &(impl AsRef<[u8]> + ?Sized)) -> [u8; 8] {
    *ring::digest::digest(&ring::digest::SHA256, text.as_ref()).as_ref().first_chunk().expect("32 bytes")
}
