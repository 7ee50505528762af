//! The workload commands that stream to or from a pod: `logs`, `exec`, `attach` and `port-forward`.

pub(crate) mod exec;
pub(crate) mod logs;
pub(crate) mod pods;
pub(crate) mod port_forward;
pub(crate) mod terminal;
