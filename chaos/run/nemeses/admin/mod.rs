//! Nemeses that perform administrative operations: member replacement and removal, leadership transfer, snapshots and
//! restores.

pub(crate) mod remove;
pub(crate) mod replacement;
pub(crate) mod restore;
pub(crate) mod snapshot;
pub(crate) mod transfer;
