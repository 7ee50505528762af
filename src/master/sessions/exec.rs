//! Adapts the API server's exec, attach and port-forward connections to the frames of a node's gRPC stream.
//!
//! **Invariant:** a connection is returned to the API server only after the node has confirmed that it started.

use apiserver::{
    PodRef, PodStream, PodStreamInput, PodStreamOutput, PodStreamRequest, ProxyRequestAttributes, RemoteCommandStdio,
    StreamError,
};
use control::auth::authorizer::UserIdentity;
use futures::{SinkExt, StreamExt, future};
use rpc::pb;
use rpc::streams::{DATA, RESIZE, STATUS, STDERR, STDIN};
use tokio_util::sync::PollSender;
use tonic::Status;

use super::streams::{EstablishedStream, node_error, transport_error};

/// Builds the request that opens an exec, attach, port-forward or node proxy stream.
pub fn open_request(user: &UserIdentity, pod: PodRef, session: PodStreamRequest) -> pb::StreamOpen {
    let mut open = pb::StreamOpen {
        node: pod.node,
        user: user.name.clone(),
        groups: user.groups.clone(),
        namespace: pod.namespace,
        pod: pod.name,
        uid: pod.uid,
        ..Default::default()
    };
    match session {
        PodStreamRequest::Exec { container, command, stdio } => {
            open.container = container;
            open.exec = Some(pb::ExecOptions { command, stdio: Some(streams(stdio)) });
        }
        PodStreamRequest::Attach { container, stdio } => {
            open.container = container;
            open.attach = Some(pb::AttachOptions { stdio: Some(streams(stdio)) });
        }
        PodStreamRequest::Connect { port, tls, proxy_request: requested } => {
            let (verb, resource, name) = requested
                .map(|ProxyRequestAttributes { verb, resource, name }| (verb, resource, name))
                .unwrap_or_default();
            open.connect = Some(pb::ConnectOptions { port: u32::from(port), verb, resource, name, tls });
        }
        PodStreamRequest::Node { proxy_request: requested } => {
            open.itself = Some(pb::NodeOptions { verb: requested.verb, name: requested.name })
        }
    }
    open
}

fn streams(RemoteCommandStdio { stdin, stdout, stderr, tty }: RemoteCommandStdio) -> pb::Stdio {
    pb::Stdio { stdin, stdout, stderr, tty }
}

/// Waits until the node confirms that the stream has started, and wraps it for the API server.
pub async fn connect(stream: EstablishedStream) -> Result<PodStream, StreamError> {
    let EstablishedStream { mut up, down } = stream;
    match up.next().await.transpose().map_err(transport_error)? {
        Some(pb::StreamFrame { error: Some(error), .. }) => return Err(node_error(error)),
        Some(frame) if frame.started => {}
        Some(_) => {
            return Err(StreamError::Internal("the node's hactl version supports only logs".into()));
        }
        None => return Err(StreamError::Unavailable("the node's stream ended before it began".into())),
    }
    let input = PollSender::new(down)
        .sink_map_err(|_| StreamError::Unavailable("the node's stream is closed".into()))
        .with(|input| future::ready(Ok::<_, StreamError>(Ok(input_frame(input)))));
    // The last frame ends the output, whatever happens to the connection afterwards.
    let output = futures::stream::unfold(Some(up), |up| async move {
        let mut up = up?;
        loop {
            return match up.next().await.map(decode_frame) {
                None => None,
                Some(Ok(DecodedFrame::More(output))) => Some((Ok(output), Some(up))),
                Some(Ok(DecodedFrame::Last(None))) => None,
                Some(Ok(DecodedFrame::Last(Some(exit)))) => Some((Ok(exit), None)),
                Some(Ok(DecodedFrame::Ignored)) => continue,
                Some(Err(error)) => Some((Err(error), None)),
            };
        }
    });
    Ok(PodStream { input: Box::pin(input), output: output.boxed() })
}

fn input_frame(input: PodStreamInput) -> pb::StreamFrame {
    match input {
        PodStreamInput::Data(data) => pb::StreamFrame { channel: STDIN, data, ..Default::default() },
        PodStreamInput::End => pb::StreamFrame { channel: STDIN, eof: true, ..Default::default() },
        PodStreamInput::Resize { width, height } => {
            let size = pb::TerminalSize { width: u32::from(width), height: u32::from(height) };
            pb::StreamFrame { channel: RESIZE, size: Some(size), ..Default::default() }
        }
    }
}

enum DecodedFrame {
    More(PodStreamOutput),
    /// The final frame, with the command's exit code if there is one.
    Last(Option<PodStreamOutput>),
    Ignored,
}

fn decode_frame(frame: Result<pb::StreamFrame, Status>) -> Result<DecodedFrame, StreamError> {
    let frame = frame.map_err(transport_error)?;
    if let Some(error) = frame.error {
        return Err(node_error(error));
    }
    Ok(match (frame.channel, frame.eof) {
        (STATUS, true) => DecodedFrame::Last(frame.exit_code.map(PodStreamOutput::Exit)),
        (DATA, true) => DecodedFrame::More(PodStreamOutput::End),
        (DATA, false) => DecodedFrame::More(PodStreamOutput::Data(frame.data)),
        (STDERR, false) => DecodedFrame::More(PodStreamOutput::Stderr(frame.data)),
        // A frame type that a newer node added.
        _ => DecodedFrame::Ignored,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::mpsc;

    use super::*;

    fn stream_of(frames: Vec<pb::StreamFrame>) -> (EstablishedStream, mpsc::Receiver<Result<pb::StreamFrame, Status>>) {
        let (down, sent) = mpsc::channel(4);
        (EstablishedStream { up: futures::stream::iter(frames.into_iter().map(Ok)).boxed(), down }, sent)
    }

    fn frame(channel: u32, data: &'static [u8], eof: bool) -> pb::StreamFrame {
        pb::StreamFrame { channel, data: Bytes::from_static(data), eof, ..Default::default() }
    }

    fn started() -> pb::StreamFrame {
        pb::StreamFrame { started: true, ..Default::default() }
    }

    #[tokio::test]
    async fn exec_input_output_and_exit_code_are_forwarded() {
        let last = pb::StreamFrame { exit_code: Some(3), ..frame(STATUS, b"", true) };
        let frames =
            vec![started(), frame(DATA, b"out", false), frame(9, b"?", false), frame(STDERR, b"err", false), last];
        let (stream, mut sent) = stream_of(frames);
        let mut link = connect(stream).await.expect("begun");
        for input in [
            PodStreamInput::Data(Bytes::from_static(b"in")),
            PodStreamInput::Resize { width: 80, height: 24 },
            PodStreamInput::End,
        ] {
            link.input.send(input).await.expect("sent");
        }
        let size = Some(pb::TerminalSize { width: 80, height: 24 });
        for want in
            [frame(STDIN, b"in", false), pb::StreamFrame { size, ..frame(RESIZE, b"", false) }, frame(STDIN, b"", true)]
        {
            assert_eq!(sent.recv().await.expect("a frame").expect("a frame"), want);
        }
        let reported: Vec<PodStreamOutput> = link.output.by_ref().map(|output| output.expect("output")).collect().await;
        let want = [
            PodStreamOutput::Data(Bytes::from_static(b"out")),
            PodStreamOutput::Stderr(Bytes::from_static(b"err")),
            PodStreamOutput::Exit(3),
        ];
        assert_eq!(reported, want);
        drop(link);
        assert!(sent.recv().await.is_none(), "the node's call ends with the link");
    }

    #[tokio::test]
    async fn a_stream_that_does_not_start_is_an_error() {
        let error = pb::StreamError { code: 404, message: "no such container".into(), reason: String::new() };
        let rejected = pb::StreamFrame { error: Some(error), eof: true, ..Default::default() };
        for (frames, want) in [
            (vec![rejected], "no such container"),
            (vec![frame(0, b"a line of a log", false)], "supports only logs"),
            (vec![], "before it began"),
        ] {
            let reason = connect(stream_of(frames).0).await.err().expect("refused").to_string();
            assert!(reason.contains(want), "{reason}");
        }
    }
}
