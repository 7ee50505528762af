//! The checks that involve no other node: DNS, the API's Service, a forwarded Service and the conntrack table.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use objects::ip::IpFamily;
use problem::node::CLIENT_PREFIX;
use problem::{Code, Problem};
use rpc::node_problems::NodeCheck;
use rpc::pb::Builtin;
use tokio::time::Instant;

use super::{
    Channels, HEALTHY_INTERVAL, HealthCheckTransition, NetworkHealthChecker, ResultStreak, count_failure, probes,
};
use crate::feed::network_state::parse_valid;
use crate::firewall::{self, HostFirewall};
use crate::kernel::conntrack;
use crate::network::NodeNetworkConfig;
use crate::tables::dns_fallback::DNS_SERVICE;
use crate::tables::{PROBE_PORT, family_keyword};

const API_SERVICE: &str = "default/kubernetes";
const API_NAME: &str = "kubernetes.default.svc.cluster.local.";
/// The upstream name servers are checked for this long after a query of a pod has failed.
const UPSTREAM_WINDOW: Duration = Duration::from_secs(120);
/// The conntrack table counts as full from this percentage on, until it falls below the next.
const CONNTRACK_FULL_PERCENT: u64 = 95;
const CONNTRACK_RECOVERED_PERCENT: u64 = 80;
/// Minimum interval between searches for the busiest client, each of which reads the whole conntrack table.
const CLIENT_SEARCH_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckKind {
    Dns,
    UpstreamDns,
    Api,
    Service,
}

impl CheckKind {
    /// Returns the label of the metric.
    fn label(self) -> &'static str {
        match self {
            Self::Dns => "dns",
            Self::UpstreamDns => "upstream-dns",
            Self::Api => "api",
            Self::Service => "service",
        }
    }

    fn node_check(self) -> NodeCheck {
        match self {
            Self::Dns => NodeCheck::Dns,
            Self::UpstreamDns => NodeCheck::UpstreamDns,
            Self::Api => NodeCheck::Api,
            Self::Service => NodeCheck::Service,
        }
    }

    /// Returns the problem that a lasting failure means.
    fn describe(self, network: &NodeNetworkConfig, firewall: Option<&HostFirewall>) -> Problem {
        let pods = network.pods;
        let input_blocked = |code: Code, symptom: &str| {
            let message = format!(
                "{symptom}; the node serves it itself, so its firewall must accept input from the pod range {pods}"
            );
            Problem::new(code, message, format!("On the node, {}", allow_input_advice(network, firewall)))
        };
        match self {
            Self::Dns => input_blocked(Code::DNSUnreachable, "pods get no response from the cluster's DNS"),
            Self::Api => input_blocked(Code::APIUnreachable, "pods cannot connect to the API at kubernetes.default"),
            Self::UpstreamDns => Problem::new(
                Code::UpstreamDNSFailing,
                "pods' DNS queries for names outside the cluster fail, because no upstream name server answers them",
                "Check the servers in the node's /etc/resolv.conf and that port 53 to them is open, or name others \
                 with the setting dns-forward",
            ),
            Self::Service => Problem::new(
                Code::ServiceUnreachable,
                format!(
                    "pods cannot reach other pods through a Service's ClusterIP; the node's firewall must forward the \
                     pod range {pods}"
                ),
                format!("On the node, {}", allow_forwarding_advice(network, firewall)),
            ),
        }
    }
}

/// Returns the advice for dropped traffic of pods. `command` is the one that would let it pass `firewall`.
///
/// hactl keeps an exception in the firewall that it detects, so the rule is usually in another table.
fn drop_advice(firewall: Option<&HostFirewall>, command: Option<String>) -> String {
    const FIND_RULE: &str = "remove the rule that drops it, which `nft list ruleset` or `iptables -S` shows";
    let owner = match firewall {
        Some(HostFirewall::Nftables { table, .. }) => format!("the table {table}"),
        Some(firewall) => firewall.to_string(),
        None => String::new(),
    };
    match command {
        Some(command) => format!("{FIND_RULE} in any table; only if that rule belongs to {owner}, run `{command}`"),
        None => FIND_RULE.to_owned(),
    }
}

/// Returns how to let this node's firewall accept input from pods.
fn allow_input_advice(network: &NodeNetworkConfig, firewall: Option<&HostFirewall>) -> String {
    let pods = network.pods;
    let ip = family_keyword(network.family());
    let command = firewall.map(|firewall| match firewall {
        HostFirewall::Ufw => format!("ufw prepend allow from {pods}"),
        HostFirewall::Firewalld => trust_command(network),
        HostFirewall::Nftables { family, table, chain } => {
            format!("nft insert rule {family} {table} {chain} {ip} saddr {pods} accept")
        }
        HostFirewall::Iptables { program } => format!("{program} -I INPUT -s {pods} -j ACCEPT"),
    });
    drop_advice(firewall, command)
}

/// Returns how to let this node's firewall forward the traffic of pods.
pub fn allow_forwarding_advice(network: &NodeNetworkConfig, firewall: Option<&HostFirewall>) -> String {
    let command = match firewall {
        Some(HostFirewall::Ufw) => Some(format!("ufw route prepend allow from {}", network.pods)),
        Some(HostFirewall::Firewalld) => Some(trust_command(network)),
        _ => None,
    };
    drop_advice(firewall, command)
}

fn trust_command(network: &NodeNetworkConfig) -> String {
    format!("firewall-cmd --permanent --zone=trusted --add-source={} && firewall-cmd --reload", network.pods)
}

/// Runs the checks from the probe's namespace. Never returns.
pub async fn run(checker: &NetworkHealthChecker<'_>) {
    let checks: &[CheckKind] = match checker.network.family() {
        IpFamily::V4 => &[CheckKind::Dns, CheckKind::UpstreamDns, CheckKind::Api, CheckKind::Service],
        // Pods reach their name server and the API over IPv4.
        IpFamily::V6 => &[CheckKind::Service],
    };
    let repeated = Vec::from_iter(checks.iter().map(|check| repeat(checker, *check)));
    futures::future::join_all(repeated).await;
}

async fn repeat(checker: &NetworkHealthChecker<'_>, check: CheckKind) {
    let NetworkHealthChecker { channels, network, .. } = checker;
    let mut streak = ResultStreak::default();
    let mut upstream_until = Instant::now();
    loop {
        let started = Instant::now();
        if check == CheckKind::UpstreamDns && channels.dns.upstream_failures.swap(0, Ordering::Relaxed) > 0 {
            upstream_until = started + UPSTREAM_WINDOW;
        }
        // A cluster without access to the internet is healthy as long as its pods need none.
        let is_unused = check == CheckKind::UpstreamDns && upstream_until <= started;
        let passed = is_unused || attempt(checker, check).await.unwrap_or(true);
        if !passed {
            count_failure(check.label());
        }
        match streak.record(passed) {
            Some(HealthCheckTransition::Failed) => {
                let problem = check.describe(network, firewall::detect(network.family()).await.as_ref());
                checker.raise(check.node_check(), problem);
            }
            Some(HealthCheckTransition::Recovered) => checker.clear(check.node_check()),
            None => {}
        }
        if check == CheckKind::Service {
            checker.forwarding_fails.store(streak.failures > 1, Ordering::Relaxed);
        }
        tokio::time::sleep_until(started + streak.interval()).await;
    }
}

/// Returns whether the check passes, or `None` if it does not apply to this cluster.
async fn attempt(checker: &NetworkHealthChecker<'_>, check: CheckKind) -> Option<bool> {
    let NetworkHealthChecker { channels, network, probe, .. } = checker;
    match check {
        CheckKind::Dns => {
            let server = builtin_address(channels, DNS_SERVICE, Builtin::Dns)?;
            let both =
                async move { tokio::join!(probes::query(server, API_NAME, RecordType::A), probes::connect(server)) };
            probe.run(both).await.map(|(udp, tcp)| udp.is_some() && tcp)
        }
        CheckKind::UpstreamDns => {
            let server = builtin_address(channels, DNS_SERVICE, Builtin::Dns)?;
            let both = async move {
                tokio::join!(probes::query(server, API_NAME, RecordType::A), probes::query(server, ".", RecordType::NS))
            };
            let (cluster, upstream) = probe.run(both).await?;
            // The other check reports a DNS server that does not respond at all.
            cluster.map(|_| matches!(upstream, Some(ResponseCode::NoError | ResponseCode::NXDomain)))
        }
        CheckKind::Api => probe.run(probes::connect(builtin_address(channels, API_SERVICE, Builtin::Api)?)).await,
        CheckKind::Service => {
            let service = SocketAddr::new(network.services.network(), PROBE_PORT);
            probe.run(probes::echo(service)).await
        }
    }
}

/// Returns the ClusterIP and port of a Service, if hactl serves it. The user's pods may reject the probe by a
/// NetworkPolicy.
fn builtin_address(channels: &Channels, name: &str, builtin: Builtin) -> Option<SocketAddr> {
    let view = channels.view.borrow();
    let service = view.service(name).filter(|service| service.builtin() == builtin && !service.foreign)?;
    let port = u16::try_from(service.ports.first()?.port).ok()?;
    let address = parse_valid(&service.cluster_ips).find(IpAddr::is_ipv4)?;
    Some(SocketAddr::new(address, port))
}

/// Returns the address that fills the conntrack table, if one stands out.
async fn busiest_client() -> Option<IpAddr> {
    let found = base::task::blocking(conntrack::busiest_client).await;
    found.inspect_err(|error| tracing::warn!(%error, "failed to read the conntrack table")).ok()?
}

/// Returns what `count` entries mean for a conntrack table, or `None` if its problem stays as it is. A `limit` of 0
/// means that there is none.
fn conntrack_transition(count: u64, limit: u64) -> Option<HealthCheckTransition> {
    match count.saturating_mul(100).checked_div(limit)? {
        CONNTRACK_FULL_PERCENT.. => Some(HealthCheckTransition::Failed),
        ..CONNTRACK_RECOVERED_PERCENT => Some(HealthCheckTransition::Recovered),
        _ => None,
    }
}

/// Describes a full conntrack table of `limit` entries, and the `client` that fills it.
fn conntrack_problem(limit: u64, client: Option<IpAddr>) -> Problem {
    let mut message = "the kernel's connection tracking table is full, so new connections are dropped".to_owned();
    let mut remedy = format!(
        "Raise its limit of {limit} with `sysctl -w net.netfilter.nf_conntrack_max={}`",
        limit.saturating_mul(2)
    );
    if let Some(client) = client {
        message = format!("{message}; {CLIENT_PREFIX}{client}");
        remedy.push_str(", or repair that client");
    }
    Problem::new(Code::ConntrackFull, message, remedy)
}

/// Reports a full conntrack table, with which the kernel drops new connections. Never returns.
pub async fn check_conntrack(channels: &Channels) {
    // Reading these counters does not block.
    let read = |name: &str| {
        let text = std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
        text.inspect_err(|error| tracing::debug!(%error, name, "failed to read a conntrack figure"))
            .ok()?
            .trim()
            .parse::<u64>()
            .ok()
    };
    let mut client = None;
    let mut next_search = Instant::now();
    loop {
        if let (Some(count), Some(limit)) = (read("count"), read("max")) {
            match conntrack_transition(count, limit) {
                Some(HealthCheckTransition::Failed) => {
                    count_failure("conntrack");
                    if Instant::now() >= next_search {
                        client = busiest_client().await;
                        next_search = Instant::now() + CLIENT_SEARCH_INTERVAL;
                    }
                    channels.link.problems.raise(NodeCheck::Conntrack, conntrack_problem(limit, client));
                }
                Some(HealthCheckTransition::Recovered) => channels.link.problems.clear(NodeCheck::Conntrack),
                None => {}
            }
        }
        tokio::time::sleep(HEALTHY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::test_network_config;

    #[test]
    fn each_failed_check_has_its_own_code_and_remedy() {
        for (check, code, remedy) in [
            (CheckKind::Dns, Code::DNSUnreachable, "`ufw prepend allow from 10.240.0.0/12`"),
            (CheckKind::Api, Code::APIUnreachable, "`ufw prepend allow from 10.240.0.0/12`"),
            (CheckKind::Service, Code::ServiceUnreachable, "`ufw route prepend allow from 10.240.0.0/12`"),
            (CheckKind::UpstreamDns, Code::UpstreamDNSFailing, "dns-forward"),
        ] {
            let problem = check.describe(&test_network_config(), Some(&HostFirewall::Ufw));
            assert_eq!(problem.code, code);
            assert!(problem.remedy.contains(remedy), "{problem:?}");
        }
    }

    #[test]
    fn a_conntrack_table_is_full_from_95_percent_until_it_is_below_80() {
        for (count, limit, expected) in [
            (949, 1000, None),
            (950, 1000, Some(HealthCheckTransition::Failed)),
            (800, 1000, None),
            (799, 1000, Some(HealthCheckTransition::Recovered)),
            (950, 0, None),
        ] {
            assert_eq!(conntrack_transition(count, limit), expected, "{count} of {limit}");
        }

        for client in [None, Some(IpAddr::from([10, 244, 0, 7]))] {
            let problem = conntrack_problem(1000, client);
            assert_eq!(problem.code, Code::ConntrackFull);
            assert!(problem.remedy.contains("nf_conntrack_max=2000`"), "{problem:?}");
            assert_eq!(problem.message.ends_with(&format!("{CLIENT_PREFIX}10.244.0.7")), client.is_some());
        }
    }
}
