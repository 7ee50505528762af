//! Tests of the store's byte quota.

use super::*;

fn big(short: &str, bytes: usize) -> TestObjectBuilder {
    test_object(short).body(&"x".repeat(bytes))
}

/// Builds a state with a namespace and one pod, under a quota with space for about one more such pod.
fn seeded_state() -> State {
    let mut state = state([vec![test_object("@a").put(), big("a/x", 10_000).put()]]);
    let room = state.memory_bytes() + 12_200;
    for ops in [vec![raise(crate::VERSION)], vec![quota(room)]] {
        assert_eq!(apply(&mut state, &command(ops)).outcome.rejection, None);
    }
    state
}

fn is_accepted(state: &mut State, command: &Command) -> bool {
    let before = (state.revision(), state.memory_bytes(), state.hash());
    match apply(state, command).outcome.rejection {
        None => true,
        Some(CommandRejection::StoreFull(why)) => {
            assert!(why.contains("store-quota") && why.contains("delete"), "{why}");
            assert_eq!((state.revision(), state.memory_bytes(), state.hash()), before, "nothing is left behind");
            false
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn full_store_accepts_shrinking_writes_and_recovers() {
    let mut state = seeded_state();
    let user = |op: StoreTransactionOp| command(vec![op]);
    let system = |op: StoreTransactionOp| Command { term: TERM, ..command(vec![op]) };
    assert!(is_accepted(&mut state, &user(big("a/y", 10_000).put())));
    assert!(!is_accepted(&mut state, &user(big("a/z", 10_000).put())), "no more objects");
    assert!(
        !is_accepted(&mut state, &command(vec![test_object("n1").put(), big("a/z", 10_000).put()])),
        "all or nothing"
    );
    assert!(!is_accepted(&mut state, &user(big("a/x", 20_000).put())), "large growth is rejected");
    assert!(is_accepted(&mut state, &user(big("a/x", 10_500).put())), "updates have headroom");
    assert!(is_accepted(&mut state, &system(test_object("a/own").put())), "system creates have headroom");
    assert!(is_accepted(&mut state, &user(big("a/x", 9_000).put())), "shrinking is accepted");
    assert!(is_accepted(&mut state, &user(big("a/y", 30_000).terminating().put())), "a deletion always starts");
    assert!(!is_accepted(&mut state, &user(big("a/y", 31_000).terminating().put())), "it is no way around the quota");
    assert!(is_accepted(&mut state, &system(big("a/y", 31_000).terminating().put())), "and the system continues it");
    assert!(state.memory_bytes() > state.quota() + state.quota() / 16);
    assert!(!is_accepted(&mut state, &system(test_object("a/more").put())), "the headroom is limited");
    assert!(is_accepted(&mut state, &user(delete("a/y"))), "deletes are always accepted");
    assert!(is_accepted(&mut state, &user(big("a/z", 10_000).put())), "there is room again");
}

#[test]
fn user_writes_leave_headroom_for_system_writes() {
    // The headroom is about 1,500 bytes, enough for a change of 1,000 bytes beyond the quota.
    let mut state = seeded_state();
    let mut probe = state.clone();
    apply(&mut probe, &command(vec![big("a/y", 0).put()]));
    // Fill the store until 100 bytes of the quota are left.
    let full = (state.quota() - probe.memory_bytes() - 100) as usize;
    assert!(is_accepted(&mut state, &command(vec![big("a/y", full).put()])));
    let grown = |short| command(vec![big(short, if short == "a/x" { 11_000 } else { full + 3_000 }).put()]);
    assert!(!is_accepted(&mut state, &grown("a/x")), "a user gets only half of the headroom");
    let report = Command { system: true, ..grown("a/x") };
    assert!(is_accepted(&mut state, &report), "a system write is accepted");
    assert!(!is_accepted(&mut state, &Command { system: true, ..grown("a/y") }), "headroom is limited");
}

#[test]
fn a_quota_of_zero_is_unlimited() {
    let mut state = state([vec![test_object("@a").put()]]);
    for ops in [vec![quota(1)], vec![quota(0)], vec![big("a/x", 1000).put()]] {
        assert_eq!(apply(&mut state, &command(ops)).outcome.rejection, None, "0 is unlimited");
    }
}

#[test]
fn terminating_objects_and_the_system_each_have_their_own_headroom() {
    let mut state = seeded_state();
    let headroom = (state.quota() / 16) as usize;
    let free = (state.quota() - state.memory_bytes() - big("a/y", 0).0.memory_bytes()) as usize;
    assert!(is_accepted(&mut state, &command(vec![big("a/y", free).put()])));
    assert!(is_accepted(&mut state, &command(vec![big("a/y", free + headroom / 2).put()])));

    let terminating = |growth: usize| command(vec![big("a/x", 10_000 + growth).terminating().put()]);
    assert!(is_accepted(&mut state, &terminating(0)));
    assert!(is_accepted(&mut state, &terminating(headroom / 2 - 10)));
    assert!(!is_accepted(&mut state, &terminating(headroom)));
    assert!(is_accepted(&mut state, &Command { system: true, ..command(vec![test_object("n1").put()]) }));
}

#[test]
fn the_quota_counts_memory_from_its_state_version_on() {
    let labelled = || {
        let add = |header: &mut RecordHeader| (100..300).for_each(|name| header.labels.insert(name.to_string(), ""));
        command(vec![test_object("a/x").with(add).put()])
    };
    for (version, expected) in [(crate::MEMORY_QUOTA_VERSION - 1, true), (crate::MEMORY_QUOTA_VERSION, false)] {
        let mut state = state([vec![test_object("@a").put(), raise(version), quota(8_000)]]);
        assert_eq!(is_accepted(&mut state, &labelled()), expected, "version {version}");

        apply(&mut state, &command(vec![raise(crate::MEMORY_QUOTA_VERSION)]));
        assert_eq!(state.quota(), state.memory_bytes().max(8_000), "the new measure leaves the headroom free");
    }
}

#[test]
fn roles_and_their_bindings_count_with_their_parsed_copy() {
    use crate::resource::{CONFIG_MAPS, ROLE_BINDINGS, ROLES};

    for (resource, expected) in [(CONFIG_MAPS, true), (ROLES, false), (ROLE_BINDINGS, false)] {
        let mut object = big("a/y", 2_000);
        object.0.key = resource.key("a", "y");
        assert_eq!(is_accepted(&mut seeded_state(), &command(vec![object.put()])), expected, "{resource:?}");
    }
}
