//! Reads what the writer and the driver have logged, and derives outages and damaged records from it.
//!
//! Each machine has one file of lines `MICROSECONDS EVENT DETAIL`. It is on the host's disk, where no fault of the
//! machine can lose a line, and all machines have the host's clock.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::Lab;

use crate::run::trials::cluster::MASTERS;
use crate::run::trials::seconds;

/// The file, relative to a machine's directory on the host.
const FILE: &str = "upper/var/log/volume/journal";
/// The event of a completed `fsync`. Its detail is the record, `SLOT WRITER`.
const ACKNOWLEDGED: &str = "acknowledged";
/// The steps of a failover that wait for Ceph or its driver, in order. Each has the events `begin` and `end`.
const STEPS: [&str; 4] = ["detach", "attach", "mount", "write"];

/// One line of a machine's file.
#[derive(Clone)]
pub struct Entry {
    pub machine: String,
    /// Time since the Unix epoch.
    time: Duration,
    event: String,
    detail: String,
}

impl Entry {
    fn parse(machine: &str, line: &str) -> Option<Self> {
        let (microseconds, rest) = line.split_once(' ')?;
        let (event, detail) = rest.split_once(' ')?;
        let time = Duration::from_micros(microseconds.parse().ok()?);
        Some(Self { machine: machine.to_owned(), time, event: event.to_owned(), detail: detail.to_owned() })
    }

    /// Returns the ID of the process that wrote an acknowledged record.
    pub fn writer(&self) -> Option<&str> {
        self.detail.split(' ').nth(1)
    }
}

/// The entries of all machines, oldest first.
#[derive(Default)]
pub struct Journal(Vec<Entry>);

impl Journal {
    /// Reads the files, also those of failed machines. Fails if one is missing or malformed.
    pub fn read(lab: &Lab) -> Result<Self> {
        let mut journal = Self::default();
        for machine in MASTERS {
            let path = lab.machine(machine)?.dir().join(FILE);
            let text = std::fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
            journal.append(machine, &text)?;
        }
        Ok(journal)
    }

    fn append(&mut self, machine: &str, text: &str) -> Result<()> {
        // The last line may still be incomplete.
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            self.0.push(Entry::parse(machine, line).with_context(|| format!("{machine} logged {line:?}"))?);
        }
        self.0.sort_by_key(|entry| entry.time);
        Ok(())
    }

    /// Returns the first write that was acknowledged after `since`, and fails if there is none.
    pub fn first_write(&self, since: Duration) -> Result<Entry> {
        let found = self.0.iter().find(|entry| entry.time >= since && entry.event == ACKNOWLEDGED);
        found.cloned().context("no write was acknowledged")
    }

    /// Returns the outage after `victim` failed at `since`. While it lasts, the error names the missing step.
    pub fn outage(mut self, victim: &str, since: Duration) -> Result<Outage> {
        self.0.retain(|entry| entry.time >= since && entry.machine != victim);
        let mut entries = self.0.iter();
        let mut find = |event: &str, step: &str| {
            let found = entries.find(|entry| entry.event == event && entry.detail == step);
            found.map(|entry| entry.time - since).with_context(|| format!("the step {step} did not {event}"))
        };
        let mut steps = Vec::new();
        for name in STEPS {
            let begin = find("begin", name)?;
            let end = find("end", name)?;
            steps.push(Step { name, begin, end });
        }

        let first_write = self.first_write(since)?;
        Ok(Outage { total: first_write.time - since, first_write, steps })
    }

    /// Compares the acknowledged records with `stored`, which has a line `SLOT WRITER` for each slot that is not empty.
    pub fn compare(&self, stored: &str) -> Result<Damage> {
        let stored = BTreeMap::from_iter(stored.lines().filter_map(|line| line.split_once(' ')));
        let mut damage = Damage::default();
        for entry in self.0.iter().filter(|entry| entry.event == ACKNOWLEDGED) {
            let (slot, writer) = entry.detail.split_once(' ').context("a record has no writer")?;
            damage.acknowledged += 1;
            match stored.get(slot) {
                Some(found) if *found == writer => {}
                Some(found) => damage.overwritten.push(format!("record {slot} of {writer} by {found}")),
                None => damage.lost.push(format!("record {slot} of {writer}")),
            }
        }
        Ok(damage)
    }
}

/// One of [`STEPS`], with its times since the failure.
struct Step {
    name: &'static str,
    begin: Duration,
    end: Duration,
}

/// The time from a failure to the first acknowledged write on another machine.
pub struct Outage {
    pub total: Duration,
    pub first_write: Entry,
    steps: Vec<Step>,
}

impl Outage {
    /// Returns the time in which the failover waited for Ceph or its driver.
    pub fn ceph(&self) -> Duration {
        self.steps.iter().map(|step| step.end - step.begin).sum()
    }

    /// Returns the remaining time, which includes the lease and the start of the container.
    pub fn hactl(&self) -> Duration {
        self.total.saturating_sub(self.ceph())
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} writes after {}", self.first_write.machine, seconds(self.total))?;
        write!(f, " = hactl {} + Ceph {}", seconds(self.hactl()), seconds(self.ceph()))?;
        for step in &self.steps {
            write!(f, "; {} {:.1}-{:.1}", step.name, step.begin.as_secs_f64(), step.end.as_secs_f64())?;
        }
        Ok(())
    }
}

/// The number of acknowledged records, and a description of each that the volume no longer has.
#[derive(Default)]
pub struct Damage {
    acknowledged: usize,
    pub lost: Vec<String>,
    pub overwritten: Vec<String>,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} records acknowledged, lost {:?}, overwritten {:?}",
            self.acknowledged, self.lost, self.overwritten
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_overwritten_records_are_found() {
        let mut journal = Journal::default();
        journal.append("m1", "1 acknowledged 0 old\n").unwrap();
        journal.append("m2", "2 acknowledged 1 new\n3 acknowledged 2 new\n4 acknowl").unwrap();

        let damage = journal.compare("0 old\n1 old\n3 new").unwrap();
        assert_eq!(damage.acknowledged, 3);
        assert_eq!(damage.overwritten, ["record 1 of new by old"]);
        assert_eq!(damage.lost, ["record 2 of new"]);
    }
}
