//! The lab of the network tests. The test's thread runs in the router's network namespace, and opens sockets inside
//! machines and pods. Each worker's Docker has its firewall.
//!
//! ```text
//! m1 m2 m3  192.0.2.2-4 ─┬─ 192.0.2.1  router  198.51.100.1 ── w3 198.51.100.7
//! w1 w2     192.0.2.5-6 ─┘                                     the API: 192.0.2.9, LoadBalancers: 192.0.2.10-20
//! ```

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use lab::{Backend, Docker, Lab, Machine, ProcessSignal, Role, Spec, Topology};
use nix::sched::{CloneFlags, setns};

use crate::fixtures::pods::{KubectlRunner, READY};
use crate::support::{HACTL, WAIT_TIMEOUT, eventually, run};

/// Time after which a connection or packet counts as dropped. It can be short, because the kernel responds by itself
/// even on a busy machine.
pub const DROP_TIMEOUT: Duration = Duration::from_millis(700);

/// The network namespace of a machine or a pod, with the machine's name or the pod's IP address.
pub struct NetworkNamespace(File, pub String);

impl NetworkNamespace {
    pub fn open(path: &Path, name: &str) -> std::io::Result<Self> {
        Ok(Self(File::open(path)?, name.to_owned()))
    }

    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let entered = || setns(&self.0, CloneFlags::CLONE_NEWNET).map(|()| work()).expect("entered");
        std::thread::scope(|scope| scope.spawn(entered).join().expect("done"))
    }

    /// Listens as soon as the port is free. A child that another thread has forked holds a closed socket until `exec`.
    pub fn listen(&self, port: u16) -> TcpListener {
        eventually("the port is free", || self.within(|| TcpListener::bind(("0.0.0.0", port))))
    }

    pub fn connect(&self, to: &str) -> std::io::Result<TcpStream> {
        self.within(|| TcpStream::connect_timeout(&to.parse().expect("an address"), DROP_TIMEOUT))
    }

    #[track_caller]
    pub fn reach(&self, to: &str) -> TcpStream {
        eventually(&format!("{} reaches {to}", self.1), || self.connect(to))
    }

    /// Sends one ICMP echo request and waits for the reply.
    pub fn ping(&self, address: &str) -> std::io::Result<()> {
        use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
        let raw =
            self.within(|| socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Icmp));
        let socket = std::net::UdpSocket::from(raw?);
        socket.connect((address, 0))?;
        socket.set_read_timeout(Some(DROP_TIMEOUT))?;
        // Type 8, the checksum, and 0 as identifier and sequence number.
        socket.send(&[8, 0, 0xf7, 0xff, 0, 0, 0, 0])?;
        socket.recv(&mut [0; 64]).map(drop)
    }

    /// Waits until connections to `to` are dropped without any response.
    pub fn wait_until_blocked(&self, to: &str) {
        eventually(&format!("{} is blocked from {to}", self.1), || match self.connect(to) {
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    /// Connects to `to`, and returns the source address that `listener` sees.
    pub fn observed_source(&self, to: &str, listener: &TcpListener) -> String {
        let _open = self.reach(to);
        listener.set_nonblocking(true).expect("set");
        eventually(&format!("{to} leads to the listener"), || listener.accept()).1.ip().to_string()
    }
}

/// Sends `GET /` for `host` and returns the body. Any status other than 200 is an error.
pub fn http_get(stream: std::io::Result<TcpStream>, host: &str) -> std::io::Result<String> {
    let mut stream = stream?;
    let mut response = String::new();
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    let body = response.strip_prefix("HTTP/1.1 200").and_then(|rest| rest.split_once("\r\n\r\n"));
    body.map(|(_, body)| body.trim().to_owned()).ok_or_else(|| std::io::Error::other(response.clone()))
}

pub struct NetworkTestLab {
    pub dir: String,
    pub kubectl: KubectlRunner,
    lab: Lab,
}

impl NetworkTestLab {
    /// Starts a cluster of up to three masters and three workers. `settings` are arguments of `init`.
    pub fn up(masters: u8, workers: u8, settings: &[&str]) -> Self {
        Self::up_with_environment(masters, workers, settings, Vec::new())
    }

    /// Like [`Self::up`], with environment variables for all machines.
    pub fn up_with_environment(
        masters: u8,
        workers: u8,
        settings: &[&str],
        environment: Vec<(String, String)>,
    ) -> Self {
        let mut machines = Vec::from_iter((1..=masters).map(|n| Spec::new(&format!("m{n}"), 1 + n, Role::Master)));
        for number in 1..=workers {
            let mut worker = Spec::new(&format!("w{number}"), 4 + number, Role::Node);
            worker.docker = Some(Docker { firewall: true, live_restore: true });
            if number == 3 {
                worker.address = [198, 51, 100, 7].into();
            }
            machines.push(worker);
        }
        let addresses = ["--virtual-ip", "192.0.2.9", "--load-balancer-pool", "192.0.2.10-20"];
        machines[0].arguments = addresses.iter().chain(settings).map(ToString::to_string).collect();

        let lab = Lab::new(Backend::Namespaces, HACTL).expect("a lab");
        lab.start(&Topology { machines, environment, ..Topology::default() }).expect("a cluster");

        let dir = lab.dir().display().to_string();
        let kubeconfig = format!("{dir}/kubeconfig");
        run(HACTL, &["cluster", "kubeconfig", "--data-dir", &format!("{dir}/m1/data"), "-o", &kubeconfig]);
        Self { dir, kubectl: KubectlRunner(kubeconfig.into()), lab }
    }

    /// Returns the handle for a machine's processes and faults.
    pub fn on(&self, machine: &str) -> Arc<Machine> {
        self.lab.machine(machine).expect("a machine")
    }

    pub fn kill_hactl(&self, machine: &str) {
        self.on(machine).signal(ProcessSignal::Kill).expect("hactl exits");
    }

    pub fn start_hactl(&self, machine: &str) {
        self.on(machine).start_hactl().expect("hactl starts");
    }

    /// Runs a script on a machine or on `router`, with the cluster's kubeconfig.
    #[track_caller]
    pub fn sh(&self, machine: &str, script: &str) -> String {
        let mut command =
            if machine == "router" { Command::new("sh") } else { self.on(machine).command("sh").expect("it is on") };
        lab::run(command.args(["-ec", script]).env("KUBECONFIG", &self.kubectl.0)).expect("the script succeeds")
    }

    pub fn machine(&self, name: &str) -> NetworkNamespace {
        NetworkNamespace(File::open(format!("{}/{name}/net", self.dir)).expect("a machine"), name.to_owned())
    }

    /// Waits until the pod is ready, and returns its network namespace.
    pub fn pod(&self, namespace: &str, name: &str) -> NetworkNamespace {
        let pod = format!("-n {namespace} pod/{name}");
        self.kubectl.wait_for(&pod, READY, "True");
        let output =
            self.kubectl.get(&pod, "{.spec.nodeName} {.status.podIP} {.status.containerStatuses[0].containerID}");
        let [node, address, id] = Vec::from_iter(output.split(' '))[..] else { panic!("{output}") };
        let process =
            self.sh(node, &format!("docker inspect -f '{{{{.State.Pid}}}}' {}", id.trim_start_matches("docker://")));
        NetworkNamespace(File::open(format!("/proc/{process}/ns/net")).expect("it runs"), address.to_owned())
    }

    /// Returns the machine to which the router currently sends this floating address.
    pub fn holder(&self, address: &str) -> String {
        let hardware = format!("$(ip neighbour show {address} | cut -d' ' -f5)");
        self.sh("router", &format!("bridge fdb show br near | grep \"^{hardware} \" | cut -d' ' -f3"))
    }
}

impl Drop for NetworkTestLab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let objects = self.kubectl.try_run("get nodes,pods,services -A -o wide --request-timeout=5s", &[]);
            eprintln!("{}", objects.unwrap_or_else(|error| error));
        }
    }
}
