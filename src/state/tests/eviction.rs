//! Tests of eviction: who pays for it, and that every reader gets the right result or a justified error.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;

use super::codec::restore;
use super::*;
use crate::codec::{DatabaseRowWrite, dump, meta, rows};
use crate::resource::{NODES, PODS};
use crate::{ChangeEvent, EVICTION_VERSION, MARK_BYTES, Resource, Revision, WatchTopic};

fn evict(revisions: &[Revision]) -> StoreTransactionOp {
    StoreTransactionOp::evict(revisions.to_vec(), u64::MAX)
}

/// Returns the operations of revisions 1 and 2, which create the namespaces `a` and `b` and enable eviction.
fn namespaces() -> Vec<StoreTransactionOp> {
    vec![test_object("@a").put(), test_object("@b").put(), raise(EVICTION_VERSION)]
}

/// Returns `count` writes of one object, each with a different body of `bytes`.
fn versions(short: &str, count: usize, bytes: usize) -> Vec<StoreTransactionOp> {
    (0..count).map(|number| test_object(short).body(&format!("{number:bytes$}")).put()).collect()
}

/// Evicts events until the history takes about `bytes`.
fn shrink(state: &mut State, bytes: u64) {
    let op = evict(&state.events_to_evict(bytes));
    apply(state, &command(vec![op]));
}

#[test]
fn an_older_state_version_rejects_eviction_like_an_unknown_operation() {
    let mut state = state([vec![test_object("n1").put(), raise(EVICTION_VERSION - 1)]]);
    let unknown = apply(&mut state, &command(vec![StoreTransactionOp { kind: None }]));
    assert_eq!(apply(&mut state, &command(vec![evict(&[1])])), unknown);
    assert!(state.event(1).is_some());
}

#[test]
fn the_largest_collection_pays() {
    let mut state = state([namespaces(), versions("a/x", 20, 1000), versions("n1", 20, 1000)]);
    apply(&mut state, &command(versions("b/x", 100, 50_000)));
    shrink(&mut state, 1 << 20);

    assert!((900_000..=1 << 20).contains(&(state.history_bytes() - state.mark_bytes())));
    let count = |topic| state.events_on(topic, 0).map(Iterator::count).ok();
    assert_eq!(count(WatchTopic::namespace(PODS, "a")), Some(20));
    assert_eq!(count(WatchTopic::resource(NODES)), Some(20));
    assert_eq!(count(WatchTopic::namespace(PODS, "b")), None);
    assert_eq!(state.compacted(), 0);
}

#[test]
fn the_newest_events_stay_however_many_collections_share_the_history() {
    let mut state = state([namespaces()]);
    for number in 0..200 {
        let namespace = test_object(&format!("@{number}")).put();
        apply(&mut state, &command([vec![namespace], versions(&format!("{number}/x"), 2, 1000)].concat()));
    }
    let position = state.revision();
    apply(&mut state, &command(versions("a/x", 20, 1000)));
    shrink(&mut state, 200_000);

    assert!(state.history_bytes() - state.mark_bytes() <= 200_000);
    assert_eq!(state.events_after(position).map(Iterator::count), Ok(20));
}

#[test]
fn names_beyond_the_limit_share_one_mark() {
    let pods = (0..100).map(|number| test_object(&format!("b/{number}")).put()).collect();
    let mut state = state([namespaces(), pods]);
    apply(&mut state, &command(vec![StoreTransactionOp::evict((3..=102).collect(), 10)]));

    assert_eq!(state.mark_bytes(), 11 * MARK_BYTES);
    assert!((0..100).all(|number| state.get_at(&key(&format!("b/{number}")), 2).is_err()));
    assert_eq!(state.get_at(&key("a/0"), 2), Ok(None));
}

/// One step of a random run.
#[derive(Clone, Debug)]
enum Step {
    Apply(Vec<StoreTransactionOp>),
    /// Evicts what `events_to_evict` chooses for this size.
    Shrink(u64),
}

fn a_step() -> impl Strategy<Value = Step> {
    let short = || prop_oneof![4 => "[ab]/[xyz]", 1 => "n[12]"];
    let put = (short(), "(n[12])?", 0..1000usize)
        .prop_map(|(short, node, bytes)| test_object(&short).node(&node).body(&" ".repeat(bytes)).put());
    let op = prop_oneof![
        20 => put,
        8 => short().prop_map(|short| delete(&short)),
        1 => (0..30u64).prop_map(compact),
        4 => vec(0..40u64, 0..20).prop_map(|revisions| evict(&revisions)),
        1 => (0..40u64, 0..8u64).prop_map(|(end, marks)| StoreTransactionOp::evict((0..end).collect(), marks)),
    ];
    prop_oneof![10 => vec(op, 1..3).prop_map(Step::Apply), 1 => (0..20_000u64).prop_map(Step::Shrink)]
}

/// A state with its stored rows, and with everything that ever happened to it.
#[derive(Default)]
struct Model {
    state: State,
    stored: BTreeMap<Vec<u8>, Vec<u8>>,
    events: Vec<Arc<ChangeEvent>>,
    past: Vec<State>,
}

impl Model {
    fn run(steps: Vec<Step>) -> Self {
        let mut model = Self::default();
        model.apply(namespaces());
        for step in steps {
            let ops = match step {
                Step::Apply(ops) => ops,
                Step::Shrink(bytes) => vec![evict(&model.state.events_to_evict(bytes))],
            };
            model.apply(ops);
        }
        model
    }

    fn apply(&mut self, ops: Vec<StoreTransactionOp>) {
        let applied = apply(&mut self.state, &command(ops));
        let mut write = |row| match row {
            DatabaseRowWrite::Put(key, value) => drop(self.stored.insert(key, value)),
            DatabaseRowWrite::Delete(key) => drop(self.stored.remove(&key)),
        };
        rows(&applied, &mut write);
        write(meta(&self.state));
        self.events.extend(applied.events);
        self.past.push(self.state.clone());
    }

    /// Returns all events that ever happened on a topic after `position`.
    fn events_on(&self, topic: WatchTopic, position: Revision) -> Vec<&Arc<ChangeEvent>> {
        let later = self.events.iter().filter(|event| event.revision > position);
        later.filter(|event| event.topics().any(|one| one == topic)).collect()
    }

    fn is_dropped(&self, event: &ChangeEvent) -> bool {
        self.state.event(event.revision).is_none()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

    #[test]
    fn a_watch_gets_every_event_unless_it_has_missed_one(steps in vec(a_step(), 0..40)) {
        let model = Model::run(steps);
        let state = &model.state;
        let topics = [
            WatchTopic::resource(PODS),
            WatchTopic::resource(NODES),
            WatchTopic::namespace(PODS, "a"),
            WatchTopic::name(PODS, "x"),
            WatchTopic::node(PODS, "n1"),
        ];
        let shared_mark = state.marks.get(WatchTopic::ANY_NAME_OR_NODE).event;
        for position in state.compacted()..=state.revision() {
            for topic in topics {
                let expected = model.events_on(topic, position);
                match state.events_on(topic, position) {
                    Ok(events) => prop_assert_eq!(Vec::from_iter(events), expected),
                    Err(_) if topic.is_name_or_node() && position < shared_mark => {}
                    Err(_) => prop_assert!(expected.iter().any(|event| model.is_dropped(event))),
                }
            }
            let later = &model.events[position as usize..];
            let is_complete = !later.iter().any(|event| model.is_dropped(event));
            prop_assert_eq!(state.events_after(position).is_ok(), is_complete);
            prop_assert_eq!(position >= state.complete_after(), is_complete);
        }
    }

    #[test]
    fn a_list_is_exact_unless_it_has_lost_a_version(steps in vec(a_step(), 0..40)) {
        let model = Model::run(steps);
        let state = &model.state;
        for then in model.past.iter().filter(|then| then.revision() >= state.compacted()) {
            let revision = then.revision();
            let lists: [(Resource<'_>, Option<&str>); 3] = [(PODS, None), (PODS, Some("a")), (NODES, None)];
            for (resource, namespace) in lists {
                let objects = state.list_at(resource, namespace, None, revision);
                let was_needed = |event: &ChangeEvent| {
                    event.new.is_none() || event.old.as_ref().is_some_and(|old| old.created <= revision)
                };
                let changes = model.events_on(WatchTopic::list(resource, namespace), revision);
                match objects.and_then(|objects| objects.collect::<Result<Vec<_>, _>>()) {
                    Ok(objects) => prop_assert_eq!(objects, Vec::from_iter(then.list(resource, namespace))),
                    Err(_) => prop_assert!(changes.iter().any(|event| model.is_dropped(event) && was_needed(event))),
                }
            }
            for key in ["a/x", "b/x", "n1"].map(key) {
                if let Ok(record) = state.get_at(&key, revision) {
                    prop_assert_eq!(record.as_ref(), then.get(&key));
                }
            }
        }
    }

    #[test]
    fn rows_with_gaps_restore_the_same_state_and_no_lost_row_passes_for_a_gap(steps in vec(a_step(), 0..40)) {
        let model = Model::run(steps);
        let stored = Vec::from_iter(model.stored);
        prop_assert_eq!(&stored, &dump(&model.state));
        prop_assert_eq!(restore(&stored), Ok(model.state));
        for lost in 0..stored.len() {
            let mut damaged = stored.clone();
            let (key, _) = damaged.remove(lost);
            prop_assert!(restore(&damaged).is_err(), "{:?}", key);
        }
    }

    #[test]
    fn the_size_limit_can_always_be_met(steps in vec(a_step(), 0..40), bytes in 0..20_000u64) {
        let mut evicted = Model::run(steps).state;
        let mut compacted = evicted.clone();
        shrink(&mut evicted, bytes);
        prop_assert!(evicted.history_bytes() - evicted.mark_bytes() <= bytes);

        let upto = compacted.compaction_revision_for(bytes);
        apply(&mut compacted, &command(vec![compact(upto)]));
        prop_assert!(compacted.history_bytes() <= bytes);

        evicted.discard_history(0);
        prop_assert_eq!((evicted.history_bytes(), evicted.history_sizes.len()), (0, 0));
        prop_assert_eq!(restore(&evicted.export_rows().collect()), Ok(evicted));
    }
}
