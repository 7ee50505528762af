//! Decides for which floating addresses of LoadBalancer Services this node is a candidate.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use super::{Candidate, DesiredFloatingIps, FloatingIpState};
use crate::channels::publish;
use crate::feed::network_state::{ChangedKeys, NetworkState, parse_valid};
use crate::problems::ProxyProblemReporter;
use crate::sockets::Drain;

/// Caches digests of what decides where the traffic of each Service goes.
#[derive(Default)]
struct DigestCache {
    services: BTreeMap<String, u64>,
    /// The digest of all Ingresses and their Secrets, and the Services that they name.
    ingresses: Option<(u64, BTreeSet<String>)>,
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

    fn get(&mut self, view: &NetworkState, service: &str) -> u64 {
        let mut digest_of = |name: &str| *self.services.entry(name.into()).or_insert_with(|| view.service_digest(name));
        let own = digest_of(service);
        if view.service(service).is_none_or(|service| service.builtin() != rpc::pb::Builtin::Ingress) {
            return own;
        }
        let (routes, backends) = self.ingresses.get_or_insert_with(|| {
            let backends = view.ingresses("").flat_map(|(name, ingress)| {
                let namespace = name.split('/').next().unwrap_or_default();
                let named = ingress.paths.iter().filter_map(|path| path.backend.as_ref()).chain(&ingress.default);
                named.map(move |backend| format!("{namespace}/{}", backend.service))
            });
            (view.digest_below("ingress/") ^ view.digest_below("secret/"), backends.collect())
        });
        backends.iter().fold(own ^ *routes, |sum, backend| sum ^ digest_of(backend))
    }
}

/// Returns this node's candidacy for the address of the Service `name`, or `None` if the node could not deliver its
/// traffic.
fn candidacy(
    view: &NetworkState,
    node: &str,
    name: &str,
    feed_is_current: bool,
    digests: &mut DigestCache,
) -> Option<Candidate> {
    let own = view.node(node).filter(|own| !own.excluded)?;
    let local = view.endpoints(name).filter(|one| (one.ready || one.draining) && view.share_machine(&one.node, node));
    let service = view.service(name)?;
    let has_stable_backends =
        !service.external_local || service.builtin() != rpc::pb::Builtin::None || local.map(|one| one.ready).max()?;
    Some(Candidate {
        priority: 1 + u8::from(has_stable_backends) + u8::from(own.ready) + 3 * u8::from(feed_is_current),
        // A node whose last local endpoint terminates must lose the address although its view is current.
        backends_digest: if has_stable_backends { digests.get(view, name) } else { 0 },
    })
}

/// What the elections for the addresses of Services read and write.
pub struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// Whether a master currently keeps the network state up to date.
    pub feed_is_current: watch::Receiver<bool>,
    /// The results of the elections. It starts with those of the previous process.
    pub state: watch::Sender<FloatingIpState>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
    /// The signal to stop, and the work that may finish afterwards.
    pub drain: Drain,
}

/// Takes part in the elections until the shutdown, then releases the addresses. `prefix` is the cluster's interface
/// prefix. Never returns.
pub async fn run(channels: Channels, node: String, prefix: String) {
    let Channels { view: mut views, mut feed_is_current, state, problems, drain } = channels;
    let desired = watch::Sender::new(DesiredFloatingIps::new());
    let mut results = state.subscribe();

    let follow = async {
        let mut view = NetworkState::default();
        let mut services = BTreeMap::new();
        let mut held = BTreeSet::new();
        let mut digests = DigestCache::default();
        // Notify even if no address is desired, so that the addresses of a previous process are forgotten.
        desired.send_modify(|_| {});
        while !drain.shutdown.is_cancelled() {
            let old = std::mem::replace(&mut view, views.borrow_and_update().clone());
            let changes = view.changes_since(&old);
            digests.invalidate(&changes);
            for name in changes.with_prefix("service/") {
                services.remove(name);
                services.extend(
                    view.service(name).and_then(|one| Some((name.to_owned(), parse_valid(&one.floating_ips).next()?))),
                );
            }
            let is_informed = *feed_is_current.borrow_and_update();
            let all = services.iter().filter_map(|(name, address)| {
                Some((*address, candidacy(&view, &node, name, is_informed, &mut digests)?))
            });
            publish(&desired, all.collect());
            for (name, address) in &services {
                if let Some(why) = results.borrow().rejected.get(address) {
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
                Ok(()) = results.changed() => {}
            }
        }
        desired.send_replace(DesiredFloatingIps::new());
        // Keep serving until another node has taken over the addresses.
        if !held.is_empty() {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    };
    tokio::join!(super::run(&prefix, desired.subscribe(), &state), drain.connections.track_future(follow));
}

#[cfg(test)]
mod tests {
    use rpc::pb::{self, feed_item::Item};

    use super::*;
    use crate::bench::{service, slice};

    #[test]
    fn a_digest_changes_only_with_the_backends_of_its_service() {
        let mut view = NetworkState::default();
        let mut digests = DigestCache::default();
        let ingress = pb::Service { builtin: pb::Builtin::Ingress.into(), ..service("10.96.0.2") };
        view.set("service/system/ingress", Some(Item::Service(ingress)));
        view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
        let pods = |address: &str| Item::Slice(slice([address.to_owned()].into_iter()));
        let default = Some(pb::IngressBackend { service: "web".into(), ..Default::default() });
        // The item, and whether it changes the digests of `a/web` and of the Ingress proxy.
        for (key, item, expected) in [
            ("slice/a/web/1", pods("10.244.0.2"), [true, false]),
            ("ingress/a/site", Item::Ingress(pb::Ingress { default, ..Default::default() }), [false, true]),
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
