//! Validation of the `openAPIV3Schema` of a CustomResourceDefinition: the supported keywords, the rules that make a
//! schema structural, and the default values. The decoder has already removed the keywords that are empty or false.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde_json::{Value, json};

use crate::crd::path::FieldPath;
use crate::crd::validate::SchemaValidator;
use crate::crd::{StructuralSchema, extensions, prune};
use crate::{FieldError, FieldErrorType, FieldErrors, FieldRef, aggregate, cel, meta};

/// Maximum sum of the size classes of the different patterns in one definition, in bytes. Most count as 16 KiB.
const MAX_PATTERN_BYTES: usize = 64 << 20;
/// Maximum number of `x-kubernetes-list-map-keys` of a list. They are looked up in each of its items.
const MAX_LIST_MAP_KEYS: usize = 32;

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const LIST_MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const VALIDATIONS: &str = "x-kubernetes-validations";
const JUNCTORS: [&str; 3] = ["allOf", "anyOf", "oneOf"];
const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];
const UNSUPPORTED_KEYWORDS: &[&str] =
    &["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];
/// The keywords that the root may have if the status subresource is enabled, with the names of their Go fields.
const ROOT_KEYWORDS_WITH_STATUS: &[(&str, &str)] = &[
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    (PRESERVE, "XPreserveUnknownFields"),
    (VALIDATIONS, "XValidations"),
];
/// The keywords that are forbidden inside `allOf`, `anyOf`, `oneOf` and `not`, with the name of their absent value.
const FORBIDDEN_IN_JUNCTORS: &[(&str, &str)] = &[
    ("type", "empty"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    (PRESERVE, "false"),
    (EMBEDDED, "false"),
    (INT_OR_STRING, "false"),
    (LIST_MAP_KEYS, "empty"),
    (LIST_TYPE, "undefined"),
    (MAP_TYPE, "undefined"),
    (VALIDATIONS, "empty"),
];
/// The only `anyOf` whose branches may have a type.
static INTEGER_OR_STRING: LazyLock<Value> = LazyLock::new(|| json!([{"type": "integer"}, {"type": "string"}]));

/// Iterates over the schemas directly below a schema.
pub(super) fn subschemas(schema: &Value) -> impl Iterator<Item = &Value> {
    let single = ["items", "additionalProperties", "not"].into_iter().filter_map(move |keyword| schema.get(keyword));
    let branches = JUNCTORS.into_iter().flat_map(move |keyword| meta::list(schema, &[keyword]));
    properties(schema).map(|(_, property)| property).chain(single).chain(branches)
}

fn properties(schema: &Value) -> impl Iterator<Item = (&str, &Value)> {
    schema["properties"].as_object().into_iter().flatten().map(|(name, property)| (name.as_str(), property))
}

/// Returns the schema that is the value of `keyword`, but not a list or a boolean in its place.
fn child<'a>(schema: &'a Value, keyword: &str) -> Option<&'a Value> {
    schema.get(keyword).filter(|child| child.is_object())
}

fn has(schema: &Value, keyword: &str) -> bool {
    !schema[keyword].is_null()
}

/// Calls `visit` with each branch of `allOf`, `anyOf`, `oneOf` and `not`, and with its path.
fn for_each_branch<'a>(schema: &'a Value, path: &FieldPath<'_>, visit: &mut dyn FnMut(&'a Value, &FieldPath<'_>)) {
    for keyword in JUNCTORS {
        for (index, branch) in meta::list(schema, &[keyword]).iter().enumerate() {
            visit(branch, &path.field(keyword).index(index));
        }
    }
    if let Some(branch) = child(schema, "not") {
        visit(branch, &path.field("not"));
    }
}

/// Returns a "Required value" error if `keyword` is absent, and otherwise an "Invalid value" error.
fn wrong_keyword(schema: &Value, path: &FieldPath<'_>, keyword: &str, message: &str) -> FieldError {
    let path = path.field(keyword);
    if has(schema, keyword) { path.invalid(&schema[keyword], message) } else { path.required(message) }
}

/// The position of a schema in its parent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchemaLevel {
    Root,
    Item,
    Field,
}

/// The restrictions that a schema inherits from those above it.
#[derive(Clone, Copy, Default)]
struct SchemaRestrictions {
    /// Whether the schema describes the `apiVersion`, `kind` or `metadata` of a resource, or a part of them.
    is_in_resource_meta: bool,
    /// The reason why the schema may have no default, if there is one.
    default_ban: Option<&'static str>,
}

/// Validates the schemas of one definition within one budget.
#[derive(Default)]
pub(super) struct SchemaChecker<'a> {
    /// The patterns seen so far, with the errors of those that do not compile.
    patterns: BTreeMap<&'a str, Option<regex::Error>>,
    /// The sum of the size classes of `patterns`, in bytes.
    pattern_bytes: usize,
    defaults: SchemaValidator,
    /// The first keyword of the current schema that rules out the structural checks.
    unsupported_keyword: Option<&'static str>,
}

impl<'a> SchemaChecker<'a> {
    /// Validates one `openAPIV3Schema`. `old` has the schemas of the stored definition.
    pub fn validate(&mut self, root: &FieldRef<'a>, has_status: bool, old: &[&Value], errors: &mut FieldErrors) {
        let schema = root.value;
        let path = FieldPath::Root(&root.path);
        if !root.is_set() {
            return;
        }
        errors.extend(validate_root_with_status(schema, &path).filter(|_| has_status));
        if has(schema, "nullable") {
            errors.push(path.field("nullable").forbidden("nullable cannot be true at the root"));
        }
        let mut keyword_errors = FieldErrors::default();
        let mut found = FieldErrors::default();
        self.check_keywords(schema, &path, SchemaRestrictions::default(), &mut keyword_errors);
        match self.unsupported_keyword.take() {
            Some(keyword) if keyword_errors.is_empty() => {
                found.push(root.invalid_value("", format!("OpenAPIV3Schema '{keyword}' is not supported")));
            }
            Some(_) => {}
            None => {
                self.check_structure(schema, SchemaLevel::Root, &path, &mut found);
                check_completeness(schema, schema, &path, &path, &mut found);
            }
        }
        let mut found = found.into_vec();
        found.sort_by_cached_key(ToString::to_string);
        if found.is_empty() && keyword_errors.is_empty() {
            let mut default_errors = FieldErrors::default();
            self.check_defaults(&StructuralSchema::for_resource(schema), &path, None, &mut default_errors);
            if default_errors.is_empty() {
                cel::validate_schema_rules(root, old, errors);
            }
            found = default_errors.into_vec();
        }
        errors.extend(found.into_iter().chain(keyword_errors.into_vec()));
    }

    /// Checks the keywords of a schema and of all below it. Upstream: `ValidateCustomResourceDefinitionOpenAPISchema`.
    fn check_keywords(
        &mut self,
        schema: &Value,
        path: &FieldPath<'_>,
        restrictions: SchemaRestrictions,
        errors: &mut FieldErrors,
    ) {
        if errors.is_full() {
            return;
        }
        let unsupported = UNSUPPORTED_KEYWORDS.iter().copied().find(|keyword| has(schema, keyword));
        self.unsupported_keyword = (self.unsupported_keyword.or(unsupported))
            .or(has(schema, "$schema").then_some("schema"))
            .or(schema["items"].is_array().then_some("items"))
            .or((schema[PRESERVE] == false).then_some(PRESERVE));
        check_standard_keywords(schema, path, restrictions, errors);
        if let Some(entries) = child(schema, "additionalProperties") {
            let ban =
                restrictions.is_in_resource_meta.then_some("inside additionalProperties applying to object metadata");
            let restrictions = SchemaRestrictions { default_ban: ban.or(restrictions.default_ban), ..restrictions };
            self.check_keywords(entries, &path.field("additionalProperties"), restrictions, errors);
        }
        let is_root = matches!(path, FieldPath::Root(_));
        for (name, property) in properties(schema) {
            let ban = match name {
                "apiVersion" => Some("in top-level apiVersion"),
                "kind" => Some("in top-level kind"),
                "metadata" => Some("in top-level metadata"),
                _ => None,
            };
            let is_meta = ban.is_some() && (is_root || has(schema, EMBEDDED));
            let restrictions = SchemaRestrictions {
                is_in_resource_meta: restrictions.is_in_resource_meta || is_meta,
                default_ban: ban.filter(|_| is_root).or(restrictions.default_ban),
            };
            self.check_keywords(property, &path.field("properties").key(name), restrictions, errors);
        }
        for_each_branch(schema, path, &mut |branch, path| self.check_keywords(branch, path, restrictions, errors));
        if let Some(items) = child(schema, "items") {
            self.check_keywords(items, &path.field("items"), restrictions, errors);
        }
        check_topology(schema, path, errors);
    }

    /// Checks that a schema outside of `allOf` and the like is structural. Upstream: `validateStructuralInvariants`.
    fn check_structure(
        &mut self,
        schema: &'a Value,
        level: SchemaLevel,
        path: &FieldPath<'_>,
        errors: &mut FieldErrors,
    ) {
        if errors.is_full() {
            return;
        }
        if let Some(items) = child(schema, "items") {
            self.check_structure(items, SchemaLevel::Item, &path.field("items"), errors);
        }
        for (name, property) in properties(schema) {
            self.check_structure(property, SchemaLevel::Field, &path.field("properties").key(name), errors);
        }
        if let Some(entries) = child(schema, "additionalProperties") {
            self.check_structure(entries, SchemaLevel::Field, &path.field("additionalProperties"), errors);
        }
        check_type(schema, level, path, errors);
        if level == SchemaLevel::Root || has(schema, EMBEDDED) {
            check_resource_fields(schema, level, path, errors);
        }
        // The two spellings of "an integer or a string" are the only branches that may have a type.
        let exempt = [&schema["anyOf"], &schema["allOf"][0]["anyOf"]];
        let exempt = exempt.into_iter().filter(|branches| **branches == *INTEGER_OR_STRING);
        let exempt: Vec<&Value> = exempt.flat_map(|branches| meta::list(branches, &[])).collect();
        self.check_value_validation(schema, &exempt, path, errors);
    }

    /// Checks the pattern and the branches of a schema, apart from the branches in `exempt`.
    fn check_value_validation(
        &mut self,
        schema: &'a Value,
        exempt: &[&Value],
        path: &FieldPath<'_>,
        errors: &mut FieldErrors,
    ) {
        for_each_branch(schema, path, &mut |branch, path| self.check_branch(branch, exempt, path, errors));
        let (Some(pattern), path) = (schema["pattern"].as_str(), path.field("pattern")) else { return };
        if self.pattern_bytes > MAX_PATTERN_BYTES && !self.patterns.contains_key(pattern) {
            return errors.push(path.forbidden("the patterns of the definition are too many or too complex"));
        }
        let compile = || cel::compile_cached(pattern).map(|found| self.pattern_bytes += found.size_class_bytes).err();
        if let Some(error) = self.patterns.entry(pattern).or_insert_with(compile) {
            // The last line of the message is the reason; those before it show the position.
            let error = error.to_string();
            let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
            let message = format!("must be a valid regular expression, but isn't: error parsing regexp: {reason}");
            errors.push(path.invalid(&schema["pattern"], message));
        }
    }

    /// Checks that a schema inside `allOf` and the like only restricts values.
    fn check_branch(&mut self, schema: &'a Value, exempt: &[&Value], path: &FieldPath<'_>, errors: &mut FieldErrors) {
        if errors.is_full() || exempt.iter().any(|branch| std::ptr::eq(*branch, schema)) {
            return;
        }
        self.check_value_validation(schema, exempt, path, errors);
        if let Some(items) = child(schema, "items") {
            self.check_branch(items, exempt, &path.field("items"), errors);
        }
        for (name, property) in properties(schema) {
            self.check_branch(property, exempt, &path.field("properties").key(name), errors);
        }
        for (keyword, absent) in FORBIDDEN_IN_JUNCTORS.iter().filter(|(keyword, _)| has(schema, keyword)) {
            errors.push(path.field(keyword).forbidden(format!("must be {absent} to be structural")));
        }
        if has(schema, "additionalProperties") && schema["additionalProperties"] != false {
            errors.push(path.field("additionalProperties").forbidden("must be undefined to be structural"));
        }
        if has(&schema["properties"], "metadata") {
            errors
                .push(path.field("properties").key("metadata").forbidden("must not be specified in a nested context"));
        }
    }

    /// Checks the defaults in a schema. Inside the `apiVersion`, `kind` or `metadata` of an embedded resource,
    /// `in_resource` is the path from that resource. Upstream: `defaulting.ValidateDefaults`.
    fn check_defaults(
        &mut self,
        schema: &StructuralSchema,
        path: &FieldPath<'_>,
        in_resource: Option<&FieldPath<'_>>,
        errors: &mut FieldErrors,
    ) {
        if let Some(default) = schema.default_value().filter(|_| !errors.is_full()) {
            let path = path.field("default");
            let found = match in_resource {
                Some(position) => check_metadata_default(default, position, &path).into_iter().collect(),
                None => check_pruned_default(schema, default, &path),
            };
            if found.is_empty() {
                self.defaults.validate(schema, &path.to_string(), default, None, errors);
            }
            errors.extend(found);
        }
        if let Some(items) = schema.items() {
            let position = in_resource.map(|position| position.index(0));
            self.check_defaults(items, &path.field("items"), position.as_ref(), errors);
        }
        let resource = FieldPath::Root("");
        for (name, property) in schema.properties() {
            let parent = in_resource.or(schema.is_implicit_field(name).then_some(&resource));
            let position = parent.map(|parent| parent.field(name));
            self.check_defaults(property, &path.field("properties").key(name), position.as_ref(), errors);
        }
    }
}

fn check_pruned_default(schema: &StructuralSchema, default: &Value, path: &FieldPath<'_>) -> Vec<FieldError> {
    let pruned = prune::prune(schema, &mut default.clone(), path);
    let unknown = (!pruned.unknown_fields.is_empty()).then(|| path.invalid(default, "must not have unknown fields"));
    let embedded = match pruned.malformed {
        Some(error) => vec![error],
        None => extensions::validate(schema, default, path).embedded.into_vec(),
    };
    unknown.into_iter().chain(embedded).collect()
}

/// Checks that an embedded resource is valid if it has nothing but `default` at `position`.
fn check_metadata_default(default: &Value, position: &FieldPath<'_>, path: &FieldPath<'_>) -> Option<FieldError> {
    let mut resource = default.clone();
    let mut position = position;
    loop {
        (resource, position) = match *position {
            FieldPath::Field(parent, name) | FieldPath::Key(parent, name) => {
                (std::iter::once((name, resource)).collect(), parent)
            }
            FieldPath::Index(parent, _) => (Value::Array(vec![resource]), parent),
            FieldPath::Root(_) => break,
        };
    }
    meta::set_if_absent(&mut resource, &["apiVersion"], "validation/v1".into());
    meta::set_if_absent(&mut resource, &["kind"], "Validation".into());
    let mut errors = FieldErrors::default();
    extensions::validate_embedded_resource(&resource, &FieldPath::Root(""), &mut errors);
    (!errors.is_empty())
        .then(|| path.invalid(default, format!("must result in valid metadata: {}", aggregate(&errors))))
}

/// Checks that the root has no keyword that would be lost when only the status is validated.
fn validate_root_with_status(schema: &Value, path: &FieldPath<'_>) -> Option<FieldError> {
    const PLACE: &str = "at the root of the schema if the status subresource is enabled";
    if has(schema, "type") && schema["type"] != "object" {
        return Some(
            path.field("type").invalid(&schema["type"], format!("only \"object\" is allowed as the type {PLACE}")),
        );
    }
    let is_allowed = |keyword: &String| ROOT_KEYWORDS_WITH_STATUS.iter().any(|(allowed, _)| allowed == keyword);
    if schema.as_object()?.keys().all(is_allowed) {
        return None;
    }
    let names: Vec<&str> = ROOT_KEYWORDS_WITH_STATUS.iter().map(|(_, name)| *name).collect();
    Some(path.invalid(schema, format!("only [{}] fields are allowed {PLACE}", names.join(" "))))
}

fn check_standard_keywords(
    schema: &Value,
    path: &FieldPath<'_>,
    restrictions: SchemaRestrictions,
    errors: &mut FieldErrors,
) {
    let mut forbid = |keyword: &str, is_violated: bool, message: &str| {
        errors.extend(is_violated.then(|| path.field(keyword).forbidden(message)));
    };
    if let Some(reason) = restrictions.default_ban {
        forbid("default", has(schema, "default"), &format!("must not be set {reason}"));
    }
    for keyword in UNSUPPORTED_KEYWORDS.iter().filter(|keyword| has(schema, keyword)) {
        forbid(keyword, true, &format!("{keyword} is not supported"));
    }
    forbid("type", schema["type"] == "null", "type cannot be set to null, use nullable as an alternative");
    forbid("items", schema["items"].is_array(), "items must be a schema object and not an array");
    forbid(
        EMBEDDED,
        restrictions.is_in_resource_meta && has(schema, EMBEDDED),
        "must not be used inside of resource meta",
    );
    forbid(
        "uniqueItems",
        has(schema, "uniqueItems"),
        "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
    );
    forbid(
        "additionalProperties",
        has(schema, "properties") && has(schema, "additionalProperties") && schema["additionalProperties"] != true,
        "additionalProperties and properties are mutual exclusive",
    );
    check_enum_keyword(schema, path, "type", TYPES, errors);
    if schema[PRESERVE] == false {
        errors.push(path.field(PRESERVE).invalid(&schema[PRESERVE], "must be true or undefined"));
    }
}

fn check_enum_keyword(schema: &Value, path: &FieldPath<'_>, keyword: &str, allowed: &[&str], errors: &mut FieldErrors) {
    if schema[keyword].as_str().is_some_and(|value| !allowed.contains(&value)) {
        errors.push(path.field(keyword).at(&schema[keyword]).unsupported(allowed));
    }
}

/// Checks `x-kubernetes-map-type`, `x-kubernetes-list-type` and `x-kubernetes-list-map-keys`.
fn check_topology(schema: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    const IN_SET: &str = "must be atomic as item of a list with x-kubernetes-list-type=set";
    let items = &schema["items"];
    let items_path = path.field("items");
    let list_type = meta::text(schema, &[LIST_TYPE]);
    if has(schema, MAP_TYPE) && schema["type"] != "object" {
        errors.push(wrong_keyword(schema, path, "type", "must be object if x-kubernetes-map-type is specified"));
    }
    check_enum_keyword(schema, path, MAP_TYPE, &["atomic", "granular"], errors);
    if has(schema, LIST_TYPE) && schema["type"] != "array" {
        errors.push(wrong_keyword(schema, path, "type", "must be array if x-kubernetes-list-type is specified"));
    } else if list_type == "set" && items["type"] == "array" && has(items, LIST_TYPE) && items[LIST_TYPE] != "atomic" {
        errors.push(items_path.field(LIST_TYPE).invalid(&items[LIST_TYPE], IN_SET));
    } else if list_type == "set" && items["type"] == "object" && items[MAP_TYPE] != "atomic" {
        errors.push(items_path.field(MAP_TYPE).invalid(&items[LIST_TYPE], IN_SET));
    }
    check_enum_keyword(schema, path, LIST_TYPE, &["atomic", "set", "map"], errors);
    if has(schema, LIST_MAP_KEYS) && list_type != "map" {
        errors.push(wrong_keyword(schema, path, LIST_TYPE, "must be map if x-kubernetes-list-map-keys is non-empty"));
    }
    if list_type == "map" {
        check_map_list(schema, path, errors);
    }
    if matches!(list_type, "set" | "map") && has(items, "nullable") {
        let message = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
        errors.push(items_path.field("nullable").forbidden(message));
    }
}

fn check_map_list(schema: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    const IF_MAP: &str = "if x-kubernetes-list-type is map";
    const IF_PARENT_MAP: &str = "if parent array's x-kubernetes-list-type is map";
    const IS_KEY: &str = "this property is in x-kubernetes-list-map-keys, so it";
    let items = &schema["items"];
    let items_path = path.field("items");
    let keys_path = path.field(LIST_MAP_KEYS);
    let keys = meta::list(schema, &[LIST_MAP_KEYS]);
    if keys.is_empty() {
        errors.push(keys_path.required(format!("must not be empty {IF_MAP}")));
    } else if keys.len() > MAX_LIST_MAP_KEYS {
        let message = format!("must have at most {MAX_LIST_MAP_KEYS} items");
        let error = FieldError::new(keys_path.to_string(), FieldErrorType::TooMany, message);
        return errors.push(error.with_value(keys.len().into()));
    }
    if items.is_null() {
        return errors.push(items_path.required(format!("must have a schema {IF_MAP}")));
    } else if items.is_array() {
        return errors.push(items_path.invalid(items, format!("must only have a single schema {IF_MAP}")));
    } else if items["type"] != "object" {
        let found = Value::from(meta::text(items, &["type"]));
        return errors.push(items_path.field("type").invalid(&found, format!("must be object {IF_PARENT_MAP}")));
    }
    let mut seen = BTreeSet::new();
    let properties_path = items_path.field("properties");
    for key in keys.iter().filter_map(Value::as_str) {
        let property = &items["properties"][key];
        let path = properties_path.key(key);
        if property.is_null() {
            errors.push(keys_path.invalid(&schema[LIST_MAP_KEYS], "entries must all be names of item properties"));
        } else if property["type"] == "array" || property["type"] == "object" {
            errors.push(path.field("type").invalid(&items["type"], format!("must be a scalar type {IF_PARENT_MAP}")));
        }
        if !seen.insert(key) {
            errors.push(keys_path.invalid(&schema[LIST_MAP_KEYS], "must not contain duplicate entries"));
        }
        let is_required = meta::list(items, &["required"]).iter().any(|name| name == key);
        if !property.is_null() && !is_required && !has(property, "default") {
            errors.push(
                path.field("default").required(format!("{IS_KEY} must have a default or be a required property")),
            );
        }
        if has(property, "nullable") {
            errors.push(path.field("nullable").forbidden(format!("{IS_KEY} cannot be nullable")));
        }
    }
}

/// Checks that a structural schema has a type, and that its other keywords agree with it.
fn check_type(schema: &Value, level: SchemaLevel, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let is_embedded = has(schema, EMBEDDED);
    if schema["type"] == "array" && !has(schema, "items") {
        errors.push(path.field("items").required("must be specified"));
    }
    for keyword in [PRESERVE, EMBEDDED].into_iter().filter(|keyword| has(schema, INT_OR_STRING) && has(schema, keyword))
    {
        errors
            .push(path.field(keyword).invalid(&schema[keyword], "must be false if x-kubernetes-int-or-string is true"));
    }
    if is_embedded && schema["type"] != "object" {
        errors.push(wrong_keyword(schema, path, "type", "must be object if x-kubernetes-embedded-resource is true"));
    } else if !has(schema, "type") && !has(schema, INT_OR_STRING) && !has(schema, PRESERVE) {
        errors.push(path.field("type").required(match level {
            SchemaLevel::Root => "must not be empty at the root",
            SchemaLevel::Item => "must not be empty for specified array items",
            SchemaLevel::Field => "must not be empty for specified object fields",
        }));
    }
    if level == SchemaLevel::Root && has(schema, "type") && schema["type"] != "object" {
        errors.push(path.field("type").invalid(&schema["type"], "must be object at the root"));
    }
    if is_embedded && !has(schema, PRESERVE) && !has(schema, "properties") {
        errors.push(path.field("properties").required(
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields",
        ));
    }
}

/// Checks the fields of the root or of an embedded resource.
fn check_resource_fields(schema: &Value, level: SchemaLevel, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let entries_path = path.field("additionalProperties");
    let properties_path = path.field("properties");
    if has(schema, "additionalProperties") && level == SchemaLevel::Root {
        errors.push(entries_path.forbidden("must not be used at the root"));
    }
    if has(schema, "additionalProperties") && has(schema, EMBEDDED) {
        errors.push(entries_path.forbidden("must not be used if x-kubernetes-embedded-resource is set"));
    }
    for (name, expected) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let found = child(&schema["properties"], name).map(|property| meta::text(property, &["type"]));
        if let Some(found) = found.filter(|found| *found != expected) {
            errors.push(properties_path.key(name).field("type").invalid(&found.into(), format!("must be {expected}")));
        }
    }
    let metadata = &schema["properties"]["metadata"];
    let is_allowed = |keyword: &str| matches!(keyword, "type" | "default" | "properties" | "example" | "externalDocs");
    let is_plain = metadata.as_object().into_iter().flatten().all(|(keyword, _)| is_allowed(keyword))
        && properties(metadata).all(|(name, _)| matches!(name, "name" | "generateName"));
    if level == SchemaLevel::Root && !is_plain {
        errors.push(properties_path.key("metadata").forbidden(
            "must not specify anything other than name and generateName, but metadata is implicitly specified",
        ));
    }
}

/// Checks that each property and item that the branches of `nested` mention is also declared in `declared`, outside
/// of all branches. Upstream: `validateStructuralCompleteness`.
fn check_completeness(
    nested: &Value,
    declared: &Value,
    nested_path: &FieldPath<'_>,
    declared_path: &FieldPath<'_>,
    errors: &mut FieldErrors,
) {
    for_each_branch(nested, nested_path, &mut |branch, path| {
        check_declared(branch, declared, path, declared_path, errors)
    });
}

fn check_declared(
    nested: &Value,
    declared: &Value,
    nested_path: &FieldPath<'_>,
    declared_path: &FieldPath<'_>,
    errors: &mut FieldErrors,
) {
    if errors.is_full() {
        return;
    }
    if declared.is_null() {
        return errors.push(declared_path.required(format!("because it is defined in {nested_path}")));
    }
    check_completeness(nested, declared, nested_path, declared_path, errors);
    if let Some(items) = child(nested, "items") {
        check_declared(items, &declared["items"], &nested_path.field("items"), &declared_path.field("items"), errors);
    }
    let nested_path = nested_path.field("properties");
    let declared_path = declared_path.field("properties");
    for (name, property) in properties(nested) {
        check_declared(
            property,
            &declared["properties"][name],
            &nested_path.key(name),
            &declared_path.key(name),
            errors,
        );
    }
}
