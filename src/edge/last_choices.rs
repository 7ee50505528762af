//! The nodes that respond, but get new connections only if the others cannot take them. The edge and the node's rules
//! choose by the same rule.

use std::collections::BTreeMap;

/// How a node ranks for new connections, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Rank {
    /// Nothing is known against the node.
    Healthy = 0,
    /// The node works, but has failed repeatedly in the last minutes.
    Unsteady = 1,
    /// The node has failed again, and has only just recovered.
    Probation = 2,
    /// The path to the node loses many packets.
    Lossy = 3,
    /// The path to the node loses all full-sized packets.
    BlackHole = 4,
}

/// The ranks of the nodes that are not [`Rank::Healthy`], by name.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LastChoices {
    #[prost(btree_map = "string, int32", tag = "1")]
    ranks: BTreeMap<String, i32>,
}

impl LastChoices {
    /// Lowers the rank of `node` to `rank`, unless it is worse already.
    pub fn demote(&mut self, node: &str, rank: Rank) {
        if rank > self.rank(node) {
            self.ranks.insert(node.to_owned(), rank.into());
        }
    }

    /// Returns the rank of `node`. One that only another version knows counts as healthy.
    pub fn rank(&self, node: &str) -> Rank {
        self.ranks.get(node).and_then(|rank| Rank::try_from(*rank).ok()).unwrap_or(Rank::Healthy)
    }

    /// Returns the nodes whose paths lose packets.
    pub fn impaired(&self) -> impl Iterator<Item = &str> {
        self.ranks.keys().map(String::as_str).filter(move |node| self.rank(node) >= Rank::Lossy)
    }

    /// Returns the nodes that have another rank in `other`, some of them twice.
    pub fn changes<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let nodes = self.ranks.keys().chain(other.ranks.keys()).map(String::as_str);
        nodes.filter(move |node| self.rank(node) != other.rank(node))
    }

    /// Returns the worst rank that gets connections, given the node of each endpoint. At least one endpoint has that
    /// rank or a better one.
    ///
    /// A node stays unsteady for minutes, so it is left out only if two endpoints remain, and at least half.
    pub fn cutoff<'a>(&self, nodes: impl Iterator<Item = &'a str>) -> Rank {
        if self.ranks.is_empty() {
            return Rank::Healthy;
        }

        let ranks = Vec::from_iter(nodes.map(|node| self.rank(node)));
        let healthy = ranks.iter().filter(|rank| **rank == Rank::Healthy).count();
        if healthy >= 2 && 2 * healthy >= ranks.len() {
            return Rank::Healthy;
        }
        ranks.into_iter().min().map_or(Rank::Healthy, |best| best.max(Rank::Unsteady))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_last_choice_is_left_out_only_if_others_can_take_its_share() {
        let mut choices = LastChoices::default();
        choices.demote("u", Rank::Unsteady);
        choices.demote("p", Rank::Probation);
        choices.demote("b", Rank::BlackHole);
        choices.demote("b", Rank::Unsteady);
        for (nodes, expected) in
            [("h h u", "hh"), ("h u", "hu"), ("h h u u u", "hhuuu"), ("h p b", "h"), ("p b", "p"), ("b b", "bb")]
        {
            let cutoff = choices.cutoff(nodes.split(' '));
            assert_eq!(String::from_iter(nodes.split(' ').filter(|node| choices.rank(node) <= cutoff)), expected);
        }
    }
}
