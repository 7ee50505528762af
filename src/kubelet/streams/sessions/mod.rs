//! Serves exec, attach and port-forward sessions, each on one stream to a master.
//!
//! ```text
//! started ─▶ frames down: data, EOF, resizes   ─▶ process or port
//!            frames up: data, EOF, stderr      ◀─┘             last: the exit code
//! ```
//!
//! **Invariant:** an exec command is killed when its stream ends, for whatever reason. The queue of input has room
//! for all frames that the master has credit for, so unread input blocks neither the end of its stream nor other streams.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use rpc::pb;
use rpc::streams::{DATA, MAX_FRAME_BYTES, RESIZE, STATUS, STDERR, STDIN};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{StreamingServer, internal_error, stream_error};
use crate::runtime::{
    AttachedStreams, Error, ExecStdioSelection, ProcessOutputChunk, RuntimeContainer, RuntimeContainerState,
    RuntimeService, TerminalResizeTarget, label,
};
use crate::stats::endpoint;
use crate::util::address::primary_ip;

/// Timeout for the TLS handshake with a pod.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of frames that a master may send before a session has read any.
pub const INPUT_WINDOW_FRAMES: u32 = 32;
/// A session renews the master's credit whenever it has read this many frames.
const CREDIT_FRAMES: u32 = INPUT_WINDOW_FRAMES / 4;

/// The channels for both directions of one stream between the kubelet and a master.
pub struct FrameChannels {
    /// Sends frames to the master.
    pub up: mpsc::Sender<pb::StreamFrame>,
    /// Receives frames from the master.
    pub down: mpsc::Receiver<pb::StreamFrame>,
}

/// Error that indicates that the master has closed the stream.
struct MasterDisconnected;

type StreamSessionError = pb::StreamError;

impl FrameChannels {
    async fn started(&self) -> Result<(), MasterDisconnected> {
        self.send(pb::StreamFrame { started: true, credit: INPUT_WINDOW_FRAMES, ..Default::default() }).await
    }

    async fn send(&self, frame: pb::StreamFrame) -> Result<(), MasterDisconnected> {
        self.up.send(frame).await.map_err(|_| MasterDisconnected)
    }
}

/// Reads a session's input, and gives the master credit for what it has read.
struct InputReader<'a> {
    down: &'a mut mpsc::Receiver<pb::StreamFrame>,
    up: &'a mpsc::Sender<pb::StreamFrame>,
    uncredited: u32,
}

impl<'a> InputReader<'a> {
    fn new(down: &'a mut mpsc::Receiver<pb::StreamFrame>, up: &'a mpsc::Sender<pb::StreamFrame>) -> Self {
        Self { down, up, uncredited: 0 }
    }

    /// Returns the next frame, or `None` if the master has closed the stream.
    async fn next(&mut self) -> Option<pb::StreamFrame> {
        if self.uncredited == CREDIT_FRAMES {
            self.up.send(pb::StreamFrame { credit: CREDIT_FRAMES, ..Default::default() }).await.ok()?;
            self.uncredited = 0;
        }
        let frame = self.down.recv().await?;
        self.uncredited += 1;
        Some(frame)
    }
}

/// Sends data to the master, split into frames of the maximum size.
async fn send_data(
    up: &mpsc::Sender<pb::StreamFrame>,
    channel: u32,
    mut data: Bytes,
) -> Result<(), MasterDisconnected> {
    while !data.is_empty() {
        let data = data.split_to(data.len().min(MAX_FRAME_BYTES));
        up.send(pb::StreamFrame { channel, data, ..Default::default() }).await.map_err(|_| MasterDisconnected)?;
    }
    Ok(())
}

fn final_frame(exit_code: Option<i32>) -> pb::StreamFrame {
    pb::StreamFrame { channel: STATUS, eof: true, exit_code, ..Default::default() }
}

fn stdio(options: Option<pb::Stdio>) -> ExecStdioSelection {
    let pb::Stdio { stdin, stdout, stderr, tty } = options.unwrap_or_default();
    ExecStdioSelection { stdin, stdout, stderr, tty }
}

async fn running_containers(
    server: &StreamingServer,
    open: &pb::StreamOpen,
) -> Result<Vec<RuntimeContainer>, StreamSessionError> {
    let containers = server.runtime.list_containers(Some(&open.uid)).await.map_err(|error| internal_error(&error))?;
    let running = containers.into_iter().filter(|container| container.state == RuntimeContainerState::Running);
    Ok(running.collect())
}

async fn container(server: &StreamingServer, open: &pb::StreamOpen) -> Result<RuntimeContainer, StreamSessionError> {
    let named =
        |container: &RuntimeContainer| !container.is_sandbox() && container.label(label::CONTAINER) == open.container;
    let found = running_containers(server, open).await?.into_iter().filter(named).max_by_key(RuntimeContainer::attempt);
    found.ok_or_else(|| {
        stream_error(404, "NotFound", format!("container not found ({:?}): it does not run", open.container))
    })
}

fn start_error(open: &pb::StreamOpen, error: &Error) -> StreamSessionError {
    match error {
        Error::NotFound(_) | Error::Conflict(_) => {
            stream_error(404, "NotFound", format!("container not found ({:?}): it has just ended", open.container))
        }
        other => internal_error(other),
    }
}

/// Runs a command in a container and relays its streams. Returns the final frame with the exit code.
pub async fn exec(
    server: &Arc<StreamingServer>,
    open: &pb::StreamOpen,
    options: &pb::ExecOptions,
    frames: FrameChannels,
) -> Result<pb::StreamFrame, StreamSessionError> {
    let container = container(server, open).await?;
    let stdio = stdio(options.stdio);
    let runtime = server.runtime.clone();
    let exec = runtime.exec(&container.id, &options.command, stdio).await.map_err(|e| start_error(open, &e))?;
    // This future may be dropped at any time, so a separate task ensures that the command is killed.
    let gone = CancellationToken::new();
    let _guard = gone.clone().drop_guard();
    let run = base::task::spawn("exec", async move {
        let attached = runtime.start_exec(&exec, stdio).await.map_err(|error| internal_error(&error))?;
        let program = async {
            relay_streams(&*runtime, TerminalResizeTarget::Exec(&exec), attached, frames).await?;
            runtime.wait_exec(&exec).await.map_err(|error| Some(internal_error(&error)))
        };
        let ended = tokio::select! {
            () = gone.cancelled() => Err(None),
            ended = program => ended,
        };
        if ended.is_err()
            && let Err(error) = runtime.kill_exec(&container.id, &exec).await
        {
            tracing::warn!(%error, "failed to kill an exec command after its client disconnected");
        }
        ended.map(|code| final_frame(Some(code))).map_err(|error| error.unwrap_or_else(stream_closed_error))
    });
    run.await.unwrap_or_else(|_| Err(stream_closed_error()))
}

/// Returns the error for a stream that the master has already closed.
fn stream_closed_error() -> StreamSessionError {
    stream_error(500, "InternalError", "the stream is over".to_owned())
}

/// Attaches to a container's main process and relays its streams. Returns the final frame.
pub async fn attach(
    server: &StreamingServer,
    open: &pb::StreamOpen,
    options: &pb::AttachOptions,
    frames: FrameChannels,
) -> Result<pb::StreamFrame, StreamSessionError> {
    let container = container(server, open).await?;
    let runtime = &*server.runtime;
    let attached = runtime.attach(&container.id, stdio(options.stdio)).await.map_err(|e| start_error(open, &e))?;
    let result = relay_streams(runtime, TerminalResizeTarget::Container(&container.id), attached, frames).await;
    // As in Kubernetes, an attached container's exit code is reported only in the pod's status.
    result.map(|()| final_frame(Some(0))).map_err(|error| error.unwrap_or_else(stream_closed_error))
}

/// Relays a process's streams until it closes its output. `Err(None)` means that the master has disconnected.
async fn relay_streams(
    runtime: &dyn RuntimeService,
    terminal: TerminalResizeTarget<'_>,
    attached: AttachedStreams,
    mut frames: FrameChannels,
) -> Result<(), Option<StreamSessionError>> {
    frames.started().await.map_err(|MasterDisconnected| None)?;
    let AttachedStreams { input, mut output } = attached;
    let up = &frames.up;
    let sending = async {
        while let Some(part) = output.next().await {
            let reported = match part.map_err(|error| Some(internal_error(&error)))? {
                ProcessOutputChunk::Stdout(data) => send_data(up, DATA, data).await,
                ProcessOutputChunk::Stderr(data) => send_data(up, STDERR, data).await,
            };
            reported.map_err(|MasterDisconnected| None)?;
        }
        Ok(())
    };
    tokio::select! {
        result = sending => result,
        () = forward_input(runtime, terminal, input, InputReader::new(&mut frames.down, up)) => Err(None),
    }
}

/// Forwards input and terminal resizes from the master to the process, until the master closes the stream.
async fn forward_input(
    runtime: &dyn RuntimeService,
    terminal: TerminalResizeTarget<'_>,
    input: std::pin::Pin<Box<dyn AsyncWrite + Send>>,
    mut frames: InputReader<'_>,
) {
    let mut input = Some(input);
    while let Some(frame) = frames.next().await {
        match (frame.channel, frame.size) {
            (STDIN, _) if frame.eof => {
                if let Some(mut input) = input.take() {
                    // The process may have closed its input already.
                    let _ = input.shutdown().await;
                }
            }
            (STDIN, _) => {
                let given = match &mut input {
                    Some(input) => write(input, &frame.data).await,
                    None => Ok(()),
                };
                if given.is_err() {
                    input = None;
                }
            }
            (RESIZE, Some(size)) => {
                let side = |side: u32| u16::try_from(side).unwrap_or(u16::MAX);
                if let Err(error) = runtime.resize_terminal(terminal, side(size.width), side(size.height)).await {
                    tracing::debug!(%error, "failed to resize the terminal");
                }
            }
            // Ignore channels that a newer master has added.
            _ => {}
        }
    }
}

async fn write(to: &mut (impl AsyncWrite + Unpin), data: &[u8]) -> std::io::Result<()> {
    to.write_all(data).await?;
    to.flush().await
}

/// Connects to a port of the pod and relays the data. Returns the final frame.
pub async fn connect(
    server: &StreamingServer,
    open: &pb::StreamOpen,
    options: &pb::ConnectOptions,
    frames: FrameChannels,
) -> Result<pb::StreamFrame, StreamSessionError> {
    let port = u16::try_from(options.port)
        .map_err(|_| stream_error(400, "BadRequest", format!("no port: {}", options.port)))?;
    let sandbox = running_containers(server, open).await?.into_iter().find(RuntimeContainer::is_sandbox);
    let sandbox = sandbox.ok_or_else(|| stream_error(404, "NotFound", format!("pod {:?} does not run", open.pod)))?;
    // Only port-forward may reach the pod's loopback interface. Proxy requests go to the pod's IP address.
    let address = (!options.resource.is_empty()).then(|| match sandbox.label(label::ADDRESS) {
        "" => primary_ip(&server.host_ips.borrow()),
        own => own.to_owned(),
    });
    let connected = server.runtime.port_forward(&sandbox, address.as_deref(), port).await;
    let pipe = connected.map_err(|error| internal_error(&error))?;
    if !options.tls {
        return relay_connection(pipe, frames).await;
    }
    let handshake = async {
        let config = rpc::tls::pod_client().map_err(std::io::Error::other)?;
        rpc::transport::tls_handshake(Box::pin(pipe), "127.0.0.1", config).await
    };
    let secured = tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, handshake)
        .await
        .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let secured =
        secured.map_err(|error| stream_error(500, "InternalError", format!("port {port} speaks no TLS: {error}")))?;
    relay_connection(secured, frames).await
}

/// Serves the kubelet's HTTP API over the stream. Returns the final frame.
pub async fn serve_kubelet_api(
    server: &Arc<StreamingServer>,
    frames: FrameChannels,
) -> Result<pb::StreamFrame, StreamSessionError> {
    let (near, far) = tokio::io::duplex(MAX_FRAME_BYTES);
    let _serving =
        AbortOnDropHandle::new(base::task::spawn("stats-stream", endpoint::serve(server.stats.clone(), far)));
    relay_connection(near, frames).await
}

/// Relays data between a connection and the master until both directions have ended or the master disconnects.
async fn relay_connection(
    connection: impl AsyncRead + AsyncWrite,
    mut frames: FrameChannels,
) -> Result<pb::StreamFrame, StreamSessionError> {
    frames.started().await.map_err(|MasterDisconnected| stream_closed_error())?;
    let (mut from, mut to) = tokio::io::split(connection);
    let up = &frames.up;
    let sending = async {
        let mut part = bytes::BytesMut::new();
        loop {
            part.reserve(MAX_FRAME_BYTES);
            match from.read_buf(&mut part).await {
                Ok(0) => break,
                Ok(_) => send_data(up, DATA, part.split().freeze()).await?,
                Err(error) => {
                    tracing::debug!(%error, "failed to read from a pod connection");
                    break;
                }
            }
        }
        up.send(pb::StreamFrame { channel: DATA, eof: true, ..Default::default() })
            .await
            .map_err(|_| MasterDisconnected)
    };
    let receiving = async {
        let mut input = InputReader::new(&mut frames.down, up);
        while let Some(frame) = input.next().await {
            if frame.channel != STDIN {
                continue;
            }
            // Stop forwarding at end of input, or when the pod no longer reads.
            if frame.eof || write(&mut to, &frame.data).await.is_err() {
                let _ = to.shutdown().await;
                return Ok(());
            }
        }
        Err(MasterDisconnected)
    };
    // Either direction may end first. A disconnect of the master ends both.
    let ended = tokio::try_join!(sending, receiving);
    ended.map(|_| final_frame(None)).map_err(|MasterDisconnected| stream_closed_error())
}

#[cfg(test)]
mod tests;
