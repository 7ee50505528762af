//! The chain of problems of one object, which `/hactl/v1/applications` adds for `hactl why` and `hactl describe`.
//!
//! **Invariant:** each problem of the chain is authorized by its own subject. The response to a user without
//! permission does not depend on the object.

use control::diagnosis::{self, Cause, Entry, supersedes};
use control::failover::outage;
use problem::{Code, Problem};
use state::{Key, State};

use super::applications::{Visibility, revealed_by};

/// Maximum number of applications that are listed as consequences of a node's failure.
const MAX_APPLICATIONS: usize = 50;

/// Returns the problems that the user may see, the root cause first. `entry` is that of `key`, unless that is a node.
pub(super) fn problems(
    visibility: &mut Visibility<'_>,
    state: &State,
    key: &Key,
    entry: Option<&Entry>,
    entries: &[Entry],
) -> Vec<Problem> {
    if !visibility.shows(&key.namespace, &key.resource) {
        return vec![forbidden(key)];
    }

    let mut is_visible = |Problem { subject, .. }: &Problem| {
        diagnosis::resource_of(subject).is_some_and(|resource| visibility.shows(&subject.namespace, resource))
    };
    if key.resource == "nodes" {
        return of_node(&key.name, outage::problems_of(state, &key.name), entries, is_visible);
    }

    let Some(cause) = entry.and_then(|entry| entry.cause.as_ref()) else { return Vec::new() };
    let mut chain = cause.chain(&mut is_visible);
    if let Some(node) = cause.nodes.first()
        && visibility.shows("", "nodes")
        && let Some(failure) = outage::problems_of(state, node).into_iter().next()
    {
        let severity = failure.severity.max(cause.problem.severity);
        // Its consequences concern other applications.
        chain.insert(0, Problem { severity, consequences: Vec::new(), ..failure });
    }
    chain
}

/// Returns the `own` problems of a node, and then those of the applications that it breaks. As in the status, the
/// first is as severe as the worst that follows from it.
fn of_node(
    name: &str,
    mut own: Vec<Problem>,
    entries: &[Entry],
    mut is_visible: impl FnMut(&Problem) -> bool,
) -> Vec<Problem> {
    own.retain(&mut is_visible);
    for problem in &mut own {
        problem.consequences.retain(&mut is_visible);
    }

    let is_effect = |cause: &&Cause| {
        let root = cause.upstream.first().unwrap_or(&cause.problem);
        cause.nodes.iter().any(|node| node == name)
            || own.iter().flat_map(Problem::flatten).any(|one| supersedes(root, one))
    };
    let causes = entries.iter().filter_map(|entry| entry.cause.as_ref());
    let mut causes = Vec::from_iter(causes.filter(is_effect).take(MAX_APPLICATIONS));
    causes.retain(|cause| is_visible(&cause.problem));
    causes.sort_by_key(|cause| cause.upstream.len());
    let effects = Vec::from_iter(causes.into_iter().filter_map(|cause| cause.chain(&mut is_visible).pop()));

    if let Some(failure) = own.first_mut() {
        let severities = failure.consequences.iter().chain(&effects).map(|one| one.severity);
        failure.severity = severities.fold(failure.severity, Ord::max);
        failure.consequences.retain(|one| !effects.iter().any(|effect| supersedes(effect, one)));
    }
    own.extend(effects);
    own
}

fn forbidden(key: &Key) -> Problem {
    let resources = Vec::from_iter(revealed_by(&key.resource).map(|resource| resource.name)).join(", ");
    let scope = if key.namespace.is_empty() { "all namespaces" } else { "its namespace" };
    let remedy = format!("Ask for the permission to list {resources} in {scope}");
    Problem::new(Code::NotDiagnosed, "You may not see its diagnosis", remedy).about(diagnosis::subject_of(key))
}

#[cfg(test)]
mod tests {
    use problem::{Severity, Subject};

    use super::*;

    #[test]
    fn a_node_lists_a_workload_once_and_has_its_severity() {
        let web = |code: Code| Problem::new(code, "Down", "Act").about(Subject::object("Deployment", "shop", "web"));
        let node = Problem::new(Code::NodeUnreachable, "Off", "Act").about(Subject::node("a"));
        let own = vec![Problem { consequences: vec![web(Code::ReplacementBlocked)], ..node.clone() }];
        let entries = [Entry { cause: Some(web(Code::Unschedulable).into()), ..Entry::default() }];

        let expected = [node.clone().with_severity(Severity::Outage), web(Code::Unschedulable)];
        assert_eq!(of_node("a", own.clone(), &entries, |_| true), expected);
        assert_eq!(of_node("a", own, &entries, |one| !one.subject.is_application()), [node]);
    }
}
