//! `hactl bench proxy`: a node's table and name server with a made-up feed, between two pods that are threads. All of it in network
//! namespaces of its own, which go with the process.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use nix::sched::{CloneFlags, unshare};
use rpc::pb::{self, feed_item::Item};

use crate::kernel::{netfilter::Monitor, nft::Nft};
use crate::mesh::Mode;
use crate::problems::Problems;
use crate::run::{Shared, blocking};
use crate::sync::Sync;
use crate::tables::{Given, OwnPorts, Place, Rules, gateway};
use crate::view::View;
use crate::{dns, sockets};

type Result<T> = std::result::Result<T, tower::BoxError>;

const ENDPOINTS: u32 = 10;
/// To the pod, and through its ClusterIP.
const WAYS: [&str; 2] = ["10.244.0.10:8080", "10.96.0.5:80"];
/// Both ways take turns, so that what else the machine does costs both alike.
const TURNS: u32 = 20;
const QUESTIONS_AT_ONCE: usize = 16;

#[derive(Debug, Default)]
pub struct Figures {
    pub first_table: Duration,
    /// Of one endpoint each, from the feed to the kernel; the shortest first.
    pub changes: Vec<Duration>,
    /// The most that this process had, and `nft`.
    pub resident_bytes: [u64; 2],
    /// To the pod, and through its ClusterIP.
    pub bytes_per_s: [f64; 2],
    pub connections_per_s: [f64; 2],
    /// What each of ten pods got of 10,000 connections.
    pub spread: Vec<u32>,
    pub questions_per_s: f64,
    pub answer_p99: Duration,
}

pub(crate) fn place() -> Place {
    let [subnet, pods, services] =
        ["10.244.0.0/24", "10.240.0.0/12", "10.96.0.0/12"].map(|range| range.parse().expect("a range"));
    Place {
        node: "here".into(),
        bridge: "hbenchn0".into(),
        prefix: "hbench".into(),
        subnet,
        pods,
        services,
        mode: Mode::Auto,
    }
}

/// Returns the `nft` script for a feed, on a node that runs one pod without labels in `namespace`. Nothing is applied.
///
/// # Errors
/// When the feed cannot be decoded, or computing a rule panics.
pub fn rules_for(feed: pb::FeedUpdate, namespace: &str) -> Result<String> {
    let (address, (labels, host_ports)) = (IpAddr::from([10, 244, 0, 2]), Default::default());
    let pod = Arc::new(rpc::link::Pod { namespace: namespace.into(), labels, address, host_ports });
    let given = Given { view: View::default().updated(feed)?, pods: [(String::new(), pod)].into(), ..Given::default() };
    let mut rules = Rules::new(place(), OwnPorts::default());
    rules.follow(&given);
    if let Some((key, _)) = rules.complaints.iter().find(|(_, (reason, _))| *reason == "InternalError") {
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

pub(crate) fn question(name: &str, kind: RecordType) -> Result<Vec<u8>> {
    Ok(Message::query().add_query(Query::query(Name::from_ascii(name)?, kind)).to_vec()?)
}

/// On a thread with a network of its own. Blocks.
pub(crate) fn isolated<T: Send + 'static>(work: impl AsyncFnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET)
            .map_err(|error| format!("no network namespace can be made; are you root? ({error})"))?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work())
    });
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn shell(script: &str) -> Result<()> {
    let output = std::process::Command::new("sh").args(["-ec", script]).output()?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into()) }
}

/// Works in a pod on the bridge of the calling thread, whose addresses end so.
async fn in_pod<T: Send + 'static>(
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

fn set_endpoints(view: &mut View, service: u32, count: u32) {
    let addresses = (0..count).map(|at| std::net::Ipv4Addr::from(0x0af5_0000 + service * ENDPOINTS + at).to_string());
    view.set(&format!("slice/bench/s{service}/1"), Some(Item::Slice(slice(addresses))));
}

/// With so many Services of ten endpoints; each load lasts `each`. Blocks.
///
/// # Errors
/// Without root, `nft` or `ip`.
pub fn run(services: u32, each: Duration) -> Result<Figures> {
    isolated(async move || {
        shell(
            "ip link set lo up; ip link add hbenchn0 address 02:00:00:00:00:01 up type bridge; ip address add 10.244.0.1/24 dev hbenchn0",
        )?;
        crate::kernel::prepare().await?;
        let shared = Shared::new(Arc::default(), made_up(services), Problems::new().0, Default::default());
        let own = (gateway(place().subnet), 53).into();
        tokio::spawn(dns::run(shared.clone(), sockets::udp(own)?, sockets::tcp(own)?));
        let own = OwnPorts { dns_udp: 53, ..OwnPorts::default() };
        let mut sync = Sync::new(shared.clone(), &place(), own, Nft::default());
        tokio::spawn(sync.verify(Monitor::open()?));
        let mut timed = async || {
            let started = Instant::now();
            sync.step().await.map(|()| started.elapsed())
        };
        let mut figures = Figures { first_table: timed().await?, ..Figures::default() };
        for service in 0..services.min(20) {
            shared.view.send_modify(|view| set_endpoints(view, service, ENDPOINTS - 1));
            figures.changes.push(timed().await?);
        }
        figures.changes.sort();
        figures.resident_bytes = [libc::RUSAGE_SELF, libc::RUSAGE_CHILDREN].map(resident_max);
        let listener = in_pod(10, 19, || Ok(TcpListener::bind("0.0.0.0:8080")?)).await?;
        in_pod(2, 2, move || {
            load(&listener, each, &mut figures).and_then(|()| ask(services, each, &mut figures)).map(|()| figures)
        })
        .await
    })
}

fn made_up(services: u32) -> View {
    let mut view = View::default();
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

fn resident_max(who: i32) -> u64 {
    // SAFETY: all zeros are a `rusage`, and the call only writes into it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(who, &mut usage);
        usage
    };
    usage.ru_maxrss.unsigned_abs() << 10
}

/// One thread is both ends, so that nothing but the way is measured.
fn load(listener: &TcpListener, each: Duration, figures: &mut Figures) -> Result<()> {
    let connect = |way: &str| -> Result<(TcpStream, TcpStream)> {
        let client = TcpStream::connect(way)?;
        // Ports would run out while they wait.
        socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO))?;
        client.set_nodelay(true)?;
        Ok((client, listener.accept()?.0))
    };
    let mut spread = BTreeMap::<IpAddr, u32>::new();
    for _ in 0..10_000 {
        *spread.entry(connect(WAYS[1])?.1.local_addr()?.ip()).or_default() += 1;
    }
    figures.spread = spread.into_values().collect();
    let rate = |work: &mut dyn FnMut() -> Result<()>| -> Result<f64> {
        let (started, mut done) = (Instant::now(), 0.0);
        while started.elapsed() < each / TURNS {
            work()?;
            done += 1.0;
        }
        Ok(done / started.elapsed().as_secs_f64() / f64::from(TURNS))
    };
    let mut bytes = vec![0; 60_000];
    for way in [0, 1].repeat(TURNS as usize) {
        figures.connections_per_s[way] += rate(&mut || connect(WAYS[way]).map(drop))?;
        let (mut client, mut server) = connect(WAYS[way])?;
        let sent = rate(&mut || Ok(client.write_all(&bytes).and_then(|()| server.read_exact(&mut bytes))?))?;
        figures.bytes_per_s[way] += sent * bytes.len() as f64;
    }
    Ok(())
}

fn ask(services: u32, each: Duration, figures: &mut Figures) -> Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect("10.96.0.10:53")?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    let questions = (0..services).map(|at| question(&format!("s{at}.bench.svc.cluster.local."), RecordType::A));
    let questions: Vec<_> = questions.collect::<Result<_>>()?;
    let (started, mut sent, mut took) = (Instant::now(), std::collections::VecDeque::new(), Vec::new());
    for question in questions.iter().cycle().take_while(|_| started.elapsed() < each) {
        sent.push_back(Instant::now());
        socket.send(question)?;
        if sent.len() == QUESTIONS_AT_ONCE {
            let mut answer = [0; 512];
            socket.recv(&mut answer)?;
            // The count of records in the head.
            if answer[6..8] != [0, 1] {
                return Err("a name was not found".into());
            }
            took.extend(sent.pop_front().map(|at| at.elapsed()));
        }
    }
    figures.questions_per_s = took.len() as f64 / started.elapsed().as_secs_f64();
    took.sort();
    figures.answer_p99 = took.get(took.len() * 99 / 100).copied().unwrap_or_default();
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn ten_pods_get_a_tenth_each_of_ten_thousand_connections() {
        let spread = super::run(30, std::time::Duration::from_millis(100)).expect("measured").spread;
        assert!(spread.len() == 10 && spread.iter().all(|count| (850..=1150).contains(count)), "{spread:?}");
    }
}
