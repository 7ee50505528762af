//! Renders stored records as JSON: as full objects, as Table rows, or as metadata only.
//!
//! Objects and their metadata are copied from the stored bytes. Only a converted or damaged record is parsed whole.

use std::borrow::Cow;
use std::sync::Arc;

use control::context::SecretEncryptor;
use control::object::{encryption, quarantine, record};
use jiff::Timestamp;
use objects::kinds::{PodCells, scale};
use objects::{Kind, NonStorageApiVersion, meta};
use serde::Serialize;
use serde_json::{Value, json};
use state::{Record, Revision};

use crate::context::RequestContext;
use crate::request::negotiate::{ResponseEncoding, ResponseRepresentation};
use crate::response::status::{Result, StatusError};

/// The `includeObject` parameter, which selects how much of the object a Table row contains besides its cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IncludeObjectPolicy {
    /// The row contains only its cells.
    None,
    /// The row contains the object's metadata. This is the default.
    Metadata,
    /// The row contains the full object.
    Object,
}

/// Renders the objects of one kind as JSON, in the version and representation that a request asked for.
#[derive(Clone)]
pub struct ObjectJsonRenderer {
    /// The kind of the rendered objects, in its storage version.
    pub kind: Arc<Kind>,
    /// The requested API version, or `None` if it is the storage version.
    pub served_version: Option<&'static NonStorageApiVersion>,
    /// Whether to render each object's `Scale` subresource instead of the object.
    pub scale: bool,
    /// Whether to render full objects, a Table or only metadata.
    pub representation: ResponseRepresentation,
    /// How much of the object each Table row contains.
    pub include: IncludeObjectPolicy,
    /// The current time, from which the ages in a Table are computed.
    pub now: Timestamp,
}

/// The `metadata` field of a list response.
#[derive(Clone, Debug, Default)]
pub struct ListResponseMeta {
    /// The revision of the list, sent as its `resourceVersion`.
    pub revision: Revision,
    /// The `continue` token, if the list has another page.
    pub continue_token: Option<String>,
    /// The `remainingItemCount` of a paginated list, if it is known.
    pub remaining: Option<usize>,
}

impl ListResponseMeta {
    fn to_json(&self) -> Value {
        let mut out = json!({"resourceVersion": self.revision.to_string()});
        if let Some(token) = &self.continue_token {
            out["continue"] = token.as_str().into();
        }
        if let Some(remaining) = self.remaining {
            out["remainingItemCount"] = remaining.into();
        }
        out
    }
}

impl ObjectJsonRenderer {
    /// Creates the renderer for a request.
    ///
    /// # Errors
    /// 400 if `includeObject` has an unknown value.
    pub fn new(call: &RequestContext, representation: ResponseRepresentation) -> Result<Self> {
        let include = match call.query.get("includeObject") {
            "" | "Metadata" => IncludeObjectPolicy::Metadata,
            "None" => IncludeObjectPolicy::None,
            "Object" => IncludeObjectPolicy::Object,
            _ if !matches!(representation, ResponseRepresentation::Table(_)) => IncludeObjectPolicy::Metadata,
            other => return Err(StatusError::bad_request(format!("unrecognized includeObject value: {other:?}"))),
        };
        let scale = call.resource.subresource == "scale";
        Ok(Self {
            kind: call.kind.clone(),
            served_version: call.served_version,
            scale,
            representation,
            include,
            now: (call.server.config.now)(),
        })
    }

    /// Returns whether objects are written by copying their stored bytes, without conversion.
    pub fn is_verbatim(&self) -> bool {
        self.representation == ResponseRepresentation::Object && !self.converts()
    }

    /// Returns whether objects are converted to another version or to their `Scale`.
    pub fn converts(&self) -> bool {
        self.served_version.is_some() || self.scale
    }

    /// Calls `write` with a record as a client gets it, and attributes a crash meanwhile to the record. A Secret is
    /// decrypted. A quarantined object becomes a placeholder unless its bytes can be copied: an error would fail every
    /// list that contains it, and leaving it out would tell clients that it was deleted.
    ///
    /// # Errors
    /// 500 if the record cannot be decrypted.
    pub fn with_record<T>(
        &self,
        record: &Record,
        encoding: ResponseEncoding,
        encryptor: Option<&dyn SecretEncryptor>,
        write: impl FnOnce(&Record) -> T,
    ) -> Result<T> {
        let is_copied =
            self.is_verbatim() && encoding == ResponseEncoding::Json && encryption::key_id(record).is_none();
        let is_quarantined = quarantine::contains(record);
        if is_copied && (!is_quarantined || self.has_requested_version(record)) {
            return Ok(write(record));
        }

        let _scope = quarantine::suspect(record).enter();
        let served = if is_quarantined {
            Cow::Owned(quarantine::placeholder(&self.kind, record).map_err(StatusError::internal)?)
        } else {
            encryption::decrypt_record(record, encryptor).map_err(StatusError::internal)?
        };
        Ok(write(&served))
    }

    /// Returns whether a record needs no conversion. Every body begins with its `apiVersion`.
    fn has_requested_version(&self, record: &Record) -> bool {
        record.body.starts_with(format!(r#"{{"apiVersion":"{}""#, self.api_version()).as_bytes())
    }

    fn api_version(&self) -> String {
        self.served_version.map_or_else(|| self.kind.api_version(), NonStorageApiVersion::api_version)
    }

    fn kind_name(&self) -> &str {
        self.served_version.map_or(self.kind.kind.as_str(), |view| view.kind)
    }

    /// Writes a single object with `revision` as its resourceVersion. If `columns` is set, a Table includes its column
    /// definitions. `cells` spares it from parsing a pod.
    pub fn write_object(
        &self,
        record: &Record,
        revision: Revision,
        cells: Option<&PodCells>,
        columns: bool,
        out: &mut Vec<u8>,
    ) {
        let write = |out: &mut Vec<u8>| self.write_record(record, revision, cells, out);
        self.write_single(revision, columns, out, write);
    }

    /// Writes a single parsed object, given in its storage version. If `columns` is set, a Table includes its column
    /// definitions.
    pub fn write_parsed(&self, object: Value, columns: bool, out: &mut Vec<u8>) {
        let revision = meta::resource_version(&object).to_owned();
        self.write_single(revision, columns, out, |out| write_value(&self.represent(object), out));
    }

    /// Calls `write`, and puts a Table around the result if that is a row.
    fn write_single(
        &self,
        revision: impl ToString,
        columns: bool,
        out: &mut Vec<u8>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let ResponseRepresentation::Table(version) = self.representation else { return write(out) };
        write_meta_type("Table", version, out);
        write_value(&json!({"resourceVersion": revision.to_string()}), out);
        out.extend_from_slice(b",\"columnDefinitions\":");
        write_value(&columns.then(|| self.columns()), out);
        out.extend_from_slice(b",\"rows\":[");
        write(out);
        self.write_tail(out);
    }

    /// Writes the object, the metadata or the Table row of a record.
    fn write_record(&self, record: &Record, revision: Revision, cells: Option<&PodCells>, out: &mut Vec<u8>) {
        let start = out.len();
        if self.converts() || self.copy(record, revision, cells, out).is_none() {
            out.truncate(start);
            write_value(&self.represent(parse_at(&self.kind, record, revision)), out);
        }
    }

    /// Like [`Self::represent`], from the stored bytes. Returns `None` if the whole record must be parsed instead.
    fn copy(&self, record: &Record, revision: Revision, cells: Option<&PodCells>, out: &mut Vec<u8>) -> Option<()> {
        match self.representation {
            ResponseRepresentation::Object => record.write_json_at(revision, out),
            ResponseRepresentation::Metadata(version) => copy_metadata(record, revision, version, out)?,
            ResponseRepresentation::Table(version) => {
                out.extend_from_slice(b"{\"cells\":");
                match cells {
                    Some(cells) => write_value(&cells.format(self.now), out),
                    None if self.kind.may_print_managed_fields() => return None,
                    None => write_value(&self.kind.row(&record::parse_public_body(record)?, self.now), out),
                }

                out.extend_from_slice(b",\"object\":");
                match self.include {
                    IncludeObjectPolicy::None => out.extend_from_slice(b"null"),
                    IncludeObjectPolicy::Metadata => copy_metadata(record, revision, version, out)?,
                    IncludeObjectPolicy::Object => record.write_json_at(revision, out),
                }
                out.push(b'}');
            }
        }
        Some(())
    }

    /// Returns a parsed object in the requested version, or its metadata, or its Table row.
    fn represent(&self, object: Value) -> Value {
        match self.representation {
            ResponseRepresentation::Object => self.convert(object),
            ResponseRepresentation::Metadata(version) => partial_object_metadata(&self.convert(object), version),
            ResponseRepresentation::Table(version) => self.row(object, version),
        }
    }

    /// Writes the object of a BOOKMARK event, which has only a kind and a revision. `initial_end` marks the end of the
    /// initial events.
    pub fn write_bookmark(&self, revision: Revision, initial_end: bool, out: &mut Vec<u8>) {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let bookmark = match self.representation {
            ResponseRepresentation::Object => {
                let api_version = self.api_version();
                let kind = self.kind_name();
                let mut object = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
                // Like Kubernetes, send an empty object, which also clients that require its fields can decode.
                if let Some(schema) = objects::schema::find_kind(&api_version, kind) {
                    schema.normalize(&mut object, objects::schema::QuantityNormalization::Unchanged);
                }
                object
            }
            ResponseRepresentation::Metadata(version) => json!({
                "kind": "PartialObjectMetadata", "apiVersion": format!("meta.k8s.io/{version}"), "metadata": metadata,
            }),
            ResponseRepresentation::Table(version) => json!({
                "kind": "Table", "apiVersion": format!("meta.k8s.io/{version}"),
                "metadata": {"resourceVersion": revision.to_string()},
                "columnDefinitions": null,
                "rows": [{"cells": [], "object": {
                    "kind": "PartialObjectMetadata", "apiVersion": format!("meta.k8s.io/{version}"), "metadata": metadata,
                }}],
            }),
        };
        write_value(&bookmark, out);
    }

    /// Writes the JSON that precedes the first item of a list.
    pub fn write_head(&self, meta: &ListResponseMeta, out: &mut Vec<u8>) {
        let (kind, api_version) = match self.representation {
            ResponseRepresentation::Object => (
                self.served_version.map_or_else(|| self.kind.list_kind(), NonStorageApiVersion::list_kind),
                self.api_version(),
            ),
            ResponseRepresentation::Metadata(version) => {
                ("PartialObjectMetadataList".into(), format!("meta.k8s.io/{version}"))
            }
            ResponseRepresentation::Table(version) => ("Table".into(), format!("meta.k8s.io/{version}")),
        };
        let mut head = json!({"kind": kind, "apiVersion": api_version, "metadata": meta.to_json()});
        match self.representation {
            ResponseRepresentation::Table(_) => head["columnDefinitions"] = self.columns(),
            ResponseRepresentation::Object if self.kind.is_custom() => {
                meta::set_if_absent(&mut head, &["metadata", "continue"], "".into());
            }
            _ => {}
        }
        write_value(&head, out);
        out.pop();
        out.extend_from_slice(if matches!(self.representation, ResponseRepresentation::Table(_)) {
            b",\"rows\":["
        } else {
            b",\"items\":["
        });
    }

    /// Writes one item of a list, or one row of a Table. Only the items of a custom resource have a kind and version.
    pub fn write_item(&self, record: &Record, cells: Option<&PodCells>, out: &mut Vec<u8>) {
        match self.representation {
            ResponseRepresentation::Object if self.is_verbatim() && self.kind.is_custom() => record.write_json(out),
            ResponseRepresentation::Object if self.is_verbatim() => record.write_json_without_type(out),
            ResponseRepresentation::Object => {
                let mut object = self.convert(quarantine::parse_or_placeholder(&self.kind, record));
                meta::remove(&mut object, &["apiVersion"]);
                meta::remove(&mut object, &["kind"]);
                write_value(&object, out);
            }
            _ => self.write_record(record, record.revision, cells, out),
        }
    }

    /// Writes the JSON that follows the last item of a list.
    pub fn write_tail(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"]}");
    }

    fn columns(&self) -> Value {
        let columns = if self.scale { scale::COLUMNS.to_vec() } else { self.kind.columns() };
        columns
            .iter()
            .map(|column| {
                json!({
                    "name": column.name,
                    "type": column.kind,
                    "format": column.format,
                    "description": column.description,
                    "priority": column.priority,
                })
            })
            .collect()
    }

    fn row(&self, object: Value, version: &str) -> Value {
        let (cells, object) = if self.scale {
            let scale = self.kind.scale(&object);
            (scale::row(&scale, self.now), scale)
        } else {
            (self.kind.row(&object, self.now), object)
        };
        let object = match self.include {
            IncludeObjectPolicy::None => Value::Null,
            IncludeObjectPolicy::Metadata => partial_object_metadata(&object, version),
            IncludeObjectPolicy::Object => self.to_served_version(object),
        };
        json!({"cells": cells, "object": object})
    }

    /// Converts a stored object to the requested version, or to its `Scale`.
    fn convert(&self, object: Value) -> Value {
        if self.scale { self.kind.scale(&object) } else { self.to_served_version(object) }
    }

    fn to_served_version(&self, mut object: Value) -> Value {
        if let Some(view) = self.served_version {
            view.convert_from_storage(&mut object);
        }
        object
    }
}

fn partial_object_metadata(object: &Value, version: &str) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": object.get("metadata").cloned().unwrap_or_else(|| json!({})),
    })
}

/// Like [`partial_object_metadata`], from the stored bytes. Returns `None` if they are damaged.
fn copy_metadata(record: &Record, revision: Revision, version: &str, out: &mut Vec<u8>) -> Option<()> {
    write_meta_type("PartialObjectMetadata", version, out);
    record::write_metadata(record, revision, out)?;
    out.push(b'}');
    Some(())
}

/// Writes the start of an object of the group `meta.k8s.io`, up to the value of its `metadata`.
fn write_meta_type(kind: &str, version: &str, out: &mut Vec<u8>) {
    for part in [r#"{"kind":""#, kind, r#"","apiVersion":"meta.k8s.io/"#, version, r#"","metadata":"#] {
        out.extend_from_slice(part.as_bytes());
    }
}

fn write_value(value: &impl Serialize, out: &mut Vec<u8>) {
    // Writing JSON values into memory cannot fail.
    let _ = serde_json::to_writer(out, value);
}

fn parse_at(kind: &Kind, record: &Record, revision: Revision) -> Value {
    let mut object = quarantine::parse_or_placeholder(kind, record);
    if revision != record.revision {
        meta::set(&mut object, &["metadata", "resourceVersion"], revision.to_string().into());
    }
    object
}
