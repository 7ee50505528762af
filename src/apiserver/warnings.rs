//! What a client is told beside the answer, in `Warning` headers: whatever the answer is, also a refusal.

use std::sync::{Arc, Mutex, PoisonError};

use http::{HeaderMap, HeaderValue, header};
use objects::kinds::annotations::{AT_MOST_ONCE, DESCHEDULE, FENCING_OPT_IN, GRANT_SECONDS};
use objects::kinds::workload::{AUTO_ROLLBACK, RESTART_ON_CHANGE, RESTARTED_FOR, SEEN, START_AFTER};
use objects::meta;
use serde_json::Value;

/// A header with more is refused by proxies, and the answer with it.
const ALL_BYTES_MAX: usize = 4096;
const TEXT_CHARS_MAX: usize = 1024;
/// More warnings than this would not fit in the headers.
const WARNINGS_MAX: usize = 256;

/// Of the annotations that a write gives a workload, a pod or a template, those that look like hactl's and are not: who mistypes one
/// believes the pod to be protected.
pub fn unknown_annotations(plural: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let template = ["spec", "template", "metadata", "annotations"];
    let (of_pods, of_workloads) =
        ([AT_MOST_ONCE, GRANT_SECONDS, DESCHEDULE], [START_AFTER, RESTART_ON_CHANGE, AUTO_ROLLBACK]);
    let own = match plural {
        "pods" => &of_pods[..],
        "deployments" => &of_workloads,
        "statefulsets" | "daemonsets" => &of_workloads[..2],
        "jobs" | "replicationcontrollers" => &of_workloads[..1],
        _ => &[],
    };
    let mut warnings = Vec::new();
    for (path, known) in
        [(&template[2..], own), (&template[..], &of_pods[..])].into_iter().filter(|(_, known)| !known.is_empty())
    {
        let before = old.and_then(|old| meta::at(old, path));
        let keys =
            meta::at(new, path).and_then(Value::as_object).into_iter().flat_map(|all| all.keys()).map(String::as_str);
        let unknown = keys.filter(|key| {
            key.starts_with("hactl.io/") && !known.contains(key) && ![SEEN, RESTARTED_FOR, FENCING_OPT_IN].contains(key)
        });
        let new = unknown.filter(|key| before.is_none_or(|before| before.get(key).is_none()));
        warnings.extend(new.map(|key| format!("{}[{key}]: unknown; there are {}", path.join("."), known.join(", "))));
    }
    warnings
}

/// The warnings of one request, in order and each once. Clones are one and the same.
#[derive(Clone, Debug, Default)]
pub struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub fn add(&self, more: impl IntoIterator<Item = String>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for warning in more {
            if all.len() < WARNINGS_MAX && !all.contains(&warning) {
                all.push(warning);
            }
        }
    }

    pub fn write(&self, headers: &mut HeaderMap) {
        let mut left = ALL_BYTES_MAX;
        for warning in self.0.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let text: String = warning.chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX).collect();
            let Some(rest) = left.checked_sub(text.len()) else { return };
            left = rest;
            let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
            if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
                headers.append(header::WARNING, value);
            }
        }
    }
}
