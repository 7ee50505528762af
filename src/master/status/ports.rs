//! Finds the masters that run but cannot be reached on one of their two ports.
//!
//! A master that responds on neither port is reported elsewhere, as one that does not respond.

use futures::future::join_all;
use problem::{Code, Problem, Subject};
use rpc::pb;
use rpc::peer::TrafficClass;
use tokio::time::timeout;

use super::{Reporter, check_failed, has_reachable_quorum};
use crate::peers::port_probe;

impl Reporter {
    /// Describes the closed API ports between this master and those that respond, one problem for each port. It takes
    /// at most two status timeouts.
    pub(super) async fn api_port_problems(&self, members: &[pb::MemberStatus]) -> Vec<Problem> {
        let mut theirs = Vec::new();
        let mut own = Vec::new();
        for other in self.masters_to_check(members, true) {
            theirs.push(self.check_api_port(other));
            own.push(self.check_own_api_port(other));
        }

        let (mut problems, own) = tokio::join!(join_all(theirs), join_all(own));
        problems.push(own.into_iter().flatten().next());
        problems.into_iter().flatten().collect()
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

    async fn check_api_port(&self, other: &pb::MemberInfo) -> Option<Problem> {
        let is_open = self.is_open(&other.api_address).await;
        (!is_open).then(|| api_port_closed(other, &self.config.name))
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

    async fn check_own_api_port(&self, other: &pb::MemberInfo) -> Option<Problem> {
        let mut client = self.members.client(other, TrafficClass::General);
        let check = client.check_api_port(pb::CheckApiPortRequest {});
        match timeout(2 * self.members.status_timeout(), check).await {
            Ok(Ok(response)) if response.get_ref().open => None,
            Ok(Ok(_)) => Some(api_port_closed(&self.config.member(), &other.name)),
            // One of the two masters is still joining.
            Ok(Err(status)) if status.code() == tonic::Code::NotFound => None,
            Ok(Err(_)) | Err(_) => {
                let port = format!("the API port of master {}", self.config.name);
                Some(check_failed(&port, &format!("master {} has not tested it", other.name)))
            }
        }
    }
}

fn api_port_closed(master: &pb::MemberInfo, from: &str) -> Problem {
    let pb::MemberInfo { name, api_address, .. } = master;
    let message = format!("master {name} runs, but master {from} cannot reach its API at {api_address}");
    let remedy = format!("On {name}, open TCP port {} to users, nodes and masters", port_probe::port(api_address));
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
