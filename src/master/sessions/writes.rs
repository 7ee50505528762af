//! What a node asks to be written: its own status, the status of its pods, their end, and Events about them.
//!
//! **Invariant:** a node writes nothing but its own Node's labels and status, and about pods that are bound to it under
//! the uid it names; a pod's phase only advances. Every object passes the API's decoding, validation and node
//! restriction.

use std::time::Duration;

use control::admission::nodes::{self, CERTIFICATE};
use control::admission::{self, Operation};
use control::authz::User;
use control::{Context, emit, record};
use objects::{Kind, Kinds, Part, meta, names};
use prost::Message as _;
use rpc::pb;
use rpc::pb::write::Write as Ask;
use serde_json::{Value, json};
use state::{Command, Expect, Key, Op, Record, Refusal, State};

use super::{Sessions, WriteClass};

/// How often a write that lost to another one is made again.
const TRIES: usize = 8;
/// Writes of all nodes that one master has under way; others wait in their sessions.
pub const AT_ONCE: usize = 256;
/// The status of a `hostNetwork` pod can overtake the Node status with the same new address. It waits this often for
/// it.
const NODE_ADDRESS_CHECKS: usize = 20;
const NODE_ADDRESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The limit for the conditions in one status, and for the bytes of an error that is returned to the node.
const MAX_CONDITIONS: usize = 256;
const MAX_ERROR_BYTES: usize = 1024;
/// A longer message of an Event is truncated. Kubelets of earlier builds send messages of any length.
const MAX_EVENT_MESSAGE_BYTES: usize = 2048;
/// The length of a WireGuard key in base64.
const WIREGUARD_KEY_BYTES: usize = 44;

/// What a kubelet says of its pods; other conditions are others' to write, and it may know old ones.
const POD_CONDITIONS: &[&str] =
    &["ContainersReady", "Initialized", "PodReadyToStartContainers", "PodScheduled", "Ready"];
/// And those that are there only while it says so.
const PASSING_CONDITIONS: &[&str] = &["PodResizeInProgress", "PodResizePending"];

/// Whether a condition is the kubelet's to write: of disruptions its own evictions alone.
fn is_kubelets(condition: &Value) -> bool {
    match meta::text(condition, &["type"]) {
        "DisruptionTarget" => meta::text(condition, &["reason"]) == "TerminationByKubelet",
        other => POD_CONDITIONS.contains(&other) || PASSING_CONDITIONS.contains(&other),
    }
}

/// A refusal as HTTP status code and message.
#[derive(Debug, PartialEq, Eq)]
pub struct Refused(pub u32, pub String);

/// What to propose for a write, decided from one root. `Ok(None)`: nothing to do.
pub type Decision = Result<Option<Command>, Refused>;

impl Sessions {
    /// Carries a write out; what the node is answered.
    pub(super) async fn write(&self, node: &str, uid: &str, write: pb::Write) -> pb::WriteResult {
        let id = write.id;
        let answer = |code, mut message: String| {
            message.truncate(message.floor_char_boundary(MAX_ERROR_BYTES));
            pb::WriteResult { id, code, message }
        };
        let Some(ask) = write.write else {
            return answer(400, "write: empty".into());
        };
        let class = WriteClass::of(&ask);
        let is_busy = class == WriteClass::Event && self.0.writing.available_permits() < AT_ONCE / 2;
        if is_busy || !self.try_charge(node, class, ask.encoded_len()) {
            if class != WriteClass::Event {
                return answer(429, format!("node {node} has exceeded its write rate"));
            }
            metrics::counter!("hactl_node_events_dropped_total").increment(1);
            return answer(200, String::new());
        }
        if let Ask::PodStatus(status) = &ask
            && let Some(ip) = unknown_host_address(&self.root(), node, status)
        {
            for _ in 0..NODE_ADDRESS_CHECKS {
                if nodes::may_assign_pod_ip(&self.root(), node, true, &ip) {
                    break;
                }
                tokio::time::sleep(NODE_ADDRESS_CHECK_INTERVAL).await;
            }
        }
        let _place = if class == WriteClass::Node { None } else { self.0.writing.acquire().await.ok() };
        for _ in 0..TRIES {
            let mut rejected_address = None;
            let decision = super::contain(&node, || {
                let (root, cx) = (self.root(), &mut self.context());
                match &ask {
                    Ask::NodeStatus(json) => node_status(&root, (node, uid), json, cx, &mut rejected_address),
                    Ask::PodStatus(status) => pod_status(&root, node, status, cx),
                    Ask::PodGone(gone) => pod_gone(&root, node, gone),
                    Ask::VolumeGone(uid) => Ok(control::storage::reclaimed(&root, node, uid)),
                    Ask::Event(json) => event(&root, node, json, cx),
                    Ask::Mirror(asked) => super::mirrors::mirror(&root, (node, uid), asked, cx),
                }
            });
            // A kubelet would repeat the write for ever after a code of 500 or above.
            let decision = decision.unwrap_or_else(|| Err(Refused(422, "internal error; see the master's log".into())));
            let done = || rejected_address.clone().map_or(answer(200, String::new()), |why| answer(409, why));
            let mut command = match decision {
                Ok(Some(command)) => command,
                Ok(None) => return done(),
                Err(Refused(code, message)) => return answer(code, message),
            };
            // A short status can rewrite a large pod.
            self.charge_excess(node, class, ask.encoded_len(), command.encoded_len());
            command.time_ms = self.now().as_millisecond();
            // Events are the first that a full store does without.
            let system = !matches!(ask, Ask::Event(_) | Ask::Mirror(_));
            command.system = system;
            match self.replica().propose(command).await {
                Ok(outcome) => match outcome.refusal {
                    None => return done(),
                    // Someone else wrote first: decide again from what is there now.
                    Some(Refusal::Conflict(_) | Refusal::NotFound(_) | Refusal::AlreadyExists(_)) => {}
                    // What a node reports it reports until there is room.
                    Some(Refusal::OverQuota(why)) if system => return answer(507, why),
                    Some(Refusal::NamespaceMissing(key)) => return answer(404, format!("{key} not found")),
                    Some(other) => return answer(403, format!("{other:?}")),
                },
                Err(replica::Error::TooLarge(message)) => return answer(413, message),
                Err(error) => return answer(503, error.to_string()),
            }
        }
        answer(409, "the object keeps changing".into())
    }

    /// Returns the command that records the WireGuard key of `node`. There is none if the key is malformed, is recorded
    /// already or belongs to another machine, or if the node has exceeded its write rate.
    pub(crate) fn record_wireguard_key(&self, node: &str, public_key: &str) -> Option<Command> {
        let (root, key) = (self.root(), Key::node(node));
        let present = root.get(&key).filter(|_| public_key.len() == WIREGUARD_KEY_BYTES)?;
        let mut object = record::parse(present);
        if meta::annotation(&object, nodes::WIREGUARD_KEY) == public_key
            || !self.try_charge(node, WriteClass::Node, present.body.len())
        {
            return None;
        }
        if let Some(holder) = nodes::other_holder_of_key(&root, &object, public_key) {
            tracing::warn!(node, holder, "ignoring a WireGuard key that a node at another address has");
            return None;
        }
        meta::set(&mut object, &["metadata", "annotations", nodes::WIREGUARD_KEY], public_key.into());
        emit::update(&key, present, &object)
    }
}

/// Creates or replaces an Event of the node's kubelet. Of its metadata only the name is used.
fn event(root: &State, node: &str, json: &[u8], cx: &mut Context) -> Decision {
    let mut event = object(json)?;
    let kind = kind("events")?;
    let about = |field| meta::text(&event, &["involvedObject", field]);
    let namespace = Some(about("namespace")).filter(|namespace| !namespace.is_empty()).unwrap_or("default");
    let key = record::key(kind, namespace, meta::name(&event));
    // What is said of a static pod is found under its mirror.
    if let Ok((_, pod)) = own_pod(root, node, about("namespace"), about("name"), about("uid")) {
        meta::set(&mut event, &["involvedObject", "uid"], pod.header.uid.as_str().into());
    }
    let present = root.get(&key);
    let old = present.map(|present| record::parse(present));
    let (uid, created) = match &old {
        Some(old) => (meta::uid(old).to_owned(), meta::text(old, &["metadata", "creationTimestamp"]).to_owned()),
        None => (cx.uid(), cx.time()),
    };
    event["metadata"] = json!({"name": key.name, "namespace": key.namespace, "uid": uid, "creationTimestamp": created});
    event["source"] = json!({"component": "kubelet", "host": node});
    if let Some(Value::String(message)) = event.get_mut("message") {
        message.truncate(message.floor_char_boundary(MAX_EVENT_MESSAGE_BYTES));
    }
    for field in ["firstTimestamp", "lastTimestamp"] {
        // A node with a wrong clock still reports.
        if nodes::is_too_far_ahead(&event, &[field], cx.now) {
            event[field] = cx.time().into();
        }
    }
    kind.decode(&mut event).map_err(invalid)?;
    kind.default(&mut event);
    if let Some(error) = kind.validate(&event, None).into_iter().next() {
        return Err(invalid(error));
    }
    restrict(root, node, kind, &mut event, old.as_ref(), cx)?;
    let expect = match present {
        Some(present) => Expect::revision(key, present.revision),
        None => Expect::absent(key),
    };
    put(kind, &event, expect)
}

/// Applies the node restriction of the API.
fn restrict(
    root: &State,
    node: &str,
    kind: &Kind,
    object: &mut Value,
    old: Option<&Value>,
    cx: &Context,
) -> Result<(), Refused> {
    let request = admission::Request {
        kind,
        subresource: if kind.status { "status" } else { "" },
        operation: if old.is_some() { Operation::Update } else { Operation::Create },
        object,
        old,
        user: &User::node(node),
        now: cx.now,
        seed: 0,
        settings: &cx.settings,
    };
    nodes::restrict(&request, root).map_err(|denied| Refused(403, denied.to_string()))
}

/// Validates a status update as the API does. Errors that the stored object has as well do not count.
fn validate_status(kind: &Kind, new: &Value, old: &Value) -> Result<(), Refused> {
    let errors = kind.validate_update(new, old, Part::Status);
    if errors.is_empty() {
        return Ok(());
    }
    let stored = kind.validate(old, None);
    errors.into_iter().find(|error| !stored.contains(error)).map_or(Ok(()), |error| Err(invalid(error)))
}

/// Decodes the `status` of `reported`, and returns it with the stored conditions that stay.
fn decode_status(kind: &Kind, stored: &Value, reported: &Value) -> Result<Value, Refused> {
    if meta::list(reported, &["status", "conditions"]).len() > MAX_CONDITIONS {
        return Err(Refused(422, format!("status.conditions: must have at most {MAX_CONDITIONS} items")));
    }
    let decode = |status: Value| {
        let mut object = json!({});
        object["status"] = status;
        kind.decode(&mut object).map(|_| meta::remove(&mut object, &["status"]).unwrap_or_else(|| json!({})))
    };
    let mut status = decode(reported["status"].clone()).map_err(invalid)?;
    let mut conditions = meta::list(&status, &["conditions"]).to_vec();
    // Earlier versions stored conditions of any shape.
    let kept = kept_conditions(stored, &conditions).filter(|old| decode(json!({"conditions": [old]})).is_ok());
    let kept = Vec::from_iter(kept.cloned());
    conditions.extend(kept);
    meta::set(&mut status, &["conditions"], conditions.into());
    Ok(status)
}

/// The Node of a machine that joined: created with the uid of its certificate, before it ever connects.
///
/// # Errors
/// When the name cannot be a Node's.
pub fn new_node(name: &str, uid: &str, taint: Option<&str>, now: jiff::Timestamp) -> Result<Command, Refused> {
    let kind = kind("nodes")?;
    let mut node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "uid": uid, "creationTimestamp": meta::format_time(now),
            "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}},
        "spec": taint.map_or(json!({}), |key| json!({"taints": [{"key": key, "effect": "NoSchedule"}]})),
        "status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusNeverUpdated",
            "message": "Kubelet never posted node status.", "lastHeartbeatTime": meta::format_time(now),
            "lastTransitionTime": meta::format_time(now)}]},
    });
    kind.default(&mut node);
    if let Some(error) = kind.validate(&node, None).into_iter().next() {
        return Err(invalid(error));
    }
    let key = Key::node(name);
    put(kind, &node, Expect::absent(key))?.ok_or_else(|| Refused(500, "nothing to create".into()))
}

/// The Node's labels, certificate and status as its kubelet reports them; everything else stays. An InternalIP that the
/// node may not have is left out, so that its conditions are still stored, and `rejected_address` gets the reason.
fn node_status(
    root: &State,
    (name, uid): (&str, &str),
    json: &[u8],
    cx: &Context,
    rejected_address: &mut Option<String>,
) -> Decision {
    let reported = object(json)?;
    let kind = kind("nodes")?;
    let key = Key::node(name);
    let present = root.get(&key).ok_or_else(|| Refused(404, format!("node {name} was deleted")))?;
    if present.header.uid != uid {
        return Err(Refused(
            403,
            format!("node {name} has another uid: this machine's certificate is of a deleted node"),
        ));
    }
    let old = record::parse(present);
    let mut node = old.clone();
    let mut metadata = json!({"metadata": reported["metadata"]});
    kind.decode(&mut metadata).map_err(invalid)?;
    for (label, value) in meta::labels(&metadata) {
        if nodes::may_set_label(name, &label, Some(&value)) {
            meta::set(&mut node, &["metadata", "labels", &label], value.into());
        }
    }
    meta::copy(&mut node, &metadata, &["metadata", "annotations", CERTIFICATE]);
    let mut status = decode_status(kind, &old, &reported)?;
    // Only the cloud knows these.
    let is_external = |address: &&Value| address["type"] == "ExternalIP" && address["address"].is_string();
    let external = meta::list(&old, &["status", "addresses"]).iter().filter(is_external);
    let own = meta::list(&status, &["addresses"]).iter().filter(|address| address["type"] != "ExternalIP");
    let addresses = Vec::from_iter(own.chain(external).cloned());
    if !addresses.is_empty() || status.get("addresses").is_some() {
        status["addresses"] = addresses.into();
    }
    // These are counted by the node's owner, who writes them into its capacity.
    let capacity = meta::strings(&old, &["status", "capacity"]);
    for (resource, amount) in capacity.iter().filter(|(resource, _)| names::is_extended_resource(resource)) {
        for list in ["capacity", "allocatable"] {
            meta::set(&mut status, &[list, resource], amount.as_str().into());
        }
    }
    node["status"] = status;
    kind.default(&mut node);
    meta::copy(&mut node, &old, &["spec"]);
    if let Err(why) = nodes::check_internal_ips(root, &old, &node) {
        *rejected_address = Some(why);
        if let Some(Value::Array(addresses)) = node.pointer_mut("/status/addresses") {
            addresses.retain(|address| address["type"] != "InternalIP");
        }
    }
    // The proxy announces the key again, and gets it once the other nodes of its machine have the new address too.
    if nodes::moves_shared_key(root, &old, &node) {
        meta::remove(&mut node, &["metadata", "annotations", nodes::WIREGUARD_KEY]);
    }
    validate_status(kind, &node, &old)?;
    restrict(root, name, kind, &mut node, Some(&old), cx)?;
    unless_equal(kind, key, present, &node)
}

/// Returns the new address that the status gives a `hostNetwork` pod, if its Node does not have that address.
fn unknown_host_address(root: &State, node: &str, status: &pb::PodStatus) -> Option<String> {
    let (_, pod) = own_pod(root, node, &status.namespace, &status.name, &status.uid).ok()?;
    if emit::field(pod, "spec.hostNetwork") != "true" {
        return None;
    }
    let reported = object(&status.status_json).ok()?;
    let ip = meta::text(&reported, &["podIP"]);
    let is_new = !ip.is_empty() && ip != emit::field(pod, "status.podIP");
    (is_new && !nodes::may_assign_pod_ip(root, node, true, ip)).then(|| ip.to_owned())
}

/// A pod's status as its kubelet reports it. Conditions that are not the kubelet's stay.
fn pod_status(root: &State, node: &str, update: &pb::PodStatus, cx: &Context) -> Decision {
    let kind = kind("pods")?;
    let (key, present) = own_pod(root, node, &update.namespace, &update.name, &update.uid)?;
    let mut reported = json!({});
    reported["status"] = object(&update.status_json)?;
    if let Some(Value::Array(conditions)) = reported.pointer_mut("/status/conditions") {
        conditions.retain(is_kubelets);
    }
    let mut pod = record::parse(present);
    let phase = meta::text(&pod, &["status", "phase"]);
    if matches!(phase, "Succeeded" | "Failed") && meta::text(&reported, &["status", "phase"]) != phase {
        return Err(Refused(409, format!("pod {}/{} has ended as {phase}", update.namespace, update.name)));
    }
    let mut status = decode_status(kind, &pod, &reported)?;
    for field in ["nominatedNodeName", "qosClass"] {
        if let Some(value) = meta::at(&pod, &["status", field]).filter(|value| value.is_string()) {
            meta::set(&mut status, &[field], value.clone());
        }
    }
    // The Node's address was rejected. The rest of the status is still true.
    if unknown_host_address(root, node, update).is_some() {
        meta::remove(&mut status, &["podIP"]);
        meta::remove(&mut status, &["podIPs"]);
    }
    // Only the status changes, so the checks get no more of a pod, however large it is, than they need.
    let excerpt = |status: Value| {
        let spec = json!({"nodeName": node, "hostNetwork": emit::field(present, "spec.hostNetwork") == "true"});
        let mut excerpt = json!({"metadata": {"name": key.name, "namespace": key.namespace}, "spec": spec});
        excerpt["status"] = status;
        excerpt
    };
    let (old, mut new) = (excerpt(pod["status"].take()), excerpt(status));
    validate_status(kind, &new, &old)?;
    restrict(root, node, kind, &mut new, Some(&old), cx)?;
    pod["status"] = new["status"].take();
    unless_equal(kind, key, present, &pod)
}

/// The containers of a pod that is being deleted have stopped: it goes, or waits for its finalizers alone.
fn pod_gone(root: &State, node: &str, gone: &pb::PodGone) -> Decision {
    let found = own_pod(root, node, &gone.namespace, &gone.name, &gone.uid);
    let (key, present) = match found {
        Ok(found) => found,
        // Gone already: what was asked for.
        Err(Refused(404, _)) => return Ok(None),
        Err(refused) => return Err(refused),
    };
    if present.header.deletion_ms == 0 {
        return Err(Refused(409, format!("{key} is not being deleted")));
    }
    if !present.header.finalizers.is_empty() {
        let mut pod = record::parse(present);
        meta::set(&mut pod, &["metadata", "deletionGracePeriodSeconds"], 0.into());
        return unless_equal(kind("pods")?, key, present, &pod);
    }
    let expects = vec![Expect::revision(key.clone(), present.revision)];
    Ok(Some(Command { expects, ops: vec![Op::delete(key)], ..Command::default() }))
}

/// The pod, if it is bound to the node under this uid.
pub fn own_pod<'a>(
    root: &'a State,
    node: &str,
    namespace: &str,
    name: &str,
    uid: &str,
) -> Result<(Key, &'a Record), Refused> {
    let key = Key::new("", "pods", namespace, name);
    let present = root.get(&key).ok_or_else(|| Refused(404, format!("{key} not found")))?;
    if emit::uid_on_node(present) != uid {
        return Err(Refused(404, format!("{key} is another pod now: it has uid {}", present.header.uid)));
    }
    if present.header.node != node {
        return Err(Refused(403, format!("{key} is not bound to node {node}")));
    }
    Ok((key, present))
}

/// Returns the conditions of `stored` that stay although they are not among the `reported` ones.
fn kept_conditions<'a>(stored: &'a Value, reported: &'a [Value]) -> impl Iterator<Item = &'a Value> {
    let kept = meta::list(stored, &["status", "conditions"]).iter().filter(|old| {
        let kind = meta::text(old, &["type"]);
        // A restarted kubelet does not know which problems it had raised.
        let is_own_problem = rpc::node_problems::ProblemType::ALL.iter().any(|own| own.condition() == kind);
        let is_dropped = is_own_problem || PASSING_CONDITIONS.contains(&kind);
        !is_dropped && !reported.iter().any(|new| meta::text(new, &["type"]) == kind)
    });
    kept.take(MAX_CONDITIONS)
}

fn unless_equal(kind: &Kind, key: Key, present: &Record, object: &Value) -> Decision {
    let expect = Expect::revision(key, present.revision);
    let command = put(kind, object, expect)?;
    let same = command.as_ref().is_some_and(|command| {
        command.ops.iter().all(|op| match &op.kind {
            Some(state::op::Kind::Put(put)) => put.body == present.body && put.header == present.header,
            _ => false,
        })
    });
    Ok(command.filter(|_| !same))
}

fn put(kind: &Kind, object: &Value, expect: Expect) -> Decision {
    let put = record::put(kind, object).map_err(invalid)?;
    record::check_size(&put).map_err(|why| Refused(413, why))?;
    Ok(Some(Command { expects: vec![expect], ops: vec![Op::put(put)], ..Command::default() }))
}

pub fn kind(plural: &str) -> Result<&'static Kind, Refused> {
    Kinds::builtin().by_resource("", plural).ok_or_else(|| Refused(500, format!("{plural} is no kind")))
}

pub fn object(json: &[u8]) -> Result<Value, Refused> {
    if json.len() > record::OBJECT_BYTES_MAX {
        return Err(Refused(413, format!("Request entity too large: limit is {}", record::OBJECT_BYTES_MAX)));
    }
    let value: Value = serde_json::from_slice(json).map_err(|error| Refused(400, format!("not JSON: {error}")))?;
    if value.is_object() { Ok(value) } else { Err(Refused(400, "not a JSON object".into())) }
}

pub fn invalid(error: objects::FieldError) -> Refused {
    Refused(422, format!("{}: {}", error.field, error.message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::EntryId;

    fn root() -> State {
        let mut root = State::default();
        let objects = [
            ("namespaces", json!({"metadata": {"name": "default", "uid": "ns"}})),
            (
                "nodes",
                json!({"metadata": {"name": "n1", "uid": "u1", "labels": {"disk": "ssd"}}, "spec": {"unschedulable": true}}),
            ),
            ("nodes", json!({"metadata": {"name": "n2", "uid": "u2"}})),
            (
                "pods",
                json!({"metadata": {"name": "mine", "namespace": "default", "uid": "p1"}, "spec": {"nodeName": "n1"},
                "status": {"phase": "Running", "conditions": [{"type": "PodScheduled", "status": "True"}]}}),
            ),
            (
                "pods",
                json!({"metadata": {"name": "ended", "namespace": "default", "uid": "p2"}, "spec": {"nodeName": "n1"},
                "status": {"phase": "Failed"}}),
            ),
            (
                "pods",
                json!({"metadata": {"name": "going", "namespace": "default", "uid": "p3",
                "deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"nodeName": "n1"}}),
            ),
        ];
        for (resource, object) in objects {
            let put = record::put(kind(resource).unwrap(), &object).unwrap();
            let applied = root.apply(
                EntryId { term: 1, index: root.revision() + 1 },
                &Command { ops: vec![Op::put(put)], ..Command::default() },
            );
            assert_eq!(applied.outcome.refusal, None, "{resource}");
        }
        root
    }

    fn status(name: &str, uid: &str, status: Value) -> pb::PodStatus {
        pb::PodStatus {
            namespace: "default".into(),
            name: name.into(),
            uid: uid.into(),
            status_json: status.to_string().into_bytes().into(),
        }
    }

    fn context() -> Context {
        Context::new(jiff::Timestamp::UNIX_EPOCH, 1, Default::default())
    }

    fn pod_status(root: &State, node: &str, status: &pb::PodStatus) -> Decision {
        super::pod_status(root, node, status, &context())
    }

    fn node_status(root: &State, name: &str, uid: &str, json: &[u8]) -> Decision {
        super::node_status(root, (name, uid), json, &context(), &mut None)
    }

    fn code(decision: Decision) -> u32 {
        decision.err().map_or(200, |refused| refused.0)
    }

    #[test]
    fn what_nodes_write_is_bounded_as_every_object() {
        let root = root();
        let of = |bytes: usize| json!({"phase": "Running", "message": "x".repeat(bytes)});
        assert_eq!(code(pod_status(&root, "n1", &status("mine", "p1", of(1000)))), 200);
        let large = pod_status(&root, "n1", &status("mine", "p1", of(record::OBJECT_BYTES_MAX)));
        let Err(Refused(code, message)) = large else { panic!("{large:?}") };
        assert_eq!((code, message.as_str()), (413, "Request entity too large: limit is 1572864"));
        let node = json!({"status": {"images": [{"names": ["x".repeat(record::OBJECT_BYTES_MAX)]}]}}).to_string();
        assert_eq!(node_status(&root, "n1", "u1", node.as_bytes()).map_err(|refused| refused.0), Err(413));
    }

    #[test]
    fn a_node_writes_only_about_its_own_pods_and_never_backwards() {
        let root = root();
        let running = json!({"phase": "Running"});
        let cases = [
            ("its own pod", code(pod_status(&root, "n1", &status("mine", "p1", json!({"phase": "Failed"})))), 200),
            ("another node's", code(pod_status(&root, "n2", &status("mine", "p1", running.clone()))), 403),
            ("another uid", code(pod_status(&root, "n1", &status("mine", "old", running.clone()))), 404),
            ("no such pod", code(pod_status(&root, "n1", &status("none", "p1", running.clone()))), 404),
            ("an ended pod", code(pod_status(&root, "n1", &status("ended", "p2", running))), 409),
            (
                "not JSON",
                code(pod_status(
                    &root,
                    "n1",
                    &pb::PodStatus { status_json: bytes::Bytes::from_static(b"{"), ..status("mine", "p1", json!({})) },
                )),
                400,
            ),
            (
                "gone, not being deleted",
                code(pod_gone(
                    &root,
                    "n1",
                    &pb::PodGone { namespace: "default".into(), name: "mine".into(), uid: "p1".into() },
                )),
                409,
            ),
            (
                "gone",
                code(pod_gone(
                    &root,
                    "n1",
                    &pb::PodGone { namespace: "default".into(), name: "going".into(), uid: "p3".into() },
                )),
                200,
            ),
            (
                "gone before",
                code(pod_gone(
                    &root,
                    "n1",
                    &pb::PodGone { namespace: "default".into(), name: "going".into(), uid: "p0".into() },
                )),
                200,
            ),
            ("node of another uid", code(node_status(&root, "n1", "u9", b"{}")), 403),
            ("deleted node", code(node_status(&root, "n9", "u9", b"{}")), 404),
        ];
        for (case, got, want) in cases {
            assert_eq!(got, want, "{case}");
        }
    }

    #[test]
    fn conditions_of_others_and_users_labels_stay() {
        let root = root();
        let object = |command: Command| match command.ops.into_iter().next().unwrap().kind {
            Some(state::op::Kind::Put(put)) => serde_json::from_slice::<Value>(
                &Record {
                    header: put.header,
                    body: put.body,
                    split: put.split,
                    managed_fields: put.managed_fields,
                    created: 1,
                    revision: 1,
                }
                .json(),
            )
            .unwrap(),
            other => panic!("{other:?}"),
        };
        let conditions = [
            ("example.com/gate", "Old"),
            ("DisruptionTarget", "EvictionByEvictionAPI"),
            ("Ready", "Fine"),
            ("DisruptionTarget", "TerminationByKubelet"),
        ];
        let conditions = conditions.map(|(kind, reason)| json!({"type": kind, "status": "True", "reason": reason}));
        let reported = json!({"phase": "Running", "conditions": conditions});
        let pod = object(pod_status(&root, "n1", &status("mine", "p1", reported)).unwrap().unwrap());
        let types: Vec<_> =
            meta::list(&pod, &["status", "conditions"]).iter().map(|c| meta::text(c, &["type"])).collect();
        assert_eq!(types, ["Ready", "DisruptionTarget", "PodScheduled"]);

        let report = json!({"metadata": {"labels": {"kubernetes.io/os": "linux", "node-role.kubernetes.io/master": ""}}, "spec": {"taints": []}, "status": {"capacity": {"cpu": "2"}}});
        let node = object(node_status(&root, "n1", "u1", report.to_string().as_bytes()).unwrap().unwrap());
        assert_eq!(meta::labels(&node).get("disk").map(String::as_str), Some("ssd"));
        assert_eq!(meta::labels(&node).get("kubernetes.io/os").map(String::as_str), Some("linux"));
        assert!(!meta::labels(&node).contains_key("node-role.kubernetes.io/master"));
        assert!(meta::flag(&node, &["spec", "unschedulable"]));
    }
}
