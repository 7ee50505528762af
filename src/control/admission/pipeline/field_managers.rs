//! Records the control plane and the kubelets in `managedFields`, under the names of their Kubernetes counterparts.
//!
//! Controllers read objects without `managedFields` and never edit them. The entries are derived here, from the
//! difference between the stored object and the one that replaces it.
//!
//! **Invariant:** recording a manager never rejects a write. If the entries do not fit, they stay as they were.

use bytes::Bytes;
use objects::Kind;
use objects::apply::{DetachedManagedFields, FieldManagerContext, ManagedFieldsOperation};
use objects::schema::ProtobufFieldType;
use serde_json::Value;
use state::resource::PODS;
use state::{Key, PutObjectOp, Record, Resource};

use crate::ReconcileContext;
use crate::object::record::{self, MAX_OBJECT_BYTES};
use crate::object::write::ObjectWriteCategory;
use crate::object::{encryption, private, resource_of};

/// The field manager of the API server's own controllers, and the component name of its writes.
pub const API_SERVER: &str = "kube-apiserver";
/// The field manager of most controllers.
pub const CONTROLLER_MANAGER: &str = "kube-controller-manager";
/// The field manager of nodes, and the component name of what a master writes for them.
pub const KUBELET: &str = "kubelet";

/// Maximum size of a new object with its entries, in bytes. The rest is left for its status.
const MAX_CREATED_BYTES: usize = MAX_OBJECT_BYTES / 2;

/// The identity of a writer in `managedFields`.
#[derive(Clone, Copy, Debug)]
pub(super) struct FieldManager {
    name: &'static str,
    operation: ManagedFieldsOperation,
}

impl FieldManager {
    /// Returns the manager that makes a component's write of `key` in Kubernetes 1.34.
    pub fn of(component: &str, key: &Key) -> Self {
        use ManagedFieldsOperation::{Apply, Update};

        let (name, operation) = match component {
            KUBELET => (KUBELET, Update),
            "default-scheduler" => ("kube-scheduler", Update),
            "cloud-controller" => ("cloud-controller-manager", Update),
            "clusterrole-aggregation" => ("clusterrole-aggregation-controller", Apply),
            "validatingadmissionpolicy-status" => ("validatingadmissionpolicy-status", Apply),
            "bootstrap" if key.resource == "configmaps" => (CONTROLLER_MANAGER, Update),
            API_SERVER
            | "apiservice-availability"
            | "apiservice-registration"
            | "bootstrap"
            | "custom-resource-definition"
            | "extension-apiserver-authentication"
            | "rbac-defaults"
            | "service-addresses" => (API_SERVER, Update),
            _ => (CONTROLLER_MANAGER, Update),
        };
        Self { name, operation }
    }

    /// Applies the defaults to a new object, and returns its encoded entries. It precedes admission, whose additions
    /// belong to nobody.
    pub fn created(self, kind: &Kind, object: &mut Value, cx: &ReconcileContext) -> Option<Bytes> {
        kind.default(object);

        let write = FieldManagerContext::new(kind, self.name, "", cx.now);
        let mut entries = DetachedManagedFields::default();
        entries.track_server_write(None, object, &write, self.operation);
        record::encode_managed_fields(&entries).ok()
    }

    /// Makes this manager the owner of the fields in which `put` differs from `stored`. As in Kubernetes, an object
    /// without entries gets none before its first server-side apply.
    pub fn update(
        self,
        kind: &Kind,
        purpose: &ObjectWriteCategory,
        stored: &Record,
        put: &mut PutObjectOp,
        cx: &ReconcileContext,
    ) {
        if stored.managed_fields.is_empty() {
            return;
        }

        // The writer has parsed the same record, and a damaged one is reported there.
        let parse = || changed_statuses(stored, put).or_else(|| whole_objects(stored, put, cx));
        let reported = reported_statuses(kind, purpose);
        let parsed = if reported.is_none() { parse() } else { None };
        let Some((old, new)) = parsed.as_ref().map(|(old, new)| (old, new)).or(reported) else { return };
        let Some(mut entries) = DetachedManagedFields::decode(&stored.managed_fields) else { return };

        let kind = cx.kinds.version_of(kind, new);
        let write = FieldManagerContext::new(kind, self.name, purpose.subresource(), cx.now);
        entries.track_server_write(Some(old), new, &write, self.operation);
        if let Ok(entries) = record::encode_managed_fields(&entries)
            && put.body.len() + entries.len() <= MAX_OBJECT_BYTES
        {
            put.managed_fields = entries;
        }
    }
}

/// Gives a new object the entries of [`FieldManager::created`], if they fit.
pub(super) fn set_initial(put: &mut PutObjectOp, entries: Option<Bytes>) {
    let entries = entries.unwrap_or_default();
    let fits = put.body.len() + entries.len() <= MAX_CREATED_BYTES;
    put.managed_fields = if fits { entries } else { Bytes::new() };
}

/// Returns the old and the new excerpt of a kubelet's report on a pod, if the status is stored exactly as reported.
fn reported_statuses<'a>(kind: &Kind, purpose: &'a ObjectWriteCategory) -> Option<(&'a Value, &'a Value)> {
    let ObjectWriteCategory::NodeReport { excerpt, old: Some(old), .. } = purpose else { return None };
    let ProtobufFieldType::Message(schema) = kind.fixed_schema()?.json_field("status")?.kind else { return None };
    let is_exact = resource_of(kind) == PODS
        && [old, excerpt].iter().all(|pod| pod["status"].is_object())
        && schema.descriptor().is_normalized(&excerpt["status"]);
    is_exact.then_some((old, excerpt))
}

/// Returns both objects from their `status` member on, if they are equal up to there. Most writes are of this kind.
fn changed_statuses(stored: &Record, put: &PutObjectOp) -> Option<(Value, Value)> {
    let start = std::str::from_utf8(&put.body).ok()?.rfind(",\"status\":{")? + 1;
    let (common, new) = put.body.split_at(start);
    let old = stored.body.strip_prefix(common)?;

    // A nested member of that name is followed by too many closing brackets, so it does not parse.
    let parse = |members: &[u8]| serde_json::from_slice(&[b"{", members].concat()).ok();
    parse(old).zip(parse(new))
}

/// Returns both objects as a client sees them.
fn whole_objects(stored: &Record, put: &PutObjectOp, cx: &ReconcileContext) -> Option<(Value, Value)> {
    let parse = |version: &Record| {
        let plaintext = encryption::decrypt_record(version, cx.encryptor.as_deref()).ok()?;
        let mut object = record::parse_or_skip(&plaintext)?;
        private::remove(Resource::of(&put.key), &mut object);
        Some(object)
    };
    parse(stored).zip(parse(&record::from_put(put.clone(), stored.revision)))
}
