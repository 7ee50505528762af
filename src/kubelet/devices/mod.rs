//! Gives containers the devices of device plugins, like `pkg/kubelet/cm/devicemanager`.
//!
//! Kubernetes allocates during admission, so pods fail if they are admitted again before their plugin has registered
//! (kubernetes/kubernetes#118559, #125579). Here devices are allocated when a container is created, which is retried.
//! Nothing in this module affects a running container.
//!
//! **Invariants:** an allocation is durable before its container is created. It ends only when its pod neither runs
//! nor can start again, which is checked before each new allocation. A call to one plugin never delays another plugin.

mod allocator;
mod checkpoint;
mod client;
mod edits;
mod error;
mod registry;
mod server;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use objects::{names, quantity};
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio_stream::StreamMap;

use allocator::{Allocation, AllocationKey};
use checkpoint::Checkpoint;
use client::Plugin;
use error::{AllocationError, DeviceError};
pub use registry::Plugins;
use registry::Registry;

use crate::client::events::EventRecorder;
use crate::plugins::watcher::PluginHandler;
use crate::runtime::{ContainerConfig, RuntimeService, label};
use crate::spec::podspec;
use crate::store::Store;
use crate::util::message::truncated;

/// The amounts of a plugin's resource in the Node's status. Both are 0 while the plugin is not connected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceCount {
    /// The number of devices.
    pub capacity: usize,
    /// The number of healthy devices, including those that are in use.
    pub allocatable: usize,
}

/// Counts the devices of each resource.
pub fn counts(plugins: &Plugins) -> BTreeMap<String, DeviceCount> {
    let count = |plugin: &Plugin| DeviceCount { capacity: plugin.capacity, allocatable: plugin.healthy.len() };
    plugins.iter().map(|(name, plugin)| (name.clone(), plugin.as_deref().map(count).unwrap_or_default())).collect()
}

/// Returns the amount of each extended resource that a container requests.
pub fn requests(container: &core::Container) -> BTreeMap<String, usize> {
    let limits = container.resources.iter().flat_map(|resources| resources.limits.iter().flatten());
    let mut requests = BTreeMap::new();
    for (resource, amount) in limits.filter(|(resource, _)| names::is_extended_resource(resource)) {
        if let Ok(count @ 1..) = usize::try_from(quantity::value(&amount.0)) {
            requests.insert(resource.clone(), count);
        }
    }
    requests
}

/// The devices of one container, with what their plugins add to it.
///
/// Keep this value until the container has started. A master can end the pod meanwhile, which would free the devices.
#[derive(Default)]
pub struct Devices {
    allocations: Vec<Allocation>,
    pod_uid: Arc<str>,
}

impl Devices {
    /// Returns the names and values of the plugins' environment variables.
    pub fn variables(&self) -> BTreeMap<String, String> {
        self.allocations.iter().flat_map(|allocation| allocation.edits.env.clone()).collect()
    }

    /// Adds everything but the variables to the container's configuration.
    pub fn apply(&self, config: &mut ContainerConfig) {
        let mut ids = BTreeMap::new();
        for allocation in &self.allocations {
            allocation.edits.clone().apply(config);
            ids.insert(&allocation.key.resource, &allocation.ids);
        }
        if !ids.is_empty() {
            config.labels.insert(label::DEVICES.to_owned(), serde_json::json!(ids).to_string());
        }
    }
}

/// Follows a node's device plugins and allocates their devices.
pub struct DeviceManager {
    runtime: Arc<dyn RuntimeService>,
    store: Arc<Store>,
    registry: Arc<Registry>,
    /// Never locked during a call to a plugin.
    checkpoint: Mutex<Checkpoint>,
    /// The pod UID of each [`Devices`], whose container may be about to start.
    starting: parking_lot::Mutex<Vec<Weak<str>>>,
}

impl DeviceManager {
    /// Creates the manager from its checkpoint in the data directory. Blocks.
    pub fn load(data_dir: &Path, runtime: Arc<dyn RuntimeService>, store: Arc<Store>) -> Self {
        let checkpoint = Checkpoint::load(data_dir);
        let registry = Arc::new(Registry::default());
        for resource in &checkpoint.allocator.resources {
            registry.set(resource.clone(), None);
        }
        Self { runtime, store, registry, checkpoint: Mutex::new(checkpoint), starting: Default::default() }
    }

    /// Returns the handler through which the plugin watcher registers device plugins.
    pub fn handler(&self) -> Arc<dyn PluginHandler> {
        self.registry.clone()
    }

    /// Subscribes to the plugins and their devices.
    pub fn subscribe(&self) -> watch::Receiver<Plugins> {
        self.registry.plugins.subscribe()
    }

    /// Corrects the amounts of extended resources against which a pod is admitted, so that it waits for a plugin that
    /// restarts or a device that is unhealthy, instead of being rejected.
    pub fn adjust_admission(&self, amounts: &mut BTreeMap<String, i64>) {
        let counts = counts(&self.registry.plugins.borrow());
        for (resource, count) in counts {
            if count.capacity == 0 {
                amounts.remove(&resource);
            } else {
                amounts.insert(resource, i64::try_from(count.capacity).unwrap_or(i64::MAX));
            }
        }
    }

    /// Serves `kubelet.sock` below `root_dir` and follows the plugins, until the future is dropped.
    pub async fn run(self: Arc<Self>, root_dir: PathBuf, recorder: Arc<EventRecorder>, node_uid: String) {
        tokio::join!(server::serve(self.registry.clone(), root_dir), self.follow_plugins(&recorder, &node_uid));
    }

    async fn follow_plugins(&self, recorder: &EventRecorder, node_uid: &str) {
        let mut watches: StreamMap<String, client::Updates> = StreamMap::new();
        // A plugin that was uninstalled fails forever, which is reported once.
        let mut failing: BTreeSet<String> = BTreeSet::new();
        loop {
            tokio::select! {
                pending = self.registry.take_pending() => {
                    for (resource, socket) in pending {
                        self.record_resource(&resource).await;
                        failing.remove(&resource);
                        watches.insert(resource, client::watch(socket));
                    }
                }
                Some((resource, update)) = watches.next() => {
                    if update.is_ok() {
                        failing.remove(&resource);
                    } else if let Err(error) = &update && failing.insert(resource.clone()) {
                        let message = format!("The device plugin of {resource} is unavailable: {error}");
                        tracing::warn!("{}", truncated(&message));
                        recorder.record_node_event(node_uid, "Warning", "DevicePluginUnavailable", &message);
                    }
                    self.registry.set(resource, update.ok());
                }
            }
        }
    }

    /// Records that a resource has a plugin, so that no container starts without its devices after a restart.
    async fn record_resource(&self, resource: &str) {
        tracing::info!(resource, "registered a device plugin");
        let mut checkpoint = self.checkpoint.lock().await;
        checkpoint.allocator.resources.insert(resource.to_owned());
        // The next allocation writes it again, and fails if it cannot.
        if let Err(error) = checkpoint.save().await {
            tracing::error!(%error, "failed to write device checkpoint");
        }
    }

    /// Allocates the devices of a container that is about to be created in the sandbox with this ID.
    ///
    /// # Errors
    /// Fails if a plugin is missing or fails, if too few devices are available, or if the checkpoint cannot be written.
    pub async fn allocate(
        &self,
        pod: &core::Pod,
        container: &core::Container,
        sandbox_id: &str,
    ) -> Result<Devices, AllocationError> {
        let mut devices = Devices { allocations: Vec::new(), pod_uid: podspec::uid(pod).into() };
        self.starting.lock().push(Arc::downgrade(&devices.pod_uid));

        for (resource, count) in requests(container) {
            let key = AllocationKey {
                pod_uid: podspec::uid(pod).to_owned(),
                container: container.name.clone(),
                resource: resource.clone(),
            };
            let allocated = self.allocate_resource(pod, key, count, sandbox_id).await;
            devices.allocations.extend(allocated.map_err(|cause| AllocationError { resource, cause })?);
        }
        Ok(devices)
    }

    /// Returns `None` for a resource that no plugin provides.
    async fn allocate_resource(
        &self,
        pod: &core::Pod,
        key: AllocationKey,
        count: usize,
        sandbox_id: &str,
    ) -> Result<Option<Allocation>, DeviceError> {
        let mut checkpoint = self.reconcile().await?;
        if !checkpoint.allocator.resources.contains(&key.resource) {
            return Ok(None);
        }

        // A container restarts without its plugin. A new sandbox may follow a reboot, which resets the devices.
        let plugin = self.registry.get(&key.resource);
        let previous = checkpoint.allocator.get(&key).cloned();
        if let Some(previous) = previous
            && previous.sandbox_id.as_deref() == Some(sandbox_id)
            && plugin.as_ref().is_none_or(|plugin| previous.ids.is_subset(&plugin.healthy))
        {
            checkpoint.save().await?;
            return Ok(Some(previous));
        }
        drop(checkpoint);

        let plugin = plugin.ok_or(DeviceError::NotRegistered)?;
        let _one_at_a_time = plugin.lock().await?;
        let mut allocation = self.reserve(pod, key, count, &plugin).await?;
        allocation.edits = plugin.allocate(&allocation.ids).await?;
        plugin.pre_start(&allocation.ids).await?;
        if !plugin.options.pre_start_required {
            allocation.sandbox_id = Some(sandbox_id.to_owned());
        }

        let mut checkpoint = self.checkpoint.lock().await;
        checkpoint.allocator.insert(allocation.clone());
        checkpoint.save().await?;
        Ok(Some(allocation))
    }

    /// Chooses devices and withholds them from other containers.
    async fn reserve(
        &self,
        pod: &core::Pod,
        key: AllocationKey,
        count: usize,
        plugin: &Plugin,
    ) -> Result<Allocation, DeviceError> {
        let candidates = self.checkpoint.lock().await.allocator.candidates(pod, &key, count, &plugin.healthy)?;
        let preferred = plugin.preferred(&candidates, count).await?;

        // The devices and the allocations may have changed during the call.
        let mut checkpoint = self.checkpoint.lock().await;
        let current = self.registry.get(&key.resource).ok_or(DeviceError::NotRegistered)?;
        let ids = checkpoint.allocator.candidates(pod, &key, count, &current.healthy)?.choose(count, &preferred);
        checkpoint.allocator.release_unhealthy(pod, &key, &current.healthy);
        let allocation = Allocation { key, ids, sandbox_id: None, edits: Default::default() };
        checkpoint.allocator.insert(allocation.clone());
        Ok(allocation)
    }

    /// Locks the allocations, and reconciles them with the node's pods and containers.
    async fn reconcile(&self) -> Result<MutexGuard<'_, Checkpoint>, DeviceError> {
        let mut checkpoint = self.checkpoint.lock().await;
        // The pods are read first: one that is inactive by now starts no container that the listing could miss.
        let active_pods = self.active_pods();
        let containers = self.runtime.profile().with_timeout(self.runtime.list_containers(None)).await?;
        checkpoint.allocator.reconcile(active_pods, &containers);
        Ok(checkpoint)
    }

    /// Returns the UIDs of the pods that may still start a container.
    fn active_pods(&self) -> BTreeSet<String> {
        let mut active: BTreeSet<String> = self.store.read_checkpoint(|node| {
            node.pods.iter().filter(|(_, pod)| !pod.finished).map(|(uid, _)| uid.clone()).collect()
        });

        let mut starting = self.starting.lock();
        starting.retain(|uid| uid.strong_count() > 0);
        active.extend(starting.iter().filter_map(Weak::upgrade).map(|uid| uid.to_string()));
        active
    }
}
