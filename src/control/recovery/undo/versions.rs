//! A custom object is stored in the version in which it was last written, which its definition may no longer serve.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::Value;
use state::Key;

use super::Facts;
use super::selection::definition_of;
use crate::object::{json, record};

/// The versions of one custom kind, each as an `apiVersion`.
pub(super) struct Versions {
    served: Vec<String>,
    /// The one that is stored if that is served, or else any served one.
    pub preferred: String,
    has_webhook: bool,
}

impl Versions {
    fn new(definition: &Value) -> Option<Self> {
        let mut served: Vec<&Value> =
            json::items(definition, "spec.versions").iter().filter(|one| one["served"] == true).collect();
        served.sort_by_key(|version| version["storage"] != true);
        let name =
            |version: &Value| format!("{}/{}", json::text(definition, "spec.group"), json::text(version, "name"));
        let served: Vec<String> = served.into_iter().map(name).collect();
        let has_webhook = json::text(definition, "spec.conversion.strategy") == "Webhook";
        Some(Self { preferred: served.first()?.clone(), served, has_webhook })
    }

    /// Gives an object a version in which it can be written.
    pub fn convert(&self, object: &mut Value) -> Result<(), String> {
        let own = json::text(object, "apiVersion");
        if !self.has_webhook {
            object["apiVersion"] = self.preferred.clone().into();
        } else if !self.served.iter().any(|served| served == own) {
            return Err(format!("only a webhook can convert it, and {own} is not served; serve that version again"));
        }
        Ok(())
    }
}

/// Parses each definition once.
#[derive(Default)]
pub(super) struct VersionCache(RefCell<BTreeMap<Key, Option<Rc<Versions>>>>);

impl VersionCache {
    /// Returns the versions of an object's kind, if that is a custom one.
    pub fn of(&self, facts: &Facts<'_>, object: &Key) -> Option<Rc<Versions>> {
        let parse = |key: &Key| {
            let stored = facts.now.state.get(key).or_else(|| facts.saved.state.get(key))?;
            Versions::new(&record::parse_or_skip(stored)?).map(Rc::new)
        };
        self.0.borrow_mut().entry(definition_of(object)).or_insert_with_key(parse).clone()
    }
}
