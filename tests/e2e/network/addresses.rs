//! Machines whose address changes, and machines that are cloned.

use problem::{Code, Subject};

use super::lab::NetworkTestLab;
use crate::fixtures::pods::READY;
use crate::support::status::Status;
use crate::support::{HACTL, eventually};

const NODE_IP: &str = "{.status.addresses[?(@.type=='InternalIP')].address}";
const CONTAINERS: &str = "docker ps -q --no-trunc --filter label=hactl.io/pod-name | sort";
const PODS: &str = r#"
apiVersion: v1
kind: List
items:
- &pod
  apiVersion: v1
  kind: Pod
  metadata: {name: a}
  spec: &spec
    nodeName: w1
    tolerations: [{operator: Exists}]
    containers:
    - name: main
      image: "hactl.local/sample:1"
      env: [{name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
- {<<: *pod, metadata: {name: b}, spec: {<<: *spec, nodeName: w2}}
- {<<: *pod, metadata: {name: host, labels: {app: host}}, spec: {<<: *spec, hostNetwork: true}}
- {apiVersion: v1, kind: Service, metadata: {name: host}, spec: {selector: {app: host}, ports: [{port: 8080}]}}
"#;

/// Replaces the address of a machine, as DHCP does.
fn renumber(lab: &NetworkTestLab, machine: &str, address: &str) {
    let commands = format!("ip address flush dev eth0; ip address add {address}/24 dev eth0");
    lab.sh(machine, &format!("{commands}; ip route replace default via 192.0.2.1"));
}

/// Runs `hactl cluster` on a machine, and returns its output whether or not it fails.
fn cluster(lab: &NetworkTestLab, machine: &str, arguments: &str) -> String {
    lab.sh(machine, &format!("{HACTL} cluster {arguments} --data-dir {}/{machine}/data 2>&1 || true", lab.dir))
}

fn await_healthy(lab: &NetworkTestLab, machine: &str) {
    eventually("nothing is wrong", || {
        let status = cluster(lab, machine, "status");
        if status.contains("Nothing is wrong") { Ok(()) } else { Err(status) }
    });
}

fn await_problem(lab: &NetworkTestLab, code: Code, subject: &Subject, fact: &str) {
    let script = format!("{HACTL} cluster status -o json --data-dir {}/m1/data || true", lab.dir);
    eventually("m1 reports the problem", || Status::parse(&lab.sh("m1", &script))?.find(code, subject, &[fact]));
}

/// Waits until kubectl, which verifies the certificate, reaches the API with the kubeconfig of a master.
fn await_api(lab: &NetworkTestLab, machine: &str, flags: &str) {
    let kubeconfig = format!("{}/{machine}/data/admin.kubeconfig", lab.dir);
    let kubectl = crate::fixtures::pods::KubectlRunner(kubeconfig.into());
    kubectl.wait_for_output(format!("get --raw /readyz --request-timeout=2s {flags}").trim_end(), "ok");
}

#[test]
fn machines_follow_their_addresses_and_a_clone_is_rejected() {
    let settings = ["--pod-network", "vxlan", "--tls-san", "api.example", "--tls-san", "203.0.113.9"];
    let lab = &NetworkTestLab::up(1, 2, &settings);
    lab.kubectl.apply(PODS);
    let [a, b, _] = ["a", "b", "host"].map(|name| lab.pod("default", name));
    let containers = lab.sh("w1", CONTAINERS);
    let listener = b.listen(99);

    renumber(lab, "w1", "192.0.2.55");
    lab.kubectl.wait_for("node/w1", NODE_IP, "192.0.2.55");
    lab.kubectl.wait_for("pod/a", "{.status.hostIP}", "192.0.2.55");
    lab.kubectl.wait_for("endpoints/host", "{.subsets[*].addresses[*].ip}", "192.0.2.55");
    b.reach(&format!("{}:8080", a.1));
    assert_eq!(a.observed_source(&format!("{}:99", b.1), &listener), a.1);

    renumber(lab, "m1", "192.0.2.22");
    await_api(lab, "m1", "");
    await_api(lab, "m1", "--tls-server-name api.example");
    await_api(lab, "m1", "--tls-server-name 203.0.113.9");
    lab.kubectl.wait_for("endpoints/kubernetes", "{.subsets[*].addresses[*].ip}", "192.0.2.22");
    assert!(cluster(lab, "m1", "token create --node").contains("join 192.0.2.22:6443"));
    let write_kubeconfig =
        |host| cluster(lab, "m1", &format!("kubeconfig -o {}/other --server https://{host}", lab.dir));
    let warning = write_kubeconfig("other.example");
    assert!(warning.contains("does not cover other.example"), "{warning}");
    assert!(warning.contains("tls-san=api.example,203.0.113.9,other.example"), "{warning}");
    assert!(!write_kubeconfig("api.example").contains("warning"));
    let command = "set-address --master 192.0.2.22:6443";
    await_problem(lab, Code::MasterAddressChanged, &Subject::cluster(), command);
    for node in ["w1", "w2"] {
        cluster(lab, node, command);
    }
    lab.kubectl.wait_for("nodes", "{.items[*].status.conditions[?(@.type=='Ready')].status}", "True True");
    a.reach("10.96.0.1:443");

    // w2 becomes a clone of w1 that uses its own Docker.
    lab.kubectl.run("delete pod b --grace-period=1", &[]);
    let left = cluster(lab, "w2", "leave");
    assert!(left.contains("left cluster"), "{left}");
    // The copy fails if w1 renames a temporary file meanwhile.
    let copy = format!("cd {}; rm -rf w2/data; cp -a w1/data w2/; sed -i s,/w1/,/w2/, w2/data/hactl.json", lab.dir);
    eventually("the data directory is copied", || lab.on("w2").sh(&copy));
    lab.start_hactl("w2");
    await_problem(
        lab,
        Code::DuplicateNode,
        &Subject::node("w1"),
        "second machine (192.0.2.6) that claims to be node w1 (192.0.2.55)",
    );
    lab.kubectl.wait_for_output("get events --field-selector reason=DuplicateNode", "192.0.2.6");
    lab.kill_hactl("w1");
    lab.start_hactl("w1");
    eventually("the restarted original has a session", || lab.kubectl.try_run("logs a", &[]));
    assert_eq!(lab.sh("w2", CONTAINERS), "");
    let left = cluster(lab, "w2", "leave");
    assert!(left.contains("removed this copy") && !left.contains("left cluster"), "{left}");
    lab.kubectl.wait_for("node/w1", &format!("{NODE_IP} {READY}"), "192.0.2.55 True");
    assert_eq!(lab.sh("w1", CONTAINERS), containers, "no container was restarted");
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn pods_stay_connected_through_a_filter_a_change_of_mode_and_nat() {
    let lab = &NetworkTestLab::up(1, 3, &[]);
    lab.kubectl.apply(PODS);
    let [a, b, _] = ["a", "b", "host"].map(|name| lab.pod("default", name));
    let containers = lab.sh("w1", CONTAINERS);
    let expect_path = |is_direct: bool| {
        for (machine, pod) in [("w1", &b), ("w2", &a)] {
            eventually("the route changes", || {
                let route = lab.sh(machine, &format!("ip route get {}", pod.1));
                if route.contains("dev eth0") == is_direct { Ok(()) } else { Err(route) }
            });
        }
        super::assert_bulk_transfer(&a, &b);
    };

    let filter = "add table bridge provider
        add chain bridge provider sources { type filter hook prerouting priority 0; }
        add rule bridge provider sources iifname w1 ip saddr 10.0.0.0/8 drop";
    lab.sh("router", &format!("echo '{filter}' | nft -f -"));
    expect_path(false);
    lab.sh("router", "nft delete table bridge provider");
    expect_path(true);
    for mode in ["vxlan", "auto"] {
        lab.sh("m1", &format!("{HACTL} settings set --data-dir {}/m1/data pod-network={mode}", lab.dir));
        expect_path(mode == "auto");
    }
    assert_eq!(lab.sh("w1", CONTAINERS), containers, "no container was restarted");

    let left = cluster(lab, "w3", "leave");
    assert!(left.contains("left cluster"), "{left}");
    let nat = "add table ip provider
        add chain ip provider inward { type nat hook prerouting priority -100; }
        add chain ip provider outward { type nat hook postrouting priority 100; }
        add rule ip provider inward ip daddr 198.51.100.7 drop
        add rule ip provider inward ip daddr 203.0.113.7 dnat to 198.51.100.7
        add rule ip provider outward ip saddr 198.51.100.7 snat to 203.0.113.7";
    lab.sh("router", &format!("echo '{nat}' | nft -f -"));
    lab.on("w3").join(&lab.on("m1"), ::lab::Role::Node, &[]).expect("w3 joins");
    lab.kubectl.wait_for("node/w3", &format!("{NODE_IP} {READY}"), "203.0.113.7 True");
    lab.machine("w3").reach(&format!("{}:8080", a.1));
}

#[test]
fn one_master_of_three_follows_its_address() {
    let lab = &NetworkTestLab::up(3, 0, &["--tls-san", "api.example"]);
    let endpoints = "{.subsets[*].addresses[*].ip}";
    await_healthy(lab, "m1");
    await_api(lab, "m3", "--tls-server-name api.example");

    // A follower, while it runs.
    cluster(lab, "m1", "transfer-leadership m1");
    renumber(lab, "m3", "192.0.2.44");
    await_api(lab, "m3", "");
    lab.kubectl.wait_for("endpoints/kubernetes", endpoints, "192.0.2.2 192.0.2.3 192.0.2.44");
    await_healthy(lab, "m3");

    // The leader comes back with another interface, which is not followed. The status names the command.
    lab.kill_hactl("m1");
    lab.sh("m1", "ip link set eth0 down; ip link set eth0 name eth1; ip link set eth1 up; ip address flush dev eth1");
    lab.sh("m1", "ip address add 192.0.2.22/24 dev eth1");
    lab.start_hactl("m1");
    let command = "set-address --advertise 192.0.2.22";
    await_problem(lab, Code::AddressUnusable, &Subject::master("m1"), command);
    cluster(lab, "m1", command);
    lab.kubectl.wait_for("endpoints/kubernetes", endpoints, "192.0.2.22 192.0.2.3 192.0.2.44");
    await_healthy(lab, "m1");
}
