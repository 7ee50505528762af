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

mod driver;
mod field_managers;
mod intent;
mod plan;
mod stages;
#[cfg(test)]
mod tests;

pub use driver::{admit, poll_once};
pub use field_managers::{API_SERVER, CONTROLLER_MANAGER, KUBELET};
pub use intent::{WriteAdmissionRejection, WriteBatchAuthor, admit_intent, admit_now, controller_user};
pub use plan::{AdmittedBatches, AdmittedPlan, admit_all, admit_plan};
pub use stages::{
    WriteAdmissionError, WriteContext, WriteOrigin, WriteUnderAdmission, check_quota, check_size, encode,
};
