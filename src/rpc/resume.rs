//! The summaries by which a node tells any master what it already has, so that a reconnect transfers only the rest.
//!
//! They describe content, not a position in the history, so compaction and restarts of masters do not affect them.
//!
//! **Invariant:** the hash functions and the number of buckets are a part of the wire format.

use std::sync::Arc;

use crate::pb;

/// Maximum number of fingerprints in a Hello. Further objects are sent again.
pub const MAX_FINGERPRINTS: usize = 1 << 16;
/// The number of buckets into which the items of the network feed are divided by their keys.
const BUCKETS: u32 = 1024;
const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;

/// Identifies one version of an assigned object. A restore reuses revisions, but in another epoch.
pub fn fingerprint(epoch: u64, name: &pb::ObjectName, revision: u64) -> u64 {
    let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
    hash.update(&epoch.to_le_bytes());
    hash.update(&revision.to_le_bytes());
    for part in [&name.resource, &name.namespace, &name.name, &name.uid] {
        hash.update(part.as_bytes());
        hash.update(b"\0");
    }
    hash.finish().as_ref().first_chunk().map_or(0, |first| u64::from_le_bytes(*first))
}

/// Returns the index of the bucket that holds the feed item with this key. The hash is FNV-1a.
pub fn bucket_of(key: &str) -> u32 {
    let hash = key.bytes().fold(FNV_OFFSET_BASIS, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(FNV_PRIME));
    (hash ^ (hash >> 16)) % BUCKETS
}

/// For each bucket of the network feed, the XOR of the digests of its items. `Clone` is O(1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketDigests(Arc<[u64; BUCKETS as usize]>);

impl Default for BucketDigests {
    fn default() -> Self {
        Self(Arc::new([0; BUCKETS as usize]))
    }
}

impl BucketDigests {
    /// Reads the result of [`Self::to_vec`]. Returns `None` if it has another length.
    pub fn from_slice(digests: &[u64]) -> Option<Self> {
        Some(Self(Arc::new(digests.try_into().ok()?)))
    }

    /// Returns all digests in the order of their buckets.
    pub fn to_vec(&self) -> Vec<u64> {
        self.0.to_vec()
    }

    /// Returns the digest of the whole feed.
    pub fn total(&self) -> u64 {
        self.0.iter().fold(0, |total, digest| total ^ digest)
    }

    /// Adds the digest of the item `key`, or removes it if it was added before.
    pub fn toggle(&mut self, key: &str, digest: u64) {
        Arc::make_mut(&mut self.0)[bucket_of(key) as usize] ^= digest;
    }

    /// Returns the digests that differ from those of `old`.
    pub fn changes_since(&self, old: &Self) -> Vec<pb::BucketDigest> {
        let changed = (0..BUCKETS).filter(|index| self.0[*index as usize] != old.0[*index as usize]);
        changed.map(|index| pb::BucketDigest { index, digest: self.0[index as usize] }).collect()
    }

    /// Applies the result of [`Self::changes_since`]. Ignores buckets that do not exist.
    pub fn apply(&mut self, changes: &[pb::BucketDigest]) {
        for change in changes.iter().filter(|change| change.index < BUCKETS) {
            Arc::make_mut(&mut self.0)[change.index as usize] = change.digest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hashes_never_change() {
        let name = pb::ObjectName { resource: "pods".into(), namespace: "a".into(), name: "b".into(), uid: "c".into() };
        assert_eq!(fingerprint(1, &name, 2), 0xc8e9_1bc1_3992_c727);
        assert_eq!(bucket_of("service/default/web"), 559);
    }
}
