//! Tests the verdict on clocks and its problems.

use super::*;

/// Returns a survey of voters named a, b, c and so on, from their offsets in seconds.
fn survey(voters: usize, offsets: &[i64]) -> Survey {
    let sample = |(name, offset): (char, &i64)| Sample { name: name.into(), is_voter: true, offset_ms: offset * 1000 };
    Survey { samples: ('a'..='z').zip(offsets).map(sample).collect(), voters }
}

#[test]
fn only_an_agreeing_majority_makes_a_clock_wrong() {
    for (voters, offsets, expected_ms) in [
        (0, vec![], None),
        (1, vec![0], None),
        (2, vec![0, 60], None),
        (3, vec![0, 60], None),
        (3, vec![0, 0, 60], None),
        (3, vec![0, 60, 120], None),
        (3, vec![0, 4, 8], None),
        (3, vec![0, 60, 60], Some(-60_000)),
        (3, vec![0, -61, -60], Some(60_000)),
        (5, vec![0, 60, 60], None),
        (5, vec![0, 0, 60, 60, 60], Some(-60_000)),
    ] {
        assert_eq!(survey(voters, &offsets).error(0), expected_ms.map(ClockOffset), "{offsets:?} of {voters}");
    }

    let mut with_learner = survey(2, &[0, 60, 60]);
    with_learner.samples[2].is_voter = false;
    assert_eq!(with_learner.error(0), None);
}

#[tokio::test(start_paused = true)]
async fn a_master_with_a_wrong_clock_does_not_sign_and_uses_the_majoritys_time() {
    let clocks = Clocks::default();
    clocks.update(survey(3, &[0, 60, 60]), 1_000_000);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(clocks.check_signing().is_err());
    assert_eq!(clocks.now().as_second(), 1061);

    clocks.update(survey(3, &[0, 0, 0]), 1_061_000);
    assert!(clocks.check_signing().is_ok());
}

#[test]
fn masters_with_different_clocks_are_named() {
    let clocks = Clocks::default();
    for (offsets, name, expected) in [
        (vec![0, 60], "b", "the clock of master a is about 60 s behind that of master b"),
        (vec![0, 60, 60], "a", "master a has a clock that is about 60 s behind"),
        (vec![0, 0, 60], "c", "master c has a clock that is about 60 s ahead of"),
    ] {
        clocks.update(survey(3, &offsets), 0);
        let problems = clocks.skewed_masters("a", &[]);
        assert!(problems.len() == 1 && problems[0].message.starts_with(expected), "{problems:?}");
        assert_eq!(problems[0].code, Code::ClockSkew);
        assert_eq!(problems[0].subject, Subject::master(name));
    }

    let problems = rpc::problem::encode(vec![skew_problem("any wording".to_owned())]);
    let status = pb::MemberStatusResponse { name: "c".into(), problems, ..Default::default() };
    let member = pb::MemberStatus { status: Some(status), ..Default::default() };
    assert!(clocks.skewed_masters("a", &[member]).is_empty(), "the master's own problem is not repeated");
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_session_is_named_while_it_reports_its_clock() {
    let clocks = Clocks::default();
    let problems = |ready: &str| {
        clocks.skewed_nodes(&[pb::NodeSummary { name: "n".into(), ready: ready.into(), ..Default::default() }])
    };

    clocks.record_node("n", ClockOffset(-7_200_000));
    assert!(problems("unknown")[0].message.starts_with("node n: its clock is about 2 h behind"));
    assert!(problems("true").is_empty());

    tokio::time::sleep(NODE_REPORT_TTL).await;
    clocks.update(Survey::default(), 0);
    assert!(problems("unknown").is_empty());
}
