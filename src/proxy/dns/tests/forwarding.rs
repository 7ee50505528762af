//! Tests of DNS forwarding with upstream servers that misbehave. Each test has its own network namespace and
//! `/etc/resolv.conf`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::AtomicUsize;

use base::task::blocking;
use hickory_proto::rr::rdata::CNAME;
use nix::sched::{CloneFlags, unshare};
use rpc::pb::feed_item::Item;

use crate::bench::{isolated, service, slice};
use crate::dns::forwarder::DnsForwarder;
use crate::dns::*;
use crate::problems::ProxyProblemReporter;

const PRIVATE: [u8; 4] = [192, 0, 2, 7];

/// How a fake name server behaves.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ServerMode {
    Good,
    /// Responds only after the next server has been asked.
    Slow,
    Silent,
    /// Never responds to a query for `big.corp.example`.
    SilentForOneName,
    /// No socket is open.
    Closed,
    /// Responds to everything with this code.
    Always(ResponseCode),
    /// Responds with nothing and without the flag for recursion.
    Lame,
    WithoutEdns,
}

/// The first label decides: `host` and `my_host` have an address, `big` has 200, and `alias` leads to `host`.
fn respond(mode: ServerMode, bytes: &[u8]) -> Message {
    let mut response = Message::from_vec(bytes).expect("a query").into_response();
    let name = response.queries[0].name().clone();
    let is_a = response.queries[0].query_type() == RecordType::A;
    let record = |name: &Name, address: [u8; 4]| Record::from_rdata(name.clone(), 60, IpAddr::from(address).into());
    let label = name.iter().next().filter(|_| name.num_labels() == 3).map(String::from_utf8_lossy).unwrap_or_default();
    response.metadata.recursion_available = mode != ServerMode::Lame;
    match (mode, &*label) {
        (ServerMode::Always(code), _) => response.metadata.response_code = code,
        (ServerMode::Lame, _) => {}
        (ServerMode::WithoutEdns, _) if response.edns.is_some() => {
            response.metadata.response_code = ResponseCode::FormErr
        }
        (_, "host" | "my_host") => response.answers.extend(is_a.then(|| record(&name, PRIVATE))),
        (_, "big") => response.answers.extend((1..=200).filter(|_| is_a).map(|last| record(&name, [192, 0, 2, last]))),
        (_, "alias") => {
            let host = Name::from_ascii("host.corp.example.").expect("a name");
            response.answers.push(Record::from_rdata(name.clone(), 60, RData::CNAME(CNAME(host.clone()))));
            response.answers.extend(is_a.then(|| record(&host, PRIVATE)));
        }
        // Some servers deny a name with NODATA, which ends musl's search.
        _ if name.to_string().contains("cluster.local") => {}
        _ => response.metadata.response_code = ResponseCode::NXDomain,
    }
    response
}

/// Starts a name server on UDP and TCP, and returns the number of datagrams that it has received.
async fn start_server(address: std::net::SocketAddr, mode: ServerMode) -> std::io::Result<Arc<AtomicUsize>> {
    let count = Arc::new(AtomicUsize::new(0));
    if mode == ServerMode::Closed {
        return Ok(count);
    }
    let udp = UdpSocket::bind(address).await?;
    let tcp = TcpListener::bind(address).await?;
    let received = count.clone();
    tokio::spawn(async move {
        let mut bytes = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut bytes).await {
            received.fetch_add(1, Ordering::Relaxed);
            let mut response = respond(mode, &bytes[..length]);
            if response.answers.len() > 20 {
                (response.metadata.truncation, response.answers) = (true, Vec::new());
            }
            if mode == ServerMode::Slow {
                tokio::time::sleep(Duration::from_millis(1200)).await;
            }
            let is_ignored =
                mode == ServerMode::SilentForOneName && response.queries[0].name().to_string() == "big.corp.example.";
            if mode != ServerMode::Silent && !is_ignored {
                udp.send_to(&response.to_vec().expect("encoded"), client).await.expect("sent");
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = tcp.accept().await {
            let mut frames = LengthDelimitedCodec::builder().length_field_length(2).new_framed(stream);
            let response = respond(mode, &frames.next().await.expect("open").expect("a frame"));
            frames.send(bytes::Bytes::from(response.to_vec().expect("encoded"))).await.expect("sent");
        }
    });
    Ok(count)
}

fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("a shell");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[test]
#[ignore = "needs root"]
fn a_name_that_is_slow_to_resolve_does_not_demote_a_server() {
    let ran = isolated(async || {
        shell("ip link set lo up");
        let addresses = [1, 2].map(|last| std::net::SocketAddr::from(([127, 0, 1, last], 53)));
        start_server(addresses[0], ServerMode::SilentForOneName).await.expect("started");
        start_server(addresses[1], ServerMode::Always(ResponseCode::NXDomain)).await.expect("started");

        let forwarder = DnsForwarder::new(&addresses, false);
        for (name, records) in [("big.corp.example.", 0), ("host.corp.example.", 1)] {
            let response = forwarder.lookup(Name::from_ascii(name).expect("a name"), RecordType::A).await;
            assert_eq!(response.map(|response| response.answers.len()), Some(records), "{name}");
        }
        Ok(())
    });
    ran.unwrap_or_else(|error| panic!("{error}"));
}

#[test]
#[ignore = "needs root"]
fn the_response_of_the_first_working_server_is_used() {
    use ServerMode::*;
    let ran = isolated(async || {
        shell("ip link set lo up");
        let cases: [(&[ServerMode], Option<usize>); 9] = [
            (&[Silent, Silent, Good], Some(1)),
            (&[Always(ResponseCode::Refused), Always(ResponseCode::ServFail), Good], Some(1)),
            (&[Closed, Lame, Good], Some(1)),
            (&[WithoutEdns], Some(1)),
            // A public server denies the private name sooner than the preferred one finds it.
            (&[Slow, Always(ResponseCode::NXDomain)], Some(1)),
            (&[Always(ResponseCode::NXDomain), Good], Some(0)),
            (&[Silent, Always(ResponseCode::NXDomain)], Some(0)),
            (&[Closed, Always(ResponseCode::Refused)], None),
            (&[], None),
        ];
        let checks = (1..).zip(cases).map(async |(case, (modes, expected)): (u8, _)| {
            let mut addresses = Vec::new();
            let mut counts = Vec::new();
            for (last, mode) in (1_u8..).zip(modes) {
                let address = std::net::SocketAddr::from(([127, 0, case, last], 53));
                addresses.push(address);
                counts.push(start_server(address, *mode).await.expect("started"));
            }
            let forwarder = DnsForwarder::new(&addresses, false);
            let lookup = async |name: &str| {
                let response = forwarder.lookup(Name::from_ascii(name).expect("a name"), RecordType::A).await;
                response.map(|response| response.answers.len())
            };
            assert_eq!(lookup("host.corp.example.").await, expected, "{modes:?}");
            if modes.first() == Some(&Silent) {
                let started = tokio::time::Instant::now();
                assert_eq!(lookup("host.other.example.").await, expected, "{modes:?}");
                assert!(started.elapsed() < Duration::from_secs(1), "a silent server delays only the first lookup");
            }
            if modes.last() == Some(&Good) && expected == Some(1) {
                let asked = || counts.last().map(|count| count.load(Ordering::Relaxed));
                let before = asked();
                assert_eq!((lookup("HOST.corp.example.").await, asked()), (expected, before), "it is cached");
                assert_eq!(lookup("big.corp.example.").await, Some(200), "a truncated response is fetched over TCP");
            }
        });
        futures::future::join_all(checks).await;
        Ok(())
    });
    ran.unwrap_or_else(|error| panic!("{error}"));
}

/// Prints each name's only address, or the number of its addresses, or `-`.
const MUSL_CLIENT: &str = r#"#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
int main(int count, char **names) {
    for (int at = 1; at < count; at++) {
        struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
        int addresses = 0;
        if (getaddrinfo(names[at], NULL, &hints, &found)) { printf("- "); continue; }
        for (struct addrinfo *one = found; one; one = one->ai_next) addresses++;
        if (addresses > 1) printf("%s ", addresses > 20 ? "many" : "few");
        else printf("%s ", inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
    }
}"#;

struct ResolverDir(PathBuf);

impl Drop for ResolverDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("failed to remove {}: {error}", self.0.display());
        }
    }
}

#[test]
#[ignore = "needs root"]
fn musl_resolves_the_names_of_the_cluster_and_of_the_node() {
    let temp = ResolverDir(std::env::temp_dir().join(format!("musl-{}", rand::random::<u64>())));
    let dir = temp.0.display().to_string();
    std::fs::create_dir(&dir).expect("created");
    let pod = "search a.svc.cluster.local svc.cluster.local cluster.local corp.example\nnameserver 127.0.0.10\noptions ndots:5\n";
    let node = "search .corp.example\nnameserver 127.0.0.10\nnameserver 127.0.0.2\nnameserver ::1\n";
    for (name, text) in [("client.c", MUSL_CLIENT), ("pod", pod), ("node", node)] {
        std::fs::write(temp.0.join(name), text).expect("written");
    }
    // `make setup` installs musl-gcc.
    shell(&format!("cd {dir}; musl-gcc -static -o client client.c"));
    let ran = isolated(async move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        shell(&format!("mount --make-rprivate /; mount --bind {dir}/node /etc/resolv.conf; ip link set lo up"));
        start_server("127.0.0.2:53".parse()?, ServerMode::Always(ResponseCode::Refused)).await?;
        start_server("[::1]:53".parse()?, ServerMode::Good).await?;
        let mut view = NetworkState::default();
        let dns = rpc::pb::Service { builtin: rpc::pb::Builtin::Dns.into(), ..service("127.0.0.10") };
        let headless = rpc::pb::Service { cluster_ips: Vec::new(), ..service("") };
        let alias = rpc::pb::Service { external_name: "alias.corp.example".into(), ..Default::default() };
        for (name, service) in
            [("kube-system/kube-dns", dns), ("b/web", service("10.96.0.5")), ("a/many", headless), ("a/outer", alias)]
        {
            view.set(&format!("service/{name}"), Some(Item::Service(service)));
        }
        view.set("slice/a/many/1", Some(Item::Slice(slice((1..=200).map(|last| format!("10.244.1.{last}"))))));
        let view = watch::Sender::new(view);
        let (problems, _) = ProxyProblemReporter::new();
        let server = Server {
            view: view.subscribe(),
            suspects: watch::Sender::default().subscribe(),
            problems,
            counters: Arc::default(),
            drain: Drain::default(),
        };
        tokio::spawn(server.run(UdpSocket::bind("127.0.0.10:53").await?, TcpListener::bind("127.0.0.10:53").await?));
        let names = "web.b web.b.svc.cluster.local many outer host my_host.corp.example alias big none";
        let client = format!("unshare -m sh -ec 'mount --bind {dir}/pod /etc/resolv.conf; {dir}/client {names}'");
        Ok(blocking(move || shell(&client)).await)
    });
    let found = ran.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(found, "10.96.0.5 10.96.0.5 many 192.0.2.7 192.0.2.7 192.0.2.7 192.0.2.7 many -");
}

#[test]
#[ignore = "needs root"]
fn a_server_that_stands_in_for_pods_denies_no_name_that_they_may_know() {
    use ResponseCode::{NXDomain, NoError, ServFail};
    let temp = ResolverDir(std::env::temp_dir().join(format!("fallback-{}", rand::random::<u64>())));
    std::fs::create_dir(&temp.0).expect("created");
    let config = temp.0.join("node");
    std::fs::write(&config, "search node.example\nnameserver 127.0.0.10\nnameserver 127.0.0.2\n").expect("written");

    let ran = isolated(async move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        shell(&format!("mount --make-rprivate /; mount --bind {} /etc/resolv.conf", config.display()));
        shell("ip link set lo up");
        let cluster_queries = start_server("127.0.0.10:53".parse()?, ServerMode::Good).await?;
        start_server("127.0.0.2:53".parse()?, ServerMode::Good).await?;

        let stub = rpc::pb::Forwarding { domain: "stub.example.".into(), servers: vec!["127.0.0.2:53".into()] };
        let cluster = rpc::pb::ClusterNetwork { forwardings: vec![stub], ..Default::default() };
        let dns = rpc::pb::Service { has_dns_fallback: true, ..service("127.0.0.10") };
        let mut view = NetworkState::default();
        view.set("cluster", Some(Item::Cluster(cluster)));
        view.set("service/kube-system/kube-dns", Some(Item::Service(dns)));
        let view = watch::Sender::new(view);
        let (problems, _) = ProxyProblemReporter::new();
        let resolver = UpstreamDnsResolver::new(view.subscribe(), problems, Arc::default());

        for (name, expected) in [
            ("host.corp.example.", NoError),
            ("none.corp.example.", ServFail),
            ("none.stub.example.", NXDomain),
            ("none.node.example.", NXDomain),
        ] {
            let code = resolver.resolve(Name::from_ascii(name)?, RecordType::A, &mut Message::query()).await;
            assert_eq!(code, expected, "{name}");
        }
        assert_eq!(cluster_queries.load(Ordering::Relaxed), 0, "the cluster IP leads back to this server");
        Ok(())
    });
    ran.unwrap_or_else(|error| panic!("{error}"));
}
