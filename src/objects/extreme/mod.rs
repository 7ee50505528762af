//! A generator of valid but extreme objects, for the tests of everything that reads objects (docs/internals/fuzzing.md).
//!
//! `scene.json` holds ordinary objects of every kind that select, own and reference each other. The generator changes
//! them one field at a time, guided by the OpenAPI schemas, and keeps a change only if the real decoding, defaulting
//! and validation accept it. New fields are therefore covered without any work here. Admission is not applied.
//!
//! Only tests call this module, so the linker leaves it out of the binary.
//!
//! **Invariant:** the same seed gives the same objects.

mod values;

use std::ops::Range;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::schemas::{OpenApiType, schemas};
use crate::{FieldError, Kind, ServedKindSet, UpdateTargetSubresource, aggregate, meta};
use values::SplitMix64;

/// The current time that tests should assume for generated objects, which were created an hour earlier.
pub const NOW: Timestamp = Timestamp::constant(1_767_323_045, 0);
const CREATED: Timestamp = Timestamp::constant(1_767_323_045 - 3600, 0);
/// The environment variable that replaces a test's fixed seeds: `17` or `100..2000`.
const SEEDS_VARIABLE: &str = "HACTL_EXTREME_SEEDS";
/// Number of attempts to change a field of each generated object.
const ATTEMPTS: usize = 12;
/// Maximum size of a generated object, in bytes. The store still accepts this size.
const MAX_OBJECT_BYTES: usize = 1 << 20;
/// Fields that the generator never changes, because other objects refer to them or only the server writes them.
const FIXED_FIELDS: &[&str] = &[
    "/apiVersion",
    "/kind",
    "/metadata/name",
    "/metadata/namespace",
    "/metadata/managedFields",
    "/metadata/resourceVersion",
    "/metadata/uid",
];

static SCHEMAS: LazyLock<Map<String, Value>> =
    LazyLock::new(|| schemas(ServedKindSet::builtin().all().map(OpenApiType::Kind)));
static BASE: LazyLock<Vec<(&'static Kind, Value)>> = LazyLock::new(|| {
    let objects: Vec<Value> = serde_json::from_str(include_str!("scene.json")).expect("scene.json is a JSON list");
    let with_kind = |mut object: Value| {
        let kind = ServedKindSet::builtin()
            .by_api_version(meta::text(&object, &["apiVersion"]), meta::text(&object, &["kind"]));
        let kind = kind.expect("scene.json has built-in kinds only");
        // Apply defaults first, so that the generator also changes defaulted fields.
        kind.default(&mut object);
        (kind, object)
    };
    objects.into_iter().map(with_kind).collect()
});

/// One generated object. It prints as its seed, kind, name and changes, which is enough to reproduce it.
#[derive(Clone, Debug)]
pub struct ExtremeObject {
    /// Seed from which the object was generated.
    pub seed: u64,
    /// Kind of the generated object.
    pub kind: &'static Kind,
    /// The object as the API would store it: defaulted, with uid, creation time and status.
    pub object: Value,
    /// The differences from the ordinary object, as `JSON pointer = value`. Long values are abbreviated.
    pub changes: Vec<String>,
}

impl std::fmt::Display for ExtremeObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = &self.kind.kind;
        let name = meta::name(&self.object);
        write!(f, "{SEEDS_VARIABLE}={}: {kind} {name} with [{}]", self.seed, self.changes.join(", "))
    }
}

/// Returns the seeds that a test runs: `fixed`, unless `HACTL_EXTREME_SEEDS` names one seed or a range.
///
/// # Panics
/// If the variable is set to anything else.
pub fn seeds(fixed: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(SEEDS_VARIABLE) else { return fixed };
    let number = |text: &str| text.parse::<u64>().expect("HACTL_EXTREME_SEEDS is a number or a range like 100..2000");
    match text.split_once("..") {
        Some((start, end)) => number(start)..number(end),
        None => number(&text)..number(&text) + 1,
    }
}

/// Generates objects of every kind, about a third of them extreme. An object comes after those that it depends on.
/// Namespaced objects are in `default`, which is not part of the scene; the nodes are `node-1` and `node-2`.
///
/// # Panics
/// If validation rejects an unchanged object of `scene.json`.
pub fn scene(seed: u64) -> Vec<ExtremeObject> {
    let is_extreme = |index| SplitMix64::new(!seed, index).one_in(3);
    (0..BASE.len()).map(|index| generate(seed, index, is_extreme(index))).collect()
}

/// Generates only the objects of the given resources (such as `["pods", "configmaps"]`), all with extreme values.
///
/// # Panics
/// Panics if validation rejects an unchanged object of `scene.json`.
pub fn scene_of(seed: u64, resources: &[&str]) -> Vec<ExtremeObject> {
    let wanted = (0..BASE.len()).filter(|index| resources.contains(&BASE[*index].0.plural.as_str()));
    wanted.map(|index| generate(seed, index, true)).collect()
}

fn generate(seed: u64, index: usize, is_extreme: bool) -> ExtremeObject {
    let kind = BASE[index].0;
    let base = &BASE[index].1;
    let object = simulate_create(kind, base)
        .unwrap_or_else(|errors| panic!("{kind:?} {}: {}", meta::name(base), aggregate(&errors)));
    let mut generator = Generator {
        random: SplitMix64::new(seed, index),
        draft: base.clone(),
        result: ExtremeObject { seed, kind, object, changes: Vec::new() },
    };
    if is_extreme {
        generator.mutate();
    }
    generator.result
}

/// Runs a draft object through create and, if it has a status, through a status update. Returns the object as it would
/// be stored.
fn simulate_create(kind: &Kind, draft: &Value) -> Result<Value, Vec<FieldError>> {
    let mut object = draft.clone();
    kind.decode(&mut object).map_err(|error| vec![error])?;
    kind.default(&mut object);
    let status = meta::remove(&mut object, &["status"]);
    let is_deleting = meta::is_deleting(&object);
    let grace_seconds = meta::int(&object, &["metadata", "deletionGracePeriodSeconds"]);
    meta::init_system_fields(&mut object, &format!("{}-{}", kind.singular, meta::name(draft)), CREATED);
    kind.prepare_create(&mut object);
    let mut errors = kind.validate(&object, None);
    if let Some(status) = status.filter(|_| errors.is_empty()) {
        let old = object.clone();
        meta::set(&mut object, &["status"], status);
        kind.prepare_update(&mut object, &old, UpdateTargetSubresource::Status);
        errors = kind.validate_update(&object, &old, UpdateTargetSubresource::Status);
    }
    if is_deleting && (kind.graceful_deletion || !meta::finalizers(&object).is_empty()) {
        kind.mark_deleted(&mut object, NOW, grace_seconds.filter(|_| kind.graceful_deletion));
    }
    if errors.is_empty() { Ok(object) } else { Err(errors) }
}

/// A field that the generator can change, whether or not the object has it yet.
struct FuzzableObjectField {
    /// The JSON pointer to the object or list that holds the field.
    parent: String,
    /// Name of the field, or index of the list item.
    name: String,
    schema: &'static Value,
}

impl FuzzableObjectField {
    fn pointer(&self) -> String {
        format!("{}/{}", self.parent, self.name.replace('~', "~0").replace('/', "~1"))
    }
}

/// Follows a reference. Returns the last part of the type's name (`Quantity`; empty if it has none) and its definition.
fn resolve(schema: &'static Value) -> (&'static str, &'static Value) {
    let reference = schema.pointer("/allOf/0/$ref").or_else(|| schema.get("$ref")).and_then(Value::as_str);
    match reference.and_then(|reference| reference.rsplit('/').next()) {
        Some(name) => (name.rsplit('.').next().unwrap_or(name), &SCHEMAS[name]),
        None => ("", schema),
    }
}

/// Collects the fields in and below `value`. Each field is repeated according to its selection weight.
fn collect_fields(value: &Value, schema: &'static Value, pointer: &str, fields: &mut Vec<FuzzableObjectField>) {
    let (_, schema) = resolve(schema);
    let mut visit = |name: &str, schema: &'static Value, value: Option<&Value>| {
        let field = || FuzzableObjectField { parent: pointer.to_owned(), name: name.to_owned(), schema };
        let pointer = field().pointer();
        if FIXED_FIELDS.contains(&pointer.as_str()) {
            return;
        }
        let is_number = schema["type"] == "integer" || matches!(resolve(schema).0, "Quantity" | "IntOrString" | "Time");
        let is_shallow = pointer.matches('/').count() <= 2;
        let weight = [is_number, is_shallow, value.is_some()].map(|is| if is { 3 } else { 1 }).iter().product();
        fields.extend(std::iter::repeat_with(field).take(weight));
        if let Some(value) = value {
            collect_fields(value, schema, &pointer, fields);
        }
    };
    if let (Some(items), Some(schema)) = (value.as_array(), schema.get("items")) {
        items.iter().enumerate().for_each(|(index, item)| visit(&index.to_string(), schema, Some(item)));
    } else if let Some(properties) = schema["properties"].as_object() {
        properties.iter().for_each(|(name, schema)| visit(name, schema, value.get(name)));
    } else if let (Some(entries), Some(schema)) = (value.as_object(), schema.get("additionalProperties")) {
        entries.iter().for_each(|(key, entry)| visit(key, schema, Some(entry)));
    }
}

struct Generator {
    random: SplitMix64,
    /// The object as a client would send it, with the changes accepted so far.
    draft: Value,
    result: ExtremeObject,
}

impl Generator {
    fn mutate(&mut self) {
        let kind = self.result.kind;
        let schema = SCHEMAS.values().find(|schema| schema["x-kubernetes-group-version-kind"][0]["kind"] == kind.kind);
        let mut fields = Vec::new();
        collect_fields(&self.draft, schema.expect("every kind has a schema"), "", &mut fields);
        for _ in 0..ATTEMPTS {
            let field = self.random.pick(&fields);
            let value =
                values::generate(&mut self.random, &field.name, field.schema, self.draft.pointer(&field.pointer()));
            self.try_change(field, value);
        }
        // A large object is slow to validate, so it grows last and only once.
        if self.random.one_in(4) {
            for _ in 0..ATTEMPTS {
                let field = self.random.pick(&fields);
                if self.try_growing(field) {
                    break;
                }
            }
        }
    }

    /// Makes a list, map or string as long as validation allows, up to a random limit.
    fn try_growing(&mut self, field: &FuzzableObjectField) -> bool {
        let Some(current) = self.draft.pointer(&field.pointer()).cloned() else { return false };
        let limit = *self.random.pick(&[100, 100, 1000, 1000, 10_000]);
        let unique = !self.random.one_in(4);
        let mut grew = false;
        for count in [3, 16, limit] {
            let count = count.min(MAX_OBJECT_BYTES / (current.to_string().len() + 16));
            let Some(value) = values::grow(&current, resolve(field.schema).1, count, unique) else { break };
            if !self.try_change(field, value) {
                break;
            }
            grew = true;
        }
        grew
    }

    /// Sets one field, and keeps the change if the API would accept the object.
    fn try_change(&mut self, field: &FuzzableObjectField, value: Value) -> bool {
        let text = value.to_string();
        let mut draft = self.draft.clone();
        match (draft.pointer_mut(&field.parent), field.name.parse::<usize>()) {
            (Some(Value::Object(members)), _) => drop(members.insert(field.name.clone(), value)),
            (Some(Value::Array(items)), Ok(index)) if index < items.len() => items[index] = value,
            // An earlier change removed the parent.
            _ => return false,
        }
        match simulate_create(self.result.kind, &draft) {
            Ok(object) if object != self.result.object && object.to_string().len() <= MAX_OBJECT_BYTES => {
                let shown = &text[..text.floor_char_boundary(200)];
                let rest = if shown.len() < text.len() { format!("... ({} bytes)", text.len()) } else { String::new() };
                self.result.changes.push(format!("{} = {shown}{rest}", field.pointer()));
                (self.draft, self.result.object) = (draft, object);
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_scene_has_every_kind() {
        for kind in ServedKindSet::builtin().all() {
            assert!(BASE.iter().any(|(current, _)| *current == kind), "add a {} to scene.json", kind.kind);
        }
        for (kind, object) in BASE.iter() {
            assert_eq!(kind.decode(&mut object.clone()), Ok(Vec::new()), "{kind:?}");
            assert_eq!(simulate_create(kind, object).err(), None, "{kind:?}");
        }
    }

    #[test]
    fn a_seed_always_gives_the_same_extreme_objects() {
        let jobs = |seed| scene_of(seed, &["jobs"]).into_iter().map(|job| job.object).collect::<Vec<_>>();
        assert_eq!(jobs(1), jobs(1));
        assert_ne!(jobs(1), jobs(2));
        assert!((0..20).any(|seed| json!(jobs(seed)).to_string().contains(&i32::MAX.to_string())));
    }
}
