//! A SPDY connection: a reader that dispatches frames to their streams, and a writer that all streams share.
//!
//! ```text
//! client ─▶ read ─┬─▶ new streams           stream senders ─▶ queue ─▶ write ─▶ client
//!                 └─▶ one receive queue per stream
//! ```
//!
//! **Invariant:** a client has at most `MAX_STREAMS` open streams, each with at most `MAX_QUEUED_EVENTS` queued chunks.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::error::{MAX_CONTROL_BYTES, SpdyError};
use super::frame::{self, FRAME_HEADER_BYTES, SpdyControlFrame, SpdyFrameHeader};
use super::headers::{HeaderEncoder, SpdyHeaderInflater, SpdyHeaders};

/// Maximum number of open streams per connection. A forwarded port connection uses two.
const MAX_STREAMS: usize = 256;
/// Maximum number of received chunks that are queued for one stream.
const MAX_QUEUED_EVENTS: usize = 8;
/// Maximum number of frames that are queued for sending to the client.
const MAX_OUTGOING_FRAMES: usize = 16;
/// Maximum size of one chunk of stream data, in bytes.
const MAX_CHUNK_BYTES: usize = 32 * 1024;
/// The interval between pings to the client. Only a write can detect that the client is gone.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// An event that the client sent on one SPDY stream. A stream that closes without `End` was reset.
#[derive(Debug, PartialEq, Eq)]
pub enum SpdyStreamEvent {
    /// A chunk of stream data.
    Data(Bytes),
    /// The client closed its side of the stream (FIN).
    End,
}

/// The error for sending on a SPDY connection that has been closed.
#[derive(Debug)]
pub struct SpdyConnectionClosed;

/// A SPDY stream that the client opened.
pub struct SpdyStream {
    /// The headers of the stream's SYN_STREAM frame, such as `streamtype`.
    pub headers: SpdyHeaders,
    /// Receives the client's data on this stream.
    pub receiver: mpsc::Receiver<SpdyStreamEvent>,
    /// Sends data to the client on this stream.
    pub sender: SpdyStreamSender,
}

/// The server's sending half of a SPDY stream.
pub struct SpdyStreamSender {
    id: u32,
    out: mpsc::Sender<OutgoingSpdyFrame>,
    /// Counts this stream against the connection's limit of open streams.
    _permit: OwnedSemaphorePermit,
}

/// Yields the SPDY streams that the client opens, in order.
pub struct SpdyStreamAcceptor(mpsc::Receiver<SpdyStream>);

enum OutgoingSpdyFrame {
    Reply(u32),
    Data { stream: u32, bytes: Bytes, fin: bool },
    Refuse(u32),
    Pong(u32),
}

impl SpdyStreamAcceptor {
    /// Waits for the next stream that the client opens. Returns `None` when the connection has ended.
    pub async fn next(&mut self) -> Option<SpdyStream> {
        self.0.recv().await
    }
}

impl SpdyStreamSender {
    /// Sends data to the client, split into frames of limited size.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn send(&self, mut bytes: Bytes) -> Result<(), SpdyConnectionClosed> {
        while !bytes.is_empty() {
            let bytes = bytes.split_to(bytes.len().min(MAX_CHUNK_BYTES));
            self.out
                .send(OutgoingSpdyFrame::Data { stream: self.id, bytes, fin: false })
                .await
                .map_err(|_| SpdyConnectionClosed)?;
        }
        Ok(())
    }

    /// Closes the server's side of the stream. A connection that is already closed is ignored.
    pub async fn end(self) {
        let _ = self.out.send(OutgoingSpdyFrame::Data { stream: self.id, bytes: Bytes::new(), fin: true }).await;
    }
}

/// Starts a SPDY connection. Returns a future that drives it until it closes, which the caller must poll, and the
/// acceptor for the client's streams.
pub fn open<R, W>(reader: R, writer: W) -> (impl Future<Output = Result<(), SpdyError>> + Send, SpdyStreamAcceptor)
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let (opened, streams) = mpsc::channel(1);
    let (out, queue) = mpsc::channel(MAX_OUTGOING_FRAMES);
    let driver = async move {
        tokio::select! {
            read = read(reader, &out, opened) => read,
            written = write(writer, queue) => written,
        }
    };
    (driver, SpdyStreamAcceptor(streams))
}

async fn read(
    mut reader: impl AsyncRead + Unpin,
    out: &mpsc::Sender<OutgoingSpdyFrame>,
    opened: mpsc::Sender<SpdyStream>,
) -> Result<(), SpdyError> {
    let stream_limit = Arc::new(Semaphore::new(MAX_STREAMS));
    let mut inflater = SpdyHeaderInflater::default();
    let mut streams: HashMap<u32, mpsc::Sender<SpdyStreamEvent>> = HashMap::new();
    let mut last = 0;
    loop {
        let mut head = [0; FRAME_HEADER_BYTES];
        match reader.read_exact(&mut head).await {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        };
        match frame::parse_header(head)? {
            SpdyFrameHeader::Data { stream, fin, length } => {
                dispatch_data(&mut reader, streams.get(&stream), length).await?;
                if fin && let Some(reader) = streams.remove(&stream) {
                    // The stream's receiver may already have been dropped.
                    let _ = reader.send(SpdyStreamEvent::End).await;
                }
            }
            SpdyFrameHeader::Control { length, .. } if length > MAX_CONTROL_BYTES => {
                return Err(SpdyError::FrameTooLarge(length));
            }
            SpdyFrameHeader::Control { kind, flags, length } => {
                let mut payload = vec![0; length];
                reader.read_exact(&mut payload).await?;
                match frame::parse_control(kind, flags, &payload, &mut inflater)? {
                    SpdyControlFrame::SynStream { stream, fin, headers } => {
                        if stream <= last || stream % 2 == 0 {
                            return Err(SpdyError::InvalidStreamId(stream));
                        }
                        last = stream;
                        streams.retain(|_, reader| !reader.is_closed());
                        let permit = stream_limit.clone().try_acquire_owned().ok();
                        let Some(permit) = permit.filter(|_| streams.len() < MAX_STREAMS) else {
                            let _ = out.send(OutgoingSpdyFrame::Refuse(stream)).await;
                            continue;
                        };
                        let (to, from) = mpsc::channel(MAX_QUEUED_EVENTS);
                        if fin {
                            let _ = to.try_send(SpdyStreamEvent::End);
                        } else {
                            streams.insert(stream, to);
                        }
                        let _ = out.send(OutgoingSpdyFrame::Reply(stream)).await;
                        let to = SpdyStreamSender { id: stream, out: out.clone(), _permit: permit };
                        // If the acceptor was dropped, the existing streams continue.
                        let _ = opened.send(SpdyStream { headers, receiver: from, sender: to }).await;
                    }
                    SpdyControlFrame::Reset { stream } => drop(streams.remove(&stream)),
                    SpdyControlFrame::Ping { id } if id % 2 == 1 => drop(out.send(OutgoingSpdyFrame::Pong(id)).await),
                    SpdyControlFrame::Ping { .. } | SpdyControlFrame::Other => {}
                }
            }
        }
    }
}

/// Reads `length` bytes of a data frame and passes them to the stream's receiver, or discards them if there is none.
async fn dispatch_data(
    reader: &mut (impl AsyncRead + Unpin),
    stream: Option<&mpsc::Sender<SpdyStreamEvent>>,
    mut length: usize,
) -> Result<(), SpdyError> {
    while length > 0 {
        let mut chunk = BytesMut::zeroed(length.min(MAX_CHUNK_BYTES));
        reader.read_exact(&mut chunk).await?;
        length -= chunk.len();
        if let Some(stream) = stream {
            // The stream's receiver may already have been dropped.
            let _ = stream.send(SpdyStreamEvent::Data(chunk.freeze())).await;
        }
    }
    Ok(())
}

async fn write(writer: impl AsyncWrite + Unpin, mut queue: mpsc::Receiver<OutgoingSpdyFrame>) -> Result<(), SpdyError> {
    let mut writer = BufWriter::with_capacity(MAX_CHUNK_BYTES + FRAME_HEADER_BYTES, writer);
    let mut replies = HeaderEncoder::default();
    let start = tokio::time::Instant::now() + PING_INTERVAL;
    let mut ping_timer = tokio::time::interval_at(start, PING_INTERVAL);
    let mut pings = (2..u32::MAX).step_by(2).cycle();
    loop {
        let next = tokio::select! {
            next = queue.recv() => next,
            _ = ping_timer.tick() => {
                let id = pings.next().unwrap_or(2);
                writer.write_all(&frame::ping(id)).await?;
                writer.flush().await?;
                continue;
            }
        };
        match next {
            None => return Ok(()),
            Some(OutgoingSpdyFrame::Reply(stream)) => writer.write_all(&frame::reply(stream, &replies.block())).await?,
            Some(OutgoingSpdyFrame::Refuse(stream)) => {
                writer.write_all(&frame::reset(stream, frame::REFUSED_STREAM)).await?
            }
            Some(OutgoingSpdyFrame::Pong(id)) => writer.write_all(&frame::ping(id)).await?,
            Some(OutgoingSpdyFrame::Data { stream, bytes, fin }) => {
                writer.write_all(&frame::data_header(stream, fin, bytes.len())).await?;
                writer.write_all(&bytes).await?;
            }
        }
        if queue.is_empty() {
            writer.flush().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex, split};

    use super::super::headers::tests::{SECOND_BLOCK, error_block};
    use super::*;

    fn syn(stream: u32, flags: u8, block: &[u8]) -> Vec<u8> {
        let length = (10 + block.len()) as u32 | u32::from(flags) << 24;
        [&[0x80, 3, 0, 1][..], &length.to_be_bytes(), &stream.to_be_bytes(), &[0; 6], block].concat()
    }

    fn data(stream: u32, fin: bool, bytes: &[u8]) -> Vec<u8> {
        [&frame::data_header(stream, fin, bytes.len())[..], bytes].concat()
    }

    fn connection() -> (DuplexStream, impl Future<Output = Result<(), SpdyError>>, SpdyStreamAcceptor) {
        let (near, far) = duplex(1 << 20);
        let (reader, writer) = split(near);
        let (driver, streams) = open(reader, writer);
        (far, driver, streams)
    }

    /// Runs a connection on which the client sends these bytes, and returns its result.
    async fn run_with_input(bytes: &[u8]) -> Result<(), SpdyError> {
        let (mut client, driver, mut streams) = connection();
        client.write_all(bytes).await.expect("room");
        client.shutdown().await.expect("ended");
        let taking = async {
            while let Some(mut stream) = streams.next().await {
                while stream.receiver.recv().await.is_some() {}
            }
        };
        tokio::join!(driver, taking).0
    }

    async fn expect(client: &mut DuplexStream, want: &[u8]) {
        let mut got = vec![0; want.len()];
        client.read_exact(&mut got).await.expect("bytes");
        assert_eq!(got, want);
    }

    #[tokio::test]
    async fn streams_open_carry_data_and_close() {
        let (mut client, driver, mut streams) = connection();
        let bytes = [
            syn(1, 0, &error_block()),
            syn(3, 0, SECOND_BLOCK),
            data(3, false, b"there"),
            data(9, true, b"nobody's"),
            data(3, true, b""),
            frame::ping(7),
        ]
        .concat();
        client.write_all(&bytes).await.expect("room");
        let talk = async {
            let error = streams.next().await.expect("a stream");
            let mut both = streams.next().await.expect("another");
            assert_eq!((error.headers.get("streamtype"), both.headers.get("streamtype")), ("error", "data"));
            assert_eq!(both.receiver.recv().await, Some(SpdyStreamEvent::Data(Bytes::from_static(b"there"))));
            assert_eq!(both.receiver.recv().await, Some(SpdyStreamEvent::End));
            assert_eq!(both.receiver.recv().await, None);
            let mut replies = HeaderEncoder::default();
            expect(&mut client, &frame::reply(1, &replies.block())).await;
            expect(&mut client, &frame::reply(3, &replies.block())).await;
            expect(&mut client, &frame::ping(7)).await;
            both.sender.send(Bytes::from_static(b"and back")).await.expect("open");
            both.sender.end().await;
            expect(&mut client, &data(3, false, b"and back")).await;
            expect(&mut client, &data(3, true, b"")).await;
            drop((client, error));
        };
        let (ended, ()) = tokio::join!(driver, talk);
        ended.expect("ends with its client");
    }

    #[tokio::test]
    async fn a_reset_stream_closes_without_an_end_event() {
        let (mut client, driver, mut streams) = connection();
        let bytes = [syn(1, 0, &error_block()), frame::reset(1, 5), syn(3, 1, SECOND_BLOCK)].concat();
        client.write_all(&bytes).await.expect("room");
        let talk = async {
            let mut first = streams.next().await.expect("one");
            let mut second = streams.next().await.expect("two");
            assert_eq!(first.receiver.recv().await, None);
            assert_eq!(second.receiver.recv().await, Some(SpdyStreamEvent::End), "opened with its end");
            drop(client);
        };
        tokio::join!(driver, talk).0.expect("ends with its client");
    }

    #[tokio::test]
    async fn streams_beyond_the_limit_are_refused() {
        let (mut client, driver, mut streams) = connection();
        client.write_all(&syn(1, 0, &error_block())).await.expect("room");
        for at in 1..=MAX_STREAMS as u32 {
            // A stored deflate block that holds an empty header list.
            client.write_all(&syn(2 * at + 1, 0, &[0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0])).await.expect("room");
        }
        let talk = async {
            let mut held = Vec::new();
            for _ in 0..MAX_STREAMS {
                held.push(streams.next().await.expect("a stream"));
            }
            let rejected = frame::reset(2 * MAX_STREAMS as u32 + 1, frame::REFUSED_STREAM);
            let mut got = Vec::new();
            while !got.ends_with(&rejected) {
                got.push(client.read_u8().await.expect("a byte"));
            }
            drop((held, client));
        };
        tokio::join!(driver, talk).0.expect("ends with its client");
    }

    #[tokio::test]
    async fn hostile_connections_end_in_an_error() {
        let order = [syn(3, 0, &error_block()), syn(3, 0, SECOND_BLOCK)].concat();
        assert!(matches!(run_with_input(&order).await, Err(SpdyError::InvalidStreamId(3))));
        assert!(matches!(run_with_input(&syn(2, 0, &error_block())).await, Err(SpdyError::InvalidStreamId(2))));
        assert!(matches!(
            run_with_input(&[0x80, 3, 0, 1, 0, 0xff, 0xff, 0xff]).await,
            Err(SpdyError::FrameTooLarge(0x00ff_ffff))
        ));
        assert!(
            matches!(run_with_input(b"GET / HTTP/1.1\r\n\r\n").await, Err(SpdyError::Io(_))),
            "data that never ends"
        );
        assert!(matches!(run_with_input(&[0x80, 3, 0, 6, 0, 0, 0, 4, 0]).await, Err(SpdyError::Io(_))));
        assert!(matches!(run_with_input(&syn(1, 0, &[0xff; 40])).await, Err(SpdyError::Compression)));
        assert!(run_with_input(&[]).await.is_ok());
        assert!(run_with_input(&data(1, false, &[1; 100_000])).await.is_ok(), "of no stream");
    }
}
