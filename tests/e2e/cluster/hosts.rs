//! hactl beside host firewalls and through an upgrade of Docker, on two systemd machines of the lab.
//!
//! These tests take several minutes, so only `make test-long SUITE=hosts` runs them.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;

use lab::{Backend, Lab, Machine, Role, Spec};
use problem::{Code, Subject};

use crate::support::status::Status;
use crate::support::{HACTL, eventually, kubectl_default};

const OBJECTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/hosts.yaml");
const MACHINES: [u8; 2] = [1, 2];
pub const ENABLE_UFW: &str = "for port in 6443/tcp 6444/tcp 8472/udp; do ufw allow $port; done; ufw --force enable";
/// Imports an image whose web server responds with the machine's name, and runs the same server on port 9999 of the
/// host.
const PROVISION: &str = "mkdir -p /image/bin /image/www; cp /opt/busybox /image/bin; hostname >/image/www/index.html
    chroot /image /bin/busybox --install -s /bin; tar -C /image -c . | docker import - hactl.local/busybox:1
    systemd-run /opt/busybox httpd -f -p 9999 -h /image/www";

/// Two machines of the systemd lab. Machine 1 is the master, and both are nodes.
struct FirewallTestHosts {
    lab: Lab,
}

impl FirewallTestHosts {
    fn boot(flavours: [&'static str; 2]) -> Self {
        let lab = Lab::new(Backend::Systemd, HACTL).expect("a lab");
        let archive = lab::images("stable").expect("the images").join("postgres.tar");
        lab::run(Command::new("tar").arg("-xf").arg(archive).arg("./usr/bin/busybox").current_dir(lab.dir()))
            .expect("unpacked");
        lab.provide(&lab.dir().join("usr/bin/busybox"), "/opt/busybox").expect("provided");
        lab.provide(HACTL.as_ref(), "/usr/local/bin/hactl").expect("provided");

        for (number, flavour) in MACHINES.into_iter().zip(flavours) {
            let spec = Spec { flavour, ..Spec::new(&format!("m{number}"), number, Role::Combined) };
            lab.add(spec).expect("a machine").sh(PROVISION).expect("provisioned");
        }
        Self { lab }
    }

    fn install(&self, pod_network: &str) {
        self.machine(1).init(&[format!("--pod-network={pod_network}")]).expect("a cluster");
        self.machine(2).join(&self.machine(1), Role::Node, &[]).expect("joined");
        eventually("the objects are created", || self.kubectl(&["apply", "-f", OBJECTS]));
    }

    fn machine(&self, number: u8) -> Arc<Machine> {
        self.lab.machine(&format!("m{number}")).expect("a machine")
    }

    fn try_sh(&self, machine: u8, script: &str) -> Result<String, String> {
        self.machine(machine).sh(script).map_err(|error| format!("{error:#}"))
    }

    #[track_caller]
    fn sh(&self, machine: u8, script: &str) -> String {
        self.try_sh(machine, script).expect("the script succeeds")
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(kubectl_default());
        command.env("KUBECONFIG", self.machine(1).data_dir().join("admin.kubeconfig")).env("HOME", self.lab.dir());
        lab::run(command.args(arguments)).map_err(|error| format!("{error:#}"))
    }

    /// Returns a field of the pod of a DaemonSet on a machine.
    fn pod(&self, app: &str, machine: u8, field: &str) -> Result<String, String> {
        let node = format!("--field-selector=spec.nodeName=m{machine}");
        let output = format!("jsonpath={{.items[0].{field}}}");
        self.kubectl(&["get", "pods", "-l", &format!("app={app}"), &node, "-o", &output])
    }

    /// Requests a page from outside the cluster.
    fn curl(&self, machine: u8, port: u16) -> Result<String, String> {
        let url = format!("http://192.0.2.{machine}:{port}");
        lab::run(Command::new("curl").args(["-fsS", "-m", "3", "--noproxy", "*", &url]))
            .map_err(|error| format!("{error:#}"))
    }

    /// Checks every path from and through one machine once.
    fn check_traffic(&self, machine: u8) -> Result<(), String> {
        let other = 3 - machine;
        let web = self.pod("web", other, "status.podIP")?;
        let isolated = self.pod("isolated", other, "status.podIP")?;
        let from_pod = format!(
            "timeout 5 nc kubernetes.default 443 </dev/null
             timeout 5 wget -qO- http://{web}:8080
             timeout 5 wget -qO- http://web
             if timeout 1 wget -qO- http://{isolated}:8080; then echo the policy is not enforced; exit 1; fi"
        );
        self.kubectl(&["exec", &self.pod("web", machine, "metadata.name")?, "--", "sh", "-exc", &from_pod])?;
        self.try_sh(other, &format!("curl -fsS -m 3 http://{isolated}:8080"))?;
        // Nodes ping each other's pods to tell a silent kubelet from a dead machine.
        self.try_sh(
            machine,
            &format!("/opt/busybox ping -c 1 -W 2 {isolated}; /opt/busybox ping -c 1 -W 2 192.0.2.{other}"),
        )?;
        self.curl(machine, 8081)?;
        for port in [80, 30080] {
            let responders = (0..12).map(|_| self.curl(machine, port)).collect::<Result<BTreeSet<_>, _>>()?;
            if responders.len() != MACHINES.len() {
                return Err(format!("only {responders:?} responded at port {port} of m{machine}"));
            }
        }
        Ok(())
    }

    fn await_traffic(&self, situation: &str) {
        for machine in MACHINES {
            eventually(&format!("traffic on m{machine} {situation}"), || self.check_traffic(machine));
        }
        println!("traffic flows {situation}");
    }

    /// Runs a script on both machines, and waits until all traffic flows.
    fn survives(&self, script: &str) {
        for machine in MACHINES {
            self.sh(machine, script);
        }
        self.await_traffic(&format!("after `{script}`"));
    }

    fn assert_host_service_is_closed(&self) {
        for machine in MACHINES {
            let request = format!("curl -fsS -m 2 http://192.0.2.{machine}:9999");
            self.sh(machine, &request);
            assert!(self.curl(machine, 9999).is_err(), "m{machine} is open to the network");
            assert!(self.try_sh(3 - machine, &request).is_err(), "m{machine} is open to the other node");
        }
    }

    fn await_healthy_status(&self) {
        eventually("a healthy status", || {
            let status = self.try_sh(1, "hactl cluster status")?;
            if status.contains("Nothing is wrong") { Ok(()) } else { Err(status) }
        });
    }

    fn assert_leave_removes_exceptions(&self) {
        self.sh(2, "hactl cluster leave --force");
        let remains = "(nft list ruleset; iptables-legacy-save; ls -R /etc/firewalld) | grep hactl || true";
        assert_eq!(self.sh(2, remains), "");
    }
}

impl Drop for FirewallTestHosts {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for machine in MACHINES {
                let state = self.try_sh(machine, "journalctl -n 40 -u hactl -o cat; nft list tables; iptables-save");
                eprintln!("m{machine}:\n{}", state.unwrap_or_else(|error| error));
            }
        }
    }
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn pods_work_behind_ufw_nftables_and_iptables() {
    let hosts = FirewallTestHosts::boot(["stable", "newer"]);
    hosts.sh(1, ENABLE_UFW);
    hosts.install("vxlan");
    hosts.await_traffic("with ufw on one machine");
    hosts.survives(ENABLE_UFW);
    hosts.assert_host_service_is_closed();
    hosts.survives("ufw default reject incoming; ufw reload; iptables -I INPUT -p icmp -j DROP");
    hosts.survives("ufw allow out 6443/tcp; ufw allow out 8472/udp; ufw default deny outgoing");
    hosts.survives("sysctl -w net.ipv4.conf.all.rp_filter=1 net.ipv4.ip_forward=0; systemctl restart systemd-networkd");
    hosts.survives(
        r#"echo '{"icc": false, "userland-proxy": false}' >/etc/docker/daemon.json; systemctl restart docker"#,
    );
    hosts.survives("ufw disable; iptables -F; iptables -P FORWARD DROP");
    hosts.survives(
        "cat >/etc/nftables.conf <<END
flush ruleset
table inet filter {
    chain input {
        type filter hook input priority 0; policy drop
        iifname lo accept; ct state established accept; tcp dport 6443 accept; udp dport 8472 accept
    }
    chain forward { type filter hook forward priority -10; policy drop; }
}
END
systemctl restart nftables",
    );
    hosts.assert_host_service_is_closed();
    hosts.kubectl(&["delete", "pods", "--all"]).expect("deleted");
    hosts.await_traffic("with new pods, although Docker's chains were deleted");
    hosts.survives("iptables-legacy -P FORWARD DROP");
    hosts.await_healthy_status();
    hosts.assert_leave_removes_exceptions();
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn pods_work_behind_firewalld() {
    let hosts = FirewallTestHosts::boot(["stable", "newer"]);
    for machine in MACHINES {
        hosts.sh(
            machine,
            "systemctl stop docker.socket docker; firewall-offline-cmd --add-port=6443/tcp --add-port=8472/udp
             systemctl start firewalld docker; firewall-cmd --add-port=1234/tcp",
        );
    }
    hosts.install("auto");
    hosts.await_traffic("with firewalld");
    eventually("the runtime setting is restored", || hosts.try_sh(1, "firewall-cmd --query-port=1234/tcp"));
    hosts.assert_host_service_is_closed();
    hosts.survives("firewall-cmd --reload");
    hosts.survives("systemctl restart firewalld");
    hosts.survives(
        r#"echo '{"iptables": false}' >/etc/docker/daemon.json
           systemctl stop docker.socket docker; systemctl restart firewalld; systemctl start docker"#,
    );
    hosts.assert_host_service_is_closed();
    hosts.await_healthy_status();
    hosts.sh(2, "hactl cluster leave --force");
    let remains = "(firewall-cmd --get-active-zones; firewall-cmd --get-active-policies; ls -R /etc/firewalld) | grep hactl || true";
    assert_eq!(hosts.sh(2, remains), "");
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn pods_stay_reachable_when_docker_is_upgraded() {
    let hosts = FirewallTestHosts::boot(["stable", "stable"]);
    hosts.sh(2, r#"echo '{"live-restore": false}' >/etc/docker/daemon.json"#);
    hosts.install("auto");
    eventually("a note about m2", || hosts.try_sh(1, "hactl cluster status | grep 'live-restore is off'"));
    hosts.await_healthy_status();
    hosts.await_traffic("with Docker 26");
    let container = || hosts.pod("web", 1, "status.containerStatuses[0].containerID").expect("a pod");
    let before = container();
    for machine in MACHINES {
        hosts.machine(machine).upgrade_docker().expect("upgraded");
        assert!(!hosts.sh(machine, "docker version -f '{{.Server.Version}}'").starts_with("26."));
    }
    hosts.await_traffic("after the upgrade");
    assert_eq!(container(), before, "live-restore keeps the container");

    // Docker protects the new pods of a network that its older version has created.
    hosts.kubectl(&["delete", "pods", "--all"]).expect("deleted");
    hosts.await_traffic("with new pods");
    assert!(hosts.sh(1, "iptables -t raw -S").contains("-j DROP"));

    hosts.sh(2, "ip route add 10.0.0.0/8 via 192.0.2.254; docker network create --subnet 10.96.200.0/24 other");
    eventually("the overlap is reported", || {
        let status = Status::parse(&hosts.try_sh(1, "hactl cluster status -o json")?)?;
        status.find(Code::NetworkOverlap, &Subject::node("m2"), &["10.96.200.0/24 on the interface br-"])
    });
    hosts.sh(2, "docker network rm other");
    hosts.await_healthy_status();
    hosts.assert_leave_removes_exceptions();
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn a_restart_fails_with_invalid_settings_and_needs_neither_masters_nor_docker() {
    let hosts = FirewallTestHosts::boot(["stable", "newer"]);
    hosts.install("auto");
    for machine in MACHINES {
        hosts.sh(machine, "hactl settings check && echo 'max-pods: many' >/etc/hactl/hactl.yaml");
        assert!(hosts.try_sh(machine, "hactl settings check").is_err());
        hosts.sh(machine, "status=0; timeout 60 systemctl restart hactl || status=$?; test $status = 1");
    }
    for machine in [2, 1] {
        hosts.sh(machine, "systemctl stop docker.socket docker && rm /etc/hactl/hactl.yaml");
        hosts.sh(machine, "timeout 60 systemctl restart hactl");
    }
}
