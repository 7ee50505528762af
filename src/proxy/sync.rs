//! Brings the kernel's table to what `tables` computes, whenever something changed, and after anybody else touched it.
//!
//! **Invariant:** the kubelet is told that policies are enforced only after the kernel has taken them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rpc::link::Enforced;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::Error;
use crate::floating::Standing;
use crate::kernel::netfilter::{self, Monitor};
use crate::kernel::{self, nft::Nft};
use crate::ports::Ports;
use crate::run::{Shared, blocking, publish};
use crate::tables::services::{Frontend, Taken};
use crate::tables::{Given, OwnPorts, Place, Rules, dns_fallback, table_name};

/// After a failure, for ports that are taken, and between two repairs: whoever undoes them gets no race.
const RETRY: Duration = Duration::from_secs(1);
/// The time between two checks of the kernel's settings, which `sysctl --system` may reset.
const SYSCTL_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two repairs that are made only because notifications were lost.
const LOOK_EVERY: Duration = Duration::from_secs(30);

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
}

impl Sync {
    pub fn new(shared: Arc<Shared>, place: &Place, own: OwnPorts, nft: Nft) -> Self {
        let (ports, floating) = (Ports::new(shared.clone(), place.node.clone()), shared.floating.subscribe());
        Self { shared, place: place.clone(), own, nft, rules: None, ports, floating, touched: Arc::default() }
    }

    pub async fn run(mut self) {
        let (mut views, mut pods) = (self.shared.view.subscribe(), self.shared.link.pods.subscribe());
        let mut repair_from = Instant::now();
        loop {
            if let Err(error) = self.step().await {
                self.shared.problems.say("", "RulesNotApplied", error);
                tokio::time::sleep(RETRY).await;
                continue;
            }
            tokio::select! {
                biased;
                () = async { tokio::time::sleep_until(repair_from).await; self.touched.notified().await } => {
                    self.shared.problems.say("", "RulesRepaired", "another program changed hactl's nftables table; it is written anew");
                    metrics::counter!("hactl_proxy_repairs_total").increment(1);
                    (self.rules, repair_from) = (None, Instant::now() + RETRY);
                }
                _ = views.changed() => {}
                _ = pods.changed() => {}
                Ok(()) = self.floating.changed() => {}
                () = tokio::time::sleep(RETRY), if self.ports.waits() => {}
            }
        }
    }

    pub async fn step(&mut self) -> Result<(), Error> {
        let started = Instant::now();
        let (view, pods) = (self.shared.view.borrow().clone(), self.shared.link.pods.borrow().clone());
        let enforced = Enforced { revision: view.position.revision, pods: pods.clone() };
        let addresses = self.floating.borrow().refused.keys().map(|address| IpAddr::V4(*address)).collect();
        let given = Given { taken: Taken { ports: self.ports.follow(&view), addresses }, view, pods };
        let table = table_name(&self.place.bridge);
        let mut rules = match self.rules.take() {
            Some(rules) => rules,
            None => {
                let mut rules = Rules::new(self.place.clone(), self.own);
                let probe = self.nft.run(&dns_fallback::zone_probe(&table)).await;
                rules.conntrack_zones = probe.inspect_err(|error| tracing::info!(%error, "no conntrack zones")).is_ok();
                rules
            }
        };
        let (udp, transaction, rules) = blocking(move || {
            let udp = rules.follow(&given);
            (udp, transaction_keeping_affinity(&mut rules, &table), rules)
        })
        .await;
        self.nft.run(&transaction).await?;
        for why in std::mem::take(&mut self.rules.insert(rules).complaints) {
            self.shared.problems.say("policy/", "PolicyTooLarge", why);
        }
        publish(&self.shared.link.enforced, enforced);
        if !transaction.is_empty() {
            metrics::histogram!("hactl_proxy_sync_seconds").record(started.elapsed().as_secs_f64());
        }
        if !udp.is_empty()
            && let Err(error) = blocking(move || forget_stale(udp)).await
        {
            self.shared.problems.say(
                "",
                "RulesNotApplied",
                format!("flows of UDP to endpoints that are gone stay: {error}"),
            );
        }
        Ok(())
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

/// UDP has no end: a client that keeps sending would keep its way to a pod that is gone, or past a Service that has come.
fn forget_stale(frontends: Vec<Frontend>) -> std::io::Result<()> {
    let own = nix::ifaddrs::getifaddrs()?.filter_map(|one| Some(IpAddr::V4(one.address?.as_sockaddr_in()?.ip())));
    let own = Vec::from_iter(own.filter(|address| !address.is_loopback()));
    let mut backends = BTreeMap::<SocketAddr, BTreeSet<SocketAddr>>::new();
    for frontend in &frontends {
        for address in frontend.address.as_ref().map_or(&own[..], std::slice::from_ref) {
            backends.entry((*address, frontend.port).into()).or_default().extend(&frontend.backends);
        }
    }
    netfilter::forget_udp(|frontend, backend| backends.get(&frontend).is_some_and(|all| !all.contains(&backend)))
}
