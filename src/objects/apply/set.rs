//! A set of field paths, and its JSON encoding `FieldsV1`.
//!
//! The set is a tree. It can contain a path without that path's parents or children: a manager that sets a label owns
//! the label, not the label map.
//!
//! A stored set is parsed one level at a time, when an operation reaches that level. The rest stays text, which is
//! copied when the set is stored again.
//!
//! **Invariant:** every tree node is a member of the set or has a descendant that is.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value};

use super::error::ManagedFieldsError;
use super::path::{self, FieldPathElement};
use super::text::{Reader, SELF_MEMBER, push_quoted};
use crate::meta;

/// `FieldsV1` key that marks a node with children as being a member of the set itself.
const SELF: &str = ".";

/// A set of field paths, such as the fields that one field manager owns. Upstream: `fieldpath.Set`.
#[derive(Clone, Debug, Default)]
pub struct FieldSet {
    /// The top-level elements, unless `encoded` has them.
    parsed: Nodes,
    encoded: Option<Arc<EncodedSet>>,
}

type Nodes = BTreeMap<FieldPathElement, FieldSetNode>;

impl PartialEq for FieldSet {
    fn eq(&self, other: &Self) -> bool {
        let encodings = self.encoded.as_ref().zip(other.encoded.as_ref());
        encodings.is_some_and(|(one, other)| one.members() == other.members()) || self.nodes() == other.nodes()
    }
}

impl Eq for FieldSet {}

/// A non-empty set that has not been modified since it was read from the store.
#[derive(Debug)]
struct EncodedSet {
    text: Arc<str>,
    /// The place in `text` of the set's members, which [`Reader::set`] has found.
    members: Range<usize>,
    nodes: OnceLock<Nodes>,
}

impl EncodedSet {
    fn members(&self) -> &str {
        &self.text[self.members.clone()]
    }

    /// Parses the top-level elements. One that is malformed names no field, and is left out.
    fn parse(&self) -> Nodes {
        let mut nodes = Nodes::new();
        let mut reader = Reader::new(&self.text, self.members.start);
        loop {
            let element = reader.string().and_then(|name| FieldPathElement::parse(&name).ok()?);
            let below = reader.skip(b':').and_then(|()| reader.set());
            if let Some((element, below)) = element.zip(below) {
                let is_member = below.has_self || below.members.is_empty();
                let children = FieldSet::from_text(&self.text, below.members);
                nodes.insert(element, FieldSetNode { is_member, children });
            }
            if reader.skip(b',').is_none() {
                return nodes;
            }
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FieldSetNode {
    /// Whether the path that ends at this node is a member of the set.
    is_member: bool,
    children: FieldSet,
}

impl FieldSetNode {
    fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }
}

impl FieldSet {
    /// Creates a field set from paths given as lists of field names.
    pub fn from_paths(paths: &[&[&str]]) -> FieldSet {
        let mut set = FieldSet::default();
        for names in paths {
            set.insert(&path::fields(names));
        }
        set
    }

    /// Creates the set whose `members` [`Reader::set`] has found in `text`, without parsing them.
    pub(super) fn from_text(text: &Arc<str>, members: Range<usize>) -> FieldSet {
        if members.is_empty() {
            return FieldSet::default();
        }
        let encoded = EncodedSet { text: text.clone(), members, nodes: OnceLock::new() };
        FieldSet { parsed: Nodes::new(), encoded: Some(Arc::new(encoded)) }
    }

    fn nodes(&self) -> &Nodes {
        self.encoded.as_ref().map_or(&self.parsed, |encoded| encoded.nodes.get_or_init(|| encoded.parse()))
    }

    fn nodes_mut(&mut self) -> &mut Nodes {
        if let Some(encoded) = self.encoded.take() {
            self.parsed = encoded.parse();
        }
        &mut self.parsed
    }

    /// Returns whether the field set contains no paths.
    pub fn is_empty(&self) -> bool {
        self.encoded.is_none() && self.parsed.is_empty()
    }

    /// Adds a path to the set. The empty path is ignored, because no manager owns the whole object.
    pub fn insert(&mut self, path: &[FieldPathElement]) {
        let Some((last, parents)) = path.split_last() else { return };
        let mut here = self;
        for element in parents {
            here = &mut here.nodes_mut().entry(element.clone()).or_default().children;
        }
        here.nodes_mut().entry(last.clone()).or_default().is_member = true;
    }

    /// Adds a top-level path element together with the set of paths below it.
    pub(super) fn attach(&mut self, element: FieldPathElement, is_in: bool, below: FieldSet) {
        let node = FieldSetNode { is_member: is_in, children: below };
        if !node.is_empty() {
            self.nodes_mut().insert(element, node);
        }
    }

    /// Returns whether the field set contains exactly this path.
    pub fn has(&self, path: &[FieldPathElement]) -> bool {
        let Some((last, parents)) = path.split_last() else { return false };
        let parent = parents.iter().try_fold(self, |here, element| here.children(element));
        parent.is_some_and(|parent| parent.has_element(last))
    }

    /// Returns whether the set contains the path that consists of this single element.
    pub(super) fn has_element(&self, element: &FieldPathElement) -> bool {
        self.nodes().get(element).is_some_and(|node| node.is_member)
    }

    /// Returns the paths below a top-level element, or `None` if there are none.
    pub(super) fn children(&self, element: &FieldPathElement) -> Option<&FieldSet> {
        self.nodes().get(element).map(|node| &node.children).filter(|below| !below.is_empty())
    }

    /// Returns the paths that are in either field set.
    pub fn union(&self, other: &FieldSet) -> FieldSet {
        let mut all = self.clone();
        all.extend(other);
        all
    }

    /// Adds all paths of `other` to this field set.
    pub fn extend(&mut self, other: &FieldSet) {
        for (element, theirs) in other.nodes() {
            match self.nodes_mut().get_mut(element) {
                Some(node) => {
                    node.is_member |= theirs.is_member;
                    node.children.extend(&theirs.children);
                }
                None => {
                    self.nodes_mut().insert(element.clone(), theirs.clone());
                }
            }
        }
    }

    /// Returns the paths that are in both field sets.
    pub fn intersection(&self, other: &FieldSet) -> FieldSet {
        self.map_elements(|element, is_in, below| match other.nodes().get(element) {
            Some(other) => (is_in && other.is_member, below.intersection(&other.children)),
            None => (false, FieldSet::default()),
        })
    }

    /// Returns the paths that are not in `other`. Removing a parent or child of a path does not remove the path.
    pub fn difference(&self, other: &FieldSet) -> FieldSet {
        let mut rest = self.clone();
        rest.subtract(other);
        rest
    }

    /// Removes the paths that are in `other`, like [`Self::difference`].
    pub fn subtract(&mut self, other: &FieldSet) {
        if other.is_empty() {
            return;
        }
        self.nodes_mut().retain(|element, node| {
            if let Some(other) = other.nodes().get(element) {
                node.is_member &= !other.is_member;
                node.children.subtract(&other.children);
            }
            !node.is_empty()
        });
    }

    /// Returns the paths that are neither in `other` nor below a path in `other`.
    pub fn outside(mut self, other: &FieldSet) -> FieldSet {
        self.nodes_mut().retain(|element, node| match other.nodes().get(element) {
            Some(other) if other.is_member => false,
            Some(other) => {
                node.children = std::mem::take(&mut node.children).outside(&other.children);
                !node.is_empty()
            }
            None => true,
        });
        self
    }

    /// Returns the paths that are in `other` or below a path in `other`.
    pub fn inside(mut self, other: &FieldSet) -> FieldSet {
        self.nodes_mut().retain(|element, node| match other.nodes().get(element) {
            Some(other) if other.is_member => true,
            Some(other) => {
                node.is_member = false;
                node.children = std::mem::take(&mut node.children).inside(&other.children);
                !node.is_empty()
            }
            None => false,
        });
        self
    }

    /// Returns the paths of the set that have no children.
    pub fn leaves(&self) -> FieldSet {
        self.map_elements(|_, is_in, below| (is_in && below.is_empty(), below.leaves()))
    }

    /// Builds a set with the same top-level elements, where `change` decides each element's membership and children.
    pub(super) fn map_elements(
        &self,
        change: impl Fn(&FieldPathElement, bool, &FieldSet) -> (bool, FieldSet),
    ) -> FieldSet {
        let mut set = FieldSet::default();
        for (element, node) in self.nodes() {
            let (is_in, below) = change(element, node.is_member, &node.children);
            set.attach(element.clone(), is_in, below);
        }
        set
    }

    /// Returns all paths of the set. At each level, paths that end there come before longer ones.
    pub fn paths(&self) -> Vec<Vec<FieldPathElement>> {
        let mut paths = Vec::new();
        self.visit(&mut Vec::new(), &mut |path| {
            paths.push(path.to_vec());
            true
        });
        paths
    }

    /// Calls `each` with the paths below `here`, in the order of [`Self::paths`], until it returns false.
    pub(super) fn visit(
        &self,
        here: &mut Vec<FieldPathElement>,
        each: &mut dyn FnMut(&[FieldPathElement]) -> bool,
    ) -> bool {
        let ends = self.nodes().iter().filter(|(_, node)| node.is_member).map(|(element, _)| (element, None));
        let continuations = self.nodes().iter().map(|(element, node)| (element, Some(&node.children)));
        ends.chain(continuations).all(|(element, below)| {
            here.push(element.clone());
            let keep_going = match below {
                Some(below) => below.visit(here, each),
                None => each(here),
            };
            here.pop();
            keep_going
        })
    }

    /// Parses a `FieldsV1` value. Path elements with an unknown prefix are skipped.
    ///
    /// # Errors
    /// Fails if the value is malformed.
    pub fn from_json(json: &Value) -> Result<FieldSet, ManagedFieldsError> {
        let mut set = FieldSet::default();
        let entries = json.as_object().ok_or(ManagedFieldsError::NotAnObject)?;
        for (name, value) in entries.iter().filter(|(name, _)| *name != SELF) {
            let has_self_marker =
                meta::member(value.as_object().ok_or(ManagedFieldsError::NotAnObject)?, SELF).is_some();
            let Some(element) = FieldPathElement::parse(name)? else { continue };
            let below = FieldSet::from_json(value)?;
            set.attach(element, has_self_marker || below.is_empty(), below);
        }
        Ok(set)
    }

    /// Serializes the set as `FieldsV1`, with keys in the same order as Kubernetes.
    pub fn to_json(&self) -> Value {
        Value::Object(self.json(false))
    }

    /// Appends the text of [`Self::to_json`]. `is_in` says whether the path that leads to this set is a member.
    pub(super) fn encode(&self, is_in: bool, out: &mut String) {
        out.push('{');
        if is_in && !self.is_empty() {
            out.extend([SELF_MEMBER, ","]);
        }
        self.encode_members(out);
        out.push('}');
    }

    fn encode_members(&self, out: &mut String) {
        if let Some(encoded) = &self.encoded {
            return out.push_str(encoded.members());
        }
        for (index, (element, node)) in self.parsed.iter().enumerate() {
            if index > 0 {
                out.push(',');
            }
            match element {
                FieldPathElement::Field(name) => push_quoted(out, &["f:", name]),
                other => push_quoted(out, &[&other.name()]),
            }
            out.push(':');
            node.children.encode(node.is_member, out);
        }
    }

    /// Returns whether `other` would be stored with the same text as this set. A stored set is not parsed for it.
    pub(super) fn has_encoding_of(&self, other: &FieldSet) -> bool {
        let Some(encoded) = &self.encoded else { return self == other };
        let mut text = String::with_capacity(encoded.members.len());
        other.encode_members(&mut text);
        text == encoded.members()
    }

    /// Returns the nesting depth of the set's JSON, without the parts that are still as they were stored.
    pub(super) fn modified_depth(&self) -> usize {
        1 + self.parsed.values().map(|node| node.children.modified_depth()).max().unwrap_or(0)
    }

    fn json(&self, is_in: bool) -> Map<String, Value> {
        let self_marker = (is_in && !self.is_empty()).then(|| (SELF.to_owned(), Value::Object(Map::new())));
        let steps = self
            .nodes()
            .iter()
            .map(|(element, node)| (element.name(), Value::Object(node.children.json(node.is_member))));
        self_marker.into_iter().chain(steps).collect()
    }
}
