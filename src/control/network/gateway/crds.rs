//! The CustomResourceDefinitions of Gateway API's standard channel, for `hactl cluster enable gateway-api`.
//!
//! `src/generate/run` writes `crds.json`; see `docs/internals/extending.md#update-generated-files`.

use objects::meta;
use serde_json::{Value, json};

use crate::object::json;

/// The field manager that creates the definitions.
pub const MANAGER: &str = "hactl-cluster-enable";

/// Returns a complete manifest for each kind of the standard channel. GatewayClass is last, so that the class `hactl`
/// appears only when all kinds exist.
///
/// # Errors
/// Fails if the built-in file is malformed, which is a bug.
pub fn definitions() -> serde_json::Result<Vec<Value>> {
    serde_json::from_str(include_str!("crds.json"))
}

/// Returns the merge patch with which [`MANAGER`] gives up its fields of a stored definition, or `None` if it has none
/// to give up. Any server-side apply can then replace the definition without a conflict.
///
/// The manager keeps the immutable `spec.group`: if an object has no managers, its first apply assigns all fields to
/// `before-first-apply`, and conflicts with that.
pub fn release_patch(stored: &Value) -> Option<Value> {
    let kept = json!({"f:spec": {"f:group": {}}});
    let mut entries = json::items(stored, "metadata.managedFields").to_vec();
    let own = entries.iter_mut().find(|entry| entry["manager"] == MANAGER && entry["fieldsV1"] != kept)?;
    own["fieldsV1"] = kept;
    Some(json!({"metadata": {"resourceVersion": meta::resource_version(stored), "managedFields": entries}}))
}
