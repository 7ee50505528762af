//! The problems that a node reports about itself.
//!
//! The kubelet and the proxy raise and clear them here. The kubelet sends them whole in an annotation of the Node, and
//! summarizes them in Node conditions whose reasons are their codes, as with Kubernetes' node-problem-detector.
//!
//! **Invariant:** only the checks `Disk`, `Runtime` and `Loop` can make the node not Ready. `Clock` makes the scheduler
//! prefer other nodes, `IngressPort` withdraws the node from Ingresses, and `ServicePort` from Services.
//! No taint or route depends on the others.

use std::time::Duration;

use base::health::{self, Progress, Stall};
use problem::{Code, Problem, node};

/// A check of a node, described by what it finds. One task raises and clears the problems of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeCheck {
    /// Pods do not reach the pods of other nodes.
    PodNetwork,
    /// Small packets pass between pods, but full-size ones do not.
    Mtu,
    /// Pods do not reach the cluster's DNS.
    Dns,
    /// The upstream name servers do not answer the queries of pods.
    UpstreamDns,
    /// Pods do not reach the API through the `kubernetes` Service.
    Api,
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
    Probe,
    /// Pods do not work correctly with the configuration of the container runtime.
    RuntimeConfiguration,
    /// The cgroups of pods cannot be set up.
    Cgroups,
    /// A pod or a program has a port of the built-in Ingress. The node's address is left out of the Ingresses' status.
    IngressPort,
    /// A pod or a program has a published port. The node's address is left out of that Service's status.
    ServicePort,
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
    /// The storage or the driver of a volume does not respond.
    Storage,
    /// The containers of a deleted pod cannot be stopped or removed.
    Termination,
    /// An assigned object is not processed, because it has crashed hactl.
    Quarantine,
    /// A background task has failed.
    Task,
    /// The machine ignores one of its own settings, or a default of the cluster.
    Settings,
    /// Memory is short.
    MemoryPressure,
    /// Disk space or inodes are short.
    DiskPressure,
    /// Process IDs are short.
    PidPressure,
}

impl NodeCheck {
    /// Returns the type of the Node condition that is True while this check has a problem.
    pub fn condition(self) -> &'static str {
        match self {
            Self::PodNetwork
            | Self::Mtu
            | Self::Service
            | Self::Conntrack
            | Self::Address
            | Self::Probe
            | Self::Firewall
            | Self::NetworkOverlap => node::POD_NETWORK,
            Self::Dns | Self::UpstreamDns => node::DNS,
            Self::Api | Self::MasterConnection => node::MASTER_CONNECTION,
            Self::IngressPort | Self::ServicePort | Self::Ingress => node::INGRESS,
            Self::Clock => node::CLOCK,
            Self::Disk | Self::Volume | Self::Storage => node::DISK,
            Self::Runtime | Self::RuntimeConfiguration | Self::Cgroups | Self::Termination => node::RUNTIME,
            Self::Loop | Self::Quarantine | Self::Task => node::TASK,
            Self::Settings => node::SETTINGS,
            Self::MemoryPressure => "MemoryPressure",
            Self::DiskPressure => "DiskPressure",
            Self::PidPressure => "PIDPressure",
        }
    }
}

impl health::Kind for NodeCheck {
    const TASK: Self = Self::Task;
}

/// A handle to the problems of one node. Clones share them.
pub type NodeProblemRegistry = health::Registry<NodeCheck>;

/// Watches the loop of the task `name`, which is wedged if one of its rounds takes longer than `limit`.
///
/// The node is then not Ready and hactl may be restarted, so `limit` must exceed the timeouts within a round.
pub fn watch_loop(problems: &NodeProblemRegistry, name: &str, limit: Duration) -> Progress {
    let rounds = Progress::default();
    let message = format!("the loop {name} of hactl does not advance");
    let problem = Problem::new(Code::LoopStalled, message, "Run `systemctl restart hactl` on that machine");
    problems.watch(name, &rounds, Stall { limit, kind: NodeCheck::Loop, problem });
    rounds
}
