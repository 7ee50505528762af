//! Attributes a crash of the process to the object that caused it, and remembers which objects must not be processed.
//!
//! ```text
//! Suspect::enter ─▶ the thread aborts ─▶ the signal handler appends Suspect::line to the crash log
//!                                                       ─▶ restart ─▶ Ledger ─▶ enforce ─▶ Suspect::is_quarantined
//! ```
//!
//! A stack overflow or a failed allocation ends the process, so it cannot be contained like a panic. The quarantine is
//! process-wide state, although this crate is otherwise pure, because it must reach every reader of an object. It is
//! empty unless hactl has crashed.
//!
//! **Invariant:** the quarantine only grows while a process runs, so no cache outlives the exclusion that it was built
//! with. When a quarantine ends, the process restarts.

mod ledger;
pub mod planted;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};

use self::ledger::Target;
pub use self::ledger::{Findings, Ledger, Role, Witness};

/// Name of the crash log in the data directory. It has one line for each crash.
pub const CRASH_LOG: &str = "crashes";
/// Only this many of a crash log's latest lines count.
const MAX_LOG_LINES: usize = 4096;
/// Maximum length of a UID or a namespace in a suspect, in bytes.
const MAX_FIELD_BYTES: usize = 63;

thread_local! {
    // It has a constant initializer and no destructor, so a signal handler can read it.
    static CURRENT: Cell<Suspect> = const { Cell::new(Suspect::NONE) };
}

/// What this process knows about crashes. Call [`enforce`] after adding a log.
pub static LEDGER: Mutex<Ledger> = Mutex::new(Ledger::new(String::new()));
static QUARANTINE: RwLock<Quarantine> =
    RwLock::new(Quarantine { objects: BTreeSet::new(), controllers: BTreeSet::new() });
/// Whether `QUARANTINE` has any entry. It spares readers the lock.
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

/// The objects that this process does not process.
#[derive(Clone, Debug)]
pub struct Quarantine {
    /// The UIDs of single objects. They stay after a deletion, because the change history still has the object.
    pub objects: BTreeSet<String>,
    /// The controllers whose dependents are quarantined, each as its UID and the namespace of the dependents.
    pub controllers: BTreeSet<(String, String)>,
}

/// The error for an attempt to process a quarantined object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is quarantined, because processing it has crashed hactl; see `hactl cluster status`")]
pub struct Quarantined(
    /// The name of the object, such as `pods/default/web`.
    pub String,
);

/// The identity of an object that is being processed, formatted in advance because a signal handler cannot allocate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Suspect {
    bytes: [u8; 3 * (MAX_FIELD_BYTES + 1)],
    len: usize,
}

impl Suspect {
    /// No object. A crash is then attributed to nothing.
    pub const NONE: Self = Self { bytes: [0; _], len: 0 };

    /// Identifies an object by its UID, the UID of its controller and its namespace. The last two may be empty.
    pub fn new(uid: &str, controller: &str, namespace: &str) -> Self {
        let mut suspect = Self::NONE;
        for (field, separator) in [(uid, b' '), (controller, b' '), (namespace, b'\n')] {
            // The UID in an owner reference is arbitrary text, which must not forge a line.
            if field.len() <= MAX_FIELD_BYTES && field.bytes().all(|byte| byte.is_ascii_graphic()) {
                suspect.push(field.as_bytes());
            }
            if suspect.len == 0 {
                return Self::NONE;
            }
            suspect.push(&[separator]);
        }
        suspect
    }

    fn push(&mut self, bytes: &[u8]) {
        self.bytes[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Returns the object that this thread is processing. It is async-signal-safe.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Returns the line for the crash log: `UID CONTROLLER NAMESPACE\n`, or nothing for [`Self::NONE`].
    pub fn line(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// Returns the UID, the controller and the namespace, or `None` for [`Self::NONE`].
    fn fields(&self) -> Option<[&str; 3]> {
        let mut fields = str::from_utf8(self.line()).ok()?.strip_suffix('\n')?.split(' ');
        Some([fields.next()?, fields.next()?, fields.next()?])
    }

    /// Attributes a crash of this thread to the object until the scope is dropped. The innermost scope counts.
    pub fn enter(self) -> Scope {
        Scope { outer: CURRENT.replace(self), _not_send: PhantomData }
    }

    /// Attributes a crash during any poll of `future` to the object.
    pub fn attach<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        let mut future = Box::pin(future);
        std::future::poll_fn(move |context| {
            let _scope = self.enter();
            future.as_mut().poll(context)
        })
    }

    /// Returns whether the object must not be processed.
    pub fn is_quarantined(&self) -> bool {
        if !is_active() {
            return false;
        }
        let Some([uid, controller, namespace]) = self.fields() else { return false };

        let quarantine = QUARANTINE.read();
        let is_dependent = |(owner, scope): &(String, String)| owner == controller && scope == namespace;
        quarantine.objects.contains(uid) || quarantine.controllers.iter().any(is_dependent)
    }
}

/// The time during which a thread processes one object; see [`Suspect::enter`]. It must not be held across an `await`.
#[must_use]
pub struct Scope {
    outer: Suspect,
    _not_send: PhantomData<*const ()>,
}

impl Drop for Scope {
    fn drop(&mut self) {
        CURRENT.set(self.outer);
    }
}

/// Returns the part of a crash log that counts.
pub fn tail(crash_log: &str) -> &str {
    let start = crash_log.rmatch_indices('\n').nth(MAX_LOG_LINES).map_or(0, |(at, _)| at + 1);
    &crash_log[start..]
}

/// Adds to the quarantine what binds this machine. It is idempotent.
pub fn enforce(findings: Findings) {
    for target in findings.into_binding() {
        let mut quarantine = QUARANTINE.write();
        match target {
            Target::Object { uid } => quarantine.objects.insert(uid),
            Target::Dependents { controller, namespace } => quarantine.controllers.insert((controller, namespace)),
        };
        IS_ACTIVE.store(true, Ordering::Release);
    }
}

/// For tests: enforces a log of [`Suspect::line`]s as this machine's, without changing the [`LEDGER`] that they share.
pub fn load(crash_log: &str) {
    let mut ledger = Ledger::new(String::new());
    ledger.set_log(Witness::Local, crash_log, 0);
    enforce(ledger.findings(0));
}

/// Returns whether any object is quarantined, or was until it was deleted.
pub fn is_active() -> bool {
    IS_ACTIVE.load(Ordering::Acquire)
}

/// Returns a copy of the quarantine.
pub fn snapshot() -> Quarantine {
    QUARANTINE.read().clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(crashes: &[Suspect]) -> String {
        crashes.iter().map(|crash| str::from_utf8(crash.line()).expect("ASCII")).collect()
    }

    #[test]
    fn only_a_repeated_crash_quarantines_an_object() {
        let [once, twice, sibling] = ["once", "twice", "sibling"].map(|uid| Suspect::new(uid, "set", "a"));
        load(&log(&[once]));
        load(&log(&[once]));
        load(&log(&[twice, twice]));
        assert_eq!([once, twice, sibling].map(|suspect| suspect.is_quarantined()), [false, true, false]);
    }

    #[test]
    fn crashes_on_two_replicas_quarantine_all_replicas_in_their_namespace() {
        load(&log(&["r1", "r2"].map(|uid| Suspect::new(uid, "bad-set", "a"))));
        load(&log(&["s1", "s2"].map(|uid| Suspect::new(uid, "", "a"))));

        assert!(Suspect::new("r3", "bad-set", "a").is_quarantined());
        assert!(!Suspect::new("r4", "bad-set", "b").is_quarantined());
        assert!(!Suspect::new("bad-set", "", "a").is_quarantined());
    }

    #[test]
    fn an_owner_reference_cannot_forge_a_line() {
        assert_eq!(Suspect::new("u", "x a\nvictim  a\nvictim", "a").line(), b"u  a\n");
        assert_eq!(Suspect::new("u", &"x".repeat(500), "a").line(), b"u  a\n");
        assert_eq!(Suspect::new("", "x", "a").line(), b"");
    }

    #[test]
    fn the_innermost_scope_counts_until_it_ends() {
        let outer = Suspect::new("outer", "", "").enter();
        let inner = Suspect::new("inner", "", "").enter();
        assert_eq!(Suspect::current().line(), b"inner  \n");
        drop(inner);
        assert_eq!(Suspect::current().line(), b"outer  \n");
        drop(outer);
        assert_eq!(Suspect::current().line(), b"");
    }
}
