//! The nodes that this node routes around.
//!
//! **Invariant:** suspicion never removes the last usable endpoint.

use std::collections::BTreeSet;
use std::sync::Arc;

/// The names of the nodes that get no new connections from this node. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspects(Arc<BTreeSet<String>>);

impl Suspects {
    /// Returns whether this node routes around `node`.
    pub fn contains(&self, node: &str) -> bool {
        self.0.contains(node)
    }

    /// Returns whether no node is suspected.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names in order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns the names that `other` lacks, in order.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        self.0.difference(&other.0).map(String::as_str)
    }

    /// Removes the items on suspected nodes, unless that would remove all of them.
    pub fn avoid<T>(&self, items: &mut Vec<T>, node_of: impl Fn(&T) -> &str) {
        let is_reachable = |item: &T| !self.contains(node_of(item));
        if !self.is_empty() && items.iter().any(is_reachable) {
            items.retain(is_reachable);
        }
    }
}

impl<T: Into<String>> FromIterator<T> for Suspects {
    fn from_iter<I: IntoIterator<Item = T>>(nodes: I) -> Self {
        Self(Arc::new(nodes.into_iter().map(Into::into).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspects_are_avoided_unless_nothing_else_is_left() {
        let suspects = Suspects::from_iter(["b", "c"]);
        for (mut nodes, expected) in [(vec!["a", "b", "c"], vec!["a"]), (vec!["b", "c"], vec!["b", "c"])] {
            suspects.avoid(&mut nodes, |node| node);
            assert_eq!(nodes, expected);
        }
    }
}
