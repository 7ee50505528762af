//! The gRPC services of the API port and the peer port. Every method authorizes its caller first.

pub mod authorization;
pub mod bench;
pub mod cluster;
mod give_up;
mod image_import;
pub mod join;
mod join_receipts;
pub mod node;
pub mod peer;
mod rebalance;
mod settings_report;
pub mod snapshots;
mod undo;
pub(crate) mod usage;

use std::sync::Arc;

use replica::Replica;
use tonic::Status;

/// Returns the state after a linearizable read, or `UNAVAILABLE`.
async fn linearizable_read(replica: &Replica) -> Result<Arc<state::State>, Status> {
    replica.read().await.map_err(|error| Status::unavailable(error.to_string()))
}
