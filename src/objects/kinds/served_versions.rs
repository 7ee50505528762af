//! Additional served versions of resources. Only one version is stored; the others are converted on read and on write.
//!
//! Defaulting, validation, selectors and Table rows use the storage version, so objects are converted first.

use k8s_openapi::api::autoscaling::v1::HorizontalPodAutoscaler;
use k8s_openapi::api::events::v1::Event;
use serde_json::Value;

use super::{KindCodec, decode, horizontalpodautoscaler};
use crate::schemas::generated::SchemaKey;
use crate::{FieldError, meta};

/// An API version in which a resource is served but not stored, with its conversion to and from the storage version.
pub struct NonStorageApiVersion {
    /// API group in which this version is served.
    pub group: &'static str,
    /// Name of the served API version, such as `v1`.
    pub version: &'static str,
    /// Kind name, such as `Event`.
    pub kind: &'static str,
    /// Plural resource name used in URLs, such as `events`.
    pub plural: &'static str,
    /// API group of the storage version.
    pub storage_group: &'static str,
    typed: KindCodec,
    /// Fields that differ only in name, as pairs of served name and stored name.
    renamed: &'static [(&'static str, &'static str)],
    from_storage: fn(&mut Value),
    to_storage: fn(&mut Value),
    validate: fn(&Value, Option<&Value>, &mut Vec<FieldError>),
}

pub(crate) static ALL: &[NonStorageApiVersion] = &[
    NonStorageApiVersion {
        group: "autoscaling",
        version: "v1",
        kind: "HorizontalPodAutoscaler",
        plural: "horizontalpodautoscalers",
        storage_group: "autoscaling",
        typed: KindCodec::of::<HorizontalPodAutoscaler>(),
        renamed: &[],
        from_storage: horizontalpodautoscaler::v1::from_storage,
        to_storage: horizontalpodautoscaler::v1::to_storage,
        validate: |_, _, _| {},
    },
    NonStorageApiVersion {
        group: "events.k8s.io",
        version: "v1",
        kind: "Event",
        plural: "events",
        storage_group: "",
        typed: KindCodec::of::<Event>(),
        renamed: &[
            ("regarding", "involvedObject"),
            ("note", "message"),
            ("reportingController", "reportingComponent"),
            ("deprecatedSource", "source"),
            ("deprecatedFirstTimestamp", "firstTimestamp"),
            ("deprecatedLastTimestamp", "lastTimestamp"),
            ("deprecatedCount", "count"),
        ],
        from_storage: |_| {},
        to_storage: |_| {},
        validate: super::core::event::validate_strictly,
    },
];

impl NonStorageApiVersion {
    /// Returns the `apiVersion` of the served version, such as `autoscaling/v1`.
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.group, self.version)
    }

    /// Decodes an object of this version like [`Kind::decode`](crate::Kind::decode) and returns the paths of unknown
    /// fields.
    ///
    /// # Errors
    /// Returns the path of a value that has the wrong type.
    pub fn decode(&self, object: &mut Value) -> Result<Vec<String>, FieldError> {
        decode::decode(object, &self.api_version(), self.kind, self.typed)
    }

    /// Decodes an applied configuration of this version like
    /// [`Kind::decode_configuration`](crate::Kind::decode_configuration).
    ///
    /// # Errors
    /// Returns the path of a value that has the wrong type.
    pub fn decode_configuration(&self, object: &mut Value) -> Result<Vec<String>, FieldError> {
        decode::decode_with(object, &self.api_version(), self.kind, &self.typed.prune)
    }

    /// Returns the fields that differ from the storage version only in name, as pairs of served and stored name.
    pub(crate) fn renamed_fields(&self) -> &'static [(&'static str, &'static str)] {
        self.renamed
    }

    /// Converts an object from the storage version to this version, in place.
    pub fn convert_from_storage(&self, object: &mut Value) {
        for (served, stored) in self.renamed {
            rename(object, stored, served);
        }
        (self.from_storage)(object);
        meta::set(object, &["apiVersion"], self.api_version().into());
        decode::normalize(object, &self.api_version(), self.kind);
    }

    /// Converts an object from this version to the storage version, in place.
    pub fn convert_to_storage(&self, object: &mut Value) {
        (self.to_storage)(object);
        for (served, stored) in self.renamed {
            rename(object, served, stored);
        }
    }

    /// Adds to `errors`, which the storage version has found, those of the rules that only this version has. `new` and
    /// `old` are in the storage version.
    pub fn validate(&self, new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        (self.validate)(new, old, errors);
    }

    /// Returns the kind name of a list of these objects, such as `EventList`.
    pub fn list_kind(&self) -> String {
        format!("{}List", self.kind)
    }

    /// Returns the key of this version's generated OpenAPI schema, if there is one.
    pub(crate) fn schema_key(&self) -> Option<SchemaKey> {
        self.typed.schema
    }

    /// Translates a field selector path to the storage version, for example `regarding.name` to `involvedObject.name`.
    pub fn stored_field(&self, field: &str) -> String {
        let (first, rest) = field.split_once('.').map_or((field, None), |(first, rest)| (first, Some(rest)));
        let first = self.renamed.iter().find(|(served, _)| *served == first).map_or(first, |(_, stored)| stored);
        rest.map_or_else(|| first.to_owned(), |rest| format!("{first}.{rest}"))
    }
}

impl std::fmt::Debug for NonStorageApiVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.plural, self.version, self.group)
    }
}

fn rename(object: &mut Value, from: &str, to: &str) {
    if let Some(value) = meta::remove(object, &[from]) {
        meta::set(object, &[to], value);
    }
}
