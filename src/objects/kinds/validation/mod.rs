//! Validation that several kinds share: metadata, status, IP addresses, resources, quantities and PEM data.

pub(crate) mod address;
pub(crate) mod amount;
pub(crate) mod conditions;
pub(crate) mod metadata;
pub(crate) mod pem;
pub(crate) mod resources;
pub(crate) mod status;
