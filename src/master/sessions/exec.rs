//! Adapts the API server's exec, attach and port-forward connections to the frames of a node's gRPC stream.
//!
//! **Invariant:** a connection is returned to the API server only after the node has confirmed that it started.
//! Input is sent only while the node gives credit. HTTP/2 would queue the end of the stream behind unread input, so the
//! node would not notice that the client has left.

use std::sync::Arc;

use apiserver::{
    PodRef, PodStream, PodStreamInput, PodStreamOutput, PodStreamRequest, ProxyRequestAttributes, RemoteCommandStdio,
    StreamError,
};
use control::auth::authorizer::UserIdentity;
use futures::{SinkExt, StreamExt};
use rpc::pb;
use rpc::streams::{DATA, MAX_FRAME_BYTES, RESIZE, STATUS, STDERR, STDIN};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::PollSender;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::streams::{EstablishedStream, FramesFromNode, node_error, transport_error};

/// Maximum credit of one stream, in frames. It keeps a faulty node from overflowing the counter.
const MAX_CREDIT: usize = 1024;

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
    let window = match up.next().await.transpose().map_err(transport_error)? {
        Some(pb::StreamFrame { error: Some(error), .. }) => return Err(node_error(error)),
        Some(frame) if frame.started => frame.credit,
        Some(_) => {
            return Err(StreamError::Internal("the node's hactl version supports only logs".into()));
        }
        None => return Err(StreamError::Unavailable("the node's stream ended before it began".into())),
    };
    let credit = Arc::new(Semaphore::new(0));
    add_credit(&credit, window);

    // Credit must also arrive while the caller only writes, so a task reads the frames until both halves are dropped.
    let (outputs, output) = mpsc::channel(1);
    let reader = base::task::spawn("stream-output", read_frames(up, outputs, credit.clone()));
    let reader = Arc::new(AbortOnDropHandle::new(reader));
    let output = futures::stream::unfold((output, reader.clone()), |(mut output, reader)| async move {
        Some((output.recv().await?, (output, reader)))
    });

    let closed = || StreamError::Unavailable("the node's stream is closed".into());
    let input = PollSender::new(down).sink_map_err(move |_| closed()).with(move |frame| {
        let _keeps_reading = &reader;
        let credit = credit.clone();
        async move {
            if window > 0 {
                credit.acquire().await.map_err(|_| closed())?.forget();
            }
            Ok::<_, StreamError>(Ok(frame))
        }
    });
    let input = input.with_flat_map(|input| futures::stream::iter(input_frames(input)).map(Ok));
    Ok(PodStream { input: Box::pin(input), output: output.boxed() })
}

fn add_credit(credit: &Semaphore, frames: u32) {
    credit.add_permits((frames as usize).min(MAX_CREDIT - credit.available_permits()));
}

/// Passes the node's output and credit on until its stream ends.
async fn read_frames(
    mut up: FramesFromNode,
    outputs: mpsc::Sender<Result<PodStreamOutput, StreamError>>,
    credit: Arc<Semaphore>,
) {
    while let Some(frame) = up.next().await {
        add_credit(&credit, frame.as_ref().map_or(0, |frame| frame.credit));
        let (output, is_last) = match decode_frame(frame) {
            Ok(DecodedFrame::More(output)) => (Some(Ok(output)), false),
            Ok(DecodedFrame::Last(exit)) => (exit.map(Ok), true),
            Ok(DecodedFrame::Ignored) => (None, false),
            Err(error) => (Some(Err(error)), true),
        };
        if let Some(output) = output {
            // A caller that no longer reads may still write.
            let _ = outputs.send(output).await;
        }
        if is_last {
            break;
        }
    }
    // The last frame ends the output, whatever happens to the connection afterwards.
    drop(outputs);

    // An earlier error of the input could make the caller drop output that it has not read yet.
    while let Some(Ok(_)) = up.next().await {}
    credit.close();
}

fn input_frames(input: PodStreamInput) -> Vec<pb::StreamFrame> {
    match input {
        PodStreamInput::Data(data) => {
            let frame = |part| pb::StreamFrame { channel: STDIN, data: data.slice_ref(part), ..Default::default() };
            data.chunks(MAX_FRAME_BYTES).map(frame).collect()
        }
        PodStreamInput::End => vec![pb::StreamFrame { channel: STDIN, eof: true, ..Default::default() }],
        PodStreamInput::Resize { width, height } => {
            let size = pb::TerminalSize { width: u32::from(width), height: u32::from(height) };
            vec![pb::StreamFrame { channel: RESIZE, size: Some(size), ..Default::default() }]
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
        // Credit, or a frame type that a newer node added.
        _ => DecodedFrame::Ignored,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use tokio_stream::wrappers::ReceiverStream;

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

    #[tokio::test(start_paused = true)]
    async fn input_waits_for_credit_even_if_nobody_reads_the_output() {
        let (node, up) = mpsc::channel(4);
        let (down, mut sent) = mpsc::channel(16);
        node.send(Ok(pb::StreamFrame { credit: 2, ..started() })).await.expect("taken");
        let stream = EstablishedStream { up: ReceiverStream::new(up).boxed(), down };
        let PodStream { mut input, output } = connect(stream).await.expect("begun");
        drop(output);
        let data = Bytes::from(vec![0; 5 * MAX_FRAME_BYTES]);
        let writer = tokio::spawn(async move { input.send(PodStreamInput::Data(data)).await });

        for (credit, frames) in [(0, 2), (1, 1)] {
            node.send(Ok(pb::StreamFrame { credit, ..Default::default() })).await.expect("taken");
            for _ in 0..frames {
                assert_eq!(sent.recv().await.expect("a frame").expect("a frame").data.len(), MAX_FRAME_BYTES);
            }
            tokio::time::timeout(Duration::from_secs(1), sent.recv()).await.expect_err("no credit is left");
        }
        drop(node);
        writer.await.expect("no panic").expect_err("the node's stream has ended");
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
