//! Tracks the members' addresses, and the leader's settings that follow from them and from the CAs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use control::Settings;
use replica::Replica;
use rpc::pb::MemberInfo;
use rpc::peer::PeerPool;
use rpc::pki::CaBundles;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::peers::members::Members;
use crate::pki::token_signing;
use crate::pki::trust::CertificateManager;
use crate::server::shedding::Addresses;

/// Interval at which the member list is refreshed.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the DNS names of masters are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(15);

/// Keeps the member list, the published CA bundle and the announced token signing key current.
#[derive(Clone)]
pub struct Refresher {
    pub replica: Replica,
    pub members: Members,
    pub peers: PeerPool,
    pub trust: Arc<CertificateManager>,
    pub settings: watch::Sender<Arc<Settings>>,
}

impl Refresher {
    /// Once a second, refreshes the member list, the leader's settings and the key that is announced to nodes.
    pub async fn run(self) {
        let mut ticker = tokio::time::interval(SYNC_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut before: Vec<MemberInfo> = Vec::new();
        loop {
            ticker.tick().await;
            let members = self.members.current();
            for removed in before.iter().filter(|member| members.iter().all(|other| other.id != member.id)) {
                tracing::info!(
                    member = removed.id,
                    name = removed.name,
                    "member left the cluster; closing its connections"
                );
                self.peers.forget(removed.id);
            }
            let master_names = Vec::from_iter(members.iter().map(|member| member.name.clone()));
            before = members;
            let CaBundles { client: root_ca_pem, node: node_ca_pem, .. } = self.trust.bundles();
            self.settings.send_if_modified(|settings| {
                let has_other_cas = settings.root_ca_pem != root_ca_pem || settings.node_ca_pem != node_ca_pem;
                let differs = has_other_cas || settings.master_names != master_names;
                if differs {
                    let settings = Arc::make_mut(settings);
                    settings.root_ca_pem = root_ca_pem;
                    settings.node_ca_pem = node_ca_pem;
                    settings.master_names = master_names;
                }
                differs
            });

            if let Some(id) = token_signing::signing_key_id(&self.replica.local_state()) {
                self.trust.announce_token_key(&id);
            }
        }
    }
}

/// Keeps the endpoints of the `kubernetes` Service up to date when masters, their readiness or their DNS records
/// change. Runs until the future is dropped.
pub async fn resolve_periodically(
    addresses: watch::Receiver<Vec<String>>,
    mut unready: watch::Receiver<Addresses>,
    settings: watch::Sender<Arc<Settings>>,
) {
    let (sender, mut resolved) = watch::channel(BTreeMap::<String, SocketAddr>::new());
    // This runs beside the lookups, because the DNS server may have failed together with a master.
    let follow_readiness = async {
        loop {
            let names = unready.borrow_and_update().clone();
            let known = resolved.borrow_and_update().clone();
            let masters = Vec::from_iter(names.iter().filter_map(|name| known.get(name).copied()));
            if settings.borrow().unready_masters != masters {
                settings.send_modify(|settings| Arc::make_mut(settings).unready_masters = masters);
            }

            tokio::select! {
                Ok(()) = unready.changed() => {}
                Ok(()) = resolved.changed() => {}
                else => return,
            }
        }
    };
    tokio::select! {
        () = follow_addresses(addresses, sender, settings.clone()) => {}
        () = follow_readiness => {}
    }
}

/// Resolves `addresses` into `resolved` and the settings. A name that fails to resolve keeps its last address.
async fn follow_addresses(
    mut addresses: watch::Receiver<Vec<String>>,
    resolved: watch::Sender<BTreeMap<String, SocketAddr>>,
    settings: watch::Sender<Arc<Settings>>,
) {
    let mut known = BTreeMap::<String, SocketAddr>::new();
    loop {
        let current = addresses.borrow_and_update().clone();
        known.retain(|address, _| current.contains(address));
        for address in &current {
            let previous = known.get(address).copied();
            if let Some(found) = resolve_one(address, previous).await {
                known.insert(address.clone(), found);
            }
        }
        resolved.send_replace(known.clone());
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
