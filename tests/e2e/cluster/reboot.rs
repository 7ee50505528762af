//! `hactl cluster reboot` and the restart for settings, under load, on three systemd machines of the lab. Each has its
//! own PID namespace and systemd, so its reboot only ends its container, which the test starts again.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lab::{Backend, Lab, Machine, Topology};

use crate::support::{HACTL, eventually};

const OBJECTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/cluster/reboot.yaml");
const REBOOT_TIMEOUT: Duration = Duration::from_secs(900);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs hactl beside the machines, where it uses any master.
fn hactl(lab: &Lab, arguments: &[&str]) -> Result<String, String> {
    lab::run(&mut lab.hactl(arguments)).map_err(|error| format!("{error:#}"))
}

fn get(lab: &Lab, arguments: &[&str]) -> serde_json::Value {
    let arguments = [["get", "-o", "json"].as_slice(), arguments].concat();
    serde_json::from_str(&eventually("the API responds", || hactl(lab, &arguments))).expect("JSON")
}

fn is_cordoned(lab: &Lab, machine: &Machine) -> bool {
    get(lab, &["node", machine.name()])["spec"]["unschedulable"] == true
}

/// Waits until an application has exactly `count` pods, all Ready, and returns them.
fn ready_pods(lab: &Lab, app: &str, count: usize) -> Vec<serde_json::Value> {
    eventually("the pods are ready", || {
        let list = get(lab, &["pods", "-l", &format!("app={app}")]);
        let pods = list["items"].as_array().expect("a list");
        let are_ready = pods.iter().all(|pod| pod["status"]["containerStatuses"][0]["ready"] == true);
        if are_ready && pods.len() == count { Ok(pods.clone()) } else { Err(list.to_string()) }
    })
}

fn request(machine: &Machine) -> Result<String, String> {
    let url = format!("http://{}:30080", machine.address());
    lab::run(Command::new("curl").args(["-fsS", "-m", "5", "--noproxy", "*", &url]))
        .map_err(|error| format!("{}: {error:#}", machine.name()))
}

/// Sends requests through one machine until `is_done`, and returns their results. Like a load balancer, it does not
/// expect a response from the machine whose turn it is.
fn send_load(lab: &Lab, machine: &Machine, is_done: impl Fn() -> bool) -> Vec<Result<String, String>> {
    let mut results = Vec::new();
    while !is_done() {
        let result = request(machine);
        if result.is_err() && is_cordoned(lab, machine) {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        }
        results.push(result);
        std::thread::sleep(REQUEST_INTERVAL);
    }
    results
}

/// Runs the command on a machine that it reboots, and returns the names of the machines that have booted.
fn reboot(lab: &Lab, machines: &[Arc<Machine>]) -> Vec<String> {
    machines[0].sh("systemd-run --setenv=HOME=/root /usr/local/bin/hactl cluster reboot").expect("started");

    let started = Instant::now();
    let mut booted = Vec::new();
    loop {
        for machine in machines {
            if machine.boot_if_ended().expect("the machine boots") {
                booted.push(machine.name().to_owned());
            }
        }
        let status = hactl(lab, &["cluster", "reboot", "--status"]).expect("the quorum holds and the reboot continues");
        if status.contains("Done:") {
            return booted;
        }
        let nodes = get(lab, &["nodes"]);
        let cordoned =
            nodes["items"].as_array().expect("a list").iter().filter(|node| node["spec"]["unschedulable"] == true);
        assert!(cordoned.count() <= 1, "{status}");
        assert!(started.elapsed() < REBOOT_TIMEOUT, "{status}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Starts a cluster with the applications, and waits until it is healthy.
fn start(lab: &Lab) -> [Arc<Machine>; 3] {
    lab.start(&Topology::combined(3)).expect("a cluster");
    let machines = ["m1", "m2", "m3"].map(|name| lab.machine(name).expect("a machine"));
    eventually("the objects are created", || hactl(lab, &["apply", "-f", OBJECTS]));
    ready_pods(lab, "web", 2);
    ready_pods(lab, "cache", 1);
    for machine in &machines {
        eventually("the Service responds", || request(machine));
    }
    eventually("the plan has no errors", || hactl(lab, &["cluster", "reboot", "--dry-run"]));
    machines
}

/// Runs `operation`, and asserts that no request fails meanwhile.
fn under_load<T>(lab: &Lab, machines: &[Arc<Machine>; 3], operation: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        // The clients stop when this is dropped, also by a panic.
        let running = Arc::new(());
        let clients = machines.each_ref().map(|machine| {
            let running = Arc::downgrade(&running);
            scope.spawn(move || send_load(lab, machine, || running.strong_count() == 0))
        });
        let outcome = operation();
        drop(running);

        for client in clients {
            let results = client.join().expect("the client ends");
            let failures = Vec::from_iter(results.iter().filter(|result| result.is_err()));
            assert!(failures.is_empty() && results.len() >= 100, "of {} requests: {failures:#?}", results.len());
        }
        outcome
    })
}

/// Describes the state of a machine's unit, and the processes of the applications' containers.
fn processes(machine: &Machine) -> String {
    let script = "systemctl show hactl --property=MainPID,NRestarts,SubState
        docker ps -q --filter label=hactl.io/pod-namespace=default | sort |
            xargs -r docker inspect --format 'container {{.Id}} {{.State.StartedAt}}'";
    machine.sh(script).expect("systemd and Docker respond")
}

#[test]
#[ignore = "run by `make test-long SUITE=reboot`"]
fn a_setting_that_needs_a_restart_is_rolled_out_and_restarts_no_pod() {
    let lab = &Lab::new(Backend::Systemd, HACTL).expect("a lab");
    let machines = start(lab);
    let before = machines.each_ref().map(|machine| processes(machine));
    assert!(before.concat().matches("container").count() >= 3, "{before:?}");

    // The default filter hides these lines, which every start of a master writes.
    let has_new_lines = "journalctl -u hactl -o cat | grep -m 1 'INFO.* openraft::'";
    assert!(machines.iter().all(|machine| machine.sh(has_new_lines).is_err()));
    under_load(lab, &machines, || {
        for change in [["set", "log=info"], ["unset", "log"]] {
            hactl(lab, &["settings", change[0], change[1]]).expect("the change takes effect");
            let status = hactl(lab, &["cluster", "reboot", "--status"]).expect("a status");
            assert!(status.contains("Done: 3 of 3 machines restarted"), "{status}");
        }
    });

    for machine in &machines {
        machine.sh(has_new_lines).expect("the machine has used the filter");
    }
    assert_eq!(machines.each_ref().map(|machine| processes(machine)), before);
}

#[test]
#[ignore = "run by `make test-long SUITE=reboot`"]
fn three_machines_reboot_without_a_failed_request() {
    let lab = &Lab::new(Backend::Systemd, HACTL).expect("a lab");
    let machines = start(lab);
    let cache = ready_pods(lab, "cache", 1);
    let plan = eventually("the plan has no errors", || hactl(lab, &["cluster", "reboot", "--dry-run"]));
    assert!(plan.contains("down until the boot: default/cache-") && plan.contains("replaced first:"), "{plan}");

    let mut booted = under_load(lab, &machines, || reboot(lab, &machines));
    booted.sort();
    assert_eq!(booted, ["m1", "m2", "m3"]);
    assert!(!machines.iter().any(|machine| is_cordoned(lab, machine)));
    let web = ready_pods(lab, "web", 2);
    assert_ne!(web[0]["spec"]["nodeName"], web[1]["spec"]["nodeName"]);
    assert_eq!(ready_pods(lab, "cache", 1)[0]["metadata"]["uid"], cache[0]["metadata"]["uid"], "it has local data");
}
