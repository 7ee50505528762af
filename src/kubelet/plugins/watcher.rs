//! Finds the sockets in `plugins_registry` and registers their plugins, like `pkg/kubelet/pluginmanager`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rpc::plugin_registration::registration_client::RegistrationClient;
use rpc::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus};
use tokio::time::Instant;

use super::{CallError, RetryBackOff, call};
use crate::util::blocking;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a call to a plugin's registration service.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of sockets, and therefore of plugins.
const MAX_SOCKETS: usize = 64;
/// Maximum number of directory entries that one scan reads.
const MAX_SCANNED_ENTRIES: usize = 1024;

/// The reason why a plugin is not registered.
#[derive(Debug, thiserror::Error)]
pub enum RegistrationError {
    /// A call to the plugin's registration service has failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The plugin was rejected, and is sent this message.
    #[error("{0}")]
    Rejected(String),
}

impl RegistrationError {
    /// Returns the rejection whose message is the text of `cause`.
    pub fn rejected(cause: impl std::fmt::Display) -> Self {
        Self::Rejected(cause.to_string())
    }
}

/// Registers the plugins of one type.
#[async_trait]
pub trait PluginHandler: Send + Sync {
    /// Returns the type that these plugins report, such as `CSIPlugin`.
    fn plugin_type(&self) -> &'static str;

    /// Validates and registers a plugin whose own service listens on `endpoint`.
    async fn register(
        &self,
        id: PluginSocketId,
        plugin: PluginInfo,
        endpoint: PathBuf,
    ) -> Result<(), RegistrationError>;

    /// Receives all current sockets with whether each is registered, and whether their directory has ever existed.
    /// It is not called before every socket of the first scan was tried.
    fn sync(&self, _sockets: &BTreeMap<PluginSocketId, bool>, _has_directory: bool) {}
}

/// One handler for each supported type of plugin.
pub type Handlers = Vec<Arc<dyn PluginHandler>>;

/// The identity of a socket. A plugin that restarts makes a new socket at the same path. Older sockets sort first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PluginSocketId {
    /// The time of the socket's creation, in Unix seconds and nanoseconds.
    modified: (i64, i64),
    inode: u64,
    path: PathBuf,
}

#[derive(Default)]
struct PluginSocketState {
    is_registered: bool,
    is_registering: bool,
    back_off: RetryBackOff,
}

impl PluginSocketState {
    fn finish(&mut self, socket: &Path, result: Result<(), RegistrationError>) {
        self.is_registering = false;
        self.is_registered = result.is_ok();
        let Err(error) = result else { return };
        // A socket that a dead plugin has left fails forever.
        if self.back_off.failures == 0 || self.back_off.failures.is_power_of_two() {
            tracing::warn!(socket = %socket.display(), %error, "failed to register a plugin");
        }
        self.back_off.record_failure();
    }
}

/// Passes the plugins whose sockets are in `directory` to the handlers. Never returns.
pub async fn run(directory: PathBuf, handlers: Handlers) {
    let mut sockets: BTreeMap<PluginSocketId, PluginSocketState> = BTreeMap::new();
    let mut attempts = FuturesUnordered::new();
    let mut scans = tokio::time::interval(SCAN_INTERVAL);
    scans.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut is_starting = true;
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
                            tracing::warn!(directory = %directory.display(), %error, "failed to list plugins");
                        }
                        sockets.keys().cloned().collect()
                    }
                };
                sockets.retain(|id, _| found.contains(id));
                for id in found {
                    let state = sockets.entry(id.clone()).or_default();
                    let is_due = state.back_off.retry_at.is_none_or(|at| at <= Instant::now());
                    if !state.is_registered && !state.is_registering && is_due {
                        state.is_registering = true;
                        attempts.push(attempt(id, handlers.clone()));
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
        if is_starting && sockets.values().any(is_untried) {
            continue;
        }
        is_starting = false;

        let current = BTreeMap::from_iter(sockets.iter().map(|(id, state)| (id.clone(), state.is_registered)));
        for handler in &handlers {
            handler.sync(&current, has_directory);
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

async fn attempt(id: PluginSocketId, handlers: Handlers) -> (PluginSocketId, Result<(), RegistrationError>) {
    let result = register(&id, handlers).await;
    (id, result)
}

/// Asks a plugin to describe itself, passes it to its handler, and sends it the result.
async fn register(id: &PluginSocketId, handlers: Handlers) -> Result<(), RegistrationError> {
    let plugin = call(&id.path, REGISTRATION_TIMEOUT, InfoRequest {}, |channel, request| async move {
        RegistrationClient::new(channel).get_info(request).await
    })
    .await?;
    let endpoint = match plugin.endpoint.trim_start_matches("unix://") {
        "" => id.path.clone(),
        path => PathBuf::from(path),
    };

    let handler = handlers.into_iter().find(|handler| handler.plugin_type() == plugin.r#type);
    let result = match handler {
        Some(handler) => handler.register(id.clone(), plugin.clone(), endpoint).await,
        None => Err(RegistrationError::rejected("the type of the plugin is not supported")),
    };

    let error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: result.is_ok(), error };
    let notified = call(&id.path, REGISTRATION_TIMEOUT, status, |channel, request| async move {
        RegistrationClient::new(channel).notify_registration_status(request).await
    })
    .await;
    result?;
    notified?;
    tracing::info!(plugin = plugin.name, socket = %id.path.display(), "registered a plugin");
    Ok(())
}
