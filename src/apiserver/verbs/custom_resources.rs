//! The steps of the API verbs that are specific to custom resources and their definitions.
//!
//! **Invariant:** every write of a custom object has the revision of its CustomResourceDefinition as a precondition. So
//! no object is created once the definition is being deleted, and none is stored in a version that `storedVersions`
//! lacks.

use control::backend::Flow;
use control::object::record::SCHEMA_HASH_FIELD;
use control::object::{private, resource_of};
use control::registry::{self, conversion, definition_status};
use futures::future::BoxFuture;
use objects::{ServedKindSet, apply, meta};
use replica::watch::WatchFilter;
use serde_json::Value;
use state::resource::CRDS;
use state::{CommandRejection, Key, Precondition, PutObjectOp, Record, Resource, Revision, State};

use crate::context::RequestContext;
use crate::request::query::QueryParams;
use crate::request::route::ResourceRequestInfo;
use crate::response::custom_objects::CustomObjectReader;
use crate::response::status::{Result, StatusError};
use crate::verbs::write;
use crate::workers::SCHEMA_COMPILE_BYTES;

/// Returns whether a master must catch up with the leader before it routes a request, so that it knows every
/// definition that was written before the request. Only a read of a known custom resource at a given `resourceVersion`
/// accepts the local state.
pub fn needs_catch_up(kinds: &ServedKindSet, request: &ResourceRequestInfo, query: &QueryParams) -> bool {
    let ResourceRequestInfo { group, version, resource, verb, .. } = request;
    let accepts_stale = || {
        matches!(*verb, "get" | "list" | "watch")
            && !query.get("resourceVersion").is_empty()
            && kinds.by_version(group, version, resource).is_some()
    };
    // The API group of a custom resource has a dot.
    group.contains('.') && !kinds.is_builtin(group, resource) && !accepts_stale()
}

/// Prepares the schemas of a custom resource on the worker pool, if this is the first request that needs them.
pub async fn prepare_schemas(call: &RequestContext) {
    if let Some(resource) = call.custom_resource().filter(|resource| !resource.has_schema_hashes()) {
        call.work.run(SCHEMA_COMPILE_BYTES, || resource.schema_hash(&call.kind.version).is_some()).await;
    }
}

/// Checks that a state has the definition by which a request for a custom resource was routed. An outdated schema would
/// prune the fields that a newer one has added.
///
/// # Errors
/// 404 if the definition is gone; 429, on which clients retry, if it has changed.
pub fn check_definition(call: &RequestContext, state: &State) -> Result<()> {
    let Some(routed) = call.custom_resource() else { return Ok(()) };
    let kinds = call.server.services().kind_registry.kinds(state);
    let current = kinds.custom_resource(&call.kind.group, &call.kind.plural).ok_or_else(StatusError::no_such_path)?;
    if current.fingerprint == routed.fingerprint {
        return Ok(());
    }
    let name = &routed.definition.name;
    Err(StatusError::too_many_requests(format!("the definition of {name} has just changed, please try again")))
}

/// Checks that the object `name` of the requested kind may be created in a state.
///
/// # Errors
/// 403 if the kind's definition is being deleted.
pub fn check_creatable(call: &RequestContext, name: &str, state: &State) -> Result<()> {
    let definition = call.custom_resource().map(|resource| registry::definition_key(&resource.definition.name));
    if definition.and_then(|key| state.get(&key)).is_some_and(|definition| definition.header.deletion_ms != 0) {
        let reason = "create not allowed while custom resource definition is terminating";
        return Err(StatusError::forbidden(&call.kind, name, reason));
    }
    Ok(())
}

/// Sets the accepted names and the conditions if the admitted object is a CustomResourceDefinition.
pub fn update_definition_status(call: &RequestContext, object: &mut Value, old: Option<&Value>, state: &State) {
    if resource_of(&call.kind) == CRDS {
        let now = (call.server.config.now)();
        let before = object.clone();
        definition_status::update(object, old, state, now);

        let write = apply::FieldManagerContext::new(&call.kind, control::admission::API_SERVER, "status", now);
        apply::track_update(Some(&before), object, &write);
    }
}

/// Returns whether the key is that of a CustomResourceDefinition that still has objects, and so cannot be removed.
pub fn has_custom_objects(key: &Key, state: &State) -> bool {
    Resource::of(key) == CRDS && registry::custom_objects(state, &key.name).next().is_some()
}

/// An admitted object in the form in which it is stored.
pub struct EncodedObject {
    /// The operation that stores the object.
    pub put: PutObjectOp,
    /// For a custom object, the precondition that its definition is unchanged.
    pub definition: Option<Precondition>,
}

/// Encodes an admitted object of the requested version. A custom object is first converted to the storage version, and
/// gets the defaults that a read would add. `current` is the record that it replaces, and `detached` has the
/// `managedFields` of a built-in object that does not contain them.
///
/// # Errors
/// 500 if the conversion fails, or the errors of [`check_definition`] and [`write::encode_put`].
pub async fn encode(
    call: &RequestContext,
    object: &Value,
    detached: Option<apply::DetachedManagedFields>,
    current: Option<&Record>,
    state: &State,
) -> Result<EncodedObject> {
    let Some(resource) = call.custom_resource() else {
        let mut put = write::encode_put(&call.kind, object)?;
        if let Some(entries) = &detached {
            write::attach_fields(&call.kind, &mut put, entries)?;
        }
        private::hide(&mut put);
        return Ok(EncodedObject { put, definition: None });
    };
    check_definition(call, state)?;
    let client = call.server.services().webhook_client.as_deref();
    let key = registry::definition_key(&resource.definition.name);
    let definition = state.get(&key).ok_or_else(StatusError::no_such_path)?;
    let storage = resource.storage();
    let mut stored = object.clone();
    meta::set(&mut stored, &["apiVersion"], call.kind.api_version().into());
    let flow = Flow::of_user(&call.user, &call.resource.namespace);
    conversion::convert(client, &flow, resource, std::slice::from_mut(&mut stored), &storage.version).await?;
    storage.coerce(&mut stored, true);
    let mut put = write::encode_put(storage, &stored)?;
    private::hide(&mut put);
    // An update that changes nothing must keep its resourceVersion, also after a change of the schema.
    let hash = match current.filter(|current| current.body == put.body) {
        Some(current) => current.header.fields.get(SCHEMA_HASH_FIELD),
        None => resource.schema_hash(&storage.version),
    };
    if let Some(hash) = hash {
        put.header.fields.insert(SCHEMA_HASH_FIELD, hash);
    }
    Ok(EncodedObject { put, definition: Some(Precondition::revision(key, definition.revision)) })
}

/// Returns whether the write of a custom object was rejected because its definition changed meanwhile, so that it must
/// be tried again.
pub fn is_definition_conflict(call: &RequestContext, rejection: &CommandRejection) -> bool {
    let (CommandRejection::Conflict(key) | CommandRejection::NotFound(key)) = rejection else { return false };
    call.kind.is_custom() && Resource::of(key) == CRDS
}

/// Returns a future that completes once the spec or the names of the requested kind's definition have changed, or it
/// has been removed. Its output is the last revision whose events may still be sent. For a built-in kind, it never
/// completes.
pub fn definition_changed(call: &RequestContext) -> BoxFuture<'static, Revision> {
    let Some(reader) = CustomObjectReader::new(call) else { return Box::pin(std::future::pending()) };
    let filter = WatchFilter::resource(CRDS).named(call.kind.qualified_plural());
    let mut changes = call.replica().watch(filter, call.replica().local_state().revision());
    Box::pin(async move {
        loop {
            if let Some(revision) = reader.last_readable_revision() {
                return revision;
            }
            // After a compaction, a change may have been missed.
            if changes.next().await.is_err() {
                return reader.last_readable_revision().unwrap_or(0);
            }
        }
    })
}
