//! Validates the registrations of device plugins, from `kubelet.sock` and from the plugin watcher.
//!
//! **Invariant:** a resource has at most one plugin, which is the one that has registered last.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use objects::names;
use parking_lot::Mutex;
use rpc::plugin_registration::PluginInfo;
use tokio::sync::{Notify, watch};

use super::client::Plugin;
use super::error::DeviceError;
use crate::plugins::watcher::{PluginHandler, PluginSocketId, RegistrationError};

const MAX_RESOURCES: usize = 256;

/// The resources that belong to device plugins, each with its plugin while that is connected.
pub type Plugins = BTreeMap<String, Option<Arc<Plugin>>>;

/// The device plugins of a node.
#[derive(Default)]
pub struct Registry {
    /// The current state of the plugins.
    pub plugins: watch::Sender<Plugins>,
    pending: Mutex<BTreeMap<String, PathBuf>>,
    added: Notify,
}

impl Registry {
    /// Accepts a registration. The plugin is called later, because some start to serve only after they have registered.
    ///
    /// # Errors
    /// Fails if the name or all versions are unsupported, or if the node has too many resources.
    pub fn add(&self, resource: String, versions: &[String], socket: PathBuf) -> Result<(), DeviceError> {
        if !versions.iter().any(|version| version == "v1beta1") {
            return Err(DeviceError::Invalid("version: must be v1beta1"));
        }
        let fits_quota =
            !resource.starts_with("requests.") && names::qualified_name(&format!("requests.{resource}")).is_empty();
        if !names::is_extended_resource(&resource) || !fits_quota {
            return Err(DeviceError::Invalid("resource_name: must be an extended resource, such as example.com/gpu"));
        }

        let mut pending = self.pending.lock();
        let is_new = !self.plugins.borrow().contains_key(&resource);
        if is_new && self.plugins.borrow().len() >= MAX_RESOURCES {
            return Err(DeviceError::Invalid("resource_name: the node already has 256 resources"));
        }
        self.plugins.send_modify(|plugins| {
            plugins.entry(resource.clone()).or_default();
        });
        pending.insert(resource, socket);
        self.added.notify_one();
        Ok(())
    }

    /// Waits for new registrations, and returns their sockets by resource. This function is cancel-safe.
    pub async fn take_pending(&self) -> BTreeMap<String, PathBuf> {
        self.added.notified().await;
        std::mem::take(&mut *self.pending.lock())
    }

    /// Returns the plugin of a resource, if it is connected.
    pub fn get(&self, resource: &str) -> Option<Arc<Plugin>> {
        self.plugins.borrow().get(resource).cloned().flatten()
    }

    /// Publishes the state of a resource's plugin.
    pub fn set(&self, resource: String, plugin: Option<Plugin>) {
        self.plugins.send_modify(|plugins| {
            plugins.insert(resource, plugin.map(Arc::new));
        });
    }
}

#[async_trait]
impl PluginHandler for Registry {
    fn plugin_type(&self) -> &'static str {
        "DevicePlugin"
    }

    async fn register(
        &self,
        _id: PluginSocketId,
        plugin: PluginInfo,
        endpoint: PathBuf,
    ) -> Result<(), RegistrationError> {
        self.add(plugin.name, &plugin.supported_versions, endpoint).map_err(RegistrationError::rejected)
    }
}
