//! Forwards API connections from pods to a live master. It only copies bytes, so TLS stays end to end between pod and
//! master.
//!
//! A master that cannot serve is tried last, and its open connections are closed. The Service `kubernetes` says which
//! one that is. A node probes the masters itself only while it lacks the feed, so that they have no work for each node.
//! A master on a suspected node is tried after the other ready ones, but keeps its connections.
//!
//! A connection to the `published_address` of one master goes only to that master.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::dial::{ATTEMPT_DELAY, HEDGE_DELAY};
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use rpc::pki::PkiError;
use rpc::readiness::Prober;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::channels::publish;
use crate::feed::network_state::NetworkState;
use crate::reachability::{Hints, Suspects};
use crate::sockets;

/// The port of the Service `kubernetes`.
pub(crate) const API_SERVICE_PORT: u16 = 443;
const MAX_CONNECTIONS: usize = 8192;
const FAILURE_PENALTY_PERIOD: Duration = Duration::from_secs(5);
/// Keepalive interval of connections to a master. After about three without a response the connection fails, and the
/// pod's client reconnects to another master.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a connection waits while no master accepts it, so that a restart of the masters is a delay and not an
/// error.
const MASTER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two retries of all waiting connections together.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// `hactl run` confirms the feed every second. After this long it may be frozen, together with this machine's master.
const FEED_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for which a master that has recovered can still be reported as unready: the round of probes that
/// it failed, the round that it passes, and the delivery of the result.
const READINESS_LAG: Duration = rpc::readiness::ROUND.saturating_mul(3);

/// The masters that clients should leave.
pub type AvoidedMasters = BTreeSet<SocketAddr>;

/// Servers that recently failed to accept a connection, each with the time of the failure.
#[derive(Default)]
struct RecentlyFailedServers(Mutex<BTreeMap<SocketAddr, Instant>>);

impl RecentlyFailedServers {
    /// Records that `server` has just failed to accept a connection.
    pub fn add(&self, server: SocketAddr) {
        self.0.lock().insert(server, Instant::now());
    }

    /// Shuffles `servers`, and moves those that recently failed to the end.
    pub fn order<T>(&self, servers: &mut [T], address: impl Fn(&T) -> SocketAddr) {
        servers.shuffle(&mut rand::rng());
        let mut recently_failed = self.0.lock();
        recently_failed.retain(|_, since| since.elapsed() < FAILURE_PENALTY_PERIOD);
        servers.sort_by_key(|server| recently_failed.contains_key(&address(server)));
    }
}

/// Keeps `avoided` current. `confirmed` changes whenever `view` is known to be current. Returns only if TLS cannot be
/// set up.
pub(crate) async fn track_masters(
    view: watch::Receiver<NetworkState>,
    mut confirmed: watch::Receiver<()>,
    avoided: watch::Sender<AvoidedMasters>,
) -> Result<(), PkiError> {
    loop {
        let unready = view.borrow().unready_masters();
        publish(&avoided, unready);
        if let Ok(Ok(())) = tokio::time::timeout(FEED_TIMEOUT, confirmed.changed()).await {
            continue;
        }

        let mut prober = Prober::new()?;
        while !matches!(confirmed.has_changed(), Ok(true)) {
            let mut masters = view.borrow().masters();
            // There is no alternative to the only master.
            if masters.len() == 1 {
                masters.clear();
            }
            let addresses = Vec::from_iter(masters.iter().map(ToString::to_string));
            let results = prober.round(&addresses, None).await;

            masters.retain(|master| {
                let health = results.get(&master.to_string());
                health.is_some_and(|health| {
                    health.is_avoided() || (health.is_failing() && avoided.borrow().contains(master))
                })
            });
            publish(&avoided, masters.into_iter().collect());
        }
    }
}

/// Returns the address at which pods reach a master on loopback: its port at the ClusterIP of the Service `kubernetes`,
/// as `control::network::api_endpoints` publishes it. Returns `None` for other masters, which pods reach directly.
pub(crate) fn published_address(master: SocketAddr, cluster_ip: IpAddr) -> Option<SocketAddr> {
    let is_forwarded = master.ip() == Ipv4Addr::LOCALHOST && master.port() != API_SERVICE_PORT;
    is_forwarded.then(|| SocketAddr::new(cluster_ip, master.port()))
}

/// Returns the master to whose [`published_address`] `client` has connected, if any.
fn requested_master(view: &NetworkState, client: &TcpStream) -> Option<SocketAddr> {
    // This fails only for a connection that conntrack does not know, and so has not translated.
    let destination = socket2::SockRef::from(client).original_dst_v4().ok()?.as_socket()?;
    view.masters().into_iter().find(|master| published_address(*master, destination.ip()) == Some(destination))
}

/// What the forwarder of API connections reads and writes.
#[derive(Clone)]
pub(crate) struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The nodes that this node routes around.
    pub suspects: watch::Receiver<Suspects>,
    /// Reports slow masters to the failure detector.
    pub hints: Hints,
    /// The masters that clients should leave.
    pub avoided: watch::Receiver<AvoidedMasters>,
}

impl Channels {
    /// Returns the masters in the order in which they are tried, and the number that are neither avoided nor suspected.
    fn masters(&self, recently_failed: &RecentlyFailedServers) -> (Vec<SocketAddr>, usize) {
        let view = self.view.borrow().clone();
        let suspects = self.suspects.borrow().clone();
        let nodes = suspects.iter().chain(suspects.last_choices().impaired()).filter_map(|name| view.node(name));
        let addresses = nodes.flat_map(|node| [&node.address, &node.secondary_address]);
        let suspected: BTreeSet<IpAddr> = addresses.filter_map(|address| address.parse().ok()).collect();

        let mut masters = view.masters();
        recently_failed.order(&mut masters, |master| *master);
        let avoided = self.avoided.borrow();
        let rank = |master: &SocketAddr| (avoided.contains(master), suspected.contains(&master.ip()));
        masters.sort_by_key(rank);
        let healthy = masters.partition_point(|master| rank(master) == (false, false));
        (masters, healthy)
    }
}

/// Limits the retries while no master accepts connections. Their cost must not grow with the number of waiting
/// clients, because this process also serves DNS and node ports.
#[derive(Default)]
struct RetryLimiter {
    turn: tokio::sync::Mutex<()>,
    /// Notified whenever a master accepts a connection.
    connected: Notify,
}

impl RetryLimiter {
    /// Repeats `attempt` until it succeeds. Callers take turns, and the success of one lets all others retry at once.
    async fn retry<T, F: Future<Output = Option<T>>>(&self, attempt: impl Fn() -> F) -> T {
        loop {
            let connected = self.connected.notified();
            if let Some(connection) = attempt().await {
                self.connected.notify_waiters();
                return connection;
            }
            let next_turn = async {
                let _turn = self.turn.lock().await;
                tokio::time::sleep(RETRY_INTERVAL).await;
            };
            tokio::select! {
                () = connected => {}
                () = next_turn => {}
            }
        }
    }
}

/// The state that all forwarded connections share.
struct Forwarder {
    channels: Channels,
    recently_failed: RecentlyFailedServers,
    retries: RetryLimiter,
}

impl Forwarder {
    /// Relays `client` to a master, or closes it if none accepts in time.
    async fn serve(self: Arc<Self>, client: TcpStream) {
        let connected = tokio::select! {
            connected = self.connect(&client) => connected,
            // A client that leaves without sending anything, as a TCP probe does, needs no master.
            Ok(0) | Err(_) = async { client.peek(&mut [0]).await } => None,
        };
        if let Some((address, master)) = connected {
            relay_to_master(client, master, address, self.channels.avoided.clone()).await;
        }
    }

    async fn connect(&self, client: &TcpStream) -> Option<(SocketAddr, TcpStream)> {
        let requested = requested_master(&self.channels.view.borrow(), client);
        match requested {
            Some(address) => connect_any(&[address], |_| ATTEMPT_DELAY).await.map(|(_, master)| (address, master)),
            None => tokio::time::timeout(MASTER_TIMEOUT, self.retries.retry(|| self.try_masters())).await.ok(),
        }
    }

    /// Connects to the first master that accepts, and reports those that were passed over.
    async fn try_masters(&self) -> Option<(SocketAddr, TcpStream)> {
        let (masters, healthy) = self.channels.masters(&self.recently_failed);
        // A frozen or unready master accepts at once, and must not overtake a healthy one that is far away.
        let delay = move |index: usize| if index < healthy { HEDGE_DELAY } else { ATTEMPT_DELAY };
        let connected = connect_any(&masters, delay).await;
        let passed_over = connected.as_ref().map_or(masters.len(), |(index, _)| *index);
        for master in &masters[..passed_over] {
            self.recently_failed.add(*master);
            self.channels.hints.report(master.ip());
        }
        connected.map(|(index, master)| (masters[index], master))
    }
}

/// Forwards each connection of `listener` to a master, and tracks it in `connections`. Never returns.
pub(crate) async fn serve_api(channels: Channels, connections: TaskTracker, listener: TcpListener) {
    let forwarder = Arc::new(Forwarder { channels, recently_failed: Default::default(), retries: Default::default() });
    let forward = |client| connections.track_future(forwarder.clone().serve(client));
    sockets::serve(listener, MAX_CONNECTIONS, forward).await;
}

/// Connects to the first of `servers` that accepts, and returns its index. Attempt `i` starts `delay(i)` after the one
/// before.
pub async fn connect_any(servers: &[SocketAddr], delay: impl Fn(usize) -> Duration) -> Option<(usize, TcpStream)> {
    async fn connect(server: SocketAddr) -> std::io::Result<TcpStream> {
        tokio::time::timeout(rpc::transport::CONNECT_TIMEOUT, TcpStream::connect(server)).await?
    }
    let attempt = move |index: usize| connect(servers[index]);
    base::dial::first_success_with_retries(servers.len(), attempt, delay).await.ok()
}

/// Copies bytes in both directions until either connection ends or the machine at either end stops responding.
pub async fn relay(client: TcpStream, server: TcpStream) {
    // Neither side's errors matter here: either way both connections end.
    if let Ok(mut client) = base::tcp::KeepaliveTcpStream::new(client, crate::sockets::CLIENT_KEEPALIVE_INTERVAL)
        && let Ok(mut server) = base::tcp::KeepaliveTcpStream::new(server, KEEPALIVE_INTERVAL)
    {
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    }
}

/// Like [`relay`], but also ends when the master at `address` joins `avoided`. If it is avoided already, no other
/// master has accepted the connection, so that stays open.
pub async fn relay_to_master(
    client: TcpStream,
    master: TcpStream,
    address: SocketAddr,
    avoided: watch::Receiver<AvoidedMasters>,
) {
    tokio::select! {
        () = relay(client, master) => {}
        // A replaced dataplane no longer updates `avoided`, and keeps its connections.
        Ok(()) = wait_until_avoided(address, avoided) => {}
    }
}

/// Waits until a connection that has just been opened to `address` should end. Fails if `avoided` has no sender.
///
/// A report during the first [`READINESS_LAG`] may describe the time before the connection, such as a restart that is
/// over. It counts only if it still stands at the end of that time.
async fn wait_until_avoided(
    address: SocketAddr,
    mut avoided: watch::Receiver<AvoidedMasters>,
) -> Result<(), watch::error::RecvError> {
    let earliest = Instant::now() + READINESS_LAG;
    avoided.wait_for(|avoided| !avoided.contains(&address)).await?;
    tokio::time::sleep_until(earliest).await;
    avoided.wait_for(|avoided| avoided.contains(&address)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use rpc::pb::{self, feed_item::Item};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn view_with(master: SocketAddr, ready: bool) -> NetworkState {
        let port = pb::Port { name: "https".into(), port: master.port().into(), ..Default::default() };
        let endpoint = pb::Endpoint { address: master.ip().to_string(), ready, ..Default::default() };
        let slice = pb::Slice { ports: vec![port], endpoints: vec![endpoint] };
        let mut view = NetworkState::default();
        view.set("slice/default/kubernetes/1", Some(Item::Slice(slice)));
        view
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_clients_share_their_retries_and_resume_together() {
        const CLIENTS: u32 = 1000;
        const RETRIES: u32 = 50;
        let outage_end = Instant::now() + RETRY_INTERVAL * RETRIES;
        let failures = Cell::new(0);
        let attempt = || {
            let is_up = Instant::now() >= outage_end;
            failures.set(failures.get() + u32::from(!is_up));
            std::future::ready(is_up.then_some(()))
        };

        let limiter = RetryLimiter::default();
        futures::future::join_all((0..CLIENTS).map(|_| limiter.retry(attempt))).await;
        assert!(failures.get() <= CLIENTS + RETRIES, "{failures:?}");
        assert!(outage_end.elapsed() <= RETRY_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_report_of_a_restart_does_not_end_a_new_connection() {
        let master = SocketAddr::from((Ipv4Addr::LOCALHOST, 6443));
        // The seconds after the connection was opened in which the master is avoided, and when the connection ends.
        for (from, until, expected) in [(1, 2, None), (1, 20, Some(3)), (10, 11, Some(10))] {
            let avoided = watch::Sender::new(AvoidedMasters::new());
            let opened = Instant::now();
            let reports = async {
                for second in 1..30 {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    let is_avoided = (from..until).contains(&second);
                    avoided.send_replace(AvoidedMasters::from_iter(is_avoided.then_some(master)));
                }
            };

            let ended = tokio::select! {
                _ = wait_until_avoided(master, avoided.subscribe()) => Some(opened.elapsed().as_secs()),
                () = reports => None,
            };
            assert_eq!(ended, expected, "avoided from {from} s until {until} s");
        }
    }

    #[tokio::test]
    async fn a_client_that_has_left_does_not_wait_for_a_master() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let mut client = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
        let channels = Channels {
            view: watch::Sender::default().subscribe(),
            suspects: watch::Sender::default().subscribe(),
            hints: Hints::channel().0,
            avoided: watch::Sender::default().subscribe(),
        };
        tokio::spawn(serve_api(channels, TaskTracker::new(), listener));

        client.shutdown().await.expect("closed");
        tokio::time::timeout(MASTER_TIMEOUT / 2, client.read_u8()).await.expect("in time").expect_err("closed");
    }

    #[tokio::test]
    async fn an_unready_master_loses_its_connections_but_remains_the_last_resort() {
        let master = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let master_address = master.local_addr().expect("bound");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("bound");

        let view = watch::Sender::new(view_with(master_address, true));
        let confirmed = watch::Sender::new(());
        let avoided = watch::Sender::new(AvoidedMasters::new());
        let (_, suspects) = watch::channel(Suspects::default());
        let (hints, _) = Hints::channel();
        let channels = Channels { view: view.subscribe(), suspects, hints, avoided: avoided.subscribe() };
        tokio::spawn(serve_api(channels, TaskTracker::new(), listener));
        tokio::spawn(track_masters(view.subscribe(), confirmed.subscribe(), avoided));

        let connect = async || {
            let mut client = TcpStream::connect(address).await.expect("connected");
            let (mut server, _) = master.accept().await.expect("accepted");
            server.write_u8(7).await.expect("sent");
            assert_eq!(client.read_u8().await.expect("forwarded"), 7);
            (client, server)
        };
        let (mut client, _server) = connect().await;

        view.send_replace(view_with(master_address, false));
        confirmed.send_replace(());
        tokio::time::timeout(Duration::from_secs(60), client.read_u8()).await.expect("in time").expect_err("closed");
        connect().await;
    }
}
