//! Chooses the name servers for a name outside the cluster: those of `dns-forward`, or else those of the node.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use rpc::pb::Builtin;
use tokio::time::Instant;

use super::forwarder::Forwarder;
use super::resolv_conf::ResolvConf;
use crate::run::Shared;
use crate::tables::dns_fallback::DNS_SERVICE;
use crate::view::parsed;

/// The settings and /etc/resolv.conf are read at most this often.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const LOOP_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Begins the name of a question that shows a loop by coming back, to whichever node.
const PROBE: &str = "hactl-loop-probe";

struct Forwarding {
    domain: Name,
    config: ResolvConf,
    forwarder: Forwarder,
    probe_from: Mutex<Instant>,
}

#[derive(Default)]
struct Forwardings {
    loaded: Option<Instant>,
    node: ResolvConf,
    all: Vec<Arc<Forwarding>>,
}

pub struct Upstream {
    shared: Arc<Shared>,
    forwardings: tokio::sync::Mutex<Forwardings>,
}

impl Forwarding {
    fn new(domain: Name, config: ResolvConf) -> Self {
        let forwarder = Forwarder::new(&config.servers, config.tcp_only);
        Self { domain, config, forwarder, probe_from: Mutex::new(Instant::now()) }
    }

    fn look_for_loop(self: &Arc<Self>) {
        let mut from = self.probe_from.lock().unwrap_or_else(PoisonError::into_inner);
        if *from <= Instant::now()
            && let Ok(name) = self.domain.prepend_label(format!("{PROBE}-{}", rand::random::<u32>()))
        {
            *from = Instant::now() + LOOP_PROBE_INTERVAL;
            let forwarding = self.clone();
            tokio::spawn(async move { forwarding.forwarder.lookup(name, RecordType::HINFO).await });
        }
    }
}

/// Returns true for a name of the cluster to which a pod's resolver has appended one of the node's search domains.
///
/// With `ndots:5`, resolvers ask for it before the name itself, and musl ends its search at any response but NXDOMAIN.
pub(super) fn is_expanded_cluster_name(name: &Name, searches: &[Name]) -> bool {
    searches.iter().filter(|search| search.zone_of(name)).any(|search| {
        let mut labels = name.iter().rev().skip(search.iter().count());
        ["local", "cluster"]
            .iter()
            .all(|word| labels.next().is_some_and(|one| one.eq_ignore_ascii_case(word.as_bytes())))
    })
}

impl Upstream {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, forwardings: Default::default() }
    }

    /// Rebuilds the forwardings. Those that have not changed keep their caches.
    async fn reload(&self, current: &mut Forwardings) {
        match crate::run::blocking(ResolvConf::read).await {
            Ok(node) => current.node = node,
            Err(error) => {
                self.shared.problems.say("", "DNSUpstreamFails", format!("failed to read /etc/resolv.conf: {error}"));
            }
        }
        let view = self.shared.view.borrow().clone();
        // A node may list the cluster's DNS first, to resolve Services itself.
        let service = view.service(DNS_SERVICE).filter(|service| service.builtin() == Builtin::Dns);
        let own = Vec::from_iter(service.into_iter().flat_map(|service| parsed::<IpAddr>(&service.cluster_ips)));
        let stated = view.cluster().into_iter().flat_map(|cluster| &cluster.forwardings).filter_map(|one| {
            let servers = parsed::<SocketAddr>(&one.servers).collect();
            Some((Name::from_ascii(&one.domain).ok()?, ResolvConf { servers, ..Default::default() }))
        });
        let all = [(Name::root(), current.node.clone())].into_iter().chain(stated).map(|(domain, mut config)| {
            config.servers.retain(|server| !own.contains(&server.ip()));
            let same = current.all.iter().find(|known| known.domain == domain && known.config == config).cloned();
            same.unwrap_or_else(|| Arc::new(Forwarding::new(domain, config)))
        });
        current.all = all.collect();
        current.loaded = Some(Instant::now());
    }

    /// Returns the forwarding of the longest domain that holds the name, or `None` when the name cannot exist.
    async fn forwarding(&self, name: &Name) -> Option<Arc<Forwarding>> {
        let mut current = self.forwardings.lock().await;
        if current.loaded.is_none_or(|loaded| loaded.elapsed() >= RELOAD_INTERVAL) {
            self.reload(&mut current).await;
        }
        if is_expanded_cluster_name(name, &current.node.searches) {
            return None;
        }
        current.all.iter().filter(|one| one.domain.zone_of(name)).max_by_key(|one| one.domain.num_labels()).cloned()
    }

    /// Adds the records of the upstream response to `answer`, and returns its code.
    pub async fn ask(&self, name: Name, kind: RecordType, answer: &mut Message) -> ResponseCode {
        let Some(forwarding) = self.forwarding(&name).await else { return ResponseCode::NXDomain };
        let (domain, servers) = (&forwarding.domain, &forwarding.config.servers);
        if servers.is_empty() {
            let why =
                format!("there is no name server for {domain} but the cluster's own; name another in dns-forward");
            self.shared.problems.say("", "DNSUpstreamFails", why);
        } else if name.iter().next().is_some_and(|label| label.starts_with(PROBE.as_bytes())) {
            let why = format!(
                "the name servers {servers:?} send questions for {domain} back to the cluster; name others in dns-forward"
            );
            self.shared.problems.say("", "DNSLoop", why);
            return ResponseCode::ServFail;
        }
        // The health check queries the root while pods' queries fail, and must not keep itself running.
        let is_from_pod = !name.is_root();
        let Some(response) = forwarding.forwarder.lookup(name, kind).await else {
            self.shared.dns.upstream_failures.fetch_add(is_from_pod.into(), std::sync::atomic::Ordering::Relaxed);
            forwarding.look_for_loop();
            return ResponseCode::ServFail;
        };
        answer.answers.extend(response.answers);
        answer.authorities.extend(response.authorities);
        response.metadata.response_code
    }
}
