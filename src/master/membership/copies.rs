//! Compares the copies of the cluster's data that the masters hold: whether they can continue by themselves, and which
//! is the best one to recover from if they cannot. Pure.

use rpc::pb;

/// Returns whether `running` of the `voters` elect a leader and lose no write, if `intact` of them have lost nothing.
/// The others first catch up, for which consensus needs intact witnesses from half of the voters.
pub fn can_continue(voters: usize, running: usize, intact: usize) -> bool {
    running > voters / 2 && intact >= voters.div_ceil(2)
}

/// Orders copies by their last entry, as Raft orders the logs of candidates. Among equals, an intact one is better.
pub fn rank(copy: &pb::StoredCopy) -> impl Ord + use<> {
    (copy.term, copy.index, copy.intact)
}

/// Returns the master whose copy has the highest [`rank`], and among those the first by name.
pub fn best<'a>(copies: impl Iterator<Item = (&'a str, &'a pb::StoredCopy)>) -> Option<(&'a str, &'a pb::StoredCopy)> {
    copies.max_by_key(|(name, copy)| (rank(copy), std::cmp::Reverse(*name)))
}

/// Returns the command that continues the cluster from `copy`, to be run on its machine.
pub fn recover_command(copy: &pb::StoredCopy) -> String {
    format!("hactl cluster recover --from-this-member --data-dir {}", copy.data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_continues_with_a_majority_that_is_intact_or_can_catch_up() {
        for (voters, running, intact, expected) in [
            (1, 1, 1, true),
            (1, 1, 0, false),
            (2, 1, 1, false),
            (2, 2, 1, true),
            (3, 2, 2, true),
            (3, 2, 1, false),
            (3, 3, 1, false),
            (5, 5, 2, false),
            (5, 3, 3, true),
        ] {
            assert_eq!(can_continue(voters, running, intact), expected, "{intact} of {running} of {voters}");
        }
    }
}
