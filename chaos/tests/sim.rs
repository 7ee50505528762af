//! Simulation tests: fixed seeds in which every fault takes effect, determinism of a seed, and detection of injected
//! bugs.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicUsize, Ordering};

use chaos::generator::{FIXED_PLANS, Plan};
use chaos::sim::{SimulationReport, drills, faults, mutants};

/// Number of simulations that run in parallel.
const JOBS: usize = 2;

/// Fixed runs that together cover every fault, a full store, five masters and many nodes.
const RUNS: &[&str] = &[
    "--seed 3938 --duration 20s --pace 1",
    "--seed 11523 --duration 20s --pace 1",
    "--seed 15665 --duration 20s --pace 1",
    "--seed 2000 --duration 20s --pace 1",
    "--seed 819 --duration 20s --pace 1",
    "--seed 15 --duration 20s --pace 1",
    "--seed 1 --duration 10s --pace 1 --nodes 0 --faults full-disk",
    "--seed 2 --duration 6s --pace 1 --nodes 0 --faults upgrade",
    "--seed 1 --duration 6s --pace 1 --nodes 0 --faults clock",
    "--seed 2 --duration 40s --pace 2 --faults restart-kubelet,kubelet,cut-node,isolate-node,kill-leader",
    "--seed 1 --duration 20s --pace 1 --nodes 0",
    "--seed 1 --duration 10s --pace 1 --nodes 1 --masters 5",
    "--seed 1 --duration 4s --pace 1 --nodes 24",
    "--seed 1 --duration 10s --pace 1 --nodes 0 --faults sick-master",
    "--seed 1 --duration 10s --pace 1 --nodes 0 --faults damaged-state",
];
/// The workloads that only `CONTROLLER_RUNS` and the traced run include, because they add time and cover no fault.
const CONTROLLERS: &str = "statefulsets,daemonsets,jobs";
/// Indexes of the `RUNS` that have all workloads.
const CONTROLLER_RUNS: [usize; 2] = [0, 9];
/// A short run that still includes a power failure, a membership change and a node fault.
const TRACED: &str = "--seed 2725 --duration 6s --pace 1";
/// The cheapest run of a drill that needs no nodes.
const LIGHT_DRILL: &str = "--seed 1 --nodes 0 --pace 16";

fn chaos<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Output {
    Command::new(env!("CARGO_BIN_EXE_chaos")).args(arguments).output().expect("chaos runs")
}

#[track_caller]
fn assert_succeeds(command: &str) {
    let output = chaos(command.split(' '));
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {out}\n{err}");
}

/// Runs one simulation and asserts that it violates no invariant.
#[track_caller]
fn assert_passes(run: &str, more: &[&str]) -> SimulationReport {
    let output = chaos(["sim", "--alone"].into_iter().chain(run.split(' ')).chain(more.iter().copied()));
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    let report: SimulationReport =
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{run}: {error}\n{out}\n{err}"));
    assert!(report.violations.is_empty(), "{run} {more:?}: {:?}", report.violations);
    report
}

/// Returns the names of the faults that had an effect.
fn effective(report: &SimulationReport) -> BTreeSet<&str> {
    report.effective.iter().filter_map(|fault| Some(fault.split_once(':')?.1)).collect()
}

#[test]
fn fixed_seeds_pass_and_cover_every_fault() {
    let next = AtomicUsize::new(0);
    let some = || -> Vec<SimulationReport> {
        let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|at| *at < RUNS.len());
        let without = ["--without", CONTROLLERS];
        let run = |at: usize| assert_passes(RUNS[at], if CONTROLLER_RUNS.contains(&at) { &[] } else { &without });
        indexes.map(run).collect()
    };
    let reports: Vec<SimulationReport> = std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..JOBS).map(|_| scope.spawn(some)).collect();
        jobs.into_iter().flat_map(|job| job.join().expect("a run violates no invariant")).collect()
    });
    let met: BTreeSet<&str> = reports.iter().flat_map(effective).collect();
    let unmet: Vec<&str> = faults::ALL.iter().map(|fault| fault.name).filter(|name| !met.contains(name)).collect();
    assert!(unmet.is_empty(), "these faults take effect in none of the runs: {unmet:?}");
    assert!(reports.iter().any(|report| report.over_quota > 0), "some store fills up");
}

#[test]
fn every_drill_meets_its_deadlines() {
    for drill in drills::ALL {
        let run = if drill.needs_nodes() { "--seed 1" } else { LIGHT_DRILL };
        assert_passes(run, &["--drill", drill.name]);
    }
}

#[test]
#[ignore = "takes minutes; `make test-long SUITE=simulation` runs it"]
fn master_drills_pass_with_nodes_and_new_seeds() {
    for drill in drills::ALL.iter().filter(|drill| !drill.needs_nodes()) {
        assert_succeeds(&format!("sim --drill {} --seeds 6 --jobs {JOBS}", drill.name));
    }
}

#[test]
fn fixed_plans_do_no_harm_and_settle() {
    for plan in FIXED_PLANS {
        let report = assert_passes("--seed 1 --timings 16", &["--drill", plan.name]);
        for step in Plan::fixed(plan.name).expect("it exists").steps {
            assert!(report.steps.done(step.action.kind()) > 0, "{}: {step}", plan.name);
        }
    }
}

#[test]
fn drawn_plans_do_no_harm_and_settle() {
    assert_succeeds(&format!("sim --drill failover --seed 1 --seeds 5 --timings 16 --no-shrink --jobs {JOBS}"));
}

fn traced(run: &str, to: &Path) -> (Vec<u8>, SimulationReport) {
    let to = to.join("trace");
    let report = assert_passes(run, &["--trace", to.to_str().expect("text")]);
    (std::fs::read(to).expect("a trace"), report)
}

#[test]
fn a_seed_gives_the_same_trace_byte_for_byte() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (first, report) = traced(TRACED, dir.path());
    let met = effective(&report);
    for one_of in [
        &["power", "power-all", "power-at", "reseed"][..],
        &["replace", "relieve", "damaged-log", "damaged-state"],
        &["kubelet", "machine", "cut-node", "engine", "container"],
    ] {
        assert!(one_of.iter().any(|fault| met.contains(fault)), "none of {one_of:?} among {met:?}");
    }
    let text = String::from_utf8_lossy(&first);
    let is_swap = |line: &str| ["configmaps/k", " Swap", ": Done("].iter().all(|part| line.contains(part));
    assert!(text.lines().any(is_swap), "the API writes");
    assert!(first == traced(TRACED, dir.path()).0, "two traces of one seed");
    let other = TRACED.replace("--seed 2725", "--seed 2726");
    assert!(first != traced(&other, dir.path()).0, "another seed gives another trace");
}

#[test]
fn a_hung_disk_a_rollback_and_a_plan_are_deterministic() {
    for drill in ["disk-hung", "rollback-election", "local-data", "restore"] {
        let digest = || assert_passes(LIGHT_DRILL, &["--drill", drill]).digest;
        assert_eq!(digest(), digest(), "{drill}");
    }
}

/// Each injected bug is detected by its recorded seed, which passes without the bug. A checker that has never failed
/// proves nothing.
#[test]
#[ignore = "takes minutes; `make test-long SUITE=simulation` runs it"]
fn injected_bugs_are_detected() {
    // The recorded seed normally exposes each bug. The further seeds are tried only if a change shifted the schedule.
    assert_succeeds("mutants --seeds 20 --jobs 2");
}

#[test]
#[ignore = "takes minutes; `make test-long SUITE=simulation` runs it"]
fn drills_detect_their_injected_bugs_with_every_seed() {
    for mutant in mutants::ALL {
        let Some(drill) = mutant.drill else { continue };
        for seed in 2..8 {
            let command =
                format!("sim --alone --nodes {} --seed {seed} --drill {drill} --mutant {}", mutant.nodes, mutant.name);
            let output = chaos(command.split(' '));
            let report: SimulationReport = serde_json::from_slice(&output.stdout).expect("a report");
            assert!(report.violations.iter().any(|text| text.contains(mutant.violation)), "{command}");
        }
    }
}
