//! The state hash that members compare at equal revisions, and the hashes used as index keys.
//!
//! The state hash is the wrapping sum of one 128-bit SipHash per object, so it can be updated incrementally in any
//! order. It covers current objects only, not history or the table of outcomes.

use std::hash::Hasher;

use prost::Message;
use siphasher::sip128::{Hasher128, SipHasher13};

use crate::{Key, Record};

/// Hashes a list of names into a 64-bit index key, which needs no allocation. Hashes can collide, so readers must check
/// the object they find. The result is the same in every build, because eviction marks are stored under it.
pub(crate) fn index_key(kind: u8, names: &[&str]) -> u64 {
    let mut hasher = siphasher::sip::SipHasher13::new();
    hasher.write(&[kind]);
    for name in names {
        hasher.write(name.as_bytes());
        hasher.write(&[0]);
    }
    hasher.finish()
}

/// Hashes one version of an object. The result is the same in every build.
pub(crate) fn record_hash(key: &Key, record: &Record) -> u128 {
    let mut hasher = SipHasher13::new();
    let header = record.header.encode_to_vec();
    for part in [
        key.group.as_bytes(),
        key.resource.as_bytes(),
        key.namespace.as_bytes(),
        key.name.as_bytes(),
        &header,
        &record.body,
        &record.managed_fields,
    ] {
        hasher.write(&(part.len() as u64).to_be_bytes());
        hasher.write(part);
    }
    for number in [record.revision, record.created, u64::from(record.split)] {
        hasher.write(&number.to_be_bytes());
    }
    hasher.finish128().as_u128()
}
