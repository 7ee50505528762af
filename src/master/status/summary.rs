//! Puts the problems and their counts into the status, and states the verdict. Pure.
//!
//! **Invariant:** the counts and the verdict include the problems that are not listed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use control::diagnosis::{self, FullMessages};
use problem::{Code, Problem, Severity, Subject};
use rpc::pb;
use rpc::problem::{decode, encode};

use super::grouping::{self, MAX_DETAILS, MAX_ENTRIES};

/// Sets the problems, the notices and the counts of `status`, given all grouped entries and notices.
pub(super) fn fill(status: &mut pb::ClusterStatusResponse, all: Vec<Problem>) {
    let totals = count(all.iter());
    status.objects_down = BTreeSet::from_iter(all.iter().flat_map(applications_down)).len() as u64;

    let (notices, entries): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.severity == Severity::Notice);
    let entry_count = entries.len();
    let entries = grouping::limit(entries, MAX_ENTRIES);
    let notices = grouping::limit(notices, MAX_DETAILS);
    status.omitted_problems = (entry_count - entries.len()) as u64;

    let listed = count(entries.iter().chain(&notices));
    let counts = totals.into_iter().map(|((code, severity), total)| pb::ProblemCount {
        code: code.as_str().to_owned(),
        severity: severity.as_str().to_owned(),
        total,
        omitted: total - listed.get(&(code, severity)).copied().unwrap_or(0),
    });
    status.counts = counts.collect();
    status.problems = encode(entries);
    status.notices = encode(notices);
}

/// Removes the problems of the applications that `filter` removes. They stay in the counts and in the verdict, and one
/// entry with their worst severity replaces the removed entries. The rest of a partly removed entry gets its full
/// messages.
pub(super) fn redact(
    status: &mut pb::ClusterStatusResponse,
    full_messages: &FullMessages,
    filter: impl Fn(&mut BTreeSet<Subject>),
) {
    let entries = decode(&status.problems);
    let mut notices = decode(&status.notices);
    let reports = status.members.iter().filter_map(|member| member.status.as_ref());
    let reported = Vec::from_iter(reports.flat_map(|own| decode(&own.problems)));
    let all = entries.iter().chain(&notices).chain(&reported).flat_map(Problem::flatten);
    let mut visible = BTreeSet::from_iter(all.map(|problem| problem.subject.clone()).filter(Subject::is_application));
    filter(&mut visible);
    let is_visible = |problem: &Problem| !problem.subject.is_application() || visible.contains(&problem.subject);

    notices.retain(is_visible);
    for own in status.members.iter_mut().filter_map(|member| member.status.as_mut()) {
        own.problems.retain(|problem| is_visible(&Problem::from(problem)));
    }

    let mut kept = Vec::new();
    let mut hidden = Vec::new();
    for entry in &entries {
        let is_partial = !entry.flatten().all(is_visible);
        let mut parts = entry.flatten().filter(|&part| is_visible(part)).cloned().map(|mut part| {
            if is_partial && let Some(message) = full_messages.get(&(part.subject.clone(), part.code)) {
                part.message.clone_from(message);
            }
            part
        });
        match parts.next() {
            Some(first) => kept.push(Problem { severity: entry.severity, consequences: parts.collect(), ..first }),
            None => hidden.push(entry),
        }
    }

    let listed = count(kept.iter().chain(&notices));
    for counted in &mut status.counts {
        let severity = Severity::ALL.into_iter().find(|severity| severity.as_str() == counted.severity);
        let shown = severity.and_then(|severity| listed.get(&(Code::from_name(&counted.code), severity)));
        counted.omitted = counted.total.saturating_sub(shown.copied().unwrap_or(0));
    }

    if let Some(worst) = hidden.iter().max_by_key(|entry| entry.severity) {
        let message = "Applications that you may not see have problems";
        let problem = Problem::new(Code::NotDiagnosed, message, "Ask for the ClusterRole hactl:cluster-viewer");
        kept.push(Problem { severity: worst.severity, since: worst.since, ..problem });
        kept.sort_by_key(|entry| Reverse(entry.severity));
        status.omitted_problems += hidden.len() as u64 - 1;
    }
    status.problems = encode(kept);
    status.notices = encode(notices);
}

fn count<'a>(entries: impl Iterator<Item = &'a Problem>) -> BTreeMap<(Code, Severity), u64> {
    let mut counts = BTreeMap::new();
    for problem in entries.flat_map(Problem::flatten) {
        *counts.entry((problem.code, problem.severity)).or_default() += 1;
    }
    counts
}

/// Returns one object for each application that is down in `entry`: the workloads, or else the first other object.
fn applications_down(entry: &Problem) -> Vec<&Subject> {
    let down = entry.flatten().filter(|one| one.subject.is_application() && one.severity == Severity::Outage);
    let (workloads, mut others): (Vec<&Subject>, Vec<&Subject>) = down
        .map(|one| &one.subject)
        .partition(|subject| diagnosis::resource_of(subject).is_some_and(diagnosis::runs_pods));
    others.truncate(1);
    if workloads.is_empty() { others } else { workloads }
}

/// Returns the last line of the status, without a line break: who leads, and how much harm the problems do.
pub fn verdict(status: &pb::ClusterStatusResponse) -> String {
    let mut members = status.members.iter().filter_map(|member| member.member.as_ref());
    match members.find(|member| status.leader != 0 && member.id == status.leader) {
        Some(leader) => format!("{} is the leader. {}.", leader.name, describe_health(status)),
        None => "There is no leader. Nothing can be changed, and the state of the applications is unknown.".to_owned(),
    }
}

pub(super) fn describe_health(status: &pb::ClusterStatusResponse) -> String {
    let problems = decode(&status.problems);
    let starting = status.counts.iter().filter(|count| count.code == Code::Starting.as_str());
    let starting = match starting.map(|count| count.total).sum::<u64>() {
        0 => None,
        1 => Some("1 workload is still starting".to_owned()),
        count => Some(format!("{count} workloads are still starting")),
    };

    let failures = match problems.len() as u64 + status.omitted_problems {
        0 => None,
        1 => Some(format!("1 problem: {}", describe_harm(&problems, status.objects_down))),
        count => Some(format!("{count} problems: {}", describe_harm(&problems, status.objects_down))),
    };
    match (failures, starting) {
        (Some(failures), Some(starting)) => format!("{failures}. {starting}"),
        (Some(only), None) | (None, Some(only)) => only,
        (None, None) => describe_notices(status).to_owned(),
    }
}

fn describe_notices(status: &pb::ClusterStatusResponse) -> &'static str {
    if status.counts.iter().any(|count| diagnosis::SITE_NOTICES.contains(&Code::from_name(&count.code))) {
        return "Nothing is wrong with the masters or the nodes";
    }
    match status.notices.len() {
        0 => "Nothing is wrong",
        1 => "Nothing is wrong, but see the note",
        _ => "Nothing is wrong, but see the notes",
    }
}

fn describe_harm(problems: &[Problem], objects_down: u64) -> String {
    if let Some(problem) = problems.iter().find(|problem| problem.code == Code::DuplicateWriter) {
        return format!("{} is in use twice", problem.subject);
    }
    if let Some(subject) = problems.iter().flat_map(applications_down).next() {
        return match objects_down.saturating_sub(1) {
            0 => format!("{subject} is down"),
            more => format!("{subject} and {more} more are down"),
        };
    }

    let harm = match problems.iter().map(|problem| problem.severity).max() {
        Some(Severity::Outage) => "there is an outage",
        Some(Severity::Degraded) => "redundancy or capacity is lost",
        _ => "attention is needed",
    };
    harm.to_owned()
}

#[cfg(test)]
mod tests {
    use problem::MAX_TEXT_BYTES;
    use prost::Message as _;

    use super::*;
    use crate::status::grouping::tests::parse;

    fn status(all: Vec<Problem>) -> pb::ClusterStatusResponse {
        let member = Some(pb::MemberInfo { id: 1, name: "a".into(), ..Default::default() });
        let members = vec![pb::MemberStatus { member, ..Default::default() }];
        let mut status = pb::ClusterStatusResponse { leader: 1, members, ..Default::default() };
        fill(&mut status, all);
        status
    }

    #[test]
    fn the_verdict_reassures_only_if_everything_runs() {
        for (problems, expected) in [
            ("", "Nothing is wrong"),
            ("ReplicasNotSpread Cluster//", "Nothing is wrong, but see the note"),
            ("ScaledToZero Ingress/shop/site", "Nothing is wrong with the masters or the nodes"),
            ("Starting Deployment/shop/web", "1 workload is still starting"),
            ("ClockSkew Node//a, Starting Pod/shop/p", "1 problem: attention is needed. 1 workload is still starting"),
            ("ClockSkew Node//a, DiskFull Node//a", "2 problems: redundancy or capacity is lost"),
            ("WritesFailing Cluster//", "1 problem: there is an outage"),
            ("StoreFull Cluster//, DuplicateWriter Pod/shop/db-0", "2 problems: pod shop/db-0 is in use twice"),
            ("CertificateExpired Ingress/shop/site", "1 problem: ingress shop/site is down"),
        ] {
            let mut status = status(problems.split_terminator(", ").map(parse).collect());
            assert_eq!(verdict(&status), format!("a is the leader. {expected}."));

            status.leader = 0;
            assert!(verdict(&status).starts_with("There is no leader. Nothing can be changed"));
        }
    }

    #[test]
    fn an_application_is_counted_once() {
        for (cause, effects, expected) in [
            ("NoEndpoints Service/a/web", "Ingress/a/web", "service a/web is down."),
            ("UnboundClaim PersistentVolumeClaim/a/data", "Deployment/a/db Service/a/db", "deployment a/db is down."),
            ("NodeUnreachable Node//n", "Pod/a/db Service/a/db Deployment/a/web", "pod a/db and 1 more are down."),
        ] {
            let consequences = effects.split(' ').map(|subject| parse(&format!("NoReadyPod {subject}"))).collect();
            let status = status(vec![Problem { consequences, severity: Severity::Outage, ..parse(cause) }]);
            assert_eq!(verdict(&status), format!("a is the leader. 1 problem: {expected}"));
        }
    }

    #[test]
    fn what_is_not_listed_is_counted() {
        let broken = |at: usize| Problem {
            consequences: vec![parse(&format!("NoReadyPod Service/shop/s{at}"))],
            ..parse(&format!("ErrImagePull Deployment/shop/d{at}"))
        };
        let status = status((0..5000).map(broken).collect());
        assert_eq!(verdict(&status), "a is the leader. 5000 problems: deployment shop/d0 and 4999 more are down.");

        let counts = status.counts.iter().map(|count| (count.code.as_str(), count.total, count.omitted));
        assert_eq!(Vec::from_iter(counts), [("ErrImagePull", 5000, 4970), ("NoReadyPod", 5000, 4970)]);
    }

    #[test]
    fn the_longest_list_fits_into_a_grpc_message() {
        let text = "x".repeat(MAX_TEXT_BYTES);
        let mut all = Vec::new();
        for namespace in ["", &text[..63]] {
            let subject = Subject::object("Deployment", namespace, &text[..253]);
            all.extend(Code::ALL[..50].iter().map(|code| Problem::new(*code, &text, &text).about(subject.clone())));
        }
        let entries = all.iter().map(|entry| Problem { consequences: all.clone(), ..entry.clone() });
        assert!(status(entries.collect()).encoded_len() < 3 << 20);
    }

    #[test]
    fn hidden_applications_are_counted_but_not_named() {
        let entry = |cause: &str, effect: &str| Problem { consequences: vec![parse(effect)], ..parse(cause) };
        let mut status = status(vec![
            entry("ErrImagePull Deployment/secret/a", "NoReadyPod Service/secret/a"),
            parse("OOMKilled Deployment/secret/b"),
            entry("NodeUnreachable Node//n", "ReplacementBlocked Deployment/secret/c"),
            entry("CertificateExpiring Gateway/secret/d", "CertificateExpiring HTTPRoute/own/d"),
            parse("Starting Deployment/secret/e"),
        ]);
        let complete = status.clone();
        let route = Subject::object("HTTPRoute", "own", "d");
        let messages = FullMessages::from([((route, Code::CertificateExpiring), "HTTPRoute/own/d in full".to_owned())]);
        redact(&mut status, &messages, |_| {});
        assert_eq!(status, complete);

        redact(&mut status, &messages, |subjects| subjects.retain(|subject| subject.namespace == "own"));
        let document = crate::status::json::to_json(&status).to_string();
        assert!(!document.contains("secret") && document.contains("HTTPRoute/own/d in full"), "{document}");
        assert_eq!(verdict(&status), "a is the leader. 4 problems: there is an outage. 1 workload is still starting.");
        assert_eq!(status.counts.iter().map(|count| count.omitted).sum::<u64>(), 6);
    }
}
