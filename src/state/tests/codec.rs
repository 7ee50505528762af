//! Tests of the storage encoding, and of the corruption that a restore detects.

use super::*;
use crate::{CorruptStateError, StateLoader, codec};

type StoredRows = Vec<(Vec<u8>, Vec<u8>)>;
/// A corruption test case: the expected error message and a function that damages the rows.
type CorruptionCase = (&'static str, fn(&mut StoredRows));

pub(crate) fn restore(rows: &StoredRows) -> Result<State, CorruptStateError> {
    let mut restore = StateLoader::new();
    for (key, value) in rows {
        restore.add_row(key, value)?;
    }
    restore.finish()
}

/// Builds a state at revision 6, compacted to 3, that has rows of every type.
fn seeded_state() -> State {
    let mut state = state([
        vec![test_object("@a").put(), test_object("a/x").put()],
        vec![test_object("a/y").put(), test_object("a/x").body("1").put()],
        vec![delete("a/y"), test_object("n1").put(), compact(3)],
    ]);
    for id in 1..=3u128 {
        let proposal = Bytes::copy_from_slice(&id.to_be_bytes());
        apply(&mut state, &Command { proposal, ..command(vec![]) });
    }
    state
}

#[test]
fn dump_and_restore_round_trip() {
    let state = seeded_state();
    assert_eq!(restore(&codec::dump(&state)), Ok(state));
    assert_eq!(restore(&Vec::new()), Ok(State::default()));
}

#[test]
fn a_key_sorts_as_its_row() {
    let mut keys: Vec<Key> = ["a/x", "a/x-y", "a/x.y", "a-b/x", "a/x0", "@a", "n1", "b/ü"].map(key).to_vec();
    keys.push(Key::new("apps", "deployments", "a", "x"));
    keys.push(Key::new("apps", "deployments", "", "x"));
    let state = State { revision: 99, ..State::default() };
    let rows = |state: &State, key: &Key| {
        let mut state = state.clone();
        state.compacted = 99;
        let mut record = test_object("n1").0;
        let key = key.clone();
        record.key = key.clone();
        let record = crate::Record {
            header: record.header,
            body: record.body,
            split: 0,
            managed_fields: Bytes::new(),
            created: 1,
            revision: 1,
        };
        state.replace(&crate::key::SharedKey::new(key), Some(std::sync::Arc::new(record)));
        codec::dump(&state).swap_remove(1).0
    };
    let mut by_row = keys.clone();
    by_row.sort_by_key(|key| rows(&state, key));
    keys.sort();
    assert_eq!(keys, by_row);
}

#[test]
fn every_missing_row_is_detected() {
    let state = seeded_state();
    let rows = codec::dump(&state);
    // Meta; @a, a/x at 2 and 4, a/y at 3 and 5, n1; three outcomes.
    assert_eq!(rows.len(), 10);
    for lost in 0..rows.len() {
        let mut rows = rows.clone();
        let (key, _) = rows.remove(lost);
        assert!(restore(&rows).is_err(), "row {lost}, {key:?}");
    }
}

#[test]
fn corrupt_rows_are_rejected() {
    let cases: [CorruptionCase; 9] = [
        ("rows out of order", |rows| rows.swap(2, 3)),
        ("the first row is not the meta row", |rows| drop(rows.remove(0))),
        ("row has format 9, but this build supports 1", |rows| rows[1].1[0] = 9),
        ("an empty row", |rows| rows[1].1.clear()),
        ("missing row for revision 4", |rows| rows.retain(|(key, _)| key.last() != Some(&4))),
        ("unknown row type", |rows| rows.push((vec![0x13], vec![1]))),
        ("2 outcomes from 0, of 3", |rows| drop(rows.pop())),
        ("nodes/n1 is at revision 255, the store at 6", |rows| {
            for (key, _) in rows.iter_mut().filter(|(key, _)| key.last() == Some(&6)) {
                *key.last_mut().expect("not empty") = 255;
            }
        }),
        ("an object key is truncated", |rows| rows[1].0.truncate(5)),
    ];
    let good = codec::dump(&seeded_state());
    for (expected, corrupt) in cases {
        let mut rows = good.clone();
        corrupt(&mut rows);
        let error = restore(&rows).expect_err(expected).to_string();
        assert_eq!(error, format!("stored state is corrupt: {expected}"));
    }
}

#[test]
fn export_without_history_restores_the_same_state() {
    let mut state = state([
        vec![test_object("@a").put(), test_object("n1").put()],
        vec![test_object("a/x").put(), test_object("a/y").put()],
        vec![test_object("a/x").node("n1").put()],
        vec![delete("a/y")],
    ]);
    let hash = state.hash();
    let revision = state.revision();
    state.discard_history(crate::EPOCH_REVISION_BUMP);
    let rows: Vec<_> = state.export_rows().collect();
    assert_eq!(rows, crate::codec::dump(&state));
    let restored = restore(&rows).expect("restored");
    assert_eq!((restored.hash(), restored.revision()), (hash, revision + crate::EPOCH_REVISION_BUMP));
    assert_eq!(restored.compacted(), restored.revision());
    assert_eq!(restored, state);
}

#[test]
fn a_state_that_is_loaded_beside_another_shares_the_versions_of_both() {
    let older = seeded_state();
    let mut newer = older.clone();
    apply(&mut newer, &command(vec![test_object("a/x").body("2").put(), test_object("a/z").put()]));
    let mut diverged = older.clone();
    apply(&mut diverged, &command(vec![test_object("a/x").body("3").put()]));

    let both = older.revision();
    for (stored, loaded) in [(&newer, &older), (&older, &newer), (&newer, &diverged)] {
        let mut loader = StateLoader::beside(loaded);
        for (key, value) in codec::dump(stored) {
            loader.add_row(&key, &value).expect("a row of a state");
        }
        let restored = loader.finish().expect("a state");
        assert_eq!(&restored, stored);

        for short in ["@a", "a/x", "n1"] {
            let version = |state: &State| state.get_at(&key(short), both).expect("not compacted").expect("exists");
            assert!(std::sync::Arc::ptr_eq(&version(&restored), &version(loaded)), "{short}");
        }
    }
}
