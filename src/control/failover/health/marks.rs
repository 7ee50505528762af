//! The part of the model's memory that a Node stores: its penalty, and the taints that make it the last choice. A
//! kubelet may change none of them.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint};
use objects::kinds::PENALTY;
use objects::typed;
use problem::damping::Penalty;
use state::{Key, Record, State};

use super::verdict::{DEGRADED, UNSTEADY};
use crate::failover::health::taints::taints_of;
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::NodeHeader;
use crate::object::{record, write};
use crate::{ReconcileContext, WriteBatch};

/// Why a machine is degraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Degradation {
    /// Other nodes do not reach it over the pod network.
    Unreachable,
    /// Only small packets pass between it and other nodes.
    LargePackets,
    /// Many packets are lost between it and other nodes.
    Loss,
    /// Its kubelet reports a slow disk.
    SlowDisk,
    /// Its pods were isolated a moment ago, and are reachable again.
    Recovering,
}

impl Degradation {
    /// Reads the value of a Node's [`DEGRADED`] taint, without decoding the object.
    pub fn of(node: &Record) -> Option<Self> {
        let header = NodeHeader::new(node);
        if !header.taints_json().contains(DEGRADED) {
            return None;
        }
        let value = header.taints().into_iter().find(|taint| taint.key == DEGRADED)?.value?;
        let all = [Self::Unreachable, Self::LargePackets, Self::Loss, Self::SlowDisk, Self::Recovering];
        all.into_iter().find(|cause| cause.as_str() == value)
    }

    /// Returns whether the machine's pods are of no use to other nodes, even if its Node is Ready.
    pub(crate) fn isolates_pods(self) -> bool {
        matches!(self, Self::Unreachable | Self::LargePackets)
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::LargePackets => "large-packets",
            Self::Loss => "packet-loss",
            Self::SlowDisk => "slow-disk",
            Self::Recovering => "recovering",
        }
    }

    /// Describes the cause as a clause about the machine.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Unreachable => "other nodes do not reach it over the pod network",
            Self::LargePackets => "small packets pass between it and other nodes, but full-sized ones do not",
            Self::Loss => "many packets are lost between it and other nodes",
            Self::SlowDisk => "its disk is slow",
            Self::Recovering => "its network has only just recovered",
        }
    }
}

/// What a Node stores of the model's memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The annotation [`PENALTY`], or an empty string.
    pub(super) penalty: String,
    pub(super) is_unsteady: bool,
    pub(super) degradation: Option<Degradation>,
}

impl Marks {
    pub(super) fn of(node: &Record) -> Self {
        let header = NodeHeader::new(node);
        Self {
            penalty: header.penalty().to_owned(),
            is_unsteady: header.taints_json().contains(UNSTEADY) && header.has_taint(UNSTEADY),
            degradation: Degradation::of(node),
        }
    }

    pub(super) fn set_penalty(&mut self, value: f64, at: Timestamp) {
        self.penalty = format!("{value:.2} at {at:.0}");
    }

    /// Returns the penalty on a clock that starts at the returned time, or `None` if it is absent or damaged.
    pub(super) fn parse_penalty(&self) -> Option<(Penalty, Timestamp)> {
        let (value, at) = self.penalty.split_once(" at ")?;
        Some((Penalty::restore(value.parse().ok()?, self.is_unsteady, Duration::ZERO), at.parse().ok()?))
    }

    /// Returns the intent that stores these marks on the Node `name`, with an Event for each taint that changes.
    pub(super) fn store(&self, state: &State, name: &str, cx: &mut ReconcileContext) -> Option<WriteBatch> {
        let key = Key::node(name);
        let current = state.get(&key)?;
        let before = Self::of(current);
        // A damaged Node cannot be updated. The node lifecycle controller reports it.
        let mut typed_node = record::read_or_skip::<Node>(current)?;
        let node = typed_node.edit();
        if self.penalty.is_empty() {
            typed::remove_annotation(&mut node.metadata, PENALTY);
        } else {
            typed::set_annotation(&mut node.metadata, PENALTY, self.penalty.as_str());
        }

        let mut taints = taints_of(node).to_vec();
        let mut events = Vec::new();
        if self.is_unsteady != before.is_unsteady {
            taints.retain(|taint| taint.key != UNSTEADY);
            if self.is_unsteady {
                taints.push(last_choice_taint(UNSTEADY, None, cx));
                events.push((EventType::Warning, "NodeUnsteady", format!("Node {name} has failed repeatedly")));
            } else {
                events.push((EventType::Normal, "NodeSteady", format!("Node {name} is steady again")));
            }
        }
        if self.degradation != before.degradation {
            taints.retain(|taint| taint.key != DEGRADED);
            if let Some(cause) = self.degradation {
                taints.push(last_choice_taint(DEGRADED, Some(cause.as_str()), cx));
                events.push((
                    EventType::Warning,
                    "NodeDegraded",
                    format!("Node {name} is degraded: {}", cause.describe()),
                ));
            } else {
                events.push((EventType::Normal, "NodeNotDegraded", format!("Node {name} is no longer degraded")));
            }
        }
        node.spec.get_or_insert_default().taints = if taints.is_empty() { None } else { Some(taints) };

        let mut object = typed_node.changed()?;
        let mut batch = write::update_spec(&key, current, &mut object, cx)?;
        for (event_type, reason, message) in events {
            let spec = EventSpec { component: "node-controller", event_type, reason, message: &message };
            batch = batch.and(event::record_event(state, &object, &spec, cx));
        }
        Some(batch)
    }
}

fn last_choice_taint(key: &str, value: Option<&str>, cx: &ReconcileContext) -> Taint {
    Taint {
        key: key.to_owned(),
        effect: "PreferNoSchedule".to_owned(),
        time_added: Some(typed::time(cx.now)),
        value: value.map(str::to_owned),
    }
}
