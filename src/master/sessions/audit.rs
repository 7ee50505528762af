//! Writes the objects that a node reads and writes within a gRPC call to the audit log, each as if it were a request of
//! the Kubernetes API.
//!
//! **Invariant:** what neither changes nor delivers an object writes no event, so heartbeats add nothing to the log.

use std::sync::Arc;

use apiserver::filters::audit::{AuditRequestInfo, PendingAuditEvent};
use apiserver::{AuditBackend, Current};
use control::auth::authorizer::UserIdentity;
use control::images::WORKLOAD_IMAGES;
use jiff::Timestamp;
use objects::ServedKindSet;
use rpc::pb::write::Write;
use state::op::OpKind;
use state::resource::{CLAIMS, CSI_NODES, EVENTS, PODS, SECRETS, VOLUMES};
use state::{Command, CommandOutcome, CommandRejection, Key};

use super::{SessionManager, WriteClass, WriteRejection};

/// Maximum number of Secrets in one update of the network feed that get an event each.
const MAX_NAMED_SECRETS: usize = 16;

/// Creates the audit events of one gRPC call, each in the log that is then in effect. The default creates none.
#[derive(Clone, Default)]
pub(crate) struct CallAuditor(Option<Arc<Call>>);

struct Call {
    backends: Current<Option<Arc<dyn AuditBackend>>>,
    request: AuditRequestInfo,
    user: UserIdentity,
}

/// A call, and the audit log that is in effect.
struct AuditedCall<'a> {
    call: &'a Call,
    backend: Arc<dyn AuditBackend>,
}

impl AuditedCall<'_> {
    fn begin(&self, verb: &str) -> PendingAuditEvent {
        let id = uuid::Uuid::new_v4().to_string();
        let event =
            PendingAuditEvent::new(self.backend.clone(), Arc::new(Timestamp::now), id, &self.call.request, verb);
        event.context().set_user(&self.call.user);
        event
    }

    fn begin_object(&self, verb: &str, key: &Key, subresource: &str) -> PendingAuditEvent {
        let kind = ServedKindSet::builtin().by_resource(&key.group, &key.resource);
        let event = self.begin(verb);
        event.context().set_decision(true, "");
        event.context().set_object(&[
            ("resource", key.resource.as_str()),
            ("apiVersion", kind.map_or("", |kind| kind.version.as_str())),
            ("namespace", key.namespace.as_str()),
            ("name", key.name.as_str()),
            ("apiGroup", key.group.as_str()),
            ("subresource", subresource),
        ]);
        event
    }
}

impl CallAuditor {
    /// Creates the auditor of a call by `user`.
    pub fn new(
        backends: Current<Option<Arc<dyn AuditBackend>>>,
        request: AuditRequestInfo,
        user: UserIdentity,
    ) -> Self {
        Self(Some(Arc::new(Call { backends, request, user })))
    }

    fn audited(&self) -> Option<AuditedCall<'_>> {
        let call = self.0.as_deref()?;
        Some(AuditedCall { call, backend: (call.backends)()? })
    }

    /// Begins the event of the call itself, unless there is no audit log.
    pub fn begin(&self) -> Option<PendingAuditEvent> {
        Some(self.audited()?.begin("post"))
    }

    /// Records that these objects are about to be sent to the caller.
    pub fn record_reads(&self, keys: impl IntoIterator<Item = Key>) {
        let Some(call) = self.audited() else { return };
        for key in keys {
            call.begin_object("get", &key, "").context().set_status(200);
        }
    }

    /// Like [`Self::record_reads`], for the Secrets in an update of the network feed. Every node gets all of them, so
    /// many become one `list`: the events of a connection must not grow with the cluster.
    pub fn record_route_secrets(&self, keys: impl Iterator<Item = Key>) {
        let Some(call) = self.audited() else { return };
        let keys = Vec::from_iter(keys.take(MAX_NAMED_SECRETS + 1));
        if keys.len() > MAX_NAMED_SECRETS {
            call.begin_object("list", &Key::new("", SECRETS.name, "", ""), "").context().set_status(200);
        } else {
            self.record_reads(keys);
        }
    }

    /// Records a write of `node` that was rejected before its proposal, with the `annotations` of its admission.
    pub(super) fn record_rejection(
        &self,
        node: &str,
        write: &Write,
        WriteRejection(code, message): &WriteRejection,
        annotations: &[(String, String)],
    ) {
        let Some(call) = self.audited() else { return };
        let (verb, key) = target(node, write);
        let event = call.begin_object(verb, &key, subresource(write));
        annotate(&event, annotations);
        event.context().set_decision(*code != 403, "");
        event.context().set_failure(u16::try_from(*code).unwrap_or(500), "", message);
    }
}

impl SessionManager {
    /// Returns a handle whose reads and writes are audited as those of the caller of `request`.
    pub(crate) fn for_call<T>(&self, request: &tonic::Request<T>) -> Self {
        Self(self.0.clone(), request.extensions().get::<CallAuditor>().cloned().unwrap_or_default())
    }

    /// Returns the auditor of the call that this handle belongs to.
    pub(crate) fn auditor(&self) -> &CallAuditor {
        &self.1
    }

    /// Proposes a command, and audits each object that it writes, also if this future is dropped meanwhile. Each event
    /// gets the `annotations` of the command's admission.
    pub(super) async fn propose(
        &self,
        command: Command,
        subresource: &str,
        annotations: &[(String, String)],
    ) -> Result<CommandOutcome, replica::Error> {
        let events = self.begin_writes(&command, subresource);
        for (event, _) in &events {
            annotate(event, annotations);
        }
        let result = self.replica().propose(command).await;

        for (event, success) in events {
            match failure_code(&result) {
                Some(code) => event.context().set_failure(code, "", ""),
                None => event.context().set_status(success),
            }
        }
        result
    }

    /// Returns an event for each object of a command, with the status code of a success.
    fn begin_writes(&self, command: &Command, subresource: &str) -> Vec<(PendingAuditEvent, u16)> {
        let Some(call) = self.auditor().audited() else { return Vec::new() };
        let state = self.state();
        let mut events = Vec::new();
        for op in &command.ops {
            events.push(match &op.kind {
                Some(OpKind::Put(put)) if state.get(&put.key).is_some() => {
                    (call.begin_object("update", &put.key, subresource), 200)
                }
                Some(OpKind::Put(put)) => (call.begin_object("create", &put.key, ""), 201),
                Some(OpKind::Delete(key)) => (call.begin_object("delete", key, ""), 200),
                _ => continue,
            });
        }
        events
    }
}

fn annotate(event: &PendingAuditEvent, annotations: &[(String, String)]) {
    for (key, value) in annotations {
        event.context().annotate(key, value);
    }
}

/// Returns the HTTP status code of a proposal that has failed.
fn failure_code(result: &Result<CommandOutcome, replica::Error>) -> Option<u16> {
    match result {
        Ok(outcome) => outcome.rejection.as_ref().map(|rejection| match rejection {
            CommandRejection::NotFound(_) | CommandRejection::NamespaceMissing(_) => 404,
            CommandRejection::StoreFull(_) => 507,
            _ => 409,
        }),
        Err(replica::Error::TooLarge(_)) => Some(413),
        Err(replica::Error::Unknown(_)) => Some(504),
        Err(_) => Some(503),
    }
}

/// Returns the subresource to which a kubelet of Kubernetes would send a write.
pub(super) fn subresource(write: &Write) -> &'static str {
    match write {
        Write::NodeStatus(_) | Write::VolumesInUse(_) | Write::PodStatus(_) | Write::ClaimExpansion(_) => "status",
        _ => "",
    }
}

/// Returns the verb and the object that a write of `node` asks for. The name is empty if the request does not state it.
fn target(node: &str, write: &Write) -> (&'static str, Key) {
    match write {
        Write::NodeStatus(_) | Write::VolumesInUse(_) => ("update", Key::node(node)),
        Write::CsiDrivers(_) => ("update", CSI_NODES.key("", node)),
        Write::PodStatus(pod) => ("update", PODS.key(&pod.namespace, &pod.name)),
        Write::PodGone(pod) => ("delete", PODS.key(&pod.namespace, &pod.name)),
        Write::Mirror(pod) if pod.pod_json.is_empty() => ("delete", PODS.key(&pod.namespace, &pod.name)),
        Write::Mirror(pod) => ("create", PODS.key(&pod.namespace, &pod.name)),
        Write::ClaimExpansion(claim) => ("update", CLAIMS.key(&claim.namespace, &claim.name)),
        Write::VolumeCreated(volume) => ("update", VOLUMES.key("", &volume.name)),
        Write::VolumeGone(_) => ("delete", VOLUMES.key("", "")),
        Write::SpareCopy(copy) => ("update", WORKLOAD_IMAGES.key("", &copy.workload)),
        Write::StrayPods(_) => ("update", super::reports::key("")),
        Write::VolumeFolders(_) => ("update", super::volume_folders::key("")),
        Write::Event(_) => ("create", EVENTS.key(WriteClass::for_write(write).namespace(), "")),
    }
}
