//! Makes one entry of all problems that have one cause, and limits the size of the list. Pure.
//!
//! **Invariants:** grouping drops only duplicates. The problems of applications never displace those of the cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use control::diagnosis::{Finding, blocks_new_pods, supersedes};
use problem::{Code, Problem, Severity, Subject};

/// Maximum number of entries about the cluster, and again about applications.
pub const MAX_ENTRIES: usize = 30;
/// Maximum number of notices, or of consequences of one entry, about the cluster, and again about applications.
pub const MAX_DETAILS: usize = 8;
/// Maximum number of the cluster's problems of one [`kind`] in one list.
const MAX_PER_KIND: usize = 8;

/// A problem that may be the consequence of another.
pub struct Effect {
    pub problem: Problem,
    /// The subjects whose failure would explain it.
    pub causes: Vec<Subject>,
}

impl From<Finding> for Effect {
    fn from(Finding { problem, nodes }: Finding) -> Self {
        let mut causes = Vec::from_iter(nodes.iter().map(|node| Subject::node(node)));
        // The pod that is rejected may be a replacement, whose workload is then listed below the failed node.
        if blocks_new_pods(problem.code) {
            causes.push(problem.subject.clone());
        }
        Self { problem, causes }
    }
}

/// Returns one entry for each cause, with the worst severity of its consequences.
///
/// The order of `problems` decides: an effect goes below the first problem of its cause that can explain it, and the
/// first of two equally severe problems of a machine heads their entry.
pub fn group(problems: Vec<Problem>, effects: Vec<Effect>) -> Vec<Problem> {
    let mut entries = merge_roles(problems);
    merge_cut_off_masters(&mut entries);
    attach(&mut entries, effects);
    merge_leader_loss(&mut entries);
    entries
}

/// Merges the problems that the master and the node of one machine have in common.
fn merge_roles(problems: Vec<Problem>) -> Vec<Problem> {
    let mut entries = Vec::<Problem>::new();
    let mut positions = BTreeMap::new();
    let mut shared = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for mut problem in problems {
        // Several masters can report the same problem of the cluster.
        if !seen.insert((problem.code, problem.subject.clone(), problem.message.clone())) {
            continue;
        }
        problem.severity = problem.consequences.iter().map(|one| one.severity).fold(problem.severity, Ord::max);

        if is_seen_by_several_masters(problem.code) {
            let position = *shared.entry((problem.code, problem.subject.clone())).or_insert(entries.len());
            match entries.get_mut(position) {
                Some(entry) => add_consequence(entry, problem),
                None => entries.push(problem),
            }
            continue;
        }

        let Some(machine) = problem.subject.machine() else {
            entries.push(problem);
            continue;
        };
        let position = *positions.entry((machine.to_owned(), family(problem.code))).or_insert(entries.len());
        match entries.get_mut(position) {
            Some(entry) if entry.subject != problem.subject || entry.code != problem.code => {
                if problem.severity > entry.severity {
                    std::mem::swap(entry, &mut problem);
                }
                add_consequence(entry, problem);
            }
            _ => entries.push(problem),
        }
    }
    entries
}

/// Puts each master that is cut off below the entry that finds fault with the network of its machine.
fn merge_cut_off_masters(entries: &mut Vec<Problem>) {
    for position in (0..entries.len()).rev() {
        if entries[position].code != Code::MasterCutOff {
            continue;
        }

        let master = entries.remove(position);
        let node = Subject::node(&master.subject.name);
        let is_cause =
            |one: &Problem| one.subject == node && matches!(one.code, Code::NodeDegraded | Code::NodeUnreachable);
        match entries.iter().position(|entry| entry.flatten().any(is_cause)) {
            Some(cause) => add_consequence(&mut entries[cause], master),
            None => entries.insert(position, master),
        }
    }
}

/// Returns whether several masters report one cause with this code, each under its own name.
fn is_seen_by_several_masters(code: Code) -> bool {
    matches!(code, Code::CaRotationDue | Code::WebhookFailing | Code::DuplicateNode | Code::WritesFailing)
}

/// Returns one code for all those that are symptoms of the same fault of a machine.
fn family(code: Code) -> Code {
    match code {
        Code::MasterUnreachable | Code::NodeOutOfService | Code::NodeRestarting => Code::NodeUnreachable,
        Code::DiskSlow | Code::DiskStalled => Code::DiskFailed,
        Code::DiskSpaceLow | Code::DiskPressure => Code::DiskFull,
        other => other,
    }
}

/// Puts each effect below the entry of its first cause that has one, or else makes it an entry.
fn attach(entries: &mut Vec<Problem>, effects: Vec<Effect>) {
    let mut positions = BTreeMap::new();
    for (position, entry) in entries.iter().enumerate() {
        for problem in entry.flatten().filter(|problem| can_explain_failure(problem)) {
            positions.entry(problem.subject.clone()).or_insert(position);
        }
    }

    for Effect { mut problem, causes } in effects {
        problem.severity = problem.consequences.iter().map(|one| one.severity).fold(problem.severity, Ord::max);
        match causes.iter().find_map(|cause| positions.get(cause)) {
            Some(&position) => {
                let entry = &mut entries[position];
                entry.consequences.retain(|one| !supersedes(&problem, one));
                add_consequence(entry, problem);
            }
            None => entries.push(problem),
        }
    }
}

/// Returns whether `problem` can be the reason why its subject has stopped working.
fn can_explain_failure(problem: &Problem) -> bool {
    match problem.code {
        Code::NodeRestarting => true,
        Code::MasterConnectionBlocked => false,
        _ => problem.severity >= Severity::Degraded,
    }
}

/// Returns whether `problem` says that the cluster has no leader.
pub fn is_leader_loss(problem: &Problem) -> bool {
    matches!(problem.code, Code::QuorumLost | Code::NoLeader) && problem.subject == Subject::cluster()
}

/// Puts the masters that lack a leader, and those that a lost quorum lacks, below that problem.
fn merge_leader_loss(entries: &mut Vec<Problem>) {
    let Some(position) = entries.iter().position(is_leader_loss) else { return };
    let mut loss = entries.remove(position);
    let is_quorum_lost = loss.code == Code::QuorumLost;
    let is_part = |problem: &Problem| match problem.code {
        Code::NoLeader | Code::MasterNotServing => true,
        Code::MasterUnreachable | Code::MasterCutOff | Code::MasterDamaged | Code::MasterRolledBack => is_quorum_lost,
        _ => false,
    };
    for part in entries.extract_if(.., |entry| entry.flatten().any(is_part)) {
        add_consequence(&mut loss, part);
    }
    entries.insert(0, loss);
}

fn add_consequence(entry: &mut Problem, mut consequence: Problem) {
    let indirect = std::mem::take(&mut consequence.consequences);
    entry.severity = entry.severity.max(consequence.severity);
    entry.consequences.push(consequence);
    entry.consequences.extend(indirect);
}

/// Returns the code of `problem` and those of its consequences for the cluster, which have remedies of their own.
fn kind(problem: &Problem) -> (Code, BTreeSet<Code>) {
    let consequences = problem.consequences.iter().filter(|one| !one.subject.is_application());
    (problem.code, consequences.map(|one| one.code).collect())
}

/// Keeps at most `max` problems of the cluster and `max` of applications, the most severe first, and limits their
/// consequences likewise. Each kind of the cluster's problems gets one place before any gets a second. Within a
/// severity, the kinds take turns, and so do the namespaces.
pub fn limit(mut problems: Vec<Problem>, max: usize) -> Vec<Problem> {
    problems.sort_by_key(|one| (Reverse(one.severity), one.subject.is_application(), one.consequences.is_empty()));
    // Two writers do more damage with every second, which no other outage does.
    problems.sort_by_key(|one| one.code != Code::DuplicateWriter);

    let mut namespace_turns = BTreeMap::<&str, usize>::new();
    let mut kind_turns = BTreeMap::<(Code, BTreeSet<Code>), usize>::new();
    let mut cluster = Vec::new();
    let mut applications = Vec::new();
    for (position, problem) in problems.iter().enumerate() {
        if problem.subject.is_application() {
            let turn = namespace_turns.entry(problem.subject.namespace.as_str()).or_default();
            *turn += 1;
            applications.push((Reverse(problem.severity), *turn, position));
            continue;
        }

        let turn = kind_turns.entry(kind(problem)).or_default();
        *turn += 1;
        if *turn <= MAX_PER_KIND {
            let is_repeat = *turn > 1;
            cluster.push((is_repeat, Reverse(problem.severity), *turn, position));
        }
    }

    cluster.sort_unstable();
    applications.sort_unstable();
    let mut selected = BTreeSet::from_iter(cluster.into_iter().take(max).map(|(.., position)| position));
    selected.extend(applications.into_iter().take(max).map(|(.., position)| position));

    let mut kept = Vec::new();
    for (position, mut problem) in problems.into_iter().enumerate() {
        if selected.contains(&position) {
            problem.consequences = limit(problem.consequences, MAX_DETAILS);
            kept.push(problem);
        }
    }
    kept
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Parses `CODE KIND/NAMESPACE/NAME`.
    pub fn parse(text: &str) -> Problem {
        let parts = Vec::from_iter(text.split([' ', '/']));
        Problem::new(Code::from_name(parts[0]), text, "Act").about(Subject::object(parts[1], parts[2], parts[3]))
    }

    /// Returns the severity and the codes of each entry.
    fn outline(problems: Vec<Problem>, effects: Vec<Effect>) -> String {
        let line = |entry: &Problem| {
            let codes = Vec::from_iter(entry.flatten().map(|problem| problem.code.as_str()));
            format!("{} {}", entry.severity.as_str(), codes.join(" "))
        };
        Vec::from_iter(limit(group(problems, effects), MAX_ENTRIES).iter().map(line)).join("; ")
    }

    #[test]
    fn one_cause_is_one_entry() {
        for (problems, expected) in [
            ("NodeUnreachable Node//a, MasterUnreachable Master//a", "Degraded NodeUnreachable MasterUnreachable"),
            ("NodeRestarting Node//a, MasterUnreachable Master//a", "Degraded MasterUnreachable NodeRestarting"),
            ("NodeUnreachable Node//a, MasterCutOff Master//a", "Degraded NodeUnreachable MasterCutOff"),
            ("NodeDegraded Node//a, MasterCutOff Master//a", "Degraded NodeDegraded MasterCutOff"),
            ("NodeDegraded Node//a, MasterCutOff Master//b", "Degraded NodeDegraded; Degraded MasterCutOff"),
            ("ClockSkew Node//a, ClockSkew Master//a", "Warning ClockSkew ClockSkew"),
            ("ClockSkew Node//a, ClockSkew Master//b", "Warning ClockSkew; Warning ClockSkew"),
            ("DiskSlow Node//a, DiskStalled Master//a", "Degraded DiskStalled DiskSlow"),
            ("CaRotationDue Cluster//, CaRotationDue Cluster//", "Warning CaRotationDue"),
            ("TaskFailed Master//a one, TaskFailed Master//a two", "Warning TaskFailed; Warning TaskFailed"),
            (
                "ClockSkew Node//a, DiskFull Master//a, StoreFull Cluster//",
                "Outage StoreFull; Degraded DiskFull; Warning ClockSkew",
            ),
            (
                "NodeUnreachable Node//b, QuorumLost Cluster//, MasterCutOff Master//a, DiskSlow Master//a, \
                 MasterUnreachable Master//b, MasterUnreachable Master//c",
                "Outage QuorumLost NodeUnreachable MasterUnreachable MasterCutOff MasterUnreachable; Warning DiskSlow",
            ),
            (
                "QuorumLost Cluster//, MasterDamaged Master//a, MasterRolledBack Master//b",
                "Outage QuorumLost MasterDamaged MasterRolledBack",
            ),
            ("StoreFull Cluster//, DuplicateWriter Pod/shop/db-0", "Outage DuplicateWriter; Outage StoreFull"),
            ("NoLeader Cluster//, MasterDamaged Master//a", "Outage NoLeader; Degraded MasterDamaged"),
            (
                "NoLeader Cluster//, MasterNotServing Master//a, MasterUnreachable Master//c",
                "Outage NoLeader MasterNotServing; Degraded MasterUnreachable",
            ),
        ] {
            assert_eq!(outline(problems.split(", ").map(parse).collect(), Vec::new()), expected);
        }
    }

    #[test]
    fn a_dead_machine_has_its_consequences_and_their_severity() {
        let mut node = parse("NodeUnreachable Node//a");
        node.consequences.push(parse("ReplacementBlocked Deployment/shop/web"));
        let mut lost = parse("NodeFailure StatefulSet/shop/db");
        lost.consequences.push(parse("NoReadyPod Ingress/shop/site"));
        let unplaced = |text| Effect::from(Finding { problem: parse(text), nodes: Vec::new() });
        let effects = vec![
            Effect { problem: parse("QuorumAtRisk Cluster//"), causes: vec![Subject::master("a")] },
            Finding { problem: lost, nodes: vec!["returned".into(), "a".into()] }.into(),
            unplaced("QuotaExceeded Deployment/shop/web"),
            unplaced("Unschedulable Deployment/shop/other"),
        ];
        assert_eq!(
            outline(vec![node, parse("MasterUnreachable Master//a")], effects),
            "Outage NodeUnreachable NodeFailure NoReadyPod QuotaExceeded MasterUnreachable QuorumAtRisk; \
             Outage Unschedulable"
        );
    }

    #[test]
    fn a_workload_below_a_dead_node_says_why_it_is_not_replaced() {
        let blocked = parse("ReplacementBlocked Deployment/shop/web");
        let lost = parse("NodeFailure Deployment/shop/web");
        let rejected = parse("QuotaExceeded Deployment/shop/web");
        let other = parse("QuotaExceeded Deployment/shop/other");
        for (problem, expected) in [
            (lost.clone(), vec![blocked.clone(), lost]),
            (rejected.clone(), vec![rejected]),
            (other.clone(), vec![blocked.clone(), other]),
        ] {
            let node = Problem { consequences: vec![blocked.clone()], ..parse("NodeUnreachable Node//a") };
            let entries = group(vec![node], vec![Finding { problem, nodes: vec!["a".into()] }.into()]);
            assert_eq!(entries[0].consequences, expected);
        }
    }

    #[test]
    fn a_flood_displaces_no_other_code_or_namespace() {
        let rare = ["ErrImagePull Deployment/shop/web", "ClockSkew Master//a"].map(parse);
        let mut problems = Vec::from_iter((0..5000).map(|at| parse(&format!("ErrImagePull Deployment/noisy/d{at}"))));
        problems.extend((0..500).map(|at| parse(&format!("DiskFull Node//n{at}"))));
        problems.extend(rare.clone());

        let kept = limit(problems, MAX_ENTRIES);
        assert_eq!(kept.len(), MAX_ENTRIES + MAX_PER_KIND + 1);
        assert!(rare.iter().all(|problem| kept.contains(problem)));
    }

    #[test]
    fn a_large_outage_hides_neither_halted_evictions_nor_a_warning() {
        let failed = |at: usize, consequence: &str| Problem {
            consequences: vec![parse(consequence)],
            ..parse(&format!("NodeUnreachable Node//n{at}"))
        };
        let rare = [failed(0, "EvictionsHalted Cluster//"), parse("SnapshotsFailing Master//a")];
        let mut problems = rare.to_vec();
        for at in 1..20 {
            problems.push(failed(at, "NodeFailure Deployment/shop/web"));
            for code in ["TunnelBlocked", "DNSUnreachable", "MemoryPressure"] {
                problems.push(parse(&format!("{code} Node//other{at}")));
            }
        }

        let kept = limit(group(problems, Vec::new()), MAX_ENTRIES);
        assert_eq!(kept.len(), MAX_ENTRIES);
        assert!(rare.iter().all(|problem| kept.contains(problem)));
    }

    #[test]
    fn the_reports_of_several_masters_about_one_webhook_are_one_entry() {
        let report = |message: &str, name: &str| {
            let subject = Subject::object("MutatingWebhookConfiguration", "", name);
            Problem::new(Code::WebhookFailing, message, "Repair it").about(subject)
        };
        let entries = group(vec![report("from a", "x"), report("from a", "y"), report("from b", "x")], Vec::new());
        let merged = Problem { consequences: vec![report("from b", "x")], ..report("from a", "x") };
        assert_eq!(entries, [merged, report("from a", "y")]);
    }

    #[test]
    fn an_unrelated_warning_explains_no_effect() {
        for (problems, expected) in [
            ("ClockSkew Master//a, DiskFull Master//a", "Degraded DiskFull QuorumAtRisk; Warning ClockSkew"),
            ("ClockSkew Master//a", "Degraded QuorumAtRisk; Warning ClockSkew"),
        ] {
            let effect = Effect { problem: parse("QuorumAtRisk Cluster//"), causes: vec![Subject::master("a")] };
            assert_eq!(outline(problems.split(", ").map(parse).collect(), vec![effect]), expected);
        }
    }
}
