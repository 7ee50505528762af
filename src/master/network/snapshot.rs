//! One version of the network feed, and the updates that bring a proxy to it. This module does no I/O.
//!
//! Masters compile changes in different batches, so one may never have had the version that another has sent. A proxy
//! therefore resumes by comparing the digests of buckets of items, which needs no history.

use std::sync::Arc;

use bytes::Bytes;
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use prost::Message as _;
use rpc::pb::{self, feed_item::Item};
use rpc::resume::{BucketDigests, bucket_of};

use super::items;

/// One version of the network feed: all encoded items and their digest. `Clone` is O(1).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FeedSnapshot {
    /// The protobuf-encoded items, keyed by a path such as `service/<namespace>/<name>`.
    pub by_key: OrdMap<Arc<str>, Bytes>,
    /// The XOR of the digests of all items, which identifies this version across masters.
    pub digest: u64,
    buckets: BucketDigests,
    /// The keys of all items, each after the index of its bucket.
    by_bucket: OrdSet<(u32, Arc<str>)>,
}

impl FeedSnapshot {
    /// Inserts, replaces or (with `None`) removes an item.
    pub fn set(&mut self, key: &str, item: Option<Item>) {
        let new = item.map(|item| Bytes::from(pb::FeedItem { item: Some(item) }.encode_to_vec()));
        let old = self.by_key.get(key);
        if old == new.as_ref() {
            return;
        }

        let change = old.into_iter().chain(&new).fold(0, |all, bytes| all ^ items::digest(key, bytes));
        self.digest ^= change;
        self.buckets.toggle(key, change);

        let key = Arc::<str>::from(key);
        let Some(new) = new else {
            self.by_key.remove(&key);
            self.by_bucket.remove(&(bucket_of(&key), key));
            return;
        };
        if self.by_key.insert(key.clone(), new).is_none() {
            self.by_bucket.insert((bucket_of(&key), key));
        }
    }

    /// Returns the entries that turn the version `old` into this one. An entry without data is a deletion.
    pub fn diff_from(&self, old: &FeedSnapshot) -> Vec<pb::FeedEntry> {
        let entries = old.by_key.diff(&self.by_key).map(|change| match change {
            DiffItem::Add(key, item) | DiffItem::Update { new: (key, item), .. } => (key, item.clone()),
            DiffItem::Remove(key, _) => (key, Bytes::new()),
        });
        entries.map(|(key, item)| pb::FeedEntry { key: key.to_string(), item }).collect()
    }

    /// Returns the update, without its position, for a proxy that has been sent the version `old`.
    pub fn update_from(&self, old: &FeedSnapshot) -> pb::FeedUpdate {
        let buckets = self.buckets.changes_since(&old.buckets);
        pb::FeedUpdate { entries: self.diff_from(old), buckets, ..Default::default() }
    }

    /// Returns the first update, without its position, for a proxy that has connected with `report`.
    pub fn resume(&self, report: &pb::ProxyReport) -> pb::FeedUpdate {
        let digest = report.resume.unwrap_or_default().digest;
        let known = BucketDigests::from_slice(&report.bucket_digests).unwrap_or_default();
        let buckets = self.buckets.changes_since(&known);
        if digest != 0 && digest == self.digest {
            return pb::FeedUpdate { buckets, ..Default::default() };
        }
        // A checkpoint has no digest, and those of the buckets are usable only if they add up to it.
        if digest == 0 || digest != known.total() {
            return pb::FeedUpdate { full: true, ..self.update_from(&Self::default()) };
        }

        let entries = buckets.iter().flat_map(|bucket| self.entries_in(bucket.index)).collect();
        pb::FeedUpdate { entries, buckets, replaces_buckets: true, ..Default::default() }
    }

    fn entries_in(&self, bucket: u32) -> impl Iterator<Item = pb::FeedEntry> {
        let keys = self.by_bucket.range((bucket, Arc::from(""))..).take_while(move |(index, _)| *index == bucket);
        keys.filter_map(|(_, key)| Some(pb::FeedEntry { key: key.to_string(), item: self.by_key.get(key)?.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(health_port: u32) -> Option<Item> {
        Some(Item::Service(pb::Service { health_port, ..Default::default() }))
    }

    /// Returns a feed of 2,000 Services, and a later one in which one is changed, one deleted and one added.
    fn versions() -> (FeedSnapshot, FeedSnapshot) {
        let mut old = FeedSnapshot::default();
        (0..2000).for_each(|number| old.set(&format!("service/a/{number}"), service(1)));
        let mut new = old.clone();
        new.set("service/a/1", service(2));
        new.set("service/a/2", None);
        new.set("service/a/new", service(1));
        (old, new)
    }

    fn report(digest: u64, bucket_digests: Vec<u64>) -> pb::ProxyReport {
        let resume = Some(pb::FeedPosition { digest, ..Default::default() });
        pb::ProxyReport { resume, bucket_digests, ..Default::default() }
    }

    #[test]
    fn a_proxy_resumes_with_the_buckets_that_differ() {
        let (old, new) = versions();
        let update = new.resume(&report(old.digest, old.buckets.to_vec()));
        assert!(update.replaces_buckets && !update.full);
        assert!(update.entries.len() < 20, "{}", update.entries.len());

        let mut items = old.by_key.clone();
        for key in old.by_key.keys().filter(|key| update.buckets.iter().any(|bucket| bucket.index == bucket_of(key))) {
            items.remove(key);
        }
        items.extend(update.entries.into_iter().map(|entry| (entry.key, entry.item)));
        assert_eq!(items, new.by_key);
    }

    #[test]
    fn missing_or_outdated_bucket_digests_are_repaired() {
        let (old, new) = versions();
        for (case, report, is_full) in [
            ("a checkpoint", report(0, BucketDigests::default().to_vec()), true),
            ("no bucket digests", report(old.digest, Vec::new()), true),
            ("current, without bucket digests", report(new.digest, Vec::new()), false),
            ("wrong bucket digests", report(7, old.buckets.to_vec()), true),
            ("current, with wrong bucket digests", report(new.digest, old.buckets.to_vec()), false),
        ] {
            let update = new.resume(&report);
            assert_eq!((update.full, update.replaces_buckets), (is_full, false), "{case}");
            assert_eq!(update.entries.len(), if is_full { 2000 } else { 0 }, "{case}");

            let kept = BucketDigests::from_slice(&report.bucket_digests).filter(|_| !is_full);
            let mut buckets = kept.unwrap_or_default();
            buckets.apply(&update.buckets);
            assert_eq!(buckets, new.buckets, "{case}");
        }
    }
}
