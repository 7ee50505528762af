//! Lasting faults of one master: its process exists, but cannot do all of its work.

use std::sync::Arc;
use std::time::Duration;

use consensus::storage::RaftDatabaseKind;
use consensus::storage::sim::SimulatedDisk;
use tokio::time::sleep;

use crate::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::network::NARROW_LINK_BYTES;

const SLOW_SYNC: Duration = Duration::from_secs(3);
/// The free space of a full disk, in bytes.
const FULL_DISK_FREE_BYTES: u64 = 1 << 20;
/// The age of the image to which a disk is rolled back.
const IMAGE_AGE: Duration = Duration::from_secs(2);
/// A randomly scheduled fault lasts this many times its duration, so that it can exceed the limits for a stall.
const DURATION_FACTOR: u32 = 3;

/// What is wrong with a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastingFault {
    /// No write of the log or the state completes.
    DiskHung,
    /// Every sync of the log takes [`SLOW_SYNC`].
    DiskSlow,
    /// Writes succeed, but every sync of the log fails.
    DiskFailing,
    /// Every database write and every sync of the log fails.
    DiskReadOnly,
    /// The free space is below the reserve.
    DiskFull,
    /// The machine restarts from an older image of its disk.
    DiskRolledBack,
    /// The process neither sends, receives nor writes, and its connections stay open. Its timers still run.
    Frozen,
    /// The other masters cannot call its peer port.
    InboundBlocked,
    /// It cannot call the peer ports of the other masters.
    OutboundBlocked,
    /// Large messages from the other masters do not reach it.
    InboundNarrow,
    /// Its large messages do not reach the other masters.
    OutboundNarrow,
}

impl LastingFault {
    /// Injects the fault on the master `id`, runs `work`, and ends the fault. A rollback is not undone.
    pub async fn during<T>(self, cluster: &Arc<SimCluster>, id: u64, work: impl Future<Output = T>) -> T {
        let disk = cluster.disk(id).expect("every master has a disk");
        if self == Self::DiskRolledBack {
            let image = disk.image();
            sleep(IMAGE_AGE).await;
            cluster.roll_back(id, image).await;
        }

        let links = if self == Self::Frozen { cluster.links_of(id) } else { Vec::new() };
        let calls = self.blocked_calls(cluster, id);
        let narrow = self.narrow_directions(cluster, id);
        cluster.trace.log(format_args!("m{id}: {self:?} begins"));
        self.set_disk(&disk, true);
        cluster.net.block(&links);
        cluster.net.set_calls_blocked(&calls, true);
        cluster.net.set_size_limit(&narrow, Some(NARROW_LINK_BYTES));

        let result = work.await;

        cluster.trace.log(format_args!("m{id}: {self:?} ends"));
        self.set_disk(&disk, false);
        cluster.net.unblock(&links);
        cluster.net.set_calls_blocked(&calls, false);
        cluster.net.set_size_limit(&narrow, None);
        result
    }

    fn blocked_calls(self, cluster: &SimCluster, id: u64) -> Vec<(u64, u64)> {
        let others = cluster.master_ids().into_iter().filter(|other| *other != id);
        match self {
            Self::InboundBlocked => others.map(|other| (other, id)).collect(),
            Self::OutboundBlocked => others.map(|other| (id, other)).collect(),
            _ => Vec::new(),
        }
    }

    fn narrow_directions(self, cluster: &SimCluster, id: u64) -> Vec<(u64, u64)> {
        match self {
            Self::InboundNarrow => Self::InboundBlocked.blocked_calls(cluster, id),
            Self::OutboundNarrow => Self::OutboundBlocked.blocked_calls(cluster, id),
            _ => Vec::new(),
        }
    }

    fn set_disk(self, disk: &SimulatedDisk, is_active: bool) {
        let failing = is_active.then_some(RaftDatabaseKind::Log);
        match self {
            Self::DiskHung | Self::Frozen => disk.set_hung(is_active),
            Self::DiskSlow => disk.set_sync_latency(if is_active { SLOW_SYNC } else { Duration::ZERO }),
            Self::DiskFailing => disk.fail_syncs(failing),
            Self::DiskReadOnly => {
                disk.fail_syncs(failing);
                disk.set_out_of_space(is_active);
            }
            Self::DiskFull => disk.set_free(if is_active { FULL_DISK_FREE_BYTES } else { u64::MAX }),
            Self::DiskRolledBack
            | Self::InboundBlocked
            | Self::OutboundBlocked
            | Self::InboundNarrow
            | Self::OutboundNarrow => {}
        }
    }
}

/// The faults that may overlap with others. A rollback may not: without a witness, it can lose an acknowledged write.
const OVERLAPPING: &[LastingFault] = &[
    LastingFault::DiskHung,
    LastingFault::DiskSlow,
    LastingFault::DiskFailing,
    LastingFault::DiskReadOnly,
    LastingFault::DiskFull,
    LastingFault::Frozen,
    LastingFault::InboundBlocked,
    LastingFault::OutboundBlocked,
    LastingFault::InboundNarrow,
    LastingFault::OutboundNarrow,
];

/// Injects a random lasting fault on a random master.
pub async fn any(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    let Some(fault) = random.pick(OVERLAPPING).copied() else { return false };
    let runs = cluster.process(id).is_some();

    let wait = cluster.healed.run_until_cancelled(sleep(duration * DURATION_FACTOR));
    fault.during(&cluster, id, wait).await;
    runs
}
