//! Handles the writes that a kubelet requests: its Node's status, the status and final deletion of its pods, and Events
//! about them. The `volumes` module decides those about storage, and `reports` the one about stray pods.
//!
//! **Invariant:** a node writes nothing but its own Node's labels and status, its CSINode, its report, and about pods
//! that are bound to it under the uid it names and their claims; a pod's phase only advances. Every API object is
//! decoded as in the API, and passes the write path of `control::admission` with the node as its user.

use std::time::Duration;

use base::task;
use control::admission::dynamic::AdmissionTarget;
use control::admission::node_restriction::{self, CERTIFICATE_ANNOTATION};
use control::admission::{
    self, AdmissionError, AdmissionOperation, WriteAdmissionError, WriteAdmissionRejection, WriteBatchAuthor,
};
use control::auth::authorizer::UserIdentity;
use control::object::header::{PodHeader, PodPhase};
use control::object::{quarantine, record, write};
use control::{ReconcileContext, Services, WriteBatch};
use futures::TryFutureExt as _;
use k8s_openapi::api::core::v1::{Node, NodeAddress, ObjectReference, PodStatus};
use objects::kinds::builtin;
use objects::typed::{self, DecodeError, TypedJson as _};
use objects::{Kind, meta};
use prost::Message as _;
use rpc::pb;
use rpc::pb::write::Write as NodeWrite;
use serde::Deserialize as _;
use serde_json::{Value, json};
use state::resource::PODS;
use state::{Command, CommandOutcome, CommandRejection, Key, Record, State};
use tokio::sync::SemaphorePermit;
use tokio_util::task::AbortOnDropHandle;

use super::conditions::{MAX_CONDITIONS, is_kubelet_condition, kept_conditions};
use super::transitions::correct_transition_times;
use super::{SessionManager, WriteClass, audit, volumes};

/// Maximum number of attempts for a node's write when it conflicts with other writes.
const MAX_ATTEMPTS: usize = 8;
/// Maximum number of in-flight writes of all nodes on one master. Further writes wait in their sessions.
pub const MAX_CONCURRENT_WRITES: usize = 256;
/// Maximum time that a write waits to be started. The kubelet then sends it again, or a newer one in its place, whereas
/// it would close a session that does not respond.
const MAX_WRITE_WAIT: Duration = Duration::from_secs(8);
/// Maximum number of writes of all nodes that wait for admission webhooks on one master.
pub const MAX_WEBHOOK_WAITS: usize = 2048;
/// Maximum number of one node's writes that wait for admission webhooks. A kubelet has up to 32 writes in flight, so it
/// can always send others.
pub const MAX_WEBHOOK_WAITS_PER_NODE: usize = 24;
/// Maximum number of those writes of one node that concern one namespace.
pub const MAX_WEBHOOK_WAITS_PER_NAMESPACE: usize = 16;
/// Maximum time that a write waits for admission webhooks, as in Kubernetes. It exceeds the longest timeout of a
/// webhook, so that `failurePolicy: Ignore` takes effect. A kubelet closes its session after 45 s without a response.
const WEBHOOK_WAIT_TIMEOUT: Duration = Duration::from_secs(34);
/// Delay of the response to a write that a webhook or policy has rejected, because the kubelet soon repeats it.
const REJECTED_WRITE_DELAY: Duration = Duration::from_secs(2);
/// Number of times that the status of a `hostNetwork` pod waits for its Node to report the same new address, because it
/// can arrive first.
const NODE_ADDRESS_CHECKS: usize = 20;
const NODE_ADDRESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const MAX_ERROR_BYTES: usize = 1024;
/// Length at which the message of a node's Event is truncated, in bytes.
const MAX_EVENT_MESSAGE_BYTES: usize = 2048;
/// The length of a WireGuard key in base64.
const WIREGUARD_KEY_BYTES: usize = 44;

const EXTERNAL_IP: &str = "ExternalIP";
const INTERNAL_IP: &str = "InternalIP";

/// The rejection of a node's write, as an HTTP status code and a message.
#[derive(Debug, PartialEq, Eq)]
pub struct WriteRejection(pub u32, pub String);

impl From<WriteAdmissionError> for WriteRejection {
    fn from(error: WriteAdmissionError) -> Self {
        match &error {
            WriteAdmissionError::Invalid(errors) => {
                errors.first().cloned().map_or(Self(422, error.to_string()), invalid)
            }
            WriteAdmissionError::TooLarge(_) => Self(413, error.to_string()),
            // The kubelet repeats the write, so that its report is stored once the webhook or policy lets it pass.
            WriteAdmissionError::Denied(AdmissionError::Internal(_) | AdmissionError::Status(_)) => {
                Self(503, error.to_string())
            }
            _ => Self(403, error.to_string()),
        }
    }
}

impl From<objects::typed::DecodeError> for WriteRejection {
    /// Rejects a write that needs an unreadable record. Repeating the write does not help.
    fn from(error: objects::typed::DecodeError) -> Self {
        Self(422, format!("a stored object {error}"))
    }
}

/// The intent for a node's write, decided from one state snapshot. `Ok(None)` means that nothing needs to be written.
pub type NodeWriteDecision = Result<Option<WriteBatch>, WriteRejection>;

/// The part of the store's quota that a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuotaTier {
    /// The write is rejected when the store is full.
    Normal,
    /// The write may use the headroom that is reserved for the system.
    Reserve,
}

/// The reason why a write that a master makes for a node has no outcome.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeWriteError {
    /// Admission rejected the write.
    #[error(transparent)]
    Rejected(#[from] WriteAdmissionRejection),
    /// The proposal failed.
    #[error(transparent)]
    Proposal(#[from] replica::Error),
}

impl SessionManager {
    /// Like [`Self::write`], for the task of a session. The write gets a task of its own, so that the session goes on
    /// reading heartbeats. One that a policy or webhook may match can compute for a long time, and also gets a thread.
    pub(super) async fn write_off_session(&self, node: &str, uid: &str, write: pb::Write) -> pb::WriteResult {
        let id = write.id;
        let sessions = self.clone();
        let node = node.to_owned();
        let uid = uid.to_owned();
        let writing = task::spawn("node-write", async move {
            let may_be_slow = write.write.as_ref().is_some_and(|request| sessions.needs_dynamic_admission(request));
            let writing = Box::pin(sessions.write(&node, &uid, write));
            if may_be_slow { crate::leader::poll_in_place(writing).await } else { writing.await }
        });

        AbortOnDropHandle::new(writing).await.unwrap_or_else(|error| {
            let WriteRejection(code, message) =
                if error.is_panic() { panicked() } else { WriteRejection(503, "shutting down".into()) };
            pb::WriteResult { id, code, message }
        })
    }

    /// Returns whether a policy or webhook may match a write that results from a node's request.
    fn needs_dynamic_admission(&self, request: &NodeWrite) -> bool {
        use AdmissionOperation::{Create, Delete, Update};
        let (kind, subresource, operations): (&Kind, &str, &[AdmissionOperation]) = match request {
            NodeWrite::NodeStatus(_) | NodeWrite::VolumesInUse(_) => (&*builtin::NODE, "status", &[Update]),
            // The drivers' labels and annotations are written like the Node's status.
            NodeWrite::CsiDrivers(_) if self.needs_dynamic_admission(&NodeWrite::NodeStatus(Default::default())) => {
                return true;
            }
            NodeWrite::CsiDrivers(_) => (&*builtin::CSI_NODE, "", &[Create, Update]),
            NodeWrite::ClaimExpansion(_) => (&*builtin::PERSISTENT_VOLUME_CLAIM, "status", &[Update]),
            NodeWrite::PodStatus(_) => (&*builtin::POD, "status", &[Update]),
            NodeWrite::PodGone(_) | NodeWrite::Mirror(_) => (&*builtin::POD, "", &[Create, Update, Delete]),
            NodeWrite::VolumeGone(_) => (&*builtin::PERSISTENT_VOLUME, "", &[Update, Delete]),
            NodeWrite::VolumeCreated(_) => (&*builtin::PERSISTENT_VOLUME, "", &[Update]),
            NodeWrite::SpareCopy(_) | NodeWrite::StrayPods(_) | NodeWrite::VolumeFolders(_) => return false,
            NodeWrite::Event(_) => (&*builtin::EVENT, "", &[Create, Update]),
        };
        let state = self.state();
        let dynamic = &self.services().dynamic_admission;
        operations.iter().any(|&operation| dynamic.may_match(&AdmissionTarget { kind, subresource, operation }, &state))
    }

    /// Performs a node's write, retrying on conflicts, and returns the result for the node.
    pub(super) async fn write(&self, node: &str, uid: &str, write: pb::Write) -> pb::WriteResult {
        let id = write.id;
        let respond = |code, message: String| {
            let message = problem::truncate(message, MAX_ERROR_BYTES);
            pb::WriteResult { id, code, message }
        };
        let Some(request) = write.write else {
            return respond(400, "write: empty".into());
        };
        // The node repeats its last report before it has applied the first assignment of this epoch.
        if matches!(&request, NodeWrite::StrayPods(report) if report.epoch != self.0.deps.epoch) {
            return respond(200, String::new());
        }
        let class = WriteClass::for_write(&request);
        let is_busy = class.is_event()
            && (self.0.write_permits.available_permits() < MAX_CONCURRENT_WRITES / 2 || self.overload().is_delayed());
        // An Event is dropped, so that the kubelet does not repeat it.
        let reject_for_load = |message: String| {
            if !class.is_event() {
                return respond(429, message);
            }
            metrics::counter!("hactl_node_events_dropped_total").increment(1);
            respond(200, String::new())
        };
        if is_busy || !self.try_charge(node, class, request.encoded_len()) {
            return reject_for_load(format!("node {node} has exceeded its write rate"));
        }
        if let NodeWrite::PodStatus(status) = &request
            && let Some(ip) = awaited_host_address(&self.state(), node, status)
        {
            for _ in 0..NODE_ADDRESS_CHECKS {
                if node_restriction::may_assign_pod_ip(&self.state(), node, true, &ip) {
                    break;
                }
                tokio::time::sleep(NODE_ADDRESS_CHECK_INTERVAL).await;
            }
        }
        // Whether a proposal or a linearizable read has brought the local state up to date.
        let mut reached_leader = false;
        for _ in 0..MAX_ATTEMPTS {
            let Some(mut permit) = self.wait_to_write(class).await else {
                return reject_for_load("the master is overloaded".into());
            };
            let mut rejected_part = None;
            let mut annotations = Vec::new();
            let state = self.state();
            let mut cx = self.context();
            let decided = admit_request(
                &state,
                (node, uid),
                &request,
                &mut cx,
                self.services(),
                &mut rejected_part,
                &mut annotations,
            );
            let decided = task::catch_panic("session", node, decided).unwrap_or_else(|_| Err(panicked()));
            let decision = self.await_admission((node, class), &mut permit, decided).await;

            // The kubelet does not repeat a write after a final response, so that must not come from a stale state.
            let is_final = !matches!(decision, Ok(Some(_)) | Err(WriteRejection(429 | 503, _)));
            if is_final && !reached_leader {
                let current = match self.replica().read().await {
                    Ok(current) => current,
                    Err(error) => return respond(503, error.to_string()),
                };
                reached_leader = true;
                let is_still_stored = decision.is_ok() && has_same_pod(&request, node, &state, &current);
                if current.applied() != state.applied() && !is_still_stored {
                    continue;
                }
            }
            drop(state);
            if let Err(rejection) = &decision {
                self.auditor().record_rejection(node, &request, rejection, &annotations);
            }

            let done = || rejected_part.clone().map_or(respond(200, String::new()), |reason| respond(409, reason));
            let mut command = match decision {
                Ok(Some(command)) => command,
                Ok(None) => return done(),
                // An Event is not worth repeating.
                Err(WriteRejection(429 | 503, message)) if class.is_event() => {
                    return respond(403, message);
                }
                Err(WriteRejection(code, message)) => return respond(code, message),
            };
            // A short status can rewrite a large pod.
            self.charge_excess(node, class, request.encoded_len(), command.encoded_len());
            command.time_ms = self.now().as_millisecond();
            // Events and mirror pods are the first writes that a full store rejects.
            let system = !matches!(request, NodeWrite::Event(_) | NodeWrite::Mirror(_));
            command.system = system;
            reached_leader = true;
            match self.propose(command, audit::subresource(&request), &annotations).await {
                Ok(outcome) => match outcome.rejection {
                    None => return done(),
                    // Another write came first, so decide again from the current state.
                    Some(
                        CommandRejection::Conflict(_)
                        | CommandRejection::NotFound(_)
                        | CommandRejection::AlreadyExists(_),
                    ) => {}
                    // The node repeats its report until the store has space.
                    Some(CommandRejection::StoreFull(reason)) if system => return respond(507, reason),
                    Some(CommandRejection::NamespaceMissing(key)) => {
                        return respond(404, format!("{key} not found"));
                    }
                    Some(other) => return respond(403, format!("{other:?}")),
                },
                Err(replica::Error::TooLarge(message)) => return respond(413, message),
                Err(error) => return respond(503, error.to_string()),
            }
        }
        respond(409, "the object keeps changing".into())
    }

    /// Waits for a write's permit and for its turn. Returns `None` after [`MAX_WRITE_WAIT`].
    async fn wait_to_write(&self, class: WriteClass<'_>) -> Option<Option<SemaphorePermit<'_>>> {
        let started = tokio::time::Instant::now();
        let waiting = async {
            let permit = self.write_permit(class).await;
            super::yield_to_heartbeats(&self.0.turns).await;
            permit
        };
        let permit = tokio::time::timeout(MAX_WRITE_WAIT, waiting).await.ok();
        self.overload().record_write_wait(started.elapsed());
        permit
    }

    /// Waits for one of the permits that the writes of all nodes share. A Node's status needs none.
    async fn write_permit(&self, class: WriteClass<'_>) -> Option<SemaphorePermit<'_>> {
        if class == WriteClass::Node { None } else { self.0.write_permits.acquire().await.ok() }
    }

    /// Returns the permits that a write holds while it waits for webhooks, or `None` if a limit is reached.
    fn try_wait_for_webhooks(&self, node: &str, namespace: &str) -> Option<impl Send + use<>> {
        let of_namespace = self.0.namespace_webhook_waits.try_acquire(&format!("{node}/{namespace}")).ok()?;
        let of_node = self.0.webhook_waits.try_acquire(node).ok()?;
        let of_master = self.0.total_webhook_waits.try_acquire(namespace).ok()?;
        Some(([of_namespace, of_node], of_master))
    }

    /// Returns the result of admitting a node's write. While that waits for a webhook, the write gives up its `permit`
    /// and counts towards separate limits, so that it delays no write that the webhook does not match.
    async fn await_admission<'a>(
        &'a self,
        (node, class): (&str, WriteClass<'_>),
        permit: &mut Option<SemaphorePermit<'a>>,
        admitting: impl Future<Output = Result<Option<Command>, WriteRejection>>,
    ) -> Result<Option<Command>, WriteRejection> {
        let mut admitting = std::pin::pin!(admitting);
        let decision = match admission::poll_once(&mut admitting) {
            Some(decision) if !matches!(decision, Err(WriteRejection(503, _))) => return decision,
            rejected_or_waiting => rejected_or_waiting,
        };
        *permit = None;
        let wait = self.try_wait_for_webhooks(node, class.namespace());
        if wait.is_none() && class != WriteClass::Node {
            return Err(WriteRejection(429, "too many writes are waiting for admission webhooks".into()));
        }
        let decision = match decision {
            Some(rejected) => rejected,
            None => tokio::time::timeout(WEBHOOK_WAIT_TIMEOUT, admitting)
                .await
                .unwrap_or_else(|_| Err(WriteRejection(503, "timed out waiting for admission webhooks".into()))),
        };
        match &decision {
            Ok(_) => *permit = self.write_permit(class).await,
            Err(_) if class.is_event() => {}
            Err(_) => tokio::time::sleep(REJECTED_WRITE_DELAY).await,
        }
        decision
    }

    /// Admits and proposes a write that this master makes about a node or its pods, as the control plane. No webhook or
    /// policy sees it, because a node must be able to connect and to announce a restart whatever they do.
    pub(crate) async fn write_for_node(
        &self,
        intent: WriteBatch,
        quota: QuotaTier,
    ) -> Result<CommandOutcome, NodeWriteError> {
        let state = self.state();
        let cx = self.context();
        let services = self.services().without_dynamic_admission();
        let author = WriteBatchAuthor::ControlPlane(admission::KUBELET);
        let command = admission::admit_intent(intent, author, &state, &cx, &services).await?;
        drop(state);
        let system = quota == QuotaTier::Reserve;
        Ok(self.propose(Command { time_ms: cx.now_ms(), system, ..command }, "", &[]).await?)
    }

    /// Returns the intent to record the WireGuard key of `node`. There is none if the key is malformed, is recorded
    /// already or belongs to another machine, or if the node has exceeded its write rate.
    pub(crate) fn record_wireguard_key(&self, node: &str, public_key: &str) -> Option<WriteBatch> {
        let state = self.state();
        let key = Key::node(node);
        let current = state.get(&key).filter(|_| public_key.len() == WIREGUARD_KEY_BYTES)?;
        let mut object = record::parse(current).ok()?;
        if meta::annotation(&object, node_restriction::WIREGUARD_KEY) == public_key
            || !self.try_charge(node, WriteClass::Node, current.body.len())
        {
            return None;
        }
        if let Some(holder) = node_restriction::other_holder_of_key(&state, &object, public_key) {
            tracing::warn!(node, holder, "ignoring a WireGuard key that a node at another address has");
            return None;
        }
        meta::set(&mut object, &["metadata", "annotations", node_restriction::WIREGUARD_KEY], public_key.into());
        write::update(&key, current, &object, &self.context())
    }
}

/// Returns whether a request is a pod's status, and two states agree on that pod and its Node. This spares a busy
/// master from decoding every unchanged status twice.
fn has_same_pod(request: &NodeWrite, node: &str, before: &State, after: &State) -> bool {
    let NodeWrite::PodStatus(status) = request else { return false };
    let revision = |state: &State, key: &Key| state.get(key).map(|record| record.revision);
    let keys = [record::key(&builtin::POD, &status.namespace, &status.name), Key::node(node)];
    keys.iter().all(|key| revision(before, key) == revision(after, key))
}

/// Decides a node's request from one state snapshot and admits the result. Returns the command to propose, if any.
/// `rejected_part` receives the reason if only a part of the request is written, and `annotations` those that
/// admission has for the audit log.
async fn admit_request(
    state: &State,
    (node, uid): (&str, &str),
    request: &NodeWrite,
    cx: &mut ReconcileContext,
    services: &Services,
    rejected_part: &mut Option<String>,
    annotations: &mut Vec<(String, String)>,
) -> Result<Option<Command>, WriteRejection> {
    let intent = match request {
        NodeWrite::NodeStatus(json) => node_status(state, (node, uid), json, cx.now, rejected_part)?,
        NodeWrite::PodStatus(status) => pod_status(state, node, status)?,
        NodeWrite::PodGone(gone) => pod_gone(state, node, gone, cx)?,
        NodeWrite::VolumeGone(uid) => control::storage::finish_reclaim(state, node, uid, cx),
        NodeWrite::VolumeCreated(volume) => volumes::volume_created(state, node, volume, cx)?,
        NodeWrite::SpareCopy(copy) => control::images::report(state, node, (&copy.workload, copy.revision), copy.held),
        NodeWrite::StrayPods(report) => return super::reports::record(state, (node, uid), report, cx.now),
        NodeWrite::VolumeFolders(list) => return super::volume_folders::record(state, (node, uid), list, cx.now),
        NodeWrite::CsiDrivers(drivers) => volumes::csi_drivers(state, (node, uid), drivers, rejected_part, cx)?,
        NodeWrite::VolumesInUse(names) => volumes::volumes_in_use(state, (node, uid), names)?,
        NodeWrite::ClaimExpansion(expansion) => volumes::claim_expansion(state, node, expansion, cx)?,
        NodeWrite::Event(json) => event(state, node, json, cx)?,
        NodeWrite::Mirror(requested) => super::mirrors::reconcile_mirror_pod(state, (node, uid), requested, cx)?,
    };
    let Some(intent) = intent else { return Ok(None) };
    let user = UserIdentity::node(node);
    // A node may not write PersistentVolumes, so the control plane does it.
    let is_volume = matches!(request, NodeWrite::VolumeGone(_) | NodeWrite::VolumeCreated(_));
    let author =
        if is_volume { WriteBatchAuthor::ControlPlane(admission::KUBELET) } else { WriteBatchAuthor::User(&user) };
    let admitted = admission::admit_audited_intent(intent, author, state, cx, services, annotations).await;
    match admitted.map_err(|rejection| rejection.error) {
        Ok(command) => Ok(Some(command)),
        Err(error @ WriteAdmissionError::Invalid(_)) if matches!(request, NodeWrite::Mirror(_)) => {
            Err(WriteRejection(403, error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Creates or replaces an Event of the node's kubelet. Of its metadata only the name is used.
fn event(state: &State, node: &str, json: &[u8], cx: &mut ReconcileContext) -> NodeWriteDecision {
    let mut event = parse_object(json)?;
    let kind = &*builtin::EVENT;
    let about = Option::<ObjectReference>::deserialize(&event["involvedObject"])
        .map_err(|error| WriteRejection(422, format!("involvedObject: {error}")))?
        .unwrap_or_default();
    let namespace = typed::text(&about.namespace);
    let key = record::key(kind, if namespace.is_empty() { "default" } else { namespace }, meta::name(&event));

    // Events about a static pod are attached to its mirror pod.
    if let Ok((_, pod)) = pod_on_node(state, node, namespace, typed::text(&about.name), typed::text(&about.uid)) {
        meta::set(&mut event, &["involvedObject", "uid"], pod.header.uid.as_str().into());
    }
    let current = state.get(&key);
    let old = current.map(|current| record::parse(current)).transpose()?;
    let (uid, created) = match &old {
        Some(old) => (meta::uid(old).to_owned(), meta::text(old, &["metadata", "creationTimestamp"]).to_owned()),
        None => (cx.uid(), cx.time()),
    };
    event["metadata"] = json!({"name": key.name, "namespace": key.namespace, "uid": uid, "creationTimestamp": created});
    event["source"] = json!({"component": "kubelet", "host": node});
    if let Some(Value::String(message)) = event.get_mut("message") {
        *message = problem::truncate(std::mem::take(message), MAX_EVENT_MESSAGE_BYTES);
    }
    for field in ["firstTimestamp", "lastTimestamp"] {
        // Correct the timestamp, so that a node with a wrong clock can still record Events.
        if node_restriction::is_too_far_ahead(&event, &[field], cx.now) {
            event[field] = cx.time().into();
        }
    }
    kind.decode(&mut event).map_err(invalid)?;
    kind.default(&mut event);
    Ok(write::report(kind, event, current.map(|current| &**current).zip(old)))
}

/// Decodes a status as the API does. This also limits the memory that the status takes as a struct.
fn decode(kind: &Kind, status: Value) -> Result<Value, objects::FieldError> {
    let mut object = json!({});
    object["status"] = status;
    kind.decode(&mut object)?;
    Ok(meta::remove(&mut object, &["status"]).unwrap_or_else(|| json!({})))
}

/// Decodes the `status` of `reported`, and returns it with the stored conditions that stay.
fn decode_status(kind: &Kind, stored: &Value, reported: &Value) -> Result<Value, WriteRejection> {
    if meta::list(reported, &["status", "conditions"]).len() > MAX_CONDITIONS {
        return Err(WriteRejection(422, format!("status.conditions: must have at most {MAX_CONDITIONS} items")));
    }

    let mut status = decode(kind, reported["status"].clone()).map_err(invalid)?;
    let mut conditions = meta::list(&status, &["conditions"]).to_vec();
    // A stored condition that fails validation must not block the update.
    let kept = kept_conditions(stored, &conditions).filter(|old| decode(kind, json!({"conditions": [old]})).is_ok());
    let kept = Vec::from_iter(kept.cloned());
    conditions.extend(kept);
    meta::set(&mut status, &["conditions"], conditions.into());
    Ok(status)
}

/// Updates a Node's labels, certificate annotation and status from its kubelet's report, keeping all other fields. An
/// address that the node may not have is dropped, so that its conditions are still stored, and `rejected_address`
/// receives the reason.
fn node_status(
    state: &State,
    (name, uid): (&str, &str),
    json: &[u8],
    now: jiff::Timestamp,
    rejected_address: &mut Option<String>,
) -> NodeWriteDecision {
    let reported = parse_object(json)?;
    let kind = &*builtin::NODE;
    let key = Key::node(name);
    let current = state.get(&key).ok_or_else(|| WriteRejection(404, format!("node {name} was deleted")))?;
    if current.header.uid != uid {
        return Err(WriteRejection(
            403,
            format!("node {name} has another uid: this machine's certificate is of a deleted node"),
        ));
    }
    let old = record::parse(current)?;
    let mut node = old.clone();
    let mut metadata = json!({"metadata": reported["metadata"]});
    kind.decode(&mut metadata).map_err(invalid)?;
    for (label, value) in Node::from_json(&metadata).map_err(malformed)?.metadata.labels.unwrap_or_default() {
        if node_restriction::may_set_label(name, &label, Some(&value)) {
            meta::set(&mut node, &["metadata", "labels", &label], value.into());
        }
    }
    meta::copy(&mut node, &metadata, &["metadata", "annotations", CERTIFICATE_ANNOTATION]);
    meta::copy(&mut node, &metadata, &["metadata", "annotations", objects::kinds::annotations::NFS_FENCE]);
    meta::copy(&mut node, &metadata, &["metadata", "annotations", problem::node::ANNOTATION]);

    let mut status = decode_status(kind, &old, &reported)?;
    if node_restriction::has_provider(&old) {
        keep_external_ips(&mut status, &old);
    } else if let Err(reason) = node_restriction::check_external_ips(&old, &json!({"status": status})) {
        *rejected_address = Some(reason);
        keep_external_ips(&mut status, &old);
    }

    correct_transition_times(&mut status, &old, now);
    node["status"] = status;
    super::extended_resources::merge(&mut node, &old);
    volumes::keep_volume_status(&mut node, &old);
    kind.default(&mut node);
    meta::copy(&mut node, &old, &["spec"]);
    // A rejected secondary address must not cost the node its primary one.
    let primary = control::network::internal_ip(&node).to_owned();
    for keeps_primary in [true, false] {
        let Err(reason) = node_restriction::check_internal_ips(state, &old, &node) else { break };
        *rejected_address = Some(reason);
        if let Some(Value::Array(addresses)) = node.pointer_mut("/status/addresses") {
            let is_primary = |json: &Value| NodeAddress::deserialize(json).is_ok_and(|one| one.address == primary);
            addresses.retain(|address| has_other_type(address, INTERNAL_IP) || (keeps_primary && is_primary(address)));
        }
    }
    // The proxy announces the key again, and gets it once the other nodes of its machine have the new address too.
    if node_restriction::moves_shared_key(state, &old, &node) {
        meta::remove(&mut node, &["metadata", "annotations", node_restriction::WIREGUARD_KEY]);
    }
    Ok(write::report(kind, node, Some((current, old))))
}

/// Replaces the ExternalIPs of a reported status with those of the stored Node.
fn keep_external_ips(status: &mut Value, old: &Value) {
    let is_external = |json: &&Value| NodeAddress::deserialize(*json).is_ok_and(|address| address.type_ == EXTERNAL_IP);
    let external = meta::list(old, &["status", "addresses"]).iter().filter(is_external);
    let own = meta::list(status, &["addresses"]).iter().filter(|address| has_other_type(address, EXTERNAL_IP));
    let addresses = Vec::from_iter(own.chain(external).cloned());
    if !addresses.is_empty() || status.get("addresses").is_some() {
        status["addresses"] = addresses.into();
    }
}

/// Returns whether `json` is a well-formed address of a Node whose type is not `excluded`.
fn has_other_type(json: &Value, excluded: &str) -> bool {
    NodeAddress::deserialize(json).is_ok_and(|address| address.type_ != excluded)
}

/// Returns the [`unknown_host_address`] of a report. There is none in a malformed report, which is rejected later.
fn awaited_host_address(state: &State, node: &str, update: &pb::PodStatus) -> Option<String> {
    let (_, pod) = pod_on_node(state, node, &update.namespace, &update.name, &update.uid).ok()?;
    if !PodHeader::new(pod).uses_host_network() {
        return None;
    }

    let reported = parse_object(&update.status_json).ok()?;
    let status = decode(&builtin::POD, reported).ok()?;
    unknown_host_address(state, node, pod, &status).ok()?
}

/// Returns the first new address that a decoded status gives a `hostNetwork` pod and its Node does not have.
fn unknown_host_address(
    state: &State,
    node: &str,
    pod: &Record,
    status: &Value,
) -> Result<Option<String>, WriteRejection> {
    let pod = PodHeader::new(pod);
    if !pod.uses_host_network() {
        return Ok(None);
    }

    let status = PodStatus::from_json(status).map_err(malformed)?;
    let reported = status.pod_ip.into_iter().chain(status.pod_ips.into_iter().flatten().take(2).map(|one| one.ip));
    let mut added = reported.filter(|ip| !ip.is_empty() && pod.addresses().all(|stored| stored != ip.as_str()));
    Ok(added.find(|ip| !node_restriction::may_assign_pod_ip(state, node, true, ip)))
}

/// Rejects a decoded status that changes the phase of a finished pod.
fn check_phase(key: &Key, pod: &Record, status: &Value) -> Result<(), WriteRejection> {
    let phase = match PodHeader::new(pod).phase() {
        Some(PodPhase::Succeeded) => "Succeeded",
        Some(PodPhase::Failed) => "Failed",
        Some(PodPhase::Pending | PodPhase::Running | PodPhase::Unknown) | None => return Ok(()),
    };
    if PodStatus::from_json(status).map_err(malformed)?.phase.as_deref() != Some(phase) {
        return Err(WriteRejection(409, format!("pod {}/{} has ended as {phase}", key.namespace, key.name)));
    }
    Ok(())
}

/// Updates a pod's status from its kubelet's report, keeping the conditions that the kubelet does not own.
fn pod_status(state: &State, node: &str, update: &pb::PodStatus) -> NodeWriteDecision {
    let kind = &*builtin::POD;
    let (key, current) = pod_on_node(state, node, &update.namespace, &update.name, &update.uid)?;
    let mut reported = json!({});
    reported["status"] = parse_object(&update.status_json)?;
    if let Some(Value::Array(conditions)) = reported.pointer_mut("/status/conditions") {
        conditions.retain(is_kubelet_condition);
    }
    if quarantine::contains(current) {
        return Ok(None);
    }

    let _scope = quarantine::suspect(current).enter();
    let pod = record::parse(current)?;
    let mut status = decode_status(kind, &pod, &reported)?;
    check_phase(&key, current, &status)?;

    for field in ["nominatedNodeName", "qosClass"] {
        if let Some(value) = meta::at(&pod, &["status", field]).filter(|value| value.is_string()) {
            meta::set(&mut status, &[field], value.clone());
        }
    }
    // The Node's secondary address was rejected, or both. The rest of the status is still true.
    if unknown_host_address(state, node, current, &status)?.is_some()
        && let Some(Value::Array(addresses)) = status.get_mut("podIPs")
    {
        addresses.truncate(1);
    }
    if unknown_host_address(state, node, current, &status)?.is_some() {
        meta::remove(&mut status, &["podIP"]);
        meta::remove(&mut status, &["podIPs"]);
    }
    Ok(write::report_pod_status(&key, current, pod, status))
}

/// Completes the deletion of a pod whose containers have stopped: deletes it, or leaves it waiting only for its
/// finalizers.
fn pod_gone(state: &State, node: &str, gone: &pb::PodGone, cx: &ReconcileContext) -> NodeWriteDecision {
    let found = pod_on_node(state, node, &gone.namespace, &gone.name, &gone.uid);
    let (key, current) = match found {
        Ok(found) => found,
        // The pod is already deleted, as requested.
        Err(WriteRejection(404, _)) => return Ok(None),
        Err(rejected) => return Err(rejected),
    };
    if current.header.deletion_ms == 0 {
        return Err(WriteRejection(409, format!("{key} is not being deleted")));
    }
    if !current.header.finalizers.is_empty() {
        if quarantine::contains(current) {
            return Ok(None);
        }
        let mut pod = record::parse(current)?;
        meta::set(&mut pod, &["metadata", "deletionGracePeriodSeconds"], 0.into());
        return Ok(write::update(&key, current, &pod, cx));
    }
    Ok(Some(write::remove_key(key.clone()).if_unchanged(&key, current)))
}

/// Returns a pod and its key if it has this UID and is bound to the node.
pub fn pod_on_node<'a>(
    state: &'a State,
    node: &str,
    namespace: &str,
    name: &str,
    uid: &str,
) -> Result<(Key, &'a Record), WriteRejection> {
    let key = PODS.key(namespace, name);
    let current = state.get(&key).ok_or_else(|| WriteRejection(404, format!("{key} not found")))?;
    if PodHeader::new(current).uid_on_node() != uid {
        return Err(WriteRejection(404, format!("{key} is another pod now: it has uid {}", current.header.uid)));
    }
    if current.header.node != node {
        return Err(WriteRejection(403, format!("{key} is not bound to node {node}")));
    }
    Ok((key, current))
}

/// Parses a JSON object sent by a node, rejecting it if it exceeds the object size limit.
pub fn parse_object(json: &[u8]) -> Result<Value, WriteRejection> {
    if json.len() > record::MAX_OBJECT_BYTES {
        return Err(WriteAdmissionError::TooLarge(record::MAX_OBJECT_BYTES).into());
    }
    let value: Value =
        serde_json::from_slice(json).map_err(|error| WriteRejection(400, format!("not JSON: {error}")))?;
    if value.is_object() { Ok(value) } else { Err(WriteRejection(400, "not a JSON object".into())) }
}

/// Returns the rejection of a write that panicked. A kubelet would repeat it for ever after a code of 500 or above.
fn panicked() -> WriteRejection {
    WriteRejection(422, "internal error; see the master's log".into())
}

/// Returns the rejection of a report that does not fit its struct.
fn malformed(error: DecodeError) -> WriteRejection {
    WriteRejection(422, format!("the report {error}"))
}

/// Converts a validation error into a rejection with status 422.
pub fn invalid(error: objects::FieldError) -> WriteRejection {
    WriteRejection(422, format!("{}: {}", error.field, error.message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::{RaftEntryId, StoreTransactionOp};

    fn fixture_state() -> State {
        let mut state = State::default();
        let objects = [
            ("namespaces", json!({"metadata": {"name": "default", "uid": "ns"}})),
            (
                "nodes",
                json!({"metadata": {"name": "n1", "uid": "u1", "labels": {"disk": "ssd"}},
                "spec": {"unschedulable": true}}),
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
            let put =
                record::put(objects::ServedKindSet::builtin().by_resource("", resource).unwrap(), &object).unwrap();
            let applied = state.apply(
                RaftEntryId { term: 1, index: state.revision() + 1 },
                &Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() },
            );
            assert_eq!(applied.outcome.rejection, None, "{resource}");
        }
        state
    }

    fn status(name: &str, uid: &str, status: Value) -> pb::PodStatus {
        pb::PodStatus {
            namespace: "default".into(),
            name: name.into(),
            uid: uid.into(),
            status_json: status.to_string().into_bytes().into(),
        }
    }

    type Admitted = Result<Option<Command>, WriteRejection>;

    fn admit(state: &State, node: (&str, &str), request: &NodeWrite) -> Admitted {
        let services = Services::default();
        let mut cx = services.context(state, jiff::Timestamp::UNIX_EPOCH, 1, Default::default());
        admission::poll_once(admit_request(state, node, request, &mut cx, &services, &mut None, &mut Vec::new()))
            .expect("no webhooks")
    }

    fn pod_status(state: &State, node: &str, status: &pb::PodStatus) -> Admitted {
        admit(state, (node, ""), &NodeWrite::PodStatus(status.clone()))
    }

    fn pod_gone(state: &State, node: &str, gone: &pb::PodGone) -> Admitted {
        admit(state, (node, ""), &NodeWrite::PodGone(gone.clone()))
    }

    fn node_status(state: &State, name: &str, uid: &str, json: &[u8]) -> Admitted {
        admit(state, (name, uid), &NodeWrite::NodeStatus(json.to_vec().into()))
    }

    fn code(decision: Admitted) -> u32 {
        decision.err().map_or(200, |rejected| rejected.0)
    }

    #[test]
    fn node_writes_have_the_same_size_limit_as_all_objects() {
        let state = fixture_state();
        let of = |bytes: usize| json!({"phase": "Running", "message": "x".repeat(bytes)});
        assert_eq!(code(pod_status(&state, "n1", &status("mine", "p1", of(1000)))), 200);
        let large = pod_status(&state, "n1", &status("mine", "p1", of(record::MAX_OBJECT_BYTES)));
        let Err(WriteRejection(code, message)) = large else { panic!("{large:?}") };
        assert_eq!((code, message.as_str()), (413, "Request entity too large: limit is 1572864"));
        let node = json!({"status": {"images": [{"names": ["x".repeat(record::MAX_OBJECT_BYTES)]}]}}).to_string();
        assert_eq!(node_status(&state, "n1", "u1", node.as_bytes()).map_err(|rejected| rejected.0), Err(413));
    }

    #[test]
    fn a_node_writes_only_about_its_own_pods_and_never_backwards() {
        let state = fixture_state();
        let running = json!({"phase": "Running"});
        let cases = [
            ("its own pod", code(pod_status(&state, "n1", &status("mine", "p1", json!({"phase": "Failed"})))), 200),
            ("another node's", code(pod_status(&state, "n2", &status("mine", "p1", running.clone()))), 403),
            ("another uid", code(pod_status(&state, "n1", &status("mine", "old", running.clone()))), 404),
            ("no such pod", code(pod_status(&state, "n1", &status("none", "p1", running.clone()))), 404),
            ("an ended pod", code(pod_status(&state, "n1", &status("ended", "p2", running))), 409),
            (
                "not JSON",
                code(pod_status(
                    &state,
                    "n1",
                    &pb::PodStatus { status_json: bytes::Bytes::from_static(b"{"), ..status("mine", "p1", json!({})) },
                )),
                400,
            ),
            (
                "gone, not being deleted",
                code(pod_gone(
                    &state,
                    "n1",
                    &pb::PodGone { namespace: "default".into(), name: "mine".into(), uid: "p1".into() },
                )),
                409,
            ),
            (
                "gone",
                code(pod_gone(
                    &state,
                    "n1",
                    &pb::PodGone { namespace: "default".into(), name: "going".into(), uid: "p3".into() },
                )),
                200,
            ),
            (
                "gone before",
                code(pod_gone(
                    &state,
                    "n1",
                    &pb::PodGone { namespace: "default".into(), name: "going".into(), uid: "p0".into() },
                )),
                200,
            ),
            ("node of another uid", code(node_status(&state, "n1", "u9", b"{}")), 403),
            ("deleted node", code(node_status(&state, "n9", "u9", b"{}")), 404),
        ];
        for (case, got, want) in cases {
            assert_eq!(got, want, "{case}");
        }
    }

    #[test]
    fn conditions_of_others_and_users_labels_stay() {
        let state = fixture_state();
        let object = |command: Command| match command.ops.into_iter().next().unwrap().kind {
            Some(state::op::OpKind::Put(put)) => record::parse(&record::from_put(put, 1)).expect("readable"),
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
        let pod = object(pod_status(&state, "n1", &status("mine", "p1", reported)).unwrap().unwrap());
        let types: Vec<_> =
            meta::list(&pod, &["status", "conditions"]).iter().map(|c| meta::text(c, &["type"])).collect();
        assert_eq!(types, ["Ready", "DisruptionTarget", "PodScheduled"]);

        let report = json!({
            "metadata": {"labels": {"kubernetes.io/os": "linux", "node-role.kubernetes.io/master": ""}},
            "spec": {"taints": []},
            "status": {"capacity": {"cpu": "2"}},
        });
        let node = object(node_status(&state, "n1", "u1", report.to_string().as_bytes()).unwrap().unwrap());
        assert_eq!(meta::labels(&node).get("disk").map(String::as_str), Some("ssd"));
        assert_eq!(meta::labels(&node).get("kubernetes.io/os").map(String::as_str), Some("linux"));
        assert!(!meta::labels(&node).contains_key("node-role.kubernetes.io/master"));
        assert!(meta::flag(&node, &["spec", "unschedulable"]));
    }
}
