//! The kubelet's side of the link to the node proxy (`rpc::link`).
//!
//! **Invariant:** no container of a pod starts before the kernel enforces every NetworkPolicy that is older than the
//! pod.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use rpc::link::{HostPortClaim, HostPortMapping, LocalPod, PodNetworkError, PodNetworkSettings, PolicyAck, ProxyLink};
use tokio::sync::watch;

use crate::spec::env::ObjectSource as _;
use crate::spec::podspec;
use crate::store::Store;
use crate::store::checkpoint::PodCheckpoint;

const POLICY_ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new pod waits while IPv6 fails. It covers one retry of the proxy, because the pod's addresses are final.
const SECONDARY_ERROR_TIMEOUT: Duration = Duration::from_secs(3);

/// The error for a pod whose NetworkPolicies the proxy does not enforce in time.
#[derive(Debug, thiserror::Error)]
#[error("NetworkPolicies are not enforced for this pod yet; the node's events say why")]
pub struct PoliciesNotEnforced;

/// The kubelet's connection to the node proxy. It is `None` on hollow nodes, which have no proxy.
#[derive(Clone, Default)]
pub struct ProxyClient(pub Option<Arc<ProxyLink>>);

impl ProxyClient {
    /// Subscribes to the proxy's network settings for pods (MTU and DNS address), or to its error.
    pub fn watch_network_settings(&self) -> watch::Receiver<Option<Result<PodNetworkSettings, PodNetworkError>>> {
        self.0.as_ref().map_or_else(
            || watch::channel(Some(Ok(PodNetworkSettings::default()))).1,
            |link| link.pod_network.subscribe(),
        )
    }

    /// Returns the address of the cluster DNS server, if the proxy provides one.
    pub fn dns(&self) -> Option<IpAddr> {
        self.watch_network_settings().borrow().as_ref()?.as_ref().ok()?.dns
    }

    /// Returns the proxy's metrics in the Prometheus text format, and tells the proxy that they are read.
    pub fn metrics(&self) -> String {
        let Some(link) = &self.0 else { return String::new() };
        link.metrics_read.send_replace(());
        link.metrics.borrow().clone()
    }

    /// Publishes the pod's current address, labels and host ports to the proxy. Returns the published entry, or `None`
    /// without a proxy or an address.
    pub fn announce(&self, pod: &core::Pod, record: &PodCheckpoint) -> Option<Arc<LocalPod>> {
        let link = self.0.as_ref()?;
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        let has_running_container = record.status.as_ref().is_some_and(|status| {
            let mut containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
            containers.any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
        });
        // Until the proxy serves a host port, Docker relays its IPv6 clients past the NetworkPolicies. After a restart
        // of the kubelet, only the status is known.
        let is_bound = record.is_sandbox_running || has_running_container;
        // The host ports of a finished pod may already belong to another pod.
        let host_ports = podspec::host_ports(pod).filter(|_| !record.finished).map(|port| HostPortMapping {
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
            let claim = Arc::new(HostPortClaim { pod: name, ports: host_ports.clone() });
            claims.insert(podspec::uid(pod).into(), claim.clone()) != Some(claim)
        });
        let address = record.address?.into();
        let secondary_address = record.secondary_address.map(IpAddr::V6);
        let namespace = podspec::namespace(pod).into();
        let reported = Arc::new(LocalPod { namespace, labels, address, secondary_address, host_ports });
        link.pods.send_if_modified(|pods| {
            pods.insert(podspec::uid(pod).into(), reported.clone()).as_ref() != Some(&reported)
        });
        Some(reported)
    }

    /// Announces a pod that is still terminating although its object is gone. Its host ports may be another pod's by
    /// now.
    fn announce_orphan(&self, uid: &str, record: &PodCheckpoint) {
        let (Some(link), Some(address), Some(identity)) = (&self.0, record.address, &record.policy_identity) else {
            return;
        };
        let namespace = identity.namespace.clone();
        let labels = identity.labels.clone();
        let pod = Arc::new(LocalPod {
            namespace,
            labels,
            address: address.into(),
            secondary_address: record.secondary_address.map(IpAddr::V6),
            host_ports: Vec::new(),
        });
        link.pods.send_modify(|pods| {
            pods.entry(uid.into()).or_insert(pod);
        });
    }

    /// Publishes the existing pods. It must precede `publish_site`, because rules built without these pods would leave
    /// them unprotected.
    pub fn announce_existing(&self, store: &Store) {
        if self.0.is_none() {
            return;
        }
        for object in store.pods() {
            if let Ok(pod) = object.decode() {
                self.announce(&pod, &store.pod_checkpoint(&object.uid));
            }
        }
        store.read_checkpoint(|checkpoint| {
            checkpoint.pods.iter().for_each(|(uid, record)| self.announce_orphan(uid, record))
        });
    }

    /// Publishes the pods that were Ready before a reboot. Without a quorum they remain endpoints, so other nodes must
    /// avoid this one until they are Ready again.
    pub fn announce_reboot(&self, store: &Store) {
        let Some(link) = &self.0 else { return };
        let pods = store.pods().into_iter().filter_map(|object| object.decode().ok());
        let ready = pods.filter(|pod: &core::Pod| {
            pod.metadata.deletion_timestamp.is_none() && pod.status.as_ref().is_some_and(is_ready)
        });
        link.starting_pods.send_replace(ready.map(|pod| podspec::uid(&pod).to_owned()).collect());
    }

    /// Stops counting a pod as starting if it is Ready, or has finished.
    pub fn status_generated(&self, uid: &str, status: &core::PodStatus) {
        let Some(link) = &self.0 else { return };
        if is_ready(status) || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            link.starting_pods.send_if_modified(|pods| pods.remove(uid));
        }
    }

    /// Stops counting any pod as starting. An assignment needs a quorum, with which the endpoints follow the pods.
    pub fn assignment_applied(&self) {
        if let Some(link) = &self.0 {
            link.starting_pods.send_if_modified(|pods| !std::mem::take(pods).is_empty());
        }
    }

    /// Asks the proxy to catch up with the first assignment of a session, which may stop pods that have been replaced.
    pub fn session_opened(&self, revision: u64) {
        if let Some(link) = &self.0 {
            link.required_revision.send_modify(|required| *required = revision.max(*required));
        }
    }

    /// Tells the proxy the node's address if it changed. While another machine has the Node, the proxy gets none and
    /// pauses: it would compete for that node's floating addresses and tunnels.
    pub fn publish_site(&self, host_ip: IpAddr, is_blocked: bool, masters: Option<rpc::client::FailoverClient>) {
        let (Some(link), Some(masters)) = (&self.0, masters) else { return };
        let address = (!is_blocked).then_some(host_ip);
        link.registration.send_if_modified(|site| {
            let is_changed = site.as_ref().map(|site| site.address) != address;
            *site = address.map(|address| rpc::link::NodeRegistration { masters, address });
            is_changed
        });
    }

    /// Returns whether a Service selects this pod, so that proxies may send traffic to it.
    pub fn is_behind_service(&self, store: &Store, pod: &core::Pod) -> bool {
        let Some(labels) = pod.metadata.labels.as_ref().filter(|_| self.0.is_some()) else { return false };
        let mut selectors =
            store.source(podspec::namespace(pod)).services().into_iter().filter_map(|service| service.spec?.selector);
        selectors.any(|selector| {
            !selector.is_empty() && selector.iter().all(|(name, value)| labels.get(name) == Some(value))
        })
    }

    /// Returns whether this node's rules still take the pod for a ready endpoint.
    pub fn is_routed(&self, uid: &str) -> bool {
        self.0.as_ref().is_some_and(|link| link.routed_pods.borrow().contains(uid))
    }

    /// Removes a pod and its host port claims from the proxy.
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

    /// Waits until the proxy enforces NetworkPolicies for the pod. If it has enforced them before, no master is needed.
    ///
    /// # Errors
    /// Fails if the policies are not enforced within the timeout.
    pub async fn wait_for_policies(&self, pod: &core::Pod, record: &PodCheckpoint) -> Result<(), PoliciesNotEnforced> {
        let Some((link, request)) = self.0.as_ref().zip(self.request_policies(pod, record)) else { return Ok(()) };
        let mut acks = link.enforced.subscribe();
        let confirmed = acks.wait_for(|ack| request.is_met_by(ack));
        tokio::time::timeout(POLICY_ENFORCEMENT_TIMEOUT, confirmed).await.map(drop).map_err(|_| PoliciesNotEnforced)
    }

    /// Like [`Self::wait_for_policies`], for the pod's secondary address.
    ///
    /// # Errors
    /// Fails at the timeout, or sooner if the proxy keeps reporting that IPv6 does not work on this node.
    pub async fn wait_for_secondary_policies(
        &self,
        pod: &core::Pod,
        record: &PodCheckpoint,
    ) -> Result<(), PodNetworkError> {
        let Some((link, request)) = self.0.as_ref().zip(self.request_policies(pod, record)) else { return Ok(()) };
        let mut acks = link.secondary_enforced.subscribe();
        let mut errors = link.secondary_error.subscribe();
        let started = tokio::time::Instant::now();
        loop {
            let mut failure = errors.borrow_and_update().clone();
            match &*acks.borrow_and_update() {
                Some(Ok(ack)) if failure.is_none() && request.is_met_by(ack) => return Ok(()),
                Some(Err(error)) => failure = Some(error.clone()),
                _ => {}
            }
            let timeout = if failure.is_some() { SECONDARY_ERROR_TIMEOUT } else { POLICY_ENFORCEMENT_TIMEOUT };
            let error = failure.unwrap_or_else(|| Arc::new(PoliciesNotEnforced) as PodNetworkError);
            tokio::select! {
                Ok(()) = acks.changed() => {}
                Ok(()) = errors.changed() => {}
                () = tokio::time::sleep_until(started + timeout) => return Err(error),
            }
        }
    }

    /// Announces the pod, and asks the proxy for the policies that are older than it.
    fn request_policies<'a>(&self, pod: &'a core::Pod, record: &PodCheckpoint) -> Option<PolicyRequest<'a>> {
        let reported = self.announce(pod, record)?;
        let revision = match &pod.metadata.resource_version {
            Some(text) if !record.policies_enforced => text.parse::<u64>().unwrap_or(0),
            _ => 0,
        };
        self.0.as_ref()?.required_revision.send_modify(|required| *required = revision.max(*required));
        Some(PolicyRequest { uid: podspec::uid(pod), reported, revision })
    }
}

/// The pod and the revision that the proxy must confirm before a container starts.
struct PolicyRequest<'a> {
    uid: &'a str,
    reported: Arc<LocalPod>,
    revision: u64,
}

impl PolicyRequest<'_> {
    fn is_met_by(&self, ack: &PolicyAck) -> bool {
        ack.revision >= self.revision && ack.pods.get(self.uid) == Some(&self.reported)
    }
}

fn is_ready(status: &core::PodStatus) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::checkpoint::PolicyIdentity;

    #[test]
    fn a_pod_is_starting_until_it_is_ready_or_finished_or_the_masters_are_back() {
        let link = Arc::new(ProxyLink::default());
        let proxy = ProxyClient(Some(link.clone()));
        link.starting_pods.send_replace(["a", "b", "c"].map(String::from).into());
        for (uid, phase, ready) in [("a", "Running", "True"), ("b", "Running", "False"), ("c", "Failed", "False")] {
            let status = serde_json::json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready}]});
            proxy.status_generated(uid, &serde_json::from_value(status).expect("a status"));
        }
        assert_eq!(Vec::from_iter(link.starting_pods.borrow().clone()), ["b"]);

        proxy.assignment_applied();
        assert!(link.starting_pods.borrow().is_empty());
    }

    #[test]
    fn host_ports_are_bound_once_the_sandbox_runs_and_before_any_container() {
        let proxy = ProxyClient(Some(Arc::new(ProxyLink::default())));
        let container = serde_json::json!({"name": "main", "ports": [{"containerPort": 80, "hostPort": 8080}]});
        let pod = serde_json::json!({"metadata": {"uid": "a"}, "spec": {"containers": [container]}});
        let pod: core::Pod = serde_json::from_value(pod).expect("a pod");
        for is_sandbox_running in [false, true] {
            let address = Some([10, 0, 0, 2].into());
            let record = PodCheckpoint { address, is_sandbox_running, ..PodCheckpoint::default() };
            let request = proxy.request_policies(&pod, &record).expect("a request");
            assert_eq!(request.reported.host_ports[0].is_bound, is_sandbox_running);
        }
    }

    #[test]
    fn a_pod_without_an_object_is_announced_from_its_record() {
        let link = Arc::new(ProxyLink::default());
        let proxy = ProxyClient(Some(link.clone()));
        let identity = PolicyIdentity { namespace: "shop".into(), labels: [("app".into(), "db".into())].into() };
        let mut record = PodCheckpoint { policy_identity: Some(identity.clone()), ..PodCheckpoint::default() };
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
