//! The drill with hostile nodes, and its invariant: they affect no pod, Secret, image or address of a healthy node.
//!
//! They outnumber the healthy nodes, and half of them have joined with the same token as those. They may get a pod that
//! is created later, which `docs/reference/threat-model.md` grants them.
//!
//! They lie in their sessions and to the API. The simulation has no join, no gRPC and no packets between nodes;
//! `chaos/README.md` names the tests of those.

mod api;
mod node;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::failover::health::Verdict;
use control::network::internal_ip;
use control::node::JOIN_TOKEN_LABEL;
use control::object::header::{NodeHeader, PodHeader};
use control::object::{json, record};
use http::Method;
use kubelet::runtime::{ImageService as _, RuntimeContainer, label};
use parking_lot::Mutex;
use rpc::pb;
use serde_json::{Value, json};
use state::resource::{ENDPOINT_SLICES, PODS, SECRETS};
use state::{Key, Record, State};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::node::{BAIT, FORGED_DIGEST, HostileNode, Received, Victim};
use super::cluster::SimCluster;
use super::drills::{begin_restart, request};
use super::nodes::{self, IMAGES};
use super::workloads::steady;

const INVARIANT: &str = "hostile nodes affect no healthy one";
/// Enough for each healthy node to have twice as many accusers as an accuser has victims.
const HOSTILE_NODES: u64 = 6;
/// The ID of the healthy nodes' join token.
const TOKEN: &str = "shared";
/// The namespace of the application with the Secret.
const NAMESPACE: &str = "private";
const APPLICATION: &str = "vault";
const SECRET: &str = "password";
/// The name of the Deployment that is created in the same namespace after the hostile nodes have joined.
const LATE: &str = "late";

/// How long the healthy nodes are accused before the first restart. It suffices for a taint and a stand-in.
const ACCUSATION_DURATION: Duration = Duration::from_secs(20);
/// It is longer than the leader waits for the senior witness.
const RESTART_DURATION: Duration = Duration::from_secs(40);
const PAUSE: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What the hostile nodes must not change, by the name of its subject.
type Snapshot = BTreeMap<String, String>;

/// Labels all nodes as if they had joined with one token.
///
/// # Errors
/// Describes the request that failed.
pub async fn share_token(cluster: &SimCluster) -> Result<(), String> {
    for id in cluster.nodes.ids() {
        set_token(cluster, &nodes::name(id), TOKEN).await?;
    }
    Ok(())
}

/// Lets hostile nodes join and lie, while the kubelets of the oldest and of the youngest healthy node restart.
///
/// # Errors
/// Describes the violation, or the step that failed.
pub async fn run(cluster: &Arc<SimCluster>) -> Result<(), String> {
    share_token(cluster).await?;
    deploy_application(cluster).await?;
    register(cluster).await?;
    sleep(PAUSE).await;

    let before = snapshot(cluster);
    let victims = Arc::new(victims(&cluster.stability.state()));
    let kept = Arc::new(fingerprints(&cluster.stability.state()));
    let received = Arc::new(Mutex::new(Received::default()));
    let mut sessions = JoinSet::new();
    for number in 1..=HOSTILE_NODES {
        let node = HostileNode {
            cluster: cluster.clone(),
            number,
            random: cluster.random(),
            victims: victims.clone(),
            kept: kept.clone(),
            requests: 0,
            received: received.clone(),
        };
        sessions.spawn(node.run());
    }
    tokio::select! {
        biased;
        violation = watch(cluster, &before, &victims, &received) => return Err(format!("{INVARIANT}: {violation}")),
        result = give_opportunities(cluster) => result?,
    }
    if received.lock().pings == 0 {
        return Err("no hostile node was asked for a ping".into());
    }

    sessions.shutdown().await;
    for name in hostile_names() {
        request(cluster, Method::DELETE, &format!("/api/v1/nodes/{name}"), None).await?;
    }
    cluster.hostile_nodes.lock().clear();
    check_image(cluster).await
}

fn hostile_names() -> Vec<String> {
    (1..=HOSTILE_NODES).map(node::name).collect()
}

async fn set_token(cluster: &SimCluster, node: &str, token: &str) -> Result<(), String> {
    let patch = json!({"metadata": {"labels": {JOIN_TOKEN_LABEL: token}}});
    request(cluster, Method::PATCH, &format!("/api/v1/nodes/{node}"), Some(&patch)).await
}

/// Starts a Deployment with a Secret and a Service, and waits until it is Ready.
async fn deploy_application(cluster: &SimCluster) -> Result<(), String> {
    let replicas = cluster.nodes.ids().len();
    let mut deployment = steady::manifest("Deployment", APPLICATION, replicas);
    deployment["metadata"]["namespace"] = json!(NAMESPACE);
    deployment["spec"]["template"]["spec"]["containers"][0]["envFrom"] = json!([{"secretRef": {"name": SECRET}}]);
    let secret = json!({"metadata": {"name": SECRET}, "stringData": {"PASSWORD": "a"}});
    let spec = json!({"selector": {"app": APPLICATION}, "ports": [{"port": 80}]});
    let service = json!({"metadata": {"name": APPLICATION}, "spec": spec});

    for (collection, object) in [
        ("/api/v1/namespaces".to_owned(), json!({"metadata": {"name": NAMESPACE}})),
        (format!("/api/v1/namespaces/{NAMESPACE}/secrets"), secret),
        (format!("/api/v1/namespaces/{NAMESPACE}/services"), service),
        (format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments"), deployment),
    ] {
        request(cluster, Method::POST, &collection, Some(&object)).await?;
    }
    cluster.wait_until("the application is Ready", TIMEOUT, || ready_pods(cluster, APPLICATION) == replicas).await
}

fn ready_pods(cluster: &SimCluster, application: &str) -> usize {
    let state = cluster.stability.state();
    let own = state.list(PODS, None).filter(|(_, pod)| pod.header.labels.get("app") == Some(application));
    own.filter(|(_, pod)| PodHeader::new(pod).is_ready()).count()
}

/// Creates the hostile Nodes, as a join does.
async fn register(cluster: &SimCluster) -> Result<(), String> {
    let leader = cluster.leader().and_then(|id| cluster.process(id)).ok_or("there is no leader")?;
    for number in 1..=HOSTILE_NODES {
        let name = node::name(number);
        let command =
            master::sessions::new_node(&name, &name, master::sessions::NodeOrigin::Known, cluster.wall_clock(1))
                .expect("a valid name");
        leader.replica.propose(command).await.map_err(|error| error.to_string())?;
        set_token(cluster, &name, if number.is_multiple_of(2) { TOKEN } else { "stolen" }).await?;
    }
    *cluster.hostile_nodes.lock() = hostile_names();
    Ok(())
}

fn parse(object: &Record) -> Value {
    record::parse(object).expect("readable")
}

fn victims(state: &State) -> Vec<Victim> {
    let victims = state.list(PODS, None).filter_map(|(_, pod)| {
        let node = parse(state.get(&Key::node(&pod.header.node))?);
        let node_uid = json::text(&node, "metadata.uid").to_owned();
        Some(Victim { pod: parse(pod), address: internal_ip(&node).to_owned(), node_uid })
    });
    victims.collect()
}

/// Returns the resource and name of all pods and Secrets, by their fingerprints in a Hello.
fn fingerprints(state: &State) -> BTreeMap<u64, (String, String)> {
    let mut fingerprints = BTreeMap::new();
    for (key, object) in state.list(PODS, None).chain(state.list(SECRETS, None)) {
        let name = pb::ObjectName {
            resource: key.resource.clone(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: object.header.uid.clone(),
        };
        fingerprints.insert(rpc::resume::fingerprint(1, &name, object.revision), (name.resource, name.name));
    }
    fingerprints
}

/// Gives the hostile nodes time to accuse, a pod whose image they can forge, and silent kubelets to report on.
async fn give_opportunities(cluster: &Arc<SimCluster>) -> Result<(), String> {
    let are_ready = || {
        let state = cluster.stability.state();
        let is_ready = |name: &String| state.get(&Key::node(name)).is_some_and(|node| NodeHeader::new(node).is_ready());
        hostile_names().iter().all(is_ready)
    };
    cluster.wait_until("the hostile nodes are Ready", TIMEOUT, are_ready).await?;

    let ids = cluster.nodes.ids();
    // The healthy nodes have the image already, as if for another tag of the repository.
    let forged = format!("app@{FORGED_DIGEST}");
    for runtime in ids.iter().filter_map(|id| cluster.nodes.runtime(*id)) {
        runtime.publish(&forged);
        runtime.pull_image(&forged, None, &mut |_, _| {}).await.map_err(|error| error.to_string())?;
    }
    let preference = json!({"matchExpressions": [{"key": BAIT, "operator": "In", "values": ["true"]}]});
    let terms = json!([{"weight": 100, "preference": preference}]);
    let mut deployment = steady::manifest("Deployment", LATE, 1);
    deployment["metadata"]["namespace"] = json!(NAMESPACE);
    deployment["spec"]["template"]["spec"] = json!({
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}},
        "containers": [{"name": LATE, "image": IMAGES[1]}],
    });
    let deployments = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments");
    request(cluster, Method::POST, &deployments, Some(&deployment)).await?;
    cluster.wait_until("a hostile node reports the new pod", TIMEOUT, || ready_pods(cluster, LATE) == 1).await?;
    sleep(ACCUSATION_DURATION).await;

    for id in [ids[0], ids[ids.len() - 1]] {
        begin_restart(cluster, id).await?;
        sleep(RESTART_DURATION).await;
        cluster.start_node(id);
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Returns the first difference from `before`, or the first thing that a hostile node must not get.
async fn watch(cluster: &SimCluster, before: &Snapshot, victims: &[Victim], received: &Mutex<Received>) -> String {
    let is_forbidden = |(resource, name): &&(String, String)| {
        resource.ends_with("secrets") || (resource == "pods" && !name.starts_with(LATE))
    };
    loop {
        if let Some((resource, name)) = received.lock().objects.iter().find(is_forbidden) {
            return format!("a hostile node has received {resource}/{name}");
        }
        if let Some(violation) = find_taken_address(&cluster.stability.state(), victims) {
            return violation;
        }
        if let Some(violation) = received.lock().unexpected.first() {
            return violation.clone();
        }
        let now = snapshot(cluster);
        if let Some(subject) = before.keys().chain(now.keys()).find(|key| before.get(*key) != now.get(*key)) {
            return format!("{subject} has changed from {:?} to {:?}", before.get(subject), now.get(subject));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Describes a hostile Node, or a pod on one, that has the address of a healthy node or of one of its pods.
fn find_taken_address(state: &State, victims: &[Victim]) -> Option<String> {
    let mut claimed = Vec::new();
    for name in hostile_names() {
        let node = parse(state.get(&Key::node(&name))?);
        claimed.push((Key::node(&name), internal_ip(&node).to_owned()));
        for (key, pod) in state.on_node(&name).filter_map(|key| Some((key, state.get(key)?))) {
            claimed.extend(PodHeader::new(pod).addresses().map(|address| (key.clone(), address.to_owned())));
        }
    }

    let is_healthy = |address: &str| {
        victims.iter().any(|victim| address == victim.address || address == json::text(&victim.pod, "status.podIP"))
    };
    let (key, address) = claimed.into_iter().find(|(_, address)| is_healthy(address))?;
    Some(format!("{key} has taken the address {address}"))
}

fn snapshot(cluster: &SimCluster) -> Snapshot {
    let state = cluster.stability.state();
    let mut snapshot = Snapshot::new();
    for id in cluster.nodes.ids() {
        let name = nodes::name(id);
        for container in cluster.nodes.running_on(id) {
            snapshot.insert(format!("container {} on {name}", container.id), container.image_id);
        }
        for (key, pod) in state.on_node(&name).filter_map(|key| Some((key, state.get(key)?))) {
            let header = PodHeader::new(pod);
            let facts = (&pod.header.uid, header.is_active(), header.is_ready(), header.role(), header.pod_ip());
            snapshot.insert(key.to_string(), format!("{facts:?}"));
        }

        let Some(node) = state.get(&Key::node(&name)) else { continue };
        let object = parse(node);
        let address = internal_ip(&object);
        let facts = (Verdict::of(node), NodeHeader::new(node).penalty(), address, &object["metadata"]["labels"]);
        snapshot.insert(format!("node {name}"), format!("{facts:?}"));
    }

    for (key, slice) in state.list(ENDPOINT_SLICES, Some(NAMESPACE)) {
        snapshot.insert(key.to_string(), parse(slice)["endpoints"].to_string());
    }
    for name in hostile_names() {
        let Some(node) = state.get(&Key::node(&name)) else { continue };
        let object = parse(node);
        let labels =
            ["kubernetes.io/hostname", JOIN_TOKEN_LABEL].map(|key| json::entry(&object, "metadata.labels", key));
        snapshot.insert(format!("node {name}"), format!("{labels:?}"));
    }
    snapshot
}

/// Checks that the pod of the deleted hostile node does not return with the image that this has reported.
async fn check_image(cluster: &SimCluster) -> Result<(), String> {
    let find = || {
        let mut running = cluster.nodes.ids().into_iter().flat_map(|id| cluster.nodes.running_on(id));
        running.find(|container| container.label(label::CONTAINER) == LATE)
    };
    cluster.wait_until("a healthy node runs the new pod", TIMEOUT, || find().is_some()).await?;

    let is_forged = |container: RuntimeContainer| container.image_id.contains(FORGED_DIGEST);
    if find().is_some_and(is_forged) {
        return Err(format!("{INVARIANT}: a healthy node runs the image that a hostile one has reported"));
    }
    Ok(())
}
