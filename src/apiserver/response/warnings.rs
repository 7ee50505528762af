//! Collects warnings for the client and sends them as `Warning` headers, on both successful and failed responses.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, header};
use objects::kinds::annotations::{
    AT_MOST_ONCE, DESCHEDULE, FENCING_LEASE_SECONDS, FENCING_OPT_IN, IO_FENCE, STATELESS,
};
use objects::kinds::apps::workload::{AUTO_ROLLBACK, OBSERVED_DIGESTS, RESTART_ON_CHANGE, RESTARTED_FOR, START_AFTER};
use objects::meta;
use parking_lot::Mutex;
use serde_json::Value;

/// Maximum total size of the warnings of one response, in bytes. Proxies reject responses with larger headers.
const MAX_TOTAL_BYTES: usize = 4096;
const MAX_WARNING_CHARS: usize = 1024;
/// Maximum number of warnings per request. More would not fit in the headers.
const MAX_WARNINGS: usize = 256;

/// Returns a warning for each unknown `hactl.io/` annotation that a write adds to an object that takes some.
/// Without it, a user who mistypes an annotation would believe that the pod is protected.
pub fn unknown_annotations(plural: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let template = ["spec", "template", "metadata", "annotations"];
    let pod_annotations = [AT_MOST_ONCE, FENCING_LEASE_SECONDS, DESCHEDULE];
    let supported = match plural {
        "pods" => &pod_annotations[..],
        "deployments" => &[START_AFTER, RESTART_ON_CHANGE, AUTO_ROLLBACK, STATELESS],
        "statefulsets" | "daemonsets" => &[START_AFTER, RESTART_ON_CHANGE],
        "replicationcontrollers" => &[START_AFTER, STATELESS],
        "jobs" => &[START_AFTER],
        "namespaces" => &[STATELESS],
        "storageclasses" => &[AT_MOST_ONCE],
        "csidrivers" => &[IO_FENCE],
        _ => &[],
    };
    let mut warnings = Vec::new();
    for (path, known) in [(&template[2..], supported), (&template[..], &pod_annotations[..])]
        .into_iter()
        .filter(|(_, known)| !known.is_empty())
    {
        let before = old.and_then(|old| meta::at(old, path));
        let keys =
            meta::at(new, path).and_then(Value::as_object).into_iter().flat_map(|all| all.keys()).map(String::as_str);
        let unknown = keys.filter(|key| {
            key.starts_with("hactl.io/")
                && !known.contains(key)
                && ![OBSERVED_DIGESTS, RESTARTED_FOR, FENCING_OPT_IN].contains(key)
        });
        let new = unknown.filter(|key| before.is_none_or(|before| before.get(key).is_none()));
        warnings
            .extend(new.map(|key| format!("{}[{key}]: unknown here; supported: {}", path.join("."), known.join(", "))));
    }
    warnings
}

/// Returns a warning for each place where a write adds [`AT_MOST_ONCE`] without effect: the labels, and the
/// annotations of a workload, claim or volume. Other kinds are not checked, because an operator may pass it on. The
/// same goes for [`STATELESS`] as a label.
pub fn misplaced_opt_in(plural: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let fields: &[&str] = match plural {
        "pods" | "storageclasses" => &["labels"],
        "deployments" | "statefulsets" | "persistentvolumeclaims" | "persistentvolumes" => &["labels", "annotations"],
        _ => &[],
    };
    let is_added = |field: &str, key: &str| {
        let path = ["metadata", field, key];
        meta::at(new, &path).is_some() && old.is_none_or(|old| meta::at(old, &path).is_none())
    };
    let mut warnings = Vec::new();
    if is_added("labels", STATELESS) {
        warnings.push(format!("metadata.labels[{STATELESS}]: has no effect; use `kubectl annotate`"));
    }
    for &field in fields {
        if is_added(field, AT_MOST_ONCE) {
            warnings.push(format!(
                "metadata.{field}[{AT_MOST_ONCE}]: has no effect; annotate the StorageClass or the pod template"
            ));
        }
    }
    warnings
}

/// The warnings for one response, in order and without duplicates. Clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct ApiWarningRecorder(Arc<Mutex<Vec<String>>>);

impl ApiWarningRecorder {
    /// Records warnings, skipping duplicates and any beyond the limit.
    pub fn add(&self, more: impl IntoIterator<Item = String>) {
        let mut all = self.0.lock();
        for warning in more {
            if all.len() < MAX_WARNINGS && !all.contains(&warning) {
                all.push(warning);
            }
        }
    }

    /// Appends the recorded warnings to the response headers, as far as they fit in the size limit.
    pub fn write(&self, headers: &mut HeaderMap) {
        let mut remaining = MAX_TOTAL_BYTES;
        for warning in self.0.lock().iter() {
            let text: String = warning.chars().filter(|c| !c.is_control()).take(MAX_WARNING_CHARS).collect();
            let Some(rest) = remaining.checked_sub(text.len()) else { return };
            remaining = rest;
            let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
            if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
                headers.append(header::WARNING, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_misplaced_opt_in_gets_a_warning_when_it_is_added() {
        for (plural, field, count) in [
            ("storageclasses", "annotations", 0),
            ("storageclasses", "labels", 1),
            ("pods", "annotations", 0),
            ("statefulsets", "annotations", 1),
            ("persistentvolumeclaims", "annotations", 1),
            ("clusters", "annotations", 0),
        ] {
            let object = json!({"metadata": {field: {AT_MOST_ONCE: "true"}}});
            assert_eq!(misplaced_opt_in(plural, &object, None).len(), count, "{plural} {field}");
            assert!(misplaced_opt_in(plural, &object, Some(&object)).is_empty());
        }
        for (field, count) in [("labels", 1), ("annotations", 0)] {
            let object = json!({"metadata": {field: {STATELESS: "false"}}});
            assert_eq!(misplaced_opt_in("namespaces", &object, None).len(), count);
        }
    }
}
