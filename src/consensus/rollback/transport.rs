//! Adds this member's report to openraft's calls, and checks the reports in the responses.
//!
//! **Invariant:** openraft gets no vote and no acknowledgement while this member is known to be rolled back, so it can
//! neither win an election nor commit.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tonic::Status;

use super::Guard;
use crate::raft::transport::{ForwardedProposalOutcomes, MembershipChange, PeerTransport, RaftSnapshotChunk};
use crate::raft::types::RaftMember;

/// A transport whose Raft messages pass a [`Guard`].
pub struct GuardedTransport {
    pub inner: Arc<dyn PeerTransport>,
    pub guard: Arc<Guard>,
}

impl Guard {
    /// Returns the message at `position` of an append stream. Only the first carries a report: no connection survives a
    /// rollback.
    pub fn attach_to_first(&self, position: usize, body: Bytes) -> Bytes {
        if position == 0 { self.attach(&body) } else { body }
    }

    fn check_intact(&self) -> Result<(), Status> {
        self.require(self.is_intact())
    }

    fn check_response(&self, body: Bytes) -> Result<Bytes, Status> {
        self.receive(&body)?;
        self.check_intact()?;
        Ok(body)
    }
}

#[async_trait::async_trait]
impl PeerTransport for GuardedTransport {
    async fn vote(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.guard.check_intact()?;
        let response = self.inner.vote(to, self.guard.attach(&body)).await?;
        self.guard.check_response(response)
    }

    async fn heartbeat(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.guard.check_intact()?;
        let response = self.inner.heartbeat(to, self.guard.attach(&body)).await?;
        self.guard.check_response(response)
    }

    async fn append(
        &self,
        to: &RaftMember,
        requests: BoxStream<'static, Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        self.guard.check_intact()?;
        let guard = self.guard.clone();
        let requests = requests.enumerate().map(move |(position, body)| guard.attach_to_first(position, body)).boxed();
        let responses = self.inner.append(to, requests).await?;

        let guard = self.guard.clone();
        Ok(responses.map(move |response| guard.check_response(response?)).boxed())
    }

    async fn snapshot(&self, to: &RaftMember, chunks: BoxStream<'static, RaftSnapshotChunk>) -> Result<Bytes, Status> {
        self.guard.check_intact()?;
        self.inner.snapshot(to, chunks).await
    }

    async fn fetch_snapshot(
        &self,
        to: &RaftMember,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<RaftSnapshotChunk, Status>>, Status> {
        self.inner.fetch_snapshot(to, body).await
    }

    async fn transfer_leader(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.inner.transfer_leader(to, body).await
    }

    async fn propose(&self, to: &RaftMember, commands: Vec<Bytes>) -> Result<ForwardedProposalOutcomes, Status> {
        self.inner.propose(to, commands).await
    }

    async fn read_index(&self, to: &RaftMember) -> Result<u64, Status> {
        self.inner.read_index(to).await
    }

    async fn echo(&self, to: &RaftMember, body: Bytes) -> Result<(), Status> {
        self.inner.echo(to, body).await
    }

    async fn change_membership(&self, to: &RaftMember, change: MembershipChange) -> Result<(), Status> {
        self.inner.change_membership(to, change).await
    }
}
