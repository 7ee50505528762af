//! hactl beside host firewalls and through an upgrade of Docker, on two machines of `tests/systemd-lab`.
//!
//! These tests take several minutes, so only `make test-hosts` runs them.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use crate::support::{HACTL, eventually, kubectl_default, run, text};

const LAB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd-lab");
const OBJECTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/hosts.yaml");
const MACHINES: [u8; 2] = [1, 2];
const ENABLE_UFW: &str = "for port in 6443/tcp 6444/tcp 8472/udp; do ufw allow $port; done; ufw --force enable";
/// Imports an image whose web server responds with the machine's name, and runs the same server on port 9999 of the
/// host.
const PROVISION: &str = "mkdir -p /image/bin /image/www; cp /opt/busybox /image/bin; hostname >/image/www/index.html
    chroot /image /bin/busybox --install -s /bin; tar -C /image -c . | docker import - hactl.local/busybox:1
    systemd-run /opt/busybox httpd -f -p 9999 -h /image/www";

/// Two machines of the systemd lab. Machine 1 is the master, and both are nodes.
struct FirewallTestHosts {
    dir: tempfile::TempDir,
}

impl FirewallTestHosts {
    fn boot(flavours: [&str; 2]) -> Self {
        let hosts = Self { dir: tempfile::tempdir().expect("a directory") };
        let files = r#"mkdir -p "$0/files/opt" "$0/files/usr/local/bin"; cp "$1" "$0/files/usr/local/bin/hactl"
                       tar -C "$0/files/opt" --strip-components 3 -xf "$("$2-image")/postgres.tar" ./usr/bin/busybox"#;
        run("sh", &["-ec", files, hosts.dir(), HACTL, LAB]);
        for (machine, flavour) in MACHINES.into_iter().zip(flavours) {
            run(LAB, &["on", hosts.dir(), &machine.to_string(), flavour]);
            hosts.sh(machine, PROVISION);
        }
        hosts
    }

    fn install(&self, pod_network: &str) {
        let printed = self.sh(1, &format!("hactl cluster init --node --pod-network {pod_network}"));
        self.sh(2, printed.lines().find(|line| line.contains("--node --token")).expect("a join command"));
        eventually("the objects are created", || self.kubectl(&["apply", "-f", OBJECTS]));
    }

    fn dir(&self) -> &str {
        self.dir.path().to_str().expect("UTF-8")
    }

    fn lab(&self, verb: &str, arguments: &[&str]) -> Result<String, String> {
        let output = Command::new(LAB).args([verb, self.dir()]).args(arguments).stdin(Stdio::null()).output();
        let output = output.expect("the lab's script runs");
        if output.status.success() {
            return Ok(text(&output.stdout).trim().to_owned());
        }
        Err(format!("{}: {}{}", arguments.join(" "), text(&output.stdout), text(&output.stderr)))
    }

    fn try_sh(&self, machine: u8, script: &str) -> Result<String, String> {
        self.lab("run", &[&machine.to_string(), "sh", "-ec", script])
    }

    #[track_caller]
    fn sh(&self, machine: u8, script: &str) -> String {
        self.try_sh(machine, script).expect("the script succeeds")
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<String, String> {
        let (kubectl, dir) = (kubectl_default(), self.dir());
        let (config, cache) =
            (format!("--kubeconfig={dir}/m1/var/hactl/admin.kubeconfig"), format!("--cache-dir={dir}/cache"));
        self.lab("lan", &[&[kubectl.to_str().expect("UTF-8"), &config, &cache], arguments].concat())
    }

    /// Returns a field of the pod of a DaemonSet on a machine.
    fn pod(&self, app: &str, machine: u8, field: &str) -> Result<String, String> {
        let (node, output) =
            (format!("--field-selector=spec.nodeName=m{machine}"), format!("jsonpath={{.items[0].{field}}}"));
        self.kubectl(&["get", "pods", "-l", &format!("app={app}"), &node, "-o", &output])
    }

    /// Requests a page from outside the cluster.
    fn curl(&self, machine: u8, port: u16) -> Result<String, String> {
        self.lab("lan", &["curl", "-fsS", "-m", "3", "--noproxy", "*", &format!("http://192.0.2.{machine}:{port}")])
    }

    /// Checks every path from and through one machine once.
    fn check_traffic(&self, machine: u8) -> Result<(), String> {
        let other = 3 - machine;
        let (web, isolated) = (self.pod("web", other, "status.podIP")?, self.pod("isolated", other, "status.podIP")?);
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
        if let Err(error) = self.lab("down", &[]) {
            eprintln!("failed to stop the lab: {error}");
        }
    }
}

#[test]
#[ignore = "run by `make test-hosts`"]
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
#[ignore = "run by `make test-hosts`"]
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
#[ignore = "run by `make test-hosts`"]
fn pods_stay_reachable_when_docker_is_upgraded() {
    let hosts = FirewallTestHosts::boot(["stable", "stable"]);
    hosts.sh(1, r#"echo '{"live-restore": true}' >/etc/docker/daemon.json; systemctl restart docker"#);
    hosts.install("auto");
    hosts.await_traffic("with Docker 26");
    let container = || hosts.pod("web", 1, "status.containerStatuses[0].containerID").expect("a pod");
    let before = container();
    for machine in MACHINES {
        hosts.lab("upgrade-docker", &[&machine.to_string()]).expect("upgraded");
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
        let status = hosts.try_sh(1, "hactl cluster status")?;
        if status.contains("10.96.200.0/24 on the interface br-") { Ok(()) } else { Err(status) }
    });
    hosts.sh(2, "docker network rm other");
    hosts.await_healthy_status();
    hosts.assert_leave_removes_exceptions();
}
