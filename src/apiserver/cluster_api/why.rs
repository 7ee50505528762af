//! The chain of problems of one object, which `/hactl/v1/applications` adds for `hactl why` and `hactl describe`.
//!
//! **Invariant:** each problem of the chain is authorized by its own subject. The response to a user without
//! permission does not depend on the object.

use control::diagnosis::{self, Entry};
use control::node::outage;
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

    let mut chain = Vec::new();
    if key.resource == "nodes" {
        chain.extend(outage::problems_of(state, &key.name));
        let causes = entries.iter().filter_map(|entry| entry.cause.as_ref());
        let mut effects = Vec::from_iter(causes.filter(|cause| cause.nodes.contains(&key.name)).take(MAX_APPLICATIONS));
        effects.sort_by_key(|cause| cause.upstream.len());
        chain.extend(effects.into_iter().map(|cause| cause.problem.clone()));
    } else if let Some(cause) = entry.and_then(|entry| entry.cause.as_ref()) {
        if let Some(node) = cause.nodes.first()
            && visibility.shows("", "nodes")
        {
            // Its consequences concern other applications.
            let failure = outage::problems_of(state, node).into_iter().next();
            chain.extend(failure.map(|problem| Problem { consequences: Vec::new(), ..problem }));
        }
        chain.extend(cause.problems());
    }

    let mut is_visible = |Problem { subject, .. }: &Problem| {
        diagnosis::resource_of(subject).is_some_and(|resource| visibility.shows(&subject.namespace, resource))
    };
    chain.retain(&mut is_visible);
    for problem in &mut chain {
        problem.consequences.retain(&mut is_visible);
    }
    chain
}

fn forbidden(key: &Key) -> Problem {
    let resources = Vec::from_iter(revealed_by(&key.resource).map(|(_, resource)| resource)).join(", ");
    let scope = if key.namespace.is_empty() { "all namespaces" } else { "its namespace" };
    let remedy = format!("Ask for the permission to list {resources} in {scope}");
    Problem::new(Code::NotDiagnosed, "You may not see its diagnosis", remedy).about(diagnosis::subject_of(key))
}
