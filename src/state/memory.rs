//! Estimates the memory that an object takes in a master, which the store's quota limits.
//!
//! A small object takes several times its encoded size, and a label or a finalizer many times. The estimate is the same
//! on every machine. It leaves out what the allocator wastes, for which the quota leaves room.
//!
//! **Invariant:** `apply` decides by these numbers, so changing one needs a new state version.

use crate::index::{MAX_INDEXED_CLAIMS, volume_claims};
use crate::resource::{ROLE_BINDINGS, ROLES};
use crate::{Key, PutObjectOp, Record, RecordHeader, Resource};

/// The first state version in which the quota limits [`State::memory_bytes`](crate::State::memory_bytes) instead of
/// [`State::bytes`](crate::State::bytes).
pub const MEMORY_QUOTA_VERSION: u32 = 12;

/// The record, the key, and their entries in the map of objects and in the indexes that every object can be in.
const OBJECT_BYTES: u64 = 768;
/// One entry of the secondary index, whose nodes may be half empty.
const INDEX_ENTRY_BYTES: u64 = 48;
/// A string in a list of the header, besides its text.
const STRING_BYTES: u64 = 48;
/// How many times its stored size a Role or RoleBinding can take in the authorizer's index, which keeps it parsed. The
/// worst case is a list of empty strings.
const PARSED_RBAC_FACTOR: u64 = 16;

fn estimate(key: &Key, header: &RecordHeader, stored_bytes: u64) -> u64 {
    let key_bytes = key.group.len() + key.resource.len() + key.namespace.len() + key.name.len();
    let claims = volume_claims(header).take(MAX_INDEXED_CLAIMS).count();
    let index_entries = header.labels.len() + header.owners.len() + header.allocations.len() + claims;
    // The index of allocations has its own copy of each.
    let strings = header.owners.len() + header.finalizers.len() + 2 * header.allocations.len();
    let parts = INDEX_ENTRY_BYTES * index_entries as u64 + STRING_BYTES * strings as u64;
    let is_kept_parsed = matches!(Resource::of(key), ROLES | ROLE_BINDINGS);
    let parsed = if is_kept_parsed { PARSED_RBAC_FACTOR * stored_bytes } else { 0 };
    stored_bytes + parsed + OBJECT_BYTES + key_bytes as u64 + parts
}

impl Record {
    /// Returns the bytes that this version of `key` contributes to [`State::memory_bytes`](crate::State::memory_bytes).
    pub fn memory_bytes(&self, key: &Key) -> u64 {
        estimate(key, &self.header, self.stored_bytes())
    }
}

impl PutObjectOp {
    /// Returns the bytes that the object will contribute to [`State::memory_bytes`](crate::State::memory_bytes).
    pub fn memory_bytes(&self) -> u64 {
        estimate(&self.key, &self.header, self.stored_bytes())
    }
}
