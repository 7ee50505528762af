//! The pods that wait for a node. Those that were refused rest with their equals, of which a change wakes one: the next is tried
//! only when that one fares otherwise than before.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use state::{Key, Record};

use super::fair::FairQueue;
use crate::emit;

/// Of more equals than this, one says for all why they wait now.
const RETOLD_MAX: usize = 100;

/// The highest priority first; of one priority those for which room is being made, then the oldest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Turn(Reverse<i64>, bool, i64, pub Key);

impl Turn {
    /// The part of the order that comes before fairness between namespaces.
    pub fn precedence(&self) -> (Reverse<i64>, bool) {
        (self.0, self.1)
    }

    /// `None` unless the pod waits for a node, for this scheduler, and for nothing else before.
    pub fn of(key: &Key, pod: &Record) -> Option<Self> {
        let waits =
            pod.header.node.is_empty() && emit::is_active(pod) && emit::field(pod, "scheduling-gates").is_empty();
        (waits && super::scores::profile(pod).is_some()).then(|| {
            let plain = emit::field(pod, "status.nominatedNodeName").is_empty();
            Self(Reverse(emit::number(pod, "priority")), plain, pod.header.creation_ms, key.clone())
        })
    }
}

/// What has happened that may let refused pods in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum News {
    #[default]
    None,
    /// A pod came to a node, or left one and concerned no other.
    Company,
    /// Anything else.
    Room,
}

#[derive(Debug, Default)]
pub struct Queue {
    pub due: FairQueue,
    /// By `pod::likeness`, with the least that wakes them.
    resting: BTreeMap<Arc<str>, (News, BTreeSet<Turn>)>,
    likenesses: BTreeMap<Key, Arc<str>>,
}

impl Queue {
    pub fn remove(&mut self, turn: &Turn) {
        self.due.remove(turn);
        if let Some(likeness) = self.likenesses.remove(&turn.3)
            && let Some((_, equals)) = self.resting.get_mut(&likeness)
            && equals.remove(turn)
            && equals.is_empty()
        {
            self.resting.remove(&likeness);
        }
    }

    pub fn rest(&mut self, turn: Turn, likeness: &str, until: News) {
        let equals = self.resting.entry(likeness.into());
        self.likenesses.insert(turn.3.clone(), equals.key().clone());
        equals.or_insert((until, BTreeSet::new())).1.insert(turn);
    }

    pub fn any_rest(&self) -> bool {
        !self.resting.is_empty()
    }

    pub fn resting(&self) -> usize {
        self.likenesses.len()
    }

    pub fn wake(&mut self, news: News) {
        let woken = self.resting.iter().take_while(|_| news != News::None).filter(|(_, (until, _))| *until <= news);
        for likeness in Vec::from_iter(woken.map(|(likeness, _)| likeness.clone())) {
            self.wake_next(&likeness, true);
        }
    }

    /// The first of all equals that only [`News::Room`] wakes.
    pub fn aloof(&self) -> Vec<(Arc<str>, Key)> {
        let all = self.resting.iter().filter(|(_, (until, _))| *until == News::Room);
        all.filter_map(|(likeness, (_, equals))| Some((likeness.clone(), equals.first()?.3.clone()))).collect()
    }

    /// Without `has_chance` only so that it is told a new reason.
    pub fn wake_next(&mut self, likeness: &str, has_chance: bool) {
        let equals = self.resting.get(likeness).filter(|(_, equals)| has_chance || equals.len() < RETOLD_MAX);
        if let Some(next) = equals.and_then(|(_, equals)| equals.first().cloned()) {
            self.remove(&next);
            self.due.insert(next);
        }
    }
}
