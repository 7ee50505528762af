//! The limits on concurrent work on the node, so that one namespace cannot take every slot.

/// Maximum number of concurrent container runtime operations for one namespace. The runtime gets no faster with more.
pub const MAX_NAMESPACE_OPERATIONS: usize = 8;
/// Maximum number of concurrent container runtime operations on the node. It leaves capacity next to a namespace whose
/// calls hang.
pub const MAX_NODE_OPERATIONS: usize = 12;
