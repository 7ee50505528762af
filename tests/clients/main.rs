//! Tests of unmodified third-party clients against a cluster: the Python and Node clients, a controller built on the
//! kube crate, and Helm.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

mod controller;
mod failover;
mod helm;
mod program;
#[path = "../support/mod.rs"]
mod support;
mod tools;

use crate::program::{BackgroundClientProcess, CapturedProcessOutput};
use crate::support::{LocalTestCluster, text};
use crate::tools::ClientTools;

/// A pod with a shell, which logs one line each second.
const POD: &str = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"tools"},"spec":{
    "terminationGracePeriodSeconds":0,"containers":[
    {"name":"tools","image":"hactl.test/tools:1","imagePullPolicy":"IfNotPresent",
     "command":["sh","-c","while :; do echo alive; sleep 1; done"]}]}}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn third_party_clients_work_unmodified() {
    let _image = support::tools::TestToolsImage::load();
    let tools = std::thread::spawn(ClientTools::install);
    let local = LocalTestCluster::up(3, 1);
    let tools = tools.join().expect("the clients are installed");
    let manifest = local.dir().join("pod.json");
    std::fs::write(&manifest, POD).expect("written");
    local.kubectl(&["apply", "-f", &manifest.display().to_string()]);
    local.kubectl(&["wait", "--for=condition=Ready", "pod/tools", "--timeout=180s"]);

    run_script(&local, &tools, "verbs.py");
    run_script(&local, &tools, "verbs.js");
    helm::releases_are_installed_and_rolled_back(&local, &tools);
    leader_election_fails_over(&local, &tools);
    controller::survives_failover(&local).await;
    failover::informers_miss_no_event(&local, &tools).await;
}

/// Runs a client script that makes its own assertions, and expects it to succeed.
fn run_script(local: &LocalTestCluster, tools: &ClientTools, name: &str) {
    let output = tools.command(local, name).output().expect("run it");
    assert!(output.status.success(), "{name}: {}{}", text(&output.stdout), text(&output.stderr));
}

/// Checks that the Python client's leader election hands its Lease to a second candidate.
fn leader_election_fails_over(local: &LocalTestCluster, tools: &ClientTools) {
    let output: [CapturedProcessOutput; 2] = Default::default();
    let start = |name: &str, output: &CapturedProcessOutput| {
        BackgroundClientProcess::start(tools.command(local, "election.py").arg(name), output)
    };
    let first = start("first", &output[0]);
    output[0].wait_for_line("leads");
    let _second = start("second", &output[1]);
    drop(first);
    output[1].wait_for_line("leads");
}
