//! What the mesh has found, for the masters, the operator and the elections of floating addresses.

use rpc::link::Standing;
use rpc::pb;

/// The maximum length of each list of faults.
pub const MAX_REPORTED_FAULTS: usize = 16;

/// The current findings of one node. The default means that its mesh does not run.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Observations {
    /// The report for the leader, which covers both families.
    #[prost(message, optional, tag = "1")]
    pub report: Option<pb::PathReport>,
    /// The faults over IPv4.
    #[prost(message, repeated, tag = "2")]
    pub primary: Vec<pb::PathFault>,
    /// The faults over IPv6 of nodes that respond over IPv4.
    #[prost(message, repeated, tag = "3")]
    pub secondary: Vec<pb::PathFault>,
    /// Whether most paths have been faulty for a while, so that the cause is probably this node.
    #[prost(bool, tag = "4")]
    pub doubts_itself: bool,
    /// Whether that has happened repeatedly.
    #[prost(bool, tag = "5")]
    pub is_unsteady: bool,
    /// Whether most paths show at least the first signs of a fault.
    #[prost(bool, tag = "6")]
    pub may_be_faulty: bool,
}

impl Observations {
    /// Combines the findings with the leader's verdict in `own`, this node's item of the feed.
    ///
    /// The verdict on a node that is not Ready is left out: its hactl, disk or runtime fails, which does not affect
    /// the connections that it forwards.
    pub fn standing(&self, own: Option<&pb::NodeNetwork>) -> Standing {
        if self.doubts_itself {
            Standing::Faulty
        } else if self.is_unsteady || self.may_be_faulty || own.is_some_and(|node| node.ready && node.last_choice) {
            Standing::LastChoice
        } else {
            Standing::Sound
        }
    }
}
