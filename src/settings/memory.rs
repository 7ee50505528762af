//! Divides a master's memory among everything that clients can make grow.
//!
//! **Invariant:** from 1 GiB on, all limits together fit into the memory. So do two states, which a master holds for a
//! moment if it installs a snapshot in which every object has changed.

const MIB: u64 = 1 << 20;
/// What a master needs without any objects: the program, the outcomes of writes, the buffers of Raft and RocksDB, and
/// the memory that the allocator keeps.
const BASE_BYTES: u64 = 256 * MIB;

/// The limits that follow from a master's memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The default of `store-quota`. It is at most 2 GiB, as in etcd, because starts and snapshots take time and disk.
    pub store_quota: u64,
    /// The default of `history-bytes`.
    pub history_bytes: u64,
    /// The most that `store-quota` and `history-bytes` should be together.
    pub state_bytes: u64,
    /// All caches of encoded objects.
    pub cache_bytes: u64,
    /// The responses that one user has not received yet.
    pub unsent_bytes: u64,
    /// The bodies of all large requests in flight.
    pub body_bytes: u64,
    /// The input of all large requests that are being processed. Parsed, it takes up to 50 times as much.
    pub parsed_bytes: u64,
}

impl MemoryLimits {
    /// Returns the limits of a master with this much memory. `u64::MAX` gives the highest ones.
    pub const fn new(memory_bytes: u64) -> Self {
        let usable_mib = memory_bytes.saturating_sub(BASE_BYTES) / MIB;
        let store_bytes = clamp(usable_mib / 3, 32, u64::MAX);
        let history_bytes = clamp(usable_mib / 12, 16, 128);
        Self {
            store_quota: clamp(usable_mib / 3, 32, 2048),
            history_bytes,
            state_bytes: store_bytes + history_bytes,
            cache_bytes: clamp(usable_mib / 24, 16, 128),
            unsent_bytes: clamp(usable_mib / 16, 16, 256),
            body_bytes: clamp(usable_mib * 3 / 32, 24, 300),
            parsed_bytes: clamp(usable_mib / 170, 5, 16),
        }
    }
}

/// Limits a number of MiB to a range, and returns it in bytes.
const fn clamp(mib: u64, min_mib: u64, max_mib: u64) -> u64 {
    if mib < min_mib {
        min_mib * MIB
    } else if mib > max_mib {
        max_mib * MIB
    } else {
        mib * MIB
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_from_the_memory() {
        for (memory_mib, expected_mib) in [
            (0, [32, 16, 16, 16, 24, 5]),
            (512, [85, 21, 16, 16, 24, 5]),
            (1024, [256, 64, 32, 48, 72, 5]),
            (2048, [597, 128, 74, 112, 168, 10]),
            (4096, [1280, 128, 128, 240, 300, 16]),
            (8192, [2048, 128, 128, 256, 300, 16]),
            (u64::MAX / MIB, [2048, 128, 128, 256, 300, 16]),
        ] {
            let limits = MemoryLimits::new(memory_mib * MIB);
            let MemoryLimits { store_quota, history_bytes, cache_bytes, unsent_bytes, body_bytes, .. } = limits;
            let all = [store_quota, history_bytes, cache_bytes, unsent_bytes, body_bytes, limits.parsed_bytes];
            assert_eq!(all.map(|bytes| bytes / MIB), expected_mib, "{memory_mib} MiB");
        }
    }

    #[test]
    fn all_limits_together_fit() {
        for memory in (1024..32_768).map(|mib| mib * MIB) {
            let limits = MemoryLimits::new(memory);
            assert!(limits.store_quota + limits.history_bytes <= limits.state_bytes);

            // The store may exceed its quota by an eighth, and unsent responses their limit by a quarter.
            let state = limits.state_bytes + (limits.state_bytes - limits.history_bytes) / 8;
            let requests = limits.unsent_bytes * 5 / 4 + limits.body_bytes + 50 * limits.parsed_bytes;
            assert!(BASE_BYTES + state + limits.cache_bytes + requests <= memory, "{} MiB", memory / MIB);
            assert!(BASE_BYTES + 2 * state <= memory, "{} MiB", memory / MIB);
        }
    }
}
