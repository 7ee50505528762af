//! Finds the sockets in `plugins_registry` and registers their CSI drivers, like `pkg/kubelet/pluginmanager`.
//!
//! **Invariant:** a driver's removal changes no mount. The masters get no list of drivers before every socket that
//! existed at the start was tried, so a restart does not remove a running driver from the CSINode.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rpc::csi::node_client::NodeClient;
use rpc::csi::node_service_capability::Type as CapabilityType;
use rpc::plugin_registration::registration_client::RegistrationClient;
use rpc::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus};
use rpc::{csi, pb};
use tokio::sync::watch;
use tokio::time::Instant;

use super::client::{RegisteredCsiDriver, call};
use super::{CsiError, RetryBackOff, is_builtin};
use crate::client::outbox::Outbox;
use crate::util::blocking;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a call to a plugin's registration service.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for `NodeGetInfo` and `NodeGetCapabilities`. A driver may ask its cloud first.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of sockets, and therefore of drivers.
const MAX_SOCKETS: usize = 64;
/// Maximum number of directory entries that one scan reads.
const MAX_SCANNED_ENTRIES: usize = 1024;
const MAX_DRIVER_NAME_BYTES: usize = 63;

/// The identity of a socket. A plugin that restarts makes a new socket at the same path. Older sockets sort first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PluginSocketId {
    /// The time of the socket's creation, in Unix seconds and nanoseconds.
    modified: (i64, i64),
    inode: u64,
    path: PathBuf,
}

#[derive(Default)]
struct PluginSocketState {
    driver: Option<Arc<RegisteredCsiDriver>>,
    is_registering: bool,
    back_off: RetryBackOff,
}

type DriversByName = BTreeMap<String, Arc<RegisteredCsiDriver>>;

/// The CSI drivers that run on this node.
pub struct CsiDriverRegistry {
    /// `None` until the sockets of the first scan were tried.
    drivers: watch::Sender<Option<DriversByName>>,
}

impl CsiDriverRegistry {
    /// Creates an empty registry. With `is_scanned`, look-ups wait for the first scan of [`Self::run`].
    pub fn new(is_scanned: bool) -> Self {
        Self { drivers: watch::Sender::new((!is_scanned).then(BTreeMap::new)) }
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

    /// Keeps the registry equal to the sockets in `directory`, and reports its drivers. Never returns.
    pub async fn run(&self, directory: PathBuf, outbox: &Outbox) {
        let mut sockets: BTreeMap<PluginSocketId, PluginSocketState> = BTreeMap::new();
        let mut attempts = FuturesUnordered::new();
        let mut scans = tokio::time::interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // A node that never had the directory reports nothing.
        let mut has_directory = false;
        let mut is_failing = false;
        loop {
            tokio::select! {
                _ = scans.tick() => {
                    let path = directory.clone();
                    let found = match blocking::call(move || scan(&path)).await.map_err(io::Error::other).flatten() {
                        Ok(found) => {
                            (has_directory, is_failing) = (true, false);
                            found
                        }
                        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                        Err(error) => {
                            if !std::mem::replace(&mut is_failing, true) {
                                tracing::warn!(directory = %directory.display(), %error, "failed to list CSI drivers");
                            }
                            sockets.keys().cloned().collect()
                        }
                    };
                    sockets.retain(|id, _| found.contains(id));
                    for id in found {
                        let state = sockets.entry(id.clone()).or_default();
                        let is_due = state.back_off.retry_at.is_none_or(|at| at <= Instant::now());
                        if state.driver.is_none() && !state.is_registering && is_due {
                            state.is_registering = true;
                            attempts.push(attempt(id));
                        }
                    }
                }
                Some((id, result)) = attempts.next() => {
                    if let Some(state) = sockets.get_mut(&id) {
                        state.finish(&id.path, result);
                    }
                }
            }
            let is_untried = |state: &PluginSocketState| state.is_registering && state.back_off.failures == 0;
            if self.drivers.borrow().is_none() && sockets.values().any(is_untried) {
                continue;
            }
            // During a driver's upgrade two sockets may have the same name. The newer one wins.
            let drivers = sockets.values().filter_map(|state| state.driver.clone());
            let drivers: DriversByName = drivers.map(|driver| (driver.info.name.clone(), driver)).collect();
            if has_directory {
                outbox.push_csi_drivers(drivers.values().map(|driver| driver.info.clone()).collect());
            }
            self.drivers.send_replace(Some(drivers));
        }
    }
}

impl PluginSocketState {
    fn finish(&mut self, socket: &Path, result: Result<RegisteredCsiDriver, CsiError>) {
        self.is_registering = false;
        match result {
            Ok(driver) => {
                tracing::info!(driver = driver.info.name, socket = %socket.display(), "registered a CSI driver");
                self.driver = Some(Arc::new(driver));
            }
            Err(error) => {
                // A socket that a dead plugin has left fails forever.
                if self.back_off.failures == 0 || self.back_off.failures.is_power_of_two() {
                    tracing::warn!(socket = %socket.display(), %error, "failed to register a CSI driver");
                }
                self.back_off.record_failure();
            }
        }
    }
}

/// Returns the newest sockets in a directory and its subdirectories, except hidden ones. Blocks.
fn scan(directory: &Path) -> io::Result<Vec<PluginSocketId>> {
    let mut pending = vec![fs::read_dir(directory)?];
    let mut found = Vec::new();
    let mut budget = MAX_SCANNED_ENTRIES;
    while let Some(entries) = pending.pop() {
        for entry in entries.take(budget) {
            budget -= 1;
            let entry = entry?;
            // An entry may disappear during the scan.
            let Ok(metadata) = entry.metadata() else { continue };
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            if metadata.is_dir() && pending.len() < MAX_SOCKETS {
                pending.extend(fs::read_dir(entry.path()).ok());
            } else if metadata.file_type().is_socket() {
                let modified = (metadata.mtime(), metadata.mtime_nsec());
                found.push(PluginSocketId { modified, inode: metadata.ino(), path: entry.path() });
            }
        }
    }
    found.sort();
    Ok(found.split_off(found.len().saturating_sub(MAX_SOCKETS)))
}

async fn attempt(id: PluginSocketId) -> (PluginSocketId, Result<RegisteredCsiDriver, CsiError>) {
    let result = register(&id.path).await;
    (id, result)
}

/// Asks a plugin and its driver to describe themselves, and tells the plugin the result.
async fn register(socket: &Path) -> Result<RegisteredCsiDriver, CsiError> {
    let plugin = call(socket, REGISTRATION_TIMEOUT, InfoRequest {}, |channel, request| async move {
        RegistrationClient::new(channel).get_info(request).await
    });
    let driver = describe(socket, plugin.await?).await;
    let error = driver.as_ref().err().map(ToString::to_string).unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: driver.is_ok(), error };
    let notified = call(socket, REGISTRATION_TIMEOUT, status, |channel, request| async move {
        RegistrationClient::new(channel).notify_registration_status(request).await
    })
    .await;
    driver.and_then(|driver| notified.map(|_| driver))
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

async fn describe(registration_socket: &Path, plugin: PluginInfo) -> Result<RegisteredCsiDriver, CsiError> {
    if let Some(reason) = rejection(&plugin) {
        return Err(CsiError::InvalidPlugin { name: plugin.name, reason });
    }
    let socket = match plugin.endpoint.trim_start_matches("unix://") {
        "" => registration_socket.to_owned(),
        path => PathBuf::from(path),
    };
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
    Ok(RegisteredCsiDriver { info, socket, capabilities })
}
