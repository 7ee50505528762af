//! Keeps what a controller derives from many pods between two reconciles, so that a reconcile costs the changes since
//! the last one instead of all pods.
//!
//! An index is built by adding objects to an empty one. A cached index is brought up to date from the state's history:
//! for each event, the old version is removed and the new one is added.
//!
//! **Invariant:** an updated index leads to the same plan as one that is built from the same state. Any entry may
//! therefore be dropped at any time.

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use state::resource::{CLAIMS, NODES, PODS, SERVICES};
use state::{ChangeEvent, Key, Record, Resource, Revision, State, WatchTopic};

use crate::ReconcileContext;
use crate::context::{CachedIndex, MIN_CACHED_OBJECTS, PodIndexCache};

/// An index that is behind by more than this many events for each of its objects is cheaper to build again.
const MAX_EVENTS_PER_OBJECT: usize = 8;

/// Whether a version of an object enters or leaves an index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IndexChange {
    Add,
    Remove,
}

impl IndexChange {
    /// Changes a counter by one if the object meets the counter's condition.
    pub fn count_if(self, counter: &mut usize, condition: bool) {
        match self {
            Self::Add => *counter += usize::from(condition),
            Self::Remove => *counter -= usize::from(condition),
        }
    }

    /// Changes the counter of `key` by one. The map has no counters that are zero.
    pub fn count_in<K: Ord>(self, counters: &mut BTreeMap<K, usize>, key: K) {
        let mut counter = counters.remove(&key).unwrap_or(0);
        self.count_if(&mut counter, true);
        if counter > 0 {
            counters.insert(key, counter);
        }
    }

    /// Inserts a member into a set, or removes it.
    pub fn update_set<K: Ord>(self, set: &mut BTreeSet<K>, member: K) {
        match self {
            Self::Add => set.insert(member),
            Self::Remove => set.remove(&member),
        };
    }

    /// Like [`Self::update_set`], if the object meets the set's condition.
    pub fn update_set_if<K: Ord + Clone>(self, set: &mut BTreeSet<K>, member: &K, condition: bool) {
        if condition {
            self.update_set(set, member.clone());
        }
    }
}

/// The objects whose changes an index receives. Pods and claims are those of one namespace.
#[derive(Clone, Copy)]
pub(crate) enum IndexScope {
    Pods,
    PodsAndNodes,
    PodsAndClaims,
    /// The Services and the objects of one more resource, of all namespaces.
    ServicesAnd(Resource<'static>),
    AllObjects,
}

/// A summary of some objects, usually pods of one namespace, that can be updated one object at a time.
pub(crate) trait PodIndex: Default + Send + 'static {
    /// Everything besides the indexed objects on which the index depends. It is built again when they change.
    type Inputs: PartialEq + Send + 'static;
    /// The objects that [`Self::apply`] gets.
    const SCOPE: IndexScope = IndexScope::Pods;

    /// Returns every object that the index covers, once. Other objects of the same resources may be among them.
    fn scan<'a>(inputs: &'a Self::Inputs, state: &'a State, namespace: &'a str) -> Vec<(&'a Key, &'a Arc<Record>)>;

    /// Adds or removes one version of an object, and returns whether the index covers it.
    fn apply(&mut self, inputs: &Self::Inputs, key: &Key, record: &Arc<Record>, change: IndexChange) -> bool;
}

/// Provides the indexes that belong to one object, as of the state and the time of one reconcile.
pub(crate) struct PodIndexReader<'a> {
    state: &'a State,
    key: &'a Key,
    now_ms: i64,
    cache: Option<Arc<PodIndexCache>>,
}

impl<'a> PodIndexReader<'a> {
    /// Creates the reader for the object at `key`, whose namespace has the indexed pods.
    pub fn new(state: &'a State, key: &'a Key, cx: &ReconcileContext) -> Self {
        Self { state, key, now_ms: cx.now_ms(), cache: cx.index_cache.clone() }
    }

    /// Calls `read` with the up-to-date index. The index is out of the cache meanwhile, so a panic discards it. The
    /// time of the reconciles that see the same index never decreases.
    pub fn read<I: PodIndex, R>(&self, inputs: I::Inputs, read: impl FnOnce(&mut I, &I::Inputs) -> R) -> R {
        let (mut pair, objects) = self.load::<I>(inputs);
        let (index, inputs) = &mut *pair;
        let result = read(index, inputs);
        if let Some(cache) = &self.cache {
            let cached = CachedIndex { index: pair, revision: self.state.revision(), objects, used_at_ms: self.now_ms };
            cache.put((self.key.clone(), TypeId::of::<I>()), cached);
        }
        result
    }

    /// Returns an up-to-date index with its inputs, and its number of objects.
    fn load<I: PodIndex>(&self, inputs: I::Inputs) -> (Box<(I, I::Inputs)>, usize) {
        if let Some(cache) = &self.cache
            && let Some(cached) = cache.take(&(self.key.clone(), TypeId::of::<I>()))
            && cached.revision <= self.state.revision()
            && cached.used_at_ms <= self.now_ms
            && let Ok(mut pair) = cached.index.downcast::<(I, I::Inputs)>()
            && pair.1 == inputs
        {
            let mut apply = |key: &Key, record: &Arc<Record>, change| pair.0.apply(&inputs, key, record, change);
            if let Some(objects) = self.replay(cached.revision, cached.objects, I::SCOPE, &mut apply) {
                return (pair, objects);
            }
        }
        let mut index = I::default();
        let all = I::scan(&inputs, self.state, &self.key.namespace);
        let objects = all.len();
        for (key, record) in all {
            index.apply(&inputs, key, record, IndexChange::Add);
        }
        (Box::new((index, inputs)), objects)
    }

    /// Applies the events after `revision` to an index of `objects` objects, and returns its new number of objects.
    /// Returns `None` if the events have been compacted or are too many; the index is then unusable.
    fn replay(
        &self,
        revision: Revision,
        mut objects: usize,
        scope: IndexScope,
        apply: &mut dyn FnMut(&Key, &Arc<Record>, IndexChange) -> bool,
    ) -> Option<usize> {
        let mut events_left = objects.max(MIN_CACHED_OBJECTS) * MAX_EVENTS_PER_OBJECT;
        for event in self.events_after(revision, scope)? {
            events_left = events_left.checked_sub(1)?;
            let removed = event.old.as_ref().is_some_and(|old| apply(&event.key, old, IndexChange::Remove));
            let added = event.new.as_ref().is_some_and(|new| apply(&event.key, new, IndexChange::Add));
            objects = (objects + usize::from(added)).saturating_sub(usize::from(removed));
        }
        Some(objects)
    }

    /// Returns the events of a scope, in order within each resource, or `None` if they have been compacted.
    fn events_after(
        &self,
        revision: Revision,
        scope: IndexScope,
    ) -> Option<Box<dyn Iterator<Item = &'a Arc<ChangeEvent>> + 'a>> {
        let state = self.state;
        let events_of = |resource: Resource<'static>, namespace: &'a str| {
            let topic = match namespace {
                "" => WatchTopic::resource(resource),
                _ => WatchTopic::namespace(resource, namespace),
            };
            // Topics are hashes, which can collide.
            Some(
                state
                    .events_on(topic, revision)
                    .ok()?
                    .filter(move |event| Resource::of(&event.key) == resource && event.key.namespace == namespace),
            )
        };

        let all_events_of = |resource: Resource<'static>| {
            let events = state.events_on(WatchTopic::resource(resource), revision).ok()?;
            Some(events.filter(move |event| Resource::of(&event.key) == resource))
        };

        let namespace = self.key.namespace.as_str();
        Some(match scope {
            IndexScope::Pods => Box::new(events_of(PODS, namespace)?),
            IndexScope::PodsAndNodes => Box::new(events_of(PODS, namespace)?.chain(events_of(NODES, "")?)),
            IndexScope::PodsAndClaims => Box::new(events_of(PODS, namespace)?.chain(events_of(CLAIMS, namespace)?)),
            IndexScope::ServicesAnd(other) => Box::new(all_events_of(SERVICES)?.chain(all_events_of(other)?)),
            IndexScope::AllObjects => Box::new(state.events_after(revision).ok()?),
        })
    }
}
