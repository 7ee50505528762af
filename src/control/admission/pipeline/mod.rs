//! The one write path of API clients, controllers and kubelets.
//!
//! ```text
//! client request ─ decode ─┐
//!                          ├─▶ mutate ─▶ (mutating webhooks) ─▶ validate ─▶ (validating webhooks) ─▶ encode, limits
//! WriteIntent ─────────────┘
//! ```
//!
//! `stages` has the stages as pure functions, `driver` runs them and awaits the webhooks, `intent` turns a
//! [`WriteIntent`](crate::WriteIntent) into a command, and `plan` does that for everything that a reconcile returns.
//! The caller proposes the command, and starts again if a precondition fails.

mod driver;
mod intent;
mod plan;
mod stages;
#[cfg(test)]
mod tests;

pub use driver::{AdmissionPhase, AdmissionWebhooks, admit, poll_once};
pub use intent::{WriteAdmissionRejection, WriteIntentAuthor, admit_intent, admit_now, controller_user};
pub use plan::{AdmittedReconcilePlan, AdmittedWrites, admit_all, admit_plan};
pub use stages::{
    ClientWriteContext, WriteAdmissionError, WriteUnderAdmission, Writer, check_quota, check_size, encode,
};
