//! Decides for which floating addresses of LoadBalancer Services this node is a candidate. Services that share an
//! address have one election. The two addresses of a dual-stack Service are elected independently.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use base::task::blocking;
use objects::ip::{IpFamily, PerFamily};
use rpc::pb::Builtin;
use tokio::sync::watch;
use tokio::time::Instant;

use super::gateways::{GatewayIndex, Summary};
use super::{Candidate, DesiredFloatingIps, FloatingIpState};
use crate::channels::publish;
use crate::feed::network_state::{ChangedKeys, NetworkState, parse_in_family, parse_valid};
use crate::ingress;
use crate::problems::ProxyProblemReporter;
use crate::reachability::{Observations, Suspects};
use crate::sockets::Drain;

/// A holder ignores a suspicion for this long, because a move breaks connections. A false one lasts just over a second.
const SUSPICION_DELAY: Duration = Duration::from_secs(2);

/// The time from which each suspect counts for the addresses that this node holds.
#[derive(Default)]
struct SuspicionTimers(BTreeMap<String, Instant>);

impl SuspicionTimers {
    /// Returns the suspects that have lasted for [`SUSPICION_DELAY`], and the time at which the next one will have.
    fn update(&mut self, suspects: &Suspects, now: Instant) -> (Suspects, Option<Instant>) {
        self.0.retain(|node, _| suspects.contains(node));
        for node in suspects.iter() {
            self.0.entry(node.to_owned()).or_insert(now + SUSPICION_DELAY);
        }

        let lasting = suspects.iter().filter(|node| self.0[*node] <= now).collect();
        (lasting, self.0.values().copied().filter(|due| now < *due).min())
    }
}

/// Caches digests of what decides where the traffic of each Service goes.
#[derive(Default)]
struct DigestCache {
    services: BTreeMap<String, u64>,
    /// The digest of all Ingresses and their Secrets, and the Services that they name.
    ingresses: Option<Summary>,
    gateways: GatewayIndex,
}

impl DigestCache {
    fn invalidate(&mut self, changes: &ChangedKeys) {
        for service in changes.services() {
            self.services.remove(service);
        }
        if changes.any("ingress/") || changes.any("secret/") {
            self.ingresses = None;
        }
    }

    /// Updates the summaries of Gateways, without delaying the other tasks of this thread.
    async fn index_gateways(&mut self, view: &NetworkState) {
        let index = std::mem::take(&mut self.gateways);
        if view.gateways("").next().is_some() {
            let view = view.clone();
            self.gateways = blocking(move || index.updated(&view)).await;
        }
    }

    fn get(&mut self, view: &NetworkState, service: &str) -> u64 {
        let mut digest_of = |name: &str| *self.services.entry(name.into()).or_insert_with(|| view.service_digest(name));
        let own = digest_of(service);
        let routes = match view.service(service).map(|service| service.builtin()) {
            Some(Builtin::Ingress) => Some(&*self.ingresses.get_or_insert_with(|| summarize_ingresses(view))),
            Some(Builtin::Gateway) => self.gateways.get(service),
            _ => None,
        };
        let Some(routes) = routes else { return own };
        routes.backends.iter().fold(own ^ routes.digest, |sum, backend| sum ^ digest_of(backend))
    }
}

fn summarize_ingresses(view: &NetworkState) -> Summary {
    let backends = view.ingresses("").flat_map(|(name, ingress)| {
        let namespace = name.split('/').next().unwrap_or_default();
        let route = rpc::routes::decode_ingress(ingress);
        Vec::from_iter(route.services().map(|service| format!("{namespace}/{service}")))
    });
    Summary { digest: view.digest_below("ingress/") ^ view.digest_below("secret/"), backends: backends.collect() }
}

/// Returns whether the edge serves one of the Services `names`.
fn needs_edge(view: &NetworkState, names: &[&str]) -> bool {
    let mut services = names.iter().filter_map(|name| view.service(name));
    services.any(|service| matches!(service.builtin(), Builtin::Ingress | Builtin::Gateway))
}

/// Returns whether `services` have endpoints that serve, and all of them are on suspected nodes.
fn are_unreachable<'a>(view: &NetworkState, suspects: &Suspects, services: impl Iterator<Item = &'a str>) -> bool {
    if suspects.is_empty() {
        return false;
    }

    let endpoints = services.flat_map(|service| view.endpoints(service));
    let mut serving = endpoints.filter(|endpoint| endpoint.ready || endpoint.draining).peekable();
    serving.peek().is_some() && serving.all(|endpoint| suspects.contains(&endpoint.node))
}

/// How well a node can serve a Service, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Backends {
    Missing,
    Draining,
    Stable,
}

/// Returns how well `node` can serve the Service `name` in `family`, and how well the best node can.
fn backends(view: &NetworkState, node: &str, name: &str, family: IpFamily) -> (Backends, Backends) {
    if !view.service(name).is_some_and(|service| service.external_local && service.builtin() == Builtin::None) {
        return (Backends::Stable, Backends::Stable);
    }

    let mut own = Backends::Missing;
    let mut best = Backends::Missing;
    let endpoints = view.endpoints(name).filter(|endpoint| parse_in_family(&endpoint.address, family).is_some());
    for endpoint in endpoints.filter(|endpoint| endpoint.ready || endpoint.draining) {
        let state = if endpoint.ready { Backends::Stable } else { Backends::Draining };
        best = best.max(state);
        if view.share_machine(&endpoint.node, node) {
            own = own.max(state);
        }
    }
    (own, best)
}

/// Groups Services by their address. An edited one does not move an address that it may be about to lose.
fn by_address<'a>(
    view: &NetworkState,
    services: &'a BTreeMap<String, PerFamily<IpAddr>>,
) -> BTreeMap<IpAddr, Vec<&'a str>> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for (name, addresses) in services {
        for address in addresses.values() {
            groups.entry(*address).or_default().push(name);
        }
    }

    let is_checked = |name: &&str| view.service(name).is_some_and(|service| !service.sharing_is_unchecked);
    for names in groups.values_mut().filter(|names| names.iter().any(is_checked)) {
        names.retain(is_checked);
    }
    groups
}

/// Returns this node's candidacy for the address of the Services `names`, or `None` if the node could deliver the
/// traffic of none of them.
fn candidacy(
    view: &NetworkState,
    node: &str,
    names: &[&str],
    family: IpFamily,
    feed_is_current: bool,
    suspects: &Suspects,
    digests: &mut DigestCache,
) -> Option<Candidate> {
    let own = view.node(node).filter(|own| !own.excluded)?;
    // A Service that no node can serve does not count against any.
    let servable =
        names.iter().map(|name| backends(view, node, name, family)).filter(|(_, best)| *best != Backends::Missing);
    let states = BTreeSet::from_iter(servable.map(|(own, _)| own));
    let worst = *states.first()?;
    if worst == Backends::Missing {
        return (states.len() > 1).then_some(Candidate::LAST_RESORT);
    }

    let has_stable_backends = worst == Backends::Stable;
    // A sum, because the digest of the Ingress can contain that of another Service.
    let digest = names.iter().map(|name| digests.get(view, name)).fold(0, u64::wrapping_add);
    let candidate = Candidate {
        priority: 1 + u8::from(has_stable_backends) + u8::from(own.ready) + 3 * u8::from(feed_is_current),
        // A node whose last local endpoint terminates must lose the address although its view is current.
        backends_digest: if has_stable_backends { digest } else { 0 },
    };

    let mut targets = Vec::new();
    for name in names {
        let routes = match view.service(name)?.builtin() {
            Builtin::Ingress => digests.ingresses.as_ref(),
            Builtin::Gateway => digests.gateways.get(name),
            Builtin::Api | Builtin::Dns => continue,
            Builtin::None => {
                targets.push(*name);
                continue;
            }
        };
        // The feed can have a Gateway's Service without the Gateway.
        let Some(routes) = routes else { return Some(Candidate::LAST_RESORT) };
        targets.extend(routes.backends.iter().map(String::as_str));
    }
    let is_cut_off = are_unreachable(view, suspects, targets.into_iter());
    Some(if is_cut_off { Candidate::LAST_RESORT } else { candidate })
}

/// What the elections for the addresses of Services read and write.
pub struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// Whether a master currently keeps the network state up to date.
    pub feed_is_current: watch::Receiver<bool>,
    /// Whether the kernel has this node's rules. The elections wait for that.
    pub has_rules: watch::Receiver<bool>,
    /// Whether this node can forward IPv6 traffic.
    pub has_ipv6: watch::Receiver<bool>,
    /// Whether this node's pods are still starting after a reboot, although they count as ready endpoints.
    pub is_starting: watch::Receiver<bool>,
    /// The state of the process that serves Ingresses and Gateways.
    pub edge: watch::Receiver<ingress::Status>,
    /// The nodes that this node cannot reach.
    pub suspects: watch::Receiver<Suspects>,
    /// What the probe mesh has found about this node itself.
    pub observations: watch::Receiver<Observations>,
    /// The results of the elections. It starts with those of the previous process.
    pub state: watch::Sender<FloatingIpState>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
    /// The signal to stop, and the work that may finish afterwards.
    pub drain: Drain,
}

/// Takes part in the elections until the shutdown, then releases the addresses. `prefix` is the cluster's interface
/// prefix. Returns only if the elections cannot start.
pub async fn run(channels: Channels, node: String, prefix: String) {
    let Channels {
        view: mut views,
        mut feed_is_current,
        mut has_rules,
        mut has_ipv6,
        mut is_starting,
        mut edge,
        mut suspects,
        mut observations,
        state,
        problems,
        drain,
    } = channels;
    let desired = watch::Sender::new(DesiredFloatingIps::new());
    let key = watch::Sender::new(String::new());
    let mut results = state.subscribe();

    let follow = async {
        tokio::select! {
            () = drain.shutdown.cancelled() => {}
            true = async { has_rules.wait_for(|has_rules| *has_rules).await.is_ok() } => {}
        }

        let mut view = NetworkState::default();
        let mut services = BTreeMap::<String, PerFamily<IpAddr>>::new();
        let mut held = BTreeSet::new();
        let mut digests = DigestCache::default();
        let mut timers = SuspicionTimers::default();
        let mut is_first = true;
        while !drain.shutdown.is_cancelled() {
            let old = std::mem::replace(&mut view, views.borrow_and_update().clone());
            let changes = view.changes_since(&old);
            if let Some(cluster) = view.cluster() {
                publish(&key, cluster.election_key.clone());
            }
            digests.invalidate(&changes);
            if changes.any("") {
                digests.index_gateways(&view).await;
            }
            for name in changes.with_prefix("service/") {
                services.remove(name);
                if let Some(service) = view.service(name).filter(|service| !service.floating_ips.is_empty()) {
                    services.insert(name.to_owned(), parse_valid::<IpAddr>(&service.floating_ips).collect());
                }
            }
            let is_informed = *feed_is_current.borrow_and_update();
            let can_serve = !*is_starting.borrow_and_update();
            let serves_ipv6 = *has_ipv6.borrow_and_update();
            let edge_fails = matches!(*edge.borrow_and_update(), ingress::Status::Failing(_));
            let current = suspects.borrow_and_update().clone();
            let (lasting, due) = timers.update(&current, Instant::now());
            let standing = observations.borrow_and_update().standing(view.node(&node));
            let groups = by_address(&view, &services);
            let all = groups.iter().filter_map(|(address, names)| {
                let unreachable = if results.borrow().held.contains(address) { &lasting } else { &current };
                let candidate =
                    candidacy(&view, &node, names, IpFamily::of(*address), is_informed, unreachable, &mut digests)?;
                let can_serve =
                    can_serve && (address.is_ipv4() || serves_ipv6) && !(edge_fails && needs_edge(&view, names));
                Some((*address, if can_serve { candidate.with_standing(standing) } else { Candidate::LAST_RESORT }))
            });
            publish(&desired, all.collect());
            if std::mem::take(&mut is_first) {
                // Notify even if no address is desired, so that the addresses of a previous process are forgotten.
                desired.send_modify(|_| {});
            }
            for (name, addresses) in &services {
                for address in addresses.values() {
                    let Some(why) = results.borrow().rejected.get(address).cloned() else { continue };
                    let why = format!(
                        "{address} cannot be used: {why}. Choose another as spec.loadBalancerIP, and fix load-balancer-pool"
                    );
                    problems.report(&format!("service/{name}"), "AddressInUse", why);
                }
            }
            if std::mem::replace(&mut held, results.borrow().held.clone()) != held {
                tracing::info!(addresses = ?held, "floating addresses held by this node changed");
            }
            tokio::select! {
                () = drain.shutdown.cancelled() => {}
                Ok(()) = views.changed() => {}
                Ok(()) = feed_is_current.changed() => {}
                Ok(()) = is_starting.changed() => {}
                Ok(()) = has_ipv6.changed() => {}
                Ok(()) = edge.changed() => {}
                Ok(()) = suspects.changed() => {}
                Ok(()) = observations.changed() => {}
                Ok(()) = results.changed() => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
        desired.send_replace(DesiredFloatingIps::new());
        // Keep serving until another node has taken over the addresses.
        if !held.is_empty() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    let inputs = async {
        drain.connections.track_future(follow).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = super::run(&prefix, key.subscribe(), desired.subscribe(), &state) => {}
        () = inputs => {}
    }
}

#[cfg(test)]
mod tests {
    use rpc::pb::{self, feed_item::Item};

    use super::*;
    use crate::bench::{service, slice};
    use crate::floating::gateways::tests::{gateway, route};

    fn ingress_to_web() -> Item {
        let backend = serde_json::json!({"service": "web", "port": {"Number": 80}});
        let model = serde_json::json!({"rules": [{"host": "", "path": "Default", "backend": backend}]});
        rpc::routes::encode_ingress(&serde_json::from_value(model).unwrap())
    }

    #[tokio::test]
    async fn a_gateway_prefers_a_node_that_knows_it_and_reaches_a_backend() {
        let edge = pb::Service { builtin: Builtin::Gateway.into(), external_local: true, ..service("10.96.0.2") };
        let pod_on = |node: &str| {
            let mut pods = slice(["10.244.1.2".to_owned()].into_iter());
            pods.endpoints[0].node = node.into();
            Item::Slice(pods)
        };
        let suspects = Suspects::from_iter(["lost"]);
        let mut view = NetworkState::default();
        let mut digests = DigestCache::default();
        view.set("node/here", Some(Item::Node(pb::NodeNetwork::default())));

        let mut previous = None;
        for (key, item, is_last_resort) in [
            ("service/b/edge", Item::Service(edge), true),
            ("gateway/b/public", gateway(), false),
            ("httproute/a/site", route("b/public"), false),
            ("slice/a/web/1", pod_on("there"), false),
            ("slice/a/web/1", pod_on("lost"), true),
        ] {
            let old = view.clone();
            view.set(key, Some(item));
            digests.invalidate(&view.changes_since(&old));
            digests.index_gateways(&view).await;

            let candidate = candidacy(&view, "here", &["b/edge"], IpFamily::V4, true, &suspects, &mut digests).unwrap();
            assert_eq!(candidate == Candidate::LAST_RESORT, is_last_resort, "{key}");
            assert_ne!(previous.replace(candidate), Some(candidate), "{key} changes the digest");
        }
        assert!(needs_edge(&view, &["b/edge"]));
    }

    #[test]
    fn a_node_that_reaches_no_backend_is_the_last_resort() {
        let mut view = NetworkState::default();
        let ingress = pb::Service { builtin: pb::Builtin::Ingress.into(), ..service("10.96.0.2") };
        view.set("node/here", Some(Item::Node(pb::NodeNetwork::default())));
        view.set("service/system/ingress", Some(Item::Service(ingress)));
        view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
        view.set("ingress/a/site", Some(ingress_to_web()));

        let suspects = Suspects::from_iter(["lost"]);
        for (nodes, expected) in [(vec![], false), (vec!["lost"], true), (vec!["lost", "there"], false)] {
            let mut pods = slice((0..nodes.len()).map(|index| format!("10.244.{index}.2")));
            for (endpoint, node) in pods.endpoints.iter_mut().zip(&nodes) {
                endpoint.node = (*node).into();
            }
            view.set("slice/a/web/1", Some(Item::Slice(pods)));

            for name in ["a/web", "system/ingress"] {
                let candidate =
                    candidacy(&view, "here", &[name], IpFamily::V4, true, &suspects, &mut DigestCache::default())
                        .unwrap();
                assert_eq!(candidate == Candidate::LAST_RESORT, expected, "{name} with pods on {nodes:?}");
            }
        }
    }

    #[test]
    fn a_shared_address_prefers_a_node_that_can_serve_all_of_its_services() {
        // The node of the endpoint of each of two Services with the policy `Local`, and this node's priority.
        for (nodes, expected) in [
            (["here", "here"], Some(5)),
            (["here", ""], Some(5)),
            (["here", "there"], Some(1)),
            (["there", "here"], Some(1)),
            (["there", "there"], None),
            (["", ""], None),
        ] {
            let names = ["a/tcp", "a/udp"];
            let mut view = NetworkState::default();
            view.set("node/here", Some(Item::Node(pb::NodeNetwork::default())));
            for (name, node) in names.into_iter().zip(nodes) {
                let local = pb::Service { external_local: true, ..service("10.96.0.5") };
                let mut pods = slice(["10.244.0.2".to_owned()].into_iter());
                pods.endpoints[0].node = node.into();
                view.set(&format!("service/{name}"), Some(Item::Service(local)));
                view.set(&format!("slice/{name}/1"), (!node.is_empty()).then_some(Item::Slice(pods)));
            }

            let candidate =
                candidacy(&view, "here", &names, IpFamily::V4, true, &Suspects::default(), &mut DigestCache::default());
            assert_eq!(candidate.map(|candidate| candidate.priority), expected, "{nodes:?}");
        }
    }

    #[test]
    fn a_local_pod_without_ipv6_does_not_attract_the_ipv6_address() {
        let mut view = NetworkState::default();
        view.set("node/here", Some(Item::Node(pb::NodeNetwork::default())));
        view.set("service/a/web", Some(Item::Service(pb::Service { external_local: true, ..service("10.96.0.5") })));
        for (node, address) in [("here", "10.244.0.2"), ("there", "fd00:1::2")] {
            let mut pods = slice([address.to_owned()].into_iter());
            pods.endpoints[0].node = node.into();
            view.set(&format!("slice/a/web/{node}"), Some(Item::Slice(pods)));
        }

        let is_candidate = IpFamily::ALL.map(|family| {
            candidacy(&view, "here", &["a/web"], family, true, &Suspects::default(), &mut DigestCache::default())
                .is_some()
        });
        assert_eq!(is_candidate, [true, false]);
    }

    #[test]
    fn only_an_uninterrupted_suspicion_counts_for_a_holder() {
        let mut timers = SuspicionTimers::default();
        let both = Suspects::from_iter(["lost", "slow"]);
        let lost = Suspects::from_iter(["lost"]);
        let start = Instant::now();
        let due = start + SUSPICION_DELAY;

        assert_eq!(timers.update(&both, start), (Suspects::default(), Some(due)));
        timers.update(&lost, start + SUSPICION_DELAY / 2);
        assert_eq!(timers.update(&both, due), (lost, Some(due + SUSPICION_DELAY)));
    }

    #[test]
    fn a_digest_changes_only_with_the_backends_of_its_service() {
        let mut view = NetworkState::default();
        let mut digests = DigestCache::default();
        let ingress = pb::Service { builtin: pb::Builtin::Ingress.into(), ..service("10.96.0.2") };
        view.set("service/system/ingress", Some(Item::Service(ingress)));
        view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
        let pods = |address: &str| Item::Slice(slice([address.to_owned()].into_iter()));
        // The item, and whether it changes the digests of `a/web` and of the Ingress proxy.
        for (key, item, expected) in [
            ("slice/a/web/1", pods("10.244.0.2"), [true, false]),
            ("ingress/a/site", ingress_to_web(), [false, true]),
            ("slice/a/web/1", pods("10.244.0.3"), [true, true]),
            ("slice/a/web2/1", pods("10.244.0.4"), [false, false]),
            ("node/silent", Item::Node(pb::NodeNetwork::default()), [false, false]),
        ] {
            let names = ["a/web", "system/ingress"];
            let old = view.clone();
            let before = names.map(|name| digests.get(&view, name));
            view.set(key, Some(item));
            digests.invalidate(&view.changes_since(&old));
            assert_eq!([0, 1].map(|at| digests.get(&view, names[at]) != before[at]), expected, "{key}");
        }
    }
}
