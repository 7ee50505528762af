//! Elects the holder of one floating address from the ARP packets on its link. Pure. It works like VRRP, except that
//! the gratuitous ARP itself is the advertisement. For IPv6, neighbour discovery takes the place of ARP.
//!
//! ```text
//!   Listening ── timeout ──▶ Probing ── no response ──▶ Holding
//!       ▲◀── a holder or a conflict ──┘                    │
//!       └──────────────── a better holder ─────────────────┘
//! ```
//! A machine that is cut off cannot know whether it is the only survivor, so it holds the address too. A holder that
//! receives no traffic at all, or was stalled, therefore becomes *tentative*: its announcements change no ARP cache,
//! and it yields to a holder that is not tentative. Clients then do not notice its return. A holder that stays
//! tentative is probed like a silent one, because its link may work in only one direction.
//!
//! A candidate may be cut off from the holder alone. A third machine that hears both *confirms* the holder, like an
//! indirect probe of SWIM, so that the address does not get two holders.

use std::collections::BTreeSet;
use std::time::Duration;

use rpc::link::Standing;
use tokio::time::Instant;

use super::Candidate;

/// An Ethernet hardware address.
pub type MacAddress = [u8; 6];

/// The interval between announcements while there are few addresses.
pub const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between announcements with many addresses.
pub const MAX_INTERVAL: Duration = Duration::from_millis(300);
/// How often a holder needs [`Election::observe_traffic`].
pub const TRAFFIC_INTERVAL: Duration = Duration::from_millis(200);

/// Limits the rate of the announcements that respond to probes and to other holders.
const MIN_ANNOUNCEMENT_GAP: Duration = Duration::from_millis(10);
/// A holder is replaced after this many missed announcements in a row, if it also ignores all probes.
const MISSED_ANNOUNCEMENTS: u32 = 4;
const PROBES: u32 = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_SKEW: Duration = Duration::from_millis(50);
/// A machine that misses its deadline by this much may have been replaced.
const STALL_LIMIT: Duration = Duration::from_millis(250);
/// A holder becomes tentative after this long without traffic. It still serves the address, so an idle link, or a
/// driver that updates its counters rarely, does no harm.
const SILENCE_LIMIT: Duration = Duration::from_millis(500);
/// Long enough to receive an announcement of any other holder.
const TENTATIVE_PERIOD: Duration = Duration::from_millis(400);
/// A holder counts as new for this long. If it took the address because it was cut off, it is tentative by then.
const NEW_HOLDER_PERIOD: Duration = Duration::from_secs(2);
/// A machine that was away does not preempt for this long, because its priority may be outdated.
const RETURN_DELAY: Duration = Duration::from_secs(3);
/// A machine whose priority has risen does not preempt for this long, because the holder's often rises too.
const PROMOTION_DELAY: Duration = Duration::from_secs(1);
/// A machine that has started, or whose standing has improved, leaves a faulty holder alone for this long, because
/// machines that share a fault do not notice its start or its end at the same time.
const RECOVERY_DELAY: Duration = Duration::from_secs(30);
/// A sound machine replaces a holder that has been faulty for this long.
const SOUND_TAKEOVER_DELAY: Duration = Duration::from_secs(3);
/// A last choice waits longer, because it may be about to find the same fault on its own paths.
const LAST_CHOICE_TAKEOVER_DELAY: Duration = Duration::from_secs(45);
/// Delay before probing again for an address that a machine outside the cluster uses.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_KNOWN_MEMBERS: usize = 1024;

/// A holder's claim to the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The holder's entry in the election. The priority 0 releases the address.
    pub candidate: Candidate,
    /// The longest time until the next announcement, from [`MIN_INTERVAL`] to [`MAX_INTERVAL`].
    pub interval: Duration,
    /// Whether the holder may have been replaced without noticing.
    pub is_tentative: bool,
    /// Whether the holder has only just taken the address, so that an equal one has more connections to lose.
    pub is_new: bool,
}

/// What the machines of an election broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// The sender holds the address.
    Announcement(Announcement),
    /// Asks whether the address is in use. With the sender's priority, it also makes other candidates wait.
    Probe(Option<u8>),
    /// Responds to a probe in place of the holder, which the sender has just heard.
    Confirmation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waits until the holder's announcements stop.
    Listening,
    /// Checks that no other machine uses the address. Holds the number of ARP probes sent.
    Probing(u32),
    /// Announces the address and responds to ARP requests for it.
    Holding,
}

/// The state machine that decides whether this machine holds one floating address.
pub struct Election {
    local_mac: MacAddress,
    candidate: Candidate,
    /// A random delay, so that machines do not all probe at once and addresses spread over them.
    skew: Duration,
    phase: Phase,
    /// The end of the current step of the phase.
    deadline: Instant,
    /// When to confirm the holder, unless another machine does so first.
    confirms_at: Option<Instant>,
    /// The interval that the last holder stated.
    holder_interval: Duration,
    /// Whether the last announcement of another machine was tentative.
    is_holder_tentative: bool,
    /// Whether that announcement released the address.
    is_released: bool,
    /// The time at which the announcement after that one is overdue.
    hears_holder_until: Instant,
    last_announcement: Instant,
    last_traffic: Instant,
    tentative_until: Instant,
    new_until: Instant,
    preempts_from: Instant,
    /// The time from which a better standing than the holder's counts.
    outranks_from: Instant,
    /// Since when all announcements have had the standing [`Standing::Faulty`].
    holder_faulty_since: Option<Instant>,
    replies_from: Instant,
    /// The other machines that have sent announcements of this cluster.
    members: BTreeSet<MacAddress>,
    /// The machines that have claimed the address without a valid signature, and have not sent one since.
    unsigned_claimants: BTreeSet<MacAddress>,
    /// The hardware address of a machine outside the cluster that uses the address.
    pub conflict: Option<MacAddress>,
}

impl Election {
    /// Starts an election in the listening phase. `random` decides this machine's turn among equal candidates.
    pub fn new(local_mac: MacAddress, candidate: Candidate, random: u16, now: Instant) -> Self {
        let mut election = Self {
            local_mac,
            candidate,
            skew: MAX_SKEW * u32::from(random) / u32::from(u16::MAX),
            phase: Phase::Listening,
            deadline: now,
            confirms_at: None,
            holder_interval: MAX_INTERVAL,
            is_holder_tentative: false,
            is_released: false,
            hears_holder_until: now,
            last_announcement: now,
            last_traffic: now,
            tentative_until: now,
            new_until: now,
            preempts_from: now,
            outranks_from: now + RECOVERY_DELAY,
            holder_faulty_since: None,
            replies_from: now,
            members: BTreeSet::new(),
            unsigned_claimants: BTreeSet::new(),
            conflict: None,
        };
        election.listen(now);
        election
    }

    /// Returns whether this machine holds the address, tentatively or not.
    pub fn is_holding(&self) -> bool {
        self.phase == Phase::Holding
    }

    /// Returns the time at which [`Self::advance`] must be called next.
    pub fn due(&self) -> Instant {
        self.confirms_at.map_or(self.deadline, |at| at.min(self.deadline))
    }

    /// Returns whether to reply to an ARP request for the address. Requests that were queued during a stall get no
    /// reply, because it would divert the client from a new holder.
    pub fn should_reply(&self, now: Instant) -> bool {
        self.is_holding() && self.replies_from <= now && now <= self.deadline + STALL_LIMIT
    }

    /// Updates this machine's entry in the election.
    pub fn set_candidate(&mut self, candidate: Candidate, now: Instant) {
        if candidate.priority > self.candidate.priority {
            self.preempts_from = self.preempts_from.max(now + PROMOTION_DELAY);
        }
        if candidate.standing() > self.candidate.standing() {
            self.outranks_from = now + RECOVERY_DELAY;
        }
        self.candidate = candidate;
    }

    /// Continues to hold the address after an interruption, unless another machine has taken it meanwhile.
    pub fn resume(&mut self, now: Instant) {
        self.phase = Phase::Holding;
        self.deadline = now;
        self.tentative_until = self.tentative_until.max(now + TENTATIVE_PERIOD);
    }

    /// Starts over after this machine was unable to take part.
    pub fn rejoin(&mut self, now: Instant) {
        self.preempts_from = now + RETURN_DELAY;
        self.listen(now);
    }

    /// Records whether the interface has received any frame since the previous call.
    pub fn observe_traffic(&mut self, has_received: bool, now: Instant) {
        if has_received {
            self.last_traffic = now;
        } else if self.last_traffic + SILENCE_LIMIT <= now {
            self.tentative_until = now + TRAFFIC_INTERVAL + TENTATIVE_PERIOD;
        }
    }

    /// Handles an authentic message of another machine, and returns the message to send in response.
    pub fn handle_message(&mut self, from: MacAddress, message: Message, now: Instant) -> Option<Message> {
        self.unsigned_claimants.remove(&from);
        self.accept(from, message, now)
    }

    /// Handles a message without a valid signature, which can do only what ordinary ARP can: ask for the address, or
    /// use it. A machine that uses it diverts the clients in any case, so it is heard like a member. Machines whose
    /// keys differ therefore still agree on one holder.
    pub fn handle_unsigned(&mut self, from: MacAddress, message: Message, now: Instant) -> Option<Message> {
        let is_claim = matches!(message, Message::Announcement(Announcement { is_tentative: false, .. }));
        if is_claim && self.unsigned_claimants.len() < MAX_KNOWN_MEMBERS {
            self.unsigned_claimants.insert(from);
        }

        let is_request = self.is_holding() && matches!(message, Message::Probe(_));
        let is_heard = is_claim || is_request || self.unsigned_claimants.contains(&from);
        if is_heard { self.accept(from, message, now) } else { None }
    }

    fn accept(&mut self, from: MacAddress, message: Message, now: Instant) -> Option<Message> {
        // Some switches reflect broadcasts.
        if from == self.local_mac {
            return None;
        }
        self.recover_from_stall(now);

        let was_holding = self.is_holding();
        match message {
            Message::Announcement(announcement) => self.handle_announcement(from, announcement, now),
            Message::Probe(priority) => self.handle_probe(from, priority, now),
            Message::Confirmation => self.handle_confirmation(now),
        }
        // The winner may never have heard this machine, but must correct the ARP caches (acassen/keepalived#166).
        (was_holding && !self.is_holding()).then_some(Message::Probe(Some(0)))
    }

    /// Handles an ARP packet that has the address as its sender, but not the tag of this cluster.
    pub fn handle_untagged_claim(&mut self, from: MacAddress, now: Instant) {
        if from != self.local_mac && !self.members.contains(&from) {
            self.conflict = Some(from);
            self.phase = Phase::Listening;
            self.deadline = now + CONFLICT_RETRY_DELAY + self.skew;
        }
    }

    /// Moves to the next phase if the deadline has passed, and returns the message to send. As the holder, this machine
    /// announces the address every `interval`.
    pub fn advance(&mut self, interval: Duration, now: Instant) -> Option<Message> {
        self.recover_from_stall(now);
        let is_confirmation_due = self.confirms_at.take_if(|at| *at <= now).is_some();
        if is_confirmation_due && self.can_confirm(now) {
            return Some(Message::Confirmation);
        }
        if now < self.deadline {
            return None;
        }

        match self.phase {
            Phase::Listening => {
                self.last_traffic = now;
                return Some(self.probe(1, now));
            }
            Phase::Probing(sent) if sent < PROBES => return Some(self.probe(sent + 1, now)),
            Phase::Probing(_) => {
                self.phase = Phase::Holding;
                self.conflict = None;
                self.tentative_until = now;
                self.new_until = now + NEW_HOLDER_PERIOD;
            }
            Phase::Holding => {}
        }

        self.last_announcement = now;
        self.deadline = now + interval;
        Some(Message::Announcement(self.announcement(interval, now)))
    }

    /// Ends the election without releasing the address. If this machine holds it, returns the message that gives the
    /// next process on this machine the longest time to resume.
    pub fn hand_over(mut self, now: Instant) -> Option<Message> {
        self.deadline = self.deadline.min(now);
        if self.is_holding() { self.advance(MAX_INTERVAL, now) } else { None }
    }

    /// Ends the election. If this machine holds the address, returns the message that releases it.
    pub fn release(self, now: Instant) -> Option<Message> {
        let candidate = Candidate { priority: 0, backends_digest: 0 };
        let announcement = Announcement { candidate, ..self.announcement(MAX_INTERVAL, now) };
        self.is_holding().then_some(Message::Announcement(announcement))
    }

    fn announcement(&self, interval: Duration, now: Instant) -> Announcement {
        let is_tentative = now < self.tentative_until;
        Announcement { candidate: self.candidate, interval, is_tentative, is_new: now < self.new_until }
    }

    /// Restarts the holder timeout, so that the last probe is sent when the last announcement is due.
    fn listen(&mut self, now: Instant) {
        let timeout = self.holder_interval * MISSED_ANNOUNCEMENTS - PROBE_INTERVAL * (PROBES - 1);
        self.phase = Phase::Listening;
        self.deadline = now + timeout + self.skew;
    }

    fn probe(&mut self, number: u32, now: Instant) -> Message {
        self.phase = Phase::Probing(number);
        self.deadline = now + PROBE_INTERVAL;

        // A machine outside the cluster replies only to the sender, so each candidate must look for one itself.
        let is_failover = !self.members.is_empty() && self.conflict.is_none();
        // A tentative holder confirms its claim at once only if the probe has no priority.
        let has_priority = is_failover && !self.is_holder_tentative;
        Message::Probe(has_priority.then_some(self.candidate.priority))
    }

    fn announce_soon(&mut self, now: Instant) {
        self.deadline = self.deadline.min(now.max(self.last_announcement + MIN_ANNOUNCEMENT_GAP));
    }

    /// Responds to a probe as the holder. Unless it was queued during a stall, the probe shows that the link works.
    fn defend(&mut self, priority: Option<u8>, now: Instant) {
        if self.replies_from <= now {
            // Another holder gets time to respond too. A probe without a priority asks for a firm claim at once.
            let delay = if priority.is_some() { PROBE_INTERVAL * PROBES } else { Duration::ZERO };
            self.tentative_until = self.tentative_until.min(now + delay);
            self.last_traffic = now;
        }
        self.announce_soon(now);
    }

    fn recover_from_stall(&mut self, now: Instant) {
        if now <= self.deadline + STALL_LIMIT {
            return;
        }

        if self.is_holding() {
            self.replies_from = now + MIN_INTERVAL;
            self.resume(now);
        } else {
            self.rejoin(now);
        }
    }

    /// A dead holder is never confirmed, because probes begin only after several of its announcements are overdue.
    fn can_confirm(&self, now: Instant) -> bool {
        let has_firm_holder = now < self.hears_holder_until && !self.is_holder_tentative && !self.is_released;
        self.phase == Phase::Listening && has_firm_holder
    }

    /// A candidate that hears the holder itself probes in order to replace it, and continues.
    fn handle_confirmation(&mut self, now: Instant) {
        self.confirms_at = None;
        if !self.is_holding() && self.conflict.is_none() && self.hears_holder_until <= now {
            self.listen(now);
        }
    }

    fn handle_probe(&mut self, from: MacAddress, priority: Option<u8>, now: Instant) {
        if priority != Some(0) && self.can_confirm(now) {
            self.confirms_at.get_or_insert(now + self.skew);
        }

        let should_wait = match (self.phase, priority) {
            (Phase::Holding, _) => return self.defend(priority, now),
            // One candidate is enough to test a tentative holder.
            (Phase::Listening, None) => self.is_holder_tentative,
            (Phase::Probing(_), None) => false,
            (Phase::Listening, Some(theirs)) => theirs >= self.candidate.priority,
            (Phase::Probing(_), Some(theirs)) => (theirs, from) > (self.candidate.priority, self.local_mac),
        };
        if should_wait {
            self.phase = Phase::Listening;
            self.deadline = self.deadline.max(now + 2 * PROBE_INTERVAL + self.skew);
        }
    }

    fn handle_announcement(&mut self, from: MacAddress, announcement: Announcement, now: Instant) {
        if self.members.len() < MAX_KNOWN_MEMBERS {
            self.members.insert(from);
        }
        self.conflict = None;
        self.holder_interval = announcement.interval;
        let stays_tentative = self.is_holder_tentative && announcement.is_tentative;
        if announcement.candidate.standing() == Standing::Faulty {
            self.holder_faulty_since.get_or_insert(now);
        } else {
            self.holder_faulty_since = None;
        }
        let should_replace = self.should_replace(announcement.candidate, now);
        self.is_holder_tentative = announcement.is_tentative;
        self.is_released = announcement.candidate.priority == 0;
        self.hears_holder_until = now + announcement.interval + PROBE_INTERVAL;

        match self.phase {
            Phase::Holding => self.settle_two_holders(from, announcement, now),
            Phase::Listening if should_replace => self.deadline = self.deadline.min(now + self.skew),
            _ if should_replace || stays_tentative => {}
            _ => self.listen(now),
        }
    }

    fn settle_two_holders(&mut self, from: MacAddress, other: Announcement, now: Instant) {
        let own = self.announcement(other.interval, now);
        let rank = |claim: Announcement, mac| (!claim.is_tentative, claim.candidate.priority, !claim.is_new, mac);

        if other.candidate.priority == 0 || rank(other, from) < rank(own, self.local_mac) {
            self.announce_soon(now);
        } else if own.is_tentative {
            self.rejoin(now);
        } else {
            self.listen(now);
        }
    }

    /// Returns whether the holder has a lasting fault that this machine does not share.
    fn has_better_paths(&self, now: Instant) -> bool {
        let delay = match self.candidate.standing() {
            Standing::Sound => SOUND_TAKEOVER_DELAY,
            Standing::LastChoice => LAST_CHOICE_TAKEOVER_DELAY,
            Standing::Faulty => return false,
        };
        self.outranks_from <= now && self.holder_faulty_since.is_some_and(|since| since + delay <= now)
    }

    /// Moving an address breaks its connections, so a holder that sends the traffic where this machine would keeps it,
    /// even when it has lost its `hactl run` or the masters. So does a last choice, as long as its paths work.
    fn should_replace(&self, holder: Candidate, now: Instant) -> bool {
        let is_equivalent = holder.backends_digest != 0 && holder.backends_digest == self.candidate.backends_digest;
        let serves_better = holder.base_priority() < self.candidate.base_priority() && !is_equivalent;
        let is_gain = serves_better || self.has_better_paths(now);
        let is_worse = holder.priority < self.candidate.priority && is_gain;
        holder.priority == 0 || (is_worse && self.preempts_from <= now)
    }
}
