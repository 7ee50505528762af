//! Chooses the name servers for a name outside the cluster: those of `dns-forward`, or else those of the node.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::task::{self, blocking};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::DnsCounters;
use super::forwarder::DnsForwarder;
use super::resolv_conf::UpstreamResolvConf;
use crate::feed::network_state::{NetworkState, parse_valid};
use crate::problems::ProxyProblemReporter;
use crate::tables::dns_fallback::dns_service;

/// The settings and /etc/resolv.conf are read at most this often.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const LOOP_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Prefix of the name in a loop probe. If such a query comes back to any node, the upstream servers forward to the
/// cluster.
const LOOP_PROBE_PREFIX: &str = "hactl-loop-probe";

struct DnsForwardZone {
    domain: Name,
    config: UpstreamResolvConf,
    forwarder: DnsForwarder,
    next_probe: Mutex<Instant>,
}

#[derive(Default)]
struct DnsForwardZones {
    loaded: Option<Instant>,
    node: UpstreamResolvConf,
    all: Vec<Arc<DnsForwardZone>>,
}

/// Resolves names outside the cluster through the upstream servers configured for their domain.
pub struct UpstreamDnsResolver {
    view: watch::Receiver<NetworkState>,
    problems: ProxyProblemReporter,
    counters: Arc<DnsCounters>,
    forwardings: tokio::sync::Mutex<DnsForwardZones>,
}

impl DnsForwardZone {
    fn new(domain: Name, config: UpstreamResolvConf) -> Self {
        let forwarder = DnsForwarder::new(&config.servers, config.tcp_only);
        Self { domain, config, forwarder, next_probe: Mutex::new(Instant::now()) }
    }

    fn probe_for_loop(self: &Arc<Self>) {
        let mut from = self.next_probe.lock();
        if *from <= Instant::now()
            && let Ok(name) = self.domain.prepend_label(format!("{LOOP_PROBE_PREFIX}-{}", rand::random::<u32>()))
        {
            *from = Instant::now() + LOOP_PROBE_INTERVAL;
            let forwarding = self.clone();
            task::spawn("dns-loop-probe", async move { forwarding.forwarder.lookup(name, RecordType::HINFO).await });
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

impl UpstreamDnsResolver {
    /// Creates a resolver that loads its configuration at the first query.
    pub fn new(
        view: watch::Receiver<NetworkState>,
        problems: ProxyProblemReporter,
        counters: Arc<DnsCounters>,
    ) -> Self {
        Self { view, problems, counters, forwardings: Default::default() }
    }

    /// Rebuilds the forward zones. Those that have not changed keep their caches.
    async fn reload(&self, current: &mut DnsForwardZones) {
        match blocking(UpstreamResolvConf::read).await {
            Ok(node) => current.node = node,
            Err(error) => {
                self.problems.report("", "DNSUpstreamFails", format!("failed to read /etc/resolv.conf: {error}"));
            }
        }
        let view = self.view.borrow().clone();
        // A node may list the cluster's DNS first, to resolve Services itself.
        let service = dns_service(&view);
        let own = Vec::from_iter(service.into_iter().flat_map(|service| parse_valid::<IpAddr>(&service.cluster_ips)));
        let configured = view.cluster().into_iter().flat_map(|cluster| &cluster.forwardings).filter_map(|one| {
            let servers = parse_valid::<SocketAddr>(&one.servers).collect();
            Some((Name::from_ascii(&one.domain).ok()?, UpstreamResolvConf { servers, ..Default::default() }))
        });
        let all = [(Name::root(), current.node.clone())].into_iter().chain(configured).map(|(domain, mut config)| {
            config.servers.retain(|server| !own.contains(&server.ip()));
            let same = current.all.iter().find(|known| known.domain == domain && known.config == config).cloned();
            same.unwrap_or_else(|| Arc::new(DnsForwardZone::new(domain, config)))
        });
        current.all = all.collect();
        current.loaded = Some(Instant::now());
    }

    /// Returns the forward zone with the longest domain that contains `name`, or `None` if the name cannot exist.
    async fn forwarding(&self, name: &Name) -> Option<Arc<DnsForwardZone>> {
        let mut current = self.forwardings.lock().await;
        if current.loaded.is_none_or(|loaded| loaded.elapsed() >= RELOAD_INTERVAL) {
            self.reload(&mut current).await;
        }
        if is_expanded_cluster_name(name, &current.node.searches) {
            return None;
        }
        current.all.iter().filter(|one| one.domain.zone_of(name)).max_by_key(|one| one.domain.num_labels()).cloned()
    }

    /// Returns whether this server stands in for pods that may know `name` from a zone of their own.
    ///
    /// The node's search domains are excepted, because musl would end its search at a failure in one of them.
    async fn may_be_private(&self, name: &Name) -> bool {
        let is_fallback = dns_service(&self.view.borrow()).is_some_and(|service| service.has_dns_fallback);
        if !is_fallback {
            return false;
        }

        let current = self.forwardings.lock().await;
        !current.node.searches.iter().any(|search| search.zone_of(name))
    }

    /// Adds the records of the upstream response to `answer`, and returns its code.
    pub async fn resolve(&self, name: Name, kind: RecordType, answer: &mut Message) -> ResponseCode {
        let Some(forwarding) = self.forwarding(&name).await else { return ResponseCode::NXDomain };
        let domain = &forwarding.domain;
        let servers = &forwarding.config.servers;
        if servers.is_empty() {
            let why =
                format!("there is no name server for {domain} but the cluster's own; name another in dns-forward");
            self.problems.report("", "DNSUpstreamFails", why);
        } else if name.iter().next().is_some_and(|label| label.starts_with(LOOP_PROBE_PREFIX.as_bytes())) {
            let why = format!(
                "the name servers {servers:?} forward queries for {domain} back to the cluster; name others in dns-forward"
            );
            self.problems.report("", "DNSLoop", why);
            return ResponseCode::ServFail;
        }
        // The health check queries the root while pods' queries fail, and must not keep itself running.
        let is_from_pod = !name.is_root();
        let Some(response) = forwarding.forwarder.lookup(name.clone(), kind).await else {
            self.counters.upstream_failures.fetch_add(is_from_pod.into(), std::sync::atomic::Ordering::Relaxed);
            forwarding.probe_for_loop();
            return ResponseCode::ServFail;
        };
        // Clients cache a denial and do not retry. The server of a stub domain is the authority on its names.
        let is_denied = response.metadata.response_code == ResponseCode::NXDomain;
        if is_denied && domain.is_root() && self.may_be_private(&name).await {
            return ResponseCode::ServFail;
        }

        answer.answers.extend(response.answers);
        answer.authorities.extend(response.authorities);
        response.metadata.response_code
    }
}
