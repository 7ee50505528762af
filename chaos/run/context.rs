//! The context in which nemeses run: the target, the history so far, a random generator, and the machines that are
//! already under a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use problem::{Code, Problem};

use super::clients::ApiClients;
use super::history::{LeadershipStatus, Recorder};
use super::status::Status;
use super::targets::{Target, TargetMachine};
use crate::SeededRng;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for one request to `/readyz`.
pub const READYZ_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster under test and the shared state that nemeses use to choose their victims.
pub struct NemesisContext {
    pub target: Arc<dyn Target>,
    pub history: Arc<Recorder>,
    pub master_clients: ApiClients,
    pub random: SeededRng,
    /// Lifetime of certificates, if it was shortened for this run.
    pub certificate_ttl: Option<Duration>,
    /// Masters with a file that was corrupted since they last got new disks. Some corruption is detected late.
    pub damaged: BTreeSet<String>,
    /// The victim of the nemeses that have no preference of their own.
    pub victim: NemesisVictimPreference,
    busy: BTreeSet<String>,
}

/// Which master a nemesis prefers as its victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NemesisVictimPreference {
    Leader,
    Follower,
    /// The leader or a follower, chosen by the seed.
    Any,
}

impl NemesisContext {
    /// Creates a context in which no machine is under a fault.
    pub fn new(target: Arc<dyn Target>, history: Arc<Recorder>, master_clients: ApiClients, random: SeededRng) -> Self {
        let damaged = BTreeSet::new();
        let victim = NemesisVictimPreference::Any;
        let busy = BTreeSet::new();
        Self { target, history, master_clients, random, certificate_ttl: None, damaged, victim, busy }
    }

    /// Returns the current leader according to the masters' metrics.
    pub fn leader(&self) -> Option<String> {
        leader(&self.history.record().leadership)
    }

    /// Waits until a master reports that it leads, and returns its name. Fails after `within`.
    pub async fn wait_for_leader(&self, within: Duration) -> Result<String> {
        let since = Instant::now();
        loop {
            if let Some(leader) = self.leader() {
                return Ok(leader);
            }
            if since.elapsed() > within {
                bail!("no leader after {} s", within.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the masters of the target.
    pub fn masters(&self) -> Vec<TargetMachine> {
        self.target.masters()
    }

    /// Reserves a master that is not under another fault, until it is released. Returns `None` if there is none.
    pub fn reserve_master(&mut self, prefer: NemesisVictimPreference) -> Option<String> {
        let leader = self.leader();
        let free: Vec<String> =
            self.masters().into_iter().map(|master| master.name).filter(|name| !self.busy.contains(name)).collect();
        let prefer = if prefer == NemesisVictimPreference::Any { self.victim } else { prefer };
        let wants_leader = match prefer {
            NemesisVictimPreference::Leader => true,
            NemesisVictimPreference::Follower => false,
            NemesisVictimPreference::Any => self.random.between(0, 2) == 0,
        };
        let chosen = match leader.filter(|leader| free.contains(leader)) {
            Some(leader) if wants_leader => Some(leader),
            leader => {
                let rest: Vec<String> = free.into_iter().filter(|name| Some(name) != leader.as_ref()).collect();
                self.random.pick(&rest).cloned()
            }
        };
        self.busy.extend(chosen.clone());
        chosen
    }

    /// Reserves a random node that is not under another fault. Returns `None` if there is none.
    pub fn reserve_node(&mut self) -> Option<String> {
        let nodes = self.target.nodes().into_iter().map(|node| node.name);
        let free: Vec<String> = nodes.filter(|name| !self.busy.contains(name)).collect();
        let chosen = self.random.pick(&free).cloned();
        self.busy.extend(chosen.clone());
        chosen
    }

    /// Reserves all masters, unless one of them is under another fault.
    pub fn reserve_all_masters(&mut self) -> Option<Vec<String>> {
        let names: Vec<String> = self.masters().into_iter().map(|master| master.name).collect();
        if names.iter().any(|name| self.busy.contains(name)) {
            return None;
        }
        self.busy.extend(names.iter().cloned());
        Some(names)
    }

    /// Releases a reserved machine, so that other nemeses can use it.
    pub fn release(&mut self, machine: &str) {
        self.busy.remove(machine);
    }

    /// Shuffles the names with the seeded generator.
    pub fn shuffled(&mut self, mut names: Vec<String>) -> Vec<String> {
        for at in (1..names.len()).rev() {
            let other = self.random.between(0, at as u64 + 1) as usize;
            names.swap(at, other);
        }
        names
    }

    /// Waits until the given masters report ready on `/readyz`.
    pub async fn wait_until_ready(&self, masters: &[String], within: Duration) -> Result<()> {
        let since = Instant::now();
        for master in masters {
            let Some(master_client) = self.master_clients.for_master(master) else {
                bail!("there is no master {master}")
            };
            while let Err(error) = master_client.text("/readyz", READYZ_TIMEOUT).await {
                if since.elapsed() > within {
                    bail!("{master} does not serve after {} s: {error}", within.as_secs());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns whether the master is a member of the Raft cluster.
    pub async fn is_member(&self, master: &str) -> Result<bool> {
        let status = self.target.hactl(&["cluster", "status", "-o", "json"]).await?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
        Ok(members.iter().any(|member| member["name"] == master))
    }

    /// Waits until all masters are ready and are voters. A master that has just joined does not count towards the
    /// quorum yet. Records a violation for a master that has repaired a disk which no fault has damaged.
    pub async fn wait_until_healthy(&self, within: Duration) -> Result<()> {
        let since = Instant::now();
        let names: Vec<String> = self.masters().into_iter().map(|master| master.name).collect();
        self.wait_until_ready(&names, within).await?;
        loop {
            let status = self.target.hactl(&["cluster", "status", "-o", "json"]).await;
            let voters = status.as_ref().map_or(0, |status| voters(status));
            if voters == names.len() {
                for master in false_alarms(&Status::parse(&status?)?, &self.damaged) {
                    self.history.record_violation(format!("{master} reports damage that no fault has caused"));
                }
                return Ok(());
            }
            if since.elapsed() > within {
                bail!("{voters} of {} masters vote after {} s", names.len(), within.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the master that leads in the highest term, according to the latest sample of each.
pub fn leader(samples: &[LeadershipStatus]) -> Option<String> {
    let mut latest: BTreeMap<&str, &LeadershipStatus> = BTreeMap::new();
    for sample in samples {
        latest.insert(&sample.master, sample);
    }
    let leads = latest.into_values().filter(|sample| sample.reachable && sample.leads);
    leads.max_by_key(|sample| sample.term).map(|sample| sample.master.clone())
}

/// Returns the number of voters in the output of `hactl cluster status -o json`, or 0 if any member is a learner.
pub fn voters(status: &str) -> usize {
    let status: serde_json::Value = serde_json::from_str(status).unwrap_or_default();
    let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    if members.iter().all(|member| member["voter"] == true) { members.len() } else { 0 }
}

/// Returns the masters that report present or repaired damage, and are not among the `damaged` ones.
pub fn false_alarms(status: &Status, damaged: &BTreeSet<String>) -> Vec<String> {
    let all = status.problems.iter().chain(&status.notices).flat_map(Problem::flatten);
    let reporters = all.filter(|problem| problem.code == Code::MasterDamaged).map(|problem| &problem.subject.name);
    reporters.filter(|master| !damaged.contains(*master)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_damaged_master_may_report_damage() {
        let notice = |code, master: &str| Problem::new(code, "", "").about(problem::Subject::master(master));
        let notices =
            vec![notice(Code::MasterDamaged, "a"), notice(Code::MasterDamaged, "b"), notice(Code::DiskFull, "c")];
        let status = Status { leader: None, members: Vec::new(), problems: Vec::new(), notices };
        assert_eq!(false_alarms(&status, &["a".to_owned()].into()), ["b"]);
    }

    #[test]
    fn a_cluster_with_a_learner_is_not_healthy() {
        let two = r#"{"members": [{"voter": true}, {"voter": true}]}"#;
        let learner = r#"{"members": [{"voter": true}, {"voter": true}, {"voter": false}]}"#;
        for (status, expected) in [(two, 2), (learner, 0), ("", 0), ("{}", 0)] {
            assert_eq!(voters(status), expected, "{status}");
        }
    }

    #[test]
    fn the_latest_sample_determines_the_leader() {
        let sample = |at, master: &str, reachable, leads, term| LeadershipStatus {
            at,
            master: master.into(),
            reachable,
            leads,
            term,
        };
        assert_eq!(leader(&[]), None);
        let both = [sample(1, "a", true, true, 1), sample(2, "b", true, true, 2)];
        assert_eq!(leader(&both).as_deref(), Some("b"));
        let fell = [sample(1, "a", true, true, 1), sample(2, "a", false, false, 0)];
        assert_eq!(leader(&fell), None);
    }
}
