//! Turns the entries of a diagnosis into the problems of the cluster's status: one for each root cause.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use problem::{Code, Problem, Severity, Subject};

use super::Entry;

/// Maximum number of consequences of one finding. The most severe are kept.
const MAX_CONSEQUENCES: usize = 32;
/// The codes of [`site_notices`].
pub const SITE_NOTICES: [Code; 3] = [Code::ScaledToZero, Code::WrongTargetPort, Code::ServerErrors];

/// One root cause.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    /// The cause, with the objects that it breaks as consequences. It is as severe as the worst of them.
    pub problem: Problem,
    /// The names of the nodes that cause it by not being Ready or in service, if any.
    pub nodes: Vec<String>,
}

/// Returns the root causes in the result of [`super::diagnose`], the most severe first. Notices are left out.
pub fn problems(entries: &[Entry]) -> Vec<Finding> {
    let mut findings = BTreeMap::<(Subject, Code), Finding>::new();
    for entry in entries {
        let Some(cause) = &entry.cause else { continue };
        // The errors of a broken route are counted for its Service.
        let is_duplicate = cause.problem.code == Code::ServerErrors && entry.covered_by.is_some();
        if cause.problem.severity == Severity::Notice || is_duplicate {
            continue;
        }

        let mut chain = cause.chain(|_| true).into_iter();
        let Some(root) = chain.next() else { continue };
        // An exhausted budget concerns thousands of objects.
        let scope = match root.code {
            Code::NotDiagnosed => Subject::object("Namespace", "", &entry.namespace),
            _ => root.subject.clone(),
        };
        let slot = findings.entry((scope, root.code));
        let Finding { problem, .. } = slot.or_insert_with(|| Finding { problem: root, nodes: cause.nodes.clone() });
        problem.severity = problem.severity.max(cause.problem.severity);
        for consequence in chain {
            let is_listed = problem.consequences.iter().any(|other| other.subject == consequence.subject);
            if !is_listed && problem.consequences.len() < MAX_CONSEQUENCES {
                problem.consequences.push(consequence);
            }
        }
    }

    let mut findings = Vec::from_iter(findings.into_values());
    findings.sort_by_key(|finding| Reverse(finding.problem.severity));
    findings
}

/// Messages by the subject and the code of their problem.
pub type FullMessages = BTreeMap<(Subject, Code), String>;

/// Returns the messages that [`problems`] shortens, for a reader who may not see their causes.
pub fn full_messages(entries: &[Entry]) -> FullMessages {
    let mut messages = FullMessages::new();
    for cause in entries.iter().filter_map(|entry| entry.cause.as_ref()) {
        let shortened = cause.problems().into_iter().filter(|one| cause.short_messages.contains_key(&one.subject));
        messages.extend(shortened.map(|one| ((one.subject, one.code), one.message)));
    }
    messages
}

/// Returns whether `code` says why a pod is not created or not scheduled.
pub fn blocks_new_pods(code: Code) -> bool {
    matches!(code, Code::Unschedulable | Code::QuotaExceeded | Code::FailedCreate)
}

/// Returns whether `other` is a blocked replacement that the `diagnosed` problem of the same workload explains.
pub fn supersedes(diagnosed: &Problem, other: &Problem) -> bool {
    blocks_new_pods(diagnosed.code) && other.code == Code::ReplacementBlocked && other.subject == diagnosed.subject
}

/// Returns the notices of the sites that may not answer, although nothing proves a fault.
pub fn site_notices(entries: &[Entry]) -> Vec<Problem> {
    let causes = entries.iter().filter(|entry| !entry.targets.is_empty()).filter_map(|entry| entry.cause.as_ref());
    let notices = causes.map(|cause| &cause.problem).filter(|problem| problem.severity == Severity::Notice);
    notices.filter(|problem| SITE_NOTICES.contains(&problem.code)).cloned().collect()
}
