//! Checks continuously that this node's data path works, and raises a Node condition (`rpc::node_problems`) when it
//! does not.
//!
//! ```text
//!   probe namespace ── veth ── pod bridge ─┬─ INPUT ───▶ DNS, the API                     local
//!                                          └─ FORWARD ─▶ a ClusterIP, back to the probe   local
//!   the faults that the probe mesh has found between nodes                                diagnosis
//!   host ─▶ the masters' API ports and clocks                                             masters
//! ```
//!
//! The probe is attached like a pod, so its packets pass the same rules. They are UDP and TCP, because firewalls that
//! drop those usually let ICMP pass. Each pod family has its own probe.
//!
//! **Invariant:** a check that involves another machine raises a problem only after a response or a master has shown
//! that this machine is alive. The work per node does not depend on the size of the cluster.

mod diagnosis;
mod local;
mod masters;
mod namespace;
mod probes;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::link::ProxyLink;
use rpc::node_problems::NodeCheck;
use rpc::pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::dns::DnsCounters;
use crate::feed::network_state::NetworkState;
use crate::kernel::links::RtnetlinkConnection;
use crate::network::NodeNetworkConfig;
use crate::reachability::Observations;
use namespace::{ConnectivityProbeNetns, PodBridge};

/// The time between two attempts of a check that passes.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two attempts of a check that fails.
const FAILING_INTERVAL: Duration = Duration::from_secs(2);
/// A check raises its problem after this many consecutive failures.
const FAILURE_THRESHOLD: u32 = 5;
/// A check clears its problem after this many consecutive successes.
const SUCCESS_THRESHOLD: u32 = 2;
/// How often the report for other nodes is renewed.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// What the checks read and write.
#[derive(Clone)]
pub struct Channels {
    /// The channels to the kubelet.
    pub link: Arc<ProxyLink>,
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The findings of the probe mesh.
    pub observations: watch::Receiver<Observations>,
    /// The DNS server's query and failure counters.
    pub dns: Arc<DnsCounters>,
}

/// A change of a check's result that has lasted long enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HealthCheckTransition {
    Failed,
    Recovered,
}

/// Counts consecutive results, like the thresholds of a container probe.
#[derive(Debug, Default)]
struct ResultStreak {
    failures: u32,
    successes: u32,
}

impl ResultStreak {
    /// Records one result, and returns a transition when a threshold is reached.
    fn record(&mut self, passed: bool) -> Option<HealthCheckTransition> {
        self.failures = if passed { 0 } else { self.failures.saturating_add(1) };
        self.successes = if passed { self.successes.saturating_add(1) } else { 0 };
        match (self.failures, self.successes) {
            (FAILURE_THRESHOLD, _) => Some(HealthCheckTransition::Failed),
            (_, SUCCESS_THRESHOLD) => Some(HealthCheckTransition::Recovered),
            _ => None,
        }
    }

    /// Returns the time from the start of the last attempt to the next.
    fn interval(&self) -> Duration {
        if self.successes < SUCCESS_THRESHOLD { FAILING_INTERVAL } else { HEALTHY_INTERVAL }
    }
}

fn count_failure(check: &'static str) {
    metrics::counter!("hactl_node_check_failures_total", "check" => check).increment(1);
}

/// The state that the checks from the probe's namespace share.
struct NetworkHealthChecker<'a> {
    channels: &'a Channels,
    network: &'a NodeNetworkConfig,
    probe: &'a ConnectivityProbeNetns,
    netlink: &'a RtnetlinkConnection,
    /// The Service check fails, so this node probably forwards no traffic of pods at all.
    forwarding_fails: AtomicBool,
}

impl NetworkHealthChecker<'_> {
    /// Raises a problem of this probe's family.
    fn raise(&self, kind: NodeCheck, mut problem: Problem) {
        let family = self.network.family();
        if family == IpFamily::V6 {
            problem.message.insert_str(0, "over IPv6, ");
        }
        self.channels.link.problems.about(family.name()).raise(kind, problem);
    }

    /// Clears a problem of this probe's family.
    fn clear(&self, kind: NodeCheck) {
        self.channels.link.problems.about(self.network.family().name()).clear(kind);
    }

    /// Publishes what other nodes need to interpret their failed probes. Never returns.
    async fn publish_reports(&self) {
        let started = Instant::now();
        let guard = ReportGuard { link: &self.channels.link, family: self.network.family() };
        loop {
            guard.set(Some(pb::ProbeReport { attached_seconds: started.elapsed().as_secs(), secondary: None }));
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Withdraws the report when the probe stops, so that other nodes expect no responses.
struct ReportGuard<'a> {
    link: &'a ProxyLink,
    family: IpFamily,
}

impl ReportGuard<'_> {
    /// Replaces the family's report. That of IPv6 is a part of that of IPv4.
    fn set(&self, report: Option<pb::ProbeReport>) {
        self.link.probe_report.send_modify(|current| {
            if self.family == IpFamily::V4 {
                let secondary = current.take().and_then(|old| old.secondary);
                *current = report.map(|report| pb::ProbeReport { secondary, ..report });
            } else if let Some(primary) = current {
                primary.secondary = report.map(Box::new);
            }
        });
    }
}

impl Drop for ReportGuard<'_> {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// Runs all checks until the future is dropped, which also removes the probe from the machine.
pub async fn run(channels: Channels, network: NodeNetworkConfig) {
    tokio::join!(
        keep_probing(channels.clone(), network),
        masters::check_clock(&channels),
        masters::check_connections(&channels),
        local::check_conntrack(&channels),
    );
}

/// Attaches the probe of one family whenever that is possible, and reports when it is not. Never returns.
pub async fn keep_probing(channels: Channels, network: NodeNetworkConfig) {
    let conditions = channels.link.problems.about(network.family().name());
    let mut streak = ResultStreak::default();
    loop {
        let result = probe_until_detached(&channels, &network).await;
        // The Ready condition explains a node that has no pod network yet.
        let is_ready = channels.view.borrow().node(&network.node).is_some_and(|node| node.ready);
        let error = if is_ready { result.err() } else { None };
        match (streak.record(error.is_none()), error) {
            (Some(HealthCheckTransition::Failed), Some(error)) => {
                let message = format!("the pod network cannot be checked ({error})");
                let remedy = "Restart hactl, which must run as root";
                conditions.raise(NodeCheck::Probe, Problem::new(Code::NetworkProbeUnavailable, message, remedy));
            }
            (Some(HealthCheckTransition::Recovered), _) => conditions.clear(NodeCheck::Probe),
            _ => {}
        }
        tokio::time::sleep(FAILING_INTERVAL).await;
    }
}

/// Runs the checks from the probe's namespace until the bridge changes. Returns at once if the probe has to wait.
///
/// # Errors
/// When the probe cannot be attached although it should be.
async fn probe_until_detached(channels: &Channels, network: &NodeNetworkConfig) -> Result<(), crate::Error> {
    // The checks would blame a firewall for what `IPv6Unavailable` explains.
    let is_unavailable = || network.family() == IpFamily::V6 && channels.link.secondary_error.borrow().is_some();
    if is_unavailable() {
        return Ok(());
    }
    let netlink = RtnetlinkConnection::open()?;
    let bridge = match PodBridge::find(&netlink, network).await {
        Ok(bridge) => bridge,
        // `docker network prune` removes an unused bridge, and the kubelet creates it again for the next pod.
        Err(_) if channels.link.pods.borrow().is_empty() => return Ok(()),
        Err(error) => return Err(error),
    };
    let probe = ConnectivityProbeNetns::attach(&netlink, network, bridge, &channels.link.problems).await?;
    channels.link.problems.about(network.family().name()).clear(NodeCheck::Probe);
    let checker = NetworkHealthChecker {
        channels,
        network,
        probe: &probe,
        netlink: &netlink,
        forwarding_fails: AtomicBool::new(false),
    };
    let checks = async { tokio::join!(checker.publish_reports(), local::run(&checker), diagnosis::run(&checker)) };
    let detached = async {
        while !is_unavailable() && probe.is_attached(&netlink, network).await {
            tokio::time::sleep(FAILING_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = checks => {}
        () = detached => tracing::info!("the pod bridge has changed; attaching the network probe again"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::probe_address;

    #[test]
    fn only_lasting_results_are_transitions() {
        let transitions = |results: &str| {
            let mut streak = ResultStreak::default();
            String::from_iter(results.chars().map(|result| match streak.record(result == '+') {
                Some(HealthCheckTransition::Failed) => 'F',
                Some(HealthCheckTransition::Recovered) => 'R',
                None => '.',
            }))
        };
        assert_eq!(transitions("----+----+----"), "..............");
        assert_eq!(transitions("-------+-+++"), "....F.....R.");
    }

    #[test]
    fn the_probe_has_the_last_host_address() {
        assert_eq!(probe_address("10.244.3.0/24".parse().expect("a range")).to_string(), "10.244.3.254");
    }

    #[test]
    fn the_ipv6_report_comes_and_goes_without_changing_that_of_ipv4() {
        let link = ProxyLink::default();
        let report = |attached_seconds| pb::ProbeReport { attached_seconds, ..Default::default() };
        let [primary, secondary] = IpFamily::ALL.map(|family| ReportGuard { link: &link, family });
        primary.set(Some(report(1)));
        secondary.set(Some(report(6)));
        primary.set(Some(report(4)));
        let both = pb::ProbeReport { secondary: Some(Box::new(report(6))), ..report(4) };
        assert_eq!(*link.probe_report.borrow(), Some(both));

        drop(secondary);
        assert_eq!(*link.probe_report.borrow(), Some(report(4)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_bridge_is_a_problem_only_on_a_ready_node_with_pods() {
        const STEP: Duration = Duration::from_millis(100);
        for (ready, has_pods, expected) in
            [(true, true, Some(Code::NetworkProbeUnavailable)), (true, false, None), (false, true, None)]
        {
            let mut view = NetworkState::default();
            view.set("node/here", Some(pb::feed_item::Item::Node(pb::NodeNetwork { ready, ..Default::default() })));
            let link = Arc::new(ProxyLink::default());
            if has_pods {
                let pod = rpc::link::LocalPod {
                    namespace: "a".into(),
                    labels: Default::default(),
                    address: [10, 244, 0, 2].into(),
                    secondary_address: None,
                    host_ports: Vec::new(),
                };
                link.pods.send_replace([("uid".to_owned(), Arc::new(pod))].into());
            }
            let channels = Channels {
                link: link.clone(),
                view: watch::channel(view).1,
                observations: watch::Sender::default().subscribe(),
                dns: Arc::default(),
            };

            // In one step, the paused clock would jump to the end while the first request to the kernel is in flight.
            let wait = async {
                let end = Instant::now() + 3 * FAILURE_THRESHOLD * FAILING_INTERVAL;
                while Instant::now() < end {
                    tokio::time::sleep(STEP).await;
                }
            };
            tokio::select! {
                () = keep_probing(channels, crate::bench::test_network_config()) => {}
                () = wait => {}
            }
            let code = link.problems.current().get(NodeCheck::Probe).map(|problem| problem.code);
            assert_eq!(code, expected, "ready: {ready}, with pods: {has_pods}");
        }
    }
}
