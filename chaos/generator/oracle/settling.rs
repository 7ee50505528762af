//! Checks that the cluster comes to rest, and remembers the right machines. Each function describes one violation.

use std::collections::BTreeSet;
use std::time::Duration;

use control::failover::health::UNSTEADY;

use crate::generator::history::{Event, Sample};
use crate::generator::{Action, Application, Command, Fault, History, Plan, Step};

/// The time without any change after which a cluster is at rest.
const QUIET_PERIOD: Duration = Duration::from_secs(20);
/// A machine that is cut off this often in a row must be judged unsteady.
const FLAPS: u64 = 4;
/// The lengths of a cut and of a pause, in seconds, that can be neither missed nor forgotten.
const FLAP_SECONDS: std::ops::RangeInclusive<u64> = 12..=40;
/// With fewer nodes, nobody can tell which side of a cut is at fault.
const MIN_NODES_FOR_BLAME: usize = 3;
/// A hog may get one new pod for each replica in this many seconds.
const HOG_INTERVAL_SECONDS: u64 = 20;

/// Describes why the cluster has not settled at the end of the history.
pub fn find_unrest(plan: &Plan, history: &History) -> Option<String> {
    if let Some(defect) = find_defect(plan, history) {
        return Some(defect);
    }
    let changed = history.spans.iter().map(|span| span.end).chain(history.samples.last().map(|last| last.at)).max()?;
    (history.end < changed + QUIET_PERIOD).then(|| format!("it still changes at {changed:.1?}"))
}

/// Describes how the last observation differs from what the plan asks for.
pub fn find_defect(plan: &Plan, history: &History) -> Option<String> {
    let last = match history.samples.last() {
        Some(last) if history.has_api => last,
        _ => return Some("no master serves".to_owned()),
    };
    // These taints outlast their cause by minutes.
    let may_remain = |taint: &String| taint == UNSTEADY || taint.ends_with("-pressure");
    if let Some(node) = last.api.nodes.iter().find(|node| !node.is_ready || !node.taints.iter().all(may_remain)) {
        return Some(format!("node {}: {}", node.name, node.describe()));
    }
    plan.applications.iter().find_map(|application| find_wrong_pods(history, last, application))
}

fn find_wrong_pods(history: &History, last: &Sample, application: &Application) -> Option<String> {
    let name = &application.name;
    let mut pods = Vec::from_iter(last.api.pods.iter().filter(|pod| application.owns(&pod.name)));
    // As on Kubernetes, a pod that a node under pressure has rejected stays listed.
    if had_hog(history) {
        pods.retain(|pod| pod.end_reason.as_deref() != Some("Evicted"));
    }
    // So does one that a restore has brought back after its node had stopped it for a deletion.
    let all = || history.samples.iter().flat_map(|sample| &sample.api.pods);
    let was_deleted = |uid| all().any(|earlier| earlier.uid == uid && earlier.is_deleted);
    pods.retain(|pod| pod.is_deleted || pod.end_reason.is_none() || !was_deleted(pod.uid.as_str()));

    let rollout = Event::Rollout(name.clone());
    let is_rolled_out = history.spans.iter().any(|span| span.event == rollout);
    for pod in &pods {
        if !pod.is_ready || pod.is_marked || pod.is_deleted || pod.end_reason.is_some() {
            return Some(format!("pod {}: {}", pod.name, pod.describe()));
        }
        if is_rolled_out && !pod.is_updated {
            return Some(format!("pod {} has the old template", pod.name));
        }
        if !last.instances.iter().any(|instance| instance.uid == pod.uid && instance.serves()) {
            return Some(format!("pod {} does not serve", pod.name));
        }
    }

    let endpoints = BTreeSet::from_iter(last.api.endpoints.values().filter(|pod| application.owns(pod)));
    let expected = BTreeSet::from_iter(pods.iter().map(|pod| &pod.name));
    if endpoints != expected {
        return Some(format!("{name} has the ready endpoints {endpoints:?} instead of {expected:?}"));
    }

    let desired = if application.hog.is_some() { 0 } else { application.replicas };
    let running = last.instances.iter().filter(|instance| application.owns(&instance.pod)).count();
    let listed = pods.len();
    (listed != desired || running != desired)
        .then(|| format!("{name} has {listed} pods and {running} containers instead of {desired}"))
}

/// Describes an application that got more pods than the steps explain.
pub(super) fn find_churn(plan: &Plan, history: &History, application: &Application) -> Option<String> {
    let can_leave = !application.keeps_records() && application.cpu_percent == 0;
    let generations = |step: &Step| match &step.action {
        Action::Fault { .. } if can_leave && plainly_flapping(plan).is_some() => FLAPS,
        Action::Fault { times, .. } => times + 1,
        Action::Exhaust(name) if *name == application.name => 1 + step.seconds / HOG_INTERVAL_SECONDS,
        Action::Rollout(name) if *name != application.name => 0,
        Action::ForceDelete(name) => u64::from(*name == application.name),
        Action::Upgrade | Action::Downgrade | Action::Replace(_) | Action::Reboot => 0,
        Action::SwitchOff | Action::Shutdown | Action::Restore { .. } | Action::Recover(_) => 2,
        Action::Rollout(_) | Action::Drain(_) | Action::Exhaust(_) | Action::Remove { .. } => 2,
    };
    // A reboot may move a pod from each node, and then spreads the pods.
    let reboots = history.spans.iter().filter(|span| matches!(span.event, Event::Command(Command::Reboot, _)));
    let moves = reboots.count() * (plan.nodes().count() + 1);
    let most = application.replicas * (1 + moves + plan.steps.iter().map(generations).sum::<u64>() as usize);

    let pods = history.samples.iter().flat_map(|sample| &sample.api.pods);
    let count = BTreeSet::from_iter(pods.filter(|pod| application.owns(&pod.name)).map(|pod| &pod.uid)).len();
    (count > most).then(|| format!("{} had {count} pods, and the steps explain {most}", application.name))
}

/// Describes a machine that flapped in plain view, and was never judged unsteady.
pub(super) fn find_forgotten_flapping(plan: &Plan, history: &History) -> Option<String> {
    let machine = plainly_flapping(plan)?;
    unsteady_since(history, machine).is_none().then(|| format!("{machine} never had the taint {UNSTEADY}"))
}

/// Describes a machine without any fault that was judged unsteady.
pub(super) fn find_false_blame(plan: &Plan, history: &History) -> Option<String> {
    if plan.nodes().count() < MIN_NODES_FOR_BLAME || had_hog(history) {
        return None;
    }
    let had_fault = |name: &str| {
        history.spans.iter().any(|span| match &span.event {
            Event::Fault(machine, Fault::CutPair(other)) => machine == name || other == name,
            Event::Fault(machine, _) => machine == name,
            _ => false,
        })
    };
    plan.nodes().filter(|node| !had_fault(&node.name)).find_map(|node| {
        let at = unsteady_since(history, &node.name)?;
        Some(format!("{} has the taint {UNSTEADY} at {at:.1?}", node.name))
    })
}

/// Returns the node that is cut off repeatedly, if all other machines are sound and have a quorum.
fn plainly_flapping(plan: &Plan) -> Option<&str> {
    let mut steps = plan.steps.iter().filter(|step| !matches!(step.action, Action::Rollout(_)));
    let step = steps.next()?;
    let Action::Fault { machine, fault: Fault::Cut, times, pause } = &step.action else { return None };
    let victim = plan.nodes().find(|node| node.name == *machine)?;

    let is_plain = *times >= FLAPS && FLAP_SECONDS.contains(&step.seconds) && FLAP_SECONDS.contains(pause);
    let has_quorum = !victim.is_master || plan.masters().count() >= 3;
    let is_witnessed = has_quorum && plan.nodes().count() >= MIN_NODES_FOR_BLAME && steps.next().is_none();
    (is_plain && is_witnessed).then_some(machine.as_str())
}

fn unsteady_since(history: &History, machine: &str) -> Option<Duration> {
    let mut samples = history.samples.iter();
    let first = samples
        .find(|sample| sample.api.nodes.iter().any(|node| node.name == machine && node.taints.contains(UNSTEADY)))?;
    Some(first.at)
}

fn had_hog(history: &History) -> bool {
    history.spans.iter().any(|span| matches!(span.event, Event::Exhaust(_)))
}
