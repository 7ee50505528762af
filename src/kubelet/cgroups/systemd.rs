//! Creates, changes and stops slices through systemd's D-Bus API.
//!
//! systemd overwrites the files of a slice whenever it reloads, so no value is written to them directly
//! (kubernetes/kubernetes#88197). A slice is transient, and leaves nothing behind when it stops.

use std::time::Duration;

use base::command::{Command, Error};

use super::tree::{Limits, cpu_weight};

const MANAGER: [&str; 3] =
    ["org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"];
const TIMEOUT: Duration = Duration::from_secs(20);
const INFINITY: u64 = u64::MAX;
/// systemd stores a CPU quota in whole percent, and would round any other down when it reloads.
const QUOTA_STEP_MICROS: u64 = 10_000;

/// Returns the unit properties for these limits, as `busctl` takes them. On cgroup v1, systemd converts them.
pub(super) fn properties(limits: Limits, sets_memory: bool) -> Vec<[String; 3]> {
    let per_second = |quota: i64| (quota.unsigned_abs() * 10).next_multiple_of(QUOTA_STEP_MICROS);
    let mut values = vec![
        ("CPUWeight", cpu_weight(limits.cpu_shares).unsigned_abs()),
        ("CPUQuotaPerSecUSec", limits.cpu_quota.map_or(INFINITY, per_second)),
        ("TasksMax", limits.pids.unwrap_or(INFINITY)),
    ];
    if sets_memory {
        values.push(("MemoryMax", limits.memory.map_or(INFINITY, i64::unsigned_abs)));
    }
    values.into_iter().map(|(name, value)| [name.to_owned(), "t".to_owned(), value.to_string()]).collect()
}

fn call(method: &str, signature: &str, unit: &str) -> Command {
    Command::new("busctl", TIMEOUT).arg("call").args(MANAGER).args([method, signature, unit])
}

/// Starts a slice. Fails if systemd already has it.
pub(super) async fn start(unit: &str, properties: &[[String; 3]]) -> Result<(), Error> {
    let command = call("StartTransientUnit", "ssa(sv)a(sa(sv))", unit).arg("replace");
    let command = command.arg((properties.len() + 1).to_string()).args(properties.concat());
    // With the default dependencies, a shutdown would signal all containers at once.
    let command = command.args(["DefaultDependencies", "b", "false"]);
    let auxiliary_units = "0";
    command.arg(auxiliary_units).run().await.map(drop)
}

/// Changes a slice until the next boot.
pub(super) async fn update(unit: &str, properties: &[[String; 3]]) -> Result<(), Error> {
    let command = call("SetUnitProperties", "sba(sv)", unit).arg("true");
    command.arg(properties.len().to_string()).args(properties.concat()).run().await.map(drop)
}

/// Stops a slice, and all units in it.
pub(super) async fn stop(unit: &str) -> Result<(), Error> {
    call("StopUnit", "ss", unit).arg("replace").run().await.map(drop)
}
