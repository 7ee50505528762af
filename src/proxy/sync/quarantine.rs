//! Finds the namespaces whose rules `nft` rejects, so that the rules of all others can be applied without them.
//!
//! No valid object is known to cause this. The quarantine limits the damage of bugs that have not been found yet.

use std::collections::BTreeSet;

use base::task::blocking;

use crate::kernel::nft::NftRunner;
use crate::network::NodeNetworkConfig;
use crate::tables::{DataplanePorts, NftablesRuleInputs, NftablesRuleSet, namespace_of};

/// Returns the namespaces whose rules `nft --check` rejects. It is empty if the failure has another cause.
pub async fn rejected_namespaces(
    nft: &NftRunner,
    network: &NodeNetworkConfig,
    dataplane_ports: DataplanePorts,
    inputs: &NftablesRuleInputs,
) -> BTreeSet<String> {
    let services = inputs.view.services("").map(|(name, _)| name);
    let all = services.chain(inputs.view.policies("").map(|(name, _)| name)).map(namespace_of);
    let all = Vec::from_iter(BTreeSet::from_iter(all).into_iter().map(str::to_owned));
    let is_accepted = |included: Vec<String>| {
        let mut rules = NftablesRuleSet::new(network.clone(), dataplane_ports);
        let inputs = inputs.clone();
        let nft = nft.clone();
        rules.quarantined = all.iter().filter(|name| included.binary_search(name).is_err()).cloned().collect();
        async move {
            let script = blocking(move || {
                rules.update(&inputs);
                rules.transaction()
            });
            nft.check(&script.await).await.is_ok()
        }
    };
    bisect(all.clone(), is_accepted).await
}

/// Returns the names that are rejected on their own, provided that the empty list is accepted.
async fn bisect<F>(all: Vec<String>, is_accepted: impl Fn(Vec<String>) -> F) -> BTreeSet<String>
where
    F: Future<Output = bool>,
{
    let mut rejected = BTreeSet::new();
    let mut parts = vec![all];
    if !is_accepted(Vec::new()).await {
        return rejected;
    }
    while let Some(mut part) = parts.pop() {
        if is_accepted(part.clone()).await {
            continue;
        }
        if part.len() > 1 {
            parts.push(part.split_off(part.len() / 2));
            parts.push(part);
        } else {
            rejected.extend(part);
        }
    }
    rejected
}

#[cfg(test)]
mod tests {
    use rpc::pb::{self, feed_item::Item};

    use super::*;
    use crate::bench::{isolated, service, test_network_config};
    use crate::feed::network_state::NetworkState;
    use crate::problems::ProxyProblemReporter;
    use crate::sync::{Channels, NftablesSyncer};

    #[test]
    #[ignore = "needs root"]
    fn a_rule_that_nft_rejects_fails_closed_in_its_namespace_only() {
        let ran = isolated(async || {
            let mut view = NetworkState::default();
            let mut pods = rpc::link::LocalPods::new();
            // No master sends the port 70000.
            for (index, (namespace, port)) in [("a", 8001), ("b", 70_000), ("c", 8003)].into_iter().enumerate() {
                let ports = vec![pb::PolicyPort { first: port, last: port, ..Default::default() }];
                let rules = vec![pb::PolicyRule { anyone: true, ports, ..Default::default() }];
                let policy = pb::Policy { ingress: Some(pb::PolicyRules { rules }), ..Default::default() };
                view.set(&format!("policy/{namespace}/p"), Some(Item::Policy(policy)));
                view.set(&format!("service/{namespace}/s"), Some(Item::Service(service(&format!("10.96.1.{index}")))));
                let address = format!("10.244.0.1{index}").parse()?;
                let (labels, host_ports) = Default::default();
                let pod = rpc::link::LocalPod {
                    namespace: namespace.into(),
                    labels,
                    address,
                    secondary_address: None,
                    host_ports,
                };
                pods.insert(namespace.into(), pod.into());
            }
            let (problems, mut reported) = ProxyProblemReporter::new();
            let nft = NftRunner::default();
            let view = tokio::sync::watch::Sender::new(view);
            let channels = Channels::standalone(view.subscribe(), problems);
            channels.link.pods.send_replace(pods);
            NftablesSyncer::new(channels, &test_network_config(), DataplanePorts::default(), nft.clone())
                .step()
                .await?;
            assert_eq!(reported.try_recv()?.about, "policy/b/p");
            Ok(nft.run("list ruleset").await?)
        });
        let listed = ran.unwrap_or_else(|error| panic!("{error}"));
        for expected in ["8001", "8003", "10.96.1.0 ", "10.96.1.2 ", "10.244.0.11 : jump"] {
            assert!(listed.contains(expected), "{expected} is missing: {listed}");
        }
    }
}
