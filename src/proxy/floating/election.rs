//! Elects the holder of one floating address from the ARP packets on its link. Pure. It works like VRRP, except that
//! the gratuitous ARP itself is the advertisement.
//!
//! ```text
//!   Listening ── timeout ──▶ Probing ── no response ──▶ Holding
//!       ▲◀── a holder or a conflict ──┘                    │
//!       └─────────── a holder of higher priority ──────────┘
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

/// An Ethernet hardware address.
pub type MacAddress = [u8; 6];

const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(300);
const HOLDER_TIMEOUT: Duration = Duration::from_millis(1000);
const PROBES: u8 = 2;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before probing again for an address that a machine outside the cluster uses.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_KNOWN_MEMBERS: usize = 1024;

/// This machine's role in the election for a floating address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionPhase {
    /// Waits until the holder's announcements stop.
    Listening,
    /// Checks that no other machine uses the address. Holds the number of ARP probes sent.
    Probing(u8),
    /// Announces the address and responds to ARP requests for it.
    Holding,
}

/// The state machine that decides whether this machine holds one floating address.
pub struct Election {
    local_mac: MacAddress,
    /// This machine's priority. A higher priority preempts the holder; an equal one does not. Never 0, which announces
    /// that a holder releases the address.
    pub priority: u8,
    /// Identifies where this machine would send the address's traffic; 0 when that must not be compared.
    pub backends_digest: u64,
    /// A random delay, so that machines do not all probe at once and addresses spread over them.
    skew: Duration,
    /// This machine's current role in the election.
    pub phase: ElectionPhase,
    /// The time at which `advance` must be called next.
    pub deadline: Instant,
    /// The machines that have sent announcements of this cluster.
    members: BTreeSet<MacAddress>,
    /// The hardware address of a machine outside the cluster that uses the address.
    pub conflict: Option<MacAddress>,
}

impl Election {
    /// Starts an election in the listening phase. `own` is this machine's hardware address.
    pub fn new(own: MacAddress, priority: u8, skew_ms: u8, now: Instant) -> Self {
        let skew = Duration::from_millis(skew_ms.into());
        Self {
            local_mac: own,
            priority,
            backends_digest: 0,
            skew,
            phase: ElectionPhase::Listening,
            deadline: now + HOLDER_TIMEOUT + skew,
            members: [own].into(),
            conflict: None,
        }
    }

    /// Returns to the listening phase and restarts the holder timeout.
    pub fn listen(&mut self, now: Instant) {
        (self.phase, self.deadline) = (ElectionPhase::Listening, now + HOLDER_TIMEOUT + self.skew);
    }

    /// Returns the priority with which a holder's announcement counts. Moving an address breaks its connections, so a
    /// holder that sends the traffic where this machine would keeps it, even when it has lost its `hactl run` or the
    /// masters.
    pub fn effective_priority(&self, announced: u8, backends_digest: u64) -> u8 {
        let is_equivalent = backends_digest != 0 && backends_digest == self.backends_digest;
        if is_equivalent && announced != 0 && self.phase != ElectionPhase::Holding {
            announced.max(self.priority)
        } else {
            announced
        }
    }

    /// Handles an ARP packet whose sender claims the address. `priority` is set if it is an announcement of this
    /// cluster.
    pub fn handle_claim(&mut self, from: MacAddress, priority: Option<u8>, now: Instant) {
        if priority.is_some() && self.members.len() < MAX_KNOWN_MEMBERS {
            self.members.insert(from);
            self.conflict = None;
        }
        match (priority, self.phase) {
            (None, _) if self.members.contains(&from) => {}
            (None, _) => {
                (self.conflict, self.phase, self.deadline) =
                    (Some(from), ElectionPhase::Listening, now + CONFLICT_RETRY_DELAY + self.skew)
            }
            (Some(0), ElectionPhase::Listening) => self.deadline = now + self.skew,
            (Some(theirs), ElectionPhase::Holding) if (theirs, from) <= (self.priority, self.local_mac) => {}
            (Some(theirs), _) if theirs >= self.priority => self.listen(now),
            // The holder has a lower priority, perhaps because its last pod is terminating, so take over soon.
            (Some(_), ElectionPhase::Listening) => self.deadline = self.deadline.min(now + self.skew),
            (Some(_), _) => {}
        }
    }

    /// Moves to the next phase at the deadline. The caller then sends a probe or, in the holding phase, an
    /// announcement.
    pub fn advance(&mut self, now: Instant) {
        (self.phase, self.deadline) = match self.phase {
            ElectionPhase::Listening => (ElectionPhase::Probing(1), now + PROBE_INTERVAL),
            ElectionPhase::Probing(sent) if sent < PROBES => (ElectionPhase::Probing(sent + 1), now + PROBE_INTERVAL),
            ElectionPhase::Probing(_) | ElectionPhase::Holding => {
                self.conflict = None;
                (ElectionPhase::Holding, now + ANNOUNCE_INTERVAL)
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates two seconds on one link, and returns the machines that then hold the address.
    fn holders(all: &mut [Election], now: &mut Instant, stranger: bool) -> Vec<u8> {
        *now += Duration::from_secs(2);
        while let Some(next) = all.iter_mut().min_by_key(|one| one.deadline).filter(|one| one.deadline <= *now) {
            let at = next.deadline;
            next.advance(at);
            let from = next.local_mac;
            let priority = next.priority;
            match next.phase {
                ElectionPhase::Holding => all.iter_mut().for_each(|one| one.handle_claim(from, Some(priority), at)),
                _ if stranger => next.handle_claim([9; 6], None, at),
                _ => {}
            }
        }
        all.iter().filter(|one| one.phase == ElectionPhase::Holding).map(|one| one.local_mac[0]).collect()
    }

    #[test]
    fn there_is_one_holder_after_a_partition_its_healing_and_a_priority_drop() {
        let now = &mut Instant::now();
        let mut all = [1, 2, 3].map(|id| Election::new([id; 6], 2, 252 + id, *now));
        assert_eq!(holders(&mut all, now, false), [1]);
        assert_eq!(holders(&mut all[1..], now, false), [2]);
        assert_eq!(holders(&mut all, now, false), [2]);
        all[1].priority = 1;
        assert_eq!(holders(&mut all, now, false), [1]);
        all[1].priority = 2;
        assert_eq!(holders(&mut all, now, false), [1]);
    }

    #[test]
    fn a_holder_with_a_lower_priority_keeps_the_address_until_its_backends_are_outdated() {
        let now = Instant::now();
        for (announced, digest, takes_over) in [(3, 7, false), (3, 8, true), (3, 0, true), (0, 7, true), (6, 8, false)]
        {
            let mut other = Election { backends_digest: 7, ..Election::new([1; 6], 6, 10, now) };
            other.handle_claim([2; 6], Some(other.effective_priority(announced, digest)), now);
            assert_eq!(other.deadline == now + other.skew, takes_over, "priority {announced}, digest {digest}");
        }
    }

    #[test]
    fn a_higher_priority_preempts_without_waiting_for_the_timeout() {
        let now = Instant::now();
        let mut better = Election::new([1; 6], 2, 10, now);
        better.handle_claim([2; 6], Some(1), now);
        assert_eq!(better.deadline, now + better.skew);
    }

    #[test]
    fn an_address_is_not_taken_while_a_foreign_machine_uses_it() {
        let now = &mut Instant::now();
        let mut all = [Election::new([1; 6], 1, 0, *now)];
        assert!((0..9).all(|_| holders(&mut all, now, true).is_empty()) && all[0].conflict.is_some());
        assert!((0..9).any(|_| holders(&mut all, now, false) == [1]) && all[0].conflict.is_none());
    }
}
