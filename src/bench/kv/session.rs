//! Pipelines many benchmark requests on one gRPC stream, so that no request waits for the response to another.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use hactl::cli::client::admin;
use parking_lot::Mutex;
use rpc::pb::bench_client::BenchClient;
use rpc::pb::bench_request::Ask;
use rpc::pb::bench_response::Answer;
use rpc::pb::{BenchRequest, BenchResponse};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

/// Maximum number of requests queued for sending.
const MAX_QUEUED_REQUESTS: usize = 1024;

type PendingResponses = Arc<Mutex<HashMap<u64, oneshot::Sender<Answer>>>>;

/// A gRPC stream that carries pipelined benchmark requests. Clones share the stream.
#[derive(Clone)]
pub struct BenchGrpcStream {
    requests: mpsc::Sender<BenchRequest>,
    waiting: PendingResponses,
    next: Arc<AtomicU64>,
}

impl BenchGrpcStream {
    /// Opens the stream and spawns the task that dispatches its responses.
    pub async fn open(channel: Channel) -> Result<Self> {
        let (requests, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let responses =
            BenchClient::new(channel).session(ReceiverStream::new(queue)).await.map_err(admin::rpc_error)?;
        let waiting = PendingResponses::default();
        base::task::spawn("bench-responses", receive(responses.into_inner(), waiting.clone()));
        Ok(Self { requests, waiting, next: Arc::default() })
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// Fails if the stream ends or the master rejects the request.
    pub async fn request(&self, ask: Ask) -> Result<Answer> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (done, response) = oneshot::channel();
        self.waiting.lock().insert(id, done);
        // If the stream has ended, all waiters are dropped, which the receive below reports.
        let _ = self.requests.send(BenchRequest { id, ask: Some(ask) }).await;
        match response.await.context("the master ended the stream")? {
            Answer::Failed(failed) => Err(admin::rpc_error(Status::new(Code::from(failed.code), failed.message))),
            response => Ok(response),
        }
    }
}

async fn receive(mut responses: Streaming<BenchResponse>, waiting: PendingResponses) {
    while let Ok(Some(BenchResponse { id, answer: Some(response) })) = responses.message().await {
        let waiter = waiting.lock().remove(&id);
        if let Some(waiter) = waiter {
            // The caller may have timed out.
            let _ = waiter.send(response);
        }
    }
    waiting.lock().clear();
}
