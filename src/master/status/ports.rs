//! Finds the masters that run but cannot be reached on one of their two ports.
//!
//! A master that responds on neither port is reported elsewhere, as one that does not respond.

use std::collections::BTreeMap;

use control::failover::health::Degradation;
use futures::future::join_all;
use problem::{Code, Problem, Severity, Subject};
use rpc::pb;
use rpc::peer::TrafficClass;
use state::Key;
use tokio::time::timeout;

use super::{Reporter, check_failed, has_reachable_quorum};
use crate::peers::port_probe;

/// One master's attempt to connect to the API port of another.
struct Probe<'a> {
    sender: &'a pb::MemberInfo,
    target: &'a pb::MemberInfo,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Open,
    Closed,
    /// One of the masters is still joining.
    Skipped,
    /// The sender has not reported a result.
    Untested,
}

impl Reporter {
    /// Describes the blocked connections to the API ports among the masters that respond. It takes at most two status
    /// timeouts.
    pub(super) async fn api_port_problems(&self, members: &[pb::MemberStatus]) -> Vec<Problem> {
        let own = self.config.member();
        let mut masters = self.masters_to_check(members, true);
        masters.push(&own);
        masters.retain(|master| !self.loses_packets(&master.name));

        let mut probes = Vec::new();
        for sender in &masters {
            for target in &masters {
                if sender.id != target.id {
                    probes.push(self.probe_api_port(sender, target));
                }
            }
        }
        describe(&join_all(probes).await)
    }

    /// Returns whether the machine `name` is known to lose packets. A failed connection then shows no firewall.
    fn loses_packets(&self, name: &str) -> bool {
        let state = self.replica.local_state();
        let cause = state.get(&Key::node(name)).and_then(|node| Degradation::of(node));
        matches!(cause, Some(Degradation::Loss | Degradation::LargePackets))
    }

    /// Returns the IDs of the masters that run behind a closed peer port. It takes at most one status timeout.
    pub(super) async fn blocked_peers(&self, members: &[pb::MemberStatus]) -> Vec<u64> {
        let mut checks = Vec::new();
        for other in self.masters_to_check(members, false) {
            checks.push(self.check_peer_port(other));
        }
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Describes closed peer ports that hide a quorum which may be healthy. If there are any, disaster recovery is not
    /// recommended.
    pub(super) async fn closed_ports(&self, members: &[pb::MemberStatus]) -> Vec<Problem> {
        let voters = || members.iter().filter(|member| member.voter);
        if voters().count() == 0 {
            let name = &self.config.name;
            let message = format!("master {name} has not been admitted yet");
            let remedy = format!(
                "If this lasts, open TCP port {} between it and the other masters, in both directions",
                port_probe::port(&self.config.advertise_peer)
            );
            return vec![Problem::new(Code::MasterPortClosed, message, remedy).about(Subject::master(name))];
        }
        if has_reachable_quorum(members) {
            return Vec::new();
        }
        let issuer = &self.trust.bundles().client;
        let unresponsive = || voters().filter(|member| !member.reachable).filter_map(|member| member.member.as_ref());
        let probes = unresponsive().map(|info| async move {
            let runs = timeout(self.members.status_timeout(), port_probe::serves_api(issuer, &info.api_address));
            let runs = runs.await.is_ok_and(|runs| runs);
            runs.then(|| peer_port_closed(info))
        });
        let closed: Vec<Problem> = join_all(probes).await.into_iter().flatten().collect();
        let running = voters().count() - unresponsive().count() + closed.len();
        if running > voters().count() / 2 { closed } else { Vec::new() }
    }

    /// Returns the other masters that are `reachable` or not. Without a quorum, `closed_ports` does the checking.
    fn masters_to_check<'a>(&self, members: &'a [pb::MemberStatus], reachable: bool) -> Vec<&'a pb::MemberInfo> {
        if !has_reachable_quorum(members) {
            return Vec::new();
        }

        let selected = members.iter().filter(|member| member.reachable == reachable);
        selected.filter_map(|member| member.member.as_ref()).filter(|info| info.id != self.members.own_id()).collect()
    }

    /// Returns whether `address` (`host:port`) accepts a TCP connection within the status timeout.
    pub async fn is_open(&self, address: &str) -> bool {
        matches!(timeout(self.members.status_timeout(), port_probe::connect(address)).await, Ok(Ok(())))
    }

    async fn check_peer_port(&self, other: &pb::MemberInfo) -> Option<u64> {
        // The kernel of a frozen machine accepts connections, so only a TLS handshake shows that the master runs.
        let runs = async {
            let issuer = self.trust.bundles().client.clone();
            timeout(self.members.status_timeout(), port_probe::serves_api(&issuer, &other.api_address)).await
        };
        let (is_open, runs) = tokio::join!(self.is_open(&other.peer_address), runs);
        let is_blocked = !is_open && matches!(runs, Ok(true));
        is_blocked.then_some(other.id)
    }

    async fn probe_api_port<'a>(&self, sender: &'a pb::MemberInfo, target: &'a pb::MemberInfo) -> Probe<'a> {
        if sender.id == self.members.own_id() {
            let outcome = if self.is_open(&target.api_address).await { Outcome::Open } else { Outcome::Closed };
            return Probe { sender, target, outcome };
        }

        let mut client = self.members.client(sender, TrafficClass::General);
        let check = client.check_api_port(pb::CheckApiPortRequest { member: Some(target.id) });
        let outcome = match timeout(2 * self.members.status_timeout(), check).await {
            Ok(Ok(response)) if response.get_ref().open => Outcome::Open,
            Ok(Ok(_)) => Outcome::Closed,
            Ok(Err(status)) if status.code() == tonic::Code::NotFound => Outcome::Skipped,
            Ok(Err(_)) | Err(_) => Outcome::Untested,
        };
        Probe { sender, target, outcome }
    }
}

/// Returns one problem for each port that no master reaches, and for each master that fails where another succeeds.
fn describe(probes: &[Probe<'_>]) -> Vec<Problem> {
    let mut problems = BTreeMap::new();
    for &Probe { sender, target, outcome } in probes {
        let is_reached = probes.iter().any(|other| other.target.id == target.id && other.outcome == Outcome::Open);
        let problem = match outcome {
            Outcome::Open | Outcome::Skipped => continue,
            Outcome::Closed if is_reached => sender_blocked(&sender.name, target),
            Outcome::Closed => api_port_closed(target, &sender.name),
            Outcome::Untested => {
                let port = format!("the API port of master {}", target.name);
                check_failed(&port, &format!("master {} has not tested it", sender.name))
            }
        };
        problems.entry((problem.code, problem.subject.clone())).or_insert(problem);
    }
    problems.into_values().collect()
}

/// Adds the result of [`Reporter::api_port_problems`] to `problems`. If a port is closed, the reports of the nodes that
/// cannot connect to a master become its consequences, except on a machine that is itself to blame.
pub(super) fn merge(problems: &mut Vec<Problem>, mut found: Vec<Problem>) {
    let senders = found.iter().filter(|problem| problem.code == Code::MasterConnectionBlocked);
    let senders = Vec::from_iter(senders.map(|problem| Subject::node(&problem.subject.name)));
    if let Some(closed) = found.iter_mut().find(|problem| problem.code == Code::MasterPortClosed) {
        let follows = |one: &mut Problem| one.code == Code::MasterConnectionBlocked && !senders.contains(&one.subject);
        closed.consequences.extend(problems.extract_if(.., follows));
    }
    problems.extend(found);
}

fn sender_blocked(sender: &str, target: &pb::MemberInfo) -> Problem {
    let pb::MemberInfo { name, api_address, .. } = target;
    let message = format!("master {sender} cannot reach the API of master {name} at {api_address}, but another can");
    let port = port_probe::port(api_address);
    let remedy = format!(
        "On {sender}, allow outgoing connections to TCP port {port} of all masters. If they are allowed, let the \
         firewall of {name} and the network in between accept them"
    );
    let problem = Problem::new(Code::MasterConnectionBlocked, message, remedy);
    problem.about(Subject::master(sender)).with_severity(Severity::Degraded)
}

fn api_port_closed(master: &pb::MemberInfo, from: &str) -> Problem {
    let pb::MemberInfo { name, api_address, .. } = master;
    let message = format!("master {name} runs, but master {from} cannot reach its API at {api_address}");
    let port = port_probe::port(api_address);
    let remedy =
        format!("On {name}, open TCP port {port} to users, nodes and masters. If it is open, let {from} connect to it");
    Problem::new(Code::MasterPortClosed, message, remedy).about(Subject::master(name))
}

/// Returns the problem of a master that runs behind a closed peer port.
pub(super) fn peer_port_closed(master: &pb::MemberInfo) -> Problem {
    let pb::MemberInfo { name, peer_address, .. } = master;
    let message = format!("master {name} runs: it answers on its API port but not on its peer port {peer_address}");
    let port = port_probe::port(peer_address);
    let remedy = format!("In the firewalls, open TCP port {port} between the masters, in both directions");
    Problem::new(Code::MasterPortClosed, message, remedy).about(Subject::master(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::grouping::group;
    use crate::status::grouping::tests::parse;

    #[test]
    fn a_blocked_port_is_one_entry_about_the_end_that_blocks_it() {
        let masters = [1, 2, 3].map(|id| pb::MemberInfo {
            id,
            name: format!("m{id}"),
            api_address: format!("10.0.0.{id}:6443"),
            ..Default::default()
        });
        for (blocked, nodes, code) in [
            ([(1, 2), (1, 3)], "m1", Code::MasterConnectionBlocked),
            ([(2, 1), (3, 1)], "m2 m3 w1", Code::MasterPortClosed),
        ] {
            let mut probes = Vec::new();
            for sender in &masters {
                for target in masters.iter().filter(|target| target.id != sender.id) {
                    let outcome =
                        if blocked.contains(&(sender.id, target.id)) { Outcome::Closed } else { Outcome::Open };
                    probes.push(Probe { sender, target, outcome });
                }
            }
            let reports =
                Vec::from_iter(nodes.split(' ').map(|node| parse(&format!("MasterConnectionBlocked Node//{node}"))));
            let mut problems = reports.clone();
            merge(&mut problems, describe(&probes));

            let entries = group(problems, Vec::new());
            assert_eq!(entries.len(), 1, "{entries:#?}");
            assert_eq!((entries[0].code, &entries[0].subject), (code, &Subject::master("m1")));
            assert!(entries[0].remedy.starts_with("On m1, "), "{entries:#?}");
            assert_eq!(entries[0].consequences, reports);
        }
    }
}
