//! Tests the oracle on histories that are known to be right or wrong.

mod planned;
mod records;
mod removal;

use std::collections::BTreeMap;
use std::time::Duration;

use control::failover::health::UNSTEADY;

use super::*;
use crate::generator::history::{Event, Span};
use crate::generator::{
    Action, ApiView, Application, Fault, Instance, Machine, NodeView, Observation, PodView, Step, Storage, Stores,
    Strategy,
};

const NONE: [&str; 0] = [];
/// A stand-in gives way to the original.
const RETURN: &[(u64, &str)] = &[(0, "a@n1"), (20, "a@n1 b@n2"), (40, "a@n1")];
/// The original gives way to a stand-in that serves.
const MOVE: &[(u64, &str)] = &[(0, "a@n1"), (20, "a@n1 b@n2"), (40, "b@n2")];
/// The original gives way to a stand-in that still starts.
const HASTY_MOVE: &[(u64, &str)] = &[(0, "a@n1"), (20, "a@n1 b@n2?"), (40, "b@n2?"), (60, "b@n2")];

struct Run {
    plan: Plan,
    history: History,
}

fn web() -> Application {
    Application::stateless("web")
}

/// Reads pods such as `a@n1 b@n2?`. One with a question mark still starts, and the pod `new` has a new template.
/// One with an exclamation mark serves, but is no ready endpoint, and one with a tilde stops. A pod's name has
/// only the first letter of its uid, so `a1` and `a2` have one name.
fn observation(pods: &str) -> Observation {
    let node = |name: &str| NodeView { name: name.to_owned(), is_ready: true, ..NodeView::default() };
    let mut api = ApiView { nodes: ["m1", "n1", "n2"].map(node).into(), ..ApiView::default() };
    let mut instances = Vec::new();
    for word in pods.split_whitespace() {
        let (uid, machine) = word.trim_end_matches(['?', '!', '~']).split_once('@').expect("a pod and its machine");
        let pod = format!("web-{uid:.1}");
        let is_serving = !word.ends_with('?');
        let is_stopping = word.ends_with('~');
        if !word.ends_with(['?', '!', '~']) {
            api.endpoints.insert(uid.to_owned(), pod.clone());
        }
        let view = PodView { name: pod.clone(), uid: uid.to_owned(), ..PodView::default() };
        api.pods.push(PodView { is_ready: is_serving, is_updated: uid == "new", ..view });
        instances.push(Instance {
            machine: machine.to_owned(),
            pod,
            uid: uid.to_owned(),
            is_serving,
            is_stopping,
            journal: None,
        });
    }
    Observation { instances, api: Some(api), ..Observation::default() }
}

/// Lets the containers of an application acknowledge a record at each observation.
#[derive(Default)]
struct Containers {
    stores: Stores,
    /// The time at which each running container started, by the uid of its pod.
    starts: BTreeMap<String, Duration>,
}

impl Containers {
    fn write(&mut self, storage: Storage, at: Duration, instances: &mut [Instance]) {
        self.starts.retain(|uid, _| instances.iter().any(|instance| instance.uid == *uid));
        for instance in instances.iter_mut().filter(|instance| instance.is_serving) {
            let start = self.starts.entry(instance.uid.clone()).or_insert(at);
            let container = format!("{} at {start:?}", instance.uid);
            let store = match storage {
                Storage::Stateless | Storage::Scratch | Storage::Layer | Storage::ImageVolume => container.clone(),
                Storage::EmptyDir => instance.uid.clone(),
                Storage::HostPath | Storage::Claim => instance.machine.clone(),
                Storage::ClaimTemplate => instance.pod.clone(),
                Storage::SharedClaim(_) | Storage::Elsewhere => String::new(),
            };
            instance.journal = Some(self.stores.append(&container, store));
        }
    }
}

impl Run {
    /// Returns a run in which n1 is cut off from second 10 to second 35.
    fn new(application: Application, samples: &[(u64, &str)]) -> Self {
        let mut history = History::default();
        let mut containers = Containers::default();
        let ends = samples.iter().skip(1).map(|(second, _)| *second).chain([1000]);
        for ((start, pods), end) in samples.iter().zip(ends) {
            for at in [Duration::from_secs(*start), Duration::from_secs(end) - Duration::from_millis(500)] {
                let mut observation = observation(pods);
                if application.keeps_records() {
                    containers.write(application.storage, at, &mut observation.instances);
                }
                history.record(at, observation);
            }
        }
        let action = Action::Fault { machine: "n1".into(), fault: Fault::Cut, times: 1, pause: 0 };
        let steps = vec![Step { at: 10, seconds: 25, action }];
        let plan = Plan { machines: Machine::cluster(1, true, 2), applications: vec![application], steps };
        Self { plan, history }.with(Event::Fault("n1".into(), Fault::Cut), 35)
    }

    /// Adds an event from second 10 to second `end`.
    fn with(mut self, event: Event, end: u64) -> Self {
        self.history.spans.push(Span { start: Duration::from_secs(10), end: Duration::from_secs(end), event });
        self
    }

    fn last_api(&mut self) -> &mut ApiView {
        &mut self.history.samples.last_mut().expect("there is a sample").api
    }

    /// Replaces all events by one fault from second 10 to second `end`.
    fn only(mut self, machine: &str, fault: Fault, end: u64) -> Self {
        self.history.spans.clear();
        self.with(Event::Fault(machine.into(), fault), end)
    }

    /// Judges with a margin that is longer than the usual cut.
    fn broken(&self) -> Vec<&'static str> {
        self.broken_with(Margins { load: Duration::from_secs(30), ..Margins::default() })
    }

    fn broken_strictly(&self) -> Vec<&'static str> {
        self.broken_with(Margins::default())
    }

    fn broken_with(&self, margins: Margins) -> Vec<&'static str> {
        check(&self.plan, &self.history, margins).iter().map(|violation| violation.invariant).collect()
    }
}

#[test]
fn a_pod_gives_way_only_to_one_that_serves() {
    assert_eq!(Run::new(web(), RETURN).broken(), NONE);
    assert_eq!(Run::new(web(), MOVE).broken(), NONE);
    assert_eq!(Run::new(web(), HASTY_MOVE).broken(), [SERVING]);
    assert_eq!(Run::new(Application { has_probe: false, ..web() }, HASTY_MOVE).broken(), [SERVING]);

    let sibling = [(0, "a@n1 b@n2"), (40, "b@n2"), (60, "b@n2 c@n2")];
    assert_eq!(Run::new(Application { replicas: 2, ..web() }, &sibling).broken(), [SERVING]);
}

#[test]
fn a_stand_in_waits_for_a_rebooted_original() {
    let broken = |pods: &str| {
        let samples = [(0, "a@n1"), (11, ""), (20, "b@n2"), (40, pods), (60, "a@n1")];
        Run::new(web(), &samples).with(Event::Fault("n1".into(), Fault::PowerLoss), 35).broken()
    };
    assert_eq!(broken("a@n1? b@n2"), NONE);
    assert_eq!(broken("a@n1?"), [SERVING]);
}

#[test]
fn a_remaining_stand_in_is_a_defect_even_for_an_unsteady_machine() {
    let mut run = Run::new(Application { storage: Storage::EmptyDir, ..web() }, &[(0, "a@n1"), (20, "a@n1 b@n2!")]);
    let pods = &mut run.last_api().pods;
    pods[0].node = "n1".into();
    pods[0].is_marked = true;
    pods[1].is_marked = true;
    run.last_api().nodes[1].taints.insert(UNSTEADY.into());
    assert!(settling::find_defect(&run.plan, &run.history).is_some());
}

#[test]
fn a_long_silence_excuses_no_eviction_from_a_full_cluster() {
    let broken = |fault: Fault| {
        let samples = [(0, "a@n1 b@n2 c@m1"), (350, "b@n2 c@m1"), (360, "d@n1 b@n2 c@m1")];
        let run = Run::new(Application { replicas: 3, cpu_percent: 60, ..web() }, &samples);
        run.only("n1", fault, 350).broken()
    };
    assert_eq!(broken(Fault::Kill), [SERVING]);
    assert_eq!(broken(Fault::Cut), NONE);
}

#[test]
fn an_exclusive_pod_gets_no_stand_in() {
    for strategy in [Strategy::NoSurge, Strategy::Recreate, Strategy::Stateful] {
        assert_eq!(Run::new(Application { strategy, ..web() }, RETURN).broken(), [ONCE]);
    }
    assert_eq!(Run::new(Application { storage: Storage::Scratch, ..web() }, RETURN).broken(), NONE);
}

#[test]
fn a_rollout_excuses_only_what_its_strategy_allows() {
    let broken = |strategy: Strategy, pods: &str| {
        let samples = [(0, "a@n1"), (20, pods), (40, "new@n2")];
        Run::new(Application { strategy, ..web() }, &samples).with(Event::Rollout("web".into()), 10).broken()
    };
    assert_eq!(broken(Strategy::Surge, "a@n1 new@n2?"), NONE);
    assert_eq!(broken(Strategy::Surge, "new@n2?"), [SERVING]);
    assert_eq!(broken(Strategy::Recreate, "new@n2?"), NONE);
    assert_eq!(broken(Strategy::Recreate, "a@n1 new@n2?"), [ONCE]);
}

#[test]
fn a_hog_excuses_no_eviction_of_another_pod() {
    let mut run = Run::new(web(), &[(0, "a@n1"), (20, "b@n2")]).with(Event::Exhaust("hog".into()), 60);
    let end_reason = Some("Evicted".to_owned());
    run.last_api().pods.push(PodView { name: "web-a".into(), uid: "a".into(), end_reason, ..PodView::default() });
    assert_eq!(run.broken(), [SERVING]);
}

#[test]
fn leftovers_and_late_changes_are_unrest() {
    assert_eq!(Run::new(web(), &RETURN[..2]).broken(), [SETTLES]);
    assert_eq!(Run::new(web(), &[(0, "a@n1"), (20, "a@n1 b@n2"), (990, "a@n1")]).broken(), [SETTLES]);

    let mut marked = Run::new(web(), RETURN);
    marked.last_api().pods[0].is_marked = true;
    assert_eq!(marked.broken(), [SETTLES]);
}

#[test]
fn flapping_is_remembered_of_the_right_machine_and_creates_few_pods() {
    let stand_ins = [(0, "a@n1"), (20, "a@n1 b@n2? c@n2? d@n2? e@n2? f@n2?"), (40, "a@n1")];
    let mut run = Run::new(web(), &stand_ins);
    run.plan = Plan::fixed("flapping-node").expect("it exists");
    assert_eq!(run.broken(), [CHURN, MEMORY]);

    run.last_api().nodes[1].taints.insert(UNSTEADY.into());
    assert_eq!(run.broken(), [CHURN]);
    run.last_api().nodes[2].taints.insert(UNSTEADY.into());
    assert_eq!(run.broken(), [CHURN, BLAME]);
}

#[test]
fn a_serving_pod_becomes_an_endpoint() {
    let returns = |at: u64| Run::new(web(), &[(0, "a@n1"), (15, "a@n1!"), (at, "a@n1")]).only("n1", Fault::Freeze, 35);
    assert_eq!(returns(48).broken_strictly(), NONE);
    assert_eq!(returns(55).broken_strictly(), [TRAFFIC]);

    let mut unobserved = returns(55);
    unobserved.history.api_gaps.push(Duration::from_secs(45));
    assert_eq!(unobserved.broken_strictly(), NONE);

    let unused = Run::new(web(), &[(0, "a@n1"), (20, "a@n1! b@n2!"), (60, "a@n1")]);
    assert_eq!(unused.only("n1", Fault::Cut, 55).broken_strictly(), [TRAFFIC]);
    assert_eq!(Run::new(Application { replicas: 2, ..web() }, &[(0, "a@n2 b@n2!")]).broken_strictly(), [SETTLES]);
}

#[test]
fn pods_and_traffic_leave_a_machine_that_alone_is_dead() {
    let run = |at: u64, pods: &str| Run::new(web(), &[(0, "a@n1"), (at, pods), (40, "a@n1")]);
    assert_eq!(run(24, "a@n1! b@n2?").broken_strictly(), NONE);
    assert_eq!(run(24, "a@n1 b@n2?").broken_strictly(), [FAILOVER]);

    let late = || run(27, "a@n1! b@n2?");
    assert_eq!(late().broken_strictly(), [FAILOVER]);
    assert_eq!(late().broken_with(Margins { election: Duration::from_secs(9), ..Margins::default() }), [FAILOVER]);
    assert_eq!(late().with(Event::Fault("n2".into(), Fault::Cut), 20).broken_strictly(), NONE);
    assert_eq!(late().only("n1", Fault::Kill, 35).broken_strictly(), NONE);
    assert_eq!(Run::new(web(), &[(0, "a@m1")]).only("m1", Fault::Cut, 100).broken_strictly(), NONE);
}

#[test]
fn only_a_declaration_demands_an_early_failover() {
    let broken = |application: Application, pods: &str| Run::new(application, &[(0, pods)]).broken_strictly();
    let single = || Application::new("web");
    let pair = |storage: Storage| Application { replicas: 2, storage, ..single() };
    assert_eq!(broken(single(), "a@n1"), NONE);
    assert_eq!(broken(Application { storage: Storage::EmptyDir, ..web() }, "a@n1"), [FAILOVER]);
    assert_eq!(broken(pair(Storage::Scratch), "a@n1 b@n2"), [FAILOVER]);
    assert_eq!(broken(pair(Storage::EmptyDir), "a@n1 b@n2"), NONE);
}

#[test]
fn a_successor_on_a_cut_off_machine_does_not_serve() {
    let broken = |at: u64| {
        let run = Run::new(web(), &[(0, "a@n1"), (5, "a@n1 b@n2"), (at, "b@n2")]);
        run.only("n2", Fault::CutInbound, 60).broken_strictly()
    };
    assert_eq!(broken(12), NONE);
    assert_eq!(broken(40), [SERVING]);
    assert_eq!(broken(70), NONE);
}

#[test]
fn only_a_fault_that_can_silence_its_node_excuses_an_eviction() {
    let broken = |masters: u64, machine: &str, fault: Fault| {
        let mut run = Run::new(web(), &[(0, "a@n1"), (350, ""), (360, "b@n1")]).only(machine, fault, 350);
        run.plan.machines = Machine::cluster(masters, true, 2);
        run.broken_strictly()
    };
    assert_eq!(broken(1, "n1", Fault::Freeze), NONE);
    assert_eq!(broken(1, "m1", Fault::Cut), NONE);
    assert_eq!(broken(3, "m1", Fault::Cut), [SERVING]);
    assert_eq!(broken(1, "n2", Fault::Cut), [SERVING]);
    assert_eq!(broken(1, "n1", Fault::Loss(2)), [SERVING]);
    assert_eq!(broken(1, "n1", Fault::CutPair("n2".into())), [SERVING]);
}

#[test]
fn a_pod_does_not_give_way_to_one_whose_heartbeats_have_just_stopped() {
    for (fault, remaining) in [(Fault::Cut, "a@n1"), (Fault::PowerLoss, "")] {
        for (at, is_needless) in [(11, false), (13, true)] {
            let samples = [(0, "a@n1"), (5, "a@n1 b@n2"), (at, remaining), (22, "a@n1")];
            let broken = Run::new(web(), &samples).only("n1", fault.clone(), 20).broken_strictly();
            assert_eq!(broken.contains(&SERVING), is_needless, "{fault:?} at {at} s");
        }
    }
}
