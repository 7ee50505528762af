//! The health model: one verdict for each machine.

mod verdict;

pub use self::verdict::{DEGRADED, Health, UNSTEADY, Verdict};
