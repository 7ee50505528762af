//! The leader's controllers that need a master's keys or connections, and so cannot be in the pure crate `control`.

pub(crate) mod cloud_controller;
pub(crate) mod token_secrets;
