//! Checkers that verify the history of a run. Each has one file and one entry in `ALL`, and is tested with known good
//! and known bad histories.
//!
//! A checker reports how much it checked, because one that had no input proves nothing.

mod append;
mod controllers;
mod counter;
mod expiries;
pub mod final_state;
mod leaders;
mod leases;
mod memory;
mod node_ports;
pub mod objects;
mod pages;
pub mod pods;
mod registers;
mod revisions;
mod set;
mod snapshots;
mod tenants;
mod watches;

use serde::Serialize;

use std::collections::BTreeMap;

use super::history::{History, Micros, Operation, RunConfig};
use super::nemeses::LAG;
use super::workloads::{HOARD, HOSTILE_TENANT};

/// Maximum number of violations reported in full per checker. The rest are only counted.
const MAX_REPORTED_VIOLATIONS: usize = 10;
/// The name of the only checker that reports violations while there is no final state yet.
const REPLICAS_CHECKER: &str = "desired replicas are reached";

/// The findings of one checker on the history of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Number of items that were checked, in the checker's own unit.
    pub checked: usize,
    pub violations: Vec<String>,
    /// Descriptions of the checks that were inconclusive.
    pub inconclusive: Vec<String>,
}

/// The input that a checker needs. If a run should have produced it but nothing was checked, the result is
/// inconclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckerInput {
    Always,
    /// The workload with this name.
    Workload(&'static str),
    /// Deployments, and nodes that run their pods.
    Pods,
    /// The workload with this name, and nodes that run its pods.
    PodsOf(&'static str),
    Nemeses,
    /// The nemesis with this name.
    Nemesis(&'static str),
}

impl CheckerInput {
    fn is_expected(self, intended: &RunConfig) -> bool {
        let works = |name: &str| intended.workloads.contains(&name);
        match self {
            Self::Always => true,
            Self::Workload(name) => works(name),
            Self::Pods => works("deployments") && intended.nodes,
            Self::PodsOf(name) => works(name) && intended.nodes,
            Self::Nemeses => !intended.nemeses.is_empty(),
            Self::Nemesis(name) => intended.nemeses.contains(&name),
        }
    }
}

/// A named property that is checked on the history of a chaos run.
pub struct Checker {
    pub name: &'static str,
    pub input: CheckerInput,
    /// The unit of `checked`, such as `pods` or `writes`.
    pub unit: &'static str,
    pub check: fn(&History) -> Findings,
}

/// All checkers that run on the history of a chaos run.
pub const ALL: &[Checker] = &[
    checker("registers are linearizable", CheckerInput::Workload("registers"), "registers", registers::check_registers),
    checker("sets have no lost or unexpected elements", CheckerInput::Workload("set"), "elements", set::check_sets),
    checker(
        "lists are append-only and consistently ordered",
        CheckerInput::Workload("append"),
        "lists",
        append::check_lists,
    ),
    checker(
        "counters include each increment exactly once",
        CheckerInput::Workload("counter"),
        "reads",
        counter::check_counters,
    ),
    checker("a lock has one holder at a time", CheckerInput::Workload("leases"), "times held", leases::check_locks),
    checker(
        "a node port has one holder at a time",
        CheckerInput::Workload("services"),
        "times held",
        node_ports::check_node_ports,
    ),
    checker(
        "followers see every change once and in order",
        CheckerInput::Workload("followers"),
        "changes",
        watches::check_watches,
    ),
    checker(
        "the pages of a list are the list at its revision",
        CheckerInput::Workload("pages"),
        "lists",
        pages::check_paged_lists,
    ),
    checker(
        "watches and continue tokens do not expire early",
        CheckerInput::Workload("followers"),
        "resumptions",
        expiries::check_expiries,
    ),
    checker(
        "revisions never repeat and follow the order of calls",
        CheckerInput::Always,
        "writes",
        revisions::check_revisions,
    ),
    checker("one master leads in a term", CheckerInput::Always, "terms", leaders::check_one_leader_per_term),
    checker(
        "bound pods never move and terminal phases are final",
        CheckerInput::Pods,
        "pods",
        pods::check_pod_transitions,
    ),
    checker("no pod runs twice during faults", CheckerInput::Pods, "inspections", pods::check_no_duplicate_containers),
    checker("all masters converge to the same state", CheckerInput::Always, "masters", final_state::check_views_equal),
    checker(
        "uids and allocations are unique, and references resolve",
        CheckerInput::Always,
        "objects",
        objects::check_objects,
    ),
    checker(REPLICAS_CHECKER, CheckerInput::Workload("deployments"), "workloads", final_state::check_replicas),
    checker(
        "the status of a ReplicaSet counts its pods",
        CheckerInput::PodsOf("deployments"),
        "ReplicaSets",
        |record| controllers::check_resource(record, "replicasets"),
    ),
    checker(
        "a StatefulSet has one current pod per ordinal",
        CheckerInput::PodsOf("statefulsets"),
        "StatefulSets",
        |record| controllers::check_resource(record, "statefulsets"),
    ),
    checker("a DaemonSet has one current pod per node", CheckerInput::PodsOf("daemonsets"), "DaemonSets", |record| {
        controllers::check_resource(record, "daemonsets")
    }),
    checker("a Job completes exactly its completions", CheckerInput::PodsOf("jobs"), "Jobs", |record| {
        controllers::check_resource(record, "jobs")
    }),
    checker(
        "containers match the pods in the API",
        CheckerInput::Pods,
        "containers",
        final_state::check_containers_match_pods,
    ),
    checker(
        "another tenant's pods start within 10 s",
        CheckerInput::Workload(HOSTILE_TENANT),
        "pods",
        tenants::pods_start_in_time,
    ),
    checker("no process restarts", CheckerInput::Workload(HOSTILE_TENANT), "processes", tenants::no_process_restarts),
    checker("no master runs out of memory", CheckerInput::Workload(HOARD), "masters", memory::check_no_oom_kills),
    checker(
        "a full store rejects creates and accepts deletes",
        CheckerInput::Workload(HOARD),
        "rejections",
        memory::check_full_store,
    ),
    checker("each fault stays within its limits", CheckerInput::Workload("writers"), "faults", check_steps),
    checker(
        "masters caught up by snapshots",
        CheckerInput::Nemesis(LAG),
        "snapshots",
        snapshots::count_installed_snapshots,
    ),
    checker("clients made progress", CheckerInput::Always, "writes", count_writes_during_faults),
    checker("faults were injected", CheckerInput::Nemeses, "faults", check_faults_injected),
    checker("a healed cluster converges", CheckerInput::Always, "runs", |record| Findings {
        checked: 1,
        violations: record.violations.clone(),
        ..Findings::default()
    }),
];

const fn checker(
    name: &'static str,
    input: CheckerInput,
    unit: &'static str,
    check: fn(&History) -> Findings,
) -> Checker {
    Checker { name, input, unit, check }
}

/// Reports the nemeses of the run that never injected their fault, because they prove nothing.
fn check_faults_injected(record: &History) -> Findings {
    let injected = Vec::from_iter(record.faults.iter().filter(|fault| fault.effective).map(|fault| fault.nemesis));
    let mut findings = Findings { checked: injected.len(), ..Findings::default() };
    for name in &record.intended.nemeses {
        if !injected.contains(name) {
            findings.inconclusive.push(format!("{name} never injected a fault"));
        }
    }
    findings
}

/// Reports the steps of a sequence that exceeded a limit or were not completed.
fn check_steps(record: &History) -> Findings {
    let mut findings = Findings::default();
    for step in &record.steps {
        findings.checked += step.pauses.len();
        findings.violations.extend(step.violations.iter().map(|violation| format!("{}: {violation}", step.about)));
    }
    findings
}

/// Counts the writes that were acknowledged between the first fault and the end of the last one.
fn count_writes_during_faults(record: &History) -> Findings {
    let period = record.faults_from..record.healed;
    let writes = record.operations.iter().filter(|one| one.is_acknowledged_write());
    let during = writes.filter(|one| period.contains(&one.begun) && period.contains(&one.end()));
    Findings { checked: during.count(), ..Findings::default() }
}

/// The result of one checker, as shown in the report of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    #[serde(rename = "law")]
    pub checker: &'static str,
    pub checked: usize,
    pub unit: &'static str,
    /// Descriptions of the violations. The checker passed if this and `unknown` are both empty.
    pub broken: Vec<String>,
    pub unknown: Vec<String>,
}

impl Verdict {
    /// Returns whether the checker found no violation and nothing inconclusive.
    pub fn passed(&self) -> bool {
        self.broken.is_empty() && self.unknown.is_empty()
    }

    /// Returns whether the checker found a violation.
    pub fn has_violations(&self) -> bool {
        !self.broken.is_empty()
    }
}

/// Runs all checkers on the history of a run.
pub fn check_all(record: &History) -> Vec<Verdict> {
    // A restore may roll back a register or list, so only its operations before the restore can be checked.
    let kept;
    let record = if record.restores.is_empty() {
        record
    } else {
        kept = History { operations: before_restores(record), ..record.clone() };
        &kept
    };
    ALL.iter()
        .map(|checker| {
            let Findings { checked, violations: broken, inconclusive: mut unknown } = (checker.check)(record);
            if checked == 0 && broken.is_empty() && checker.input.is_expected(&record.intended) {
                unknown.push("there was nothing to check".to_owned());
            }
            Verdict {
                checker: checker.name,
                checked,
                unit: checker.unit,
                broken: truncate_findings(broken),
                unknown: truncate_findings(unknown),
            }
        })
        .collect()
}

/// Runs the checkers on the history of a run that is still in progress, and returns the violations.
pub fn check_so_far(mut record: History) -> Vec<String> {
    // These were printed when they were recorded.
    record.violations.clear();
    let verdicts = check_all(&record).into_iter().filter(|verdict| verdict.checker != REPLICAS_CHECKER);
    let describe = |Verdict { checker, broken, .. }| broken.into_iter().map(move |what| format!("{checker}: {what}"));
    verdicts.flat_map(describe).collect()
}

fn truncate_findings(mut found: Vec<String>) -> Vec<String> {
    let more = found.len().saturating_sub(MAX_REPORTED_VIOLATIONS);
    found.truncate(MAX_REPORTED_VIOLATIONS);
    if more > 0 {
        found.push(format!("and {more} more"));
    }
    found
}

/// Returns the operations without those that touch an object from before a restore after that restore. Sets,
/// Deployments and StatefulSets are checked across restores, so theirs are all kept.
fn before_restores(record: &History) -> Vec<Operation> {
    let epoch = |at: Micros| record.restores.iter().filter(|restore| restore.lost <= at).count();
    let mut epochs: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for one in &record.operations {
        epochs.entry((one.workload, &one.object)).or_insert(epoch(one.begun));
    }
    let own = |one: &&Operation| {
        matches!(one.workload, "set" | "deployments" | "statefulsets")
            || epochs[&(one.workload, one.object.as_str())] == epoch(one.begun)
    };
    record.operations.iter().filter(own).cloned().collect()
}

#[cfg(test)]
mod testing {
    //! Helpers for writing test histories.

    use super::super::history::{ClientRequest, History, Operation, Outcome};
    use super::Findings;

    /// Returns an operation of `client` on `object` with the given start and end times.
    pub fn operation(
        workload: &'static str,
        client: &str,
        object: &str,
        (begun, ended): (u64, u64),
        call: ClientRequest,
        outcome: Outcome,
    ) -> Operation {
        let client = client.to_owned();
        let object = object.to_owned();
        Operation { workload, client, on: "master-1".into(), object, call, begun, ended: Some(ended), outcome }
    }

    /// Returns the outcome of a request whose response was lost.
    pub fn unknown() -> Outcome {
        Outcome::Unknown("lost".into())
    }

    /// Returns the outcome of a request that was rejected with a conflict.
    pub fn rejected() -> Outcome {
        Outcome::Rejected("409".into())
    }

    /// Returns the outcome of a request that certainly had no effect.
    pub fn failed() -> Outcome {
        Outcome::Failed("503".into())
    }

    /// Returns the outcome of a read. An empty text means that the object does not exist.
    pub fn value(text: &str) -> Outcome {
        Outcome::Value((!text.is_empty()).then(|| text.to_owned()), 0)
    }

    /// Asserts that a checker finds the expected number of violations in the operations.
    #[track_caller]
    pub fn assert_violations(checker_fn: fn(&History) -> Findings, operations: Vec<Operation>, broken: usize) {
        let record = History { operations, ..History::default() };
        let result = checker_fn(&record);
        assert_eq!(result.violations.len(), broken, "{:?} of {:?}", result.violations, record.operations);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_register_is_checked_only_up_to_the_next_restore() {
        use super::super::history::{ClientRequest, Outcome, RecordedSnapshotRestore};
        use super::testing::{operation, value};
        let operations = vec![
            operation("registers", "c", "old", (0, 1), ClientRequest::Create("1".into()), Outcome::Done(1)),
            operation("registers", "c", "old", (10, 11), ClientRequest::Read, value("")),
            operation("registers", "c", "new", (12, 13), ClientRequest::Create("2".into()), Outcome::Done(9)),
            operation("registers", "c", "new", (14, 15), ClientRequest::Read, value("")),
        ];
        let mut record = History { operations, ..History::default() };
        let broken = |record: &History| check_all(record)[0].broken.len();
        assert_eq!(broken(&record), 2);
        record.restores.push(RecordedSnapshotRestore { saved: 2, lost: 5, restored: 6 });
        assert_eq!(broken(&record), 1, "what is lost after a restore is lost");
    }

    #[test]
    fn a_checker_without_input_passes_only_if_none_was_expected() {
        let names = |record: &History| -> Vec<&'static str> {
            check_all(record).into_iter().filter(|verdict| !verdict.passed()).map(|verdict| verdict.checker).collect()
        };
        let mut record = History::default();
        let always = names(&record);
        assert!(always.contains(&"all masters converge to the same state"), "{always:?}");
        record.intended = RunConfig { workloads: vec!["deployments"], nemeses: vec!["kill"], nodes: true };
        let more: Vec<&str> = names(&record).into_iter().filter(|checker| !always.contains(checker)).collect();
        let pods = ["bound pods never move and terminal phases are final", "no pod runs twice during faults"];
        let rest = [
            REPLICAS_CHECKER,
            "the status of a ReplicaSet counts its pods",
            "containers match the pods in the API",
            "faults were injected",
        ];
        assert_eq!(more, [&pods[..], &rest[..]].concat());
    }

    #[test]
    fn a_nemesis_that_never_injected_a_fault_is_reported() {
        use super::super::history::RecordedFault;
        let fault = |nemesis, effective| RecordedFault {
            nemesis,
            what: String::new(),
            begun: 0,
            ended: None,
            leader: false,
            effective,
        };
        let check = |faults: Vec<RecordedFault>, expected: (usize, usize)| {
            let intended = RunConfig { nemeses: vec!["kill", "damage"], ..RunConfig::default() };
            let result = check_faults_injected(&History { intended, faults, ..History::default() });
            assert_eq!((result.checked, result.inconclusive.len()), expected);
        };
        check(vec![fault("kill", true)], (1, 1));
        check(vec![fault("kill", true), fault("damage", false)], (1, 1));
        check(vec![fault("kill", true), fault("damage", false), fault("damage", true)], (2, 0));
    }

    #[test]
    fn only_an_acknowledged_write_during_the_faults_is_progress() {
        use super::super::history::{ClientRequest, Outcome};
        let passes = |times: (u64, u64), outcome: Outcome| {
            let write = testing::operation("set", "c", "o", times, ClientRequest::Create("1".into()), outcome);
            let record = History { operations: vec![write], faults_from: 10, healed: 20, ..History::default() };
            check_all(&record).iter().any(|verdict| verdict.checker == "clients made progress" && verdict.passed())
        };
        assert!(passes((11, 12), Outcome::Done(1)));
        assert!(!passes((11, 12), testing::unknown()));
        assert!(!passes((1, 2), Outcome::Done(1)));
        assert!(!passes((11, 21), Outcome::Done(1)));
    }

    #[test]
    fn violations_beyond_the_limit_are_only_counted() {
        let found = (0..15).map(|number| number.to_string()).collect();
        let record = History { violations: found, ..History::default() };
        let verdicts = check_all(&record);
        let last = verdicts.last().expect("a verdict");
        assert_eq!((last.broken.len(), last.broken.last().map(String::as_str)), (11, Some("and 5 more")));
        assert!(!last.passed() && verdicts[0].passed(), "no registers were expected");
    }
}
