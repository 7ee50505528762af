//! Reads `openapi.txt`, which `src/generate/run` writes from the structs of `k8s-openapi`.
//!
//! Each line has a key, a space and a value. A kind, such as `apps/v1/Deployment`, maps to the name of its schema, and
//! a name maps to the schema as JSON. A schema is parsed only when it is requested, and is not kept.
//!
//! **Invariant:** the file has every built-in kind and every schema that one refers to. A test loads them all.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::Resource;
use serde_json::{Map, Value};

/// The text before the name in a reference to another schema.
const REFERENCE_PREFIX: &str = "\"#/components/schemas/";

static ENTRIES: LazyLock<BTreeMap<&str, &str>> =
    LazyLock::new(|| include_str!("openapi.txt").lines().filter_map(|line| line.split_once(' ')).collect());

/// Identifies the schema of a built-in kind.
#[derive(Clone, Copy)]
pub(crate) struct SchemaKey {
    api_version: &'static str,
    kind: &'static str,
}

impl SchemaKey {
    /// Returns the key of the kind whose `k8s-openapi` struct is `T`.
    pub const fn of<T: Resource>() -> Self {
        Self { api_version: T::API_VERSION, kind: T::KIND }
    }

    /// Returns the name of the schema, such as `io.k8s.api.apps.v1.Deployment`.
    pub fn name(self) -> &'static str {
        entry(&format!("{}/{}", self.api_version, self.kind))
    }
}

/// Adds a schema and, depth first, those that it refers to, unless `definitions` has them already.
pub(super) fn load(name: &str, definitions: &mut Map<String, Value>) {
    if definitions.contains_key(name) {
        return;
    }

    let text = entry(name);
    let schema = serde_json::from_str(text).unwrap_or_else(|error| panic!("openapi.txt: {name}: {error}"));
    definitions.insert(name.to_owned(), schema);
    for referenced in text.split(REFERENCE_PREFIX).skip(1).filter_map(|rest| rest.split('"').next()) {
        load(referenced, definitions);
    }
}

fn entry(key: &str) -> &'static str {
    ENTRIES.get(key).unwrap_or_else(|| panic!("openapi.txt lacks {key}; see docs/internals/extending.md#add-a-kind"))
}
