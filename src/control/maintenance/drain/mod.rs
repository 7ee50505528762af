//! Empties a node for a reboot or for its removal. It is `kubectl drain --ignore-daemonsets`, except that a pod gets its
//! replacement first if it may, and that a pod stays if that is better for it.
//!
//! ```text
//! turn ─▶ cordon, and record the baseline ─▶ pod ─▶ decide ─▶ plan ─▶ run ─▶ the machine stops ─▶ resume
//! ```
//!
//! **The rules are in `decide.rs`.** [`step`] carries out one plan, and [`forecast`] describes it.
//!
//! **Invariant:** a pod that serves stops only within its PodDisruptionBudget, and not while another replica is
//! recovering. That includes the pods that stop with the machine.

mod baseline;
mod decide;
mod plan;
mod pod;
mod run;
mod turn;

use k8s_openapi::api::core::v1::Node;
use objects::typed::{DecodeError, TypedApiObject};
use state::{Key, Record, State};

use self::baseline::Baseline;
pub use self::decide::Purpose;
use self::decide::{Disposition, Reason};
use self::plan::Blocker;
use self::pod::DrainedPod;
pub(crate) use self::pod::workload_pods;
pub(crate) use self::turn::obstacle;
use crate::object::header::NodeHeader;
use crate::object::{record, write};
use crate::scheduler::Scheduler;
use crate::{ReconcileContext, WriteBatch};

/// The result of one step.
#[derive(Debug, Default)]
pub struct Progress {
    /// The writes to propose.
    pub writes: Vec<WriteBatch>,
    /// Why another step is needed; `None` when the work is done.
    pub waiting_for: Option<String>,
    /// Whether that reason lasts until a user or an operator acts.
    pub is_blocked: bool,
    /// Whether a pod is using its grace period, so that no timeout must run.
    pub is_within_grace: bool,
    /// The time that the grace periods of the staying pods take, if they stop in the order of their priorities.
    pub stop_seconds: u64,
}

/// What the drain of one node would do now. Pods are named `namespace/name`, and those of DaemonSets are left out.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The pods that stop only when their replacement is available.
    pub moved: Vec<String>,
    /// The pods that stop first, and are then replaced.
    pub evicted: Vec<String>,
    /// The pods that are down until the machine is back.
    pub staying: Vec<String>,
    /// What the drain waits for, and may get without the user.
    pub warnings: Vec<String>,
    /// Why the drain would not end, each with its remedy.
    pub errors: Vec<String>,
}

/// One step of the drain of one node. Times are in Unix milliseconds.
struct Drain<'a, 'b> {
    state: &'a State,
    node: &'a str,
    purpose: Purpose,
    /// The start of the whole operation.
    started_ms: i64,
    now_ms: i64,
    baseline: Baseline,
    scheduler: &'b mut Scheduler,
}

/// Cordons the named node when it is its turn, or starts to move its next pods. `started_ms` is the start of the whole
/// operation in Unix milliseconds: what has been broken since before it is not waited for. The cost is proportional to
/// all pods.
///
/// # Errors
/// Fails if the Node, one of its pods or one of their budgets is unreadable.
pub fn step(
    state: &State,
    node: &str,
    purpose: Purpose,
    started_ms: i64,
    cx: &mut ReconcileContext,
) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    // A master without a node has no pods, but waits for its turn too.
    let Some(current) = state.get(&key) else {
        return Ok(Progress { waiting_for: obstacle(state, node, started_ms), ..Progress::default() });
    };
    let has_pods = workload_pods(state, node).next().is_some();
    let mut object = record::read::<Node>(current)?;
    let is_cordoned = NodeHeader::new(current).is_unschedulable();
    if is_cordoned && let Some(baseline) = Baseline::read(&object, purpose) {
        let scheduler = &mut Scheduler::default();
        if has_pods {
            scheduler.sync_cache(state);
        }
        return Drain { state, node, purpose, started_ms, now_ms: cx.now_ms(), baseline, scheduler }.run(cx);
    }

    if let Some(obstacle) = obstacle(state, node, started_ms) {
        return Ok(Progress { waiting_for: Some(obstacle), is_blocked: true, ..Progress::default() });
    }
    let mut baseline = Baseline::observe(state, node, cx.now_ms())?;
    baseline.owns_cordon = !is_cordoned;
    baseline.write(object.edit(), purpose);
    object.edit().spec.get_or_insert_default().unschedulable = Some(true);
    let writes = Vec::from_iter(write::update_spec(&key, current, &mut object.into_json(), cx));
    Ok(Progress { writes, waiting_for: Some(format!("{node} is not cordoned yet")), ..Progress::default() })
}

/// Describes, with the remedy, a pod that keeps the machine of the named node from being removed. A terminating pod
/// counts too, because its data is there until its node has stopped it.
pub(crate) fn removal_blocker(state: &State, node: &str) -> Option<String> {
    workload_pods(state, node).find_map(|(key, pod)| match reason_against_removal(state, key, pod) {
        Ok(reason) => {
            let Blocker { message, remedy, .. } = Blocker::of_removal(key, &reason?);
            Some(format!("{message}; {remedy}"))
        }
        Err(error) => Some(format!("pod {} {error}", pod::name(key))),
    })
}

/// Returns whether a pod may be evicted from a machine that is about to stop, and may never come back.
pub(crate) fn may_leave(state: &State, key: &Key, pod: &Record) -> bool {
    reason_against_removal(state, key, pod).is_ok_and(|reason| reason.is_none())
}

fn reason_against_removal(state: &State, key: &Key, pod: &Record) -> Result<Option<Reason>, DecodeError> {
    let facts = DrainedPod::read(state, key, pod)?.facts(state)?;
    match decide::decide(&facts, Purpose::Removal) {
        Disposition::Block(reason) => Ok(Some(reason)),
        Disposition::Move | Disposition::Evict | Disposition::Stay(_) => Ok(None),
    }
}

/// Uncordons the named node after its reboot, and waits for the pods and CSI drivers that served there before.
///
/// # Errors
/// Fails if the Node or its CSINode is unreadable.
pub fn resume(state: &State, node: &str, cx: &ReconcileContext) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    let Some(current) = state.get(&key) else { return Ok(Progress::default()) };
    let mut object = record::read::<Node>(current)?;
    let Some(mut baseline) = Baseline::read(&object, Purpose::Reboot) else { return Ok(Progress::default()) };
    if baseline.owns_cordon {
        baseline.owns_cordon = false;
        baseline.write(object.edit(), Purpose::Reboot);
        remove_cordon(object.edit());
        return Ok(uncordoning(&key, current, object, cx));
    }

    match baseline.missing(state, node)? {
        None => uncordon(state, node, cx),
        waiting_for => Ok(Progress { waiting_for, ..Progress::default() }),
    }
}

/// Ends the drain of the named node for a reboot, without waiting for its pods. A user's cordon stays.
///
/// # Errors
/// Fails if the Node is unreadable.
pub fn uncordon(state: &State, node: &str, cx: &ReconcileContext) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    let Some(current) = state.get(&key) else { return Ok(Progress::default()) };
    let mut object = record::read::<Node>(current)?;
    if Baseline::read(&object, Purpose::Reboot).is_none() {
        return Ok(Progress::default());
    }
    end(object.edit(), Purpose::Reboot);
    Ok(uncordoning(&key, current, object, cx))
}

/// Removes what the drain for this purpose has written to a Node. A user's cordon stays.
pub(crate) fn end(node: &mut Node, purpose: Purpose) {
    if Baseline::read(node, purpose).is_some_and(|baseline| baseline.owns_cordon) {
        remove_cordon(node);
    }
    Baseline::remove(node, purpose);
}

fn remove_cordon(node: &mut Node) {
    if let Some(spec) = &mut node.spec {
        spec.unschedulable = None;
    }
}

fn uncordoning(key: &Key, current: &Record, node: TypedApiObject<Node>, cx: &ReconcileContext) -> Progress {
    let writes = Vec::from_iter(write::update_spec(key, current, &mut node.into_json(), cx));
    Progress { writes, waiting_for: Some(format!("{} is being uncordoned", key.name)), ..Progress::default() }
}

/// Returns what a drain for a reboot that began at `now_ms`, in Unix milliseconds, would do on each of the named nodes. Each
/// forecast is for the pods that the node has now.
pub fn forecast(state: &State, nodes: &[String], now_ms: i64) -> Vec<Forecast> {
    let scheduler = &mut Scheduler::default();
    scheduler.sync_cache(state);

    let mut forecasts = Vec::new();
    for node in nodes {
        let plan = Baseline::observe(state, node, now_ms).and_then(|baseline| {
            Drain { state, node, purpose: Purpose::Reboot, started_ms: now_ms, now_ms, baseline, scheduler }.plan()
        });
        scheduler.cache.forget_assumed();
        forecasts.push(match plan {
            Ok(plan) => plan.describe(),
            Err(error) => Forecast { errors: vec![format!("an object {error}; delete it")], ..Forecast::default() },
        });
    }
    forecasts
}
