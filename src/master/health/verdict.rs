//! The one decision whether a master is alive, can serve and may lead.

use apiserver::HealthCheckResult;
use base::health::{Conditions, Registry};
use consensus::{MemberHealth, RaftMemberHandle};
use replica::Leadership;

use super::DISK_STALLED;
use crate::peers::port_probe;
use crate::problem::Problem;

const NO_LEADER: &str = "no leader: too few masters are running or can reach each other";
const NOT_CAUGHT_UP: &str =
    "no leader was confirmed within the last 10 s, or what was committed before the start is still being applied";
const NOT_SERVING: &str = "does not serve: it has no confirmed leader, or is still catching up";
const SLOW_DISK: &str = "has a very slow disk: each sync takes more than a second. Check the device and its load";

/// What follows from everything that is known about a master's health.
#[derive(Debug)]
pub struct Verdict {
    /// The checks of `/livez`. They fail only if a restart may help.
    pub liveness: Vec<HealthCheckResult>,
    /// The checks of `/readyz`. The master can serve if all pass.
    pub readiness: Vec<HealthCheckResult>,
    /// If false, the master leads only while no other would do better.
    pub may_lead: bool,
    /// The lines for the status. Each follows the master's name.
    pub problems: Vec<String>,
}

impl Verdict {
    /// Returns the verdict on a running master. It reads only memory.
    pub fn current(consensus: &RaftMemberHandle, health: &Registry<Problem>) -> Self {
        let leadership = consensus.replica().leadership().borrow().clone();
        Self::decide(&leadership, consensus.health(), &health.current())
    }

    fn decide(leadership: &Leadership, member: MemberHealth, conditions: &Conditions<Problem>) -> Self {
        let message = |kind| conditions.get(kind).map(|condition| condition.message);
        let stalled_disk = conditions.of(Problem::Disk).find(|condition| condition.reason == DISK_STALLED);
        let disk = member.disk_problem.clone().or_else(|| stalled_disk.map(|condition| condition.message.clone()));

        // A sick disk also stops loops and replication, and a rolled-back member rejects its leader. Only the cause
        // is reported.
        let loops = message(Problem::Loop).filter(|_| disk.is_none());
        let peers = peer_problem(&member).filter(|_| disk.is_none() && member.rolled_back.is_none());
        let slow_disk = (member.is_disk_slow && disk.is_none()).then(|| SLOW_DISK.to_owned());
        let state = member.quarantined.or(member.rolled_back);

        let liveness = vec![check("loops", loops.as_deref())];
        let readiness = vec![
            HealthCheckResult { name: "leader", failure: leadership.leader.is_none().then(|| NO_LEADER.to_owned()) },
            HealthCheckResult { name: "caught-up", failure: (!leadership.serving).then(|| NOT_CAUGHT_UP.to_owned()) },
            check("state", state.as_deref()),
            check("disk", disk.as_deref()),
            check("peers", peers.as_deref()),
            check("loops", loops.as_deref()),
        ];

        // A master without a leader must be able to become one, so only its own faults count against leading.
        let own_faults = [state, disk, slow_disk, loops, message(Problem::Clock)];
        let may_lead = own_faults.iter().all(Option::is_none);

        let mut problems = Vec::from_iter(own_faults.into_iter().flatten());
        problems.extend(peers);
        if !leadership.serving && problems.is_empty() {
            problems.push(NOT_SERVING.to_owned());
        }
        Self { liveness, readiness, may_lead, problems }
    }
}

fn check(name: &'static str, problem: Option<&str>) -> HealthCheckResult {
    HealthCheckResult { name, failure: problem.map(|problem| format!("this master {problem}")) }
}

fn peer_problem(member: &MemberHealth) -> Option<String> {
    if let Some(own_address) = &member.cut_off {
        let port = port_probe::port(own_address);
        return Some(format!(
            "hears from no leader: if the other masters are running, check that they can reach its TCP port {port}"
        ));
    }

    let address = member.unreachable_leader.as_ref()?;
    let port = port_probe::port(address);
    Some(format!(
        "hears from the leader, but its requests to {address} fail: check that it can reach TCP port {port} there"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks what a follower can still do, and that its only problem contains `cause`.
    #[track_caller]
    fn expect(member: MemberHealth, raised: &[(Problem, &'static str)], abilities: &str, cause: Option<&str>) {
        let health = Registry::default();
        for &(kind, reason) in raised {
            health.raise(kind, reason, reason);
        }
        let leadership = Leadership { leader: Some(2), term: 1, leading: None, serving: true };
        let verdict = Verdict::decide(&leadership, member, &health.current());

        let pass = |checks: &[HealthCheckResult]| checks.iter().all(|check| check.failure.is_none());
        assert_eq!(pass(&verdict.liveness), abilities.contains("live"), "{verdict:?}");
        assert_eq!(pass(&verdict.readiness), abilities.contains("serve"), "{verdict:?}");
        assert_eq!(verdict.may_lead, abilities.contains("lead"), "{verdict:?}");
        assert_eq!(verdict.problems.len(), usize::from(cause.is_some()), "{verdict:?}");
        assert!(cause.is_none_or(|cause| verdict.problems[0].contains(cause)), "{verdict:?}");
    }

    #[test]
    fn each_fault_has_its_consequences_and_names_its_cause() {
        let healthy = MemberHealth::default;
        let address = || Some("10.0.0.1:6444".to_owned());
        let hung = (Problem::Disk, DISK_STALLED);
        let wedged = (Problem::Loop, "LoopStalled");

        expect(healthy(), &[], "live serve lead", None);
        expect(healthy(), &[(Problem::Snapshots, "Failed")], "live serve lead", None);
        expect(healthy(), &[(Problem::Clock, "ClockSkew")], "live serve", Some("ClockSkew"));
        expect(healthy(), &[wedged], "", Some("LoopStalled"));
        expect(healthy(), &[hung], "live", Some(DISK_STALLED));
        expect(MemberHealth { cut_off: address(), ..healthy() }, &[hung, wedged], "live", Some(DISK_STALLED));
        expect(MemberHealth { disk_problem: Some("full".into()), ..healthy() }, &[], "live", Some("full"));
        expect(
            MemberHealth { rolled_back: Some("old".into()), cut_off: address(), ..healthy() },
            &[],
            "live",
            Some("old"),
        );
        expect(MemberHealth { is_disk_slow: true, ..healthy() }, &[], "live serve", Some("slow disk"));
        expect(MemberHealth { cut_off: address(), ..healthy() }, &[], "live lead", Some("port 6444"));
        expect(MemberHealth { unreachable_leader: address(), ..healthy() }, &[], "live lead", Some("port 6444"));
    }
}
