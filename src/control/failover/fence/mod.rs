//! Fences, which keep two pods from writing to the same data.

mod io;
pub mod lease;
pub mod opt_in;

pub(crate) use self::io::{
    Fence, LONGHORN_DRIVER, NoFence, UnfencedVolume, check_kernel, check_pod, claim_name, claims_to_detach,
    is_detach_blocked, of_driver, of_persistent_volume, of_volume, with_mount_options, writable_volumes,
};
