//! Node logic that controllers, the scheduler and the leader loop share: Leases, node matching and reported problems.

pub mod node_lease;
pub mod placement;
pub mod problems;

/// Node label: the ID of the join token with which the node joined. A node lacks it if no holder of a node token can
/// have invented it: it is a master's, or a cloud provider attested its machine.
pub const JOIN_TOKEN_LABEL: &str = "hactl.io/join-token";
