//! One request as admission webhooks and policies see it, and the rules for accepting an object that they mutated.
//!
//! **Invariant:** a mutated object is decoded and defaulted like a client's, and keeps its name, namespace and UID.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use objects::cel::{Activation, AuthorizationCheck, CelValue};
use objects::typed::DecodeError;
use objects::{Kind, ServedKindSet, meta};
use serde_json::{Value, json};
use state::resource::NAMESPACES;
use state::{Key, State};

use super::GroupVersion;
use super::versions::{EquivalentVersionConverter, decode_error};
use crate::Services;
use crate::admission::{AdmissionError, AdmissionOperation, AdmissionOutput, AdmissionStatus};
use crate::auth::authorizer::{RequestAuthorizer, UserIdentity};
use crate::backend::Flow;
use crate::object::{json, record, resource_of, write};

/// Maximum size to which mutations may grow an object before it is validated, in bytes. It is that of a request body.
const MAX_MUTATED_OBJECT_BYTES: u64 = 3 << 20;
const NAMESPACE_MISMATCH: &str =
    "the namespace of the provided object does not match the namespace sent on the request";
/// The metadata that only the server sets. A mutation of it is discarded.
const SERVER_FIELDS: [&str; 5] =
    ["creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation", "resourceVersion"];

/// The resource and operation of a request, which is all that is needed to rule out most webhooks and policies.
#[derive(Clone, Copy)]
pub struct AdmissionTarget<'a> {
    /// The kind of the addressed resource, in the version in which the write path holds its objects.
    pub kind: &'a Kind,
    /// The addressed subresource, such as `status` or `exec`. Empty for the main resource.
    pub subresource: &'a str,
    /// The operation on the resource or subresource.
    pub operation: AdmissionOperation,
}

/// The parts of an API request that only webhooks and policies see. The default stands for the control plane's writes.
#[derive(Clone, Debug, Default)]
pub struct AdmissionRequestOptions {
    /// The API version in the request's URL. `None` stands for the version of the target's kind.
    pub version: Option<GroupVersion>,
    /// Whether the request is only checked and not persisted.
    pub dry_run: bool,
    /// The fields of the request's `CreateOptions`, `UpdateOptions` or `DeleteOptions`, other than `dryRun`.
    pub fields: serde_json::Map<String, Value>,
}

/// The objects of a request, and the name and namespace that it addresses.
#[derive(Debug, Default)]
pub struct DynamicAdmissionSubject {
    /// The name of the addressed object.
    pub name: String,
    /// The namespace of the addressed object; empty if it is cluster-scoped.
    pub namespace: String,
    /// The new object, or the body or options of a subresource. `None` for a deletion.
    pub object: Option<Value>,
    /// The stored object. `None` unless the request is an update or a deletion.
    pub old_object: Option<Value>,
}

/// A request in the API version that a webhook or policy matched. Upstream: `admission.VersionedAttributes`.
#[derive(Debug)]
pub struct VersionedAdmissionAttributes {
    /// The new object, or null for a deletion.
    pub object: Value,
    /// The stored object, or null unless the request is an update or a deletion.
    pub old_object: Value,
    /// The `AdmissionRequest` without its `uid`, `object` and `oldObject`.
    pub request: Value,
    cel_values: OnceLock<[CelValue; 3]>,
}

impl VersionedAdmissionAttributes {
    /// Binds the CEL variables `object`, `oldObject` and `request`, which are converted once for all expressions.
    pub fn bind<'a>(&self, activation: Activation<'a>) -> Activation<'a> {
        let convert = || [&self.object, &self.old_object, &self.request].map(CelValue::from_json);
        let [object, old_object, request] = self.cel_values.get_or_init(convert).clone();
        activation.bind("object", object).bind("oldObject", old_object).bind("request", request)
    }
}

/// One request on its way through the admission policies and webhooks. Upstream: `admission.Attributes`.
pub struct DynamicAdmissionRequest<'a> {
    /// The resource, subresource and operation of the request.
    pub target: AdmissionTarget<'a>,
    /// The user who makes the request.
    pub user: &'a UserIdentity,
    /// The state that the request is admitted against.
    pub state: &'a State,
    /// The kinds that are served in that state.
    pub kinds: Arc<ServedKindSet>,
    /// The services, which hold the clients for webhooks.
    pub services: &'a Services,
    /// The name of the addressed object.
    pub name: String,
    /// The namespace of the addressed object. For a Namespace it is its name, as in Kubernetes.
    pub namespace: String,
    /// The warnings and audit annotations of the policies and webhooks that have run.
    pub diagnostics: AdmissionOutput,
    /// The source of the UIDs of AdmissionReviews.
    pub(super) seed: u64,
    requested_version: GroupVersion,
    options: AdmissionRequestOptions,
    object: Option<Value>,
    old_object: Option<Value>,
    versioned: BTreeMap<GroupVersion, Arc<VersionedAdmissionAttributes>>,
    /// The number of times that the object has changed.
    changes: usize,
    /// The value of `changes` after each policy or webhook that asks for reinvocation was last invoked.
    invocations: BTreeMap<String, usize>,
    is_reinvocation: bool,
}

impl<'a> DynamicAdmissionRequest<'a> {
    /// Starts a request of `user`. `seed` is a random number for the UIDs of its AdmissionReviews.
    pub fn new(
        target: AdmissionTarget<'a>,
        subject: DynamicAdmissionSubject,
        options: AdmissionRequestOptions,
        user: &'a UserIdentity,
        (state, services, seed): (&'a State, &'a Services, u64),
    ) -> Self {
        let DynamicAdmissionSubject { name, namespace, object, old_object } = subject;
        let kind = target.kind;
        let mut request = Self {
            target,
            user,
            state,
            kinds: services.kind_registry.kinds(state),
            services,
            namespace: if resource_of(kind) == NAMESPACES { name.clone() } else { namespace },
            name,
            diagnostics: AdmissionOutput::default(),
            seed,
            requested_version: options.version.clone().unwrap_or_else(|| GroupVersion::new(&kind.group, &kind.version)),
            options,
            object: None,
            old_object: None,
            versioned: BTreeMap::new(),
            changes: 0,
            invocations: BTreeMap::new(),
            is_reinvocation: false,
        };
        request.object = object.map(|object| request.with_type(object));
        request.old_object = old_object.map(|object| request.with_type(object));
        request
    }

    /// Returns the new object in the version of the target's kind, or `None` for a deletion.
    pub fn object(&self) -> Option<&Value> {
        self.object.as_ref()
    }

    /// Returns the stored object in the version of the target's kind, or `None` if the request has none.
    pub fn old_object(&self) -> Option<&Value> {
        self.old_object.as_ref()
    }

    /// Returns whether the object is not of the target's kind, but for example a Scale, Binding or PodExecOptions.
    pub fn is_subresource_object(&self) -> bool {
        self.subresource_type().is_some()
    }

    /// Returns the API version in the request's URL.
    pub fn requested_version(&self) -> &GroupVersion {
        &self.requested_version
    }

    /// Parses the Namespace of the addressed object. Returns `None` if the object is cluster-scoped.
    ///
    /// # Errors
    /// Fails if the Namespace is unreadable.
    pub fn namespace_object(&self) -> Result<Option<Value>, DecodeError> {
        if !self.target.kind.namespaced {
            return Ok(None);
        }
        self.state.get(&Key::namespace(&self.namespace)).map(|stored| record::parse(stored)).transpose()
    }

    /// Returns the authorizer behind the CEL variable `authorizer`.
    pub fn authorizer(&self) -> &RequestAuthorizer {
        &self.services.dynamic_admission.authorizer
    }

    /// Returns the check from which the CEL variable `authorizer.requestResource` starts.
    pub fn request_resource(&self) -> AuthorizationCheck {
        AuthorizationCheck {
            group: self.requested_version.group.clone(),
            resource: self.target.kind.plural.clone(),
            subresource: self.target.subresource.to_owned(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            ..AuthorizationCheck::default()
        }
    }

    /// Returns the request in one of the versions of its resource. The result is shared until the object changes.
    ///
    /// # Errors
    /// Fails if a conversion webhook fails.
    pub async fn versioned(
        &mut self,
        version: &GroupVersion,
    ) -> Result<Arc<VersionedAdmissionAttributes>, AdmissionError> {
        if let Some(known) = self.versioned.get(version) {
            return Ok(known.clone());
        }
        let mut objects = Vec::from_iter(self.object.iter().chain(&self.old_object).cloned());
        if !self.is_subresource_object() {
            self.converter().convert_to(version, &mut objects).await?;
        }
        let old_object = self.old_object.as_ref().and_then(|_| objects.pop()).unwrap_or_default();
        let object = objects.pop().unwrap_or_default();
        let request = self.request_json(version);
        let attributes =
            Arc::new(VersionedAdmissionAttributes { object, old_object, request, cel_values: OnceLock::new() });
        self.versioned.insert(version.clone(), attributes.clone());
        Ok(attributes)
    }

    /// Takes over a mutated object of the given version, and returns whether it differs from the current one.
    ///
    /// # Errors
    /// Fails if the object is too large, cannot be decoded or converted, or has another identity.
    pub async fn set_object(&mut self, version: &GroupVersion, mut mutated: Value) -> Result<bool, AdmissionError> {
        if write::json_bytes(&mutated) > MAX_MUTATED_OBJECT_BYTES {
            let message = format!("Request entity too large: limit is {MAX_MUTATED_OBJECT_BYTES}");
            return Err(AdmissionStatus::error(413, "RequestEntityTooLarge", message));
        }
        if self.is_subresource_object() {
            mutated = self.decode_subresource_object(mutated)?;
        } else {
            self.converter().decode_from(version, &mut mutated).await?;
            self.target.kind.default(&mut mutated);
        }
        let Some(current) = &self.object else { return Ok(false) };
        self.keep_identity(&mut mutated, current)?;
        Ok(self.replace_object(mutated))
    }

    /// Returns whether a mutating policy or webhook runs in this pass. All do in the first pass. In the second, only
    /// those do that were recorded with [`Self::record_invocation`] before another one changed the object.
    pub fn should_invoke(&self, id: &str) -> bool {
        !self.is_reinvocation || self.invocations.get(id).is_some_and(|changes| *changes < self.changes)
    }

    /// Records that a policy or webhook with `reinvocationPolicy: IfNeeded` has seen or produced the current object.
    pub fn record_invocation(&mut self, id: &str) {
        self.invocations.insert(id.to_owned(), self.changes);
    }

    /// Replaces the object with one that a built-in stage has produced, and returns whether it differs.
    pub(crate) fn replace_object(&mut self, object: Value) -> bool {
        let object = Some(self.with_type(object));
        if object == self.object {
            return false;
        }
        self.object = object;
        self.changes += 1;
        self.versioned.clear();
        true
    }

    /// Returns whether the request came through the API server, and not from the control plane or a node's session.
    pub(super) fn is_api_request(&self) -> bool {
        self.options.version.is_some()
    }

    /// Returns the flow to which the request's calls of webhooks are charged.
    pub(super) fn flow(&self) -> Flow {
        let namespace = if self.target.kind.namespaced { self.namespace.as_str() } else { "" };
        if self.is_api_request() {
            Flow::of_user(self.user, namespace)
        } else {
            Flow::of_control_plane(namespace, &self.target.kind.plural)
        }
    }

    pub(super) fn changes(&self) -> usize {
        self.changes
    }

    pub(super) fn begin_reinvocation(&mut self) {
        self.is_reinvocation = true;
    }

    /// Returns the number of the current mutating pass, which is 0 or 1.
    pub(super) fn round(&self) -> u8 {
        self.is_reinvocation.into()
    }

    pub(super) fn converter(&self) -> EquivalentVersionConverter<'_> {
        EquivalentVersionConverter {
            kind: self.target.kind,
            kinds: &self.kinds,
            services: self.services,
            flow: self.flow(),
        }
    }

    /// Returns the group version and kind of the object if the subresource has a kind of its own.
    fn subresource_type(&self) -> Option<(GroupVersion, &'a str)> {
        let AdmissionTarget { kind, subresource, .. } = self.target;
        if subresource == "scale" {
            return Some((GroupVersion::new("autoscaling", "v1"), "Scale"));
        }
        let own = kind.subresources.iter().find(|one| one.name == subresource && one.kind != kind.kind)?;
        Some((GroupVersion::new(own.group, own.version), own.kind))
    }

    /// Sets `apiVersion` and `kind`, which the objects that controllers build may lack.
    fn with_type(&self, mut object: Value) -> Value {
        let (api_version, kind) = match self.subresource_type() {
            Some((version, kind)) => (version.api_version(), kind),
            None => (self.target.kind.api_version(), self.target.kind.kind.as_str()),
        };
        json::set(&mut object, "apiVersion", api_version.into());
        json::set(&mut object, "kind", kind.into());
        object
    }

    /// Checks the types of the fields that the handlers of subresources rely on. They validate the rest.
    fn decode_subresource_object(&self, mut object: Value) -> Result<Value, AdmissionError> {
        let replicas = json::at(&object, "spec.replicas");
        if !object.is_object() || !(replicas.is_null() || replicas.is_i64()) {
            return Err(AdmissionError::Internal("the mutated object cannot be decoded".into()));
        }
        let kind = match self.target.subresource {
            "binding" => self.kinds.review("", "v1", "bindings"),
            "token" => Some(&objects::kinds::reviews::TOKEN_REQUEST),
            _ => None,
        };
        if let Some(kind) = kind {
            kind.decode(&mut object).map_err(decode_error)?;
        }
        Ok(object)
    }

    /// Restores the metadata that only the server sets, and rejects an object that names another one than `current`.
    fn keep_identity(&self, mutated: &mut Value, current: &Value) -> Result<(), AdmissionError> {
        for field in ["name", "namespace", "uid"] {
            let new = meta::text(mutated, &["metadata", field]);
            let old = meta::text(current, &["metadata", field]);
            if !new.is_empty() && !old.is_empty() && new != old {
                let message = match field {
                    "namespace" => NAMESPACE_MISMATCH.to_owned(),
                    _ => format!("admission may not change metadata.{field} from {old:?} to {new:?}"),
                };
                return Err(AdmissionStatus::error(400, "BadRequest", message));
            }
            meta::copy(mutated, current, &["metadata", field]);
        }
        for field in SERVER_FIELDS {
            meta::copy(mutated, current, &["metadata", field]);
        }
        Ok(())
    }

    /// Builds the `AdmissionRequest` for a matched version, without its UID and objects.
    fn request_json(&self, version: &GroupVersion) -> Value {
        let AdmissionTarget { kind, subresource, operation } = self.target;
        let kind_in = |version: &GroupVersion| {
            let (version, kind) = self.subresource_type().unwrap_or_else(|| (version.clone(), kind.kind.as_str()));
            json!({"group": version.group, "version": version.version, "kind": kind})
        };
        let resource_in =
            |gv: &GroupVersion| json!({"group": gv.group, "version": gv.version, "resource": kind.plural});
        let mut request = json!({
            "kind": kind_in(version),
            "resource": resource_in(version),
            "requestKind": kind_in(&self.requested_version),
            "requestResource": resource_in(&self.requested_version),
            "operation": operation.as_str(),
            "userInfo": {},
            "dryRun": self.options.dry_run,
            "options": self.options_json(),
        });
        let optional: [(&[&str], Value); 8] = [
            (&["subResource"], json!(subresource)),
            (&["requestSubResource"], json!(subresource)),
            (&["name"], json!(self.name)),
            (&["namespace"], json!(self.namespace)),
            (&["userInfo", "username"], json!(self.user.name)),
            (&["userInfo", "uid"], json!(self.user.uid)),
            (&["userInfo", "groups"], json!(self.user.groups)),
            (&["userInfo", "extra"], json!(self.user.extra)),
        ];
        for (path, value) in optional.into_iter().filter(|(_, value)| !meta::is_empty(value)) {
            meta::set(&mut request, path, value);
        }
        request
    }

    fn options_json(&self) -> Value {
        let kind = match self.target.operation {
            AdmissionOperation::Create => "CreateOptions",
            AdmissionOperation::Update => "UpdateOptions",
            AdmissionOperation::Delete => "DeleteOptions",
            AdmissionOperation::Connect => return Value::Null,
        };
        let mut options = self.options.fields.clone();
        options.insert("apiVersion".into(), "meta.k8s.io/v1".into());
        options.insert("kind".into(), kind.into());
        if self.options.dry_run {
            options.insert("dryRun".into(), json!(["All"]));
        }
        options.into()
    }
}
