//! Tests of exec, attach, logs and port forwarding through every master, with the oldest and the newest supported
//! kubectl. It is a separate test binary so that nothing else uses Docker meanwhile.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

mod debug;
mod leaks;
#[path = "../support/mod.rs"]
mod support;
mod verbs;

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{KUBECTL_ENV, LocalTestCluster, eventually, kubectls, run, text};

const POD: &str = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"two","labels":{"app":"two"}},"spec":{
    "terminationGracePeriodSeconds":0,"containers":[
    {"name":"web","image":"hactl.local/sample:1","ports":[{"containerPort":8080}]},
    {"name":"tools","image":"hactl.test/tools:1","imagePullPolicy":"IfNotPresent",
     "command":["sh","-c","while :; do sleep 1000; done"]}]}}"#;
const SERVICE: &str = r#"{"apiVersion":"v1","kind":"Service","metadata":{"name":"two"},
    "spec":{"selector":{"app":"two"},"ports":[{"port":80,"targetPort":8080}]}}"#;

struct KubectlWithContext<'a> {
    local: &'a LocalTestCluster,
    program: &'a Path,
    /// The kubeconfig context: `local` or a master's name.
    context: &'a str,
}

impl KubectlWithContext<'_> {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.program);
        command.args(["--context", self.context]).args(arguments).envs(KUBECTL_ENV);
        command.env("KUBECONFIG", self.local.kubeconfig()).env("HOME", self.local.dir()).stdin(Stdio::null());
        command
    }

    fn output(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("run kubectl")
    }

    fn ok(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        let what = format!("{} {} {}", self.program.display(), self.context, arguments.join(" "));
        assert!(output.status.success(), "{what}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Runs kubectl with `input` on its standard input.
    fn output_with_stdin(&self, arguments: &[&str], input: &[u8]) -> Output {
        let mut command = self.command(arguments);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run kubectl");
        let mut stdin = child.stdin.take().expect("stdin");
        let input = input.to_owned();
        let feeding = std::thread::spawn(move || stdin.write_all(&input));
        let output = child.wait_with_output().expect("kubectl ends");
        feeding.join().expect("no panic").expect("all is taken");
        output
    }
}

#[test]
fn exec_logs_and_port_forward_work_through_every_master() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(3, 1);
    // The oldest uses SPDY, and the newest WebSocket. `tests/kubectl` runs these commands with each version.
    let installed = kubectls();
    let mut programs = Vec::from_iter(installed.first().into_iter().chain(installed.last()).cloned());
    programs.dedup();
    let first = KubectlWithContext { local: &local, program: &programs[0], context: "local" };
    for manifest in [POD, SERVICE] {
        let made = first.output_with_stdin(&["apply", "-f", "-"], manifest.as_bytes());
        assert!(made.status.success(), "{}", text(&made.stderr));
    }
    first.ok(&["wait", "--for=condition=Ready", "pod/two", "--timeout=180s"]);
    for master in local.masters() {
        exit_codes(&KubectlWithContext { local: &local, program: &programs[0], context: &master });
    }
    for master in local.masters() {
        let kubectl = KubectlWithContext { local: &local, program: &programs[0], context: &master };
        node_endpoints_are_proxied(&kubectl);
        exec_process_ends_when_its_client_leaves_unread_input(&kubectl);
    }
    for (round, program) in programs.iter().enumerate() {
        let kubectl = KubectlWithContext { local: &local, program, context: "local" };
        exit_codes(&kubectl);
        stdin_reaches_a_program(&kubectl);
        files_are_copied(&kubectl);
        ports_are_forwarded(&kubectl);
        requests_are_proxied(&kubectl);
        exec_process_ends_when_its_client_disconnects(&kubectl);
        stalled_clients_do_not_block_others(&kubectl);
        logs_have_all_their_options(&kubectl);
        debug::check_all(&kubectl, round);
    }
    verbs::check_all(&local);
    let runtime = tokio::runtime::Runtime::new().expect("threads");
    runtime.block_on(leaks::check_no_leaks(&local, &first));
}

fn node_endpoints_are_proxied(kubectl: &KubectlWithContext<'_>) {
    for (path, want) in [
        ("healthz", "ok"),
        ("metrics", "hactl_kubelet_containers_started_total"),
        ("metrics/cadvisor", "container_memory_working_set_bytes{container=\"tools\""),
        ("metrics", "kubelet_runtime_operations_total{operation_type=\"start_container\"}"),
        ("metrics/cadvisor", "container_memory_rss{container=\"tools\""),
        ("stats/summary", "\"name\":\"tools\""),
        ("configz", "\"kubeletconfig\":{\"maxPods\":"),
    ] {
        eventually("the node's endpoint has the expected text", || {
            let printed = kubectl.ok(&["get", "--raw", &format!("/api/v1/nodes/node-1/proxy/{path}")]);
            if printed.contains(want) { Ok(()) } else { Err(format!("{path}: {printed}")) }
        });
    }
}

fn logs_have_all_their_options(kubectl: &KubectlWithContext<'_>) {
    let script = "echo one; echo two; echo three; read line";
    let container = |name: &str| {
        format!(
            r#"{{"name":"{name}","image":"{IMAGE}","imagePullPolicy":"IfNotPresent","stdin":true,"command":["sh","-c","{script}"]}}"#
        )
    };
    let pod = format!(
        r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"says"}},"spec":{{"terminationGracePeriodSeconds":0,"containers":[{},{}]}}}}"#,
        container("a"),
        container("b")
    );
    let made = kubectl.output_with_stdin(&["apply", "-f", "-"], pod.as_bytes());
    assert!(made.status.success(), "{}", text(&made.stderr));
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/says", "--timeout=180s"]);
    let logs = |options: &[&str]| kubectl.ok(&[&["logs", "says"], options].concat());
    let sorted = |text: &str| {
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort_unstable();
        lines.join(" ")
    };
    eventually("both containers have logged", || {
        let all = sorted(&logs(&["--all-containers"]));
        if all == "one one three three two two" { Ok(()) } else { Err(all) }
    });
    let prefixed = logs(&["--all-containers", "--prefix", "--tail=1"]);
    assert_eq!(sorted(&prefixed), "[pod/says/a] three [pod/says/b] three");
    assert_eq!(logs(&["-c", "a", "--limit-bytes=2"]).len(), 2);
    assert_eq!(sorted(&logs(&["-c", "a", "--since=1h"])), "one three two");
    assert_eq!(logs(&["-c", "a", "--since-time=2100-01-01T00:00:00Z"]), "");
    let timed = logs(&["-c", "a", "--timestamps", "--tail=1"]);
    assert!(timed.starts_with("20") && timed.ends_with("Z three\n"), "{timed}");

    // A line of input makes the container exit. It restarts, and its previous log is kept.
    kubectl.output_with_stdin(&["attach", "-i", "says", "-c", "a"], b"go\n");
    eventually("the previous log can be read", || {
        let output = kubectl.output(&["logs", "says", "-c", "a", "--previous"]);
        let printed = sorted(&text(&output.stdout));
        if printed == "one three two" { Ok(()) } else { Err(format!("{printed} {}", text(&output.stderr))) }
    });
    kubectl.ok(&["delete", "pod", "says"]);
}

fn exit_codes(kubectl: &KubectlWithContext<'_>) {
    let printed = kubectl.output(&["exec", "two", "-c", "tools", "--", "sh", "-c", "echo out; echo err >&2; exit 3"]);
    assert_eq!(text(&printed.stdout), "out\n", "{}", text(&printed.stderr));
    let error = text(&printed.stderr);
    assert!(error.contains("err\n") && error.contains("command terminated with exit code 3"), "{error}");
    assert_eq!(printed.status.code(), Some(3));
    // Without `-c` the first container is used, which has no shell.
    let missing = kubectl.output(&["exec", "two", "--", "sh"]);
    assert!(!missing.status.success());
    // Docker versions differ in whether they reject the exec or let it fail.
    let printed = text(&missing.stdout) + &text(&missing.stderr);
    assert!(printed.contains("executable file not found"), "{printed}");
    let missing = kubectl.output(&["exec", "two", "-c", "none", "--", "sh"]);
    assert!(text(&missing.stderr).contains("container none is not valid for pod two"), "{}", text(&missing.stderr));
}

/// Returns test data with all byte values that is larger than any buffer on the path.
fn bytes() -> Vec<u8> {
    (0..3_000_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}

fn stdin_reaches_a_program(kubectl: &KubectlWithContext<'_>) {
    let repeated = kubectl.output_with_stdin(&["exec", "-i", "two", "-c", "tools", "--", "cat"], &bytes());
    assert!(repeated.status.success(), "{}", text(&repeated.stderr));
    assert!(repeated.stdout == bytes(), "{} bytes came back", repeated.stdout.len());
}

fn files_are_copied(kubectl: &KubectlWithContext<'_>) {
    let there = kubectl.local.dir().join("there");
    let back = kubectl.local.dir().join("back");
    std::fs::write(&there, bytes()).expect("written");
    kubectl.ok(&["cp", &there.display().to_string(), "two:/tmp/copy", "-c", "tools"]);
    kubectl.ok(&["cp", "two:/tmp/copy", &back.display().to_string(), "-c", "tools"]);
    assert!(std::fs::read(&back).expect("a file") == bytes());
}

/// A child process that runs in the background and is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn ports_are_forwarded(kubectl: &KubectlWithContext<'_>) {
    let mut command = kubectl.command(&["port-forward", "service/two", ":80"]);
    let mut forward = ChildGuard(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run kubectl"));
    let mut line = String::new();
    // Keep this pipe open until the end, because kubectl exits when it is closed.
    let mut printed = BufReader::new(forward.0.stdout.take().expect("stdout"));
    printed.read_line(&mut line).expect("a line");
    let address = line.strip_prefix("Forwarding from ").and_then(|line| line.split(' ').next());
    let address = address.unwrap_or_else(|| panic!("{line:?}")).to_owned();
    for _ in 0..3 {
        let mut stream = std::net::TcpStream::connect(&address).expect("kubectl listens");
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").expect("sent");
        let mut page = String::new();
        stream.read_to_string(&mut page).expect("an answer");
        assert!(page.contains("version 1"), "{page:?}");
    }
    drop((forward, printed));
}

fn requests_are_proxied(kubectl: &KubectlWithContext<'_>) {
    for path in ["pods/two/proxy/", "pods/two:8080/proxy/", "services/two/proxy/", "services/two:80/proxy/"] {
        eventually("the proxy answers", || {
            let output = kubectl.output(&["get", "--raw", &format!("/api/v1/namespaces/default/{path}")]);
            let page = text(&output.stdout);
            if page.contains("version 1") { Ok(()) } else { Err(format!("{path}: {page}{}", text(&output.stderr))) }
        });
    }
}

fn exec_process_ends_when_its_client_disconnects(kubectl: &KubectlWithContext<'_>) {
    let id = container(kubectl);
    let sleeps = || count_processes(&id, "sleep 4321");
    let mut command = kubectl.command(&["exec", "two", "-c", "tools", "--", "sh", "-c", "sleep 4321; true"]);
    let client = ChildGuard(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("run kubectl"));
    eventually("it runs", || if sleeps() == 1 { Ok(()) } else { Err("it does not") });
    drop(client);
    eventually("it has ended", || if sleeps() == 0 { Ok(()) } else { Err("it runs") });
}

/// The end of a stream must overtake the input that fills all queues on its way.
fn exec_process_ends_when_its_client_leaves_unread_input(kubectl: &KubectlWithContext<'_>) {
    let id = container(kubectl);
    let sleeps = || count_processes(&id, "sleep 4322");
    let mut command = kubectl.command(&["exec", "-i", "two", "-c", "tools", "--", "sleep", "4322"]);
    command.stdin(std::fs::File::open("/dev/zero").expect("zeros")).stdout(Stdio::null()).stderr(Stdio::null());
    let client = ChildGuard(command.spawn().expect("run kubectl"));
    eventually("it runs", || if sleeps() == 1 { Ok(()) } else { Err("it does not") });
    let mut last = 0;
    eventually("the client has stopped sending", || {
        let now = bytes_written_by(&client.0.id().to_string()).unwrap_or_default();
        let is_blocked = now > 1 << 20 && now == last;
        last = now;
        if is_blocked { Ok(()) } else { Err(format!("{now} bytes")) }
    });
    drop(client);
    eventually("it has ended", || if sleeps() == 0 { Ok(()) } else { Err("it runs") });
}

fn stalled_clients_do_not_block_others(kubectl: &KubectlWithContext<'_>) {
    let clients: Vec<ChildGuard> = (0..8)
        .map(|_| {
            let mut command = kubectl.command(&["exec", "two", "-c", "tools", "--", "cat", "/dev/zero"]);
            // Nobody reads the pipe.
            ChildGuard(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("run kubectl"))
        })
        .collect();
    let id = container(kubectl);
    let mut last = Vec::new();
    eventually("all run, and wait", || {
        let now = bytes_written(&id, "cat /dev/zero");
        let wait = now.len() == clients.len() && now == last;
        last.clone_from(&now);
        if wait { Ok(()) } else { Err(format!("written: {now:?}")) }
    });
    let mut beside =
        ChildGuard(kubectl.command(&["exec", "two", "-c", "tools", "--", "sh", "-c", "exit 7"]).spawn().expect("run"));
    let ended = eventually("another ends", || beside.0.try_wait().ok().flatten().ok_or("it waits"));
    assert_eq!(ended.code(), Some(7));
    drop(clients);
    eventually("all have ended", || {
        let running = count_processes(&id, "cat /dev/zero");
        if running == 0 { Ok(()) } else { Err(format!("{running} run")) }
    });
}

/// Returns the ID of the container `tools`.
fn container(kubectl: &KubectlWithContext<'_>) -> String {
    let path = "jsonpath={.status.containerStatuses[?(@.name==\"tools\")].containerID}";
    kubectl.ok(&["get", "pod", "two", "-o", path]).trim_start_matches("docker://").to_owned()
}

/// Returns the number of processes with this command line in the container.
fn count_processes(id: &str, line: &str) -> usize {
    run("docker", &["top", id]).lines().filter(|program| program.ends_with(line)).count()
}

/// Returns the number of bytes that each process with this command line has written.
fn bytes_written(id: &str, line: &str) -> Vec<u64> {
    let all = run("docker", &["top", id, "-eo", "pid,args"]);
    let pids = all.lines().filter(|program| program.ends_with(line)).filter_map(|line| line.split_whitespace().next());
    pids.filter_map(bytes_written_by).collect()
}

fn bytes_written_by(pid: &str) -> Option<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    io.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok())
}
