//! Nemeses that fill, slow down or corrupt the disks of masters.

pub(crate) mod corruption;
pub(crate) mod disk_full;
pub(crate) mod every_copy;
pub(crate) mod slow_disk;
