//! How a Table shows the `/scale` of an object ([`Kind::scale`](super::Kind::scale)), which is no kind of the store.

use jiff::Timestamp;
use serde_json::Value;

use super::{Column, printed};
use crate::{At, Errors};

pub static COLUMNS: &[Column] = &[
    Column { format: "", ..printed::NAME },
    printed::column("Desired", "integer", 0, "replicas is the desired number of instances for the scaled object."),
    printed::column(
        "Available",
        "integer",
        0,
        "replicas is the actual number of observed instances of the scaled object.",
    ),
    printed::AGE,
];

/// The cells of one Scale, in the order of [`COLUMNS`].
pub fn row(scale: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        printed::name(scale),
        printed::count(scale, &["spec", "replicas"]),
        printed::count(scale, &["status", "replicas"]),
        printed::age(scale, now),
    ]
}

/// A Scale does not pass through the typed struct of its object, so the range of `int32` is checked here.
pub(super) fn validate_replicas(replicas: &At<'_>, errors: &mut Errors) {
    replicas.non_negative(errors);
    if replicas.int().is_some_and(|count| count > i64::from(i32::MAX)) {
        errors.push(replicas.invalid(format!("must be less than or equal to {}", i32::MAX)));
    }
}
