//! Tracks which records of [`crate::images`] must be checked again, and which pods cannot pull.

use std::collections::{BTreeSet, VecDeque};

use state::resource::{DAEMON_SETS, JOBS, NODES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS};
use state::{ChangeEvent, Key, Record, Resource, Revision, State};

use crate::images::{self, SIGNALS, WORKLOAD_IMAGES};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::query;

/// The controllers that are known to replace a deleted pod.
const WORKLOADS: [Resource<'static>; 5] = [REPLICA_SETS, STATEFUL_SETS, REPLICATION_CONTROLLERS, DAEMON_SETS, JOBS];
/// Number of records that the sweep adds in one round. It notices new nodes, a lack of room, and changed settings.
const SWEEP_RECORDS: usize = 16;
/// Number of rounds between two sweeps.
const SWEEP_PAUSE_ROUNDS: u32 = 4;

/// A first-in, first-out queue of the keys of records, each at most once.
#[derive(Debug, Default)]
pub struct ImageQueue {
    revision: Option<Revision>,
    order: VecDeque<Key>,
    queued: BTreeSet<Key>,
    /// The pods that cannot pull, each after the UID of its controller.
    stuck: BTreeSet<(String, Key)>,
    /// The last record that the current sweep has added.
    swept: Option<Key>,
    pause_rounds: u32,
}

impl ImageQueue {
    /// Adds a key unless it is queued.
    pub fn push(&mut self, key: Key) {
        if self.queued.insert(key.clone()) {
            self.order.push_back(key);
        }
    }

    /// Takes the oldest key.
    pub fn pop(&mut self) -> Option<Key> {
        self.queued.take(&self.order.pop_front()?)
    }

    /// Returns whether no key is queued.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Iterates over the pods of a controller that cannot pull.
    pub fn stuck_pods<'a>(&'a self, uid: &'a str) -> impl Iterator<Item = &'a Key> {
        let from = self.stuck.range((uid.to_owned(), Key::default())..);
        from.take_while(move |(owner, _)| owner == uid).map(|(_, pod)| pod)
    }

    /// Adds what has changed since the last call, or everything if that is unknown, and continues the sweep.
    pub fn refill(&mut self, state: &State) {
        let known = self.revision.filter(|revision| *revision <= state.revision());
        if let Some(Ok(events)) = known.map(|revision| query::events_of(state, &[PODS, NODES], revision)) {
            events.for_each(|event| self.observe(state, event));
        } else {
            self.stuck.clear();
            let mut previous = None;
            for (key, pod) in state.list(PODS, None) {
                // Replicas are neighbors in key order.
                let owner = query::controller_of(pod).map(|uid| (&key.namespace, uid));
                if owner != previous || PodHeader::new(pod).cannot_pull() {
                    self.add_pod(state, key, pod);
                }
                previous = owner;
            }
            let orphans = state.list(SIGNALS, None).filter(|(key, _)| state.get(&Key::node(&key.name)).is_none());
            orphans.for_each(|(key, _)| self.push(key.clone()));
        }
        self.revision = Some(state.revision());
        self.sweep(state);
    }

    fn sweep(&mut self, state: &State) {
        if self.pause_rounds > 0 {
            self.pause_rounds -= 1;
            return;
        }

        let next = Vec::from_iter(state.list_after(WORKLOAD_IMAGES, None, self.swept.as_ref()).take(SWEEP_RECORDS));
        self.swept = next.get(SWEEP_RECORDS - 1).map(|(key, _)| Key::clone(key));
        if self.swept.is_none() {
            self.pause_rounds = SWEEP_PAUSE_ROUNDS;
        }
        next.into_iter().for_each(|(key, _)| self.push(key.clone()));
    }

    fn observe(&mut self, state: &State, event: &ChangeEvent) {
        let key = &event.key;
        if Resource::of(key) == PODS {
            self.observe_pod(state, event);
        } else if Resource::of(key) == NODES && query::changes(event, |node| NodeHeader::new(node).taints_json()) {
            images::copies_on(state, &key.name).into_iter().for_each(|(copy, _)| self.push(copy.clone()));
            if event.new.is_none() {
                self.push(images::signal_key(&key.name));
            }
        }
    }

    fn observe_pod(&mut self, state: &State, event: &ChangeEvent) {
        let is_relevant = query::changes(event, query::controller_of)
            || query::changes(event, |pod| (PodHeader::new(pod).phase(), PodHeader::new(pod).is_ready()))
            || query::changes(event, |pod| PodHeader::new(pod).cannot_pull());
        if !is_relevant {
            return;
        }

        if let Some(old) = &event.old
            && let Some(uid) = query::controller_of(old)
        {
            if PodHeader::new(old).cannot_pull() {
                self.stuck.remove(&(uid.to_owned(), event.key.clone()));
            }
            if state.get(&images::key(uid)).is_some() {
                self.push(images::key(uid));
            }
        }
        if let Some(new) = &event.new {
            self.add_pod(state, &event.key, new);
        }
    }

    fn add_pod(&mut self, state: &State, key: &Key, pod: &Record) {
        let Some(uid) = query::controller_of(pod) else { return };
        let Some(owner) = state.by_uid(uid) else { return };
        if owner.namespace != key.namespace || !WORKLOADS.contains(&Resource::of(owner)) {
            return;
        }

        let is_stuck = PodHeader::new(pod).cannot_pull();
        if is_stuck {
            self.stuck.insert((uid.to_owned(), key.clone()));
        }
        if is_stuck || owner.resource != "jobs" {
            self.push(images::key(uid));
        }
    }
}
