//! Translates the `fieldsV1` of a `managedFields` entry between another served version and the storage version, so that
//! the managers of all versions see each other's fields.

use std::borrow::Cow;

use serde_json::{Value, json};

use crate::kinds::served_versions;
use crate::meta;

const AUTOSCALING_V1: &str = "autoscaling/v1";
const EVENTS_V1: &str = "events.k8s.io/v1";
/// The target of a HorizontalPodAutoscaler, which is atomic only in `autoscaling/v1`.
const SCALE_TARGET: &[&str] = &["f:spec", "f:scaleTargetRef"];
/// The fields of `autoscaling/v1` that stand for a list of `autoscaling/v2`: the parent, and both names.
const AUTOSCALER_METRICS: [(&str, &str, &str); 2] = [
    ("f:spec", "f:targetCPUUtilizationPercentage", "f:metrics"),
    ("f:status", "f:currentCPUUtilizationPercentage", "f:currentMetrics"),
];

/// Returns whether the paths of this API version differ from those of the storage version.
pub(super) fn is_translated(api_version: &str) -> bool {
    matches!(api_version, AUTOSCALING_V1 | EVENTS_V1)
}

/// Returns the fields of an entry with this API version as paths of the storage version.
pub(super) fn to_storage<'a>(api_version: &str, fields: &'a Value) -> Cow<'a, Value> {
    if is_translated(api_version) {
        Cow::Owned(translate(api_version, fields.clone(), true))
    } else {
        Cow::Borrowed(fields)
    }
}

/// Returns fields of the storage version as paths of this API version.
pub(super) fn from_storage(api_version: &str, fields: Value) -> Value {
    translate(api_version, fields, false)
}

fn translate(api_version: &str, mut fields: Value, is_to_storage: bool) -> Value {
    let mut rename = |served: &[&str], stored: &[&str]| {
        let (from, to) = if is_to_storage { (served, stored) } else { (stored, served) };
        if let Some(below) = meta::remove(&mut fields, from) {
            meta::set(&mut fields, to, below);
        }
    };
    if api_version == EVENTS_V1 {
        // No other served version renames fields.
        for (served, stored) in served_versions::ALL.iter().flat_map(|version| version.renamed_fields()) {
            rename(&[&format!("f:{served}")], &[&format!("f:{stored}")]);
        }
    } else if api_version == AUTOSCALING_V1 {
        for (parent, served, stored) in AUTOSCALER_METRICS {
            rename(&[parent, served], &[parent, stored]);
        }
        if meta::at(&fields, SCALE_TARGET).is_some() {
            let below = if is_to_storage { json!({"f:apiVersion": {}, "f:kind": {}, "f:name": {}}) } else { json!({}) };
            meta::set(&mut fields, SCALE_TARGET, below);
        }
    }
    fields
}
