//! What the cluster's objects become after a disaster: when a snapshot is restored, when a machine is given up,
//! and when a mistake is [undone](undo).
//!
//! A restore takes back the configuration. It leaves facts as the cluster last knew them, because the world has not
//! gone back with it: a lock has another holder, a volume has newer data, a revoked credential is still in circulation.
//!
//! | Objects | Stay as they are now | Rule |
//! |---|---|---|
//! | hactl's internal records: members, tokens, keys, node reports | always | [`merge`] |
//! | Nodes, and what is attached to them | except for a Node's labels | `nodes` |
//! | bindings, roles, ServiceAccounts and their tokens | where access was revoked | `access` |
//! | Leases and other locks | always | `locks` |
//! | workloads and what they own | if the workload is unchanged; what they own also if it is rolled back | `workloads` |
//! | claims, volumes and their namespaces | if the claim still exists | `volumes` |
//!
//! If the current state is not known, [`release_locks`] takes every lock from its holder.
//!
//! **Invariant:** a restore never releases a volume whose claim exists now, because its data would be deleted.

mod access;
mod changes;
pub mod give_up;
mod locks;
mod merge;
mod nodes;
#[cfg(test)]
mod tests;
pub mod undo;
mod volumes;
mod workloads;

pub use self::changes::{Changes, Effect};
pub use self::locks::release_locks;
pub use self::merge::merge;
