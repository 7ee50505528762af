//! Brings the kernel's table to what `tables` computes, whenever something changed, and after anybody else touched it.
//!
//! **Invariant:** the kubelet is told that policies are enforced only after the kernel has taken them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rpc::link::{Enforced, Pods};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::Error;
use crate::floating::Standing;
use crate::kernel::conntrack;
use crate::kernel::netfilter::{self, Monitor};
use crate::kernel::{self, nft::Nft};
use crate::ports::Ports;
use crate::run::{Shared, blocking, publish};
use crate::stale_flows::PendingCleanup;
use crate::tables::services::Taken;
use crate::tables::{Given, OwnPorts, Place, Rules, dns_fallback, table_name};
use crate::view::View;

/// After a failure, for ports that are taken, and between two repairs: whoever undoes them gets no race.
const RETRY: Duration = Duration::from_secs(1);
/// The time between two checks of the kernel's settings, which `sysctl --system` may reset.
const SYSCTL_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two repairs that are made only because notifications were lost.
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// A cleanup reads the whole conntrack table. The pause after it lasts at least this long, and ten times as long as it took.
const MIN_CLEANUP_PAUSE: Duration = Duration::from_millis(250);
/// No rule changes during a cleanup, while a terminating pod drains for only a second. A cleanup that is not urgent therefore waits
/// until the rules have been unchanged for this long, but at most for [`MAX_CLEANUP_DELAY`].
const CLEANUP_QUIET_PERIOD: Duration = Duration::from_secs(5);
const MAX_CLEANUP_DELAY: Duration = Duration::from_secs(60);
/// The rules of a namespace that `nft` has rejected are tried again after this time.
const QUARANTINE_PERIOD: Duration = Duration::from_secs(60);
/// How many Services, and how many policies, of such a namespace get an Event.
const MAX_NOTIFIED_OBJECTS: usize = 4;

pub struct Sync {
    shared: Arc<Shared>,
    place: Place,
    own: OwnPorts,
    nft: Nft,
    /// `None`: the kernel's table is not known to be what they say.
    rules: Option<Rules>,
    ports: Ports,
    floating: watch::Receiver<Standing>,
    touched: Arc<Notify>,
    cleanup: PendingCleanup,
    cleanup_from: Instant,
    /// The start of the step that recorded the oldest change in `cleanup`.
    pending_since: Instant,
    /// The start of the last step that changed the rules.
    changed_at: Instant,
    /// The pods, and the value of `Link::published_sandboxes`, whose changes `cleanup` has recorded.
    recorded: (Pods, u64),
    /// See [`Rules::quarantined`].
    quarantined: BTreeSet<String>,
    quarantine_ends: Instant,
}

impl Sync {
    pub fn new(shared: Arc<Shared>, place: &Place, own: OwnPorts, nft: Nft) -> Self {
        let (ports, floating) = (Ports::new(shared.clone(), place.node.clone()), shared.floating.subscribe());
        let (touched, cleanup, recorded) = Default::default();
        let now = Instant::now();
        Self {
            shared,
            place: place.clone(),
            own,
            nft,
            rules: None,
            ports,
            floating,
            touched,
            cleanup,
            cleanup_from: now,
            pending_since: now,
            changed_at: now,
            recorded,
            quarantined: BTreeSet::new(),
            quarantine_ends: now,
        }
    }

    pub async fn run(mut self) {
        let (mut views, mut pods) = (self.shared.view.subscribe(), self.shared.link.pods.subscribe());
        let mut repair_from = Instant::now();
        let mut claims = self.shared.link.port_claims.subscribe();
        let mut published = self.shared.link.published_sandboxes.subscribe();
        blocking(conntrack::raise_limits).await;
        loop {
            if let Err(error) = self.step().await {
                self.shared.problems.say("", "RulesNotApplied", error);
                tokio::time::sleep(RETRY).await;
                continue;
            }
            if !self.cleanup.is_empty() && self.cleanup_due() <= Instant::now() {
                self.clean_conntrack().await;
            }
            let cleanup_due = self.cleanup_due();
            tokio::select! {
                biased;
                () = async { tokio::time::sleep_until(repair_from).await; self.touched.notified().await } => {
                    self.shared.problems.say("", "RulesRepaired", "another program changed hactl's nftables table; it is written anew");
                    metrics::counter!("hactl_proxy_repairs_total").increment(1);
                    (self.rules, repair_from) = (None, Instant::now() + RETRY);
                }
                () = tokio::time::sleep_until(self.quarantine_ends), if !self.quarantined.is_empty() => {
                    (self.rules, self.quarantined) = (None, BTreeSet::new());
                }
                () = std::future::ready(()), if self.rules.as_ref().is_some_and(Rules::has_deferred) => {}
                _ = views.changed() => {}
                _ = pods.changed() => {}
                _ = claims.changed() => {}
                _ = published.changed() => {}
                () = tokio::time::sleep_until(cleanup_due), if !self.cleanup.is_empty() => {}
                Ok(()) = self.floating.changed() => {}
                () = tokio::time::sleep(RETRY), if self.ports.waits() => {}
            }
        }
    }

    /// Applies one transaction. If a whole table is rejected, it is applied without the namespaces that are at fault.
    ///
    /// # Errors
    /// When `nft` fails for another reason, or rejects an incremental transaction. The next call replaces the table.
    pub async fn step(&mut self) -> Result<(), Error> {
        let is_whole = self.rules.is_none();
        let error = match self.apply().await {
            Err(error) if is_whole => error,
            other => return other,
        };
        let (view, pods) = (self.shared.view.borrow().clone(), self.shared.link.pods.borrow().clone());
        let given = Given { view, pods, taken: Taken::default() };
        let rejected = crate::quarantine::rejected_namespaces(&self.nft, &self.place, self.own, &given).await;
        if rejected.is_subset(&self.quarantined) {
            return Err(error);
        }
        tracing::error!(%error, namespaces = ?rejected, "nft rejects the rules of some namespaces");
        for namespace in &rejected {
            let prefix = format!("{namespace}/");
            let policies = given.view.policies(&prefix).map(|(name, _)| format!("policy/{name}"));
            let services = given.view.services(&prefix).map(|(name, _)| format!("service/{name}"));
            for about in policies.take(MAX_NOTIFIED_OBJECTS).chain(services.take(MAX_NOTIFIED_OBJECTS)) {
                let message = "nft rejects a rule of this namespace; its Services are not served and its policies \
                               allow nothing";
                self.shared.problems.say(&about, "InternalError", message);
            }
        }
        (self.quarantined, self.quarantine_ends) = (rejected, Instant::now() + QUARANTINE_PERIOD);
        self.apply().await
    }

    async fn apply(&mut self) -> Result<(), Error> {
        let started = Instant::now();
        let (view, pods) = (self.shared.view.borrow().clone(), self.shared.link.pods.borrow().clone());
        let enforced = Enforced { revision: view.position.revision, pods: pods.clone() };
        if self.cleanup.is_empty() {
            self.pending_since = started;
        }
        self.record_pods(&pods);
        let addresses = self.floating.borrow().refused.keys().map(|address| IpAddr::V4(*address)).collect();
        let given = Given { taken: Taken { ports: self.ports.follow(&view), addresses }, view, pods };
        let table = table_name(&self.place.bridge);
        let mut rules = match self.rules.take() {
            Some(rules) => rules,
            None => {
                let mut rules = Rules::new(self.place.clone(), self.own);
                rules.quarantined.clone_from(&self.quarantined);
                self.cleanup.complete = true;
                let probe = self.nft.run(&dns_fallback::zone_probe(&table)).await;
                rules.conntrack_zones = probe.inspect_err(|error| tracing::info!(%error, "no conntrack zones")).is_ok();
                rules
            }
        };
        let (frontends, transaction, rules) = blocking(move || {
            let frontends = rules.follow(&given);
            (frontends, transaction_keeping_affinity(&mut rules, &table), rules)
        })
        .await;
        self.cleanup.add_frontends(frontends);
        self.nft.run(&transaction).await?;
        for (about, (reason, why)) in std::mem::take(&mut self.rules.insert(rules).complaints) {
            self.shared.problems.say(&about, reason, why);
        }
        // Later, the connections of the address's new owner would be deleted too.
        if self.cleanup.has_reused_address(&enforced.pods) {
            self.clean_conntrack().await;
        }
        publish(&self.shared.link.enforced, enforced);
        if !transaction.is_empty() {
            self.changed_at = started;
            metrics::histogram!("hactl_proxy_sync_seconds").record(started.elapsed().as_secs_f64());
        }
        Ok(())
    }

    /// Returns the time from which the pending cleanup may run.
    fn cleanup_due(&self) -> Instant {
        if self.cleanup.is_urgent() {
            return self.cleanup_from;
        }
        let quiet_at = self.changed_at.max(self.pending_since) + CLEANUP_QUIET_PERIOD;
        self.cleanup_from.max(quiet_at.min(self.pending_since + MAX_CLEANUP_DELAY))
    }

    fn record_pods(&mut self, pods: &Pods) {
        let published = *self.shared.link.published_sandboxes.borrow();
        let (old_pods, old_published) = std::mem::replace(&mut self.recorded, (pods.clone(), published));
        self.cleanup.add_pods(&old_pods, pods);
        if published != old_published || self.rules.is_none() {
            self.cleanup.add_host_ports(pods);
        }
    }

    /// Deletes stale conntrack entries. The kernel must have the current rules.
    async fn clean_conntrack(&mut self) {
        let (pending, started) = (std::mem::take(&mut self.cleanup), Instant::now());
        let (place, view) = (self.place.clone(), self.shared.view.borrow().clone());
        let (result, mut pending) = blocking(move || (delete_stale_flows(&pending, &place, &view), pending)).await;
        self.cleanup_from = Instant::now() + MIN_CLEANUP_PAUSE.max(10 * started.elapsed());
        match result {
            Ok(deleted) => tracing::debug!(deleted, "deleted stale conntrack entries"),
            Err(error) => {
                let message = format!("failed to delete stale conntrack entries: {error}");
                self.shared.problems.say("", "RulesNotApplied", message);
                pending.forget_released_addresses();
                (self.cleanup, self.cleanup_from) = (pending, Instant::now() + RETRY);
            }
        }
    }

    /// Listens for what others do to the firewall; that costs nothing while they do nothing.
    pub fn verify(&self, mut monitor: Monitor) -> impl Future<Output = ()> + use<> {
        let (shared, nft, touched, table) =
            (self.shared.clone(), self.nft.clone(), self.touched.clone(), table_name(&self.place.bridge));
        let place = self.place.clone();
        async move {
            let firewall_changed = Notify::new();
            let listen = async {
                // Our own large transaction may be what was too much to hear.
                let mut doubt_from = Instant::now() + LOOK_EVERY;
                loop {
                    match monitor.next().await {
                        Ok(changes) => changes.for_each(|(changed, by)| match changed {
                            foreign if !foreign.starts_with(b"hactl-") => firewall_changed.notify_one(),
                            ours if ours == table.as_bytes() && !nft.ran_as(by) => touched.notify_one(),
                            _ => {}
                        }),
                        Err(_) if doubt_from <= Instant::now() => {
                            doubt_from = Instant::now() + LOOK_EVERY;
                            touched.notify_one();
                            firewall_changed.notify_one();
                        }
                        Err(_) => firewall_changed.notify_one(),
                    }
                }
            };
            let sysctls = async {
                let tunnel = kernel::links::tunnel_name(&place.prefix);
                loop {
                    let mut result = kernel::prepare().await;
                    for interface in [&place.bridge, &tunnel] {
                        result = result.and(kernel::enable_forwarding(interface).await);
                    }
                    if let Err(error) = result {
                        shared.problems.say("", "RulesNotApplied", error);
                    }
                    tokio::time::sleep(SYSCTL_INTERVAL).await;
                }
            };
            tokio::join!(listen, sysctls, crate::firewall::run(&place, &firewall_changed, &shared.link.problems));
        }
    }
}

/// Returns the next transaction. One that replaces the whole table, as the first after a restart does, carries over which
/// client sticks to which endpoint (`sessionAffinity: ClientIP`). Blocks.
pub fn transaction_keeping_affinity(rules: &mut Rules, table: &str) -> String {
    let mut restore = String::new();
    for set in rules.replaced_affinity_sets() {
        match netfilter::addresses(table, &set) {
            Ok(clients) if clients.is_empty() => {}
            Ok(clients) => {
                let clients = Vec::from_iter(clients.iter().map(ToString::to_string)).join(", ");
                restore += &format!("add element ip {table} {set} {{ {clients} }}\n");
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, set, "failed to read the session affinity of an endpoint"),
        }
    }
    rules.transaction() + &restore
}

/// Deletes the conntrack entries that the pending changes have made stale, and returns their number. Blocks.
fn delete_stale_flows(pending: &PendingCleanup, place: &Place, view: &View) -> std::io::Result<usize> {
    let local = nix::ifaddrs::getifaddrs()?.filter_map(|one| Some(IpAddr::V4(one.address?.as_sockaddr_in()?.ip())));
    let local = BTreeSet::from_iter(local);
    conntrack::delete_flows(pending.matcher(place, view, &local))
}
