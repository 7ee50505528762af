//! Decides what a drain does with one pod. It is pure; `pod` reads its input. The first row that applies counts.
//!
//! | A pod that | Reboot | Removal |
//! |---|---|---|
//! | is a DaemonSet's | stays | stays, and ends with the machine |
//! | has local data that its owner has not given up | stays, unless the boot erases all of it | **blocks** |
//! | has no controller that would replace it elsewhere | stays | blocks, unless it is `safe-to-evict` |
//! | ignores the cordon, or serves its node for an operator | stays | stays, and ends with the machine |
//! | has failed to move | stays, unless a budget needs it | blocks |
//! | has opted out of moves, or fits nowhere else | stays, unless a budget needs it | is evicted |
//! | may overlap, and its replacement can start now | moves | moves |
//! | any other | is evicted | is evicted |

use std::fmt;

use objects::local_data::LocalData;

/// Why a node is drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The machine comes back with its disks.
    Reboot,
    /// The machine and its disks are deleted.
    Removal,
}

/// An unfinished pod of the drained node.
#[derive(Clone, Debug, Default)]
pub(super) struct PodFacts {
    pub is_daemon: bool,
    /// Its local data, the most lasting first. It is empty if the pod may overlap, which gives that up.
    pub data: Vec<LocalData>,
    /// Whether a controller would create its replacement on another node.
    pub is_replaced: bool,
    /// Whether it is terminating, or its owner has annotated it as `safe-to-evict`.
    pub is_given_up: bool,
    /// Whether it was created after the cordon, as its replacement would be.
    pub ignores_cordon: bool,
    /// Whether an operator has created it for this node.
    pub serves_node: bool,
    /// Why its workload's last move has failed, if that was during this operation.
    pub failure: Option<String>,
    pub has_opted_out: bool,
    pub room: Room,
}

/// Whether another node has room for a pod's replacement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Room {
    #[default]
    None,
    /// Yes, when the pod has stopped.
    Afterwards,
    /// Yes, while the pod still runs, and that is allowed.
    Beside,
}

/// What a drain does with a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    /// It stops only when its replacement is available.
    Move,
    /// It stops, and is then replaced.
    Evict,
    /// It stops with the machine.
    Stay(Reason),
    /// The machine must not be removed.
    Block(Reason),
}

/// Why a pod does not leave its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Daemon,
    Data(LocalData),
    NoController,
    IgnoresCordon,
    ServesNode,
    FailedToMove(String),
    OptedOut,
    NoRoom,
}

impl Reason {
    /// Returns whether the pod's eviction would lose nothing.
    pub fn is_evictable(&self) -> bool {
        matches!(self, Self::FailedToMove(_) | Self::OptedOut | Self::NoRoom)
    }

    /// Adds the annotation with which the pod would leave to another remedy.
    pub fn or_opt_out(&self, remedy: String) -> String {
        let Self::Data(data) = self else { return remedy };
        match data.opt_out() {
            Some(annotation) => format!("{remedy}, or give up that data with the pod annotation `{annotation}`"),
            None => remedy,
        }
    }
}

/// Formats the reason as a clause about the pod.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Daemon => f.write_str("it belongs to a DaemonSet"),
            Self::Data(data) => data.fmt(f),
            Self::NoController => f.write_str("no controller would replace it on another node"),
            Self::IgnoresCordon => f.write_str("it ignores the cordon"),
            Self::ServesNode => f.write_str("its operator has created it for this node"),
            Self::FailedToMove(message) => f.write_str(message),
            Self::OptedOut => f.write_str("it has opted out of moves"),
            Self::NoRoom => f.write_str("it fits on no other node"),
        }
    }
}

/// Returns what the drain does with a pod.
pub(super) fn decide(pod: &PodFacts, purpose: Purpose) -> Disposition {
    let is_reboot = purpose == Purpose::Reboot;
    let keep = if is_reboot { Disposition::Stay } else { Disposition::Block };

    if pod.is_daemon {
        return Disposition::Stay(Reason::Daemon);
    }
    if let Some(data) = pod.data.iter().find(|data| !is_reboot || data.outlasts_reboot()) {
        return keep(Reason::Data(data.clone()));
    }
    if !pod.is_replaced {
        return if !is_reboot && pod.is_given_up { Disposition::Evict } else { keep(Reason::NoController) };
    }
    if pod.ignores_cordon {
        return Disposition::Stay(Reason::IgnoresCordon);
    }
    if pod.serves_node {
        return Disposition::Stay(Reason::ServesNode);
    }
    if let Some(message) = &pod.failure {
        return keep(Reason::FailedToMove(message.clone()));
    }

    match pod.room {
        _ if pod.has_opted_out && is_reboot => Disposition::Stay(Reason::OptedOut),
        Room::None if is_reboot => Disposition::Stay(Reason::NoRoom),
        Room::Beside if !pod.has_opted_out => Disposition::Move,
        Room::None | Room::Afterwards | Room::Beside => Disposition::Evict,
    }
}

#[cfg(test)]
mod tests {
    use super::Disposition::{Block, Evict, Move, Stay};
    use super::*;

    #[test]
    fn the_first_row_that_applies_counts() {
        let replica = || PodFacts { is_replaced: true, room: Room::Beside, ..PodFacts::default() };
        let bare = || PodFacts { is_replaced: false, ..replica() };
        let name = || "v".to_owned();
        let memory = || LocalData::Memory(name());
        let failed = || Reason::FailedToMove(name());

        let mut rows = vec![
            (PodFacts { is_daemon: true, data: vec![memory()], ..bare() }, Stay(Reason::Daemon), Stay(Reason::Daemon)),
            (
                PodFacts { data: vec![memory()], room: Room::Afterwards, ..replica() },
                Evict,
                Block(Reason::Data(memory())),
            ),
            (bare(), Stay(Reason::NoController), Block(Reason::NoController)),
            (PodFacts { is_given_up: true, ..bare() }, Stay(Reason::NoController), Evict),
            (PodFacts { ignores_cordon: true, ..replica() }, Stay(Reason::IgnoresCordon), Stay(Reason::IgnoresCordon)),
            (PodFacts { serves_node: true, ..replica() }, Stay(Reason::ServesNode), Stay(Reason::ServesNode)),
            (PodFacts { failure: Some(name()), ..replica() }, Stay(failed()), Block(failed())),
            (PodFacts { has_opted_out: true, ..replica() }, Stay(Reason::OptedOut), Evict),
            (PodFacts { room: Room::None, ..replica() }, Stay(Reason::NoRoom), Evict),
            (replica(), Move, Move),
            (PodFacts { room: Room::Afterwards, ..replica() }, Evict, Evict),
        ];
        for data in
            [LocalData::Claim(name()), LocalData::HostPath(name()), LocalData::Volume(name()), LocalData::Declared]
        {
            let pod = PodFacts { data: vec![data.clone()], is_given_up: true, serves_node: true, ..bare() };
            let reason = Reason::Data(data);
            assert!(!reason.is_evictable());
            rows.push((pod, Stay(reason.clone()), Block(reason)));
        }

        for (pod, before_reboot, before_removal) in rows {
            assert_eq!(decide(&pod, Purpose::Reboot), before_reboot, "{pod:?}");
            assert_eq!(decide(&pod, Purpose::Removal), before_removal, "{pod:?}");
        }
    }
}
