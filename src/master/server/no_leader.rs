//! Builds the message shown while there is no leader: when each master was last seen, and what to do. It tells the user
//! which machine to check.

use std::time::Duration;

use consensus::RaftMemberHandle;
use replica::Leadership;
use rpc::peer::PeerPool;

use crate::config::Config;

/// A master counts as alive if a message from it arrived within this time. Heartbeats and votes arrive several times a
/// second.
const LIVENESS_THRESHOLD: Duration = Duration::from_secs(2);

/// Another voting master and the time since its last message.
struct VoterContact {
    name: String,
    last_contact: Option<Duration>,
}

impl VoterContact {
    fn is_alive(&self) -> bool {
        self.last_contact.is_some_and(|ago| ago < LIVENESS_THRESHOLD)
    }
}

/// Explains why there is no leader and what to do. Returns an empty string while a leader is reachable.
pub fn no_leader_message(
    config: &Config,
    leadership: &Leadership,
    consensus: &RaftMemberHandle,
    peers: &PeerPool,
) -> String {
    // A leader without a quorum still names itself, and it calls its own address to detect duplicates.
    let led = leadership
        .leader
        .filter(|id| *id != config.member_id)
        .and_then(|id| peers.since_last_contact(id))
        .is_some_and(|ago| ago < LIVENESS_THRESHOLD);
    if leadership.leading.is_some() || led {
        return String::new();
    }
    let voters = consensus.members().into_iter().filter(|known| known.voter);
    let others = voters.filter(|known| known.member.id != config.member_id);
    let others = others
        .map(|known| VoterContact { last_contact: peers.since_last_contact(known.member.id), name: known.member.name });
    let has_lost_data = consensus.health().rolled_back.is_some();
    describe(&config.name, has_lost_data, &others.collect::<Vec<_>>())
}

/// `has_lost_data` says that the master `own` is damaged or was rolled back.
fn describe(own: &str, has_lost_data: bool, others: &[VoterContact]) -> String {
    let all = others.len() + 1;
    let needed = all / 2 + 1;
    let living = 1 + others.iter().filter(|other| other.is_alive()).count();
    let seen: Vec<String> = others
        .iter()
        .map(|other| match other.last_contact {
            _ if other.is_alive() => format!("{} just now", other.name),
            Some(ago) => format!("{} {} s ago", other.name, ago.as_secs()),
            None => format!("{} not since it started", other.name),
        })
        .collect();
    let received = if seen.is_empty() { String::new() } else { format!("{own} last heard {}; ", seen.join(", ")) };
    if has_lost_data {
        return format!(
            "{received}{own} has lost data and does not vote: run `hactl cluster status` on a master to see what to do"
        );
    }
    if living >= needed {
        return format!("{received}an election is in progress, which usually takes a second: try again");
    }
    format!(
        "{received}{needed} of {all} masters are needed: start the missing ones, or open their peer port; `hactl cluster status` \
         names them and says what to do"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_names_the_last_contact_and_the_remedy() {
        let other = |name: &str, received: Option<u64>| VoterContact {
            name: name.into(),
            last_contact: received.map(Duration::from_secs),
        };
        let lost = describe("a", false, &[other("b", Some(14)), other("c", None)]);
        assert!(
            lost.starts_with("a last heard b 14 s ago, c not since it started; 2 of 3 masters are needed: start"),
            "{lost}"
        );
        let election = describe("a", false, &[other("b", Some(0)), other("c", Some(60))]);
        assert!(election.starts_with("a last heard b just now, c 60 s ago; an election is in progress"), "{election}");
        assert!(describe("a", false, &[]).starts_with("an election"), "one alone");
        let damaged = describe("a", true, &[other("b", Some(0)), other("c", Some(0))]);
        assert!(damaged.contains("`hactl cluster status`") && !damaged.contains("election"), "{damaged}");
    }
}
