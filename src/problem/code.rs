//! The codes of all problems.
//!
//! `tests/repository/problems_page.rs` generates `docs/reference/problems.md` from the comments of the codes, so their
//! links are relative to that page.
//!
//! **Invariant:** a code is never renamed, because alerts and scripts select it.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Severity;

/// What a code is about. Each group is a chapter of the reference.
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
        /// A pod is on a node that is not Ready, or waits for one, so its workload lacks a replica.
        ///
        /// Bring the node back. `hactl why node/NAME` says how, and what releases its pods.
        NodeFailure: Outage,
        /// A start or a rollout is in progress, and nothing has failed.
        ///
        /// Wait until it has finished.
        Starting: Notice,
        /// The workload behind a route wants no pods, so nothing answers.
        ///
        /// If that is not intended, run `kubectl scale KIND/NAME --replicas=1`.
        ScaledToZero: Notice,
        /// A Deployment is paused, so changes to its pod template are not rolled out.
        ///
        /// Its pods keep running. Resume it with `kubectl rollout resume deployment/NAME`. Only `hactl why` shows this
        /// notice. A Deployment that was created paused has no pods, and is reported as [SlowStart](#slowstart) after 5
        /// minutes.
        DeploymentPaused: Notice,
        /// A pod is not Ready after 5 minutes, has waited a minute for [its predecessor](pods.md), or has not been
        /// created, although nothing has failed.
        ///
        /// The message and `hactl describe KIND/NAME` show what it waits for. Resume a [paused](#deploymentpaused)
        /// Deployment. A `startupProbe` adds the time that it allows.
        SlowStart: Warning,
        /// A workload waits for another, which its annotation `hactl.io/start-after` names.
        ///
        /// Create or repair that one, or remove the annotation.
        StartOrder: Warning,
        /// A rollout has stopped, and no pod explains it.
        ///
        /// `kubectl rollout undo deployment/NAME` returns to the previous revision.
        ProgressDeadlineExceeded: Warning,
        /// A deleted object has not gone, so its name stays taken.
        ///
        /// Find what holds it in the finalizers and Events of `hactl describe KIND/NAME`.
        StuckTerminating: Warning,
        /// A ResourceQuota rejects the new pods of a workload.
        ///
        /// Raise it with the printed command, or lower the pods' requests.
        QuotaExceeded: Outage,
        /// Validation or admission, such as Pod Security or a webhook, rejects the new pods of a workload.
        ///
        /// Correct the pod template, or repair what the message names.
        FailedCreate: Outage,
        /// A pod stays Pending, because no node can take it.
        ///
        /// `hactl why POD` lists the obstacles, such as requests, taints, affinity or volumes. Add or repair a node, or
        /// change what the pod asks for. A master runs pods only if it is also a node, and a pod with a
        /// [local volume](storage.md#missing-data) runs only where the volume is. `node(s) were unschedulable` means that
        /// those nodes are cordoned; `kubectl uncordon NODE` ends that.
        Unschedulable: Outage,
        /// A container does not start, because its image cannot be pulled (`ImagePullBackOff`).
        ///
        /// Try `sudo docker pull IMAGE` on the pod's node.
        ///
        /// - `not found`, `manifest unknown`: correct the image's name or tag.
        /// - `unauthorized`, `denied`: give the pod [credentials](../guides/images.md).
        /// - `x509`: add the registry's certificate authority.
        /// - `toomanyrequests`, `429`: use credentials or a mirror.
        /// - A timeout: check the node's DNS and its HTTP proxy.
        ///
        /// An image that is in no registry must be [imported](../guides/images.md). With the tag `latest` or none, it
        /// also needs `imagePullPolicy: IfNotPresent`.
        ErrImagePull: Outage,
        /// A container does not start, because it refers to a missing ConfigMap, Secret or key, or violates its
        /// security context.
        ///
        /// Create what is missing, or correct the container.
        CreateContainerConfigError: Outage,
        /// The runtime cannot start a container or its sandbox, for example because the command does not exist.
        ///
        /// Correct the pod. If other pods fail there too, run `hactl why node/NAME`.
        CannotStart: Outage,
        /// A container has exited, but should not have (`CrashLoopBackOff`).
        ///
        /// `hactl why POD` prints the exit code and the last log lines, and `kubectl logs POD --previous` the rest.
        /// Correct the program or its configuration. If it works on Kubernetes, see the
        /// [differences](../differences.md).
        ContainerCrashed: Outage,
        /// A container was killed for lack of memory.
        ///
        /// Raise its memory limit, or that of its pod. If there is none, give it a request, so that it gets a node with
        /// enough memory. The files in a memory-backed `emptyDir` count too, and stay when the container restarts.
        OOMKilled: Outage,
        /// A probe of a container fails.
        ///
        /// A failing readiness probe keeps traffic from the pod, and a failing liveness or startup probe restarts the
        /// container. Read `kubectl logs POD`. Then correct the program, or the probe's port, path or timing.
        ProbeFailed: Outage,
        /// A node has evicted, rejected or stopped a pod, which will not run again.
        ///
        /// Correct the cause in the message, save the log, and delete the pod. A failed pod or Job leaves the status
        /// after a day, unless it is the last run of a CronJob. `hactl why` still explains it.
        PodFailed: Warning,
        /// A Job has given up, for example at its deadline, and no pod explains it.
        ///
        /// Read `hactl describe job/NAME`, and then delete the Job.
        JobFailed: Warning,
        /// A pod does not start, because a volume cannot be attached or mounted.
        ///
        /// Create the ConfigMap or Secret that the message names, repair the [storage](../guides/storage.md), or
        /// correct the volume.
        FailedMount: Outage,
        /// A pod does not start, because another node has not unmounted its volume.
        ///
        /// If that node is Ready, repair the CSI driver or the storage there. Otherwise bring it back, or make sure
        /// that the machine is off and [release its volumes](../guides/storage.md). A CSI volume is
        /// [detached](../internals/csi.md) from a failed node six minutes after its last pod there has gone.
        VolumeInUse: Outage,
        /// A pod does not start or fail over, because a CSI driver has not attached or detached its volume.
        ///
        /// Check that the driver's controller runs on a working node, and read the log of its attacher. Do not remove
        /// the VolumeAttachment's finalizer: the old node could then still write.
        AttachmentPending: Outage,
        /// A pod does not start, because its PersistentVolumeClaim does not exist.
        ///
        /// Create the claim, or correct `claimName`.
        MissingClaim: Outage,
        /// A claim has no volume, so its pods do not start.
        ///
        /// Create the missing StorageClass or PersistentVolume, or repair the provisioner. See
        /// [Storage](../guides/storage.md).
        UnboundClaim: Warning,
        /// An autoscaler cannot read its metrics or scale its target, so the replicas do not follow the load.
        ///
        /// Give each container a request for the measured resource, or correct the autoscaler's metrics or target.
        CannotScale: Warning,
        /// An autoscaler wants more pods than it may have, so the application may be overloaded.
        ///
        /// Raise `maxReplicas`.
        TooManyReplicas: Warning,
        /// Requests to a Service fail, because none of its pods is Ready.
        ///
        /// `hactl why service/NAME` leads to the problem of the pods. Repair that. At the cluster IP of `kube-dns`, the
        /// [built-in server](#builtinfallback) answers meanwhile.
        NoReadyPod: Outage,
        /// Requests to a Service fail, because its selector matches no pod.
        ///
        /// The remedy names up to three similar labels that pods have. Compare the selector with
        /// `kubectl get pods --show-labels`, and run `kubectl set selector service/NAME KEY=VALUE`.
        NoMatchingPod: Outage,
        /// Requests to a Service fail, because it has no endpoints.
        ///
        /// If it has neither a selector nor endpoints, give it one of them. If no pod has an address of its IP family,
        /// restart the workload with `kubectl rollout restart KIND/NAME`.
        ///
        /// A route also has this code if its Service in another namespace has no ready endpoint. `hactl why` adds the
        /// cause if you may see that namespace.
        NoEndpoints: Outage,
        /// A Service sends requests to a port that its pods do not declare, or on which they refuse connections.
        ///
        /// Correct `targetPort`. If the pods do listen there, declare it as a `containerPort`. An undeclared port
        /// number is only a notice until requests through an Ingress or Gateway fail.
        WrongTargetPort: Outage,
        /// A Service of type LoadBalancer has no external address.
        ///
        /// Its Events say why: `hactl describe service/NAME`. See
        /// [how to set up load balancers](../guides/networking.md).
        NoAddress: Warning,
        /// Many requests to a Service get a status of 500 or above.
        ///
        /// Find the error in the logs of its pods. The share of errors is measured over up to 30 s. The problem is only
        /// a notice below one error in 2 s, and for 40 s after the first pod becomes Ready. A visitor who keeps
        /// requesting a broken page can cause it.
        ServerErrors: Degraded,
        /// The backend of a route is a Service or a port that does not exist, so its requests fail.
        ///
        /// Create the Service, or correct the backend.
        MissingService: Outage,
        /// Nothing serves an Ingress or a Gateway, because its class does not exist.
        ///
        /// Install the controller of that class, or use the built-in class `hactl`.
        MissingClass: Outage,
        /// Nothing serves a route, because it names no Gateway that exists.
        ///
        /// Create the Gateway, or correct `parentRefs`; `kubectl get gateways -A` lists them.
        MissingGateway: Outage,
        /// An Ingress, a Gateway or a route is rejected in whole or in part, or no controller has accepted it.
        ///
        /// Correct what the message names, and check that the controller of the class runs. A reference to another
        /// namespace needs a ReferenceGrant there.
        NotAccepted: Outage,
        /// An older object already serves a host or a path of this Ingress, and gets its requests.
        ///
        /// Change one of the two.
        HostConflict: Outage,
        /// A Secret for TLS or for passwords is missing or unusable, so visitors get errors.
        ///
        /// Create or replace it with the printed command. For TLS, `tls.crt` and `tls.key` must be a certificate and
        /// its key in PEM format. An Ingress that relies on Traefik's own certificates gets a notice: name a Secret in
        /// `spec.tls`, and create it or [ask for an automatic certificate](acme.md).
        InvalidSecret: Outage,
        /// ACME has not issued the certificate of a site, so browsers reject it.
        ///
        /// Correct what the Events `CertificateFailed` or `CertificateNotOrdered` report in
        /// `kubectl describe KIND/NAME`. Check that the host's DNS name leads to the cluster.
        CertificateNotIssued: Outage,
        /// The certificate of a site is still valid, but it expires soon or its automatic renewal is overdue.
        ///
        /// Act as for [CertificateExpired](#certificateexpired).
        CertificateExpiring: Warning,
        /// The certificate of a site has expired, so browsers reject it.
        ///
        /// Replace its Secret with the printed command. If ACME should have renewed it, see
        /// [CertificateNotIssued](#certificatenotissued).
        CertificateExpired: Outage,
        /// An object was not checked, and may be failing.
        ///
        /// If it is new, ask again in a few seconds. If it is unreadable, write it again from its manifest. If its
        /// namespace is too large to check, use `kubectl get all`, and split the namespace.
        NotDiagnosed: Warning,
    }

    Cluster {
        /// Two nodes report that they run a pod of the same name, or that they use a claim with a single writer, so data
        /// may be damaged.
        ///
        /// The usual causes are a forced deletion, a restore, and an out-of-service taint on a machine that was not off.
        /// A node stops a pod that is no longer its own within the pod's grace period. If the problem lasts, shut down
        /// the machine that the remedy names. Then check the application's data, and restore it from a backup if it is
        /// damaged. hactl stops no pod because of this report, which a faulty node could invent.
        DuplicateWriter: Outage,
        /// Too few intact masters respond to elect a leader.
        ///
        /// The API does not work and no failed pod is replaced, but containers keep running, except those of
        /// at-most-once pods.
        ///
        /// Start the masters that the status names, and the cluster continues by itself. Run a recovery only if they
        /// are lost for good.
        QuorumLost: Outage,
        /// A majority of the masters responds, but none leads, so the API does not work.
        ///
        /// An election usually takes a second. If this lasts, repair the masters' other problems, and check TCP port
        /// 6444 between them. Do not run a recovery.
        NoLeader: Outage,
        /// The cluster commits no writes, or a test write took more than 5 seconds.
        ///
        /// Containers keep running, but no failed pod is replaced. Run `sudo hactl doctor` on the masters, and repair
        /// the disks or the links of a majority.
        WritesFailing: Outage,
        /// A master does not respond, so the cluster tolerates one failure less.
        ///
        /// Start its machine, or run `sudo hactl doctor` there.
        MasterUnreachable: Degraded,
        /// A node sends no heartbeats, and gets no new pods.
        ///
        /// Start its machine, or repair its network. If its pods answer but hactl does not, restart hactl there, and
        /// check that it reaches TCP port 6443 of the masters. If all masters have new addresses, run
        /// `sudo hactl cluster set-address --master HOST:6443` there. See [what happens to its pods](../failover.md).
        NodeUnreachable: Degraded,
        /// A node runs, but reports that it is not Ready, so it gets no new pods.
        ///
        /// The message has [the reason](node-conditions.md). Run `sudo hactl doctor` there.
        NodeNotReady: Degraded,
        /// A node is shown as Ready, but is connected to no master, so it receives no changes.
        ///
        /// If this lasts, run `systemctl status hactl` there.
        NodeDisconnected: Warning,
        /// A node has announced a restart of hactl.
        ///
        /// Its pods keep running, and it gets no new ones. If this lasts, run `sudo systemctl start hactl` there.
        NodeRestarting: Warning,
        /// A machine was cut off, frozen or stalled three times within a few minutes.
        ///
        /// It has the taint `hactl.io/unsteady`, and gets pods, addresses and leadership only if no other machine can
        /// take them. Check its cable, switch port, power and disk. The taint goes at the printed time, at most 15
        /// minutes after the last fault. After a repair, `kubectl annotate node NAME hactl.io/penalty-` removes it at
        /// once.
        NodeUnsteady: Warning,
        /// The paths between a machine and at least two others are blocked, lose many packets, or drop full-sized ones.
        ///
        /// It has the taint `hactl.io/degraded`, and is the last choice until 30 s after the repair. Check its
        /// firewall, its cable, and the MTU of its interface and switch port. Unless it only loses packets, its
        /// replicas have [stand-ins](../failover.md) meanwhile.
        NodeDegraded: Degraded,
        /// A node has the out-of-service taint, so it runs no pods.
        ///
        /// When the machine is back, remove the taint with the printed command.
        NodeOutOfService: Degraded,
        /// Pods wait for a failed node.
        ///
        /// Bringing the node back is always safe. Otherwise it depends on the pod:
        ///
        /// - An at-most-once pod moves by itself when its fencing lease has expired and its volumes are detached.
        /// - A pod that belongs to a StatefulSet, has a ReadWriteOnce claim, or is `Terminating` and holds up a
        ///   `Recreate` rollout or a Job needs the out-of-service taint. **Set it only if the machine is really off**,
        ///   or two pods may write the same data.
        /// - A single replica, or a pod with data in an `emptyDir`, is replaced after 6 minutes, and then starts empty. If it
        ///   keeps no state, [declare that](../failover.md#declare-a-workload-stateless), and it gets a stand-in at once.
        /// - A pod with a local volume moves only if you **give up its data**.
        FailoverBlocked: Degraded,
        /// The replacement of a failed node's pod is rejected, or fits on no node, so a replica is missing.
        ///
        /// Bring the node back, or remove the cause in the message: raise a quota, repair a webhook, or add a node. If
        /// the status gives that cause under another code, only `hactl why node/NAME` shows this one.
        ReplacementBlocked: Degraded,
        /// Failed nodes keep their pods, because no node is Ready or most nodes of the cluster have failed.
        ///
        /// Check the network first, and bring them back.
        ///
        /// If the message names pods, they still serve, and have no controller or fit on no other node. Repair their
        /// node, or add one.
        EvictionsHalted: Degraded,
        /// If one more master fails, the API stops.
        ///
        /// Repair or replace the failed masters, and **restart or upgrade no other master** until then.
        QuorumAtRisk: Degraded,
        /// An even number of voting masters tolerates no more failures than one master less would.
        ///
        /// Join another, or give up a lost one with `sudo hactl cluster give-up NAME`.
        EvenMasterCount: Warning,
        /// Another master rejects the one that you asked, so this status may not describe the cluster.
        ///
        /// Run `sudo hactl cluster status` on that other master. If this one was removed or left out of a recovery,
        /// [replace it](../runbooks/lost-master.md).
        MasterRejected: Degraded,
        /// A master runs, but cannot be reached on one of its [ports](../requirements.md).
        ///
        /// Open the one in the message: clients and nodes need TCP 6443, and the quorum needs TCP 6444 in both
        /// directions.
        MasterPortClosed: Degraded,
        /// The only master has a new address, and some nodes have not connected since.
        ///
        /// Run `sudo hactl cluster set-address --master HOST:6443` on each of them.
        MasterAddressChanged: Degraded,
        /// The objects fill `store-quota`, so new ones are rejected.
        ///
        /// Delete objects, or give the master that the message names more memory.
        StoreFull: Outage,
        /// The objects take more than 80% of `store-quota`, or one namespace more than 80% of its share.
        ///
        /// Delete what has piled up, or give the masters more memory.
        StoreNearlyFull: Warning,
        /// `store-quota` and `history-bytes` allow more than the smallest master [can hold](../requirements.md), so the
        /// kernel may kill it before a write is rejected.
        ///
        /// Give it more memory, or run `hactl settings unset store-quota history-bytes`.
        StoreExceedsMemory: Warning,
        /// An aggregated API server does not respond, so requests for its API group fail, unless a built-in metrics API
        /// stands in.
        ///
        /// Repair the Service that `kubectl get apiservice NAME` names, or delete an unused APIService.
        APIServiceUnavailable: Degraded,
        /// All replicas of a workload run on one machine, and would fail together.
        ///
        /// Run `sudo hactl cluster rebalance`.
        ReplicasNotSpread: Notice,
        /// A Service has an address that `load-balancer-pool` or `external-ips` no longer contains.
        ///
        /// It keeps working, so do not give the address to another machine yet.
        /// [Release it](networking.md#change-the-addresses), or add it to the setting again.
        AddressRetained: Notice,
        /// Something that you have installed serves [instead of a built-in part](replacing-built-in-parts.md).
        ///
        /// Nothing needs to be done.
        BuiltinReplaced: Notice,
        /// The built-in DNS server or metrics API serves, because its replacement is not ready.
        ///
        /// That is normal during an installation. If it lasts, repair the replacement: the built-in part
        /// [has none of its configuration](replacing-built-in-parts.md).
        BuiltinFallback: Notice,
        /// A check has failed or has not finished, so the status may lack problems.
        ///
        /// Try again. If this lasts, read the masters' logs.
        StatusIncomplete: Warning,
        /// A newer version of hactl or another program, such as node-problem-detector, has reported a problem without a
        /// known code.
        ///
        /// Follow its message and remedy.
        Unknown: Warning,
    }

    Machine {
        /// Writes to a disk are slow.
        ///
        /// That delays writes to the API on a master, and the starts of pods on a node. No data is lost. Find what
        /// keeps it busy with `iostat -x 1`, and in a cloud check its limit on IOPS. Give the data dir an SSD that no
        /// busy pod shares.
        ///
        /// A node says that its disk `hangs repeatedly` after three hangs of more than 4 s within a few minutes. It
        /// stays Ready, and the report ends once the disk has worked for a time that doubles with each hang, up to
        /// about a minute.
        DiskSlow: Warning,
        /// A write to a disk hangs.
        ///
        /// Such a master neither serves nor leads, and such a node is not Ready. Check the device and `sudo dmesg`.
        /// Both recover when the disk does.
        DiskStalled: Degraded,
        /// A disk is read-only or rejects writes, with the effects of [DiskStalled](#diskstalled).
        ///
        /// Read `sudo dmesg`, repair the file system, and mount it again. If a master's data is lost,
        /// [replace it](../runbooks/lost-master.md).
        DiskFailed: Degraded,
        /// A disk has no space left.
        ///
        /// A master with less free space than `disk-reserve` (256 MiB) gives up leadership and accepts no writes. A
        /// node without space or inodes is not Ready. Both continue by themselves once you have made room. **Do not
        /// delete files in `/var/lib/hactl`:** `log` is the master's database, and `volumes` holds the data of your
        /// claims.
        DiskFull: Degraded,
        /// A loop of hactl does not advance.
        ///
        /// Such a master neither serves nor leads, and such a node is not Ready. Unless
        /// [the watchdog](../runbooks/troubleshooting.md#the-watchdog-has-restarted-hactl) does so, restart hactl
        /// there. Report it with a [support bundle](../runbooks/troubleshooting.md#collect-a-support-bundle).
        LoopStalled: Degraded,
        /// A task of hactl has panicked, failed or returned unexpectedly.
        ///
        /// Pods keep running. `journalctl -u hactl | grep -B 5 'the task'` shows the cause, which is usually a bug:
        /// report it with a [support bundle](../runbooks/troubleshooting.md#collect-a-support-bundle).
        ///
        /// - Most tasks are restarted within 10 seconds. The problem ends when the task has run for a minute.
        /// - If the task is essential, such as `api-port`, hactl exits and systemd starts it again. The status then
        ///   shows `hactl restarted because …` for 10 minutes, or until the next restart.
        /// - A task that runs once, such as `become-voter`, is not repeated. Run `sudo systemctl restart hactl`.
        TaskFailed: Warning,
        /// A clock is more than 5 seconds off.
        ///
        /// Such a master avoids leading, and new pods prefer other nodes. Run `sudo timedatectl set-ntp true` there,
        /// and wait a minute. See [what you may have to replace](../runbooks/troubleshooting.md#a-clock-is-wrong).
        ClockSkew: Warning,
        /// A machine has no address, a loopback address, or one that is not its own, so others cannot reach it or its
        /// pods.
        ///
        /// On a node, correct `node-ip` and restart hactl. On a master, run
        /// `sudo hactl cluster set-address --advertise HOST`.
        AddressUnusable: Degraded,
        /// A machine has not renewed its certificate, and is rejected once it expires.
        ///
        /// Check its clock, its free disk space and its log, and run `sudo hactl cluster certs renew`. If it has
        /// expired, see [Certificate renewal and expiry](recovery.md#certificate-renewal-and-expiry).
        CertificateNotRenewed: Warning,
        /// An object has crashed hactl twice, and is not processed for a while.
        ///
        /// If only one of several machines has crashed, suspect that machine: check its memory and `dmesg`. Otherwise
        /// save the object and then delete it, but **first read
        /// [what the deletion does](../runbooks/troubleshooting.md#an-object-is-quarantined)**: it ignores finalizers.
        ObjectQuarantined: Warning,
        /// A machine runs without a value that somebody has set.
        ///
        /// `sudo hactl settings get NAME` shows what is in effect.
        ///
        /// - **The cluster has another value.** The machine's file, environment or flags name a setting that belongs to
        ///   the cluster. Remove it there. Removing a line of the file needs no restart. To change the cluster's value,
        ///   run `sudo hactl settings set NAME=VALUE`.
        /// - **A default for all nodes does not fit,** because it reserves all of the machine's CPU or memory, or
        ///   conflicts with one of its own settings. Change the default, or give the machine a value of its own.
        SettingIgnored: Warning,
    }

    Master {
        /// A master's data is older than what it has acknowledged, as after restoring a disk image, so the quorum
        /// cannot rely on it.
        ///
        /// Start the other masters, and it catches up. If they run and this lasts,
        /// [replace it](../runbooks/lost-master.md). If nobody restored its disk, check that the disk does not lose
        /// synced writes.
        MasterRolledBack: Degraded,
        /// A master's Raft log is damaged, by a failing disk or one that lost synced writes in a power cut.
        ///
        /// The master does not vote or serve. It repairs itself if most masters are intact and run, so start any that
        /// are down; a notice then stays for a day. Check its disk. If the others have a leader and this lasts,
        /// [replace it](../runbooks/lost-master.md). The runbook applies if the status also shows `QuorumLost`.
        MasterDamaged: Degraded,
        /// The whole database is older than what a node has followed.
        ///
        /// Such nodes keep their pods and get no changes. Put the newer disk back. To **accept the loss, which stops
        /// the pods created since**, run `sudo hactl cluster recover --from-this-member` on one master. If there are
        /// several, stop all of them first.
        DatabaseRolledBack: Outage,
        /// A node claims to have followed a later revision than the database holds, but lacks the masters' proof of it.
        ///
        /// It keeps its pods and gets no changes. The node is faulty or [compromised](threat-model.md): delete its
        /// Node.
        ///
        /// The exception is that you have started all masters from copies of their disks that are older than the last
        /// `hactl cluster secrets rotate-key`. They then lack the key that checks the proof. Continue as for
        /// [DatabaseRolledBack](#databaserolledback).
        NodeAhead: Degraded,
        /// A master and the leader cannot reach each other, so requests through that master fail.
        ///
        /// If the other masters run, open TCP port 6444 between them in both directions. If it is open, the path may
        /// drop large packets: with an MTU of 1500, `ping -M do -s 1472 ADDRESS` must work between the masters. Give
        /// the machines and their switch ports the same MTU.
        MasterCutOff: Degraded,
        /// A master runs, but does not serve every request, for example while it catches up.
        ///
        /// Use another master. If this lasts, read its log. If it does not keep up with the leader, check its load, and
        /// the MTU and packet loss of its link.
        MasterNotServing: Degraded,
        /// A master has stopped serving, because faulty hardware or a bug has damaged its state.
        ///
        /// The others continue. Check its disk, and keep a
        /// [support bundle](../runbooks/troubleshooting.md#collect-a-support-bundle). The printed
        /// `hactl cluster replace` command keeps the previous database. If it was the only master, or no majority is
        /// left, [salvage it](../runbooks/damaged-last-copy.md).
        MasterQuarantined: Degraded,
        /// The masters hold different data, and no majority decides which is right.
        ///
        /// This is a bug: **keep all data dirs**, and report it. [Restoring a snapshot](../runbooks/restore-snapshot.md)
        /// returns to one state.
        StateMismatch: Degraded,
        /// A master has found a damaged file on its own disk.
        ///
        /// It checks its files a few minutes after a start, once a day, and before it sends a snapshot to another
        /// master. It keeps serving from memory. Check the disk and `sudo dmesg`, and replace the disk if this happens
        /// again.
        ///
        /// - `is repairing`, `has repaired`: the master writes its state database again from memory. The notice stays
        ///   for a day, or until a restart.
        /// - `cannot repair`: make room for a second copy of `state/`, or replace the disk. The master avoids leading,
        ///   and tries at most five times a day.
        /// - `has a damaged Raft log`: start the other masters. It repairs the log once they have a quorum without it.
        ///   If it is the only master, save a snapshot and [restore it](../runbooks/all-machines-lost.md), or add
        ///   masters.
        /// - `has a damaged automatic snapshot`: do not restore that file. Remove it, or wait until it is pruned.
        ///
        /// If the only master cannot repair itself, [save a snapshot](../guides/snapshots.md) before you restart it.
        DiskCorrupt: Warning,
        /// A master's disk is nearly full, and it will soon reject writes.
        ///
        /// Enlarge it, or make room.
        DiskSpaceLow: Warning,
        /// A master cannot honour a setting: it cannot write its audit log, load the authentication configuration or
        /// read a Secret, for example.
        ///
        /// It keeps serving. Correct the path, the Secret or the setting that the message names.
        MasterMisconfigured: Warning,
        /// The cluster's certificate authorities expire soon, or are not valid now, in which case clients reject the
        /// masters.
        ///
        /// Check the clock first. Then run `sudo hactl cluster certs rotate-issuers`, and afterwards the same with
        /// `--finish`.
        CaRotationDue: Warning,
        /// [Automatic snapshots](../guides/snapshots.md) are not saved or not pruned, so a restore may lose more
        /// changes.
        ///
        /// Check the space, permissions and credentials of `snapshot-dir`; the masters retry by themselves. A master
        /// reports this also while it does not lead. If there is no recovery key, run
        /// `sudo hactl cluster recovery-key rotate`.
        SnapshotsFailing: Warning,
        /// A file in a master's [manifests folder](../guides/configuration.md) cannot be applied, or differs between
        /// masters.
        ///
        /// The other files are still applied. Correct all its copies; see the [rules](manifests.md).
        ManifestNotApplied: Warning,
        /// A master cannot fetch the keys of an OpenID Connect issuer, and accepts only those that it already has.
        ///
        /// Check the provider and the master's route to it.
        OidcIssuerUnreachable: Warning,
        /// Calls to an admission webhook fail.
        ///
        /// Depending on its `failurePolicy`, the writes that it matches are rejected or admitted without it. Repair its
        /// server, or correct its configuration with the printed command.
        WebhookFailing: Degraded,
        /// Two machines have the data dir of one node, as cloned VMs do, and only one is admitted.
        ///
        /// On the clone, run `sudo hactl cluster leave`, and join again with another `--node-name`. If the rejected
        /// machine is the original, follow the printed remedy instead.
        DuplicateNode: Warning,
        /// An [upgrade](../guides/upgrades.md) is running.
        ///
        /// `sudo hactl cluster upgrade --status` shows its progress.
        UpgradeRunning: Notice,
        /// An upgrade has failed.
        ///
        /// The cluster runs its previous version, unless the rollback has failed too.
        /// `sudo hactl cluster upgrade --status` names the machine.
        UpgradeFailed: Warning,
        /// The machines are [rebooted or restarted](../guides/reboots.md) in turn.
        ///
        /// `sudo hactl cluster reboot --status` shows the progress.
        RestartRunning: Notice,
        /// A reboot or restart of the machines has stopped, and the message says why.
        ///
        /// The remaining machines were not touched. See [Reboot the machines](../guides/reboots.md).
        RestartFailed: Warning,
        /// The machines run different versions of hactl, which can keep new features off.
        ///
        /// [Upgrade](../guides/upgrades.md) the remaining ones, or delete those that are gone.
        VersionSkew: Notice,
    }

    Node {
        /// Docker or containerd hangs, so the node is not Ready.
        ///
        /// Read `journalctl -u docker -u containerd`, and restart them. If `docker network ls` hangs although
        /// `docker ps` works, it may be a deadlock of Docker 20.10, as in Debian 12
        /// ([moby#46661](https://github.com/moby/moby/issues/46661)).
        RuntimeStalled: Degraded,
        /// A test container takes more than 18 seconds to start, so pods start late.
        ///
        /// Reduce the load on the machine's CPUs and disks.
        RuntimeSlow: Warning,
        /// Docker cannot be reached, or cannot start any container, so the node is not Ready.
        ///
        /// Run `sudo systemctl start docker`, or read `journalctl -u docker -u containerd`.
        ContainerRuntimeNotReady: Degraded,
        /// Docker is rootless or remaps user IDs, which breaks the networks or volumes of pods.
        ///
        /// Use an engine that runs as root, without `userns-remap` in `/etc/docker/daemon.json`.
        RuntimeUnsupported: Warning,
        /// The containers of a deleted pod are left about a minute after its grace period, although the node has killed
        /// their processes.
        ///
        /// The node stays Ready.
        ///
        /// - If Docker does not remove the containers, read `journalctl -u docker`, and restart Docker. The pod goes,
        ///   so a drain continues, unless it has a Docker volume. Its address and host ports may stay taken. The
        ///   problem ends within three minutes after Docker responds again.
        /// - If the processes do not exit, repair the [storage](#volumestalled) for which they wait, or reboot the
        ///   node. The pod stays if a write could still land: if it is at-most-once, or has a claim or a `hostPath`,
        ///   `nfs` or `csi` volume. Any other pod goes.
        ///
        /// A pod that stays blocks `kubectl drain` until its `--timeout`, but `hactl cluster reboot` goes on without
        /// it. Do not delete it by force: its successor could write beside it.
        FailedKillPod: Warning,
        /// A restart of Docker, as by an update of its package, would stop every pod of the node.
        ///
        /// Set `"live-restore": true` in `/etc/docker/daemon.json` and run `sudo systemctl reload docker`. The notice
        /// disappears after about a minute. Docker does not start with that key if it is part of a Swarm or has the
        /// flag `--live-restore`; drain such a node before you restart Docker.
        LiveRestoreOff: Notice,
        /// A node cannot set up [the cgroups of its pods](pods.md).
        ///
        /// Pods still start, and each container has its limits. But reserved resources and the limits of whole pods are
        /// not enforced, and a busy service of the machine can starve pods with small requests. The message has the
        /// cause. Run hactl as root on the machine, not in a container. With Docker's systemd cgroup driver, install
        /// D-Bus (`apt-get install dbus`). A container joins its pod's cgroup at its next start.
        PodCgroupsUnavailable: Notice,
        /// A node is short of memory.
        ///
        /// The message names the consumer, which is [evicted if that helps](pods.md). Give its largest pods memory
        /// requests and limits, or add memory or nodes.
        MemoryPressure: Degraded,
        /// A node is short of inodes or disk space (`eviction-hard-disk`: 10%, at most 5 GiB).
        ///
        /// It accepts no new pods. The message names the pod, claim or `hostPath` that uses the disk, or says that the
        /// data is outside of pods. hactl deletes no data of a claim, and [evicts a pod only if that helps](pods.md).
        /// `sudo hactl doctor` there names the disk. The pressure ends 5 minutes after you have made room.
        DiskPressure: Degraded,
        /// A node is short of process IDs, and accepts no new pods.
        ///
        /// A pod that holds them is named and evicted. If they are used outside of pods, find the program that leaks
        /// processes or threads with `ps -eLf`, and stop it.
        PIDPressure: Degraded,
        /// The data of a local volume is missing, so its pod does not start.
        ///
        /// Mount its disk or restore the data. If it is gone, `sudo hactl cluster give-up NODE` lets the
        /// [volume start empty](storage.md#missing-data).
        VolumeDataMissing: Degraded,
        /// A node has the folder of a local volume that no PersistentVolume owns.
        ///
        /// A restore has lost its claim, or the machine was given up and has returned.
        /// [Copy the data into a new claim](storage.md#data-without-a-claim), or delete the folder.
        VolumeWithoutClaim: Notice,
        /// The server, the disk or the CSI driver of a volume does not respond.
        ///
        /// Repair it or the network to it. `sudo dmesg` on the node and the driver's log may name the cause. Deleting
        /// the pods does not help; they continue when the storage responds.
        VolumeStalled: Warning,
        /// A node cannot set up its pod network, and is not Ready.
        ///
        /// Run `sudo hactl doctor` there, and correct what it finds.
        NetworkNotReady: Degraded,
        /// The pods of two nodes cannot reach each other through the tunnel.
        ///
        /// Open UDP port 8472 (51871 with WireGuard) between all nodes, also in security groups. If a node announces
        /// the address of the wrong interface, set `node-ip` there.
        TunnelBlocked: Degraded,
        /// Packets with the addresses of pods are lost between two nodes.
        ///
        /// Let both forward the pod range. If the network drops such packets, as clouds do, open UDP port 8472 between
        /// the nodes. With `pod-network: auto`, they then use the tunnel.
        RouteBlocked: Degraded,
        /// A node has no route to the pods of another.
        ///
        /// `kubectl get events -A --field-selector reason=PodNetworkIncomplete` shows the cause.
        RouteMissing: Degraded,
        /// A node's firewall does not forward its pods' traffic.
        ///
        /// Let it forward the pod range; `sudo hactl doctor` on that machine shows how. A rule that drops only the
        /// traffic between the pods of different nodes is not detected. Look for one with `sudo nft list ruleset`.
        ForwardingBlocked: Degraded,
        /// Small packets pass between pods, but large transfers hang.
        ///
        /// Raise the MTU of the path between the machines, or lower that of all nodes' interfaces.
        MTUBlackHole: Degraded,
        /// Many packets are lost between two nodes, in the direction that the message names.
        ///
        /// Check their cables and the load of their links. If all nodes report it, check the switch.
        PacketLoss: Degraded,
        /// The pods of a node cannot reach other pods through a ClusterIP.
        ///
        /// Let the node's [firewall](networking.md) forward the pod range.
        ServiceUnreachable: Degraded,
        /// New pods on a node of a [dual-stack](dual-stack.md) cluster get only an IPv4 address.
        ///
        /// Enable IPv6 there, with an MTU of at least 1280 for pods. If its IPv6 rules cannot be applied, read the
        /// Event `RulesNotApplied`.
        IPv6Unavailable: Degraded,
        /// The kernel's connection tracking table is at least 95% full.
        ///
        /// A full table drops new connections. The message names a pod or address that has opened more than a quarter
        /// of the entries; hactl does not stop it. Repair that client, or raise `net.netfilter.nf_conntrack_max` with
        /// the printed command.
        ConntrackFull: Degraded,
        /// hactl cannot add its exception to the [host's firewall](networking.md), which may drop pod traffic.
        ///
        /// Add the printed rule to the input, forward and output chains.
        FirewallExceptionMissing: Warning,
        /// Another network of the machine lies in the range of the pods or of the Services, so traffic may go to the
        /// wrong place.
        ///
        /// Remove that network or route, or move it to another range.
        NetworkOverlap: Warning,
        /// A node cannot [check its pod network](node-conditions.md), so faults there go unreported.
        ///
        /// Restart hactl, which must run as root.
        NetworkProbeUnavailable: Warning,
        /// Changes of Services and NetworkPolicies take more than 25 seconds to apply on a node.
        ///
        /// Reduce the load on its CPUs, and check that `sudo nft list tables` responds.
        RulesDelayed: Warning,
        /// The pods of a node cannot resolve names.
        ///
        /// Each node serves the cluster's DNS itself, so let its firewall accept input from the pod range.
        DNSUnreachable: Degraded,
        /// Pods cannot resolve names outside the cluster.
        ///
        /// Check the servers in the node's `/etc/resolv.conf` and port 53 to them, or run
        /// `hactl settings set dns-forward=SERVER`.
        UpstreamDNSFailing: Warning,
        /// The pods of a node cannot connect to the API at `kubernetes.default`.
        ///
        /// Let the node's [firewall](networking.md) accept input from the pod range.
        APIUnreachable: Degraded,
        /// A node cannot connect to a running master, and so cannot fail over to it; or a master cannot connect to an
        /// API port that another master reaches.
        ///
        /// Allow outgoing connections to TCP port 6443 on that machine, and open the port on the master and on the
        /// network in between.
        MasterConnectionBlocked: Warning,
        /// A pod, a Service or a program has the HTTP port of the built-in Ingress, so this node serves no Ingress.
        ///
        /// Free the port (`sudo ss -ltnp` shows a program), give the Ingresses another class, or set
        /// [`load-balancer-pool`](../guides/networking.md).
        HTTPPortInUse: Warning,
        /// Something else has the HTTPS port, so this node serves no Ingress with TLS.
        ///
        /// Act as for [HTTPPortInUse](#httpportinuse).
        HTTPSPortInUse: Warning,
        /// A pod or a program has a port that a Service of type LoadBalancer has [on the nodes](networking.md), so this
        /// node does not serve it.
        ///
        /// Free the port (`sudo ss -ltunp` shows a program), or change that of the Service.
        ServicePortInUse: Notice,
        /// The process that serves Ingresses on a node keeps failing, and so do requests to it. hactl restarts it each
        /// time.
        ///
        /// Find the cause in that node's log.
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
