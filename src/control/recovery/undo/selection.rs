//! Resolves what the operator has typed to a set of keys. A kind may exist only in the snapshot.

use objects::ServedKindSet;
use serde_json::Value;
use state::resource::{CLAIMS, CRDS, NAMESPACES, SECRETS, STATEFUL_SETS};
use state::{Key, Resource, State};

use crate::object::{json, query, record};
use crate::recovery::merge::live;
use crate::registry::definition_key;

/// The objects that an operator asks for, in the terms of kubectl.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// A kind by any of its names, optionally with its group. Empty for all kinds.
    pub kind: String,
    /// The names of objects of that kind. Empty for all.
    pub names: Vec<String>,
    /// A namespace. Empty for all, and for the objects without one.
    pub namespace: String,
    /// Whether objects that are newer than the snapshot are deleted.
    pub deletes_newer: bool,
}

/// Why a request selects nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    /// No built-in kind and no definition has this name.
    #[error("there is no kind `{0}`, neither in the cluster nor in the snapshot")]
    UnknownKind(String),
    /// The object with this description does not exist.
    #[error(
        "there is no {0}, neither in the cluster nor in the snapshot; see docs/runbooks/undo-change.md#if-it-is-different"
    )]
    UnknownObject(String),
}

/// A request whose kind is resolved.
pub(super) struct Selection<'a> {
    request: &'a Request,
    /// The group and the plural.
    resource: Option<(String, String)>,
    saved: &'a State,
    now: &'a State,
}

impl<'a> Selection<'a> {
    pub fn new(request: &'a Request, saved: &'a State, now: &'a State) -> Result<Self, SelectionError> {
        let Request { kind, names, namespace, .. } = request;
        let unknown_kind = || SelectionError::UnknownKind(kind.clone());
        let resource = if kind.is_empty() { None } else { Some(resolve(kind, [now, saved]).ok_or_else(unknown_kind)?) };
        let selection = Self { request, resource, saved, now };

        let keys = || saved.iter().chain(now.iter()).map(|(key, _)| key);
        if !namespace.is_empty() && [saved, now].iter().all(|state| state.get(&Key::namespace(namespace)).is_none()) {
            return Err(SelectionError::UnknownObject(format!("namespace {namespace}")));
        }
        if let Some(name) = names.iter().find(|name| !keys().any(|key| key.name == **name && selection.names(key))) {
            let is_global = selection.resource.as_ref().is_some_and(|(group, plural)| {
                ServedKindSet::builtin().by_resource(group, plural).is_some_and(|kind| !kind.namespaced)
            });
            let place = if namespace.is_empty() || is_global {
                String::new()
            } else {
                format!(" in the namespace {namespace}")
            };
            return Err(SelectionError::UnknownObject(format!("{kind} {name}{place}")));
        }
        Ok(selection)
    }

    /// Returns whether the operator has asked for this object by its kind.
    pub fn names(&self, key: &Key) -> bool {
        let Request { names, namespace, .. } = self.request;
        self.resource.as_ref().is_some_and(|(group, plural)| Resource::of(key) == Resource::new(group, plural))
            && (names.is_empty() || names.contains(&key.name))
            && (namespace.is_empty() || key.namespace.is_empty() || key.namespace == *namespace)
    }

    /// An object includes its deleted claims and Secrets, because its controller would make others in their place.
    pub fn contains(&self, key: &Key) -> bool {
        let is_data = matches!(Resource::of(key), CLAIMS | SECRETS);
        self.covers(key) || (is_data && self.was_deleted(key) && self.makers(key).any(|maker| self.covers(maker)))
    }

    /// Returns the saved objects whose controller would create this claim or Secret.
    fn makers<'b>(&'b self, key: &'b Key) -> impl Iterator<Item = &'b Key> {
        let owner = self.saved.get(key).and_then(|stored| self.saved.by_uid(query::controller_of(stored)?));
        let stem = key.name.trim_end_matches(|one: char| one.is_ascii_digit());
        let is_claim_of = move |set: &&Key| Resource::of(key) == CLAIMS && stem.ends_with(&format!("-{}-", set.name));
        owner
            .into_iter()
            .chain(self.saved.list(STATEFUL_SETS, Some(&key.namespace)).map(|(set, _)| set).filter(is_claim_of))
    }

    /// A namespace covers its objects, and so does a definition that was deleted.
    fn covers(&self, key: &Key) -> bool {
        let namespace = &self.request.namespace;
        let Some((group, plural)) = &self.resource else {
            return namespace.is_empty() || key.namespace == *namespace || *key == Key::namespace(namespace);
        };
        self.names(key)
            || match Resource::new(group, plural) {
                NAMESPACES => !key.namespace.is_empty() && self.names(&Key::namespace(&key.namespace)),
                CRDS => self.names(&definition_of(key)) && self.was_deleted(&definition_of(key)),
                _ => false,
            }
    }

    fn was_deleted(&self, key: &Key) -> bool {
        let uid = |state| live(state, key).map(|stored| &stored.header.uid);
        uid(self.saved).is_some() && uid(self.saved) != uid(self.now)
    }
}

/// Returns the key that the definition of an object's kind has, if that is a custom one.
pub(super) fn definition_of(key: &Key) -> Key {
    definition_key(&format!("{}.{}", key.resource, key.group))
}

/// Returns the group and the plural of a kind.
fn resolve(word: &str, states: [&State; 2]) -> Option<(String, String)> {
    let (name, group) = word.split_once('.').map_or((word, None), |(name, group)| (name, Some(group)));
    let fits = |own_group: &str, names: Vec<&str>| {
        group.is_none_or(|group| group == own_group) && names.iter().any(|one| one.eq_ignore_ascii_case(name))
    };

    for kind in ServedKindSet::builtin().builtin_kinds() {
        let names = [&kind.plural, &kind.singular, &kind.kind].into_iter().chain(&kind.short_names);
        if fits(&kind.group, names.map(String::as_str).collect()) {
            return Some((kind.group.clone(), kind.plural.clone()));
        }
    }

    let definitions = states.into_iter().flat_map(|state| state.list(CRDS, None));
    definitions.filter_map(|(_, stored)| record::parse_or_skip(stored)).find_map(|definition| {
        let names = json::at(&definition, "spec.names");
        let all = ["plural", "singular", "kind"].map(|field| &names[field]).into_iter();
        let own_group = json::text(&definition, "spec.group");
        fits(own_group, all.chain(json::items(names, "shortNames")).filter_map(Value::as_str).collect())
            .then(|| (own_group.to_owned(), json::text(names, "plural").to_owned()))
    })
}
