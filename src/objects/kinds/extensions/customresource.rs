//! The kind of one version of a CustomResourceDefinition: its objects are decoded, defaulted and validated by the
//! version's schema. Upstream: `customResourceStrategy` and `statusStrategy`.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;

use crate::crd::path::FieldPath;
use crate::crd::{
    CompiledVersion, CustomResourceDefinition, CustomResourceNames, PrinterColumns, StructuralSchema, extensions,
    prune, validate,
};
use crate::kinds::validation::metadata;
use crate::kinds::{BuiltinKind, HeaderFields, Kind, KindStrategySource, UpdateTargetSubresource, decode};
use crate::{FieldError, FieldErrorType, FieldErrors, FieldRef, meta, names};

const ROOT: FieldPath<'static> = FieldPath::Root("");

/// A reference to the version of a CustomResourceDefinition that defines a kind.
#[derive(Clone)]
pub(in crate::kinds) struct CustomKindDefinition {
    definition: Arc<CustomResourceDefinition>,
    /// The position of the version in the definition.
    index: usize,
    /// The kind name of a list of these objects.
    pub list_kind: String,
}

impl Kind {
    /// Returns the kind of one version of a definition under the given names, or `None` if there is no such version.
    /// The schema is compiled later, when a method first needs it.
    pub fn from_definition(
        definition: &Arc<CustomResourceDefinition>,
        names: &CustomResourceNames,
        version: &str,
    ) -> Option<Kind> {
        let (index, version) = definition.versions.iter().enumerate().find(|(_, known)| known.name == version)?;
        let custom = CustomKindDefinition { definition: definition.clone(), index, list_kind: names.list_kind.clone() };
        Some(Kind {
            group: definition.group.clone(),
            version: version.name.clone(),
            kind: names.kind.clone(),
            plural: names.plural.clone(),
            singular: names.singular.clone(),
            short_names: names.short_names.clone(),
            categories: names.categories.clone(),
            namespaced: definition.namespaced,
            status: version.status,
            scale: version.scale.clone(),
            selectable_fields: version.selectable_fields.clone(),
            requires_resource_version: true,
            definition: KindStrategySource::Custom(custom),
            ..Kind::from_builtin(&BuiltinKind::BASE)
        })
    }

    /// Returns the CustomResourceDefinition of a custom kind.
    pub fn definition(&self) -> Option<&Arc<CustomResourceDefinition>> {
        self.custom().map(|custom| &custom.definition)
    }

    /// Returns the schema of a custom kind. The first call compiles it, which takes about 10 ms per megabyte of the
    /// definition.
    pub fn structural_schema(&self) -> Option<&StructuralSchema> {
        self.custom()?.schema()
    }

    /// Returns false if the next use of the kind's schema has to compile it.
    pub fn is_compiled(&self) -> bool {
        self.definition().is_none_or(|definition| definition.is_compiled())
    }

    /// Returns whether the validation rules of a custom kind may take long even for a small object.
    pub fn has_slow_rules(&self) -> bool {
        let rules = self.custom().and_then(|custom| custom.compiled().ok()?.rules.as_ref());
        rules.is_some_and(|rules| rules.may_be_slow)
    }

    /// Prunes a custom object that comes from storage or from a conversion webhook, and with `default` also applies
    /// the defaults of its schema. Does nothing for a built-in kind.
    pub fn coerce(&self, object: &mut Value, default: bool) {
        let Some(schema) = self.structural_schema() else { return };
        // Unknown fields matter only in a client's request, and validation reports malformed embedded metadata.
        prune::prune(schema, object, &ROOT);
        if default {
            prune::apply_defaults(schema, object);
        }
    }

    /// Returns the values that a field selector is matched against. For a custom kind they include its
    /// `selectableFields`, which are not header fields because they change with the definition.
    pub fn selectable_values(&self, object: &Value) -> HeaderFields {
        let mut fields = self.fields(object);
        for field in self.selectable_fields.iter().filter(|_| self.is_custom()) {
            let text = match meta::at(object, &field.split('.').collect::<Vec<_>>()) {
                Some(Value::String(text)) => text.clone(),
                other => other.map(Value::to_string).unwrap_or_default(),
            };
            fields.insert(field.clone(), text);
        }
        fields
    }
}

impl CustomKindDefinition {
    fn compiled(&self) -> Result<&CompiledVersion, FieldError> {
        let failed = |reason: String| {
            let message = format!("the schema of {} cannot be compiled: {reason}", self.definition.name);
            FieldError::new("", FieldErrorType::Forbidden, message)
        };
        let versions = self.definition.compiled().map_err(|error| failed(error.to_string()))?;
        versions.get(self.index).ok_or_else(|| failed("the version is missing".to_owned()))
    }

    /// Returns the schema, or `None` if it cannot be compiled. Decoding and validation report that error.
    fn schema(&self) -> Option<&StructuralSchema> {
        self.compiled().ok().map(|compiled| &compiled.schema)
    }

    /// Returns the Table columns of the version.
    pub fn columns(&self) -> Option<&PrinterColumns> {
        self.definition.columns(self.index)
    }

    /// Returns the warning for clients of the version, or `None` if it is not deprecated.
    pub fn deprecation(&self) -> Option<String> {
        self.definition.deprecation(self.definition.versions.get(self.index)?)
    }

    /// Decodes an object's `metadata` and prunes the rest. Returns the paths of the unknown fields.
    pub fn decode(&self, object: &mut Value) -> Result<Vec<String>, FieldError> {
        let mut unknown = decode::prune_metadata(object)?;
        let pruned = prune::prune(&self.compiled()?.schema, object, &ROOT);
        if let Some(mut error) = pruned.malformed {
            error.message = error.body();
            return Err(decode::with_path_in_message(error));
        }
        unknown.extend(pruned.unknown_fields);
        Ok(unknown)
    }

    /// Validates a new object, or an update of `target`.
    pub fn validate(
        &self,
        kind: &Kind,
        new: &Value,
        old: Option<&Value>,
        target: UpdateTargetSubresource,
    ) -> FieldErrors {
        let mut errors = FieldErrors::default();
        metadata::validate(kind, &FieldRef::root(new), old.map(FieldRef::root).as_ref(), &mut errors);
        let CompiledVersion { schema, rules } = match self.compiled() {
            Ok(compiled) => compiled,
            Err(error) => {
                errors.push(error);
                return errors;
            }
        };
        let is_status = target == UpdateTargetSubresource::Status;
        if !is_status {
            validate::validate(schema, "", new, old, &mut errors);
        } else if let Some((schema, status)) = schema.property("status").zip(new.get("status")) {
            validate::validate(schema, "status", status, old.and_then(|old| old.get("status")), &mut errors);
        }
        validate_scale_fields(kind, new, is_status, &mut errors);
        let found = extensions::validate(schema, new, &ROOT);
        if !is_status {
            errors.extend(found.embedded.into_vec());
        }
        if !found.lists.is_empty() && old.is_none_or(|old| extensions::validate(schema, old, &ROOT).lists.is_empty()) {
            errors.extend(found.lists.into_vec());
        }
        if let Some(rules) = rules {
            rules.validate(new, old, &mut errors);
        }
        errors.extend(decode::check_list_objects(new, old));
        errors
    }
}

/// Validates the fields that the `/scale` subresource exposes. A status update cannot change the desired replicas.
fn validate_scale_fields(kind: &Kind, object: &Value, is_status: bool, errors: &mut FieldErrors) {
    let Some(paths) = &kind.scale else { return };
    let field = |path: &[String]| {
        let value = path.iter().try_fold(object, |value, name| value.get(name)).filter(|value| !value.is_null())?;
        Some(FieldRef::new(format!(".{}", path.join(".")), value))
    };
    let wrong_type = |field: &FieldRef<'_>, expected: &str| {
        format!(
            "{} accessor error: {} is not of the type {expected}",
            field.path,
            crate::error::abbreviated(field.value)
        )
    };
    let spec_replicas = field(&paths.spec_replicas).filter(|_| !is_status);
    for replicas in spec_replicas.into_iter().chain(field(&paths.status_replicas)) {
        errors.extend(match replicas.int() {
            None => Some(replicas.invalid_value(0, wrong_type(&replicas, "int64"))),
            Some(..0) => Some(replicas.invalid("should be a non-negative integer")),
            Some(count) if count > i64::from(i32::MAX) => {
                Some(replicas.invalid(format!("should be less than or equal to {}", i32::MAX)))
            }
            Some(_) => None,
        });
    }
    if let Some(selector) = paths.label_selector.as_deref().and_then(field).filter(|field| !field.value.is_string()) {
        errors.push(selector.invalid_value("", wrong_type(&selector, "string")));
    }
}

/// Returns a warning for each added finalizer whose name has no domain and path.
pub(in crate::kinds) fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    const MAX_WARNINGS: usize = 20;
    let before: BTreeSet<String> = old.map(meta::finalizers).into_iter().flatten().collect();
    let is_unqualified = |name: &&str| {
        !name.contains('/')
            && !metadata::STANDARD_FINALIZERS.contains(name)
            && !before.contains(*name)
            && names::qualified_name(name).is_empty()
    };
    let warning = |name: &str| {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental \
             conflicts with other finalizer writers"
        )
    };
    let finalizers = meta::list(new, &["metadata", "finalizers"]).iter().filter_map(Value::as_str);
    finalizers.filter(is_unqualified).take(MAX_WARNINGS).map(warning).collect()
}
