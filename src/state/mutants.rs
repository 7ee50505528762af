//! Deliberately injected bugs (mutants) that prove that the chaos checkers can detect failures. Each is an `if` at the
//! injection site and is inactive until `chaos` enables it.
//!
//! **Invariant:** a release build contains none, because [`is_chosen`] is constant false there and the guarded code is
//! removed. Debug and test builds contain all of them, so no second build is needed. The `mutants` feature adds them to
//! an optimized build.

#[cfg(any(debug_assertions, feature = "mutants"))]
mod planted {
    use std::sync::OnceLock;

    /// Whether this build contains the injected bugs.
    pub const ARE_PLANTED: bool = true;

    static CHOSEN: OnceLock<String> = OnceLock::new();

    /// Enables the named injected bug for the rest of the process. Returns false if one is already enabled.
    pub fn choose(name: &str) -> bool {
        CHOSEN.set(name.to_owned()).is_ok()
    }

    /// Returns whether the named injected bug is enabled in this process.
    pub fn is_chosen(name: &str) -> bool {
        CHOSEN.get().is_some_and(|chosen| chosen == name)
    }
}

#[cfg(not(any(debug_assertions, feature = "mutants")))]
mod planted {
    /// Whether this build contains the injected bugs.
    pub const ARE_PLANTED: bool = false;

    /// Always returns false, because this build contains no injected bugs to enable.
    pub fn choose(_: &str) -> bool {
        false
    }

    /// Always returns false, because this build contains no injected bugs.
    #[inline(always)]
    pub fn is_chosen(_: &str) -> bool {
        false
    }
}

pub use planted::{ARE_PLANTED, choose, is_chosen};

impl crate::State {
    /// Injected bug: reuses the revisions of trailing deletions, as would happen if the revision counter were not
    /// persisted.
    pub(crate) fn forget_last_deletions(&mut self) {
        while self.events.get(&self.revision).is_some_and(|event| event.new.is_none()) {
            self.events.remove(&self.revision);
            self.revision -= 1;
        }
    }
}
