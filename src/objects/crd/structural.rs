//! The compiled form of an `openAPIV3Schema`: a compact tree without descriptions, which pruning, defaulting,
//! validation and server-side apply walk together with an object.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use serde_json::Value;

use super::formats;
use crate::cel::{self, CompiledPattern};
use crate::meta;

/// The `type` of a schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SchemaType {
    /// The schema has no type and accepts any value.
    #[default]
    Unspecified,
    /// A JSON object.
    Object,
    /// A JSON array.
    Array,
    /// A JSON string.
    String,
    /// A JSON number without a fraction.
    Integer,
    /// Any JSON number.
    Number,
    /// A JSON boolean.
    Boolean,
}

impl SchemaType {
    /// Returns the name of the type as a schema spells it; empty for [`Self::Unspecified`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "",
            Self::Object => "object",
            Self::Array => "array",
            Self::String => "string",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Boolean => "boolean",
        }
    }

    fn from_name(name: &str) -> Self {
        let all = [Self::Object, Self::String, Self::Array, Self::Integer, Self::Boolean, Self::Number];
        all.into_iter().find(|schema_type| schema_type.name() == name).unwrap_or_default()
    }
}

/// The `x-kubernetes-list-type` of a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// The list is one value, and its items have no identity.
    #[default]
    Atomic,
    /// The items are unique.
    Set,
    /// The items are objects that are identified by their `x-kubernetes-list-map-keys`.
    Map,
}

/// One node of a compiled schema. Upstream: `schema.Structural`.
#[derive(Debug, Default)]
pub struct StructuralSchema {
    /// The type of the value.
    pub schema_type: SchemaType,
    /// Whether the value may be null.
    pub nullable: bool,
    /// Whether fields without a schema are kept (`x-kubernetes-preserve-unknown-fields`).
    pub preserve_unknown_fields: bool,
    /// Whether the value is an object with `apiVersion`, `kind` and `metadata` (`x-kubernetes-embedded-resource`).
    pub embedded_resource: bool,
    /// Whether the value is an integer or a string (`x-kubernetes-int-or-string`).
    pub int_or_string: bool,
    /// The way in which the items of a list are identified.
    pub list_type: ListType,
    /// Whether server-side apply treats the object as one value (`x-kubernetes-map-type: atomic`).
    pub atomic_map: bool,
    /// Whether this is the schema of a whole custom object.
    pub(crate) is_root: bool,
    /// Whether a node below this one has a default.
    pub(super) has_defaults: bool,
    /// Whether this node or one below it is a set, a map list or an embedded resource.
    pub(super) has_extensions: bool,
    /// Whether `additionalProperties` is false.
    pub(super) forbids_other_properties: bool,
    /// The properties, sorted by name.
    properties: Box<[(Box<str>, StructuralSchema)]>,
    items: Option<Box<StructuralSchema>>,
    /// The schema of `additionalProperties`. It is an empty schema if that is a boolean.
    additional_properties: Option<Box<StructuralSchema>>,
    /// The keywords that most nodes do not have, in the order in which they are validated.
    pub(super) keywords: Box<[SchemaKeyword]>,
}

/// An optional keyword of a schema, with its value.
#[derive(Debug)]
pub(super) enum SchemaKeyword {
    /// The `default`.
    Default(Box<Value>),
    /// The `x-kubernetes-list-map-keys`.
    ListMapKeys(Box<[String]>),
    /// The indexes of the properties that have a default.
    DefaultedProperties(Box<[usize]>),
    AnyOf(Box<[StructuralSchema]>),
    OneOf(Box<[StructuralSchema]>),
    AllOf(Box<[StructuralSchema]>),
    Not(Box<StructuralSchema>),
    MaxLength(i64),
    MinLength(i64),
    Pattern(Arc<SchemaPattern>),
    /// A `format` that Kubernetes recognizes for the schema's type.
    Format(Box<str>),
    MultipleOf(f64),
    Minimum {
        limit: f64,
        is_exclusive: bool,
    },
    Maximum {
        limit: f64,
        is_exclusive: bool,
    },
    MinItems(i64),
    MaxItems(i64),
    Enum(Box<[Value]>),
    MinProperties(i64),
    MaxProperties(i64),
    Required(Box<[String]>),
}

/// The regular expression of a `pattern`. It is compiled at its first use and shared by all nodes that have it.
#[derive(Debug)]
pub(super) struct SchemaPattern {
    /// The expression as the schema spells it.
    pub source: String,
    compiled: OnceLock<Result<Arc<CompiledPattern>, regex::Error>>,
}

impl SchemaPattern {
    /// Returns the compiled expression.
    pub fn compiled(&self) -> Result<&CompiledPattern, &regex::Error> {
        self.compiled.get_or_init(|| cel::compile_cached(&self.source)).as_deref()
    }
}

/// The patterns of the schema that is being compiled, by their source.
type PatternTable<'a> = BTreeMap<&'a str, Arc<SchemaPattern>>;

impl StructuralSchema {
    /// Compiles a `JSONSchemaProps` value. Malformed keywords are ignored; validation of the definition rejects them.
    pub fn from_json(schema: &Value) -> Self {
        Self::compile(schema, &mut PatternTable::new())
    }

    /// Compiles the schema of a whole custom object, whose `apiVersion`, `kind` and `metadata` are implicit.
    pub(crate) fn for_resource(schema: &Value) -> Self {
        let mut root = Self::from_json(schema);
        root.is_root = true;
        root.preserve_unknown_fields |= schema.is_null();
        root
    }

    fn compile<'a>(schema: &'a Value, patterns: &mut PatternTable<'a>) -> Self {
        let mut properties: Vec<(Box<str>, Self)> = (schema["properties"].as_object().into_iter().flatten())
            .map(|(name, property)| (name.as_str().into(), Self::compile(property, patterns)))
            .collect();
        properties.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut child = |name| meta::at(schema, &[name]).map(|child| Box::new(Self::compile(child, patterns)));
        let items = child("items");
        let additional_properties = child("additionalProperties");
        let mut keywords = compile_keywords(schema, patterns);
        let defaulted = properties.iter().enumerate().filter(|(_, (_, property))| property.default_value().is_some());
        let defaulted: Box<[usize]> = defaulted.map(|(index, _)| index).collect();
        if !defaulted.is_empty() {
            keywords.push(SchemaKeyword::DefaultedProperties(defaulted));
        }
        let list_type = match meta::text(schema, &["x-kubernetes-list-type"]) {
            "set" => ListType::Set,
            "map" => ListType::Map,
            _ => ListType::Atomic,
        };
        let embedded_resource = meta::flag(schema, &["x-kubernetes-embedded-resource"]);
        let any_child = |test: fn(&Self) -> bool| {
            let elements = items.as_deref().into_iter().chain(additional_properties.as_deref());
            properties.iter().map(|(_, property)| property).chain(elements).any(test)
        };
        let has_defaults = any_child(|child| child.has_defaults || child.default_value().is_some());
        let has_extensions =
            embedded_resource || list_type != ListType::Atomic || any_child(|child| child.has_extensions);
        Self {
            schema_type: SchemaType::from_name(meta::text(schema, &["type"])),
            nullable: meta::flag(schema, &["nullable"]),
            preserve_unknown_fields: meta::flag(schema, &["x-kubernetes-preserve-unknown-fields"]),
            embedded_resource,
            int_or_string: meta::flag(schema, &["x-kubernetes-int-or-string"]),
            list_type,
            atomic_map: schema["x-kubernetes-map-type"] == "atomic",
            is_root: false,
            has_defaults,
            has_extensions,
            forbids_other_properties: schema["additionalProperties"] == false,
            properties: properties.into(),
            items,
            additional_properties,
            keywords: keywords.into(),
        }
    }

    /// Iterates over the `properties`, sorted by name.
    pub fn properties(&self) -> impl Iterator<Item = (&str, &StructuralSchema)> {
        self.properties.iter().map(|(name, property)| (&**name, property))
    }

    /// Returns the schema of the property `name`.
    pub fn property(&self, name: &str) -> Option<&StructuralSchema> {
        let index = self.properties.binary_search_by(|(known, _)| (**known).cmp(name)).ok()?;
        self.properties.get(index).map(|(_, property)| property)
    }

    /// Returns the schema of a list's items.
    pub fn items(&self) -> Option<&StructuralSchema> {
        self.items.as_deref()
    }

    /// Returns the schema of a map's values. It has no type if `additionalProperties` is a boolean.
    pub fn additional_properties(&self) -> Option<&StructuralSchema> {
        self.additional_properties.as_deref()
    }

    /// Returns the schema of the member `name` of an object: that of its property, or else of `additionalProperties`.
    pub fn field(&self, name: &str) -> Option<&StructuralSchema> {
        self.property(name).or(self.additional_properties())
    }

    /// Returns the `default` of the value.
    pub fn default_value(&self) -> Option<&Value> {
        match self.keywords.first() {
            Some(SchemaKeyword::Default(value)) => Some(value),
            _ => None,
        }
    }

    /// Returns the `format`; empty if there is none or Kubernetes does not recognize it.
    pub fn format(&self) -> &str {
        let format = self.keywords.iter().find_map(|keyword| match keyword {
            SchemaKeyword::Format(format) => Some(&**format),
            _ => None,
        });
        format.unwrap_or_default()
    }

    /// Returns the `x-kubernetes-list-map-keys` of a map list.
    pub fn list_map_keys(&self) -> &[String] {
        let keys = self.keywords.iter().find_map(|keyword| match keyword {
            SchemaKeyword::ListMapKeys(keys) => Some(&**keys),
            _ => None,
        });
        keys.unwrap_or_default()
    }

    /// Returns the identity of an item of a map list, which is equal for items with equal keys. Returns `None` if this
    /// is not the schema of a map list or the item is not an object.
    pub fn list_map_key(&self, item: &Value) -> Option<String> {
        let item = item.as_object().filter(|_| self.list_type == ListType::Map)?;
        let key = |name: &String| item.get(name).map_or_else(|| ",".to_owned(), |value| format!("{value},"));
        Some(self.list_map_keys().iter().map(key).collect())
    }

    /// Returns whether `name` is one of the fields that every Kubernetes object has, in the schema of such an object.
    pub(crate) fn is_implicit_field(&self, name: &str) -> bool {
        (self.is_root || self.embedded_resource) && matches!(name, "apiVersion" | "kind" | "metadata")
    }

    /// Iterates over the names and default values of the properties that have one.
    pub(super) fn property_defaults(&self) -> impl Iterator<Item = (&str, &Value)> {
        let indexes: &[usize] = match self.keywords.last() {
            Some(SchemaKeyword::DefaultedProperties(indexes)) => indexes,
            _ => &[],
        };
        let properties = indexes.iter().filter_map(|&index| self.properties.get(index));
        properties.filter_map(|(name, property)| Some((&**name, property.default_value()?)))
    }
}

/// Compiles the optional keywords of one node. `Default` must be first.
fn compile_keywords<'a>(schema: &'a Value, patterns: &mut PatternTable<'a>) -> Vec<SchemaKeyword> {
    let list = |name: &str| Some(meta::list(schema, &[name])).filter(|list| !list.is_empty());
    let names = |name: &str| -> Option<Box<[String]>> {
        Some(list(name)?.iter().filter_map(Value::as_str).map(str::to_owned).collect())
    };
    let count = |name: &str| schema[name].as_i64();
    let mut keywords = Vec::new();
    keywords.extend(meta::at(schema, &["default"]).map(|value| SchemaKeyword::Default(Box::new(value.clone()))));
    keywords.extend(names("x-kubernetes-list-map-keys").map(SchemaKeyword::ListMapKeys));
    let mut branches = |name: &str| -> Option<Box<[StructuralSchema]>> {
        Some(list(name)?.iter().map(|branch| StructuralSchema::compile(branch, patterns)).collect())
    };
    keywords.extend(branches("anyOf").map(SchemaKeyword::AnyOf));
    keywords.extend(branches("oneOf").map(SchemaKeyword::OneOf));
    keywords.extend(branches("allOf").map(SchemaKeyword::AllOf));
    if let Some(not) = meta::at(schema, &["not"]) {
        keywords.push(SchemaKeyword::Not(Box::new(StructuralSchema::compile(not, patterns))));
    }
    keywords.extend(count("maxLength").map(SchemaKeyword::MaxLength));
    keywords.extend(count("minLength").map(SchemaKeyword::MinLength));
    if let Some(source) = schema["pattern"].as_str() {
        let new = || Arc::new(SchemaPattern { source: source.to_owned(), compiled: OnceLock::new() });
        keywords.push(SchemaKeyword::Pattern(patterns.entry(source).or_insert_with(new).clone()));
    }
    let format = schema["format"].as_str().filter(|name| formats::is_recognized(meta::text(schema, &["type"]), name));
    keywords.extend(format.map(|format| SchemaKeyword::Format(format.into())));
    keywords.extend(schema["multipleOf"].as_f64().map(SchemaKeyword::MultipleOf));
    let is_exclusive = meta::flag(schema, &["exclusiveMinimum"]);
    keywords.extend(schema["minimum"].as_f64().map(|limit| SchemaKeyword::Minimum { limit, is_exclusive }));
    let is_exclusive = meta::flag(schema, &["exclusiveMaximum"]);
    keywords.extend(schema["maximum"].as_f64().map(|limit| SchemaKeyword::Maximum { limit, is_exclusive }));
    keywords.extend(count("minItems").map(SchemaKeyword::MinItems));
    keywords.extend(count("maxItems").map(SchemaKeyword::MaxItems));
    keywords.extend(list("enum").map(|values| SchemaKeyword::Enum(values.into())));
    keywords.extend(count("minProperties").map(SchemaKeyword::MinProperties));
    keywords.extend(count("maxProperties").map(SchemaKeyword::MaxProperties));
    keywords.extend(names("required").map(SchemaKeyword::Required));
    keywords
}
