//! Storage kinds: PersistentVolume, PersistentVolumeClaim and those of the group `storage.k8s.io`.

pub(crate) mod csidriver;
pub(crate) mod csinode;
pub(crate) mod csistoragecapacity;
pub(crate) mod persistentvolume;
pub(crate) mod persistentvolumeclaim;
mod sources;
pub(crate) mod storageclass;
pub(crate) mod volume;
pub(crate) mod volumeattachment;
pub(crate) mod volumeattributesclass;

const GROUP: &str = "storage.k8s.io";
