//! Summarizes the Nodes for the status, and checks their certificates and sessions. Pure.

use std::collections::BTreeSet;

use control::object::header::{NodeHeader, NodeReadiness};
use problem::{Code, Problem, Subject, truncate};
use rpc::pb;
use rpc::pki::CertificateValidity;
use state::State;
use state::resource::NODES;

use crate::sessions;

/// Maximum length of the version that a node reports, in bytes.
const MAX_VERSION_BYTES: usize = 256;

/// Summarizes all Nodes as they last reported.
pub fn node_summaries(state: &State) -> Vec<pb::NodeSummary> {
    state
        .list(NODES, None)
        .map(|(key, record)| {
            let node = control::object::quarantine::parse_or_placeholder(&objects::kinds::builtin::NODE, record);
            let certificate = node_certificate(&key.name, &node);
            let version = objects::meta::text(&node, &["status", "nodeInfo", "kubeletVersion"]);
            pb::NodeSummary {
                name: key.name.clone(),
                ready: NodeHeader::new(record).readiness().as_str().to_owned(),
                version: truncate(version.to_owned(), MAX_VERSION_BYTES),
                pods: u32::try_from(state.on_node(&key.name).count()).unwrap_or(u32::MAX),
                certificate_expires: certificate.as_ref().map_or(0, |certificate| certificate.not_after),
                certificate,
                unschedulable: NodeHeader::new(record).is_unschedulable(),
            }
        })
        .collect()
}

/// Returns the certificate details that a kubelet reports in its Node's annotation, or `None` if it has not reported
/// any.
fn node_certificate(name: &str, node: &serde_json::Value) -> Option<pb::CertificateInfo> {
    let text = objects::meta::text(node, &["metadata", "annotations", sessions::CERTIFICATE_ANNOTATION]);
    let report: rpc::pki::NodeCertificateReport = serde_json::from_str(text).ok()?;
    Some(pb::CertificateInfo {
        holder: name.to_owned(),
        name: "node".to_owned(),
        not_before: report.not_before,
        not_after: report.not_after,
        issuer: report.issuer,
        serial: report.serial,
        file: report.file,
        trust: report.trust,
    })
}

/// Returns the problem of a node whose certificate is overdue at `now`, in Unix seconds.
pub fn certificate_problem(node: &pb::NodeSummary, now: i64) -> Option<Problem> {
    let name = &node.name;
    let certificate = node.certificate.as_ref()?;
    let validity = CertificateValidity { not_before: certificate.not_before, not_after: certificate.not_after };
    let problem = if validity.is_expired(now) {
        let message = format!("node {name} has an expired certificate");
        let remedy = "Start hactl there: it renews it automatically, within the masters' certificate-grace-period";
        Problem::new(Code::CertificateNotRenewed, message, remedy).since(certificate.not_after)
    } else if validity.is_renewal_overdue(now) {
        let message = format!("node {name} has a certificate that was not renewed in time");
        Problem::new(Code::CertificateNotRenewed, message, format!("See `journalctl -u hactl` on {name}"))
    } else {
        return None;
    };
    Some(problem.about(Subject::node(name)))
}

/// Describes the nodes that are stored as Ready but have no session, as in the grace period after a start or a restore.
pub fn disconnected(members: &[pb::MemberStatus], nodes: &[pb::NodeSummary]) -> Vec<Problem> {
    let statuses = members.iter().filter_map(|member| member.status.as_ref());
    let connected = BTreeSet::from_iter(statuses.flat_map(|status| &status.nodes));
    let describe = |node: &pb::NodeSummary| {
        let message = format!("node {} is shown as ready, but connected to no master", node.name);
        let remedy = "If this lasts, check that hactl runs there: `systemctl status hactl`";
        Problem::new(Code::NodeDisconnected, message, remedy).about(Subject::node(&node.name))
    };
    let ready = nodes.iter().filter(|node| node.ready == NodeReadiness::Ready.as_str());
    ready.filter(|node| !connected.contains(&node.name)).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_readiness_counts_only_with_a_session() {
        let status = pb::MemberStatusResponse { nodes: vec!["a".into()], ..Default::default() };
        let members = [pb::MemberStatus { status: Some(status), ..Default::default() }];
        let ready = NodeReadiness::Ready.as_str();
        let nodes =
            ["a", "b"].map(|name| pb::NodeSummary { name: name.into(), ready: ready.into(), ..Default::default() });

        let found = disconnected(&members, &nodes).into_iter().map(|problem| (problem.code, problem.subject));
        assert_eq!(Vec::from_iter(found), [(Code::NodeDisconnected, Subject::node("b"))]);
    }

    #[test]
    fn a_certificate_is_reported_from_the_last_quarter_of_its_lifetime() {
        const DAY: i64 = 24 * 3600;
        let certificate = Some(pb::CertificateInfo { not_before: 0, not_after: 100 * DAY, ..Default::default() });
        let node = pb::NodeSummary { name: "a".into(), certificate, ..Default::default() };
        assert_eq!(certificate_problem(&node, 74 * DAY), None);

        for (day, remedy) in [(76, "`journalctl -u hactl` on a"), (100, "certificate-grace-period")] {
            let problem = certificate_problem(&node, day * DAY).expect(remedy);
            assert_eq!((problem.code, &problem.subject), (Code::CertificateNotRenewed, &Subject::node("a")));
            assert!(problem.remedy.contains(remedy), "{problem:?}");
        }
    }
}
