//! The decision logic of the control plane: controllers, the scheduler, node health, admission, authorization, and the
//! invariants that check them. Every decision is a function of the cluster state and a [`ReconcileContext`]. This
//! crate never reads a clock, uses system randomness or writes, and waits only for the admission webhooks that its
//! caller registers. The leader loop in the `master` crate executes the plans.
//!
//! ```text
//! event ─ keys ─▶ key ─ reconcile(state, key, cx) ─▶ Plan { writes, requeue_after } ─ admit, propose ─▶ outcomes
//!                  ▲                                                                                       │
//!                  └────────────────── only after every outcome is applied to the local state ─────────────┘
//! ```
//!
//! The modules form layers, and each uses only those below it. From the bottom:
//!
//! 1. What every decision gets and returns: [`context`], [`timers`], [`object`], and a [`ReconcilePlan`].
//! 2. The rules that admission and the planners share, such as [`node`], [`network`], [`storage`] and [`auth`].
//! 3. [`failover`]: when a machine counts as failed, and when its pods may be replaced or stopped.
//! 4. [`admission`], the write path. It calls the [`Services`] of a master, and knows no controller.
//! 5. The planners: [`scheduler`], [`maintenance`], [`autoscaler`], [`controllers`], [`cloud`] and [`recovery`].
//! 6. What checks and explains them: [`invariants`], [`diagnosis`] and [`what_if`].
//!
//! **Invariant:** a controller's plan depends only on the state and its context. It stores whatever it must remember in
//! an object, so a new leader misses nothing, and reconciling again after a plan was applied yields no writes. Besides
//! the time, the settings and the keys, the context holds what only the leader knows:
//!
//! - The heartbeats of nodes. Without them, no machine is proven to be alive.
//! - Monotonic timers and the last step of the wall clock, so that a wrong clock hastens no deletion.
//! - The write of the previous plan that admission has just rejected.
//! - A cache of indexes, which only saves work: a plan is the same without it.

pub mod admission;
pub mod aggregation;
pub mod auth;
pub mod autoscaler;
pub mod backend;
pub mod cloud;
pub mod cloud_resources;
pub mod cluster_settings;
pub mod context;
pub mod controllers;
pub mod diagnosis;
pub mod eviction;
pub mod failover;
#[cfg(test)]
mod harness;
pub mod images;
mod index_cache;
pub mod invariants;
#[cfg(test)]
#[path = "../../tests/support/budget.rs"]
mod item_budget;
pub mod maintenance;
pub mod network;
pub mod node;
pub mod object;
mod pod_security;
mod reconcile;
pub mod recovery;
pub mod registry;
pub mod scheduler;
pub mod storage;
#[cfg(test)]
#[path = "../../tests/support/webhooks.rs"]
mod test_webhooks;
pub mod timers;
mod vendors;
pub mod what_if;

// The test support files that other crates share refer to this crate by its name.
#[cfg(test)]
extern crate self as control;

pub use crate::admission::Services;
pub use crate::context::{CloudSettings, ClusterNetworkSettings, ReconcileContext, SeedGenerator, Settings};
pub use crate::object::write::WriteBatch;
pub use crate::reconcile::{Controller, ReconcilePlan};
