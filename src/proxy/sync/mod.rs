//! Keeps the kernel's nftables table equal to the rules that `tables` computes, after every change of the network state
//! and after another program modifies the table. Each IP family has its own syncer, so neither waits for the other.
//!
//! **Invariant:** the kubelet is notified that NetworkPolicies are enforced only after the kernel has accepted them.

pub(crate) mod quarantine;
pub(crate) mod stale_flows;
pub(crate) mod underlay;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::health::{Progress, Stall};
use base::task::blocking;
use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::link::{LocalPods, PodNetworkError, PolicyAck, ProxyLink};
use rpc::node_problems::{NodeCheck, watch_loop};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::Instant;

use crate::Error;
use crate::channels::publish;
use crate::feed::network_state::NetworkState;
use crate::floating::FloatingIpState;
use crate::kernel::conntrack;
use crate::kernel::monitor::{Change, NftablesMonitor};
use crate::kernel::netfilter;
use crate::kernel::{nft::NftRunner, sysctl};
use crate::network::NodeNetworkConfig;
use crate::ports::{NodePorts, PortTracker};
use crate::problems::ProxyProblemReporter;
use crate::reachability::Suspects;
use crate::sync::stale_flows::PendingConntrackCleanup;
use crate::tables::services::HostConflicts;
use crate::tables::{DataplanePorts, NftablesRuleInputs, NftablesRuleSet, dns_fallback, family_keyword, table_name};

/// Delay after a failed sync, between checks of ports that are in use, and between repairs, so that the proxy does not
/// race with a program that keeps undoing them.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks of the kernel's settings, which `sysctl --system` may reset.
const SYSCTL_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two repairs that are made only because notifications were lost.
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause after a conntrack cleanup, which reads the whole table. The pause is also at least ten times as long
/// as the cleanup took.
const MIN_CLEANUP_PAUSE: Duration = Duration::from_millis(250);
/// The rules follow only the suspects during a cleanup, while a terminating pod drains for only a second. A cleanup
/// that is not urgent therefore waits until the rules have been unchanged for this long, but at most for
/// [`MAX_CLEANUP_DELAY`].
const CLEANUP_QUIET_PERIOD: Duration = Duration::from_secs(5);
const MAX_CLEANUP_DELAY: Duration = Duration::from_secs(60);
/// The longest time for which the rules, and with them the proxy's start, wait for a conntrack cleanup.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
/// A longer sync is reported. The node stays Ready, because a large table is equally slow on all nodes.
const DELAY_LIMIT: Duration = Duration::from_secs(25);
/// After this time a sync is wedged. It can run `nft` several times, each with a timeout of two minutes.
const STALL_LIMIT: Duration = Duration::from_secs(600);
/// The rules of a namespace that `nft` has rejected are tried again after this time.
const QUARANTINE_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of Services, and of NetworkPolicies, in a quarantined namespace that get an Event.
const MAX_NOTIFIED_OBJECTS: usize = 4;

/// What the rules follow, and where their results go.
#[derive(Clone)]
pub struct Channels {
    /// The channels to the kubelet.
    pub link: Arc<ProxyLink>,
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The nodes that this node routes around.
    pub suspects: watch::Receiver<Suspects>,
    /// The state of the floating addresses, which the dataplane decides.
    pub floating: watch::Receiver<FloatingIpState>,
    /// Whether the rules count bytes, which the traffic meter decides.
    pub counts_bytes: watch::Receiver<bool>,
    /// The node ports that no other program has, for the dataplane to hold.
    pub node_ports: watch::Sender<NodePorts>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
}

impl Channels {
    /// Returns channels that follow `view`, with no kubelet, dataplane or traffic meter behind them.
    pub fn standalone(view: watch::Receiver<NetworkState>, problems: ProxyProblemReporter) -> Self {
        Self {
            link: Arc::default(),
            view,
            floating: watch::Sender::default().subscribe(),
            counts_bytes: watch::Sender::default().subscribe(),
            suspects: watch::Sender::default().subscribe(),
            node_ports: watch::Sender::default(),
            problems,
        }
    }
}

/// The monitor's request to replace the whole table.
#[derive(Default)]
struct RepairRequest {
    pending: Notify,
    /// Whether another program is known to have changed the table. Otherwise the repair is a precaution.
    is_foreign: AtomicBool,
    /// The result of [`must_block_transit`] for which the table was written.
    blocks_transit: AtomicBool,
}

/// Applies the node's nftables rules and deletes the conntrack entries that they make stale, like kube-proxy's
/// `syncProxyRules` loop.
pub struct NftablesSyncer {
    channels: Channels,
    network: NodeNetworkConfig,
    dataplane_ports: DataplanePorts,
    nft: NftRunner,
    /// The rules as last applied; `None` when the kernel's table may differ and must be replaced.
    rules: Option<NftablesRuleSet>,
    ports: PortTracker,
    repair: Arc<RepairRequest>,
    cleanup: PendingConntrackCleanup,
    cleanup_from: Instant,
    /// Held by the thread of a cleanup, which may outlast its timeout.
    cleanup_thread: Arc<Mutex<()>>,
    /// The start of the step that recorded the oldest change in `cleanup`.
    pending_since: Instant,
    /// The start of the last step that changed the rules.
    changed_at: Instant,
    /// The pods, and the value of `Link::published_sandboxes`, whose changes `cleanup` has recorded.
    recorded: (LocalPods, u64),
    /// The namespaces whose rules `nft` has rejected. Their Services are not served and their policies allow nothing.
    quarantined: BTreeSet<String>,
    quarantine_ends: Instant,
}

impl NftablesSyncer {
    /// Creates a syncer whose first step replaces the whole table.
    pub fn new(
        channels: Channels,
        network: &NodeNetworkConfig,
        dataplane_ports: DataplanePorts,
        nft: NftRunner,
    ) -> Self {
        let ports = PortTracker::new(
            channels.link.clone(),
            channels.node_ports.clone(),
            channels.problems.clone(),
            network.node.clone(),
            network.family(),
        );
        let now = Instant::now();
        Self {
            channels,
            network: network.clone(),
            dataplane_ports,
            nft,
            rules: None,
            ports,
            repair: Arc::default(),
            cleanup: PendingConntrackCleanup::default(),
            cleanup_from: now,
            cleanup_thread: Arc::default(),
            pending_since: now,
            changed_at: now,
            recorded: Default::default(),
            quarantined: BTreeSet::new(),
            quarantine_ends: now,
        }
    }

    /// Applies the first rules, and deletes the flows that still lead to the sockets of an earlier dataplane.
    ///
    /// # Errors
    /// As for [`Self::step`].
    pub async fn start(&mut self) -> Result<(), Error> {
        self.step().await?;
        self.clean_conntrack().await;
        Ok(())
    }

    /// Syncs the rules after every change, forever. Failures are reported and retried.
    pub async fn run(mut self) {
        let mut pods = self.channels.link.pods.subscribe();
        let mut repair_from = Instant::now();
        let mut claims = self.channels.link.port_claims.subscribe();
        let mut published = self.channels.link.published_sandboxes.subscribe();

        blocking(conntrack::raise_limits).await;
        let syncs = self.watch_syncs();
        loop {
            let pending = syncs.begin();
            let result = self.step().await;
            drop(pending);

            if let Err(error) = result {
                self.channels.problems.report("", "RulesNotApplied", error);
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            if !self.cleanup.is_empty() && self.cleanup_due() <= Instant::now() {
                self.clean_conntrack().await;
            }
            let cleanup_due = self.cleanup_due();
            tokio::select! {
                biased;
                () = async { tokio::time::sleep_until(repair_from).await; self.repair.pending.notified().await } => {
                    self.report_repair();
                    (self.rules, repair_from) = (None, Instant::now() + RETRY_INTERVAL);
                }
                () = tokio::time::sleep_until(self.quarantine_ends), if !self.quarantined.is_empty() => {
                    (self.rules, self.quarantined) = (None, BTreeSet::new());
                }
                () = std::future::ready(()), if self.rules.as_ref().is_some_and(NftablesRuleSet::has_deferred) => {}
                Ok(()) = self.channels.view.changed() => {}
                Ok(()) = self.channels.suspects.changed() => {}
                _ = pods.changed() => {}
                _ = claims.changed() => {}
                _ = published.changed() => {}
                Ok(()) = self.channels.counts_bytes.changed() => {}
                () = tokio::time::sleep_until(cleanup_due), if !self.cleanup.is_empty() => {}
                Ok(()) = self.channels.floating.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if self.ports.needs_recheck() => {}
            }
        }
    }

    fn watch_syncs(&self) -> Progress {
        let problems = &self.channels.link.problems;
        // Without IPv6 rules the node can still run pods, so their loop is only reported as delayed.
        let (name, syncs) = match self.network.family() {
            IpFamily::V4 => ("rule updates", watch_loop(problems, "proxy-rules", STALL_LIMIT)),
            IpFamily::V6 => ("IPv6 rule updates", Progress::default()),
        };

        let seconds = DELAY_LIMIT.as_secs();
        let message = format!("an update of the rules for Services and NetworkPolicies takes more than {seconds} s");
        let remedy = "Reduce the load on the machine's CPUs, and check that `nft list tables` responds there";
        let problem = Problem::new(Code::RulesDelayed, message, remedy);
        let stall = Stall { limit: DELAY_LIMIT, kind: NodeCheck::Loop, problem };
        problems.watch(name, &syncs, stall);
        syncs
    }

    fn report_repair(&self) {
        if self.repair.is_foreign.swap(false, Ordering::Relaxed) {
            let message = "another program changed hactl's nftables table; it is written anew";
            self.channels.problems.report("", "RulesRepaired", message);
            metrics::counter!("hactl_proxy_repairs_total").increment(1);
        } else {
            tracing::info!("rewriting the nftables table, because it may have changed");
        }
    }

    /// Applies one transaction. If a whole table is rejected, it is applied without the namespaces that are at fault.
    ///
    /// # Errors
    /// When `nft` fails for another reason, or rejects an incremental transaction. The next call replaces the table.
    pub async fn step(&mut self) -> Result<(), Error> {
        let is_whole = self.rules.is_none();
        let result = match self.apply().await {
            Err(error) if is_whole => self.apply_with_quarantine(error).await,
            other => return other,
        };
        if let Err(error) = &result
            && self.network.family() == IpFamily::V6
        {
            let error: PodNetworkError = Arc::new(error.clone());
            self.channels.link.secondary_enforced.send_replace(Some(Err(error)));
        }
        result
    }

    /// Applies the table without the namespaces that have caused `error`. Returns that error if there are none.
    async fn apply_with_quarantine(&mut self, error: Error) -> Result<(), Error> {
        let view = self.channels.view.borrow().clone();
        let pods = self.channels.link.pods.borrow().clone();
        let inputs = NftablesRuleInputs { view, pods, ..Default::default() };
        let rejected =
            crate::sync::quarantine::rejected_namespaces(&self.nft, &self.network, self.dataplane_ports, &inputs).await;
        if rejected.is_subset(&self.quarantined) {
            return Err(error);
        }
        tracing::error!(%error, namespaces = ?rejected, "nft rejects the rules of some namespaces");
        for namespace in &rejected {
            let prefix = format!("{namespace}/");
            let policies = inputs.view.policies(&prefix).map(|(name, _)| format!("policy/{name}"));
            let services = inputs.view.services(&prefix).map(|(name, _)| format!("service/{name}"));
            for about in policies.take(MAX_NOTIFIED_OBJECTS).chain(services.take(MAX_NOTIFIED_OBJECTS)) {
                let message = "nft rejects a rule of this namespace; its Services are not served and its policies \
                               allow nothing";
                self.channels.problems.report(&about, "InternalError", message);
            }
        }
        (self.quarantined, self.quarantine_ends) = (rejected, Instant::now() + QUARANTINE_PERIOD);
        self.apply().await
    }

    async fn apply(&mut self) -> Result<(), Error> {
        let started = Instant::now();
        let view = self.channels.view.borrow().clone();
        let pods = self.channels.link.pods.borrow().clone();
        let enforced = PolicyAck { revision: view.position.revision, pods: pods.clone() };
        let is_routed = |address| view.endpoints_at(address).any(|(_, endpoint)| endpoint.ready && !endpoint.draining);
        let routed =
            pods.iter().filter(|(_, pod)| pod.addresses().any(is_routed)).map(|(uid, _)| uid.clone()).collect();
        if self.cleanup.is_empty() {
            self.pending_since = started;
        }
        self.record_pods(&pods);
        let addresses = self.channels.floating.borrow().rejected.keys().copied().collect();
        let taken = HostConflicts { ports: self.ports.reconcile(&view), addresses };
        let suspects = self.channels.suspects.borrow_and_update().clone();
        let inputs = NftablesRuleInputs { view, pods, taken, suspects };
        let table = table_name(&self.network.bridge);
        let rules = match self.rules.take() {
            Some(rules) => rules,
            None => {
                let mut rules = NftablesRuleSet::new(self.network.clone(), self.dataplane_ports);
                rules.quarantined.clone_from(&self.quarantined);
                rules.blocks_transit = must_block_transit(self.network.family()).await;
                self.repair.blocks_transit.store(rules.blocks_transit, Ordering::Relaxed);
                self.cleanup.complete = true;
                let probe = self.nft.apply(&dns_fallback::zone_probe(self.network.family(), &table)).await;
                rules.conntrack_zones = probe.inspect_err(|error| tracing::info!(%error, "no conntrack zones")).is_ok();
                rules
            }
        };
        let has_changed = self.commit(rules, inputs).await?;
        // The channel has one writer, which looks at the addresses of both families.
        if self.network.family() == IpFamily::V4 {
            publish(&self.channels.link.routed_pods, routed);
        }
        // Later, the connections of the address's new owner would be deleted too.
        if self.cleanup.has_reused_address(&enforced.pods) {
            self.clean_conntrack().await;
        }
        self.acknowledge(enforced);
        if has_changed {
            self.changed_at = started;
            metrics::histogram!("hactl_proxy_sync_seconds").record(started.elapsed().as_secs_f64());
        }
        Ok(())
    }

    /// Tells the kubelet which pods and policies this family's table covers.
    fn acknowledge(&self, enforced: PolicyAck) {
        let link = &self.channels.link;
        if self.network.family() == IpFamily::V4 {
            publish(&link.enforced, enforced);
            return;
        }
        link.secondary_enforced.send_if_modified(|current| {
            let is_same = matches!(&*current, Some(Ok(old)) if *old == enforced);
            *current = Some(Ok(enforced));
            !is_same
        });
    }

    /// Brings `rules` and the kernel up to date with `inputs`, and returns whether the table changed.
    async fn commit(&mut self, mut rules: NftablesRuleSet, inputs: NftablesRuleInputs) -> Result<bool, Error> {
        let table = table_name(&self.network.bridge);
        let counts_bytes = *self.channels.counts_bytes.borrow();
        let has_new_suspect = inputs.suspects.difference(&rules.inputs().suspects).next().is_some();
        let (frontends, transaction, mut rules) = blocking(move || {
            rules.count_bytes(counts_bytes);
            let frontends = rules.update(&inputs);
            (frontends, transaction_keeping_affinity(&mut rules, &table), rules)
        })
        .await;
        self.cleanup.add_frontends(frontends);
        self.cleanup.has_rerouted |= std::mem::take(&mut rules.has_rerouted);
        self.cleanup.has_new_suspect |= has_new_suspect && !self.cleanup.is_empty();

        self.nft.apply(&transaction).await?;
        for (about, (reason, why)) in std::mem::take(&mut self.rules.insert(rules).problems) {
            self.channels.problems.report(&about, reason, why);
        }
        Ok(!transaction.is_empty())
    }

    /// Waits for `work`, and meanwhile applies the changes of the suspects, but of no other input.
    async fn reroute_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        // With a clone, the main loop sees each change too, and replaces the table after a failure here.
        let mut changes = self.channels.suspects.clone();
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                Ok(()) = changes.changed() => {}
            }

            let Some(rules) = self.rules.take() else { continue };
            let suspects = changes.borrow_and_update().clone();
            let inputs = NftablesRuleInputs { suspects, ..rules.inputs().clone() };
            if let Err(error) = self.commit(rules, inputs).await {
                self.channels.problems.report("", "RulesNotApplied", error);
            }
        }
    }

    /// Returns the time from which the pending cleanup may run.
    fn cleanup_due(&self) -> Instant {
        if self.cleanup.has_new_suspect {
            return self.pending_since;
        }
        if self.cleanup.is_urgent() {
            return self.cleanup_from;
        }
        let quiet_at = self.changed_at.max(self.pending_since) + CLEANUP_QUIET_PERIOD;
        self.cleanup_from.max(quiet_at.min(self.pending_since + MAX_CLEANUP_DELAY))
    }

    fn record_pods(&mut self, pods: &LocalPods) {
        let published = *self.channels.link.published_sandboxes.borrow();
        let (old_pods, old_published) = std::mem::replace(&mut self.recorded, (pods.clone(), published));
        self.cleanup.add_pods(self.network.family(), &old_pods, pods);
        if published != old_published || self.rules.is_none() {
            self.cleanup.add_host_ports(self.network.family(), pods);
        }
    }

    /// Deletes stale conntrack entries. The kernel must have the current rules.
    async fn clean_conntrack(&mut self) {
        let mut pending = std::mem::take(&mut self.cleanup);
        pending.suspects = self.channels.suspects.borrow().clone();
        let started = Instant::now();
        let network = self.network.clone();
        let view = self.channels.view.borrow().clone();
        let changes = pending.clone();
        let delete = move |deadline| delete_stale_flows(&changes, &network, &view, deadline);
        let cleanup = run_cleanup(self.cleanup_thread.clone(), CLEANUP_TIMEOUT, delete);
        let result = self.reroute_during(cleanup).await;

        self.cleanup_from = Instant::now() + MIN_CLEANUP_PAUSE.max(10 * started.elapsed());
        match result {
            Ok(deleted) => tracing::debug!(deleted, "deleted stale conntrack entries"),
            Err(error) => {
                let message = format!("failed to delete stale conntrack entries: {error}");
                self.channels.problems.report("", "RulesNotApplied", message);
                self.cleanup.retry(pending);
                self.cleanup_from = self.cleanup_from.max(Instant::now() + RETRY_INTERVAL);
            }
        }
    }

    /// Returns a task that detects changes by other programs to the nftables table and the host firewall, and
    /// triggers their repair.
    pub fn watch_for_external_changes(&self, mut monitor: NftablesMonitor) -> impl Future<Output = ()> + use<> {
        let channels = self.channels.clone();
        let repair = self.repair.clone();
        let network = self.network.clone();
        async move {
            let firewall_changed = Notify::new();
            let listen = async {
                // Our own large transaction may have overflowed the notification buffer.
                let mut next_resync = Instant::now() + MIN_RESYNC_INTERVAL;
                loop {
                    for change in monitor.next().await {
                        match change {
                            Change::Foreign => {
                                repair.is_foreign.store(true, Ordering::Relaxed);
                                repair.pending.notify_one();
                            }
                            Change::Unattributed => repair.pending.notify_one(),
                            Change::Lost if next_resync <= Instant::now() => {
                                next_resync = Instant::now() + MIN_RESYNC_INTERVAL;
                                repair.pending.notify_one();
                                firewall_changed.notify_one();
                            }
                            Change::Lost | Change::Firewall => firewall_changed.notify_one(),
                        }
                    }
                }
            };
            tokio::join!(listen, crate::firewall::run(&network, &firewall_changed, &channels.link.problems));
        }
    }

    /// Returns a task that keeps the sysctls set. It enables forwarding, so it must run only after [`Self::start`].
    pub fn repair_sysctls(&self) -> impl Future<Output = ()> + use<> {
        let problems = self.channels.problems.clone();
        let repair = self.repair.clone();
        let network = self.network.clone();
        async move {
            loop {
                if must_block_transit(network.family()).await != repair.blocks_transit.load(Ordering::Relaxed) {
                    repair.pending.notify_one();
                }
                let prepared = sysctl::prepare(network.family()).await;
                let enabled = sysctl::enable_forwarding(&network).await;
                if let Err(error) = prepared.and(enabled) {
                    problems.report("", "RulesNotApplied", error);
                }
                tokio::time::sleep(SYSCTL_INTERVAL).await;
            }
        }
    }
}

/// Returns whether the machine forwards this family only because of hactl.
async fn must_block_transit(family: IpFamily) -> bool {
    family == IpFamily::V6 && !sysctl::is_ipv6_router().await
}

/// Returns the next transaction. One that replaces the whole table, as the first after a restart does, carries over
/// which client sticks to which endpoint (`sessionAffinity: ClientIP`). Blocks.
pub fn transaction_keeping_affinity(rules: &mut NftablesRuleSet, table: &str) -> String {
    let ip = family_keyword(rules.family());
    let mut restore = String::new();
    for set in rules.replaced_affinity_sets() {
        match netfilter::addresses(rules.family(), table, &set) {
            Ok(clients) if clients.is_empty() => {}
            Ok(clients) => {
                let clients = Vec::from_iter(clients.iter().map(ToString::to_string)).join(", ");
                restore += &format!("add element {ip} {table} {set} {{ {clients} }}\n");
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, set, "failed to read the session affinity of an endpoint"),
        }
    }
    rules.transaction() + &restore
}

/// Runs `delete` with its deadline on a blocking thread. Fails at the deadline, or if an earlier call still blocks.
async fn run_cleanup(
    thread: Arc<Mutex<()>>,
    timeout: Duration,
    delete: impl FnOnce(Instant) -> std::io::Result<usize> + Send + 'static,
) -> std::io::Result<usize> {
    let guard = thread.try_lock_owned().map_err(|_| std::io::Error::other("an earlier attempt is still running"))?;
    let deadline = Instant::now() + timeout;
    let deleting = blocking(move || {
        let _guard = guard;
        delete(deadline)
    });
    tokio::time::timeout_at(deadline, deleting).await?
}

/// Deletes the conntrack entries that the pending changes have made stale, and returns their number. Blocks.
///
/// It deletes nothing after `deadline`, because the rules may then change again.
fn delete_stale_flows(
    pending: &PendingConntrackCleanup,
    network: &NodeNetworkConfig,
    view: &NetworkState,
    deadline: Instant,
) -> std::io::Result<usize> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| interface.address);
    let local = BTreeSet::from_iter(addresses.filter_map(|address| match network.family() {
        IpFamily::V4 => address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip())),
        IpFamily::V6 => address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())),
    }));
    let is_stale = pending.matcher(network, view, &local);
    conntrack::delete_flows(network.family(), |flow| is_stale(flow) && Instant::now() < deadline)
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind};

    use rpc::pb::feed_item::Item;

    use super::*;
    use crate::bench::{isolated, service, slice, test_network_config};

    #[test]
    #[ignore = "needs root"]
    fn a_suspect_leaves_the_rules_while_a_cleanup_runs() {
        let ran = isolated(async || {
            let mut endpoints = slice(["10.244.0.2", "10.244.1.2"].map(String::from).into_iter());
            endpoints.endpoints[0].node = "here".into();
            let mut view = NetworkState::default();
            view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
            view.set("slice/a/web/1", Some(Item::Slice(endpoints)));

            let (sender, suspects) = watch::channel(Suspects::default());
            let standalone = Channels::standalone(watch::channel(view).1, ProxyProblemReporter::new().0);
            let channels = Channels { suspects, ..standalone };
            let nft = NftRunner::default();
            let mut syncer =
                NftablesSyncer::new(channels, &test_network_config(), DataplanePorts::default(), nft.clone());
            syncer.start().await?;
            let is_backend = async || nft.run("list ruleset").await.expect("listed").contains("10.244.1.2");
            assert!(is_backend().await);

            let cleanup = async {
                sender.send_replace(Suspects::from_iter(["there"]));
                while is_backend().await {}
            };
            tokio::time::timeout(Duration::from_secs(60), syncer.reroute_during(cleanup)).await?;
            assert!(syncer.cleanup_due() <= Instant::now(), "the next cleanup does not pause");

            sender.send_replace(Suspects::default());
            syncer.step().await?;
            assert!(is_backend().await);
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }

    #[tokio::test]
    async fn a_cleanup_that_hangs_times_out_and_blocks_only_one_thread() {
        let thread = Arc::new(Mutex::new(()));
        let (release, released) = std::sync::mpsc::channel();
        let hung = run_cleanup(thread.clone(), Duration::ZERO, move |_| released.recv().map_err(Error::other)).await;
        assert_eq!(hung.unwrap_err().kind(), ErrorKind::TimedOut);
        assert!(run_cleanup(thread.clone(), CLEANUP_TIMEOUT, |_| Ok(1)).await.is_err());

        release.send(0).unwrap();
        drop(thread.lock().await);
        assert_eq!(run_cleanup(thread, CLEANUP_TIMEOUT, |_| Ok(1)).await.unwrap(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_sync_is_delayed_before_its_loop_is_stalled() {
        let channels = Channels::standalone(watch::Sender::default().subscribe(), ProxyProblemReporter::new().0);
        let problems = channels.link.problems.clone();
        let syncer =
            NftablesSyncer::new(channels, &test_network_config(), DataplanePorts::default(), NftRunner::default());
        tokio::spawn(problems.clone().run_watcher());
        let syncs = syncer.watch_syncs();
        let _pending = syncs.begin();

        for (wait, expected) in [
            (DELAY_LIMIT / 2, vec![]),
            (DELAY_LIMIT, vec![Code::RulesDelayed]),
            (STALL_LIMIT, vec![Code::LoopStalled, Code::RulesDelayed]),
        ] {
            tokio::time::sleep(wait).await;
            assert_eq!(Vec::from_iter(problems.current().iter().map(|(_, problem)| problem.code)), expected);
        }
    }
}
