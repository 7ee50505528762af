//! Pods that run at most once: which of them may run now, and when one is certain to have stopped.
//!
//! ```text
//! node asks ─▶ read index ─▶ `granted` in that root ─▶ runs until (asked + seconds); then its node's guard kills it
//! a root grants it no more ─▶ `Fence` waits seconds + margin ─▶ the pod is removed ─▶ another takes its place
//! ```
//!
//! Who may run follows from the state alone, so no leader keeps a table of grants that the next would miss: a new one begins to
//! wait anew. **Invariant:** every grant was asked for before the root that withholds it was committed, and so has ended
//! before the fence acts. Only the rates of clocks are compared, never their times.
//!
//! A kubelet that announces a restart gets leases that last [`nodelife::RESTART_GRACE`] longer, but only from a state in which
//! its Node records that restart. The record stays until no extended lease is left, and the fence waits as much longer meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use objects::kinds::annotations::AT_MOST_ONCE;
use state::{Command, Event, Expect, Key, Record, Revision, State};

use crate::controllers::node::{end_lost, force_delete};
use crate::emit::{self, Notice};
use crate::{Context, json, nodelife, record};

/// The first state version in which every master treats fencing as opt-in and waits for leases that a restart extended.
pub const OPT_IN_VERSION: u32 = 6;
/// For the guard to notice and to kill.
const MARGIN: Duration = Duration::from_secs(2);
/// A node's clock may be slower than the leader's by one part in so many.
const DRIFT: u32 = 100;

/// How long a grant of the pod lasts; `None` for one that needs none, or none any more.
pub fn duration(pod: &Record) -> Option<Duration> {
    let seconds = emit::field(pod, "grant-seconds").parse().ok()?;
    (!pod.header.node.is_empty() && !emit::is_finished(pod)).then(|| Duration::from_secs(seconds))
}

/// Whether the pod opted in to running at most once and may still run, so that its replacement must wait. Unlike [`duration`],
/// this includes pods that need no lease because they are pinned to their node.
pub(crate) fn is_exclusive(pod: &Record) -> bool {
    let is_running = !pod.header.node.is_empty() && !emit::is_finished(pod);
    duration(pod).is_some() || (is_running && emit::field(pod, "at-most-once") == "true")
}

/// Whether a workload's template says that its pods run at most once. Then it never has more than its replicas, in a rollout
/// neither: each new pod waits until an old one has stopped.
pub(crate) fn is_asked_for(workload: &serde_json::Value) -> bool {
    json::entry(workload, "spec.template.metadata.annotations", AT_MOST_ONCE) == Some("true")
}

/// Whether builds before [`OPT_IN_VERSION`] may have fenced this pod without being asked to.
pub(crate) fn was_fenced_by_default(pod: &serde_json::Value) -> bool {
    objects::meta::controller(pod).is_some_and(|owner| owner.kind == "StatefulSet")
        || !objects::kinds::pod_references(pod).claims.is_empty()
}

/// Which of its pods a node is trusted with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trusted {
    All,
    /// It has no engine to stop the others with.
    Undeleted,
    None,
}

impl Trusted {
    fn of(node: Option<&Record>) -> Self {
        let has_no_engine = |node| {
            let node = record::parse(node);
            json::condition(&node, "Ready")
                .is_some_and(|ready| json::text(ready, "reason") == "ContainerRuntimeNotReady")
        };
        match node.map(|node| (node, emit::field(node, "ready"))) {
            Some((node, "false")) if has_no_engine(node) => Self::Undeleted,
            Some((_, "true" | "false")) => Self::All,
            _ => Self::None,
        }
    }

    fn at(root: &State, node: &str) -> Self {
        Self::of(root.get(&Key::node(node)).map(AsRef::as_ref))
    }

    fn covers(self, pod: &Record) -> bool {
        self == Self::All || (self == Self::Undeleted && pod.header.deletion_ms == 0)
    }
}

/// The uids of the pods that the node may run, and for how long from when it asked. `root` must be confirmed by a quorum after
/// it asked.
pub fn granted<'a>(root: &'a State, node: &'a str) -> impl Iterator<Item = (&'a str, Duration)> {
    let trusted = Trusted::at(root, node);
    let pods = root.on_node(node).filter_map(|key| root.get(key)).filter(move |pod| trusted.covers(pod));
    pods.filter_map(|pod| Some((pod.header.uid.as_str(), duration(pod)?)))
}

/// Returns the commands that record a restart on every Node with a fenced pod. A restored or recovered state needs them, because it
/// may have lost the record of a lease extension that is still in force. Each kubelet removes the record when it reconnects.
pub fn assume_extended(state: &State, now: jiff::Timestamp) -> Vec<Command> {
    let cx = Context::new(now, 0, Default::default());
    let has_fenced_pod =
        |node: &str| state.on_node(node).filter_map(|key| state.get(key)).any(|pod| duration(pod).is_some());
    let nodes = state.list("", "nodes", None).filter(|(key, _)| has_fenced_pod(&key.name));
    let commands = nodes.filter_map(|(key, node)| nodelife::record_restart(key, node, Some("unknown"), &cx));
    commands.map(|command| Command { time_ms: cx.now_ms(), system: true, ..command }).collect()
}

/// Since when grants are withheld. A fresh one decides the same, only later.
#[derive(Debug, Default)]
pub struct Fence {
    withheld: BTreeMap<Key, Duration>,
    /// Nodes that this leader saw deleted with no restart recorded. Any other missing Node may have held extended leases.
    deleted_without_restart: BTreeSet<String>,
    revision: Option<Revision>,
}

impl Fence {
    /// Ends the pods that are to go and cannot run any more. `now` is of a clock that never jumps, read after `root` was taken.
    pub fn plan(&mut self, root: &State, now: Duration, cx: &mut Context) -> Vec<Command> {
        match self.revision.replace(root.revision()).map(|revision| root.events_after(revision)) {
            Some(Ok(events)) => events.for_each(|event| self.follow(root, event, now)),
            _ => {
                self.withheld.clear();
                self.deleted_without_restart.clear();
                root.list("", "pods", None).for_each(|(key, _)| self.look(root, key, now));
            }
        }
        self.deleted_without_restart.retain(|node| root.on_node(node).next().is_some());
        let due = self.withheld.iter().filter_map(|(key, since)| {
            let pod = root.get(key)?;
            let may_be_extended = match root.get(&Key::node(&pod.header.node)) {
                Some(node) => nodelife::restarting_instance(node).is_some(),
                None => !self.deleted_without_restart.contains(&pod.header.node),
            };
            let lasts = duration(pod)? + if may_be_extended { nodelife::RESTART_GRACE } else { Duration::ZERO };
            let wait =
                if state::mutants::is_chosen("hasty-fence") { Duration::ZERO } else { lasts + lasts / DRIFT + MARGIN };
            (now.saturating_sub(*since) >= wait).then_some((key, pod))
        });
        due.filter_map(|(key, pod)| end(root, key, pod, cx)).collect()
    }

    fn follow(&mut self, root: &State, event: &Event, now: Duration) {
        if let (Some(node), None, "nodes") = (&event.old, &event.new, event.key.resource.as_str()) {
            match nodelife::restarting_instance(node) {
                Some(_) => self.deleted_without_restart.remove(&event.key.name),
                None => self.deleted_without_restart.insert(event.key.name.clone()),
            };
        }
        match (event.key.group.as_str(), event.key.resource.as_str()) {
            ("", "pods") => {
                if event.old.is_none() {
                    self.withheld.remove(&event.key);
                }
                self.look(root, &event.key, now);
            }
            // However short the time in which it was trusted, it may have got a grant.
            ("", "nodes") if Trusted::of(event.old.as_deref()) != Trusted::of(event.new.as_deref()) => {
                for key in root.on_node(&event.key.name) {
                    self.withheld.remove(key);
                    self.look(root, key, now);
                }
            }
            _ => {}
        }
    }

    fn look(&mut self, root: &State, key: &Key, now: Duration) {
        let is_withheld = |pod: &Record| duration(pod).is_some() && !Trusted::at(root, &pod.header.node).covers(pod);
        if root.get(key).is_some_and(|pod| is_withheld(pod)) {
            self.withheld.entry(key.clone()).or_insert(now);
        } else {
            self.withheld.remove(key);
        }
    }
}

/// `None` for a pod that still tolerates its node's absence: it runs there again when the node is back.
fn end(root: &State, key: &Key, pod: &Record, cx: &mut Context) -> Option<Command> {
    let node = Key::node(&pod.header.node);
    let still_withheld = match root.get(&node) {
        Some(_) if pod.header.deletion_ms == 0 => return None,
        Some(present) => Expect::revision(node, present.revision),
        None => Expect::absent(node),
    };
    let object = record::parse(pod);
    let mut command = if pod.header.deletion_ms == 0 { end_lost(key, pod, cx)? } else { force_delete(key, pod)? };
    command.expects.push(still_withheld);
    let message =
        format!("Its grant on node {} has ended: it has stopped, and another may take its place", pod.header.node);
    let notice = Notice { component: "node-controller", kind: "Normal", reason: "Fenced", message: &message };
    Some(emit::told(command, emit::notice(root, &object, &notice, cx)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{World, deployment};

    /// One such pod, and its node, whose kubelet is dead.
    fn struck() -> (World, String) {
        let mut world = World::with_nodes(2);
        let mut once = deployment("once", 1);
        once["spec"]["template"]["metadata"]["annotations"] = json!({AT_MOST_ONCE: "true"});
        world.create("apps", "deployments", once);
        world.settle();
        let node = world.pods()[0].1.header.node.clone();
        assert_eq!(Vec::from_iter(granted(&world.root, &node).map(|(_, lasts)| lasts.as_secs())), [5]);
        world.dead.insert(node.clone());
        (world, node)
    }

    /// Whether a pod is on another node after the fence has looked at this second.
    fn moved(world: &mut World, fence: &mut Fence, second: u64) -> bool {
        let mut cx = world.cx();
        for command in fence.plan(&world.root, Duration::from_secs(second), &mut cx) {
            world.apply(&command);
        }
        world.settle();
        world.pods().iter().any(|(_, pod)| !world.dead.contains(&pod.header.node))
    }

    #[test]
    fn a_pod_moves_when_its_grant_and_the_margin_are_over_and_a_new_leader_waits_anew() {
        let ((mut world, node), mut fence) = (struck(), Fence::default());
        world.hear(&[(&node, 6000)]);
        assert_eq!(granted(&world.root, &node).count(), 0);
        assert!(!moved(&mut world, &mut fence, 0));
        world.advance(Duration::from_secs(3600));
        assert!(!moved(&mut world, &mut fence, 7), "whatever the wall clock says");
        assert!(!moved(&mut world, &mut Fence::default(), 100));
        assert!(moved(&mut world, &mut fence, 8));
    }

    #[test]
    fn a_node_that_was_back_for_a_moment_is_waited_for_anew() {
        let ((mut world, node), mut fence) = (struck(), Fence::default());
        world.hear(&[(&node, 6000)]);
        assert!(!moved(&mut world, &mut fence, 0));
        world.advance(Duration::from_secs(6));
        let mut cx = world.cx();
        let late = fence.plan(&world.root, Duration::from_secs(8), &mut cx);
        world.hear(&[(&node, 0)]);
        assert!(world.apply(&late[0]).refusal.is_some());
        world.hear(&[(&node, 6000)]);
        assert!(!moved(&mut world, &mut fence, 9));
        assert!(moved(&mut world, &mut fence, 17));
    }

    #[test]
    fn a_rollout_waits_until_the_old_pod_has_stopped() {
        let (mut world, _) = struck();
        let key = Key::new("apps", "deployments", "default", "once");
        world.edit(&key, |once| once["spec"]["template"]["spec"]["containers"][0]["image"] = json!("image:2"));
        world.settle();
        let counts = |world: &mut World| {
            world.settle();
            (world.list("", "pods", "default").len(), world.pods().len())
        };
        assert_eq!(counts(&mut world), (1, 0));
        world.edit(&key, |once| once["spec"]["paused"] = json!(true));
        assert_eq!(counts(&mut world), (1, 0), "paused");
        let mut again = world.object(&key);
        again["spec"]["paused"] = json!(false);
        world.delete(&key);
        world.create("apps", "deployments", again);
        assert_eq!(counts(&mut world), (1, 0), "deleted and made again");
        world.dead.clear();
        world.advance(Duration::from_secs(3));
        world.settle_quietly();
        assert_eq!(world.list("", "pods", "default")[0].1["spec"]["containers"][0]["image"], "image:2");
    }

    #[test]
    fn the_pods_of_a_deleted_node_are_waited_for_too() {
        let ((mut world, node), mut fence) = (struck(), Fence::default());
        assert!(!moved(&mut world, &mut fence, 0));
        world.remove(&Key::node(node));
        assert!(!moved(&mut world, &mut fence, 0));
        assert!(moved(&mut world, &mut fence, 8));
    }

    #[test]
    fn an_extended_lease_is_waited_for_even_if_the_node_is_deleted_and_the_leader_changes() {
        for (delete_node, new_leader) in [(false, false), (false, true), (true, false), (true, true)] {
            let ((mut world, node), mut fence) = (struck(), Fence::default());
            world.announce_restart(&node, Some("instance"));
            world.hear(&[(&node, 6000)]);
            assert!(!moved(&mut world, &mut fence, 0));
            world.advance(Duration::from_secs(10));
            if delete_node {
                world.remove(&Key::node(&node));
            }
            if new_leader {
                fence = Fence::default();
            }
            assert!(!moved(&mut world, &mut fence, 0));
            assert!(!moved(&mut world, &mut fence, 127), "{delete_node} {new_leader}");
            assert!(moved(&mut world, &mut fence, 129), "{delete_node} {new_leader}");
        }
    }

    #[test]
    fn a_restored_cluster_waits_as_if_the_lease_had_been_extended() {
        let ((mut world, node), mut fence) = (struck(), Fence::default());
        let commands = assume_extended(&world.root, world.now);
        assert_eq!(commands.len(), 1, "only the node with a fenced pod");
        world.apply(&commands[0]);
        world.hear(&[(&node, 6000)]);
        assert!(!moved(&mut world, &mut fence, 0));
        world.advance(Duration::from_secs(10));
        assert!(!moved(&mut world, &mut fence, 127));
        assert!(moved(&mut world, &mut fence, 129));
    }

    #[test]
    fn a_fenced_pod_moves_even_though_the_other_pods_of_its_silent_node_respond() {
        let ((mut world, node), mut fence) = (struck(), Fence::default());
        world.observe(&node, 6000, Some(true));
        assert!(!moved(&mut world, &mut fence, 0));
        assert!(!emit::is_ready(&world.pods()[0].1), "its guard has stopped it");
        world.advance(Duration::from_secs(6));
        assert!(moved(&mut world, &mut fence, 8));
    }
}
