//! Checks every path through a cluster with the same code for each family, and reports all failing paths at once.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use objects::ip::{IpFamily, to_bits};
use serde_json::{Value, json};

use super::cluster::{Cluster, ip_addresses};
use super::endpoint::{DENIED_PORT, Endpoint, PORT, receive};
use crate::fixtures::pods::pod;
use crate::network::lab::DROP_TIMEOUT;
use crate::support::WAIT_TIMEOUT;

const NODE_PORT: u16 = 30090;
const HOST_PORT: u16 = 8090;
const SMALL_BYTES: usize = 32;
const FRAGMENTED_BYTES: usize = 4000;
const PTR: u8 = 12;

/// Waits until every path to the objects of `objects.yaml` has worked, and then checks once that the policy denies
/// what it must.
pub fn assert_all_work(cluster: &Cluster, situation: &str) {
    let scene = lab::wait_for("the pods run", WAIT_TIMEOUT, || Scene::open(cluster)).expect(situation);
    let mut reports = IpFamily::ALL.map(|family| Report { family, results: BTreeMap::new() });

    let waited = lab::wait_for("every path works", WAIT_TIMEOUT, || {
        let services = Services(cluster.get("services -A")?);
        for report in &mut reports {
            scene.check_paths(&services, report);
        }
        ensure!(reports.iter().all(|report| report.failures().is_empty()), "see above");
        Ok(())
    });
    for report in &mut reports {
        report.check("policy", |family| scene.check_denials(family));
        report.check("policy from the first packet", |family| scene.check_first_packet(cluster, family));
    }

    let mut failures = Vec::from_iter(reports.iter().flat_map(Report::failures));
    failures.extend(waited.err().map(|error| format!("{error:#}")));
    assert!(failures.is_empty(), "paths fail {situation}:\n{}", failures.join("\n"));
    println!("all paths work {situation}");
}

/// The latest result of each path in one family.
struct Report {
    family: IpFamily,
    results: BTreeMap<String, Result<()>>,
}

impl Report {
    /// Tries a path, unless it has worked before.
    fn check(&mut self, path: &str, attempt: impl FnOnce(IpFamily) -> Result<()>) {
        if !matches!(self.results.get(path), Some(Ok(()))) {
            self.results.insert(path.to_owned(), attempt(self.family));
        }
    }

    fn failures(&self) -> Vec<String> {
        let errors = self.results.iter().filter_map(|(path, result)| Some((path, result.as_ref().err()?)));
        errors.map(|(path, error)| format!("{} {path}: {error:#}", self.family)).collect()
    }
}

/// The list of all Services. That of a Gateway goes by the Gateway's name.
struct Services(Value);

impl Services {
    fn address(&self, name: &str, pointer: &str, family: IpFamily) -> Result<IpAddr> {
        let service = self.0["items"].as_array().into_iter().flatten().find(|service| {
            let metadata = &service["metadata"];
            metadata["name"] == name || metadata["labels"]["gateway.networking.k8s.io/gateway-name"] == name
        });
        let list = service.and_then(|service| service.pointer(pointer)).cloned().unwrap_or_default();
        ip_addresses(&list).get(family).copied().with_context(|| format!("{pointer} of Service {name} is {list}"))
    }

    fn cluster_ip(&self, name: &str, family: IpFamily) -> Result<IpAddr> {
        self.address(name, "/spec/clusterIPs", family)
    }

    fn internal(&self, name: &str, family: IpFamily, port: u16) -> Result<SocketAddr> {
        Ok(SocketAddr::new(self.cluster_ip(name, family)?, port))
    }

    fn floating(&self, name: &str, family: IpFamily, port: u16) -> Result<SocketAddr> {
        Ok(SocketAddr::new(self.address(name, "/status/loadBalancer/ingress", family)?, port))
    }
}

/// The ends of the paths.
struct Scene {
    /// The pod behind every Service, on m1.
    server: Endpoint,
    /// The pod that the NetworkPolicy selects, on m1.
    guarded: Endpoint,
    /// A pod on each of the nodes.
    clients: [Endpoint; 3],
    nodes: [Endpoint; 3],
    router: Endpoint,
}

impl Scene {
    fn open(cluster: &Cluster) -> Result<Self> {
        Ok(Self {
            server: cluster.pod("server")?,
            guarded: cluster.pod("guarded")?,
            clients: [cluster.pod("local")?, cluster.pod("near")?, cluster.pod("far")?],
            nodes: [cluster.node("m1")?, cluster.node("m2")?, cluster.node("m3")?],
            router: cluster.router()?,
        })
    }

    /// Tries each path that must work in the report's family.
    fn check_paths(&self, services: &Services, report: &mut Report) {
        let server = &self.server;
        report.check("hairpin", |family| server.transfer(services.internal("both", family, PORT)?, server, None));
        for client in &self.clients {
            self.check_from_pod(client, services, report);
            self.check_names(client, services, report);
            self.check_policy_controls(client, report);
        }

        // The other paths need the family on the machines' network.
        if self.router.addresses.get(report.family).is_some() {
            self.check_from_outside(services, report);
            for (node, client) in self.nodes.iter().zip(&self.clients) {
                self.check_node(node, client, services, report);
            }
        }
    }

    fn check_from_pod(&self, client: &Endpoint, services: &Services, report: &mut Report) {
        let server = &self.server;
        let path = |to: &str| format!("{} pod to {to}", client.name());
        let service = |family: IpFamily| services.internal("both", family, PORT);

        report.check(&path("pod"), |family| client.transfer(server.at(family, PORT)?, server, Some(client)));
        report.check(&path("pod, fragments"), |family| {
            client.echo(server.at(family, PORT)?, &server.udp, FRAGMENTED_BYTES)
        });
        report.check(&path("ClusterIP"), |family| client.transfer(service(family)?, server, Some(client)));
        report.check(&path("ClusterIP, UDP"), |family| client.echo(service(family)?, &server.udp, SMALL_BYTES));
        report.check(&path("Gateway"), |family| {
            client.visit(services.internal("public", family, 80)?, "both.example", server)
        });
        if report.family == IpFamily::V4 {
            report
                .check(&path("API"), |_| client.sh("curl -fsSk -m 5 --noproxy '*' https://10.96.0.1/readyz").map(drop));
        }
    }

    fn check_names(&self, client: &Endpoint, services: &Services, report: &mut Report) {
        let path = |record: &str| format!("{} pod resolves {record}", client.name());
        let resolves_to = |service: &str, address: IpAddr| -> Result<()> {
            let name_server = services.cluster_ip("kube-dns", IpFamily::V4)?;
            let name = format!("{service}.default.svc.cluster.local");
            match address {
                IpAddr::V4(address) => client.resolve(name_server, &name, 1, &address.octets()),
                IpAddr::V6(address) => client.resolve(name_server, &name, 28, &address.octets()),
            }
        };

        report.check(&path("a Service"), |family| resolves_to("both", services.cluster_ip("both", family)?));
        report.check(&path("a headless Service"), |family| resolves_to("headless", self.server.ip(family)?));
        report.check(&path("PTR, at the name server of the family"), |family| {
            let name = reverse_name(services.cluster_ip("both", family)?);
            client.resolve(services.cluster_ip("kube-dns", family)?, &name, PTR, b"\x04both\x07default")
        });
    }

    fn check_node(&self, node: &Endpoint, client: &Endpoint, services: &Services, report: &mut Report) {
        let Self { server, router, .. } = self;
        let path = |what: &str| format!("{} {what}", node.name());

        report.check(&path("to pod"), |family| node.transfer(server.at(family, PORT)?, server, None));
        report.check(&path("to ClusterIP"), |family| {
            node.transfer(services.internal("both", family, PORT)?, server, None)
        });
        report.check(&path("masquerade"), |family| client.transfer(router.at(family, PORT)?, router, Some(node)));
        report.check(&path("NodePort"), |family| router.transfer(node.at(family, NODE_PORT)?, server, None));
        report
            .check(&path("NodePort, UDP"), |family| router.echo(node.at(family, NODE_PORT)?, &server.udp, SMALL_BYTES));
        for host in ["ipv4.example", "ipv6.example"] {
            report.check(&path(&format!("Ingress {host}")), |family| router.visit(node.at(family, 80)?, host, server));
        }
    }

    fn check_from_outside(&self, services: &Services, report: &mut Report) {
        let Self { server, router, nodes, .. } = self;
        report.check("hostPort", |family| router.transfer(nodes[0].at(family, HOST_PORT)?, server, Some(router)));
        report.check("LoadBalancer", |family| router.transfer(services.floating("both", family, PORT)?, server, None));
        report.check("floating Ingress", |family| {
            router.visit(services.floating("hactl-ingress", family, 80)?, "ipv4.example", server)
        });
        report.check("floating Gateway", |family| {
            router.visit(services.floating("public", family, 80)?, "both.example", server)
        });
    }

    /// Shows that only the policy stops the datagrams of [`Self::check_denials`]: the same pods reach each other on
    /// the allowed port, and others reach the denied port.
    fn check_policy_controls(&self, client: &Endpoint, report: &mut Report) {
        let Self { server, guarded, .. } = self;
        for (from, to) in [(client, guarded), (guarded, client)] {
            let path = format!("{} pod to the allowed port of {}", from.name(), to.name());
            report.check(&path, |family| from.echo(to.at(family, PORT)?, &to.udp, SMALL_BYTES));
        }
        for (from, to) in [(server, client), (&self.nodes[0], guarded)] {
            let path = format!("{}, which is exempt, to the denied port of {}", from.name(), to.name());
            report.check(&path, |family| from.echo(to.at(family, DENIED_PORT)?, &to.denied, SMALL_BYTES));
        }
    }

    /// Sends datagrams to and from the guarded pod by every kind of address. Unlike a connection, a datagram also
    /// shows a leak in only one direction.
    fn check_denials(&self, family: IpFamily) -> Result<()> {
        let guarded = &self.guarded;
        let mut attempts = self.link_destinations(family)?;
        for client in &self.clients {
            attempts.push((client, guarded.at(family, DENIED_PORT)?));
            attempts.push((guarded, client.at(family, DENIED_PORT)?));
        }
        for (from, to) in attempts {
            from.send(to, format!("{} sent to {to}", from.name()).as_bytes())?;
        }
        // This also gives the datagrams time to arrive.
        let connection = self.clients[1].namespace.connect(&guarded.at(family, PORT)?.to_string());

        let mut leaks = Vec::from_iter(connection.ok().map(|_| "guarded accepted a TCP connection".to_owned()));
        for receiver in self.clients.iter().chain([guarded, &self.nodes[0]]) {
            receiver.denied.set_read_timeout(Some(Duration::from_millis(1)))?;
            let mut datagram = [0_u8; 128];
            while let Ok(length) = receiver.denied.recv(&mut datagram) {
                let text = String::from_utf8_lossy(&datagram[..length]);
                // Multicast may return to its sender, and pass between the others.
                if text.contains(" sent to ") && text.starts_with("guarded") != (receiver.name() == "guarded") {
                    leaks.push(format!("{} received what {text}", receiver.name()));
                }
            }
        }
        ensure!(leaks.is_empty(), "{}", leaks.join("; "));
        Ok(())
    }

    /// Returns senders with multicast and link-local destinations, between the guarded pod and its neighbour or node.
    fn link_destinations(&self, family: IpFamily) -> Result<Vec<(&Endpoint, SocketAddr)>> {
        let guarded = &self.guarded;
        let local = &self.clients[0];
        let mut destinations = Vec::new();
        let all_hosts = if family == IpFamily::V4 { "224.0.0.1" } else { "ff02::1" };
        for from in [local, guarded] {
            destinations.push((from, from.on_link(all_hosts, DENIED_PORT)?));
        }
        if family == IpFamily::V4 {
            // An IPv6 socket receives IPv4 multicast only as a member of the group.
            for to in [local, guarded] {
                to.denied.join_multicast_v4(&all_hosts.parse::<Ipv4Addr>()?, &Ipv4Addr::UNSPECIFIED)?;
            }
            return Ok(destinations);
        }

        for (from, to, address) in [(local, guarded, "fe80::a"), (guarded, local, "fe80::b")] {
            to.sh(&format!("ip address replace {address}/64 dev eth0 nodad"))?;
            destinations.push((from, from.on_link(address, DENIED_PORT)?));
        }
        let script = "ip -6 -o address show scope link | grep -o 'fe80[^/]*'";
        for address in self.nodes[0].sh(script)?.lines() {
            destinations.push((guarded, guarded.on_link(address, DENIED_PORT)?));
        }
        Ok(destinations)
    }

    /// Starts a guarded pod whose first act is to send to the denied port, and then to the allowed one. It fails if
    /// it has no route yet.
    fn check_first_packet(&self, cluster: &Cluster, family: IpFamily) -> Result<()> {
        let receiver = &self.clients[0];
        let name = format!("first-{}", rand::random::<u32>());
        let bits = to_bits(receiver.ip(family)?);
        // The image has no Perl modules: 2 is AF_INET and SOCK_DGRAM, and 10 is AF_INET6.
        let (domain, address) = match family {
            IpFamily::V4 => (2, format!("q(SnH8x8), 2, $_, q({bits:08x})")),
            IpFamily::V6 => (10, format!("q(Snx4H32x4), 10, $_, q({bits:032x})")),
        };
        let send = format!("send S, q({name}), 0, pack {address} or die $! for {DENIED_PORT}, {PORT}");
        let script = format!("perl -e 'socket S, {domain}, 2, 0; for $round (1 .. 3) {{ {send}; sleep 1 }}'");

        let mut sender = pod(&name, &script, json!({}), json!({"nodeName": "m1", "restartPolicy": "Never"}));
        sender["metadata"]["labels"] = json!({"name": "guarded"});
        cluster.kubectl.try_create(&[sender]).map_err(|error| anyhow!(error))?;

        receive(&receiver.udp, &name, WAIT_TIMEOUT).with_context(|| format!("nothing arrived from pod {name}"))?;
        ensure!(receive(&receiver.denied, &name, DROP_TIMEOUT).is_err(), "a denied datagram arrived");

        // If the machine lost power while the pod still ran, the status would report a failed pod.
        cluster.kubectl.try_run(&format!("delete pod {name} --wait=false"), &[]).map_err(|error| anyhow!(error))?;
        Ok(())
    }
}

/// Returns the name of an address's PTR record.
fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            let labels = String::from_iter(digits.chars().rev().flat_map(|digit| [digit, '.']));
            format!("{labels}ip6.arpa")
        }
    }
}
