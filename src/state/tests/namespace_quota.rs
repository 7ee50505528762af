//! Tests of namespace quotas: what is counted, what is rejected, and that no order of commands exceeds a limit.

use super::*;
use crate::resource::PODS;
use crate::{ExceededQuotaLimit, QuotaExceeded};

/// Builds a state in which the object `a/q` sets the given quota limits for namespace `a`.
fn state_with_quota(fields: &[(&str, &str)]) -> State {
    let q = fields.iter().fold(test_object("a/q"), |q, (name, value)| q.field(name, value));
    state([vec![raise(crate::VERSION)], vec![test_object("@a").put(), test_object("@b").put()], vec![q.put()]])
}

fn put_with_usage(short: &str, uses: &[(&str, &str)]) -> StoreTransactionOp {
    uses.iter().fold(test_object(short), |thing, (name, n)| thing.field(&format!("uses/{name}"), n)).put()
}

fn rejection_of(state: &mut State, ops: Vec<StoreTransactionOp>) -> Option<CommandRejection> {
    let before = (state.revision(), state.hash(), state.quotas.clone());
    let refusal = apply(state, &command(ops)).outcome.rejection;
    if refusal.is_some() {
        assert_eq!((state.revision(), state.hash(), state.quotas.clone()), before, "nothing is left behind");
    }
    refusal
}

fn quota_error(name: &str, asked: u64, taken: u64, limit: u64) -> Option<CommandRejection> {
    let parts = vec![ExceededQuotaLimit { name: name.into(), requested: asked, used: taken, limit }];
    Some(CommandRejection::QuotaExceeded(QuotaExceeded { quota_name: "q".into(), limits: parts }))
}

#[test]
fn usage_stays_within_each_limit() {
    let mut state = state_with_quota(&[("bound/cpu", "requests.cpu 500"), ("bound/pods", "pods 2")]);
    let pod = |short: &str, cpu: &str| vec![put_with_usage(short, &[("pods", "1"), ("requests.cpu", cpu)])];
    assert_eq!(rejection_of(&mut state, pod("a/x", "300")), None);
    assert_eq!(rejection_of(&mut state, pod("a/y", "300")), quota_error("cpu", 300, 300, 500));
    assert_eq!(rejection_of(&mut state, pod("b/y", "300")), None, "another namespace");
    assert_eq!(rejection_of(&mut state, pod("a/y", "200")), None);
    assert_eq!(rejection_of(&mut state, pod("a/z", "0")), quota_error("pods", 1, 2, 2));
    assert_eq!(
        rejection_of(&mut state, pod("a/x", "301")),
        quota_error("cpu", 1, 500, 500),
        "a change asks for the difference"
    );
    assert_eq!(rejection_of(&mut state, pod("a/x", "100")), None);
    // Releasing usage frees quota, also for later ops of the same command.
    assert_eq!(
        rejection_of(&mut state, vec![put_with_usage("a/x", &[]), put_with_usage("a/z", &[("pods", "1")])]),
        None
    );
    assert_eq!(rejection_of(&mut state, vec![delete("a/y"), put_with_usage("a/v", &[("pods", "1")])]), None);
    assert_eq!(rejection_of(&mut state, pod("a/w", "0")), quota_error("pods", 1, 2, 2));
}

#[test]
fn every_object_counts_towards_its_object_count() {
    let mut state = state_with_quota(&[("bound/count/pods", "count/pods 2")]);
    assert_eq!(rejection_of(&mut state, vec![put_with_usage("a/x", &[])]), None);
    assert_eq!(rejection_of(&mut state, vec![put_with_usage("a/y", &[])]), quota_error("count/pods", 1, 2, 2));
    assert_eq!(rejection_of(&mut state, vec![test_object("a/x").body("{1}").put()]), None);
    assert_eq!(
        crate::namespace_quota::count_resource(&Key::new("apps", "deployments", "a", "web")),
        "count/deployments.apps"
    );
}

#[test]
fn scope_selects_objects_by_tag() {
    for (scope, expected) in [
        ("", [true, true, true]),
        ("best", [false, true, false]),
        ("!best", [true, false, true]),
        ("class=a|class=b", [false, false, true]),
        ("class !class=a|class=x", [false, false, false]),
        ("class !class=x", [false, false, true]),
    ] {
        let state = state_with_quota(&[("bound/pods", "pods 1"), ("bound-scope", scope)]);
        let counted = ["", "best,long", "class,class=a"].map(|class| {
            let (_, bounds) = state.namespace_quotas("a").next().expect("bounds");
            bounds.matches_scope(class)
        });
        assert_eq!(counted, expected, "{scope}");
    }
    // An object that enters a scope is charged to that scope's quota.
    let mut state = state_with_quota(&[("bound/pods", "pods 1"), ("bound-scope", "best")]);
    let pod = |short: &str, class: &str| vec![test_object(short).field("uses/pods", "1").field("class", class).put()];
    assert_eq!(rejection_of(&mut state, pod("a/x", "best")), None);
    assert_eq!(rejection_of(&mut state, pod("a/y", "")), None);
    assert_eq!(rejection_of(&mut state, pod("a/y", "best")), quota_error("pods", 1, 1, 1));
    assert_eq!(rejection_of(&mut state, pod("a/x", "")), None);
    assert_eq!(rejection_of(&mut state, pod("a/y", "best")), None);
}

#[test]
fn limit_below_current_usage_allows_only_decreases() {
    let mut state = state_with_quota(&[("bound/pods", "pods 9")]);
    for short in ["a/x", "a/y"] {
        assert_eq!(rejection_of(&mut state, vec![put_with_usage(short, &[("pods", "1")])]), None);
    }
    assert_eq!(rejection_of(&mut state, vec![test_object("a/q").field("bound/pods", "pods 1").put()]), None);
    assert_eq!(rejection_of(&mut state, vec![put_with_usage("a/z", &[("pods", "1")])]), quota_error("pods", 1, 2, 1));
    assert_eq!(rejection_of(&mut state, vec![test_object("a/x").field("uses/pods", "1").body("{1}").put()]), None);
    assert_eq!(rejection_of(&mut state, vec![delete("a/x"), delete("a/y")]), None);
    assert_eq!(rejection_of(&mut state, vec![put_with_usage("a/z", &[("pods", "1")])]), None);
    assert_eq!(
        rejection_of(&mut state, vec![delete("a/q"), put_with_usage("a/y", &[("pods", "1")])]),
        None,
        "deleting a quota lifts it"
    );
    assert_eq!(state.namespace_quotas("a").count(), 0);
}

/// Two masters admit creates against the same state. The log orders them, and the second is rejected.
#[test]
fn only_one_of_two_concurrent_creates_fits_the_quota() {
    let given = state_with_quota(&[("bound/pods", "pods 1")]);
    let creates = ["a/x", "a/y"].map(|short| {
        let put = put_with_usage(short, &[("pods", "1")]);
        let Some(op::OpKind::Put(asked)) = &put.kind else { panic!("a put") };
        assert_eq!(given.exceeded_quota(&asked.key, &asked.header), None, "each of them fits");
        with_preconditions(vec![Precondition::absent(key(short))], vec![put])
    });
    for order in [[0, 1], [1, 0]] {
        let mut state = given.clone();
        let outcomes = order.map(|i| apply(&mut state, &creates[i]).outcome.rejection);
        assert_eq!(outcomes, [None, quota_error("pods", 1, 1, 1)]);
        assert_eq!(state.list(PODS, Some("a")).count(), 2, "the quota object and one pod");
    }
}

#[test]
fn malformed_limits_and_usage_are_ignored() {
    let mut state =
        state_with_quota(&[("bound/a", "pods"), ("bound/b", "pods -1"), ("bound/c", "pods x"), ("bound/", "")]);
    assert_eq!(state.namespace_quotas("a").count(), 0);
    for amount in ["-1", "x", "", "99999999999999999999999"] {
        assert_eq!(rejection_of(&mut state, vec![put_with_usage("a/x", &[("pods", amount)])]), None);
    }
    // Sums of the largest amounts do not overflow.
    let mut state = state_with_quota(&[("bound/pods", &format!("pods {}", u64::MAX))]);
    let most = u64::MAX.to_string();
    assert_eq!(rejection_of(&mut state, vec![put_with_usage("a/x", &[("pods", &most)])]), None);
    assert_eq!(
        rejection_of(&mut state, vec![put_with_usage("a/y", &[("pods", &most)])]),
        quota_error("pods", u64::MAX, u64::MAX, u64::MAX)
    );
}

#[test]
fn an_exempt_object_frees_its_quota_and_can_always_take_it_back() {
    let quota = test_object("a/q").field("bound/cpu", "cpu 2");
    let mut state = state([vec![raise(crate::VERSION)], vec![test_object("@a").put()], vec![quota.put()]]);
    let pod =
        |name: &str, cpu: &str, tags: &str| vec![test_object(name).field("uses/cpu", cpu).field("class", tags).put()];
    assert_eq!(rejection_of(&mut state, pod("a/old", "2", "Exempt")), None);
    assert_eq!(rejection_of(&mut state, pod("a/old", "3", "Exempt")), quota_error("cpu", 1, 2, 2));
    assert_eq!(rejection_of(&mut state, pod("a/new", "2", "")), None);
    assert_eq!(rejection_of(&mut state, pod("a/old", "2", "")), None);
    assert_eq!(rejection_of(&mut state, pod("a/more", "1", "")), quota_error("cpu", 1, 4, 2));
}
