//! `hactl-bench proxy`: measures a node's nftables rules and DNS server with a synthetic network feed. Two threads act
//! as pods, in temporary network namespaces that disappear with the process.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::command::Command;
use base::task::{self, blocking};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use nix::sched::{CloneFlags, unshare};
use objects::ip::IpFamily;
use rpc::pb::{self, feed_item::Item};
use tokio::sync::watch;

use crate::feed::network_state::NetworkState;
use crate::kernel::{monitor::NftablesMonitor, nft::NftRunner};
use crate::network::{NodeNetworkConfig, PodNetworkMode, gateway};
use crate::problems::ProxyProblemReporter;
use crate::sync::{self, NftablesSyncer};
use crate::tables::{DataplanePorts, NftablesRuleInputs, NftablesRuleSet, table_name};
use crate::{dns, sockets};

type Result<T> = std::result::Result<T, base::error::BoxError>;

const SHELL_TIMEOUT: Duration = Duration::from_secs(120);
const ENDPOINTS: u32 = 10;
/// The benchmark's destinations: a pod's own address, and the ClusterIP of its Service.
const DESTINATIONS: [&str; 2] = ["10.244.0.10:8080", "10.96.0.5:80"];
/// Number of times the benchmark alternates between the two destinations, so that background load affects both equally.
const ROUNDS: u32 = 20;
const CONCURRENT_DNS_QUERIES: usize = 16;

/// The measurements of `hactl-bench proxy`.
#[derive(Debug, Default)]
pub struct ProxyBenchResults {
    /// Time taken to compute and apply the complete nftables table for the first time.
    pub first_table: Duration,
    /// Latencies of single endpoint changes, from the network feed to the kernel, in ascending order.
    pub changes: Vec<Duration>,
    /// Peak resident memory of this process and of `nft`, in bytes.
    pub resident_bytes: [u64; 2],
    /// TCP throughput in bytes per second: directly to a pod, and through its ClusterIP.
    pub bytes_per_s: [f64; 2],
    /// New TCP connections per second: directly to a pod, and through its ClusterIP.
    pub connections_per_s: [f64; 2],
    /// Number of connections that each of ten pods received, out of 10,000 to their Service.
    pub spread: Vec<u32>,
    /// DNS queries that the node's DNS server handled per second.
    pub dns_queries_per_s: f64,
    /// The 99th percentile of the DNS response time.
    pub dns_latency_p99: Duration,
}

pub(crate) fn test_network_config() -> NodeNetworkConfig {
    let [subnet, pods, services] =
        ["10.244.0.0/24", "10.240.0.0/12", "10.96.0.0/12"].map(|range| range.parse().expect("a range"));
    NodeNetworkConfig {
        node: "here".into(),
        bridge: "hbenchn0".into(),
        prefix: "hbench".into(),
        subnet,
        pods,
        services,
        mode: PodNetworkMode::Auto,
    }
}

#[cfg(test)]
pub(crate) fn test_network(family: IpFamily) -> NodeNetworkConfig {
    let [subnet, pods, services] =
        ["fd00:244::/64", "fd00:244::/56", "fd00:96::/112"].map(|range| range.parse().expect("a range"));
    match family {
        IpFamily::V4 => test_network_config(),
        IpFamily::V6 => NodeNetworkConfig { subnet, pods, services, ..test_network_config() },
    }
}

/// Returns the `nft` script for a feed, on a node that runs one pod without labels in `namespace`. Nothing is applied.
///
/// # Errors
/// When the feed cannot be decoded, or computing a rule panics.
pub fn rules_for(feed: pb::FeedUpdate, namespace: &str) -> Result<String> {
    let address = IpAddr::from([10, 244, 0, 2]);
    let (labels, host_ports) = Default::default();
    let pod = Arc::new(rpc::link::LocalPod {
        namespace: namespace.into(),
        labels,
        address,
        secondary_address: None,
        host_ports,
    });
    let inputs = NftablesRuleInputs {
        view: NetworkState::default().updated(feed)?,
        pods: [(String::new(), pod)].into(),
        ..NftablesRuleInputs::default()
    };
    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
    rules.update(&inputs);
    if let Some((key, _)) = rules.problems.iter().find(|(_, (reason, _))| *reason == "InternalError") {
        return Err(format!("computing the rules of {key} panicked").into());
    }
    Ok(rules.transaction())
}

fn http(port: u32) -> Vec<pb::Port> {
    vec![pb::Port { name: "http".into(), port, ..Default::default() }]
}

pub(crate) fn service(address: &str) -> pb::Service {
    pb::Service { cluster_ips: vec![address.into()], ports: http(80), ..Default::default() }
}

pub(crate) fn slice(addresses: impl Iterator<Item = String>) -> pb::Slice {
    let endpoint = |address| pb::Endpoint {
        pod: format!("pod-{address}"),
        address,
        ready: true,
        node: "there".into(),
        ..Default::default()
    };
    pb::Slice { ports: http(8080), endpoints: addresses.map(endpoint).collect() }
}

pub(crate) fn dns_query(name: &str, kind: RecordType) -> Result<Vec<u8>> {
    Ok(Message::query().add_query(Query::query(Name::from_ascii(name)?, kind)).to_vec()?)
}

/// Runs `work` on a thread in a new network namespace, and blocks until it is done.
pub(crate) fn isolated<T: Send + 'static>(work: impl AsyncFnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET)
            .map_err(|error| format!("failed to create a network namespace; are you root? ({error})"))?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work())
    });
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

pub(crate) fn shell(script: &str) -> Result<()> {
    Command::new("sh", SHELL_TIMEOUT).args(["-ec", script]).run_blocking()?;
    Ok(())
}

/// Runs `work` in a simulated pod on the calling thread's bridge. The pod has the addresses `10.244.0.first` to
/// `10.244.0.last`.
pub(crate) async fn in_pod<T: Send + 'static>(
    first: u32,
    last: u32,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let node = nix::unistd::gettid();
    let plug = format!(
        "ip link add eth0 up type veth peer name pod{first} netns {node}; nsenter -t {node} -n ip link set pod{first} master hbenchn0 up
         for last in $(seq {first} {last}); do ip address add 10.244.0.$last/24 dev eth0; done; ip route add default via 10.244.0.1"
    );
    blocking(|| isolated(async move || shell(&plug).and_then(|()| work()))).await
}

fn set_endpoints(view: &mut NetworkState, service: u32, count: u32) {
    let addresses = (0..count).map(|at| std::net::Ipv4Addr::from(0x0af5_0000 + service * ENDPOINTS + at).to_string());
    view.set(&format!("slice/bench/s{service}/1"), Some(Item::Slice(slice(addresses))));
}

/// Runs the proxy benchmark with `services` Services of ten endpoints. Each load phase lasts for `each`. Blocks.
///
/// # Errors
/// Fails without root privileges, `nft` or `ip`.
pub fn run(services: u32, each: Duration) -> Result<ProxyBenchResults> {
    isolated(async move || {
        shell(
            "ip link set lo up; ip link add hbenchn0 address 02:00:00:00:00:01 up type bridge; ip address add 10.244.0.1/24 dev hbenchn0",
        )?;
        crate::kernel::sysctl::prepare(IpFamily::V4).await?;
        let view = watch::Sender::new(synthetic_network_state(services));
        let (problems, _) = ProxyProblemReporter::new();
        let channels = sync::Channels::standalone(view.subscribe(), problems.clone());

        let dns = dns::Server {
            view: view.subscribe(),
            suspects: watch::Sender::default().subscribe(),
            problems,
            counters: Arc::default(),
            drain: Default::default(),
        };
        let own = (gateway(test_network_config().subnet), 53).into();
        task::spawn("bench-dns", dns.run(sockets::udp(own)?, sockets::tcp(own)?));

        let own = DataplanePorts { dns_udp: 53, ..DataplanePorts::default() };
        let nft = NftRunner::default();
        let monitor = NftablesMonitor::open(IpFamily::V4, &table_name(&test_network_config().bridge), &nft)?;
        let mut sync = NftablesSyncer::new(channels, &test_network_config(), own, nft);
        task::spawn("bench-repair", sync.watch_for_external_changes(monitor));

        let mut timed = async || {
            let started = Instant::now();
            sync.step().await.map(|()| started.elapsed())
        };
        let mut results = ProxyBenchResults { first_table: timed().await?, ..ProxyBenchResults::default() };
        for service in 0..services.min(20) {
            view.send_modify(|view| set_endpoints(view, service, ENDPOINTS - 1));
            results.changes.push(timed().await?);
        }
        results.changes.sort();
        results.resident_bytes = [libc::RUSAGE_SELF, libc::RUSAGE_CHILDREN].map(peak_resident_bytes);
        let listener = in_pod(10, 19, || Ok(TcpListener::bind("0.0.0.0:8080")?)).await?;
        in_pod(2, 2, move || {
            measure_tcp(&listener, each, &mut results)
                .and_then(|()| measure_dns(services, each, &mut results))
                .map(|()| results)
        })
        .await
    })
}

fn synthetic_network_state(services: u32) -> NetworkState {
    let mut view = NetworkState::default();
    for at in 0..services {
        view.set(
            &format!("service/bench/s{at}"),
            Some(Item::Service(service(&std::net::Ipv4Addr::from(0x0a61_0000 + at).to_string()))),
        );
        set_endpoints(&mut view, at, ENDPOINTS);
    }
    view.set("service/bench/web", Some(Item::Service(service("10.96.0.5"))));
    view.set("slice/bench/web/1", Some(Item::Slice(slice((10..20).map(|last| format!("10.244.0.{last}"))))));
    let ports = vec![pb::Port { protocol: pb::Protocol::Udp.into(), port: 53, ..Default::default() }];
    view.set(
        "service/bench/dns",
        Some(Item::Service(pb::Service { ports, builtin: pb::Builtin::Dns.into(), ..service("10.96.0.10") })),
    );
    view
}

fn peak_resident_bytes(who: i32) -> u64 {
    // SAFETY: all zeros are a valid `rusage`, and the call only writes into it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(who, &mut usage);
        usage
    };
    usage.ru_maxrss.unsigned_abs() << 10
}

/// Measures connection rate and throughput. One thread is both client and server, so that only the network path is
/// measured.
fn measure_tcp(listener: &TcpListener, each: Duration, results: &mut ProxyBenchResults) -> Result<()> {
    let connect = |destination: &str| -> Result<(TcpStream, TcpStream)> {
        let client = TcpStream::connect(destination)?;
        // Without this, sockets in TIME_WAIT would use up the local ports.
        socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO))?;
        client.set_nodelay(true)?;
        Ok((client, listener.accept()?.0))
    };
    let mut spread = BTreeMap::<IpAddr, u32>::new();
    for _ in 0..10_000 {
        *spread.entry(connect(DESTINATIONS[1])?.1.local_addr()?.ip()).or_default() += 1;
    }
    results.spread = spread.into_values().collect();
    let rate = |work: &mut dyn FnMut() -> Result<()>| -> Result<f64> {
        let started = Instant::now();
        let mut done = 0.0;
        while started.elapsed() < each / ROUNDS {
            work()?;
            done += 1.0;
        }
        Ok(done / started.elapsed().as_secs_f64() / f64::from(ROUNDS))
    };
    let mut bytes = vec![0; 60_000];
    for destination in [0, 1].repeat(ROUNDS as usize) {
        results.connections_per_s[destination] += rate(&mut || connect(DESTINATIONS[destination]).map(drop))?;
        let (mut client, mut server) = connect(DESTINATIONS[destination])?;
        let sent = rate(&mut || Ok(client.write_all(&bytes).and_then(|()| server.read_exact(&mut bytes))?))?;
        results.bytes_per_s[destination] += sent * bytes.len() as f64;
    }
    Ok(())
}

fn measure_dns(services: u32, each: Duration, results: &mut ProxyBenchResults) -> Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect("10.96.0.10:53")?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    let questions = (0..services).map(|at| dns_query(&format!("s{at}.bench.svc.cluster.local."), RecordType::A));
    let questions: Vec<_> = questions.collect::<Result<_>>()?;
    let started = Instant::now();
    let mut sent = std::collections::VecDeque::new();
    let mut took = Vec::new();
    for question in questions.iter().cycle().take_while(|_| started.elapsed() < each) {
        sent.push_back(Instant::now());
        socket.send(question)?;
        if sent.len() == CONCURRENT_DNS_QUERIES {
            let mut answer = [0; 512];
            socket.recv(&mut answer)?;
            // The number of answer records in the DNS header.
            if answer[6..8] != [0, 1] {
                return Err("a name was not found".into());
            }
            took.extend(sent.pop_front().map(|at| at.elapsed()));
        }
    }
    results.dns_queries_per_s = took.len() as f64 / started.elapsed().as_secs_f64();
    took.sort();
    results.dns_latency_p99 = took.get(took.len() * 99 / 100).copied().unwrap_or_default();
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    #[ignore = "needs root"]
    fn ten_pods_get_a_tenth_each_of_ten_thousand_connections() {
        let spread = super::run(30, std::time::Duration::from_millis(100)).expect("measured").spread;
        assert!(spread.len() == 10 && spread.iter().all(|count| (850..=1150).contains(count)), "{spread:?}");
    }
}
