//! Places pods on nodes: filters say which nodes can take a pod and why others cannot, scores which of them is best.
//!
//! Making pods is the controllers' work; that a bound pod never moves is a rule of `apply`.
//!
//! ```text
//! events ─▶ Cluster (nodes, their pods, tallies) and Queue
//! each pod in its turn: candidates of its sort ─▶ FILTERS ─▶ the first that fit ─▶ scores ─▶ binding, counted at once
//!                                                    └─▶ none: preempt, and keep the room ─▶ or rest with its equals
//! ```
//!
//! **Invariant:** a binding expects the revision of the pod it was decided on, and a pass counts its own bindings, so no
//! pass gives away more than a node has.

mod cluster;
mod deschedule;
mod explain;
mod fair;
mod filters;
mod node;
mod pod;
mod preempt;
mod queue;
mod scores;
mod simulate;
#[cfg(test)]
mod tests;
mod topology;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;
use state::{Command, Event, Expect, Key, Record, Revision, State};

use crate::emit::{self, Notice};
use crate::json::Condition;
use crate::{Context, budget, json, placement, record, storage};
use cluster::{Cluster, Tier};
pub use explain::{Explanation, explain};
use node::Resident;
pub(crate) use pod::CLAIMS_MAX;
use pod::Pod;
use preempt::{Preemptions, Room};
use queue::{News, Queue, Turn};
pub use simulate::Simulation;

/// Pods written in one pass; the rest come in the next.
const BATCH: usize = 1000;
/// The sum of [`attempt_cost`] that one namespace may use in a pass, so that pods which arrive meanwhile get their
/// turn.
const PASS_COST_MAX: u64 = 8 << 20;
/// The cost of a scheduling attempt in addition to the pod's bytes.
const ATTEMPT_COST_MIN: u64 = 2 << 10;
/// At most this many of the pods written in one pass get an Event, which costs as much as the binding.
const TOLD_MAX: usize = 100;
/// Nodes that fit are compared. The search for the next pod goes on behind them.
const COMPARED_MAX: usize = 100;

/// What became of one pending pod.
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// Bound to this node.
    Bind(String),
    /// No node takes it now: the reasons as event and condition word them.
    Refuse(String),
}

/// The answer for one pod. The commands put the binding, or the condition when it changed and what makes room, and the Event.
#[derive(Clone, Debug, PartialEq)]
pub struct Placement {
    pub pod: Key,
    pub decision: Decision,
    pub commands: Vec<Command>,
}

/// Whether a change of this object can change a placement.
pub fn depends_on(key: &Key) -> bool {
    matches!(
        (key.group.as_str(), key.resource.as_str()),
        ("", "pods" | "nodes" | "namespaces" | storage::CLAIMS | storage::VOLUMES) | storage::CLASSES
    )
}

/// The scheduler with what it derived from earlier roots. A fresh one decides as well, only slower.
#[derive(Debug, Default)]
pub struct Scheduler {
    cluster: Cluster,
    queue: Queue,
    revision: Option<Revision>,
    /// Deleted nodes, whose places stay empty until all is read anew.
    gone: usize,
    /// Nodes on which there may be room now, where nothing has changed for other nodes.
    freed: BTreeSet<usize>,
    /// Whether the last pass ended before it had tried every due pod.
    has_backlog: bool,
    progress: Progress,
}

/// Lets the caller contain a panic: it learns which object was being processed, and starts a scheduler that excludes
/// it.
#[derive(Debug, Default)]
struct Progress {
    current: Option<Key>,
    excluded: BTreeSet<Key>,
}

impl Progress {
    /// Notes that this object is processed next. Returns false if it is excluded.
    fn enter(&mut self, key: &Key) -> bool {
        self.current = Some(key.clone());
        !self.excluded.contains(key)
    }

    fn may_schedule(&self, pod: &Key) -> bool {
        self.excluded.is_empty()
            || !(self.excluded.contains(pod) || self.excluded.contains(&Key::namespace(&pod.namespace)))
    }
}

/// An estimate of the work of one scheduling attempt, which grows with the bytes of the pod and its claims.
fn attempt_cost(root: &State, key: &Key) -> u64 {
    let Some(pod) = root.get(key) else { return 0 };
    let claims = storage::claims_of(&key.namespace, pod).take(CLAIMS_MAX).filter_map(|claim| root.get(&claim));
    ATTEMPT_COST_MIN + pod.stored_bytes() + claims.map(|claim| claim.stored_bytes()).sum::<u64>()
}

#[derive(Default)]
struct Pass {
    preemptions: Preemptions,
    /// Why, by `pod::likeness`.
    refused: BTreeMap<String, String>,
    written: usize,
}

enum Verdict {
    /// With what its claims need.
    Fits(usize, Command),
    Waits(Room, String),
    Refused(String),
}

impl Scheduler {
    /// A fresh scheduler that ignores these pods and nodes, and the pending pods of these Namespaces.
    pub fn excluding(excluded: BTreeSet<Key>) -> Self {
        Self { progress: Progress { current: None, excluded }, ..Self::default() }
    }

    /// After a panic, the object that was being processed. The scheduler must not be used again.
    pub fn current_object(&self) -> Option<&Key> {
        self.progress.current.as_ref()
    }

    /// Whether the last pass ran out of budget, so that another is due even if nothing changes.
    pub fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    /// Places pending pods of `root`, which must contain the outcomes of all commands of the plan before. Pods that nothing changed
    /// for since they were refused are left out.
    pub fn plan(&mut self, root: &State, cx: &mut Context) -> Vec<Placement> {
        self.follow(root);
        let (mut pass, mut placements, mut open) = (Pass::default(), Vec::new(), Vec::new());
        let mut bytes = 0;
        self.cluster.cost = 0;
        self.queue.due.begin_pass();
        while pass.written < BATCH
            && bytes < budget::PLAN_BYTES_MAX
            && let Some(turn) = self.queue.due.pop()
        {
            let Some(present) = root.get(&turn.3).filter(|_| self.progress.may_schedule(&turn.3)) else { continue };
            self.progress.enter(&turn.3);
            let (placement, rests) = self.place(root, &turn, present, &mut pass, cx);
            // A pod that waits for its victims is not charged for itself, because every pass must keep its room for it.
            let is_free = !rests && placement.commands.is_empty();
            let cost = std::mem::take(&mut self.cluster.cost) + if is_free { 0 } else { attempt_cost(root, &turn.3) };
            self.queue.due.charge(&turn.3.namespace, cost);
            pass.written += placement.commands.len();
            bytes += placement.commands.iter().map(budget::command_bytes).sum::<u64>();
            placements.push(placement);
            // What could not be written is decided again.
            open.extend((!rests).then_some(turn));
        }
        self.progress.current = None;
        self.has_backlog = !self.queue.due.is_empty();
        self.queue.due.extend(open);
        self.cluster.forget_assumed();
        placements
    }

    /// How many pods no node takes.
    pub fn unschedulable(&self) -> usize {
        self.queue.resting()
    }

    /// Catches up with the root: by its events where history reaches back, else from scratch.
    fn follow(&mut self, root: &State) {
        let known =
            self.revision.filter(|revision| *revision <= root.revision() && self.gone <= self.cluster.nodes.len() / 2);
        if let Some(Ok(events)) = known.map(|revision| root.events_after(revision)) {
            let news = events.filter(|event| depends_on(&event.key)).map(|event| self.apply(root, event)).max();
            self.queue.wake(news.unwrap_or_default());
            self.wake_for_freed(root, news == Some(News::Room));
        } else {
            *self = Self::excluding(std::mem::take(&mut self.progress.excluded));
            self.cluster = Cluster::of_included(root, |key| self.progress.enter(key));
            self.queue.due.extend(root.list("", "pods", None).filter_map(|(key, pod)| Turn::of(key, pod)));
        }
        self.progress.current = None;
        self.revision = Some(root.revision());
    }

    /// Pods that mind no others are tried on the freed nodes alone: one pod that leaves costs no search of the cluster.
    fn wake_for_freed(&mut self, root: &State, all_are_woken: bool) {
        let freed = std::mem::take(&mut self.freed);
        if freed.is_empty() || all_are_woken {
            return;
        }
        let mut cost = 0;
        for (likeness, key) in self.queue.aloof() {
            // The rest are tried from the queue, which is fair between namespaces.
            if cost >= PASS_COST_MAX {
                self.queue.wake_next(&likeness, true);
                continue;
            }
            cost += attempt_cost(root, &key);
            self.progress.enter(&key);
            let Some(present) = root.get(&key) else { continue };
            let (resident, object) = (Arc::new(Resident::of(&key, present)), record::parse(present));
            let Ok(pod) = Pod::read(root, &mut self.cluster, (resident, present), &object["spec"]) else { continue };
            let (cluster, preempts) = (&self.cluster, self.may_preempt(&pod));
            let mut open = freed.iter().filter(|at| filters::against_node(pod.spec, &cluster.nodes[**at]).is_none());
            if open.any(|at| preempts || filters::against_company(&pod, cluster, *at).is_none()) {
                self.queue.wake_next(&likeness, true);
            }
        }
    }

    fn may_preempt(&self, pod: &Pod<'_>) -> bool {
        pod.spec["preemptionPolicy"] != "Never"
            && self.cluster.priorities.range(..pod.resident.priority).next().is_some()
    }

    fn apply(&mut self, root: &State, event: &Event) -> News {
        if !self.progress.enter(&event.key) {
            return News::None;
        }
        match event.key.resource.as_str() {
            "pods" => return self.pod_changed(root, event),
            "nodes" if !self.cluster.set_node(&event.key.name, event.new.as_deref()) => return News::None,
            "nodes" => self.gone += usize::from(event.new.is_none()),
            "namespaces" => self.cluster.namespaces_changed(root),
            _ => {}
        }
        News::Room
    }

    fn pod_changed(&mut self, root: &State, Event { key, old, new, .. }: &Event) -> News {
        let [waited, waits] = [old, new].map(|pod| Turn::of(key, pod.as_ref()?));
        let [had, has] = [old, new].map(|pod| {
            pod.as_ref().filter(|pod| cluster::occupies(pod)).map(|pod| (&pod.header.node, Resident::of(key, pod)))
        });
        // It may have had room kept for it, or have been woken for its equals.
        let gave_way = waited.is_some()
            && waits != waited
            && (has.is_none() || old.iter().any(|old| !emit::field(old, "status.nominatedNodeName").is_empty()));
        waited.iter().for_each(|turn| self.queue.remove(turn));
        self.queue.due.extend(waits);
        if had == has {
            return if gave_way { News::Room } else { News::None };
        }
        let reaches_far =
            had.as_ref().is_some_and(|(_, pod)| !pod.affinity.is_empty() || !pod.request.claims.is_empty());
        if let Some((node, _)) = &had {
            let node = self.cluster.place_of(node);
            self.freed.insert(node);
            self.cluster.remove(node, key);
        }
        if let Some((node, pod)) = has {
            let node = self.cluster.place_of(node);
            self.cluster.add(root, node, pod.into());
        }
        if reaches_far || gave_way { News::Room } else { News::Company }
    }

    /// With whether the pod rests from now on.
    fn place(
        &mut self,
        root: &State,
        turn: &Turn,
        present: &Record,
        pass: &mut Pass,
        cx: &mut Context,
    ) -> (Placement, bool) {
        let (key, mut object) = (&turn.3, record::parse(present));
        let resident = Arc::new(Resident::of(key, present));
        let likeness =
            (self.queue.any_rest() || !pass.refused.is_empty()).then(|| pod::likeness(&resident, &object["spec"]));
        let verdict = match likeness.as_ref().and_then(|likeness| pass.refused.get(likeness)) {
            Some(why) => Verdict::Refused(why.clone()),
            None => self.judge(root, (resident.clone(), present), &object, &mut pass.preemptions),
        };
        let (decision, command) = self.write(root, (key, present), &mut object, &verdict, pass.written < TOLD_MAX, cx);
        let rests = command.is_none() && matches!(verdict, Verdict::Refused(_));
        match verdict {
            Verdict::Fits(node, _) | Verdict::Waits(Room { node, .. }, _) => {
                self.cluster.assume(root, node, resident);
                likeness.iter().filter(|_| command.is_some()).for_each(|likeness| self.queue.wake_next(likeness, true));
            }
            Verdict::Refused(why) => {
                let likeness = likeness.unwrap_or_else(|| pod::likeness(&resident, &object["spec"]));
                let aloof =
                    resident.affinity.is_empty() && json::items(&object, "spec.topologySpreadConstraints").is_empty();
                match rests {
                    true => self.queue.rest(turn.clone(), &likeness, if aloof { News::Room } else { News::Company }),
                    false => self.queue.wake_next(&likeness, false),
                }
                pass.refused.insert(likeness, why);
            }
        }
        (Placement { pod: key.clone(), decision, commands: Vec::from_iter(command) }, rests)
    }

    fn judge(
        &mut self,
        root: &State,
        pod: (Arc<Resident>, &Record),
        object: &Value,
        preemptions: &mut Preemptions,
    ) -> Verdict {
        let pod = match Pod::read(root, &mut self.cluster, pod, &object["spec"]) {
            Ok(pod) => pod,
            Err(why) => {
                return Verdict::Refused(format!("0/{} nodes are available: {why}.", self.cluster.existing().count()));
            }
        };
        let nominated = self.cluster.by_name.get(json::text(object, "status.nominatedNodeName")).copied();
        let nominated = nominated.filter(|node| filters::against_node(pod.spec, &self.cluster.nodes[*node]).is_none());
        let chosen =
            nominated.filter(|node| filters::against_company(&pod, &self.cluster, *node).is_none()).or_else(|| {
                let fits = self.search(&pod);
                scores::best(&pod, &self.cluster, &fits).map(|(node, _)| node)
            });
        if let Some(node) = chosen {
            return Verdict::Fits(node, volumes::bind(&pod.claims, &self.cluster, node));
        }
        let coming = nominated.and_then(|node| preemptions.room_on(root, &mut self.cluster, &pod, node));
        if let Some((room, said)) =
            coming.filter(|room| room.victims.is_empty()).zip(json::condition(object, "PodScheduled"))
        {
            return Verdict::Waits(room, json::text(said, "message").to_owned());
        }
        let why = explain::summary(&pod, &self.cluster);
        if !self.may_preempt(&pod) {
            return Verdict::Refused(why);
        }
        let nodes = self.with_candidates(&pod, |_, tiers| tiers.iter().flat_map(|tier| tier.nodes.clone()).collect());
        match preemptions.make_room(root, &mut self.cluster, &pod, nodes) {
            Some(room) => Verdict::Waits(room, why),
            None => Verdict::Refused(why),
        }
    }

    fn with_candidates<T>(&mut self, pod: &Pod<'_>, work: impl FnOnce(&Cluster, &mut [Tier]) -> T) -> T {
        let cluster = &mut self.cluster;
        if let Some(name) = placement::named_node(pod.spec) {
            return work(cluster, &mut cluster.tiers(pod.spec, cluster.by_name.get(name).copied().into_iter()));
        }
        let known = cluster.shared.candidates.remove_entry(&pod.sort);
        let (sort, mut tiers) =
            known.unwrap_or_else(|| (pod.sort.clone(), cluster.tiers(pod.spec, cluster.existing())));
        let done = work(cluster, &mut tiers);
        cluster.shared.candidates.insert(sort, tiers);
        done
    }

    /// Nodes that fit, those first that the pod likes best. All of them, where it looks for something that few may have.
    fn search(&mut self, pod: &Pod<'_>) -> Vec<scores::Fit> {
        let seeks = pod.profile.packs || pod.company.liked.iter().any(|(_, worth)| *worth > 0);
        self.with_candidates(pod, |cluster, tiers| {
            let mut fits = Vec::with_capacity(COMPARED_MAX);
            for Tier { liking, nodes, next } in tiers {
                for at in (*next..nodes.len()).chain(0..*next) {
                    if fits.len() == COMPARED_MAX && !seeks {
                        *next = at;
                        return fits;
                    }
                    fits.extend(
                        filters::against_company(pod, cluster, nodes[at]).is_none().then_some((nodes[at], *liking)),
                    );
                }
                // So that equals take turns.
                *next = (*next + usize::from(!pod.profile.packs)) % nodes.len();
            }
            fits
        })
    }

    /// No command where the pod says all this already.
    fn write(
        &self,
        root: &State,
        (key, present): (&Key, &Record),
        object: &mut Value,
        verdict: &Verdict,
        tells: bool,
        cx: &mut Context,
    ) -> (Decision, Option<Command>) {
        let component = emit::field(present, "spec.schedulerName");
        json::remove(object, "status.nominatedNodeName");
        let (decision, beside) = match verdict {
            Verdict::Refused(why) => (Decision::Refuse(why.clone()), Command::default()),
            Verdict::Fits(node, claims) => {
                let (node, mut beside) = (&self.cluster.nodes[*node].name, claims.clone());
                json::set(object, "spec.nodeName", node.as_str().into());
                beside.expects.push(Expect::exists(Key::node(node)));
                (Decision::Bind(node.clone()), beside)
            }
            Verdict::Waits(room, why) => {
                json::set(object, "status.nominatedNodeName", self.cluster.nodes[room.node].name.as_str().into());
                // Victims beyond the budget are preempted in the next pass.
                let victims = room.victims.iter().filter_map(|victim| preempt(root, &victim.key, present, cx));
                let all = budget::Commands::from_iter(victims).into_iter().map(Some);
                (Decision::Refuse(why.clone()), all.fold(Command::default(), emit::told))
            }
        };
        let (status, reason, message) = match &decision {
            Decision::Bind(_) => ("True", "", ""),
            Decision::Refuse(why) => ("False", "Unschedulable", why.as_str()),
        };
        json::set_condition(object, &Condition { kind: "PodScheduled", status, reason, message }, "", &cx.time());
        let command = emit::update(key, present, object).or_else(|| (!beside.ops.is_empty()).then(Command::default));
        let said = match &decision {
            _ if !tells || command.is_none() => None,
            Decision::Bind(node) => {
                let message = format!("Successfully assigned {}/{} to {node}", key.namespace, key.name);
                emit::tell(root, object, (component, "Scheduled"), &message, cx)
            }
            Decision::Refuse(_) => emit::notice(
                root,
                object,
                &Notice { component, kind: "Warning", reason: "FailedScheduling", message },
                cx,
            ),
        };
        (decision, command.map(|command| emit::told(emit::told(command, Some(beside)), said)))
    }
}

fn preempt(root: &State, victim: &Key, by: &Record, cx: &mut Context) -> Option<Command> {
    let (present, scheduler) = (root.get(victim)?, emit::field(by, "spec.schedulerName"));
    let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
    let why =
        Condition { kind: "DisruptionTarget", status: "True", reason: "PreemptionByScheduler", message: &message };
    let deleted = emit::delete_with(victim, present, cx, |pod| {
        json::set_condition(pod, &why, "", &cx.time());
    })?;
    let message = format!("Preempted by pod {} on node {}", by.header.uid, present.header.node);
    Some(emit::told(deleted, emit::tell(root, &record::parse(present), (scheduler, "Preempted"), &message, cx)))
}
