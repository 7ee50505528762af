//! The kubelet's side of `rpc::link`.
//!
//! **Invariant:** no container of a pod starts before the kernel holds it to every policy that is older than the pod.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use rpc::link::{Enforced, HostPort, Link, Offer, Pod, PortClaim};
use tokio::sync::watch;

use crate::env::Source as _;
use crate::podspec;
use crate::saved::PodRecord;
use crate::shared::Shared;

const ENFORCED_WITHIN: Duration = Duration::from_secs(10);

/// Hollow nodes have none.
#[derive(Default)]
pub struct Proxy(pub Option<Arc<Link>>);

impl Proxy {
    pub fn offers(&self) -> watch::Receiver<Option<Result<Offer, String>>> {
        self.0.as_ref().map_or_else(|| watch::channel(Some(Ok(Offer::default()))).1, |link| link.offer.subscribe())
    }

    pub fn dns(&self) -> Option<IpAddr> {
        self.offers().borrow().as_ref()?.as_ref().ok()?.dns
    }

    pub fn metrics(&self) -> String {
        self.0.as_ref().map(|link| link.metrics.borrow().clone()).unwrap_or_default()
    }

    /// The pod has this address, these labels and these ports now.
    pub fn announce(&self, pod: &core::Pod, record: &PodRecord) -> Option<Arc<Pod>> {
        let (link, labels) = (self.0.as_ref()?, pod.metadata.labels.clone().unwrap_or_default());
        let is_bound = record.status.as_ref().is_some_and(|status| {
            let mut containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
            containers.any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
        });
        // Those of one that has finished may be another's.
        let host_ports = podspec::host_ports(pod).filter(|_| !record.finished).map(|port| HostPort {
            address: port.host_ip.parse().ok().filter(|address: &IpAddr| !address.is_unspecified()),
            protocol: port.protocol,
            host: port.host,
            container: port.container,
            is_bound,
        });
        let host_ports = Vec::from_iter(host_ports);
        link.port_claims.send_if_modified(|claims| {
            if host_ports.is_empty() {
                return claims.remove(podspec::uid(pod)).is_some();
            }
            let name = format!("{}/{}", podspec::namespace(pod), podspec::name(pod));
            let claim = Arc::new(PortClaim { pod: name, ports: host_ports.clone() });
            claims.insert(podspec::uid(pod).into(), claim.clone()) != Some(claim)
        });
        let address = record.address?.into();
        let told = Arc::new(Pod { namespace: podspec::namespace(pod).into(), labels, address, host_ports });
        link.pods.send_if_modified(|pods| pods.insert(podspec::uid(pod).into(), told.clone()).as_ref() != Some(&told));
        Some(told)
    }

    /// Announces a pod that is still terminating although its object is gone. Its host ports may be another pod's by now.
    fn announce_orphan(&self, uid: &str, record: &PodRecord) {
        let (Some(link), Some(address), Some(identity)) = (&self.0, record.address, &record.policy_identity) else {
            return;
        };
        let (namespace, labels) = (identity.namespace.clone(), identity.labels.clone());
        let pod = Arc::new(Pod { namespace, labels, address: address.into(), host_ports: Vec::new() });
        link.pods.send_modify(|pods| {
            pods.entry(uid.into()).or_insert(pod);
        });
    }

    pub fn withdraw(&self, uid: &str) {
        if let Some(link) = &self.0 {
            link.pods.send_if_modified(|pods| pods.remove(uid).is_some());
            link.port_claims.send_if_modified(|claims| claims.remove(uid).is_some());
        }
    }

    /// Tells the proxy that the runtime has started the pod's sandbox, and so has published its host ports.
    pub fn sandbox_started(&self, pod: &core::Pod) {
        if let Some(link) = self.0.as_ref().filter(|_| podspec::host_ports(pod).next().is_some()) {
            link.published_sandboxes.send_modify(|count| *count += 1);
        }
    }

    /// Waits until the pod's traffic is judged. One that was `policed` before needs no master for that.
    pub async fn police(&self, pod: &core::Pod, record: &PodRecord) -> Result<(), String> {
        let Some((link, told)) = self.0.as_ref().zip(self.announce(pod, record)) else { return Ok(()) };
        let revision = pod
            .metadata
            .resource_version
            .as_ref()
            .filter(|_| !record.policed)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0);
        link.wanted.send_modify(|wanted| *wanted = revision.max(*wanted));
        let holds =
            |enforced: &Enforced| enforced.revision >= revision && enforced.pods.get(podspec::uid(pod)) == Some(&told);
        let waited = tokio::time::timeout(ENFORCED_WITHIN, link.enforced.subscribe().wait_for(holds)).await.map(drop);
        waited.map_err(|_| "NetworkPolicies are not enforced for this pod yet; the node's events say why".to_owned())
    }
}

/// Lets the proxy begin, with the pods that run already: a table without them would leave them open.
pub fn begin(shared: &Shared, masters: Option<rpc::client::Masters>) {
    if shared.proxy.0.is_none() {
        return;
    }
    for object in shared.pods() {
        if let Ok(pod) = serde_json::from_str(object.json.get()) {
            shared.proxy.announce(&pod, &shared.record(&object.uid));
        }
    }
    shared.saved(|saved| saved.pods.iter().for_each(|(uid, record)| shared.proxy.announce_orphan(uid, record)));
    publish_site(shared, masters);
}

/// Tells the proxy the node's address if it changed. While another machine has the Node, the proxy gets none and pauses: it
/// would compete for that node's floating addresses and tunnels.
pub fn publish_site(shared: &Shared, masters: Option<rpc::client::Masters>) {
    let (Some(link), Some(masters)) = (&shared.proxy.0, masters) else { return };
    let address: Option<IpAddr> = shared.host_ip().parse().ok().filter(|_| !shared.claim.is_blocked());
    link.site.send_if_modified(|site| {
        let is_changed = site.as_ref().map(|site| site.address) != address;
        *site = address.map(|address| rpc::link::Site { masters, address });
        is_changed
    });
}

/// Whether proxies may send to this pod.
pub fn is_behind_service(shared: &Shared, pod: &core::Pod) -> bool {
    let Some(labels) = pod.metadata.labels.as_ref().filter(|_| shared.proxy.0.is_some()) else { return false };
    let mut selectors =
        shared.source(podspec::namespace(pod)).services().into_iter().filter_map(|service| service.spec?.selector);
    selectors
        .any(|selector| !selector.is_empty() && selector.iter().all(|(name, value)| labels.get(name) == Some(value)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::saved::PolicyIdentity;

    #[test]
    fn a_pod_without_an_object_is_announced_from_its_record() {
        let link = Arc::new(Link::default());
        let proxy = Proxy(Some(link.clone()));
        let identity = PolicyIdentity { namespace: "shop".into(), labels: [("app".into(), "db".into())].into() };
        let mut record = PodRecord { policy_identity: Some(identity.clone()), ..PodRecord::default() };
        proxy.announce_orphan("finished", &record);
        record.address = Some([10, 0, 0, 2].into());
        proxy.announce_orphan("terminating", &record);
        let pods = link.pods.borrow();
        assert_eq!(Vec::from_iter(pods.keys()), ["terminating"]);
        assert_eq!(
            (&pods["terminating"].namespace, &pods["terminating"].labels),
            (&identity.namespace, &identity.labels)
        );
    }
}
