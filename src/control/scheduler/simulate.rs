//! What the scheduler would do with more nodes, or with fewer: for the node autoscaler. Nothing is written.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use state::{Key, Record, State};

use super::cluster::Cluster;
use super::node::Resident;
use super::pod::Pod;
use super::{Scheduler, filters};
use crate::{emit, json, record};

pub struct Simulation<'a> {
    root: &'a State,
    scheduler: Scheduler,
    /// The pod of each DaemonSet, with its spec.
    daemons: Vec<(Arc<Resident>, Value)>,
    /// Nodes that were given pods here.
    takers: BTreeSet<usize>,
}

fn imagine(resource: &str, mut object: Value) -> Option<Record> {
    let kind = emit::kind("", resource)?;
    kind.default(&mut object);
    let put = record::put(kind, &object).ok()?;
    Some(Record {
        header: put.header,
        body: put.body,
        split: put.split,
        managed_fields: put.managed_fields,
        created: 0,
        revision: 0,
    })
}

impl<'a> Simulation<'a> {
    /// Costs a look at every pod.
    pub fn of(root: &'a State) -> Self {
        let daemons = root.list("apps", "daemonsets", None).filter_map(|(key, set)| {
            let mut pod = record::parse(set)["spec"]["template"].take();
            json::set(&mut pod, "metadata.name", key.name.as_str().into());
            json::set(&mut pod, "metadata.namespace", key.namespace.as_str().into());
            Some((Resident::of(key, &imagine("pods", pod.clone())?).into(), pod["spec"].take()))
        });
        let scheduler = Scheduler { cluster: Cluster::of(root), ..Scheduler::default() };
        Self { root, scheduler, daemons: daemons.collect(), takers: BTreeSet::new() }
    }

    /// One more node, with the pods of the DaemonSets; it is given a name.
    pub fn add(&mut self, mut node: Value) -> String {
        let cluster = &mut self.scheduler.cluster;
        // No real one can be called so.
        let name = format!("New_{}", cluster.nodes.len());
        json::set(&mut node, "metadata.name", name.as_str().into());
        json::set_entry(&mut node, "metadata.labels", "kubernetes.io/hostname", name.as_str().into());
        cluster.set_node(&name, imagine("nodes", node).as_ref());
        let at = cluster.place_of(&name);
        for (pod, spec) in &self.daemons {
            if filters::against_node(spec, &cluster.nodes[at]).is_none() {
                cluster.assume(self.root, at, pod.clone());
            }
        }
        name
    }

    /// On the fullest node that takes it, where it stays.
    pub fn place(&mut self, key: &Key, present: &Record) -> Option<usize> {
        let (resident, object) = (Arc::new(Resident::of(key, present)), record::parse(present));
        let pod =
            Pod::read(self.root, &mut self.scheduler.cluster, (resident.clone(), present), &object["spec"]).ok()?;
        let fits = self.scheduler.search(&pod);
        let node = fits
            .into_iter()
            .map(|(node, _)| node)
            .max_by_key(|node| self.scheduler.cluster.nodes[*node].load.weight)?;
        self.scheduler.cluster.assume(self.root, node, resident);
        self.takers.insert(node);
        Some(node)
    }

    /// Whether the pod finds a place with this node more. Only then the node stays.
    pub fn place_on_new(&mut self, node: Value, key: &Key, present: &Record) -> bool {
        let name = self.add(node);
        let fits = self.place(key, present).is_some();
        if !fits {
            self.scheduler.cluster.set_node(&name, None);
        }
        fits
    }

    /// What the node's pods request of its cpu or of its memory, whichever is more.
    pub fn percent(&self, name: &str) -> i64 {
        let Some(node) = self.scheduler.cluster.by_name.get(name).map(|at| &self.scheduler.cluster.nodes[*at]) else {
            return 0;
        };
        let [cpu, memory] =
            [0, 1].map(|at| node.load.cpu_memory[at].saturating_mul(100) / node.offer.cpu_memory[at].max(1));
        cpu.max(memory)
    }

    /// Whether these pods of the node all fit elsewhere. Then they are there, and it is gone; else nothing has changed.
    pub fn vacate(&mut self, name: &str, pods: Vec<(&Key, &Record)>) -> bool {
        let (home, takers) = (self.scheduler.cluster.place_of(name), self.takers.clone());
        if takers.contains(&home) {
            return false;
        }
        self.scheduler.cluster.set_node(name, None);
        pods.iter().for_each(|(key, _)| self.scheduler.cluster.remove(home, key));
        let moved = pods.iter().map_while(|(key, pod)| self.place(key, pod)).count();
        if moved < pods.len() {
            let cluster = &mut self.scheduler.cluster;
            cluster.forget_last(moved);
            pods.iter().for_each(|(key, pod)| cluster.add(self.root, home, Resident::of(key, pod).into()));
            cluster.set_node(name, self.root.get(&Key::node(name)).map(AsRef::as_ref));
            self.takers = takers;
        }
        moved == pods.len()
    }
}
