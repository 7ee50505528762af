//! Decides whose word about another machine counts. A join token makes any number of nodes, so their number proves
//! nothing. But its holder can make neither a master's node, nor one that is older than the cluster's own.
//!
//! A node without [`JOIN_TOKEN_LABEL`] is *independent*. The *senior witness* is a healthy independent node, or else
//! the oldest healthy one.
//!
//! **Invariant:** nodes with that label confirm nothing against the senior witness.

use std::collections::{BTreeMap, BTreeSet};

use state::resource::NODES;
use state::{Record, Revision, State};

use super::verdict::{Health, Verdict};
use crate::node::JOIN_TOKEN_LABEL;

/// How a node has joined.
#[derive(Debug)]
struct Origin {
    /// The ID of its join token, or `None` if it is independent.
    token: Option<String>,
    joined: Revision,
}

impl Origin {
    fn of(node: &Record) -> Self {
        let mut token = node.header.labels.get(JOIN_TOKEN_LABEL).map(str::to_owned);
        if state::mutants::is_chosen("any-node-is-a-witness") {
            token = None;
        }
        Self { token, joined: node.created }
    }

    /// Returns the node's place in the order of seniority. The lowest is the most senior.
    fn rank(&self) -> Revision {
        if self.token.is_some() { self.joined } else { 0 }
    }
}

fn is_healthy(node: &Record) -> bool {
    Verdict::of(node).health == Health::Healthy
}

/// Returns the revision at which the senior witness against the Node `name` joined, which is 0 for an independent one,
/// or `None` if no other node is healthy. Reads the headers of all Nodes.
pub(crate) fn witnessed_since(state: &State, name: &str) -> Option<Revision> {
    let others = state.list(NODES, None).filter(|(key, node)| key.name != name && is_healthy(node));
    others.map(|(_, node)| Origin::of(node).rank()).min()
}

/// Returns whether a Node is independent, or has joined before `revision`.
pub(crate) fn is_senior_to(node: &Record, revision: Revision) -> bool {
    Origin::of(node).rank() < revision
}

/// The origins of all nodes.
#[derive(Debug, Default)]
pub(super) struct Witnesses {
    origins: BTreeMap<String, Origin>,
    /// The number of `origins` that have a token.
    with_token: usize,
    /// The ranks and names of the healthy nodes.
    healthy: BTreeSet<(Revision, String)>,
    /// The names of the healthy nodes of each token that has any.
    healthy_by_token: BTreeMap<String, BTreeSet<String>>,
}

impl Witnesses {
    /// Takes note of a Node that has changed, or with `None` of its deletion.
    pub(super) fn sync(&mut self, name: &str, node: Option<&Record>) {
        self.remove(name);
        let Some(node) = node else { return };

        let origin = Origin::of(node);
        if is_healthy(node) {
            self.healthy.insert((origin.rank(), name.to_owned()));
            if let Some(token) = &origin.token {
                self.healthy_by_token.entry(token.clone()).or_default().insert(name.to_owned());
            }
        }
        self.with_token += usize::from(origin.token.is_some());
        self.origins.insert(name.to_owned(), origin);
    }

    fn remove(&mut self, name: &str) {
        let Some(origin) = self.origins.remove(name) else { return };
        self.healthy.remove(&(origin.rank(), name.to_owned()));

        let Some(token) = origin.token else { return };
        self.with_token -= 1;
        let Some(names) = self.healthy_by_token.get_mut(&token) else { return };
        names.remove(name);
        if names.is_empty() {
            self.healthy_by_token.remove(&token);
        }
    }

    /// Returns the senior witness among the nodes that are not `late`. Returns `None` if all nodes count alike, because
    /// all are independent or none is left.
    pub(super) fn senior(&self, late: &BTreeSet<&str>) -> Option<&str> {
        if self.with_token == 0 {
            return None;
        }
        self.healthy.iter().map(|(_, name)| name.as_str()).find(|name| !late.contains(name))
    }

    /// Returns whether the node `name` exists and is independent.
    pub(super) fn is_independent(&self, name: &str) -> bool {
        self.origins.get(name).is_some_and(|origin| origin.token.is_none())
    }

    /// Returns whether the nodes `names` together confirm a fault of the node `accused`. `was_probed` tells whether
    /// the accused has itself lost one of them that it had reached.
    pub(super) fn confirm(&self, accused: &str, names: &[&str], was_probed: impl Fn(&str) -> bool) -> bool {
        let Some(own) = self.origins.get(accused) else { return false };
        if names.iter().any(|name| self.is_independent(name)) {
            return true;
        }

        // A late node stays the senior witness, or each restart of its hactl would give that part to the next one.
        let senior = self.healthy.iter().find(|(_, name)| name != accused);
        if senior.is_some_and(|(_, name)| !names.contains(&name.as_str())) {
            return false;
        }

        let origins = Vec::from_iter(names.iter().filter_map(|name| self.origins.get(*name)));
        let tokens = BTreeSet::from_iter(origins.iter().filter_map(|origin| origin.token.as_deref()));
        if tokens.len() < 2 && self.has_other_token(accused, &tokens) {
            return false;
        }

        origins.iter().any(|origin| origin.joined < own.joined) || names.iter().copied().any(was_probed)
    }

    /// Returns whether a healthy node other than `accused` has joined with none of these tokens.
    fn has_other_token(&self, accused: &str, tokens: &BTreeSet<&str>) -> bool {
        let others = self.healthy_by_token.iter().filter(|(token, _)| !tokens.contains(token.as_str()));
        others.flat_map(|(_, names)| names).any(|name| name != accused)
    }
}
