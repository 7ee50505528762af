//! Reads the clocks of the other masters, and raises [`Check::Clock`] while this master's is wrong.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use consensus::RaftMemberHandle;
use futures::future::join_all;
use rpc::client::FailoverClient;
use rpc::clock::{ClockOffset, Reading, now_ms};
use rpc::pb::{self, cluster_client::ClusterClient};
use rpc::peer::TrafficClass;
use tonic::Status;

use crate::check::Check;
use crate::clock::{INTERVAL, Sample, Survey, describe, skew_problem};
use crate::peers::members::Members;
use crate::pki::trust::CertificateManager;

/// Time for which the reading of a master that no longer responds still counts.
const READING_TTL: Duration = Duration::from_secs(10);

/// Compares this master's clock with those of the others.
#[derive(Clone)]
pub struct Monitor {
    pub consensus: Arc<RaftMemberHandle>,
    pub members: Members,
    pub trust: Arc<CertificateManager>,
    pub health: Registry<Check>,
}

impl Monitor {
    /// Keeps [`crate::clock::Clocks`] and the condition current. Never returns.
    pub async fn run(self) {
        let mut readings = BTreeMap::<u64, Reading>::new();
        loop {
            let mut others = self.members.cached();
            others.retain(|member| member.id != self.members.own_id());
            let mut requests = Vec::new();
            for member in &others {
                requests.push(self.read(member));
            }

            let fresh = join_all(requests).await;
            readings.extend(fresh.into_iter().flatten());
            readings.retain(|_, reading| reading.age() < READING_TTL);
            self.evaluate(&readings);

            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn evaluate(&self, readings: &BTreeMap<u64, Reading>) {
        let local = Reading::new(now_ms());
        let mut survey = Survey::default();
        for known in self.consensus.members() {
            survey.voters += usize::from(known.voter);
            let offset_ms = match readings.get(&known.member.id) {
                Some(reading) => reading.now_ms().saturating_sub(local.now_ms()),
                None if known.member.id == self.members.own_id() => 0,
                None => continue,
            };
            survey.samples.push(Sample { name: known.member.name, is_voter: known.voter, offset_ms });
        }

        let was_wrong = self.trust.clocks.check_signing().is_err();
        let error = self.trust.clocks.update(survey, local.now_ms());
        match error {
            Some(error) => self.health.raise(Check::Clock, skew_problem(describe(error))),
            None => self.health.clear(Check::Clock),
        }
        match (error, was_wrong) {
            (Some(error), false) => {
                tracing::warn!(offset_ms = error.0, "this master's clock differs from the majority")
            }
            (None, true) => tracing::info!("this master's clock no longer differs from a majority"),
            _ => {}
        }
    }

    /// Returns a member's ID and its clock, or `None` if it responds on neither port.
    async fn read(&self, member: &pb::MemberInfo) -> Option<(u64, Reading)> {
        let reading = match self.measure(self.ask_peer_port(member)).await {
            Some(reading) => reading,
            None => self.measure(self.ask_api_port(member)).await?,
        };
        Some((member.id, reading))
    }

    /// Turns a request for Unix milliseconds into a reading. A delay moves the reading towards the local clock, so
    /// slowness never looks like skew.
    async fn measure(&self, request: impl Future<Output = Result<i64, Status>>) -> Option<Reading> {
        let sent_ms = now_ms();
        let response = tokio::time::timeout(self.members.status_timeout(), request).await.ok()?;
        let remote_ms =
            response.inspect_err(|status| tracing::debug!(%status, "failed to read a master's clock")).ok()?;

        let received_ms = now_ms();
        let offset = ClockOffset::of_local(sent_ms, remote_ms, received_ms);
        Some(Reading::new(received_ms.saturating_sub(offset.0)))
    }

    async fn ask_peer_port(&self, member: &pb::MemberInfo) -> Result<i64, Status> {
        let request = pb::MemberStatusRequest { time_only: true, ..Default::default() };
        let mut client = self.members.client(member, TrafficClass::Clock);
        Ok(client.member_status(request).await?.into_inner().time_ms)
    }

    /// Works even when the clocks differ so much that the masters reject each other's certificates.
    async fn ask_api_port(&self, member: &pb::MemberInfo) -> Result<i64, Status> {
        let tls = rpc::tls::clock_client(&self.trust.bundles().client);
        let tls = tls.map_err(|error| Status::internal(error.to_string()))?;
        let channel = FailoverClient::new(Vec::new(), tls).connect_to(&member.api_address).await?;
        Ok(ClusterClient::new(channel).issuers(pb::IssuersRequest::default()).await?.into_inner().unix_ms)
    }
}
