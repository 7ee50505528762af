//! Reports the last automatic snapshot.

use std::path::Path;

use rpc::pb;
use state::State;

use crate::config::Config;
use crate::storage::records;

/// Returns the schedule and the last automatic snapshot, for `hactl cluster status`.
pub(crate) fn status(config: &Config, state: &State) -> pb::AutomaticSnapshotStatus {
    let last = records::automatic_snapshot(state).unwrap_or_default();
    pb::AutomaticSnapshotStatus {
        enabled: !config.cluster_settings.current().snapshot_interval.is_zero(),
        saved: last.saved,
        location: Path::new(&last.destination).join(&last.name).display().to_string(),
        master: last.master,
        endpoint: last.endpoint,
    }
}
