//! Decides when this master restarts to retry an object whose quarantine has ended.
//!
//! The waiting master with the lowest ID goes first. It is then made the leader, because only a leader runs the
//! controllers. If it crashes again, the others learn of that while they still avoid the object.
//!
//! **Invariant:** a master takes its turn only after the others have formed a quorum without it for [`QUIET_TIME`],
//! during which none has restarted. A single master does not wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consensus::RaftMemberHandle;
use futures::future::join_all;
use jiff::Timestamp;
use objects::quarantine::LEDGER;
use rpc::pb;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::peers::members::Members;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which the previous master must have survived the object.
const QUIET_TIME: Duration = Duration::from_secs(30);

/// Waits for this master's turn.
#[derive(Clone)]
pub(crate) struct Retrier {
    pub consensus: Arc<RaftMemberHandle>,
    pub members: Members,
    /// Cancelled when the turn has come.
    pub restart: CancellationToken,
}

impl Retrier {
    /// Runs until the future is dropped.
    pub async fn run(self) {
        let mut queue = Queue::default();
        loop {
            sleep(POLL_INTERVAL).await;
            if !is_due() {
                queue = Queue::default();
                LEDGER.lock().awaits_retry = false;
                continue;
            }

            let view = self.observe().await;
            // The responses may have reported another crash.
            if !is_due() {
                continue;
            }
            // A master that cannot take its turn must not hold up the others.
            LEDGER.lock().awaits_retry = view.survives_crash();

            match queue.advance(view, Instant::now()) {
                Step::Wait => {}
                Step::HandOver(member) => {
                    if let Err(error) = self.consensus.transfer_leader(member).await {
                        tracing::warn!(%error, member, "failed to transfer leadership to the master that retries");
                    }
                }
                Step::Restart => self.restart.cancel(),
            }
        }
    }

    async fn observe(&self) -> View {
        let own_id = self.members.own_id();
        let voters = self.consensus.members().into_iter().filter(|known| known.voter);
        let voters = Vec::from_iter(voters.map(|known| known.member.id));
        let members = self.members.cached();
        let mut requests = Vec::new();
        for member in &members {
            requests.push(self.members.status(member));
        }

        let mut view = View { own_id, voters, leader: None, peers: BTreeMap::new() };
        for status in join_all(requests).await.into_iter().flatten() {
            if status.role == "leader" {
                view.leader = Some(status.id);
            }
            if status.id != own_id {
                view.peers.insert(status.id, Peer::of(&status));
            }
        }
        view
    }
}

fn is_due() -> bool {
    LEDGER.lock().needs_restart(Timestamp::now().as_second())
}

/// Another master that responds.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Peer {
    incarnation: u64,
    stores_writes: bool,
    is_waiting: bool,
}

impl Peer {
    fn of(status: &pb::MemberStatusResponse) -> Self {
        let is_active = matches!(status.role.as_str(), "leader" | "follower");
        let is_full = status.disk.as_ref().is_some_and(|disk| disk.full);
        let stores_writes = is_active && !is_full && !status.stores_no_writes;
        Self { incarnation: status.incarnation, stores_writes, is_waiting: status.awaits_retry }
    }
}

/// The masters as this one sees them, by member ID.
#[derive(Clone, PartialEq, Eq)]
struct View {
    own_id: u64,
    voters: Vec<u64>,
    leader: Option<u64>,
    peers: BTreeMap<u64, Peer>,
}

impl View {
    fn survives_crash(&self) -> bool {
        let voters = self.voters.iter().filter_map(|id| self.peers.get(id));
        voters.filter(|peer| peer.stores_writes).count() > self.voters.len() / 2
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Wait,
    /// Transfer leadership to this member, which has just taken its turn.
    HandOver(u64),
    Restart,
}

/// What a master remembers while it waits.
#[derive(Default)]
struct Queue {
    /// The last view, and since when it has been the same.
    quiet: Option<(View, Instant)>,
    /// The incarnation in which each member was seen waiting.
    waiting: BTreeMap<u64, u64>,
}

impl Queue {
    fn advance(&mut self, view: View, now: Instant) -> Step {
        if view.voters == [view.own_id] {
            return Step::Restart;
        }
        let since = match &self.quiet {
            Some((last, since)) if *last == view => *since,
            _ => now,
        };
        self.quiet = Some((view.clone(), since));

        for (id, peer) in &view.peers {
            let has_restarted = self.waiting.get(id).is_some_and(|before| *before != peer.incarnation);
            if peer.is_waiting {
                self.waiting.insert(*id, peer.incarnation);
            } else if has_restarted && peer.stores_writes && view.leader == Some(view.own_id) && view.survives_crash() {
                self.waiting.remove(id);
                return Step::HandOver(*id);
            }
        }

        let is_first = !view.peers.range(..view.own_id).any(|(_, peer)| peer.is_waiting);
        if is_first && view.survives_crash() && now - since >= QUIET_TIME { Step::Restart } else { Step::Wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a view with one voter per letter: this master as a follower (`*`) or as the leader (`L`), or one that
    /// is `h`ealthy, `w`aiting, `r`estarted, `s`ick or `d`own.
    fn view(masters: &str) -> View {
        let mut view = View { own_id: 0, voters: Vec::new(), leader: None, peers: BTreeMap::new() };
        for (id, letter) in (1_u64..).zip(masters.chars()) {
            view.voters.push(id);
            if matches!(letter, '*' | 'L') {
                view.own_id = id;
                view.leader = (letter == 'L').then_some(id);
            } else if letter != 'd' {
                let incarnation = u64::from(letter == 'r');
                view.peers.insert(id, Peer { incarnation, stores_writes: letter != 's', is_waiting: letter == 'w' });
            }
        }
        view
    }

    /// Returns the last step after a series of views that are [`QUIET_TIME`] apart.
    fn after(views: &[&str]) -> Step {
        let mut queue = Queue::default();
        let mut now = Instant::now();
        let mut step = Step::Wait;
        for masters in views {
            now += QUIET_TIME;
            step = queue.advance(view(masters), now);
        }
        step
    }

    #[test]
    fn a_master_retries_only_if_the_quorum_survives_its_crash() {
        for masters in ["L", "*hh", "*hhh", "*hhhd"] {
            assert_eq!(after(&[masters; 2]), Step::Restart, "{masters}");
        }
        for masters in ["*h", "*hd", "*hs", "*hhd", "*hhsd"] {
            assert_eq!(after(&[masters; 2]), Step::Wait, "{masters}");
        }
    }

    #[test]
    fn masters_retry_one_at_a_time() {
        assert_eq!(after(&["*ww", "*ww"]), Step::Restart);
        assert_eq!(after(&["w*w", "w*w"]), Step::Wait);
        assert_eq!(after(&["w*www", "d*www"]), Step::Wait);
        assert_eq!(after(&["*hh", "*hr"]), Step::Wait);
        assert_eq!(after(&["w*w", "r*w"]), Step::Wait);
        assert_eq!(after(&["w*w", "r*w", "r*w"]), Step::Restart);
    }

    #[test]
    fn the_first_master_to_retry_is_offered_the_leadership_once() {
        assert_eq!(after(&["wLw", "dLw", "rLw"]), Step::HandOver(1));
        assert_eq!(after(&["wLw", "rLd"]), Step::Wait);
        assert_eq!(after(&["wLw", "rLw", "rLw"]), Step::Restart);
    }
}
