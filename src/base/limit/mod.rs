//! Shares a capacity between keys, such as users, namespaces or addresses, so that no key can take all of it.
//!
//! A [`Limiter`] rejects a key that has its share, and a [`FairSemaphore`] makes it wait. A [`FairMap`] takes capacity
//! back, so that it also holds against many greedy keys that never release anything.
//!
//! **Invariant:** a [`Limiter`] keeps nothing of a key that holds no permit. A [`FairSemaphore`] removes idle keys
//! whenever its table has doubled.

mod map;
mod semaphore;
#[cfg(test)]
mod tests;

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;

pub use map::FairMap;
use metrics::Gauge;
use parking_lot::Mutex;
pub use semaphore::{FairPermit, FairSemaphore};

/// The part of a [`Limiter`]'s capacity that one key may hold, in the unit of that capacity.
#[derive(Clone, Copy, Debug)]
pub enum Share {
    /// A key gets more while it holds less than is still free, so it takes half of what the others leave.
    Half,
    /// A key gets more while it holds less than this amount.
    Fixed(usize),
    /// A fixed share with a reserve, so that a tenant with a few keys cannot lock out the others.
    WithReserve {
        /// A key gets more while it holds less than this amount.
        max: usize,
        /// The size of the reserve, which is the last part of the capacity.
        reserve: usize,
        /// A key may use the reserve while it holds less than this amount.
        small: usize,
    },
}

/// The limit that denies a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The key has its share, and must release a permit first.
    #[error("the client's share is in use")]
    Share,
    /// Nothing is free, or only a reserve that the key may not use.
    #[error("the capacity is in use")]
    Capacity,
}

/// Hands out a capacity in any unit to keys of type `K`, without waiting. Clones share the capacity.
#[derive(Clone, Debug)]
pub struct Limiter<K = String>(Arc<State<K>>);

#[derive(Debug)]
struct State<K> {
    gauge: Gauge,
    usage: Mutex<Usage<K>>,
}

#[derive(Debug)]
struct Usage<K> {
    capacity: usize,
    share: Share,
    total: usize,
    by_key: BTreeMap<K, usize>,
}

/// A part of a [`Limiter`]'s capacity, released when dropped.
#[derive(Debug)]
pub struct Permit<K: Ord = String> {
    state: Arc<State<K>>,
    key: K,
    amount: usize,
}

impl<K: Ord> Limiter<K> {
    /// Creates a limiter of which nothing is in use.
    pub fn new(capacity: usize, share: Share) -> Self {
        Self::with_gauge(capacity, share, Gauge::noop())
    }

    /// Creates a limiter that gives each key up to `max`, and does not limit the total.
    pub fn per_key(max: usize) -> Self {
        Self::new(usize::MAX, Share::Fixed(max))
    }

    /// Creates a limiter that sets `gauge` to the total amount in use.
    pub fn with_gauge(capacity: usize, share: Share, gauge: Gauge) -> Self {
        let usage = Mutex::new(Usage { capacity, share, total: 0, by_key: BTreeMap::new() });
        Self(Arc::new(State { gauge, usage }))
    }

    /// Changes the limits. The permits in use stay valid, and count against the new limits.
    pub fn resize(&self, capacity: usize, share: Share) {
        let mut usage = self.0.usage.lock();
        usage.capacity = capacity;
        usage.share = share;
    }

    /// Takes one unit for `key`.
    ///
    /// # Errors
    /// Fails with the limit that is reached.
    pub fn try_acquire<Q>(&self, key: &Q) -> Result<Permit<K>, LimitError>
    where
        K: Borrow<Q>,
        Q: Ord + ToOwned<Owned = K> + ?Sized,
    {
        self.try_acquire_many(key, 1)
    }

    /// Takes `amount` units for `key`. The amount does not affect the decision, so a large request is not starved, and
    /// a limit is exceeded by less than one request.
    ///
    /// # Errors
    /// Fails with the limit that is reached.
    pub fn try_acquire_many<Q>(&self, key: &Q, amount: usize) -> Result<Permit<K>, LimitError>
    where
        K: Borrow<Q>,
        Q: Ord + ToOwned<Owned = K> + ?Sized,
    {
        let mut usage = self.0.usage.lock();
        let held = usage.by_key.get(key).copied().unwrap_or(0);
        let free = usage.capacity.saturating_sub(usage.total);
        usage.share.check(held, free)?;

        if let Some(held) = usage.by_key.get_mut(key) {
            *held += amount;
        } else {
            usage.by_key.insert(key.to_owned(), amount);
        }
        usage.total += amount;
        self.0.gauge.set(usage.total as f64);
        Ok(Permit { state: self.0.clone(), key: key.to_owned(), amount })
    }

    /// Returns the amount that all keys hold together.
    pub fn used(&self) -> usize {
        self.0.usage.lock().total
    }

    /// Returns the amount that `key` holds.
    pub fn used_by<Q>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        self.0.usage.lock().by_key.get(key).copied().unwrap_or(0)
    }
}

impl Share {
    /// Decides whether a key gets more, given the amount that it holds and the amount that nobody holds.
    fn check(self, held: usize, free: usize) -> Result<(), LimitError> {
        match self {
            Self::WithReserve { reserve, small, .. } if free <= reserve && held >= small => Err(LimitError::Capacity),
            Self::Fixed(max) | Self::WithReserve { max, .. } if held >= max => Err(LimitError::Share),
            _ if free == 0 => Err(LimitError::Capacity),
            Self::Half if held >= free => Err(LimitError::Share),
            _ => Ok(()),
        }
    }
}

impl<K: Ord> Drop for Permit<K> {
    fn drop(&mut self) {
        let mut usage = self.state.usage.lock();
        if let Some(held) = usage.by_key.get_mut(&self.key) {
            *held -= self.amount;
            if *held == 0 {
                usage.by_key.remove(&self.key);
            }
        }
        usage.total -= self.amount;
        self.state.gauge.set(usage.total as f64);
    }
}
