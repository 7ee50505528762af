//! The problems that a node reports about itself. Each is a Node condition, as with Kubernetes' node-problem-detector.
//!
//! The kubelet and the proxy raise and clear them here. The kubelet writes the conditions and their Events, and
//! `hactl cluster status` prints those that are True.
//!
//! **Invariant:** only `Disk`, `Runtime` and `Loop` can make the node not Ready. `Clock` makes the scheduler prefer
//! other nodes. The other conditions only inform: no taint, eviction or route depends on them.

use std::time::Duration;

use base::health::{self, Progress, Stall};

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
    /// The process that serves Ingresses keeps failing.
    Ingress,
    /// hactl cannot add the exception for pod traffic to the host's firewall.
    Firewall,
    /// Another network of the machine lies in the range of the pods or of the Services.
    NetworkOverlap,
    /// The disk of the data directory or of the container runtime is slow, hangs or rejects writes.
    Disk,
    /// The container runtime hangs, or cannot start any container.
    Runtime,
    /// A loop of the kubelet or the proxy does not advance.
    Loop,
    /// The data of a volume that was provisioned on this node is missing.
    Volume,
    /// An assigned object is not processed, because it has crashed hactl.
    Quarantine,
    /// A background task has failed.
    Task,
}

impl health::Kind for NodeProblemType {
    const TASK: Self = Self::Task;
}

/// A handle to the problems of one node. Clones share them.
pub type NodeProblemRegistry = health::Registry<NodeProblemType>;

/// Watches the loop of the task `name`, which is wedged if one of its rounds takes longer than `limit`.
///
/// The node is then not Ready and hactl may be restarted, so `limit` must exceed the timeouts within a round.
pub fn watch_loop(problems: &NodeProblemRegistry, name: &str, limit: Duration) -> Progress {
    let rounds = Progress::default();
    let message = format!("the loop {name} of hactl does not advance; restart hactl (systemctl restart hactl)");
    problems.watch(name, &rounds, Stall { limit, kind: NodeProblemType::Loop, reason: "LoopStalled", message });
    rounds
}
