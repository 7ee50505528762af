//! The schema of the Kubernetes API types: every field with its protobuf tag, its JSON name, its zero value and the way
//! it is merged. Decoding, strategic merge patches, server-side apply, the protobuf codec and the OpenAPI extensions
//! all read it.
//!
//! It is parsed once from `schema.txt`. `generate.py` generates that file and documents its format; a test fails if
//! the file is out of date. Descriptions are not here: they come from the `k8s-openapi` structs.

mod normalize;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use serde_json::Value;

pub use normalize::QuantityNormalization;
pub(crate) use normalize::ZERO_TIME;

/// The name of the message of `resource.Quantity`.
pub(crate) const QUANTITY: &str = "resource.Quantity";
/// The name of the message of `intstr.IntOrString`.
pub(crate) const INT_OR_STRING: &str = "intstr.IntOrString";
/// The name of the message of `metav1.Time`.
pub(crate) const TIME: &str = "meta/v1.Time";
/// The name of the message of `metav1.MicroTime`.
pub(crate) const MICRO_TIME: &str = "meta/v1.MicroTime";

static SCHEMA: LazyLock<BuiltinSchema> = LazyLock::new(|| {
    BuiltinSchema::parse(include_str!("schema.txt"))
        .unwrap_or_else(|word| panic!("schema.txt is malformed at {word:?}"))
});

/// Returns the message of a built-in kind. The `meta/v1` kinds, such as DeleteOptions and Status, are found under any
/// built-in API version.
pub fn find_kind(api_version: &str, kind: &str) -> Option<&'static ProtobufMessageDescriptor> {
    let package = *SCHEMA.packages.get(api_version)?;
    let kind = kind.to_lowercase();
    let by_package = SCHEMA.kinds.get(&kind)?;
    by_package.get(package).or_else(|| by_package.get("meta/v1")).map(|id| id.descriptor())
}

/// Returns the message of a built-in kind. Any other kind gets a message that describes only `metadata`.
pub(crate) fn kind_or_metadata(api_version: &str, kind: &str) -> &'static ProtobufMessageDescriptor {
    find_kind(api_version, kind).unwrap_or_else(|| SCHEMA.partial_object.descriptor())
}

/// Describes an API type: a Go struct, which is a protobuf message and usually a JSON object.
#[derive(Debug)]
pub struct ProtobufMessageDescriptor {
    /// The package-qualified name of the message, such as `core/v1.Pod`.
    pub name: &'static str,
    /// The fields of the message, sorted by tag.
    pub fields: Vec<ProtobufFieldDescriptor>,
    /// Whether the JSON form is something other than an object with these fields, as for Quantity and RawExtension.
    pub is_opaque: bool,
    /// Whether server-side apply gives a list item of this type a single owner.
    pub(crate) is_atomic: bool,
    /// Built on first use, because a master needs few of the messages.
    json_index: OnceLock<JsonFieldIndex>,
}

/// The members of a message's JSON form, including those of inlined messages.
#[derive(Debug)]
struct JsonFieldIndex {
    /// A hash table with linear probing: the name of each member, and the position of its field or of the inlined
    /// message that has it. Its length is a power of two, and at least half of it is empty.
    slots: Vec<Option<(&'static str, usize)>>,
    /// The names of the members that Go encodes even if they are empty.
    always_encoded: Vec<&'static str>,
}

impl JsonFieldIndex {
    fn new(fields: &[ProtobufFieldDescriptor]) -> Self {
        let mut members = Vec::new();
        let mut always_encoded = Vec::new();
        for (position, field) in fields.iter().enumerate() {
            if field.mode != ProtobufFieldCardinality::Inline {
                members.push((field.name, position));
                if matches!(field.zero, ZeroValueEncoding::Present | ZeroValueEncoding::Null) {
                    always_encoded.push(field.name);
                }
            } else if let Some(inner) = field.struct_type().map(ProtobufMessageDescriptor::json_index) {
                members.extend(inner.slots.iter().flatten().map(|(name, _)| (*name, position)));
                always_encoded.extend(&inner.always_encoded);
            }
        }

        let mut index = Self { slots: vec![None; (2 * members.len()).next_power_of_two()], always_encoded };
        for (name, position) in members {
            let slot = index.find_slot(name);
            index.slots[slot].get_or_insert((name, position));
        }
        index
    }

    /// Returns the slot that holds `name`, or else the empty slot in which it belongs.
    #[inline]
    fn find_slot(&self, name: &str) -> usize {
        // Most field names of a message differ in their length, their first byte or their last byte.
        let byte = |byte: Option<&u8>| usize::from(byte.copied().unwrap_or(0));
        let hash = name.len() + 7 * byte(name.as_bytes().first()) + 29 * byte(name.as_bytes().last());

        let mask = self.slots.len() - 1;
        let mut slot = hash & mask;
        while self.slots[slot].is_some_and(|(known, _)| known != name) {
            slot = (slot + 1) & mask;
        }
        slot
    }
}

impl ProtobufMessageDescriptor {
    /// Returns the field with the given protobuf tag.
    #[inline]
    pub fn field(&self, tag: u32) -> Option<&ProtobufFieldDescriptor> {
        // Most messages number their fields from 1 without gaps.
        match self.fields.get(tag.checked_sub(1)? as usize) {
            Some(field) if field.tag == tag => Some(field),
            _ => self.fields.binary_search_by_key(&tag, |field| field.tag).ok().map(|index| &self.fields[index]),
        }
    }

    /// Returns the field with the given JSON name, which may belong to an inlined message.
    pub fn json_field(&self, name: &str) -> Option<&ProtobufFieldDescriptor> {
        let field = self.enclosing_field(name)?;
        match field.mode {
            ProtobufFieldCardinality::Inline => field.struct_type()?.json_field(name),
            _ => Some(field),
        }
    }

    /// Returns this message's own field that holds the JSON member `name`: the field of that name, or the inlined
    /// message that has the member.
    #[inline]
    pub fn enclosing_field(&self, name: &str) -> Option<&ProtobufFieldDescriptor> {
        let index = self.json_index();
        index.slots[index.find_slot(name)].map(|(_, position)| &self.fields[position])
    }

    #[inline]
    fn json_index(&self) -> &JsonFieldIndex {
        self.json_index.get_or_init(|| JsonFieldIndex::new(&self.fields))
    }
}

/// Describes one field of an API type.
#[derive(Debug)]
pub struct ProtobufFieldDescriptor {
    /// The protobuf field number.
    pub tag: u32,
    /// The name of the field in JSON.
    pub name: &'static str,
    /// The type of the field, or of its items if it is a list or map.
    pub kind: ProtobufFieldType,
    /// The cardinality of the field and its mapping to JSON.
    pub mode: ProtobufFieldCardinality,
    /// The parts of the field that server-side apply tracks separately.
    pub(crate) ownership: ApplyOwnershipGranularity,
    /// The way in which Go encodes the field's zero value.
    pub zero: ZeroValueEncoding,
    /// Whether an integer has 64 bits instead of 32.
    pub(crate) is_int64: bool,
    /// The comma-separated `x-kubernetes-patch-strategy`: `merge`, `replace` or `retainKeys`.
    pub(crate) patch_strategy: Option<&'static str>,
    /// The `x-kubernetes-patch-merge-key`. A merged list without one is a set of scalars.
    pub(crate) patch_merge_key: Option<&'static str>,
}

impl ProtobufFieldDescriptor {
    /// Returns the type of the field, or of its items, if that is a JSON object with fixed fields.
    pub(crate) fn struct_type(&self) -> Option<&'static ProtobufMessageDescriptor> {
        match self.kind {
            ProtobufFieldType::Message(id) => Some(id.descriptor()).filter(|message| !message.is_opaque),
            _ => None,
        }
    }

    /// Returns whether the field's patch strategy includes `strategy`.
    pub(crate) fn has_patch_strategy(&self, strategy: &str) -> bool {
        self.patch_strategy.is_some_and(|all| all.split(',').any(|one| one == strategy))
    }
}

/// The value type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtobufFieldType {
    /// A UTF-8 string.
    String,
    /// A 32-bit or 64-bit integer, encoded as a varint.
    Integer,
    /// A boolean, encoded as a varint.
    Bool,
    /// A 64-bit floating-point number.
    Double,
    /// Raw bytes, which are base64 in JSON.
    Bytes,
    /// A nested message.
    Message(ProtobufMessageId),
}

/// A reference to a message of the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtobufMessageId(usize);

impl ProtobufMessageId {
    /// Returns the descriptor of the referenced message.
    #[inline]
    pub fn descriptor(self) -> &'static ProtobufMessageDescriptor {
        &SCHEMA.messages[self.0]
    }
}

/// The cardinality of a field, and how it maps between protobuf and JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtobufFieldCardinality {
    /// A single value.
    Singular,
    /// A repeated field, which is a list in JSON.
    Repeated,
    /// A map with string keys.
    Map,
    /// A message whose fields JSON inlines into the parent object.
    Inline,
}

/// The way in which Go encodes the zero value of a field as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroValueEncoding {
    /// A scalar, list or map with `omitempty`: an empty value is omitted.
    Omitted,
    /// A pointer with `omitempty`: an empty value is kept, and differs from an absent one.
    Pointer,
    /// A struct, or a scalar without `omitempty`: an absent value is encoded as the zero value.
    Present,
    /// A time, or a pointer, list or map without `omitempty`: an absent value and an empty list or map are null.
    Null,
}

/// The parts of a field that have their own owners in server-side apply (`x-kubernetes-list-type` and
/// `x-kubernetes-map-type`).
#[derive(Debug, PartialEq)]
pub(crate) enum ApplyOwnershipGranularity {
    /// The fields of a struct and the entries of a map are owned separately; a list is owned as a whole.
    Default,
    /// The struct or map is owned as a whole.
    Atomic,
    /// The list is a set of scalars that are owned separately.
    Set,
    /// The list's items are owned separately and identified by these key fields.
    ListMap(Vec<ListMapKey>),
}

/// A key field of an associative list (`x-kubernetes-list-map-keys`).
#[derive(Debug, PartialEq)]
pub(crate) struct ListMapKey {
    /// The JSON name of the key field.
    pub name: &'static str,
    /// The key value assumed for a list item that omits the field.
    pub default: Option<Value>,
}

/// The messages of all built-in API types.
struct BuiltinSchema {
    messages: Vec<ProtobufMessageDescriptor>,
    /// The messages by unqualified name and package. The name is in lower case, because `k8s-pb` capitalizes some
    /// acronyms differently from the API.
    kinds: BTreeMap<String, BTreeMap<&'static str, ProtobufMessageId>>,
    /// The package of each API version, such as `rbac/v1` for `rbac.authorization.k8s.io/v1`.
    packages: BTreeMap<&'static str, &'static str>,
    /// PartialObjectMetadata, whose only field is `metadata`.
    partial_object: ProtobufMessageId,
}

/// The part of `schema.txt` that could not be parsed.
type MalformedText = &'static str;

impl BuiltinSchema {
    fn parse(text: &'static str) -> Result<BuiltinSchema, MalformedText> {
        let mut packages = BTreeMap::new();
        let mut ids = BTreeMap::new();
        let mut lines = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (head, rest) = line.split_once(' ').unwrap_or((line, ""));
            if head == "group" {
                let (api_version, package) = rest.split_once(' ').ok_or(line)?;
                packages.insert(api_version, package);
            } else {
                let (name, marker) = head.split_once(';').unwrap_or((head, ""));
                let is_opaque = marker == "opaque";
                let is_atomic = marker == "atomic";
                ids.insert(name, ProtobufMessageId(lines.len()));
                let fields = Vec::new();
                let json_index = OnceLock::new();
                lines.push((ProtobufMessageDescriptor { name, fields, is_opaque, is_atomic, json_index }, rest));
            }
        }
        let partial_object = *ids.get("meta/v1.PartialObjectMetadata").ok_or("PartialObjectMetadata")?;
        let mut schema = BuiltinSchema { messages: Vec::new(), kinds: BTreeMap::new(), packages, partial_object };
        for (mut message, fields) in lines {
            for word in fields.split_whitespace() {
                message.fields.push(parse_field(word, &ids).ok_or(word)?);
            }
            let (package, kind) = message.name.split_once('.').ok_or(message.name)?;
            schema
                .kinds
                .entry(kind.to_lowercase())
                .or_default()
                .insert(package, ProtobufMessageId(schema.messages.len()));
            schema.messages.push(message);
        }
        Ok(schema)
    }
}

/// Parses `<tag>:<name>:<type>[<mode>][;<marker>]...`.
fn parse_field(word: &'static str, ids: &BTreeMap<&str, ProtobufMessageId>) -> Option<ProtobufFieldDescriptor> {
    let mut markers = word.split(';');
    let mut parts = markers.next()?.split(':');
    let tag = parts.next()?.parse().ok()?;
    let name = parts.next()?;
    let kind = parts.next()?;
    let bare = kind.trim_end_matches(['*', '%', '~']);
    let mode = match &kind[bare.len()..] {
        "" => ProtobufFieldCardinality::Singular,
        "*" => ProtobufFieldCardinality::Repeated,
        "%" => ProtobufFieldCardinality::Map,
        "~" => ProtobufFieldCardinality::Inline,
        _ => return None,
    };
    let kind = match bare {
        "s" => ProtobufFieldType::String,
        "i" | "l" => ProtobufFieldType::Integer,
        "b" => ProtobufFieldType::Bool,
        "d" => ProtobufFieldType::Double,
        "y" => ProtobufFieldType::Bytes,
        message => ProtobufFieldType::Message(*ids.get(message)?),
    };
    let mut field = ProtobufFieldDescriptor {
        tag,
        name,
        kind,
        mode,
        ownership: ApplyOwnershipGranularity::Default,
        zero: ZeroValueEncoding::Omitted,
        is_int64: bare == "l",
        patch_strategy: None,
        patch_merge_key: None,
    };
    for marker in markers {
        match marker.split_once('=').unwrap_or((marker, "")) {
            ("atomic", "") => field.ownership = ApplyOwnershipGranularity::Atomic,
            ("set", "") => field.ownership = ApplyOwnershipGranularity::Set,
            ("keys", keys) => {
                field.ownership =
                    ApplyOwnershipGranularity::ListMap(keys.split(',').map(parse_key).collect::<Option<_>>()?);
            }
            ("ptr", "") => field.zero = ZeroValueEncoding::Pointer,
            ("always", "") => field.zero = ZeroValueEncoding::Present,
            ("null", "") => field.zero = ZeroValueEncoding::Null,
            ("patch", strategy) => field.patch_strategy = Some(strategy),
            ("mergeKey", key) => field.patch_merge_key = Some(key),
            _ => return None,
        }
    }
    Some(field)
}

/// Parses `<name>[=<default as JSON>]`.
fn parse_key(text: &'static str) -> Option<ListMapKey> {
    Some(match text.split_once('=') {
        Some((name, default)) => ListMapKey { name, default: Some(serde_json::from_str(default).ok()?) },
        None => ListMapKey { name: text, default: None },
    })
}
