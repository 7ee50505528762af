//! The inputs of a decision other than the cluster state. This is the lowest layer: it has data and interfaces, and no
//! rules.
//!
//! **Invariant:** a context that was not given the leader's heartbeats and timers proves no machine to be alive, and
//! lets no time pass on those timers.

mod clock;
mod heartbeats;
mod index_store;
mod keys;
mod quota_message;
mod rejection;
mod settings;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use jiff::Timestamp;
use objects::ServedKindSet;
use state::Resource;

pub(crate) use self::clock::Starts;
pub use self::clock::{ClockStep, TimerClock, TimerStore};
pub use self::heartbeats::{HeartbeatAges, Heartbeats};
pub use self::index_store::PodIndexCache;
pub(crate) use self::index_store::{CachedIndex, MIN_CACHED_OBJECTS};
pub use self::keys::{
    ClientCertificateParams, ClientCertificateSigner, CsrSubject, EncryptionError, SecretEncryptor, SignerError,
};
pub use self::quota_message::QuotaMessage;
pub use self::rejection::{
    AdmissionError, AdmissionOperation, AdmissionStatus, BudgetExceeded, WriteAdmissionError, WriteAdmissionRejection,
};
pub use self::settings::{CloudSettings, ClusterNetworkSettings, Settings};

/// The inputs of a reconciliation other than the cluster state: the time, a random seed for UIDs and names, the
/// settings, the served kinds, and what the leader knows. [`crate::Services::context`] creates one.
#[derive(Clone, Debug)]
pub struct ReconcileContext {
    /// The current time, fixed for the whole reconciliation.
    pub now: Timestamp,
    /// The last large step of the clock in this term.
    pub clock_step: ClockStep,
    /// State of the pseudo-random generator for UIDs and name suffixes.
    pub seed: u64,
    /// The cluster-wide settings for controllers and admission.
    pub settings: Arc<Settings>,
    /// The kinds that are served in the state that is reconciled.
    pub kinds: Arc<ServedKindSet>,
    /// Encrypts Secrets at rest; `None` in tests and simulations that store nothing.
    pub encryptor: Option<Arc<dyn SecretEncryptor>>,
    /// Signs the client certificates of users; `None` in tests and simulations without users.
    pub certificate_signer: Option<Arc<dyn ClientCertificateSigner>>,
    /// The write of this key's previous plan that admission has just rejected, if any.
    pub rejection: Option<WriteAdmissionRejection>,
    /// The indexes that earlier reconciles have built. With `None`, each reconcile builds those that it needs.
    pub index_cache: Option<Arc<PodIndexCache>>,
    /// The clock of the timers that evict pods and detach volumes.
    pub timers: TimerClock,
    /// The proof that a machine is alive now.
    pub heartbeats: Heartbeats,
}

impl ReconcileContext {
    /// Returns the reason why admission has just rejected this key's creation of an object of `resource`, if it has. A
    /// controller that then creates no such object reports the rejection itself, for example in a condition.
    pub fn rejected_create(&self, resource: Resource<'_>) -> Option<&WriteAdmissionError> {
        let WriteAdmissionRejection { key, operation, error } = self.rejection.as_ref()?;
        let is_create = *operation == AdmissionOperation::Create;
        if is_create && Resource::of(key) == resource { Some(error) } else { None }
    }

    /// Returns the next pseudo-random number of the seeded sequence (splitmix64).
    pub fn next_random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.seed;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Generates an object UID, which is a version 4 UUID.
    pub fn uid(&mut self) -> String {
        objects::meta::uuid(self.next_random(), self.next_random())
    }

    /// Generates the five random characters that are appended to `metadata.generateName`.
    pub fn suffix(&mut self) -> String {
        objects::meta::suffix(self.next_random())
    }

    /// Returns the current time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> i64 {
        self.now.as_millisecond()
    }

    /// Returns the current time as RFC 3339 in whole seconds, the format of `metadata` timestamps and conditions.
    pub fn time(&self) -> String {
        objects::meta::format_time(self.now)
    }

    /// Returns the current time as RFC 3339 with microseconds, the format of Lease timestamps.
    pub fn micro_time(&self) -> String {
        objects::meta::format_micro_time(self.now)
    }
}

/// Generates a distinct seed for each reconcile context, so that no two objects get the same UID.
///
/// A context advances its seed by a fixed increment. This generator uses a different increment, so that sequences of
/// thousands of draws do not overlap within 10¹⁵ contexts.
#[derive(Debug)]
pub struct SeedGenerator(AtomicU64);

impl SeedGenerator {
    const STEP: u64 = 0xa076_1d64_78bd_642f;

    /// Creates a generator whose first seed is `first`.
    pub fn new(first: u64) -> Self {
        Self(AtomicU64::new(first))
    }

    /// Returns the seed for the next reconcile context.
    pub fn next_seed(&self) -> u64 {
        self.0.fetch_add(Self::STEP, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use state::State;

    use super::*;
    use crate::Services;

    #[test]
    fn contexts_generate_distinct_random_numbers() {
        let seeds = SeedGenerator::new(7);
        let state = State::default();
        let services = Services::default();
        let mut drawn = std::collections::BTreeSet::new();
        for _ in 0..2000 {
            let mut context = services.context(&state, Timestamp::UNIX_EPOCH, seeds.next_seed(), Arc::default());
            assert!((0..50).all(|_| drawn.insert(context.next_random())), "drawn before");
        }
    }
}
