//! Simulates scheduling with added or removed nodes, for the node autoscaler. Nothing is written to the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::PodSpec;
use objects::Kind;
use objects::kinds::builtin;
use objects::typed::TypedJson;
use serde_json::Value;
use state::resource::DAEMON_SETS;
use state::{Key, Record, State};

use super::cache::{SchedulerCache, occupies};
use super::node::PodInfo;
use super::pod::PodBeingScheduled;
use super::{Scheduler, filters};
use crate::object::header::NodeHeader;
use crate::object::{json, record};
use crate::storage::HOSTNAME;

/// A private copy of the scheduler's cache on which the node autoscaler tries adding and removing nodes.
pub struct AutoscalerSchedulingSimulator<'a> {
    state: &'a State,
    scheduler: Scheduler,
    /// A template pod for each DaemonSet, with its spec.
    daemons: Vec<(Arc<PodInfo>, PodSpec)>,
    /// Indexes of the nodes that have received pods in this simulation.
    receiving_nodes: BTreeSet<usize>,
}

/// Builds the record that a named object would have, or returns `None` if it could not be stored.
fn synthetic_record(kind: &Kind, namespace: &str, name: &str, mut object: Value) -> Option<Record> {
    json::set(&mut object, "metadata.name", name.into());
    if kind.namespaced {
        json::set(&mut object, "metadata.namespace", namespace.into());
    }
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

impl<'a> AutoscalerSchedulingSimulator<'a> {
    /// Starts a simulation from the cluster state. The cost is proportional to the number of pods.
    pub fn from_state(state: &'a State) -> Self {
        let daemons = state.list(DAEMON_SETS, None).filter_map(|(key, set)| {
            // A DaemonSet whose template is unusable creates no pods, so it takes no capacity on a new node.
            let template = record::decode_or_skip::<DaemonSet>(set)?.spec?.template;
            let pod = synthetic_record(&builtin::POD, &key.namespace, &key.name, template.to_json())?;
            Some((PodInfo::from_record(key, &pod).into(), template.spec.unwrap_or_default()))
        });
        let scheduler = Scheduler { cache: SchedulerCache::from_state(state), ..Scheduler::default() };
        Self { state, scheduler, daemons: daemons.collect(), receiving_nodes: BTreeSet::new() }
    }

    /// Starts a simulation of only those of `nodes` that are Ready. The cost is proportional to their pods.
    pub(crate) fn from_ready_nodes(state: &'a State, nodes: impl Iterator<Item = (&'a Key, &'a Arc<Record>)>) -> Self {
        let mut cache = SchedulerCache::default();
        for (key, node) in nodes.filter(|(_, node)| NodeHeader::new(node).is_ready()) {
            cache.set_node(&key.name, Some(node));
            let at = cache.node_index(&key.name);
            for key in state.on_node(&key.name) {
                if let Some(pod) = state.get(key).filter(|pod| occupies(pod)) {
                    cache.add(state, at, PodInfo::from_record(key, pod).into());
                }
            }
        }
        let scheduler = Scheduler { cache, ..Scheduler::default() };
        Self { state, scheduler, daemons: Vec::new(), receiving_nodes: BTreeSet::new() }
    }

    /// Adds a simulated node with the DaemonSet pods that it would run, and returns its generated name.
    pub fn add_node(&mut self, mut node: Value) -> String {
        let cluster = &mut self.scheduler.cache;
        // This is not a valid Node name, so it cannot collide with a real node.
        let name = format!("New_{}", cluster.nodes.len());
        json::set_entry(&mut node, "metadata.labels", HOSTNAME, name.as_str().into());
        cluster.set_node(&name, synthetic_record(&builtin::NODE, "", &name, node).as_ref());
        let at = cluster.node_index(&name);
        for (pod, spec) in &self.daemons {
            if filters::check_node(spec, &cluster.nodes[at]).is_none() {
                cluster.assume(self.state, at, pod.clone());
            }
        }
        name
    }

    /// Places a pod on the fullest node on which it fits, and returns that node's index, or `None` if no node can run
    /// it.
    pub fn place(&mut self, key: &Key, current: &Record) -> Option<usize> {
        let pod = PodBeingScheduled::from_record(self.state, &mut self.scheduler.cache, key, current).ok()?;
        let fits = self.scheduler.find_feasible_nodes(&pod);
        let node = fits
            .into_iter()
            .map(|fit| fit.node)
            .max_by_key(|node| self.scheduler.cache.nodes[*node].requested.non_zero)?;
        self.scheduler.cache.assume(self.state, node, pod.info);
        self.receiving_nodes.insert(node);
        Some(node)
    }

    /// Adds a node and returns whether the pod then fits anywhere. If it does not, the node is removed again.
    pub fn place_on_new(&mut self, node: Value, key: &Key, current: &Record) -> bool {
        let name = self.add_node(node);
        let fits = self.place(key, current).is_some();
        if !fits {
            self.scheduler.cache.set_node(&name, None);
        }
        fits
    }

    /// Returns the percentage of a node's CPU or memory that its pods request, whichever is higher.
    pub fn utilization_percent(&self, name: &str) -> i64 {
        let Some(node) = self.scheduler.cache.by_name.get(name).map(|at| &self.scheduler.cache.nodes[*at]) else {
            return 0;
        };
        let used = node.requested.resources;
        let allocatable = node.properties.allocatable;
        let percent = |used: i64, allocatable: i64| used.saturating_mul(100) / allocatable.max(1);
        percent(used.cpu_millis, allocatable.cpu_millis).max(percent(used.memory_bytes, allocatable.memory_bytes))
    }

    /// Tries to move the given pods to other nodes and remove the named node. Returns false and changes nothing unless
    /// all pods fit.
    pub fn try_remove_node(&mut self, name: &str, pods: Vec<(&Key, &Record)>) -> bool {
        let source = self.scheduler.cache.node_index(name);
        let receiving_nodes = self.receiving_nodes.clone();
        if receiving_nodes.contains(&source) {
            return false;
        }
        self.scheduler.cache.set_node(name, None);
        pods.iter().for_each(|(key, _)| self.scheduler.cache.remove(source, key));
        let moved = pods.iter().map_while(|(key, pod)| self.place(key, pod)).count();
        if moved < pods.len() {
            let cluster = &mut self.scheduler.cache;
            cluster.forget_last(moved);
            pods.iter().for_each(|(key, pod)| cluster.add(self.state, source, PodInfo::from_record(key, pod).into()));
            cluster.set_node(name, self.state.get(&Key::node(name)).map(AsRef::as_ref));
            self.receiving_nodes = receiving_nodes;
        }
        moved == pods.len()
    }
}
