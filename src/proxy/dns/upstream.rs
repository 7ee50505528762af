//! Names that are not the cluster's: asked of the servers of `dns-forward`, or of the machine's own, and kept for a while.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ServerOrderingStrategy};
use hickory_resolver::net::{DnsError, NetError, runtime::TokioRuntimeProvider};
use tokio::time::Instant;

use crate::run::Shared;
use crate::view::parsed;

const ANSWER_MAX: Duration = Duration::from_secs(2);
const CACHED_MAX: u64 = 10_000;
/// As CoreDNS is set up in Kubernetes.
const CACHED_FOR: Duration = Duration::from_secs(30);
/// The settings and /etc/resolv.conf are read, and a loop is looked for, no oftener.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Begins the name of a question that shows a loop by coming back, to whichever node.
const PROBE: &str = "hactl-loop-probe";

struct Forwarding {
    domain: Name,
    servers: Vec<SocketAddr>,
    resolver: TokioResolver,
    probe_from: Mutex<Instant>,
}

pub struct Upstream {
    shared: Arc<Shared>,
    /// With until when they count.
    forwardings: tokio::sync::Mutex<(Instant, Vec<Arc<Forwarding>>)>,
}

impl Forwarding {
    fn new(domain: Name, servers: Vec<SocketAddr>) -> Option<Self> {
        let configs = servers.iter().map(|server| {
            let mut config = NameServerConfig::udp_and_tcp(server.ip());
            config.connections.iter_mut().for_each(|connection| connection.port = server.port());
            config
        });
        let config = ResolverConfig::from_name_servers(configs.collect());
        let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let options = builder.options_mut();
        (options.timeout, options.attempts, options.cache_size) = (ANSWER_MAX, 1, CACHED_MAX);
        (options.positive_max_ttl, options.negative_max_ttl) = (Some(CACHED_FOR), Some(CACHED_FOR));
        (options.use_hosts_file, options.preserve_intermediates) = (ResolveHosts::Never, true);
        options.server_ordering_strategy = ServerOrderingStrategy::UserProvidedOrder;
        Some(Self { domain, servers, resolver: builder.build().ok()?, probe_from: Mutex::new(Instant::now()) })
    }

    fn look_for_loop(&self) {
        let mut from = self.probe_from.lock().unwrap_or_else(PoisonError::into_inner);
        if *from <= Instant::now()
            && let Ok(name) = self.domain.prepend_label(format!("{PROBE}-{}", rand::random::<u32>()))
        {
            *from = Instant::now() + LOOK_EVERY;
            let resolver = self.resolver.clone();
            tokio::spawn(async move { resolver.lookup(name, RecordType::HINFO).await });
        }
    }
}

impl Upstream {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, forwardings: (Instant::now(), Vec::new()).into() }
    }

    /// That of the longest domain which holds the name.
    async fn forwarding(&self, name: &Name) -> Option<Arc<Forwarding>> {
        let (until, known) = &mut *self.forwardings.lock().await;
        if *until <= Instant::now() {
            let machines = crate::run::blocking(hickory_resolver::system_conf::read_system_conf).await.ok();
            let machines =
                machines.map(|(config, _)| config.name_servers.iter().map(|one| (one.ip, 53).into()).collect());
            let stated = self.shared.view.borrow().cluster()?.forwardings.clone();
            let stated = stated
                .iter()
                .filter_map(|one| Some((Name::from_ascii(&one.domain).ok()?, parsed(&one.servers).collect())));
            let all = machines.map(|servers| (Name::root(), servers)).into_iter().chain(stated).filter_map(
                |(domain, servers)| {
                    let same = known.iter().find(|known| known.domain == domain && known.servers == servers).cloned();
                    same.or_else(|| Forwarding::new(domain, servers).map(Arc::new))
                },
            );
            (*until, *known) = (Instant::now() + LOOK_EVERY, all.collect());
        }
        known.iter().filter(|one| one.domain.zone_of(name)).max_by_key(|one| one.domain.num_labels()).cloned()
    }

    /// Adds to the answer what they say.
    pub async fn ask(&self, name: Name, kind: RecordType, answer: &mut Message) -> ResponseCode {
        let Some(forwarding) = self.forwarding(&name).await else {
            self.shared.problems.say(
                "",
                "DNSUpstreamFails",
                "/etc/resolv.conf names no name server; add one, or set dns-forward",
            );
            return ResponseCode::ServFail;
        };
        let Forwarding { domain, servers, resolver, .. } = &*forwarding;
        if name.iter().next().is_some_and(|label| label.starts_with(PROBE.as_bytes())) {
            let why = format!(
                "the name servers {servers:?} send questions for {domain} back to the cluster; name others in dns-forward"
            );
            self.shared.problems.say("", "DNSLoop", why);
            return ResponseCode::ServFail;
        }
        match resolver.lookup(name, kind).await {
            Ok(found) => {
                answer.answers.extend_from_slice(found.answers());
                ResponseCode::NoError
            }
            Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                answer.authorities.extend(none.soa.map(|soa| soa.into_record_of_rdata()));
                none.response_code
            }
            Err(error) => {
                tracing::debug!(%error, ?servers, "no answer of a name server");
                self.shared.dns.upstream_failures.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                forwarding.look_for_loop();
                ResponseCode::ServFail
            }
        }
    }
}
