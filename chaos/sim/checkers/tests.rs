use super::*;

fn seen(revision: Revision, name: &str, value: Option<&str>) -> SimWatchEvent {
    SimWatchEvent { revision, name: name.into(), value: value.map(str::to_owned), violations: Vec::new() }
}

/// Asserts which invariant, if any, is violated by sequential operations together with a watch history.
fn check(calls: &[(&str, RegisterOperation, RegisterResult)], events: &[SimWatchEvent], broken: Option<&str>) {
    let mut record = SimulationHistory::default();
    for (name, call, response) in calls {
        let begun = record.logical_time;
        record.logical_time += 2;
        record.operations.push(LinearizabilityHistoryOperation {
            client: "c".into(),
            name: (*name).into(),
            call: call.clone(),
            begun,
            ended: Some(begun + 1),
            response: response.clone(),
        });
    }
    record.events = events.iter().map(|seen| (seen.revision, seen.clone())).collect();
    let found: Vec<&str> =
        ALL.iter().filter(|invariant| !(invariant.check)(&record).is_empty()).map(|invariant| invariant.name).collect();
    match broken {
        None => assert_eq!(found, Vec::<&str>::new(), "{calls:?}"),
        Some(invariant) => assert!(found.contains(&invariant), "{calls:?} breaks {found:?}, not {invariant}"),
    }
}

#[test]
fn each_checker_detects_its_violation() {
    let write = |value: &str| RegisterOperation::Write(value.to_owned());
    let a = [seen(1, "r", Some("a"))];
    check(&[("r", write("a"), RegisterResult::Done(1))], &a, None);
    check(&[("r", write("a"), RegisterResult::Done(1))], &[], Some("what was acknowledged stays"));
    check(
        &[("r", write("a"), RegisterResult::Done(1))],
        &[seen(1, "r", Some("b"))],
        Some("what was acknowledged stays"),
    );
    check(&[("r", write("a"), RegisterResult::Failed)], &a, Some("what certainly failed did nothing"));
    check(&[("r", write("a"), RegisterResult::Unknown)], &a, None);
    check(
        &[("r", write("a"), RegisterResult::Done(1))],
        &[seen(1, "r", Some("a")), seen(2, "r", Some("a"))],
        Some("nothing happens twice"),
    );
    check(
        &[("r", write("a"), RegisterResult::Done(2)), ("s", write("b"), RegisterResult::Done(1))],
        &[seen(1, "s", Some("b")), seen(2, "r", Some("a"))],
        Some("revisions follow the order of calls"),
    );
    check(
        &[("r", write("a"), RegisterResult::Done(1)), ("r", RegisterOperation::Read, RegisterResult::Value(None, 0))],
        &a,
        Some("revisions follow the order of calls"),
    );
    check(
        &[("r", write("a"), RegisterResult::Done(1)), ("r", RegisterOperation::Read, RegisterResult::Value(None, 1))],
        &a,
        Some("an answer is true at its revision"),
    );
    check(
        &[("r", write("a"), RegisterResult::Done(1)), ("r", RegisterOperation::Read, RegisterResult::Value(None, 1))],
        &a,
        Some("histories are linearizable"),
    );
    let pair = |a: &str, b: &str| vec![("r1".to_owned(), a.to_owned()), ("r2".to_owned(), b.to_owned())];
    let both = [seen(1, "r1", Some("a")), seen(2, "r2", Some("b")), seen(3, "r1", Some("c")), seen(4, "r2", Some("d"))];
    let all = |a, b, revision| ("", RegisterOperation::List, RegisterResult::Listed(pair(a, b), revision));
    check(&[all("a", "b", 2), all("c", "b", 3), all("c", "d", 4)], &both, None);
    check(&[all("a", "d", 4)], &both, Some("an answer is true at its revision"));
    check(&[all("c", "b", 3), all("a", "b", 2)], &both, Some("lists are linearizable"));
    check(&[all("c", "b", 3), all("a", "d", 4)], &both, Some("lists are linearizable"));
    check(&[("r1", write("c"), RegisterResult::Done(3)), all("a", "b", 3)], &both, Some("lists are linearizable"));
    // Responses as the API gives them: without a revision, only the linearizability search can check them.
    let linear = Some("histories are linearizable");
    let k = [seen(1, "configmaps/k1", Some("a")), seen(2, "configmaps/k1", None)];
    let on = |call, response| ("configmaps/k1", call, response);
    let create = || on(RegisterOperation::Create("a".into()), RegisterResult::Done(1));
    let rejected = || on(RegisterOperation::Create("b".into()), RegisterResult::RejectedWithoutRevision);
    let saw = |value: Option<&str>| {
        on(RegisterOperation::Read, RegisterResult::ValueWithoutRevision(value.map(str::to_owned)))
    };
    let gone = || on(RegisterOperation::Delete, RegisterResult::DoneWithoutRevision);
    let list = |rows: &[&str], revision| {
        let rows = rows.iter().map(|value| ("configmaps/k1".to_owned(), (*value).to_owned())).collect();
        ("configmaps/", RegisterOperation::List, RegisterResult::Listed(rows, revision))
    };
    check(&[create(), rejected(), saw(Some("a")), list(&["a"], 1), gone(), saw(None), list(&[], 2)], &k, None);
    check(&[create(), gone(), rejected()], &k, linear);
    check(&[create(), gone(), saw(Some("a"))], &k, linear);
    check(&[create(), saw(None), gone()], &k, linear);
    check(&[create(), gone(), gone()], &k, linear);
    check(&[create(), on(RegisterOperation::Delete, RegisterResult::RejectedWithoutRevision)], &k[..1], linear);
    check(
        &[create(), on(RegisterOperation::Swap("a".into(), "b".into()), RegisterResult::RejectedWithoutRevision)],
        &k[..1],
        linear,
    );
    check(
        &[on(RegisterOperation::Create("a".into()), RegisterResult::RejectedWithoutRevision)],
        &k[..1],
        Some("what certainly failed did nothing"),
    );
    check(&[create(), list(&[], 1)], &k[..1], Some("an answer is true at its revision"));
    check(&[create(), list(&[], 1)], &k[..1], Some("lists are linearizable"));
    check(
        &[],
        &[seen(1, "leader", Some("t2-m1-1")), seen(2, "leader", Some("t1-m2-2"))],
        Some("a deposed leader writes nothing"),
    );
    check(&[], &[seen(1, "leader", Some("t1-m1-1")), seen(2, "leader", Some("t2-m2-2"))], None);
}

#[tokio::test(start_paused = true)]
async fn events_are_checked_as_they_happen() {
    let result = |act: fn(&SimulationChecker)| {
        let checker = SimulationChecker::new(Arc::new(SimulationTrace::new(false)));
        act(&checker);
        checker.check_history()
    };
    assert!(
        result(|checker| {
            checker.record_leader(1, 1);
            checker.record_leader(2, 2);
            checker.record_leader(1, 1);
            checker.record_watch_events("m1", vec![seen(1, "r", Some("a")), seen(2, "r", None)], 2);
            checker.record_watch_events("m2", vec![seen(1, "r", Some("a"))], 1);
            checker.record_watch_events("configmaps/m1", vec![seen(3, "configmaps/k1", Some("b"))], 3);
        })
        .is_empty()
    );
    assert!(
        result(|checker| {
            checker.record_leader(1, 1);
            checker.record_leader(1, 2);
        })[0]
            .starts_with("one leader per term")
    );
    assert!(
        result(|checker| {
            checker.record_watch_events("m1", vec![seen(1, "r", Some("a"))], 1);
            checker.record_watch_events("m2", vec![seen(1, "r", Some("b"))], 1);
        })[0]
            .starts_with("a revision is one change")
    );
    for missed in [vec![seen(1, "r", Some("a"))], vec![seen(2, "s", Some("b")), seen(1, "r", Some("a"))]] {
        let checker = SimulationChecker::new(Arc::new(SimulationTrace::new(false)));
        checker.record_watch_events("m1", vec![seen(1, "r", Some("a")), seen(2, "s", Some("b"))], 2);
        checker.record_watch_events("m2", missed, 2);
        assert!(checker.check_history()[0].starts_with("a follower sees every change"));
    }
    // Each topic has its own watchers, and all of them must see the same changes.
    let checker = SimulationChecker::new(Arc::new(SimulationTrace::new(false)));
    checker.record_watch_events("m1", vec![seen(1, "r", Some("a"))], 2);
    checker.record_watch_events("configmaps/m1", vec![seen(2, "configmaps/k1", Some("b"))], 2);
    checker.record_watch_events("configmaps/api", vec![], 2);
    assert!(checker.check_history()[0].starts_with("a follower sees every change once and in order: configmaps/api"));
    let mut other = State::default();
    other.skip(state::RaftEntryId { term: 2, index: 1 });
    let mut one = State::default();
    one.skip(state::RaftEntryId { term: 1, index: 1 });
    let checker = SimulationChecker::new(Arc::new(SimulationTrace::new(false)));
    checker.record_state(&one);
    checker.record_state(&other);
    assert!(checker.check_history()[0].starts_with("replicas are equal"));
}
