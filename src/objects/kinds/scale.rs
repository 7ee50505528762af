//! The `/scale` subresource, which presents the replica counts of any scalable kind as an `autoscaling/v1` Scale.

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::{Kind, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta};

/// Table columns of a Scale object.
pub static COLUMNS: &[TableColumn] = &[
    TableColumn { format: "", ..table::NAME },
    table::column("Desired", "integer", 0, "replicas is the desired number of instances for the scaled object."),
    table::column(
        "Available",
        "integer",
        0,
        "replicas is the actual number of observed instances of the scaled object.",
    ),
    table::AGE,
];

/// Returns the Table cells of a Scale object, in the order of [`COLUMNS`].
pub fn row(scale: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        table::name(scale),
        table::count(scale, &["spec", "replicas"]),
        table::count(scale, &["status", "replicas"]),
        table::age(scale, now),
    ]
}

/// The fields of an object that its `/scale` subresource exposes, each as a list of field names. Upstream:
/// `CustomResourceSubresourceScale`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    /// Path of the desired number of replicas; `spec.replicas` by default.
    pub spec_replicas: Vec<String>,
    /// Path of the observed number of replicas; `status.replicas` by default.
    pub status_replicas: Vec<String>,
    /// Path of a string with the label selector of the pods. If `None`, a built-in kind uses `spec.selector`.
    pub label_selector: Option<Vec<String>>,
}

impl Default for ScalePaths {
    fn default() -> Self {
        let replicas = |parent: &str| vec![parent.to_owned(), "replicas".to_owned()];
        Self { spec_replicas: replicas("spec"), status_replicas: replicas("status"), label_selector: None }
    }
}

fn segments(path: &[String]) -> Vec<&str> {
    path.iter().map(String::as_str).collect()
}

impl Kind {
    /// Returns the desired number of replicas of an object. It is zero if unset or if the kind cannot be scaled.
    pub fn replicas(&self, object: &Value) -> i64 {
        self.scale.as_ref().and_then(|paths| meta::int(object, &segments(&paths.spec_replicas))).unwrap_or(0)
    }

    /// Sets the desired number of replicas of an object. Does nothing if the kind cannot be scaled.
    pub fn set_replicas(&self, object: &mut Value, replicas: i64) {
        if let Some(paths) = &self.scale {
            meta::set(object, &segments(&paths.spec_replicas), replicas.into());
        }
    }

    /// Returns the observed number of replicas of an object. It is zero if unset or if the kind cannot be scaled.
    pub fn observed_replicas(&self, object: &Value) -> i64 {
        self.scale.as_ref().and_then(|paths| meta::int(object, &segments(&paths.status_replicas))).unwrap_or(0)
    }

    /// Returns the label selector of an object's pods as its Scale has it, such as `app=web`. It may be empty.
    pub fn pod_selector(&self, object: &Value) -> String {
        match self.scale.as_ref().and_then(|paths| paths.label_selector.as_ref()) {
            Some(path) => meta::text(object, &segments(path)).to_owned(),
            None if self.is_custom() => String::new(),
            None => (self.strategy().selector)(object).to_string(),
        }
    }

    /// Builds the `autoscaling/v1` Scale of an object.
    pub fn scale(&self, object: &Value) -> Value {
        let mut metadata = Map::new();
        for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
            if let Some(value) = meta::at(object, &["metadata", field]) {
                metadata.insert(field.to_owned(), value.clone());
            }
        }
        let mut scale = json!({
            "kind": "Scale",
            "apiVersion": "autoscaling/v1",
            "metadata": metadata,
            "spec": {"replicas": self.replicas(object)},
            "status": {"replicas": self.observed_replicas(object), "selector": self.pod_selector(object)},
        });
        super::decode::normalize(&mut scale, "autoscaling/v1", "Scale");
        scale
    }

    /// Validates the replica count that a Scale has set. It bypasses the typed struct of the scaled object, so the
    /// `int32` range is checked here.
    pub(super) fn validate_replicas(&self, object: &FieldRef<'_>, errors: &mut FieldErrors) {
        let Some(paths) = &self.scale else { return };
        let replicas = object.fields(&segments(&paths.spec_replicas));
        replicas.non_negative(errors);
        if replicas.int().is_some_and(|count| count > i64::from(i32::MAX)) {
            errors.push(replicas.invalid(format!("must be less than or equal to {}", i32::MAX)));
        }
    }
}
