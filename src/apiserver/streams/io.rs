//! Adapters that present a WebSocket or a pod stream as a byte stream.

use std::io;

use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use futures::{SinkExt, StreamExt, future};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

use crate::streams::pod_stream::{PodStream, PodStreamInput, PodStreamOutput};

/// Presents the binary messages of a WebSocket as one byte stream, ignoring message boundaries.
pub fn tunnel(socket: WebSocket) -> (impl AsyncRead + Send + Unpin, impl AsyncWrite + Send + Unpin) {
    let (to, from) = socket.split();
    let bytes = from.filter_map(|message| {
        future::ready(match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(Message::Text(_)) => Some(Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected text message"))),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    let sink = to
        .sink_map_err(io::Error::other)
        .with(|bytes: Bytes| future::ready(Ok::<_, io::Error>(Message::Binary(bytes))));
    (StreamReader::new(bytes), SinkWriter::new(CopyToBytes::new(sink)))
}

/// Presents a stream to a pod as a bidirectional byte stream.
pub fn pod_stream_io(pod_stream: PodStream) -> impl AsyncRead + AsyncWrite + Send + Unpin {
    let until_end = pod_stream.output.take_while(|output| future::ready(!matches!(output, Ok(PodStreamOutput::End))));
    let bytes = until_end.filter_map(|output| {
        future::ready(match output {
            Ok(PodStreamOutput::Data(bytes)) => Some(Ok(bytes)),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    let sink = pod_stream
        .input
        .sink_map_err(io::Error::other)
        .with(|bytes: Bytes| future::ready(Ok::<_, io::Error>(PodStreamInput::Data(bytes))));
    tokio::io::join(StreamReader::new(bytes), SinkWriter::new(CopyToBytes::new(sink)))
}
