//! Tests masters that have only IPv6 addresses, and adding IPv6 ranges to their cluster.

use std::net::{Ipv6Addr, SocketAddr};
use std::process::{Child, Command, Output, Stdio};

use problem::Code;
use serde_json::Value;
use tokio::net::TcpSocket;

use crate::support::status::Status;
use crate::support::{HACTL, eventually, text};

const PODS: &str = "cluster-cidr=198.18.0.0/16,2001:db8:1::/56";
const SERVICES: &str = "service-cluster-ip-range=198.19.0.0/17,2001:db8:2::/112";

/// A master on `[::1]`.
struct Master {
    dir: tempfile::TempDir,
    /// Reserves the API port and the peer port.
    ports: [TcpSocket; 2],
    child: Option<Child>,
}

impl Master {
    /// Starts `hactl cluster` with the arguments of `init` or `join`.
    fn install(name: &str, arguments: &[&str]) -> Self {
        let ports = std::array::from_fn(|_| {
            let socket = TcpSocket::new_v6().expect("a socket");
            socket.bind((Ipv6Addr::LOCALHOST, 0).into()).expect("a port");
            socket.set_reuseaddr(true).expect("SO_REUSEADDR");
            socket
        });
        let mut master = Self { dir: tempfile::tempdir().expect("dir"), ports, child: None };

        let api = format!("--listen-api={}", master.address(0));
        let peer = format!("--listen-peer={}", master.address(1));
        let flags = ["--foreground", "--advertise=::1", "--node-name", name, &api, &peer];
        master.restart(&[&["cluster"][..], arguments, &flags[..]].concat());
        master
    }

    fn address(&self, index: usize) -> SocketAddr {
        self.ports[index].local_addr().expect("an address")
    }

    fn restart(&mut self, arguments: &[&str]) {
        self.stop();
        let log = std::fs::File::create(self.dir.path().join("log")).expect("a file");
        let mut command = Command::new(HACTL);
        command.args(arguments).arg("--data-dir").arg(self.dir.path().join("data")).env_remove("KUBECONFIG");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a descriptor")).stderr(log);
        self.child = Some(command.spawn().expect("run hactl"));
    }

    fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn log(&self) -> String {
        text(&std::fs::read(self.dir.path().join("log")).expect("the log"))
    }

    fn wait_for_line(&self, wanted: &str) -> String {
        eventually(wanted, || {
            let log = self.log();
            let line = log.split_inclusive('\n').find(|line| line.contains(wanted) && line.ends_with('\n'));
            line.map(str::to_owned).ok_or_else(|| log.clone())
        })
    }

    /// Runs a command with this master's kubeconfig.
    fn hactl(&self, arguments: &[&str]) -> Output {
        let kubeconfig = self.dir.path().join("data/admin.kubeconfig");
        Command::new(HACTL).args(arguments).env("KUBECONFIG", kubeconfig).output().expect("run hactl")
    }

    /// Repeats a command with this master's kubeconfig until its JSON output is as expected.
    fn wait_for(&self, what: &str, arguments: &[&str], is_expected: impl Fn(&Value) -> bool) {
        eventually(what, || {
            let output = self.hactl(&[arguments, &["-o", "json"]].concat());
            match serde_json::from_slice::<Value>(&output.stdout) {
                Ok(value) if is_expected(&value) => Ok(()),
                _ => Err([text(&output.stdout), text(&output.stderr), self.log()].concat()),
            }
        });
    }

    /// Waits for this many reachable `voters`, of which `outdated` have other ranges in their own settings.
    fn wait_for_masters(&self, voters: usize, outdated: usize) {
        self.wait_for(&format!("{voters} voters, {outdated} outdated"), &["cluster", "status"], |status| {
            let report = Status::parse(&status.to_string()).expect("a status");
            let misconfigured = report.with_code(Code::SettingIgnored);
            let members = status["members"].as_array().into_iter().flatten();
            members.filter(|member| member["voter"] == true && member["reachable"] == true).count() == voters
                && misconfigured.filter(|problem| problem.message.contains("cluster-cidr")).count() == outdated
        });
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        self.stop();
    }
}

#[test]
fn masters_join_over_ipv6_and_agree_on_ranges_that_are_added_later() {
    let one =
        Master::install("one", &["init", "--cluster-cidr=198.18.0.0/16", "--service-cluster-ip-range=198.19.0.0/17"]);
    let address = one.address(0).to_string();
    let command = one.wait_for_line(&format!("hactl cluster join '{address}' --master"));
    let token = command.split_whitespace().last().expect("a token");
    let join = ["join", &address, "--master", "--token", token];
    let mut two = Master::install("two", &join);
    two.wait_for_masters(2, 0);

    let added = one.hactl(&["settings", "set", PODS, SERVICES]);
    assert!(added.status.success(), "{}", text(&added.stderr));
    let three = Master::install("three", &["join", &two.address(0).to_string(), "--master", "--token", token]);
    three.wait_for_masters(3, 0);

    let other = "cluster-cidr=198.18.0.0/16,2001:db8:3::/56";
    let rejection = text(&three.hactl(&["settings", "set", other]).stderr);
    assert!(rejection.contains("fixed it at 198.18.0.0/16,2001:db8:1::/56"), "{rejection}");
    two.restart(&["run", &format!("--{other}")]);
    two.wait_for_masters(3, 1);
    two.wait_for("the IPv6 range is published", &["get", "servicecidrs"], |list| {
        list["items"][0]["spec"]["cidrs"][1] == "2001:db8:2::/112"
    });
}
