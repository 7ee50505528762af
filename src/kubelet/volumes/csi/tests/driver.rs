//! A CSI driver for tests whose volumes are directories. It records every violation of the order and idempotency that
//! the specification demands, and lets a test intercept each call. The end-to-end tests include this file too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::mount::{MsFlags, mount, umount};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use parking_lot::{Mutex, MutexGuard};
use rpc::csi::node_server::{Node, NodeServer};
use rpc::csi::node_service_capability::rpc::Type as NodeCapability;
use rpc::csi::volume_capability::AccessType;
use rpc::csi::{self, node_service_capability};
use rpc::plugin_registration::registration_server::{Registration, RegistrationServer};
use rpc::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

pub const DRIVER: &str = "strict.csi.example.com";
pub const TOPOLOGY_KEY: &str = "strict.csi.example.com/node";

/// A function that gets the name of each call before its effect (`false`) and after it (`true`), and may fail it.
pub type CallInterceptor = Box<dyn FnMut(&'static str, bool) -> Result<(), Status> + Send>;

/// The volumes of a [`StrictCsiDriver`] on its node.
#[derive(Default)]
pub struct StrictDriverState {
    /// The handles of the attached volumes, which the test maintains as the attacher.
    pub attached: BTreeSet<String>,
    /// The request that staged each volume, by handle.
    pub staged: BTreeMap<String, csi::NodeStageVolumeRequest>,
    /// The request that published each target path.
    pub published: BTreeMap<String, csi::NodePublishVolumeRequest>,
    /// The calls that were carried out.
    pub calls: Vec<&'static str>,
    pub violations: Vec<String>,
}

/// The node plugin of one node.
pub struct StrictCsiDriver {
    node: String,
    /// The directory that holds a directory for each volume.
    storage: PathBuf,
    state: Mutex<StrictDriverState>,
    interceptor: Mutex<CallInterceptor>,
}

type CallResult<T> = Result<Response<T>, Status>;

fn require(is_met: bool, rule: &'static str) -> Result<(), &'static str> {
    if is_met { Ok(()) } else { Err(rule) }
}

fn is_block(request: &csi::NodePublishVolumeRequest) -> bool {
    matches!(request.volume_capability, Some(csi::VolumeCapability { access_type: Some(AccessType::Block(_)), .. }))
}

fn bind(source: &Path, target: &str) {
    fs::create_dir_all(source).expect("a directory");
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).expect("mounted");
}

impl StrictCsiDriver {
    pub fn new(node: &str, storage: &Path, interceptor: CallInterceptor) -> Arc<Self> {
        let state = Mutex::default();
        let interceptor = Mutex::new(interceptor);
        Arc::new(Self { node: node.into(), storage: storage.into(), state, interceptor })
    }

    pub fn state(&self) -> MutexGuard<'_, StrictDriverState> {
        self.state.lock()
    }

    /// Serves both services on a new socket in the registry of a root directory, until the handle is dropped.
    pub fn serve(self: &Arc<Self>, root_dir: &Path) -> AbortOnDropHandle<()> {
        let registry = root_dir.join("plugins_registry");
        let name = "reg.sock";
        fs::create_dir_all(&registry).expect("a directory");
        // The kubelet ignores the hidden name, so it never finds a socket that does not listen yet.
        let listener = UnixListener::bind(registry.join(".new")).expect("a socket");
        fs::rename(registry.join(".new"), registry.join(name)).expect("renamed");
        let server = tonic::transport::Server::builder()
            .add_service(NodeServer::from_arc(self.clone()))
            .add_service(RegistrationServer::from_arc(self.clone()))
            .serve_with_incoming(UnixListenerStream::new(listener));
        AbortOnDropHandle::new(tokio::spawn(async { server.await.expect("served") }))
    }

    fn call<T: Default>(
        &self,
        name: &'static str,
        effect: impl FnOnce(&mut StrictDriverState) -> Result<(), &'static str>,
    ) -> CallResult<T> {
        let mut intercept = self.interceptor.lock();
        intercept(name, false)?;
        let mut state = self.state();
        if let Err(rule) = effect(&mut state) {
            state.violations.push(format!("{name}: {rule}"));
            return Err(Status::failed_precondition(rule));
        }
        state.calls.push(name);
        drop(state);
        intercept(name, true)?;
        Ok(Response::new(T::default()))
    }
}

#[tonic::async_trait]
impl Registration for StrictCsiDriver {
    async fn get_info(&self, _: Request<InfoRequest>) -> CallResult<PluginInfo> {
        let r#type = "CSIPlugin".into();
        let name = DRIVER.into();
        let supported_versions = vec!["1.0.0".into()];
        Ok(Response::new(PluginInfo { r#type, name, endpoint: String::new(), supported_versions }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> CallResult<RegistrationStatusResponse> {
        let status = request.into_inner();
        self.state().violations.extend((!status.plugin_registered).then_some(status.error));
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for StrictCsiDriver {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> CallResult<csi::NodeStageVolumeResponse> {
        let request = request.into_inner();
        self.call("stage", |state| {
            require(state.attached.contains(&request.volume_id), "the volume is attached")?;
            require(request.publish_context.get("node") == Some(&self.node), "the publish context is passed on")?;
            require(Path::new(&request.staging_target_path).is_dir(), "the staging path exists")?;
            if let Some(earlier) = state.staged.get(&request.volume_id) {
                return require(*earlier == request, "a repeated call has the same arguments");
            }
            bind(&self.storage.join(&request.volume_id), &request.staging_target_path);
            state.staged.insert(request.volume_id.clone(), request);
            Ok(())
        })
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> CallResult<csi::NodePublishVolumeResponse> {
        let request = request.into_inner();
        self.call("publish", |state| {
            let is_inline = request.volume_context.get("csi.storage.k8s.io/ephemeral").is_some_and(|is| is == "true");
            let staged = state.staged.get(&request.volume_id).map(|staged| staged.staging_target_path.as_str());
            let expected = if is_inline { Some("") } else { staged };
            require(expected == Some(request.staging_target_path.as_str()), "the volume is staged at this path")?;
            if let Some(earlier) = state.published.get(&request.target_path) {
                let is_same = earlier.volume_id == request.volume_id && earlier.readonly == request.readonly;
                return require(is_same, "a repeated call has the same arguments");
            }
            if is_block(&request) {
                let created = mknod(request.target_path.as_str(), SFlag::S_IFBLK, Mode::S_IRUSR, makedev(7, 0));
                require(created.is_ok(), "only the parent of the target path exists")?;
            } else {
                require(fs::create_dir(&request.target_path).is_ok(), "only the parent of the target path exists")?;
                bind(&self.storage.join(&request.volume_id), &request.target_path);
            }
            state.published.insert(request.target_path.clone(), request);
            Ok(())
        })
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> CallResult<csi::NodeExpandVolumeResponse> {
        let request = request.into_inner();
        self.call("expand", |state| {
            require(state.published.contains_key(&request.volume_path), "the volume is published at this path")?;
            require(request.capacity_range.is_some_and(|range| range.required_bytes > 0), "a size is given")
        })
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> CallResult<csi::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        self.call("unpublish", |state| {
            let Some(published) = state.published.remove(&request.target_path) else { return Ok(()) };
            require(published.volume_id == request.volume_id, "the target path belongs to the volume")?;
            if is_block(&published) {
                return require(fs::remove_file(&request.target_path).is_ok(), "the device file exists");
            }
            require(umount(request.target_path.as_str()).is_ok(), "the target path is mounted and unused")?;
            require(fs::remove_dir(&request.target_path).is_ok(), "the target path is empty")
        })
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> CallResult<csi::NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        self.call("unstage", |state| {
            let is_published = state.published.values().any(|published| published.volume_id == request.volume_id);
            require(!is_published, "the volume is not published")?;
            let Some(staged) = state.staged.remove(&request.volume_id) else { return Ok(()) };
            require(state.attached.contains(&request.volume_id), "the volume is attached")?;
            require(staged.staging_target_path == request.staging_target_path, "the volume is staged at this path")?;
            require(umount(request.staging_target_path.as_str()).is_ok(), "the staging path is mounted and unused")
        })
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> CallResult<csi::NodeGetVolumeStatsResponse> {
        self.call("stats", |_| Err("the driver has this capability"))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> CallResult<csi::NodeGetCapabilitiesResponse> {
        let capabilities = [NodeCapability::StageUnstageVolume, NodeCapability::ExpandVolume].map(|capability| {
            let call = node_service_capability::Rpc { r#type: capability.into() };
            csi::NodeServiceCapability { r#type: Some(node_service_capability::Type::Rpc(call)) }
        });
        Ok(Response::new(csi::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(&self, _: Request<csi::NodeGetInfoRequest>) -> CallResult<csi::NodeGetInfoResponse> {
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: self.node.clone(),
            max_volumes_per_node: 8,
            accessible_topology: Some(csi::Topology { segments: [(TOPOLOGY_KEY.into(), self.node.clone())].into() }),
        }))
    }
}
