//! The `NodeSession` gRPC service that kubelets call. A node's name and UID always come from its certificate.

use std::sync::Arc;

use futures::StreamExt;
use replica::Replica;
use rpc::AuthenticatedCertIdentity;
use rpc::pb::{self, node_session_server::NodeSession};
use rpc::pki::{NodeSubject, unix_now};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::config::Config;
use crate::pki::trust::CertificateManager;
use crate::server::audit_layer::add_issued_certificate;
use crate::server::request::{caller, require_node, require_node_allow_expired};
use crate::sessions::{MasterMessageStream, SessionManager, WriteClass, check_node};

/// The gRPC metadata key in which a node identifies the requested stream that it is opening.
const STREAM_ID_METADATA: &str = "hactl-stream";

/// The gRPC service through which kubelets open sessions and streams and renew their certificates.
pub struct NodeGrpcService {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub sessions: SessionManager,
    pub trust: Arc<CertificateManager>,
}

#[tonic::async_trait]
impl NodeSession for NodeGrpcService {
    type SessionStream = MasterMessageStream;

    async fn session(
        &self,
        request: Request<Streaming<pb::NodeMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (name, uid) = require_node(&request, &self.config.cluster_id)?;
        let sessions = self.sessions.for_call(&request);
        let messages = sessions.open(name, uid, request.into_inner()).await?;
        Ok(Response::new(messages))
    }

    type StreamStream = ReceiverStream<Result<pb::StreamFrame, Status>>;

    async fn stream(
        &self,
        request: Request<Streaming<pb::StreamFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let (name, _) = require_node(&request, &self.config.cluster_id)?;
        let id =
            request.metadata().get(STREAM_ID_METADATA).and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
        let frames = self.sessions.accept_stream(&name, &id, request.into_inner().boxed())?;
        Ok(Response::new(frames))
    }

    async fn renew_certificate(
        &self,
        request: Request<pb::RenewRequest>,
    ) -> Result<Response<pb::RenewResponse>, Status> {
        let late = matches!(caller(&request), AuthenticatedCertIdentity::ExpiredNode { .. });
        let (name, uid) = require_node_allow_expired(&request, &self.config.cluster_id)?;
        self.trust.clocks.check_signing()?;
        // Only this linearizable check keeps a deleted node from obtaining a valid certificate.
        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        check_node(&state, &name, &uid)?;
        if !self.sessions.try_charge(&name, WriteClass::Session, 0) {
            return Err(Status::resource_exhausted(format!("node {name} renews its certificate too often")));
        }
        tracing::info!(node = name, late, "renewing node certificate");
        let name = NodeSubject { cluster_id: self.config.cluster_id.clone(), name, uid };
        let ttl = self.config.lifetimes().node;
        let issuers = self.trust.signing_cas();
        let certificate_pem = issuers
            .issue_node(&request.get_ref().csr_pem, &name, ttl, unix_now())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        add_issued_certificate(&request, &certificate_pem);
        let issuers_pem = issuers.bundles().client;
        Ok(Response::new(pb::RenewResponse { certificate_pem, issuers_pem }))
    }
}
