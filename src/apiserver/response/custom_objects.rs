//! Brings stored custom objects into the version that a request asks for: pruned and defaulted by the schema of the
//! version in which they are stored, and then converted.
//!
//! The result is a record again, so rendering is the same for all kinds. **Invariant:** a record that was stored in the
//! requested version under its current schema is passed on without being parsed.

use std::sync::Arc;

use control::Services;
use control::admission::poll_once;
use control::backend::Flow;
use control::object::record::{self, SCHEMA_HASH_FIELD};
use control::object::{private, quarantine};
use control::registry::{self, conversion};
use objects::selector::FieldSelector;
use objects::{CustomResource, Kind, meta};
use replica::Replica;
use serde_json::Value;
use state::{ChangeEvent, Record, Revision};

use crate::context::RequestContext;
use crate::request::query::ListSelectors;
use crate::response::status::{Result, StatusError};
use crate::workers::{WorkerHandle, record_bytes};

/// Reads the stored objects of one custom resource in one version.
pub struct CustomObjectReader {
    services: Arc<Services>,
    replica: Replica,
    resource: Arc<CustomResource>,
    /// The kind of the requested version.
    kind: Arc<Kind>,
    work: WorkerHandle,
    flow: Flow,
}

impl From<conversion::ConversionError> for StatusError {
    fn from(error: conversion::ConversionError) -> Self {
        match error {
            conversion::ConversionError::Overloaded(_) => Self::too_many_requests(error.to_string()),
            _ => Self::unclassified(error),
        }
    }
}

impl CustomObjectReader {
    /// Creates the reader for a request, or returns `None` if its kind is built in.
    pub fn new(call: &RequestContext) -> Option<Self> {
        let resource = call.custom_resource()?.clone();
        Some(Self {
            services: call.server.services().clone(),
            replica: call.replica().clone(),
            resource,
            kind: call.kind.clone(),
            work: call.work.clone(),
            flow: Flow::of_user(&call.user, &call.resource.namespace),
        })
    }

    /// Returns the last revision whose events this reader may send, or `None` while its definition is unchanged.
    ///
    /// After a change of the spec that is 0: an outdated schema would prune new fields, and the client can resume its
    /// watch. After a removal the client cannot, so it still gets the events of the removed definition's objects.
    pub fn last_readable_revision(&self) -> Option<Revision> {
        let state = self.replica.local_state();
        let definition = &self.resource.definition;
        let kinds = self.services.kind_registry.kinds(&state);
        let current = kinds.custom_resource(&self.kind.group, &self.kind.plural);
        if current.is_some_and(|current| current.fingerprint == self.resource.fingerprint) {
            return None;
        }
        Some(match state.get(&registry::definition_key(&definition.name)) {
            Some(stored) if stored.header.uid == definition.uid => 0,
            Some(successor) => successor.created,
            None => state.revision(),
        })
    }

    /// Returns the records in the requested version, in the same order, with at most one call of a conversion webhook.
    /// An unreadable record is returned as it is.
    ///
    /// # Errors
    /// 500 if the conversion fails, 429 if too many conversions are in progress.
    pub async fn read(&self, mut records: Vec<Arc<Record>>) -> Result<Vec<Arc<Record>>> {
        let hash = self.resource.schema_hash(&self.kind.version);
        let is_current = |record: &Record| hash.is_some() && record.header.fields.get(SCHEMA_HASH_FIELD) == hash;
        let outdated: Vec<_> =
            records.iter_mut().filter(|record| !is_current(record) && !quarantine::contains(record)).collect();
        if outdated.is_empty() {
            return Ok(records);
        }
        let bytes: usize = outdated.iter().map(|record| record_bytes(record)).sum();
        let conversion = self.convert(outdated, hash);
        if self.resource.definition.conversion_webhook.is_some() {
            // The parsed objects are held while the webhook responds.
            let _permit = self.work.reserve_conversion(&self.resource.definition.name, bytes).await?;
            self.work.run_future(bytes, conversion).await?;
        } else {
            // Nothing waits, so the objects are parsed and encoded in one turn of a worker.
            let converted = self.work.run(bytes, || poll_once(conversion)).await;
            converted.ok_or_else(|| StatusError::internal("a conversion without a webhook has waited"))??;
        }
        Ok(records)
    }

    /// Replaces each record by its form in the requested version, whose schema has the hash `schema_hash`.
    async fn convert(&self, records: Vec<&mut Arc<Record>>, schema_hash: Option<&str>) -> Result<()> {
        let (mut objects, records): (Vec<Value>, Vec<_>) =
            records.into_iter().filter_map(|record| Some((self.parse(record)?, record))).unzip();
        if objects.is_empty() {
            return Ok(());
        }
        let client = self.services.webhook_client.as_deref();
        conversion::convert(client, &self.flow, &self.resource, &mut objects, &self.kind.version).await?;
        for (record, object) in records.into_iter().zip(&objects) {
            let mut put = record::put(&self.kind, object).map_err(StatusError::internal)?;
            private::hide(&mut put);
            let mut converted = Record { created: record.created, ..record::from_put(put, record.revision) };
            // Selectors have been matched against the stored labels, which a webhook may change.
            converted.header.labels = record.header.labels.clone();
            if let Some(hash) = schema_hash {
                converted.header.fields.insert(SCHEMA_HASH_FIELD, hash);
            }
            *record = Arc::new(converted);
        }
        Ok(())
    }

    /// Parses a record, and prunes and defaults it unless it was stored under the current schema of its version.
    /// Returns `None` if it is unreadable.
    fn parse(&self, record: &Record) -> Option<Value> {
        let _scope = quarantine::suspect(record).enter();
        let mut object = record::parse_complete(record).ok()?;
        if let Some(stored) = self.resource.version_of(&object) {
            let hash = record.header.fields.get(SCHEMA_HASH_FIELD);
            if hash.is_none() || hash != self.resource.schema_hash(&stored.version) {
                stored.coerce(&mut object, true);
            }
        }
        Some(object)
    }

    /// Like [`Self::read`], but leaves out the objects whose selectable fields do not match.
    ///
    /// # Errors
    /// 500 if the conversion fails.
    pub async fn select(&self, records: Vec<Arc<Record>>, fields: &FieldSelector) -> Result<Vec<Arc<Record>>> {
        let mut records = self.read(records).await?;
        if !fields.is_empty() {
            let bytes = records.iter().map(|record| record_bytes(record)).sum();
            self.work.run(bytes, || records.retain(|record| self.matches(record, fields))).await;
        }
        Ok(records)
    }

    fn matches(&self, record: &Record, fields: &FieldSelector) -> bool {
        fields.is_empty()
            || fields.matches(&self.kind.selectable_values(&quarantine::parse_or_placeholder(&self.kind, record)))
    }

    /// Returns the events with their objects in the requested version, and without the objects that do not match.
    ///
    /// # Errors
    /// 500 if the conversion fails.
    pub async fn select_events(
        &self,
        events: &[Arc<ChangeEvent>],
        selectors: &ListSelectors,
    ) -> Result<Vec<Arc<ChangeEvent>>> {
        let fields = &selectors.selectable_fields;
        let matching = |record: &Option<Arc<Record>>| record.clone().filter(|record| selectors.matches(record));
        let selected = |event: &Arc<ChangeEvent>| {
            let old = matching(&event.old);
            let new = matching(&event.new);
            ChangeEvent { revision: event.revision, key: event.key.clone(), old, new }
        };
        let mut events: Vec<ChangeEvent> = events.iter().map(selected).collect();
        let mut slots = Vec::new();
        for ChangeEvent { old, new, .. } in &mut events {
            // The previous version of a modified object is not sent, so it is converted only to be matched.
            if old.is_some() && (new.is_none() || !fields.is_empty()) {
                slots.push(old);
            }
            if new.is_some() {
                slots.push(new);
            }
        }
        let records = self.read(slots.iter_mut().filter_map(|slot| slot.take()).collect()).await?;
        let bytes = if fields.is_empty() { 0 } else { records.iter().map(|record| record_bytes(record)).sum() };
        let fill = || {
            for (slot, record) in slots.into_iter().zip(records) {
                *slot = self.matches(&record, fields).then_some(record);
            }
        };
        self.work.run(bytes, fill).await;
        Ok(events.into_iter().map(Arc::new).collect())
    }
}

/// Returns a stored record in the version that a request asks for. A record of a built-in kind is returned as it is.
///
/// # Errors
/// 500 if the conversion fails.
pub async fn read_record(call: &RequestContext, record: Arc<Record>) -> Result<Arc<Record>> {
    let Some(reader) = CustomObjectReader::new(call) else { return Ok(record) };
    let converted = reader.read(vec![record]).await?.pop();
    converted.ok_or_else(|| StatusError::internal("the conversion returned no object"))
}

/// Checks that the object behind a custom resource's `/scale` has a desired number of replicas.
///
/// # Errors
/// 500 if it has none, as in Kubernetes.
pub fn check_scalable(call: &RequestContext, record: &Record) -> Result<()> {
    if call.resource.subresource != "scale" || !call.kind.is_custom() {
        return Ok(());
    }
    match missing_replicas_path(&call.kind, &record::parse(record).map_err(StatusError::internal)?) {
        Some(path) => Err(StatusError::internal(format!("the spec replicas field {path:?} does not exist"))),
        None => Ok(()),
    }
}

/// Returns the `specReplicasPath` of a custom kind, such as `.spec.size`, if an object has no value there.
pub fn missing_replicas_path(kind: &Kind, object: &Value) -> Option<String> {
    let paths = kind.scale.as_ref().filter(|_| kind.is_custom())?;
    let path: Vec<&str> = paths.spec_replicas.iter().map(String::as_str).collect();
    meta::at(object, &path).is_none().then(|| format!(".{}", path.join(".")))
}
