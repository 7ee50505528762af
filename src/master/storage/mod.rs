//! The masters' internal records, the limits of the store, and checks of the disk.

pub(crate) mod acme;
pub(crate) mod fsync_latency;
pub(crate) mod limits;
pub(crate) mod ranges;
pub(crate) mod records;
pub(crate) mod rolling;
