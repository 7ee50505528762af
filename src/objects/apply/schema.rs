//! The server-side apply schema of each kind: which lists are sets or maps, and which values are atomic. It is parsed
//! once from `types.txt`, which `generate.py` derives from Kubernetes' definitions.
//!
//! A value that does not match its type is treated as atomic. Rejecting it is left to validation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

use super::path::{JsonScalar, PathElement};
use crate::Kind;

/// A type in the server-side apply schema. Types refer to each other by index in the schema's table.
#[derive(Debug)]
enum SchemaNode {
    /// A type deduced from the value: a map with separately owned entries, an atomic list, or a scalar.
    Deduced,
    Atomic,
    Set,
    List {
        keys: Vec<ListMapKey>,
        items: usize,
    },
    /// A struct and its fields by name. The type of an unlisted field is deduced from its value.
    Struct(BTreeMap<&'static str, StructField>),
}

#[derive(Clone, Copy, Debug)]
struct StructField {
    type_index: usize,
    /// Whether Go always serializes this field, even when it is empty.
    always_present: bool,
}

/// A key field of an associative list (`x-kubernetes-list-map-keys`).
#[derive(Debug)]
struct ListMapKey {
    name: &'static str,
    /// Key value assumed for a list item that omits the field.
    default: Option<JsonScalar>,
}

const DEDUCED: usize = 0;
const ATOMIC: usize = 1;
const SET: usize = 2;
/// Index of the first struct type in the schema's table.
const FIRST_STRUCT: usize = 3;

static BUILTIN_TYPES: LazyLock<ApplySchema> = LazyLock::new(|| ApplySchema::parse(include_str!("types.txt")));

/// The server-side apply types of all built-in kinds.
#[derive(Debug)]
pub struct ApplySchema {
    nodes: Vec<SchemaNode>,
    /// Index of each kind's type, keyed by `apiVersion` and kind.
    kinds: BTreeMap<(&'static str, &'static str), usize>,
    /// Index of the fallback type for unknown kinds, which describes only `metadata`.
    object: usize,
}

/// A reference to one type in the server-side apply schema.
#[derive(Clone, Copy, Debug)]
pub struct ApplySchemaType<'a> {
    schema: &'a ApplySchema,
    node: &'a SchemaNode,
}

/// The way server-side apply traverses a value: as a leaf, a map or an associative list.
pub(super) enum ValueShape<'a> {
    /// A scalar or atomic value, which is owned as a whole.
    Leaf,
    Map,
    List(AssociativeList<'a>),
}

/// The schema of a list whose items are owned separately: a set, or a list with map keys.
#[derive(Clone, Copy)]
pub(crate) struct AssociativeList<'a> {
    /// Key fields that identify an item; `None` if the list is a set.
    keys: Option<&'a [ListMapKey]>,
    /// Schema type of the list's items.
    pub item_type: ApplySchemaType<'a>,
}

impl ApplySchema {
    /// Returns the server-side apply type of a kind. A kind that is not built in gets a type that describes only
    /// `metadata`.
    pub fn kind(api_version: &str, kind: &str) -> ApplySchemaType<'static> {
        let schema: &'static ApplySchema = &BUILTIN_TYPES;
        schema.at(schema.kinds.get(&(api_version, kind)).copied().unwrap_or(schema.object))
    }

    fn at(&self, node: usize) -> ApplySchemaType<'_> {
        ApplySchemaType { schema: self, node: &self.nodes[node] }
    }

    /// Parses `types.txt`. A referenced type that has no line of its own is deduced from its values.
    fn parse(text: &'static str) -> ApplySchema {
        let lines: Vec<Vec<&str>> =
            text.lines().filter(|line| !line.starts_with('#')).map(|line| line.split(' ').collect()).collect();
        let (kinds, structs): (Vec<_>, Vec<_>) = lines.into_iter().partition(|words| words[0] == "kind");
        let indexes: BTreeMap<&str, usize> =
            structs.iter().enumerate().map(|(at, words)| (words[0], at + FIRST_STRUCT)).collect();
        let index_of = |name: &str| indexes.get(name).copied().unwrap_or(DEDUCED);
        let mut nodes = vec![SchemaNode::Deduced, SchemaNode::Atomic, SchemaNode::Set];
        nodes.extend(structs.iter().map(|_| SchemaNode::Deduced));
        for words in &structs {
            let mut members = BTreeMap::new();
            for word in &words[1..] {
                let (name, rest) = word.split_at(word.find(['+', ':', '!', '=', '[']).unwrap_or(word.len()));
                let (always, rest) = rest.strip_prefix('+').map_or((false, rest), |rest| (true, rest));
                let of = match rest.split_at(rest.len().min(1)) {
                    ("!", _) => ATOMIC,
                    ("=", _) => SET,
                    ("[", rest) => {
                        let (keys, items) = rest.split_once(']').unwrap_or((rest, ""));
                        let keys = keys.split(',').map(ListMapKey::parse).collect();
                        nodes.push(SchemaNode::List { keys, items: index_of(items) });
                        nodes.len() - 1
                    }
                    (_, of) => index_of(of),
                };
                members.insert(name, StructField { type_index: of, always_present: always });
            }
            nodes[index_of(words[0])] = SchemaNode::Struct(members);
        }
        let object = nodes.len();
        nodes.push(SchemaNode::Struct(BTreeMap::from([(
            "metadata",
            StructField { type_index: index_of("meta/v1.ObjectMeta"), always_present: true },
        )])));
        let kinds = kinds.iter().filter(|words| words.len() == 4);
        let kinds = kinds.map(|words| ((words[1], words[2]), index_of(words[3]))).collect();
        ApplySchema { nodes, kinds, object }
    }
}

impl ListMapKey {
    fn parse(text: &'static str) -> ListMapKey {
        let (name, default) = text.split_once('=').unwrap_or((text, ""));
        let default = serde_json::from_str(default).ok().and_then(|default| JsonScalar::from_value(&default));
        ListMapKey { name, default }
    }
}

/// The `x-kubernetes-list-type` of a list field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListType {
    /// The list is owned and replaced as a whole.
    Atomic,
    /// The list is a set of scalars that are owned separately.
    Set,
    /// The list's items are owned separately and identified by these key fields.
    Map(Vec<&'static str>),
}

impl<'a> ApplySchemaType<'a> {
    /// Returns the server-side apply type of a built-in kind.
    pub fn for_kind(kind: &Kind) -> ApplySchemaType<'static> {
        ApplySchema::kind(&kind.api_version(), kind.kind)
    }

    /// Returns the fallback object type, which describes only `metadata`.
    pub(crate) fn object() -> ApplySchemaType<'static> {
        let schema: &'static ApplySchema = &BUILTIN_TYPES;
        schema.at(schema.object)
    }

    /// Returns the type of values that have no schema, whose structure is deduced from the value.
    pub(crate) fn deduced() -> ApplySchemaType<'static> {
        let schema: &'static ApplySchema = &BUILTIN_TYPES;
        schema.at(DEDUCED)
    }

    pub(crate) fn list_type(self) -> ListType {
        match self.node {
            SchemaNode::Set => ListType::Set,
            SchemaNode::List { keys, .. } => ListType::Map(keys.iter().map(|key| key.name).collect()),
            SchemaNode::Deduced | SchemaNode::Atomic | SchemaNode::Struct(_) => ListType::Atomic,
        }
    }

    pub(crate) fn is_atomic(self) -> bool {
        matches!(self.node, SchemaNode::Atomic)
    }

    /// Returns the type of the struct field or map entry `name`.
    pub(crate) fn field_type(self, name: &str) -> ApplySchemaType<'a> {
        match self.node {
            SchemaNode::Struct(members) => {
                self.schema.at(members.get(name).map_or(DEDUCED, |member| member.type_index))
            }
            _ => self.schema.at(DEDUCED),
        }
    }

    /// Returns whether Go always serializes the struct field `name`, even when it is empty.
    pub(super) fn always_has(self, name: &str) -> bool {
        matches!(self.node, SchemaNode::Struct(members) if members.get(name).is_some_and(|member| member.always_present))
    }

    /// Returns whether this type is a struct with fixed fields rather than a map with arbitrary keys.
    pub(super) fn is_struct(self) -> bool {
        matches!(self.node, SchemaNode::Struct(_))
    }

    /// Returns the keys and item type if this type is an associative list or a set.
    pub(crate) fn items(self) -> Option<AssociativeList<'a>> {
        match self.node {
            SchemaNode::Set => Some(AssociativeList { keys: None, item_type: self.schema.at(DEDUCED) }),
            SchemaNode::List { keys, items } => {
                Some(AssociativeList { keys: Some(keys), item_type: self.schema.at(*items) })
            }
            _ => None,
        }
    }

    /// Returns how to traverse the given values of this type side by side. Null and absent values fit any shape.
    pub(super) fn shape<'v>(self, values: impl IntoIterator<Item = Option<&'v Value>>) -> ValueShape<'a> {
        let (mut maps, mut lists, mut others) = (0, 0, 0);
        for value in values.into_iter().flatten() {
            match value {
                Value::Null => {}
                Value::Object(_) => maps += 1,
                Value::Array(_) => lists += 1,
                _ => others += 1,
            }
        }
        match (maps, lists, others, self.items()) {
            (1.., 0, 0, _) if matches!(self.node, SchemaNode::Deduced | SchemaNode::Struct(_)) => ValueShape::Map,
            (0, 1.., 0, Some(items)) => ValueShape::List(items),
            _ => ValueShape::Leaf,
        }
    }

    /// Returns the key fields of an associative list (empty for a set), for comparison with the strategic merge table.
    #[cfg(test)]
    pub(crate) fn list_keys(self) -> Option<Vec<&'static str>> {
        self.items().map(|items| items.keys.unwrap_or_default().iter().map(|key| key.name).collect())
    }

    #[cfg(test)]
    pub(crate) fn descend(self, name: &str) -> ApplySchemaType<'a> {
        self.field_type(name)
    }

    #[cfg(test)]
    pub(crate) fn item_type(self) -> Option<ApplySchemaType<'a>> {
        self.items().map(|items| items.item_type)
    }
}

impl AssociativeList<'_> {
    /// Returns the path element that identifies a list item.
    ///
    /// # Errors
    /// Returns a message if the item has the wrong type or lacks a key field.
    pub fn element(&self, item: &Value) -> Result<PathElement, String> {
        let Some(keys) = self.keys else {
            return match (item, JsonScalar::from_value(item)) {
                (Value::Null, _) => {
                    Err("associative list without keys has an element that's an explicit null".to_owned())
                }
                (_, Some(value)) => Ok(PathElement::Value(value)),
                _ => Err("associative list without keys has an element that's not a scalar".to_owned()),
            };
        };
        let Value::Object(item) = item else {
            return Err("associative list with keys may not have non-map elements".to_owned());
        };
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let value = match item.get(key.name) {
                Some(value) => JsonScalar::from_value(value),
                None => key.default.clone(),
            };
            let Some(value) = value else {
                return Err(format!(
                    "associative list with keys has an element that omits key field {:?} (and doesn't have default value)",
                    key.name
                ));
            };
            found.push((key.name.to_owned(), value));
        }
        found.sort();
        Ok(PathElement::Key(found))
    }
}
