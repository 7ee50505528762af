//! The JSON form of the cluster's status, which `hactl cluster status -o json` and `/hactl/v1/status` share.

use std::collections::BTreeMap;

use problem::Code;
use rpc::pb;
use rpc::problem::decode;
use serde_json::json;

pub use super::summary::verdict;

/// Returns the status in the form of `hactl cluster status -o json`.
pub fn to_json(status: &pb::ClusterStatusResponse) -> serde_json::Value {
    let members: Vec<_> = status
        .members
        .iter()
        .map(|member| {
            let info = member.member.clone().unwrap_or_default();
            let own = member.status.clone().unwrap_or_default();
            json!({
                "id": info.id, "name": info.name, "api": info.api_address, "peer": info.peer_address,
                "leader": info.id == status.leader && info.id != 0, "voter": member.voter,
                "reachable": member.reachable,
                "role": own.role, "term": own.term, "appliedIndex": own.applied_index, "revision": own.revision,
                "lag": member.lag, "diskBytes": own.disk_bytes, "diskFreeBytes": own.disk_free_bytes,
                "version": own.version,
                "disk": disk_to_json(&own.disk.unwrap_or_default()),
                "certificateExpires": own.certificate_expires, "stateHash": own.state_hash,
                "sealingKey": own.sealing_key,
                "stateVersion": own.state_version, "supportedVersion": own.supported_version,
                "wireVersion": own.wire_version, "problems": decode(&own.problems),
                "roundTripUs": member_round_trip(status, info.id),
                "electionTimeoutUs": own.timing.map(|timing| timing.election_timeout_us),
            })
        })
        .collect();
    let node_round_trips = node_round_trips_us(status);
    let nodes: Vec<_> = status
        .nodes
        .iter()
        .map(|node| {
            json!({
                "name": node.name, "ready": node.ready, "version": node.version, "pods": node.pods,
                "certificateExpires": node.certificate_expires, "roundTripUs": node_round_trips.get(node.name.as_str()),
                "unschedulable": node.unschedulable,
            })
        })
        .collect();
    let counts = Vec::from_iter(status.counts.iter().map(
        |count| json!({"code": count.code, "severity": count.severity, "total": count.total, "omitted": count.omitted}),
    ));
    let mut infos = status.members.iter().filter_map(|member| member.member.as_ref());
    let leader = infos.find(|info| status.leader != 0 && info.id == status.leader);
    json!({
        "writeCommitted": status.write_committed, "verdict": verdict(status),
        "quorum": quorum_to_json(&status.members),
        "automaticSnapshots": status.automatic_snapshots.as_ref().map(|last| json!({
            "enabled": last.enabled, "saved": last.saved, "location": last.location, "master": last.master,
            "endpoint": last.endpoint,
        })),
        "clusterId": status.cluster_id, "epoch": status.epoch, "leader": leader.map(|info| &info.name),
        "members": members, "nodes": nodes, "problems": decode(&status.problems), "notices": decode(&status.notices),
        "omittedProblems": status.omitted_problems, "counts": counts,
        "upgrade": status.upgrade.as_ref().filter(|upgrade| !upgrade.id.is_empty()).map(|upgrade| json!({
            "id": upgrade.id, "phase": upgrade.phase().as_str_name(), "summary": upgrade.summary,
            "failure": upgrade.failure,
        })),
    })
}

/// Returns how many more voters can fail before the quorum is lost. It is negative if the quorum is lost already.
pub fn failures_tolerated(members: &[pb::MemberStatus]) -> i64 {
    let [_, _, required] = count_voters(members);
    let storing = members.iter().filter(|member| member.voter && can_store_writes(member));
    let spare = storing.clone().count() as i64 - required;
    // A voter that is cut off is no reserve. But it may only lack a leader, so it does not count as lost either.
    let cut_off = storing.filter(|member| is_cut_off(member)).count() as i64;
    spare - cut_off.min(spare.max(0))
}

fn is_cut_off(member: &pb::MemberStatus) -> bool {
    let Some(own) = &member.status else { return false };
    decode(&own.problems).iter().any(|problem| problem.code == Code::MasterCutOff)
}

/// Returns whether a member can acknowledge a write. One whose Raft has stopped or whose disk is sick still responds.
pub(super) fn can_store_writes(member: &pb::MemberStatus) -> bool {
    let is_broken = |own: &pb::MemberStatusResponse| {
        own.stores_no_writes || own.role == "stopped" || own.disk.is_some_and(|disk| disk.full)
    };
    member.reachable && !member.status.as_ref().is_some_and(is_broken)
}

/// Returns the numbers of all voters, of the reachable ones, and of those that a quorum needs.
fn count_voters(members: &[pb::MemberStatus]) -> [i64; 3] {
    let voters = members.iter().filter(|member| member.voter).count() as i64;
    let reachable = members.iter().filter(|member| member.voter && member.reachable).count() as i64;
    [voters, reachable, voters / 2 + 1]
}

fn quorum_to_json(members: &[pb::MemberStatus]) -> serde_json::Value {
    let [voters, reachable, required] = count_voters(members);
    let tolerated = failures_tolerated(members);
    json!({"voters": voters, "reachable": reachable, "required": required, "failuresTolerated": tolerated})
}

fn disk_to_json(disk: &pb::DiskStatus) -> serde_json::Value {
    json!({
        "logBytes": disk.log_bytes, "stateBytes": disk.state_bytes, "snapshotBytes": disk.snapshot_bytes,
        "full": disk.full,
        "syncs": disk.syncs, "syncP50Us": disk.sync_p50_us, "syncP99Us": disk.sync_p99_us,
        "syncMaxUs": disk.sync_max_us,
        "storeBytes": disk.store_bytes, "storeQuotaBytes": disk.store_quota_bytes, "historyBytes": disk.history_bytes,
    })
}

/// Returns the round-trip time from the leader to a member, in microseconds, if it is known.
pub fn member_round_trip(status: &pb::ClusterStatusResponse, id: u64) -> Option<u64> {
    // The leader keeps its last measurement of a master that no longer responds.
    member_statuses(status).find(|own| own.id == id)?;
    let leader = member_statuses(status).find(|own| own.id == status.leader)?;
    leader.timing.as_ref()?.round_trips.iter().find(|round_trip| round_trip.member == id).map(|found| found.micros)
}

/// Returns the round-trip time from each node to the master that holds its session, in microseconds, where it is known.
pub fn node_round_trips_us(status: &pb::ClusterStatusResponse) -> BTreeMap<&str, u64> {
    let all = member_statuses(status).flat_map(|own| own.nodes.iter().zip(&own.node_round_trips_us));
    all.filter(|(_, micros)| **micros > 0).map(|(name, micros)| (name.as_str(), u64::from(*micros))).collect()
}

fn member_statuses(status: &pb::ClusterStatusResponse) -> impl Iterator<Item = &pb::MemberStatusResponse> {
    status.members.iter().filter_map(|member| member.status.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_responds_but_stores_no_writes_counts_as_failed() {
        let member = |role: &str, full: bool| {
            let disk = Some(pb::DiskStatus { full, ..Default::default() });
            let status = Some(pb::MemberStatusResponse { role: role.into(), disk, ..Default::default() });
            pb::MemberStatus { voter: true, reachable: true, status, ..Default::default() }
        };
        for (role, full, expected) in [("follower", false, 1), ("follower", true, 0), ("stopped", false, 0)] {
            let members = [member("leader", false), member("follower", false), member(role, full)];
            assert_eq!(failures_tolerated(&members), expected, "{role} {full}");
        }

        let mut cut_off = member("follower", false);
        let problem = problem::Problem::new(Code::MasterCutOff, "hears from no leader", "Check its MTU");
        cut_off.status.as_mut().expect("a status").problems.push(problem.into());
        assert_eq!(failures_tolerated(&[member("leader", false), member("follower", false), cut_off.clone()]), 0);
        let dead = pb::MemberStatus { voter: true, ..Default::default() };
        assert_eq!(failures_tolerated(&[cut_off, dead]), -1);

        let mut hung = member("follower", false);
        hung.status.as_mut().expect("a status").stores_no_writes = true;
        assert_eq!(failures_tolerated(&[member("leader", false), member("follower", false), hung]), 0);
    }
}
