//! The static types of expressions, and the declarations of variables and fields.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::syntax;
use super::value::ListSemantics;

/// The type name of `JSONPatch{…}` initializers.
pub(super) const JSON_PATCH: &str = "JSONPatch";

/// The static type of a CEL expression.
#[derive(Clone, Debug)]
pub(super) enum CelType {
    /// A type that is known only at run time.
    Dyn,
    /// The item type of `[]` or `optional.none()`, which adopts any type that it meets.
    Unresolved,
    /// A type parameter in the signature of a function.
    Parameter(usize),
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    /// The type of types.
    Type,
    List(Arc<CelType>),
    Map(Arc<CelType>, Arc<CelType>),
    Optional(Arc<CelType>),
    Object(Arc<ObjectType>),
    /// A type of a library, such as `net.IP`.
    Opaque(&'static str),
}

/// The type of an object with named fields.
#[derive(Debug)]
pub(super) struct ObjectType {
    /// Empty for an object in a schema, which has the same type only as itself.
    pub name: String,
    /// The fields by their JSON names; `None` if the object may have any field.
    pub fields: Option<BTreeMap<String, Arc<ValueDeclaration>>>,
}

/// The type of a variable or field, with the limits that its schema gives it. Upstream: `DeclType`.
#[derive(Debug)]
pub(super) struct ValueDeclaration {
    pub ty: CelType,
    /// The maximum number of bytes of a string, or of items of a list or map.
    pub max_size: u64,
    /// The minimum size of the value as JSON, in bytes.
    pub min_json_bytes: u64,
    /// The declaration of a list's items or a map's values.
    pub element: Option<Arc<ValueDeclaration>>,
    pub list_semantics: ListSemantics,
}

impl ValueDeclaration {
    /// Creates a declaration without limits.
    pub(super) fn new(ty: CelType) -> Self {
        Self { ty, max_size: 0, min_json_bytes: 1, element: None, list_semantics: ListSemantics::Atomic }
    }

    /// Returns the declaration of an object's field, or of the elements of a list or map.
    pub(super) fn child(&self, name: &str) -> Option<&Arc<ValueDeclaration>> {
        match &self.ty {
            CelType::Object(object) => object.fields.as_ref()?.get(name),
            _ => self.element.as_ref(),
        }
    }
}

impl CelType {
    pub(super) fn list(item: CelType) -> Self {
        Self::List(Arc::new(item))
    }

    pub(super) fn map(key: CelType, value: CelType) -> Self {
        Self::Map(Arc::new(key), Arc::new(value))
    }

    pub(super) fn optional(value: CelType) -> Self {
        Self::Optional(Arc::new(value))
    }

    /// Creates a named object type with the given fields.
    pub(super) fn object(name: &str, fields: impl IntoIterator<Item = (&'static str, CelType)>) -> Self {
        let fields = fields.into_iter().map(|(name, ty)| (name.to_owned(), Arc::new(ValueDeclaration::new(ty))));
        Self::Object(Arc::new(ObjectType { name: name.to_owned(), fields: Some(fields.collect()) }))
    }

    /// Returns the type of an initializer in a MutatingAdmissionPolicy, or `None` if `name` is not one.
    pub(super) fn initializer(name: &str) -> Option<Self> {
        if name == JSON_PATCH {
            let fields = [("op", Self::String), ("path", Self::String), ("from", Self::String), ("value", Self::Dyn)];
            return Some(Self::object(name, fields));
        }
        let is_object = name == "Object" || name.starts_with("Object.");
        is_object.then(|| Self::Object(Arc::new(ObjectType { name: name.to_owned(), fields: None })))
    }

    /// Returns whether a value of this type may turn out to have any type.
    pub(super) fn is_dynamic(&self) -> bool {
        matches!(self, Self::Dyn | Self::Unresolved)
    }

    /// Returns the type that covers both types, or `None` if they are incompatible.
    pub(super) fn join(&self, other: &Self) -> Option<Self> {
        Some(match (self, other) {
            (Self::Unresolved, known) | (known, Self::Unresolved) => known.clone(),
            (Self::Dyn, _) | (_, Self::Dyn) => Self::Dyn,
            (Self::Null, nullable) | (nullable, Self::Null) if nullable.is_nullable() => nullable.clone(),
            (Self::List(a), Self::List(b)) => Self::list(a.join(b)?),
            (Self::Optional(a), Self::Optional(b)) => Self::optional(a.join(b)?),
            (Self::Map(a, x), Self::Map(b, y)) => Self::map(a.join(b)?, x.join(y)?),
            (Self::Object(a), Self::Object(b)) => {
                (Arc::ptr_eq(a, b) || (!a.name.is_empty() && a.name == b.name)).then(|| self.clone())?
            }
            (Self::Opaque(a), Self::Opaque(b)) => (a == b).then(|| self.clone())?,
            _ => (std::mem::discriminant(self) == std::mem::discriminant(other)).then(|| self.clone())?,
        })
    }

    fn is_nullable(&self) -> bool {
        matches!(self, Self::Object(_) | Self::Opaque(_) | Self::Optional(_) | Self::Duration | Self::Timestamp)
    }

    /// Returns whether the type is nested more than `levels` deep. Stops at objects, which expressions cannot nest.
    pub(super) fn is_deeper_than(&self, levels: usize) -> bool {
        match self {
            Self::List(inner) | Self::Optional(inner) => levels == 0 || inner.is_deeper_than(levels - 1),
            // A key that is itself a container could double the size of the type at each level.
            Self::Map(key, value) => levels == 0 || key.is_deeper_than(0) || value.is_deeper_than(levels - 1),
            _ => false,
        }
    }

    /// Returns the type that a policy variable gets from an expression of this type. Kubernetes keeps only scalars,
    /// lists and maps.
    pub(super) fn for_variable(&self) -> Self {
        match self {
            Self::List(item) => Self::list(item.for_variable()),
            Self::Map(key, value) => Self::map(key.for_variable(), value.for_variable()),
            Self::Unresolved | Self::Null | Self::Type | Self::Optional(_) | Self::Object(_) | Self::Opaque(_) => {
                Self::Dyn
            }
            scalar => scalar.clone(),
        }
    }
}

impl fmt::Display for CelType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dyn | Self::Unresolved | Self::Parameter(_) => "dyn",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "duration",
            Self::Timestamp => "timestamp",
            Self::Type => "type",
            Self::List(item) => return write!(f, "list({item})"),
            Self::Map(key, value) => return write!(f, "map({key}, {value})"),
            Self::Optional(value) => return write!(f, "optional_type({value})"),
            Self::Object(object) if object.name.is_empty() => "object",
            Self::Object(object) => &object.name,
            Self::Opaque(name) => name,
        })
    }
}

/// Returns the JSON name of the field that an expression writes as `name`, such as `a-b` for `a__dash__b`. Returns
/// `None` if `name` has no escape sequence. Upstream: `cel.Unescape`.
pub(super) fn unescape_field(name: &str) -> Option<String> {
    const ESCAPES: [(&str, &str); 4] =
        [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];
    if !name.contains("__") {
        return None;
    }
    let word = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"));
    if let Some(word) = word.filter(|word| syntax::is_reserved(word)) {
        return Some(word.to_owned());
    }
    let mut unescaped = String::new();
    let mut rest = name;
    while !rest.is_empty() {
        let first = &rest[..rest.ceil_char_boundary(1)];
        let (from, to) = ESCAPES.into_iter().find(|(from, _)| rest.starts_with(from)).unwrap_or((first, first));
        unescaped.push_str(to);
        rest = &rest[from.len()..];
    }
    Some(unescaped)
}
