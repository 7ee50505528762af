//! A table as the union of what its owners want, and the transaction that brings the kernel's to it.
//!
//! Several owners may want the same object; where they want it differently, the first by name has it. So no Service can make a
//! transaction fail for the others.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Id {
    /// `set` or `map`, and the name, from which the declaration follows.
    Set(&'static str, String),
    Chain(String),
    /// Set and key.
    Element(String, String),
}

/// What one owner wants.
#[derive(Default)]
pub struct Fragment(BTreeMap<Id, String>);

impl Fragment {
    pub fn set(&mut self, name: &str, declaration: &str) {
        let kind = if declaration.contains(" : ") { "map" } else { "set" };
        self.0.insert(Id::Set(kind, name.into()), declaration.into());
    }

    /// A rule in each line; of a base chain the first names the hook.
    pub fn chain(&mut self, name: &str, lines: &str) {
        let lines = lines.lines().map(str::trim).filter(|line| !line.is_empty());
        self.0.insert(Id::Chain(name.into()), Vec::from_iter(lines).join("\n"));
    }

    /// A chain that is named after its rules, and so shared by all that want the same.
    pub fn shared_chain(&mut self, kind: &str, lines: &str) -> String {
        let name = format!("{kind}-{}", hex::encode(crate::digest(lines)));
        self.chain(&name, lines);
        name
    }

    pub fn element(&mut self, set: &str, key: impl ToString) {
        self.entry(set, key, String::new());
    }

    pub fn entry(&mut self, map: &str, key: impl ToString, value: String) {
        self.0.insert(Id::Element(map.into(), key.to_string()), value);
    }
}

#[derive(Default)]
pub struct Table {
    wanted: BTreeMap<(Arc<Id>, Arc<str>), Box<str>>,
    owners: BTreeMap<Arc<str>, Vec<Arc<Id>>>,
    /// What the kernel has of the objects touched since the last transaction; `None`: nothing is known of the kernel's table.
    before: Option<BTreeMap<Arc<Id>, Option<Box<str>>>>,
}

impl Table {
    fn body(&self, id: &Arc<Id>) -> Option<&str> {
        self.wanted
            .range((id.clone(), Arc::default())..)
            .next()
            .filter(|((found, _), _)| found == id)
            .map(|(_, body)| &**body)
    }

    fn touch(&mut self, id: &Arc<Id>) {
        if let Some(mut before) = self.before.take() {
            before.entry(id.clone()).or_insert_with(|| self.body(id).map(Into::into));
            self.before = Some(before);
        }
    }

    /// In the place of what this owner wanted before.
    pub fn want(&mut self, owner: &str, fragment: Fragment) {
        let owner = Arc::<str>::from(owner);
        for id in self.owners.remove(&owner).unwrap_or_default() {
            self.touch(&id);
            self.wanted.remove(&(id, owner.clone()));
        }
        for (id, body) in fragment.0 {
            let id = Arc::new(id);
            self.touch(&id);
            self.wanted.insert((id.clone(), owner.clone()), body.into());
            self.owners.entry(owner.clone()).or_default().push(id);
        }
    }

    /// Returns the names of the sets that the next transaction creates anew, because it replaces the whole table.
    pub fn replaced_sets(&self) -> impl Iterator<Item = &str> {
        // Sets sort first.
        self.wanted.keys().take_while(|_| self.before.is_none()).map_while(|(id, _)| match &**id {
            Id::Set(_, name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Returns whether the next transaction replaces the whole table.
    pub fn is_replaced(&self) -> bool {
        self.before.is_none()
    }

    /// The next transaction replaces the kernel's table whole.
    pub fn distrust(&mut self) {
        self.before = None;
    }

    /// For `nft -f`; empty when there is nothing to do. `table`: family and name. It counts as applied.
    pub fn transaction(&mut self, table: &str) -> String {
        let mut script = Script::default();
        let Some(before) = self.before.replace(BTreeMap::new()) else {
            let mut last = None;
            for ((id, _), body) in &self.wanted {
                if last.replace(id) != Some(id) {
                    script.change(table, id, None, Some(body));
                }
            }
            return format!("add table {table}\ndelete table {table}\nadd table {table}\n{}", script.text(table));
        };
        for (id, old) in before.iter().filter(|(id, old)| old.as_deref() != self.body(id)) {
            script.change(table, id, old.as_deref(), self.body(id));
        }
        script.text(table)
    }
}

/// In an order in which nothing is named before it is there, or deleted while it is named.
#[derive(Default)]
struct Script<'a> {
    declared: String,
    filled: String,
    deleted_elements: BTreeMap<&'a str, String>,
    added_elements: BTreeMap<&'a str, String>,
    deleted: String,
}

impl<'a> Script<'a> {
    fn change(&mut self, table: &str, id: &'a Id, old: Option<&str>, new: Option<&str>) {
        match (id, new) {
            (Id::Set(kind, name), Some(new)) => self.declared += &format!("add {kind} {table} {name} {{ {new}; }}\n"),
            (Id::Set(kind, name), None) => self.deleted += &format!("delete {kind} {table} {name}\n"),
            (Id::Chain(name), _) => {
                let mut rules = new.unwrap_or_default().lines().peekable();
                self.declared += &match (old, rules.next_if(|line| line.starts_with("type "))) {
                    (Some(_), _) => format!("flush chain {table} {name}\n"),
                    (None, Some(hook)) => format!("add chain {table} {name} {{ {hook}; }}\n"),
                    (None, None) => format!("add chain {table} {name}\n"),
                };
                self.filled.extend(rules.map(|rule| format!("add rule {table} {name} {rule}\n")));
                self.deleted.extend(new.is_none().then(|| format!("delete chain {table} {name}\n")));
            }
            // Writing into memory cannot fail.
            (Id::Element(set, key), _) => {
                if old.is_some() {
                    let _ = writeln!(self.deleted_elements.entry(set).or_default(), "{key},");
                }
                if let Some(value) = new {
                    let colon = if value.is_empty() { "" } else { " : " };
                    let _ = writeln!(self.added_elements.entry(set).or_default(), "{key}{colon}{value},");
                }
            }
        }
    }

    fn text(self, table: &str) -> String {
        let mut text = self.declared + &self.filled;
        for (verb, sets) in [("delete", self.deleted_elements), ("add", self.added_elements)] {
            text.extend(
                sets.into_iter().map(|(set, elements)| format!("{verb} element {table} {set} {{\n{elements}}}\n")),
            );
        }
        text + &self.deleted
    }
}
