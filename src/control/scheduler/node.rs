//! One node as the scheduler sees it: what it offers, and what its pods ask for.

use std::collections::BTreeMap;
use std::sync::Arc;

use objects::{meta, quantity};
use serde_json::Value;
use state::{Key, Pairs, Record};

use crate::{emit, json, record};

/// Pods a node takes when it does not say.
const PODS_MAX_DEFAULT: i64 = 110;
/// What a pod that asks for nothing counts as when loads are compared: cpu and memory.
const ASSUMED: [i64; 2] = [100, 200 << 20];
/// No amount counts as more: a trillion cores, a pebibyte. Sums wrap only beyond 8,000 pods, far more than a node
/// takes.
const AMOUNT_MAX: i64 = 1 << 50;
/// The largest pod affinity and anti-affinity that is evaluated, in bytes of JSON. Every other pod is checked against
/// it.
pub const AFFINITY_BYTES_MAX: usize = 16 << 10;

/// What a Node's object says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Offer {
    pub labels: Pairs,
    pub taints: Vec<Value>,
    pub unschedulable: bool,
    pub ready: bool,
    /// Thousandths of a core, and bytes.
    pub cpu_memory: [i64; 2],
    pub pods: i64,
    /// Ephemeral storage and extended resources.
    pub other: BTreeMap<String, i64>,
}

/// What one pod asks for.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Request {
    pub cpu_memory: [i64; 2],
    pub other: Vec<(String, i64)>,
    pub claims: Vec<Key>,
    /// `TCP/0.0.0.0/80`: protocol, host address, port.
    pub ports: Vec<String>,
}

/// Splits an item of [`Request::ports`] into `TCP/80/` and the host address, which is empty for all addresses.
pub fn split_host_port(port: &str) -> (String, &str) {
    let mut parts = port.split('/');
    let [protocol, address, number] = [(); 3].map(|()| parts.next().unwrap_or(""));
    (format!("{protocol}/{number}/"), if address == "0.0.0.0" { "" } else { address })
}

impl Request {
    pub fn weight(&self) -> [i64; 2] {
        [0, 1].map(|at| if self.cpu_memory[at] == 0 { ASSUMED[at] } else { self.cpu_memory[at] })
    }
}

/// A pod as it concerns others, out of its header alone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Resident {
    pub key: Key,
    pub labels: Pairs,
    pub request: Request,
    /// A hash of its controller's uid.
    pub owner: Option<u32>,
    pub priority: i64,
    pub created_ms: i64,
    pub terminating: bool,
    pub deschedule: bool,
    /// Its pod affinity and anti-affinity, as JSON; empty for none.
    pub affinity: String,
}

impl Resident {
    pub fn of(key: &Key, pod: &Record) -> Self {
        let other = emit::field(pod, "requests.other").split(',').filter_map(|pair| pair.split_once('='));
        let request = Request {
            cpu_memory: ["requests.cpu", "requests.memory"].map(|name| emit::number(pod, name).clamp(0, AMOUNT_MAX)),
            other: other.map(|(name, amount)| (name.to_owned(), quantity::value(amount).min(AMOUNT_MAX))).collect(),
            claims: crate::storage::claims_of(&key.namespace, pod).collect(),
            ports: emit::field(pod, "host-ports").split_terminator(',').map(str::to_owned).collect(),
        };
        let affinity = emit::field(pod, "pod-affinity");
        Self {
            key: key.clone(),
            labels: pod.header.labels.clone(),
            request,
            owner: emit::controller_of(pod).map(|uid| json::fnv32(uid.as_bytes())),
            // Deleting a mirror makes no room.
            priority: if emit::is_mirror(pod) { i64::MAX } else { emit::number(pod, "priority") },
            created_ms: pod.header.creation_ms,
            terminating: pod.header.deletion_ms != 0,
            deschedule: emit::field(pod, "deschedule") == "true",
            // A pod beyond the limit is not scheduled; if it names its node itself, its affinity binds no other pod.
            affinity: if affinity.len() <= AFFINITY_BYTES_MAX { affinity.to_owned() } else { String::new() },
        }
    }
}

/// Adds to a count, and keeps none of 0.
pub fn tally<K: Ord + Clone>(counts: &mut BTreeMap<K, i64>, key: &K, amount: i64) {
    match counts.get_mut(key) {
        Some(count) if count.wrapping_add(amount) == 0 => drop(counts.remove(key)),
        Some(count) => *count = count.wrapping_add(amount),
        None if amount != 0 => drop(counts.insert(key.clone(), amount)),
        None => {}
    }
}

/// What the pods of one node ask for together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Load {
    pub cpu_memory: [i64; 2],
    /// With something assumed for pods that ask for nothing.
    pub weight: [i64; 2],
    pub pods: i64,
    pub other: BTreeMap<String, i64>,
    /// By the two parts of [`split_host_port`], joined.
    pub ports: BTreeMap<String, i64>,
    /// Pods that stay, per controller.
    pub owners: BTreeMap<u32, i64>,
}

impl Load {
    pub fn count(&mut self, pod: &Resident, sign: i64) {
        for at in 0..2 {
            self.cpu_memory[at] = self.cpu_memory[at].wrapping_add(sign * pod.request.cpu_memory[at]);
            self.weight[at] = self.weight[at].wrapping_add(sign * pod.request.weight()[at]);
        }
        self.pods += sign;
        pod.request.other.iter().for_each(|(resource, amount)| tally(&mut self.other, resource, sign * amount));
        for (prefix, address) in pod.request.ports.iter().map(|port| split_host_port(port)) {
            tally(&mut self.ports, &(prefix + address), sign);
        }
        pod.owner.iter().filter(|_| !pod.terminating).for_each(|owner| tally(&mut self.owners, owner, sign));
    }
}

#[derive(Clone, Debug, Default)]
pub struct Node {
    pub name: String,
    /// Else its object is gone, and only pods remember it.
    pub exists: bool,
    pub offer: Offer,
    /// Bytes by [`image_id`].
    pub images: BTreeMap<u32, i64>,
    pub load: Load,
    pub pods: Vec<Arc<Resident>>,
}

/// The same however the default registry and tag are spelled.
pub fn image_id(name: &str) -> u32 {
    json::fnv32(
        name.trim_start_matches("docker.io/").trim_start_matches("library/").trim_end_matches(":latest").as_bytes(),
    )
}

impl Node {
    /// Returns whether that changes which pods it takes.
    pub fn read(&mut self, present: Option<&Record>) -> bool {
        let node = present.map(record::parse).unwrap_or_default();
        let amounts = BTreeMap::from_iter(
            ["capacity", "allocatable"].into_iter().flat_map(|list| meta::strings(&node, &["status", list])),
        );
        let amount = |name: &str, unit: fn(&str) -> i64| amounts.get(name).map(|amount| unit(amount).min(AMOUNT_MAX));
        let offer = Offer {
            labels: present.map(|node| node.header.labels.clone()).unwrap_or_default(),
            taints: json::items(&node, "spec.taints").to_vec(),
            unschedulable: json::flag(&node, "spec.unschedulable"),
            ready: json::condition_status(&node, "Ready") == "True",
            cpu_memory: [amount("cpu", quantity::milli).unwrap_or(0), amount("memory", quantity::value).unwrap_or(0)],
            pods: amount("pods", quantity::value).unwrap_or(PODS_MAX_DEFAULT),
            other: amounts.keys().filter_map(|name| Some((name.clone(), amount(name, quantity::value)?))).collect(),
        };
        let images = json::items(&node, "status.images").iter().flat_map(|image| {
            let bytes = json::count(image, "sizeBytes").clamp(0, AMOUNT_MAX);
            json::items(image, "names").iter().filter_map(move |name| Some((image_id(name.as_str()?), bytes)))
        });
        self.images = images.collect();
        let changed = offer != self.offer || self.exists != present.is_some();
        (self.offer, self.exists) = (offer, present.is_some());
        changed
    }
}
