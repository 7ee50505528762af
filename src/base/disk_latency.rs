//! The one scale by which masters, nodes and `hactl doctor` judge a slow disk, in ascending order. Each level is the
//! duration of a synced write, and each is reported with the code `DiskSlow`.

use std::time::Duration;

/// A median above this delays every write to the API, so a master reports it.
pub const SLOW: Duration = Duration::from_millis(100);
/// A master avoids leading after three syncs in a row that each took longer than this.
pub const VERY_SLOW: Duration = Duration::from_secs(1);
/// A master avoids leading while a single sync takes longer than this, and than the election timeout.
pub const STALLING: Duration = Duration::from_millis(1500);
/// A node reports writes that keep taking this long. Pods and image pulls often load its disk to the lower levels.
pub const SATURATED: Duration = Duration::from_millis(2500);
