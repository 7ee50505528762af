//! Remembers which token signatures were valid, because verifying one costs more than the rest of a small request.
//!
//! An entry is a digest of the keys and the token, so the cache holds no credential and needs no invalidation: after a
//! key has changed, its entries are not found. Expiry, audiences and bound objects are checked on every request.
//!
//! **Invariant:** only valid signatures are stored, so a client without a token cannot evict an entry.

use std::collections::HashSet;

use parking_lot::{Mutex, MutexGuard};
use ring::digest::{Context, SHA512_256, SHA512_256_OUTPUT_LEN};

/// Maximum number of entries in each of the two generations. A full generation takes about 2 MiB.
const MAX_GENERATION_ENTRIES: usize = 50_000;

type SignatureDigest = [u8; SHA512_256_OUTPUT_LEN];

/// A bounded set of valid signatures. Those that were not used for the longest time are evicted.
#[derive(Default)]
pub struct VerifiedSignatureCache(Mutex<SignatureGenerations>);

#[derive(Default)]
struct SignatureGenerations {
    current: HashSet<SignatureDigest>,
    previous: HashSet<SignatureDigest>,
}

impl SignatureGenerations {
    fn insert(&mut self, digest: SignatureDigest) {
        if self.current.len() >= MAX_GENERATION_ENTRIES {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(digest);
    }
}

impl VerifiedSignatureCache {
    /// Returns whether a signature is valid. Calls `verify` unless it has already returned true for the same `inputs`,
    /// which must include everything that its result depends on: keys, algorithm, message and signature.
    pub fn is_valid(&self, inputs: &[&[u8]], verify: &dyn Fn() -> bool) -> bool {
        let digest = digest(inputs);
        let generations = self.generations();
        if generations.current.contains(&digest) {
            return true;
        }
        let was_valid = generations.previous.contains(&digest);
        drop(generations);
        let is_valid = was_valid || verify();
        if is_valid {
            self.generations().insert(digest);
        }
        is_valid
    }

    fn generations(&self) -> MutexGuard<'_, SignatureGenerations> {
        self.0.lock()
    }
}

fn digest(inputs: &[&[u8]]) -> SignatureDigest {
    let mut context = Context::new(&SHA512_256);
    for input in inputs {
        // The length keeps bytes from being moved from one input to the next.
        context.update(&input.len().to_le_bytes());
        context.update(input);
    }
    let mut digest = SignatureDigest::default();
    digest.copy_from_slice(context.finish().as_ref());
    digest
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn only_a_valid_signature_with_the_same_inputs_is_not_verified_again() {
        let cache = VerifiedSignatureCache::default();
        for (key, token, is_valid, expected_calls) in [
            ("key", "token", true, 1),
            ("key", "token", true, 0),
            ("other key", "token", false, 1),
            ("other key", "token", false, 1),
            ("keyt", "oken", false, 1),
        ] {
            let calls = Cell::new(0);
            let verify = || {
                calls.set(calls.get() + 1);
                is_valid
            };
            assert_eq!(cache.is_valid(&[key.as_bytes(), token.as_bytes()], &verify), is_valid, "{key} {token}");
            assert_eq!(calls.get(), expected_calls, "{key} {token}");
        }
    }

    #[test]
    fn unused_signatures_are_evicted() {
        let cache = VerifiedSignatureCache::default();
        let used = ["used".as_bytes()];
        let unused = ["unused".as_bytes()];
        assert!(cache.is_valid(&used, &|| true) && cache.is_valid(&unused, &|| true));
        for generation in 0..2 {
            for number in 0..MAX_GENERATION_ENTRIES {
                let mut other = [generation; SHA512_256_OUTPUT_LEN];
                other[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
                cache.generations().insert(other);
            }
            assert!(cache.is_valid(&used, &|| false));
        }
        assert!(!cache.is_valid(&unused, &|| false));
    }
}
