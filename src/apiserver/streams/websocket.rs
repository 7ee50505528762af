//! The framing of `v4.channel.k8s.io` and `v5.channel.k8s.io`, where the first byte of a message is its channel, and
//! the WebSocket close handshake.

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};

/// The sending half of a client's WebSocket.
pub type WebSocketSender = SplitSink<WebSocket, Message>;
/// The receiving half of a client's WebSocket.
pub type WebSocketReceiver = SplitStream<WebSocket>;

/// The interval between unsolicited pongs. Go clients drop a connection after a minute without a pong, and their pings
/// are not read while the pod accepts no input. Writing is also the only way to detect that a client is gone.
pub const PONG_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for the client to complete the WebSocket close handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a v5 message that half-closes the channel given in the second byte.
const HALF_CLOSE: u8 = 255;

/// A message that a client sent on one channel of a WebSocket.
#[derive(Debug, PartialEq, Eq)]
pub enum WebSocketChannelMessage {
    /// Data on the given channel.
    Data(u8, Bytes),
    /// The client half-closed the given channel.
    End(u8),
}

/// Parses a client's WebSocket message. Returns `None` for a control message or an empty one.
pub fn parse_message(message: Message) -> Option<WebSocketChannelMessage> {
    // Some browser clients send text messages instead of binary ones.
    let mut bytes = match message {
        Message::Binary(bytes) => bytes,
        Message::Text(text) => Bytes::from(text),
        Message::Ping(_) | Message::Pong(_) | Message::Close(_) => return None,
    };
    let channel = *bytes.first()?;
    let bytes = bytes.split_off(1);
    if channel == HALF_CLOSE {
        return bytes.first().map(|channel| WebSocketChannelMessage::End(*channel));
    }
    Some(WebSocketChannelMessage::Data(channel, bytes))
}

/// Builds a binary WebSocket message for a channel.
pub fn channel_message(channel: u8, bytes: &[u8]) -> Message {
    let mut message = BytesMut::with_capacity(1 + bytes.len());
    message.put_u8(channel);
    message.extend_from_slice(bytes);
    Message::Binary(message.freeze())
}

/// Sends a normal close frame and waits, with a timeout, for the client to close as well.
pub async fn close(mut to: WebSocketSender, mut from: WebSocketReceiver) {
    let end = CloseFrame { code: close_code::NORMAL, reason: "".into() };
    let closing = async {
        if to.send(Message::Close(Some(end))).await.is_ok() {
            while let Some(Ok(_)) = from.next().await {}
        }
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_byte_is_the_channel() {
        let binary = |bytes: &'static [u8]| parse_message(Message::Binary(Bytes::from_static(bytes)));
        assert_eq!(binary(&[0, 1, 2]), Some(WebSocketChannelMessage::Data(0, Bytes::from_static(&[1, 2]))));
        assert_eq!(binary(&[4]), Some(WebSocketChannelMessage::Data(4, Bytes::new())));
        assert_eq!(binary(&[255, 0]), Some(WebSocketChannelMessage::End(0)));
        assert_eq!(binary(&[255]), None);
        assert_eq!(binary(&[]), None);
        assert_eq!(parse_message(Message::Ping(Bytes::from_static(b"\0a"))), None);
        assert_eq!(channel_message(1, b"ab"), Message::Binary(Bytes::from_static(b"\x01ab")));
    }
}
