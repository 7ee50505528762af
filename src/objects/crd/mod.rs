//! Applies a CustomResourceDefinition (CRD) to its custom objects: names and versions, pruning, defaulting,
//! validation and printer columns. [`Kind::from_definition`](crate::Kind::from_definition) is the entry point.
//!
//! ```text
//! stored JSON ─▶ CustomResourceDefinition ─(first use)─▶ StructuralSchema ─▶ prune ─▶ default ─▶ validate ─▶ CEL
//! ```
//!
//! The rules for the CRD object itself are in `kinds/extensions`, and `x-kubernetes-validations` is in `cel`.
//!
//! **Invariant:** a schema is no deeper than the JSON that it came from, which the decoders limit. The functions here
//! therefore recurse freely.

mod columns;
mod definition;
pub(crate) mod extensions;
pub mod formats;
mod jsonpath;
pub(crate) mod path;
pub(crate) mod prune;
mod structural;
#[cfg(test)]
mod tests;
pub(crate) mod validate;

use std::cmp::Ordering;

use serde_json::Value;

pub use columns::PrinterColumn;
pub(crate) use columns::PrinterColumns;
pub(crate) use definition::CompiledVersion;
pub use definition::{ConversionWebhook, CustomResourceDefinition, CustomResourceNames, CustomResourceVersion};
pub use structural::{ListType, SchemaType, StructuralSchema};

/// The API group of CustomResourceDefinitions.
pub const GROUP: &str = "apiextensions.k8s.io";
/// The API group and the plural resource name of CustomResourceDefinitions.
pub const RESOURCE: (&str, &str) = (GROUP, "customresourcedefinitions");
/// The finalizer that keeps a CustomResourceDefinition until its custom objects are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The annotation that a CustomResourceDefinition in a [protected group](is_protected_group) must have.
pub const API_APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";

/// The meaning of the [`API_APPROVAL_ANNOTATION`]. Upstream: `apihelpers.APIApprovalState`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiApprovalState {
    /// The annotation is neither a URL nor a reason that starts with `unapproved`.
    Invalid,
    /// The annotation is the URL of the approval.
    Approved,
    /// The annotation starts with `unapproved`.
    Bypassed,
    /// The annotation is absent or empty.
    Missing,
}

/// Classifies the value of the [`API_APPROVAL_ANNOTATION`]. Upstream: `apihelpers.GetAPIApprovalState`.
pub fn api_approval_state(annotation: &str) -> ApiApprovalState {
    let has_host = annotation.split_once("://").is_some_and(|(_, rest)| rest.starts_with(|c| !"/?".contains(c)));
    match annotation {
        "" => ApiApprovalState::Missing,
        _ if annotation.starts_with("unapproved") => ApiApprovalState::Bypassed,
        _ if has_host && formats::is_valid("uri", annotation) => ApiApprovalState::Approved,
        _ => ApiApprovalState::Invalid,
    }
}

/// Returns whether an API group belongs to the Kubernetes project. Upstream: `apihelpers.IsProtectedCommunityGroup`.
pub fn is_protected_group(group: &str) -> bool {
    let is_in = |domain| group.strip_suffix(domain).is_some_and(|rest: &str| rest.is_empty() || rest.ends_with('.'));
    is_in("k8s.io") || is_in("kubernetes.io")
}

/// Compares two API version names. The preferred one is greater: `v2` > `v1` > `v1beta1` > `v1alpha1` > `a` > `b`.
/// Upstream: `version.CompareKubeAwareVersionStrings`.
pub fn compare_versions(a: &str, b: &str) -> Ordering {
    let rank = |name: &str| {
        let number = |text: &str| text.parse::<u64>().ok().filter(|_| !text.starts_with('+'));
        let rest = name.strip_prefix('v')?;
        let (stability, major, minor) = match (rest.split_once("alpha"), rest.split_once("beta")) {
            (Some((major, minor)), _) => (0, major, minor),
            (_, Some((major, minor))) => (1, major, minor),
            _ => (2, rest, "0"),
        };
        Some((stability, number(major)?, number(minor)?))
    };
    rank(a).cmp(&rank(b)).then_with(|| b.cmp(a))
}

/// Returns whether two JSON values are equal. Unlike `==`, it treats `1` and `1.0` as the same number.
pub fn json_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => a.as_f64() == b.as_f64(),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| json_equal(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(name, a)| b.get(name).is_some_and(|b| json_equal(a, b)))
        }
        _ => a == b,
    }
}

/// Returns the integer that a floating-point number equals, if it is small enough to be exact.
pub(crate) fn exact_integer(number: f64) -> Option<i64> {
    const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_991.0;
    (number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER).then_some(number as i64)
}

/// Replaces a number like `1.0` with `1`, as Go writes it. Go clients cannot read `1.0` into an integer field.
pub(crate) fn normalize_number(value: &mut Value) {
    if let Some(integer) = value.as_f64().filter(|_| value.is_f64()).and_then(exact_integer) {
        *value = integer.into();
    }
}
