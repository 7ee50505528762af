//! Writes to watch channels without waking their receivers for an equal value.

use std::sync::Arc;

use problem::{Code, Problem};
use rpc::link::{PodNetworkSettings, ProxyLink};
use rpc::node_problems::NodeCheck;
use tokio::sync::watch::Sender;

use crate::Error;

/// Stores `new` in a watch channel, and notifies the receivers only if the value has changed.
pub fn publish<T: PartialEq>(sender: &Sender<T>, new: T) {
    sender.send_if_modified(|current| std::mem::replace(current, new) != *current);
}

/// Gives the kubelet the MTU and DNS address for pods, or the reason why the pod network is not ready.
pub fn publish_pod_network(link: &ProxyLink, offer: Result<PodNetworkSettings, Error>) {
    link.pod_network.send_if_modified(|current| {
        let is_same = match (&*current, &offer) {
            (Some(Ok(old)), Ok(new)) => old == new,
            (Some(Err(old)), Err(new)) => old.to_string() == new.to_string(),
            _ => false,
        };
        *current = Some(offer.map_err(|error| Arc::new(error) as rpc::link::PodNetworkError));
        !is_same
    });
}

/// Tells the kubelet and the operator why this node cannot give pods IPv6, or with `None` that it can.
pub fn publish_secondary_error(link: &ProxyLink, error: Option<Error>) {
    let conditions = link.problems.about("IPv6 setup");
    match &error {
        Some(error) => {
            let message = format!("its new pods get only an IPv4 address: {error}");
            let remedy = "Enable IPv6 on the machine, with an MTU of at least 1280 for pods";
            conditions.raise(NodeCheck::PodNetwork, Problem::new(Code::IPv6Unavailable, message, remedy));
        }
        None => conditions.clear(NodeCheck::PodNetwork),
    }

    link.secondary_error.send_if_modified(|current| {
        let is_same = current.as_ref().map(ToString::to_string) == error.as_ref().map(ToString::to_string);
        *current = error.map(|error| Arc::new(error) as rpc::link::PodNetworkError);
        !is_same
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_ipv6_setup_is_a_problem_until_it_succeeds() {
        let link = ProxyLink::default();
        publish_secondary_error(&link, Some(Error::Ipv6Disabled));
        let problem = link.problems.current().get(NodeCheck::PodNetwork).cloned().expect("a problem");
        assert_eq!(problem.code, Code::IPv6Unavailable);
        assert!(problem.message.contains("disable_ipv6"), "{problem:?}");

        publish_secondary_error(&link, None);
        assert!(link.problems.current().is_empty());
    }
}
