//! The document of `/hactl/v1/nodes`: the capacity, requests and usage of every node, small enough for thousands.

use std::collections::{BTreeMap, BTreeSet};

use apiserver::NodeUsageSample;
use bytes::Bytes;
use control::node::placement::ZONE;
use control::object::header::{NodeHeader, NodeReadiness, PodHeader};
use control::object::quarantine;
use objects::{meta, quantity};
use serde_json::json;
use state::State;
use state::resource::{NODES, PODS};

const NANOCORES_PER_MILLICORE: u64 = 1_000_000;

/// The sums over the pods of one node that have not finished.
#[derive(Clone, Copy, Default)]
struct PodTotals {
    pods: u64,
    not_ready: u64,
    cpu_millis: i64,
    memory_bytes: i64,
}

/// Returns the document as one line, and the number of nodes in it. `masters` holds the masters' names. Blocks.
pub fn document(state: &State, masters: &BTreeSet<String>, usages: &[NodeUsageSample]) -> (Bytes, usize) {
    let mut totals: BTreeMap<&str, PodTotals> = BTreeMap::new();
    for (_, record) in state.list(PODS, None) {
        let pod = PodHeader::new(record);
        if !pod.is_finished() {
            let total = totals.entry(&record.header.node).or_default();
            total.pods += 1;
            total.not_ready += u64::from(!pod.is_ready());
            total.cpu_millis = total.cpu_millis.saturating_add(pod.cpu_request_millis());
            total.memory_bytes = total.memory_bytes.saturating_add(pod.memory_request_bytes());
        }
    }
    // A new Node does not inherit the sample of an earlier one with its name.
    let usages: BTreeMap<_, _> = usages.iter().map(|sample| ((&sample.node, &sample.uid), sample.usage)).collect();
    let mut entries = Vec::new();
    for (key, record) in state.list(NODES, None) {
        let header = NodeHeader::new(record);
        let node = quarantine::parse_or_placeholder(&objects::kinds::builtin::NODE, record);
        // As in the scheduler, the capacity counts where no allocatable amount is listed.
        let allocatable = |resource: &str| match meta::text(&node, &["status", "allocatable", resource]) {
            "" => meta::text(&node, &["status", "capacity", resource]).to_owned(),
            amount => amount.to_owned(),
        };
        let ready = match header.readiness() {
            NodeReadiness::Ready => "True",
            NodeReadiness::NotReady => "False",
            NodeReadiness::Unknown => "Unknown",
        };
        let total = totals.get(key.name.as_str()).copied().unwrap_or_default();
        let usage = usages.get(&(&key.name, &record.header.uid));
        let entry = json!({
            "name": key.name, "zone": record.header.labels.get(ZONE).unwrap_or_default(), "ready": ready,
            "unschedulable": header.is_unschedulable(), "master": masters.contains(&key.name),
            "pods": total.pods, "podsNotReady": total.not_ready, "podCapacity": quantity::value(&allocatable("pods")),
            "cpu": {
                "allocatable": quantity::milli(&allocatable("cpu")), "requested": total.cpu_millis,
                "used": usage.map(|usage| usage.cpu_nanos / NANOCORES_PER_MILLICORE),
            },
            "memory": {
                "allocatable": quantity::value(&allocatable("memory")), "requested": total.memory_bytes,
                "used": usage.map(|usage| usage.memory_bytes),
            },
        });
        // The text of an entry is a tenth of the size of its tree.
        entries.push(entry.to_string());
    }
    (format!("{{\"nodes\":[{}]}}\n", entries.join(",")).into(), entries.len())
}
