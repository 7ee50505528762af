//! Describes unsteady and degraded machines for the status, and makes one entry of all reports of one faulty path.

use std::collections::BTreeMap;
use std::time::Duration;

use objects::kinds::PENALTY;
use problem::{Code, Problem, Subject};
use state::{Key, Record, State};

use super::marks::{Degradation, Marks};
use crate::failover::timing::RECOVERED_AFTER;
use crate::object::header::NodeHeader;

/// Describes the Node `name` if it is unsteady.
pub(crate) fn unsteady(name: &str, node: &Record) -> Option<Problem> {
    let (penalty, at) = Marks::of(node).parse_penalty()?;
    if !penalty.is_unsteady(Duration::ZERO) {
        return None;
    }
    let steady_at = at.checked_add(penalty.steady_after(Duration::ZERO)).ok()?;
    let message = format!(
        "node {name} has failed repeatedly, so it is the last choice for pods, addresses and leadership. Without \
         another fault, it is steady again at {steady_at:.0}"
    );
    let remedy = format!(
        "Check its cable, switch port, power and disk; `kubectl describe node {name}` lists its Events. After a \
         repair, run `kubectl annotate node {name} {PENALTY}-`"
    );
    Some(Problem::new(Code::NodeUnsteady, message, remedy).about(Subject::node(name)))
}

/// Describes the Node `name` if its network degrades it, or explains its silence. The node reports a slow disk itself.
pub(crate) fn faulty_network(name: &str, node: &Record) -> Option<Problem> {
    let cause = Degradation::of(node)?;
    let is_silent = NodeHeader::new(node).is_unknown();
    let remedy = match cause {
        Degradation::SlowDisk => return None,
        Degradation::Unreachable | Degradation::Recovering if is_silent => return None,
        Degradation::Recovering => format!("Wait: this ends after {} s without a fault", RECOVERED_AFTER.as_secs()),
        Degradation::Unreachable => format!("Check the firewall and the routes of {name}; run `hactl doctor` there"),
        Degradation::LargePackets => format!("Give the switch port and the interface of {name} the network's MTU"),
        Degradation::Loss => format!("Check the cable, the switch port and the load of the link of {name}"),
    };
    let problem = if is_silent {
        Problem::new(Code::NodeUnreachable, format!("node {name} is not ready: {}", cause.describe()), remedy)
    } else {
        let message = format!("node {name} is the last choice for pods and addresses: {}", cause.describe());
        Problem::new(Code::NodeDegraded, message, remedy)
    };
    Some(problem.about(Subject::node(name)))
}

/// Returns the fault of a path that both of its ends report with this code.
fn reported_fault(code: Code) -> Option<Degradation> {
    match code {
        Code::TunnelBlocked | Code::RouteBlocked | Code::ForwardingBlocked => Some(Degradation::Unreachable),
        Code::MTUBlackHole => Some(Degradation::LargePackets),
        Code::PacketLoss => Some(Degradation::Loss),
        _ => None,
    }
}

/// Puts the nodes' reports of faulty paths below the entry of the machine at fault. Without such a machine, as when
/// all share the fault, the first report with a code heads the others.
pub(crate) fn group_paths(state: &State, problems: Vec<Problem>) -> Vec<Problem> {
    let (reports, mut entries): (Vec<Problem>, Vec<Problem>) =
        problems.into_iter().partition(|problem| reported_fault(problem.code).is_some());
    let mut by_machine = BTreeMap::<_, usize>::new();
    let mut by_fault = BTreeMap::new();
    for (position, entry) in entries.iter().enumerate() {
        if matches!(entry.code, Code::NodeDegraded | Code::NodeUnreachable)
            && let Some(node) = entry.subject.machine().and_then(|name| state.get(&Key::node(name)))
            && let Some(fault) = Degradation::of(node)
        {
            by_machine.insert((entry.subject.clone(), Some(fault)), position);
            by_fault.entry(Some(fault)).or_insert(position);
        }
    }

    let mut by_code = BTreeMap::new();
    for report in reports {
        let fault = reported_fault(report.code);
        if let Some(position) = by_machine.remove(&(report.subject.clone(), fault)) {
            // The machine's own report heads the entry, because only it knows its firewall and its MTU.
            let mut verdict = std::mem::replace(&mut entries[position], report);
            entries[position].consequences = std::mem::take(&mut verdict.consequences);
            entries[position].consequences.insert(0, verdict);
        } else if let Some(&position) = by_fault.get(&fault).or(by_code.get(&report.code)) {
            entries[position].consequences.push(report);
        } else {
            by_code.insert(report.code, entries.len());
            entries.push(report);
        }
    }
    entries
}
