//! Follows the references of one object, checks them against ReferenceGrants, and records what was read.
//!
//! **Invariant:** the grant is checked before the target is read, so a status never reveals whether an object of
//! another namespace exists.

use std::collections::BTreeSet;
use std::sync::Arc;

use objects::meta;
use serde::Deserialize;
use serde_json::{Value, json};
use state::{Key, Record, Resource, State};

use super::cache::Cache;
use super::status::Problem;
use super::types::ReferenceGrantSpec;
use super::{CLASS, CLASSES, CONTROLLER, GRANTS, GROUP, class, class_name};
use crate::object::json::text;
use crate::object::record;

/// Maximum size of the ReferenceGrants that are read in one namespace, in bytes. Further ones permit nothing.
const MAX_GRANT_BYTES: usize = 1 << 20;

/// An object of which only the `spec` is decoded.
#[derive(Deserialize)]
struct Object<T> {
    spec: T,
}

/// Returns the `spec` of a record, or `None` if it cannot be decoded.
pub fn spec<T: serde::de::DeserializeOwned>(record: &Record) -> Option<T> {
    record::typed::<Object<T>>(record).map(|object| object.spec)
}

/// Returns the first records of a list, whose bodies together have at most `max_bytes`.
pub fn within<'a>(
    max_bytes: usize,
    list: impl Iterator<Item = (&'a Key, &'a Arc<Record>)>,
) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    let mut bytes = 0;
    list.take_while(move |(_, record)| {
        bytes += record.body.len();
        bytes <= max_bytes
    })
}

/// Returns the key that a reference names, or `None` if it names another kind than `kind` of `group`, which are also
/// its defaults. `namespace` is that of the object with the reference.
pub fn target(reference: &Value, group: &str, kind: &str, namespace: &str) -> Option<Key> {
    let is_kind = |field: &str, expected: &str| reference[field].is_null() || reference[field] == expected;
    let name = text(reference, "name");
    if !is_kind("group", group) || !is_kind("kind", kind) || name.is_empty() {
        return None;
    }

    let resource = format!("{}s", kind.to_ascii_lowercase());
    Some(Resource::new(group, &resource).key(reference["namespace"].as_str().unwrap_or(namespace), name))
}

/// Reads the state on behalf of one object.
pub struct Resolver<'a> {
    state: &'a State,
    kind: &'static str,
    /// The namespace of the object.
    pub namespace: &'a str,
    /// The keys that were read. An empty name stands for all objects of the resource in the namespace.
    pub dependencies: BTreeSet<Key>,
    /// What it shares with the resolvers of other objects.
    pub cache: Cache,
}

impl<'a> Resolver<'a> {
    /// Creates the resolver for an object of `kind`, such as `Gateway`.
    pub fn new(state: &'a State, kind: &'static str, object: &'a Value) -> Self {
        let namespace = meta::namespace(object);
        Self { state, kind, namespace, dependencies: BTreeSet::new(), cache: Cache::default() }
    }

    /// Makes it use a shared cache.
    pub fn with_cache(self, cache: &Cache) -> Self {
        Self { cache: cache.clone(), ..self }
    }

    /// Like [`Self::get`], but returns the parsed object, which is null if it is unreadable.
    pub fn object(&mut self, key: &Key) -> Option<Arc<Value>> {
        self.get(key)?;
        Some(self.cache.object(self.state, key))
    }

    /// Returns a record, and remembers the key even if there is none.
    pub fn get(&mut self, key: &Key) -> Option<&'a Record> {
        if key.name.is_empty() {
            return None;
        }
        self.dependencies.insert(key.clone());
        self.state.get(key).map(|record| &**record)
    }

    /// Returns the class that a Gateway names, if hactl is its controller.
    pub fn builtin_class(&mut self, gateway: &Value) -> Option<Arc<Value>> {
        let name = class_name(gateway);
        match self.object(&CLASSES.key("", name)) {
            Some(class) if class::is_builtin(&class) => Some(class),
            // The built-in class is created again, and its sites are served meanwhile.
            None if name == CLASS => Some(Arc::new(json!({"spec": {"controllerName": CONTROLLER}}))),
            Some(_) | None => None,
        }
    }

    /// Checks that the object may refer to `target`, which has the core kind `kind`.
    ///
    /// # Errors
    /// Fails if the target is in another namespace, in which no ReferenceGrant permits the reference.
    pub fn check_grant(&mut self, kind: &str, target: &Key, field: &str) -> Result<(), Problem> {
        let Key { namespace, name, .. } = target;
        if namespace == self.namespace {
            return Ok(());
        }
        let grants = GRANTS.key(namespace, "");
        let variant = format!("{}/{}/{kind}", self.kind, self.namespace);
        let granted = self.cache.get(&grants, &variant, || self.granted(&grants, kind));
        self.dependencies.insert(grants);

        if granted.contains(&None) || granted.contains(&Some(name.clone())) {
            return Ok(());
        }
        let message = format!("no ReferenceGrant in the namespace {namespace} permits the use of the {kind} {name}");
        Err(Problem::new("RefNotPermitted", field, message))
    }

    /// Returns the names of `kind` that the object may refer to, and their size in bytes. `None` is any name.
    fn granted(&self, grants: &Key, kind: &str) -> (BTreeSet<Option<String>>, usize) {
        let all = self.cache.get(grants, "", || read_grants(self.state, &grants.namespace));
        let mut granted = BTreeSet::<Option<String>>::new();
        for grant in all.iter() {
            let mut sources = grant.from.iter();
            if sources.any(|from| from.group == GROUP && from.kind == self.kind && from.namespace == self.namespace) {
                let targets = grant.to.iter().filter(|to| to.group.is_empty() && to.kind == kind);
                granted.extend(targets.map(|to| to.name.clone()));
            }
        }
        let bytes: usize = granted.iter().flatten().map(String::len).sum();
        (granted, bytes)
    }
}

/// Returns the grants of a namespace, and their size in bytes. One that cannot be decoded permits nothing.
fn read_grants(state: &State, namespace: &str) -> (Vec<ReferenceGrantSpec>, usize) {
    let mut grants = Vec::new();
    let mut bytes = 0;
    for (_, grant) in within(MAX_GRANT_BYTES, state.list(GRANTS, Some(namespace))) {
        bytes += grant.body.len();
        grants.extend(spec::<ReferenceGrantSpec>(grant));
    }
    (grants, bytes)
}
