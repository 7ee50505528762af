//! Sends a streaming response (a watch or a log) as WebSocket messages, mainly for browser clients. Messages from the
//! client are ignored.
//!
//! **Invariant:** each item is one message. If an item fails, the connection is aborted instead of closed, so that the
//! client notices the loss.

use axum::extract::ws::{Message, WebSocket};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{SinkExt, Stream, StreamExt};

use super::websocket::{self, PONG_INTERVAL};

/// The WebSocket subprotocols for byte streams: binary messages, or base64 text messages.
pub const BYTE_STREAM_PROTOCOLS: &[&str] = &["binary.k8s.io", BASE64_PROTOCOL];
const BASE64_PROTOCOL: &str = "base64.binary.k8s.io";

/// Wraps bytes in a WebSocket message, encoded as the negotiated subprotocol requires.
pub fn bytes_message(protocol: &str, bytes: Bytes) -> Message {
    if protocol == BASE64_PROTOCOL { Message::Text(STANDARD.encode(bytes).into()) } else { Message::Binary(bytes) }
}

/// Splits a chunk of complete lines into one text message per line.
pub fn line_messages(chunk: &Bytes) -> Vec<Message> {
    let lines = chunk.split_inclusive(|byte| *byte == b'\n').map(|line| chunk.slice_ref(line));
    lines.filter_map(|line| line.try_into().ok().map(Message::Text)).collect()
}

/// Sends messages until the stream ends, an item fails, or the client disconnects.
pub async fn send<E>(socket: WebSocket, messages: impl Stream<Item = Result<Message, E>>) {
    let (mut to, mut from) = socket.split();
    let disconnected = async { while let Some(Ok(_)) = from.next().await {} };
    let sending = async {
        let mut messages = std::pin::pin!(messages);
        let mut keepalive = tokio::time::interval(PONG_INTERVAL);
        loop {
            // Keep polling the next item while a pong waits for the client, because the item may hold a worker of the
            // pool.
            let pongs = async {
                keepalive.tick().await;
                while to.send(Message::Pong(Bytes::new())).await.is_ok() {
                    keepalive.tick().await;
                }
            };
            let item = tokio::select! {
                item = messages.next() => item,
                () = pongs => return false,
            };
            let sent = match item {
                Some(Ok(message)) => to.send(message).await.is_ok(),
                Some(Err(_)) => false,
                None => return true,
            };
            if !sent {
                return false;
            }
        }
    };
    let completed = tokio::select! {
        () = disconnected => false,
        completed = sending => completed,
    };
    if completed {
        websocket::close(to, from).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_bytes_are_framed_as_messages() {
        let two = line_messages(&Bytes::from_static(b"{\"a\":1}\n{\"b\":2}\n"));
        assert_eq!(two, [Message::Text("{\"a\":1}\n".into()), Message::Text("{\"b\":2}\n".into())]);
        let data = Bytes::from_static(b"\xffhi");
        assert_eq!(bytes_message("base64.binary.k8s.io", data.clone()), Message::Text("/2hp".into()));
        assert_eq!(bytes_message("", data.clone()), Message::Binary(data));
    }
}
