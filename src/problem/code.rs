//! The codes of all problems. Each has a section in `docs/runbooks/troubleshooting.md`.
//!
//! **Invariant:** a code is never renamed, because alerts and scripts select it.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Severity;

/// What a code is about. Each group is a chapter of the troubleshooting guide.
enum Group {
    /// A workload, a claim, a Service or a route.
    Application,
    /// The cluster as a whole, or a machine as the others see it.
    Cluster,
    /// What both a master and a node can report about themselves.
    Machine,
    /// What only a master reports.
    Master,
    /// What only a node reports.
    Node,
}

macro_rules! codes {
    ($($group:ident { $($(#[$doc:meta])* $name:ident: $severity:ident,)* })*) => {
        /// The stable name of one cause. Causes with the same remedy share a code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $($($(#[$doc])* $name,)*)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$($(Self::$name,)*)*];

            /// Returns the name of the variant, as in JSON, metric labels and the reasons of Node conditions.
            pub fn as_str(self) -> &'static str {
                match self {
                    $($(Self::$name => stringify!($name),)*)*
                }
            }

            /// Returns the usual severity. A detector that knows the harm may choose another.
            pub fn severity(self) -> Severity {
                match self {
                    $($(Self::$name => Severity::$severity,)*)*
                }
            }

            fn group(self) -> Group {
                match self {
                    $($(Self::$name)|* => Group::$group,)*
                }
            }
        }
    };
}

codes! {
    Application {
        /// A pod is on a node that is not Ready, or waits for one.
        NodeFailure: Outage,
        /// An object is in an ordinary start or rollout.
        Starting: Notice,
        /// The workload behind a route wants no pods.
        ScaledToZero: Notice,
        /// A Deployment is paused, so changes to its pod template are not rolled out.
        DeploymentPaused: Notice,
        /// A pod has not been created or become Ready for a long time, and nothing has failed.
        SlowStart: Warning,
        /// A workload waits for another, which `hactl.io/start-after` names.
        StartOrder: Warning,
        /// A rollout has stopped, and no pod explains it.
        ProgressDeadlineExceeded: Warning,
        /// A deleted object has not gone.
        StuckTerminating: Warning,
        /// A ResourceQuota rejects the pods of a workload.
        QuotaExceeded: Outage,
        /// Validation or admission rejects the pods of a workload.
        FailedCreate: Outage,
        /// No node can take a pod.
        Unschedulable: Outage,
        /// An image cannot be pulled.
        ErrImagePull: Outage,
        /// A container refers to a missing ConfigMap, Secret or key, or violates its security context.
        CreateContainerConfigError: Outage,
        /// The container runtime cannot start a container or a sandbox.
        CannotStart: Outage,
        /// A container has exited, but should not have.
        ContainerCrashed: Outage,
        /// A container was killed for lack of memory.
        OOMKilled: Outage,
        /// A liveness, startup or readiness probe fails.
        ProbeFailed: Outage,
        /// A node has evicted, rejected or stopped a pod.
        PodFailed: Warning,
        /// A Job has failed, and no pod explains it.
        JobFailed: Warning,
        /// A volume cannot be attached or mounted.
        FailedMount: Outage,
        /// A pod waits for a volume that another node has not released.
        VolumeInUse: Outage,
        /// A CSI driver has not carried out a request to attach or detach a volume.
        AttachmentPending: Outage,
        /// A pod refers to a PersistentVolumeClaim that does not exist.
        MissingClaim: Outage,
        /// A PersistentVolumeClaim has no volume.
        UnboundClaim: Warning,
        /// An autoscaler cannot read its metrics or scale its target.
        CannotScale: Warning,
        /// An autoscaler wants more pods than its maximum.
        TooManyReplicas: Warning,
        /// None of the pods of a Service is Ready.
        NoReadyPod: Outage,
        /// The selector of a Service matches no pod.
        NoMatchingPod: Outage,
        /// A Service has neither a selector nor endpoints, or no pod of its IP family.
        NoEndpoints: Outage,
        /// A Service sends to a port that its pods do not declare or listen on.
        WrongTargetPort: Outage,
        /// A Service of type LoadBalancer has no address.
        NoAddress: Warning,
        /// Many requests to a Service get a status of 500 or above.
        ServerErrors: Degraded,
        /// A route refers to a Service, or a port of one, that does not exist.
        MissingService: Outage,
        /// The class of an Ingress or a Gateway does not exist.
        MissingClass: Outage,
        /// A route names no Gateway, or one that does not exist.
        MissingGateway: Outage,
        /// An Ingress, a Gateway or a route is rejected in whole or in part, or no controller has accepted it.
        NotAccepted: Outage,
        /// An older object already serves the host or the path of an Ingress.
        HostConflict: Outage,
        /// A Secret that an Ingress or a Gateway needs is missing or cannot be used.
        InvalidSecret: Outage,
        /// ACME has not issued the certificate of a site.
        CertificateNotIssued: Outage,
        /// The certificate of a site is about to expire.
        CertificateExpiring: Warning,
        /// The certificate of a site has expired.
        CertificateExpired: Outage,
        /// An object was not checked, because it is new or unreadable, or its namespace is too large.
        NotDiagnosed: Warning,
    }

    Cluster {
        /// Too few masters respond to elect a leader.
        QuorumLost: Outage,
        /// A majority of the masters responds, but none leads.
        NoLeader: Outage,
        /// A test write was not committed.
        WritesFailing: Outage,
        /// A master does not respond.
        MasterUnreachable: Degraded,
        /// A node has stopped sending heartbeats.
        NodeUnreachable: Degraded,
        /// A node reports that it is not Ready, and no other problem explains it.
        NodeNotReady: Degraded,
        /// A node is stored as Ready, but is connected to no master.
        NodeDisconnected: Warning,
        /// A node has announced a restart of hactl, and is not back yet.
        NodeRestarting: Warning,
        /// A machine has failed repeatedly, and is the last choice until its penalty has decayed.
        NodeUnsteady: Warning,
        /// Other nodes confirm that the network of a machine works badly.
        NodeDegraded: Degraded,
        /// A node has the out-of-service taint.
        NodeOutOfService: Degraded,
        /// Stateful pods wait for a failed node.
        FailoverBlocked: Degraded,
        /// The replacement of a failed node's pod is rejected, or fits on no node.
        ReplacementBlocked: Degraded,
        /// Failed nodes keep their pods, because too many have failed or nothing could replace pods that serve.
        EvictionsHalted: Degraded,
        /// The quorum would not survive the loss of another master.
        QuorumAtRisk: Degraded,
        /// The number of voting masters is even.
        EvenMasterCount: Warning,
        /// The other masters reject the one that was asked.
        MasterRejected: Degraded,
        /// A master runs, but one of its two ports cannot be reached.
        MasterPortClosed: Degraded,
        /// The only master has a new address, which some nodes do not know.
        MasterAddressChanged: Degraded,
        /// The objects fill the store's quota.
        StoreFull: Outage,
        /// The objects nearly fill the store's quota, or a namespace its share of it.
        StoreNearlyFull: Warning,
        /// The settings let the store grow beyond the memory of a master.
        StoreExceedsMemory: Warning,
        /// An aggregated API server does not respond.
        APIServiceUnavailable: Degraded,
        /// All replicas of a workload run on one machine, although they could spread.
        ReplicasNotSpread: Notice,
        /// A Service keeps an address that `load-balancer-pool` or `external-ips` no longer contains.
        AddressRetained: Notice,
        /// Something that an operator has installed serves instead of a built-in part.
        BuiltinReplaced: Notice,
        /// A built-in part serves, because its replacement does not.
        BuiltinFallback: Notice,
        /// One of the checks of the status has failed or timed out.
        StatusIncomplete: Warning,
        /// A newer build or another program has reported a problem that this build does not know.
        Unknown: Warning,
    }

    Machine {
        /// Writes to a disk are slow.
        DiskSlow: Warning,
        /// A write to a disk hangs.
        DiskStalled: Degraded,
        /// A disk rejects writes.
        DiskFailed: Degraded,
        /// A disk has no space left.
        DiskFull: Degraded,
        /// A loop or a thread of hactl does not advance.
        LoopStalled: Degraded,
        /// A background task has failed.
        TaskFailed: Warning,
        /// A clock differs from those of the masters.
        ClockSkew: Warning,
        /// A machine has no address at which the others can reach it.
        AddressUnusable: Degraded,
        /// The certificate of a machine was not renewed in time, or has expired.
        CertificateNotRenewed: Warning,
        /// An object is not processed, because it has crashed hactl.
        ObjectQuarantined: Warning,
        /// A machine ignores its own value of a cluster setting, or a default of the cluster that does not fit it.
        SettingIgnored: Warning,
    }

    Master {
        /// A master's data dir is older than what it has acknowledged.
        MasterRolledBack: Degraded,
        /// A master's Raft log is damaged, so it does not vote.
        MasterDamaged: Degraded,
        /// The whole database is older than what a node has followed, so no master holds the newer data.
        DatabaseRolledBack: Outage,
        /// A node claims, without proof, to have followed a later revision than the database holds.
        NodeAhead: Degraded,
        /// A master and the leader cannot reach each other.
        MasterCutOff: Degraded,
        /// A master runs but does not serve every request, and no other problem explains it.
        MasterNotServing: Degraded,
        /// A master has stopped serving, because its state cannot be trusted.
        MasterQuarantined: Degraded,
        /// The states of the masters differ, and no majority decides.
        StateMismatch: Degraded,
        /// A check of a running master's files has found damage.
        DiskCorrupt: Warning,
        /// A master's disk has little space left.
        DiskSpaceLow: Warning,
        /// A setting or a configuration file of a master is invalid, or differs from the cluster's.
        MasterMisconfigured: Warning,
        /// The cluster's certificate authorities expire soon, or are not valid now.
        CaRotationDue: Warning,
        /// Automatic snapshots are not saved or not pruned.
        SnapshotsFailing: Warning,
        /// A file of a master's manifests folder cannot be applied.
        ManifestNotApplied: Warning,
        /// The keys of an OpenID Connect issuer cannot be fetched.
        OidcIssuerUnreachable: Warning,
        /// Calls to an admission webhook fail.
        WebhookFailing: Degraded,
        /// Two machines claim to be the same node.
        DuplicateNode: Warning,
        /// An upgrade is running.
        UpgradeRunning: Notice,
        /// An upgrade has failed or was rolled back.
        UpgradeFailed: Warning,
        /// The machines are being rebooted or restarted in turn.
        RestartRunning: Notice,
        /// A reboot or restart of the machines has stopped before its end.
        RestartFailed: Warning,
        /// The machines run different versions of hactl.
        VersionSkew: Notice,
    }

    Node {
        /// The container runtime hangs.
        RuntimeStalled: Degraded,
        /// The container runtime starts containers slowly.
        RuntimeSlow: Warning,
        /// The container runtime cannot be reached, or cannot start any container.
        ContainerRuntimeNotReady: Degraded,
        /// Pods do not work correctly with the configuration of the container runtime.
        RuntimeUnsupported: Warning,
        /// The containers of a deleted pod cannot be stopped or removed.
        FailedKillPod: Warning,
        /// A restart of Docker would stop all pods of a node.
        LiveRestoreOff: Notice,
        /// A node cannot set up the cgroups of its pods.
        PodCgroupsUnavailable: Notice,
        /// A node is short of memory.
        MemoryPressure: Degraded,
        /// A node is short of disk space or inodes.
        DiskPressure: Degraded,
        /// A node is short of process IDs.
        PIDPressure: Degraded,
        /// The data of a volume that was provisioned on a node is missing.
        VolumeDataMissing: Degraded,
        /// The storage or the driver of a volume does not respond.
        VolumeStalled: Warning,
        /// A node cannot set up its pod network.
        NetworkNotReady: Degraded,
        /// The tunnel between two nodes carries no packets.
        TunnelBlocked: Degraded,
        /// The network between two nodes does not carry the addresses of pods.
        RouteBlocked: Degraded,
        /// A node has no route to the pods of another.
        RouteMissing: Degraded,
        /// A firewall does not forward the traffic between the pods of two nodes.
        ForwardingBlocked: Degraded,
        /// Small packets pass between pods, but full-size ones do not.
        MTUBlackHole: Degraded,
        /// Many packets are lost between the pods of two nodes.
        PacketLoss: Degraded,
        /// The pods of a node do not reach other pods through a ClusterIP.
        ServiceUnreachable: Degraded,
        /// IPv6 does not work on a node of a dual-stack cluster.
        IPv6Unavailable: Degraded,
        /// The kernel's connection tracking table is full.
        ConntrackFull: Degraded,
        /// hactl cannot add the exception for pod traffic to the host's firewall.
        FirewallExceptionMissing: Warning,
        /// Another network of a machine lies in the range of the pods or of the Services.
        NetworkOverlap: Warning,
        /// The probe that checks the pod network cannot run.
        NetworkProbeUnavailable: Warning,
        /// An update of the rules for Services and NetworkPolicies is slow.
        RulesDelayed: Warning,
        /// The pods of a node do not reach the cluster's DNS.
        DNSUnreachable: Degraded,
        /// The upstream name servers do not answer the queries of pods.
        UpstreamDNSFailing: Warning,
        /// The pods of a node do not reach the API through the `kubernetes` Service.
        APIUnreachable: Degraded,
        /// A node, or the master on its machine, cannot connect to a master that is alive.
        MasterConnectionBlocked: Warning,
        /// Something else has the HTTP port of the built-in Ingress, so a node serves no Ingress.
        HTTPPortInUse: Warning,
        /// Something else has only the HTTPS port, so a node serves no Ingress with TLS.
        HTTPSPortInUse: Warning,
        /// Something else has a port that a Service of type LoadBalancer has on the nodes.
        ServicePortInUse: Notice,
        /// The process that serves Ingresses keeps failing.
        EdgeFailing: Degraded,
    }
}

impl Code {
    /// Returns the code called `name`, or [`Self::Unknown`].
    pub fn from_name(name: &str) -> Self {
        Self::ALL.iter().copied().find(|code| code.as_str() == name).unwrap_or(Self::Unknown)
    }

    /// Returns whether a node may report this code about itself.
    pub fn is_reported_by_nodes(self) -> bool {
        matches!(self.group(), Group::Machine | Group::Node)
    }

    /// Returns the page with the steps of the repair, as a path from the root of the repository. Most codes have none,
    /// because their remedy is one step.
    pub fn runbook(self) -> Option<&'static str> {
        match self {
            Self::NodeUnreachable | Self::FailoverBlocked | Self::EvictionsHalted => Some("docs/runbooks/lost-node.md"),
            Self::MasterUnreachable | Self::MasterQuarantined => Some("docs/runbooks/lost-master.md"),
            Self::QuorumLost => Some("docs/runbooks/lost-quorum.md"),
            Self::MasterDamaged => Some("docs/runbooks/damaged-last-copy.md"),
            Self::UpgradeFailed => Some("docs/runbooks/bad-upgrade.md"),
            Self::StoreFull | Self::StoreNearlyFull => Some("docs/runbooks/full-store.md"),
            Self::DiskFull | Self::DiskSpaceLow | Self::DiskPressure => Some("docs/runbooks/full-disk.md"),
            _ => None,
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Code {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|name| Self::from_name(&name))
    }
}
