//! The problems that a node reports about itself. Each is a Node condition, as with Kubernetes' node-problem-detector.
//!
//! The kubelet and the proxy raise and clear them here. The kubelet writes the conditions and their Events, and
//! `hactl cluster status` prints those that are True.
//!
//! **Invariant:** these conditions only inform. No taint, eviction or route depends on them.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// Longer messages are truncated, so that the Node object stays small.
const MAX_MESSAGE_BYTES: usize = 1000;

macro_rules! problem_types {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The type of a Node condition that hactl owns. One task raises and clears each type.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum NodeProblemType {
            $($(#[$doc])* $name,)*
        }

        impl NodeProblemType {
            /// All types.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the `type` of the condition, which ends in `Problem`.
            pub fn condition(self) -> &'static str {
                match self {
                    $(Self::$name => concat!(stringify!($name), "Problem"),)*
                }
            }
        }
    };
}

problem_types! {
    /// Pods do not reach the pods of other nodes.
    PodNetwork,
    /// Small packets pass between pods, but full-size ones do not.
    MTU,
    /// Pods do not reach the cluster's DNS.
    DNS,
    /// The upstream name servers do not answer the queries of pods.
    UpstreamDNS,
    /// Pods do not reach the API through the `kubernetes` Service.
    APIAccess,
    /// Pods do not reach other pods through a ClusterIP.
    Service,
    /// The node does not reach some of the masters.
    MasterConnection,
    /// The node's clock differs from the masters'.
    Clock,
    /// The kernel's connection tracking table is full.
    Conntrack,
    /// The node has no address at which other machines can reach it.
    Address,
    /// The probe that checks the pod network cannot run.
    NetworkCheck,
    /// Pods do not work correctly with the configuration of the node's Docker Engine.
    DockerConfiguration,
    /// A pod or a program has a port of the built-in Ingress. The node's address is left out of the Ingresses' status.
    IngressPort,
    /// hactl cannot add the exception for pod traffic to the host's firewall.
    Firewall,
    /// Another network of the machine lies in the range of the pods or of the Services.
    NetworkOverlap,
    /// An assigned object is not processed, because it has crashed hactl.
    Quarantine,
}

/// The details of a raised problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProblem {
    /// The cause in CamelCase. It is the reason of the condition and of the Event.
    pub reason: &'static str,
    /// A description of the cause and of how to fix it.
    pub message: String,
}

/// The problems that a node currently reports, by condition type.
pub type ActiveNodeProblems = BTreeMap<NodeProblemType, NodeProblem>;

/// A handle to the problems of one node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct NodeProblemRegistry(watch::Sender<ActiveNodeProblems>);

impl NodeProblemRegistry {
    /// Sets the condition to True. Repeating a call costs nothing, but every new message is a write of the Node and an
    /// Event, so the message must not contain a counter or a time. It should not name this node: equal messages are
    /// grouped.
    pub fn raise(&self, kind: NodeProblemType, reason: &'static str, message: impl Into<String>) {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        let problem = NodeProblem { reason, message };
        self.0.send_if_modified(|raised| raised.insert(kind, problem.clone()) != Some(problem));
    }

    /// Sets the condition to False if it is True.
    pub fn clear(&self, kind: NodeProblemType) {
        self.0.send_if_modified(|raised| raised.remove(&kind).is_some());
    }

    /// Returns a receiver that is notified of every change.
    pub fn subscribe(&self) -> watch::Receiver<ActiveNodeProblems> {
        self.0.subscribe()
    }
}
