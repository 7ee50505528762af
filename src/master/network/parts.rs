//! Splits the large updates of the network feed into parts. Pure.

use prost::Message as _;
use rpc::pb;

/// A part of an update ends once it has this size. A gRPC stream keeps a buffer as large as its largest message, so
/// without parts a master would hold one copy of the feed for each proxy.
const PART_BYTES: usize = 16 << 10;

/// Splits an update into at least one part. Only the last part has more than entries.
pub fn split(mut update: pb::FeedUpdate) -> Vec<pb::FeedUpdate> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    for entry in std::mem::take(&mut update.entries) {
        if bytes >= PART_BYTES {
            let entries = std::mem::take(&mut update.entries);
            parts.push(pb::FeedUpdate { entries, is_partial: true, ..Default::default() });
            bytes = 0;
        }
        bytes += entry.encoded_len();
        update.entries.push(entry);
    }
    parts.push(update);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_an_update_are_small_and_keep_its_entries() {
        for (count, expected_parts) in [(0, 1), (2, 1), (3, 2), (10, 5)] {
            let entry = |key: u32| pb::FeedEntry { key: key.to_string(), item: vec![0; PART_BYTES / 2].into() };
            let entries = Vec::from_iter((0..count).map(entry));
            let parts = split(pb::FeedUpdate { entries: entries.clone(), full: true, ..Default::default() });

            assert_eq!(parts.len(), expected_parts);
            let (last, earlier) = parts.split_last().expect("a part");
            assert!(last.full && !last.is_partial && earlier.iter().all(|part| part.is_partial));
            assert_eq!(Vec::from_iter(parts.into_iter().flat_map(|part| part.entries)), entries);
        }
    }
}
