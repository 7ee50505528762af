//! Controllers that bind, provision and reclaim PersistentVolumes.

pub(crate) mod persistent_volume;
pub(crate) mod provision;
