//! Converts between JSON objects and the structs of `k8s-openapi`, and edits an object through its struct without
//! losing the fields that the struct does not know.
//!
//! Serde generates much code for each struct, once per crate that uses it. The methods of [`TypedJson`]
//! are not generic, so that code is compiled only here, where request decoding needs it anyway.
//!
//! **Invariant:** [`TypedApiObject::to_json`] differs from the decoded JSON only in the fields that were edited.

mod merge;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use k8s_openapi::api::{
    apps, autoscaling, batch, certificates, coordination, core, discovery, networking, node, policy, rbac, scheduling,
    storage,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as metav1, ObjectMeta, OwnerReference, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;
use k8s_openapi::{Metadata, Resource};
use serde_json::Value;

use crate::kinds::decode::lenient;

/// The reason why JSON cannot be read as a `k8s-openapi` struct. Retrying does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot be decoded as {type_name}: {reason}")]
pub struct DecodeError {
    /// The name of the struct, such as `Pod`.
    pub type_name: &'static str,
    /// The decoder's description of the syntax error or of the value that has the wrong type.
    pub reason: String,
}

impl DecodeError {
    /// Creates the error for a `T` that lacks a field which defaulting or validation guarantees.
    pub fn missing<T: TypedJson>(field: &str) -> Self {
        Self { type_name: T::TYPE_NAME, reason: format!("{field} is missing") }
    }
}

/// A `k8s-openapi` struct with conversions from and to JSON.
pub trait TypedJson: Clone + PartialEq {
    /// The name of the struct, such as `Pod`.
    const TYPE_NAME: &'static str;

    /// Decodes the struct from a JSON value, ignoring unknown fields.
    ///
    /// # Errors
    /// Fails if a value has the wrong type, or if `apiVersion` or `kind` belong to another struct.
    fn from_json(json: &Value) -> Result<Self, DecodeError>;

    /// Encodes the struct as JSON, with `apiVersion` and `kind` if it is a complete object.
    fn to_json(&self) -> Value;

    /// Decodes the struct from JSON text, ignoring unknown fields.
    ///
    /// # Errors
    /// Fails if the text is not JSON, or like [`TypedJson::from_json`].
    fn from_slice(text: &[u8]) -> Result<Self, DecodeError> {
        Self::from_json(&parse(Self::TYPE_NAME, text)?)
    }
}

/// Parses JSON text like [`serde_json::from_slice`], but checks its UTF-8 in one pass, and uses the instance of the
/// parser that is compiled in `serde_json`, which every profile optimizes.
///
/// # Errors
/// Fails if the text is not UTF-8 or not JSON.
pub fn parse_json(text: &[u8]) -> Result<Value, serde_json::Error> {
    let text = std::str::from_utf8(text).map_err(<serde_json::Error as serde::de::Error>::custom)?;
    text.parse()
}

fn parse(type_name: &'static str, text: &[u8]) -> Result<Value, DecodeError> {
    parse_json(text).map_err(|error| DecodeError { type_name, reason: error.to_string() })
}

macro_rules! typed_json {
    ($($($module:ident)::+ { $($name:ident),+ })+) => {
        $(const _: () = {
            use $($module)::+ as module;
            $(impl TypedJson for module::$name {
                const TYPE_NAME: &'static str = stringify!($name);

                #[inline(never)]
                fn from_json(json: &Value) -> Result<Self, DecodeError> {
                    lenient::from_value(json)
                        .map_err(|error| DecodeError { type_name: Self::TYPE_NAME, reason: error.to_string() })
                }

                #[inline(never)]
                fn to_json(&self) -> Value {
                    serde_json::to_value(self).expect("the maps of API structs have string keys")
                }
            })+
        };)+
    };
}

typed_json! {
    apiregistration::v1 { APIService }
    apps::v1 { ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet }
    autoscaling::v2 { HorizontalPodAutoscaler }
    batch::v1 { CronJob, Job }
    certificates::v1 { CertificateSigningRequest }
    coordination::v1 { Lease }
    core::v1 { ConfigMap, Endpoints, Event, LimitRange, Namespace, Node, PersistentVolume, PersistentVolumeClaim }
    core::v1 { Pod, ReplicationController, ResourceQuota, Secret, Service, ServiceAccount }
    core::v1 { PodSpec, PodStatus, PodTemplateSpec }
    core::v1 { PersistentVolumeClaimSpec, PersistentVolumeSpec, ServiceSpec }
    core::v1 { Affinity, NodeSelector, NodeSpec, NodeStatus, PodCondition, Taint, Toleration }
    discovery::v1 { EndpointSlice }
    metav1 { LabelSelector, ObjectMeta, OwnerReference }
    networking::v1 { Ingress, IngressClass, NetworkPolicy }
    node::v1 { RuntimeClass }
    policy::v1 { PodDisruptionBudget }
    rbac::v1 { ClusterRole, ClusterRoleBinding, Role, RoleBinding }
    scheduling::v1 { PriorityClass }
    storage::v1 { CSINode, StorageClass, VolumeAttachment }
}

/// The metadata of an object of any kind. Upstream: `metav1.PartialObjectMetadata`.
#[derive(Clone, Debug, PartialEq)]
pub struct PartialObjectMetadata {
    /// The object's `metadata`.
    pub metadata: ObjectMeta,
}

impl TypedJson for PartialObjectMetadata {
    const TYPE_NAME: &'static str = "PartialObjectMetadata";

    fn from_json(json: &Value) -> Result<Self, DecodeError> {
        ObjectMeta::from_json(&json["metadata"]).map(|metadata| Self { metadata })
    }

    fn to_json(&self) -> Value {
        Value::from_iter([("metadata", self.metadata.to_json())])
    }
}

/// An object as its `k8s-openapi` struct, together with the JSON that it was decoded from. It dereferences to the
/// struct.
#[derive(Clone, Debug)]
pub struct TypedApiObject<T> {
    raw: Value,
    value: T,
    /// The struct as it was decoded; `None` until the first edit.
    original: Option<T>,
}

impl<T: TypedJson> TypedApiObject<T> {
    /// Decodes a JSON object and keeps it.
    ///
    /// # Errors
    /// Fails like [`TypedJson::from_json`].
    pub fn decode(raw: Value) -> Result<Self, DecodeError> {
        Ok(Self { value: T::from_json(&raw)?, raw, original: None })
    }

    /// Decodes JSON text and keeps the parsed JSON.
    ///
    /// # Errors
    /// Fails like [`TypedJson::from_slice`].
    pub fn from_slice(text: &[u8]) -> Result<Self, DecodeError> {
        Self::decode(parse(T::TYPE_NAME, text)?)
    }

    /// Returns the JSON as it was decoded, without edits. Hashes and copies of templates must use it, because it has
    /// the fields that the struct does not know.
    pub fn raw(&self) -> &Value {
        &self.raw
    }

    /// Returns the struct for modification. The first call clones it.
    pub fn edit(&mut self) -> &mut T {
        self.original.get_or_insert_with(|| self.value.clone());
        &mut self.value
    }

    /// Returns the JSON with the edits applied, or `None` if the struct is as it was decoded.
    pub fn changed(&self) -> Option<Value> {
        let original = self.original.as_ref().filter(|original| **original != self.value)?;
        let mut json = self.raw.clone();
        merge::apply_difference(&mut json, &original.to_json(), self.value.to_json());
        Some(json)
    }

    /// Returns the JSON with the edits applied, if there are any.
    pub fn to_json(&self) -> Value {
        self.as_json().into_owned()
    }

    /// Like [`TypedApiObject::to_json`], but borrows the JSON if there are no edits.
    pub fn as_json(&self) -> Cow<'_, Value> {
        self.changed().map_or(Cow::Borrowed(&self.raw), Cow::Owned)
    }

    /// Like [`TypedApiObject::to_json`], but does not clone the JSON if there are no edits.
    pub fn into_json(self) -> Value {
        self.changed().unwrap_or(self.raw)
    }
}

impl<T> std::ops::Deref for TypedApiObject<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// Decodes only the `spec` of an object, so that a malformed status does not matter. An absent spec is empty.
///
/// # Errors
/// Fails like [`TypedJson::from_json`].
pub fn spec<T: TypedJson + Default>(object: &Value) -> Result<T, DecodeError> {
    match &object["spec"] {
        Value::Null => Ok(T::default()),
        spec => T::from_json(spec),
    }
}

/// Builds the controller owner reference that a dependent of `owner` carries. Upstream: `metav1.NewControllerRef`.
pub fn controller_reference<T: Resource + Metadata<Ty = ObjectMeta>>(owner: &T) -> OwnerReference {
    OwnerReference {
        api_version: T::API_VERSION.to_owned(),
        kind: T::KIND.to_owned(),
        name: owner.metadata().name.clone().unwrap_or_default(),
        uid: owner.metadata().uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Returns the value of an object's annotation.
pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Sets an object's annotation.
pub fn set_annotation(metadata: &mut ObjectMeta, key: &str, value: impl Into<String>) {
    metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.into());
}

/// Sets an object's label.
pub fn set_label(metadata: &mut ObjectMeta, key: &str, value: impl Into<String>) {
    metadata.labels.get_or_insert_default().insert(key.to_owned(), value.into());
}

/// Builds the metadata of a new object. `namespace` is empty for a cluster-scoped one.
pub fn named(namespace: &str, name: &str) -> ObjectMeta {
    let namespace = (!namespace.is_empty()).then(|| namespace.to_owned());
    ObjectMeta { namespace, name: Some(name.to_owned()), ..ObjectMeta::default() }
}

/// Removes an object's annotation, and `metadata.annotations` if that was the last one.
pub fn remove_annotation(metadata: &mut ObjectMeta, key: &str) {
    metadata.annotations.take_if(|annotations| annotations.remove(key).is_some() && annotations.is_empty());
}

/// Returns an optional string, or the empty string, which means the same in Kubernetes.
pub fn text(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or_default()
}

/// Returns the items of an optional list.
pub fn items<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}

/// Converts a timestamp to a `metav1.Time` in whole seconds, which equals the value that is read back after storing it.
pub fn time(at: jiff::Timestamp) -> Time {
    Time(jiff::Timestamp::from_second(at.as_second()).unwrap_or(at))
}

/// Converts an optional `metav1.Time` to milliseconds since the Unix epoch.
pub fn time_ms(time: &Option<Time>) -> Option<i64> {
    time.as_ref().map(|time| time.0.as_millisecond())
}

/// Clamps a count to the range from 0 to the maximum of the API's `int32` fields.
pub fn int32<N: TryInto<i32> + PartialOrd + Default>(count: N) -> i32 {
    if count < N::default() { 0 } else { count.try_into().unwrap_or(i32::MAX) }
}

/// Like [`int32`], for a field that is omitted when it is 0.
pub fn nonzero<N: TryInto<i32> + PartialOrd + Default>(count: N) -> Option<i32> {
    Some(int32(count)).filter(|count| *count != 0)
}

/// Converts an optional `int32` field to a `usize`, which is 0 if the field is absent or negative.
pub fn size(count: Option<i32>) -> usize {
    count.map_or(0, |count| count.try_into().unwrap_or(0))
}

/// The direction in which a percentage of a total is rounded to an integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PercentRoundingDirection {
    /// Rounds to the next larger integer.
    Up,
    /// Rounds to the next smaller integer.
    Down,
}

/// Resolves an integer, or a percentage of `total` such as `"25%"`. Returns `None` for any other string. Upstream:
/// `intstr.GetScaledValueFromIntOrPercent`.
pub fn scaled(value: &IntOrString, total: i64, rounding: PercentRoundingDirection) -> Option<i64> {
    match value {
        IntOrString::Int(count) => Some((*count).into()),
        IntOrString::String(text) => {
            let hundredths = text.trim_end_matches('%').parse::<i64>().ok()?.saturating_mul(total);
            Some(hundredths.saturating_add(if rounding == PercentRoundingDirection::Up { 99 } else { 0 }) / 100)
        }
    }
}
