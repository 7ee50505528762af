//! Validation that several kinds share: metadata, status, IP addresses and quantities.

pub(crate) mod address;
pub(crate) mod amount;
pub(crate) mod metadata;
pub(crate) mod quantities;
pub(crate) mod status;
