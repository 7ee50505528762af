//! Planned work: who stops a pod on purpose, and what protects its data. [`failover`](crate::failover) is about the
//! pods of machines that have failed.
//!
//! ```text
//! hactl cluster reboot ──────────────┐
//! the cloud removes a machine ───────┴─▶ drain: one Disposition for each pod ─┬─ Move ──▶ moves
//!                                                                             ├─ Evict ─▶ evict
//! hactl cluster rebalance, auto-rebalance ─▶ moves                            └─ Stay, Block
//! the annotation hactl.io/deschedule ─▶ moves, or else evict
//! ```
//!
//! | Read | For the question |
//! |---|---|
//! | `drain/decide.rs` | What happens to a pod whose machine is rebooted or removed? |
//! | `drain/turn.rs` | May the next machine be drained now? |
//! | `moves/` | How does a pod move without an interruption? It starts the replacement, and then evicts |
//! | `evict.rs` | How does any other pod leave? It stops, and then its replacement starts |
//!
//! **Invariants:**
//!
//! - A pod runs beside its replacement only if [`can_overlap`](crate::failover::replica::can_overlap) allows it.
//! - A pod with local data is evicted only by its owner's word: that same declaration, or `hactl.io/deschedule`.
//! - A pod that serves stops only within its PodDisruptionBudget.

pub mod drain;
mod evict;
mod moves;
#[cfg(test)]
mod tests;
mod workload;

pub(crate) use self::evict::deletion;
pub use self::moves::rebalance;
use crate::{ReconcileContext, timers};

fn has_elapsed(since_ms: i64, delay_ms: i64, cx: &ReconcileContext) -> bool {
    delay_ms == 0 || timers::delay_end_ms(since_ms, delay_ms, cx.now_ms()) <= cx.now_ms()
}
