//! The failover: what happens to the pods of a machine that has failed. `docs/failover.md` tells the same story to users.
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
//! Three principles explain the rules. Reversible steps are quick: traffic moves and stand-ins start within seconds.
//! Irreversible steps wait: by default, a pod is evicted no sooner than Kubernetes would evict it, unless it has opted
//! in. And silence proves nothing, because the machine may run on behind a broken cable.
//!
//! # A machine
//!
//! [`health`] writes its [`Verdict`](health::Verdict) to the Node, and everything else reads it there. The times here
//! are the defaults.
//!
//! ```text
//! Degraded ◀─ bad paths or disk ─▶ Healthy ◀─ its kubelet's report ─▶ NotReady
//!                                   │   ▲                                │
//!              no heartbeat for 5 s ▼   │ a heartbeat, also when Down    │ its pods answer no ping
//!                                   Silent ── its pods answer no ping ─▶ Down
//! ```
//!
//! A machine that is NotReady, Silent or Down has *failed*. Its Node gets a `NoExecute` taint, which has no effect until
//! the gate *releases* the node. That is at once, unless many have failed. A machine that fails three times within a
//! few minutes is also *unsteady*.
//!
//! # A pod
//!
//! Its [`Role`](replica::Role) is stored in a condition. Only a pod that may run twice gets a *stand-in*, which its
//! ReplicaSet creates as an ordinary replica. Every other pod stays a `Replica` until it is evicted.
//!
//! ```text
//!            down for 5 s            its node is Ready again           it serves; the stand-in is deleted
//! Replica ────────────────▶ Lost ───────────────────────────▶ Returned ──────────────────────────────────▶ Restored
//!    │                       │                                   │
//!    │ after 350 s           │ after 350 s, or as on the right   │ it has no local data, its stand-in serves, and
//!    ▼                       ▼                                   ▼ its node is unsteady or it is not Ready in 300 s
//!    └───────────────────────┴────────── Terminating ────────────┘
//!                                             │ it is known to have stopped (see `fence`)
//!                                             ▼
//!                                          removed
//! ```
//!
//! A `Restored` pod is a replica like any other, and can be lost again. To *evict* or *delete* a pod is to mark it as
//! terminating, which lets a ReplicaSet or a Job replace it. To *remove* it is to drop the object, for which a
//! StatefulSet and an exclusive claim wait.
//!
//! # Every step that ends a pod
//!
//! | The pod is | When | Decided in | Carried out in `controllers/` |
//! |---|---|---|---|
//! | evicted | its toleration of the failure has ended | `replica/fate.rs` | `node/node_lifecycle.rs` |
//! | deleted | it or its stand-in is no longer needed | `replica/survivor.rs` | `apps/stand_ins.rs` |
//! | deleted | it is lost, and its workload is scaled down | `replica/mod.rs` | `apps/replicaset.rs` |
//! | deleted | a shutdown has already ended it | `replica/status.rs` | `node/node_lifecycle.rs` |
//! | removed | its Node is out of service or deleted | `replica/status.rs` | `node/node_lifecycle.rs` |
//! | removed | its fencing lease has expired | `fence/lease.rs` | the leader's loop, or `node/fencing.rs` |
//!
//! # Adding a rule
//!
//! 1. Put its delay in [`timing`], with the reason and any order that it must keep.
//! 2. For a rule about when a pod moves, add the fact to the input of `replica/fate.rs` or `replica/survivor.rs`, and
//!    read it in `replica/facts.rs`. For a kind of pod that must not run twice, extend `replica/overlap.rs`. For a limit
//!    on the whole cluster, extend `gate/rules.rs`. [`health`] says where a rule about machines goes.
//! 3. Add a row to the table at the top of that file, and to the test of that table.
//!
//! The controllers change only for a new kind of step, and `hactl why` follows by itself.
//!
//! **Invariant:** `fate`, `survivor` and `rules` are pure functions of plain facts and the time. Nothing in this folder
//! does I/O: what changes the cluster is returned as an intent, which fails if its object has changed meanwhile.

pub(crate) mod clock;
pub mod fence;
pub mod gate;
pub mod health;
pub mod outage;
pub mod replica;
pub mod timing;
