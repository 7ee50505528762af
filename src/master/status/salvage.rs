//! The advice for a cluster whose masters cannot elect a leader, because too many are damaged or were rolled back.

use std::sync::Arc;
use std::time::Duration;

use problem::{Code, Problem};
use rpc::pb;

use super::Reporter;
use crate::membership::copies;

/// Interval at which a master that does not vote checks whether the advice has changed.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the problem if some masters do not vote, and those that respond cannot repair them. Pure.
pub(super) fn problem(members: &[pb::MemberStatus]) -> Option<Problem> {
    let voters = Vec::from_iter(members.iter().filter(|member| member.voter));
    let running = voters.iter().filter(|member| member.reachable).count();
    let damaged = voters.iter().filter_map(|member| named_copy(member)).filter(|(_, copy)| !copy.intact).count();
    if damaged == 0 || copies::can_continue(voters.len(), running, running - damaged) {
        return None;
    }

    let (name, best) = copies::best(members.iter().filter_map(named_copy))?;
    let message = format!(
        "{damaged} of {} masters lost data, and no intact majority responds: nothing can be changed, but containers \
         keep running",
        voters.len()
    );
    let recover = format!("on {name}, which has the best copy: `{}`", copies::recover_command(best));
    let absent = voters.iter().filter(|member| !member.reachable).filter_map(|member| member.member.as_ref());
    let absent = Vec::from_iter(absent.map(|info| info.name.as_str())).join(", ");
    let remedy = if absent.is_empty() {
        format!("Salvage what is readable {recover}")
    } else {
        format!("Start {absent} first. Only if that is impossible, salvage what is readable {recover}")
    };
    Some(Problem::new(Code::QuorumLost, message, remedy))
}

fn named_copy(member: &pb::MemberStatus) -> Option<(&str, &pb::StoredCopy)> {
    let status = member.status.as_ref()?;
    Some((status.name.as_str(), status.copy.as_ref()?))
}

/// Logs the advice whenever it changes, while this master does not vote. Runs until the future is dropped.
pub async fn log_advice(reporter: Arc<Reporter>) {
    let mut logged = None;
    loop {
        // Masters that start together need a moment to respond.
        tokio::time::sleep(LOG_INTERVAL).await;
        if reporter.consensus.health().rolled_back.is_none() {
            continue;
        }

        let survey = reporter.survey().await;
        let advice = if survey.leader.is_none() { problem(&survey.members) } else { None };
        if let Some(advice) = &advice
            && logged.as_ref() != Some(advice)
        {
            tracing::error!("{}. {}", advice.message, advice.remedy);
        }
        logged = advice;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a voter from a word such as `d2.10`: damaged (`d`) or intact (`i`), with its last term and index. A
    /// voter that does not respond is `-`.
    fn member(number: usize, word: &str) -> pb::MemberStatus {
        let name = format!("m{number}");
        let status = word[1..].split_once('.').map(|(term, index)| {
            let copy = pb::StoredCopy {
                term: term.parse().expect("a term"),
                index: index.parse().expect("an index"),
                intact: word.starts_with('i'),
                data_dir: format!("/data/{name}"),
            };
            pb::MemberStatusResponse { name: name.clone(), copy: Some(copy), ..Default::default() }
        });
        let member = Some(pb::MemberInfo { name, ..Default::default() });
        pb::MemberStatus { member, voter: true, reachable: status.is_some(), status, lag: 0 }
    }

    #[test]
    fn the_best_copy_is_named_only_without_an_intact_majority() {
        for (masters, best, starts_first) in [
            ("d1.5", Some("m1"), false),
            ("d1.5 d1.9 d1.7", Some("m2"), false),
            ("d1.9 d1.9 i1.9", Some("m3"), false),
            ("d1.9 d1.9 d1.9", Some("m1"), false),
            ("i1.9 d2.7 d1.1", Some("m2"), false),
            ("d1.5 i1.9 -", Some("m2"), true),
            ("d1.5 i1.9 i1.9", None, false),
            ("i1.5 - -", None, false),
        ] {
            let members = Vec::from_iter((1..).zip(masters.split(' ')).map(|(number, word)| member(number, word)));
            let remedy = problem(&members).map(|problem| problem.remedy);
            let dir = remedy.as_ref().and_then(|remedy| remedy.split_once("--data-dir /data/"));
            assert_eq!(dir.map(|(_, name)| name.trim_end_matches('`')), best, "{masters}");
            assert_eq!(remedy.is_some_and(|remedy| remedy.starts_with("Start m3")), starts_first, "{masters}");
        }
    }
}
