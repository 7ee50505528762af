//! What a master knows about the wall clocks of the cluster, and whether its own is wrong.
//!
//! A clock is wrong if the clocks of a majority of the voters agree with each other and it differs from each of them.
//! A master with a wrong clock leaves renewals and ServiceAccount tokens to the others. It uses the majority's time
//! for its own certificates, for joins and for the API. `membership::clock_monitor` takes the readings.
//!
//! **Invariant:** without such a majority no clock counts as wrong, so clocks never disqualify all masters.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::RwLock;
use problem::{Code, Problem, Subject};
use rpc::clock::{self, ClockOffset, Reading};
use rpc::pb;
use tokio::time::Instant;
use tonic::Status;

/// Pause between two comparisons of the clocks.
pub const INTERVAL: Duration = Duration::from_secs(2);

/// Time for which a node's report of its clock is shown. The node repeats it every 20 s.
const NODE_REPORT_TTL: Duration = Duration::from_secs(45);
/// Maximum number of nodes whose reports are kept.
const MAX_NODE_REPORTS: usize = 32;

/// The refusal of a master with a wrong clock to sign a certificate or token.
#[derive(Debug, thiserror::Error)]
#[error("this master does not sign, because its clock differs from those of the other masters: use another master")]
pub struct WrongClock;

impl From<WrongClock> for Status {
    fn from(error: WrongClock) -> Self {
        Status::unavailable(error.to_string())
    }
}

/// The clock of one master.
#[derive(Debug)]
pub struct Sample {
    pub name: String,
    pub is_voter: bool,
    /// The milliseconds by which it is ahead of the local clock.
    pub offset_ms: i64,
}

/// The clocks of the masters that could be read, including the local one.
#[derive(Debug, Default)]
pub struct Survey {
    pub samples: Vec<Sample>,
    /// The number of all voters, whether or not they responded.
    pub voters: usize,
}

impl Survey {
    /// Returns by how much the clock at `offset_ms` is ahead of the majority's, or `None` if it is not wrong.
    fn error(&self, offset_ms: i64) -> Option<ClockOffset> {
        let voters = self.samples.iter().filter(|sample| sample.is_voter);
        let mut offsets = Vec::from_iter(voters.map(|sample| sample.offset_ms));
        offsets.sort_unstable();

        let differ = |a: i64, b: i64| ClockOffset(a.saturating_sub(b)).is_excessive();
        let quorum = self.voters / 2 + 1;
        let mut majorities = offsets.windows(quorum).filter(|group| !differ(group[0], group[quorum - 1])).peekable();
        let median = majorities.peek()?[quorum / 2];
        let is_wrong = majorities.flatten().all(|other| differ(*other, offset_ms));
        is_wrong.then_some(ClockOffset(offset_ms.saturating_sub(median)))
    }
}

/// Describes a wrong clock. The text follows the master's name.
pub fn describe(error: ClockOffset) -> String {
    format!("has a clock that is {error} those of the other masters, so it avoids leading")
}

/// Returns the problem of a wrong clock, without a subject.
pub fn skew_problem(message: String) -> Problem {
    Problem::new(Code::ClockSkew, message, clock::ADVICE)
}

#[derive(Debug, Default)]
struct Known {
    survey: Survey,
    /// The majority's clock, while the local one is wrong.
    correction: Option<Reading>,
    /// The offsets that nodes have reported, and when, by node name.
    nodes: BTreeMap<String, (ClockOffset, Instant)>,
}

/// The latest comparison of the cluster's clocks. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Clocks(Arc<RwLock<Known>>);

impl Clocks {
    /// Returns the local time, or the majority's while the local clock is wrong.
    pub fn now(&self) -> Timestamp {
        let correction = self.0.read().correction;
        correction.and_then(|reading| Timestamp::from_millisecond(reading.now_ms()).ok()).unwrap_or_else(Timestamp::now)
    }

    /// Checks that this master may sign certificates and tokens for others.
    ///
    /// # Errors
    /// Fails while its clock is wrong.
    pub fn check_signing(&self) -> Result<(), WrongClock> {
        if self.0.read().correction.is_some() { Err(WrongClock) } else { Ok(()) }
    }

    /// Returns true if the clocks of a majority of the voters can be read, which proves that they run.
    pub fn has_quorum(&self) -> bool {
        let known = self.0.read();
        known.survey.samples.iter().filter(|sample| sample.is_voter).count() > known.survey.voters / 2
    }

    /// Stores a survey that is relative to the local time `local_ms`. Returns the local clock's error, if it is wrong.
    pub fn update(&self, survey: Survey, local_ms: i64) -> Option<ClockOffset> {
        let error = survey.error(0);
        let mut known = self.0.write();
        known.survey = survey;
        known.correction = error.map(|error| Reading::new(local_ms.saturating_sub(error.0)));
        known.nodes.retain(|_, (_, reported)| reported.elapsed() < NODE_REPORT_TTL);
        error
    }

    /// Records by how much a node has found its clock to be ahead of the masters'. Ignores a small offset.
    pub fn record_node(&self, name: &str, offset: ClockOffset) {
        if !offset.is_excessive() {
            return;
        }
        let mut known = self.0.write();
        if known.nodes.len() < MAX_NODE_REPORTS || known.nodes.contains_key(name) {
            known.nodes.insert(name.to_owned(), (offset, Instant::now()));
        }
    }

    /// Returns a problem for each master with a wrong clock that does not report it in `members`. If no majority
    /// decides, the subjects are the masters whose clocks differ from that of `own_name`.
    pub fn skewed_masters(&self, own_name: &str, members: &[pb::MemberStatus]) -> Vec<Problem> {
        let has_reported = |name: &str| {
            let own = members.iter().filter_map(|member| member.status.as_ref()).filter(|status| status.name == name);
            own.flat_map(|status| &status.problems).any(|problem| problem.code == Code::ClockSkew.as_str())
        };

        let known = self.0.read();
        let mut problems = Vec::new();
        for Sample { name, offset_ms, .. } in &known.survey.samples {
            let own_offset = ClockOffset(offset_ms.saturating_neg());
            let message = match known.survey.error(*offset_ms) {
                Some(error) if !has_reported(name) => format!("master {name} {}", describe(error)),
                None if known.correction.is_none() && own_offset.is_excessive() => {
                    format!("the clock of master {own_name} is {own_offset} that of master {name}")
                }
                _ => continue,
            };
            problems.push(skew_problem(message).about(Subject::master(name)));
        }
        problems
    }

    /// Returns a problem for each node with a wrong clock that has no session. The others report it themselves.
    pub fn skewed_nodes(&self, nodes: &[pb::NodeSummary]) -> Vec<Problem> {
        let reports = self.0.read().nodes.clone();
        let unknown = control::object::header::NodeReadiness::Unknown.as_str();
        let problem = |node: &pb::NodeSummary| {
            let (offset, _) = reports.get(&node.name)?;
            let message = format!("node {}: its clock is {offset} the masters' clocks", node.name);
            Some(skew_problem(message).about(Subject::node(&node.name)))
        };
        nodes.iter().filter(|node| node.ready == unknown).filter_map(problem).collect()
    }
}
