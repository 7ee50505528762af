//! The `NodeSession` gRPC service that kubelets call. A node's name and UID always come from its certificate.

use std::net::IpAddr;
use std::sync::Arc;

use control::network::serving_certificate;
use futures::StreamExt;
use replica::Replica;
use rpc::AuthenticatedCertIdentity;
use rpc::pb::{self, node_session_server::NodeSession};
use rpc::pki::{NodeSubject, unix_now};
use state::State;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::config::{Config, host};
use crate::pki::trust::CertificateManager;
use crate::server::audit_layer::add_issued_certificate;
use crate::server::request::{caller, require_node, require_node_allow_expired};
use crate::sessions::{MasterMessageStream, SessionManager, WriteClass, check_node};
use crate::storage::records;

/// The gRPC metadata key in which a node identifies the requested stream that it is opening.
const STREAM_ID_METADATA: &str = "hactl-stream";

/// The gRPC service through which kubelets open sessions and streams and obtain their certificates.
pub struct NodeGrpcService {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub sessions: SessionManager,
    pub trust: Arc<CertificateManager>,
    pub settings: watch::Receiver<Arc<control::Settings>>,
}

impl NodeGrpcService {
    /// Checks that this master may sign a certificate for the node now, and returns the state that shows it.
    async fn authorize_signing(&self, name: &str, uid: &str) -> Result<Arc<State>, Status> {
        self.trust.clocks.check_signing()?;
        // Only this linearizable check keeps a deleted node from obtaining a valid certificate.
        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        check_node(&state, name, uid)?;
        if !self.sessions.try_charge(name, WriteClass::Session, 0) {
            return Err(Status::resource_exhausted(format!("node {name} renews its certificate too often")));
        }
        Ok(state)
    }

    /// Returns the IP addresses in this master's API certificate, and those that the masters advertise.
    fn master_addresses(&self, state: &State) -> Vec<IpAddr> {
        let mut hosts = self.config.api_name().subject_alt_names();
        for (_, member) in records::members(state) {
            if !member.removed {
                hosts.push(host(&member.api_address).to_owned());
                hosts.push(host(&member.peer_address).to_owned());
            }
        }
        hosts.iter().filter_map(|name| name.parse().ok()).collect()
    }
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
        self.authorize_signing(&name, &uid).await?;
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

    async fn issue_serving_certificate(
        &self,
        request: Request<pb::ServingCertificateRequest>,
    ) -> Result<Response<pb::ServingCertificateResponse>, Status> {
        let (name, uid) = require_node(&request, &self.config.cluster_id)?;
        let state = self.authorize_signing(&name, &uid).await?;
        let masters = self.master_addresses(&state);
        let settings = self.settings.borrow().clone();
        let trust = self.trust.clone();
        let pb::ServingCertificateRequest { csr_pem, addresses } = request.get_ref().clone();

        let issue = move || -> Result<String, Status> {
            let is_master = trust.is_local_node(&uid);
            let request = serving_certificate::Request { node: &name, addresses: &addresses, is_master };
            let approved = serving_certificate::approve(&request, &masters, &state, &settings)
                .map_err(|denial| Status::failed_precondition(denial.to_string()))?;
            let issued = trust.serving_cas().issue_kubelet_serving(&csr_pem, &name, &approved, unix_now());
            issued.map_err(|error| Status::invalid_argument(error.to_string()))
        };
        let certificate_pem = base::task::blocking(issue).await?;
        add_issued_certificate(&request, &certificate_pem);
        Ok(Response::new(pb::ServingCertificateResponse { certificate_pem }))
    }
}
