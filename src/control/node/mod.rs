//! Node logic shared by controllers, the scheduler and the leader loop: health, Leases, fencing, outage reports and
//! node matching.

pub mod fencing_lease;
pub mod node_health;
pub mod node_lease;
pub mod outage;
pub mod placement;
