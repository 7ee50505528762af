//! Takes snapshots of a running cluster, on request and on a schedule. [`crate::snapshot`] defines their files.

pub(crate) mod auto;
pub(crate) mod capture;
mod changes;
pub(crate) mod retention;
pub(crate) mod schedule;
mod scrub;
