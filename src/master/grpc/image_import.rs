//! Serves `Cluster.ImportImages`: relays an archive to the agent of one node, and stores none of it.

use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use rpc::machine::{ByteStream, MachineError};
use rpc::pb;
use tonic::{Request, Status, Streaming};

use crate::machines::Machines;
use crate::server::audit_layer::add_audit_details;

/// Timeout for the chunk that names the node. The agent limits the time for the others.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// The single response, as a stream that begins before the transfer.
pub(super) type ResponseStream = BoxStream<'static, Result<pb::ImportedImages, Status>>;

/// Accepts an administrator's call. The transfer runs while the returned stream is polled.
pub(super) async fn relay(
    machines: &Machines,
    request: Request<Streaming<pb::ImageArchiveChunk>>,
) -> Result<ResponseStream, Status> {
    let (metadata, extensions, mut chunks) = request.into_parts();
    let first = tokio::time::timeout(FIRST_CHUNK_TIMEOUT, chunks.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("the upload has stalled"))??;
    let Some(pb::ImageArchiveChunk { node, source, size_bytes, data }) = first else {
        return Err(Status::invalid_argument("the upload is empty"));
    };
    let details = format!("node {node}, {size_bytes} bytes from {source}");
    add_audit_details(&Request::from_parts(metadata, extensions, ()), details);
    if !machines.list().iter().any(|machine| machine.is_node && machine.name == node) {
        return Err(Status::not_found("there is no such node; see `hactl get nodes`"));
    }

    let broken = |status: Status| MachineError::unavailable(format!("the upload failed: {}", status.message()));
    let rest = chunks.map_ok(|chunk| chunk.data).map_err(broken);
    let archive: ByteStream = stream::iter([Ok(data)]).chain(rest).boxed();
    let agent = machines.agent(&node);
    Ok(stream::once(async move { agent.import_images(size_bytes, archive).await.map_err(Status::from) }).boxed())
}
