//! The remote command protocol for exec and attach: stdin, stdout, stderr, terminal size and exit status.

use std::time::Duration;

use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};

use super::websocket::{self, ChannelMessage, ChannelProtocol, PONG_INTERVAL};
use crate::response::status::StatusError;
use crate::streams::pod_stream::{
    PodInputSink, PodOutputStream, PodStream, PodStreamInput, PodStreamOutput, RemoteCommandStdio, StreamError,
};
use crate::streams::spdy::{self, SpdyStreamEvent};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;

/// Maximum size of a terminal resize message, in bytes. A real one has about 30.
const MAX_RESIZE_BYTES: usize = 1024;
/// Time limit for a SPDY client to open all of its streams.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a SPDY client to read the remaining output and close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the final `Status` that reports the exit code or the error to the client.
fn exit_status(ended: Option<Result<PodStreamOutput, StreamError>>) -> Value {
    let success = json!({"metadata": {}, "status": "Success"});
    match ended {
        Some(Ok(PodStreamOutput::Exit(0))) => success,
        Some(Ok(PodStreamOutput::Exit(code))) => json!({
            "metadata": {},
            "status": "Failure",
            "message": format!("command terminated with non-zero exit code: exit status {code}"),
            "reason": "NonZeroExitCode",
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Some(Ok(_)) => success,
        Some(Err(error)) => StatusError::internal(error).to_status(),
        None => StatusError::internal("the stream of the node ended early").to_status(),
    }
}

/// Parses a terminal resize message, `{"Width": 80, "Height": 24}`. Returns `None` for anything else.
fn parse_resize(bytes: &[u8]) -> Option<PodStreamInput> {
    if bytes.len() > MAX_RESIZE_BYTES {
        return None;
    }
    let size: Value = serde_json::from_slice(bytes).ok()?;
    let side = |name: &str| size[name].as_u64().and_then(|side| u16::try_from(side).ok());
    Some(PodStreamInput::Resize { width: side("Width")?, height: side("Height")? })
}

/// Serves exec or attach over a WebSocket until the process exits or the client disconnects.
pub async fn over_websocket(socket: WebSocket, stdio: RemoteCommandStdio, pod_stream: PodStream) {
    let protocol = ChannelProtocol::of(&socket);
    let (mut to, mut from) = socket.split();
    let PodStream { mut input, output } = pod_stream;
    let receiving = async {
        while let Some(Ok(message)) = from.next().await {
            let sent = match protocol.parse(message) {
                Some(ChannelMessage::Malformed) => return,
                Some(ChannelMessage::Data(STDIN, bytes)) => input.send(PodStreamInput::Data(bytes)).await,
                Some(ChannelMessage::End(STDIN)) => input.send(PodStreamInput::End).await,
                Some(ChannelMessage::Data(RESIZE, bytes)) => match parse_resize(&bytes) {
                    Some(size) => input.send(size).await,
                    None => Ok(()),
                },
                _ => Ok(()),
            };
            if sent.is_err() {
                // The process is exiting; wait for the output side to report its status.
                std::future::pending::<()>().await;
            }
        }
    };
    let result = tokio::select! {
        () = receiving => return,
        result = send_output(&mut to, protocol, stdio, output) => result,
    };
    drop(input);
    if result.is_ok() {
        websocket::close(to, from).await;
    }
}

async fn send_output(
    to: &mut websocket::WebSocketSender,
    protocol: ChannelProtocol,
    stdio: RemoteCommandStdio,
    mut output: PodOutputStream,
) -> Result<(), axum::Error> {
    // An empty message on the lowest open channel tells the client that the session has started.
    let open = [(stdio.stdout, STDOUT), (stdio.stderr, STDERR)].into_iter().find(|(is_open, _)| *is_open);
    to.send(protocol.message(open.map_or(STATUS, |(_, channel)| channel), &[])).await?;
    let mut keepalive = tokio::time::interval(PONG_INTERVAL);
    loop {
        let next = tokio::select! {
            next = output.next() => next,
            _ = keepalive.tick() => {
                to.send(Message::Pong(Bytes::new())).await?;
                continue;
            }
        };
        match next {
            Some(Ok(PodStreamOutput::Data(bytes))) => to.send(protocol.message(STDOUT, &bytes)).await?,
            Some(Ok(PodStreamOutput::Stderr(bytes))) => to.send(protocol.message(STDERR, &bytes)).await?,
            Some(Ok(PodStreamOutput::End)) => {}
            ended => {
                let status = exit_status(ended);
                let text = match status["message"].as_str() {
                    _ if protocol.has_status => status.to_string(),
                    Some(failure) => failure.to_owned(),
                    None => return Ok(()),
                };
                return to.send(protocol.message(STATUS, text.as_bytes())).await;
            }
        }
    }
}

/// The SPDY streams that a client opens for one exec or attach session.
#[derive(Default)]
struct RemoteCommandStreams {
    error: Option<spdy::SpdyStream>,
    stdin: Option<spdy::SpdyStream>,
    stdout: Option<spdy::SpdyStream>,
    stderr: Option<spdy::SpdyStream>,
    resize: Option<spdy::SpdyStream>,
}

impl RemoteCommandStreams {
    fn slot_for(&mut self, kind: &str) -> Option<&mut Option<spdy::SpdyStream>> {
        Some(match kind {
            "error" => &mut self.error,
            "stdin" => &mut self.stdin,
            "stdout" => &mut self.stdout,
            "stderr" => &mut self.stderr,
            "resize" => &mut self.resize,
            _ => return None,
        })
    }

    fn is_complete(&self, stdio: RemoteCommandStdio) -> bool {
        self.error.is_some()
            && (self.stdin.is_some() || !stdio.stdin)
            && (self.stdout.is_some() || !stdio.stdout)
            && (self.stderr.is_some() || !stdio.stderr)
            && (self.resize.is_some() || !stdio.tty)
    }
}

/// Serves exec or attach over SPDY until the process exits or the client disconnects.
pub async fn over_spdy<R, W>(reader: R, writer: W, stdio: RemoteCommandStdio, pod_stream: PodStream)
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let (connection, mut streams) = spdy::open(reader, writer);
    tokio::pin!(connection);
    let session = async {
        let opening = async {
            let mut opened = RemoteCommandStreams::default();
            while !opened.is_complete(stdio) {
                let stream = streams.next().await?;
                let slot = opened.slot_for(stream.headers.get("streamtype"))?;
                *slot = Some(stream);
            }
            Some(opened)
        };
        if let Ok(Some(opened)) = tokio::time::timeout(STREAM_CREATION_TIMEOUT, opening).await {
            run(opened, pod_stream).await;
        }
    };
    let closed = tokio::select! {
        closed = &mut connection => Some(closed),
        () = session => None,
    };
    // Let the client close first: it loses unread stream data if the server closes the connection.
    let closed = match closed {
        None => tokio::time::timeout(CLOSE_TIMEOUT, connection).await.unwrap_or(Ok(())),
        Some(closed) => closed,
    };
    if let Err(error) = closed {
        tracing::debug!(%error, "SPDY connection closed with an error");
    }
}

async fn run(opened: RemoteCommandStreams, pod_stream: PodStream) {
    let RemoteCommandStreams { error, stdin, stdout, stderr, resize } = opened;
    let (stdin, stdin_to) = stdin.map(|stream| (stream.receiver, stream.sender)).unzip();
    let (resize, resize_to) = resize.map(|stream| (stream.receiver, stream.sender)).unzip();
    let PodStream { input, mut output } = pod_stream;
    let sending = async {
        loop {
            match output.next().await {
                Some(Ok(PodStreamOutput::Data(bytes))) => {
                    if let Some(stdout) = &stdout {
                        stdout.sender.send(bytes).await?;
                    }
                }
                Some(Ok(PodStreamOutput::Stderr(bytes))) => {
                    if let Some(stderr) = &stderr {
                        stderr.sender.send(bytes).await?;
                    }
                }
                Some(Ok(PodStreamOutput::End)) => {}
                ended => return Ok::<_, spdy::SpdyConnectionClosed>(exit_status(ended)),
            }
        }
    };
    let status = tokio::select! {
        result = sending => result,
        () = forward_input(input, stdin, resize) => return,
    };
    let (Ok(status), Some(error)) = (status, error) else { return };
    let _ = error.sender.send(Bytes::from(status.to_string())).await;
    let ends = [
        Some(error.sender),
        stdin_to,
        resize_to,
        stdout.map(|stream| stream.sender),
        stderr.map(|stream| stream.sender),
    ];
    for end in ends.into_iter().flatten() {
        end.end().await;
    }
}

type SpdyEventReceiver = tokio::sync::mpsc::Receiver<SpdyStreamEvent>;

/// Forwards stdin and terminal sizes to the pod. Returns only if the client resets its stdin stream.
async fn forward_input(
    mut input: PodInputSink,
    mut stdin: Option<SpdyEventReceiver>,
    mut sizes: Option<SpdyEventReceiver>,
) {
    loop {
        let sent = tokio::select! {
            event = next(&mut stdin) => match event {
                Some(SpdyStreamEvent::Data(bytes)) => input.send(PodStreamInput::Data(bytes)).await,
                Some(SpdyStreamEvent::End) => {
                    stdin = None;
                    input.send(PodStreamInput::End).await
                }
                None => return,
            },
            event = next(&mut sizes) => match event {
                Some(SpdyStreamEvent::Data(bytes)) => match parse_resize(&bytes) {
                    Some(size) => input.send(size).await,
                    None => Ok(()),
                },
                Some(SpdyStreamEvent::End) | None => {
                    sizes = None;
                    Ok(())
                }
            },
        };
        if sent.is_err() {
            // The process is exiting; wait for the output side to report its status.
            std::future::pending::<()>().await;
        }
    }
}

async fn next(events: &mut Option<SpdyEventReceiver>) -> Option<SpdyStreamEvent> {
    match events {
        Some(events) => events.recv().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_matches_kubernetes() {
        assert_eq!(exit_status(Some(Ok(PodStreamOutput::Exit(0))))["status"], "Success");
        let failed = exit_status(Some(Ok(PodStreamOutput::Exit(3))));
        assert_eq!((&failed["status"], &failed["reason"]), (&json!("Failure"), &json!("NonZeroExitCode")));
        assert_eq!(failed["details"]["causes"][0], json!({"reason": "ExitCode", "message": "3"}));
        assert_eq!(exit_status(None)["status"], "Failure");
        let broken = exit_status(Some(Err(StreamError::Internal("Docker is down".into()))));
        assert!(broken["message"].as_str().is_some_and(|text| text.contains("Docker is down")), "{broken}");
    }

    #[test]
    fn resize_messages_are_parsed_and_invalid_ones_ignored() {
        assert_eq!(
            parse_resize(br#"{"Width":80,"Height":24}"#),
            Some(PodStreamInput::Resize { width: 80, height: 24 })
        );
        let padded = json!({"Width": 80, "Height": 24, "padding": vec![0; MAX_RESIZE_BYTES]});
        assert_eq!(parse_resize(padded.to_string().as_bytes()), None);
        for nonsense in
            ["", "{}", "[]", r#"{"Width":80}"#, r#"{"Width":70000,"Height":1}"#, r#"{"Width":-1,"Height":1}"#]
        {
            assert_eq!(parse_resize(nonsense.as_bytes()), None, "{nonsense}");
        }
    }
}
