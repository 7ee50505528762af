//! What every master does beside answering: takes part in consensus, keeps the addresses and settings that follow from
//! the members, and tells the leader which nodes it hears.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use consensus::transport::Change;
use consensus::{Consensus, Member, MemberState, PeerTransport};
use control::Settings;
use rpc::pb::{self, MemberInfo};
use rpc::peer::Lane;
use rpc::pki::{files, inspect};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::Request;

use crate::config::{Config, MasterFile};
use crate::peers::{Wire, info};
use crate::records::{self, MemberRecord};
use crate::service::{Shared, join::register_node, status};

/// How often the members are looked at, and living nodes reported.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the names of masters are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(15);
/// A report that takes longer than this and two round trips is dropped: the next one says more.
const REPORT_LIMIT: Duration = Duration::from_secs(1);
/// Nodes stay with a master that cannot tell the leader of them for less than the leader bears their silence.
const CUT_OFF_MAX: Duration = Duration::from_secs(3);
/// A newcomer asks at most so many masters, by all the addresses it hears of, which of them leads.
const CANDIDATES_MAX: usize = 32;
/// A node silent for longer is not reported as living.
const ALIVE_MAX_MS: u64 = 10_000;

/// The members as consensus has them.
pub fn members(consensus: &Consensus) -> Vec<MemberInfo> {
    consensus.members().iter().map(|state| info(&state.member)).collect()
}

/// Follows the members once a second; the leader's settings follow from them.
pub async fn follow(shared: Arc<Shared>, settings: watch::Sender<Arc<Settings>>, shutdown: CancellationToken) {
    let mut look = tokio::time::interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before: Vec<MemberInfo> = Vec::new();
    let mut cut_off = None;
    // A slow resolver must not delay the reports of heartbeats.
    let resolving = tokio::spawn(keep_resolved(shared.addresses.watch_api(), settings.clone()));
    let _resolving = tokio_util::task::AbortOnDropHandle::new(resolving);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = look.tick() => {}
        }
        let members = shared.members();
        for left in before.iter().filter(|member| members.iter().all(|other| other.id != member.id)) {
            tracing::info!(member = left.id, name = left.name, "left the cluster: its connections are closed");
            shared.peers.forget(left.id);
        }
        before = members;
        let root_ca_pem = shared.trust.bundles().client;
        settings.send_if_modified(|settings| {
            let differs = settings.root_ca_pem != root_ca_pem;
            if differs {
                *settings = Arc::new(Settings { root_ca_pem, ..Settings::clone(settings) });
            }
            differs
        });
        if report(&shared).await {
            cut_off = None;
        } else if cut_off.get_or_insert_with(Instant::now).elapsed() >= CUT_OFF_MAX {
            tracing::warn!("no leader hears of this master's nodes: they are sent to another master");
            shared.sessions.end_all();
            cut_off = None;
        }
    }
}

/// Keeps the endpoints of the Service `kubernetes` current when masters or their DNS records change. A name that fails to
/// resolve keeps its last address. Runs until it is dropped.
async fn keep_resolved(mut addresses: watch::Receiver<Vec<String>>, settings: watch::Sender<Arc<Settings>>) {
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
                *settings = Arc::new(Settings { masters, ..Settings::clone(settings) });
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

/// Returns an address of `address` that pods can reach, if it has one. Among equals, `previous` is preferred.
async fn resolve_one(address: &str, previous: Option<SocketAddr>) -> Option<SocketAddr> {
    let found = tokio::net::lookup_host(address).await;
    let found = found.inspect_err(|error| tracing::warn!(address, %error, "the address of a master does not resolve"));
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

/// Tells the leader which nodes are connected here and how long each has been silent. Whether it knows.
async fn report(shared: &Shared) -> bool {
    shared.sessions.set_master_round_trip(shared.consensus.round_trip());
    let connected = shared.sessions.nodes();
    let leadership = shared.replica.leadership().borrow().clone();
    // A proxy may be here whose kubelet is elsewhere.
    if connected.is_empty() && !shared.sessions.feeds_any() || leadership.leading.is_some() {
        return true;
    }
    let silences = shared.heard.silences();
    let nodes = connected
        .into_iter()
        .filter_map(|name| Some((silences.get(&name).copied()?, name)))
        .filter(|(silent_ms, _)| *silent_ms < ALIVE_MAX_MS)
        .map(|(silent_ms, name)| pb::NodeAlive { name, uid: String::new(), silent_ms })
        .collect();
    call_leader(shared, pb::NodesAliveRequest { nodes, ping_results: Vec::new() }).await.is_some()
}

/// Has this master's nodes ping the pods of the nodes that the leader suspects. Runs until it is dropped.
pub async fn ping_suspects(shared: Arc<Shared>) {
    let shared = &*shared;
    let exchange = |ping_results: Vec<pb::PingResult>| async move {
        if shared.replica.leadership().borrow().leading.is_some() {
            return shared.heard.reachability().exchange(&ping_results);
        }
        let response = call_leader(shared, pb::NodesAliveRequest { nodes: Vec::new(), ping_results }).await;
        response.map(|response| response.ping_targets).unwrap_or_default()
    };
    shared.sessions.run_pings(exchange).await;
}

/// Returns `None` if no other master is known to lead, or the call fails.
async fn call_leader(shared: &Shared, request: pb::NodesAliveRequest) -> Option<pb::NodesAliveResponse> {
    let leader = shared.replica.leadership().borrow().leader;
    let leader = shared.addresses.member(leader).filter(|leader| leader.id != shared.config.member_id)?;
    let mut request = Request::new(request);
    let limit = REPORT_LIMIT + 2 * shared.consensus.round_trip();
    request.set_timeout(limit);
    let mut client = shared.peers.client(leader.id, &leader.peer_address, Lane::General);
    let response = tokio::time::timeout(limit, client.nodes_alive(request)).await.ok().and_then(Result::ok);
    if response.is_none() {
        tracing::debug!(leader = leader.name, "failed to report node health to the leader");
    }
    response.map(tonic::Response::into_inner)
}

/// Makes this master a voter: the first one begins the cluster, a later one asks the leader, first to learn, then to vote.
/// Then writes down that it has taken part. Tries until it succeeds.
pub async fn take_part(shared: Arc<Shared>, file: MasterFile, shutdown: CancellationToken) {
    let mut said = None;
    loop {
        match step(&shared, &file).await {
            Ok(()) => break,
            Err(why) => {
                if said.as_ref() != Some(&why) {
                    tracing::warn!(%why, "not a voting member yet; trying on");
                    said = Some(why);
                }
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
    }
    shared.addresses.set(members(&shared.consensus));
    if !file.started {
        let file = MasterFile { started: true, ..file };
        if let Err(error) = file.save(&shared.config.data_dir) {
            tracing::error!(%error, "cannot write down that this master has taken part");
        }
    }
}

/// One try; why it is not a voter yet.
async fn step(shared: &Shared, file: &MasterFile) -> Result<(), String> {
    let own = member(&shared.config);
    let begins = file.members.is_empty();
    if begins && !file.started {
        shared.consensus.initialize().await.map_err(|error| error.to_string())?;
        register_first(shared).await?;
    }
    let present: Option<MemberState> = shared.consensus.members().into_iter().find(|known| known.member.id == own.id);
    match present {
        Some(known) if known.member != own => {
            shared.consensus.add_learner(own).await.map_err(|error| error.to_string())
        }
        Some(known) if known.voter => Ok(()),
        Some(_) => shared.consensus.promote(own.id).await.map_err(|error| error.to_string()),
        None => {
            ask_to_learn(shared, file, own).await?;
            Err("admitted as a learner; waiting for the log".to_owned())
        }
    }
}

pub fn member(config: &Config) -> Member {
    crate::peers::member(config.member())
}

/// Asks each known member in turn: one of them leads. Those known are the ones told of at the join and all that these tell
/// of now: since the join others may have come, and those of then have gone.
async fn ask_to_learn(shared: &Shared, file: &MasterFile, own: Member) -> Result<(), String> {
    let wire = Wire::new(shared.peers.clone());
    let mut known: Vec<Member> = file.members.iter().cloned().map(Member::from).collect();
    let mut reasons = Vec::new();
    let mut asked = 0;
    while let Some(member) = known.get(asked).cloned() {
        asked += 1;
        match wire.change_membership(&member, Change::AddLearner(own.clone())).await {
            Ok(()) => return Ok(()),
            Err(status) => reasons.push(format!("{}: {}", member.name, status.message())),
        }
        let told = status::ask(shared, &info(&member)).await.map(|answer| answer.members).unwrap_or_default();
        for other in told.into_iter().map(crate::peers::member).filter(|other| other.id != own.id) {
            let same = |one: &Member| one.id == other.id && one.peer_address == other.peer_address;
            if known.len() < CANDIDATES_MAX && !known.iter().any(same) {
                known.push(other);
            }
        }
    }
    Err(format!("no master admits this one: {}", reasons.join("; ")))
}

/// The register of member ids begins with the first member; its machine's node is registered with it.
async fn register_first(shared: &Shared) -> Result<(), String> {
    let say = |status: tonic::Status| status.message().to_owned();
    let root = shared.replica.read().await.map_err(|error| error.to_string())?;
    // The Node comes first: once a member is registered, a missing Node counts as deleted.
    if let Some((name, uid)) = local_node(shared)
        && root.get(&state::Key::node(&name)).is_none()
    {
        register_node(shared, &name, &uid, None).await.map_err(say)?;
    }
    let own = shared.config.member();
    if records::member(&root, own.id).is_none() {
        let record = MemberRecord {
            name: own.name,
            peer_address: own.peer_address,
            api_address: own.api_address,
            removed: false,
            joiner: String::new(),
        };
        records::register_member(&shared.replica, &record, shared.now()).await.map_err(say)?;
    }
    Ok(())
}

/// The node that `create` made on this machine, by its certificate.
fn local_node(shared: &Shared) -> Option<(String, String)> {
    let pem = shared.trust.dir().credential(files::NODE).ok()?.certificate_pem;
    match inspect::identity_of_pem(&pem, &shared.trust.bundles()).ok()?? {
        rpc::Identity::Node { name, uid, .. } => Some((name, uid)),
        _ => None,
    }
}
