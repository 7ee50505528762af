//! Records the duration and the outcome of the kubelet's calls, under the metric names of Kubernetes.

use std::time::Duration;

use bytes::Bytes;
use rpc::client::{self, HttpPostError};
use tokio::time::Instant;
use tonic::transport::Channel;

/// Awaits a call to the container runtime, and records it as `operation`. A call that is dropped, as after a timeout,
/// counts as an error.
pub async fn runtime<T, E>(operation: &'static str, call: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let mut pending = PendingRuntimeOperation { operation, started: Instant::now(), has_succeeded: false };
    let result = call.await;
    pending.finish(result.is_ok());
    result
}

/// A call to the container runtime, which is recorded when this value is dropped.
struct PendingRuntimeOperation {
    operation: &'static str,
    started: Instant,
    has_succeeded: bool,
}

impl PendingRuntimeOperation {
    fn finish(&mut self, has_succeeded: bool) {
        self.has_succeeded = has_succeeded;
    }
}

impl Drop for PendingRuntimeOperation {
    fn drop(&mut self) {
        let labels = [("operation_type", self.operation)];
        metrics::counter!("kubelet_runtime_operations_total", &labels).increment(1);
        metrics::counter!("kubelet_runtime_operations_errors_total", &labels).increment((!self.has_succeeded).into());
        metrics::histogram!("kubelet_runtime_operations_duration_seconds", &labels).record(self.started.elapsed());
    }
}

/// Awaits an operation of a volume plugin, such as `volume_mount` of `kubernetes.io/csi`, and records it.
pub async fn storage<T, E>(
    plugin: &'static str,
    operation: &'static str,
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let started = Instant::now();
    let result = call.await;
    let status = if result.is_ok() { "success" } else { "fail-unknown" };
    let labels = [("migrated", "false"), ("operation_name", operation), ("status", status), ("volume_plugin", plugin)];
    metrics::histogram!("storage_operation_duration_seconds", &labels).record(started.elapsed());
    result
}

/// Records a completed call to a CSI driver. `method` is the full gRPC name, such as `/csi.v1.Node/NodeStageVolume`.
pub fn csi(driver: &str, method: &'static str, code: tonic::Code, elapsed: Duration) {
    let code = match code {
        tonic::Code::Ok => "OK".to_owned(),
        tonic::Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    let labels = [
        ("driver_name", driver.to_owned()),
        ("grpc_status_code", code),
        ("method_name", method.to_owned()),
        ("migrated", "false".to_owned()),
    ];
    metrics::histogram!("csi_operations_seconds", &labels).record(elapsed);
}

/// Posts a JSON object to the Kubernetes API of a master, and records the request as client-go does.
///
/// # Errors
/// Fails if no response arrives.
pub async fn post(channel: Channel, path: &str, json: Vec<u8>) -> Result<(http::StatusCode, Bytes), HttpPostError> {
    let started = Instant::now();
    let host = rpc::tls::API_NAME;
    let result = client::post(channel, path, json).await;
    let code = result.as_ref().map_or("<error>", |(status, _)| status.as_str()).to_owned();
    metrics::counter!("rest_client_requests_total", "code" => code, "host" => host, "method" => "POST").increment(1);
    metrics::histogram!("rest_client_request_duration_seconds", "host" => host, "verb" => "POST")
        .record(started.elapsed());
    result
}
