//! Storage kinds: PersistentVolume, PersistentVolumeClaim and StorageClass.

pub(crate) mod persistentvolume;
pub(crate) mod persistentvolumeclaim;
pub(crate) mod storageclass;
pub(crate) mod volume;
