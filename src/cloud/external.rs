//! Client and server for external cloud providers (`proto/hactl/v1/cloud.proto`). The messages have the same fields as
//! the types of the cloud model.
//!
//! **Invariant:** the external provider runs on this machine, because it receives join tokens and its responses can
//! cause Nodes to be deleted.

use std::sync::Arc;

use control::CloudSettings;
use control::cloud::annotations::LoadBalancerCapabilities;
use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudError, CloudErrorKind, CloudInstance, CloudInventory, DesiredCloudResource,
    MachineTypeInfo,
};
use rpc::cloud::provider_client::ProviderClient;
use rpc::cloud::{self as pb, provider_server};
use serde_json::json;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use crate::api_client::{OPERATION_TIMEOUT, unavailable};
use crate::descriptor::{CloudLocationDefaults, CloudProviderDescriptor};
use crate::{CloudApiClient, CloudProvider, Result};

/// The descriptor of external providers, about which hactl assumes nothing.
pub(crate) static DESCRIPTOR: CloudProviderDescriptor = CloudProviderDescriptor {
    name: "external",
    default_machine_type: None,
    needs_region: false,
    needs_project: false,
    variable_prefixes: &[],
    location_defaults: |_| CloudLocationDefaults::default(),
    load_balancer_rules: LoadBalancerCapabilities::COMMON,
    connect: |settings, calls| Ok(Arc::new(ExternalProvider::new(settings, calls)?)),
    identity: None,
    metadata: None,
};

const CODES: &[(Code, CloudErrorKind)] = &[
    (Code::Aborted, CloudErrorKind::Pending),
    (Code::ResourceExhausted, CloudErrorKind::Throttled),
    (Code::OutOfRange, CloudErrorKind::QuotaExceeded),
    (Code::Unauthenticated, CloudErrorKind::Unauthenticated),
    (Code::PermissionDenied, CloudErrorKind::PermissionDenied),
    (Code::NotFound, CloudErrorKind::NotFound),
    (Code::AlreadyExists, CloudErrorKind::NotOurs),
    (Code::InvalidArgument, CloudErrorKind::Invalid),
    (Code::Unimplemented, CloudErrorKind::Invalid),
];

type GrpcResult<T> = std::result::Result<Response<T>, Status>;

fn convert<T: serde::de::DeserializeOwned>(from: impl serde::Serialize) -> Result<T> {
    serde_json::to_value(from)
        .and_then(serde_json::from_value)
        .map_err(|error| CloudErrorKind::Invalid.with_message(error))
}

fn from_grpc_result<T>(response: GrpcResult<T>) -> Result<T> {
    response.map(Response::into_inner).map_err(|status| {
        let cause = CODES
            .iter()
            .find(|(code, _)| *code == status.code())
            .map_or(CloudErrorKind::Unavailable, |(_, cause)| *cause);
        cause.with_message(format!("the external provider: {}", status.message()))
    })
}

pub(crate) struct ExternalProvider {
    client: ProviderClient<Channel>,
    settings: CloudSettings,
    calls: Arc<CloudApiClient>,
}

impl ExternalProvider {
    /// Creates a client that connects on first use. Fails unless the endpoint is a Unix socket or a loopback address.
    pub fn new(settings: &CloudSettings, calls: Arc<CloudApiClient>) -> Result<Self> {
        let url = &settings.endpoint;
        let is_local = url.starts_with("unix://")
            || url.strip_prefix("http://127.0.0.1:").is_some_and(|port| port.parse::<u16>().is_ok());
        let endpoint = Endpoint::from_shared(url.clone()).ok().filter(|_| is_local);
        let endpoint = endpoint.ok_or_else(|| {
            CloudErrorKind::Invalid.with_message("cloud-endpoint: must be unix:///PATH or http://127.0.0.1:PORT")
        })?;
        Ok(Self {
            client: ProviderClient::new(endpoint.timeout(OPERATION_TIMEOUT).connect_lazy()),
            settings: settings.clone(),
            calls,
        })
    }

    async fn request<T: serde::de::DeserializeOwned>(&self, message: serde_json::Value) -> Result<Request<T>> {
        self.calls.before_request().await?;
        let mut request = Request::new(convert(message)?);
        for (name, value) in [(crate::CLUSTER_TAG, &self.settings.cluster), ("hactl-region", &self.settings.region)] {
            request.metadata_mut().insert(name, value.parse().map_err(unavailable)?);
        }
        Ok(request)
    }
}

#[async_trait::async_trait]
impl CloudProvider for ExternalProvider {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<CloudInstance>> {
        convert(
            from_grpc_result(self.client.clone().instances(self.request(json!({"doubted": doubted})).await?).await)?
                .instances,
        )
    }

    async fn shape(&self, machine_type: &str) -> Result<MachineTypeInfo> {
        convert(from_grpc_result(
            self.client.clone().get_shape(self.request(json!({"machine_type": machine_type})).await?).await,
        )?)
    }

    async fn ensure(&self, name: &str, resource: &DesiredCloudResource) -> Result<CloudAssignedAttributes> {
        convert(from_grpc_result(
            self.client.clone().ensure(self.request(json!({"name": name, "resource": resource})).await?).await,
        )?)
    }

    async fn remove(&self, name: &str, resource: &DesiredCloudResource) -> Result<()> {
        from_grpc_result(
            self.client.clone().remove(self.request(json!({"name": name, "resource": resource})).await?).await,
        )
        .map(drop)
    }

    async fn inventory(&self) -> Result<CloudInventory> {
        let kinds = from_grpc_result(self.client.clone().inventory(self.request(json!({})).await?).await)?.kinds;
        Ok(kinds
            .into_iter()
            .filter(|(_, all)| !all.names.is_empty())
            .map(|(kind, all)| (kind, all.names.into_iter().collect()))
            .collect())
    }
}

/// gRPC server that exposes a `CloudProvider` written in Rust as the external provider of one cluster.
pub struct ProviderServer(pub Arc<dyn CloudProvider>);

fn to_grpc_status(error: CloudError) -> Status {
    Status::new(
        CODES.iter().find(|(_, cause)| *cause == error.cause).map_or(Code::Unavailable, |(code, _)| *code),
        error.message,
    )
}

fn to_grpc_result<T: serde::de::DeserializeOwned>(result: Result<impl serde::Serialize>) -> GrpcResult<T> {
    result.and_then(convert).map(Response::new).map_err(to_grpc_status)
}

#[tonic::async_trait]
impl provider_server::Provider for ProviderServer {
    async fn instances(&self, request: Request<pb::InstancesRequest>) -> GrpcResult<pb::InstancesResponse> {
        to_grpc_result(self.0.instances(&request.get_ref().doubted).await.map(|all| json!({"instances": all})))
    }

    async fn get_shape(&self, request: Request<pb::ShapeRequest>) -> GrpcResult<pb::Shape> {
        to_grpc_result(self.0.shape(&request.get_ref().machine_type).await)
    }

    async fn ensure(&self, request: Request<pb::ResourceRequest>) -> GrpcResult<pb::Made> {
        let pb::ResourceRequest { name, resource } = request.into_inner();
        to_grpc_result(self.0.ensure(&name, &convert(resource).map_err(to_grpc_status)?).await)
    }

    async fn remove(&self, request: Request<pb::ResourceRequest>) -> GrpcResult<pb::Nothing> {
        let pb::ResourceRequest { name, resource } = request.into_inner();
        to_grpc_result(self.0.remove(&name, &convert(resource).map_err(to_grpc_status)?).await.map(|()| pb::Nothing {}))
    }

    async fn inventory(&self, _: Request<pb::Nothing>) -> GrpcResult<pb::InventoryResponse> {
        let kinds = self
            .0
            .inventory()
            .await
            .map_err(to_grpc_status)?
            .into_iter()
            .map(|(kind, names)| (kind, pb::Names { names: Vec::from_iter(names) }));
        Ok(Response::new(pb::InventoryResponse { kinds: kinds.collect() }))
    }
}
