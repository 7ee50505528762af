//! Evicts pods that ask for it (`hactl.io/deschedule`) from where they would not be placed today.
//!
//! **Invariant:** one pod of a controller at a time, only while all its pods are ready, another node is better, and its budget
//! allows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use state::{Command, Key, State};

use super::node::Resident;
use super::pod::Pod;
use super::scores::{self, Liking};
use super::{Scheduler, filters};
use crate::{Context, emit, eviction, record};

/// In one round; another begins elsewhere.
const LOOKED_AT_MAX: usize = 500;
const EVICTED_MAX: usize = 10;

impl Scheduler {
    /// One round.
    pub fn deschedule(&mut self, root: &State, cx: &mut Context) -> Vec<Command> {
        self.follow(root);
        let nodes = &self.cluster.nodes;
        let turned = nodes.iter().enumerate().cycle().skip(cx.draw() as usize % nodes.len().max(1)).take(nodes.len());
        let willing = turned
            .flat_map(|(at, node)| node.pods.iter().filter(|pod| pod.deschedule).map(move |pod| (at, pod.clone())));
        let (willing, mut calm, mut commands) =
            (Vec::from_iter(willing.take(LOOKED_AT_MAX)), BTreeMap::new(), Vec::new());
        let mut cost = 0;
        for (node, pod) in willing {
            let Some(owner) = root.get(&pod.key).and_then(|present| emit::controller_of(present)) else { continue };
            cost += super::attempt_cost(root, &pod.key) + std::mem::take(&mut self.cluster.cost);
            if cost > super::PASS_COST_MAX {
                break;
            }
            self.progress.enter(&pod.key);
            let calm = calm.entry(owner).or_insert_with(|| {
                emit::controlled(root, owner, "pods")
                    .all(|(_, one)| emit::is_finished(one) || emit::is_ready(one) && emit::is_active(one))
            });
            if *calm
                && commands.len() < EVICTED_MAX
                && let Some(eviction) = self.move_on(root, node, pod, cx)
            {
                *calm = false;
                commands.push(eviction);
            }
        }
        self.cluster.forget_assumed();
        self.progress.current = None;
        commands
    }

    fn move_on(&mut self, root: &State, node: usize, resident: Arc<Resident>, cx: &mut Context) -> Option<Command> {
        let present = root.get(&resident.key)?;
        // Whether pods leave a node that is silent or restarting is for the node controller to decide.
        root.get(&Key::node(&present.header.node))
            .filter(|node| emit::is_ready(node) && emit::field(node, "restarting").is_empty())?;
        let object = record::parse(present);
        let pod = Pod::read(root, &mut self.cluster, (resident.clone(), present), &object["spec"]).ok()?;
        self.cluster.count(node, &resident, -1);
        let better = self.better(&pod, node);
        self.cluster.count(node, &resident, 1);
        let message = format!(
            "Evicted from node {}: {} suits it better",
            self.cluster.nodes[node].name, self.cluster.nodes[better?].name
        );
        let charge = eviction::charge(root, &resident.key, present, cx).ok()?;
        let evicted = emit::delete_with(&resident.key, present, cx, |pod| eviction::note_target(pod, cx))?;
        self.cluster.assume(root, better?, resident);
        Some(emit::told(
            emit::told(evicted, charge),
            emit::tell(root, &object, (pod.profile.name, "Descheduled"), &message, cx),
        ))
    }

    /// Being emptier is not enough: that changes all the time.
    fn better(&mut self, pod: &Pod<'_>, node: usize) -> Option<usize> {
        let mut fits = self.search(pod);
        let (cluster, here) = (&self.cluster, (node, Liking::of(pod.spec, &self.cluster.nodes[node])));
        match filters::objections(pod, cluster, node).next() {
            // Whoever cordons a node drains it when it suits them.
            Some(filters::Objection::Cordoned) => return None,
            Some(_) => return scores::best(pod, cluster, &fits).map(|(node, _)| node),
            None => fits.insert(0, here),
        }
        let worth = |fit: scores::Fit| {
            (fit.1, [scores::company, scores::uncrowded, scores::apart].map(|score| score(pod, cluster, fit)))
        };
        scores::best(pod, cluster, &fits).filter(|best| worth(*best) > worth(here)).map(|(node, _)| node)
    }
}
