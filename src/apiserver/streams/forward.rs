//! Port forwarding: multiplexes many connections to the ports of a pod over one client connection.
//!
//! Over SPDY, each connection is an `error` stream and a `data` stream with the same `requestid`. Over
//! `v4.channel.k8s.io`, port number i of the query uses channel 2i for data and 2i + 1 for errors, and each channel
//! starts with its port number.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::ws::{Message, WebSocket};
use base::limit::{Limiter, Permit};
use bytes::Bytes;
use control::auth::authorizer::UserIdentity;
use futures::stream::{FuturesUnordered, SelectAll};
use futures::{SinkExt, StreamExt, future};
use tokio::io::{AsyncRead, AsyncWrite};

use super::websocket::{self, ChannelMessage, ChannelProtocol, PONG_INTERVAL};
use crate::config::PodRef;
use crate::context::ApiServer;
use crate::streams::pod_stream::{
    PodInputSink, PodStream, PodStreamInput, PodStreamOutput, PodStreamRequest, StreamError,
};
use crate::streams::spdy::{self, SpdyConnectionClosed, SpdyStreamEvent};

/// Opens connections to the ports of one pod on behalf of a user.
pub struct PodPortDialer {
    server: Arc<ApiServer>,
    user: UserIdentity,
    pod: PodRef,
    /// A single permit that lets one connection use the permit that the request itself already holds.
    request_permit: Limiter,
}

impl PodPortDialer {
    /// Creates a dialer for the ports of a pod.
    pub fn new(server: Arc<ApiServer>, user: UserIdentity, pod: PodRef) -> Self {
        Self { server, user, pod, request_permit: Limiter::per_key(1) }
    }

    /// Connects to a port of the pod. Each connection counts against the user's limit of open streams.
    async fn connect(&self, port: u16) -> Result<(PodStream, Permit), StreamError> {
        let permit = self.request_permit.try_acquire("").or_else(|_| self.server.limiter.acquire_stream(&self.user));
        let permit = permit.map_err(|error| StreamError::Unavailable(error.message))?;
        let session = PodStreamRequest::Connect { port, tls: false, proxy_request: None };
        let pod_stream = self.server.config.streams.open(&self.user, self.pod.clone(), session).await?;
        Ok((pod_stream, permit))
    }

    fn error_message(&self, port: impl std::fmt::Display, reason: &impl std::fmt::Display) -> Bytes {
        Bytes::from(format!("error forwarding port {port} to pod {}, uid {}: {reason}", self.pod.name, self.pod.uid))
    }
}

/// Serves port forwarding over SPDY until the client closes the connection.
pub async fn over_spdy<R, W>(reader: R, writer: W, pod: PodPortDialer)
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let (connection, streams) = spdy::open(reader, writer);
    let ended = tokio::select! {
        ended = connection => ended,
        () = accept_streams(streams, &pod) => Ok(()),
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "SPDY connection closed with an error");
    }
}

/// Pairs the error and data streams as the client opens them, and forwards a connection for each pair.
async fn accept_streams(mut streams: spdy::SpdyStreamAcceptor, pod: &PodPortDialer) {
    // The size of this map is limited by the maximum number of open streams.
    let mut errors: HashMap<String, spdy::SpdyStream> = HashMap::new();
    let mut pairs = FuturesUnordered::new();
    loop {
        let stream = tokio::select! {
            stream = streams.next() => stream,
            Some(()) = pairs.next() => continue,
        };
        let Some(stream) = stream else { break };
        let request = stream.headers.get("requestid").to_owned();
        match stream.headers.get("streamtype") {
            "error" => drop(errors.insert(request, stream)),
            "data" => {
                if let Some(error) = errors.remove(&request) {
                    pairs.push(forward_pair(pod, error, stream));
                }
            }
            _ => {}
        }
    }
    while let Some(()) = pairs.next().await {}
}

async fn forward_pair(pod: &PodPortDialer, error: spdy::SpdyStream, data: spdy::SpdyStream) {
    let port = data.headers.get("port").to_owned();
    let opened = match port.parse() {
        Ok(port) => pod.connect(port).await,
        Err(_) => Err(StreamError::BadRequest(format!("{port:?} is not a valid port"))),
    };
    let result = match opened {
        Ok((pod_stream, _seat)) => copy_data(pod_stream, data).await,
        Err(error) => {
            data.sender.end().await;
            Err(error)
        }
    };
    // Sending fails only if the client has disconnected.
    if let Err(reason) = result {
        let _ = error.sender.send(pod.error_message(port, &reason)).await;
    }
    error.sender.end().await;
}

/// Copies data in both directions until the pod closes the connection or the client resets the stream.
async fn copy_data(pod_stream: PodStream, data: spdy::SpdyStream) -> Result<(), StreamError> {
    let PodStream { mut input, mut output } = pod_stream;
    let spdy::SpdyStream { receiver: mut from, sender: to, .. } = data;
    let up = async {
        loop {
            match from.recv().await {
                Some(SpdyStreamEvent::Data(bytes)) => input.send(PodStreamInput::Data(bytes)).await?,
                Some(SpdyStreamEvent::End) => {
                    input.send(PodStreamInput::End).await?;
                    // After a half-close, the pod may keep sending for any length of time.
                    std::future::pending::<()>().await;
                }
                None => return Ok::<_, StreamError>(()),
            }
        }
    };
    let down = async {
        let ended = loop {
            match output.next().await {
                Some(Ok(PodStreamOutput::Data(bytes))) => {
                    if let Err(SpdyConnectionClosed) = to.send(bytes).await {
                        break Ok(());
                    }
                }
                // Clients close their side only after this stream and its error stream are closed.
                Some(Ok(PodStreamOutput::End)) | None => break Ok(()),
                Some(Ok(_)) => {}
                Some(Err(error)) => break Err(error),
            }
        };
        to.end().await;
        ended
    };
    tokio::pin!(down);
    tokio::select! {
        ended = &mut down => ended,
        sent = up => match sent {
            Ok(()) => Ok(()),
            // The pod stopped reading, but its remaining output must still be delivered.
            Err(_) => down.as_mut().await,
        },
    }
}

/// Serves port forwarding over WebSocket channels until all connections have ended or the client disconnects.
pub async fn over_websocket(socket: WebSocket, ports: Vec<u16>, pod: PodPortDialer) {
    let protocol = ChannelProtocol::of(&socket);
    let (mut to, mut from) = socket.split();
    let mut inputs: Vec<Option<(PodInputSink, Permit)>> = Vec::new();
    let mut outputs = SelectAll::new();
    let opening = async {
        for (at, port) in (0u8..).zip(ports) {
            for channel in [2 * at, 2 * at + 1] {
                to.send(protocol.message(channel, &port.to_le_bytes())).await?;
            }
            let (input, output) = match pod.connect(port).await {
                Ok((PodStream { input, output }, permit)) => (Some((input, permit)), output),
                Err(error) => (None, futures::stream::once(async move { Err(error) }).boxed()),
            };
            inputs.push(input);
            // This protocol has no half-close, so the connection ends when the pod closes its side.
            let open = output.take_while(|output| future::ready(!matches!(output, Ok(PodStreamOutput::End))));
            outputs.push(open.map(move |output| (at, port, output)).boxed());
        }
        Ok::<_, axum::Error>(())
    };
    if opening.await.is_err() {
        return;
    }
    let receiving = async {
        while let Some(Ok(message)) = from.next().await {
            let (channel, bytes) = match protocol.parse(message) {
                Some(ChannelMessage::Data(channel, bytes)) => (channel, bytes),
                Some(ChannelMessage::Malformed) => return,
                _ => continue,
            };
            let Some(slot) = inputs.get_mut(usize::from(channel / 2)).filter(|_| channel % 2 == 0) else { continue };
            if let Some((input, _)) = slot
                && input.send(PodStreamInput::Data(bytes)).await.is_err()
            {
                *slot = None;
            }
        }
    };
    let sending = async {
        let mut keepalive = tokio::time::interval(PONG_INTERVAL);
        loop {
            let next = tokio::select! {
                next = outputs.next() => next,
                _ = keepalive.tick() => {
                    to.send(Message::Pong(Bytes::new())).await?;
                    continue;
                }
            };
            match next {
                Some((at, _, Ok(PodStreamOutput::Data(bytes)))) => to.send(protocol.message(2 * at, &bytes)).await?,
                Some((_, _, Ok(_))) => {}
                Some((at, port, Err(error))) => {
                    to.send(protocol.message(2 * at + 1, &pod.error_message(port, &error))).await?
                }
                None => return Ok::<_, axum::Error>(()),
            }
        }
    };
    let result = tokio::select! {
        () = receiving => return,
        result = sending => result,
    };
    if result.is_ok() {
        websocket::close(to, from).await;
    }
}
