//! Lists the API versions of a resource and converts objects between them, for `matchPolicy: Equivalent`.

use objects::{FieldError, Kind, NonStorageApiVersion, ServedKindSet};
use serde_json::Value;

use crate::Services;
use crate::admission::AdmissionError;
use crate::backend::Flow;
use crate::registry::conversion::{self, ConversionError};

/// An API group and one of its versions. Upstream: `schema.GroupVersion`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupVersion {
    /// The API group; empty for the core group.
    pub group: String,
    /// The API version, such as `v1`.
    pub version: String,
}

impl GroupVersion {
    /// Creates a group version from its parts.
    pub fn new(group: &str, version: &str) -> Self {
        Self { group: group.to_owned(), version: version.to_owned() }
    }

    /// Returns the `apiVersion` of objects of this version, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }

    fn is(&self, group: &str, version: &str) -> bool {
        self.group == group && self.version == version
    }
}

/// Returns whether the resource of a kind is also served in another API group, as Events are.
pub(super) fn is_also_served_in(kind: &Kind, group: &str) -> bool {
    additional_versions(kind).any(|served| served.group == group)
}

fn additional_versions(kind: &Kind) -> impl Iterator<Item = &'static NonStorageApiVersion> {
    ServedKindSet::builtin()
        .served_versions()
        .filter(move |served| (served.storage_group, served.plural) == kind.resource())
}

/// Converts the objects of one resource between its versions. Upstream: `EquivalentResourceMapper`.
pub(super) struct EquivalentVersionConverter<'a> {
    /// The kind in whose version the write path holds the objects.
    pub kind: &'a Kind,
    pub kinds: &'a ServedKindSet,
    pub services: &'a Services,
    pub flow: Flow,
}

impl EquivalentVersionConverter<'_> {
    /// Returns all versions of the resource. As in Kubernetes, they include those of a CRD that are not served.
    pub fn versions(&self) -> Vec<GroupVersion> {
        let kind = self.kind;
        if let Some(resource) = self.kinds.custom_resource(&kind.group, &kind.plural) {
            return resource.definition.versions.iter().map(|one| GroupVersion::new(&kind.group, &one.name)).collect();
        }
        let additional = additional_versions(kind).map(|served| GroupVersion::new(served.group, served.version));
        std::iter::once(GroupVersion::new(&kind.group, &kind.version)).chain(additional).collect()
    }

    /// Converts objects from the version of the write path to `version`.
    pub async fn convert_to(&self, version: &GroupVersion, objects: &mut [Value]) -> Result<(), AdmissionError> {
        if version.is(&self.kind.group, &self.kind.version) {
            return Ok(());
        }
        let Some(served) = self.additional_version(version) else {
            return self.convert_custom(objects, &version.version).await;
        };
        objects.iter_mut().for_each(|object| served.convert_from_storage(object));
        Ok(())
    }

    /// Decodes an object of `version`, and converts it to the version of the write path.
    pub async fn decode_from(&self, version: &GroupVersion, object: &mut Value) -> Result<(), AdmissionError> {
        if let Some(served) = self.additional_version(version) {
            served.decode(object).map_err(decode_error)?;
            served.convert_to_storage(object);
        } else if !version.is(&self.kind.group, &self.kind.version) {
            let resource = self.kinds.custom_resource(&self.kind.group, &self.kind.plural);
            if let Some(other) = resource.and_then(|resource| resource.version(&version.version)) {
                other.decode(object).map_err(decode_error)?;
                other.default(object);
            }
            self.convert_custom(std::slice::from_mut(object), &self.kind.version).await?;
        }
        self.kind.decode(object).map(drop).map_err(decode_error)
    }

    fn additional_version(&self, version: &GroupVersion) -> Option<&'static NonStorageApiVersion> {
        additional_versions(self.kind).find(|served| version.is(served.group, served.version))
    }

    async fn convert_custom(&self, objects: &mut [Value], version: &str) -> Result<(), AdmissionError> {
        let Some(resource) = self.kinds.custom_resource(&self.kind.group, &self.kind.plural) else {
            return Err(AdmissionError::Internal(format!("{} has no version {version}", self.kind.qualified_plural())));
        };
        let client = self.services.webhook_client.as_deref();
        let converted = conversion::convert(client, &self.flow, resource, objects, version).await;
        converted.map_err(|error| match error {
            ConversionError::Overloaded(_) => AdmissionError::overloaded(error.to_string()),
            _ => AdmissionError::Internal(error.to_string()),
        })
    }
}

/// Converts the error of decoding a mutated object to the rejection that Kubernetes returns.
pub(super) fn decode_error(error: FieldError) -> AdmissionError {
    AdmissionError::Internal(if error.message.is_empty() { error.to_string() } else { error.message })
}
