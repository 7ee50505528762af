//! Which addresses of LoadBalancers this node stands for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::watch;

use super::{Standing, Wanted};
use crate::run::{Shared, publish};
use crate::tables::Place;
use crate::view::{View, parsed};

/// `None`: traffic that came here would be lost.
fn priority(view: &View, node: &str, service: &str, informed: bool) -> Option<u8> {
    let own = view.node(node).filter(|own| !own.excluded)?;
    let local =
        view.endpoints(service).filter(|one| (one.ready || one.draining) && view.share_machine(&one.node, node));
    let service = view.service(service)?;
    let lasts =
        !service.external_local || service.builtin() != rpc::pb::Builtin::None || local.map(|one| one.ready).max()?;
    Some(1 + u8::from(lasts) + u8::from(own.ready) + 3 * u8::from(informed))
}

pub async fn run(shared: Arc<Shared>, place: Place, standing: watch::Sender<Standing>) {
    let wanted = watch::Sender::new(Wanted::new());
    let (mut views, mut informed, mut stands) =
        (shared.view.subscribe(), shared.informed.subscribe(), standing.subscribe());
    let follow = async {
        let (mut view, mut services, mut held) = (View::default(), BTreeMap::new(), BTreeSet::new());
        while !shared.shutdown.is_cancelled() {
            let old = std::mem::replace(&mut view, views.borrow_and_update().clone());
            for name in view.since(&old).of("service/") {
                services.remove(name);
                services.extend(
                    view.service(name).and_then(|one| Some((name.to_owned(), parsed(&one.floating_ips).next()?))),
                );
            }
            let is_informed = *informed.borrow_and_update();
            let all = services
                .iter()
                .filter_map(|(name, address)| Some((*address, priority(&view, &place.node, name, is_informed)?)));
            publish(&wanted, all.collect());
            for (name, address) in &services {
                if let Some(why) = stands.borrow().refused.get(address) {
                    let why = format!(
                        "{address} is not taken: {why}. Choose another as spec.loadBalancerIP, and mend load-balancer-pool"
                    );
                    shared.problems.say(&format!("service/{name}"), "AddressInUse", why);
                }
            }
            if std::mem::replace(&mut held, stands.borrow().held.clone()) != held {
                tracing::info!(addresses = ?held, "this node holds");
                metrics::gauge!("hactl_proxy_floating_addresses").set(held.len() as f64);
            }
            tokio::select! {
                () = shared.shutdown.cancelled() => {}
                _ = views.changed() => {}
                _ = informed.changed() => {}
                _ = stands.changed() => {}
            }
        }
        wanted.send_replace(Wanted::new());
        // Until the next has them, what comes here is served.
        if !held.is_empty() {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    };
    tokio::join!(super::run(&place.prefix, wanted.subscribe(), &standing), shared.draining.track_future(follow));
}
