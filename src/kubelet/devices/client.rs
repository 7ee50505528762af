//! Calls a device plugin and follows its list of devices. Each call has its own connection and a timeout.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use futures::StreamExt;
use futures::stream::BoxStream;
use rpc::device_plugin as api;
use rpc::device_plugin::device_plugin_client::DevicePluginClient;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Streaming};

use super::allocator::{Candidates, DeviceIds};
use super::edits::ContainerEdits;
use super::error::DeviceError;
use crate::plugins::{CallError, call};

/// Timeout for each call. Kubernetes has this timeout for `PreStartContainer`, and none for the other calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a list waits for a newer one, which limits the rate of Node updates.
const LIST_INTERVAL: Duration = Duration::from_millis(200);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(30);
const MAX_DEVICES: usize = 65_536;
const MAX_ID_BYTES: usize = 256;

/// A connected plugin with one list of its devices.
#[derive(Clone, Default)]
pub struct Plugin {
    /// The optional calls that the plugin asks for.
    pub options: api::DevicePluginOptions,
    /// The number of devices, including unhealthy ones.
    pub capacity: usize,
    /// The devices that may be allocated.
    pub healthy: DeviceIds,
    socket: PathBuf,
    allocating: Arc<Mutex<()>>,
}

fn message(ids: &DeviceIds) -> api::DeviceIds {
    api::DeviceIds { ids: ids.iter().cloned().collect() }
}

impl Plugin {
    /// Waits for the allocations of other containers. Plugins expect one at a time, as in Kubernetes.
    pub async fn lock(&self) -> Result<MutexGuard<'_, ()>, DeviceError> {
        timeout(CALL_TIMEOUT, self.allocating.lock()).await.map_err(|_| DeviceError::Busy)
    }

    /// Calls `GetPreferredAllocation`, if the plugin has it and there is a choice.
    pub async fn preferred(&self, candidates: &Candidates, count: usize) -> Result<DeviceIds, DeviceError> {
        if !self.options.get_preferred_allocation_available || candidates.optional.is_empty() {
            return Ok(DeviceIds::new());
        }

        let container = api::ContainerPreferredAllocationRequest {
            available_ids: candidates.required.union(&candidates.optional).cloned().collect(),
            must_include_ids: candidates.required.iter().cloned().collect(),
            allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
        };
        let request = api::PreferredAllocationRequest { container_requests: vec![container] };
        let response = call(&self.socket, CALL_TIMEOUT, request, |channel, request| async move {
            DevicePluginClient::new(channel).get_preferred_allocation(request).await
        });
        let response = response.await.map_err(|error| DeviceError::Call("GetPreferredAllocation", error))?;
        Ok(response.container_responses.into_iter().flat_map(|container| container.ids).collect())
    }

    /// Calls `Allocate` for one container.
    pub async fn allocate(&self, ids: &DeviceIds) -> Result<ContainerEdits, DeviceError> {
        let request = api::AllocateRequest { container_requests: vec![message(ids)] };
        let response = call(&self.socket, CALL_TIMEOUT, request, |channel, request| async move {
            DevicePluginClient::new(channel).allocate(request).await
        });
        let response = response.await.map_err(|error| DeviceError::Call("Allocate", error))?;
        // Some plugins send a response for each device. Kubernetes also reads only the first.
        let first = response.container_responses.into_iter().next();
        ContainerEdits::parse(first.ok_or(DeviceError::Invalid("container_responses: must not be empty"))?)
    }

    /// Calls `PreStartContainer`, if the plugin requires it.
    pub async fn pre_start(&self, ids: &DeviceIds) -> Result<(), DeviceError> {
        if self.options.pre_start_required {
            let response = call(&self.socket, CALL_TIMEOUT, message(ids), |channel, request| async move {
                DevicePluginClient::new(channel).pre_start_container(request).await
            });
            response.await.map_err(|error| DeviceError::Call("PreStartContainer", error))?;
        }
        Ok(())
    }

    fn with_devices(&self, devices: &[api::Device]) -> Result<Self, DeviceError> {
        if devices.len() > MAX_DEVICES {
            return Err(DeviceError::Invalid("devices: must have at most 65536 items"));
        }
        if devices.iter().any(|device| device.id.is_empty() || device.id.len() > MAX_ID_BYTES) {
            return Err(DeviceError::Invalid("devices: IDs must have 1 to 256 bytes"));
        }

        let mut healthy: DeviceIds = devices.iter().map(|device| device.id.clone()).collect();
        let capacity = healthy.len();
        for device in devices.iter().filter(|device| device.health != "Healthy") {
            healthy.remove(&device.id);
        }
        Ok(Self { capacity, healthy, ..self.clone() })
    }
}

/// The states of a plugin: one for its newest list, and an error for each lost or failed connection.
pub type Updates = BoxStream<'static, Result<Plugin, DeviceError>>;

/// Follows the plugin on a socket. The stream reconnects after an error, and never ends.
pub fn watch(socket: PathBuf) -> Updates {
    let plugin = Plugin { socket, ..Plugin::default() };
    let watch = DeviceWatch { plugin, lists: None, back_off: Backoff::new(LIST_INTERVAL, MAX_RECONNECT_DELAY) };
    let updates = futures::stream::unfold(watch, |mut watch| async move {
        let update = watch.receive().await;
        Some((update, watch))
    });
    updates.boxed()
}

fn list_error(code: Code, message: &str) -> DeviceError {
    DeviceError::Call("ListAndWatch", CallError { code, message: message.into() })
}

async fn next_list(lists: &mut Streaming<api::ListAndWatchResponse>) -> Result<api::ListAndWatchResponse, DeviceError> {
    let list = lists.message().await.map_err(|status| list_error(status.code(), status.message()))?;
    list.ok_or_else(|| list_error(Code::Unavailable, "the plugin has ended the stream"))
}

struct DeviceWatch {
    plugin: Plugin,
    lists: Option<Streaming<api::ListAndWatchResponse>>,
    back_off: Backoff,
}

impl DeviceWatch {
    async fn receive(&mut self) -> Result<Plugin, DeviceError> {
        let is_new = self.lists.is_none();
        let mut lists = match self.lists.take() {
            Some(lists) => lists,
            None => self.connect().await?,
        };

        // Only the first list has a timeout, because later ones report changes.
        let mut list = if is_new {
            let first = timeout(CALL_TIMEOUT, next_list(&mut lists)).await;
            first.map_err(|_| list_error(Code::DeadlineExceeded, "the plugin has sent no list of devices"))??
        } else {
            next_list(&mut lists).await?
        };

        // Each list replaces the earlier ones, so a plugin that sends many causes no backlog.
        let deadline = Instant::now() + LIST_INTERVAL;
        while Instant::now() < deadline
            && let Ok(newer) = timeout_at(deadline, next_list(&mut lists)).await
        {
            list = newer?;
        }
        self.lists = Some(lists);
        self.plugin.with_devices(&list.devices)
    }

    async fn connect(&mut self) -> Result<Streaming<api::ListAndWatchResponse>, DeviceError> {
        // Only a new registration resets the delay, so a plugin that ends each stream cannot flood the masters.
        self.back_off.wait().await;

        let socket = self.plugin.socket.clone();
        let options = call(&socket, CALL_TIMEOUT, api::Empty {}, |channel, request| async move {
            DevicePluginClient::new(channel).get_device_plugin_options(request).await
        });
        self.plugin.options = options.await.map_err(|error| DeviceError::Call("GetDevicePluginOptions", error))?;

        // The request is sent without its deadline, at which the plugin would end the stream.
        let lists = call(&socket, CALL_TIMEOUT, api::Empty {}, |channel, request| async move {
            DevicePluginClient::new(channel).list_and_watch(request.into_inner()).await
        });
        lists.await.map_err(|error| DeviceError::Call("ListAndWatch", error))
    }
}
