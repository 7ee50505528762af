//! A device plugin for tests, each of whose devices is `/dev/fuse`. The end-to-end tests include this file too.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use rpc::device_plugin as api;
use rpc::device_plugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use rpc::device_plugin::registration_client::RegistrationClient;
use rpc::plugin_registration::registration_server::{Registration, RegistrationServer};
use rpc::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

pub const RESOURCE: &str = "example.com/fuse";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type CallResult<T> = Result<Response<T>, Status>;

/// `Allocate` never responds for the device `hangs`, and sends an empty response for the device `empty`.
/// With only the device `silent`, `ListAndWatch` sends no list.
pub struct FakePlugin {
    options: api::DevicePluginOptions,
    /// The IDs of the devices, separated by spaces. A leading `!` marks an unhealthy one.
    pub devices: watch::Sender<String>,
    pub calls: watch::Sender<Vec<String>>,
}

impl FakePlugin {
    pub fn new(devices: &str, has_options: bool) -> Arc<Self> {
        let options = api::DevicePluginOptions {
            pre_start_required: has_options,
            get_preferred_allocation_available: has_options,
        };
        Arc::new(Self { options, devices: watch::Sender::new(devices.to_owned()), calls: watch::Sender::default() })
    }

    /// Serves on a new socket, until the handle is dropped.
    pub fn serve(self: &Arc<Self>, socket: &Path) -> AbortOnDropHandle<()> {
        fs::create_dir_all(socket.parent().expect("a parent")).expect("a directory");
        let server = Server::builder()
            .add_service(DevicePluginServer::from_arc(self.clone()))
            .add_service(RegistrationServer::from_arc(self.clone()))
            .serve_with_incoming(UnixListenerStream::new(UnixListener::bind(socket).expect("a socket")));
        AbortOnDropHandle::new(tokio::spawn(async { server.await.expect("served") }))
    }

    /// Registers on `kubelet.sock`, and again whenever the kubelet removes the plugin's socket.
    pub async fn run(self: Arc<Self>, root_dir: PathBuf) {
        let socket = root_dir.join("device-plugins/fuse.sock");
        let kubelet = format!("unix://{}", socket.with_file_name("kubelet.sock").display());
        let kubelet = Endpoint::from_shared(kubelet).expect("an endpoint");
        let mut server = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if socket.exists() {
                continue;
            }
            let Ok(channel) = kubelet.connect().await else { continue };
            drop(server.replace(self.serve(&socket)));
            RegistrationClient::new(channel).register(registration()).await.expect("registered");
        }
    }

    fn record(&self, method: &str, ids: &[String]) {
        self.calls.send_modify(|calls| calls.push(format!("{method} {}", ids.join(","))));
    }
}

pub fn registration() -> api::RegisterRequest {
    api::RegisterRequest { version: "v1beta1".into(), endpoint: "fuse.sock".into(), resource_name: RESOURCE.into() }
}

fn list(devices: &str) -> api::ListAndWatchResponse {
    let device = |id: &str| match id.strip_prefix('!') {
        Some(id) => api::Device { id: id.into(), health: "Unhealthy".into() },
        None => api::Device { id: id.into(), health: "Healthy".into() },
    };
    api::ListAndWatchResponse { devices: devices.split(' ').map(device).collect() }
}

#[tonic::async_trait]
impl DevicePlugin for FakePlugin {
    type ListAndWatchStream = BoxStream<'static, Result<api::ListAndWatchResponse, Status>>;

    async fn get_device_plugin_options(&self, _: Request<api::Empty>) -> CallResult<api::DevicePluginOptions> {
        Ok(Response::new(self.options))
    }

    async fn list_and_watch(&self, request: Request<api::Empty>) -> CallResult<Self::ListAndWatchStream> {
        assert!(request.metadata().get("grpc-timeout").is_none(), "the stream must have no deadline");
        if *self.devices.borrow() == "silent" {
            self.record("ListAndWatch", &[]);
            return Ok(Response::new(futures::stream::pending().boxed()));
        }
        // A `;` separates lists that are sent at once.
        let lists = |text: String| futures::stream::iter(Vec::from_iter(text.split(';').map(list)));
        Ok(Response::new(WatchStream::new(self.devices.subscribe()).flat_map(lists).map(Ok::<_, Status>).boxed()))
    }

    /// Prefers the device `c`, even if it is in use, and one that does not exist.
    async fn get_preferred_allocation(
        &self,
        request: Request<api::PreferredAllocationRequest>,
    ) -> CallResult<api::PreferredAllocationResponse> {
        self.record("Prefer", &request.get_ref().container_requests[0].available_ids);
        let preferred = api::DeviceIds { ids: vec!["absent".into(), "c".into()] };
        Ok(Response::new(api::PreferredAllocationResponse { container_responses: vec![preferred] }))
    }

    async fn allocate(&self, request: Request<api::AllocateRequest>) -> CallResult<api::AllocateResponse> {
        let ids = request.into_inner().container_requests.remove(0).ids;
        self.record("Allocate", &ids);
        match ids[0].as_str() {
            "hangs" => std::future::pending::<()>().await,
            "empty" => return Ok(Response::new(api::AllocateResponse::default())),
            _ => {}
        }

        let path = "/dev/fuse";
        let response = api::ContainerAllocateResponse {
            envs: [("DEVICES".to_owned(), ids.join(","))].into(),
            devices: vec![api::DeviceSpec {
                container_path: path.into(),
                host_path: path.into(),
                permissions: "rw".into(),
            }],
            ..Default::default()
        };
        Ok(Response::new(api::AllocateResponse { container_responses: vec![response] }))
    }

    async fn pre_start_container(&self, request: Request<api::DeviceIds>) -> CallResult<api::Empty> {
        self.record("PreStart", &request.get_ref().ids);
        Ok(Response::new(api::Empty {}))
    }
}

#[tonic::async_trait]
impl Registration for FakePlugin {
    async fn get_info(&self, _: Request<InfoRequest>) -> CallResult<PluginInfo> {
        Ok(Response::new(PluginInfo {
            r#type: "DevicePlugin".into(),
            name: RESOURCE.into(),
            endpoint: String::new(),
            supported_versions: vec!["v1beta1".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        _: Request<RegistrationStatus>,
    ) -> CallResult<RegistrationStatusResponse> {
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
