//! Limits how much of the feed each namespace may use for each resource. Pure.
//!
//! **Invariant:** objects are admitted in the order of their creation, so every master leaves out the same ones.

use std::collections::{BTreeMap, BTreeSet};

use state::{Key, Revision};

/// Every item costs this many bytes beside its encoding, which also limits the number of items.
pub const ITEM_OVERHEAD_BYTES: usize = 256;

/// Returns the limit of one namespace, and its unit.
pub fn limit(resource: &str) -> (usize, &'static str) {
    match resource {
        "services" => (400_000, "nftables entries"),
        "ingresses" => (4 << 20, "bytes"),
        _ => (16 << 20, "bytes"),
    }
}

/// The cost of one object, in the unit of its resource.
#[derive(Clone, Copy, PartialEq)]
pub struct Charge {
    pub created: Revision,
    pub cost: usize,
}

#[derive(Default)]
struct Account {
    charges: BTreeMap<Key, Charge>,
    total: usize,
    rejected: BTreeSet<Key>,
}

/// The accounts of all namespaces.
#[derive(Default)]
pub struct Budget {
    /// By resource and namespace.
    accounts: BTreeMap<(String, String), Account>,
    changed: BTreeSet<(String, String)>,
}

impl Budget {
    /// Replaces the charge of an object. Returns whether it is admitted, which the next [`Self::settle`] may reverse.
    pub fn charge(&mut self, key: &Key, charge: Option<Charge>) -> bool {
        let id = (key.resource.clone(), key.namespace.clone());
        let account = self.accounts.entry(id.clone()).or_default();
        let old = match charge {
            Some(charge) => account.charges.insert(key.clone(), charge),
            None => {
                account.rejected.remove(key);
                account.charges.remove(key)
            }
        };
        account.total = account.total + charge.map_or(0, |new| new.cost) - old.map_or(0, |old| old.cost);
        let is_admitted = !account.rejected.contains(key);
        if account.charges.is_empty() {
            self.accounts.remove(&id);
        } else if old != charge {
            self.changed.insert(id);
        }
        is_admitted
    }

    /// Decides again for the accounts that changed. Returns the objects that were admitted and are not, or the reverse.
    pub fn settle(&mut self) -> Vec<Key> {
        let mut reversed = Vec::new();
        for id in std::mem::take(&mut self.changed) {
            let Some(account) = self.accounts.get_mut(&id) else { continue };
            let ((mut remaining, _), mut rejected) = (limit(&id.0), BTreeSet::new());
            if account.total > remaining {
                let mut charges = Vec::from_iter(&account.charges);
                charges.sort_by_key(|(_, charge)| charge.created);
                for (key, charge) in charges {
                    match remaining.checked_sub(charge.cost) {
                        Some(rest) => remaining = rest,
                        None => drop(rejected.insert(key.clone())),
                    }
                }
            }
            reversed.extend(rejected.symmetric_difference(&account.rejected).cloned());
            account.rejected = rejected;
        }
        reversed
    }
}
