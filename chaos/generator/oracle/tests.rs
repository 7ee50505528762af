//! Tests the oracle on histories that are known to be right or wrong.

use std::time::Duration;

use control::node::health::UNSTEADY;

use super::*;
use crate::generator::history::{Event, Span};
use crate::generator::{
    Action, ApiView, Application, Fault, Instance, Machine, NodeView, Observation, PodView, Step, Storage, Strategy,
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
    Application::new("web")
}

/// Reads pods such as `a@n1 b@n2?`. One with a question mark still starts, and the pod `new` has a new template.
fn observation(application: &Application, pods: &str) -> Observation {
    let node = |name: &str| NodeView { name: name.to_owned(), is_ready: true, ..NodeView::default() };
    let mut api = ApiView { pods: Vec::new(), nodes: ["m1", "n1", "n2"].map(node).into() };
    let mut instances = Vec::new();
    for word in pods.split_whitespace() {
        let (uid, machine) = word.trim_end_matches('?').split_once('@').expect("a pod and its machine");
        let pod = format!("web-{uid}");
        let is_serving = !word.ends_with('?');
        let data = (application.storage != Storage::Stateless).then(|| uid.to_owned());
        let view = PodView { name: pod.clone(), uid: uid.to_owned(), ..PodView::default() };
        api.pods.push(PodView { is_ready: is_serving, is_updated: uid == "new", ..view });
        instances.push(Instance { machine: machine.to_owned(), pod, uid: uid.to_owned(), is_serving, data });
    }
    Observation { instances, api: Some(api) }
}

impl Run {
    /// Returns a run in which n1 is cut off from second 10 to second 35.
    fn new(application: Application, samples: &[(u64, &str)]) -> Self {
        let mut history = History::default();
        for (second, pods) in samples {
            history.record(Duration::from_secs(*second), observation(&application, pods));
        }
        history.end = Duration::from_secs(1000);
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

    fn broken(&self) -> Vec<&'static str> {
        check(&self.plan, &self.history).iter().map(|violation| violation.invariant).collect()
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
fn a_stand_in_may_stay_on_standby_only_for_an_unsteady_machine() {
    let mut run = Run::new(Application { storage: Storage::EmptyDir, ..web() }, &RETURN[..2]);
    let pods = &mut run.last_api().pods;
    pods[0].node = "n1".into();
    pods[0].is_marked = true;
    pods[1].is_marked = true;
    pods[1].is_on_standby = true;
    assert!(settling::find_unrest(&run.plan, &run.history).is_some());

    run.last_api().nodes[1].taints.insert(UNSTEADY.into());
    assert_eq!(run.broken(), NONE);
}

#[test]
fn only_a_long_absence_or_a_drain_may_cost_data() {
    let cache = || Application { storage: Storage::EmptyDir, ..web() };
    let cut = || Event::Fault("n1".into(), Fault::Cut);
    assert_eq!(Run::new(cache(), RETURN).broken(), NONE);
    assert_eq!(Run::new(cache(), MOVE).with(cut(), 280).broken(), [DATA]);
    assert_eq!(Run::new(cache(), MOVE).with(cut(), 320).broken(), NONE);

    let mut drained = Run::new(cache(), HASTY_MOVE);
    drained.history.evicted.insert("a".into());
    assert_eq!(drained.broken(), NONE);
    drained.plan.applications[0].storage = Storage::Claim;
    assert_eq!(drained.broken(), [DATA]);
}

#[test]
fn a_long_silence_excuses_no_eviction_from_a_full_cluster() {
    let broken = |fault: Fault| {
        let samples = [(0, "a@n1 b@n2 c@m1"), (350, "b@n2 c@m1"), (360, "d@n1 b@n2 c@m1")];
        let mut run = Run::new(Application { replicas: 3, cpu_percent: 60, ..web() }, &samples);
        run.history.spans.clear();
        run.with(Event::Fault("n1".into(), fault), 350).broken()
    };
    assert_eq!(broken(Fault::Kill), [SERVING]);
    assert_eq!(broken(Fault::Cut), NONE);
}

#[test]
fn an_exclusive_pod_gets_no_stand_in() {
    for strategy in [Strategy::NoSurge, Strategy::Recreate, Strategy::Stateful] {
        assert_eq!(Run::new(Application { strategy, ..web() }, RETURN).broken(), [ONCE]);
    }
    assert_eq!(Run::new(Application { storage: Storage::HostPath, ..web() }, RETURN).broken(), [ONCE]);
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
