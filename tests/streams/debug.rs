//! `kubectl debug`: into a running pod, on a copy of it, and on its node.

use std::io::{Read, Write};
use std::process::Stdio;

use crate::support::{eventually, text};
use crate::{ChildGuard, IMAGE, KubectlWithContext};

/// Extra arguments for `kubectl debug`, so that it uses the local tools image.
const IMAGE_ARGS: &[&str] = &["--image", IMAGE, "--image-pull-policy", "IfNotPresent"];

/// Runs all `kubectl debug` scenarios. Every round uses the same pod, so `round` makes the container names unique.
pub fn check_all(kubectl: &KubectlWithContext<'_>, round: usize) {
    into_a_pod(kubectl, &format!("debugger-{round}"));
    attached_to_later(kubectl, &format!("later-{round}"));
    on_a_copy(kubectl);
    on_a_node(kubectl);
}

/// Runs `script` with `kubectl debug` and returns its output. The script first waits for a line of input, because
/// kubectl does not show output from before it attached.
fn debug(kubectl: &KubectlWithContext<'_>, arguments: &[&str], script: &str) -> String {
    let script = format!("read line; {script}");
    send_line(kubectl, &[&["debug"], arguments, IMAGE_ARGS, &["-i", "--", "sh", "-c", &script]].concat(), b"\n")
}

/// Sends kubectl one line of input and returns its output. The input stays open, because closing it also ends the
/// attached output.
fn send_line(kubectl: &KubectlWithContext<'_>, arguments: &[&str], line: &[u8]) -> String {
    let mut command = kubectl.command(arguments);
    let mut client = ChildGuard(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run kubectl"));
    let mut stdin = client.0.stdin.take().expect("stdin");
    stdin.write_all(line).expect("taken");
    let mut output = String::new();
    client.0.stdout.take().expect("stdout").read_to_string(&mut output).expect("text");
    assert!(client.0.wait().expect("it ends").success(), "{arguments:?}: {output}");
    output
}

fn into_a_pod(kubectl: &KubectlWithContext<'_>, name: &str) {
    // The debug container shares the target's processes and the pod's network.
    let script = "cat /proc/1/cmdline; exec cat /proc/net/tcp*";
    let output = debug(kubectl, &["two", "--target=tools", "-c", name], script);
    assert!(output.contains("sleep 1000") && output.contains(":1F90"), "port 8080 is listened on: {output}");
    let end = format!("{{.status.ephemeralContainerStatuses[?(@.name==\"{name}\")].state.terminated.exitCode}}");
    let path = format!("jsonpath={end} {{.status.phase}}");
    eventually("its exit is reported and the pod keeps running", || {
        let status = kubectl.ok(&["get", "pod", "two", "-o", &path]);
        if status == "0 Running" { Ok(()) } else { Err(status) }
    });
    assert!(kubectl.ok(&["logs", "two", "-c", name]).contains("sleep 1000"));
    assert!(kubectl.ok(&["describe", "pod", "two"]).contains("Ephemeral Containers:"));
}

fn attached_to_later(kubectl: &KubectlWithContext<'_>, name: &str) {
    let command = ["debug", "two", "-c", name, "--stdin", "--attach=false"];
    let program = ["--", "sh", "-c", "read line; echo said $line"];
    let added = kubectl.output(&[&command, IMAGE_ARGS, &program].concat());
    assert!(added.status.success(), "{}", text(&added.stderr));
    let running = format!("jsonpath={{.status.ephemeralContainerStatuses[?(@.name==\"{name}\")].state.running}}");
    eventually("it runs", || {
        let status = kubectl.ok(&["get", "pod", "two", "-o", &running]);
        if status.is_empty() { Err("it does not") } else { Ok(()) }
    });
    let output = send_line(kubectl, &["attach", "-i", "two", "-c", name], b"this\n");
    assert!(output.contains("said this"), "{output}");
}

fn on_a_copy(kubectl: &KubectlWithContext<'_>) {
    // All containers of a copy see each other's processes.
    let script =
        "while ! cat /proc/[0-9]*/cmdline | tr '\\0' ' ' | grep -q 'while :; do sleep'; do sleep 0.1; done; echo seen";
    let output = debug(kubectl, &["two", "--copy-to=copy", "-c", "debugger"], script);
    assert!(output.contains("seen"), "{output}");
    kubectl.ok(&["delete", "pod", "copy", "--grace-period=1"]);
}

fn on_a_node(kubectl: &KubectlWithContext<'_>) {
    // The debug pod sees the node's files, processes and network.
    let output = debug(kubectl, &["node/node-1"], "cat /host/etc/os-release /proc/1/comm; exec cat /proc/net/dev");
    for path in ["/etc/os-release", "/proc/1/comm"] {
        assert!(output.contains(&std::fs::read_to_string(path).expect("a file")), "{path}: {output}");
    }
    assert!(output.contains("docker0"), "{output}");
    let pods = kubectl.ok(&["get", "pods", "-o", "name"]);
    let debugger = pods.lines().find(|name| name.starts_with("pod/node-debugger-node-1-")).expect("it stays");
    kubectl.ok(&["delete", debugger]);
}
