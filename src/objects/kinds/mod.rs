//! The kinds of API objects. To add a built-in kind, add a file in the folder of its API group and an entry in
//! [`builtin`]; routes, discovery, Tables and watches follow from that. [`ServedKindSet`](crate::ServedKindSet) lists
//! the served kinds.
//!
//! [`Kind`] implements the behaviour that all kinds share (metadata, status, generation). Each kind's `KindStrategy`
//! adds its own.

pub(crate) mod admission;
pub mod apps;
pub(crate) mod batch;
pub mod builtin;
pub(crate) mod cluster;
pub(crate) mod core;
pub(crate) mod decode;
mod extensions;
mod horizontalpodautoscaler;
pub(crate) mod networking;
mod rbac;
mod resource;
pub mod reviews;
pub mod scale;
pub(crate) mod served_versions;
pub(crate) mod storage;
mod table;
#[cfg(test)]
mod tests;
pub(crate) mod validation;

use std::collections::BTreeMap;
use std::sync::OnceLock;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::quota::ObjectQuotaUsage;
use crate::schemas::generated::SchemaKey;
use crate::selector::{FieldSelector, LabelSelector};
use crate::{FieldError, FieldErrors, FieldRef, meta, names};
use builtin::BuiltinKind;
use decode::KindCodec;
use extensions::customresource::{self, CustomKindDefinition};

pub use apps::template::workload_fields;
pub use batch::job::job_fields;
pub use cluster::apiservice::{api_service_fields, builtin_group_versions, is_builtin_group};
pub use cluster::lease::lease_fields;
pub use cluster::priorityclass::{SYSTEM as SYSTEM_PRIORITIES, priority_class_fields};
pub use core::event::event_fields;
pub use core::namespace::validate_finalize as validate_namespace_finalize;
pub use core::node::{AWAITING_BOOT, EVICTABLE_SINCE, EVIDENCE, PENALTY, PODS_UNREACHABLE, RESTARTING};
pub use core::node::{SHUTDOWN_MESSAGE, STATUS_LATE_REASON, node_fields, node_ready_status};
pub use core::pod::{PodCells, Role, WAITING_FOR_PREDECESSOR, exempted_pod_fields, pod_fields};
pub use core::pod::{PodReferences, ResourceQuantities, amounts, annotations, pod_amounts, pod_references};
pub use core::secret::secret_fields;
pub use core::service::{service_fields, validate_cluster_ips};
pub use decode::{decode_builtin_type, decode_error_message};
pub use horizontalpodautoscaler::autoscaler_fields;
pub use reviews::VirtualKind;
pub use scale::ScalePaths;
pub use served_versions::NonStorageApiVersion;
pub use storage::volume::{
    ATTACHED, CLOUD_DRIVER, DOCKER_DRIVER, LOCAL_DRIVER, NODE_EXPANSION_NOT_REQUIRED, RECLAIM, SELECTED_NODE,
    VOLUME_CREATED, class as storage_class, disk_in_use,
};
pub use storage::volume::{csi_fields, volume_fields};
pub use storage::volumeattachment::{node_attachments_prefix, volume_attachments_prefix};
pub use table::{human_duration, is_default_class};
pub use validation::address::is_endpoint_address;

/// Keys of the header fields of every object. They are stored, so they never change.
pub mod metadata_fields {
    /// The object's name.
    pub const NAME: &str = "metadata.name";
    /// The object's namespace; absent if the object is cluster-scoped.
    pub const NAMESPACE: &str = "metadata.namespace";
}

/// Values extracted from an object for its record header, keyed by field name. Field selectors and controllers read
/// them without parsing the body.
pub type HeaderFields = BTreeMap<String, String>;

/// The main resource or subresource that an update writes, which determines the fields it may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateTargetSubresource {
    /// The main resource. The update cannot change `status`.
    Main,
    /// The `/status` subresource. The update changes only status and, for a built-in kind, labels, annotations and
    /// finalizers.
    Status,
    /// The `/scale` subresource. The update changes only the desired number of replicas.
    Scale,
    /// The `/approval` subresource of a CertificateSigningRequest. The update changes only `status.conditions`,
    /// labels, annotations and finalizers.
    Approval,
    /// The `/ephemeralcontainers` subresource of a Pod. The update changes only `spec.ephemeralContainers`.
    EphemeralContainers,
    /// The `/resize` subresource of a Pod. The update changes only container resources.
    Resize,
}

impl UpdateTargetSubresource {
    /// Returns whether this update target writes desired state (spec) rather than observed state (status).
    fn writes_spec(self) -> bool {
        matches!(
            self,
            UpdateTargetSubresource::Main
                | UpdateTargetSubresource::Scale
                | UpdateTargetSubresource::EphemeralContainers
                | UpdateTargetSubresource::Resize
        )
    }
}

/// A subresource other than `status` and `scale`, as API discovery lists it.
#[derive(Clone, Copy, Debug)]
pub struct SubresourceDiscoveryInfo<'a> {
    /// Last path segment of the subresource, such as `log`.
    pub name: &'static str,
    /// API verbs that the subresource supports.
    pub verbs: &'static [&'static str],
    /// API group of the subresource's request or response type.
    pub group: &'a str,
    /// API version of the subresource's request or response type.
    pub version: &'a str,
    /// Kind of the subresource's request or response type, such as `Eviction`.
    pub kind: &'a str,
}

/// API verbs of a `proxy` subresource, whose backend accepts any HTTP method.
const PROXY_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];

/// API verbs of subresources that read and update part of an object, such as `status` and `scale`.
pub const UPDATE_SUBRESOURCE_VERBS: &[&str] = &["get", "patch", "update"];

/// The authenticated user who makes an API request.
#[derive(Clone, Copy, Debug)]
pub struct RequestingUser<'a> {
    /// Username of the authenticated user.
    pub name: &'a str,
    /// UID of the authenticated user; may be empty.
    pub uid: &'a str,
    /// Groups that the user belongs to.
    pub groups: &'a [String],
    /// Additional user attributes provided by the authenticator.
    pub extra: &'a BTreeMap<String, Vec<String>>,
}

/// One column of the Table that `kubectl get` prints. Upstream: `metav1.TableColumnDefinition`.
#[derive(Clone, Copy, Debug)]
pub struct TableColumn<'a> {
    /// Column heading, such as `Age`.
    pub name: &'a str,
    /// OpenAPI type of the column's cells: `string`, `integer`, `number`, `boolean` or `date`.
    pub kind: &'a str,
    /// OpenAPI format of the column: `name` for the object's name, otherwise usually empty.
    pub format: &'a str,
    /// Display priority of the column: 0 is always shown, 1 only with `-o wide`.
    pub priority: i32,
    /// Human-readable description of the column.
    pub description: &'a str,
}

/// A resource that the API serves. Its fields drive discovery and routing; its methods default, validate and print its
/// objects.
#[derive(Clone)]
pub struct Kind {
    /// API group, such as `apps`; empty for the core group.
    pub group: String,
    /// API version in which objects are stored, such as `v1`.
    pub version: String,
    /// Kind name, such as `Deployment`.
    pub kind: String,
    /// Plural resource name used in URLs, such as `deployments`.
    pub plural: String,
    /// Singular resource name, such as `deployment`.
    pub singular: String,
    /// Short names that kubectl accepts, such as `deploy`.
    pub short_names: Vec<String>,
    /// Discovery categories that include the resource, such as `all`.
    pub categories: Vec<String>,
    /// Whether objects of this kind belong to a namespace.
    pub namespaced: bool,
    /// Whether the kind has a `/status` subresource.
    pub status: bool,
    /// The fields behind the `/scale` subresource, or `None` if the kind cannot be scaled.
    pub scale: Option<ScalePaths>,
    /// Subresources other than `status` and `scale`, such as a Pod's `log` and `binding`.
    pub subresources: Vec<SubresourceDiscoveryInfo<'static>>,
    /// Fields that field selectors may use in addition to `metadata.name` and `metadata.namespace`.
    pub selectable_fields: Vec<String>,
    /// Whether a PUT to a name that does not exist creates the object. Upstream: `AllowCreateOnUpdate`.
    pub create_on_update: bool,
    /// Whether a PUT must specify a `resourceVersion`. The opposite of upstream's `AllowUnconditionalUpdate`.
    pub requires_resource_version: bool,
    /// Whether DELETE only sets `deletionTimestamp` and waits for the kubelet. True only for Pods.
    pub graceful_deletion: bool,
    /// Whether a DELETE without a propagation policy orphans the object's dependents.
    pub orphans_by_default: bool,
    definition: KindStrategySource,
    /// The result of [`Self::fixed_schema`], which every stage of a write asks for.
    fixed_schema: OnceLock<Option<&'static crate::schema::ProtobufMessageDescriptor>>,
}

/// The origin of a kind's defaulting, validation and printing rules.
#[derive(Clone)]
enum KindStrategySource {
    /// The kind is compiled in.
    Builtin(&'static BuiltinKind),
    /// The kind is a version of a CustomResourceDefinition.
    Custom(CustomKindDefinition),
}

/// The error for a field selector that uses a field by which the kind cannot be selected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("field label not supported: {field}")]
pub struct UnsupportedFieldSelector {
    /// Path of the unsupported field, such as `spec.hostname`.
    pub field: String,
}

/// The kind-specific defaulting, validation and printing functions, like a REST strategy in Kubernetes. They receive
/// objects that have passed [`Kind::decode`].
struct KindStrategy {
    /// The kind's decoder, and the `k8s-openapi` struct that provides its OpenAPI schema.
    typed: KindCodec,
    /// Returns the reasons why a `metadata.name` is invalid. By default, a name must be a DNS subdomain.
    validate_name: fn(&str) -> Vec<String>,
    /// Fills in the default values of absent fields. It must be idempotent.
    default: fn(&mut Value),
    /// Validates the new object and, for an update, the change from the old one, which is the second argument.
    validate: fn(&FieldRef<'_>, Option<&FieldRef<'_>>, &mut FieldErrors),
    /// Validates the change from the old to the new object with rules that depend on the update target.
    validate_update: fn(&FieldRef<'_>, &FieldRef<'_>, UpdateTargetSubresource, &mut FieldErrors),
    /// Returns the warnings for the client that writes the new object. The second argument is the old one.
    warnings: fn(&Value, Option<&Value>) -> Vec<String>,
    /// Sets a new object's initial status and other fields that a client may not choose.
    create: fn(&mut Value),
    /// Whether the object's spec records the requesting user, as in a CertificateSigningRequest.
    records_requester: bool,
    /// Restores the fields that an update must not change. Runs after the steps that all kinds share.
    update: fn(&mut Value, &Value, UpdateTargetSubresource),
    /// Returns whether an update increments `metadata.generation`. `None` for kinds that have no generation.
    generation: Option<fn(&Value, &Value) -> bool>,
    /// Returns the selector of the object's pods, for the `/scale` subresource.
    selector: fn(&Value) -> LabelSelector,
    /// Adds the kind's header fields, which selectors and controllers read without parsing the object.
    fields: fn(&Value, &mut HeaderFields),
    /// Returns the cluster-wide unique values that the object holds, such as `clusterip/10.96.0.7`.
    allocations: fn(&Value) -> Vec<String>,
    /// Adds the object's ResourceQuota usage.
    quota_usage: fn(&Value, &mut ObjectQuotaUsage),
    /// Returns the object's Table cells at the given time, in the order of the kind's `columns`.
    row: fn(&Value, Timestamp) -> Vec<Value>,
}

impl KindStrategy {
    const DEFAULT: KindStrategy = KindStrategy {
        typed: KindCodec::SCHEMALESS,
        validate_name: names::subdomain,
        default: |_| {},
        validate: |_, _, _| {},
        validate_update: |_, _, _, _| {},
        warnings: |_, _| Vec::new(),
        create: |_| {},
        records_requester: false,
        update: |_, _, _| {},
        generation: None,
        selector: |object| LabelSelector::from_stored(object.pointer("/spec/selector").unwrap_or(&Value::Null)),
        fields: |_, _| {},
        allocations: |_| Vec::new(),
        quota_usage: |_, _| {},
        row: table::name_and_created,
    };
}

/// The strategy of the kinds that are defined at run time. Upstream: `customResourceStrategy`.
static CUSTOM_STRATEGY: KindStrategy =
    KindStrategy { warnings: customresource::warnings, generation: Some(content_changed), ..KindStrategy::DEFAULT };

/// Returns whether an update changes anything other than `metadata`.
fn content_changed(new: &Value, old: &Value) -> bool {
    let fields = [new, old].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
    fields.filter(|field| *field != "metadata").any(|field| new.get(field) != old.get(field))
}

/// Returns whether an update changes `spec`, which for most kinds increments the generation.
fn spec_changed(new: &Value, old: &Value) -> bool {
    !meta::semantic_eq(new.get("spec").unwrap_or(&Value::Null), old.get("spec").unwrap_or(&Value::Null))
}

/// Resets `new` to `old`, except for the field at `path` and the `resourceVersion` that the client sent.
fn reset_all_except(path: &[&str], new: &mut Value, old: &Value) {
    let mut kept = old.clone();
    meta::copy(&mut kept, new, path);
    meta::copy(&mut kept, new, &["metadata", "resourceVersion"]);
    *new = kept;
}

impl Kind {
    /// Returns whether the kind was defined at run time. Such a kind supports neither strategic merge patches nor
    /// protobuf.
    pub fn is_custom(&self) -> bool {
        self.builtin().is_none()
    }

    fn builtin(&self) -> Option<&'static BuiltinKind> {
        match self.definition {
            KindStrategySource::Builtin(builtin) => Some(builtin),
            KindStrategySource::Custom(_) => None,
        }
    }

    fn custom(&self) -> Option<&CustomKindDefinition> {
        match &self.definition {
            KindStrategySource::Builtin(_) => None,
            KindStrategySource::Custom(custom) => Some(custom),
        }
    }

    /// Returns whether the kind holds arbitrary JSON outside `metadata`, in which a null differs from an absent field.
    pub fn has_free_form_content(&self) -> bool {
        self.is_custom() || self.resource() == crate::crd::RESOURCE
    }

    fn strategy(&self) -> &'static KindStrategy {
        self.builtin().map_or(&CUSTOM_STRATEGY, |builtin| &builtin.strategy)
    }

    /// Returns the API group and the plural resource name, which together identify the kind.
    pub fn resource(&self) -> (&str, &str) {
        (&self.group, &self.plural)
    }

    /// Returns the kind's `apiVersion`, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Returns the kind name of a list of these objects, such as `PodList`.
    pub fn list_kind(&self) -> String {
        self.custom().map_or_else(|| format!("{}List", self.kind), |custom| custom.list_kind.clone())
    }

    /// Returns the group-qualified resource name used in messages, such as `pods` or `deployments.apps`.
    pub fn qualified_plural(&self) -> String {
        if self.group.is_empty() { self.plural.clone() } else { format!("{}.{}", self.plural, self.group) }
    }

    /// Returns the group-qualified kind name used in messages, such as `Pod` or `Deployment.apps`.
    pub fn qualified_kind(&self) -> String {
        if self.group.is_empty() { self.kind.clone() } else { format!("{}.{}", self.kind, self.group) }
    }

    /// Returns the deprecation warning for clients of this kind, or `None` if it is not deprecated.
    pub fn deprecation(&self) -> Option<String> {
        if let Some(custom) = self.custom() {
            return custom.deprecation();
        }
        let since = Some(self.builtin()?.deprecated).filter(|since| !since.is_empty())?;
        Some(format!("{} {} is deprecated in {since}", self.api_version(), self.kind))
    }

    fn is_workload(&self) -> bool {
        self.builtin().is_some_and(|builtin| builtin.scale || matches!(builtin.plural, "daemonsets" | "jobs"))
    }

    /// Returns whether objects of this kind track `metadata.generation`.
    pub fn has_generation(&self) -> bool {
        self.strategy().generation.is_some()
    }

    /// Decodes an object as Go would: checks the types of its fields, drops unknown ones, and
    /// [normalizes](Self::normalize) the rest. Returns the paths of the unknown fields. A custom object is pruned by
    /// its schema instead.
    ///
    /// # Errors
    /// Returns the path of a value that has the wrong type (HTTP 400).
    pub fn decode(&self, object: &mut Value) -> Result<Vec<String>, FieldError> {
        let unknown = self.decode_configuration(object)?;
        self.normalize(object);
        Ok(unknown)
    }

    /// Decodes the configuration of a server-side apply like [`Self::decode`], but adds and removes no zero values,
    /// because its field manager owns exactly the fields that it has.
    ///
    /// # Errors
    /// Returns the path of a value that has the wrong type.
    pub fn decode_configuration(&self, object: &mut Value) -> Result<Vec<String>, FieldError> {
        let api_version = self.api_version();
        match self.custom() {
            Some(custom) => decode::decode_with(object, &api_version, &self.kind, &|object| custom.decode(object)),
            None => decode::decode_with(object, &api_version, &self.kind, &self.strategy().typed.prune),
        }
    }

    /// Returns the schema by which objects of this kind are normalized, or `None` if they have free-form content.
    pub fn fixed_schema(&self) -> Option<&'static crate::schema::ProtobufMessageDescriptor> {
        *self.fixed_schema.get_or_init(|| {
            if self.has_free_form_content() { None } else { crate::schema::find_kind(&self.api_version(), &self.kind) }
        })
    }

    /// Gives an object the zero values and quantities with which Go encodes it. Unknown fields are kept.
    pub fn normalize(&self, object: &mut Value) {
        if let Some(message) = self.fixed_schema() {
            message.normalize(object, crate::schema::QuantityNormalization::Canonical);
        }
    }

    /// Fills in the same default values as Kubernetes. Idempotent. A custom object is also pruned, because admission
    /// may have added unknown fields.
    pub fn default(&self, object: &mut Value) {
        self.normalize(object);
        (self.strategy().default)(object);
        self.normalize(object);
        self.coerce(object, true);
    }

    /// Returns the warnings for a client that writes `new`. Upstream: `WarningsOnCreate` and `WarningsOnUpdate`.
    pub fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        (self.strategy().warnings)(new, old)
    }

    /// Validates `new` and, for an update, the change from `old`. Returns at most 100 errors.
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        if let Some(custom) = self.custom() {
            return custom.validate(self, new, old, UpdateTargetSubresource::Main).into_vec();
        }
        let mut errors = FieldErrors::default();
        self.validate_object(new, old, &mut errors);
        errors.extend(decode::check_list_objects(new, old));
        errors.into_vec()
    }

    /// Validates an update of the main resource or a subresource. A spec that is unchanged or only scaled is not
    /// validated again, so that a new rule cannot make a stored object unwritable.
    pub fn validate_update(&self, new: &Value, old: &Value, target: UpdateTargetSubresource) -> Vec<FieldError> {
        if let Some(custom) = self.custom() {
            return custom.validate(self, new, Some(old), target).into_vec();
        }
        let mut errors = FieldErrors::default();
        errors.ignore_spec(
            matches!(target, UpdateTargetSubresource::Status | UpdateTargetSubresource::Scale)
                || self.keeps_spec(new, old),
        );
        self.validate_object(new, Some(old), &mut errors);
        errors.ignore_spec(false);
        let new = FieldRef::root(new);
        let old = FieldRef::root(old);
        match target {
            UpdateTargetSubresource::Status => {}
            UpdateTargetSubresource::Scale => self.validate_replicas(&new, &mut errors),
            _ => errors.extend(decode::check_list_objects(new.value, Some(old.value))),
        }
        (self.strategy().validate_update)(&new, &old, target, &mut errors);
        errors.into_vec()
    }

    /// Returns whether an update leaves the spec as it is, apart from zero values that normalization removes.
    fn keeps_spec(&self, new: &Value, old: &Value) -> bool {
        let has_spec_of = |old: &Value| meta::json_eq(&new["spec"], &old["spec"]);
        let is_same_when_normalized = || {
            let mut old = old.clone();
            self.normalize(&mut old);
            has_spec_of(&old)
        };
        has_spec_of(old) || (!spec_changed(new, old) && is_same_when_normalized())
    }

    fn validate_object(&self, new: &Value, old: Option<&Value>, errors: &mut FieldErrors) {
        let new = FieldRef::root(new);
        let old = old.map(FieldRef::root);
        validation::metadata::validate(self, &new, old.as_ref(), errors);
        if self.is_workload() {
            apps::workload::validate(&new, errors);
        }
        (self.strategy().validate)(&new, old.as_ref(), errors);
    }

    /// Prepares an object for creation: sets the generation to 1 and the initial status. The name, UID and creation
    /// time must already be set, because a Job selects its pods by its UID.
    pub fn prepare_create(&self, object: &mut Value) {
        if self.has_generation() {
            meta::set(object, &["metadata", "generation"], 1.into());
        }
        if self.is_custom() && self.status {
            meta::remove(object, &["status"]);
        }
        (self.strategy().create)(object);
        self.normalize(object);
    }

    /// Writes the requesting user into a new object's spec if the kind records it. Call it after
    /// [`Self::prepare_create`].
    pub fn record_requester(&self, object: &mut Value, requester: &RequestingUser<'_>) {
        if !self.strategy().records_requester {
            return;
        }
        meta::set(object, &["spec", "username"], requester.name.into());
        let rest =
            [("uid", json!(requester.uid)), ("groups", json!(requester.groups)), ("extra", json!(requester.extra))];
        for (field, value) in rest.into_iter().filter(|(_, value)| !meta::is_empty(value)) {
            meta::set(object, &["spec", field], value);
        }
    }

    /// Prepares an object for update: restores from `old` every field that the update target may not change, and
    /// updates the generation.
    pub fn prepare_update(&self, new: &mut Value, old: &Value, target: UpdateTargetSubresource) {
        match target {
            UpdateTargetSubresource::Main => self.restore_server_fields(new, old),
            UpdateTargetSubresource::Status | UpdateTargetSubresource::Approval => {
                self.reset_all_except_status(new, old)
            }
            UpdateTargetSubresource::Scale => {
                let replicas = self.replicas(new);
                let version = meta::resource_version(new).to_owned();
                *new = old.clone();
                self.set_replicas(new, replicas);
                meta::set(new, &["metadata", "resourceVersion"], version.into());
            }
            UpdateTargetSubresource::EphemeralContainers => {
                reset_all_except(&["spec", "ephemeralContainers"], new, old)
            }
            UpdateTargetSubresource::Resize => core::pod::keep_all_but_resources(new, old),
        }
        (self.strategy().update)(new, old, target);
        self.normalize(new);
        if let Some(changed) = self.strategy().generation {
            let generation = meta::generation(old) + i64::from(target.writes_spec() && changed(new, old));
            meta::set(new, &["metadata", "generation"], generation.into());
        }
        if !self.has_generation() || meta::generation(new) == 0 {
            meta::copy(new, old, &["metadata", "generation"]);
        }
    }

    /// Restores server-owned metadata and the status from `old`.
    fn restore_server_fields(&self, new: &mut Value, old: &Value) {
        for field in ["name", "namespace", "creationTimestamp", "managedFields"] {
            meta::copy(new, old, &["metadata", field]);
        }
        // Validation rejects an update that introduces these.
        for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
            if meta::at(old, &["metadata", field]).is_some() {
                meta::copy(new, old, &["metadata", field]);
            }
        }
        meta::remove(new, &["metadata", "selfLink"]);
        if meta::uid(new).is_empty() {
            meta::copy(new, old, &["metadata", "uid"]);
        }
        if self.status {
            meta::copy(new, old, &["status"]);
        }
    }

    fn reset_all_except_status(&self, new: &mut Value, old: &Value) {
        let mut kept = old.clone();
        meta::copy(&mut kept, new, &["status"]);
        meta::copy(&mut kept, new, &["metadata", "resourceVersion"]);
        if !self.is_custom() {
            for field in ["labels", "annotations", "finalizers"] {
                meta::copy(&mut kept, new, &["metadata", field]);
            }
        }
        let uid = meta::uid(new);
        if !uid.is_empty() {
            meta::set(&mut kept, &["metadata", "uid"], uid.into());
        }
        *new = kept;
    }

    /// Sets the deletion timestamp and grace period. The first call increments the generation, like a spec change.
    pub fn mark_deleted(&self, object: &mut Value, now: Timestamp, grace_seconds: Option<i64>) {
        if self.resource() == crate::crd::RESOURCE {
            return crate::registry::mark_definition_deleted(object, now);
        }
        if !meta::is_deleting(object) && self.has_generation() {
            let generation = meta::generation(object) + 1;
            meta::set(object, &["metadata", "generation"], generation.into());
        }
        let grace = grace_seconds.unwrap_or(0).max(0);
        let end = now.checked_add(jiff::SignedDuration::from_secs(grace)).unwrap_or(now);
        meta::set(object, &["metadata", "deletionTimestamp"], meta::format_time(end).into());
        if self.resource() != ("", "namespaces") {
            meta::set(object, &["metadata", "deletionGracePeriodSeconds"], grace.into());
        }
    }

    /// Returns whether the kind supports the `deletecollection` verb. Namespaces do not.
    pub fn supports_delete_collection(&self) -> bool {
        self.resource() != ("", "namespaces")
    }

    /// Extracts the header fields that selectors and controllers read without parsing the body: `metadata.name`,
    /// `metadata.namespace` and kind-specific ones.
    pub fn fields(&self, object: &Value) -> HeaderFields {
        let mut fields = HeaderFields::new();
        fields.insert(metadata_fields::NAME.to_owned(), meta::name(object).to_owned());
        if self.namespaced {
            fields.insert(metadata_fields::NAMESPACE.to_owned(), meta::namespace(object).to_owned());
        }
        (self.strategy().fields)(object, &mut fields);
        if self.is_workload() {
            apps::workload::fields(object, &mut fields);
        }
        fields
    }

    /// Returns the cluster-wide unique values that the object holds, such as `clusterip/10.96.0.7`.
    pub fn allocations(&self, object: &Value) -> Vec<String> {
        (self.strategy().allocations)(object)
    }

    /// Returns the object's ResourceQuota usage, not including its object count.
    pub fn quota_usage(&self, object: &Value) -> ObjectQuotaUsage {
        let mut uses = ObjectQuotaUsage::default();
        (self.strategy().quota_usage)(object, &mut uses);
        uses
    }

    /// Validates that a field selector uses only fields that this kind supports.
    ///
    /// # Errors
    /// Returns the first field that is not supported.
    pub fn check_field_selector(&self, selector: &FieldSelector) -> Result<(), UnsupportedFieldSelector> {
        for term in &selector.terms {
            let known = term.field == "metadata.name"
                || (term.field == "metadata.namespace" && self.is_selectable_by_namespace())
                || self.selectable_fields.contains(&term.field);
            if !known {
                return Err(UnsupportedFieldSelector { field: term.field.clone() });
            }
        }
        Ok(())
    }

    /// Returns whether a field selector may name `metadata.namespace`. Most cluster-scoped kinds allow it too.
    fn is_selectable_by_namespace(&self) -> bool {
        self.is_custom()
            || !matches!(self.plural.as_str(), "nodes" | "namespaces" | "certificatesigningrequests" | "resourceslices")
    }

    /// Returns whether a DELETE that removes an object responds with the object instead of a Status. Upstream:
    /// `ReturnDeletedObject`.
    pub fn returns_deleted_object(&self) -> bool {
        match self.resource() {
            ("", "namespaces" | "persistentvolumeclaims" | "persistentvolumes" | "pods" | "podtemplates") => true,
            ("", "resourcequotas" | "serviceaccounts" | "services") | ("resource.k8s.io", _) => true,
            ("storage.k8s.io", plural) => plural != "csistoragecapacities",
            _ => false,
        }
    }

    /// Returns the column definitions of the kind's Table output.
    pub fn columns(&self) -> Vec<TableColumn<'_>> {
        match self.custom().and_then(CustomKindDefinition::columns) {
            Some(columns) => std::iter::once(table::NAME).chain(columns.definitions()).collect(),
            None => self.builtin().map_or(table::NAME_AND_CREATED, |builtin| builtin.columns).to_vec(),
        }
    }

    /// Returns false if [`row`](Self::row) certainly does not read `metadata.managedFields`.
    pub fn may_print_managed_fields(&self) -> bool {
        self.custom().and_then(CustomKindDefinition::columns).is_some_and(|columns| columns.may_read_managed_fields())
    }

    /// Returns the Table cells of one object, in the order of [`columns`](Self::columns).
    pub fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        match self.custom().and_then(CustomKindDefinition::columns) {
            Some(columns) => columns.row(object, now),
            None => (self.strategy().row)(object, now),
        }
    }

    pub(crate) fn check_name(&self, name: &str) -> Vec<String> {
        (self.strategy().validate_name)(name)
    }

    /// Returns the key of the kind's generated OpenAPI schema, if there is one.
    pub(crate) fn schema_key(&self) -> Option<SchemaKey> {
        self.strategy().typed.schema
    }
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.qualified_plural())
    }
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.resource() == other.resource()
    }
}
