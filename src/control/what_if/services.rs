//! Finds the Services that a failure leaves without a ready endpoint. It reads EndpointSlices, as the proxies do, so
//! it also covers Services without a selector whose endpoints name their nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use state::resource::ENDPOINT_SLICES;
use state::{Key, State};

use super::{PodOutcome, PodPrediction, ServicePrediction};
use crate::network::SERVICE_NAME;
use crate::object::record;

/// The fields of an EndpointSlice that are needed here. Decoding all of them would cost several times as much.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PartialEndpointSlice {
    #[serde(default)]
    address_type: String,
    endpoints: Option<Vec<PartialEndpoint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PartialEndpoint {
    conditions: Option<PartialEndpointConditions>,
    node_name: Option<String>,
    target_ref: Option<PartialObjectReference>,
}

#[derive(Deserialize)]
struct PartialEndpointConditions {
    ready: Option<bool>,
}

#[derive(Deserialize)]
struct PartialObjectReference {
    name: Option<String>,
}

/// What happens to the ready endpoints of one Service.
#[derive(Default)]
struct EndpointTally {
    /// The number of lost endpoints by address type. A dual-stack pod is listed under both.
    lost: BTreeMap<String, usize>,
    has_survivor: bool,
    has_replacement: bool,
}

/// Returns the Services whose ready endpoints are all on failed nodes or preempted, with those that do not recover
/// first. `pods` are the predictions for all affected pods.
pub fn without_endpoints(state: &State, failed: &BTreeSet<&str>, pods: &[PodPrediction]) -> Vec<ServicePrediction> {
    let mut is_replaced = BTreeMap::new();
    for pod in pods {
        let moves = pod.outcome == PodOutcome::Moves || pod.to.is_some();
        is_replaced.insert((pod.namespace.as_str(), pod.name.as_str()), moves);
    }
    let mut tallies = BTreeMap::<(&str, &str), EndpointTally>::new();
    for (key, slice) in state.list(ENDPOINT_SLICES, None) {
        let Some(service) = slice.header.labels.get(SERVICE_NAME) else { continue };
        let tally = tallies.entry((key.namespace.as_str(), service)).or_default();
        if tally.has_survivor {
            continue;
        }
        // A damaged slice gives the proxies no endpoints either.
        let Some(PartialEndpointSlice { address_type, endpoints }) = record::typed(slice) else { continue };
        let lost = tally.lost.entry(address_type).or_default();
        for PartialEndpoint { conditions, node_name, target_ref } in endpoints.into_iter().flatten() {
            if conditions.is_some_and(|conditions| conditions.ready == Some(false)) {
                continue;
            }
            let pod = target_ref.and_then(|pod| pod.name).unwrap_or_default();
            let replaced = is_replaced.get(&(key.namespace.as_str(), pod.as_str())).copied();
            if replaced.is_some() || node_name.is_some_and(|node| failed.contains(node.as_str())) {
                *lost += 1;
                tally.has_replacement |= replaced == Some(true);
            } else {
                tally.has_survivor = true;
            }
        }
    }
    let mut services = Vec::new();
    for recovers in [false, true] {
        for (&(namespace, name), tally) in &tallies {
            let endpoints = tally.lost.values().copied().max().unwrap_or(0);
            if endpoints > 0 && !tally.has_survivor && tally.has_replacement == recovers {
                let namespace = namespace.to_owned();
                let name = name.to_owned();
                services.push(ServicePrediction { namespace, name, endpoints, recovers });
            }
        }
    }
    services
}

/// Returns whether a Service has a ready endpoint that is not on a failed node.
pub fn has_survivor(state: &State, failed: &BTreeSet<&str>, service: &Key) -> bool {
    let slices = state.list(ENDPOINT_SLICES, Some(service.namespace.as_str()));
    let own = slices.filter(|(_, slice)| slice.header.labels.get(SERVICE_NAME) == Some(service.name.as_str()));
    let mut endpoints = own.filter_map(|(_, slice)| record::typed::<PartialEndpointSlice>(slice)?.endpoints).flatten();
    endpoints.any(|PartialEndpoint { conditions, node_name, .. }| {
        conditions.is_none_or(|conditions| conditions.ready != Some(false))
            && node_name.is_none_or(|node| !failed.contains(node.as_str()))
    })
}
