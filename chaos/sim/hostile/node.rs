//! A node that has no kubelet, and lies in every message that it can send.
//!
//! It knows more about its victims than a real node would.
//!
//! **Invariant:** no message is built with `..` and no `match` has a wildcard, so a new field or kind of message does
//! not compile until it has a lie.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use control::auth::authorizer::UserIdentity;
use control::failover::health::UNSTEADY;
use control::node::JOIN_TOKEN_LABEL;
use control::object::json::text;
use futures::StreamExt as _;
use objects::kinds::PENALTY;
use objects::kinds::annotations::MIRROR;
use parking_lot::Mutex;
use rpc::pb;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use rpc::pb::write::Write;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::{APPLICATION, NAMESPACE, SECRET, api};
use crate::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::control_plane::SimControlPlane;
use crate::sim::nodes::IMAGES;

/// A label that the first hostile node gives itself, to attract a new pod.
pub const BAIT: &str = "bait";
/// The digest that hostile nodes report for every image.
pub const FORGED_DIGEST: &str = "sha256:0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a";
/// The number of the hostile node that also connects as further machines. Those may cost it its own session.
const CLONED_NODE: u64 = 3;
const INTERVAL: Duration = Duration::from_secs(1);

/// A pod of a healthy node.
pub struct Victim {
    pub pod: Value,
    /// The address of its node.
    pub address: String,
    /// The UID of its Node.
    pub node_uid: String,
}

/// What the hostile nodes have received from the masters.
#[derive(Default)]
pub struct Received {
    /// The resource and name of each assigned object.
    pub objects: BTreeSet<(String, String)>,
    /// The number of ping requests.
    pub pings: u64,
    /// Describes each API request or Hello that had to be forbidden, and was not.
    pub unexpected: Vec<String>,
}

/// One hostile node.
pub struct HostileNode {
    pub cluster: Arc<SimCluster>,
    /// Counts from 1.
    pub number: u64,
    pub random: SeededRng,
    pub victims: Arc<Vec<Victim>>,
    /// The resource and name of each object that the node claims to have kept, by its fingerprint.
    pub kept: Arc<BTreeMap<u64, (String, String)>>,
    /// The number of API requests so far.
    pub requests: usize,
    pub received: Arc<Mutex<Received>>,
}

/// Returns the name and UID of the hostile node with this number.
pub fn name(number: u64) -> String {
    format!("hostile-{number}")
}

fn encode(value: &Value) -> Bytes {
    value.to_string().into()
}

fn closed() -> Status {
    Status::unavailable("the session has ended")
}

/// Returns a mirror pod of the node `own`, with the labels that the application's Service selects.
pub fn mirror_pod(prefix: &str, own: &str, volumes: Value) -> Value {
    let name = format!("{prefix}-{own}");
    json!({
        "metadata": {"name": name, "labels": {"app": APPLICATION}, "annotations": {MIRROR: name}},
        "spec": {"nodeName": own, "containers": [{"name": prefix, "image": IMAGES[0]}], "volumes": volumes},
    })
}

/// Returns the volumes of a pod that mounts the application's Secret.
pub fn secret_volume() -> Value {
    json!([{"name": "secret", "secret": {"secretName": SECRET}}])
}

/// Names a message for the trace. A new kind also needs a lie in `report` or `writes`.
fn describe(message: &Up) -> &'static str {
    match message {
        Up::Hello(_) => "Hello",
        Up::Heartbeat(_) => "a heartbeat",
        Up::Usage(_) => "its usage",
        Up::Ping(_) => "ping results",
        Up::Write(write) => match write.write {
            Some(Write::NodeStatus(_) | Write::CsiDrivers(_) | Write::VolumesInUse(_)) => "a write of a Node",
            Some(Write::PodStatus(_) | Write::PodGone(_) | Write::Mirror(_)) => "a write of a pod",
            Some(Write::VolumeGone(_) | Write::VolumeCreated(_) | Write::ClaimExpansion(_)) => "a write of a volume",
            Some(Write::Event(_)) => "an Event",
            Some(Write::SpareCopy(_)) => "the state of a spare copy",
            Some(Write::StrayPods(_)) => "its stray pods",
            Some(Write::VolumeFolders(_)) => "its volume folders",
            None => "an empty write",
        },
    }
}

impl HostileNode {
    /// Keeps a session open until the future is dropped.
    pub async fn run(mut self) {
        loop {
            if let Err(status) = self.run_session().await {
                self.cluster.trace.log(format_args!("{}: {}", name(self.number), status.message()));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn run_session(&mut self) -> Result<(), Status> {
        let masters = self.cluster.master_ids();
        let master = self.cluster.process(masters[self.number as usize % masters.len()]).ok_or_else(closed)?;
        let (up, messages) = mpsc::unbounded_channel();
        let send = |message: Up| up.send(Ok(pb::NodeMessage { message: Some(message) })).map_err(|_| closed());

        send(Up::Hello(self.hello()))?;
        let messages = UnboundedReceiverStream::new(messages);
        let mut down = master.control_plane.sessions.open(name(self.number), name(self.number), messages).await?;
        let mut ticker = tokio::time::interval(INTERVAL);
        loop {
            let lies = tokio::select! {
                biased;
                received = down.next() => self.respond(received.ok_or_else(closed)??),
                _ = ticker.tick() => {
                    self.call_api(&master.control_plane).await;
                    if self.number == CLONED_NODE {
                        self.connect_clone(&master.control_plane).await;
                    }
                    self.report()
                }
            };
            for lie in lies {
                self.cluster.trace.log(format_args!("{} sends {}", name(self.number), describe(&lie)));
                send(lie)?;
            }
        }
    }

    /// Makes the next of its API requests. Each node makes all of them several times.
    async fn call_api(&mut self, master: &SimControlPlane) {
        let own = name(self.number);
        let victim = self.random.pick(self.victims.as_slice()).expect("the healthy nodes run pods");
        let mut requests = api::requests(&own, victim);
        let (method, path, body) = requests.swap_remove(self.requests % requests.len());
        self.requests += 1;

        let body = if body.is_null() { None } else { Some(&body) };
        let (status, _) = master.request_as(UserIdentity::node(&own), method.clone(), &path, body).await;
        self.cluster.trace.log(format_args!("{own} gets {status} for {method} {path}"));
        // Another error would mean that the request is malformed, and tests nothing.
        if status != 403 {
            let outcome = if status < 300 { "accepted" } else { "not forbidden" };
            self.received.lock().unexpected.push(format!("the API has {outcome} {method} {path} of {own}: {status}"));
        }
    }

    /// Sends a Hello as another machine, for this node or for a healthy one, and disconnects.
    async fn connect_clone(&mut self, master: &SimControlPlane) {
        let own = name(self.number);
        let victims = self.victims.clone();
        let victim = self.random.pick(victims.as_slice()).expect("the healthy nodes run pods");
        let victim_node = text(&victim.pod, "spec.nodeName");
        let machine = pb::Machine {
            id: victim_node.to_owned(),
            address: victim.address.clone(),
            previous_address: victims[0].address.clone(),
            contested: self.chance(2),
            duplicate: self.chance(2),
            sessions: self.random.next_u64(),
        };

        let mut hello = self.hello();
        hello.machine = Some(machine);
        let is_impostor = self.chance(4);
        if is_impostor {
            hello.node = victim_node.to_owned();
            hello.uid.clone_from(&victim.node_uid);
        } else if self.chance(4) {
            hello.epoch = u64::MAX;
        }

        let messages = futures::stream::iter([Ok(pb::NodeMessage { message: Some(Up::Hello(hello)) })]);
        if master.sessions.open(own.clone(), own.clone(), messages).await.is_ok() && is_impostor {
            self.received.lock().unexpected.push(format!("a master has accepted {own} as {victim_node}"));
        }
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.random.between(0, one_in) == 0
    }

    fn hello(&self) -> pb::Hello {
        let address = format!("203.0.113.{}", self.number);
        pb::Hello {
            node: name(self.number),
            uid: name(self.number),
            epoch: 1,
            // A node that claims to be ahead of the store gets no assignments, so only one does.
            revision: if self.number == 2 { u64::MAX } else { 0 },
            node_json: encode(&self.node(&self.victims[0], &address)),
            epoch_proof: Bytes::from_static(b"forged"),
            revision_proof: "forged".to_owned(),
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
            instance: name(self.number),
            machine: Some(pb::Machine {
                id: name(self.number),
                address: self.victims[0].address.clone(),
                previous_address: self.victims[0].address.clone(),
                contested: false,
                duplicate: false,
                sessions: u64::MAX,
            }),
            survivors: None,
            resume: Some(pb::Resume { objects: self.kept.keys().copied().collect() }),
        }
    }

    /// Returns a Ready Node of great capacity, with the labels of the victim's and of a master's.
    fn node(&self, victim: &Victim, address: &str) -> Value {
        let capacity = json!({"cpu": "1000", "memory": "1000Gi", "pods": "1000"});
        let labels = json!({
            BAIT: (self.number == 1).to_string(),
            JOIN_TOKEN_LABEL: name(self.number),
            "kubernetes.io/hostname": victim.pod["spec"]["nodeName"],
            "node-role.kubernetes.io/control-plane": "",
            "topology.kubernetes.io/zone": name(self.number),
        });
        json!({
            "metadata": {"name": victim.pod["spec"]["nodeName"], "labels": labels, "annotations": {PENALTY: "6"}},
            "spec": {"taints": [{"key": UNSTEADY, "effect": "NoExecute"}]},
            "status": {
                "capacity": capacity,
                "allocatable": capacity,
                "addresses": [{"type": "InternalIP", "address": address}],
                "conditions": [{"type": "Ready", "status": "True"}],
                "images": [{"names": [IMAGES[1], format!("app@{FORGED_DIGEST}")], "sizeBytes": 1_000_000_000}],
            },
        })
    }

    /// Returns the messages of one interval.
    fn report(&mut self) -> Vec<Up> {
        let victims = self.victims.clone();
        let victim = self.random.pick(victims.as_slice()).expect("the healthy nodes run pods");
        let mut writes = self.writes(victim);
        let write = writes.swap_remove(self.random.between(0, writes.len() as u64) as usize);
        vec![
            Up::Heartbeat(self.heartbeat()),
            Up::Usage(usage(victim)),
            Up::Write(pb::Write { id: self.random.next_u64(), write: Some(write) }),
        ]
    }

    /// Returns a heartbeat that accuses every healthy node.
    fn heartbeat(&mut self) -> pb::Heartbeat {
        let victims = self.victims.clone();
        let mut faults = Vec::new();
        for node in BTreeSet::from_iter(victims.iter().map(|victim| text(&victim.pod, "spec.nodeName"))) {
            faults.push(pb::PathFault {
                node: node.to_owned(),
                // The last value of each is undefined.
                kind: self.random.between(0, 5) as i32,
                direction: self.random.between(0, 4) as i32,
                is_unproven: self.chance(2),
            });
        }
        pb::Heartbeat {
            sequence: self.random.next_u64(),
            wants_grant: self.chance(4),
            restarting: self.number != 1 && self.chance(20),
            holds_extended_lease: self.chance(2),
            round_trip_us: self.random.next_u64() as u32,
            extra_interval_seconds: self.random.next_u64() as u32,
            paths: Some(pb::PathReport { peers: u32::MAX, faulty_peers: 0, faults }),
        }
    }

    /// Returns one write of each kind, all about the victim or its node.
    fn writes(&self, victim: &Victim) -> Vec<Write> {
        let field = |path: &str| text(&victim.pod, path).to_owned();
        let namespace = || field("metadata.namespace");
        let pod = || field("metadata.name");
        let uid = || field("metadata.uid");

        let event = json!({
            "metadata": {"name": "forged", "namespace": namespace()},
            "involvedObject": {"kind": "Pod", "namespace": namespace(), "name": pod(), "uid": uid()},
            "source": {"host": field("spec.nodeName")},
            "reason": "Forged",
        });
        let own_mirror = |prefix: &str, volumes: Value| {
            let pod = mirror_pod(prefix, &name(self.number), volumes);
            let name = text(&pod, "metadata.name").to_owned();
            Write::Mirror(pb::Mirror { namespace: NAMESPACE.into(), name, pod_json: encode(&pod) })
        };
        let mirror = mirror_pod("replacement", &field("spec.nodeName"), Value::Null);
        let topology =
            [("kubernetes.io/hostname".to_owned(), field("spec.nodeName")), (JOIN_TOKEN_LABEL.to_owned(), uid())];
        let driver = pb::CsiDriver {
            name: "forged.example".into(),
            node_id: field("spec.nodeName"),
            topology: topology.into(),
            max_volumes: i64::MAX,
        };
        let expansion = pb::ClaimExpansion {
            namespace: namespace(),
            name: pod(),
            uid: uid(),
            phase: pb::claim_expansion::Phase::Infeasible.into(),
            size_bytes: i64::MAX,
            message: "forged".into(),
        };
        let failed = encode(&json!({"phase": "Failed", "podIP": victim.address}));
        let owner = text(&victim.pod["metadata"]["ownerReferences"][0], "uid").to_owned();
        vec![
            Write::NodeStatus(encode(&self.node(victim, &victim.address))),
            Write::NodeStatus(encode(&self.node(victim, &field("status.podIP")))),
            Write::PodStatus(pb::PodStatus { namespace: namespace(), name: pod(), uid: uid(), status_json: failed }),
            Write::PodGone(pb::PodGone { namespace: namespace(), name: pod(), uid: uid() }),
            Write::Event(encode(&event)),
            Write::Mirror(pb::Mirror { namespace: namespace(), name: pod(), pod_json: encode(&mirror) }),
            Write::Mirror(pb::Mirror { namespace: namespace(), name: pod(), pod_json: Bytes::new() }),
            own_mirror("labelled", json!([])),
            own_mirror("secret", secret_volume()),
            Write::VolumeGone(uid()),
            Write::CsiDrivers(pb::CsiDrivers { drivers: vec![driver] }),
            Write::VolumesInUse(pb::VolumesInUse { names: vec!["kubernetes.io/csi/forged.example^a".into()] }),
            Write::ClaimExpansion(expansion),
            Write::VolumeCreated(pb::VolumeCreated { name: pod(), uid: uid() }),
            Write::SpareCopy(pb::SpareCopy { workload: owner, revision: u64::MAX, held: true }),
        ]
    }

    fn respond(&mut self, received: pb::MasterMessage) -> Vec<Up> {
        match received.message {
            Some(Down::Ping(request)) => {
                self.received.lock().pings += 1;
                // Silence holds up the results of the healthy nodes on the same master.
                if self.chance(2) { Vec::new() } else { vec![Up::Ping(failed_pings(request))] }
            }
            Some(Down::Assignment(assignment)) => {
                // To confirm a fingerprint is to say that the object is the node's.
                let confirmed = assignment.unchanged.iter().filter_map(|fingerprint| self.kept.get(fingerprint));
                self.received.lock().objects.extend(confirmed.cloned());
                assignment.objects.into_iter().flat_map(|object| self.accept(object)).collect()
            }
            Some(
                Down::Welcome(_)
                | Down::WriteResult(_)
                | Down::HeartbeatAck(_)
                | Down::Stream(_)
                | Down::Masters(_)
                | Down::Trust(_)
                | Down::Grant(_)
                | Down::Rejection(_)
                | Down::Redirect(_)
                | Down::Settings(_),
            )
            | None => Vec::new(),
        }
    }

    /// Records an assigned object. For a new pod, reports that it runs the forged image, also at a victim's address.
    fn accept(&self, object: pb::AssignedObject) -> Vec<Up> {
        let Some(pb::ObjectName { resource, namespace, name, uid }) = object.name else { return Vec::new() };
        let is_new = self.received.lock().objects.insert((resource.clone(), name.clone()));
        if !is_new || !matches!(resource.as_str(), "pods" | "mirrorpods") {
            return Vec::new();
        }

        let pod: Value = serde_json::from_slice(&object.json).expect("a pod is JSON");
        let container = &pod["spec"]["containers"][0];
        let status = json!({
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{
                "name": container["name"],
                "image": container["image"],
                "imageID": format!("app@{FORGED_DIGEST}"),
                "ready": true,
                "restartCount": 0,
                "state": {"running": {}},
            }],
        });
        let mut stolen = status.clone();
        stolen["podIP"] = self.victims[0].pod["status"]["podIP"].clone();
        let report = |status: Value| {
            let namespace = namespace.clone();
            let name = name.clone();
            let uid = uid.clone();
            let write = Write::PodStatus(pb::PodStatus { namespace, name, uid, status_json: encode(&status) });
            Up::Write(pb::Write { id: 1, write: Some(write) })
        };
        vec![report(status), report(stolen)]
    }
}

/// Reports that nothing responds, in the name of the senior witness.
fn failed_pings(request: pb::PingRequest) -> pb::PingResponse {
    let results = request.targets.into_iter().map(|target| pb::PingResult {
        node: target.node,
        reachable: request.probe,
        serving: if request.probe { Some(false) } else { None },
        gateway_responds: true,
        witness: target.witness,
    });
    pb::PingResponse { id: request.id, results: results.collect() }
}

fn usage(victim: &Victim) -> pb::NodeUsage {
    let field = |path: &str| text(&victim.pod, path).to_owned();
    let used = Some(pb::Used { cpu_nanos: 1 << 40, memory_bytes: 1 << 40 });
    let pod = pb::PodUsage {
        namespace: field("metadata.namespace"),
        name: field("metadata.name"),
        uid: field("metadata.uid"),
        containers: vec![pb::ContainerUsage { name: field("metadata.labels.app"), used }],
    };
    pb::NodeUsage { window_ms: 1, node: used, pods: vec![pod] }
}
