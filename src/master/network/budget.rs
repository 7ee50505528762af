//! Limits how much of the network feed each namespace may use for each resource. This module does no I/O.
//!
//! **Invariant:** objects are admitted in the order of their creation, so every master leaves out the same ones.

use std::collections::{BTreeMap, BTreeSet};

use control::network::claims;
use state::{Key, Revision};

/// Fixed cost of every feed item in addition to its encoded size, in bytes. It also limits the number of items.
pub const ITEM_OVERHEAD_BYTES: usize = 256;

/// The account that Ingresses, Gateways and routes share.
const ROUTES: &str = "ingresses, gateways and routes";

/// Returns the name of the account to which the objects of a resource are charged.
fn account_name(resource: &str) -> &str {
    if claims::RESOURCES.iter().any(|claimants| claimants.name == resource) { ROUTES } else { resource }
}

/// Returns why an object of this resource that exceeds its namespace's limit is not served.
pub fn rejection_message(resource: &str) -> String {
    let account = account_name(resource);
    let (limit, unit) = limit(account);
    format!("it is not served, because the {account} of its namespace exceed {limit} {unit}")
}

/// Returns the per-namespace limit of an account, and the unit of that limit.
fn limit(account: &str) -> (usize, &'static str) {
    match account {
        "services" => (400_000, "nftables entries"),
        ROUTES => (4 << 20, "bytes"),
        _ => (16 << 20, "bytes"),
    }
}

/// The cost of one object in the network feed, counted against its namespace's budget.
#[derive(Clone, Copy, PartialEq)]
pub struct FeedCost {
    /// The revision at which the object was created. Older objects are admitted first.
    pub created: Revision,
    /// The object's cost, in the unit of its resource's limit.
    pub cost: usize,
}

#[derive(Default)]
struct NamespaceUsage {
    charges: BTreeMap<Key, FeedCost>,
    total: usize,
    rejected: BTreeSet<Key>,
}

/// Tracks every namespace's use of the network feed, and decides which objects fit within the limits.
#[derive(Default)]
pub struct FeedBudget {
    /// The feed usage, keyed by account name and namespace.
    accounts: BTreeMap<(String, String), NamespaceUsage>,
    changed: BTreeSet<(String, String)>,
}

impl FeedBudget {
    /// Replaces the cost of an object. Returns whether it is admitted, which the next `reevaluate` may reverse.
    pub fn charge(&mut self, key: &Key, charge: Option<FeedCost>) -> bool {
        let id = (account_name(&key.resource).to_owned(), key.namespace.clone());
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

    /// Returns whether the last `reevaluate` has rejected an object.
    pub fn is_rejected(&self, key: &Key) -> bool {
        let id = (account_name(&key.resource).to_owned(), key.namespace.clone());
        self.accounts.get(&id).is_some_and(|account| account.rejected.contains(key))
    }

    /// Re-evaluates the namespaces whose usage changed, and returns the objects whose admission was reversed.
    pub fn reevaluate(&mut self) -> Vec<Key> {
        let mut reversed = Vec::new();
        for id in std::mem::take(&mut self.changed) {
            let Some(account) = self.accounts.get_mut(&id) else { continue };
            let (mut remaining, _) = limit(&id.0);
            let mut rejected = BTreeSet::new();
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
