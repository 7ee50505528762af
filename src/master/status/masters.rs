//! Finds the problems of the masters and of their quorum in what the masters have answered. Pure.

use std::collections::BTreeMap;

use problem::{Code, Problem, Severity, Subject};
use rpc::pb;
use rpc::problem::decode;

use super::grouping::Effect;
use super::json::{can_store_writes, failures_tolerated};
use super::ports::peer_port_closed;
use super::salvage;
use crate::peers::port_probe;

/// What this master has learned by asking all masters.
#[derive(Default)]
pub struct Survey {
    pub members: Vec<pb::MemberStatus>,
    /// The ID of the master that says that it leads.
    pub leader: Option<u64>,
    /// Why this master is cut off from others that run. Their quorum may be healthy, so no recovery is advised.
    pub isolation: Vec<Problem>,
    /// The wrong clocks that their masters do not report.
    pub clocks: Vec<Problem>,
}

impl Survey {
    /// Returns the problems and notices that are not among the [`Self::effects`]. `blocked_peers` are the IDs of the
    /// masters behind a closed peer port.
    pub fn problems(&self, blocked_peers: &[u64]) -> Vec<Problem> {
        let is_isolated = self.leader.is_none() && !self.isolation.is_empty();
        let mut problems = self.isolation.clone();
        if is_isolated {
            problems.iter_mut().for_each(|problem| problem.severity = Severity::Outage);
        } else if self.leader.is_none() {
            problems.push(salvage::problem(&self.members).unwrap_or_else(|| no_leader(&self.members)));
        } else {
            problems.extend(even_count(&self.members));
        }

        for member in &self.members {
            if let Some(own) = &member.status {
                problems.extend(decode(&own.problems).into_iter().filter(|one| one.code != Code::WritesFailing));
                problems.extend(decode(&own.task_problems));
                problems.extend(decode(&own.notices));
            } else if !is_isolated && let Some(info) = &member.member {
                let is_blocked = blocked_peers.contains(&info.id);
                problems.push(if is_blocked { peer_port_closed(info) } else { no_response(info) });
            }
        }
        problems.extend_from_slice(&self.clocks);
        problems.extend(state_mismatch(&self.members));
        problems
    }

    /// Returns what the failure of voters does to the quorum, and a failure of writes with its causes if they are known.
    /// `failed_write` is the result of a test write through the master `own_name`.
    pub fn effects(&self, failed_write: Option<Problem>, own_name: &str) -> Vec<Effect> {
        let failed = self.members.iter().filter(|member| member.voter && !can_store_writes(member));
        let names = Vec::from_iter(failed.filter_map(|member| member.member.as_ref()).map(|info| info.name.as_str()));
        let causes = Vec::from_iter(names.iter().copied().map(Subject::master));
        let tolerated = failures_tolerated(&self.members);

        let mut effects = Vec::new();
        if self.leader.is_some() && tolerated == 0 && !names.is_empty() {
            let message = "if one more master fails, nothing can be changed";
            let remedy = format!("Repair or replace {} before you restart another master", names.join(", "));
            effects.push(Effect { problem: Problem::new(Code::QuorumAtRisk, message, remedy), causes: causes.clone() });
        }

        // The leader's own report says more than the test write.
        let reports = self.members.iter().filter_map(|member| member.status.as_ref());
        let reported = reports.flat_map(|own| decode(&own.problems)).find(|one| one.code == Code::WritesFailing);
        let causes = if tolerated < 0 {
            causes
        } else if reported.is_none() && names.contains(&own_name) {
            vec![Subject::master(own_name)]
        } else {
            Vec::new()
        };
        if let Some(problem) = reported.or(failed_write) {
            effects.push(Effect { problem, causes });
        }
        effects
    }
}

/// Returns whether a majority of the voters responds.
pub fn has_reachable_quorum(members: &[pb::MemberStatus]) -> bool {
    let voters = members.iter().filter(|member| member.voter).count();
    members.iter().filter(|member| member.voter && member.reachable).count() > voters / 2
}

/// Returns the problem of the master `own_name` if the master `other` has answered its query with the reason for a
/// rejection. An error without a reason means that there was no response.
pub fn rejection(
    own_name: &str,
    other: &str,
    answer: &Result<pb::MemberStatusResponse, Option<String>>,
) -> Option<Problem> {
    let Err(Some(reason)) = answer else { return None };
    let message = format!("master {other} rejects this master: {reason}");
    let remedy = format!("Run `hactl cluster status` on {other} to see the state of the cluster");
    Some(Problem::new(Code::MasterRejected, message, remedy).about(Subject::master(own_name)))
}

fn no_leader(members: &[pb::MemberStatus]) -> Problem {
    let voters = members.iter().filter(|member| member.voter).count();
    let responding = members.iter().filter(|member| member.voter && member.reachable).count();
    let verb = if responding == 1 { "responds" } else { "respond" };
    let count = format!("{responding} of {voters} masters {verb}");
    match (voters / 2 + 1).saturating_sub(responding) {
        0 => Problem::new(
            Code::NoLeader,
            format!("{count}, but none is the leader: an election usually takes a second"),
            "Try again, then check that they can reach each other",
        ),
        missing => Problem::new(
            Code::QuorumLost,
            format!("{count}: without a majority nothing can be changed, but containers keep running"),
            format!(
                "Start {missing} more (`systemctl start hactl` there, or `hactl local start NAME`); if they are \
                 permanently lost, run `hactl cluster recover --from-this-member` on one that responds"
            ),
        ),
    }
}

fn even_count(members: &[pb::MemberStatus]) -> Option<Problem> {
    let voters = members.iter().filter(|member| member.voter).count();
    if voters == 0 || voters % 2 == 1 {
        return None;
    }

    let message = format!("{voters} voting masters tolerate only as many failures as {} would", voters - 1);
    let remedy = "Add one, or give up one that is permanently lost (`hactl cluster give-up NAME`)";
    Some(Problem::new(Code::EvenMasterCount, message, remedy))
}

fn no_response(master: &pb::MemberInfo) -> Problem {
    let pb::MemberInfo { name, peer_address, .. } = master;
    let message = format!("master {name} does not respond at {peer_address}");
    let remedy = format!(
        "Check its machine and port {}, and start hactl (`systemctl start hactl` there, or `hactl local start \
         {name}`). If hactl runs there, `hactl doctor` there says why its master does not. If both run, check the \
         MTU of its link",
        port_probe::port(peer_address)
    );
    Problem::new(Code::MasterUnreachable, message, remedy).about(Subject::master(name))
}

fn state_mismatch(members: &[pb::MemberStatus]) -> Option<Problem> {
    let mut hashes = BTreeMap::<u64, &str>::new();
    for own in members.iter().filter_map(|member| member.status.as_ref()) {
        let hash = own.state_hash.as_str();
        if !hash.is_empty() && *hashes.entry(own.revision).or_insert(hash) != hash {
            let message = format!("masters differ at revision {}: this must never happen", own.revision);
            return Some(Problem::new(Code::StateMismatch, message, "Keep all data dirs and report it"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::grouping::group;

    /// Returns a survey in which the first `responding` voters respond.
    fn survey(voters: u64, responding: u64, leader: Option<u64>) -> Survey {
        let member = |id: u64| pb::MemberStatus {
            member: Some(pb::MemberInfo { id, name: format!("m{id}"), ..Default::default() }),
            voter: true,
            reachable: id <= responding,
            status: (id <= responding).then(Default::default),
            lag: 0,
        };
        Survey { members: (1..=voters).map(member).collect(), leader, ..Default::default() }
    }

    #[test]
    fn missing_masters_are_listed_with_their_effect_on_the_quorum() {
        for (survey, blocked_peer, expected) in [
            (survey(1, 1, Some(1)), None, vec![]),
            (survey(2, 2, Some(1)), None, vec![vec![Code::EvenMasterCount]]),
            (survey(5, 4, Some(1)), None, vec![vec![Code::MasterUnreachable]]),
            (survey(3, 2, Some(1)), None, vec![vec![Code::MasterUnreachable, Code::QuorumAtRisk]]),
            (survey(3, 2, Some(1)), Some(3), vec![vec![Code::MasterPortClosed, Code::QuorumAtRisk]]),
            (survey(3, 2, None), None, vec![vec![Code::NoLeader], vec![Code::MasterUnreachable]]),
            (survey(3, 1, None), None, vec![vec![Code::QuorumLost, Code::MasterUnreachable, Code::MasterUnreachable]]),
        ] {
            let entries = group(survey.problems(Option::<u64>::as_slice(&blocked_peer)), survey.effects(None, "m1"));
            let codes = |entry: &Problem| Vec::from_iter(entry.flatten().map(|one| one.code));
            assert_eq!(Vec::from_iter(entries.iter().map(codes)), expected);
        }
    }

    #[test]
    fn a_write_that_fails_through_a_full_master_is_listed_below_its_disk() {
        let mut survey = survey(3, 3, Some(2));
        survey.members[0].status = Some(pb::MemberStatusResponse { stores_no_writes: true, ..Default::default() });
        let full = Problem::new(Code::DiskFull, "has a full disk", "Free space").about(Subject::master("m1"));
        let failed_write = Problem::new(Code::WritesFailing, "writes fail", "Check the disks");

        for (own_name, expected) in [("m1", vec![Code::DiskFull]), ("m3", vec![Code::DiskFull, Code::WritesFailing])] {
            let entries = group(vec![full.clone()], survey.effects(Some(failed_write.clone()), own_name));
            assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.code)), expected, "{own_name}");
        }
    }

    #[test]
    fn masters_differ_only_if_their_hashes_do_at_the_same_revision() {
        for (revision, hash, differs) in [(7, "a", false), (8, "b", false), (7, "", false), (7, "b", true)] {
            let mut survey = survey(3, 3, Some(1));
            for (member, (revision, hash)) in survey.members.iter_mut().zip([(7, "a"), (7, "a"), (revision, hash)]) {
                member.status =
                    Some(pb::MemberStatusResponse { revision, state_hash: hash.into(), ..Default::default() });
            }

            let problem = survey.problems(&[]).pop();
            assert_eq!(problem.is_some(), differs, "{hash:?} at {revision}");
            if let Some(problem) = problem {
                assert_eq!((problem.code, &problem.subject), (Code::StateMismatch, &Subject::cluster()));
                assert!(problem.remedy.contains("Keep all data dirs"), "{problem:?}");
            }
        }
    }

    #[test]
    fn a_rejected_master_is_not_advised_to_recover() {
        let mut survey = survey(3, 1, None);
        let remedy = survey.problems(&[]).remove(0).remedy;
        assert!(remedy.contains("Start 1 more") && remedy.contains("hactl cluster recover"), "{remedy}");

        assert_eq!(rejection("m1", "m2", &Ok(Default::default())), None);
        assert_eq!(rejection("m1", "m2", &Err(None)), None);
        let rejected = rejection("m1", "m2", &Err(Some("member 1 was removed".into()))).expect("a problem");
        assert_eq!((rejected.code, &rejected.subject), (Code::MasterRejected, &Subject::master("m1")));
        assert!(rejected.remedy.contains("`hactl cluster status` on m2"), "{rejected:?}");

        survey.isolation.push(rejected.clone());
        assert_eq!(survey.problems(&[]), [rejected.with_severity(Severity::Outage)]);
    }
}
