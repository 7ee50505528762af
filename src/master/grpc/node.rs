//! The `NodeSession` gRPC service that kubelets call. A node's name and UID always come from its certificate.

use std::sync::Arc;

use futures::StreamExt;
use rpc::AuthenticatedCertIdentity;
use rpc::pb::{self, node_session_server::NodeSession};
use rpc::pki::NodeCertSubject;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::caller;
use crate::context::MasterContext;
use crate::sessions::{MasterMessageStream, NodeWriteRateLimitClass, check_node};

/// The gRPC metadata key in which a node identifies the requested stream that it is opening.
const STREAM_ID_METADATA: &str = "hactl-stream";

/// The gRPC service through which kubelets open sessions and streams and renew their certificates.
pub struct NodeGrpcService(pub Arc<MasterContext>);

impl NodeGrpcService {
    /// Returns the name and UID of the calling node.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless the caller has a valid node certificate of this cluster.
    pub fn require_node<T>(&self, request: &Request<T>) -> Result<(String, String), Status> {
        match caller(request) {
            AuthenticatedCertIdentity::Node { cluster_id, name, uid } if cluster_id == self.0.config.cluster_id => {
                Ok((name, uid))
            }
            AuthenticatedCertIdentity::Node { cluster_id, .. } => Err(Status::permission_denied(format!(
                "you are a node of cluster {cluster_id}, this is {}",
                self.0.config.cluster_id
            ))),
            late @ AuthenticatedCertIdentity::ExpiredNode { .. } => {
                Err(Status::permission_denied(format!("{late} must renew it first")))
            }
            other => Err(Status::permission_denied(format!("{other} is not a node"))),
        }
    }

    /// Returns the name and UID of the calling node, accepting a recently expired certificate. The listener has checked
    /// that its Node exists.
    pub(super) fn require_node_allow_expired<T>(&self, request: &Request<T>) -> Result<(String, String), Status> {
        match caller(request) {
            AuthenticatedCertIdentity::ExpiredNode { cluster_id, name, uid }
                if cluster_id == self.0.config.cluster_id =>
            {
                Ok((name, uid))
            }
            _ => self.require_node(request),
        }
    }
}

#[tonic::async_trait]
impl NodeSession for NodeGrpcService {
    type SessionStream = MasterMessageStream;

    async fn session(
        &self,
        request: Request<Streaming<pb::NodeMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (name, uid) = self.require_node(&request)?;
        let messages = self.0.sessions.open(name, uid, request.into_inner()).await?;
        Ok(Response::new(messages))
    }

    type StreamStream = ReceiverStream<Result<pb::StreamFrame, Status>>;

    async fn stream(
        &self,
        request: Request<Streaming<pb::StreamFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let (name, _) = self.require_node(&request)?;
        let id =
            request.metadata().get(STREAM_ID_METADATA).and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
        let frames = self.0.sessions.accept_stream(&name, &id, request.into_inner().boxed())?;
        Ok(Response::new(frames))
    }

    async fn renew_certificate(
        &self,
        request: Request<pb::RenewRequest>,
    ) -> Result<Response<pb::RenewResponse>, Status> {
        let late = matches!(caller(&request), AuthenticatedCertIdentity::ExpiredNode { .. });
        let (name, uid) = self.require_node_allow_expired(&request)?;
        // Only this linearizable check keeps a deleted node from obtaining a valid certificate.
        let state = self.0.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        check_node(&state, &name, &uid)?;
        if !self.0.sessions.try_charge(&name, NodeWriteRateLimitClass::Session, 0) {
            return Err(Status::resource_exhausted(format!("node {name} renews its certificate too often")));
        }
        tracing::info!(node = name, late, "renewing node certificate");
        let name = NodeCertSubject { cluster_id: self.0.config.cluster_id.clone(), name, uid };
        let ttl = self.0.config.lifetimes.node;
        let issuers = self.0.trust.signing_cas();
        let certificate_pem = issuers
            .issue_node(&request.into_inner().csr_pem, &name, ttl, self.0.unix_now())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let issuers_pem = issuers.bundles().client;
        Ok(Response::new(pb::RenewResponse { certificate_pem, issuers_pem }))
    }
}
