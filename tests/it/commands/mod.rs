//! Tests of the command line's messages, environment variables and kubectl-like commands.

pub(crate) mod diagnostics;
pub(crate) mod enable;
pub(crate) mod environment;
pub(crate) mod first_use;
pub(crate) mod installer;
pub(crate) mod settings;
pub(crate) mod terminal;
pub(crate) mod version;
pub(crate) mod workload;
