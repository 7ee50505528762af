//! The pseudo-resources of an assignment. Such a *marker* is no API object, but something that the masters have decided
//! about the node's pods. The node keeps it in its checkpoint like any other assigned object.

/// Has the name and UID of a pod, some of whose objects are withheld. Its JSON is the reason, as a string.
pub const OVER_BUDGET: &str = "overbudgetpods";
/// Has the name and UID of a pod that may run beside its replacement. A pod without it may not.
pub const OVERLAP: &str = "overlappingpods";
/// Has the name of a namespace whose writers on shared storage must not start, because another node may still run
/// them. Its JSON is the reason, as a string.
pub const WRITER_HOLD: &str = "writerholds";
/// Has the name of a deleted volume's folder that must be erased now. Its UID is the folder's `deleted_at`, so that it
/// does not apply to a later deletion.
pub const ERASED_VOLUME: &str = "erasedvolumes";
