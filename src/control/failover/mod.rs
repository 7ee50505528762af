//! The failover: what happens to the pods of a machine that has failed. `docs/failover.md` tells this story to users.
//!
//! ```text
//! observations ─▶ health ─▶ Verdict ─▶ replica ─▶ Step ─▶ gate ─▶ a controller carries it out
//!                           (on the Node)                         fence: when a successor may write
//! ```
//!
//! | Read | For the question |
//! |---|---|
//! | [`timing`] | How long does each step wait, and why? |
//! | [`health`] | Has the machine failed? |
//! | [`replica`] | When does a pod lose its traffic, get a stand-in, or get deleted? |
//! | [`gate`] | May hactl stop a pod that nobody has asked to stop? |
//! | [`fence`] | What keeps two pods from writing to the same data? |
//! | [`outage`] | What do `hactl why` and the status say? It decides nothing. |
//!
//! Four principles explain the rules. Reversible steps are quick: traffic moves and stand-ins start within seconds.
//! Irreversible steps wait: a pod is evicted no sooner than Kubernetes would evict it, unless its author has chosen a
//! shorter toleration or a fencing lease. Silence proves nothing, because the machine may run on behind a broken
//! cable. And a spec does not show whether a program keeps state, so only its owner can allow a second copy.
//!
//! | Term | Meaning |
//! |---|---|
//! | leader | the elected master, which makes all these decisions. Without a majority of masters, none is made |
//! | stand-in | a second pod for a replica, which starts while its *original* is kept and may still run |
//! | evict, delete | to make a pod Terminating. A ReplicaSet or a Job then replaces it, although it may still run |
//! | remove | to drop the object of a pod that has stopped. A StatefulSet and an exclusive claim wait for that |
//! | serve | to answer clients. A Ready condition is only the kubelet's last report of that |
//! | local data | what a pod has written on its machine and would lack on another: see `objects::local_data` |
//! | release | the gate's permission to replace or evict the pods of one failed node |
//!
//! The times in this file are the defaults, and count from a power cut.
//!
//! # A machine
//!
//! [`health`] writes its [`Verdict`](health::Verdict) to the Node, and everything else reads it there.
//!
//! ```text
//! Degraded ◀─ bad paths or disk ─▶ Healthy ◀─ its kubelet's report ─▶ NotReady
//!                                   │   ▲                                │
//!              no heartbeat for 5 s ▼   │ a heartbeat, also when Down    │ its pods answer no ping
//!                                   Silent ── its pods answer no ping ─▶ Down
//! ```
//!
//! A machine that is NotReady, Silent or Down has *failed*. Its Node gets a `NoExecute` taint, which has no effect
//! until its release. That comes at once, unless many nodes have failed, or the whole cluster has just started. A
//! machine that fails three times within a few minutes is also *unsteady*.
//!
//! # A pod
//!
//! Its [`Role`](replica::Role) is stored in a condition. Only a pod whose owner has declared that safe gets a
//! stand-in (`replica/overlap.rs`), which its ReplicaSet creates as an ordinary replica. Every other pod stays a
//! `Replica` until it is evicted.
//!
//! ```text
//!             after 10 s             its node is Ready again           it serves; the stand-in is deleted
//! Replica ────────────────▶ Lost ───────────────────────────▶ Returned ──────────────────────────────────▶ Restored
//!    │                       │                                   │
//!    │ after 350 s           │ after 350 s, or as on the right   │ its stand-in serves, and
//!    ▼                       ▼                                   ▼ its node is unsteady or it is not Ready in 300 s
//!    └───────────────────────┴────────── Terminating ────────────┘
//!                                             │ it is known to have stopped (see `fence`)
//!                                             ▼
//!                                          removed
//! ```
//!
//! A `Restored` pod counts as a replica, and can be lost again.
//!
//! # The steps that end a pod
//!
//! | The pod is | When | Decided in | Carried out in `controllers/` |
//! |---|---|---|---|
//! | evicted | its toleration of a `NoExecute` taint has ended | `replica/fate.rs` | `node/node_lifecycle.rs` |
//! | deleted | it is an original or a stand-in, and the other stays | `replica/survivor.rs` | `apps/stand_ins.rs` |
//! | deleted | it is lost, and no longer needed | `replica/mod.rs` | `apps/replicaset.rs` |
//! | deleted | a shutdown has already ended it | `replica/status.rs` | `node/node_lifecycle.rs` |
//! | removed | its Node is out of service or deleted | `replica/status.rs` | `node/node_lifecycle.rs` |
//! | removed | its fencing lease has expired | `fence/lease.rs` | the leader's loop, or `node/fencing.rs` |
//!
//! In a cloud, `cloud/nodes.rs` also acts on the provider's word. It evicts the pods without local data of an instance
//! that is stopping, and deletes the Node of one that is gone. `cloud/node_groups.rs` terminates a machine that is
//! stopped, or silent for [`timing::MACHINE_TIMEOUT`], if [`maintenance`](crate::maintenance) would remove it.
//!
//! # Adding a rule
//!
//! 1. Put its delay in [`timing`], with the reason and any order that it must keep.
//! 2. Add the fact to the input of the decision below, and the rule to its function.
//! 3. Add it to the comment at the top of that file, and to its tests.
//!
//! | A rule about | Goes into | Its facts are read in |
//! |---|---|---|
//! | when a pod gets a stand-in or is evicted | `replica/fate.rs` | `replica/facts.rs` |
//! | which of two pods stays | `replica/survivor.rs` | `replica/facts.rs` |
//! | which pods may overlap; the others are replaced after their eviction | `replica/overlap.rs` | the same file |
//! | which pods must never run twice | `fence/opt_in.rs`, for pods and for workloads | the same file |
//! | how much of the cluster is disrupted at once | `gate/rules.rs` | `gate/release.rs` |
//! | when a machine has failed or is degraded | see [`health`] | |
//!
//! The controllers change only for a new kind of step, and `hactl why` follows by itself.
//!
//! **Invariant:** `fate`, `survivor` and `rules` are pure functions of plain facts and the time. Nothing in this folder
//! does I/O. It returns writes, which the leader proposes and which fail if their object has changed meanwhile.
//!
//! `state::mutants::is_chosen` plants a bug that the simulation must find. It is constant false in a release build.

pub(crate) mod clock;
pub mod fence;
pub mod gate;
pub mod health;
pub mod outage;
pub mod replica;
pub mod timing;
