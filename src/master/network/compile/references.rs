//! An index of what objects refer to, which can be read backwards.

use std::collections::{BTreeMap, BTreeSet};

use state::Key;

/// A many-to-many relation between objects and targets. It stores no empty set.
#[derive(Default)]
pub struct References<T> {
    targets: BTreeMap<Key, BTreeSet<T>>,
    users: BTreeMap<T, BTreeSet<Key>>,
}

impl<T: Clone + Ord> References<T> {
    /// Replaces the targets of the object `user`, and returns those that were added or removed.
    pub fn set(&mut self, user: &Key, targets: BTreeSet<T>) -> Vec<T> {
        let before = self.targets.remove(user).unwrap_or_default();
        let changed = Vec::from_iter(targets.symmetric_difference(&before).cloned());
        for target in &changed {
            let users = self.users.entry(target.clone()).or_default();
            if !users.remove(user) {
                users.insert(user.clone());
            }
            if users.is_empty() {
                self.users.remove(target);
            }
        }

        if !targets.is_empty() {
            self.targets.insert(user.clone(), targets);
        }
        changed
    }

    /// Iterates over the objects that refer to `target`.
    pub fn users<'a>(&'a self, target: &T) -> impl Iterator<Item = &'a Key> + use<'a, T> {
        self.users.get(target).into_iter().flatten()
    }

    /// Returns the number of objects that refer to `target`.
    pub fn count(&self, target: &T) -> usize {
        self.users.get(target).map_or(0, BTreeSet::len)
    }
}

impl<T: Clone + Default + Ord> References<(Key, T)> {
    /// Returns the number of users of each pair that begins with `first`, by its second part.
    pub fn counts(&self, first: &Key) -> BTreeMap<T, usize> {
        let pairs = self.users.range((first.clone(), T::default())..).take_while(|((key, _), _)| key == first);
        pairs.map(|((_, second), users)| (second.clone(), users.len())).collect()
    }
}
