//! A map whose entries have owners, and which makes room at the expense of the owner that has the most.
//!
//! **Invariant:** an owner with less than an equal share always gets room, and never loses an entry.

use std::collections::{BTreeMap, BTreeSet};

/// Maps an owner `O` and a key `K` to a value `V`. Operations on one entry take logarithmic time.
pub struct FairMap<O, K, V> {
    owners: BTreeMap<O, BTreeMap<K, V>>,
    /// The owners by their numbers of entries.
    ranking: BTreeSet<(usize, O)>,
    len: usize,
}

impl<O, K, V> Default for FairMap<O, K, V> {
    fn default() -> Self {
        Self { owners: BTreeMap::new(), ranking: BTreeSet::new(), len: 0 }
    }
}

impl<O: Ord + Clone, K: Ord + Clone, V> FairMap<O, K, V> {
    /// Returns the number of entries of all owners.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of entries of `owner`.
    pub fn count(&self, owner: &O) -> usize {
        self.owners.get(owner).map_or(0, BTreeMap::len)
    }

    /// Returns the value of an entry.
    pub fn get_mut(&mut self, owner: &O, key: &K) -> Option<&mut V> {
        self.owners.get_mut(owner)?.get_mut(key)
    }

    /// Adds or replaces an entry. The caller limits the size, as with [`Self::make_room`].
    pub fn insert(&mut self, owner: &O, key: K, value: V) {
        self.update(owner, |entries| entries.insert(key, value));
    }

    /// Removes an entry, and returns its value.
    pub fn remove(&mut self, owner: &O, key: &K) -> Option<V> {
        self.update(owner, |entries| entries.remove(key))
    }

    /// Returns the entry that yields to a new one of `owner`: the lowest key of the owner that has the most. Returns
    /// `None` unless that has at least two more, because equal owners would otherwise displace each other forever.
    pub fn victim(&self, owner: &O) -> Option<(O, K)> {
        let (count, largest) = self.ranking.last()?;
        if *count < self.count(owner) + 2 {
            return None;
        }
        let key = self.owners.get(largest)?.keys().next()?;
        Some((largest.clone(), key.clone()))
    }

    /// Returns whether `owner` may add an entry. If there are `capacity` entries, it drops the [victim](Self::victim).
    pub fn make_room(&mut self, owner: &O, capacity: usize) -> bool {
        if self.len < capacity {
            return true;
        }
        let Some((largest, key)) = self.victim(owner) else { return false };
        self.remove(&largest, &key);
        true
    }

    /// Removes the entries for whose values `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        let owners = Vec::from_iter(self.owners.keys().cloned());
        for owner in &owners {
            self.update(owner, |entries| entries.retain(|_, value| keep(value)));
        }
    }

    /// Returns the entries in the order of their owners and keys.
    pub fn entries(&self) -> impl Iterator<Item = (&K, &V)> {
        self.owners.values().flatten()
    }

    /// Like [`Self::entries`], but consumes the map.
    pub fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        self.owners.into_values().flatten()
    }

    fn update<T>(&mut self, owner: &O, change: impl FnOnce(&mut BTreeMap<K, V>) -> T) -> T {
        let entries = self.owners.entry(owner.clone()).or_default();
        self.ranking.remove(&(entries.len(), owner.clone()));
        self.len -= entries.len();

        let outcome = change(entries);

        self.len += entries.len();
        if entries.is_empty() {
            self.owners.remove(owner);
        } else {
            self.ranking.insert((entries.len(), owner.clone()));
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_owners_get_equal_shares_and_a_modest_one_loses_nothing() {
        let mut map = FairMap::<u8, u8, ()>::default();
        for (owner, wanted) in [(0, 2), (1, 99), (2, 99), (3, 99)] {
            for key in 0..wanted {
                if map.make_room(&owner, 20) {
                    map.insert(&owner, key, ());
                }
            }
        }
        assert_eq!([0, 1, 2, 3].map(|owner| map.count(&owner)), [2, 6, 6, 6]);

        map.retain(|()| false);
        assert!(map.is_empty() && map.owners.is_empty() && map.ranking.is_empty());
    }
}
