//! Who holds one address, from what is heard on its link. Pure. As in VRRP, but that the advertisement is the gratuitous ARP itself.
//!
//! ```text
//!   Listening ── silence ──▶ Probing ── nobody answers ──▶ Holding
//!       ▲◀── a holder, or a stranger ──┘                      │
//!       └──────────────── a better holder ────────────────────┘
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

pub type Hardware = [u8; 6];

const ANNOUNCE_EVERY: Duration = Duration::from_millis(300);
const SILENCE_MAX: Duration = Duration::from_millis(1000);
const PROBES: u8 = 2;
const PROBE_EVERY: Duration = Duration::from_millis(100);
/// A stranger is asked again after this.
const STRANGER_PAUSE: Duration = Duration::from_secs(5);
const FELLOWS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Listening,
    /// So many probes were sent.
    Probing(u8),
    Holding,
}

pub struct Election {
    own: Hardware,
    /// A machine of a higher one takes the address away; among equals it stays where it is. Never 0, which says farewell.
    pub priority: u8,
    /// Identifies where this machine would send the address's traffic; 0 when that must not be compared.
    pub backends_digest: u64,
    /// So that not all try at once, and addresses spread over machines.
    skew: Duration,
    pub phase: Phase,
    pub due: Instant,
    /// Those that have announced as one of us.
    fellows: BTreeSet<Hardware>,
    pub stranger: Option<Hardware>,
}

impl Election {
    pub fn new(own: Hardware, priority: u8, skew_ms: u8, now: Instant) -> Self {
        let skew = Duration::from_millis(skew_ms.into());
        Self {
            own,
            priority,
            backends_digest: 0,
            skew,
            phase: Phase::Listening,
            due: now + SILENCE_MAX + skew,
            fellows: [own].into(),
            stranger: None,
        }
    }

    pub fn listen(&mut self, now: Instant) {
        (self.phase, self.due) = (Phase::Listening, now + SILENCE_MAX + self.skew);
    }

    /// Returns the priority with which a holder's announcement counts. Moving an address breaks its connections, so a holder that
    /// sends the traffic where this machine would keeps it, even when it has lost its `hactl run` or the masters.
    pub fn effective_priority(&self, announced: u8, backends_digest: u64) -> u8 {
        let is_equivalent = backends_digest != 0 && backends_digest == self.backends_digest;
        if is_equivalent && announced != 0 && self.phase != Phase::Holding {
            announced.max(self.priority)
        } else {
            announced
        }
    }

    /// Somebody speaks as the address; with a priority, in an announcement of ours.
    pub fn heard(&mut self, from: Hardware, priority: Option<u8>, now: Instant) {
        if priority.is_some() && self.fellows.len() < FELLOWS_MAX {
            self.fellows.insert(from);
            self.stranger = None;
        }
        match (priority, self.phase) {
            (None, _) if self.fellows.contains(&from) => {}
            (None, _) => {
                (self.stranger, self.phase, self.due) = (Some(from), Phase::Listening, now + STRANGER_PAUSE + self.skew)
            }
            (Some(0), Phase::Listening) => self.due = now + self.skew,
            (Some(theirs), Phase::Holding) if (theirs, from) <= (self.priority, self.own) => {}
            (Some(theirs), _) if theirs >= self.priority => self.listen(now),
            // Its last pod may be ending.
            (Some(_), Phase::Listening) => self.due = self.due.min(now + self.skew),
            (Some(_), _) => {}
        }
    }

    /// When it is due. Then a probe is sent or, where it holds, an announcement.
    pub fn advance(&mut self, now: Instant) {
        (self.phase, self.due) = match self.phase {
            Phase::Listening => (Phase::Probing(1), now + PROBE_EVERY),
            Phase::Probing(sent) if sent < PROBES => (Phase::Probing(sent + 1), now + PROBE_EVERY),
            Phase::Probing(_) | Phase::Holding => {
                self.stranger = None;
                (Phase::Holding, now + ANNOUNCE_EVERY)
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets two seconds pass on one link; who holds then.
    fn holders(all: &mut [Election], now: &mut Instant, stranger: bool) -> Vec<u8> {
        *now += Duration::from_secs(2);
        while let Some(next) = all.iter_mut().min_by_key(|one| one.due).filter(|one| one.due <= *now) {
            let at = next.due;
            next.advance(at);
            let (from, priority) = (next.own, next.priority);
            match next.phase {
                Phase::Holding => all.iter_mut().for_each(|one| one.heard(from, Some(priority), at)),
                _ if stranger => next.heard([9; 6], None, at),
                _ => {}
            }
        }
        all.iter().filter(|one| one.phase == Phase::Holding).map(|one| one.own[0]).collect()
    }

    #[test]
    fn one_holds_through_a_split_its_healing_and_a_loss_of_priority() {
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
            other.heard([2; 6], Some(other.effective_priority(announced, digest)), now);
            assert_eq!(other.due == now + other.skew, takes_over, "priority {announced}, digest {digest}");
        }
    }

    #[test]
    fn a_better_machine_waits_for_no_silence() {
        let now = Instant::now();
        let mut better = Election::new([1; 6], 2, 10, now);
        better.heard([2; 6], Some(1), now);
        assert_eq!(better.due, now + better.skew);
    }

    #[test]
    fn the_address_of_a_stranger_is_left_alone_while_he_is_there() {
        let now = &mut Instant::now();
        let mut all = [Election::new([1; 6], 1, 0, *now)];
        assert!((0..9).all(|_| holders(&mut all, now, true).is_empty()) && all[0].stranger.is_some());
        assert!((0..9).any(|_| holders(&mut all, now, false) == [1]) && all[0].stranger.is_none());
    }
}
