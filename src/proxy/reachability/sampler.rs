//! Judges the paths to a few nodes by full-sized packets and by their loss, in each direction. Pure.
//!
//! A sample is a small and a full-sized request. The first gets a small response, and the second both a small and a
//! full-sized one. A sample without any response says nothing about loss: the node may be down or stalled, or may not
//! know these messages.

use std::collections::BTreeMap;

use objects::ip::IpFamily;
use rpc::pb::path_fault::{Direction, Kind};

use super::peer::NodeId;

/// A path without recent loss gets one sample in this many rounds.
pub const IDLE_ROUNDS: u64 = 3;
/// The samples per round of a path with recent loss.
const SAMPLES_PER_ROUND: usize = 2;
/// A sample is judged after this many rounds. Unlike time, rounds do not pass while this node is stalled.
const RESPONSE_ROUNDS: u64 = 7;
/// No further path is watched beyond this number, except those to neighbours.
const MAX_PATHS: usize = 16;
/// All nodes watch a faulty one, so they take turns in groups of about this size.
const WATCHERS_PER_ROUND: u64 = 32;
/// A lost packet adds this to the score and a delivered one subtracts 1, so the score grows above 6 % loss.
const LOSS_WEIGHT: u32 = 16;
/// A path with this score may be about to become faulty.
const WARNING_SCORE: u32 = 3 * LOSS_WEIGHT;
const FAULT_SCORE: u32 = 12 * LOSS_WEIGHT;
const MAX_SCORE: u32 = 16 * LOSS_WEIGHT;
/// An alert keeps a path watched for this many samples.
const SAMPLES_AFTER_ALERT: u32 = 48;
/// This many losses in a row mean that no full-sized packet passes.
const BLACK_HOLE_LOSSES: u32 = 12;
/// A path is silent after this many samples in a row without any response.
const SILENT_SAMPLES: u32 = 24;

/// One of the three responses to a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The response to the small request.
    Small,
    /// The small response to the full-sized request.
    Receipt,
    /// The full-sized response to the full-sized request.
    Large,
}

/// Which [`Part`]s have arrived.
type Parts = [bool; 3];

/// A sample to send in each family.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The node to send it to.
    pub id: NodeId,
    /// Identifies the sample in its responses.
    pub sequence: u64,
    /// Whether to try [`super::TRANSLATED_PORT`].
    pub is_translated: bool,
}

struct Pending {
    id: NodeId,
    round: u64,
    primary: Parts,
    secondary: Parts,
}

/// A cumulative sum test (CUSUM) of the loss in one direction.
#[derive(Default)]
struct Loss {
    score: u32,
    in_a_row: u32,
    fault: Option<Kind>,
}

impl Loss {
    fn record(&mut self, is_delivered: bool) {
        if is_delivered {
            // A few packets disprove a black hole, but it takes many to disprove a rate of loss.
            let credit = if self.fault == Some(Kind::LargePackets) { LOSS_WEIGHT / 2 } else { 1 };
            self.score = self.score.saturating_sub(credit);
            self.in_a_row = 0;
        } else {
            self.score = MAX_SCORE.min(self.score + LOSS_WEIGHT);
            self.in_a_row = self.in_a_row.saturating_add(1);
        }

        if self.score == 0 {
            self.fault = None;
        } else if self.in_a_row >= BLACK_HOLE_LOSSES {
            self.fault = Some(Kind::LargePackets);
        } else if self.score >= FAULT_SCORE && self.fault.is_none() {
            self.fault = Some(Kind::Loss);
        }
    }
}

/// The path to one node in one family.
#[derive(Default)]
struct Quality {
    outbound: Loss,
    inbound: Loss,
    silent_samples: u32,
}

impl Quality {
    fn record(&mut self, [small, receipt, large]: Parts) {
        if !(small || receipt || large) {
            self.silent_samples = self.silent_samples.wrapping_add(1);
            if self.is_silent() {
                self.outbound = Loss::default();
                self.inbound = Loss::default();
            }
            return;
        }

        self.silent_samples = 0;
        self.outbound.record(receipt || large);
        if receipt {
            self.inbound.record(large);
        }
    }

    fn is_silent(&self) -> bool {
        self.silent_samples >= SILENT_SAMPLES
    }

    fn has_recent_loss(&self) -> bool {
        self.outbound.score > 0 || self.inbound.score > 0
    }

    fn has_warning(&self) -> bool {
        self.outbound.score.max(self.inbound.score) >= WARNING_SCORE
    }

    fn fault(&self) -> Option<(Kind, Direction)> {
        [Kind::LargePackets, Kind::Loss].into_iter().find_map(|kind| {
            match (self.outbound.fault == Some(kind), self.inbound.fault == Some(kind)) {
                (true, true) => Some((kind, Direction::Both)),
                (true, false) => Some((kind, Direction::Outbound)),
                (false, true) => Some((kind, Direction::Inbound)),
                (false, false) => None,
            }
        })
    }
}

#[derive(Default)]
struct Path {
    primary: Quality,
    secondary: Quality,
    /// The samples that an alert still asks for.
    requested: u32,
}

impl Path {
    fn is_watched(&self) -> bool {
        self.requested > 0 || self.primary.has_recent_loss() || self.secondary.has_recent_loss()
    }
}

/// The kind and direction of the fault of each faulty path.
pub type Faults = BTreeMap<NodeId, (Kind, Direction)>;

/// The samples of one node. Its memory and its rate of packets are bounded.
#[derive(Default)]
pub struct Sampler {
    paths: BTreeMap<NodeId, Path>,
    pending: BTreeMap<u64, Pending>,
    sequence: u64,
}

impl Sampler {
    /// Forgets the nodes that `is_known` rejects.
    pub fn retain(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.paths.retain(|id, _| is_known(*id));
        self.pending.retain(|_, sample| is_known(sample.id));
    }

    /// Watches the path to a node that an alert has named, if there is room.
    pub fn watch(&mut self, id: NodeId) {
        if let Some(path) = self.admit(id) {
            path.requested = SAMPLES_AFTER_ALERT;
        }
    }

    /// Returns the node to which a sample was sent, until that sample is judged.
    pub fn recipient(&self, sequence: u64) -> Option<NodeId> {
        self.pending.get(&sequence).map(|sample| sample.id)
    }

    /// Records a response. Late and unknown ones are ignored.
    pub fn record(&mut self, sequence: u64, family: IpFamily, part: Part) {
        if let Some(sample) = self.pending.get_mut(&sequence) {
            let parts = if family == IpFamily::V4 { &mut sample.primary } else { &mut sample.secondary };
            parts[part as usize] = true;
        }
    }

    /// Judges the samples that are due, and returns those to send: to `neighbours`, to the watched ones of all `peers`
    /// nodes, and to `rotating`.
    pub fn start_round(
        &mut self,
        round: u64,
        neighbours: &[NodeId],
        rotating: Option<NodeId>,
        peers: usize,
    ) -> Vec<Sample> {
        self.judge(round);
        self.paths.retain(|id, path| path.is_watched() || neighbours.contains(id));
        for id in neighbours {
            self.paths.entry(*id).or_default();
        }

        let has_turn = round.is_multiple_of(1 + peers as u64 / WATCHERS_PER_ROUND);
        let mut targets = Vec::from_iter(rotating.filter(|id| !self.paths.contains_key(id)));
        for (id, path) in &self.paths {
            if path.is_watched() && (has_turn || neighbours.contains(id)) {
                targets.extend([*id; SAMPLES_PER_ROUND]);
            } else if !path.is_watched() && round.is_multiple_of(IDLE_ROUNDS) {
                targets.push(*id);
            }
        }
        targets.into_iter().map(|id| self.start_sample(id, round)).collect()
    }

    /// Returns the paths that lose packets of `family`.
    pub fn faults(&self, family: IpFamily) -> Faults {
        let fault = |path: &Path| if family == IpFamily::V4 { path.primary.fault() } else { path.secondary.fault() };
        self.paths.iter().filter_map(|(id, path)| Some((*id, fault(path)?))).collect()
    }

    /// Returns the nodes whose paths have lost several packets lately, which need not amount to a fault.
    pub fn warnings(&self) -> impl Iterator<Item = NodeId> {
        let paths = self.paths.iter().filter(|(_, path)| path.primary.has_warning() || path.secondary.has_warning());
        paths.map(|(id, _)| *id)
    }

    /// Returns the nodes that respond to samples over IPv4 only.
    pub fn without_ipv6(&self) -> impl Iterator<Item = NodeId> {
        self.paths.iter().filter(|(_, path)| path.secondary.is_silent()).map(|(id, _)| *id)
    }

    fn admit(&mut self, id: NodeId) -> Option<&mut Path> {
        if self.paths.len() < MAX_PATHS { Some(self.paths.entry(id).or_default()) } else { self.paths.get_mut(&id) }
    }

    fn start_sample(&mut self, id: NodeId, round: u64) -> Sample {
        self.sequence += 1;
        self.pending.insert(self.sequence, Pending { id, round, primary: [false; 3], secondary: [false; 3] });
        // While there is no response, three rounds of four try the other port.
        let is_translated =
            self.paths.get(&id).is_some_and(|path| path.primary.silent_samples > 0) && !round.is_multiple_of(4);
        Sample { id, sequence: self.sequence, is_translated }
    }

    fn judge(&mut self, round: u64) {
        while let Some(entry) = self.pending.first_entry()
            && entry.get().round + RESPONSE_ROUNDS <= round
        {
            let sample = entry.remove();
            let Some(path) = self.admit(sample.id) else { continue };
            path.requested = path.requested.saturating_sub(1);
            path.primary.record(sample.primary);
            if sample.primary.contains(&true) {
                path.secondary.record(sample.secondary);
            } else if path.primary.is_silent() {
                *path = Path { primary: std::mem::take(&mut path.primary), ..Path::default() };
            }
        }
    }
}
