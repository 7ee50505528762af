//! Background tasks of every master: becoming a Raft voter, tracking the members' addresses and the settings derived
//! from them, and forwarding node heartbeats to the leader.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use consensus::raft::transport::MembershipChange;
use consensus::{RaftMember, RaftMemberReplicationProgress, RaftPeerTransport};
use control::ControllerAndAdmissionConfig;
use rpc::pb::{self, MemberInfo};
use rpc::peer::RaftPeerTrafficClass;
use rpc::pki::{files, inspect};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::error::RaftMembershipError;
use crate::config::{Config, MasterBootstrapFile};
use crate::context::MasterContext;
use crate::grpc::join::node_registration;
use crate::grpc::peer_transport::GrpcPeerTransport;
use crate::membership::addresses::{member_from_proto, member_to_proto, raft_members};
use crate::status;
use crate::storage::records::{self, RaftMemberRecord};

/// Interval at which the member list is refreshed and node heartbeats are reported to the leader.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the DNS names of masters are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout for a heartbeat report to the leader, in addition to two round trips. A late report is dropped, because the
/// next one supersedes it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a master that cannot report to the leader disconnects its nodes. It is shorter than the node grace
/// period.
const LEADER_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of member addresses that a joining master tries in order to find the leader.
const MAX_LEADER_CANDIDATES: usize = 32;
/// A task that waits this long for a thread shows that the master's sessions were stalled.
const MIN_STALL: Duration = Duration::from_millis(250);

/// Once a second, refreshes the member list and the leader's settings.
pub async fn run(
    shared: Arc<MasterContext>,
    settings: watch::Sender<Arc<ControllerAndAdmissionConfig>>,
    shutdown: CancellationToken,
) {
    let mut ticker = tokio::time::interval(SYNC_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before: Vec<MemberInfo> = Vec::new();
    // A slow resolver must not delay this loop.
    let resolving = tokio::spawn(resolve_periodically(shared.addresses.watch_api(), settings.clone()));
    let _resolving = tokio_util::task::AbortOnDropHandle::new(resolving);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let members = shared.members();
        for removed in before.iter().filter(|member| members.iter().all(|other| other.id != member.id)) {
            tracing::info!(
                member = removed.id,
                name = removed.name,
                "member left the cluster; closing its connections"
            );
            shared.peers.forget(removed.id);
        }
        before = members;
        let root_ca_pem = shared.trust.bundles().client;
        settings.send_if_modified(|settings| {
            let differs = settings.root_ca_pem != root_ca_pem;
            if differs {
                Arc::make_mut(settings).root_ca_pem = root_ca_pem;
            }
            differs
        });
    }
}

/// Once a second, measures how long tasks wait for a thread, and reports node heartbeats to the leader. Runs until the
/// future is dropped. Spawn it on the Raft runtime, so that it goes on while the main runtime is stalled.
pub async fn relay_heartbeats(shared: Arc<MasterContext>) {
    let mut ticker = tokio::time::interval(SYNC_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut unreachable_since, mut probe) = (None, None);
    loop {
        ticker.tick().await;
        let connected = shared.sessions.nodes();
        if !connected.is_empty() {
            probe_main_runtime(&shared, &mut probe).await;
        }
        if report_heartbeats(&shared, connected).await {
            unreachable_since = None;
        } else if unreachable_since.get_or_insert_with(Instant::now).elapsed() >= LEADER_UNREACHABLE_TIMEOUT {
            tracing::warn!("cannot report node heartbeats to a leader; disconnecting nodes so that they fail over");
            shared.sessions.disconnect_all();
            unreachable_since = None;
        }
    }
}

/// Takes the result of the last `probe`, a task that returns how long it waited for a thread, and starts the next one.
/// A long wait does not count towards the silence of nodes.
async fn probe_main_runtime(shared: &MasterContext, probe: &mut Option<JoinHandle<Duration>>) {
    let wait = match probe.take_if(|probe| probe.is_finished()) {
        // The task is cancelled only at shutdown.
        Some(finished) => {
            let Ok(wait) = finished.await else { return };
            metrics::histogram!("hactl_node_heartbeat_wait_seconds", "stage" => "runtime").record(wait);
            // The whole intervals have been excluded already.
            Duration::from_nanos(u64::from(wait.subsec_nanos()))
        }
        None if probe.is_some() => SYNC_INTERVAL,
        None => Duration::ZERO,
    };
    if wait >= MIN_STALL {
        shared.heartbeats.exclude_stall(wait);
    }
    let started = Instant::now();
    probe.get_or_insert_with(|| shared.runtime.spawn(async move { started.elapsed() }));
}

/// Keeps the endpoints of the `kubernetes` Service up to date when masters or their DNS records change. A name that
/// fails to resolve keeps its last address. Runs until the future is dropped.
async fn resolve_periodically(
    mut addresses: watch::Receiver<Vec<String>>,
    settings: watch::Sender<Arc<ControllerAndAdmissionConfig>>,
) {
    let mut known = std::collections::BTreeMap::<String, SocketAddr>::new();
    loop {
        let current = addresses.borrow_and_update().clone();
        known.retain(|address, _| current.contains(address));
        for address in &current {
            let previous = known.get(address).copied();
            if let Some(found) = resolve_one(address, previous).await {
                known.insert(address.clone(), found);
            }
        }
        let masters = Vec::from_iter(current.iter().filter_map(|address| known.get(address).copied()));
        settings.send_if_modified(|settings| {
            let differs = settings.masters != masters;
            if differs {
                Arc::make_mut(settings).masters = masters;
            }
            differs
        });
        if let Ok(Err(_closed)) = tokio::time::timeout(RESOLVE_INTERVAL, addresses.changed()).await {
            return;
        }
    }
}

/// Resolves the API addresses of masters. One that does not resolve is logged and left out.
pub async fn resolve(addresses: &[String]) -> Vec<SocketAddr> {
    let mut resolved = Vec::new();
    for address in addresses {
        resolved.extend(resolve_one(address, None).await);
    }
    resolved
}

/// Resolves `address`, preferring an IP address that pods can reach and, among equals, `previous`.
async fn resolve_one(address: &str, previous: Option<SocketAddr>) -> Option<SocketAddr> {
    let found = tokio::net::lookup_host(address).await;
    let found = found.inspect_err(|error| tracing::warn!(address, %error, "failed to resolve a master's address"));
    let mut best = found.ok()?.min_by_key(|one| (!one.is_ipv4(), one.ip().is_loopback(), Some(*one) != previous))?;
    let host = crate::config::host(address);
    // Debian maps the machine's own name to 127.0.1.1, while other machines resolve it to its real address.
    if best.ip().is_loopback() && host != "localhost" && host.parse::<std::net::IpAddr>().is_err() {
        // Connecting a UDP socket selects a source address and sends nothing.
        let socket = std::net::UdpSocket::bind("0.0.0.0:0");
        match socket.and_then(|socket| socket.connect("192.0.2.1:9").and_then(|()| socket.local_addr())) {
            Ok(own) => best.set_ip(own.ip()),
            Err(error) => tracing::warn!(address, %error, "the name of a master resolves only to a loopback address"),
        }
    }
    Some(best)
}

/// Reports the nodes connected to this master, with the age of their last heartbeat, to the leader. Returns `false` if
/// a needed report failed.
async fn report_heartbeats(shared: &MasterContext, connected: Vec<String>) -> bool {
    shared.sessions.set_master_round_trip(shared.consensus.round_trip());
    let is_leader = shared.replica.leadership().borrow().leading.is_some();
    // A node's proxy may be connected here while its kubelet is connected to another master.
    let is_needed = !is_leader && (!connected.is_empty() || shared.sessions.has_connected_proxies());
    let (report, started) = (shared.heartbeats.report(connected), Instant::now());
    if !is_needed {
        return true;
    }
    // Forwarded proposals do not delay this connection.
    let response = call_leader(shared, report, RaftPeerTrafficClass::Heartbeat).await;
    metrics::histogram!("hactl_node_heartbeat_wait_seconds", "stage" => "relay").record(started.elapsed());
    response.is_some()
}

/// Makes this master's nodes ping the pods of the nodes that the leader suspects to be down. Runs until the future is
/// dropped.
pub async fn ping_suspects(shared: Arc<MasterContext>) {
    let shared = &*shared;
    let exchange = |ping_results: Vec<pb::PingResult>| async move {
        if shared.replica.leadership().borrow().leading.is_some() {
            return shared.heartbeats.reachability().exchange(&ping_results);
        }
        let request = pb::NodesAliveRequest { ping_results, ..Default::default() };
        let response = call_leader(shared, request, RaftPeerTrafficClass::General).await;
        response.map(|response| response.ping_targets).unwrap_or_default()
    };
    shared.sessions.run_pings(exchange).await;
}

/// Sends a node health report to the leader. Returns `None` if no other master is known to lead, or the call fails.
async fn call_leader(
    shared: &MasterContext,
    request: pb::NodesAliveRequest,
    class: RaftPeerTrafficClass,
) -> Option<pb::NodesAliveResponse> {
    let leader = shared.replica.leadership().borrow().leader;
    let leader = shared.addresses.member(leader).filter(|leader| leader.id != shared.config.member_id)?;
    let mut request = Request::new(request);
    let limit = REPORT_TIMEOUT + 2 * shared.consensus.round_trip();
    request.set_timeout(limit);
    let mut client = shared.peers.client(leader.id, &leader.peer_address, class);
    let response = tokio::time::timeout(limit, client.nodes_alive(request)).await.ok().and_then(Result::ok);
    if response.is_none() {
        tracing::debug!(leader = leader.name, "failed to report node health to the leader");
    }
    response.map(tonic::Response::into_inner)
}

/// Makes this master a Raft voter, retrying until it succeeds, and then records that in `master.json`. The first master
/// initializes the cluster; a later one is added as a learner and then promoted.
pub async fn become_voter(shared: Arc<MasterContext>, file: MasterBootstrapFile, shutdown: CancellationToken) {
    let mut last_error = None;
    loop {
        match try_become_voter(&shared, &file).await {
            Ok(()) => break,
            Err(error) => {
                let reason = error.to_string();
                if last_error.as_ref() != Some(&reason) {
                    tracing::warn!(%reason, "not a voting member yet; retrying");
                    last_error = Some(reason);
                }
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(SYNC_INTERVAL) => {}
        }
    }
    shared.addresses.set(raft_members(&shared.consensus));
    if !file.started {
        let file = MasterBootstrapFile { started: true, ..file };
        if let Err(error) = file.save(&shared.config.data_dir) {
            tracing::error!(%error, "failed to record in master.json that this master has started");
        }
    }
}

/// Makes one attempt to become a voter, and returns the reason if this master is not one yet.
async fn try_become_voter(shared: &MasterContext, file: &MasterBootstrapFile) -> Result<(), RaftMembershipError> {
    let own = member(&shared.config);
    let begins = file.members.is_empty();
    if begins && !file.started {
        shared.consensus.initialize().await?;
        register_first_member(shared).await?;
    }
    let current: Option<RaftMemberReplicationProgress> =
        shared.consensus.members().into_iter().find(|known| known.member.id == own.id);
    match current {
        Some(known) if known.member != own => Ok(shared.consensus.add_learner(own).await?),
        Some(known) if known.voter => Ok(()),
        Some(_) => Ok(shared.consensus.promote(own.id).await?),
        None => {
            request_add_learner(shared, file, own).await?;
            Err(RaftMembershipError::AwaitingLog)
        }
    }
}

/// Returns this master as a Raft member, with its currently advertised addresses.
pub fn member(config: &Config) -> RaftMember {
    member_from_proto(config.member())
}

/// Asks each known member in turn to add this master as a learner, until the leader is found. It also tries the members
/// that those report, because the membership may have changed since the join.
async fn request_add_learner(
    shared: &MasterContext,
    file: &MasterBootstrapFile,
    own: RaftMember,
) -> Result<(), RaftMembershipError> {
    let transport = GrpcPeerTransport::new(shared.peers.clone());
    let mut known: Vec<RaftMember> = file.members.iter().cloned().map(RaftMember::from).collect();
    let mut reasons = Vec::new();
    let mut next_index = 0;
    while let Some(member) = known.get(next_index).cloned() {
        next_index += 1;
        match transport.change_membership(&member, MembershipChange::AddLearner(own.clone())).await {
            Ok(()) => return Ok(()),
            Err(status) => reasons.push(format!("{}: {}", member.name, status.message())),
        }
        let reported = status::fetch_member_status(shared, &member_to_proto(&member))
            .await
            .map(|response| response.members)
            .unwrap_or_default();
        for other in reported.into_iter().map(member_from_proto).filter(|other| other.id != own.id) {
            let same = |one: &RaftMember| one.id == other.id && one.peer_address == other.peer_address;
            if known.len() < MAX_LEADER_CANDIDATES && !known.iter().any(same) {
                known.push(other);
            }
        }
    }
    Err(RaftMembershipError::NotAdded(reasons))
}

/// Registers the first member in the registry of member IDs, together with its machine's Node.
async fn register_first_member(shared: &MasterContext) -> Result<(), RaftMembershipError> {
    let state = shared.replica.read().await?;
    // The Node comes first: once a member is registered, a missing Node counts as deleted.
    if let Some((name, uid)) = local_node(shared)
        && records::is_cluster_being_created(&state)
        && state.get(&state::Key::node(&name)).is_none()
    {
        let command = node_registration(shared, &state, &name, &uid, None).await?;
        records::check_applied(records::propose(&shared.replica, command).await?)?;
    }
    let own = shared.config.member();
    if records::member(&state, own.id).is_none() {
        let record = RaftMemberRecord {
            name: own.name,
            peer_address: own.peer_address,
            api_address: own.api_address,
            removed: false,
            joiner: String::new(),
        };
        let (_, command) = records::registration(&state, &record, shared.now());
        records::check_applied(records::propose(&shared.replica, command).await?)?;
    }
    Ok(())
}

/// Returns the name and UID of the node that `create` set up on this machine, read from its certificate.
fn local_node(shared: &MasterContext) -> Option<(String, String)> {
    let pem = shared.trust.dir().credential(files::NODE).ok()?.certificate_pem;
    match inspect::identity_of_pem(&pem, &shared.trust.bundles()).ok()?? {
        rpc::AuthenticatedCertIdentity::Node { name, uid, .. } => Some((name, uid)),
        _ => None,
    }
}
