//! Registers the CSI drivers that the plugin watcher finds, and reports them to the masters.
//!
//! **Invariant:** a driver's removal changes no mount. The masters get no list of drivers before every socket that
//! existed at the start was tried, so a restart does not remove a running driver from the CSINode.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rpc::csi::node_client::NodeClient;
use rpc::csi::node_service_capability::Type as CapabilityType;
use rpc::plugin_registration::PluginInfo;
use rpc::{csi, pb};
use tokio::sync::watch;

use super::client::RegisteredCsiDriver;
use super::{CsiError, is_builtin};
use crate::client::outbox::Outbox;
use crate::plugins::call;
use crate::plugins::watcher::{PluginHandler, PluginSocketId, RegistrationError};

/// Timeout for `NodeGetInfo` and `NodeGetCapabilities`. A driver may ask its cloud first.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_DRIVER_NAME_BYTES: usize = 63;

type DriversByName = BTreeMap<String, Arc<RegisteredCsiDriver>>;

/// The CSI drivers that run on this node.
pub struct CsiDriverRegistry {
    /// `None` until the sockets of the first scan were tried.
    drivers: watch::Sender<Option<DriversByName>>,
    described: Mutex<BTreeMap<PluginSocketId, Arc<RegisteredCsiDriver>>>,
    outbox: Arc<Outbox>,
}

impl CsiDriverRegistry {
    /// Creates an empty registry. With `is_scanned`, look-ups wait for the first scan of the plugin watcher.
    pub fn new(is_scanned: bool, outbox: Arc<Outbox>) -> Self {
        Self { drivers: watch::Sender::new((!is_scanned).then(BTreeMap::new)), described: Mutex::default(), outbox }
    }

    /// Returns the driver with this name if it is registered now.
    pub fn find(&self, name: &str) -> Option<Arc<RegisteredCsiDriver>> {
        self.drivers.borrow().as_ref()?.get(name).cloned()
    }

    /// Returns the driver with this name.
    ///
    /// # Errors
    /// Fails if it is not registered.
    pub async fn driver(&self, name: &str) -> Result<Arc<RegisteredCsiDriver>, CsiError> {
        let mut drivers = self.drivers.subscribe();
        let found = drivers.wait_for(Option::is_some).await.ok().and_then(|all| all.as_ref()?.get(name).cloned());
        found.ok_or_else(|| CsiError::NotRegistered(name.to_owned()))
    }
}

#[async_trait]
impl PluginHandler for CsiDriverRegistry {
    fn plugin_type(&self) -> &'static str {
        "CSIPlugin"
    }

    async fn register(
        &self,
        id: PluginSocketId,
        plugin: PluginInfo,
        endpoint: PathBuf,
    ) -> Result<(), RegistrationError> {
        let driver = describe(endpoint, plugin).await.map_err(RegistrationError::rejected)?;
        self.described.lock().insert(id, Arc::new(driver));
        Ok(())
    }

    fn sync(&self, sockets: &BTreeMap<PluginSocketId, bool>, has_directory: bool) {
        let mut described = self.described.lock();
        described.retain(|id, _| sockets.contains_key(id));

        // During a driver's upgrade two sockets may have the same name. The newer one wins.
        let registered = described.iter().filter(|(id, _)| sockets.get(*id) == Some(&true));
        let drivers: DriversByName = registered.map(|(_, driver)| (driver.info.name.clone(), driver.clone())).collect();
        // A node that never had the directory reports nothing.
        if has_directory {
            self.outbox.push_csi_drivers(drivers.values().map(|driver| driver.info.clone()).collect());
        }
        self.drivers.send_replace(Some(drivers));
    }
}

/// Returns the reason why a plugin cannot be registered, if there is one.
pub(super) fn rejection(plugin: &PluginInfo) -> Option<&'static str> {
    let is_supported = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    let name = plugin.name.to_lowercase();
    if plugin.r#type != "CSIPlugin" {
        Some("only plugins of the type CSIPlugin are supported")
    } else if name.len() > MAX_DRIVER_NAME_BYTES || !objects::names::subdomain(&name).is_empty() {
        Some("the name must be a DNS subdomain of at most 63 characters")
    } else if is_builtin(&plugin.name) {
        Some("the name belongs to a built-in driver")
    } else if !plugin.supported_versions.iter().any(is_supported) {
        Some("it supports no version 1.x of CSI")
    } else {
        None
    }
}

async fn describe(socket: PathBuf, plugin: PluginInfo) -> Result<RegisteredCsiDriver, CsiError> {
    if let Some(reason) = rejection(&plugin) {
        return Err(CsiError::InvalidPlugin { name: plugin.name, reason });
    }
    let node = call(&socket, NODE_INFO_TIMEOUT, csi::NodeGetInfoRequest {}, |channel, request| async move {
        NodeClient::new(channel).node_get_info(request).await
    })
    .await?;
    if node.node_id.is_empty() {
        return Err(CsiError::InvalidPlugin { name: plugin.name, reason: "NodeGetInfo returned no node ID" });
    }
    let listed = call(&socket, NODE_INFO_TIMEOUT, csi::NodeGetCapabilitiesRequest {}, |channel, request| async move {
        NodeClient::new(channel).node_get_capabilities(request).await
    })
    .await?;
    let capabilities = listed.capabilities.into_iter().filter_map(|capability| capability.r#type);
    let info = pb::CsiDriver {
        name: plugin.name,
        node_id: node.node_id,
        topology: node.accessible_topology.unwrap_or_default().segments,
        max_volumes: node.max_volumes_per_node.max(0),
    };
    let capabilities = capabilities.map(|CapabilityType::Rpc(call)| call.r#type()).collect();
    Ok(RegisteredCsiDriver { info, socket, capabilities, unfinished: Mutex::default() })
}
