//! The `Peer` gRPC service that other masters call. Raft messages are passed to `consensus` unchanged.

use std::sync::Arc;

use consensus::RaftMemberHandle;
use consensus::raft::transport::MembershipChange;
use control::auth::authorizer::{AuthorizationAttributes, RequestAuthorizer, UserIdentity};
use futures::StreamExt;
use futures::stream::BoxStream;
use jiff::Timestamp;
use replica::Replica;
use rpc::pb::membership_request::Change as RequestedChange;
use rpc::pb::peer_server::Peer;
use rpc::peer::{self, PeerPool};
use rpc::{AuthenticatedCertIdentity, pb};
use state::State;
use state::resource::PODS;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::config::Config;
use crate::leader::NodeHeartbeats;
use crate::machines::Machines;
use crate::membership::hash_check;
use crate::operations::rotation::ca_rotation::Authorities;
use crate::operations::rotation::{RotationProgressStream, Rotations};
use crate::peers::addresses::{member_from_proto, member_to_proto};
use crate::peers::peer_transport;
use crate::pki::keyring::EncryptionKeyring;
use crate::server::request::caller;
use crate::server::shedding;
use crate::sessions::SessionManager;
use crate::status::Reporter;
use crate::storage::records;

base::thread_safe! {
    /// The gRPC service on the peer port: Raft messages, forwarded proposals, relayed streams and key distribution.
    pub struct PeerService {
        pub config: Arc<Config>,
        pub consensus: Arc<RaftMemberHandle>,
        pub replica: Replica,
        pub peers: PeerPool,
        pub heartbeats: NodeHeartbeats,
        pub sessions: SessionManager,
        pub shedding: Arc<shedding::State>,
        pub authorizer: RequestAuthorizer,
        pub machines: Machines,
        pub reporter: Arc<Reporter>,
        pub keys: Arc<EncryptionKeyring>,
        pub authorities: Authorities,
        pub rotations: Rotations,
    }
}

impl PeerService {
    /// Returns the caller's member ID after checking its cluster, epoch and membership.
    fn require_member<T>(&self, request: &Request<T>) -> Result<u64, Status> {
        let config = &self.config;
        let caller = caller(request);
        let member = peer::check(request.metadata(), &caller, &config.cluster_id, config.epoch).inspect_err(|_| {
            // The certificate is signed by this cluster's CA, so the caller may be a master of a later epoch.
            if let AuthenticatedCertIdentity::Peer { cluster_id, epoch, .. } = &caller
                && *cluster_id == config.cluster_id
            {
                self.peers.record_call(*epoch, request.metadata());
            }
        })?;
        check_not_removed(&self.replica, member)?;
        self.peers.record_contact(member);
        Ok(member)
    }
}

fn check_not_removed(replica: &Replica, member: u64) -> Result<(), Status> {
    if records::is_removed(&replica.local_state(), member) {
        return Err(peer::removed(member));
    }
    Ok(())
}

fn body(bytes: bytes::Bytes) -> Response<pb::RaftMessage> {
    Response::new(pb::RaftMessage { body: bytes })
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn vote(&self, request: Request<pb::RaftMessage>) -> Result<Response<pb::RaftMessage>, Status> {
        self.require_member(&request)?;
        Ok(body(self.consensus.peers().vote(request.into_inner().body).await?))
    }

    type HeartbeatsStream = BoxStream<'static, Result<pb::RaftMessage, Status>>;

    async fn heartbeats(
        &self,
        request: Request<Streaming<pb::RaftMessage>>,
    ) -> Result<Response<Self::HeartbeatsStream>, Status> {
        let member = self.require_member(&request)?;
        let replica = self.replica.clone();
        let peers = self.peers.clone();
        let consensus = self.consensus.clone();

        let responses = request.into_inner().then(move |message| {
            let membership = check_not_removed(&replica, member);
            if membership.is_ok() {
                peers.record_contact(member);
            }
            let consensus = consensus.clone();
            async move {
                membership?;
                let body = consensus.peers().heartbeat(message?.body).await?;
                Ok(pb::RaftMessage { body })
            }
        });
        Ok(Response::new(responses.boxed()))
    }

    type AppendStream = BoxStream<'static, Result<pb::RaftMessage, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<pb::RaftMessage>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.require_member(&request)?;
        let requests = request.into_inner().map(|message| message.map(|message| message.body));
        let responses = self.consensus.peers().append(requests);
        Ok(Response::new(responses.map(|response| response.map(|body| pb::RaftMessage { body })).boxed()))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::RaftMessage>, Status> {
        self.require_member(&request)?;
        let chunks = request.into_inner().map(|chunk| chunk.map(peer_transport::chunk_from_proto));
        Ok(body(self.consensus.peers().snapshot(chunks.boxed()).await?))
    }

    type FetchSnapshotStream = BoxStream<'static, Result<pb::SnapshotChunk, Status>>;

    async fn fetch_snapshot(
        &self,
        request: Request<pb::RaftMessage>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        self.require_member(&request)?;
        let chunks = self.consensus.peers().fetch_snapshot(request.into_inner().body).await?;
        Ok(Response::new(chunks.map(|chunk| chunk.map(peer_transport::chunk_to_proto)).boxed()))
    }

    async fn transfer_leader(&self, request: Request<pb::RaftMessage>) -> Result<Response<pb::RaftMessage>, Status> {
        self.require_member(&request)?;
        Ok(body(self.consensus.peers().transfer_leader(request.into_inner().body).await?))
    }

    async fn propose(&self, request: Request<pb::ProposeRequest>) -> Result<Response<pb::ProposeResponse>, Status> {
        self.require_member(&request)?;
        let proposed = self.consensus.peers().propose(request.into_inner().commands).await?;
        Ok(Response::new(pb::ProposeResponse { outcomes: proposed.outcomes, index: proposed.index }))
    }

    async fn echo(&self, request: Request<pb::RaftMessage>) -> Result<Response<pb::RaftMessage>, Status> {
        self.require_member(&request)?;
        Ok(Response::new(request.into_inner()))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        self.require_member(&request)?;
        let index = self.consensus.peers().read_index().await?;
        Ok(Response::new(pb::ReadIndexResponse { index }))
    }

    async fn nodes_alive(
        &self,
        request: Request<pb::NodesAliveRequest>,
    ) -> Result<Response<pb::NodesAliveResponse>, Status> {
        self.require_member(&request)?;
        let request = request.into_inner();
        self.heartbeats.record_report(&request);
        // The caller must learn that no leader received its report, so that it can send its nodes to another master.
        let leadership = self.replica.leadership().borrow().clone();
        if leadership.leading.is_none() {
            return Err(Status::failed_precondition("this master is not the leader"));
        }
        let ping_targets = self.heartbeats.reachability().exchange(&request.ping_results);
        Ok(Response::new(pb::NodesAliveResponse { term: leadership.term, ping_targets }))
    }

    async fn session_silence(
        &self,
        request: Request<pb::SessionSilenceRequest>,
    ) -> Result<Response<pb::SessionSilenceResponse>, Status> {
        self.require_member(&request)?;
        Ok(Response::new(self.sessions.session_silence(&request.get_ref().node)))
    }

    async fn session_load(
        &self,
        request: Request<pb::SessionLoadRequest>,
    ) -> Result<Response<pb::SessionLoadResponse>, Status> {
        self.require_member(&request)?;
        let is_ready = *self.config.ready.borrow();
        Ok(Response::new(self.sessions.load(is_ready, self.reporter.incarnation)))
    }

    async fn report_unready(
        &self,
        request: Request<pb::ReportUnreadyRequest>,
    ) -> Result<Response<pb::ReportUnreadyResponse>, Status> {
        let observer = self.require_member(&request)?;
        self.shedding.record(observer, request.into_inner().api_addresses.into_iter().collect());
        Ok(Response::new(pb::ReportUnreadyResponse {}))
    }

    type RelayStream = ReceiverStream<Result<pb::StreamFrame, Status>>;

    async fn relay(&self, request: Request<Streaming<pb::StreamFrame>>) -> Result<Response<Self::RelayStream>, Status> {
        self.require_member(&request)?;
        let mut frames = request.into_inner();
        let open = frames
            .message()
            .await?
            .and_then(|frame| frame.open)
            .ok_or_else(|| Status::invalid_argument("the first frame must open a stream"))?;
        authorize_stream(&open, &self.replica.local_state(), &self.authorizer)?;
        match self.sessions.open_stream(open.clone()).await {
            Some(stream) => Ok(Response::new(crate::sessions::forward_to_master(stream?, frames.boxed()))),
            None => Err(Status::not_found(format!("no session of node {} here", open.node))),
        }
    }

    type CallMachineStream = rpc::machine::FrameStream;

    async fn call_machine(
        &self,
        request: Request<Streaming<pb::StreamFrame>>,
    ) -> Result<Response<Self::CallMachineStream>, Status> {
        self.require_member(&request)?;
        Ok(Response::new(self.machines.accept_from_master(request.into_inner().boxed()).await?))
    }

    type UsagesStream = BoxStream<'static, Result<pb::HeldUsage, Status>>;

    async fn usages(&self, request: Request<pb::UsagesRequest>) -> Result<Response<Self::UsagesStream>, Status> {
        self.require_member(&request)?;
        let usages = self.sessions.usages(request.get_ref());
        Ok(Response::new(futures::stream::iter(usages.into_iter().map(Ok)).boxed()))
    }

    async fn change_membership(
        &self,
        request: Request<pb::MembershipRequest>,
    ) -> Result<Response<pb::MembershipResponse>, Status> {
        let caller = self.require_member(&request)?;
        let requested = request.into_inner().change.ok_or_else(|| Status::invalid_argument("no change"))?;
        let change = match requested {
            RequestedChange::AddLearner(info) if info.id == caller => {
                MembershipChange::AddLearner(member_from_proto(info))
            }
            RequestedChange::Promote(id) if id == caller => MembershipChange::Promote(id),
            RequestedChange::AddLearner(_) | RequestedChange::Promote(_) => {
                return Err(Status::permission_denied("a master may add or promote only itself"));
            }
            RequestedChange::Remove(id) => MembershipChange::Remove(id),
            RequestedChange::Transfer(id) => MembershipChange::Transfer(id),
        };
        self.consensus.peers().change_membership(change.clone()).await?;
        if let MembershipChange::Remove(id) = change {
            records::remove_member(&self.replica, id, Timestamp::now()).await?;
            self.peers.forget(id);
        }
        let leader = self.replica.leadership().borrow().leader.unwrap_or_default();
        Ok(Response::new(pb::MembershipResponse { leader }))
    }

    async fn member_status(
        &self,
        request: Request<pb::MemberStatusRequest>,
    ) -> Result<Response<pb::MemberStatusResponse>, Status> {
        // The time is public, and reading it does not count as contact with the caller.
        if request.get_ref().time_only {
            return Ok(Response::new(pb::MemberStatusResponse { time_ms: rpc::clock::now_ms(), ..Default::default() }));
        }

        let sender = self.require_member(&request)?;
        let id = self.config.member_id;
        let at = request.get_ref().hash_at_revision;
        crate::peers::crash_logs::record(id, sender, &request.get_ref().crash_log);
        let crash_log = crate::peers::crash_logs::local();
        if request.get_ref().fencing_only {
            let incarnation = self.reporter.incarnation;
            return Ok(Response::new(pb::MemberStatusResponse { id, incarnation, crash_log, ..Default::default() }));
        }

        let mut response = self.reporter.local_status().await;
        response.crash_log = crash_log;
        response.awaits_retry = objects::quarantine::LEDGER.lock().awaits_retry;
        response.state_hash_at = self.consensus.hash_at(at).map(hash_check::format_hash).unwrap_or_default();
        let members = self.consensus.members();
        response.members = members.iter().map(|known| member_to_proto(&known.member)).collect();
        Ok(Response::new(response))
    }

    async fn check_api_port(
        &self,
        request: Request<pb::CheckApiPortRequest>,
    ) -> Result<Response<pb::CheckApiPortResponse>, Status> {
        let caller = self.require_member(&request)?;
        let target = request.get_ref().member.unwrap_or(caller);
        let member = self.reporter.members.current().into_iter().find(|member| member.id == target);
        let member = member.ok_or_else(|| Status::not_found("the member's address is not known yet"))?;
        let open = self.reporter.is_open(&member.api_address).await;
        Ok(Response::new(pb::CheckApiPortResponse { open }))
    }

    async fn install_data_keys(
        &self,
        request: Request<pb::InstallDataKeysRequest>,
    ) -> Result<Response<pb::InstallDataKeysResponse>, Status> {
        self.require_member(&request)?;
        let request = request.into_inner();
        self.keys.install(request.data_keys, request.only).await?;
        Ok(Response::new(pb::InstallDataKeysResponse {}))
    }

    async fn install_issuers(
        &self,
        request: Request<pb::InstallIssuersRequest>,
    ) -> Result<Response<pb::InstallIssuersResponse>, Status> {
        self.require_member(&request)?;
        self.authorities.install_locally(request.into_inner()).await?;
        Ok(Response::new(pb::InstallIssuersResponse {}))
    }

    async fn renew_own(&self, request: Request<pb::RenewOwnRequest>) -> Result<Response<pb::RenewOwnResponse>, Status> {
        self.require_member(&request)?;
        Ok(Response::new(pb::RenewOwnResponse { nodes: self.authorities.renew_locally().await? }))
    }

    type RotateStream = RotationProgressStream;

    async fn rotate(&self, request: Request<pb::RotateRequest>) -> Result<Response<Self::RotateStream>, Status> {
        self.require_member(&request)?;
        Ok(Response::new(self.rotations.rotate_as_leader(request.get_ref().what()).await?))
    }
}

/// Authorizes a relayed stream again, regardless of what the relaying master decided: the user must have access to the
/// subresource, and the pod with that UID must be bound to that node. A node proxy request has no pod to check.
fn authorize_stream(open: &pb::StreamOpen, state: &State, authorizer: &RequestAuthorizer) -> Result<(), Status> {
    if open.machine.is_some() {
        return Err(Status::permission_denied("no user may call the agent of a machine"));
    }
    let user = match open.user.as_str() {
        "" => return Err(Status::permission_denied("a relayed stream names no user")),
        name => UserIdentity { name: name.to_owned(), groups: open.groups.clone(), ..UserIdentity::default() },
    };
    // Every node may read the probe report of another, but nothing else in the same request.
    let only_report =
        pb::StreamOpen { node: open.node.clone(), user: open.user.clone(), probe_report: true, ..Default::default() };
    if *open == only_report {
        return Ok(());
    }
    let requested = AuthorizationAttributes { namespace: open.namespace.clone(), ..stream_attributes(open)? };
    authorizer.authorize(&user, &requested, state).map_err(|error| Status::permission_denied(error.to_string()))?;
    if let Some(node) = &open.itself {
        // `[https:]name[:port]`
        let ours = node.name.split(':').any(|part| part == open.node);
        return if ours { Ok(()) } else { Err(Status::not_found(format!("{} is not node {}", node.name, open.node))) };
    }
    let pod = state.get(&PODS.key(&open.namespace, &open.pod));
    if pod.is_some_and(|pod| pod.header.uid == open.uid && pod.header.node == open.node) {
        return Ok(());
    }
    Err(Status::not_found(format!("pod {}/{} is not on node {}", open.namespace, open.pod, open.node)))
}

/// Reconstructs the authorization attributes of the API request that opened a stream.
fn stream_attributes(open: &pb::StreamOpen) -> Result<AuthorizationAttributes, Status> {
    let of_pod = |verb: &str, subresource: &str| AuthorizationAttributes {
        verb: verb.to_owned(),
        resource: "pods".to_owned(),
        subresource: subresource.to_owned(),
        name: open.pod.clone(),
        ..AuthorizationAttributes::default()
    };
    Ok(match open {
        pb::StreamOpen { exec: Some(_), .. } => of_pod("create", "exec"),
        pb::StreamOpen { attach: Some(_), .. } => of_pod("create", "attach"),
        pb::StreamOpen { connect: Some(connect), .. } => match connect.resource.as_str() {
            "" => of_pod("create", "portforward"),
            "pods" | "services" => AuthorizationAttributes {
                verb: connect.verb.clone(),
                resource: connect.resource.clone(),
                subresource: "proxy".to_owned(),
                name: connect.name.clone(),
                ..AuthorizationAttributes::default()
            },
            other => return Err(Status::permission_denied(format!("there is no proxy of {other}"))),
        },
        pb::StreamOpen { itself: Some(node), .. } => AuthorizationAttributes {
            verb: node.verb.clone(),
            resource: "nodes".to_owned(),
            subresource: "proxy".to_owned(),
            name: node.name.clone(),
            ..AuthorizationAttributes::default()
        },
        _ => of_pod("get", "log"),
    })
}

#[cfg(test)]
mod tests {
    use control::auth::authorizer;
    use state::{Command, Key, PutObjectOp, RaftEntryId, RecordHeader, StoreTransactionOp};

    use super::*;

    #[test]
    fn a_relayed_stream_is_authorized_again() {
        let mut state = State::default();
        let header =
            |uid: &str, node: &str| RecordHeader { uid: uid.into(), node: node.into(), ..RecordHeader::default() };
        let put = |key, header| StoreTransactionOp::put(PutObjectOp { key, header, ..PutObjectOp::default() });
        let ops = vec![
            put(Key::namespace("default"), header("ns", "")),
            put(Key::node("n1"), header("n", "")),
            put(PODS.key("default", "web"), header("u1", "n1")),
        ];
        let applied = state.apply(RaftEntryId { term: 1, index: 1 }, &Command { ops, ..Command::default() });
        assert_eq!(applied.outcome.rejection, None);
        let open = pb::StreamOpen {
            node: "n1".into(),
            user: "admin".into(),
            groups: vec![authorizer::MASTERS_GROUP.into()],
            namespace: "default".into(),
            pod: "web".into(),
            uid: "u1".into(),
            ..Default::default()
        };
        let authorizer = RequestAuthorizer::default();
        authorize_stream(&open, &state, &authorizer).expect("the admin may");
        let denied = tonic::Code::PermissionDenied;
        for (open, code) in [
            (pb::StreamOpen { groups: vec![], ..open.clone() }, denied),
            (pb::StreamOpen { user: String::new(), ..open.clone() }, denied),
            (pb::StreamOpen { machine: Some(Box::default()), ..open.clone() }, denied),
            (
                pb::StreamOpen {
                    user: "system:node:n1".into(),
                    groups: vec![authorizer::NODES_GROUP.into()],
                    ..open.clone()
                },
                denied,
            ),
            (
                pb::StreamOpen {
                    connect: Some(pb::ConnectOptions { resource: "secrets".into(), ..Default::default() }),
                    ..open.clone()
                },
                denied,
            ),
            (pb::StreamOpen { uid: "u2".into(), ..open.clone() }, tonic::Code::NotFound),
            (pb::StreamOpen { node: "n2".into(), ..open }, tonic::Code::NotFound),
        ] {
            assert_eq!(authorize_stream(&open, &state, &authorizer).expect_err("refused").code(), code, "{open:?}");
        }
    }

    #[test]
    fn stream_attributes_match_the_original_request() {
        let open = pb::StreamOpen { pod: "web".into(), ..Default::default() };
        let connect = |verb: &str, resource: &str, name: &str| {
            let [verb, resource, name] = [verb, resource, name].map(str::to_owned);
            pb::StreamOpen {
                connect: Some(pb::ConnectOptions { port: 80, verb, resource, name, tls: false }),
                ..open.clone()
            }
        };
        for (open, want) in [
            (open.clone(), ("get", "pods", "log", "web")),
            (
                pb::StreamOpen { exec: Some(pb::ExecOptions::default()), ..open.clone() },
                ("create", "pods", "exec", "web"),
            ),
            (
                pb::StreamOpen { attach: Some(pb::AttachOptions::default()), ..open.clone() },
                ("create", "pods", "attach", "web"),
            ),
            (connect("", "", ""), ("create", "pods", "portforward", "web")),
            (connect("patch", "pods", "web:80"), ("patch", "pods", "proxy", "web:80")),
            (connect("get", "services", "s:http"), ("get", "services", "proxy", "s:http")),
            (
                pb::StreamOpen {
                    itself: Some(pb::NodeOptions { verb: "get".into(), name: "n1:10250".into() }),
                    ..Default::default()
                },
                ("get", "nodes", "proxy", "n1:10250"),
            ),
        ] {
            let AuthorizationAttributes { verb, resource, subresource, name, .. } =
                stream_attributes(&open).expect("asked");
            assert_eq!((verb.as_str(), resource.as_str(), subresource.as_str(), name.as_str()), want);
        }
    }
}
