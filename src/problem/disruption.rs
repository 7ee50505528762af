//! The rule for stopping a pod that nobody has asked to stop. The leader applies it in `control::failover::gate`, and a
//! node under pressure applies it alone.

use std::fmt;

/// What is known about one intended disruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// Whether a second observer or a second measurement agrees.
    pub is_confirmed: bool,
    /// Whether something could serve in the pod's place, or its stop relieves a shortage.
    pub helps: bool,
    /// Whether the disruptions in flight leave capacity for this one.
    pub is_within_limit: bool,
}

impl Proposal {
    /// Decides whether the disruption may begin.
    ///
    /// # Errors
    /// Returns the most lasting reason against it.
    pub fn check(self) -> Result<(), Refusal> {
        if !self.helps {
            Err(Refusal::NoGain)
        } else if !self.is_confirmed {
            Err(Refusal::Unconfirmed)
        } else if !self.is_within_limit {
            Err(Refusal::OverLimit)
        } else {
            Ok(())
        }
    }
}

/// Why a pod is not stopped now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The stop would improve nothing.
    NoGain,
    /// The observer may be wrong.
    Unconfirmed,
    /// Too much is disrupted already.
    OverLimit,
}

/// Formats the reason as a clause.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoGain => "nothing would serve better in its place",
            Self::Unconfirmed => "no second observation confirms the gain",
            Self::OverLimit => "too much of the cluster is disrupted already",
        })
    }
}

/// The start of `status.message` of a pod that its node has evicted to relieve a pressure, as in Kubernetes.
pub const PRESSURE_MESSAGE: &str = "The node was low on resource";
/// The end of that message if the pod only had to make room. Its replacement does not wait.
pub const BYSTANDER_MESSAGE: &str = "The pod did not cause the shortage.";
