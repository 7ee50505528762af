//! The kubectl-like commands, for users without kubectl. They use the regular Kubernetes API and kubectl's terms.
//!
//! These commands have no built-in knowledge that the server can provide: resource names come from discovery, and table
//! columns from the server's Table responses.

pub(crate) mod apply;
pub(crate) mod client;
mod create;
mod delete;
mod discovery;
mod dry_run;
mod expose;
pub(crate) mod inspect;
mod manifests;
mod retry;
mod rollout;
pub(crate) mod streams;

pub use apply::ApplyArgs;
pub use create::CreateCommand;
pub use delete::DeleteArgs;
pub use expose::ExposeArgs;
pub use inspect::describe::DescribeArgs;
pub use inspect::get::GetArgs;
pub use inspect::why::WhyArgs;
pub use rollout::RolloutCommand;
pub use streams::exec::{AttachArgs, ExecArgs};
pub use streams::logs::LogsArgs;
pub use streams::port_forward::PortForwardArgs;
