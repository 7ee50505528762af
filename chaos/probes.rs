//! Mutating requests that leave a ConfigMap as it is. Their responses reveal the state from which a master decided
//! them, so the linearizability check treats them as reads. A client sends them to every master right after a write,
//! when a master is most likely to lag.

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};

use crate::SeededRng;

/// Time after which a client abandons a probe, so that it keeps writing while one master is cut off.
pub const TIMEOUT: Duration = Duration::from_millis(200);

/// A mutating request that changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    EmptyPatch,
    DryPatch,
    DryDeleteCollection,
    DryCreate,
    DryDelete,
}

/// What the response to a [`Probe`] says about the ConfigMap.
pub enum Observation<'a> {
    Absent,
    /// It exists. The object is null unless the probe [reveals the value](Probe::reveals_value).
    Present(&'a Value),
    Nothing,
}

impl Probe {
    /// Picks one of the probes.
    pub fn random(random: &mut SeededRng) -> Self {
        let all = [Self::EmptyPatch, Self::DryPatch, Self::DryDeleteCollection, Self::DryCreate, Self::DryDelete];
        all[random.between(0, all.len() as u64) as usize]
    }

    /// Returns whether the response has the stored object, and does not only show that there is one.
    pub fn reveals_value(self) -> bool {
        !matches!(self, Self::DryCreate | Self::DryDelete)
    }

    /// Returns the method, path and body of the request. A patch is a JSON patch.
    pub fn request(self, collection: &str, name: &str) -> (Method, String, Option<Value>) {
        match self {
            Self::EmptyPatch => (Method::PATCH, format!("{collection}/{name}"), Some(json!([]))),
            Self::DryPatch => (Method::PATCH, format!("{collection}/{name}?dryRun=All"), Some(json!([]))),
            Self::DryDeleteCollection => {
                let path = format!("{collection}?dryRun=All&fieldSelector=metadata.name%3D{name}");
                (Method::DELETE, path, None)
            }
            Self::DryCreate => {
                (Method::POST, format!("{collection}?dryRun=All"), Some(json!({"metadata": {"name": name}})))
            }
            Self::DryDelete => (Method::DELETE, format!("{collection}/{name}?dryRun=All"), None),
        }
    }

    /// Interprets the body of a successful response, or the status code of another one.
    pub fn observe(self, response: Result<&Value, u16>) -> Observation<'_> {
        match (self, response) {
            (Self::EmptyPatch | Self::DryPatch, Ok(object)) => Observation::Present(object),
            (Self::DryDeleteCollection, Ok(list)) => {
                list["items"].get(0).map_or(Observation::Absent, Observation::Present)
            }
            (Self::DryCreate, Err(409)) | (Self::DryDelete, Ok(_)) => Observation::Present(&Value::Null),
            (Self::DryCreate, Ok(_)) | (Self::EmptyPatch | Self::DryPatch | Self::DryDelete, Err(404)) => {
                Observation::Absent
            }
            _ => Observation::Nothing,
        }
    }
}

/// Returns a compare-and-swap of a ConfigMap's entry as a JSON patch. A master rejects a mismatch with 422, and without
/// a proposal. A 409 only means that concurrent writes used up its attempts.
pub fn swap_patch(key: &str, from: &str, to: &str) -> Value {
    let path = format!("/data/{key}");
    json!([{"op": "test", "path": path, "value": from}, {"op": "replace", "path": path, "value": to}])
}
