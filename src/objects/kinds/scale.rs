//! Table output and validation for the `/scale` subresource ([`Kind::scale`](crate::Kind::scale)), which is not a
//! stored kind.

use jiff::Timestamp;
use serde_json::Value;

use super::{TableColumn, table};
use crate::{FieldErrors, FieldRef};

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

/// Validates a Scale's replica count. It bypasses the typed struct of the scaled object, so the `int32` range is
/// checked here.
pub(super) fn validate_replicas(replicas: &FieldRef<'_>, errors: &mut FieldErrors) {
    replicas.non_negative(errors);
    if replicas.int().is_some_and(|count| count > i64::from(i32::MAX)) {
        errors.push(replicas.invalid(format!("must be less than or equal to {}", i32::MAX)));
    }
}
