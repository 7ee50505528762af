//! The Table output of custom objects, from `additionalPrinterColumns`. Upstream: the package `tableconvertor`.

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use super::jsonpath::JsonPath;
use crate::kinds::{TableColumn, human_duration};
use crate::{meta, size};

/// Maximum number of values that the columns visit in one object. Later cells are empty.
const MAX_ROW_STEPS: usize = 100_000;
/// Maximum estimated size of the values that one row shows, in bytes. Later cells are empty.
const MAX_ROW_BYTES: usize = 2 << 20;

/// One entry of a version's `additionalPrinterColumns`. Upstream: `CustomResourceColumnDefinition`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PrinterColumn {
    /// The column heading.
    pub name: String,
    /// The type of the cells: `integer`, `number`, `string`, `boolean` or `date`.
    #[serde(rename = "type")]
    pub cell_type: String,
    /// The OpenAPI format of the cells; may be empty.
    pub format: String,
    /// The description of the column; may be empty.
    pub description: String,
    /// The display priority: 0 is always shown, higher values only with `-o wide`.
    pub priority: i32,
    /// The JSONPath expression that selects the cell's value.
    pub json_path: String,
}

/// The columns that follow the name in a Table of one version, with their parsed paths.
pub(crate) struct PrinterColumns(Vec<(PrinterColumn, JsonPath)>);

impl PrinterColumns {
    /// Prepares the declared columns, or the Age column if there are none. As in Kubernetes, the columns end before the
    /// first one whose path is malformed.
    pub fn new(declared: &[PrinterColumn]) -> Self {
        let age = [PrinterColumn {
            name: "Age".to_owned(),
            cell_type: "date".to_owned(),
            description: "CreationTimestamp is a timestamp representing the server time when this object was created."
                .to_owned(),
            json_path: ".metadata.creationTimestamp".to_owned(),
            ..PrinterColumn::default()
        }];
        let prepare = |column: &PrinterColumn| {
            let path = JsonPath::parse(&column.json_path)?;
            let mut column = column.clone();
            if column.description.is_empty() {
                column.description =
                    format!("Custom resource definition column (in JSONPath format): {}", column.json_path);
            }
            Some((column, path))
        };
        let columns = if declared.is_empty() { &age } else { declared };
        Self(columns.iter().map_while(prepare).collect())
    }

    /// Iterates over the column definitions.
    pub fn definitions(&self) -> impl Iterator<Item = TableColumn<'_>> {
        self.0.iter().map(|(column, _)| TableColumn {
            name: &column.name,
            kind: &column.cell_type,
            format: &column.format,
            priority: column.priority,
            description: &column.description,
        })
    }

    /// Returns an object's name followed by one cell for each column. A cell is null if its path has no match or the
    /// match has another type.
    pub fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let mut steps = MAX_ROW_STEPS;
        let mut bytes = MAX_ROW_BYTES;
        let cells = self.0.iter().map(|(column, path)| {
            let value = path.first(object, &mut steps)?;
            bytes = bytes.saturating_sub(size::estimate(value, bytes));
            if bytes == 0 { None } else { cell(&column.cell_type, value, now) }
        });
        std::iter::once(meta::name(object).into()).chain(cells.map(Option::unwrap_or_default)).collect()
    }

    /// Returns false if every path begins in a part of the object that does not contain `managedFields`.
    pub fn may_read_managed_fields(&self) -> bool {
        const OTHER_PARTS: &[&str] =
            &[".spec", ".status", ".metadata.creationTimestamp", ".metadata.labels", ".metadata.annotations"];
        !self.0.iter().all(|(column, _)| OTHER_PARTS.iter().any(|part| column.json_path.starts_with(part)))
    }
}

fn cell(cell_type: &str, value: &Value, now: Timestamp) -> Option<Value> {
    Some(match (cell_type, value) {
        ("string", Value::Null) => "<no value>".into(),
        ("string", Value::String(_)) | ("boolean", Value::Bool(_)) | ("number", Value::Number(_)) => value.clone(),
        ("string", _) => value.to_string().into(),
        ("integer", Value::Number(number)) => number.as_i64().or(number.as_f64().map(|float| float as i64))?.into(),
        ("date", Value::String(text)) if text.is_empty() => "<unknown>".into(),
        ("date", Value::String(text)) => match text.parse::<Timestamp>() {
            Ok(time) => human_duration(now.duration_since(time).as_secs()).into(),
            Err(_) => "<invalid>".into(),
        },
        _ => return None,
    })
}
