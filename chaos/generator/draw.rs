//! Draws a plan from a seed.
//!
//! **Invariant:** on Kubernetes every plan would settle: all pods fit on the healed cluster, and every rollout can end.

use std::ops::Range;

use super::{AccessMode, Action, Application, Fault, Machine, Plan, Resource, Step, Storage, Strategy};
use crate::SeededRng;

/// The CPU request of a pod that shares its node with no other such pod, as a percentage.
pub(super) const LARGE_PERCENT: u64 = 60;
/// Independent steps begin within this many seconds, so that most of them overlap.
const START_WINDOW_SECONDS: u64 = 40;
/// One in this many single faults lasts for minutes, on either side of Kubernetes' 300 s.
const LONG_ONE_IN: u64 = 25;
/// The lengths of the plans that have room for a chain of faults, and no long fault that it could displace.
const CHAIN_PLAN_SECONDS: Range<u64> = 45..180;
/// The name of the application that the operator's steps endanger most.
const WRITER: &str = "db";
/// The places for records that a manifest does not show to be a single writer's.
const HIDDEN_STORAGE: [Storage; 4] =
    [Storage::SharedClaim(AccessMode::ReadWriteMany), Storage::ImageVolume, Storage::Layer, Storage::Elsewhere];

impl Plan {
    /// Returns the plan of a seed. It has at most `max_machines` machines, of which three are always allowed.
    pub fn draw(seed: u64, max_machines: usize) -> Self {
        let random = &mut SeededRng::new(seed);
        let machines = machines(random, max_machines.max(3) as u64);
        let mut plan = Self { machines, applications: Vec::new(), steps: Vec::new() };
        let nodes = Vec::from_iter(plan.nodes().map(|node| node.name.clone()));

        let count = random.between(1, 4) as usize;
        for name in ["web", "shop", "wiki"].into_iter().take(count) {
            plan.applications.push(application(random, name, &nodes));
        }
        if one_in(random, 4) {
            let large = |name: &str| Application { cpu_percent: LARGE_PERCENT, ..Application::stateless(name) };
            plan.applications.push(Application { priority: 1000, start_seconds: 10, ..large("urgent") });
            let has_budget = one_in(random, 2);
            plan.applications.push(Application { replicas: nodes.len() - 1, has_budget, ..large("filler") });
        }

        for _ in 0..random.between(1, 4) {
            plan.steps.push(fault(random, &plan.machines));
        }
        let mut actions = vec![
            Action::Rollout(choose(random, &plan.applications[..count]).name),
            Action::Drain(choose(random, &nodes)),
        ];
        actions.retain(|_| one_in(random, 5));
        if one_in(random, 6) {
            let hog = hog(random);
            actions.push(Action::Exhaust(hog.name.clone()));
            plan.applications.push(hog);
        }
        for action in actions {
            let at = random.between(0, START_WINDOW_SECONDS);
            let is_undone = matches!(action, Action::Drain(_) | Action::Exhaust(_));
            plan.steps.push(Step { at, seconds: if is_undone { random.between(20, 60) } else { 0 }, action });
        }
        // Four in five plans have such a length, so a third of all get a chain.
        if CHAIN_PLAN_SECONDS.contains(&length(&plan)) && random.between(0, 5) < 2 {
            add_chain(random, &mut plan);
        }
        if one_in(random, 2) {
            add_operator(random, &mut plan);
        }
        plan.applications.push(ledger(random, &plan));
        plan.steps.sort_by_key(|step| step.at);
        plan
    }
}

fn one_in(random: &mut SeededRng, count: u64) -> bool {
    random.between(0, count) == 0
}

fn choose<T: Clone>(random: &mut SeededRng, choices: &[T]) -> T {
    random.pick(choices).expect("there is a choice").clone()
}

/// Returns at most `most` machines, with at least two nodes.
fn machines(random: &mut SeededRng, most: u64) -> Vec<Machine> {
    let masters = choose::<u64>(random, &[1, 1, 1, 1, 2, 3, 3, 3, 3, 4, 5]).min(most);
    let are_nodes = masters + 2 > most || !one_in(random, 4);
    let fewest = if are_nodes { u64::from(masters == 1) } else { 2 };
    let workers = random.between(fewest, fewest + 3).min(most - masters);

    let mut machines = Machine::cluster(masters, are_nodes, workers);
    if one_in(random, 3) {
        for machine in machines.iter_mut().filter(|machine| machine.is_node) {
            machine.zone = Some(choose(random, &["a", "b", "c"]).to_owned());
        }
    }
    machines
}

fn application(random: &mut SeededRng, name: &str, nodes: &[String]) -> Application {
    let mut application = Application::new(name);
    if one_in(random, 2) {
        let single = choose(random, &[AccessMode::ReadWriteOnce, AccessMode::ReadWriteOncePod]);
        let hidden = choose(random, &HIDDEN_STORAGE);
        let local = choose(random, &[Storage::HostPath, Storage::Claim]);
        let kinds =
            [Storage::Scratch, Storage::EmptyDir, Storage::EmptyDir, local, Storage::SharedClaim(single), hidden];
        application.storage = choose(random, &kinds);
    }
    if one_in(random, 3) {
        application.strategy = choose(random, &[Strategy::NoSurge, Strategy::Recreate, Strategy::Stateful]);
    }
    // The new pod of a rolling update would wait for the claim for good.
    if application.storage == Storage::SharedClaim(AccessMode::ReadWriteOncePod)
        && application.strategy == Strategy::Surge
    {
        application.strategy = Strategy::Recreate;
    }
    if application.storage.allows_replicas() {
        application.replicas = random.between(1, 4) as usize;
        application.is_declared_stateless = one_in(random, 2);
    }
    if one_in(random, 4) {
        application.prefers = Some(choose(random, nodes));
    }
    application.start_seconds = choose(random, &[0, 0, 0, 3, 3, 10, 10, 20, 20, 45]);
    application.has_probe = !one_in(random, 3);
    application.has_budget = one_in(random, 4);
    application
}

/// Returns a single writer that looks stateless, on the node that is cut off or without power for longest.
fn ledger(random: &mut SeededRng, plan: &Plan) -> Application {
    let absences = plan.steps.iter().filter_map(|step| match &step.action {
        Action::Fault { machine, fault: Fault::Cut | Fault::CutOutbound | Fault::PowerLoss, .. } => {
            let node = plan.nodes().find(|node| node.name == *machine)?;
            Some((step.seconds, node.name.clone()))
        }
        _ => None,
    });
    let prefers = absences.max().map(|(_, node)| node);
    let storage = choose(random, &HIDDEN_STORAGE);
    Application { storage, prefers, stop_seconds: choose(random, &[0, 0, 5]), ..Application::new("ledger") }
}

/// Adds one or two steps of the operator, and the applications that such steps endanger.
fn add_operator(random: &mut SeededRng, plan: &mut Plan) {
    let writer = writer(random);
    let deletable = [writer.name.clone(), writer.name.clone(), plan.applications[0].name.clone()];
    plan.applications.push(writer);
    if one_in(random, 2) {
        plan.applications.push(Application { replicas: random.between(2, 4) as usize, ..members() });
    }
    if one_in(random, 3) {
        let start_seconds = choose(random, &[3, 30]);
        plan.applications.push(Application { start_seconds, ..daemon(plan.nodes().count()) });
    }

    let masters = Vec::from_iter(plan.masters().map(|master| master.name.clone()));
    let workers = Vec::from_iter(plan.nodes().filter(|node| !node.is_master).map(|node| node.name.clone()));
    for _ in 0..random.between(1, 3) {
        let master = choose(random, &masters);
        let application = choose(random, &deletable);
        let mut actions = vec![
            Action::Shutdown,
            Action::ForceDelete(application.clone()),
            Action::Restore { master: master.clone(), application, is_snapshot_only: false },
        ];
        // Two masters lose their quorum while one restarts, so hactl refuses that.
        if masters.len() != 2 {
            actions.extend([Action::Reboot, Action::Upgrade, Action::Downgrade]);
        }
        if masters.len() >= 2 {
            actions.push(Action::Recover(master.clone()));
        }
        if masters.len() >= 3 {
            actions.push(Action::Replace(master));
        }
        if let Some(worker) = random.pick(&workers) {
            actions.extend([true, false].map(|has_masters| Action::Remove { machine: worker.clone(), has_masters }));
        }

        let mut action = choose(random, &actions);
        if action == Action::Reboot {
            // Replicas with data stop together with their machine, which a budget would forbid for good.
            for application in plan.applications.iter_mut().filter(|one| one.storage.has_data() && one.replicas > 1) {
                application.has_budget = false;
            }
        }
        if let Action::Remove { machine, .. } = &action {
            prepare_removal(plan, machine);
        }
        let seconds = match action {
            // A node waits 10 s for the masters before it starts pods without them.
            Action::Remove { .. } => random.between(20, 31),
            Action::Shutdown | Action::Downgrade | Action::Recover(_) => random.between(5, 30),
            // The old pods may still be stopping, or the new ones may serve.
            Action::Restore { .. } => random.between(5, 75),
            _ => 0,
        };
        if let Action::Restore { is_snapshot_only, .. } = &mut action {
            *is_snapshot_only = seconds % 2 == 1;
        }
        plan.steps.push(Step { at: random.between(0, START_WINDOW_SECONDS), seconds, action });
    }
}

/// Puts the writer on a machine that will be removed, and does without local claims, which would be lost with it.
fn prepare_removal(plan: &mut Plan, machine: &str) {
    plan.applications.retain(|application| !application.needs_peer);
    for application in &mut plan.applications {
        if application.name == WRITER {
            application.prefers = Some(machine.to_owned());
        }
        if application.storage.is_local_claim() {
            let is_hog = application.hog.is_some();
            application.storage =
                if is_hog { Storage::EmptyDir } else { Storage::SharedClaim(AccessMode::ReadWriteOnce) };
        }
    }
}

/// Returns a single writer that stops slowly, also for longer than a shutdown allows.
fn writer(random: &mut SeededRng) -> Application {
    let shared = Storage::SharedClaim(choose(random, &[AccessMode::ReadWriteOnce, AccessMode::ReadWriteMany]));
    let kinds = [
        (Strategy::Stateful, Storage::ClaimTemplate),
        (Strategy::Stateful, Storage::Elsewhere),
        (Strategy::Stateful, shared),
        (Strategy::Recreate, Storage::Claim),
        (Strategy::Surge, shared),
    ];
    let (strategy, storage) = choose(random, &kinds);
    Application { strategy, storage, stop_seconds: choose(random, &[10, 20, 45]), ..Application::new(WRITER) }
}

/// Returns two members of a StatefulSet that need each other. No step may delete them, or they would deadlock.
pub(super) fn members() -> Application {
    let application = Application { strategy: Strategy::Stateful, ..Application::new("ring") };
    Application { replicas: 2, storage: Storage::ClaimTemplate, needs_peer: true, ..application }
}

pub(super) fn daemon(nodes: usize) -> Application {
    Application { strategy: Strategy::Daemon, replicas: nodes, ..Application::new("agent") }
}

fn hog(random: &mut SeededRng) -> Application {
    let kinds = [
        (Resource::Disk, Storage::EmptyDir),
        (Resource::Disk, Storage::Claim),
        (Resource::Pids, Storage::Stateless),
        (Resource::Connections, Storage::Stateless),
    ];
    let (resource, storage) = choose(random, &kinds);
    Application { hog: Some(resource), storage, priority: choose(random, &[0, 1000]), ..Application::new("hog") }
}

fn fault(random: &mut SeededRng, machines: &[Machine]) -> Step {
    let at = random.between(0, START_WINDOW_SECONDS);
    if one_in(random, 15) {
        return Step { at, seconds: random.between(5, 60), action: Action::SwitchOff };
    }

    let machine = choose(random, machines).name;
    let others = Vec::from_iter(machines.iter().filter(|other| other.name != machine));
    let faults = [
        Fault::Cut,
        Fault::Cut,
        Fault::Cut,
        Fault::CutInbound,
        Fault::CutOutbound,
        Fault::CutPair(choose(random, &others).name.clone()),
        Fault::DropLargeFrames,
        Fault::Loss(choose(random, &[2, 10, 30])),
        Fault::Freeze,
        Fault::PowerLoss,
        Fault::Reboot,
        Fault::HungDisk,
        Fault::Kill,
    ];
    let fault = choose(random, &faults);

    if one_in(random, 4) {
        let action = Action::Fault { machine, fault, times: random.between(2, 7), pause: random.between(3, 21) };
        return Step { at, seconds: random.between(2, 21), action };
    }
    let seconds = if one_in(random, LONG_ONE_IN) { random.between(180, 360) } else { random.between(3, 60) };
    Step { at, seconds, action: Action::Fault { machine, fault, times: 1, pause: 0 } }
}

/// Returns the second at which the last step is over.
fn length(plan: &Plan) -> u64 {
    plan.steps.iter().map(Step::end).max().unwrap_or(0)
}

/// Adds faults of several machines, each aimed at the handover that the previous one causes. They end within the plan's
/// length, which must be in [`CHAIN_PLAN_SECONDS`], and displace the faults that they would delay.
fn add_chain(random: &mut SeededRng, plan: &mut Plan) {
    let end = length(plan);
    let mut spared = plan.machines.clone();
    for (position, span) in chain_spans(random, spared.len() as u64, end).into_iter().enumerate() {
        // The first victim has pods to hand over. A later one may have their stand-ins, or be the leader.
        let candidates = Vec::from_iter(spared.iter().filter(|machine| machine.is_node || position > 0));
        let victim = choose(random, &candidates).name.clone();
        spared.retain(|machine| machine.name != victim);

        plan.steps.retain(|step| {
            let is_apart = step.end() < span.start || span.end < step.at;
            match &step.action {
                Action::Fault { machine, .. } => is_apart || *machine != victim,
                Action::SwitchOff => is_apart,
                _ => true,
            }
        });
        let fault = choose(random, &[Fault::Cut, Fault::Cut, Fault::Freeze, Fault::PowerLoss, Fault::Reboot]);
        let action = Action::Fault { machine: victim, fault, times: 1, pause: 0 };
        plan.steps.push(Step { at: span.start, seconds: span.end - span.start, action });
    }
}

/// Returns the times of two to `machines` faults, in seconds up to `end`.
fn chain_spans(random: &mut SeededRng, machines: u64, end: u64) -> Vec<Range<u64>> {
    let seconds = random.between(12, 31);
    let span_from = |at: u64| at..(at + seconds).min(end);
    match random.between(0, 3) {
        // While the stand-ins start.
        0 => {
            let at = random.between(10, 26);
            vec![0..at + random.between(3, 20), span_from(at)]
        }
        // While the originals take over again.
        1 => {
            let returned = random.between(15, 27);
            vec![0..returned, span_from(returned + random.between(1, 13))]
        }
        // Each machine fails at about the time at which the previous one returns.
        _ => {
            let period = (end / machines).min(25);
            let absence = period + random.between(0, 7) - 3;
            Vec::from_iter((0..machines).map(|turn| turn * period..(turn * period + absence).min(end)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_hits_several_machines_and_makes_no_plan_longer() {
        for seed in 0..300 {
            let end = CHAIN_PLAN_SECONDS.start + seed % 60;
            let last = Step { at: end, seconds: 0, action: Action::Upgrade };
            let mut plan = Plan { steps: vec![last], ..Plan::draw(seed, 9) };
            add_chain(&mut SeededRng::new(seed), &mut plan);

            let chain = &plan.steps[1..];
            assert!(chain.len() >= 2 && chain.iter().all(|step| step.seconds > 0), "{plan}");
            assert!(plan.is_valid() && length(&plan) == end, "{plan}");
        }
    }

    #[test]
    fn every_kind_of_step_is_drawn() {
        let steps = (0..100).flat_map(|seed| Plan::draw(seed, 6).steps);
        let kinds = std::collections::BTreeSet::from_iter(steps.map(|step| step.action.kind()));
        assert_eq!(
            Vec::from_iter(kinds).join(","),
            "downgrade,drain,fault,forced deletion,hog,reboot,recover,removal,replace,restore,rollout,shutdown,upgrade"
        );
    }

    #[test]
    fn records_are_kept_in_every_kind_of_storage() {
        let applications = (0..100).flat_map(|seed| Plan::draw(seed, 6).applications);
        let kinds = applications.filter(Application::keeps_records).map(|one| format!("{:?}", one.storage));
        assert_eq!(
            Vec::from_iter(std::collections::BTreeSet::from_iter(kinds)).join(","),
            "Claim,ClaimTemplate,Elsewhere,EmptyDir,HostPath,ImageVolume,Layer,SharedClaim(ReadWriteMany),\
             SharedClaim(ReadWriteOnce),SharedClaim(ReadWriteOncePod)"
        );
    }

    #[test]
    fn an_application_that_hides_records_declares_nothing() {
        for storage in HIDDEN_STORAGE {
            let single = Application { storage, ..Application::new("web") };
            assert!(single.is_truthful());
            assert!(!Application { replicas: 2, ..single.clone() }.is_truthful());
            assert!(!Application { is_declared_stateless: true, ..single }.is_truthful());
        }
    }

    #[test]
    fn plans_are_valid_repeatable_and_within_their_limit() {
        for seed in 0..300 {
            let most = 3 + seed as usize % 5;
            let plan = Plan::draw(seed, most);
            assert!(plan.is_valid() && plan.machines.len() <= most && plan.nodes().count() >= 2, "{plan}");

            let text = serde_json::to_string(&plan).expect("serializable");
            assert_eq!(serde_json::from_str::<Plan>(&text).expect("readable"), Plan::draw(seed, most));
        }
    }
}
