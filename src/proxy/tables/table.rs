//! The desired nftables table as a union of fragments from several owners, and the transaction that updates the
//! kernel's table to match.
//!
//! Several owners may define the same object. If their definitions differ, the first owner by name wins, so no Service
//! can make a transaction fail for the others.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use crate::digest::digest;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NftablesObjectId {
    /// The keyword `set` or `map`, and the name, which determines the declaration.
    Set(&'static str, String),
    Chain(String),
    /// The name of the set or map, and the element's key.
    Element(String, String),
}

/// The sets, chains and elements that one owner, such as a Service, contributes to the nftables table.
#[derive(Default)]
pub struct NftablesFragment(BTreeMap<NftablesObjectId, String>);

impl NftablesFragment {
    /// Declares a set, or a map if `declaration` has a value type.
    pub fn set(&mut self, name: &str, declaration: &str) {
        let kind = if declaration.contains(" : ") { "map" } else { "set" };
        self.0.insert(NftablesObjectId::Set(kind, name.into()), declaration.into());
    }

    /// Declares a chain with one rule per line. In a base chain, the first line names the hook.
    pub fn chain(&mut self, name: &str, lines: &str) {
        let lines = lines.lines().map(str::trim).filter(|line| !line.is_empty());
        self.0.insert(NftablesObjectId::Chain(name.into()), Vec::from_iter(lines).join("\n"));
    }

    /// Declares a chain that is named after a hash of its rules, so that equal chains are shared. Returns its name.
    pub fn shared_chain(&mut self, kind: &str, lines: &str) -> String {
        let name = format!("{kind}-{}", hex::encode(digest(lines)));
        self.chain(&name, lines);
        name
    }

    /// Adds an element to a set.
    pub fn element(&mut self, set: &str, key: impl ToString) {
        self.entry(set, key, String::new());
    }

    /// Adds a key and its value to a map.
    pub fn entry(&mut self, map: &str, key: impl ToString, value: String) {
        self.0.insert(NftablesObjectId::Element(map.into(), key.to_string()), value);
    }
}

/// The desired content of the node's nftables table, with the changes since the last transaction.
#[derive(Default)]
pub struct DesiredNftablesTable {
    desired: BTreeMap<(Arc<NftablesObjectId>, Arc<str>), Box<str>>,
    owners: BTreeMap<Arc<str>, Vec<Arc<NftablesObjectId>>>,
    /// The kernel's version of each object changed since the last transaction; `None` if the kernel's table is unknown
    /// and must be replaced.
    before: Option<BTreeMap<Arc<NftablesObjectId>, Option<Box<str>>>>,
}

impl DesiredNftablesTable {
    fn body(&self, id: &Arc<NftablesObjectId>) -> Option<&str> {
        self.desired
            .range((id.clone(), Arc::default())..)
            .next()
            .filter(|((found, _), _)| found == id)
            .map(|(_, body)| &**body)
    }

    fn touch(&mut self, id: &Arc<NftablesObjectId>) {
        if let Some(mut before) = self.before.take() {
            before.entry(id.clone()).or_insert_with(|| self.body(id).map(Into::into));
            self.before = Some(before);
        }
    }

    /// Replaces the fragment of `owner`.
    pub fn set_fragment(&mut self, owner: &str, fragment: NftablesFragment) {
        let owner = Arc::<str>::from(owner);
        for id in self.owners.remove(&owner).unwrap_or_default() {
            self.touch(&id);
            self.desired.remove(&(id, owner.clone()));
        }
        for (id, body) in fragment.0 {
            let id = Arc::new(id);
            self.touch(&id);
            self.desired.insert((id.clone(), owner.clone()), body.into());
            self.owners.entry(owner.clone()).or_default().push(id);
        }
    }

    /// Returns the names of the sets that the next transaction creates anew, because it replaces the whole table.
    pub fn replaced_sets(&self) -> impl Iterator<Item = &str> {
        // Sets sort first.
        self.desired.keys().take_while(|_| self.before.is_none()).map_while(|(id, _)| match &**id {
            NftablesObjectId::Set(_, name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Returns whether the next transaction replaces the whole table.
    pub fn is_replaced(&self) -> bool {
        self.before.is_none()
    }

    /// Makes the next transaction replace the kernel's whole table.
    pub fn force_replace(&mut self) {
        self.before = None;
    }

    /// Returns the pending changes as a script for `nft -f`, and treats them as applied. It is empty if there are none.
    /// `table` is the family and name.
    pub fn transaction(&mut self, table: &str) -> String {
        let mut script = NftablesScript::default();
        let Some(before) = self.before.replace(BTreeMap::new()) else {
            let mut last = None;
            for ((id, _), body) in &self.desired {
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

/// An `nft` script under construction, ordered so that no object is used before it exists or deleted while in use.
#[derive(Default)]
struct NftablesScript<'a> {
    declared: String,
    filled: String,
    deleted_elements: BTreeMap<&'a str, String>,
    added_elements: BTreeMap<&'a str, String>,
    deleted: String,
}

impl<'a> NftablesScript<'a> {
    fn change(&mut self, table: &str, id: &'a NftablesObjectId, old: Option<&str>, new: Option<&str>) {
        match (id, new) {
            (NftablesObjectId::Set(kind, name), Some(new)) => {
                self.declared += &format!("add {kind} {table} {name} {{ {new}; }}\n")
            }
            (NftablesObjectId::Set(kind, name), None) => self.deleted += &format!("delete {kind} {table} {name}\n"),
            (NftablesObjectId::Chain(name), _) => {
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
            (NftablesObjectId::Element(set, key), _) => {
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
