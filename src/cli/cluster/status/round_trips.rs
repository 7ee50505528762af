//! Formats the round-trip times that `hactl cluster status` shows.

use master::status_json::member_round_trip;
use rpc::pb;

/// Formats microseconds as human-readable milliseconds.
pub fn format(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{:.1} ms", micros as f64 / 1000.0),
        _ => format!("{} ms", micros / 1000),
    }
}

/// Returns a line with the leader's round-trip times, and one with the election timeout if it was raised. Empty for a
/// single master.
pub fn summary(status: &pb::ClusterStatusResponse) -> String {
    let members = status.members.iter().filter_map(|member| member.member.as_ref());
    let each: Vec<String> = members
        .filter_map(|info| Some(format!("{} {}", info.name, format(member_round_trip(status, info.id)?))))
        .collect();
    let mut text = String::new();
    if !each.is_empty() {
        text.push_str(&format!("Round trips to the other masters: {}.\n", each.join(", ")));
    }
    let timings = status.members.iter().filter_map(|member| member.status.as_ref()?.timing.as_ref());
    let raised = timings.filter(|timing| timing.raised);
    if let Some(micros) = raised.map(|timing| timing.election_timeout_us).max() {
        text.push_str(&format!("The election timeout is raised to {} for these links.\n", format(micros)));
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use master::status_json::node_round_trips_us;

    use super::*;

    #[test]
    fn round_trips_and_raised_timers_are_shown() {
        let member = |id, name: &str, timing| pb::MemberStatus {
            member: Some(pb::MemberInfo { id, name: name.into(), ..Default::default() }),
            status: Some(pb::MemberStatusResponse {
                id,
                timing,
                nodes: vec![format!("node-{id}")],
                node_round_trips_us: if id == 1 { vec![300_000] } else { Vec::new() },
                ..Default::default()
            }),
            ..Default::default()
        };
        let round_trips = [(2, 420), (3, 200_300)].map(|(member, micros)| pb::RoundTrip { member, micros }).to_vec();
        let timing = pb::TimingStatus { round_trips, election_timeout_us: 2_500_000, raised: true };
        let members = vec![member(1, "a", Some(timing)), member(2, "b", None), member(3, "c", None)];
        let mut status = pb::ClusterStatusResponse { leader: 1, members, ..Default::default() };
        assert_eq!(
            summary(&status),
            "Round trips to the other masters: b 0.4 ms, c 200 ms.\nThe election timeout is raised to 2500 ms for \
             these links.\n"
        );
        assert_eq!(node_round_trips_us(&status), BTreeMap::from([("node-1", 300_000)]));
        assert_eq!(summary(&pb::ClusterStatusResponse::default()), "");

        status.members[2].status = None;
        assert!(master::status_json::to_json(&status)["members"][2]["roundTripUs"].is_null());
        assert!(summary(&status).starts_with("Round trips to the other masters: b 0.4 ms.\n"));
    }
}
