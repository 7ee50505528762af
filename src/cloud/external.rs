//! Providers outside the binary: both ends of `proto/hactl/v1/cloud.proto`, whose messages have the fields of the model.
//!
//! **Invariant:** the other end is on this machine. It is sent join tokens, and its word deletes Nodes.

use std::sync::Arc;

use control::cloud::Settings;
use control::cloud::model::{Cause, Instance, Inventory, Made, Problem, Resource, Shape};
use rpc::cloud::provider_client::ProviderClient;
use rpc::cloud::{self as pb, provider_server};
use serde_json::json;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use crate::calls::{OPERATION_MAX, unavailable};
use crate::{Calls, Provider, Result};

const CODES: &[(Code, Cause)] = &[
    (Code::Aborted, Cause::Pending),
    (Code::ResourceExhausted, Cause::Throttled),
    (Code::OutOfRange, Cause::QuotaExceeded),
    (Code::Unauthenticated, Cause::Unauthenticated),
    (Code::PermissionDenied, Cause::PermissionDenied),
    (Code::NotFound, Cause::NotFound),
    (Code::AlreadyExists, Cause::NotOurs),
    (Code::InvalidArgument, Cause::Invalid),
    (Code::Unimplemented, Cause::Invalid),
];

type Answer<T> = std::result::Result<Response<T>, Status>;

fn convert<T: serde::de::DeserializeOwned>(from: impl serde::Serialize) -> Result<T> {
    serde_json::to_value(from).and_then(serde_json::from_value).map_err(|error| Cause::Invalid.because(error))
}

fn received<T>(answer: Answer<T>) -> Result<T> {
    answer.map(Response::into_inner).map_err(|status| {
        let cause =
            CODES.iter().find(|(code, _)| *code == status.code()).map_or(Cause::Unavailable, |(_, cause)| *cause);
        cause.because(format!("the external provider: {}", status.message()))
    })
}

pub(crate) struct Client {
    client: ProviderClient<Channel>,
    settings: Settings,
    calls: Arc<Calls>,
}

impl Client {
    pub fn new(settings: &Settings, calls: Arc<Calls>) -> Result<Self> {
        let url = &settings.endpoint;
        let is_here = url.starts_with("unix://")
            || url.strip_prefix("http://127.0.0.1:").is_some_and(|port| port.parse::<u16>().is_ok());
        let endpoint = Endpoint::from_shared(url.clone()).ok().filter(|_| is_here);
        let endpoint = endpoint
            .ok_or_else(|| Cause::Invalid.because("cloud-endpoint: must be unix:///PATH or http://127.0.0.1:PORT"))?;
        Ok(Self {
            client: ProviderClient::new(endpoint.timeout(OPERATION_MAX).connect_lazy()),
            settings: settings.clone(),
            calls,
        })
    }

    async fn request<T: serde::de::DeserializeOwned>(&self, message: serde_json::Value) -> Result<Request<T>> {
        self.calls.admit().await?;
        let mut request = Request::new(convert(message)?);
        for (name, value) in [(crate::CLUSTER_TAG, &self.settings.cluster), ("hactl-region", &self.settings.region)] {
            request.metadata_mut().insert(name, value.parse().map_err(unavailable)?);
        }
        Ok(request)
    }
}

#[async_trait::async_trait]
impl Provider for Client {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<Instance>> {
        convert(
            received(self.client.clone().instances(self.request(json!({"doubted": doubted})).await?).await)?.instances,
        )
    }

    async fn shape(&self, machine_type: &str) -> Result<Shape> {
        convert(received(
            self.client.clone().get_shape(self.request(json!({"machine_type": machine_type})).await?).await,
        )?)
    }

    async fn ensure(&self, name: &str, resource: &Resource) -> Result<Made> {
        convert(received(
            self.client.clone().ensure(self.request(json!({"name": name, "resource": resource})).await?).await,
        )?)
    }

    async fn remove(&self, name: &str, resource: &Resource) -> Result<()> {
        received(self.client.clone().remove(self.request(json!({"name": name, "resource": resource})).await?).await)
            .map(drop)
    }

    async fn inventory(&self) -> Result<Inventory> {
        let kinds = received(self.client.clone().inventory(self.request(json!({})).await?).await)?.kinds;
        Ok(kinds
            .into_iter()
            .filter(|(_, all)| !all.names.is_empty())
            .map(|(kind, all)| (kind, all.names.into_iter().collect()))
            .collect())
    }
}

/// The other end, for a provider of one cluster that is written in Rust.
pub struct Server(pub Arc<dyn Provider>);

fn status(problem: Problem) -> Status {
    Status::new(
        CODES.iter().find(|(_, cause)| *cause == problem.cause).map_or(Code::Unavailable, |(code, _)| *code),
        problem.message,
    )
}

fn sent<T: serde::de::DeserializeOwned>(result: Result<impl serde::Serialize>) -> Answer<T> {
    result.and_then(convert).map(Response::new).map_err(status)
}

#[tonic::async_trait]
impl provider_server::Provider for Server {
    async fn instances(&self, request: Request<pb::InstancesRequest>) -> Answer<pb::InstancesResponse> {
        sent(self.0.instances(&request.get_ref().doubted).await.map(|all| json!({"instances": all})))
    }

    async fn get_shape(&self, request: Request<pb::ShapeRequest>) -> Answer<pb::Shape> {
        sent(self.0.shape(&request.get_ref().machine_type).await)
    }

    async fn ensure(&self, request: Request<pb::ResourceRequest>) -> Answer<pb::Made> {
        let pb::ResourceRequest { name, resource } = request.into_inner();
        sent(self.0.ensure(&name, &convert(resource).map_err(status)?).await)
    }

    async fn remove(&self, request: Request<pb::ResourceRequest>) -> Answer<pb::Nothing> {
        let pb::ResourceRequest { name, resource } = request.into_inner();
        sent(self.0.remove(&name, &convert(resource).map_err(status)?).await.map(|()| pb::Nothing {}))
    }

    async fn inventory(&self, _: Request<pb::Nothing>) -> Answer<pb::InventoryResponse> {
        let kinds = self
            .0
            .inventory()
            .await
            .map_err(status)?
            .into_iter()
            .map(|(kind, names)| (kind, pb::Names { names: Vec::from_iter(names) }));
        Ok(Response::new(pb::InventoryResponse { kinds: kinds.collect() }))
    }
}
