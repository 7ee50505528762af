//! The framing of `channel.k8s.io` and its variants, where the first byte of a message is its channel, and the
//! WebSocket close handshake.

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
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
pub enum ChannelMessage {
    /// Data on the given channel.
    Data(u8, Bytes),
    /// The client half-closed the given channel.
    End(u8),
    /// The data is not valid base64, which ends the session.
    Malformed,
}

/// The variant of the channel protocol that a WebSocket has negotiated.
#[derive(Clone, Copy, Debug)]
pub struct ChannelProtocol {
    /// Whether messages are text: the channel as a digit, then the data in base64.
    is_base64: bool,
    /// Whether the result of a command is a `Status`. Before v4, only the message of a failure is sent.
    pub has_status: bool,
}

impl ChannelProtocol {
    /// Returns the variant of a WebSocket. Without a subprotocol, that is `channel.k8s.io`.
    pub fn of(socket: &WebSocket) -> Self {
        Self::named(socket.protocol().and_then(|name| name.to_str().ok()).unwrap_or_default())
    }

    fn named(name: &str) -> Self {
        Self { is_base64: name.ends_with("base64.channel.k8s.io"), has_status: name.starts_with('v') }
    }

    /// Parses a client's WebSocket message. Returns `None` for a control message or an empty one.
    pub fn parse(self, message: Message) -> Option<ChannelMessage> {
        // Some browser clients send text messages instead of binary ones.
        let mut bytes = match message {
            Message::Binary(bytes) => bytes,
            Message::Text(text) => Bytes::from(text),
            Message::Ping(_) | Message::Pong(_) | Message::Close(_) => return None,
        };
        let channel = *bytes.first()?;
        let bytes = bytes.split_off(1);
        if self.is_base64 {
            let data = |bytes: Vec<u8>| ChannelMessage::Data(channel.wrapping_sub(b'0'), bytes.into());
            return Some(STANDARD.decode(bytes.trim_ascii()).map_or(ChannelMessage::Malformed, data));
        }
        if channel == HALF_CLOSE {
            return bytes.first().map(|channel| ChannelMessage::End(*channel));
        }
        Some(ChannelMessage::Data(channel, bytes))
    }

    /// Builds a WebSocket message for a channel.
    pub fn message(self, channel: u8, bytes: &[u8]) -> Message {
        if self.is_base64 {
            let digit = char::from(channel.wrapping_add(b'0'));
            return Message::Text(format!("{digit}{}", STANDARD.encode(bytes)).into());
        }
        let mut message = BytesMut::with_capacity(1 + bytes.len());
        message.put_u8(channel);
        message.extend_from_slice(bytes);
        Message::Binary(message.freeze())
    }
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
        let v5 = ChannelProtocol::named("v5.channel.k8s.io");
        let binary = |bytes: &'static [u8]| v5.parse(Message::Binary(Bytes::from_static(bytes)));
        assert_eq!(binary(&[0, 1, 2]), Some(ChannelMessage::Data(0, Bytes::from_static(&[1, 2]))));
        assert_eq!(binary(&[4]), Some(ChannelMessage::Data(4, Bytes::new())));
        assert_eq!(binary(&[255, 0]), Some(ChannelMessage::End(0)));
        assert_eq!(binary(&[255]), None);
        assert_eq!(binary(&[]), None);
        assert_eq!(v5.parse(Message::Ping(Bytes::from_static(b"\0a"))), None);
        assert_eq!(v5.message(1, b"ab"), Message::Binary(Bytes::from_static(b"\x01ab")));
    }

    #[test]
    fn base64_messages_are_text() {
        let protocol = ChannelProtocol::named("base64.channel.k8s.io");
        assert_eq!(protocol.message(1, b"ab"), Message::Text("1YWI=".into()));
        assert_eq!(protocol.parse(Message::Text("0YWI=".into())), Some(ChannelMessage::Data(0, "ab".into())));
        assert_eq!(protocol.parse(Message::Text("0?".into())), Some(ChannelMessage::Malformed));
    }
}
