//! Controllers that bind, provision, attach and reclaim PersistentVolumes.

pub(crate) mod attach_detach;
pub(crate) mod attributes_class;
pub(crate) mod ephemeral;
pub(crate) mod persistent_volume;
pub(crate) mod provision;
#[cfg(test)]
mod tests;
