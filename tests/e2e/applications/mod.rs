//! Unmodified applications and deployment tools, each of which does its usual work while masters are killed and frozen.
//!
//! This file injects the faults. What a program does is in the `steps.sh` of its folder; see `run-step`. These tests
//! download programs and take minutes, so only `make test-long SUITE=applications` runs them.

use std::process::{Command, Stdio};

use lab::Fault;

use crate::fixtures::pods::KubectlRunner;
use crate::support::{LocalTestCluster, eventually};

const RUN_STEP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/applications/run-step");

/// The master that gets a fault.
#[derive(Clone, Copy)]
enum Target {
    Leader,
    Master(&'static str),
}

/// Every master is frozen in turn, so one of them holds the program's open connections.
const FAULTS: [(Fault, Target); 5] = [
    (Fault::Crash, Target::Leader),
    (Fault::Freeze, Target::Leader),
    (Fault::Freeze, Target::Master("master-1")),
    (Fault::Freeze, Target::Master("master-2")),
    (Fault::Freeze, Target::Master("master-3")),
];

/// Deploys the program of a folder on three masters and `nodes` nodes. Checks it once without a fault, and once during
/// each fault.
fn check_through_faults(program: &str, nodes: usize, faults: &[(Fault, Target)]) {
    let work_dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = LocalTestCluster::up(3, nodes);
    let kubectl = KubectlRunner(cluster.kubeconfig());
    let run_step = |step: &[&str]| {
        let mut command = Command::new(RUN_STEP);
        command.arg(program).args(step).current_dir(&work_dir).stdin(Stdio::null());
        command.env("KUBECONFIG", cluster.kubeconfig()).env("CACHE_DIR", env!("CARGO_TARGET_TMPDIR"));
        assert!(command.status().expect("run-step starts").success(), "{program}: {step:?} failed");
    };

    run_step(&["deploy"]);
    run_step(&["check", "0"]);

    for (round, &(fault, target)) in (1..).zip(faults) {
        let name = match target {
            Target::Leader => cluster.leader(),
            Target::Master(name) => name.to_owned(),
        };
        let master = cluster.lab.machine(&name).expect("the master");
        eprintln!("{program}: round {round}: {fault:?} of {name}");

        master.inject(fault).expect("the fault is injected");
        run_step(&["check", &round.to_string()]);
        master.heal(fault).expect("the fault is healed");
        eventually(&format!("{name} is ready"), || kubectl.try_run("get --raw=/readyz --context", &[&name]));
    }
    run_step(&["finish"]);
}

#[test]
#[ignore = "run by `make test-long SUITE=applications`"]
fn argocd_stays_synced_beside_an_autoscaler() {
    check_through_faults("argocd", 1, &FAULTS);
}

#[test]
#[ignore = "run by `make test-long SUITE=applications`"]
fn coredns_follows_services_and_endpoints() {
    check_through_faults("coredns", 1, &FAULTS);
}

#[test]
#[ignore = "run by `make test-long SUITE=applications`"]
fn opentofu_plans_nothing_after_an_apply() {
    check_through_faults("opentofu", 1, &FAULTS);
}

#[test]
#[ignore = "run by `make test-long SUITE=applications`"]
fn patroni_keeps_its_primary_through_ten_faults() {
    check_through_faults("patroni", 3, &FAULTS.repeat(2));
}

#[test]
#[ignore = "run by `make test-long SUITE=applications`"]
fn vault_reviews_tokens_and_labels_its_pod() {
    check_through_faults("vault", 1, &FAULTS);
}
