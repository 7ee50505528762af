//! Tests of clusters with IPv4 and IPv6. After a failure, each machine's directory has its addresses, routes and rules
//! in `network.log`.

mod cluster;
mod endpoint;
mod hosts;
mod paths;

use std::io::{Read as _, Write as _};

use lab::{Backend, Role, Stack};
use objects::ip::IpFamily;

use crate::support::{WAIT_TIMEOUT, eventually};
use cluster::{Cluster, topology};

const OLD_OBJECTS: &str = r#"
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Pod
  metadata: {name: old, labels: {name: old}}
  spec: {nodeName: m2, tolerations: [{operator: Exists}], containers: [{name: main, image: "hactl.local/sample:1"}]}
- apiVersion: v1
  kind: Service
  metadata: {name: old}
  spec: {clusterIP: 10.96.0.20, selector: {name: old}, ports: [{port: 99}]}
"#;

#[test]
fn an_ipv4_cluster_gains_ipv6_without_restarting_a_pod() {
    let mut topology = topology(Stack::Dual);
    for spec in &mut topology.machines[1..] {
        spec.role = Role::Node;
    }
    let cluster = Cluster::start(Backend::Namespaces, &topology, "true");
    cluster.sh("m2", "ip -6 route delete default");
    cluster.advertise("2001:db8:a::");

    add_ipv6(&cluster);

    // By default, forwarding makes the kernel delete the advertised routes and ignore further advertisements.
    assert!(cluster.sh("m2", "ip -6 route show default").contains("proto ra"));
    cluster.advertise("2001:db8:b::");

    for (pod, is_direct) in [("pod/near", true), ("pod/far", false)] {
        let address = cluster.kubectl.get(pod, "{.status.podIPs[1].ip}");
        // A new path whose first probes are answered only through the tunnel becomes direct ten seconds later.
        eventually(&format!("the route to {pod} has settled"), || {
            let route = cluster.sh("m1", &format!("ip route get {address}"));
            if route.contains("dev eth0") == is_direct { Ok(()) } else { Err(route) }
        });
    }
    cluster.kubectl.wait_for("pod/near", "{.status.hostIPs[*].ip}", "192.0.2.12 2001:db8:1::c");
}

/// Adds IPv6 ranges to an IPv4 cluster. Checks that all paths then work for new pods, and that an older pod,
/// its Service and a connection to it through the tunnel stay as they were.
fn add_ipv6(cluster: &Cluster) {
    cluster.kubectl.apply(OLD_OBJECTS);
    let old = eventually("the pod runs", || cluster.pod("old"));
    assert_eq!(old.addresses.get(IpFamily::V6), None);
    let identity = || cluster.kubectl.get("pod/old", "{.status.podIPs} {.status.containerStatuses[0].containerID}");
    let before = identity();

    let listener = old.namespace.listen(99);
    let mut client = cluster.node("m3").expect("a node").namespace.reach("10.96.0.20:99");
    let (mut server, _) = listener.accept().expect("accepted");
    server.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");

    cluster.set_dual_stack();
    cluster.deploy();
    paths::assert_all_work(cluster, "after IPv6 was added");

    client.write_all(b"?").expect("sent");
    server.read_exact(&mut [0]).expect("the connection has survived");
    assert_eq!(identity(), before);
    assert_eq!(cluster.kubectl.get("service/old", "{.spec.clusterIPs[*]}"), "10.96.0.20");
}
