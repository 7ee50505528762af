//! The one decision whether a master is alive, can serve and may lead.

use apiserver::HealthCheckResult;
use base::disk_latency;
use base::health::{Conditions, Registry};
use consensus::{MemberHealth, RaftMemberHandle};
use problem::{Code, Problem};
use replica::Leadership;

use crate::check::Check;
use crate::peers::port_probe;

const NO_LEADER: &str = "no leader: too few masters are running or can reach each other";
const NOT_CAUGHT_UP: &str =
    "no leader was confirmed within the last 10 s, or what was committed before the start is still being applied";
const NOT_SERVING: &str = "does not serve: it has no confirmed leader, or is still catching up";

/// What follows from everything that is known about a master's health.
#[derive(Debug)]
pub struct Verdict {
    /// The checks of `/livez`. They fail only if a restart may help.
    pub liveness: Vec<HealthCheckResult>,
    /// The checks of `/readyz`. The master can serve if all pass.
    pub readiness: Vec<HealthCheckResult>,
    /// If false, the master leads only while no other would do better.
    pub may_lead: bool,
    /// The problems for the status, one for each cause. Each message follows the master's name.
    pub problems: Vec<Problem>,
}

impl Verdict {
    /// Returns the verdict on a running master. It reads only memory.
    pub fn current(consensus: &RaftMemberHandle, health: &Registry<Check>) -> Self {
        let leadership = consensus.replica().leadership().borrow().clone();
        Self::decide(&leadership, consensus.health(), &health.current())
    }

    fn decide(leadership: &Leadership, member: MemberHealth, conditions: &Conditions<Check>) -> Self {
        let stalled_disk = conditions.of(Check::Disk).find(|problem| problem.code == Code::DiskStalled);
        let disk = member.disk_problem.clone().or_else(|| stalled_disk.cloned());

        // A sick disk also stops loops and replication, and a rolled-back member rejects its leader. Only the cause
        // is reported.
        let loops = if disk.is_some() { None } else { conditions.get(Check::Loop).cloned() };
        let peers = if disk.is_some() || member.rolled_back.is_some() { None } else { peer_problem(&member) };
        let slow_disk = (member.is_disk_slow && disk.is_none()).then(very_slow_disk_problem);
        let backlog = member.is_behind.then(backlog_problem);
        let state = member.quarantined.or(member.rolled_back).or_else(|| conditions.get(Check::Quarantine).cloned());

        let mut caught_up = check("caught-up", backlog.as_ref());
        if !leadership.serving {
            caught_up.failure = Some(NOT_CAUGHT_UP.to_owned());
        }

        let liveness = vec![check("loops", loops.as_ref())];
        let readiness = vec![
            HealthCheckResult { name: "leader", failure: leadership.leader.is_none().then(|| NO_LEADER.to_owned()) },
            caught_up,
            check("state", state.as_ref()),
            check("disk", disk.as_ref()),
            check("peers", peers.as_ref()),
            check("loops", loops.as_ref()),
        ];

        // A master without a leader must be able to become one, so only its own faults count against leading.
        let own_faults = [state, disk, slow_disk, loops, conditions.get(Check::Clock).cloned()];
        let may_lead = own_faults.iter().all(Option::is_none);

        let mut problems = Vec::from_iter(own_faults.into_iter().flatten());
        problems.extend(peers);
        if problems.is_empty() {
            problems.extend(backlog);
        }
        if !leadership.serving && problems.is_empty() {
            let remedy = "If this lasts, read its log with `journalctl -u hactl` on its machine";
            problems.push(Problem::new(Code::MasterNotServing, NOT_SERVING, remedy));
        }
        Self { liveness, readiness, may_lead, problems }
    }
}

fn check(name: &'static str, problem: Option<&Problem>) -> HealthCheckResult {
    HealthCheckResult { name, failure: problem.map(|problem| format!("this master {problem}")) }
}

fn very_slow_disk_problem() -> Problem {
    let limit = disk_latency::VERY_SLOW;
    let message = format!("has a very slow disk: each sync takes more than {limit:?}, so it avoids leading");
    Problem::new(Code::DiskSlow, message, "Check the device and its load")
}

fn backlog_problem() -> Problem {
    let message = "does not keep up: it has not applied what the leader committed several seconds ago";
    let remedy = "If this lasts, check its load, and the MTU and packet loss of its link";
    Problem::new(Code::MasterNotServing, message, remedy)
}

fn peer_problem(member: &MemberHealth) -> Option<Problem> {
    if let Some(own_address) = &member.cut_off {
        let port = port_probe::port(own_address);
        let remedy =
            format!("If the other masters are running, check that they can reach its TCP port {port}, and its MTU");
        return Some(Problem::new(Code::MasterCutOff, "hears from no leader", remedy));
    }

    let address = member.unreachable_leader.as_ref()?;
    let port = port_probe::port(address);
    let message = format!("hears from the leader, but its requests to {address} fail");
    let remedy = format!("Check that it can reach TCP port {port} there, and the MTU and packet loss of the path");
    Some(Problem::new(Code::MasterCutOff, message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks what a follower can still do, and that its only problem has the code `cause`.
    #[track_caller]
    fn expect(member: MemberHealth, raised: &[(Check, Code)], abilities: &str, cause: Option<Code>) {
        let health = Registry::default();
        for &(kind, code) in raised {
            health.raise(kind, Problem::new(code, "fails", "Repair it"));
        }
        let leadership = Leadership { leader: Some(2), term: 1, leading: None, serving: true };
        let verdict = Verdict::decide(&leadership, member, &health.current());

        let pass = |checks: &[HealthCheckResult]| checks.iter().all(|check| check.failure.is_none());
        assert_eq!(pass(&verdict.liveness), abilities.contains("live"), "{verdict:?}");
        assert_eq!(pass(&verdict.readiness), abilities.contains("serve"), "{verdict:?}");
        assert_eq!(verdict.may_lead, abilities.contains("lead"), "{verdict:?}");
        assert_eq!(verdict.problems.len(), usize::from(cause.is_some()), "{verdict:?}");
        assert!(cause.is_none_or(|cause| verdict.problems[0].code == cause), "{verdict:?}");
    }

    #[test]
    fn each_fault_has_its_consequences_and_names_its_cause() {
        let healthy = MemberHealth::default;
        let address = || Some("10.0.0.1:6444".to_owned());
        let problem = |code| Problem::new(code, "fails", "Repair it");
        let hung = (Check::Disk, Code::DiskStalled);
        let wedged = (Check::Loop, Code::LoopStalled);

        expect(healthy(), &[], "live serve lead", None);
        expect(healthy(), &[(Check::Snapshots, Code::SnapshotsFailing)], "live serve lead", None);
        expect(healthy(), &[(Check::Clock, Code::ClockSkew)], "live serve", Some(Code::ClockSkew));
        expect(healthy(), &[(Check::Quarantine, Code::ObjectQuarantined)], "live", Some(Code::ObjectQuarantined));
        expect(healthy(), &[wedged], "", Some(Code::LoopStalled));
        expect(healthy(), &[hung], "live", Some(Code::DiskStalled));
        expect(MemberHealth { cut_off: address(), ..healthy() }, &[hung, wedged], "live", Some(Code::DiskStalled));
        expect(
            MemberHealth { disk_problem: Some(problem(Code::DiskFull)), ..healthy() },
            &[],
            "live",
            Some(Code::DiskFull),
        );
        expect(
            MemberHealth { rolled_back: Some(problem(Code::MasterRolledBack)), cut_off: address(), ..healthy() },
            &[],
            "live",
            Some(Code::MasterRolledBack),
        );
        expect(MemberHealth { is_disk_slow: true, ..healthy() }, &[], "live serve", Some(Code::DiskSlow));
        expect(MemberHealth { is_behind: true, ..healthy() }, &[], "live lead", Some(Code::MasterNotServing));
        let cut_off = MemberHealth { cut_off: address(), ..healthy() };
        let unheard = MemberHealth { unreachable_leader: address(), ..healthy() };
        for member in [cut_off, unheard] {
            assert!(peer_problem(&member).expect("a problem").remedy.contains("port 6444"));
            expect(member, &[], "live lead", Some(Code::MasterCutOff));
        }
    }
}
