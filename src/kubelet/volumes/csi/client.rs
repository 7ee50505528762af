//! Calls CSI drivers over their Unix sockets. Each call has its own connection, so a driver may restart at any time.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use rpc::csi::node_client::NodeClient;
use rpc::csi::node_service_capability::rpc::Type as NodeCapability;
use rpc::{csi, pb};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::CsiError;
use super::requests::TOKENS_KEY;
use crate::plugins::call;
use crate::telemetry::operations;
use crate::util::redact::Redactor;

/// Timeout for a call about a volume, as in Kubernetes.
const VOLUME_CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the ServiceAccount tokens that a request hands to the driver.
fn tokens(message: &csi::NodePublishVolumeRequest) -> Vec<String> {
    let json = message.secrets.get(TOKENS_KEY).or(message.volume_context.get(TOKENS_KEY));
    // Text that does not parse is an attribute of the volume, and was not written by the kubelet.
    let Some(Ok(serde_json::Value::Object(by_audience))) = json.map(|json| serde_json::from_str(json)) else {
        return Vec::new();
    };
    by_audience.values().filter_map(|status| status["token"].as_str()).map(str::to_owned).collect()
}

/// A CSI driver that has registered on this node.
pub struct RegisteredCsiDriver {
    /// The driver's name and its response to `NodeGetInfo`.
    pub info: pb::CsiDriver,
    /// The socket of the driver's Node service.
    pub socket: PathBuf,
    /// The driver's response to `NodeGetCapabilities`.
    pub capabilities: Vec<NodeCapability>,
    /// The start of the oldest call without a result, by volume ID. An error is a result, but a timeout is not.
    pub unfinished: Mutex<BTreeMap<String, Instant>>,
}

impl RegisteredCsiDriver {
    /// Returns whether the driver has an optional capability.
    pub fn has(&self, capability: NodeCapability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Makes a call, and removes its `secrets` from the error. Drivers often quote the mount command that has failed.
    async fn call<Q, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        method: &'static str,
        volume_id: String,
        secrets: Redactor,
        message: Q,
        send: impl FnOnce(Channel, Request<Q>) -> F,
    ) -> Result<(), CsiError> {
        let started = Instant::now();
        let since = *self.unfinished.lock().entry(volume_id.clone()).or_insert(started);
        let result = call(&self.socket, VOLUME_CALL_TIMEOUT, message, send).await.map_err(CsiError::from);
        let code = if let Err(CsiError::Call { code, .. }) = &result { *code } else { Code::Ok };
        let is_timeout = result.is_err() && started.elapsed() >= VOLUME_CALL_TIMEOUT;
        // A driver responds with `Aborted` while it still works on an earlier call.
        let is_still_pending = code == Code::Aborted && since < started;
        if !is_timeout && !is_still_pending {
            self.unfinished.lock().remove(&volume_id);
        }
        operations::csi(&self.info.name, method, code, started.elapsed());
        match result {
            Err(CsiError::Call { code, message }) => {
                Err(CsiError::Call { code, message: secrets.redact(&message).await })
            }
            other => other.map(drop),
        }
    }

    /// Calls `NodeStageVolume`.
    pub async fn stage(&self, message: csi::NodeStageVolumeRequest) -> Result<(), CsiError> {
        let secrets = message.secrets.values().cloned().collect();
        let id = message.volume_id.clone();
        self.call("/csi.v1.Node/NodeStageVolume", id, secrets, message, |channel, request| async move {
            NodeClient::new(channel).node_stage_volume(request).await
        })
        .await
    }

    /// Calls `NodePublishVolume`.
    pub async fn publish(&self, message: csi::NodePublishVolumeRequest) -> Result<(), CsiError> {
        let secrets = message.secrets.values().cloned().chain(tokens(&message)).collect();
        let id = message.volume_id.clone();
        self.call("/csi.v1.Node/NodePublishVolume", id, secrets, message, |channel, request| async move {
            NodeClient::new(channel).node_publish_volume(request).await
        })
        .await
    }

    /// Calls `NodeExpandVolume`.
    pub async fn expand(&self, message: csi::NodeExpandVolumeRequest) -> Result<(), CsiError> {
        let secrets = message.secrets.values().cloned().collect();
        let id = message.volume_id.clone();
        self.call("/csi.v1.Node/NodeExpandVolume", id, secrets, message, |channel, request| async move {
            NodeClient::new(channel).node_expand_volume(request).await
        })
        .await
    }

    /// Calls `NodeUnpublishVolume`.
    pub async fn unpublish(&self, message: csi::NodeUnpublishVolumeRequest) -> Result<(), CsiError> {
        let id = message.volume_id.clone();
        self.call("/csi.v1.Node/NodeUnpublishVolume", id, Redactor::default(), message, |channel, request| async move {
            NodeClient::new(channel).node_unpublish_volume(request).await
        })
        .await
    }

    /// Calls `NodeUnstageVolume`.
    pub async fn unstage(&self, message: csi::NodeUnstageVolumeRequest) -> Result<(), CsiError> {
        let id = message.volume_id.clone();
        self.call("/csi.v1.Node/NodeUnstageVolume", id, Redactor::default(), message, |channel, request| async move {
            NodeClient::new(channel).node_unstage_volume(request).await
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_timeout_leaves_a_call_unfinished() {
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join("socket");
        let _listener = tokio::net::UnixListener::bind(&socket).expect("a socket");
        let info = pb::CsiDriver::default();
        let driver = RegisteredCsiDriver { info, socket, capabilities: Vec::new(), unfinished: Mutex::default() };
        for (code, duration, is_unfinished) in [
            (Code::Unavailable, Duration::ZERO, false),
            (Code::Aborted, Duration::ZERO, false),
            (Code::DeadlineExceeded, VOLUME_CALL_TIMEOUT, true),
            (Code::Aborted, Duration::ZERO, true),
            (Code::ResourceExhausted, Duration::ZERO, false),
        ] {
            let send = |_: Channel, _: Request<()>| async move {
                tokio::time::pause();
                tokio::time::advance(duration).await;
                Err::<Response<()>, _>(Status::new(code, "failed"))
            };
            assert!(driver.call("test", "h".to_owned(), Redactor::default(), (), send).await.is_err());
            tokio::time::resume();
            assert_eq!(driver.unfinished.lock().contains_key("h"), is_unfinished, "{code:?}");
        }
    }
}
