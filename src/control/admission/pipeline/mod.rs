//! The one write path of API clients, controllers and kubelets.
//!
//! ```text
//! client request ─ decode ─┐
//!                          ├─▶ mutate ─▶ (mutating webhooks) ─▶ validate ─▶ (validating webhooks) ─▶ encode, limits
//! WriteBatch ──┘
//! ```
//!
//! `stages` has the stages as pure functions, `driver` runs them and awaits policies and webhooks, `intent` turns a
//! [`crate::WriteBatch`] into a command, and `plan` does that for everything that a reconcile
//! returns. The caller proposes the command, and starts again if a precondition fails.
//!
//! Webhooks see every write but the control plane's Events and what nodes' sessions and Leases depend on. The built-in
//! stages depend on the write:
//!
//! - A client's request, or an object that a controller creates, passes all of them.
//! - A controller's change to more than metadata and status passes the plugins and validation. Errors that the stored
//!   object has as well do not count.
//! - A kubelet's status or Event passes validation and the validating plugins, with the same exception.
//! - A controller's status, metadata, binding, deletion, Lease or Event passes none, so a stored object that fails a
//!   newer validation never blocks its controller.
//!
//! The fields of Endpoints, EndpointSlices and Secrets are not validated when a controller writes them. Neither is a
//! controller's update of a Node, so that a node cannot prevent its own failover by filling its object up to a limit.

mod driver;
mod field_managers;
mod intent;
mod plan;
mod services;
mod stages;
#[cfg(test)]
mod tests;

pub use driver::{admit, poll_once};
pub use field_managers::{API_SERVER, CONTROLLER_MANAGER, KUBELET};
pub use intent::{WriteBatchAuthor, admit_audited_intent, admit_intent, admit_now, controller_user};
pub use plan::{AdmittedBatches, AdmittedPlan, admit_all, admit_plan};
pub use services::Services;
pub use stages::{WriteContext, WriteOrigin, WriteUnderAdmission};
