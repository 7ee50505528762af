//! The data path outlives `hactl run`: clients notice no restart, crash, upgrade or stop of it.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;

use super::gateway::GATEWAY;
use super::lab::{NetworkNamespace, NetworkTestLab, http_get};
use crate::fixtures::pods::READY;
use crate::support::{HACTL, WAIT_TIMEOUT, eventually};

const OBJECTS: &str = include_str!("restarts.yaml");
const WORKERS: [&str; 2] = ["w1", "w2"];
/// The floating address of the Ingress proxy, which the first LoadBalancer Service gets.
const INGRESS: &str = "192.0.2.10";
/// How many times each client must succeed after each disruption.
const ROUNDS: usize = 10;
const CLIENT_PAUSE: Duration = Duration::from_millis(10);

/// Returns a query for the A record of a Service in `default`.
fn encode_query(service: &str) -> Vec<u8> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [service, "default", "svc", "cluster", "local", ""] {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);
    query
}

/// Sends one query from a new port. It is never retried.
fn send_query(dns: &str, service: &str) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    socket.connect((dns, 53))?;
    socket.send(&encode_query(service)).map(|_| socket)
}

/// Expects the address 10.96.0.`last`.
fn receive_response(socket: io::Result<UdpSocket>, last: u8) -> io::Result<()> {
    let mut response = [0; 512];
    let length = socket?.recv(&mut response)?;
    match response[..length].ends_with(&[10, 96, 0, last]) {
        true => Ok(()),
        false => Err(io::Error::other(format!("unexpected response {:?}", &response[..length]))),
    }
}

/// A network client that repeats one request until it is stopped, and records every failure.
struct RepeatingClient<'a> {
    name: &'static str,
    from: &'a NetworkNamespace,
    request: Box<dyn Fn() -> io::Result<()> + Sync + 'a>,
    successes: AtomicUsize,
    failures: Mutex<Vec<String>>,
}

impl<'a> RepeatingClient<'a> {
    fn new(name: &'static str, from: &'a NetworkNamespace, request: impl Fn() -> io::Result<()> + Sync + 'a) -> Self {
        eventually(name, || from.within(&request));
        Self { name, from, request: Box::new(request), successes: 0.into(), failures: Mutex::default() }
    }

    fn run(&self, stop: &AtomicBool) {
        self.from.within(|| {
            while !stop.load(Ordering::Relaxed) {
                let started = jiff::Timestamp::now();
                match (self.request)() {
                    Ok(()) => drop(self.successes.fetch_add(1, Ordering::Relaxed)),
                    Err(error) => {
                        let failure = format!("{error:?} from {started} to {}", jiff::Timestamp::now());
                        println!("{}: {failure}", self.name);
                        self.failures.lock().push(failure);
                    }
                }
                std::thread::sleep(CLIENT_PAUSE);
            }
        });
    }

    /// Waits for further successes, and asserts that nothing has failed so far.
    fn assert_unharmed(&self, step: &str) {
        let target = self.successes.load(Ordering::Relaxed) + ROUNDS;
        eventually(self.name, || {
            let failures = self.failures.lock().clone();
            assert!(failures.is_empty(), "{step}: {} failed: {failures:?}", self.name);
            (self.successes.load(Ordering::Relaxed) >= target).then_some(()).ok_or("too few requests")
        });
    }
}

/// Stops the clients also when the test panics.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A response through the Ingress that does not end: the test is both its client and the pod that sends it.
struct StreamingIngressResponse {
    client: TcpStream,
    server: TcpStream,
}

impl StreamingIngressResponse {
    fn begin(router: &NetworkNamespace, pod: &NetworkNamespace) -> Self {
        let listener = pod.listen(90);
        let mut client = router.reach(&format!("{INGRESS}:80"));
        client.write_all(b"GET / HTTP/1.1\r\nHost: open.example\r\n\r\n").expect("sent");
        listener.set_nonblocking(true).expect("set");
        let (mut server, _) = eventually("the request arrives", || listener.accept());
        read_through(&mut server, "\r\n\r\n");
        server.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n").expect("sent");
        Self { client, server }
    }

    fn assert_open(&mut self, step: &str) {
        self.server.write_all(step.as_bytes()).expect(step);
        read_through(&mut self.client, step);
    }
}

fn read_through(stream: &mut TcpStream, end: &str) {
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
    let mut read = Vec::new();
    let mut byte = [0];
    while !read.ends_with(end.as_bytes()) {
        stream.read_exact(&mut byte).unwrap_or_else(|error| panic!("the connection broke before {end:?}: {error}"));
        read.push(byte[0]);
    }
}

/// Returns the pids of a machine's dataplane processes.
fn dataplanes(lab: &NetworkTestLab, machine: &str) -> Vec<Pid> {
    let wanted = format!("hactl-dataplane\0dataplane\0--data-dir\0{}/{machine}/data\0", lab.dir);
    let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
    let found =
        processes.filter(|entry| std::fs::read(entry.path().join("cmdline")).is_ok_and(|is| is == wanted.as_bytes()));
    found.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw).collect()
}

fn only_dataplane(lab: &NetworkTestLab, machine: &str) -> Pid {
    eventually("one dataplane runs", || match dataplanes(lab, machine)[..] {
        [pid] => Ok(pid),
        ref all => Err(format!("{all:?}")),
    })
}

/// Returns the pid of the edge process of a dataplane, once it has dropped its privileges.
fn confined_edge(dataplane: Pid) -> Pid {
    let parent = format!("PPid:\t{dataplane}\n");
    let expected =
        ["Name:\thactl-edge", &parent, "Uid:\t65529\t65529\t65529", "CapPrm:\t0000000000000000", "Seccomp:\t2"];
    eventually("an edge runs without privileges", || {
        let found = std::fs::read_dir("/proc").expect("/proc").flatten().find(|entry| {
            let status = std::fs::read_to_string(entry.path().join("status")).unwrap_or_default();
            expected.iter().all(|line| status.contains(line)) && !status.contains("State:\tZ")
        });
        found.and_then(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw).ok_or("none")
    })
}

/// Checks that a killed or hung edge is replaced, while DNS goes on and the Ingress's clients wait.
fn the_edge_fails_alone(lab: &NetworkTestLab, lookup: impl Fn() -> io::Result<()> + Sync) {
    let dataplane = only_dataplane(lab, "w2");
    let killed = confined_edge(dataplane);
    kill(killed, Signal::SIGKILL).expect("signalled");
    await_exit(killed);
    http_get(lab.machine("router").connect("192.0.2.6:80"), "web.example").expect("the next edge responds");

    let hung = confined_edge(dataplane);
    freeze(hung);
    lab.machine("w2").within(&lookup).expect("DNS does not wait for the edge");
    http_get(lab.machine("router").connect("192.0.2.6:80"), "web.example").expect("a hung edge is replaced");
    await_exit(hung);
    assert_eq!(only_dataplane(lab, "w2"), dataplane);
    lab.kubectl.wait_for_output("describe node w2", "restarting the edge process");
}

/// Waits until the last thread has exited, and so the process's sockets are closed.
fn await_exit(pid: Pid) {
    let is_zombie = |status: String| status.contains("State:\tZ") && status.contains("Threads:\t1\n");
    eventually("the process exits", || {
        std::fs::read_to_string(format!("/proc/{pid}/status")).ok().is_none_or(is_zombie).then_some(()).ok_or(pid)
    });
}

/// Sends SIGSTOP and waits until all threads have stopped. Until then, one could still take a query from a socket.
fn freeze(pid: Pid) {
    kill(pid, Signal::SIGSTOP).expect("signalled");
    eventually("all threads stop", || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process exists").flatten();
        let mut statuses = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
        statuses.all(|status| status.contains("State:\tT")).then_some(()).ok_or(pid)
    });
}

fn hactl_pid(lab: &NetworkTestLab, machine: &str) -> Pid {
    Pid::from_raw(lab.on(machine).hactl_pid().expect("hactl runs").cast_signed())
}

fn stop(lab: &NetworkTestLab, machines: &[&str], signal: Signal) {
    let pids = Vec::from_iter(machines.iter().map(|machine| hactl_pid(lab, machine)));
    pids.iter().for_each(|pid| kill(*pid, signal).expect("signalled"));
    pids.into_iter().for_each(await_exit);
}

/// Starts workers and waits until they have written their rules again.
fn start(lab: &NetworkTestLab, workers: &[&str], program: &str) {
    let starts = |worker: &str| {
        std::fs::read_to_string(format!("{}/{worker}/hactl.log", lab.dir))
            .expect("a log")
            .matches("proxy started")
            .count()
    };
    let before = Vec::from_iter(workers.iter().map(|worker| starts(worker)));
    for worker in workers {
        lab.on(worker).set_program(program);
        lab.start_hactl(worker);
    }
    for (worker, before) in workers.iter().zip(before) {
        eventually("the proxy runs", || (starts(worker) > before).then_some(()).ok_or(worker));
    }
}

#[test]
#[ignore = "run by `make test-long SUITE=recovery`"]
fn lookups_and_connections_survive_restarts_an_upgrade_and_a_stop_of_hactl() {
    let lab = &NetworkTestLab::up(1, 2, &["--ingress-access-log", "on"]);
    lab.sh("router", &format!("{HACTL} cluster enable gateway-api"));
    lab.kubectl.apply(OBJECTS);
    let pod = &lab.pod("default", "a");
    let router = &lab.machine("router");
    let w1 = &lab.machine("w1");
    let dns = &lab.kubectl.get("-n kube-system service/kube-dns", "{.spec.clusterIP}");
    let get = |address: &'static str| move || http_get(TcpStream::connect(address), "web.example").map(drop);
    let clients = [
        RepeatingClient::new("DNS", pod, || receive_response(send_query(dns, "web"), 20)),
        RepeatingClient::new("a ClusterIP", pod, get("10.96.0.20:80")),
        RepeatingClient::new("kubernetes.default", pod, || TcpStream::connect("10.96.0.1:443").map(drop)),
        RepeatingClient::new("the Ingress of a node", router, get("192.0.2.6:80")),
        RepeatingClient::new("the Ingress at its floating address", router, get("192.0.2.10:80")),
        RepeatingClient::new("a Gateway", router, get(GATEWAY)),
        RepeatingClient::new("a NodePort on loopback", w1, get("127.0.0.1:30090")),
        RepeatingClient::new("a health check port", router, get("192.0.2.5:30093")),
        RepeatingClient::new("a hostPort", router, get("192.0.2.5:8081")),
    ];
    eventually("the Gateway's requests are logged with their client's address", || {
        let path = format!("{}/{}/data/proxy/access.log", lab.dir, lab.holder("192.0.2.18"));
        let log = std::fs::read_to_string(path).unwrap_or_default();
        let is_expected = |line: &str| line.contains("httproute/default/web") && line.contains(r#""192.0.2.1""#);
        if log.lines().any(is_expected) { Ok(()) } else { Err(log) }
    });
    let mut response = StreamingIngressResponse::begin(router, pod);
    let stopped = AtomicBool::new(false);
    let holder = lab.holder(INGRESS);
    let first = WORKERS.map(|worker| only_dataplane(lab, worker));
    let upgraded = &format!("{}/hactl-upgraded", lab.dir);
    std::fs::copy(HACTL, upgraded).expect("copied");

    std::thread::scope(|scope| {
        let _stop = StopGuard(&stopped);
        for client in &clients {
            scope.spawn(|| client.run(&stopped));
        }
        let mut check = |step: &str| {
            clients.iter().for_each(|client| client.assert_unharmed(step));
            response.assert_open(step);
            assert_eq!(lab.holder(INGRESS), holder, "{step}");
        };
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            stop(lab, &WORKERS, signal);
            check(&format!("after {signal}"));
            start(lab, &WORKERS, HACTL);
            check(&format!("restarted after {signal}"));
        }

        stop(lab, &[&holder], Signal::SIGKILL);
        lab.kubectl.wait_for(&format!("node/{holder}"), READY, "Unknown");
        check("a node is Unknown");
        start(lab, &[&holder], HACTL);
        check("the node is back");

        // No master can update the network state, and the checkpoint is older than what the node serves.
        lab.sh("w1", &format!("cp {0}/w1/data/proxy/feed {0}/w1/old-feed", lab.dir));
        lab.kubectl.run("expose pod a --name late --port 80 --target-port 8080 --cluster-ip 10.96.0.21", &[]);
        let reach_late_service =
            || pod.within(|| receive_response(send_query(dns, "late"), 21).and_then(|()| get("10.96.0.21:80")()));
        eventually("the new Service works", reach_late_service);
        stop(lab, &["m1", "w1", "w2"], Signal::SIGKILL);
        check("everything is stopped");
        lab.sh("w1", &format!("cp {0}/w1/old-feed {0}/w1/data/proxy/feed", lab.dir));
        start(lab, &WORKERS, HACTL);
        check("restarted without a master");
        reach_late_service().expect("the view was not rolled back");
        assert_eq!(WORKERS.map(|worker| only_dataplane(lab, worker)), first, "they were adopted");
        lab.start_hactl("m1");

        stop(lab, &WORKERS, Signal::SIGTERM);
        start(lab, &WORKERS, upgraded);
        for (worker, old) in WORKERS.into_iter().zip(first) {
            eventually("a new dataplane runs", || {
                dataplanes(lab, worker).into_iter().find(|pid| *pid != old).ok_or(worker)
            });
        }
        first.into_iter().zip(WORKERS).filter(|(_, worker)| *worker != holder).for_each(|(old, _)| await_exit(old));
        check("upgraded");
    });
    for client in &clients {
        println!("{}: {} requests, none failed", client.name, client.successes.load(Ordering::Relaxed));
    }
    drop(response);
    first.into_iter().for_each(await_exit);
    the_edge_fails_alone(lab, || receive_response(send_query(dns, "web"), 20));

    // Traffic that arrives while no dataplane serves waits in the sockets that `hactl run` holds.
    let parent = hactl_pid(lab, "w1");
    let killed = only_dataplane(lab, "w1");
    freeze(parent);
    kill(killed, Signal::SIGKILL).expect("signalled");
    await_exit(killed);
    let query = pod.within(|| send_query(dns, "web"));
    let connection = router.connect("192.0.2.5:80");
    kill(parent, Signal::SIGCONT).expect("signalled");
    receive_response(query, 20).expect("the next dataplane responds");
    http_get(connection, "web.example").expect("the next dataplane responds");

    let hung = only_dataplane(lab, "w1");
    freeze(hung);
    pod.within(|| receive_response(send_query(dns, "web"), 20)).expect("a hung dataplane is replaced");
    await_exit(hung);

    // With both processes dead, other nodes answer. The kernel refuses one attempt, and resolvers make at least two.
    eventually("w1 knows a Ready peer", || {
        lab.sh("w1", "nft list ruleset").contains("numgen inc").then_some(()).ok_or("none")
    });
    let reused = pod.within(|| send_query(dns, "web")).expect("sent");
    receive_response(reused.try_clone(), 20).expect("the last dataplane responds");
    let last = only_dataplane(lab, "w1");
    stop(lab, &["w1"], Signal::SIGKILL);
    kill(last, Signal::SIGKILL).expect("signalled");
    await_exit(last);
    let attempt = || receive_response(send_query(dns, "web"), 20);
    pod.within(|| attempt().or_else(|_| attempt())).expect("the retry reaches another node");
    for from in [pod, w1] {
        (0..ROUNDS).try_for_each(|_| from.within(attempt)).expect("another node responds");
        from.connect(&format!("{dns}:53")).expect("another node accepts TCP");
    }
    start(lab, &["w1"], HACTL);
    reused.send(&encode_query("web")).expect("sent");
    receive_response(Ok(reused), 20).expect("a flow to the dead dataplane moves to the new one");
    let down = lab.sh("w1", "nft list ruleset | sed -n '/set dns-down/,/}/p'");
    assert!(down.contains("dns-down") && !down.contains("elements"), "the fallback has ended: {down}");
    pod.within(attempt).expect("the new dataplane responds");

    let edge = confined_edge(only_dataplane(lab, "w2"));
    lab.sh("w2", &format!("{HACTL} cluster leave --force --data-dir {}/w2/data", lab.dir));
    assert_eq!(dataplanes(lab, "w2"), []);
    await_exit(edge);
}
