//! Tests of reads at past revisions and of history compaction.

use super::*;
use crate::resource::{NODES, PODS};
use crate::{ChangeEvent, ChangeKind, CompactedError, Resource, WatchTopic};

/// Revisions: 1 @a, 2 n1, 3 a/x, 4 a/y, 5 a/x bound to n1, 6 a/y deleted, 7 a/x changed.
fn seeded_state() -> State {
    state([
        vec![test_object("@a").put(), test_object("n1").put()],
        vec![test_object("a/x").put(), test_object("a/y").put()],
        vec![test_object("a/x").node("n1").put()],
        vec![delete("a/y")],
        vec![test_object("a/x").node("n1").body("1").put()],
    ])
}

fn list(state: &State, revision: u64) -> Result<String, CompactedError> {
    let list = state.list_at(PODS, Some("a"), None, revision)?.collect::<Result<Vec<_>, _>>()?;
    Ok(list.iter().map(|(key, record)| format!("{}@{}", key.name, record.revision)).collect::<Vec<_>>().join(" "))
}

#[test]
fn lists_at_every_revision() {
    let mut state = seeded_state();
    let expected = [(2, ""), (3, "x@3"), (4, "x@3 y@4"), (5, "x@5 y@4"), (6, "x@5"), (7, "x@7"), (99, "x@7")];
    for (revision, expected) in expected {
        assert_eq!(list(&state, revision).as_deref(), Ok(expected));
        assert_eq!(
            state.list_at(PODS, None, None, revision).map(Iterator::count),
            Ok(expected.split(' ').filter(|x| !x.is_empty()).count())
        );
    }
    apply(&mut state, &command(vec![compact(5)]));
    assert_eq!(list(&state, 4), Err(CompactedError { requested: 4, compacted: 5 }));
    assert_eq!(list(&state, 5).as_deref(), Ok("x@5 y@4"));
}

#[test]
fn gets_at_every_revision() {
    let state = seeded_state();
    let at =
        |short: &str, revision| state.get_at(&key(short), revision).map(|record| record.map(|record| record.revision));
    assert_eq!(at("a/x", 2), Ok(None));
    assert_eq!(at("a/x", 3), Ok(Some(3)));
    assert_eq!(at("a/x", 6), Ok(Some(5)));
    assert_eq!(at("a/y", 5), Ok(Some(4)));
    assert_eq!(at("a/y", 6), Ok(None));
    assert_eq!(at("n1", 99), Ok(Some(2)));
}

#[test]
fn topics_hold_their_events_and_no_others() {
    let mut state = seeded_state();
    let on = |state: &State, topic, after| {
        let events = state.events_on(topic, after)?;
        Ok(events.map(|event| event.revision).collect::<Vec<_>>())
    };
    let cases = [
        (WatchTopic::resource(PODS), 0, vec![3, 4, 5, 6, 7]),
        (WatchTopic::resource(PODS), 5, vec![6, 7]),
        (WatchTopic::resource(Resource::new("apps", "pods")), 0, vec![]),
        (WatchTopic::namespace(PODS, "a"), 6, vec![7]),
        (WatchTopic::namespace(PODS, "b"), 0, vec![]),
        (WatchTopic::name(PODS, "y"), 0, vec![4, 6]),
        (WatchTopic::node(PODS, "n1"), 0, vec![5, 7]),
        (WatchTopic::name(NODES, "n1"), 0, vec![2]),
        (WatchTopic::resource(PODS), u64::MAX, vec![]),
    ];
    for (topic, after, expected) in cases {
        assert_eq!(on(&state, topic, after), Ok(expected));
    }
    apply(&mut state, &command(vec![compact(6)]));
    assert_eq!(on(&state, WatchTopic::resource(PODS), 5), Err(CompactedError { requested: 5, compacted: 6 }));
    assert_eq!(on(&state, WatchTopic::resource(PODS), 6), Ok(vec![7]));
    assert_eq!(state.topics.len(), 4);
}

#[test]
fn events_have_the_right_kind_and_old_version() {
    let state = seeded_state();
    let events: Vec<&ChangeEvent> = state.events_after(2).expect("not compacted").map(AsRef::as_ref).collect();
    let kinds: Vec<ChangeKind> = events.iter().map(|event| event.kind()).collect();
    use ChangeKind::{Created, Deleted, Updated};
    assert_eq!(kinds, [Created, Created, Updated, Deleted, Updated]);
    assert_eq!(events[4].old.as_ref().map(|old| old.revision), Some(5));
}

#[test]
fn compaction_revision_is_the_lowest_that_meets_the_size_limit() {
    let full = seeded_state();
    assert_eq!(full.compaction_revision_for(full.history_bytes()), 0, "no compaction is needed");
    for bound in [full.history_bytes() - 1, full.history_bytes() / 2, 1, 0] {
        let mut state = full.clone();
        let upto = state.compaction_revision_for(bound);
        let mut less = full.clone();
        let mut enough = full.clone();
        apply(&mut less, &command(vec![compact(upto - 1)]));
        apply(&mut enough, &command(vec![compact(upto)]));
        assert!(enough.history_bytes() <= bound && less.history_bytes() > bound, "{bound}: up to {upto}");
        apply(&mut state, &command(vec![compact(upto)]));
        assert_eq!(state.compaction_revision_for(bound), upto, "no further compaction is needed");
    }
}

#[test]
fn byte_counts_track_objects_and_history() {
    let mut state = seeded_state();
    let bytes = state.bytes();
    let history = state.history_bytes();
    assert!(bytes > 0 && history > 0);
    apply(&mut state, &command(vec![compact(7)]));
    assert_eq!((state.bytes(), state.history_bytes()), (bytes, 0));
    apply(&mut state, &command(vec![delete("a/x"), delete("n1"), delete("@a"), compact(99)]));
    apply(&mut state, &command(vec![compact(99)]));
    assert_eq!((state.bytes(), state.history_bytes(), state.hash(), state.len()), (0, 0, 0, 0));
}
