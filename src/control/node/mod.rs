//! Node logic that controllers, the scheduler and the leader loop share: Leases, node matching and reported problems.

pub mod node_lease;
pub mod placement;
pub mod problems;
