//! The nodes that this node routes around.
//!
//! **Invariant:** suspicion never removes the last usable endpoint.

use std::collections::BTreeSet;
use std::sync::Arc;

use edge::last_choices::{LastChoices, Rank};

/// The nodes that this node cannot reach, and those that are its last choices. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspects {
    unreachable: Arc<BTreeSet<String>>,
    last_choices: Arc<LastChoices>,
}

impl Suspects {
    /// Replaces the last choices.
    pub fn with_last_choices(self, last_choices: LastChoices) -> Self {
        Self { last_choices: Arc::new(last_choices), ..self }
    }

    /// Returns the ranks of the nodes that respond. A last choice does not count as suspected.
    pub fn last_choices(&self) -> &LastChoices {
        &self.last_choices
    }

    /// Returns whether `node` is suspected or a last choice.
    pub fn may_avoid(&self, node: &str) -> bool {
        self.contains(node) || self.last_choices.rank(node) != Rank::Healthy
    }

    /// Removes the items on last choices that rank below `tolerated`, as far as the others can replace them.
    pub fn prefer<T>(&self, items: &mut Vec<T>, tolerated: Rank, node_of: impl Fn(&T) -> &str) {
        let cutoff = self.last_choices.cutoff(items.iter().map(&node_of)).max(tolerated);
        items.retain(|item| self.last_choices.rank(node_of(item)) <= cutoff);
    }

    /// Returns whether this node routes around `node`.
    pub fn contains(&self, node: &str) -> bool {
        self.unreachable.contains(node)
    }

    /// Returns whether no node is suspected.
    pub fn is_empty(&self) -> bool {
        self.unreachable.is_empty()
    }

    /// Returns the names in order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.unreachable.iter().map(String::as_str)
    }

    /// Returns the names that `other` lacks, in order.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        self.unreachable.difference(&other.unreachable).map(String::as_str)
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
        Self { unreachable: Arc::new(nodes.into_iter().map(Into::into).collect()), last_choices: Arc::default() }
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
