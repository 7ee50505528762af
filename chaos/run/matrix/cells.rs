//! The cells of the fault matrix, and what each must achieve. `docs/reference/failures.md` states the same limits.

use std::time::Duration;

use lab::Direction::{Inbound, Outbound};
use lab::Fault;
use problem::Code;

/// The longest pause between two writes of a client of a healthy master.
pub const WRITE_LIMIT: Duration = Duration::from_secs(5);
/// The time from the fault until a pod that was created at that moment is Ready.
pub const POD_LIMIT: Duration = Duration::from_secs(60);
/// The time from the fault until the status names the machine and the cause.
pub const STATUS_LIMIT: Duration = Duration::from_secs(30);
/// The time from the end of the fault until the machine works again.
const HEAL_LIMIT: Duration = Duration::from_secs(60);
/// As in Kubernetes, a node takes no pods for this long after its disk was full.
const PRESSURE_PERIOD: Duration = Duration::from_secs(300);

const HOUR_MS: i64 = 3_600_000;

/// The role of the machine that suffers the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The leading master, which is also a node.
    Leader,
    /// Another master, which is also a node.
    Follower,
    /// A machine that is only a node.
    Node,
}

/// What the visitors of an application with a pod on the victim may notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visitors {
    /// No request fails.
    Unaffected,
    /// No request fails after this many seconds.
    Recover(u64),
}

/// A fault and its expected effects.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub(super) name: &'static str,
    pub(super) fault: Fault,
    /// The code that the status must report if the victim is a master; see [`Cell::code`].
    code: Code,
    /// What that problem's message or remedy must contain, in lower case.
    pub(super) fact: &'static str,
    pub(super) visitors: Visitors,
}

impl Row {
    /// Returns the time that the cluster has to heal after the fault.
    pub(super) fn heal_limit(&self) -> Duration {
        if matches!(self.fault, Fault::FullDisk(_)) { PRESSURE_PERIOD + HEAL_LIMIT } else { HEAL_LIMIT }
    }
}

const fn row(name: &'static str, fault: Fault, code: Code, fact: &'static str, visitors: Visitors) -> Row {
    Row { name, fault, code, fact, visitors }
}

const ROWS: &[Row] = &[
    row("disk-hung", Fault::StallDisk, Code::DiskStalled, "disk", Visitors::Unaffected),
    row("disk-slow", Fault::SlowDisk(3000), Code::DiskSlow, "disk", Visitors::Unaffected),
    row("disk-read-only", Fault::ReadOnlyDisk, Code::DiskFailed, "read-only", Visitors::Unaffected),
    row("disk-full", Fault::FullDisk(0), Code::DiskFull, "disk", Visitors::Recover(30)),
    row("disk-rolled-back", Fault::RollBackDisk, Code::MasterRolledBack, "rolled back", Visitors::Recover(30)),
    row("frozen", Fault::Freeze, Code::NodeUnreachable, "the machine is frozen.", Visitors::Recover(2)),
    row("runtime-hung", Fault::StallRuntime, Code::RuntimeStalled, "runtime", Visitors::Unaffected),
    row("clock-ahead", Fault::ShiftClock(24 * HOUR_MS), Code::ClockSkew, "clock", Visitors::Unaffected),
    row("clock-behind", Fault::ShiftClock(-24 * HOUR_MS), Code::ClockSkew, "clock", Visitors::Unaffected),
    row("6443-in", Fault::BlockPort(Inbound, 6443), Code::MasterPortClosed, "6443", Visitors::Unaffected),
    row("6443-out", Fault::BlockPort(Outbound, 6443), Code::MasterConnectionBlocked, "6443", Visitors::Unaffected),
    row("6444-in", Fault::BlockPort(Inbound, 6444), Code::MasterPortClosed, "6444", Visitors::Unaffected),
    row("6444-out", Fault::BlockPort(Outbound, 6444), Code::MasterCutOff, "6444", Visitors::Unaffected),
    row("8472-in", Fault::BlockPort(Inbound, 8472), Code::TunnelBlocked, "8472", Visitors::Recover(2)),
    row("8472-out", Fault::BlockPort(Outbound, 8472), Code::TunnelBlocked, "8472", Visitors::Recover(2)),
];

/// One fault on one victim. It is displayed as its name, such as `leader/disk-hung`.
#[derive(Clone, Copy, Debug)]
pub struct Cell {
    pub(super) victim: Victim,
    pub(super) row: Row,
}

impl Cell {
    /// Returns the code that the status must report.
    pub(super) fn code(&self) -> Code {
        match (self.victim, self.row.fault) {
            (Victim::Node, Fault::FullDisk(_)) => Code::DiskPressure,
            (Victim::Node, Fault::BlockPort(Outbound, 6443)) => Code::NodeUnreachable,
            _ => self.row.code,
        }
    }
}

impl std::fmt::Display for Cell {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let victim = format!("{:?}", self.victim).to_lowercase();
        write!(formatter, "{victim}/{}", self.row.name)
    }
}

/// Returns all cells, except those that would block a port that a node does not use.
pub fn all() -> Vec<Cell> {
    let mut cells = Vec::new();
    for &row in ROWS {
        cells.push(Cell { victim: Victim::Leader, row });
        cells.push(Cell { victim: Victim::Follower, row });
        if !matches!(row.fault, Fault::BlockPort(_, 6444) | Fault::BlockPort(Inbound, 6443)) {
            cells.push(Cell { victim: Victim::Node, row });
        }
    }
    cells
}
