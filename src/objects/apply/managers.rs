//! Parsing and editing of `metadata.managedFields`, which records the fields that each field manager owns.
//!
//! **Invariant:** no two entries have the same manager, operation, version and subresource, and no entry is empty.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::error::ManagedFieldsError;
use super::set::FieldSet;
use super::text::{Reader, push_quoted};
use super::versions;
use crate::meta;
use crate::size::MAX_STORED_DEPTH;

/// Maximum number of `Update` entries in `managedFields`. Beyond it, the oldest entries are merged.
pub const MAX_UPDATE_MANAGERS: usize = 10;
/// Manager name of the entry into which old `Update` entries are merged.
const ANCIENT_CHANGES_MANAGER: &str = "ancient-changes";
/// Maximum nesting depth of `fieldsV1`, which is inside the object, its metadata, the list and the entry.
const MAX_FIELDS_DEPTH: usize = MAX_STORED_DEPTH - 4;
/// The number of members that an entry can have.
const ENTRY_MEMBERS: usize = 7;

/// The kind of write that created a `managedFields` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ManagedFieldsOperation {
    /// A server-side apply.
    Apply,
    /// Any write other than a server-side apply.
    Update,
}

impl ManagedFieldsOperation {
    fn name(self) -> &'static str {
        match self {
            ManagedFieldsOperation::Apply => "Apply",
            ManagedFieldsOperation::Update => "Update",
        }
    }
}

/// One entry of `metadata.managedFields`: a field manager and the fields it owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedFieldsEntry {
    /// Name of the field manager, such as `kubectl`.
    pub manager: String,
    /// Whether the fields were written by server-side apply or by an update.
    pub operation: ManagedFieldsOperation,
    /// API group and version that the field paths refer to.
    pub api_version: String,
    /// Subresource through which the fields were written; empty for the main resource.
    pub subresource: String,
    /// Time at which the manager last changed the object.
    pub time: Option<Timestamp>,
    /// Fields that the manager owns.
    pub fields: FieldSet,
}

impl ManagedFieldsEntry {
    /// Returns whether both entries belong to the same manager. The API version is ignored for `Apply` entries.
    pub fn same_manager(&self, other: &ManagedFieldsEntry) -> bool {
        self.identity() == other.identity()
    }

    fn identity(&self) -> (&str, ManagedFieldsOperation, &str, &str) {
        let version = if self.operation == ManagedFieldsOperation::Apply { "" } else { self.api_version.as_str() };
        (&self.manager, self.operation, &self.subresource, version)
    }

    fn is_ancient(&self) -> bool {
        self.manager == ANCIENT_CHANGES_MANAGER && self.subresource.is_empty()
    }

    /// Describes the field manager for error messages: `"kubectl" with subresource "status" using apps/v1`.
    pub fn describe_manager(&self) -> String {
        let mut description = Value::from(self.manager.as_str()).to_string();
        if !self.subresource.is_empty() {
            description += &format!(" with subresource {}", Value::from(self.subresource.as_str()));
        }
        if self.operation == ManagedFieldsOperation::Update {
            description += &format!(" using {}", self.api_version);
        }
        description
    }

    fn from_json(json: &Value) -> Result<ManagedFieldsEntry, ManagedFieldsError> {
        let text = |name: &str| meta::text(json, &[name]);
        let fields = meta::at(json, &["fieldsV1"]).map(|fields| versions::to_storage(text("apiVersion"), fields));
        let fields = fields.as_deref().map(FieldSet::from_json).transpose()?.unwrap_or_default();
        Self::from_members(text, fields)
    }

    /// Reads the next entry of `text` without parsing its fields. Returns `None` if it needs [`Self::from_json`].
    fn read(text: &Arc<str>, reader: &mut Reader<'_>) -> Option<ManagedFieldsEntry> {
        let mut members = Vec::with_capacity(ENTRY_MEMBERS);
        let mut fields = FieldSet::default();
        let mut separator = b'{';
        while reader.skip(separator).is_some() {
            let name = reader.string()?;
            reader.skip(b':')?;
            if name == "fieldsV1" {
                fields = FieldSet::from_text(text, reader.set()?.members);
            } else {
                members.push((name, reader.string()?));
            }
            separator = b',';
        }
        reader.skip(b'}')?;

        let member = |name: &str| members.iter().find(|(known, _)| known == name).map_or("", |(_, value)| &**value);
        Self::from_members(member, fields).ok().filter(|entry| !versions::is_translated(&entry.api_version))
    }

    /// Builds an entry whose other members `text` returns by name.
    fn from_members<'a>(text: impl Fn(&str) -> &'a str, fields: FieldSet) -> Result<Self, ManagedFieldsError> {
        let operation = match text("operation") {
            "Apply" => ManagedFieldsOperation::Apply,
            "Update" => ManagedFieldsOperation::Update,
            _ => return Err(ManagedFieldsError::UnknownOperation),
        };
        if text("apiVersion").is_empty() {
            return Err(ManagedFieldsError::MissingApiVersion);
        }
        if text("fieldsType") != "FieldsV1" {
            return Err(ManagedFieldsError::UnknownFieldsType(text("fieldsType").to_owned()));
        }
        Ok(ManagedFieldsEntry {
            manager: text("manager").to_owned(),
            operation,
            api_version: text("apiVersion").to_owned(),
            subresource: text("subresource").to_owned(),
            time: text("time").parse().ok(),
            fields,
        })
    }

    /// Calls `put` with the name and value of each member that precedes `fieldsV1`.
    fn leading_members(&self, mut put: impl FnMut(&str, &str)) {
        if !self.manager.is_empty() {
            put("manager", &self.manager);
        }
        put("operation", self.operation.name());
        put("apiVersion", &self.api_version);
        if let Some(time) = self.time {
            put("time", &meta::format_time(time));
        }
        put("fieldsType", "FieldsV1");
    }

    /// Appends the text of [`Self::to_json`].
    fn encode(&self, out: &mut String) {
        if versions::is_translated(&self.api_version) {
            return out.push_str(&self.to_json().to_string());
        }

        out.push('{');
        self.leading_members(|name, value| {
            out.extend(["\"", name, "\":"]);
            push_quoted(out, &[value]);
            out.push(',');
        });
        out.push_str("\"fieldsV1\":");
        self.fields.encode(false, out);
        if !self.subresource.is_empty() {
            out.push_str(",\"subresource\":");
            push_quoted(out, &[&self.subresource]);
        }
        out.push('}');
    }

    fn to_json(&self) -> Value {
        let mut json = Map::with_capacity(ENTRY_MEMBERS);
        self.leading_members(|name, value| {
            json.insert(name.to_owned(), value.into());
        });
        json.insert("fieldsV1".to_owned(), versions::from_storage(&self.api_version, self.fields.to_json()));
        if !self.subresource.is_empty() {
            json.insert("subresource".to_owned(), self.subresource.as_str().into());
        }
        Value::Object(json)
    }

    /// Compares two entries in the order in which `managedFields` lists them.
    fn order(&self, other: &ManagedFieldsEntry) -> Ordering {
        fn key(entry: &ManagedFieldsEntry) -> (ManagedFieldsOperation, i64, &str, &str, &str) {
            let second = entry.time.map_or(0, Timestamp::as_second);
            (entry.operation, second, &entry.manager, &entry.api_version, &entry.subresource)
        }
        key(self).cmp(&key(other))
    }
}

/// The parsed `metadata.managedFields` of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManagedFields(Vec<ManagedFieldsEntry>);

impl ManagedFields {
    /// Parses a `managedFields` list. A value that is not a list yields no entries.
    ///
    /// # Errors
    /// Fails if an entry is malformed.
    pub fn from_json(json: Option<&Value>) -> Result<ManagedFields, ManagedFieldsError> {
        let listed = json.and_then(Value::as_array).into_iter().flatten();
        listed.map(ManagedFieldsEntry::from_json).collect::<Result<_, _>>().map(Self::from_entries)
    }

    /// Reads a stored `managedFields` list, or returns `None` if it is malformed.
    pub fn decode(text: &Arc<str>) -> Option<ManagedFields> {
        Self::read(text).or_else(|| Self::from_json(Some(&serde_json::from_str(text).ok()?)).ok())
    }

    /// Reads a list without parsing the fields of its entries. Returns `None` if it needs [`Self::from_json`].
    fn read(text: &Arc<str>) -> Option<ManagedFields> {
        let mut reader = Reader::new(text, 0);
        reader.skip(b'[')?;
        let mut entries = vec![ManagedFieldsEntry::read(text, &mut reader)?];
        while reader.skip(b',').is_some() {
            entries.push(ManagedFieldsEntry::read(text, &mut reader)?);
        }
        reader.skip(b']')?;
        reader.is_at_end().then(|| Self::from_entries(entries))
    }

    fn from_entries(mut entries: Vec<ManagedFieldsEntry>) -> ManagedFields {
        // The sort is stable, so the last entry listed for a manager wins.
        entries.reverse();
        entries.sort_by(|a, b| a.identity().cmp(&b.identity()));
        entries.dedup_by(|a, b| a.same_manager(b));
        entries.retain(|entry| !entry.fields.is_empty());
        ManagedFields(entries)
    }

    /// Serializes the entries as a `managedFields` list, or returns `None` if there are none.
    pub fn to_json(&self) -> Option<Value> {
        let entries = self.sorted(ManagedFieldsEntry::order);
        (!entries.is_empty()).then(|| entries.iter().map(|entry| entry.to_json()).collect())
    }

    /// Returns the text of [`Self::to_json`], which is empty without entries, or `None` if it is too deep to store.
    pub fn encode(&self) -> Option<String> {
        const TYPICAL_ENTRY_BYTES: usize = 1024;
        let mut out = String::with_capacity(TYPICAL_ENTRY_BYTES * self.0.len());
        for entry in self.sorted(ManagedFieldsEntry::order) {
            if entry.fields.modified_depth() > MAX_FIELDS_DEPTH {
                return None;
            }
            out.push(if out.is_empty() { '[' } else { ',' });
            entry.encode(&mut out);
        }
        if !out.is_empty() {
            out.push(']');
        }
        out.shrink_to_fit();
        Some(out)
    }

    /// Returns whether both lists have the same entries, apart from their timestamps.
    pub fn eq_ignoring_timestamps(&self, other: &ManagedFields) -> bool {
        let by_manager = |a: &ManagedFieldsEntry, b: &ManagedFieldsEntry| a.identity().cmp(&b.identity());
        let mut pairs = self.sorted(by_manager).into_iter().zip(other.sorted(by_manager));
        self.0.len() == other.0.len()
            && pairs.all(|(a, b)| a.same_manager(b) && a.api_version == b.api_version && a.fields == b.fields)
    }

    fn sorted(&self, order: fn(&ManagedFieldsEntry, &ManagedFieldsEntry) -> Ordering) -> Vec<&ManagedFieldsEntry> {
        let mut entries: Vec<&ManagedFieldsEntry> = self.0.iter().collect();
        entries.sort_by(|a, b| order(a, b));
        entries
    }

    /// Returns whether no manager owns any field.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the `managedFields` entries, in no particular order.
    pub fn entries(&self) -> impl Iterator<Item = &ManagedFieldsEntry> {
        self.0.iter()
    }

    /// Replaces the entry of the same manager. An entry without fields removes that manager.
    pub fn put(&mut self, entry: ManagedFieldsEntry) {
        self.take(&entry);
        if !entry.fields.is_empty() {
            self.0.push(entry);
        }
    }

    /// Removes and returns the entry that has the same manager as the given one.
    pub fn take(&mut self, of: &ManagedFieldsEntry) -> Option<ManagedFieldsEntry> {
        let at = self.0.iter().position(|entry| entry.same_manager(of))?;
        Some(self.0.remove(at))
    }

    /// Adds the entry's fields to those that its manager already owns.
    pub fn add(&mut self, mut entry: ManagedFieldsEntry) {
        if let Some(old) = self.take(&entry) {
            entry.fields.extend(&old.fields);
        }
        self.put(entry);
    }

    /// Removes the given fields from every manager, and drops entries that become empty.
    pub fn remove_fields(&mut self, fields: &FieldSet) {
        for entry in &mut self.0 {
            entry.fields.subtract(fields);
        }
        self.0.retain(|entry| !entry.fields.is_empty());
    }

    /// Returns the union of the fields that all managers own.
    pub fn owned(&self) -> FieldSet {
        let mut owned = FieldSet::default();
        for entry in &self.0 {
            owned.extend(&entry.fields);
        }
        owned
    }

    /// Merges the oldest `Update` entries of each API version until at most `MAX_UPDATE_MANAGERS` remain, or one per
    /// version.
    pub fn cap_update_managers(&mut self) {
        let updates = self.0.iter().filter(|entry| entry.operation == ManagedFieldsOperation::Update).count();
        let mut excess = updates.saturating_sub(MAX_UPDATE_MANAGERS);
        if updates <= 1 {
            return;
        }
        self.0.sort_by(ManagedFieldsEntry::order);
        // The index of the oldest update of each version.
        let mut oldest: BTreeMap<String, usize> = BTreeMap::new();
        for entry in std::mem::take(&mut self.0) {
            if entry.operation == ManagedFieldsOperation::Update {
                let index = *oldest.entry(entry.api_version.clone()).or_insert(self.0.len());
                if let Some(older) = self.0.get_mut(index)
                    && (excess > 0 || (older.is_ancient() && entry.is_ancient()))
                {
                    older.fields.extend(&entry.fields);
                    (older.manager, older.subresource, older.time) =
                        (ANCIENT_CHANGES_MANAGER.to_owned(), String::new(), entry.time);
                    excess = excess.saturating_sub(1);
                    continue;
                }
            }
            self.0.push(entry);
        }
    }
}
