//! The `Cluster` gRPC service behind `hactl cluster`: joining and leaving, join tokens, status, snapshots and
//! rotations. All methods except `Issuers`, `Join` and `CheckPeerPort` require an administrator, but a node may remove
//! itself.

use std::sync::Arc;

use consensus::RaftMemberHandle;
use futures::stream::{BoxStream, TryStreamExt};
use jiff::Timestamp;
use replica::Replica;
use rpc::AuthenticatedCertIdentity;
use rpc::pb::{self, cluster_server::Cluster};
use rpc::pki::unix_now;
use rpc::token::JoinToken;
use state::{Command, CommandRejection, Key, Precondition, StoreTransactionOp};
use tonic::{Request, Response, Status};

use super::{give_up, image_import, linearizable_read, rebalance, settings_report, snapshots, undo};
use crate::config::Config;
use crate::grpc::join::Registrar;
use crate::machines::Machines;
use crate::membership::join_checks;
use crate::operations::backup::capture::Capturer;
use crate::operations::rotation::ca_rotation::Authorities;
use crate::operations::rotation::{RotationProgressStream, Rotations};
use crate::peers::members::{Members, consensus_status};
use crate::pki::trust::CertificateManager;
use crate::server::audit_layer::{add_audit_details, add_issued_certificate};
use crate::server::request::{caller, invalid_argument, require_admin};
use crate::sessions::volume_folders;
use crate::status::Reporter;
use crate::storage::records;

const DEFAULT_TOKEN_TTL_SECONDS: u64 = 24 * 3600;
const MAX_TOKEN_TTL_SECONDS: u64 = 365 * 24 * 3600;
/// Number of expired join tokens that are kept, because they may only look expired by a clock that is ahead.
const EXPIRED_TOKENS_KEPT: usize = 16;

base::thread_safe! {
    /// The gRPC service behind `hactl cluster`, which manages members, join tokens, snapshots and rotations.
    pub struct ClusterService {
        pub config: Arc<Config>,
        pub replica: Replica,
        pub consensus: Arc<RaftMemberHandle>,
        pub members: Members,
        pub trust: Arc<CertificateManager>,
        pub registrar: Registrar,
        pub reporter: Arc<Reporter>,
        pub capturer: Capturer,
        pub machines: Machines,
        pub rotations: Rotations,
        pub authorities: Authorities,
    }
}

fn roles(master: bool, node: bool) -> &'static str {
    match (master, node) {
        (true, true) => "master and node",
        (true, false) => "master",
        (false, _) => "node",
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn issuers(&self, request: Request<pb::IssuersRequest>) -> Result<Response<pb::IssuersResponse>, Status> {
        let bundles = self.trust.bundles();
        let token = records::token(&self.replica.local_state(), &request.get_ref().token_id);
        Ok(Response::new(pb::IssuersResponse {
            peer_issuer_pem: bundles.peer,
            node_issuer_pem: bundles.node,
            client_issuer_pem: bundles.client,
            founder: self.config.founder.clone(),
            unix_ms: Timestamp::now().as_millisecond(),
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
            token_known: token.is_some_and(|token| token.expires > unix_now() && token.pin == request.get_ref().pin),
        }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinResponse>, Status> {
        let join_request = request.get_ref();
        join_checks::check_fields(join_request)?;
        let role = roles(join_request.master, join_request.node);
        add_audit_details(
            &request,
            format!("{role} with token {}, named {:?}", join_request.token_id, join_request.name),
        );
        let response = self.registrar.handle_join(join_request).await?;
        add_issued_certificate(&request, &response.node_certificate_pem);
        Ok(Response::new(response))
    }

    async fn check_peer_port(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::CheckPeerPortResponse>, Status> {
        join_checks::check_fields(request.get_ref())?;
        let source = request.extensions().get::<std::net::IpAddr>().copied();
        Ok(Response::new(self.registrar.probe_joiner(request.get_ref(), source).await?))
    }

    async fn leave(&self, request: Request<pb::LeaveRequest>) -> Result<Response<pb::LeaveResponse>, Status> {
        let own = match caller(&request) {
            AuthenticatedCertIdentity::Node { name, uid, .. } => Some((name, uid)),
            _ => None,
        };
        let leave_request = request.get_ref();
        add_audit_details(&request, format!("member {}, node {:?}", leave_request.member_id, leave_request.node));
        let is_self = leave_request.member_id == 0 && own.as_ref().is_some_and(|(name, _)| *name == leave_request.node);
        if !is_self {
            require_admin(&request)?;
        }
        let leave_request = request.into_inner();
        // This master may not have heard of a member that has just joined. Other removals need no read, so that a
        // master with a full disk can still remove itself.
        let members = self.members.current();
        let is_removable = members.len() > 1 && members.iter().any(|member| member.id == leave_request.member_id);
        if leave_request.member_id != 0 && !is_removable {
            linearizable_read(&self.replica).await?;
        }

        // Check before anything is changed.
        self.members.check_not_last(leave_request.member_id)?;
        if !leave_request.node.is_empty() {
            self.delete_node(&leave_request.node, own.filter(|_| is_self).map(|(_, uid)| uid)).await?;
        }
        if leave_request.member_id != 0 {
            self.members.remove(leave_request.member_id).await?;
        }
        Ok(Response::new(pb::LeaveResponse {}))
    }

    async fn give_up(&self, request: Request<pb::GiveUpRequest>) -> Result<Response<pb::GiveUpResponse>, Status> {
        require_admin(&request)?;
        let pb::GiveUpRequest { names, dry_run, .. } = request.get_ref();
        add_audit_details(&request, format!("dry run {dry_run}, machines {names:?}"));
        Ok(Response::new(give_up::run(self, request.get_ref()).await?))
    }

    type PlanUndoStream = undo::PartStream;

    async fn plan_undo(
        &self,
        request: Request<tonic::Streaming<pb::UndoRequest>>,
    ) -> Result<Response<Self::PlanUndoStream>, Status> {
        require_admin(&request)?;
        Ok(Response::new(undo::plan(&self.capturer, request).await?))
    }

    async fn deleted_volumes(
        &self,
        request: Request<pb::DeletedVolumesRequest>,
    ) -> Result<Response<pb::DeletedVolumesResponse>, Status> {
        require_admin(&request)?;
        let state = linearizable_read(&self.replica).await?;
        let name = &request.get_ref().erase;
        if !name.is_empty() {
            add_audit_details(&request, format!("erase {name:?}"));
            let command = volume_folders::erase(&state, name, Timestamp::now());
            let command = command.ok_or_else(|| Status::not_found(format!("no node keeps a deleted volume {name}")))?;
            records::check_applied(records::propose(&self.replica, command).await?)?;
        }
        let retention = self.config.cluster_settings.current().deleted_volume_retention;
        Ok(Response::new(pb::DeletedVolumesResponse { volumes: volume_folders::deleted(&state, retention) }))
    }

    async fn status(
        &self,
        request: Request<pb::ClusterStatusRequest>,
    ) -> Result<Response<pb::ClusterStatusResponse>, Status> {
        require_admin(&request)?;
        Ok(Response::new(self.reporter.cluster_status().await))
    }

    async fn create_token(
        &self,
        request: Request<pb::CreateTokenRequest>,
    ) -> Result<Response<pb::CreateTokenResponse>, Status> {
        require_admin(&request)?;
        let pin = self.trust.bundles().pin().map_err(|error| Status::internal(error.to_string()))?;
        let token = JoinToken::generate(&pin).map_err(|error| Status::internal(error.to_string()))?;
        let role = roles(request.get_ref().master, request.get_ref().node);
        add_audit_details(&request, format!("token {}, which admits a {role}", token.id));

        let request = request.into_inner();
        if !request.master && !request.node {
            return Err(invalid_argument("specify the token's roles: master, node or both"));
        }
        let ttl = if request.ttl_seconds == 0 { DEFAULT_TOKEN_TTL_SECONDS } else { request.ttl_seconds };
        if ttl > MAX_TOKEN_TTL_SECONDS {
            return Err(invalid_argument("a token's TTL must be at most one year"));
        }
        let nodes_max = request.nodes_max;
        if nodes_max > join_checks::MAX_NODES {
            return Err(invalid_argument(format!("--max-nodes must be at most {}", join_checks::MAX_NODES)));
        }
        let expires = self.trust.clocks.now().as_second() + i64::try_from(ttl).unwrap_or(i64::MAX);
        let stored = records::JoinTokenRecord {
            id: token.id.clone(),
            hash: token.hashed(),
            master: request.master,
            node: request.node,
            expires,
            description: request.description,
            pin,
            nodes_max,
            masters_max: request.masters_max,
            node_name: request.node_name,
            ..Default::default()
        };
        self.delete_expired_tokens().await?;
        records::put_token(&self.replica, &stored, Timestamp::now()).await?;
        Ok(Response::new(pb::CreateTokenResponse { token: token.to_string(), id: token.id, expires }))
    }

    async fn list_tokens(
        &self,
        request: Request<pb::ListTokensRequest>,
    ) -> Result<Response<pb::ListTokensResponse>, Status> {
        require_admin(&request)?;
        let state = linearizable_read(&self.replica).await?;
        let now = self.trust.clocks.now().as_second();
        let pin = self.trust.bundles().pin().map_err(|error| Status::internal(error.to_string()))?;
        let tokens = records::tokens(&state)
            .into_iter()
            .filter(|token| token.expires > now)
            .map(|token| pb::TokenInfo {
                masters_left: remaining(token.masters_max, token.member_ids.len()),
                nodes_left: remaining(token.nodes_max, token.node_uids.len()),
                id: token.id,
                master: token.master,
                node: token.node,
                expires: token.expires,
                description: token.description,
                outdated: !token.pin.is_empty() && token.pin != pin,
            })
            .collect();
        Ok(Response::new(pb::ListTokensResponse { tokens }))
    }

    async fn revoke_token(
        &self,
        request: Request<pb::RevokeTokenRequest>,
    ) -> Result<Response<pb::RevokeTokenResponse>, Status> {
        require_admin(&request)?;
        add_audit_details(&request, format!("token {}", request.get_ref().id));
        let id = request.into_inner().id;
        let state = linearizable_read(&self.replica).await?;
        if records::token(&state, &id).is_none() {
            return Err(Status::not_found(format!("there is no token {id}; `hactl cluster token list` shows all")));
        }
        records::delete_tokens(&self.replica, &[id], Timestamp::now()).await?;
        Ok(Response::new(pb::RevokeTokenResponse {}))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        require_admin(&request)?;
        add_audit_details(&request, format!("member {}", request.get_ref().to));
        self.consensus.request_leader_transfer(request.get_ref().to).await.map_err(consensus_status)?;
        Ok(Response::new(pb::TransferLeaderResponse {}))
    }

    async fn rebalance(
        &self,
        request: Request<pb::RebalanceRequest>,
    ) -> Result<Response<pb::RebalanceResponse>, Status> {
        require_admin(&request)?;
        let pb::RebalanceRequest { namespace, name, dry_run, .. } = request.get_ref();
        add_audit_details(&request, format!("dry run {dry_run}, namespace {namespace:?}, workload {name:?}"));
        Ok(Response::new(rebalance::step(&self.replica, &self.reporter.sessions, request.into_inner()).await?))
    }

    async fn settings(&self, request: Request<pb::SettingsRequest>) -> Result<Response<pb::SettingsResponse>, Status> {
        require_admin(&request)?;
        Ok(Response::new(settings_report::collect(&self.machines, &request.into_inner().names).await))
    }

    type ImportImagesStream = image_import::ResponseStream;

    async fn import_images(
        &self,
        request: Request<tonic::Streaming<pb::ImageArchiveChunk>>,
    ) -> Result<Response<Self::ImportImagesStream>, Status> {
        require_admin(&request)?;
        Ok(Response::new(image_import::relay(&self.machines, request).await?))
    }

    type SaveSnapshotStream = crate::snapshot::source::SnapshotPartStream;

    async fn save_snapshot(
        &self,
        request: Request<pb::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        require_admin(&request)?;
        Ok(Response::new(snapshots::save(&self.capturer).await?))
    }

    type CollectDiagnosticsStream = BoxStream<'static, Result<pb::FileChunk, Status>>;

    async fn collect_diagnostics(
        &self,
        request: Request<pb::MachineDiagnosticsRequest>,
    ) -> Result<Response<Self::CollectDiagnosticsStream>, Status> {
        require_admin(&request)?;
        add_audit_details(&request, format!("machine {:?}", request.get_ref().machine));
        let pb::MachineDiagnosticsRequest { machine, options } = request.into_inner();
        let agent = self.machines.agent(&machine);
        let files = agent.collect(options.unwrap_or_default()).await?;
        Ok(Response::new(Box::pin(files.map_err(Status::from))))
    }

    async fn set_recovery_key(
        &self,
        request: Request<pb::SetRecoveryKeyRequest>,
    ) -> Result<Response<pb::SetRecoveryKeyResponse>, Status> {
        require_admin(&request)?;
        Ok(Response::new(snapshots::set_key(&self.replica, request.into_inner()).await?))
    }

    type RotateStream = RotationProgressStream;

    async fn rotate(&self, request: Request<pb::RotateRequest>) -> Result<Response<Self::RotateStream>, Status> {
        require_admin(&request)?;
        add_audit_details(&request, request.get_ref().what().as_str_name().to_owned());
        let steps = self.rotations.rotate(request.get_ref().what()).await?;
        Ok(Response::new(steps))
    }

    async fn renew_certificates(
        &self,
        request: Request<pb::RenewCertificatesRequest>,
    ) -> Result<Response<pb::RenewCertificatesResponse>, Status> {
        require_admin(&request)?;
        let AuthenticatedCertIdentity::User { name, groups } = caller(&request) else {
            return Err(Status::permission_denied("only a user has a kubeconfig"));
        };
        let [group] = groups.as_slice() else {
            return Err(Status::failed_precondition(format!(
                "user {name} is in several groups, so hactl did not issue that certificate: renew it with its issuer"
            )));
        };
        self.trust.clocks.check_signing()?;
        let issuers = self.trust.signing_cas();
        let ttl = self.config.lifetimes().user;
        let csr = &request.get_ref().csr_pem;
        let certificate_pem = issuers.issue_user(csr, &name, Some(group), ttl, unix_now()).map_err(invalid_argument)?;
        add_issued_certificate(&request, &certificate_pem);
        let client_issuer_pem = issuers.bundles().client;
        let mut response = pb::RenewCertificatesResponse { certificate_pem, client_issuer_pem, ..Default::default() };
        let members = if request.get_ref().only_user { Vec::new() } else { self.members.cached() };
        for member in members {
            match self.authorities.renew(&member).await {
                Ok(nodes) => {
                    response.masters.push(member.name);
                    response.nodes.extend(nodes);
                }
                Err(status) => response.failed.push(format!("{}: {}", member.name, status.message())),
            }
        }
        response.nodes.sort();
        Ok(Response::new(response))
    }
}

impl ClusterService {
    pub(super) async fn delete_node(&self, name: &str, uid: Option<String>) -> Result<(), Status> {
        let key = Key::node(name);
        let mut preconditions = vec![Precondition::exists(key.clone())];
        if let Some(uid) = uid {
            preconditions.push(Precondition::uid(key.clone(), uid));
        }
        let command = Command {
            preconditions,
            ops: vec![StoreTransactionOp::delete(key)],
            time_ms: Timestamp::now().as_millisecond(),
            ..Command::default()
        };
        match records::propose(&self.replica, command).await?.rejection {
            None | Some(CommandRejection::NotFound(_)) => Ok(()),
            Some(CommandRejection::Conflict(_)) => {
                Err(Status::permission_denied(format!("node {name} is another machine now")))
            }
            Some(other) => Err(Status::internal(format!("{other:?}"))),
        }
    }

    async fn delete_expired_tokens(&self) -> Result<(), Status> {
        let tokens = records::tokens(&self.replica.local_state());
        let expired = tokens_to_delete(tokens, self.trust.clocks.now().as_second());
        if expired.is_empty() {
            return Ok(());
        }
        records::delete_tokens(&self.replica, &expired, Timestamp::now()).await
    }
}

/// Returns how many more machines a token admits, or `None` if `limit` is 0, which means no limit.
fn remaining(limit: u32, joined: usize) -> Option<u32> {
    if limit == 0 { None } else { Some(limit.saturating_sub(joined as u32)) }
}

/// Returns the IDs of the tokens that have expired at the Unix time `now`, except those that expired last.
fn tokens_to_delete(mut tokens: Vec<records::JoinTokenRecord>, now: i64) -> Vec<String> {
    tokens.retain(|token| token.expires <= now);
    tokens.sort_by_key(|token| std::cmp::Reverse(token.expires));
    tokens.into_iter().skip(EXPIRED_TOKENS_KEPT).map(|token| token.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_ahead_does_not_delete_the_latest_tokens() {
        let token = |expires: i64| records::JoinTokenRecord { id: expires.to_string(), expires, ..Default::default() };
        let tokens = Vec::from_iter((1..=18).map(token));

        assert!(tokens_to_delete(tokens.clone(), 16).is_empty());
        assert_eq!(tokens_to_delete(tokens, i64::MAX), ["2", "1"]);
    }
}
