//! Decides from the crash logs of this machine and of the other masters which objects to avoid, and for how long.
//!
//! Times are Unix seconds.
//!
//! **Invariant:** the crashes of a single machine bind only that machine, because it may be the one with the fault.

use std::collections::{BTreeMap, BTreeSet};

use super::{Suspect, tail};

/// An object is quarantined after this many crashes. One crash may be a coincidence, such as a lack of memory.
const MAX_CRASHES: usize = 2;
/// All dependents of a controller are quarantined once this many of them have caused a crash. Otherwise each replica of
/// a bad template would cost crashes of its own.
const MAX_CRASHED_DEPENDENTS: usize = 2;
/// The length of a first quarantine. Each further crash doubles it.
const FIRST_PERIOD_SECONDS: i64 = 600;
/// This limits a quarantine to 43 hours.
const MAX_DOUBLINGS: usize = 8;
/// A change of the object divides the period by this. Without any wait, each change could cost a crash.
const CHANGE_DIVISOR: i64 = 10;
/// Older crashes do not count.
const MEMORY_SECONDS: i64 = 30 * 24 * 3600;
const CHANGED: &str = "changed";

/// A machine that can crash on an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Witness {
    /// This machine.
    Local,
    /// Another master, by its member ID.
    Master(u64),
}

/// A part of the process that holds objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// It holds all objects.
    Master,
    /// It holds the objects that are assigned to it.
    Node,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Object { uid: String },
    Dependents { controller: String, namespace: String },
}

/// One line of a crash log: `UID CONTROLLER NAMESPACE [TIME BUILD [changed]]`. The crash handler writes the first three
/// fields, and the next process adds the others.
struct Crash {
    suspect: Suspect,
    at: i64,
    /// Whether the object has changed since.
    has_changed: bool,
}

impl Crash {
    /// Returns `None` for a line that is incomplete or from another build. A time after `now` counts as `now`.
    fn parse(line: &str, build: &str, now: i64) -> Option<Self> {
        let mut fields = line.strip_suffix('\n')?.split(' ');
        let suspect = Suspect::new(fields.next()?, fields.next()?, fields.next()?);
        let Some(time) = fields.next() else { return Some(Self { suspect, at: now, has_changed: false }) };
        if fields.next()? != build {
            return None;
        }
        let at = time.parse::<i64>().ok()?.min(now);
        Some(Self { suspect, at, has_changed: fields.next() == Some(CHANGED) })
    }
}

fn targets(suspect: &Suspect) -> Vec<Target> {
    let Some([uid, controller, namespace]) = suspect.fields() else { return Vec::new() };
    let mut targets = vec![Target::Object { uid: uid.to_owned() }];
    if !controller.is_empty() {
        targets.push(Target::Dependents { controller: controller.to_owned(), namespace: namespace.to_owned() });
    }
    targets
}

/// The quarantines that are in force on any known machine at one time, each with the machines that crashed.
pub struct Findings(BTreeMap<Target, BTreeSet<Witness>>);

impl Findings {
    /// Returns the machines whose crashes make this machine avoid the object. It is empty if it need not.
    pub fn witnesses(&self, suspect: &Suspect) -> BTreeSet<Witness> {
        let found = targets(suspect).into_iter().filter_map(|target| self.0.get(&target));
        found.filter(|witnesses| is_binding(witnesses)).flatten().copied().collect()
    }

    /// Returns whether a machine avoids an object on which no other has crashed.
    pub fn is_alone(&self, witness: Witness) -> bool {
        self.0.values().any(|witnesses| witnesses.len() == 1 && witnesses.contains(&witness))
    }

    pub(super) fn into_binding(self) -> impl Iterator<Item = Target> {
        self.0.into_iter().filter(|(_, witnesses)| is_binding(witnesses)).map(|(target, _)| target)
    }
}

fn is_binding(witnesses: &BTreeSet<Witness>) -> bool {
    witnesses.len() > 1 || witnesses.contains(&Witness::Local)
}

/// What one machine knows about crashes.
pub struct Ledger {
    /// Whether this master tells the others that it waits for its turn to retry an object.
    pub awaits_retry: bool,
    build: String,
    /// Each log as it was received, and its crashes.
    logs: BTreeMap<Witness, (String, Vec<Crash>)>,
    /// The masters with their names, in an order on which all agree.
    masters: Vec<(Witness, String)>,
    /// The quarantined objects that exist, with their revisions.
    held: BTreeMap<Role, BTreeMap<Suspect, u64>>,
}

impl Ledger {
    /// Creates a ledger in which only the crashes of `build` count. That name must not contain white space.
    pub const fn new(build: String) -> Self {
        Self { awaits_retry: false, build, logs: BTreeMap::new(), masters: Vec::new(), held: BTreeMap::new() }
    }

    /// Replaces the crash log of a machine.
    pub fn set_log(&mut self, witness: Witness, log: &str, now: i64) {
        let log = tail(log);
        // Parsing it again would renew the crashes that have no time, or one in the future.
        if self.logs.get(&witness).is_some_and(|(known, _)| known == log) {
            return;
        }
        let crashes = log.split_inclusive('\n').filter_map(|line| Crash::parse(line, &self.build, now)).collect();
        self.logs.insert(witness, (log.to_owned(), crashes));
    }

    /// Returns this machine's crash log, for its disk and for the other masters.
    pub fn local_log(&self) -> String {
        let Some((_, crashes)) = self.logs.get(&Witness::Local) else { return String::new() };
        let line = |crash: &Crash| {
            let identity = crash.suspect.fields()?.join(" ");
            let change = if crash.has_changed { format!(" {CHANGED}") } else { String::new() };
            Some(format!("{identity} {} {}{change}\n", crash.at, self.build))
        };
        crashes.iter().filter_map(line).collect()
    }

    /// Sets the masters and their names, in the order of their IDs, and forgets the crashes of former masters.
    pub fn set_masters(&mut self, masters: Vec<(Witness, String)>) {
        self.logs.retain(|witness, _| *witness == Witness::Local || masters.iter().any(|(one, _)| one == witness));
        self.masters = masters;
    }

    /// Returns what [`Self::set_masters`] has set. It is empty on a machine that is no master.
    pub fn masters(&self) -> &[(Witness, String)] {
        &self.masters
    }

    /// Records all quarantined objects that a role holds, each with its revision, and notes which have changed.
    pub fn observe(&mut self, role: Role, objects: BTreeMap<Suspect, u64>) {
        if let Some(before) = self.held.get(&role)
            && let Some((_, crashes)) = self.logs.get_mut(&Witness::Local)
        {
            for crash in crashes {
                let revisions = before.get(&crash.suspect).zip(objects.get(&crash.suspect));
                crash.has_changed |= revisions.is_some_and(|(old, new)| old != new);
            }
        }
        self.held.insert(role, objects);
    }

    /// Returns whether the process avoids an existing object whose quarantine has ended.
    pub fn needs_restart(&self, now: i64) -> bool {
        let findings = self.findings(now);
        self.held.values().flat_map(BTreeMap::keys).any(|suspect| findings.witnesses(suspect).is_empty())
    }

    /// Returns the quarantines that are in force.
    pub fn findings(&self, now: i64) -> Findings {
        let mut evidence = BTreeMap::<Target, (BTreeSet<Witness>, Vec<&Crash>)>::new();
        for (witness, (_, log)) in &self.logs {
            for crash in log.iter().filter(|crash| now.saturating_sub(crash.at) < MEMORY_SECONDS) {
                for target in targets(&crash.suspect) {
                    let (witnesses, crashes) = evidence.entry(target).or_default();
                    witnesses.insert(*witness);
                    crashes.push(crash);
                }
            }
        }
        evidence.retain(|target, (_, crashes)| is_in_force(target, crashes, now));
        Findings(evidence.into_iter().map(|(target, (witnesses, _))| (target, witnesses)).collect())
    }
}

fn is_in_force(target: &Target, crashes: &[&Crash], now: i64) -> bool {
    let is_repeated = match target {
        Target::Object { .. } => crashes.len() >= MAX_CRASHES,
        Target::Dependents { .. } => {
            BTreeSet::from_iter(crashes.iter().map(|crash| crash.suspect)).len() >= MAX_CRASHED_DEPENDENTS
        }
    };
    let period = FIRST_PERIOD_SECONDS << crashes.len().saturating_sub(MAX_CRASHES).min(MAX_DOUBLINGS);
    let end = |crash: &Crash| crash.at + if crash.has_changed { period / CHANGE_DIVISOR } else { period };
    is_repeated && crashes.iter().any(|crash| now < end(crash))
}

#[cfg(test)]
mod tests {
    use super::Witness::{Local, Master};
    use super::*;

    const LINE: &str = "web  default\n";

    fn web() -> Suspect {
        Suspect::new("web", "", "default")
    }

    /// Returns a ledger in which each machine has crashed so many times at the time 0.
    fn after(crashes: &[(Witness, usize)]) -> Ledger {
        let mut ledger = Ledger::new("v1".to_owned());
        for &(witness, count) in crashes {
            ledger.set_log(witness, &LINE.repeat(count), 0);
        }
        ledger
    }

    fn avoids(ledger: &Ledger, now: i64) -> bool {
        !ledger.findings(now).witnesses(&web()).is_empty()
    }

    #[test]
    fn the_crashes_of_one_machine_bind_no_other() {
        assert!(!avoids(&after(&[(Master(2), 50)]), 0));
        assert!(!avoids(&after(&[(Local, 1)]), 0));
        assert!(avoids(&after(&[(Local, 2)]), 0));
        assert!(avoids(&after(&[(Local, 1), (Master(2), 1)]), 0));

        let findings = after(&[(Master(2), 1), (Master(3), 1)]).findings(0);
        assert_eq!(findings.witnesses(&web()), BTreeSet::from([Master(2), Master(3)]));
    }

    #[test]
    fn each_crash_doubles_the_period_up_to_a_limit() {
        for (crashes, period) in [(2, 600), (3, 1200), (100, 153_600)] {
            let ledger = after(&[(Local, crashes)]);
            assert!(avoids(&ledger, period - 1) && !avoids(&ledger, period), "{crashes}");
        }
    }

    #[test]
    fn one_failed_trial_renews_the_quarantine_for_all() {
        let mut ledger = after(&[(Master(2), 1), (Master(3), 1)]);
        ledger.set_log(Master(4), LINE, 700);
        assert!(avoids(&ledger, 1899));
    }

    #[test]
    fn a_clock_that_is_ahead_does_not_prolong_a_quarantine() {
        let mut ledger = after(&[(Local, 1)]);
        for now in [0, 599] {
            ledger.set_log(Master(2), "web  default 99999 v1\n", now);
            assert!(avoids(&ledger, now));
        }
        assert!(!avoids(&ledger, 600));
    }

    #[test]
    fn a_change_shortens_a_quarantine_and_another_build_ends_it() {
        let mut ledger = after(&[(Local, 2)]);
        for revision in [1, 2] {
            assert!(avoids(&ledger, 60));
            ledger.observe(Role::Node, [(web(), revision)].into());
        }
        for (build, now, expected) in [("v1", 59, true), ("v1", 60, false), ("v2", 0, false)] {
            let mut restarted = Ledger::new(build.to_owned());
            restarted.set_log(Local, &ledger.local_log(), now);
            assert_eq!(avoids(&restarted, now), expected, "{build} at {now}");
        }
    }

    #[test]
    fn the_removal_of_a_witness_needs_a_restart_only_while_the_object_exists() {
        let mut ledger = after(&[(Master(2), 2), (Master(3), 2)]);
        ledger.observe(Role::Master, [(web(), 1)].into());
        assert!(!ledger.needs_restart(0));

        ledger.set_masters(vec![(Local, "a".to_owned()), (Master(2), "b".to_owned())]);
        assert!(ledger.needs_restart(0));
        ledger.observe(Role::Master, BTreeMap::new());
        assert!(!ledger.needs_restart(0));
    }
}
