//! The table of protobuf messages, parsed once from `schema.txt`. `generate.py` generates that file and documents its
//! format.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The value type of a protobuf field.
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
    /// A nested message, given by its index in `ProtobufSchema::messages`.
    Message(usize),
}

/// The cardinality of a protobuf field, and how it maps to JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtobufFieldMode {
    /// A single value. An empty string means unset.
    Singular,
    /// A repeated field, which is a list in JSON.
    Repeated,
    /// A map with string keys.
    Map,
    /// A message whose fields JSON inlines into the parent object.
    Inline,
    /// A single value for which zero or false on the wire means unset.
    ZeroIsUnset,
    /// A string whose empty value is meaningful and must be kept.
    KeepEmpty,
}

/// Describes one field of a protobuf message.
#[derive(Debug)]
pub struct ProtobufFieldDescriptor {
    /// The field number on the wire.
    pub tag: u32,
    /// The name of the field in JSON.
    pub name: &'static str,
    /// The value type of the field.
    pub kind: ProtobufFieldType,
    /// The cardinality of the field and its mapping to JSON.
    pub mode: ProtobufFieldMode,
}

/// Describes a protobuf message and its fields.
#[derive(Debug)]
pub struct ProtobufMessageDescriptor {
    /// The package-qualified name of the message, such as `core/v1.Pod`.
    pub name: &'static str,
    /// The fields of the message, sorted by tag.
    pub fields: Vec<ProtobufFieldDescriptor>,
}

impl ProtobufMessageDescriptor {
    /// Returns the field with the given tag.
    pub fn field(&self, tag: u32) -> Option<&ProtobufFieldDescriptor> {
        self.fields.binary_search_by_key(&tag, |field| field.tag).ok().map(|at| &self.fields[at])
    }

    /// Returns whether the JSON form of the message has a member with this name, including inlined messages.
    pub fn has_json_member(&self, name: &str) -> bool {
        self.fields.iter().any(|field| match (field.mode, field.kind) {
            (ProtobufFieldMode::Inline, ProtobufFieldType::Message(inner)) => {
                ProtobufSchema::get().messages[inner].has_json_member(name)
            }
            _ => field.name == name,
        })
    }
}

/// The descriptors of all Kubernetes protobuf messages.
#[derive(Debug, Default)]
pub struct ProtobufSchema {
    /// All message descriptors, indexed by `ProtobufFieldType::Message`.
    pub messages: Vec<ProtobufMessageDescriptor>,
    by_name: BTreeMap<&'static str, usize>,
    /// Message indexes by lower-case name, because the schema writes `CsiDriver` where the API has `CSIDriver`.
    by_kind: BTreeMap<String, usize>,
    /// Maps an API version to its protobuf package, such as `rbac.authorization.k8s.io/v1` to `rbac/v1`.
    packages: BTreeMap<&'static str, &'static str>,
}

static SCHEMA: LazyLock<ProtobufSchema> = LazyLock::new(|| ProtobufSchema::parse(include_str!("schema.txt")));

impl ProtobufSchema {
    /// Returns the built-in protobuf schema, which is parsed on first use.
    pub fn get() -> &'static ProtobufSchema {
        &SCHEMA
    }

    /// Returns the message of a kind. The `meta/v1` kinds, such as DeleteOptions and Status, are found under any API
    /// version.
    pub fn kind(&self, api_version: &str, kind: &str) -> Option<&ProtobufMessageDescriptor> {
        let package = self.packages.get(api_version)?;
        let kind = kind.to_lowercase();
        let at =
            self.by_kind.get(&format!("{package}.{kind}")).or_else(|| self.by_kind.get(&format!("meta/v1.{kind}")))?;
        Some(&self.messages[*at])
    }

    fn parse(text: &'static str) -> ProtobufSchema {
        let mut schema = ProtobufSchema::default();
        let lines = || text.lines().filter(|line| !line.starts_with('#')).map(|line| line.split(' '));
        for mut words in lines() {
            match words.next() {
                Some("group") => {
                    schema.packages.insert(words.next().unwrap_or(""), words.next().unwrap_or(""));
                }
                Some(name) => {
                    schema.by_name.insert(name, schema.messages.len());
                    schema.by_kind.insert(name.to_lowercase(), schema.messages.len());
                    schema.messages.push(ProtobufMessageDescriptor { name, fields: Vec::new() });
                }
                None => {}
            }
        }
        for mut words in lines() {
            let Some(&at) = words.next().and_then(|name| schema.by_name.get(name)) else { continue };
            let mut fields: Vec<ProtobufFieldDescriptor> = words.filter_map(|word| schema.field(word)).collect();
            fields.sort_by_key(|field| field.tag);
            schema.messages[at].fields = fields;
        }
        schema
    }

    fn field(&self, word: &'static str) -> Option<ProtobufFieldDescriptor> {
        let mut parts = word.splitn(3, ':');
        let (tag, name, kind) = (parts.next()?, parts.next()?, parts.next()?);
        let bare = kind.trim_end_matches(['*', '%', '~', '?', '!']);
        let shape = match &kind[bare.len()..] {
            "*" => ProtobufFieldMode::Repeated,
            "%" => ProtobufFieldMode::Map,
            "~" => ProtobufFieldMode::Inline,
            "?" => ProtobufFieldMode::ZeroIsUnset,
            "!" => ProtobufFieldMode::KeepEmpty,
            _ => ProtobufFieldMode::Singular,
        };
        let kind = match bare {
            "s" => ProtobufFieldType::String,
            "i" => ProtobufFieldType::Integer,
            "b" => ProtobufFieldType::Bool,
            "d" => ProtobufFieldType::Double,
            "y" => ProtobufFieldType::Bytes,
            message => ProtobufFieldType::Message(*self.by_name.get(message)?),
        };
        Some(ProtobufFieldDescriptor { tag: tag.parse().ok()?, name, kind, mode: shape })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_schema_line_is_parsed() {
        let schema = ProtobufSchema::get();
        let mut lines = 0;
        for line in include_str!("schema.txt").lines().filter(|l| !l.starts_with('#') && !l.starts_with("group ")) {
            let mut words = line.split(' ');
            let name = words.next().unwrap_or("");
            let message = &schema.messages[schema.by_name[name]];
            assert_eq!(message.fields.len(), words.count(), "{name}");
            lines += 1;
        }
        assert!(lines > 500);
        assert_eq!(schema.kind("apps/v1", "Deployment").map(|m| m.name), Some("apps/v1.Deployment"));
        assert_eq!(schema.kind("policy/v1", "DeleteOptions").map(|m| m.name), Some("meta/v1.DeleteOptions"));
        assert!(schema.kind("v1", "Nothing").is_none());
    }
}
